//! Requests, and the operations that they perform.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::ids::{Index, NodeId};
use serde::{Deserialize, Serialize};

use super::ids::{
    ConsistencyToken, Grant, IdempotencyKey, Position, SessionId, TransactionId, TransactionKey,
};
use super::journal::Journal;
use super::value::Statements;
use crate::SpoolRequest;
use crate::feed::FeedQuery;

/// A request for one shard of a database. A node replaces `T` with a type that adds what it knows
/// about the request, such as its caller.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Request<T = Statements> {
    /// The name of the database.
    pub database: String,
    /// The shard name; `None` means `main`.
    pub shard: Option<String>,
    /// The operation for the shard, such as a read, a write or a commit.
    pub op: Op,
    /// The statements to run, if the operation takes any.
    pub transaction: T,
    /// How long the request may wait, including retries. Extended while it makes progress.
    pub timeout: Duration,
}

/// The number of steps of an interactive transaction whose results the client has received. A step
/// counts if it succeeded or failed with [`RequestError::Sql`].
///
/// The owner refuses a step or commit whose count differs from its own with
/// [`RequestError::OutOfOrder`]. No step therefore runs twice, and no commit includes a step that
/// the client does not know of.
///
/// [`RequestError::Sql`]: super::RequestError::Sql
/// [`RequestError::OutOfOrder`]: super::RequestError::OutOfOrder
pub type StepCount = u64;

/// Whether a failover client sends a commit outside the session in which the transaction may be
/// replayed, because another client began it or that session is gone. The shard records such a
/// commit, so that no later owner replays the transaction or reports it as lost.
pub type IsShared = bool;

/// The operation that a request performs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Runs a read-only transaction.
    Read(Consistency),
    /// Runs a transaction that may write. If its outcome is unknown, the client has to check.
    Write,
    /// Runs a transaction that may write, exactly once even if the request is retried.
    IdempotentWrite(IdempotencyKey),
    /// Returns the response that an [`Op::IdempotentWrite`] with this key has left in its session,
    /// or else [`Unconfirmed`](super::RequestError::Unconfirmed). Takes no statements.
    Lookup(IdempotencyKey),
    /// Opens a session. Takes no statements.
    OpenSession,
    /// Begins an interactive transaction. Only a read-only one takes statements.
    Begin(TransactionKey, TransactionMode),
    /// Begins a transaction that continues a lost one. Takes no statements.
    Resume(Arc<Resume>),
    /// Runs the next statements of an interactive transaction, until one fails. Only that statement
    /// is rolled back, unless the error says that the transaction is lost.
    Step(TransactionId, StepCount),
    /// Commits an interactive transaction. Takes no statements.
    ///
    /// With an idempotency key the request is safe to retry, and its response covers all attempts
    /// with that key. Without one, the outcome of a repeated commit may be unknown, because the owner
    /// may no longer know that the first attempt committed.
    Commit(TransactionId, StepCount, Option<IdempotencyKey>, IsShared),
    /// Rolls back an interactive transaction. Succeeds even if it has already ended.
    Rollback(TransactionId),
    /// Rolls back the transaction that the owner has begun with this key, or keeps it from
    /// beginning. For a client that has stopped waiting for its id.
    Abandon(TransactionKey),
    /// Reads or releases a spooled result.
    Spool(SpoolRequest),
    /// Reads the change feed. Takes no statements, and is otherwise handled like [`Op::Read`].
    ReadFeed(Consistency, FeedQuery),
    /// Shows that the process behind an idle transaction is still running, so that it may keep the write
    /// lock for longer. Takes no statements, and has no other effect.
    KeepAlive(TransactionId),
    /// From the server of a failover client, whose connection has closed. The transactions that were last
    /// used on it soon lose their locks, unless the client reports on another connection. Never before
    /// [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS).
    Disconnected,
}

