//! Why a request failed, and whether it was applied.

use quorate_raft::ids::NodeId;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::application::MissingCalls;
use super::ids::Position;
use super::suspects::ServerProcess;

/// The most characters of an unknown name that an error repeats. The name comes from a client, and
/// can have any length.
const QUOTED_NAME_CHARS_MAX: usize = 80;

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
    /// A write that a caretaker may not run while the static owner is unavailable.
    OwnerOnly,
    /// The database would exceed its size quota.
    Quota,
    /// The node, or the user's share of it, has no room for the statement at the moment.
    Busy,
}

/// Why a transaction failed. It has been rolled back.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{message}{}", near.as_ref().map(|near| format!(", at {near:?}")).unwrap_or_default())]
pub struct SqlError {
    /// The category of the failure, for code that has to tell errors apart.
    pub kind: SqlErrorKind,
    /// SQLite's extended result code; 0 if the error did not come from SQLite.
    pub code: i32,
    /// A description that names the object involved.
    pub message: String,
    /// Zero-based index of the failed statement, or the number of statements if the commit failed.
    pub statement: usize,
    /// The start of the SQL text that could not be compiled, if SQLite has located the error.
    pub near: Option<Box<str>>,
    /// Set if the statement has only lacked results of the [application's](crate::application) functions.
    pub missing: Option<Box<MissingCalls>>,
}

impl SqlError {
    /// SQLite's result code for a full disk.
    pub const SQLITE_FULL: i32 = 13;
    /// SQLite's result code for a transaction whose snapshot is out of date.
    pub const SQLITE_BUSY_SNAPSHOT: i32 = 517;

    /// An error of the first statement of a request.
    pub fn new(kind: SqlErrorKind, code: i32, message: impl Into<String>) -> Self {
        Self { kind, code, message: message.into(), statement: 0, near: None, missing: None }
    }

    /// The error for a pass that needs the results of these calls.
    #[must_use]
    pub fn unanswered(calls: MissingCalls) -> Self {
        let message = "the statement needs results of the program's functions";
        Self { missing: Some(Box::new(calls)), ..Self::new(SqlErrorKind::Unsupported, 0, message) }
    }

    /// The error for a transaction whose step with the index `step` would now have another result.
    /// `what` names the statement.
    #[must_use]
    pub fn conflict(step: usize, what: &str) -> Self {
        let message =
            format!("database is locked: another transaction has changed the result of {what}");
        let (kind, code) = (SqlErrorKind::Engine, Self::SQLITE_BUSY_SNAPSHOT);
        Self { statement: step, ..Self::new(kind, code, message) }
    }

    /// The conflict of a write whose [`unchanged_since`](super::Statements::unchanged_since) is outdated.
    #[must_use]
    pub fn outdated_query() -> Self {
        let message = "database is locked: another connection has written since this one began a \
            query that is still open";
        Self { message: message.to_owned(), ..Self::conflict(0, "") }
    }

    /// The conflict of a transaction that has read too much to be checked.
    #[must_use]
    pub fn unrecorded_conflict() -> Self {
        let message = "database is locked: the data has changed, and this transaction has run too \
            many queries to check whether they are affected";
        Self { message: message.to_owned(), ..Self::conflict(0, "") }
    }

    /// Whether another transaction has changed what the failed transaction has seen. A repetition
    /// from the beginning may succeed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.code == Self::SQLITE_BUSY_SNAPSHOT
    }

    /// Whether the error comes from a limit or from the engine, and not from the statement or data.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        use SqlErrorKind::{Busy, Engine, Memory, Quota, Timeout, TooLarge};
        matches!(self.kind, Timeout | TooLarge | Memory | Engine | Quota | Busy)
            && !self.is_conflict()
    }

    /// The error for a transaction that a disk has no room for.
    #[must_use]
    pub fn disk_full(message: String) -> Self {
        Self::new(SqlErrorKind::Engine, Self::SQLITE_FULL, message)
    }

    /// Whether the transaction failed for lack of disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.code == Self::SQLITE_FULL && self.kind != SqlErrorKind::Quota
    }
}

