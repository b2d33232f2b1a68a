//! Merging two clusters that an import alone cannot merge, because database names conflict or both
//! have several servers.
//!
//! One cluster *gives way*: it becomes the source of an import, and archives its conflicting
//! databases instead of importing them. That is automatic only where `policy` finds that no wanted
//! data is set aside. Otherwise an operator requests it with `Command::Merge`.
//!
//! The coordinator of the cluster that gives way:
//!
//! 1. compares *summaries* of both clusters, and makes a [`MergePlan`];
//! 2. if it has other servers, *shrinks* the cluster: it obtains a copy of every shard and removes
//!    them by ordinary membership changes, which leaves every acknowledged write on this node;
//! 3. obtains a reservation from the other cluster, as for an import. A cluster cannot dissolve
//!    while it holds a reservation, so two clusters never give way to each other;
//! 4. seals its shards and repeats the comparison with a summary requested after sealing;
//! 5. commits a dissolution that names the databases to archive. The removed servers follow as
//!    stragglers once it has joined.
//!
//! `import` carries out steps 3 to 5. Until step 5, a failure or a change of coordinator unseals
//! the shards and lets the removed servers rejoin, which they keep requesting.
//! Test: `removed_servers_rejoin_when_a_merge_is_interrupted`.
//!
//! `resolver` holds the state and its timeouts, `policy` is the pure rule for step 1,
//! `inspection` produces summaries, and `outline` compares content.
//! This file sends the messages and proposes the commands.

mod inspection;
mod outline;
mod policy;
mod resolver;

use super::import::is_sole_member;
use super::remote::{RemoteCluster, RemoteClusters, clusters_on_links, version_conflict};
use super::{Action, LifecycleContext};
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, CopyStatus, CopyUpdate, OperatorChange, Rejection,
    RemoveReason, ServerStatus,
};
use crate::ids::{ClusterId, LinkId, NodeId};
use crate::wire::{ClusterSummary, Content, MergeMessage, MergeMode, Packet};
use crate::{CommandError, MergeError, NoQuorum, State, configuration};

pub(crate) use self::resolver::{MergePlan, Resolver};

impl Resolver {
    /// Checks a [`crate::Command::Merge`]. Once a request is accepted, renewals fail only if
    /// the merge was cancelled, so an error always means that nothing will be archived.
    pub(crate) fn accept_merge(
        &self,
        cx: &LifecycleContext,
        into: ClusterId,
        no_quorum: Option<NoQuorum>,
    ) -> Result<(), CommandError> {
        if self.requested(cx.now) == Some(into) {
            return Ok(());
        }
        let not_member = CommandError::NotMember { state: cx.state() };
        if cx.cluster_config.is_none() || cx.state() == State::Leaving {
            return Err(not_member);
        }
        let other = clusters_on_links(cx).remove(&into).ok_or(MergeError::Unreachable)?;
        other.coordinator.ok_or(MergeError::Unreachable)?;
        if let Some(no_quorum) = no_quorum.filter(|quorum| !quorum.missing.is_empty()) {
            return Err(CommandError::NoQuorum(no_quorum));
        }
        if cx.state() != State::Member {
            return Err(not_member);
        }
        if other.databases == 0 {
            return Err(MergeError::EmptyTarget.into());
        }
        version_conflict(cx, &other).map_or(Ok(()), Err).map_err(MergeError::Refused)?;
        // This node has to become the coordinator, and then the only server.
        if !cx.raft.as_ref().is_some_and(|raft| raft.membership().is_voter(cx.id())) {
            return Err(MergeError::NotVoter.into());
        }
        Ok(())
    }

    /// Starts or renews a request that [`Self::accept_merge`] has accepted. Only this node knows of
    /// the request, so it asks the coordinator for its role.
    /// Test: `an_operator_merges_several_servers_from_a_follower_that_lacks_a_shard`.
    pub(crate) fn request_merge(
        &mut self,
        cx: &mut LifecycleContext,
        into: ClusterId,
    ) -> Result<Action, MergeError> {
        self.request(cx.now, into)?;
        if let Some(link) = cx.view().known_coordinator().and_then(|(it, _)| cx.links.usable(it)) {
            cx.send_packet(link, &Packet::Merge(MergeMessage::RequestLeadership));
        }
        Ok(Action::RunCoordinator)
    }