/// The kind of an interactive transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransactionMode {
    /// Holds the write lock until it ends.
    Exclusive,
    /// Like [`Self::Exclusive`], or [`Self::Concurrent`] if the database is configured so.
    Immediate,
    /// Reads from a snapshot at the owner, and takes the write lock when it writes. Like
    /// [`Self::Concurrent`] if the database is configured so.
    Deferred,
    /// Reads and writes without the lock. It commits only if its statements then give the same
    /// results again.
    Concurrent,
    /// Reads from a snapshot of any copy with this consistency, and blocks nothing. It begins only
    /// if its first statements succeed.
    ReadOnly(Consistency),
}

/// A request to run the journal of a lost transaction in a new one. The new transaction begins only
/// if every step has the same result as before, so that the client cannot tell the two apart.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Resume {
    /// The key of the new transaction.
    pub key: TransactionKey,
    /// The lost transaction. It is rolled back if it is still open.
    pub replaces: TransactionId,
    /// The mode in which that began.
    pub mode: TransactionMode,
    /// Proves that the shard's content has not been replaced since.
    pub origin: Origin,
    /// The steps so far.
    pub journal: Journal,
    /// The grant of the last response, if that had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<Grant>,
}

/// Ties a transaction to the content on which it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Origin {
    /// For a transaction that may write: a session that was opened before it began. A restore
    /// discards all sessions.
    Session(SessionId),
    /// For a read-only transaction: the position of its snapshot. It moves only forwards.
    Position(Position),
}

impl Op {
    /// A commit that only asks what became of a transaction. No transaction has that many steps, so
    /// an open one refuses it.
    #[must_use]
    pub fn outcome_of(id: TransactionId) -> Self {
        Self::Commit(id, StepCount::MAX, None, false)
    }

    /// The consistency of the state that the request starts to read, unless it takes the write lock
    /// or continues a transaction.
    #[must_use]
    pub fn consistency(&self) -> Option<Consistency> {
        match self {
            Self::Read(level)
            | Self::ReadFeed(level, _)
            | Self::Begin(_, TransactionMode::ReadOnly(level)) => Some(*level),
            Self::Resume(resume) => match resume.origin {
                Origin::Position(at) => Some(Consistency::AtLeast(at)),
                Origin::Session(_) => None,
            },
            _ => None,
        }
    }

    /// The consistency level of a read or of a new read-only transaction, for modification.
    pub fn consistency_mut(&mut self) -> Option<&mut Consistency> {
        match self {
            Self::Read(level)
            | Self::ReadFeed(level, _)
            | Self::Begin(_, TransactionMode::ReadOnly(level)) => Some(level),
            _ => None,
        }
    }

    /// The open transaction that the request continues or ends.
    #[must_use]
    pub fn transaction(&self) -> Option<TransactionId> {
        match self {
            Self::Step(id, _) | Self::Commit(id, ..) | Self::Rollback(id) | Self::KeepAlive(id) => {
                Some(*id)
            }
            _ => None,
        }
    }

    /// The key of the transaction that the request begins.
    #[must_use]
    pub fn begins(&self) -> Option<TransactionKey> {
        match self {
            Self::Begin(key, _) => Some(*key),
            Self::Resume(resume) => Some(resume.key),
            _ => None,
        }
    }

    /// The only server that can serve the request, because it holds its snapshot or its spool.
    #[must_use]
    pub fn holder(&self) -> Option<NodeId> {
        match self {
            Self::Spool(request) => Some(request.id.holder),
            _ => self.transaction()?.holder(),
        }
    }

