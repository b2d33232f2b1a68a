//! Requests.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ids::{IdempotencyKey, Position, TransactionId};
use super::value::Transaction;
use crate::ids::{DatabaseId, LogId};
use crate::snapshot_read::SnapshotRequest;
use crate::spool::SpoolRequest;

/// A SQL request for one shard of a database.
#[derive(Clone, PartialEq, Debug)]
pub struct SqlRequest {
    /// The name of the database.
    pub database: String,
    /// The shard name; `None` means `main`.
    pub shard: Option<String>,
    /// The statements to run.
    pub transaction: Transaction,
    /// The kind of request, including the consistency level of a read.
    pub kind: Op,
    /// How long to wait for the reply. A transaction that is already executing then continues, up
    /// to the transaction time limit.
    pub timeout: Duration,
}

impl SqlRequest {
    /// A request that rolls back an interactive transaction, even if it has pending steps.
    #[must_use]
    pub fn abandon(
        transaction: TransactionId,
        database: String,
        shard: Option<String>,
        timeout: Duration,
    ) -> Self {
        let kind = Op::Rollback(transaction);
        Self { database, shard, transaction: Transaction::default(), kind, timeout }
    }
}

/// How fresh the result of a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Consistency {
    /// Whatever the local copy has applied.
    Local,
    /// At least the entry at this position (read-your-writes). Fails with
    /// [`RequestError::TokenOfAnotherHistory`] if the log has a different entry there.
    AtLeast(Position),
    /// Every write acknowledged before the read began. Only the owner can serve this.
    Linearizable,
    /// [`Consistency::Local`] if `readQuorum` is 1, otherwise [`Consistency::Linearizable`].
    /// Resolved by the node that receives the request.
    AsConfigured,
    /// The configured consistency, and at least the token's position. Resolved by the node that
    /// receives the request.
    Since(ConsistencyToken),
    /// Like [`Consistency::Linearizable`], and the log must contain the entry at this position.
    LinearizableAtLeast(Position),
}

impl Consistency {
    /// Whether any sufficiently fresh copy may serve the read. Otherwise only the owner may.
    #[must_use]
    pub fn can_use_any_copy(self) -> bool {
        matches!(self, Self::Local | Self::AtLeast(_))
    }
}

/// The log position that a client has observed. The client sends it with its next read to get
/// `readYourWrites` consistency.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConsistencyToken {
    /// The database. A database recreated under the same name has a different id.
    pub database: DatabaseId,
    /// The shard's log. Log ids are never reused.
    pub log: LogId,
    /// The last entry observed: its index (LSN) and term.
    pub at: Position,
}

/// The operation that a SQL request performs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Runs a transaction that may write.
    Write,
    /// Runs a read-only transaction.
    Read(Consistency),
    /// Runs a transaction that may write, exactly once even if the request is retried.
    IdempotentWrite(IdempotencyKey),
    /// Opens a session. Has no statements.
    OpenSession,
    /// Begins an interactive transaction, which blocks other writes while open. Has no statements,
    /// or [`super::deferred_begin`].
    Begin,
    /// Runs the next statements of an interactive transaction.
    Step(TransactionId),
    /// Commits an interactive transaction. Has no statements.
    ///
    /// With an idempotency key the request is safe to retry. Without one it must be sent only once,
    /// because the owner may no longer know that the first attempt committed.
    Finish(TransactionId, Option<IdempotencyKey>),
    /// Rolls back an interactive transaction. Has no statements, and succeeds even if the
    /// transaction has already ended.
    Rollback(TransactionId),
}

impl Op {
    /// Whether any sufficiently fresh copy may serve the request. Otherwise only the owner may.
    #[must_use]
    pub fn can_use_any_copy(&self) -> bool {
        matches!(self, Self::Read(consistency) if consistency.can_use_any_copy())
    }

    /// Whether the request continues or ends an open transaction, or uses a snapshot or a spooled
    /// result. Refusing it under load would keep resources in use that others wait for.
    #[must_use]
    pub fn is_essential(&self, transaction: &Transaction) -> bool {
        let statements = transaction.statements();
        match self {
            Self::Step(_) | Self::Finish(..) | Self::Rollback(_) => true,
            Self::Read(_) => {
                SnapshotRequest::of(statements).and_then(SnapshotRequest::holder).is_some()
                    || SpoolRequest::of(statements).is_some()
            }
            _ => false,
        }
    }

    /// The request's idempotency key, if it has one.
    #[must_use]
    pub fn idempotency_key(&self) -> Option<&IdempotencyKey> {
        match self {
            Self::IdempotentWrite(key) | Self::Finish(_, Some(key)) => Some(key),
            _ => None,
        }
    }
}
