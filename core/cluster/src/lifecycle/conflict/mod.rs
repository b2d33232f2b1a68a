//! Merging two clusters that an import alone cannot merge, because database names conflict or both
//! have several servers.
//!
//! The coordinator of the cluster that gives way:
//!
//! 1. compares summaries of both clusters (`policy`) and makes a [`MergePlan`];
//! 2. if it has other servers, obtains a copy of every shard and removes them by ordinary
//!    membership changes, which leaves every acknowledged write on this node;
//! 3. obtains a reservation from the other cluster, as for an import. A cluster cannot dissolve
//!    while it holds a reservation, so two clusters never give way to each other;
//! 4. seals its shards and repeats the comparison with a summary requested after sealing;
//! 5. commits `DissolveArchiving`. The removed servers follow once it has joined.
//!
//! Steps 3 to 5 share their code with the import. Until step 5 a failure unseals the shards and
//! lets the removed servers rejoin.

mod inspection;
mod policy;
mod resolver;

use std::collections::{BTreeMap, BTreeSet};

use super::action::Action;
use super::context::LifecycleContext;
use super::dissolution::{follow_into, is_sole_member};
use super::remote::{RemoteCluster, trusted_clusters, version_conflict};
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, CopyStatus, CopyUpdate, Rejection, RemoveReason,
    ServerStatus,
};
use crate::ids::{ClusterId, LinkId, LogId, NodeId};
use crate::peers::admission;
use crate::time::Time;
use crate::wire::{ClusterSummary, Content, DatabaseSummary, MergeMessage, MergeMode, Packet};
use crate::{
    CommandError, Context, MergeError, NoQuorum, Output, Replicas, State, View, configuration,
};

use self::inspection::Inspections;
pub(crate) use self::resolver::{MergePlan, Resolver};

fn has_ended(record: Option<Absorption>) -> bool {
    matches!(record, Some(Absorption::Done | Absorption::Abandoned))
}

/// This node's part in resolving conflicts, on either side of a merge.
#[derive(Debug)]
pub(crate) struct Conflicts {
    resolver: Resolver,
    inspections: Inspections,
}