/// Why an interactive transaction has ended without committing.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Loss {
    /// It lost its server or its owner. A failover client replays such a transaction.
    #[error(transparent)]
    Failover(#[from] Failover),
    /// The error of a statement rolled it back, as `ON CONFLICT ROLLBACK` does.
    #[error("SQLite rolled it back with error {}: {}", .0.code, .0)]
    Statement(SqlError),
    /// It has a [conflict](SqlError::is_conflict) with another transaction.
    #[error(transparent)]
    Conflict(SqlError),
    /// It was ended for this reason, which is meant for people.
    #[error("{0}")]
    Aborted(String),
}

impl Loss {
    /// Whether the owner saw the transaction fail, so that no request can have committed it.
    #[must_use]
    pub fn is_witnessed(&self) -> bool {
        matches!(self, Self::Conflict(_) | Self::Statement(_))
    }

    /// Creates a [`Loss::Aborted`] with a reason that is meant for people.
    pub fn aborted(reason: impl Into<String>) -> Self {
        Self::Aborted(reason.into())
    }
}

/// The ways in which a transaction loses its server or its owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Failover {
    #[error("the shard's owner changed after the transaction began")]
    OwnerChanged,
    #[error("the shard's owner changed before the transaction committed")]
    OwnerChangedAtCommit,
    #[error("ownership of the shard is being transferred to another server")]
    OwnerTransferring,
    #[error("the connection to the server that runs the transaction was lost")]
    OwnerDisconnected,
    #[error("the server that holds the transaction did not respond")]
    OwnerSilent,
    #[error("the connection to the server was lost while a statement was running")]
    ServerDisconnected,
    #[error("the copy on which the transaction ran has failed")]
    CopyFailed,
    #[error("the server that holds its read snapshot is unreachable")]
    HolderUnreachable,
    #[error("the copy that held its read snapshot was removed")]
    HolderRemoved,
    #[error(
        "its read snapshot no longer exists (it expired, its server restarted or the database was \
         dropped)"
    )]
    SnapshotUnknown,
}

/// Whether a request that returned an error has changed the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// It certainly has not.
    No,
    /// The request's changes were committed despite the error.
    Yes,
    /// The client has to check.
    Unknown,
}

/// Why a request failed, or why its outcome is unknown.
#[derive(Clone, PartialEq, Debug, Error, Serialize, Deserialize)]
pub enum RequestError {
    /// The transaction failed and was rolled back.
    #[error(transparent)]
    Sql(#[from] SqlError),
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
        /// The voters that the owner cannot reach.
        missing: Vec<NodeId>,
        /// How many voters must be reachable.
        needed: usize,
        /// The total number of voters.
        voters: usize,
    },
    /// Committed, but the write quorum was not confirmed in time. Must not be retried.
    #[error("write was committed as entry {}, but on fewer copies than the write quorum requires", .at.index)]
    CommittedBelowQuorum {
        /// The position of the entry that contains the write.
        at: Position,
    },
    /// The write may or may not have been applied. The client has to check.
    #[error(
        "outcome unknown: the write may or may not have been applied (the owner changed or the \
         request timed out)"
    )]
    OutcomeUnknown,
    /// The process to which the request was forwarded has disconnected or lost the shard without
    /// responding. Only for a client that keeps [`Suspects`](super::Suspects).
    #[error("outcome unknown: the server that was running the request did not respond")]
    Interrupted(ServerProcess),
    /// Not run: the request has [`Suspects`](super::Suspects), and this process would run it. Send
    /// it again with that process as its executor.
    #[error("the request was not run, because it names another server as its executor")]
    WouldRunOn(ServerProcess),
    /// Not run: another transaction held the write lock until the deadline, or a queue is full.
    #[error("database is locked: another transaction is writing, or too many requests are queued")]
    Busy,
    /// Not run: the deadline passed first.
    #[error("request timed out before it could run")]
    TimedOut,
    /// The database does not exist.
    #[error("database '{name}' does not exist; run `quorate db list` to see all databases")]
    UnknownDatabase {
        /// The database name that the request gave.
        name: String,
    },
    /// The shard does not exist.
    #[error("database '{database}' has no shard '{shard}'")]
    UnknownShard {
        /// The name of the database that lacks the shard.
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
        /// The name of the database that the read was sent to.
        database: String,
    },
    /// Not run: the token's entry is not in the shard's log and never will be.
    #[error(
        "StaleToken: the shard's log does not contain the token's entry {} (it was discarded by a \
         manual recovery, or belongs to another cluster); retry the read without the token",
        .at.index
    )]
    TokenOfAnotherHistory {
        /// The position that the token refers to.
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
        /// The position of the entry that contains the earlier attempt.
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
        /// Why the transaction has ended.
        reason: Loss,
    },
    /// Not run: the transaction has run other steps than the request assumes; see
    /// [`StepCount`](super::StepCount). It is still open.
    #[error("the request repeats or skips a step of its transaction, and was not run")]
    OutOfOrder,
    /// Not run: the request exceeds the size that this hop accepts.
    #[error("request is longer than {max} bytes; split it or raise --max-request-size")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
    /// Not run: the client lacks the required role.
    #[error("{0}; no changes were made")]
    Denied(String),
    /// Not run: the cluster does not accept the client's credentials.
    #[error("the cluster rejected this client: {0}")]
    Unauthenticated(String),
    /// A failover client has stopped retrying, and no attempt was applied. Holds the last failure.
    #[error("request timed out and was not applied: {0}")]
    GaveUp(String),
    /// The request is not retried any more, and no server could report whether an attempt was
    /// applied. Holds the last failure.
    #[error("outcome unknown: {0}. Check whether the request was applied before retrying")]
    Unconfirmed(String),
    /// Not run: the copy that got the request is damaged or may be wrong. The node that received
    /// the request tries another copy, and reports [`RequestError::Unavailable`] if there is none.
    #[error("shard is unavailable: {0}")]
    CopyUnusable(String),
    /// Not run, or rolled back: an operator has cancelled the request.
    #[error("an administrator cancelled the statement; no changes were made")]
    Cancelled,
}

