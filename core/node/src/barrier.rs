//! Waits until the result of a committed command is usable on every reachable server.
//!
//! The node that received the command polls the servers. Each evaluates the condition against its
//! own state and answers only if it holds, so peers keep no state and lost packets need no
//! handling. A barrier only delays a reply; it never affects what is committed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_cluster::Cluster;

use super::NodeConfig;
use crate::configuration::{ConfigurationQueries as _, CopyStatus, ShardQueries as _, ShardRef};
use crate::context::{View, push_packet};
use crate::ids::{CommandId, ConfigVersion, Index, NodeId};
use crate::shard::Shard;
use crate::shards::registry::ShardRegistry;
use crate::shards::stuck::stuck_shard;
use crate::sync::Copies;
use crate::time::Time;
use crate::transfer::CopyState;
use crate::wire::{BarrierScope, Packet};
use crate::{CommandReply, Output};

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

    /// Polls the servers of each barrier that is due, and replies to those that have finished.
    pub(crate) fn drive(&mut self, check: &BarrierCheck, out: &mut VecDeque<Output>) {
        if self.active.is_empty() {
            return;
        }
        let due = self.active.extract_if(.., |_, barrier| barrier.next_poll <= check.cx.now);
        for (id, mut barrier) in due.collect::<Vec<_>>() {
            let Barrier { pending, version, scope, .. } = &mut barrier;
            pending.retain(|node| check.poll_server(out, *node, id, *version, scope));
            self.finish_poll(check.cx.now, out, id, barrier);
        }
    }

    /// Replies if the barrier has finished, and otherwise schedules its next poll.
    fn finish_poll(
        &mut self,
        now: Time,
        out: &mut VecDeque<Output>,
        id: CommandId,
        mut barrier: Barrier,
    ) {
        if barrier.pending.is_empty() || now >= barrier.deadline {
            let reply = CommandReply::Barrier { pending: barrier.pending.into_iter().collect() };
            out.push_back(Output::Reply { id, reply });
        } else {
            // Poll less often the longer the barrier has waited. The interval then adds at most an
            // eighth to the wait.
            let interval = POLL_MIN.max(now.since(barrier.started) / 8);
            barrier.next_poll = barrier.deadline.min(now + interval);
            self.active.insert(id, barrier);
        }
    }
}

/// The state against which a server evaluates the condition of a barrier.
pub(crate) struct BarrierCheck<'a> {
    cx: View<'a>,
    shards: &'a ShardRegistry,
    copies: &'a Copies,
    cluster: &'a Cluster,
}

impl<'a> BarrierCheck<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        node_config: &'a NodeConfig,
        shards: &'a ShardRegistry,
        copies: &'a Copies,
    ) -> Self {
        Self { cx: View { cluster: cluster.view(), node_config }, shards, copies, cluster }
    }

    /// Returns whether the barrier still has to wait for `node`.
    fn poll_server(
        &self,
        out: &mut VecDeque<Output>,
        node: NodeId,
        id: CommandId,
        version: ConfigVersion,
        scope: &BarrierScope,
    ) -> bool {
        if !self.cx.is_server(node) || !self.cx.peer(node).is_responsive {
            return false;
        }
        if node == self.cx.id() {
            return !self.holds(version, scope);
        }
        let Some(link) = self.cx.links.usable(node) else { return false };
        push_packet(out, link, &Packet::Barrier { id: id.0, version, scope: scope.clone() });
        true
    }

    pub(crate) fn holds(&self, version: ConfigVersion, scope: &BarrierScope) -> bool {
        let Some(config) = self.cx.cluster_config.filter(|applied| applied.version >= version)
        else {
            return false;
        };
        match scope {
            BarrierScope::Configuration => true,
            BarrierScope::Membership => {
                let settled = !self.cx.is_coordinator() || self.cluster.is_membership_settled();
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
        let raft = self.shards.shard(shard.shard.log).map(|local| local.log());
        let Some(raft) = raft.filter(|raft| raft.is_leader()) else { return true };
        raft.is_membership_committed()
            && self.cluster.planned_change(shard, raft, false).is_none()
            && self.is_expected_leader(shard, self.cx.id())
    }

    fn is_expected_leader(&self, shard: ShardRef<'_>, leader: NodeId) -> bool {
        shard
            .preferred_leader()
            .is_none_or(|node| node == leader || !self.cx.peer(node).is_responsive)
    }

    /// Whether requests at this node succeed and, if given, observe `entry`.
    fn shard_is_usable(&self, shard: ShardRef<'_>, entry: Option<Index>) -> bool {
        let (log, copies) = (shard.shard.log, &shard.shard.copies);
        let local = self.shards.shard(log);
        let mut served = false;
        let cx = self.cx;
        for (node, status) in copies.iter().filter(|(node, _)| self.cx.peer(**node).is_responsive) {
            let deployed = shard.database.settings.auto_deploy
                || local.is_some_and(|local| local.log().membership().contains(*node));
            let report = self.copies.report_of(&cx, self.shards, log, *node);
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
        let serves_here = copies.get(&self.cx.id()) == Some(&CopyStatus::Online);
        let is_ready = |local: &Shard| {
            local.is_open()
                && entry.is_none_or(|index| local.applied() >= index)
                && local.log().leader().is_some_and(|node| self.is_expected_leader(shard, node))
        };
        let local_ready = !serves_here || local.is_some_and(is_ready);
        served
            && !shard.awaits_start()
            && local_ready
            && self.roles_are_settled(shard)
            && stuck_shard(&self.cx, self.shards, self.copies, log).is_none()
    }
}
