//! Batches storage writes and tracks the actions to run when they are durable.

use std::collections::VecDeque;

use crate::ids::{Index, LogId, NodeId, PersistId};
use crate::raft::{Ticket, size_of_entry};
use crate::storage::StorageOp;
use crate::time::Time;

/// An action to run when one of the node's own writes is durable. Raft holds back its own messages
/// separately.
#[derive(Clone, Debug)]
pub(super) enum AfterPersist {
    /// This node's incarnation is durable, so it may contact peers.
    IncarnationDurable,
    /// A peer's incarnation is durable, so its link may be accepted.
    PeerIncarnationDurable(NodeId),
    /// The latest marks of the peers are durable.
    MarksSaved,
    /// A write that a peer has asked for is durable.
    ChallengeAnswered,
    /// The first entries of a new cluster are durable.
    Bootstrapped,
    /// The id of the joined cluster is durable.
    Joined,
    /// The first entry of a shard's log is durable.
    ShardLogInitialized(LogId),
}

/// The pending writes of one Raft log.
#[derive(Debug)]
pub struct LogBatch {
    /// The log.
    pub log: LogId,
    /// Passed back to the log when the writes are durable.
    pub ticket: Ticket,
    /// The writes.
    pub ops: Vec<StorageOp>,
}

#[derive(Debug)]
struct InFlightBatch {
    id: PersistId,
    issued: Time,
    /// The size of its entries.
    entry_bytes: u64,
    /// The configuration log's commit index that this batch persists.
    commit: Index,
    /// The write count once this batch is durable.
    writes: u64,
    tickets: Vec<(LogId, Ticket)>,
    actions: Vec<AfterPersist>,
}

/// The writes of the lifecycle and of its host, which share one sequence of batches.
#[derive(Default, Debug)]
pub struct PersistQueue {
    last_id: PersistId,
    ops: Vec<StorageOp>,
    actions: Vec<AfterPersist>,
    in_flight: VecDeque<InFlightBatch>,
    commit: Index,
    /// The write count, including the batches in flight.
    writes: u64,
    /// The durable write count.
    synced: u64,
}

impl PersistQueue {
    /// The queue of a directory with the write count `writes`, whose configuration log is
    /// committed up to `commit`.
    pub(super) fn new(writes: u64, commit: Index) -> Self {
        Self { commit, writes, synced: writes, ..Self::default() }
    }

    /// The durable commit index of the configuration log, which a restart will recover.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Adds a write of the host to the open batch.
    pub fn write(&mut self, op: StorageOp) {
        self.push(op, None);
    }

    /// Adds the write that completes a new `log`. A
    /// [`Notice::LogInitialized`](crate::Notice::LogInitialized) follows once it is durable.
    pub fn initialize(&mut self, log: LogId, op: StorageOp) {
        self.push(op, Some(AfterPersist::ShardLogInitialized(log)));
    }

    /// The durable write count. No other may be reported, because a power failure could undo it.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Increases the write count without another write.
    pub(super) fn count_write(&mut self, action: AfterPersist) {
        self.writes += 1;
        self.push(StorageOp::WriteCount(self.writes), Some(action));
    }

    /// Adds a write to the open batch, with an optional action to run once it is durable.
    pub(super) fn push(&mut self, op: StorageOp, action: Option<AfterPersist>) {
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
    pub(super) fn take(
        &mut self,
        now: Time,
        logs: Vec<LogBatch>,
    ) -> Option<(PersistId, Vec<StorageOp>)> {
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
    pub(super) fn complete(&mut self, id: PersistId) -> (Vec<(LogId, Ticket)>, Vec<AfterPersist>) {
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
