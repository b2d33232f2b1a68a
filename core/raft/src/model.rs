//! Support for the model checker: a hash of a node's state, and timeouts as explicit events.
//! Compiled only with the `model` feature, and does not change behaviour.
//!
//! In the model the clock is frozen at a time later than any timeout, and [`Raft::trigger_timer`]
//! backdates timestamps instead. The hash therefore omits timestamps and the RNG. They only decide
//! when a timer fires and whether a lease has expired, and the model explores both freely.

use std::hash::{Hash, Hasher};

use super::progress::{Progress, ProgressState};
use super::{Raft, RoleState};
use crate::time::Time;

/// An effect of passing time that the model checker can trigger.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum TimerEvent {
    /// The leader was heard from just now.
    LeaderHeard,
    /// The leader's lease has expired.
    LeaseExpired,
    /// The election timeout has expired, and so has the shorter lease.
    ElectionTimeout,
    /// A leader's next heartbeat is due.
    HeartbeatDue,
    /// The check-quorum timer fires, and no member has responded.
    QuorumTimeout,
    /// A leadership transfer times out.
    TransferTimeout,
}

impl Raft {
    /// Adjusts timestamps so that `event` has happened. A [`Raft::tick`] at the same `now` then
    /// acts on it.
    pub fn trigger_timer(&mut self, now: Time, event: TimerEvent) {
        match (event, &mut self.role_state) {
            (TimerEvent::LeaderHeard, _) => self.leader_heard = self.leader.map(|_| now),
            (TimerEvent::LeaseExpired | TimerEvent::ElectionTimeout, _) => {
                self.leader_heard = self.leader_heard.map(|_| Time::ZERO);
                if event == TimerEvent::ElectionTimeout {
                    self.election_deadline = now;
                }
            }
            (TimerEvent::HeartbeatDue, RoleState::Leader(leading)) => leading.heartbeat = now,
            (TimerEvent::QuorumTimeout, RoleState::Leader(leading)) => {
                leading.check_quorum = now;
                leading.progress.values_mut().for_each(|p| p.last_active = Time::ZERO);
            }
            (TimerEvent::TransferTimeout, RoleState::Leader(leading)) => {
                leading.transfer.iter_mut().for_each(|transfer| transfer.deadline = now);
            }
            _ => {}
        }
    }

    /// Hashes all state that determines future behaviour. Omits the settings, statistics, the RNG,
    /// timestamps, state used only with external snapshot data, reads, and absolute batch numbers.
    pub fn hash_state<H: Hasher>(&self, hasher: &mut H) {
        assert_eq!(
            self.committed_conflict, None,
            "a leader sent an entry that conflicts with a committed one"
        );
        (self.term, self.vote, self.commit, self.commit_written, self.applied).hash(hasher);
        (self.leader, self.abstains).hash(hasher);
        self.log.hash_state(hasher);
        self.outbox.hash_state(hasher);
        match &self.role_state {
            RoleState::Follower => 0_u8.hash(hasher),
            RoleState::PreCandidate { granted, refused, votes } => {
                (1_u8, granted, refused, votes).hash(hasher);
            }
            RoleState::Candidate { granted, refused } => (2_u8, granted, refused).hash(hasher),
            RoleState::Leader(leading) => {
                (3_u8, leading.durable, leading.term_start, leading.unsent).hash(hasher);
                leading.transfer.map(|t| (t.to, t.sent)).hash(hasher);
                for (member, progress) in &leading.progress {
                    member.hash(hasher);
                    progress.hash_state(hasher);
                }
            }
        }
    }
}

impl Progress {
    /// Omits the in-flight count. It matters only at a limit that small worlds never reach, and for
    /// stall detection, which the model replaces with a lost link.
    fn hash_state<H: Hasher>(&self, hasher: &mut H) {
        assert!(
            self.in_flight < super::IN_FLIGHT_MAX,
            "the send window is full, so the in-flight count must be hashed"
        );
        (self.matched, self.next, self.has_responded).hash(hasher);
        // With a frozen clock, a member that has caught up once always counts as caught up.
        self.caught_up_at.is_none().then_some(self.catch_up_target.0).hash(hasher);
        match self.state {
            ProgressState::Probe { sent } => (0_u8, sent.is_some()).hash(hasher),
            ProgressState::Replicate => 1_u8.hash(hasher),
            ProgressState::Read { id } => (2_u8, id.0).hash(hasher),
            ProgressState::Install { until } => (3_u8, until).hash(hasher),
        }
    }
}
