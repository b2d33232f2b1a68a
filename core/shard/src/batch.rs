//! Executed writes that await a reply, and the write lock.

use super::api::{RequestId, ShardRequest, WriteOutcome};
use super::types::SessionRecords;
use quorate_raft::time::Time;
use quorate_sql::{Position, Reply, Response, SessionId};

/// The work that has the engine's one writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteLock {
    Free,
    /// A batch that is being executed, or whose entry has not been committed yet.
    Batch,
    /// An interactive transaction that has not begun to commit.
    Transaction,
    /// An executed batch that is being sent in chunks, or waits for disk space.
    Run,
}

/// An executed request and its outcome.
#[derive(Clone, Debug)]
pub(super) struct ExecutedWrite {
    pub id: RequestId,
    pub deadline: Time,
    pub outcome: WriteOutcome,
}

impl ExecutedWrite {
    /// The response that acknowledges the request, whose batch is at `at`.
    pub(super) fn into_response(self, at: Position) -> Response {
        match self.outcome {
            WriteOutcome::Executed(outcome) => outcome.respond(|rows| Reply::Done { at, rows }),
            WriteOutcome::Session(number) => {
                Reply::Session { session: SessionId { at, number } }.into()
            }
            WriteOutcome::Refused(error) => error.into(),
        }
    }
}

/// Transactions that were executed together.
#[derive(Debug)]
pub(super) struct WriteBatch {
    /// The batch's log entry, or the copy's position if the batch changed nothing.
    pub at: Position,
    pub results: Vec<ExecutedWrite>,
    /// The size of its effects.
    pub bytes: u64,
    /// The changes that the batch makes to the session table.
    pub records: SessionRecords,
}

impl WriteBatch {
    /// A batch for a single request that needs no execution.
    pub(super) fn single(at: Position, write: &ShardRequest, outcome: WriteOutcome) -> Self {
        let results = vec![ExecutedWrite { id: write.id, deadline: write.deadline, outcome }];
        Self { at, results, bytes: 0, records: SessionRecords::default() }
    }

    /// Whether the batch changed something, so that the engine has a transaction open for it.
    pub(super) fn is_open(&self) -> bool {
        self.bytes > 0
    }
}
