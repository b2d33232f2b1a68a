//! Batches storage writes and tracks the actions to run when they are durable.

use std::collections::VecDeque;

use crate::ids::{Index, LinkId, LogId, NodeId, PersistId, Start};
use crate::raft::Ticket;
use crate::storage::StorageOp;

/// An action to run when one of the node's own writes is durable. Raft holds back its own messages
/// separately.
#[derive(Clone, Debug)]
pub(super) enum Then {
    /// This node's incarnation is durable, so it may contact peers.
    Started,
    /// A peer's incarnation is durable, so its link may be accepted.
    Remembered { link: LinkId, peer: NodeId, start: Start },
    /// The first entries of a new cluster are durable.
    Founded,
    /// The id of the joined cluster is durable.
    Joined,
    /// The first entry of a shard's log is durable.
    Begun(LogId),
}

/// The writes of one Raft log.
#[derive(Debug)]
pub(super) struct LogBatch {
    pub log: LogId,
    pub ticket: Ticket,
    pub ops: Vec<StorageOp>,
}

#[derive(Debug)]
struct Flight {
    id: PersistId,
    /// The configuration log's commit index that this batch persists.
    commit: Index,
    tickets: Vec<(LogId, Ticket)>,
    then: Vec<Then>,
}

/// The open batch and the batches in flight.
#[derive(Default, Debug)]
pub(super) struct Persist {
    next: PersistId,
    ops: Vec<StorageOp>,
    then: Vec<Then>,
    flights: VecDeque<Flight>,
    /// The durable commit index of the configuration log, which a restart will recover.
    pub(super) commit: Index,
}

impl Persist {
    /// Adds a write to the open batch, with an optional action to run once it is durable.
    pub(super) fn push(&mut self, op: StorageOp, then: Option<Then>) {
        self.ops.push(op);
        self.then.extend(then);
    }

    /// Whether the open batch is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Closes the batch: the node's own operations, then those of the logs.
    pub(super) fn take(&mut self, logs: Vec<LogBatch>) -> Option<(PersistId, Vec<StorageOp>)> {
        let mut ops = std::mem::take(&mut self.ops);
        let mut tickets = Vec::with_capacity(logs.len());
        for LogBatch { log, ticket, ops: of_log } in logs {
            ops.extend(of_log);
            tickets.push((log, ticket));
        }
        if ops.is_empty() {
            return None;
        }
        self.next = PersistId(self.next.0 + 1);
        let then = std::mem::take(&mut self.then);
        let commit = ops.iter().filter_map(commit_said).max().unwrap_or_default();
        self.flights.push_back(Flight { id: self.next, commit, tickets, then });
        Some((self.next, ops))
    }

    /// Completes batch `id`. Returns its Raft tickets and the actions to run.
    pub(super) fn complete(&mut self, id: PersistId) -> (Vec<(LogId, Ticket)>, Vec<Then>) {
        let flight = self.flights.pop_front();
        let flight =
            flight.unwrap_or_else(|| unreachable!("a batch completed, but none was in flight"));
        assert_eq!(flight.id, id, "batches become durable in order");
        self.commit = self.commit.max(flight.commit);
        (flight.tickets, flight.then)
    }
}

/// The configuration log's commit index that `op` records, if any.
fn commit_said(op: &StorageOp) -> Option<Index> {
    match op {
        StorageOp::HardState { log: LogId::CONFIGURATION, state } => Some(state.commit),
        StorageOp::Snapshot { log: LogId::CONFIGURATION, snapshot, .. } => Some(snapshot.index),
        _ => None,
    }
}
