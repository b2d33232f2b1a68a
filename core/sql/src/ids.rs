//! Identifiers of shards, log positions, transactions and sessions.

use std::fmt;

use quorate_raft::ids::{ClusterId, DatabaseId, Index, LogId, NodeId, Term};
use serde::{Deserialize, Serialize};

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

impl Position {
    /// The position before the first entry.
    pub const ZERO: Self = Self { index: Index::ZERO, term: Term(0) };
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

/// Identifies the user to whom a transaction, a session or a spool belongs. All tokens and the
/// password of a user have the same id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct UserId(u64);

impl UserId {
    /// The holders of the nodes' admin tokens, who count as one user.
    pub const ADMIN_TOKEN: Self = Self(0);

    /// The id for a caller's name; `None` for an admin token.
    #[must_use]
    pub fn named(name: Option<&str>) -> Self {
        name.map_or(Self::ADMIN_TOKEN, |name| Self(short_hash(name.as_bytes())))
    }

    /// The id of one of the users who have had this name, each with a `number` of its own.
    #[must_use]
    pub fn numbered(self, number: u64) -> Self {
        Self(self.0 ^ number)
    }
}

fn short_hash(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(blake3::hash(bytes).as_bytes().as_chunks().0[0])
}

/// Identifies an interactive transaction across all clusters. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransactionId {
    /// The shard. Needed because terms and numbers restart with each log, and a dropped database
    /// may be recreated under the same name.
    pub shard: ShardId,
    /// Where it is open.
    pub home: Home,
    /// Unique within its home.
    pub number: u64,
    /// Who began it. A node accepts the id only from that user, and with another user the id names
    /// no transaction.
    pub user: UserId,
}

/// The place of a transaction among those that have held the write lock or the end of a table. After a
/// failover, they are replayed in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The term of the owner that has made it.
    pub term: Term,
    /// Increases within that term.
    pub number: u64,
}

impl Grant {
    /// Follows all others.
    pub const LAST: Self = Self { term: Term(u64::MAX), number: u64::MAX };
}

/// Identifies a connection of a failover client in its cluster. The server chooses it at random.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientConnection(pub u64);

/// The server on which a transaction is open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Home {
    /// The shard's owner, whose log ended with this entry when the transaction began. The
    /// transaction may write, and ends with that entry's term.
    Owner(Position),
    /// Any server with a copy. The transaction only reads, from a snapshot of that copy. Its number
    /// is random, so that it is not reused after a restart.
    Holder(NodeId),
}

impl TransactionId {
    /// The term of the owner that began it; `None` for a read-only transaction.
    #[must_use]
    pub fn term(self) -> Option<Term> {
        match self.home {
            Home::Owner(last) => Some(last.term),
            Home::Holder(_) => None,
        }
    }

    /// The server that holds its snapshot, if it is a read-only transaction.
    #[must_use]
    pub fn holder(self) -> Option<NodeId> {
        match self.home {
            Home::Owner(_) => None,
            Home::Holder(node) => Some(node),
        }
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.home {
            Home::Owner(last) => write!(f, "{}-{}", last.term.0, self.number),
            Home::Holder(node) => write!(f, "{}-{:x}", node.short(), self.number),
        }
    }
}

/// A random number with which a client names a transaction before it knows its id. It makes a
/// `Begin` safe to repeat, and lets the client roll back one whose response it never saw.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransactionKey(pub u64);

impl TransactionKey {
    /// The key that stands for this one within the cluster. No other user can choose a key with the
    /// same result.
    #[must_use]
    pub fn of_user(self, user: UserId) -> Self {
        Self(short_hash([user.0, self.0].map(u64::to_le_bytes).as_flattened()))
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

impl SessionId {
    /// The key of the session's metadata record. Log indexes never reach the 8 bits that are shifted
    /// out.
    #[must_use]
    pub fn key(self) -> u64 {
        self.at.index.0 << 8 | u64::from(self.number)
    }
}

/// Identifies a request within a session, so that it is applied exactly once despite retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The cluster in which the session was opened. Other clusters may use the same log id and
    /// position.
    pub cluster: ClusterId,
    /// The log that contains the session.
    pub log: LogId,
    /// The session in which the request is sent.
    pub session: SessionId,
    /// The request's sequence number. Unique within the session and greater than `acknowledged`.
    pub sequence: u64,
    /// The client has the responses up to this sequence number and will not retry those requests.
    pub acknowledged: u64,
}
