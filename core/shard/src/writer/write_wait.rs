//! Explains why writes stay pending at an owner that accepts them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Writer;
use crate::copy::LocalCopy;
use crate::transactions::Transactions;
use quorate_raft::Raft;
use quorate_raft::time::Time;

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

impl Writer {
    /// If writes are pending: the cause and the duration of the longest wait.
    pub(crate) fn write_wait(
        &self,
        raft: &Raft,
        copy: &LocalCopy,
        transactions: &Transactions,
        now: Time,
    ) -> Option<(WriteWait, Duration)> {
        let committed = self.awaiting_quorum.values();
        let committed = committed.map(|wait| (WriteWait::Replication, now.since(wait.since)));
        committed
            .chain(self.wait_before_commit(raft, copy, transactions, now))
            .max_by_key(|(_, waited)| *waited)
    }

    fn wait_before_commit(
        &self,
        raft: &Raft,
        copy: &LocalCopy,
        transactions: &Transactions,
        now: Time,
    ) -> Option<(WriteWait, Duration)> {
        let has_waiters = !self.queue.is_empty() || transactions.waiters() > 0;
        if !has_waiters && self.open.is_none() && !self.is_executing() {
            return None;
        }
        let unserved = now.since(self.served);
        let is_engine_idle = copy.pending_calls().is_empty();
        match transactions.locked_since().map(|begun| now.since(begun)) {
            Some(open_for) if is_engine_idle || open_for >= unserved => {
                Some((WriteWait::Transaction, open_for.max(unserved)))
            }
            None if is_engine_idle => {
                let is_replicating = raft.commit() < raft.last_index() || self.overdue.is_some();
                // The engine is also idle while committed entries are read back from the disk.
                let is_reading = !copy.has_submitted(raft.commit());
                (is_replicating.then_some(WriteWait::Replication))
                    .or(is_reading.then_some(WriteWait::Engine))
                    .map(|wait| (wait, unserved))
            }
            _ => {
                // A slow engine keeps answering other calls, and still starts no write.
                let silent = now.since(copy.last_response());
                Some((WriteWait::Engine, silent.max(unserved)))
            }
        }
    }
}
