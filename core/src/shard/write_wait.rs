//! Explains why writes stay queued at an owner that accepts them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Shard;
use crate::time::Time;

/// The reason why queued writes do not run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteWait {
    /// An interactive transaction holds the write lock.
    Transaction,
    /// The engine is busy: a statement runs for long, or the disk is slow or hangs.
    Engine,
    /// Earlier entries are not committed: the followers are slow, or are catching up.
    Replication,
}

impl Shard {
    /// If writes are queued: what keeps them from running, and how long that has lasted.
    #[must_use]
    pub fn write_wait(&self, now: Time) -> Option<(WriteWait, Duration)> {
        if self.writer.queue.is_empty() {
            return None;
        }
        match &self.writer.interactive {
            Some(open) => Some((WriteWait::Transaction, now.since(open.begun()))),
            None if self.apply_state.pending_calls.is_empty() => {
                let is_replicating = self.raft.commit() < self.raft.last_index();
                is_replicating.then(|| (WriteWait::Replication, self.writer.unserved_for(now)))
            }
            None => {
                // A slow engine keeps answering other calls, and still starts no write.
                let silent = now.since(self.apply_state.last_response);
                Some((WriteWait::Engine, silent.max(self.writer.unserved_for(now))))
            }
        }
    }
}
