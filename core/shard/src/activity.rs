//! The statements and transactions that a node is running, as an operator sees them.
//!
//! Each is reported by the node that executes it, which need not be the node of its client.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_raft::ids::LogId;
use quorate_sql::{Op, Statements};

/// Identifies an [`Activity`] on its node, until that node restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ActivityId {
    /// A request that is not part of an open transaction, by number.
    Request(u64),
    /// An interactive transaction, by its shard and its number there.
    Transaction(LogId, u64),
}

impl fmt::Display for ActivityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(number) => number.fmt(f),
            Self::Transaction(log, number) => write!(f, "{}.{number}", log.0),
        }
    }
}

/// The state of an [`Activity`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ActivityState {
    /// SQLite is executing it.
    Running,
    /// The transaction waits for its client's next statement.
    Idle,
    /// It waits for the write lock, or for the rows of another concurrent transaction.
    Blocked,
    /// It waits for an owner, a quorum or a reader, or for the copy to catch up.
    Waiting,
    /// Its changes are being replicated. It can no longer be cancelled.
    Committing,
    /// It has failed or been cancelled, but SQLite is still executing it.
    Stopping,
}

impl fmt::Display for ActivityState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::Idle => "idle",
            Self::Blocked => "blocked",
            Self::Waiting => "waiting",
            Self::Committing => "committing",
            Self::Stopping => "stopping",
        })
    }
}

/// A running request or an open transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Activity {
    /// The id with which it can be cancelled.
    pub id: ActivityId,
    /// The log of the shard that the work runs on.
    pub log: LogId,
    /// The name of its caller; `None` for a node's admin token.
    pub user: Option<String>,
    /// The address of its client, or of the proxy in between.
    pub client: Option<IpAddr>,
    /// The time since it arrived at this node or began.
    pub age: Duration,
    /// The current state of the request or transaction.
    pub state: ActivityState,
    /// Whether it holds the shard's write lock, alone or with the rest of its batch.
    pub holds_lock: bool,
    /// The start of its current statements, at most [`Activity::SQL_BYTES_MAX`] bytes. For an idle
    /// transaction, the last that it sent.
    pub sql: String,
}

impl Activity {
    /// The most that one node reports. It keeps the lock holders, and then the oldest.
    pub const COUNT_MAX: usize = 4096;
    /// The longest SQL text that is reported.
    pub const SQL_BYTES_MAX: usize = 500;
}

/// Replaces `text` with the start of a request's SQL, reusing its memory.
pub(crate) fn summarize(text: &mut String, op: &Op, transaction: &Statements) {
    text.clear();
    match op {
        Op::Begin(..) | Op::Resume(_) => text.push_str("BEGIN"),
        Op::Commit(..) => text.push_str("COMMIT"),
        Op::ReadFeed(_, query) => return text.push_str(query.summary()),
        _ => {}
    }
    for statement in transaction.statements() {
        let separator = if text.is_empty() { "" } else { "; " };
        let Some(room) = Activity::SQL_BYTES_MAX.checked_sub(text.len() + separator.len()) else {
            break;
        };
        text.extend([separator, &statement.sql[..statement.sql.floor_char_boundary(room)]]);
    }
}

/// The start of a request's SQL.
pub fn summary(op: &Op, transaction: &Statements) -> String {
    let mut text = String::new();
    summarize(&mut text, op, transaction);
    text
}