    /// Handles a message about a merge. Every sender retries, so any message may be ignored.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut LifecycleContext,
        link: LinkId,
        from: NodeId,
        message: MergeMessage,
    ) {
        let Some(config) = cx.cluster_config.clone() else { return };
        let Some(cluster) = cx.links.info(from).and_then(|info| info.cluster) else { return };
        let (now, is_coordinator) = (cx.now, cx.view().is_coordinator());
        match message {
            // Without a coordinator, this node's configuration may be arbitrarily old.
            MergeMessage::Inspect { .. } if cx.view().known_coordinator().is_none() => {}
            MergeMessage::Inspect { id, names, check_rows, outlines } => {
                let mut summary = self.summarize(cx, &config, cluster);
                inspection::keep_databases(&mut summary, &names);
                for database in &mut summary.databases {
                    if check_rows && database.content == Content::Written {
                        database.content = Content::NoTables;
                    }
                }
                let compare = |asked| self.comparisons.poll(cx, &config, link, asked);
                summary.comparisons = outlines.into_iter().filter_map(compare).collect();
                cx.send_packet(link, &Packet::Merge(MergeMessage::Summary { id, summary }));
            }
            MergeMessage::Summary { id, summary } => self.on_summary(now, from, id, summary),
            // The sender's cluster is about to give way to this one: see `prepare_merge`. The
            // version keeps a delayed message from deleting a record that was made afterwards.
            MergeMessage::Readmit { version }
                if is_coordinator && version == config.version && cluster != config.cluster =>
            {
                let command = if config.servers.contains_key(&from) {
                    // The sender left by a recovery, and its old entry blocks its name.
                    ConfigCommand::Remove { node: from, reason: RemoveReason::Left }
                } else {
                    ConfigCommand::Readmit { cluster }
                };
                let _ = self.propose_step(cx, &config, &command);
            }
            // A coordinator with a request of its own keeps its role, or two nodes would take it
            // from each other. Raft refuses unless the sender is a voter of this cluster.
            MergeMessage::RequestLeadership if is_coordinator && self.requested(now).is_none() => {
                let _ = cx.raft.as_mut().map(|raft| raft.transfer(now, from));
            }
            MergeMessage::Readmit { .. } | MergeMessage::RequestLeadership => {}
        }
    }

    /// The coordinator's part: keeps the plan up to date and prepares the cluster for it. Returns
    /// false while preparations are in progress.
    pub(super) fn resolve(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        others: &RemoteClusters,
    ) -> bool {
        let (now, requested) = (cx.now, self.requested(cx.now));
        // If one cluster has recorded the other as ended, they share a history, and only an
        // operator can tell whose data is wanted.
        let is_candidate = |other: &RemoteCluster| {
            let record = config.absorbed.get(&other.cluster).copied();
            let is_automatic =
                !has_ended(other.our_status) && !has_ended(record) && !config.databases.is_empty();
            cx.state() == State::Member
                && other.databases > 0
                && other.coordinator.is_some()
                && !config.reservations.contains_key(&other.cluster)
                && requested.map_or(is_automatic, |into| into == other.cluster)
        };
        let mut candidates = others.clone();
        candidates.retain(|_, other| is_candidate(other));
        self.expire(now, |cluster| candidates.contains_key(&cluster));
        for (&cluster, other) in &candidates {
            let local = self.summarize(cx, config, cluster);
            // Comparing content reads files, and only the rule for a starting server needs it.
            let is_starting = matches!(local.mode, MergeMode::Starting { .. });
            let remote = if is_starting { self.summary(cluster).cloned() } else { None };
            let (superseded, outlines) =
                remote.map(|it| self.outlines.evaluate(cx, config, &it)).unwrap_or_default();
            self.compare(now, cluster, local, &superseded);
            let source = other.coordinator.and_then(|it| self.poll_source(now, cluster, it));
            let Some(source) = source else { continue };
            let (id, names) = (cx.requests.next_id(), config.databases.keys().cloned().collect());
            if let Some(link) = cx.link_or_dial(source) {
                let request = MergeMessage::Inspect { id, names, check_rows: false, outlines };
                cx.send_packet(link, &Packet::Merge(request));
                self.on_sent(now, cluster, id, other.version);
            }
        }
        // A single server that acts automatically has nothing to prepare.
        if requested.is_none() && !self.is_shrinking() {
            return true;
        }
        let Some(target) = self.plan().and_then(|plan| others.get(&plan.into)) else { return true };
        self.prepare_merge(cx, config, target).unwrap_or_else(|error| {
            self.fail(error);
            true
        })
    }

    /// Takes the next step towards a single server that `other` can admit. Returns true when done.
    /// Each step follows from the applied configuration, so no progress needs to be recorded.
    fn prepare_merge(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        other: &RemoteCluster,
    ) -> Result<bool, MergeError> {
        let Some(remote) = self.summary(other.cluster) else { return Ok(false) };
        check_compatible(config, remote)?;
        let (me, cluster) = (cx.id(), other.cluster);
        // The other cluster may record this one as ended, or still list this server. It would then
        // reject the reservation, so ask it to delete that record first.
        if has_ended(other.our_status) || remote.servers.iter().any(|(id, ..)| *id == me) {
            if let Some(link) = other.coordinator.and_then(|(node, _)| cx.links.usable(node)) {
                let request = MergeMessage::Readmit { version: other.version };
                cx.send_packet(link, &Packet::Merge(request));
            }
            return Ok(false);
        }
        let step = if config.absorbed.get(&cluster) == Some(&Absorption::Done) {
            // A cluster cannot dissolve into one that it has recorded as absorbed.
            Some(ConfigCommand::Readmit { cluster })
        } else if config.servers.keys().any(|node| *node != me) {
            shrink_step(config, me, self.requested(cx.now).is_some())
        } else {
            return Ok(config.shards().all(|it| !it.awaits_start()) && is_sole_member(cx, config));
        };
        if let Some(step) = step {
            self.propose_step(cx, config, &step)?;
        }
        Ok(false)
    }

    /// Proposes `command` unless the previous step is still unapplied. Only the rules of
    /// `configuration::apply` are checked, and not those in `request_checks`.
    fn propose_step(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<(), Rejection> {
        if self.proposal.is_none_or(|entry| !cx.view().is_entry_pending(entry)) {
            configuration::apply(&mut Some(config.clone()), command, cx.host_rules)?;
            self.proposal = cx.propose(command);
        }
        Ok(())
    }
}

