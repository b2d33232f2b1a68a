//! Reports the state of the lifecycle: to peers in `PeerInfo` packets, and to the host on request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::configuration::{Ailment, Impairment, Rejection, ShardRef};
use crate::control::coordinator::{is_membership_settled, planned_log_change};
use crate::history::LogConflict;
use crate::ids::{ClusterId, LinkId, LogId, NodeId};
use crate::lifecycle::bootstrap_blocker;
use crate::merging::ignores;
use crate::raft::{MembershipChange, Quorum, Raft};
use crate::reported::committed_membership_index;
use crate::time::Time;
use crate::version::ClusterVersion;
use crate::wire::{Packet, PeerInfo};
use crate::{
    BootstrapBlocker, Cluster, Counters, Fitness, NoQuorum, Notice, Output, RecoveryAdvice,
    Replicas, State, advice,
};

/// The reports that this node sends to its peers.
impl Cluster {
    /// Emits an event when the quorum is lost or restored, the missing voters change, or the
    /// configuration falls behind or catches up.
    pub(super) fn watch_quorum(&mut self) {
        self.reported.track_leader(&self.node.view());
        self.node.out.extend(self.reported.update_currency(&self.node.view()).map(Output::Event));
        let lost = self.no_quorum();
        self.node.out.extend(self.reported.update_quorum(lost).map(Output::Event));
    }

    pub(super) fn send_info(&mut self, replicas: &dyn Replicas, id: LinkId) {
        let Some(link) = self.node.links.all.get(&id).filter(|l| l.usable()) else { return };
        self.reported.update_checksum(self.node.cluster_config.as_deref());
        let info = self.info_for(replicas, id, link.peer, link.info.as_ref());
        self.relay_config(id);
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        if link.info_sent.as_ref() != Some(&info) {
            link.info_sent = Some(info.clone());
            self.node.send_packet(id, &Packet::PeerInfo(info));
        }
        self.node.notify(Notice::InfoSent(id));
    }

    /// Sends a `PeerInfo` to every peer for which it has changed.
    pub(super) fn send_infos(&mut self, replicas: &dyn Replicas) {
        for link in self.node.links.matching(|_| true) {
            self.send_info(replicas, link);
        }
    }

    /// The logs led by this node that have committed the exclusion of a removed `peer`. The peer
    /// may be waiting for that before it stops.
    fn logs_excluding(
        &self,
        replicas: &dyn Replicas,
        peer: NodeId,
        peer_info: Option<&PeerInfo>,
    ) -> BTreeSet<LogId> {
        let cx = &self.node.view();
        let local = self.node.identity.known_cluster();
        let same_cluster = local.is_some() && peer_info.is_some_and(|info| info.cluster == local);
        if !same_cluster || cx.cluster_config.is_none() || cx.is_server(peer) {
            return BTreeSet::new();
        }
        let excludes_peer = |raft: &Raft| {
            committed_membership_index(raft).is_some() && !raft.membership().contains(peer)
        };
        replicas
            .all_logs(cx.raft)
            .filter(|(_, raft)| excludes_peer(raft))
            .map(|(log, _)| log)
            .collect()
    }

    fn info_for(
        &self,
        replicas: &dyn Replicas,
        link: LinkId,
        peer: NodeId,
        peer_info: Option<&PeerInfo>,
    ) -> PeerInfo {
        let cx = &self.node.view();
        let config = cx.cluster_config;
        let other = peer_info.and_then(|info| info.cluster);
        let absorption = other.and_then(|c| config.and_then(|d| d.absorbed.get(&c)));
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        PeerInfo {
            cluster: self.node.identity.known_cluster(),
            seeking: cx.is_seeking(),
            version: config.map(|c| c.version).unwrap_or_default(),
            checksum: self.reported.checksum,
            cluster_version: self.node.identity.cluster_version,
            servers: config.map_or(0, |c| count(c.servers.len())),
            databases: config.map_or(0, |c| count(c.database_count_with_reserved())),
            coordinator: cx.known_coordinator(),
            you_are_member: config.is_some_and(|c| c.servers.contains_key(&peer)),
            your_impairment: cx.impairment(peer),
            you_were_removed: config.is_some_and(|c| c.expelled.contains_key(&peer)),
            released: self.logs_excluding(replicas, peer, peer_info),
            leaving: cx.state == State::Leaving,
            intends_to_stop: self.reported.intends_to_stop,
            your_cluster: absorption.copied(),
            damaged: cx.raft.is_some_and(|raft| raft.abstains()),
            import_conflict: other
                .and_then(|cluster| self.lifecycle.merging.import.rejection_from(cluster).cloned()),
            voucher: self.lifecycle.vouchers.get(link),
            ignores_you: other.zip(peer_info).is_some_and(|(other, info)| {
                let version = info.cluster_version.min(cx.identity.cluster_version);
                version >= ClusterVersion::SAFE_DEFAULTS && ignores(cx, &self.dialer, other)
            }),
        }
    }
}

