//! Waits until the result of a committed command is usable on every reachable server.
//!
//! The node that received the command polls the servers. Each evaluates the condition against its
//! own state and answers only if it holds, so peers keep no state and lost packets need no
//! handling. A barrier only delays a reply; it never affects what is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::configuration::{CopyStatus, ShardRef};
use crate::ids::{CommandId, ConfigVersion, Index, LinkId, NodeId};
use crate::node::context::{Context, View, context, view};
use crate::node::{Node, Reply};
use crate::raft::Raft;
use crate::shard::Shard;
use crate::time::Time;
use crate::transfer::CopyState;
use crate::wire::{BarrierScope, Packet};

/// The shortest poll interval. The interval grows to an eighth of the time already waited.
const POLL_MIN: Duration = Duration::from_millis(2);

#[derive(Debug)]
struct Barrier {
    version: ConfigVersion,
    scope: BarrierScope,
    pending: BTreeSet<NodeId>,
    started: Time,
    deadline: Time,
    next_poll: Time,
}

#[derive(Default, Debug)]
pub(crate) struct Barriers {
    active: BTreeMap<CommandId, Barrier>,
}

impl Barriers {
    pub(crate) fn next(&self) -> Option<Time> {
        self.active.values().map(|barrier| barrier.next_poll).min()
    }

    /// Records that the condition of a barrier holds on `peer`.
    pub(crate) fn confirm(&mut self, now: Time, id: CommandId, peer: NodeId) {
        if let Some(barrier) = self.active.get_mut(&id)
            && barrier.pending.remove(&peer)
            && barrier.pending.is_empty()
        {
            barrier.next_poll = now;
        }
    }

    pub(crate) fn start(
        &mut self,
        cx: &View,
        id: CommandId,
        version: ConfigVersion,
        scope: BarrierScope,
        timeout: Duration,
    ) {
        let servers = cx.cluster_config.into_iter().flat_map(|config| config.servers.keys());
        let (pending, started, deadline) = (servers.copied().collect(), cx.now, cx.now + timeout);
        let barrier = Barrier { version, scope, pending, started, deadline, next_poll: started };
        self.active.insert(id, barrier);
    }

    /// Replies if the barrier has finished, and otherwise schedules its next poll.
    fn finish_poll(&mut self, cx: &mut Context, id: CommandId, mut barrier: Barrier) {
        let now = cx.now;
        if barrier.pending.is_empty() || now >= barrier.deadline {
            cx.reply(id, Reply::Barrier { pending: barrier.pending.into_iter().collect() });
        } else {
            let interval = POLL_MIN.max(now.since(barrier.started) / 8);
            barrier.next_poll = barrier.deadline.min(now + interval);
            self.active.insert(id, barrier);
        }
    }
}

/// Whether the log's membership is committed and not joint.
pub(crate) fn membership_is_committed(raft: &Raft) -> bool {
    !raft.membership().is_joint() && raft.membership_index() <= raft.commit()
}

impl Node {
    /// Polls the servers of each barrier that is due, and replies to those that have finished.
    pub(crate) fn drive_barriers(&mut self) {
        if self.requests.barriers.active.is_empty() {
            return;
        }
        let due = self.requests.barriers.active.extract_if(.., |_, b| b.next_poll <= self.now);
        for (id, mut barrier) in due.collect::<Vec<_>>() {
            let Barrier { pending, version, scope, .. } = &mut barrier;
            pending.retain(|node| self.poll_server(*node, id, *version, scope));
            self.requests.barriers.finish_poll(context!(self), id, barrier);
        }
    }

    /// Returns whether the barrier still has to wait for `node`.
    fn poll_server(
        &mut self,
        node: NodeId,
        id: CommandId,
        version: ConfigVersion,
        scope: &BarrierScope,
    ) -> bool {
        if !view!(self).is_server(node) || !self.detector.is_responsive(view!(self), node) {
            return false;
        }
        if node == self.id() {
            return !self.barrier_holds(version, scope);
        }
        let Some(link) = self.links.usable(node) else { return false };
        self.send_packet(link, &Packet::Barrier { id: id.0, version, scope: scope.clone() });
        true
    }

