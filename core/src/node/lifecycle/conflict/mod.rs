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

use thiserror::Error;

use super::merge::RemoteCluster;
use crate::configuration;
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, CopyStatus, Rejection, RemoveReason, ServerStatus,
};
use crate::ids::{ClusterId, ConfigVersion, Index, LinkId, LogId, NodeId};
use crate::node::context::view;
use crate::node::peers::admission;
use crate::node::{ArchivedShard, CommandError, Node, Output, State};
use crate::transfer::CopyCall;
use crate::wire::{ClusterSummary, Content, DatabaseSummary, MergeMessage, MergeMode, Packet};

pub(crate) use self::inspection::Inspections;
pub(crate) use self::resolver::{MergePlan, Resolver};

/// Why a merge that an operator requested did not happen. No database was archived.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum MergeError {
    /// The target cluster or its coordinator is unreachable.
    #[error(
        "the other cluster is unreachable, has no quorum, or is excluded by the default cluster \
         password; check `quorate status` on both sides"
    )]
    Unreachable,
    /// The target would itself dissolve into this cluster.
    #[error("the other cluster has no databases; run the command there instead")]
    EmptyTarget,
    /// Only a voter can become the coordinator.
    #[error("this server does not vote; run the command on a master")]
    NotVoter,
    /// An operator requested the merge on both sides.
    #[error("the other cluster is being merged into this one; run the command on one side only")]
    Opposed,
    /// The conflicting databases changed after the request was accepted.
    #[error("a conflicting database was created or dropped meanwhile; check both and try again")]
    DatabasesChanged,
    /// One of the clusters refused a step.
    #[error(transparent)]
    Refused(#[from] Rejection),
}

fn has_ended(record: Option<Absorption>) -> bool {
    matches!(record, Some(Absorption::Done | Absorption::Abandoned))
}

impl Node {
    /// Handles [`crate::node::Command::Merge`]. Once a request is accepted, renewals fail only if
    /// the merge was cancelled, so an error always means that nothing will be archived.
    pub(crate) fn request_merge(&mut self, into: ClusterId) -> Result<ConfigVersion, CommandError> {
        if self.merge.resolver.requested(self.now) != Some(into) {
            self.accept_merge(into)?;
        }
        self.merge.resolver.request(self.now, into)?;
        self.coordinator.schedule_now();
        if let Some((leader, _)) = self.known_coordinator() {
            self.send_merge(leader, MergeMessage::RequestLeadership);
        }
        Ok(view!(self).config_version())
    }

    fn accept_merge(&mut self, into: ClusterId) -> Result<(), CommandError> {
        let not_member = CommandError::NotMember { state: self.state };
        let config = self.cluster_config.clone().filter(|_| self.state != State::Leaving);
        let config = config.ok_or(not_member.clone())?;
        let other = self.remote_clusters().remove(&into).ok_or(MergeError::Unreachable)?;
        let (_, address) = other.coordinator.ok_or(MergeError::Unreachable)?;
        let no_quorum = self.no_quorum().filter(|quorum| !quorum.missing.is_empty());
        let abandoned = no_quorum.is_some() && other.our_status == Some(Absorption::Abandoned);
        if abandoned {
            // The cluster was recovered without this node and can commit nothing. Its log may be
            // ahead of its copies, so the whole data directory is kept instead of single files.
            self.follow_into(config.cluster, into, Some(address), false);
            return Ok(());
        }
        if let Some(no_quorum) = no_quorum {
            return Err(CommandError::NoQuorum(no_quorum));
        }
        if self.state != State::Member {
            return Err(not_member);
        }
        if other.databases == 0 {
            return Err(MergeError::EmptyTarget.into());
        }
        if !self.raft.as_ref().is_some_and(|raft| raft.membership().is_voter(self.id())) {
            return Err(MergeError::NotVoter.into());
        }

        Ok(())
    }

    /// Returns whether the message was sent.
    fn send_merge(&mut self, peer: NodeId, message: MergeMessage) -> bool {
        let link = self.links.usable(peer);
        if let Some(link) = link {
            self.send_packet(link, &Packet::Merge(message));
        }
        link.is_some()
    }

