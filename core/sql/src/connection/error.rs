//! The errors of statements on a connection.

use thiserror::Error;

use crate::{Loss, RequestError};

/// Why a statement failed on a [`Connection`](super::Connection).
#[derive(Clone, PartialEq, Debug, Error)]
pub enum ConnectionError {
    /// The request that carried the statement failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// `BEGIN` inside a transaction.
    #[error("cannot start a transaction within a transaction")]
    NestedBegin,
    /// `COMMIT` outside a transaction.
    #[error("cannot commit - no transaction is active")]
    NothingToCommit,
    /// `ROLLBACK` outside a transaction.
    #[error("cannot rollback - no transaction is active")]
    NothingToRollBack,
    /// No open savepoint has this name.
    #[error("no such savepoint: {0}")]
    NoSuchSavepoint(String),
    /// The open savepoints exceed their size limit.
    #[error("too many savepoints, or their names are too long")]
    TooManySavepoints,
    /// A write in a read-only transaction.
    #[error("cannot write in a READONLY transaction; no changes were made")]
    ReadOnlyTransaction,
    /// `COMMIT` while a deferred foreign key is violated.
    #[error(
        "FOREIGN KEY constraint failed. Nothing was committed and the transaction is still open; \
         fix the violation and COMMIT again, or ROLLBACK"
    )]
    DeferredViolation,
    /// A statement in a transaction that has been aborted.
    #[error(
        "{}{}. No changes were made; send ROLLBACK, then retry the transaction from BEGIN",
        unless_conflict(.0, "the transaction is lost: "), .0
    )]
    Lost(Loss),
    /// `COMMIT` of a transaction that has been aborted.
    #[error(
        "{}{}. No changes were made; send ROLLBACK, then retry the transaction from BEGIN",
        unless_conflict(.0, "cannot commit, the transaction is lost: "), .0
    )]
    LostAtCommit(Loss),
    /// The transaction has gone on without this copy of the connection, which is outdated.
    #[error(
        "the transaction has run a request whose response this connection has not seen. If that was \
         a commit, check whether it was applied; otherwise send ROLLBACK"
    )]
    Outdated,
    /// The transaction has ended, and it is unknown whether it was committed.
    #[error(
        "outcome unknown: the transaction has ended, and a COMMIT of it may have been applied. Send \
         ROLLBACK, and check whether it was applied before retrying"
    )]
    InDoubt,
}

/// A conflict starts with SQLite's own "database is locked".
fn unless_conflict(loss: &Loss, prefix: &'static str) -> &'static str {
    if matches!(loss, Loss::Conflict(_)) { "" } else { prefix }
}