    pub(crate) fn on_barrier(
        &mut self,
        link: LinkId,
        id: u64,
        version: ConfigVersion,
        scope: &BarrierScope,
    ) {
        if self.barrier_holds(version, scope) {
            self.send_packet(link, &Packet::BarrierReached { id });
        }
    }

    fn barrier_holds(&self, version: ConfigVersion, scope: &BarrierScope) -> bool {
        let Some(config) =
            self.cluster_config.as_ref().filter(|applied| applied.version >= version)
        else {
            return false;
        };
        match scope {
            BarrierScope::Configuration => true,
            BarrierScope::Membership => {
                let settled = !view!(self).is_coordinator()
                    || (self.raft.as_ref().is_some_and(membership_is_committed)
                        && self.planned_change().is_none());
                settled && config.shards().all(|shard| self.roles_are_settled(shard))
            }
            BarrierScope::Database(name) => {
                config.shards_of(name).all(|shard| self.shard_is_usable(shard, None))
            }
            BarrierScope::Entry { log, index } => {
                config.shard_of(*log).is_none_or(|shard| self.shard_is_usable(shard, Some(*index)))
            }
        }
    }

    /// On the shard's leader: whether no membership change or handover is outstanding.
    fn roles_are_settled(&self, shard: ShardRef<'_>) -> bool {
        let raft = self.shard(shard.shard.log).map(|local| local.log());
        let Some(raft) = raft.filter(|raft| raft.is_leader()) else { return true };
        membership_is_committed(raft)
            && self.planned_shard_change(shard).is_none()
            && self.is_expected_leader(shard, self.id())
    }

    fn is_expected_leader(&self, shard: ShardRef<'_>, leader: NodeId) -> bool {
        shard
            .preferred_leader()
            .is_none_or(|node| node == leader || !self.detector.is_responsive(view!(self), node))
    }

    /// Whether requests at this node succeed and, if given, observe `entry`.
    fn shard_is_usable(&self, shard: ShardRef<'_>, entry: Option<Index>) -> bool {
        let (log, copies) = (shard.shard.log, &shard.shard.copies);
        let local = self.shard(log);
        let mut served = false;
        let cx = view!(self);
        for (node, status) in
            copies.iter().filter(|(node, _)| self.detector.is_responsive(cx, **node))
        {
            let deployed = shard.database.settings.auto_deploy
                || local.is_some_and(|local| local.log().membership().contains(*node));
            let report = self.copies.report_of(cx, &self.shards, log, *node);
            match (status, report.map(|report| report.state)) {
                // A full transfer may take hours, during which the other copies serve.
                (CopyStatus::Online, _) | (_, Some(CopyState::Receiving(_))) => served = true,
                (CopyStatus::Offline | CopyStatus::Backup, _) => {}
                (CopyStatus::NotAvailable, _) if !deployed => {}
                // A restore repairs a failed copy, but a configuration change does not.
                (_, Some(CopyState::NeedsSnapshot(_))) if entry.is_none() => {}
                (CopyStatus::NotAvailable | CopyStatus::Synchronizing, _) => return false,
            }
        }
        // The copies of a new shard are ONLINE before their logs exist.
        let serves_here = copies.get(&self.id()) == Some(&CopyStatus::Online);
        let is_ready = |local: &Shard| {
            local.is_open()
                && entry.is_none_or(|index| local.applied() >= index)
                && local.log().leader().is_some_and(|node| self.is_expected_leader(shard, node))
        };
        let local_ready = !serves_here || local.is_some_and(is_ready);
        served && local_ready && self.roles_are_settled(shard) && self.stuck_shard(log).is_none()
    }
}
