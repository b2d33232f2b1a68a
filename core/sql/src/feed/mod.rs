//! The consumer's side of the change feed: a shard's committed changes, in order.
//!
//! A [`Cursor`] chooses the reads, which any node can serve, and verifies that their results
//! continue its position. The engine's side, which stores the feed, is in `quorate_core::feed`.

mod cursor;
mod event;
mod filter;
pub mod record;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::cursor::{Cursor, FeedError, Start};
pub use self::event::{
    Change, ColumnOrigin, Event, Field, Item, Row, RowChange, RowImage, RowOp, SchemaChange, Table,
    TableColumn, decode_changes,
};
pub use self::filter::TableFilter;
pub use self::record::{FeedHead, Page};

/// Whether `names` is empty or has `table`. Like SQLite, this ignores the case of ASCII letters.
#[must_use]
pub fn is_selected(names: &[String], table: &str) -> bool {
    names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(table))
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

/// The query of an [`Op::ReadFeed`](crate::Op::ReadFeed). Each row of the result is one BLOB.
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

    /// The text that a log line or a list of requests shows instead of SQL.
    #[must_use]
    pub fn summary(&self) -> &'static str {
        match self {
            Self::Page(_) => "(change feed page)",
            Self::Snapshot(_) => "(change feed snapshot)",
        }
    }
}
