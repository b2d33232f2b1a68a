//! Sealing ends a shard's log, so that its copy can be moved to another cluster as a file.

use super::{CopyState, Shard};
use crate::time::Time;

impl Shard {
    /// Seals or unseals the shard. While it is sealed, writes fail with "not owner" without being
    /// run. Reads continue.
    pub fn seal(&mut self, now: Time, sealed: bool) {
        self.now = now;
        if self.sealed != sealed {
            self.sealed = sealed;
            self.drive();
        }
    }

    /// Whether sealing has been requested. It may not be complete yet.
    #[must_use]
    pub fn was_told_to_seal(&self) -> bool {
        self.sealed
    }

    /// Whether sealing is complete: nothing is running, and every acknowledged write is durable in
    /// the copy's file.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        let follow = &self.follow;
        let idle = self.writer.open.is_none()
            && self.writer.interactive.is_none()
            && self.writer.unresolved.is_empty()
            && self.writer.awaiting.is_empty()
            && follow.orders.is_empty()
            && !self.restore.waits();
        let last = self.raft.last_index();
        let complete = self.raft.is_settled_leader()
            && self.raft.commit() == last
            && follow.next > last
            && follow.applied == last;
        let durable = follow.synced.index >= follow.position.index;
        self.sealed && self.copy == CopyState::Open && idle && complete && durable
    }
}
