//! Identifiers of shards, log positions, transactions and sessions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, DatabaseId, Index, LogId, Term};

/// A position in a shard's log. It alone identifies how much of the log a copy has applied.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize,
)]
pub struct Position {
    /// The entry's index, which serves as the copy's LSN.
    pub index: Index,
    /// The entry's term. Two logs that have the same term at an index are identical up to it.
    pub term: Term,
}

/// Identifies a shard across all clusters. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShardId {
    /// The cluster. Log ids are unique only within a cluster.
    pub cluster: ClusterId,
    /// The database. A database recreated under the same name has a different id.
    pub database: DatabaseId,
    /// The shard's log. Log ids are never reused within a cluster.
    pub log: LogId,
}

/// Identifies an interactive transaction across all clusters. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransactionId {
    /// The shard. Needed because terms and numbers restart with each log, and a dropped database
    /// may be recreated under the same name.
    pub shard: ShardId,
    /// The term of the owner that began it.
    pub term: Term,
    /// Unique within that term.
    pub number: u64,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.number)
    }
}

/// Identifies a session. Unique within one log of one cluster.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct SessionId {
    /// The entry that opened it.
    pub at: Position,
    /// Distinguishes sessions opened by the same entry.
    pub number: u8,
}

/// Identifies a request within a session, so that it is applied exactly once despite retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The cluster in which the session was opened. Other clusters may use the same log id and
    /// position.
    pub cluster: ClusterId,
    /// The log that contains the session.
    pub log: LogId,
    /// The session.
    pub session: SessionId,
    /// The request's sequence number. Unique within the session and greater than `acknowledged`.
    pub sequence: u64,
    /// The client has the responses up to this sequence number and will not retry those requests.
    pub acknowledged: u64,
}