    /// Whether the request needs only the right to read.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.consistency().is_some() || self.holder().is_some()
    }

    /// Whether any sufficiently fresh copy may serve the request.
    #[must_use]
    pub fn can_use_any_copy(&self) -> bool {
        self.consistency().is_some_and(Consistency::can_use_any_copy)
    }

    /// Whether the request may commit a change, so that its outcome can be unknown.
    #[must_use]
    pub fn may_commit(&self) -> bool {
        matches!(self, Self::Write | Self::IdempotentWrite(_) | Self::Lookup(_) | Self::Commit(..))
            && !self.is_read_only()
    }

    /// Whether the request may be sent again although an earlier attempt may have run.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Write | Self::Step(..) | Self::Commit(_, _, None, _))
            || self.is_read_only()
    }

    /// Whether the request asks for a page of the change feed. Consumers do that all the time, mostly
    /// to wait.
    #[must_use]
    pub fn polls_feed(&self) -> bool {
        matches!(self, Self::ReadFeed(_, FeedQuery::Page(_)))
    }

    /// Whether the request runs statements: its own, those of its transaction, or a feed query.
    #[must_use]
    pub fn runs_statements(&self) -> bool {
        match self {
            Self::Read(_)
            | Self::ReadFeed(..)
            | Self::Write
            | Self::IdempotentWrite(_)
            | Self::Resume(_)
            | Self::Step(..)
            | Self::Commit(..) => true,
            Self::Begin(_, mode) => matches!(mode, TransactionMode::ReadOnly(_)),
            Self::Lookup(_)
            | Self::OpenSession
            | Self::Rollback(_)
            | Self::Abandon(_)
            | Self::KeepAlive(_)
            | Self::Disconnected
            | Self::Spool(_) => false,
        }
    }

    /// Whether the request continues or ends an open transaction, or uses a spooled result.
    /// Refusing it under load would keep resources in use that others wait for.
    #[must_use]
    pub fn is_essential(&self) -> bool {
        self.transaction().is_some()
            || matches!(self, Self::Abandon(_) | Self::Disconnected | Self::Spool(_))
    }

    /// The request's idempotency key, if it has one.
    #[must_use]
    pub fn idempotency_key(&self) -> Option<&IdempotencyKey> {
        match self {
            Self::IdempotentWrite(key) | Self::Lookup(key) | Self::Commit(_, _, Some(key), _) => {
                Some(key)
            }
            _ => None,
        }
    }

    /// The approximate memory size in bytes of a request with this operation and `transaction`.
    #[must_use]
    pub fn bytes_with(&self, transaction: &Statements) -> usize {
        let own = match self {
            Self::Resume(resume) => resume.journal.bytes(),
            Self::ReadFeed(_, query) => query.bytes(),
            _ => 0,
        };
        own + transaction.bytes()
    }
}

/// How fresh the result of a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Consistency {
    /// Whatever the local copy has applied.
    Local,
    /// At least the entry at this position. Fails with `TokenOfAnotherHistory` if the log has a
    /// different entry there.
    AtLeast(Position),
    /// Every write acknowledged before the read began. Only the owner can serve this.
    Linearizable,
    /// The database's default. A copy first catches up with the writes that the owner has
    /// acknowledged. If that takes over a second, the owner serves the read. Without an owner it
    /// fails. The node that receives the request makes this
    /// [`Consistency::Linearizable`] if `readQuorum` exceeds 1, and [`Consistency::Local`] if
    /// `readYourWrites` is off.
    AsConfigured,
    /// Like [`Consistency::AsConfigured`], and at least the token's position.
    Since(ConsistencyToken),
    /// Like [`Consistency::Linearizable`], and the log must contain the entry at this position.
    LinearizableAtLeast(Position),
    /// Like [`Consistency::Local`], once the copy has committed an entry beyond this index or a
    /// second has passed. For a reader that waits for changes.
    After(Index),
}

impl Consistency {
    /// Whether any sufficiently fresh copy may serve the read. Otherwise only the owner may.
    #[must_use]
    pub fn can_use_any_copy(self) -> bool {
        !matches!(self, Self::Linearizable | Self::LinearizableAtLeast(_))
    }

    /// Whether a copy must first catch up with the owner.
    #[must_use]
    pub fn follows_owner(self) -> bool {
        matches!(self, Self::AsConfigured | Self::Since(_))
    }

    /// The entry that the read must reflect in any case.
    #[must_use]
    pub fn at_least(self) -> Option<Position> {
        match self {
            Self::AtLeast(at) | Self::LinearizableAtLeast(at) => Some(at),
            Self::Since(token) => Some(token.at),
            Self::Local | Self::Linearizable | Self::AsConfigured | Self::After(_) => None,
        }
    }
}