/// The state of the other servers, as this node sees it.
impl Cluster {
    /// The peers whose configuration differs from this node's, although it has the same version.
    fn diverged_peers(&self) -> impl Iterator<Item = NodeId> {
        self.node.links.all.values().filter_map(|link| {
            let (own, other) = link.info_sent.as_ref().zip(link.info.as_ref())?;
            let is_comparable = own.cluster? == other.cluster? && own.version == other.version;
            (is_comparable && own.checksum != other.checksum).then_some(link.peer)
        })
    }

    /// Whether this node is impaired and still slow, or gets no answer from any of its peers.
    #[must_use]
    pub fn should_be_avoided(&self) -> bool {
        self.health.should_be_avoided(&self.node.view())
    }

    /// Whether a peer has applied a later configuration than this node.
    #[must_use]
    pub fn is_config_outdated(&self) -> bool {
        self.health.later_verdict(&self.node.view()).is_some()
    }

    /// Whether `node` is shutting down.
    #[must_use]
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        self.requests.is_shutting_down(&self.node.view(), node)
    }

    /// Whether the configuration log's membership is committed and needs no further change.
    #[must_use]
    pub fn is_membership_settled(&self) -> bool {
        is_membership_settled(&self.node.view(), &self.requests)
    }

    /// The next membership change for `raft`, the log of `shard`, which this node leads.
    /// `keeps_former_voters` is as in `PeerHealth`.
    #[must_use]
    pub fn planned_change(
        &self,
        shard: ShardRef<'_>,
        raft: &Raft,
        keeps_former_voters: bool,
    ) -> Option<MembershipChange> {
        let cx = &self.node.view();
        planned_log_change(cx, &self.requests, Some(shard), raft, keeps_former_voters)
    }

    /// Describes the missing quorum. `None` while there is a coordinator, or while an ordinary
    /// election could explain its absence.
    #[must_use]
    pub fn no_quorum(&self) -> Option<NoQuorum> {
        let cx = &self.node.view();
        let raft = cx.raft?;
        let limit = self.node.options.timings.election_max * 2;
        if self.reported.quorum_lost_for(self.node.now) < limit
            || raft.membership().voters().is_empty()
        {
            return None;
        }
        let standing = self.lifecycle.standing(cx);
        if standing.is_expelled() && standing.is_released_from(LogId::CONFIGURATION) {
            return None; // The cluster continues without this node, which no longer hears from the leader.
        }
        let (me, conflicts) = (self.id(), self.witness.conflicts(cx));
        let name =
            |node: NodeId| cx.cluster_config.map_or_else(|| node.short(), |c| c.name_of(node));
        let reachable = |node: NodeId| {
            let heard =
                self.detector.last_heard(node).is_some_and(|at| self.node.now.since(at) < limit);
            // The other side of a conflict is heard for a moment whenever it dials again.
            let heard = heard && conflicts.iter().all(|it| it.server != name(node));
            // A node with a corrupt log cannot vote, so it counts as missing.
            (node == me || heard) && !cx.peer(node).is_damaged
        };
        let voters = raft.membership().voters();
        let missing: Vec<NodeId> = voters.iter().filter(|v| !reachable(**v)).copied().collect();
        let tie = raft.membership().incoming.tie_breaker.filter(|tie| missing.contains(tie));
        let enough = |back: NodeId| {
            Quorum::of(raft.membership()).is_met(|node| reachable(node) || node == back)
        };
        let tie = tie.filter(|tie| missing.iter().all(|node| enough(*node) == (node == tie)));
        let advice = advice::recovery_advice(cx, &standing, &missing).map(Box::new);
        // In a conflict, each side would name itself. The operator has to choose one first.
        let advice = if conflicts.is_empty() { advice } else { None };
        let mut names: Vec<String> = missing.into_iter().map(name).collect();
        names.sort();
        Some(NoQuorum {
            missing: names,
            advice,
            tie_breaker: tie.map(name),
            voters: u32::try_from(voters.len()).unwrap_or(u32::MAX),
        })
    }
}

/// The health of one server, as this node sees it.
#[derive(Clone, Copy, Debug)]
pub struct ServerHealth {
    /// The committed verdict that it is unhealthy, if any.
    pub impairment: Option<Impairment>,
    /// Why this node takes it to be slow, even before there is a verdict.
    pub suspicion: Option<Ailment>,
    /// How suitable it is as a leader.
    pub fitness: Fitness,
    /// When this node last heard from it, on any link.
    pub last_heard: Option<Time>,
}