impl Conflicts {
    pub(super) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self { resolver: Resolver::new(now, logs_at_start), inspections: Inspections::default() }
    }

    pub(super) fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    pub(super) fn resolver_mut(&mut self) -> &mut Resolver {
        &mut self.resolver
    }

    /// Checks a [`crate::Command::Merge`]. Once a request is accepted, renewals fail only if
    /// the merge was cancelled, so an error always means that nothing will be archived.
    pub(crate) fn accept_merge(
        &self,
        cx: &View,
        into: ClusterId,
        no_quorum: Option<NoQuorum>,
    ) -> Result<Option<Action>, CommandError> {
        if self.resolver.requested(cx.now) == Some(into) {
            return Ok(None);
        }
        let not_member = CommandError::NotMember { state: cx.state };
        let config = cx.cluster_config.cloned().filter(|_| cx.state != State::Leaving);
        let config = config.ok_or(not_member.clone())?;
        let other = trusted_clusters(cx).remove(&into).ok_or(MergeError::Unreachable)?;
        let (_, address) = other.coordinator.ok_or(MergeError::Unreachable)?;
        let no_quorum = no_quorum.filter(|quorum| !quorum.missing.is_empty());
        let abandoned = no_quorum.is_some() && other.our_status == Some(Absorption::Abandoned);
        if abandoned {
            // The cluster was recovered without this node and can commit nothing. Its log may be
            // ahead of its copies, so the whole data directory is kept instead of single files.
            return Ok(Some(follow_into(cx, (config.cluster, into), Some(address), false)));
        }
        if let Some(no_quorum) = no_quorum {
            return Err(CommandError::NoQuorum(no_quorum));
        }
        if cx.state != State::Member {
            return Err(not_member);
        }
        if other.databases == 0 {
            return Err(MergeError::EmptyTarget.into());
        }
        version_conflict(cx, &other).map_or(Ok(()), Err).map_err(MergeError::Refused)?;
        if !cx.raft.is_some_and(|raft| raft.membership().is_voter(cx.id())) {
            return Err(MergeError::NotVoter.into());
        }
        Ok(None)
    }

    /// Starts or renews a request that [`Conflicts::accept_merge`] has accepted.
    pub(crate) fn request_merge(
        &mut self,
        cx: &mut LifecycleContext,
        into: ClusterId,
    ) -> Result<Action, MergeError> {
        self.resolver.request(cx.now, into)?;
        if let Some((leader, _)) = cx.view().known_coordinator() {
            send_merge(cx, leader, MergeMessage::RequestLeadership);
        }
        Ok(Action::RunCoordinator)
    }

    pub(crate) fn on_message(
        &mut self,
        cx: &mut LifecycleContext,
        link: LinkId,
        from: NodeId,
        message: MergeMessage,
    ) {
        let Some(config) =
            cx.cluster_config.clone().filter(|_| !admission::is_untrusted(&cx.view(), link))
        else {
            return;
        };
        let Some(cluster) = cx.links.info(from).and_then(|info| info.cluster) else { return };
        match message {
            MergeMessage::Inspect { id, names, check_rows } => {
                let names: BTreeSet<_> =
                    names.iter().map(|name| name.to_ascii_lowercase()).collect();
                let mut summary = self.summarize(cx, &config, cluster);
                summary.databases.retain(|db| names.contains(&db.name.to_ascii_lowercase()));
                self.inspect(cx, link, id, summary, check_rows);
            }
            MergeMessage::Summary { id, summary } => {
                self.resolver.on_summary(cx.now, from, id, summary);
            }
            MergeMessage::Readmit { version } => {
                if version == config.version
                    && cluster != config.cluster
                    && cx.view().is_coordinator()
                {
                    let command = if config.servers.contains_key(&from) {
                        // The sender left by `recover --unsafe`, and its old entry blocks its name.
                        ConfigCommand::Remove { node: from, reason: RemoveReason::Left }
                    } else {
                        ConfigCommand::Readmit { cluster }
                    };
                    // The sender retries until its request expires.
                    let _ = self.propose_step(cx, &config, &command);
                }
            }
            MergeMessage::RequestLeadership => {
                if cx.view().is_coordinator()
                    && self.resolver.requested(cx.now).is_none()
                    && let Some(raft) = cx.node.raft.as_mut()
                {
                    // Refused unless the sender is a voter of this cluster.
                    let _ = raft.transfer(cx.node.now, from);
                }
            }
        }
    }

    /// Responds with `summary`, after checking its databases for rows if `check_rows` is set.
    fn inspect(
        &mut self,
        cx: &mut LifecycleContext,
        link: LinkId,
        id: u64,
        summary: ClusterSummary,
        check_rows: bool,
    ) {
        let Some(config) = cx.cluster_config.clone() else { return };
        if cx.view().known_coordinator().is_none() || self.inspections.is_busy(link) {
            return;
        }
        let mut pending = BTreeMap::new();
        for (index, database) in summary.databases.iter().enumerate().filter(|_| check_rows) {
            let database = config.databases.get(&database.name);
            for log in database.iter().flat_map(|db| db.shards.values()).map(|shard| shard.log) {
                if content_of(cx.replicas, log) == Content::Written
                    && let Some(live) =
                        cx.replicas.replica(log).and_then(|replica| replica.generation)
                {
                    pending.insert(log, index);
                    cx.node.out.push_back(Output::CheckContent { link, log, live });
                }
            }
        }
        if let Some(response) = self.inspections.begin(link, id, summary, pending) {
            cx.node.send_packet(link, &Packet::Merge(response));
        }
    }

    pub(crate) fn on_rows_checked(
        &mut self,
        cx: &mut Context,
        link: LinkId,
        log: LogId,
        content: Content,
    ) {
        if let Some(response) = self.inspections.record(link, log, content)
            && cx.links.all.contains_key(&link)
        {
            cx.send_packet(link, &Packet::Merge(response));
        }
    }

    /// Describes this cluster for a comparison with `other`.
    fn summarize(
        &self,
        cx: &LifecycleContext,
        config: &Configuration,
        other: ClusterId,
    ) -> ClusterSummary {
        let resolver = &self.resolver;
        let all_online = config.servers.values().all(|s| s.status == ServerStatus::Online);
        let mode = if resolver.requested(cx.now) == Some(other) {
            MergeMode::Requested
        } else if !cx.options.join.auto_archive || (config.servers.len() > 1 && !all_online) {
            MergeMode::Disabled
        } else if config.never_had_other_members() && resolver.met_during_startup(cx.now, other) {
            MergeMode::Starting { targeted: self.is_join_target(cx, other) }
        } else {
            MergeMode::Established
        };
        let databases = config.databases.iter().map(|(name, database)| {
            let logs = || database.shards.values().map(|shard| shard.log);
            DatabaseSummary {
                name: name.clone(),
                id: database.id,
                content: logs()
                    .map(|log| content_of(cx.replicas, log))
                    .max()
                    .unwrap_or(Content::Unknown),
                predates_start: logs().any(|log| resolver.predates_start(log)),
            }
        });
        let servers = config.servers.iter().map(|(id, s)| (*id, s.name.clone(), s.addresses.node));
        ClusterSummary {
            cluster: config.cluster,
            version: config.version,
            servers: servers.collect(),
            mode,
            databases: databases.collect(),
        }
    }

    /// Whether a `--join` address leads to a server of `cluster`.
    fn is_join_target(&self, cx: &LifecycleContext, cluster: ClusterId) -> bool {
        let peers = cx.links.peers();
        let mut members = peers.iter().filter(|(_, (_, info))| info.cluster == Some(cluster));
        let targets = &cx.options.join.targets;
        let listed = self.resolver.summary(cluster).map(|summary| &summary.servers);
        listed.into_iter().flatten().any(|(.., address)| targets.contains(address))
            || members.any(|(peer, _)| {
                let advertised = cx.links.address(*peer);
                let leads_to_peer =
                    |addr| advertised == Some(addr) || cx.dialer.node_at(addr) == Some(*peer);
                targets.iter().copied().any(leads_to_peer)
            })
    }

    /// The coordinator's part: keeps the plan up to date and prepares the cluster for it. Returns
    /// false while preparations are in progress.
    pub(super) fn resolve(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) -> bool {
        let (now, requested) = (cx.now, self.resolver.requested(cx.now));
        let is_candidate = |other: &&RemoteCluster| {
            let ended = has_ended(other.our_status)
                || has_ended(config.absorbed.get(&other.cluster).copied());
            cx.state() == State::Member
                && other.databases > 0
                && other.coordinator.is_some()
                && !config.reservations.contains_key(&other.cluster)
                && requested
                    .map_or(!ended && !config.databases.is_empty(), |into| into == other.cluster)
        };
        let candidates: Vec<RemoteCluster> =
            others.values().filter(is_candidate).copied().collect();
        self.resolver.expire(now, |cluster| candidates.iter().any(|c| c.cluster == cluster));
        for other in &candidates {
            let local = self.summarize(cx, config, other.cluster);
            let check_rows = matches!(local.mode, MergeMode::Starting { .. });
            self.resolver.compare(now, other.cluster, local);
            self.request_summary(cx, config, other, check_rows);
        }
        let target = self.resolver.plan().and_then(|plan| others.get(&plan.into));
        let Some(target) = target.filter(|_| requested.is_some() || self.resolver.is_shrinking())
        else {
            return true;
        };
        self.prepare_merge(cx, config, target).unwrap_or_else(|error| {
            self.resolver.fail(error);
            true
        })
    }

    fn request_summary(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        other: &RemoteCluster,
        check_rows: bool,
    ) {
        let (now, cluster) = (cx.now, other.cluster);
        let source = other.coordinator.and_then(|c| self.resolver.poll_source(now, cluster, c));
        let Some((node, address)) = source else { return };
        let (id, names) = (cx.requests.next_id(), config.databases.keys().cloned().collect());
        if send_merge(cx, node, MergeMessage::Inspect { id, names, check_rows }) {
            self.resolver.on_sent(now, cluster, id, other.version);
        } else {
            cx.link_or_dial((node, address));
        }
    }

    /// Takes the next step towards a single server that `other` can admit. Returns true when done.
    fn prepare_merge(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        other: &RemoteCluster,
    ) -> Result<bool, MergeError> {
        let Some(remote) = self.resolver.summary(other.cluster) else { return Ok(false) };
        check_compatible(config, remote)?;
        let (me, cluster) = (cx.id(), other.cluster);
        if has_ended(other.our_status) || remote.servers.iter().any(|(id, ..)| *id == me) {
            if let Some((coordinator, _)) = other.coordinator {
                send_merge(cx, coordinator, MergeMessage::Readmit { version: other.version });
            }
            return Ok(false);
        }
        let is_missing = |copy: Option<&CopyStatus>| copy != Some(&CopyStatus::Online);
        let step = if config.absorbed.get(&cluster) == Some(&Absorption::Done) {
            ConfigCommand::Readmit { cluster }
        } else if let Some(node) = config.servers.keys().copied().find(|node| *node != me) {
            // A shard that awaits its start has no writes, and may be waiting for this very removal.
            let mut started = config.shards().filter(|shard| !shard.awaits_start());
            let missing = started.find(|shard| is_missing(shard.shard.copies.get(&me)));
            match (config.next_placement_on(me), missing) {
                (Some(placement), _) => placement,
                (None, None) => match config.shards().find(|it| it.awaits_start()) {
                    None => ConfigCommand::Remove { node, reason: RemoveReason::Left },
                    Some(unstarted) => {
                        // No copy of it counts as complete, so only an operator may give up a server.
                        let is_requested = self.resolver.requested(cx.now).is_some();
                        let lost = unstarted.away_masters().find(|it| is_requested && *it != me);
                        let Some(node) = lost else { return Ok(false) };
                        ConfigCommand::Remove { node, reason: RemoveReason::Operator }
                    }
                },
                (None, Some(shard)) => {
                    let log = shard.shard.log;
                    match shard.shard.copies.get(&me) {
                        Some(CopyStatus::Offline) => {
                            ConfigCommand::SetOffline { log, node: me, offline: false }
                        }
                        Some(CopyStatus::NotAvailable) if !shard.database.settings.auto_deploy => {
                            let (status, observed_version) =
                                (CopyStatus::Synchronizing, config.version);
                            ConfigCommand::SetCopies(vec![CopyUpdate {
                                log,
                                node: me,
                                status,
                                observed_version,
                            }])
                        }
                        _ => return Ok(false),
                    }
                }
            }
        } else {
            let have_started = config.shards().all(|it| !it.awaits_start());
            return Ok(have_started && is_sole_member(&cx.view(), cx.replicas, config));
        };
        self.propose_step(cx, config, &step)?;
        Ok(false)
    }

    /// Proposes `command` unless the previous step is still uncommitted.
    fn propose_step(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<(), Rejection> {
        if self.resolver.proposal.is_none_or(|entry| !cx.view().is_entry_pending(entry)) {
            configuration::apply(&mut Some(config.clone()), command, cx.host_rules)?;
            self.resolver.proposal = cx.node.propose(command);
        }
        Ok(())
    }
}

