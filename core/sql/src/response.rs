//! The types in which the result of a request travels back to its client.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::{Loss, RequestError, SqlError};
use super::ids::{Grant, Position, SessionId, ShardId, TransactionId};
use super::inputs::Inputs;
use super::state::StateChange;
use super::value::Rows;

/// The result of running [`Statements`](super::Statements).
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The result of each statement, or the error of the one that failed.
    pub result: Result<Vec<Rows>, SqlError>,
    /// Present if the transaction was sent with a connection state and reached SQLite.
    pub state: Option<StateChange>,
}

impl From<Result<Vec<Rows>, SqlError>> for Outcome {
    fn from(result: Result<Vec<Rows>, SqlError>) -> Self {
        Self { result, state: None }
    }
}

impl Outcome {
    /// The error of the statement that failed, if one did.
    #[must_use]
    pub fn error(&self) -> Option<&SqlError> {
        self.result.as_ref().err()
    }

    /// The response that reports this outcome. `success` builds its reply from the rows.
    pub fn respond(self, success: impl FnOnce(Vec<Rows>) -> Reply) -> Response {
        let reply = self.result.map_or_else(|error| Reply::Failed(error.into()), success);
        Response { state: self.state, ..reply.into() }
    }
}

/// The response to a request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The result of the operation.
    pub reply: Reply,
    /// The changes of the request to the connection state that it was sent with. See
    /// [`Outcome::state`].
    pub state: Option<StateChange>,
    /// The shard that the request was for, as the node that received it has resolved it. `None` if
    /// the request was rejected before that, or the node now belongs to another cluster.
    pub shard: Option<ShardId>,
    /// The inputs of a step at the owner, for its [`JournalStep`](super::JournalStep).
    pub inputs: Option<Arc<Inputs>>,
    /// Only from an owner of release 0.3, during an upgrade: for the beginning, a step or the rollback of a
    /// transaction that runs on the pending changes of others.
    pub predecessors: Option<Predecessors>,
    /// For the beginning or a step of a failover client's transaction, while that holds the write lock or the
    /// end of a table. Never before [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<Grant>,
}

/// The state of the transactions that have handed the write lock on to a transaction, before their
/// own commits were durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Predecessors {
    /// Their commits are pending. The result of a step may contain changes that never commit.
    Pending,
    /// They have committed. Answers a rollback; the success of a commit implies the same.
    Committed,
}

/// Tracks whether a transaction has seen changes that may never commit, so that its rollback can
/// say so.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PendingReads(bool);

impl PendingReads {
    /// Notes the response to a step. One that has run without pending predecessors confirms the
    /// earlier ones.
    pub fn on_step(&mut self, response: &Response) {
        if response.reply.completes_step() {
            self.0 = response.predecessors == Some(Predecessors::Pending);
        }
    }

    /// Checks the response to the transaction's rollback.
    ///
    /// # Errors
    /// The transaction has seen changes that are not known to have committed. It is rolled back all
    /// the same.
    pub fn check_rollback(self, response: &Response) -> Result<(), Loss> {
        if !self.0 || response.predecessors == Some(Predecessors::Committed) {
            return Ok(());
        }
        Err(Loss::aborted("it may have read the changes of a transaction that did not commit"))
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        Self { reply, state: None, shard: None, inputs: None, predecessors: None, grant: None }
    }
}

impl From<RequestError> for Response {
    fn from(error: RequestError) -> Self {
        Reply::Failed(error).into()
    }
}

/// The result of an operation.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Success. A write was acknowledged at this position; a read saw the copy as of this position.
    Done {
        /// The position in the shard's log. Zero after a rollback.
        at: Position,
        /// The result of each statement.
        rows: Vec<Rows>,
    },
    /// The request failed, or its outcome is unknown.
    Failed(RequestError),
    /// A session was opened.
    Session {
        /// The ID of the session, which the client attaches to its writes.
        session: SessionId,
    },
    /// A transaction was begun or resumed.
    Began {
        /// The ID by which later requests refer to the transaction.
        transaction: TransactionId,
        /// The position of a read-only transaction's snapshot. Any other transaction will see at least the
        /// state at this position, which release 0.3 leaves at zero.
        at: Position,
        /// The results of the statements with which a read-only transaction began.
        rows: Vec<Rows>,
    },
    /// All statements of a step succeeded. The transaction is still open.
    Stepped {
        /// The result of each statement.
        rows: Vec<Rows>,
    },
    /// A page of a spool. Empty unless the request was a read.
    Page(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Reply {
    /// The success of a request that has neither rows nor a position.
    pub const EMPTY: Self = Self::Done { at: Position::ZERO, rows: Vec::new() };

    /// The log position of the write or read, if the reply reports one.
    #[must_use]
    pub fn applied_at(&self) -> Option<Position> {
        let at = match self {
            Self::Done { at, .. } => Some(*at),
            Self::Began { transaction, at, .. } => transaction.holder().and(Some(*at)),
            Self::Failed(error) => error.applied_at(),
            _ => None,
        };
        at.filter(|at| *at != Position::ZERO)
    }

    /// The error, if the request failed.
    #[must_use]
    pub fn error(&self) -> Option<&RequestError> {
        if let Self::Failed(error) = self { Some(error) } else { None }
    }

    /// The result of each statement. Empty if the request failed.
    #[must_use]
    pub fn rows(&self) -> &[Rows] {
        match self {
            Self::Done { rows, .. } | Self::Began { rows, .. } | Self::Stepped { rows } => rows,
            Self::Failed(_) | Self::Session { .. } | Self::Page(_) => &[],
        }
    }

    /// Takes the result of each statement.
    ///
    /// # Errors
    /// The request failed.
    pub fn into_rows(self) -> Result<Vec<Rows>, RequestError> {
        match self {
            Self::Done { rows, .. } | Self::Began { rows, .. } | Self::Stepped { rows } => Ok(rows),
            Self::Failed(error) => Err(error),
            Self::Session { .. } | Self::Page(_) => Ok(Vec::new()),
        }
    }

    /// Whether the statements of a step have run, so that it counts towards the transaction's
    /// [`StepCount`](super::StepCount).
    #[must_use]
    pub fn completes_step(&self) -> bool {
        matches!(self, Self::Stepped { .. } | Self::Failed(RequestError::Sql(_)))
    }

    /// Whether the reply is the definitive outcome of a session request. See
    /// [`RequestError::is_final`].
    #[must_use]
    pub fn is_final(&self) -> bool {
        self.error().is_none_or(RequestError::is_final)
    }
}