    pub(crate) fn on_merge_message(&mut self, link: LinkId, from: NodeId, message: MergeMessage) {
        let Some(config) =
            self.cluster_config.clone().filter(|_| !admission::is_untrusted(view!(self), link))
        else {
            return;
        };
        let Some(cluster) = self.links.info(from).and_then(|info| info.cluster) else { return };
        match message {
            MergeMessage::Inspect { id, names, check_rows } => {
                let names: BTreeSet<_> =
                    names.iter().map(|name| name.to_ascii_lowercase()).collect();
                let mut summary = self.summarize(&config, cluster);
                summary.databases.retain(|db| names.contains(&db.name.to_ascii_lowercase()));
                self.inspect(link, id, summary, check_rows);
            }
            MergeMessage::Summary { id, summary } => {
                self.merge.resolver.on_summary(self.now, from, id, summary);
            }
            MergeMessage::Readmit { version } => {
                if version == config.version && cluster != config.cluster && self.is_coordinator() {
                    let command = if config.servers.contains_key(&from) {
                        // The sender left by `recover --unsafe`, and its old entry blocks its name.
                        ConfigCommand::Remove { node: from, reason: RemoveReason::Left }
                    } else {
                        ConfigCommand::Readmit { cluster }
                    };
                    // The sender retries until its request expires.
                    let _ = self.propose_step(&config, &command);
                }
            }
            MergeMessage::RequestLeadership => {
                if self.is_coordinator()
                    && self.merge.resolver.requested(self.now).is_none()
                    && let Some(raft) = &mut self.raft
                {
                    // Refused unless the sender is a voter of this cluster.
                    let _ = raft.transfer(self.now, from);
                }
            }
        }
    }

    /// Responds with `summary`, after checking its databases for rows if `check_rows` is set.
    fn inspect(&mut self, link: LinkId, id: u64, summary: ClusterSummary, check_rows: bool) {
        let Some(config) = self.cluster_config.clone() else { return };
        if self.known_coordinator().is_none() || self.merge.inspections.is_busy(link) {
            return;
        }
        let mut pending = BTreeMap::new();
        for (index, database) in summary.databases.iter().enumerate().filter(|_| check_rows) {
            let database = config.databases.get(&database.name);
            for log in database.iter().flat_map(|db| db.shards.values()).map(|shard| shard.log) {
                if self.content_of(log) == Content::Written
                    && let Some(live) = self.shard(log).and_then(|shard| shard.generation())
                {
                    pending.insert(log, index);
                    let call = CopyCall::CheckRows { link, live };
                    self.out.push_back(Output::Copy { log, call });
                }
            }
        }
        if let Some(response) = self.merge.inspections.begin(link, id, summary, pending) {
            self.send_packet(link, &Packet::Merge(response));
        }
    }

    pub(crate) fn on_rows_checked(&mut self, link: LinkId, log: LogId, content: Content) {
        if let Some(response) = self.merge.inspections.record(link, log, content)
            && self.links.all.contains_key(&link)
        {
            self.send_packet(link, &Packet::Merge(response));
        }
    }

    /// The content of the local copy of a shard, as far as its log position shows.
    fn content_of(&self, log: LogId) -> Content {
        let Some(shard) = self.shard(log).filter(|shard| shard.is_open() && shard.is_online())
        else {
            return Content::Unknown;
        };
        if shard.position().index > Index::ZERO {
            Content::Written
        } else if shard.log().leader().is_some() && shard.applied() == shard.log().last_index() {
            Content::NeverWritten
        } else {
            Content::Unknown
        }
    }

