//! Explains why writes stay pending at an owner that accepts them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Shard;
use crate::time::Time;

/// The reason why pending writes do not finish.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteWait {
    /// Interactive transactions hold the write lock, and none commits.
    Transaction,
    /// The engine is busy: a statement runs for long, or the disk is slow or hangs.
    Engine,
    /// Entries have not reached their quorum: the followers are slow, or are catching up.
    Replication,
}

impl Shard {
    /// If writes are pending: the cause and the duration of the longest wait.
    #[must_use]
    pub fn write_wait(&self, now: Time) -> Option<(WriteWait, Duration)> {
        let committed = self.writer.awaiting_quorum.values();
        let committed = committed.map(|wait| (WriteWait::Replication, now.since(wait.since)));
        committed.chain(self.wait_before_commit(now)).max_by_key(|(_, waited)| *waited)
    }

    fn wait_before_commit(&self, now: Time) -> Option<(WriteWait, Duration)> {
        let writer = &self.writer;
        if writer.queue.is_empty() && writer.open.is_none() && !self.apply_state.is_executing() {
            return None;
        }
        let unserved = writer.unserved_for(now);
        let is_engine_idle = self.apply_state.pending_calls.is_empty();
        match self.transactions.locked_since().map(|begun| now.since(begun)) {
            Some(open_for) if is_engine_idle || open_for >= unserved => {
                Some((WriteWait::Transaction, open_for.max(unserved)))
            }
            None if is_engine_idle => {
                let is_replicating = self.raft.commit() < self.raft.last_index();
                is_replicating.then_some((WriteWait::Replication, unserved))
            }
            _ => {
                // A slow engine keeps answering other calls, and still starts no write.
                let silent = now.since(self.apply_state.last_response);
                Some((WriteWait::Engine, silent.max(unserved)))
            }
        }
    }
}
