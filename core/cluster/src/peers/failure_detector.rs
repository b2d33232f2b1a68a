//! Failure detection: when each peer was last heard from, by this node and by other nodes.
//!
//! One broken link must not remove a server. So with each keepalive, a node tells the coordinator
//! how long ago it has heard from every other, and the coordinator considers a server failed only
//! if no voter has heard from it for `max_no_heartbeat`. Test:
//! `server_cut_off_only_from_the_coordinator_is_not_removed`.
//!
//! Reports carry ages rather than times, because the clocks of two nodes are not comparable. This
//! module only keeps the evidence; `reconcile_server` in `control/coordinator.rs` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::configuration::{Registration, ServerStatus};
use crate::ids::NodeId;
use crate::raft::Quorum;
use crate::time::Time;
use crate::wire::{HEARD_MAX, LastHeard, Packet};
use crate::{Context, Output, Replicas, Timings, View, wire};

/// Caps the keepalive interval, so that a dead link is redialled soon even with a long failure
/// timeout.
const KEEPALIVE_INTERVAL_MAX: Duration = Duration::from_millis(500);

#[derive(Default, Debug)]
pub(crate) struct FailureDetector {
    /// When this node last heard from each node, moved forward by its own pauses since then.
    by_me: BTreeMap<NodeId, Time>,
    /// The same without the shifts for pauses, which excuse a peer's silence only at this node. A
    /// starved node would otherwise keep reporting a dead server as recently heard. Test:
    /// `starved_server_does_not_vouch_for_a_dead_one`.
    to_report: BTreeMap<NodeId, Time>,
    /// When other nodes last heard from each node: by reporter, then by node.
    by_others: BTreeMap<NodeId, BTreeMap<NodeId, Time>>,
    /// By reporter, including this node: the dynamic servers without which a shard has no quorum.
    missed: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl FailureDetector {
    pub(crate) fn record_heard(&mut self, node: NodeId, now: Time) {
        self.by_me.insert(node, now);
        self.to_report.insert(node, now);
    }

    pub(crate) fn last_heard(&self, node: NodeId) -> Option<Time> {
        self.by_me.get(&node).copied()
    }

    /// When this node or any of `voters` last heard from `node`, which cannot vouch for itself.
    pub(crate) fn last_heard_by(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> Option<Time> {
        let reporters = voters.iter().filter(|voter| **voter != node);
        let reported = reporters.filter_map(|it| self.by_others.get(it)?.get(&node).copied());
        reported.chain(self.last_heard(node)).max()
    }

    pub(crate) fn record_report(
        &mut self,
        from: NodeId,
        heard: &[LastHeard],
        missed: BTreeSet<NodeId>,
        now: Time,
    ) {
        self.missed.insert(from, missed);
        let reported = self.by_others.entry(from).or_default();
        for heard in heard {
            let at = Time(now.0.saturating_sub(Time::from_millis(heard.age_ms.into()).0));
            let known = reported.entry(heard.node).or_insert(at);
            *known = (*known).max(at);
        }
    }

    /// Shifts last-heard times by a pause of this process instead of resetting them. Otherwise a
    /// node that pauses often would never detect a failed peer. Tests:
    /// `paused_node_removes_no_server`, `frequent_pauses_do_not_prevent_failure_detection`.
    pub(crate) fn discount_pause(&mut self, now: Time, pause: Duration) {
        let reported = self.by_others.values_mut().flat_map(BTreeMap::values_mut);
        for at in self.by_me.values_mut().chain(reported) {
            *at = (*at + pause).min(now);
        }
    }

    pub(crate) fn all(&self) -> &BTreeMap<NodeId, Time> {
        &self.by_me
    }

    /// Whether a reachable server has a shard that lacks a quorum without `node`. Removing `node`
    /// would make that loss permanent, so the coordinator waits. Test:
    /// `dynamic_servers_stay_while_a_shard_has_no_quorum_without_them`.
    pub(crate) fn is_missed(&self, cx: &View, node: NodeId) -> bool {
        let mut reporters = self.missed.iter().filter(|(_, missed)| missed.contains(&node));
        reporters.any(|(reporter, _)| cx.peer(*reporter).is_reachable)
    }

    /// The unreachable dynamic servers that vote in a local shard without a quorum.
    fn missed_voters(&self, cx: &View, replicas: &dyn Replicas) -> BTreeSet<NodeId> {
        let Some(config) = cx.cluster_config else { return BTreeSet::new() };
        let is_up = |node: NodeId| cx.peer(node).is_reachable;
        let dynamic =
            config.servers.iter().filter(|(_, it)| it.registration == Registration::Dynamic);
        let mut at_risk = BTreeSet::from_iter(dynamic.map(|(id, _)| *id).filter(|id| !is_up(*id)));
        if at_risk.is_empty() {
            return at_risk;
        }
        let mut missed = BTreeSet::new();
        for (log, replica) in replicas.iter() {
            // A replica that has lost its placement may not know the current voters.
            let is_placed =
                config.shard_of(log).is_some_and(|it| it.shard.copies.contains_key(&cx.id()));
            let has_leader = replica.log.leader().is_some_and(|it| it != cx.id() && is_up(it));
            let membership = replica.log.membership();
            if is_placed && !has_leader && !Quorum::of(membership).is_met(is_up) {
                missed.extend(at_risk.extract_if(.., |node| membership.is_voter(*node)));
            }
        }
        missed
    }

    pub(crate) fn send_keepalives(&mut self, cx: &mut Context, replicas: &dyn Replicas) {
        let (now, limit) = (cx.now, cx.options.timings.max_no_heartbeat * 4);
        // Forget nodes that are not servers. What this node has heard itself stays for four failure
        // timeouts, so that a node that is not listed yet is not forgotten between its packets.
        let keep = |node: &NodeId| cx.cluster_config.is_some_and(|c| c.servers.contains_key(node));
        self.by_me.retain(|node, at| keep(node) || now.since(*at) <= limit);
        self.to_report.retain(|node, _| self.by_me.contains_key(node));
        debug_assert!(self.to_report.keys().eq(self.by_me.keys()));
        self.by_others.retain(|node, _| keep(node));
        self.by_others.values_mut().for_each(|reported| reported.retain(|node, _| keep(node)));
        self.missed.retain(|node, _| keep(node));
        let missed = self.missed_voters(cx, replicas);
        self.missed.insert(cx.id(), missed.clone());
        let age_ms = |at: &Time| u32::try_from(now.since(*at).as_millis()).unwrap_or(u32::MAX);
        let heard =
            self.to_report.iter().map(|(node, at)| LastHeard { node: *node, age_ms: age_ms(at) });
        let heard = heard.take(HEARD_MAX).collect();
        let encode =
            |heard, missed| Bytes::from(wire::encode_packet(&Packet::Alive { heard, missed }));
        let (report, plain) = (encode(heard, missed), encode(Vec::new(), BTreeSet::new()));
        // Sent to all, the reports would make the cluster's traffic cubic in its size. A node that
        // knows no coordinator may yet reach it.
        let coordinator = cx.raft.and_then(|raft| raft.leader());
        for link in cx.links.matching(|link| link.usable()) {
            let needs_report = coordinator.is_none_or(|node| node == cx.links.all[&link].peer);
            let packet = if needs_report { &report } else { &plain };
            cx.out.push_back(Output::Packet(link, packet.clone()));
        }
    }

    /// The servers that are listed as online but that this node cannot reach. Empty while there is
    /// a coordinator, which keeps the list current.
    pub(crate) fn unreachable_servers(&self, cx: &View) -> Vec<NodeId> {
        if cx.raft.is_some_and(|raft| raft.leader().is_some()) {
            return Vec::new();
        }
        let servers = cx.cluster_config.into_iter().flat_map(|config| &config.servers);
        let online = servers.filter(|(_, server)| server.status == ServerStatus::Online);
        online.map(|(id, _)| *id).filter(|id| !cx.peer(*id).is_reachable).collect()
    }
}

impl Timings {
    /// The interval between keepalives on each link: a tenth of the failure timeout, so that a few
    /// late ones do not matter, but at most 500 ms and at least one heartbeat interval.
    pub(crate) fn keepalive_interval(&self) -> Duration {
        (self.max_no_heartbeat / 10).min(KEEPALIVE_INTERVAL_MAX).max(self.heartbeat)
    }

    /// A link that receives nothing for this long is considered dead: four keepalives, and no
    /// less than the two election timeouts for which its peer counts as reachable.
    pub(crate) fn link_timeout(&self) -> Duration {
        (self.keepalive_interval() * 4).max(self.election_max * 2)
    }
}
