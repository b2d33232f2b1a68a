//! Builds the `PeerInfo` packets for peers and the status for operators, and tracks quorum loss.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::advice;
use super::inspector::Inspector;
use crate::configuration::Rejection;
use crate::ids::{ClusterId, ConfigVersion, Index, LinkId, LogId, NodeId};
use crate::node::context::View;
use crate::node::control::coordinator::membership_is_committed;
use crate::node::lifecycle::{Lifecycle, bootstrap_blocker};
use crate::node::{Counters, Event, NoQuorum, State, Status};
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::wire::PeerInfo;

/// The state that every [`PeerInfo`] derives from. Peers need an update only when it changes.
#[derive(Clone, PartialEq, Debug)]
struct InfoInputs {
    cluster: Option<ClusterId>,
    state: State,
    version: ConfigVersion,
    coordinator: Option<(NodeId, SocketAddr)>,
    damaged: bool,
    membership: Option<Index>,
    conflicts: BTreeMap<ClusterId, Rejection>,
}

/// On a leader: the index of the current membership, if it is committed and not joint.
fn committed_membership_index(raft: &Raft) -> Option<Index> {
    (raft.is_established_leader() && membership_is_committed(raft)).then(|| raft.membership_index())
}

/// What this node last reported, so that only changes are reported again.
#[derive(Default, Debug)]
pub(crate) struct Reported {
    leaderless_since: Option<Time>,
    no_quorum: Option<NoQuorum>,
    info_inputs: Option<InfoInputs>,
    intends_to_stop: bool,
}

impl Reported {
    /// Sets [`PeerInfo::intends_to_stop`] for the next packets.
    pub(crate) fn announce_stop(&mut self, is_intended: bool) {
        self.intends_to_stop = is_intended;
    }

    /// How long this node has known no coordinator.
    pub(crate) fn quorum_lost_for(&self, now: Time) -> Duration {
        self.leaderless_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether there is a coordinator and no loss of quorum remains to be retracted.
    pub(crate) fn has_quorum(&self) -> bool {
        self.leaderless_since.is_none() && self.no_quorum.is_none()
    }

    /// Whether the inputs of this node's `PeerInfo` changed since the last call.
    pub(crate) fn info_changed(&mut self, cx: &View, lifecycle: &Lifecycle) -> bool {
        let inputs = InfoInputs {
            cluster: cx.identity.known_cluster(),
            state: cx.state,
            version: cx.config_version(),
            coordinator: cx.known_coordinator(),
            damaged: cx.raft.is_some_and(|raft| raft.abstains()),
            membership: cx.raft.and_then(committed_membership_index),
            conflicts: lifecycle.import_conflicts(),
        };
        let previous = self.info_inputs.replace(inputs);
        previous != self.info_inputs
    }

    /// Records whether the configuration log has a leader.
    pub(super) fn track_leader(&mut self, cx: &View) {
        let leaderless = cx.raft.is_some_and(|raft| raft.leader().is_none());
        self.leaderless_since = leaderless.then(|| self.leaderless_since.unwrap_or(cx.now));
    }

    /// Returns an event if the quorum was lost or restored, or the missing voters changed.
    pub(super) fn update_quorum(&mut self, lost: Option<NoQuorum>) -> Option<Event> {
        (lost != self.no_quorum).then(|| {
            self.no_quorum.clone_from(&lost);
            lost.map_or(Event::QuorumRestored, Event::NoQuorum)
        })
    }
}

impl Inspector<'_> {
    /// The logs led by this node that have committed the exclusion of a removed `peer`. The peer
    /// may be waiting for that before it stops.
    fn logs_excluding(&self, peer: NodeId, peer_info: Option<&PeerInfo>) -> BTreeSet<LogId> {
        let local = self.identity.known_cluster();
        let same_cluster = local.is_some() && peer_info.is_some_and(|info| info.cluster == local);
        if !same_cluster || self.cluster_config.is_none() || self.is_server(peer) {
            return BTreeSet::new();
        }
        let excludes_peer = |raft: &Raft| {
            committed_membership_index(raft).is_some() && !raft.membership().contains(peer)
        };
        self.shards
            .logs(self.raft)
            .filter(|(_, raft)| excludes_peer(raft))
            .map(|(log, _)| log)
            .collect()
    }

    pub(super) fn info_for(
        &self,
        link: LinkId,
        peer: NodeId,
        peer_info: Option<&PeerInfo>,
    ) -> PeerInfo {
        let config = self.cluster_config;
        let other = peer_info.and_then(|info| info.cluster);
        let absorption = other.and_then(|c| config.and_then(|d| d.absorbed.get(&c)));
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        PeerInfo {
            cluster: self.identity.known_cluster(),
            seeking: self.is_seeking(),
            version: config.map(|c| c.version).unwrap_or_default(),
            servers: config.map_or(0, |c| count(c.servers.len())),
            databases: config.map_or(0, |c| count(c.database_count_with_reserved())),
            coordinator: self.known_coordinator(),
            you_are_member: config.is_some_and(|c| c.servers.contains_key(&peer)),
            you_were_removed: config.is_some_and(|c| c.expelled.contains_key(&peer)),
            released: self.logs_excluding(peer, peer_info),
            leaving: self.state == State::Leaving,
            intends_to_stop: self.reported.intends_to_stop,
            your_cluster: absorption.copied(),
            damaged: self.raft.is_some_and(|raft| raft.abstains()),
            import_conflict: other
                .and_then(|cluster| self.lifecycle.import_conflict_with(cluster).cloned()),
            voucher: self.lifecycle.voucher(link),
        }
    }

