//! Tells every server who owns each shard and who votes in it.
//!
//! The configuration says where a shard should be. Only its log says where it is, and the two
//! differ during every move, and on every server whose configuration is behind. So each replica
//! sends a [`ShardReport`] to all servers, and routing and status go by the latest one. A new link
//! gets all reports and then only the changes, so neither a write nor a sleeping shard costs
//! anything.
//!
//! Reports are kept by link, so that they end with it and never outlive the process that made them.
//!
//! A report can be outdated. It therefore chooses where a request goes and what status says, but
//! never permits a commit, a read or the removal of a copy: the log decides those.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::Output;
use crate::configuration::Configuration;
use crate::context::{View, push_packet};
use crate::ids::{Index, LinkId, LogId, NodeId, Term};
use crate::raft::{Membership, Raft};
use crate::wire::{Packet, ShardReport};

/// The reports of the local replicas, and those that have arrived on each link.
#[derive(Default, Debug)]
pub(crate) struct ShardReports {
    own: BTreeMap<LogId, ShardReport>,
    /// The logs whose own report has changed or ended since the last packets.
    changed: BTreeSet<LogId>,
    /// The links that have been sent every own report, except for the logs in `changed`.
    informed: Vec<LinkId>,
    received: BTreeMap<LinkId, BTreeMap<LogId, ShardReport>>,
    /// Thousands of shards have the same few sets of voters, so each set is stored once.
    voter_sets: BTreeSet<Arc<Membership>>,
}

impl ShardReports {
    /// The reports on `log` with their authors: this node, and the peers that it has heard lately.
    ///
    /// The link to a peer that is cut off stays open for a while, and its last report would go on
    /// naming it as the owner. Test:
    /// `server_without_a_copy_follows_the_reports_until_their_authors_fall_silent`.
    pub(crate) fn all(
        &self,
        cx: &View,
        log: LogId,
    ) -> impl Iterator<Item = (NodeId, &ShardReport)> {
        let received = self.received.iter().filter_map(move |(link, reports)| {
            let (report, link) = (reports.get(&log)?, cx.links.all.get(link)?);
            cx.peer(link.peer).is_reachable.then_some((link.peer, report))
        });
        received.chain(self.own.get(&log).map(|own| (cx.id(), own)))
    }

    /// The owner with the latest term, among those that this node reaches directly or through a
    /// relay.
    ///
    /// An unreachable owner is ignored, because followers keep naming a failed one until it is
    /// their shard's turn to wake. One behind a relay counts, or each request would first have to
    /// ask another voter for it. Test:
    /// `request_for_an_unreachable_owner_avoids_a_slow_third_server`.
    pub(crate) fn owner(&self, cx: &View, log: LogId) -> Option<NodeId> {
        let named = self.all(cx, log).filter_map(|(_, report)| report.owner);
        let reached =
            named.filter(|(_, it)| cx.peer(*it).is_reachable || cx.links.relay_to(*it).is_some());
        reached.max().map(|(_, owner)| owner)
    }

    /// The latest term in which any report names an owner, and that owner. An election remains a fact
    /// when its reporter falls silent.
    pub(crate) fn latest_owner(&self, log: LogId) -> Option<(Term, NodeId)> {
        let tables = self.received.values().chain([&self.own]);
        tables.filter_map(|reports| reports.get(&log)?.owner).max()
    }

    /// The voters in the most recent log that is reported. `None` if no reachable server has any
    /// entry of the log.
    ///
    /// The local replica gets no preference, because it may have missed a change of the voters.
    /// Test: `a_voter_with_an_outdated_membership_believes_a_peer_that_the_quorum_is_lost`.
    pub(crate) fn voters(&self, cx: &View, log: LogId) -> Option<&Membership> {
        let (_, latest) = self.all(cx, log).max_by_key(|(_, report)| report.position)?;
        (latest.position.1 > Index::ZERO).then_some(&latest.voters)
    }

    /// Whether the reports are missing because only a relay reaches the copies. A relay passes on
    /// requests and its own conditions, but no reports, so such a shard may be working.
    ///
    /// Test: `only_copy_serves_through_a_relay_without_an_alarm`.
    pub(crate) fn are_behind_relay(&self, cx: &View, log: LogId) -> bool {
        let is_relayed = |node| cx.links.relay_to(node).is_some();
        self.voters(cx, log).is_none() && cx.placed_on(log).into_iter().any(is_relayed)
    }

    /// Brings the report of a local replica up to date.
    pub(super) fn observe(&mut self, log: LogId, raft: &Raft) {
        let owner = raft.leader().map(|leader| (raft.term(), leader));
        // The position has the index of the membership instead of the last index, so that a write
        // does not change the report.
        let position =
            (raft.term_at(raft.last_index()).unwrap_or_default(), raft.membership_index());
        if self.own.get(&log).is_none_or(|it| (it.owner, it.position) != (owner, position)) {
            let Membership { incoming, outgoing, .. } = raft.membership().clone();
            let voters =
                self.intern(Membership { incoming, outgoing, ..Default::default() }.into());
            self.own.insert(log, ShardReport { owner, position, voters });
            self.changed.insert(log);
        }
    }

    /// Ends the report of a local replica that has been closed.
    pub(super) fn withdraw(&mut self, log: LogId) {
        self.own.remove(&log);
        self.changed.insert(log);
    }

    /// Stores what has arrived on `link`, even for shards that this node has not heard of yet,
    /// because a report is not repeated. `None` withdraws the report.
    pub(crate) fn receive(&mut self, link: LinkId, log: LogId, report: Option<ShardReport>) {
        let report = report.map(|it| ShardReport { voters: self.intern(it.voters), ..it });
        let known = self.received.entry(link).or_default();
        known.remove(&log);
        // Bound what a peer can make this node store. During a recovery a shard has two logs, so a
        // correct peer sends at most twice as many reports as there can be shards.
        let has_room = known.len() < 2 * Configuration::LOGS_MAX;
        if has_room && let Some(report) = report {
            known.insert(log, report);
        }
    }

    /// Brings all peers up to date, and forgets the reports of closed links.
    pub(crate) fn send(&mut self, cx: &View, out: &mut VecDeque<Output>) {
        self.received.retain(|link, _| cx.links.all.contains_key(link));
        self.voter_sets.retain(|set| Arc::strong_count(set) > 1);
        let informed = std::mem::replace(&mut self.informed, cx.links_within_cluster());
        let changed = std::mem::take(&mut self.changed);
        for link in &self.informed {
            let logs = match informed.contains(link) {
                true => Vec::from_iter(&changed),
                false => Vec::from_iter(self.own.keys()),
            };
            for chunk in logs.chunks(cx.node_config.node_limits.packet_logs_max) {
                let reports = chunk.iter().map(|log| (**log, self.own.get(log).cloned()));
                push_packet(out, *link, &Packet::Shards(reports.collect()));
            }
        }
    }

    /// The shared instance of `voters`. `send` drops those that no report uses any more.
    fn intern(&mut self, voters: Arc<Membership>) -> Arc<Membership> {
        let shared = self.voter_sets.get(&voters).cloned().unwrap_or(voters);
        self.voter_sets.insert(Arc::clone(&shared));
        shared
    }
}
