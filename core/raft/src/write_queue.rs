//! Batches the writes of all logs on a node, so that those of one turn share one sync.

use std::collections::VecDeque;

use crate::ids::{Index, LogId, PersistId};
use crate::storage::StorageOp;
use crate::time::Time;
use crate::{Ticket, size_of_entry};

/// The pending writes of one Raft log.
#[derive(Debug)]
pub struct LogBatch {
    /// The log that has issued the writes.
    pub log: LogId,
    /// Passed back to the log when the writes are durable.
    pub ticket: Ticket,
    /// The writes, in the order in which they must be applied.
    pub ops: Vec<StorageOp>,
}

#[derive(Debug)]
struct InFlightBatch<A> {
    id: PersistId,
    issued: Time,
    /// The size of its entries.
    entry_bytes: u64,
    /// The configuration log's commit index that this batch persists.
    commit: Index,
    /// The write count once this batch is durable.
    writes: u64,
    tickets: Vec<(LogId, Ticket)>,
    actions: Vec<A>,
}

/// The writes of one node, as one sequence of batches. An `A` is an action that waits until a write
/// is durable. Any component may add writes, but only the queue's owner closes and completes
/// batches.
#[derive(Debug)]
pub struct WriteQueue<A> {
    last_id: PersistId,
    ops: Vec<StorageOp>,
    actions: Vec<A>,
    in_flight: VecDeque<InFlightBatch<A>>,
    commit: Index,
    /// The write count, including the batches in flight.
    writes: u64,
    /// The durable write count.
    synced: u64,
}

impl<A> WriteQueue<A> {
    /// The queue of a directory with the write count `writes`, whose configuration log is
    /// committed up to `commit`.
    pub fn new(writes: u64, commit: Index) -> Self {
        let (ops, actions, in_flight) = Default::default();
        Self {
            last_id: PersistId::default(),
            ops,
            actions,
            in_flight,
            commit,
            writes,
            synced: writes,
        }
    }

    /// The durable commit index of the configuration log, which a restart will recover.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Adds a write for which no action waits.
    pub fn write(&mut self, op: StorageOp) {
        self.push(op, None);
    }

    /// The durable write count. No other may be reported, because a power failure could undo it.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Increases the write count without another write.
    pub fn count_write(&mut self, action: A) {
        self.writes += 1;
        self.push(StorageOp::WriteCount(self.writes), Some(action));
    }

    /// Adds a write to the open batch, with an optional action to run once it is durable.
    pub fn push(&mut self, op: StorageOp, action: Option<A>) {
        self.ops.push(op);
        self.actions.extend(action);
    }

    /// Whether the open batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// The last batch that has been closed.
    pub fn last_id(&self) -> PersistId {
        self.last_id
    }

    /// Whether the closed batch `id` is durable.
    pub fn is_durable(&self, id: PersistId) -> bool {
        self.in_flight.front().is_none_or(|batch| batch.id.0 > id.0)
    }

    /// Closes the batch: the node's own operations, then those of the logs.
    pub fn take(&mut self, now: Time, logs: Vec<LogBatch>) -> Option<(PersistId, Vec<StorageOp>)> {
        let mut ops = std::mem::take(&mut self.ops);
        let mut tickets = Vec::with_capacity(logs.len());
        for LogBatch { log, ticket, ops: log_ops } in logs {
            ops.extend(log_ops);
            tickets.push((log, ticket));
        }
        if ops.is_empty() {
            return None;
        }
        if ops.iter().any(is_promise) {
            self.writes += 1;
            ops.push(StorageOp::WriteCount(self.writes));
        }
        self.last_id = PersistId(self.last_id.0 + 1);
        let actions = std::mem::take(&mut self.actions);
        let commit = ops.iter().filter_map(config_commit_in).max().unwrap_or_default();
        self.in_flight.push_back(InFlightBatch {
            id: self.last_id,
            issued: now,
            entry_bytes: ops.iter().map(entry_bytes_in).sum(),
            commit,
            writes: self.writes,
            tickets,
            actions,
        });
        Some((self.last_id, ops))
    }

    /// When the oldest batch that is not durable yet was issued.
    pub fn waiting_since(&self) -> Option<Time> {
        self.in_flight.front().map(|batch| batch.issued)
    }

    /// The size of the entries that are being written, which no measurement of the disk includes.
    pub fn unwritten_bytes(&self) -> u64 {
        self.in_flight.iter().map(|batch| batch.entry_bytes).sum()
    }

    /// Completes batch `id`. Returns its Raft tickets and the actions to run.
    ///
    /// # Panics
    /// If it is not the oldest batch in flight.
    pub fn complete(&mut self, id: PersistId) -> (Vec<(LogId, Ticket)>, Vec<A>) {
        let batch = self.in_flight.pop_front();
        let batch =
            batch.unwrap_or_else(|| unreachable!("a batch completed, but none was in flight"));
        assert_eq!(batch.id, id, "batches become durable in order");
        self.commit = self.commit.max(batch.commit);
        self.synced = batch.writes;
        (batch.tickets, batch.actions)
    }
}

/// Whether `op` may store a vote or entries, on which other nodes will rely.
fn is_promise(op: &StorageOp) -> bool {
    match op {
        StorageOp::HardState { state, .. } => state.vote.is_some(),
        StorageOp::Snapshot { reset, .. } => *reset,
        op => matches!(op, StorageOp::Append { .. }),
    }
}

fn entry_bytes_in(op: &StorageOp) -> u64 {
    let StorageOp::Append { entries, .. } = op else { return 0 };
    entries.iter().map(|entry| size_of_entry(entry) as u64).sum()
}

/// The configuration log's commit index that `op` records, if any.
fn config_commit_in(op: &StorageOp) -> Option<Index> {
    match op {
        StorageOp::HardState { log: LogId::CONFIGURATION, state } => Some(state.commit),
        StorageOp::Snapshot { log: LogId::CONFIGURATION, snapshot, .. } => Some(snapshot.index),
        _ => None,
    }
}
