//! Keeps idle shards free of cost, and bounds how many wake at once.
//!
//! A shard is *idle* while it has no timer, its components are not driven, and the leader's tasks and
//! the checks of copies leave it out. A leader becomes idle when it has no work, and its log then
//! sleeps: one heartbeat per peer serves [all that it leads](super::led). A follower becomes idle when
//! its leader [sleeps](super::followed).
//!
//! [`ShardRegistry::touch`] wakes a shard at once, so every request and message does. An event that
//! concerns many shards uses [`ShardRegistry::wake_soon`]. A component that keeps state about a shard
//! elsewhere must wake the shard when that state calls for periodic work, and must keep it awake in
//! `ShardHost::has_work` until the work is done.

use std::time::Duration;

use super::ShardRegistry;
use super::followed::FollowedSleepers;
use super::led::LedSleepers;
use super::wake_queue::{Reason, WakeQueue};
use crate::NodeConfig;
use crate::Timings;
use crate::ids::{LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::raft::{Message, Paces, Raft, SleepPoint};
use crate::shard::{ReadPermit, Shard, SharedLease};
use crate::time::Time;
use crate::wire::SleepMessage;

/// The shards are revisited in turn, for work that is not urgent: scrubs, compacting a log by age,
/// adjusting its share of the node's limits, and releasing memory. A turn begins at most once in this
/// many heartbeat intervals.
const REVISIT_TICKS: u64 = 256;
const REVISITS_PER_TICK: usize = 2;
/// A pass over the awake shards is not repeated within a millisecond for every so many of them.
const SHARDS_PER_MILLISECOND: usize = 8;
/// So many do not count, so that a few busy shards delay nothing.
const SHARDS_FREE: usize = 32;
/// However slow a peer is, its shards wake after it has been silent for this many of the longest
/// election timeouts.
const SILENT_ELECTION_TIMEOUTS_MAX: u32 = 2;

/// The idle shards, and the timer that they share.
#[derive(Default, Debug)]
pub(super) struct IdleShards {
    led: LedSleepers,
    followed: FollowedSleepers,
    waking: WakeQueue,
    /// The shards that have lost their leader in the current input.
    leaderless: Vec<LogId>,
    /// The shards that have fallen asleep as leaders in the current input, or have lost a member since.
    changed_sleepers: Vec<LogId>,
    /// The shared heartbeats that have been answered in the current input.
    answers: Vec<(NodeId, (u64, Time))>,
    /// `None` while the node has no shard.
    next_tick: Option<Time>,
    ticks: u64,
    /// The next shard to revisit, during a turn.
    revisit_from: Option<LogId>,
    /// Whether to look for idle shards at the end of the current input.
    search_requested: bool,
    timings: Timings,
    /// Each log gets these when it is next changed.
    paces: Paces,
    /// See [`Raft::set_skipped_time`].
    skipped: Duration,
}

impl IdleShards {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let waking = WakeQueue::new(config.node_limits.woken_shards_max);
        Self { waking, timings: config.timings.clone(), ..Self::default() }
    }

    pub(super) fn next(&self) -> Option<Time> {
        let timeout = self.stretched(self.timings.election_min);
        self.next_tick.into_iter().chain(self.followed.next(timeout)).min()
    }

    /// For how long each peer may be silent before its shards wake.
    fn stretched(&self, timeout: Duration) -> impl Fn(NodeId) -> Duration + use<> {
        let (paces, longest) =
            (self.paces.clone(), self.timings.election_max * SILENT_ELECTION_TIMEOUTS_MAX);
        move |peer| longest.min(timeout * paces.of(peer))
    }

    /// Notes the time since the previous input. The shared timer causes one in every heartbeat interval,
    /// so a longer gap may be a jump of the clock.
    pub(super) fn on_input(&mut self, gap: Duration) {
        self.skipped += gap.saturating_sub(self.timings.heartbeat);
    }

    /// Must precede every change to a log.
    pub(super) fn set_timing(&self, raft: &mut Raft) {
        raft.set_paces(&self.paces);
        raft.set_skipped_time(self.skipped);
    }

    /// Notes that a shard has been added.
    pub(super) fn on_added(&mut self, now: Time) {
        self.next_tick.get_or_insert(now.after_multiple(self.timings.heartbeat));
    }

    /// Makes an idle shard active.
    pub(super) fn wake(&mut self, now: Time, log: LogId, shard: &mut Shard) {
        self.extend_lease(log, shard);
        shard.wake(now, |member| self.led.heard(member));
        self.led.remove(log);
        self.waking.cancel(log);
    }

    /// Must follow every change to a shard, before the next shared heartbeat is answered.
    pub(super) fn on_changed(&mut self, log: LogId, raft: &Raft) {
        if !raft.follows_sleeper() {
            self.followed.retract(log);
        }
    }

    pub(super) fn on_removed(&mut self, log: LogId) {
        self.led.remove(log);
        self.followed.retract(log);
        self.waking.cancel(log);
        self.waking.release(log);
    }

    fn extend_lease(&self, log: LogId, shard: &mut Shard) {
        self.led
            .answers(log)
            .for_each(|(member, began)| shard.log_mut().extend_lease(member, began));
    }

    /// Lets the shared heartbeats confirm the rounds of a sleeping leader, and extend its lease.
    pub(super) fn advance_round(&mut self, log: LogId, shard: &mut Shard) {
        self.extend_lease(log, shard);
        self.led.advance_round(log, |answered| shard.log_mut().advance_shared_round(answered));
    }
}