    /// Describes this cluster for a comparison with `other`.
    fn summarize(&self, config: &Configuration, other: ClusterId) -> ClusterSummary {
        let resolver = &self.merge.resolver;
        let all_online = config.servers.values().all(|s| s.status == ServerStatus::Online);
        let mode = if resolver.requested(self.now) == Some(other) {
            MergeMode::Requested
        } else if !self.config.join.auto_archive || (config.servers.len() > 1 && !all_online) {
            MergeMode::Disabled
        } else if config.never_had_other_members() && resolver.met_during_startup(self.now, other) {
            MergeMode::Starting { targeted: self.is_join_target(other) }
        } else {
            MergeMode::Established
        };
        let databases = config.databases.iter().map(|(name, database)| {
            let logs = || database.shards.values().map(|shard| shard.log);
            DatabaseSummary {
                name: name.clone(),
                id: database.id,
                content: logs().map(|log| self.content_of(log)).max().unwrap_or(Content::Unknown),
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
    fn is_join_target(&self, cluster: ClusterId) -> bool {
        let peers = self.links.peers();
        let mut members = peers.iter().filter(|(_, (_, info))| info.cluster == Some(cluster));
        let targets = &self.config.join.targets;
        let listed = self.merge.resolver.summary(cluster).map(|summary| &summary.servers);
        listed.into_iter().flatten().any(|(.., address)| targets.contains(address))
            || members.any(|(peer, _)| {
                let advertised = self.links.address(*peer);
                let leads_to_peer =
                    |addr| advertised == Some(addr) || self.dialer.node_at(addr) == Some(*peer);
                targets.iter().copied().any(leads_to_peer)
            })
    }

    /// The coordinator's part: keeps the plan up to date and prepares the cluster for it. Returns
    /// false while preparations are in progress.
    pub(crate) fn resolve_conflicts(
        &mut self,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) -> bool {
        let (now, requested) = (self.now, self.merge.resolver.requested(self.now));
        let is_candidate = |other: &&RemoteCluster| {
            let ended = has_ended(other.our_status)
                || has_ended(config.absorbed.get(&other.cluster).copied());
            self.state == State::Member
                && other.databases > 0
                && other.coordinator.is_some()
                && !config.reservations.contains_key(&other.cluster)
                && requested
                    .map_or(!ended && !config.databases.is_empty(), |into| into == other.cluster)
        };
        let candidates: Vec<RemoteCluster> =
            others.values().filter(is_candidate).copied().collect();
        self.merge.resolver.expire(now, |cluster| candidates.iter().any(|c| c.cluster == cluster));
        for other in &candidates {
            let local = self.summarize(config, other.cluster);
            let check_rows = matches!(local.mode, MergeMode::Starting { .. });
            self.merge.resolver.compare(now, other.cluster, local);
            self.request_summary(config, other, check_rows);
        }
        let target = self.merge.resolver.plan().and_then(|plan| others.get(&plan.into));
        let Some(target) =
            target.filter(|_| requested.is_some() || self.merge.resolver.is_shrinking())
        else {
            return true;
        };
        self.prepare_merge(config, target).unwrap_or_else(|error| {
            self.merge.resolver.fail(error);
            true
        })
    }

    fn request_summary(&mut self, config: &Configuration, other: &RemoteCluster, check_rows: bool) {
        let (now, cluster) = (self.now, other.cluster);
        let source =
            other.coordinator.and_then(|c| self.merge.resolver.poll_source(now, cluster, c));
        let Some((node, address)) = source else { return };
        let (id, names) = (self.next_request_id(), config.databases.keys().cloned().collect());
        if self.send_merge(node, MergeMessage::Inspect { id, names, check_rows }) {
            self.merge.resolver.on_sent(now, cluster, id, other.version);
        } else {
            self.link_or_dial((node, address));
        }
    }

    /// Takes the next step towards a single server that `other` can admit. Returns true when done.
    fn prepare_merge(
        &mut self,
        config: &Configuration,
        other: &RemoteCluster,
    ) -> Result<bool, MergeError> {
        let Some(remote) = self.merge.resolver.summary(other.cluster) else { return Ok(false) };
        check_compatible(config, remote)?;
        let (me, cluster) = (self.id(), other.cluster);
        if has_ended(other.our_status) || remote.servers.iter().any(|(id, ..)| *id == me) {
            if let Some((coordinator, _)) = other.coordinator {
                self.send_merge(coordinator, MergeMessage::Readmit { version: other.version });
            }
            return Ok(false);
        }
        let is_missing = |copy: Option<&CopyStatus>| copy != Some(&CopyStatus::Online);
        let step = if config.absorbed.get(&cluster) == Some(&Absorption::Done) {
            ConfigCommand::Readmit { cluster }
        } else if let Some(node) = config.servers.keys().copied().find(|node| *node != me) {
            let missing = config.shards().find(|shard| is_missing(shard.shard.copies.get(&me)));
            match (config.next_placement_on(me), missing) {
                (Some(placement), _) => placement,
                (None, None) => ConfigCommand::Remove { node, reason: RemoveReason::Left },
                (None, Some(shard)) => {
                    let log = shard.shard.log;
                    match shard.shard.copies.get(&me) {
                        Some(CopyStatus::Offline) => {
                            ConfigCommand::SetOffline { log, node: me, offline: false }
                        }
                        Some(CopyStatus::NotAvailable) if !shard.database.settings.auto_deploy => {
                            let (status, observed_version) =
                                (CopyStatus::Synchronizing, config.version);
                            ConfigCommand::SetCopy { log, node: me, status, observed_version }
                        }
                        _ => return Ok(false),
                    }
                }
            }
        } else {
            return Ok(self.is_sole_member(config));
        };
        self.propose_step(config, &step)?;
        Ok(false)
    }

    /// Proposes `command` unless the previous step is still uncommitted.
    fn propose_step(
        &mut self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<(), Rejection> {
        if self.merge.resolver.proposal.is_none_or(|entry| !self.is_entry_pending(entry)) {
            configuration::apply(&mut Some(config.clone()), command)?;
            self.merge.resolver.proposal = self.propose(command);
        }
        Ok(())
    }

    /// The local copies that the dissolved configuration says to archive.
    pub(crate) fn archived_shards(&self, config: &Configuration) -> Vec<ArchivedShard> {
        let archived = config.archived_shards().filter_map(|shard| {
            Some(ArchivedShard {
                database: shard.database_name.to_owned(),
                shard: shard.name.to_owned(),
                log: shard.shard.log,
                generation: self.shard(shard.shard.log)?.generation()?,
            })
        });
        archived.collect()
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
    } else if let Some((cluster, reserved)) = config.reservations.iter().next() {
        Rejection::ImportPending { server: reserved.name.clone(), cluster: *cluster }
    } else if config.servers.len() + remote.servers.len() > max {
        Rejection::ClusterFull { max }
    } else {
        return Ok(());
    };
    Err(rejection.into())
}