/// The facts from which the host explains the lifecycle to an operator. They decide nothing.
#[derive(Debug)]
pub struct Diagnostics<'a> {
    /// Why discovery keeps this node from bootstrapping a cluster, if it does.
    pub bootstrap_blocker: Option<BootstrapBlocker>,
    /// The last rejection of a join request, until one is accepted.
    pub join_refusal: Option<&'a Rejection>,
    /// Set if this node cannot join, because the cluster that it has found has no quorum.
    pub join_advice: Option<RecoveryAdvice>,
    /// Set if an operator has removed this running node: the logs that still need its vote.
    pub needed_by: Option<Vec<LogId>>,
    /// Set if there has been no coordinator for longer than an ordinary election takes.
    pub no_quorum: Option<NoQuorum>,
    /// When each peer was last heard from.
    pub last_heard: &'a BTreeMap<NodeId, Time>,
    /// The servers that are recorded as online but cannot be reached. Empty while there is a
    /// coordinator, which records failed servers as away.
    pub unreachable_servers: Vec<NodeId>,
    /// The addresses with which a handshake has failed lately.
    pub refused_addresses: Vec<SocketAddr>,
    /// The peers whose configuration differs from this node's, although it has the same version.
    pub diverged_peers: Vec<NodeId>,
    /// The servers that have committed other entries than this node, and still count.
    pub log_conflicts: Vec<&'a LogConflict>,
    /// The clusters that will not merge with this one, each with the obstacle if one is known.
    pub splits: &'a BTreeMap<ClusterId, Option<Rejection>>,
    /// Whether an operator's request to merge this cluster into another is in force on this node.
    pub is_merge_requested: bool,
    /// Whether this single server has just started, and may yet archive its databases in favour of
    /// another cluster's.
    pub may_archive_databases: bool,
    /// Whether the applied configuration lists this run of the node as online, and so contains
    /// every change from before its start.
    pub is_listed_online: bool,
    /// Whether the lifecycle has no work until its next timer or a change.
    pub is_idle: bool,
    /// On the coordinator: the copies that it has given up because they made no progress.
    pub stalled_copies: Vec<(LogId, NodeId)>,
    /// Whether this node is the coordinator, and has no copy left that it could move or wait for.
    pub is_placement_at_rest: bool,
    /// The longest current wait for a write to the log or for a read from any file.
    pub storage_wait: Duration,
    /// How often rare events have occurred since the node started.
    pub counters: Counters,
}

impl Cluster {
    /// The health of `node`, which may be this node.
    pub fn health(&self, node: NodeId) -> ServerHealth {
        ServerHealth {
            impairment: self.health.impairment(&self.node.view(), node),
            suspicion: self.health.suspicion(node),
            fitness: self.health.fitness(&self.node.view(), node),
            last_heard: self.detector.last_heard(node),
        }
    }

    /// The diagnostics as of the latest input.
    pub fn diagnostics(&self, replicas: &dyn Replicas) -> Diagnostics<'_> {
        let (cx, placing) = (&self.node.view(), &self.coordinator.placing);
        let standing = self.lifecycle.standing(cx);
        let needs_vote = |(log, raft): (LogId, &Raft)| {
            let is_done = cx.is_dropped(log) || standing.is_released_from(log);
            (raft.membership().is_voter(cx.id()) && !is_done).then_some(log)
        };
        let needed_by = || replicas.all_logs(cx.raft).filter_map(needs_vote).collect();
        let write_wait = cx.now.since(self.persist.waiting_since().unwrap_or(cx.now));
        let campaigns = cx.raft.map_or(0, Raft::campaigns);
        Diagnostics {
            bootstrap_blocker: bootstrap_blocker(cx, &self.dialer),
            join_refusal: self.lifecycle.joining.refused.as_ref(),
            join_advice: advice::join_advice(cx, &self.lifecycle.joining),
            needed_by: standing.is_expelled().then(needed_by),
            no_quorum: self.no_quorum(),
            last_heard: self.detector.all(),
            unreachable_servers: self.detector.unreachable_servers(cx),
            refused_addresses: self.dialer.refused(cx.now),
            diverged_peers: self.diverged_peers().collect(),
            log_conflicts: self.witness.conflicts(cx),
            splits: &self.lifecycle.merging.splits,
            is_merge_requested: self.lifecycle.merging.import.resolver.requested(cx.now).is_some(),
            may_archive_databases: self
                .lifecycle
                .merging
                .import
                .resolver
                .may_archive_at_startup(cx),
            is_listed_online: cx.is_listed_online(),
            is_idle: self.is_idle(),
            stalled_copies: placing.arrivals.stalled().collect(),
            is_placement_at_rest: placing.is_at_rest,
            storage_wait: write_wait.max(self.health.gauges.read_wait()),
            counters: Counters { campaigns, ..self.node.counters },
        }
    }
}
