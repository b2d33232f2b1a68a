//! Responses.

use serde::{Deserialize, Serialize};

use super::error::{RequestError, SqlError};
use super::ids::{Position, SessionId, TransactionId};
use super::value::Rows;

/// The result of each statement of a transaction, or the error that rolled it back.
pub type Outcome = Result<Vec<Rows>, SqlError>;

/// The reply to a request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Success. A write was acknowledged at this position; a read saw the copy as of this position.
    Done {
        /// The position in the shard's log.
        at: Position,
        /// The result of each statement.
        rows: Vec<Rows>,
    },
    /// The request failed, or its outcome is unknown.
    Failed(RequestError),
    /// Reply to [`Op::OpenSession`].
    Session {
        /// The new session.
        session: SessionId,
    },
    /// Reply to [`Op::Begin`].
    Began {
        /// The new, empty transaction.
        transaction: TransactionId,
    },
    /// Reply to [`Op::Step`]. The transaction is still open.
    Stepped {
        /// The results of the statements that ran, in order.
        rows: Vec<Rows>,
        /// The error of the next statement, if it failed. That statement was rolled back, unless it
        /// failed with `OR FAIL`, and later ones were not run.
        error: Option<SqlError>,
    },
}

impl Reply {
    /// The log position of the write or read, if the reply reports one.
    #[must_use]
    pub fn applied_at(&self) -> Option<Position> {
        match self {
            Self::Done { at, .. } => Some(*at),
            Self::Failed(error) => error.applied_at(),
            _ => None,
        }
    }

    /// Whether the reply is the definitive outcome of a session request. See
    /// [`RequestError::is_final`].
    #[must_use]
    pub fn is_final(&self) -> bool {
        match self {
            Self::Failed(error) => error.is_final(),
            _ => true,
        }
    }
}
