//! Linearizable reads with the read index protocol (Ongaro's thesis, section 6.4). Does not rely on
//! clocks.

use std::collections::VecDeque;

use thiserror::Error;

use super::{Index, Quorum, Raft, RoleState};
use crate::time::Time;

/// Why a read index request was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ReadError {
    /// This node is not the leader.
    #[error("not the leader")]
    NotLeader,
    /// The leader's commit index may not be current yet. Retry later.
    #[error("the leader has not committed an entry of its own term yet")]
    NoOwnEntry,
    /// Too many reads are pending.
    #[error("too many reads are waiting")]
    Busy,
}

/// Reads that wait for a quorum to confirm this node's leadership.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct Reads {
    waiting: VecDeque<(u64, Index, u64)>,
    ready: VecDeque<(u64, Index)>,
}

impl Raft {
    /// Requests the index that must be applied before a linearizable read that starts now. The
    /// result arrives through [`Raft::take_read`] with the same `token`, or never if leadership is
    /// lost first.
    ///
    /// # Errors
    /// A [`ReadError`] if the request is rejected.
    pub fn read(&mut self, now: Time, token: u64) -> Result<(), ReadError> {
        let (established, commit) = (self.is_established_leader(), self.commit);
        let RoleState::Leader(leading) = &mut self.role_state else {
            return Err(ReadError::NotLeader);
        };
        if !established {
            return Err(ReadError::NoOwnEntry);
        }
        if leading.reads.waiting.len() >= self.settings.limits.reads_max {
            return Err(ReadError::Busy);
        }
        leading.reads.waiting.push_back((token, commit, leading.round + 1));
        self.send_heartbeats(now);
        self.serve_reads();
        Ok(())
    }

    /// The token and read index of the next confirmed read. It may be served once that index is
    /// applied.
    pub fn take_read(&mut self) -> Option<(u64, Index)> {
        let RoleState::Leader(leading) = &mut self.role_state else { return None };
        leading.reads.ready.pop_front()
    }

    /// On the leader, the number of the next heartbeat round.
    #[must_use]
    pub fn next_round(&self) -> Option<u64> {
        let RoleState::Leader(leading) = &self.role_state else { return None };
        Some(leading.round + 1)
    }

    /// Whether a quorum has answered heartbeat `round` of this term. That proves that this node
    /// still led when the round began.
    #[must_use]
    pub fn is_round_confirmed(&self, round: u64) -> bool {
        let RoleState::Leader(leading) = &self.role_state else { return false };
        Quorum::of(self.log.membership()).is_met(|node| {
            node == self.settings.node
                || leading.progress.get(&node).is_some_and(|p| p.round >= round)
        })
    }

    pub(super) fn serve_reads(&mut self) {
        let RoleState::Leader(leading) = &self.role_state else { return };
        if leading.reads.waiting.is_empty() {
            return;
        }
        let confirmed = |round: u64| self.is_round_confirmed(round);
        let count = leading.reads.waiting.iter().take_while(|(_, _, r)| confirmed(*r)).count();
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        for (token, index, _) in leading.reads.waiting.drain(..count) {
            leading.reads.ready.push_back((token, index));
        }
    }
}
