//! Identifiers and records that the other files of `shard` share. Imports none of them.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::configuration::ShardRef;
use crate::engine::{ContentHash, Outcome, Position};
use crate::ids::{ClusterId, DatabaseId, Index, LogId, NodeId, Term};

/// Names a shard in all clusters and for all time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShardId {
    /// The cluster: log numbers are each cluster's own.
    pub cluster: ClusterId,
    /// Its database: another one of the same name has another id.
    pub database: DatabaseId,
    /// Its log, which no other shard of the cluster ever has.
    pub log: LogId,
}

impl ShardId {
    /// That of a shard of a configuration.
    #[must_use]
    pub fn of(shard: ShardRef<'_>) -> Self {
        Self { cluster: shard.document.cluster, database: shard.database.id, log: shard.shard.log }
    }
}

/// Names an interactive transaction in all clusters and for all time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TransactionId {
    /// Where it was begun. Terms and numbers begin anew with each log, and a database may be made anew
    /// under the name of one that was dropped.
    pub shard: ShardId,
    /// The term of the owner that began it.
    pub term: Term,
    /// Its number, which that owner has not used in that term.
    pub number: u64,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.number)
    }
}

/// Names a staged file: the term of the leader that has it staged, and a number that it has not used
/// in that term.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct StageId {
    /// The leader's term.
    pub term: Term,
    /// Its number.
    pub number: u64,
}

impl fmt::Display for StageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term.0, self.number)
    }
}

/// A file that was handed to a node, to be the content of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Upload {
    /// Which node has it.
    pub node: NodeId,
    /// How that node calls it; never used twice.
    pub number: u64,
}

/// Names a mark: the term of the leader that put it, and a number that it has not used in that term.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Mark {
    /// The leader's term.
    pub term: Term,
    /// Its number.
    pub number: u64,
}

/// Why there is no hash of a copy.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum NoHash {
    /// Its server is not in reach.
    #[error("not in reach")]
    OutOfReach,
    /// It did not come to the mark in time, or took too long to read itself.
    #[error("no answer in time")]
    TooLate,
    /// The server holds no such copy, or is asked to compare too much at once.
    #[error("it cannot be asked now")]
    NotNow,
    /// The copy cannot be read.
    #[error("{0}")]
    Failed(String),
}

/// What a copy is at a mark.
pub type Hashed = Result<ContentHash, NoHash>;

/// Bytes of the kept answers of one session, by default: DESIGN §7.
pub(super) const SESSION_BYTES_MAX: usize = 64 * 1024;

/// Names a session of a shard's log; never used twice in one log of one cluster.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct SessionId {
    /// The entry that opened it.
    pub at: Position,
    /// Which of those that this entry opened.
    pub number: u8,
}

impl SessionId {
    /// Under which key a copy notes it.
    #[must_use]
    pub fn key(self) -> u64 {
        key(self.at.index, self.number)
    }
}

/// Under which key a session is noted. Indexes stay far below the bits that go.
pub(super) fn key(index: Index, number: u8) -> u64 {
    index.0 << 8 | u64::from(number)
}

/// Makes sure that a request is done once, however often it is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Once {
    /// The cluster that the session was opened in: in another one a log and an entry of it may bear the
    /// same numbers.
    pub cluster: ClusterId,
    /// The log that has the session.
    pub log: LogId,
    /// Which session.
    pub session: SessionId,
    /// Names the request in it; never used for another one. Above `acknowledged`.
    pub sequence: u64,
    /// All requests up to this sequence have been answered, and are not asked for again.
    pub acknowledged: u64,
}

/// What is to be done about a request that comes twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Delivery {
    /// Nothing: when its outcome is not known, whoever asked has to look.
    #[default]
    Plain,
    /// It opens a session, and runs nothing.
    Opens,
    /// It is done once.
    Once(Once),
    /// It begins an interactive transaction, and runs nothing.
    Begins,
    /// It commits an interactive transaction, and runs nothing; once, if in a session.
    Finishes(TransactionId, Option<Once>),
}

impl Delivery {
    /// What makes sure that it is done once.
    pub(super) fn once(&self) -> Option<&Once> {
        match self {
            Self::Once(once) | Self::Finishes(_, Some(once)) => Some(once),
            Self::Plain | Self::Opens | Self::Begins | Self::Finishes(_, None) => None,
        }
    }
}

/// A request of a session that has run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ran {
    /// In which session: [`SessionId::key`].
    pub key: u64,
    /// Which request.
    pub sequence: u64,
    /// All requests of the session up to this sequence had been answered.
    pub acknowledged: u64,
    /// [`Ran::outcome`], encoded; empty if there was no room for it.
    pub answer: Bytes,
}

impl Ran {
    /// What it was answered; `None` if that is not kept.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome> {
        decode(&self.answer)
    }
}

/// What an entry says of sessions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Records {
    /// The log's time, in milliseconds.
    pub time: u64,
    /// How long each session that it opens lives without being used, in milliseconds.
    pub opened: Vec<u64>,
    /// What has run with it.
    pub ran: Vec<Ran>,
}

impl Records {
    #[cfg(test)]
    pub(super) fn opening(time: u64, times_to_live: &[u64]) -> Self {
        Self { time, opened: times_to_live.to_vec(), ran: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.opened.is_empty() && self.ran.is_empty()
    }
}

/// `None`: there was no room for it, or a later version wrote it.
pub(super) fn decode(answer: &Bytes) -> Option<Outcome> {
    postcard::from_bytes(answer).ok()
}
