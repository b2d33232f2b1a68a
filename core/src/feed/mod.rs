//! The change feed: a shard's committed changes, in order, for consumers that resume at any node.
//!
//! The feed is stored in the shard itself, in the table [`TABLE`]. The owner writes a transaction's
//! events there as part of that transaction, so they are replicated, backed up and verified like any
//! other rows, and nothing that is rolled back appears. Consumers read them with
//! [`Op::ReadFeed`](crate::sql::Op::ReadFeed), which is routed and authorized like any read.
//!
//! | Part | Runs in | Purpose |
//! |---|---|---|
//! | [`Recorder`] | The owner's engine | Encodes the events of the running transaction |
//! | [`FeedWriter`] | The owner's engine | Begins and ends the feed, appends to it and prunes it |
//! | [`read_page`] | Any copy's engine | Answers a [`FeedQuery`] |
//! | [`Cursor`] | The consumer | Chooses the reads, and verifies that they continue its position |
//!
//! The table alone decides whether changes are captured. The configuration only reaches it through
//! a [`FeedOrder`], so an owner whose configuration lags cannot leave a gap.

mod cursor;
mod event;
mod filter;
mod recorder;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::cursor::{Cursor, FeedError, Start};
pub use self::event::{
    Change, ColumnOrigin, Event, Field, Row, RowChange, RowImage, RowOp, SchemaChange, Table,
    TableColumn, decode_changes,
};
pub use self::filter::TableFilter;
pub use self::recorder::{Buffer, Recorder, RecorderMark};
pub use self::table::{
    Definition, FeedHead, FeedRows, FeedRowsMut, FeedWriter, StoredRow, read_page,
};
pub use crate::configuration::FeedSettings;
use crate::ids::ConfigVersion;
use crate::sql::ShardId;

/// The name of the table that stores a shard's feed. It exists only while the feed is on.
pub const TABLE: &str = "_quorate_changes";

/// Whether `names` is empty or has `table`. Like SQLite, this ignores the case of ASCII letters.
#[must_use]
pub fn is_selected(names: &[String], table: &str) -> bool {
    names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(table))
}

/// Tells the owner's engine what the configuration says about a shard's feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedOrder {
    /// The shard. A feed that was begun for another one, before an import or a recovery, ends.
    pub shard: ShardId,
    /// The configuration version that last changed the settings. An older order is ignored.
    pub version: ConfigVersion,
    /// `None` if the feed is off.
    pub settings: Option<FeedSettings>,
}

/// A point in a feed: just after one event, or at its beginning. It is valid at every node.
///
/// Its text form, from [`fmt::Display`] and [`FromStr`], is opaque to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedPosition {
    /// Changes whenever a new feed is created.
    feed: u32,
    sequence: u64,
    /// Covers the feed up to the end of the record with this sequence number.
    checksum: u64,
}

impl FeedPosition {
    /// Increases along one feed. It says nothing about positions of different feeds.
    #[must_use]
    pub fn sequence(self) -> u64 {
        self.sequence
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}-{:016x}", self.feed, self.sequence, self.checksum)
    }
}

/// A text is not a [`FeedPosition`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("malformed position: use one from the change feed exactly as it was received")]
pub struct MalformedPosition;

impl FromStr for FeedPosition {
    type Err = MalformedPosition;

    fn from_str(text: &str) -> Result<Self, MalformedPosition> {
        let parse = || {
            let (feed, rest) = text.split_once('-')?;
            let (sequence, checksum) = rest.split_once('-')?;
            let feed = u32::from_str_radix(feed, 16).ok()?;
            let sequence = u64::try_from(sequence.parse::<i64>().ok()?).ok()?;
            Some(Self { feed, sequence, checksum: u64::from_str_radix(checksum, 16).ok()? })
        };
        // A truncated position must not look like one of another history.
        parse().filter(|position| position.to_string() == text).ok_or(MalformedPosition)
    }
}

/// Stored or received bytes are not what a feed contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the change feed cannot be decoded; turn it off and on again to begin a new one")]
pub struct MalformedFeed;

impl From<postcard::Error> for MalformedFeed {
    fn from(_: postcard::Error) -> Self {
        Self
    }
}

/// What an [`Op::ReadFeed`](crate::sql::Op::ReadFeed) reads. Each row of the result is one BLOB.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FeedQuery {
    /// Returns one row for a [`Cursor`], with the records after this sequence number if any.
    Page(Option<u64>),
    /// Returns the content of these captured tables, or of all if there are none. The first row is
    /// the [`FeedHead`], and each further one is for [`decode_changes`].
    Snapshot(Arc<[String]>),
}

impl FeedQuery {
    /// Approximate size in bytes of the memory that it refers to.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Page(_) => 0,
            Self::Snapshot(tables) => tables.iter().map(|it| size_of_val(it) + it.len()).sum(),
        }
    }

    /// What a log line or a list of requests shows instead of SQL.
    #[must_use]
    pub fn summary(&self) -> &'static str {
        match self {
            Self::Page(_) => "(change feed page)",
            Self::Snapshot(_) => "(change feed snapshot)",
        }
    }
}

fn encode(value: &impl Serialize, out: Vec<u8>) -> Vec<u8> {
    let bytes = postcard::to_extend(value, out);
    bytes.unwrap_or_else(|error| unreachable!("the types of the feed always encode: {error}"))
}
