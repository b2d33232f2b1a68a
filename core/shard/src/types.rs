//! Identifiers and records that the other files of `shard` share. Imports none of them.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use quorate_configuration::ShardRef;
use quorate_engine::{ContentHash, Pace};
use quorate_raft::ids::{Generation, Index, NodeId, Term};
pub use quorate_sql::copy_report::{ComparisonCause, Obstacle, TrustReport};
use quorate_sql::{Outcome, ShardId, UserId};

/// The id of a configured shard.
pub fn shard_id(shard: ShardRef<'_>) -> ShardId {
    ShardId { cluster: shard.config.cluster, database: shard.database.id, log: shard.shard.log }
}

/// Identifies a staged file.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct StageId {
    /// The term of the leader that staged it.
    pub term: Term,
    /// Unique within that term.
    pub number: u64,
}

impl fmt::Display for StageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.number)
    }
}

/// A file that was uploaded to a node in order to restore a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Upload {
    /// The node that has the file.
    pub node: NodeId,
    /// The upload's number on that node. Never reused.
    pub number: u64,
}

/// Identifies a verification mark.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct VerifyMark {
    /// The term of the leader that proposed it.
    pub term: Term,
    /// Unique within that term.
    pub number: u64,
}

/// Why a copy's hash is unavailable.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum HashUnavailable {
    /// Its server is unreachable.
    #[error("the server is unreachable")]
    Unreachable,
    /// It did not reach the mark or finish hashing in time.
    #[error("the copy was not hashed in time")]
    TimedOut,
    /// The server has no such copy, or has too many comparisons in progress.
    #[error("the server is busy or holds no copy")]
    Busy,
    /// The copy cannot be read.
    #[error("{0}")]
    Failed(String),
    /// The copy is empty or is about to be replaced, so it has no vote.
    #[error("{0}")]
    NoContent(String),
    /// The copy has failed its own checks, so it has no vote.
    #[error("{0}")]
    Damaged(String),
    /// The copy has passed its own checks, but an entry before the mark conflicts with it.
    #[error("the copy cannot apply entry {entry}")]
    Rejected {
        /// The index of that entry.
        entry: Index,
        /// The hash of the content before it, unless hashing failed.
        before: Option<ContentHash>,
    },
}

/// The result of hashing a copy at a mark.
pub type HashResult = Result<ContentHash, HashUnavailable>;

/// A copy's answer in a comparison.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ballot {
    /// The copy's hash at the mark, or why there is none.
    pub hashed: HashResult,
    /// The server from whose file the copy descends, and with which it shares one vote. See
    /// [`quorate_raft::storage::CopyTrust::donor`].
    pub donor: Option<NodeId>,
    /// The generation that was hashed.
    pub generation: Option<Generation>,
}

/// The copies that had the same content in a comparison.
pub type EqualCopies = Vec<(NodeId, Generation)>;

/// The result of a comparison for one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// It belongs to a majority of at least two equal copies, which settles any dispute.
    Majority,
    /// No copy contradicts it, and it equals an independent copy or there is no other copy.
    Confirmed,
    /// Nothing, because too few copies answered.
    Unconfirmed,
    /// Copies differ and none has a majority, or the majority has rejected a committed entry.
    Disputed,
    /// It differs from the majority, or has failed its own checks while another copy passed.
    Outvoted,
}

/// A leader's message to a copy about a comparison.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VerifyStep {
    /// The mark will appear in the log. Gets at most one [`Ballot`] in response.
    Begin {
        /// How fast to read the copy.
        pace: Pace,
        /// How long the leader waits for the ballot, in milliseconds.
        timeout_ms: u32,
    },
    /// The comparison is over. The listed copies had the same content as the recipient.
    End(Verdict, EqualCopies),
}

/// The log record of an executed session request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExecutedRequest {
    /// The [key](quorate_sql::SessionId::key) of the session in which the request was sent.
    pub key: u64,
    /// The request's sequence number.
    pub sequence: u64,
    /// The client had acknowledged all responses up to this sequence number.
    pub acknowledged: u64,
    /// The encoded [`ExecutedRequest::outcome`]. Empty if a successful response was too large to
    /// cache.
    pub response: Bytes,
}

impl ExecutedRequest {
    /// The request's outcome, or `None` if it was not cached.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        decode(&self.response)
    }
}

/// The session updates in a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SessionRecords {
    /// The log time in milliseconds.
    pub time: u64,
    /// The user and the time to live, in milliseconds, of each session that the entry opens.
    pub opened: Vec<(UserId, u64)>,
    /// The session requests executed in the entry's batch.
    pub executed: Vec<ExecutedRequest>,
    /// The keys of the sessions that the entry removes to make room for those that it opens.
    pub evicted: Vec<u64>,
    /// Whether the batch has a successful [shared](quorate_sql::IsShared) commit.
    pub has_shared_commit: bool,
}

impl SessionRecords {
    /// The key of the metadata record that holds the index of the last entry with a shared commit,
    /// in big-endian order. A session's key starts with a nonzero log index.
    pub const SHARED_COMMIT_KEY: u64 = 1;

    pub(super) fn is_empty(&self) -> bool {
        self.opened.is_empty() && self.executed.is_empty() && !self.has_shared_commit
    }
}

/// Returns `None` if the response was not cached or has an unknown format.
pub(super) fn decode(response: &Bytes) -> Option<Outcome> {
    quorate_codec::decode(response).ok()
}