/// Waking idle shards, and letting awake ones become idle.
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

    /// The number of shards that are awake or wait to be.
    pub(crate) fn backlog(&self) -> usize {
        self.awake.len() + self.idle.waking.len()
    }

    /// The least time between two passes over the awake shards, which bounds their share of a core.
    pub(crate) fn pass_interval(&self) -> Duration {
        Duration::from_millis(
            (self.awake.len().saturating_sub(SHARDS_FREE) / SHARDS_PER_MILLISECOND) as u64,
        )
    }

    /// Includes a shard in the periodic work again: at once, unless too many have been woken so.
    pub(crate) fn wake_soon(&mut self, log: LogId) {
        self.wake_for(log, Reason::Upkeep);
    }

    pub(crate) fn wake_for(&mut self, log: LogId, reason: Reason) {
        if self.is_awake(log) {
            self.touch(log);
        } else if self.all.contains_key(&log) {
            self.idle.waking.push(log, reason);
            self.wake_waiting();
            sometimes!(!self.is_awake(log), ShardWaitsToWake);
        }
    }

    pub(crate) fn wake_all(&mut self) {
        Vec::from_iter(self.logs()).into_iter().for_each(|log| self.wake_soon(log));
    }

    /// Takes the shards that have just lost their leader. The caller must wake them.
    pub(crate) fn take_leaderless(&mut self) -> Vec<LogId> {
        std::mem::take(&mut self.idle.leaderless)
    }

    /// Wakes as many of the waiting shards as there is room for.
    pub(crate) fn wake_waiting(&mut self) {
        while let Some(log) = self.idle.waking.admit() {
            self.touch(log);
        }
    }

    /// Whether this shard has work, and waits for its turn.
    pub(crate) fn is_waiting(&self, log: LogId) -> bool {
        self.idle.waking.contains(log)
    }

    /// Whether any shard waits for others to become idle.
    pub(crate) fn has_waiting(&self) -> bool {
        self.idle.waking.len() > 0
    }

    /// Looks for shards that have become idle, once the outputs of this input are collected.
    pub(crate) fn request_idle_search(&mut self) {
        self.idle.search_requested = true;
    }

    /// The awake shards, if a search was requested.
    pub(crate) fn take_idle_search(&mut self) -> Vec<LogId> {
        if std::mem::take(&mut self.idle.search_requested) { self.awake_logs() } else { Vec::new() }
    }

    /// Marks awake shards that have no work as idle.
    pub(crate) fn make_idle(&mut self, logs: Vec<LogId>) {
        let now = self.now;
        for log in logs {
            let Some(shard) = self.all.get_mut(&log) else { continue };
            shard.become_idle();
            self.idle.waking.release(log);
            if shard.log().is_leader() {
                let (point, members) = shard.log_mut().fall_asleep(now);
                let active = members.iter().map(|(member, heard)| (*member, heard.is_some()));
                self.idle.led.insert(log, point, active);
                self.idle.changed_sleepers.push(log);
                for (member, heard) in members {
                    heard.into_iter().for_each(|at| self.hear_member(member, at));
                }
            }
            let was_awake = self.awake.remove(&log);
            assert!(was_awake, "the shard is already idle");
            self.clear_timer(log);
        }
    }
}

/// The shared heartbeats of sleeping shards, and the reaction to peers that fail.
impl ShardRegistry {
    pub(crate) fn set_paces(&mut self, paces: &Paces) {
        self.idle.paces.clone_from(paces);
    }