/// The next command that shrinks the cluster to the server `me`, or `None` if it has to wait.
///
/// No server is removed until `me` has an online copy of every shard that may have writes. Static
/// servers are removed too. The reason is `Left`, so that they keep running and ask to rejoin.
fn shrink_step(config: &Configuration, me: NodeId, is_requested: bool) -> Option<ConfigCommand> {
    // A server that is being drained gets no copies. The import would end its drain in any case.
    // Test: `merge_ends_the_drain_of_the_merging_server`.
    if config.servers.get(&me)?.is_draining {
        let change = OperatorChange::Drain(false);
        return Some(ConfigCommand::Operator { node: me, name: None, change });
    }
    // Test: `an_operator_merges_from_a_server_that_the_cluster_has_given_no_copy`.
    if let Some(placement) = config.next_placement_on(me) {
        return Some(placement);
    }
    // A shard that awaits its start has no writes, and may be waiting for this very removal.
    // Test: `merge_does_not_wait_for_a_shard_that_cannot_start`.
    let mut started = config.shards().filter(|shard| !shard.awaits_start());
    if let Some(shard) = started.find(|it| it.shard.copies.get(&me) != Some(&CopyStatus::Online)) {
        // A copy comes online by itself, unless it is offline or has to be deployed by hand.
        let (log, node, observed_version) = (shard.shard.log, me, config.version);
        let sync = CopyUpdate { log, node, status: CopyStatus::Synchronizing, observed_version };
        let is_manual = !shard.database.settings.auto_deploy;
        return match shard.shard.copies.get(&me)? {
            CopyStatus::Offline => Some(ConfigCommand::SetOffline { log, node, offline: false }),
            CopyStatus::NotAvailable if is_manual => Some(ConfigCommand::SetCopies(vec![sync])),
            _ => None,
        };
    }
    // No copy of such a shard counts as complete, so `apply` would reject the removal of its
    // servers. Only an operator may give one up, and only one that is away.
    if let Some(unstarted) = config.shards().find(|it| it.awaits_start()) {
        let node = unstarted.away_masters().find(|node| *node != me)?;
        let reason = RemoveReason::Operator;
        return is_requested.then_some(ConfigCommand::Remove { node, reason });
    }
    let node = *config.servers.keys().find(|node| **node != me)?;
    Some(ConfigCommand::Remove { node, reason: RemoveReason::Left })
}

fn has_ended(record: Option<Absorption>) -> bool {
    matches!(record, Some(Absorption::Done | Absorption::Abandoned))
}

/// Finds the obstacles that can be detected before any server is removed. The reservation covers
/// only the last server, but the others have to be able to follow it.
/// Test: `opposite_requests_and_duplicate_server_names_are_refused`.
fn check_compatible(config: &Configuration, remote: &ClusterSummary) -> Result<(), MergeError> {
    if remote.mode == MergeMode::Requested {
        return Err(MergeError::Opposed);
    }
    for (id, name, holder) in &remote.servers {
        // A server that is away does not move with the others, so its name does not matter.
        let is_taken =
            config.by_name(name).is_some_and(|(_, it)| it.status == ServerStatus::Online);
        if is_taken && !config.servers.contains_key(id) {
            return Err(Rejection::DuplicateName { name: name.clone(), holder: *holder }.into());
        }
    }
    let max = Configuration::SERVERS_MAX;
    let is_full = config.servers.len() + remote.servers.len() > max;
    let obstacle = config.pending_import().or(is_full.then_some(Rejection::ClusterFull { max }));
    obstacle.map_or(Ok(()), |rejection| Err(rejection.into()))
}
