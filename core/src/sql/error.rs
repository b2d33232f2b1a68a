//! Why a request failed, and whether it was applied.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ids::Position;
use crate::ids::NodeId;

/// The category of a [`SqlError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SqlErrorKind {
    /// A syntax error, an unknown object or wrong parameters.
    Statement,
    /// A constraint violation, including a deferred foreign key at commit.
    Constraint,
    /// A value has the wrong type for a STRICT column or a key.
    Type,
    /// The statement cannot be replicated (`ATTACH`, a PRAGMA that changes the file), or
    /// accesses Quorate's internal tables.
    Unsupported,
    /// The effects, a value or a result exceed their size limit.
    TooLarge,
    /// The time limit was exceeded.
    Timeout,
    /// The memory limit was exceeded.
    Memory,
    /// A write in a read-only request.
    ReadOnly,
    /// The engine failed (disk full, I/O error). The copy may need to be reopened.
    Engine,
    /// An insert while the static owner is unavailable: see [`WriteRights::Caretaker`].
    OwnerOnly,
}

/// Why a transaction failed. It has been rolled back.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct SqlError {
    /// The category.
    pub kind: SqlErrorKind,
    /// SQLite's extended result code; 0 if the error did not come from SQLite.
    pub code: i32,
    /// A description that names the object involved.
    pub message: String,
    /// Zero-based index of the failed statement, or the number of statements if the commit failed.
    pub statement: usize,
}

impl SqlError {
    /// SQLite's result code for a full disk.
    pub const SQLITE_FULL: i32 = 13;

    /// The error for a transaction that a disk has no room for.
    #[must_use]
    pub fn disk_full(message: String) -> Self {
        Self { kind: SqlErrorKind::Engine, code: Self::SQLITE_FULL, message, statement: 0 }
    }

    /// Whether the transaction failed for lack of disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.code == Self::SQLITE_FULL
    }
}

/// Why a request failed, or why its outcome is unknown.
#[derive(Clone, PartialEq, Debug, Error, Serialize, Deserialize)]
pub enum RequestError {
    /// The transaction failed and was rolled back.
    #[error(transparent)]
    Sql(SqlError),
    /// Not run: another node owns the shard, or it currently has no owner.
    #[error("this node does not own the shard")]
    NotOwner {
        /// The current owner, if known.
        owner: Option<NodeId>,
    },
    /// Rolled back: the transaction inserts rows while the shard's static owner is unreachable.
    #[error(
        "insert rejected: the shard's static owner '{owner}' is unreachable; reads, updates and \
         deletes still work. Start it, or choose another owner with `quorate server set-owner`"
    )]
    OwnerAway {
        /// The static owner's name.
        owner: String,
    },
    /// Not run: too few voters are reachable for the write quorum.
    #[error("write quorum not available: {needed} of {voters} copies must be reachable")]
    NoQuorum {
        /// The unreachable voters.
        missing: Vec<NodeId>,
        /// How many voters must be reachable.
        needed: usize,
        /// The total number of voters.
        voters: usize,
    },
    /// Committed, but the write quorum was not confirmed in time. Must not be retried.
    #[error("write was committed as entry {}, but on fewer copies than the write quorum requires", .at.index)]
    CommittedBelowQuorum {
        /// The committed entry.
        at: Position,
    },
    /// The write may or may not have been applied. The client has to check.
    #[error(
        "outcome unknown: the write may or may not have been applied (the owner changed or the \
         request timed out)"
    )]
    OutcomeUnknown,
    /// Not run: another transaction held the write lock until the deadline, or a queue is full.
    #[error("database is locked: another transaction is writing, or too many requests are queued")]
    Busy,
    /// Not run: the deadline passed first.
    #[error("request timed out before it could run")]
    TimedOut,
    /// The database does not exist.
    #[error("database '{name}' does not exist; run `quorate db list` to see all databases")]
    UnknownDatabase {
        /// The requested name.
        name: String,
    },
    /// The shard does not exist.
    #[error("database '{database}' has no shard '{shard}'")]
    UnknownShard {
        /// The database.
        database: String,
        /// The requested shard name.
        shard: String,
    },
    /// Not run: the token belongs to a database or shard that no longer exists.
    #[error(
        "StaleToken: the token does not belong to the current database '{database}' (the database \
         or shard was dropped or recreated); retry the read without the token"
    )]
    StaleToken {
        /// The requested database.
        database: String,
    },
    /// Not run: the token's entry is not in the shard's log and never will be.
    #[error(
        "StaleToken: the shard's log does not contain the token's entry {} (it was discarded by a \
         manual recovery, or belongs to another cluster); retry the read without the token",
        .at.index
    )]
    TokenOfAnotherHistory {
        /// The token's entry.
        at: Position,
    },
    /// Not run: this node's copy is missing, incomplete or cannot be opened.
    #[error("shard is unavailable: {0}")]
    Unavailable(String),
    /// Not run: the session is unknown or has expired. An earlier attempt of the same request may
    /// or may not have been applied.
    #[error("session has expired or is unknown; open a new session")]
    SessionExpired,
    /// An earlier attempt was applied, but its response was not cached.
    #[error("request was already applied as entry {}, but its response is no longer available", .at.index)]
    AlreadyDone {
        /// The committed entry.
        at: Position,
    },
    /// Not run: the client has already acknowledged the response for this sequence number.
    #[error(
        "a request with this sequence number was already acknowledged, and its response was \
         discarded"
    )]
    Superseded,
    /// The interactive transaction has ended and was rolled back.
    #[error(
        "interactive transaction was aborted and rolled back: {reason}; begin a new transaction"
    )]
    TransactionLost {
        /// Why it ended.
        reason: String,
    },
    /// Not run: the copy that got the request is damaged or may be wrong. The node that received
    /// the request tries another copy, and reports [`RequestError::Unavailable`] if there is none.
    #[error("shard is unavailable: {0}")]
    CopyUnusable(String),
}