    /// Notices the peers that have fallen silent. Once per heartbeat interval, returns the shared
    /// heartbeats to send and the shards to revisit.
    pub(crate) fn tick_idle_shards(
        &mut self,
        link_to: impl Fn(NodeId) -> Option<LinkId>,
    ) -> (Vec<(LinkId, SleepMessage)>, Vec<LogId>) {
        let (now, heartbeat) = (self.now, self.idle.timings.heartbeat);
        let timeout = self.idle.stretched(self.idle.timings.election_min);
        for (log, heard) in self.idle.followed.take_silent(now, timeout) {
            sometimes!(IdleShardPeerSilent);
            self.change_log(log, |raft| raft.leader_fell_silent(now, heard));
            self.idle.leaderless.push(log);
        }
        if self.idle.next_tick.is_none_or(|at| now < at) {
            return Default::default();
        }
        self.idle.next_tick = (!self.all.is_empty()).then(|| now.after_multiple(heartbeat));
        let timeout = self.idle.stretched(self.idle.timings.election_max);
        let longest = Paces::silence_max(self.idle.timings.election_max, heartbeat);
        for (member, log) in self.idle.led.take_silent(now, timeout, longest) {
            sometimes!(IdleShardPeerSilent);
            let heard = self.idle.led.heard(member);
            self.change_log(log, |raft| raft.set_member_silent(member, Some(heard)));
            // A shard may wait minutes for its turn, and would claim to be the owner all that time.
            if now.since(heard) > longest
                && let Some(shard) = self.all.get_mut(&log).filter(|it| it.is_idle())
                && !shard.log_mut().check_quorum(now)
            {
                shard.observe_log(now);
                self.reports.observe(log, shard.log());
                self.idle.led.remove(log);
                self.idle.leaderless.push(log);
            }
            self.wake_soon(log);
        }
        let pace = if self.awake.len() > SHARDS_FREE { self.idle.paces.slowest() } else { 1 };
        self.idle.waking.tick(self.idle.ticks, pace);
        (self.idle.led.begin_round(now, link_to), self.revisit())
    }

    fn revisit(&mut self) -> Vec<LogId> {
        let Self { all, idle, .. } = self;
        idle.ticks += 1;
        if idle.ticks.is_multiple_of(REVISIT_TICKS) {
            idle.revisit_from.get_or_insert(LogId::CONFIGURATION);
        }
        let Some(from) = idle.revisit_from else { return Vec::new() };
        let mut rest = all.range_mut(from..);
        let revisited = rest.by_ref().take(REVISITS_PER_TICK).map(|(log, shard)| {
            shard.release_memory_if_idle();
            *log
        });
        let revisited = revisited.collect();
        idle.revisit_from = rest.next().map(|(log, _)| *log);
        revisited
    }

    /// Handles a shared heartbeat or its answer. Returns the answer to send on the same link.
    pub(crate) fn on_sleep_message(
        &mut self,
        sender @ (_, peer): (LinkId, NodeId),
        message: SleepMessage,
    ) -> Option<SleepMessage> {
        let (round, refused) = match message {
            SleepMessage::Heartbeat { round, is_complete, changes } => {
                let followed = &mut self.idle.followed;
                let changes =
                    followed.on_heartbeat(self.now, sender, (round, is_complete), changes);
                let Some(changes) = changes else {
                    return Some(SleepMessage::OutOfSequence { round });
                };
                changes.into_iter().for_each(|(log, point)| self.follow(log, peer, point));
                let refused = self.idle.followed.take_refused(peer);
                return Some(SleepMessage::Reply { round, refused });
            }
            SleepMessage::Reply { round, refused } => (round, Some(refused)),
            SleepMessage::OutOfSequence { round } => (round, None),
        };
        if self.idle.led.on_answer(sender, round, refused.is_some()) {
            for log in refused.into_iter().flatten() {
                sometimes!(SleepRefused);
                // The reply does not cover it, and so must not extend its lease.
                self.idle.led.uncover(peer, log);
                self.touch(log);
            }
            self.idle.answers.extend(self.idle.led.last_answer(peer).map(|answer| (peer, answer)));
        }
        self.hear_member(peer, self.now);
        self.idle.led.take_absent(peer).into_iter().for_each(|log| self.wake_soon(log));
        None
    }

