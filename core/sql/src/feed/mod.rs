//! The consumer's side of the change feed: a shard's committed changes, in order.
//!
//! A [`Cursor`] chooses the reads, which any node can serve, and verifies that their results
//! continue its position. The engine's side, which stores the feed, is in `quorate_engine::feed`.

mod boundary;
mod cursor;
mod event;
mod filter;
mod position;
pub mod record;
mod snapshot;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::boundary::{Boundary, Collation, KeyTerm, KeyValue, Listed};
pub use self::cursor::{Cursor, FeedError, Start};
pub use self::event::{
    Change, ColumnOrigin, ColumnType, Event, Field, Item, Row, RowChange, RowImage, RowOp,
    SchemaChange, Table, TableColumn, decode_changes,
};
pub use self::filter::{SkipQuery, TableFilter};
pub use self::position::{Bookmark, FeedPosition, MalformedPosition};
pub use self::record::{FeedHead, Page};
pub use self::snapshot::{Chunk, ChunkQuery, SnapshotCursor, SnapshotItem, SnapshotPart};

/// Whether `names` is empty or has `table`. Like SQLite, this ignores the case of ASCII letters.
#[must_use]
pub fn is_selected(names: &[String], table: &str) -> bool {
    names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(table))
}

/// Stored or received bytes are not what a feed contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the change feed cannot be decoded; turn it off and on again to begin a new one")]
pub struct MalformedFeed;

impl From<quorate_codec::Error> for MalformedFeed {
    fn from(_: quorate_codec::Error) -> Self {
        Self
    }
}

/// The query of an [`Op::ReadFeed`](crate::Op::ReadFeed). The result is one BLOB.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FeedQuery {
    /// Returns a [`Page`], with the records after this sequence number if any.
    Page(Option<u64>),
    /// Reads the next part of a snapshot, and returns it as a [`Chunk`].
    Snapshot(ChunkQuery),
    /// Returns the [`FeedPosition`] after missing events that a consumer does not need.
    Skip(Box<SkipQuery>),
}

impl FeedQuery {
    /// Approximate size in bytes of the memory that it refers to.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let (tables, boundary) = match self {
            Self::Page(_) => return 0,
            Self::Snapshot(ChunkQuery { tables, after, .. }) => (tables, after.as_deref()),
            Self::Skip(query) => (&query.tables, None),
        };
        let names = tables.iter().map(|it| size_of_val(it) + it.len());
        names.chain(boundary.map(Boundary::bytes)).sum()
    }

    /// The text that a log line or a list of requests shows instead of SQL.
    #[must_use]
    pub fn summary(&self) -> &'static str {
        match self {
            Self::Page(_) | Self::Skip(_) => "(change feed page)",
            Self::Snapshot(_) => "(change feed snapshot)",
        }
    }
}
