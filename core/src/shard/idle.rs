//! The idle state, in which a shard does nothing but exchange heartbeats.
//!
//! The caller decides when a quiescent shard becomes idle. It must then pass heartbeats to the
//! responder of a follower or to the methods for an idle leader, and call [`Shard::wake`] before
//! any other method that changes the shard.

use super::{CopyState, Shard};
use crate::ids::NodeId;
use crate::raft::{HeartbeatResponder, Message};
use crate::time::Time;

/// The state that an idle shard keeps in order to notice a change.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdleState {
    /// [`crate::raft::Raft::active_members`] when the shard became idle.
    active_members: usize,
}

impl Shard {
    /// Whether the copy is healthy and current, and has no work that time alone would make due.
    /// Compaction by age does not count, because it may be late.
    pub(crate) fn is_quiescent(&self, now: Time) -> bool {
        let (raft, state) = (&self.raft, &self.apply_state);
        let is_successor = |node: NodeId| node != raft.node() && raft.is_active(now, node);
        raft.is_quiescent(now)
            && self.next_deadline().is_none()
            && self.copy == CopyState::Open
            && state.pending_calls.is_empty()
            && state.applied >= raft.commit()
            && state.slow_until.is_none()
            && self.calls.is_empty()
            && self.replies.is_empty()
            && self.write_fault.is_none()
            && !self.backoff.is_active()
            && self.corruption().is_none()
            && !self.awaits_full_sync
            && !self.sealed
            && !self.runs.is_active()
            && !self.restore.is_waiting()
            && !self.are_writes_paused(now)
            && !self.is_compaction_deferred()
            && !self.is_reclaiming_space()
            && !self.awaits_reclaimed_space()
            && !self.policy.preferred.is_some_and(is_successor)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.idle.is_some()
    }

    /// Enters the idle state. The shard must be quiescent. A follower returns its responder.
    pub(crate) fn become_idle(&mut self, now: Time) -> Option<HeartbeatResponder> {
        self.idle = Some(IdleState { active_members: self.raft.active_members(now) });
        self.raft.heartbeat_responder()
    }

    /// Leaves the idle state. `responder` is the result of [`Shard::become_idle`].
    pub(crate) fn wake(&mut self, now: Time, responder: Option<HeartbeatResponder>) {
        (self.idle, self.now) = (None, now);
        if let Some(responder) = responder {
            self.raft.resume(&responder);
        }
        self.drive();
    }

    /// Handles a heartbeat reply that leaves an idle leader idle. Returns any other message.
    pub(crate) fn receive_if_idle_leader(
        &mut self,
        now: Time,
        from: NodeId,
        message: Message,
    ) -> Option<Message> {
        if !self.is_idle() || !self.raft.is_routine_reply(now, from, &message) {
            return Some(message);
        }
        self.raft.receive(now, from, message);
        None
    }

    /// Sends an idle leader's heartbeats, which are due again at `next`. Returns false instead if
    /// a member has become inactive, so that the shard must wake.
    pub(crate) fn tick_idle_leader(&mut self, now: Time, next: Time) -> bool {
        let active = self.raft.active_members(now);
        let is_unchanged = self.idle.is_some_and(|idle| idle.active_members == active);
        if is_unchanged {
            self.raft.tick_quiescent_leader(next);
        }
        is_unchanged
    }

    /// Evicts the log entries of an idle shard from memory, unless the backup still needs them.
    pub(crate) fn release_memory_if_idle(&mut self) {
        if self.is_idle() && self.backup.hold().is_none_or(|hold| hold >= self.raft.commit()) {
            self.raft.evict_entries();
        }
    }
}