    /// Tells the replica of `log` that its `leader` sleeps at `point`, or has woken.
    fn follow(&mut self, log: LogId, leader: NodeId, point: Option<SleepPoint>) {
        let now = self.now;
        let Some(shard) = self.all.get_mut(&log) else {
            return point.into_iter().for_each(|_| self.idle.followed.refuse(log, leader));
        };
        let raft = shard.log_mut();
        self.idle.set_timing(raft);
        let before = (raft.leader(), raft.commit());
        if before.0 == Some(leader) {
            raft.leader_fell_silent(now, now);
        }
        match point {
            Some(point) if raft.follow_sleeper(now, leader, point) => {
                self.idle.followed.accept(log, leader, point);
            }
            Some(_) => self.idle.followed.refuse(log, leader),
            None => {}
        }
        if !raft.follows_sleeper() || before != (raft.leader(), raft.commit()) || !shard.is_idle() {
            shard.observe_log(now);
            self.wake_soon(log);
        }
    }

    fn hear_member(&mut self, member: NodeId, at: Time) {
        for log in self.idle.led.hear(member, at) {
            self.change_log(log, |raft| raft.set_member_silent(member, None));
        }
    }

    /// Changes the replica of a shard without waking it.
    fn change_log(&mut self, log: LogId, change: impl FnOnce(&mut Raft)) {
        if let Some(shard) = self.all.get_mut(&log) {
            self.idle.set_timing(shard.log_mut());
            change(shard.log_mut());
        }
    }

    /// The shard that is to receive a Raft message, unless that needs no handling.
    pub(crate) fn recipient(
        &mut self,
        log: LogId,
        from: NodeId,
        message: &Message,
    ) -> Option<&mut Shard> {
        let (now, shard) = (self.now, self.all.get_mut(&log)?);
        if shard.is_idle() && shard.log().is_routine_reply(from, message) {
            self.hear_member(from, now);
            return None;
        }
        if shard.is_idle() && !shard.log().is_leader() {
            // Its election timeout may have expired unnoticed, and the sender may be a candidate.
            shard.paused(now);
        }
        self.touch(log)
    }

    /// Reports that the last link to `peer` has closed.
    pub(crate) fn on_peer_lost(&mut self, peer: NodeId) {
        let now = self.now;
        let led = self.idle.followed.on_lost(peer);
        for log in led.iter().filter(|log| !self.awake.contains(log)) {
            if let Some(shard) = self.all.get_mut(log) {
                shard.log_mut().set_skipped_time(self.idle.skipped);
                shard.link_lost(now, peer);
            }
        }
        self.idle.leaderless.extend(led);
        self.each_awake_shard(|shard, now| shard.link_lost(now, peer));
    }

    /// Reports that `peer` has restarted, and may have lost the end of its logs.
    pub(crate) fn on_peer_restarted(&mut self, peer: NodeId) {
        let heard = self.idle.led.heard(peer);
        for log in self.idle.led.on_restarted(peer) {
            self.change_log(log, |raft| {
                raft.set_member_silent(peer, Some(heard));
                raft.restarted(peer);
            });
            self.idle.changed_sleepers.push(log);
            self.wake_soon(log);
        }
        self.each_awake_shard(|shard, _| shard.restarted(peer));
    }

    /// The permit to read a copy directly.
    pub(crate) fn read_permit(&self, log: LogId) -> Option<ReadPermit> {
        let shard = self.shard(log)?;
        let raft = shard.log();
        let coverage = if raft.takes_leases() { self.idle.led.coverage(log) } else { None };
        let lease = coverage.map(|(since, sleepers)| SharedLease {
            owner: raft.node(),
            membership: raft.membership().clone(),
            sleepers,
            since,
        });
        Some(shard.read_permit()?.with_shared_lease(lease))
    }

    /// Takes the sleeping shards whose [permit](Self::read_permit) has changed.
    pub(crate) fn take_changed_sleepers(&mut self) -> Vec<LogId> {
        std::mem::take(&mut self.idle.changed_sleepers)
    }

    /// Takes the new answers to shared heartbeats: the peer, the round, and when that began.
    pub(crate) fn take_shared_answers(&mut self) -> Vec<(NodeId, (u64, Time))> {
        std::mem::take(&mut self.idle.answers)
    }

    /// Lets the heartbeat rounds of all sleeping leaders advance.
    pub(crate) fn advance_rounds(&mut self) {
        self.all.iter_mut().for_each(|(log, shard)| self.idle.advance_round(*log, shard));
    }

    /// Reports that this process was paused.
    pub(crate) fn on_paused(&mut self) {
        self.idle.led.discount_pause(self.now);
        self.idle.followed.discount_pause(self.now);
        self.each_awake_shard(|shard, now| shard.paused(now));
    }

    pub(crate) fn each_awake_shard(&mut self, mut f: impl FnMut(&mut Shard, Time)) {
        let now = self.now;
        for log in self.awake_logs() {
            self.touch(log).into_iter().for_each(|shard| f(shard, now));
        }
    }
}
