//! Tracks whether a copy has applied the entries that were committed while it had no leader.
//!
//! The configuration cannot tell: a server that restarts quickly stays `ONLINE` throughout.

use quorate_raft::ids::Index;
use quorate_raft::{Body, Message, Raft};

/// The commit index that a copy must reach after a restart or a loss of contact.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// `None` until the first contact with a leader.
    target: Option<Index>,
    /// Whether a leader has been known ever since `target` was set.
    current: bool,
}

impl CatchUp {
    /// Call after every change to the replica.
    pub(super) fn observe(&mut self, raft: &Raft) {
        if raft.leader().is_none() {
            self.current = false;
        } else if raft.is_established_leader() {
            self.set_target(raft.commit());
        }
    }

    /// Call before the replica handles `message`. Heartbeats are ignored because their commit
    /// index is capped at the end of this replica's log.
    pub(super) fn receive(&mut self, raft: &Raft, message: &Message) {
        if let Body::Append { commit, .. } = &message.body
            && message.term >= raft.term()
        {
            self.set_target(*commit);
        }
    }

    fn set_target(&mut self, commit: Index) {
        if !self.current {
            self.target = self.target.max(Some(commit));
            self.current = true;
        }
    }

    pub(super) fn is_reached(&self, applied: Index) -> bool {
        self.target.is_some_and(|target| applied >= target)
    }
}