/// Returns whether the message was sent.
fn send_merge(cx: &mut LifecycleContext, peer: NodeId, message: MergeMessage) -> bool {
    let link = cx.links.usable(peer);
    if let Some(link) = link {
        cx.node.send_packet(link, &Packet::Merge(message));
    }
    link.is_some()
}

/// The content of the local copy of a shard, as far as its log position shows.
fn content_of(replicas: &dyn Replicas, log: LogId) -> Content {
    let Some(shard) = replicas.replica(log).filter(|shard| shard.is_open && shard.is_online) else {
        return Content::Unknown;
    };
    if shard.is_written {
        Content::Written
    } else if shard.log.leader().is_some() && shard.applied == shard.log.last_index() {
        Content::NeverWritten
    } else {
        Content::Unknown
    }
}

/// Finds the obstacles that can be detected before any server is removed.
fn check_compatible(config: &Configuration, remote: &ClusterSummary) -> Result<(), MergeError> {
    if remote.mode == MergeMode::Requested {
        return Err(MergeError::Opposed);
    }
    let max = Configuration::SERVERS_MAX;
    // A server that is away does not move with the others, so its name does not matter.
    let is_online =
        |name| config.by_name(name).is_some_and(|(_, s)| s.status == ServerStatus::Online);
    let mut servers = remote.servers.iter();
    let duplicate =
        servers.find(|(id, name, _)| is_online(name) && !config.servers.contains_key(id));
    let rejection = if let Some((_, name, holder)) = duplicate {
        Rejection::DuplicateName { name: name.clone(), holder: *holder }
    } else if let Some(pending) = config.pending_import() {
        pending
    } else if config.servers.len() + remote.servers.len() > max {
        Rejection::ClusterFull { max }
    } else {
        return Ok(());
    };
    Err(rejection.into())
}
