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
    pub fn is_seal_requested(&self) -> bool {
        self.sealed
    }

    /// Whether sealing is complete: nothing is running, and every acknowledged write is durable in
    /// the copy's file.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        let state = &self.apply_state;
        let idle = self.writer.open.is_none()
            && !self.transactions.is_locked()
            && self.writer.unresolved.is_empty()
            && self.writer.awaiting_quorum.is_empty()
            && state.pending_calls.is_empty()
            && !self.runs.is_active()
            && !self.restore.is_waiting();
        let last = self.raft.last_index();
        let complete = self.raft.is_established_leader()
            && self.raft.commit() == last
            && state.next > last
            && state.applied == last;
        let durable = state.synced.index >= state.position.index;
        self.sealed && self.copy == CopyState::Open && idle && complete && durable
    }
}
