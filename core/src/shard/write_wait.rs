//! Explains why writes stay queued at an owner that accepts them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Shard;
use crate::time::Time;

/// The reason why queued writes do not run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteWait {
    /// Interactive transactions hold the write lock, and none commits.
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
        let unserved = self.writer.unserved_for(now);
        let is_engine_idle = self.apply_state.pending_calls.is_empty();
        match self.writer.interactive.as_ref().map(|open| now.since(open.begun())) {
            Some(open_for) if is_engine_idle || open_for >= unserved => {
                Some((WriteWait::Transaction, open_for.max(unserved)))
            }
            None if is_engine_idle => {
                let is_replicating = self.raft.commit() < self.raft.last_index();
                is_replicating.then(|| (WriteWait::Replication, unserved))
            }
            _ => {
                // A slow engine keeps answering other calls, and still starts no write.
                let silent = now.since(self.apply_state.last_response);
                Some((WriteWait::Engine, silent.max(unserved)))
            }
        }
    }
}