impl RequestError {
    /// The error for a request to a transaction that has ended for `reason`.
    pub fn lost(reason: impl Into<Loss>) -> Self {
        Self::TransactionLost { reason: reason.into() }
    }

    /// The error for a request that is not run again, because of its [`Suspects`](super::Suspects).
    /// `resumes` marks one that would only have continued a lost transaction.
    #[must_use]
    pub fn crashed_twice(resumes: bool) -> Self {
        let reason = "two servers have crashed while the request was in flight, so it is not run \
            again in case it is the cause";
        if resumes {
            Self::lost(Loss::aborted(reason))
        } else {
            Self::Unconfirmed(reason.to_owned())
        }
    }

    /// The error for a database that does not exist, or that its client may not know of.
    #[must_use]
    pub fn unknown_database(name: &str) -> Self {
        Self::UnknownDatabase { name: name.chars().take(QUOTED_NAME_CHARS_MAX).collect() }
    }

    /// The error for a request whose client has lost the role that it needs.
    #[must_use]
    pub fn access_revoked() -> Self {
        Self::Denied("permission denied: access was revoked".to_owned())
    }

    /// The error for a request that names another user's `handle`, such as a session.
    #[must_use]
    pub fn of_another_user(handle: &str) -> Self {
        Self::Denied(format!("permission denied: the {handle} belongs to another user"))
    }

    /// Whether the request has changed the database despite this error.
    #[must_use]
    pub fn applied(&self) -> Applied {
        match self {
            Self::CommittedBelowQuorum { .. } | Self::AlreadyDone { .. } => Applied::Yes,
            // The session no longer says what became of an earlier attempt.
            Self::OutcomeUnknown
            | Self::Interrupted(_)
            | Self::Unconfirmed(_)
            | Self::SessionExpired
            | Self::Superseded => Applied::Unknown,
            _ => Applied::No,
        }
    }

    /// The [conflict](SqlError::is_conflict) that the error reports, if any.
    #[must_use]
    pub fn conflict(&self) -> Option<&SqlError> {
        match self {
            Self::Sql(error) | Self::TransactionLost { reason: Loss::Conflict(error) } => {
                Some(error).filter(|error| error.is_conflict())
            }
            _ => None,
        }
    }

    /// The category of the error, if it is that of a statement.
    #[must_use]
    pub fn sql_kind(&self) -> Option<SqlErrorKind> {
        if let Self::Sql(error) = self { Some(error.kind) } else { None }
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
        matches!(
            self,
            Self::Sql(_)
                | Self::CommittedBelowQuorum { .. }
                | Self::AlreadyDone { .. }
                | Self::TransactionLost { .. }
                | Self::Superseded
        )
    }
}