    /// Describes the missing quorum. `None` while there is a coordinator, or while an ordinary
    /// election could explain its absence.
    pub(crate) fn no_quorum(&self) -> Option<NoQuorum> {
        let raft = self.raft?;
        let limit = self.config.timings.election_max * 2;
        if self.reported.quorum_lost_for(self.now) < limit || raft.membership().voters().is_empty()
        {
            return None;
        }
        if self.lifecycle.joining().was_expelled(self)
            && self.lifecycle.joining().is_released_from(self, LogId::CONFIGURATION)
        {
            return None; // The cluster continues without this node, which no longer hears from the leader.
        }
        let me = self.id();
        let reachable = |node: NodeId| {
            let heard = self.detector.last_heard(node).is_some_and(|at| self.now.since(at) < limit);
            // A node with a corrupt log cannot vote, so it counts as missing.
            (node == me || heard) && !advice::is_damaged(self, node)
        };
        let name =
            |node: NodeId| self.cluster_config.map_or_else(|| node.short(), |c| c.name_of(node));
        let voters = raft.membership().voters();
        let missing: Vec<NodeId> = voters.iter().filter(|v| !reachable(**v)).copied().collect();
        let tie = raft.membership().incoming.tie_breaker.filter(|tie| missing.contains(tie));
        let enough = |tie: NodeId| {
            Quorum::of(raft.membership()).is_met(|node| reachable(node) || node == tie)
        };
        let advice =
            advice::recovery_advice(self, self.lifecycle.joining(), &missing).map(Box::new);
        let mut names: Vec<String> = missing.into_iter().map(name).collect();
        names.sort();
        Some(NoQuorum {
            missing: names,
            advice,
            tie_breaker: tie.filter(|tie| enough(*tie)).map(name),
            voters: u32::try_from(voters.len()).unwrap_or(u32::MAX),
        })
    }

    /// See [`Node::status`](crate::node::Node::status).
    pub(super) fn status(&self, now: Time) -> Status {
        let raft = self.raft;
        let config = self.cluster_config;
        let age_ms = |at: &Time| u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
        let shards = config.into_iter().flat_map(|config| config.shards());
        Status {
            process: self.identity.process(),
            node: self.id(),
            name: self.name(),
            state: self.state,
            group: self.config.group.clone(),
            cluster: self.identity.known_cluster(),
            term: raft.map(|r| r.term()).unwrap_or_default(),
            coordinator: raft.and_then(|r| r.leader()),
            configuration: config.cloned(),
            voters: raft.map(|r| r.membership().voters().into_iter().collect()).unwrap_or_default(),
            tie_breaker: raft.and_then(|r| r.membership().incoming.tie_breaker),
            joint: raft.is_some_and(|r| r.membership().is_joint()),
            conditions: self.conditions(),
            no_quorum: self.no_quorum(),
            needed_by: self.lifecycle.joining().needed_by(self, self.shards),
            heard_ms: self.detector.all().iter().map(|(node, at)| (*node, age_ms(at))).collect(),
            unreachable: self.detector.unreachable_servers(self),
            refused: self.dialer.refused(now),
            seed_sources: self.config.seed_sources.clone(),
            bootstrap_blocker: bootstrap_blocker(self, self.dialer),
            join_refused: self.lifecycle.joining().refused().cloned(),
            join_advice: advice::join_advice(self, self.lifecycle.joining()),
            split_with: self.lifecycle.splits().keys().copied().collect(),
            clashes: (self.lifecycle.splits().iter())
                .filter_map(|(other, clash)| Some((*other, clash.as_ref()?.to_string())))
                .collect(),
            expect: self.expected_servers(),
            damaged: raft.is_some_and(|r| r.abstains())
                || self.shards.iter().any(|(_, shard)| shard.log().abstains()),
            start: self.identity.incarnation_durable().then_some(self.identity.incarnation()),
            last_index: raft.map(|r| r.last_index().0).unwrap_or_default(),
            commit: raft.map(|r| r.commit().0).unwrap_or_default(),
            copies: self.copies.known_copies(
                self,
                self.shards,
                self.shards.all.keys().copied(),
                |_| true,
            ),
            own_copies: self.copies.receiver.local_copy_statuses(self.shards),
            stuck: shards.filter_map(|shard| self.stuck_shard(shard.shard.log)).collect(),
            backup: self.backups.status(self),
            counters: Counters { campaigns: raft.map_or(0, Raft::campaigns), ..*self.counters },
        }
    }
}
