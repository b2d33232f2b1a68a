//! Keeps the cost of idle shards low.
//!
//! A shard is *idle* if it has no work other than heartbeats. It still sends and answers every
//! heartbeat, so peers cannot tell the difference and failures are detected as fast.
//! Everything else is skipped: the shard has no timer of its own, its components are not driven,
//! and the leader's tasks and the checks of copies leave it out.
//!
//! [`ShardRegistry::touch`] wakes a shard, so every other change to it does. A component that keeps
//! state about a shard elsewhere must touch the shard when that state calls for periodic work, and
//! must keep it awake in `ShardHost::find_idle_shards` until the work is done.

use std::collections::{BTreeMap, BTreeSet};

use super::ShardRegistry;
use crate::Timings;
use crate::ids::{LogId, NodeId};
use crate::marks::sometimes;
use crate::raft::{HeartbeatResponder, Message};
use crate::shard::Shard;
use crate::time::Time;

/// Each shard is revisited once in this many heartbeat intervals, for work that is not urgent:
/// compacting its log by age, adjusting its share of the node's limits, and releasing memory.
const REVISIT_TICKS: u64 = 256;

/// The idle shards, and the timer and outgoing messages that they share.
#[derive(Default, Debug)]
pub(super) struct IdleShards {
    leaders: BTreeSet<LogId>,
    followers: BTreeMap<LogId, HeartbeatResponder>,
    /// `None` until the node has an idle shard.
    next_tick: Option<Time>,
    ticks: u64,
    /// Whether to look for idle shards at the end of the current input.
    search_requested: bool,
    messages: Vec<(NodeId, LogId, Message)>,
}

impl IdleShards {
    pub(super) fn next_tick(&self) -> Option<Time> {
        self.next_tick
    }

    /// Removes a shard that wakes or is dropped. Returns its responder if it is a follower.
    pub(super) fn remove(&mut self, log: LogId) -> Option<HeartbeatResponder> {
        self.leaders.remove(&log);
        self.followers.remove(&log)
    }
}

impl ShardRegistry {
    /// The logs of the shards that are not idle.
    pub(crate) fn awake_logs(&self) -> Vec<LogId> {
        self.awake.iter().copied().collect()
    }

    /// The shards that are not idle.
    pub(crate) fn awake_shards(&self) -> impl Iterator<Item = (LogId, &Shard)> {
        self.awake.iter().filter_map(|log| Some((*log, self.shard(*log)?)))
    }

    pub(crate) fn is_awake(&self, log: LogId) -> bool {
        self.awake.contains(&log)
    }

    /// Includes a shard in the periodic work again.
    pub(crate) fn wake(&mut self, log: LogId) {
        self.touch(log);
    }

    pub(crate) fn wake_all(&mut self) {
        self.each_shard(self.now, |_, _| {});
    }

    /// Looks for shards that have become idle, once the outputs of this input are collected.
    pub(crate) fn request_idle_search(&mut self) {
        self.idle.search_requested = true;
    }

    /// Removes the heartbeats and replies of idle shards, each with its recipient and log.
    pub(crate) fn drain_idle_messages(&mut self) -> impl Iterator<Item = (NodeId, LogId, Message)> {
        self.idle.messages.drain(..)
    }

    /// Handles a routine message for an idle shard. Returns any other message.
    pub(crate) fn receive_if_idle(
        &mut self,
        log: LogId,
        from: NodeId,
        message: Message,
    ) -> Option<Message> {
        if let Some(responder) = self.idle.followers.get_mut(&log) {
            let Some(reply) = responder.answer(self.now, from, &message) else {
                return Some(message);
            };
            self.idle.messages.push((from, log, reply));
            return None;
        }
        match self.all.get_mut(&log) {
            Some(shard) => shard.receive_if_idle_leader(self.now, from, message),
            None => Some(message),
        }
    }

    /// Once per heartbeat interval: sends the heartbeats of idle shards, and wakes those whose
    /// peers have fallen silent. Returns the shards that are due to be revisited.
    pub(crate) fn tick_idle_shards(&mut self, timings: &Timings) -> Vec<LogId> {
        let Self { now, all, idle, .. } = self;
        let now = *now;
        if idle.next_tick.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let next = now.after_multiple(timings.heartbeat);
        idle.next_tick = (!all.is_empty()).then_some(next);
        idle.ticks += 1;
        let election_min = timings.election_min;
        let followers = idle.followers.iter();
        let expiring =
            followers.filter(|(_, responder)| responder.earliest_election(election_min) <= next);
        let mut disturbed: Vec<LogId> = expiring.map(|(log, _)| *log).collect();
        for log in &idle.leaders {
            let Some(shard) = all.get_mut(log) else { continue };
            if !shard.tick_idle_leader(now, next) {
                disturbed.push(*log);
            }
            while let Some((to, message)) = shard.next_message() {
                idle.messages.push((to, *log, message));
            }
        }
        let mut revisited = Vec::new();
        for (log, shard) in all {
            if log.0 % REVISIT_TICKS == idle.ticks % REVISIT_TICKS {
                shard.release_memory_if_idle();
                revisited.push(*log);
            }
        }
        sometimes!(!disturbed.is_empty(), IdleShardPeerSilent);
        for log in disturbed {
            if let Some(shard) = self.touch(log) {
                shard.tick(now);
            }
        }
        revisited
    }

    /// Marks the shards without any work as idle, if a search was requested.
    pub(crate) fn find_idle_shards(
        &mut self,
        timings: &Timings,
        has_periodic_work: impl Fn(&Self, LogId, &Shard) -> bool,
    ) {
        if !std::mem::take(&mut self.idle.search_requested) {
            return;
        }
        let (now, next_tick) = (self.now, self.now.after_multiple(timings.heartbeat));
        let found = self.awake_shards().filter(|(log, shard)| {
            // An election timeout before the next tick needs the shard's own timer.
            (shard.log().is_leader() || shard.next_timeout() > next_tick)
                && shard.is_quiescent(now)
                && !has_periodic_work(self, *log, shard)
        });
        for log in Vec::from_iter(found.map(|(log, _)| log)) {
            let ShardRegistry { all, awake, idle, .. } = self;
            let Some(shard) = all.get_mut(&log) else { continue };
            match shard.become_idle(now) {
                Some(responder) => _ = idle.followers.insert(log, responder),
                None => _ = idle.leaders.insert(log),
            }
            let was_awake = awake.remove(&log);
            assert!(was_awake, "the shard is already idle");
            idle.next_tick.get_or_insert(next_tick);
            self.clear_timer(log);
        }
    }
}
