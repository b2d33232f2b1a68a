//! Tells a new leader whether clients held locks at its predecessor.
//!
//! A leader grants locks without a log entry, so it announces in its heartbeats that it has any. Each
//! voter passes on what it has last heard with its vote. Once a quorum has answered such a heartbeat, the
//! next leader therefore knows, unless a voter restarts in between. Safety does not depend on it.

use super::{Raft, RoleState};
use crate::time::Time;

/// The last lock announcement that this node has received, or has sent as the leader.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct LockNotice {
    has_locks: bool,
    /// When it has last heard a heartbeat, unless that leader has since left for certain.
    heard: Option<Time>,
    /// Whether that leader has asked this node to take over. No voter then knows better.
    is_final: bool,
}

impl LockNotice {
    pub(super) fn on_heartbeat(&mut self, now: Time, has_locks: bool) {
        *self = Self { has_locks, heard: Some(now), is_final: false };
    }

    pub(super) fn on_vote(&mut self, has_locks: bool) {
        self.has_locks |= has_locks && !self.is_final;
    }

    /// Records that the leader has closed its link.
    pub(super) fn on_leader_left(&mut self) {
        self.heard = None;
    }

    pub(super) fn on_transfer(&mut self) {
        (self.heard, self.is_final) = (None, true);
    }
}

impl Raft {
    /// On the leader: whether it announces locks. A new leader does so if its predecessor did.
    #[must_use]
    pub fn has_locks(&self) -> bool {
        self.lock_notice.has_locks
    }

    /// On a new leader: since when its predecessor has been silent. `None` if that is known to have left.
    #[must_use]
    pub fn predecessor_silent_since(&self) -> Option<Time> {
        self.lock_notice.heard
    }

    /// On the leader: announces whether clients may hold locks. Every other node must be of a release
    /// that can read this.
    pub fn announce_locks(&mut self, now: Time, has_locks: bool) {
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        if std::mem::replace(&mut self.lock_notice.has_locks, has_locks) != has_locks {
            leading.notice_round = leading.round + 1;
            self.send_heartbeats(now);
        }
    }

    /// Whether a quorum knows that this leader has locks.
    #[must_use]
    pub fn are_locks_announced(&self) -> bool {
        let round = self.leader_state().map(|leading| leading.notice_round);
        self.has_locks() && round.is_some_and(|round| self.is_round_confirmed(round))
    }
}