/// Starts the message of [`RequestError::request_too_large`]. Part of the protocol.
const REQUEST_TOO_LARGE: &str = "request is longer than ";

impl RequestError {
    /// Not run: the request exceeds the `max` bytes that one server accepts.
    #[must_use]
    pub fn request_too_large(max: usize, advice: &str) -> Self {
        let message = format!("{REQUEST_TOO_LARGE}{max} bytes; {advice}");
        Self::Sql(SqlError { kind: SqlErrorKind::TooLarge, code: 0, message, statement: 0 })
    }

    /// The entry as which the request was committed despite this error, if any.
    #[must_use]
    pub fn applied_at(&self) -> Option<Position> {
        match self {
            Self::CommittedBelowQuorum { at } | Self::AlreadyDone { at } => Some(*at),
            _ => None,
        }
    }

    /// Whether this error is the definitive outcome of a session request across all its attempts.
    /// Other errors describe only the current attempt.
    #[must_use]
    pub fn is_final(&self) -> bool {
        match self {
            // Another server may have a higher limit and may have run an earlier attempt.
            Self::Sql(error) if error.kind == SqlErrorKind::TooLarge => {
                !error.message.starts_with(REQUEST_TOO_LARGE)
            }
            Self::Sql(_)
            | Self::CommittedBelowQuorum { .. }
            | Self::AlreadyDone { .. }
            | Self::TransactionLost { .. }
            | Self::Superseded => true,
            Self::NotOwner { .. }
            | Self::OwnerAway { .. }
            | Self::NoQuorum { .. }
            | Self::OutcomeUnknown
            | Self::Busy
            | Self::TimedOut
            | Self::UnknownDatabase { .. }
            | Self::UnknownShard { .. }
            | Self::StaleToken { .. }
            | Self::TokenOfAnotherHistory { .. }
            | Self::Unavailable(_)
            | Self::CopyUnusable(_)
            | Self::SessionExpired => false,
        }
    }
}
