//! The records in which a feed is stored, as far as the answer to a
//! [`FeedQuery`](super::FeedQuery) contains them.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{FeedPosition, MalformedFeed};
use crate::{Rows, Value};

/// The small part of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Header {
    /// Changes whenever a new feed is created.
    pub feed: u32,
    /// The [`Event::lsn`](super::Event::lsn) of sequence number 0.
    pub origin: u64,
    /// The checksum of the preceding record.
    pub previous: u64,
    /// Covers the feed up to the end of this record.
    pub checksum: u64,
    /// The size of the feed since it began, up to the end of this record.
    pub total_bytes: u64,
    /// When the owner finished the transaction, in milliseconds since the Unix epoch. See
    /// [`Event::time_ms`](super::Event::time_ms).
    pub time_ms: u64,
    /// The first sequence number of the transaction.
    pub transaction: u64,
    /// The number of the transaction's events in earlier records.
    pub earlier_events: u64,
    /// The number of events that end in this record; 0 in a fragment or a [gap](Self::is_gap).
    pub events: u32,
    /// Whether the transaction ends with this record.
    pub is_last: bool,
    /// The sequence number of the latest [gap](Self::is_gap) up to this record, or 0.
    pub last_gap: u64,
}

impl Header {
    /// Whether the record stands for a transaction that was too large to be kept.
    #[must_use]
    pub fn is_gap(&self) -> bool {
        self.events == 0 && self.is_last
    }
}

/// A record without its body.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The sequence number of its last event, or its own in a fragment.
    pub sequence: u64,
    /// The header that is stored with the record.
    pub header: Header,
}

impl Entry {
    /// Decodes the row with this key. What follows the [`Header`] in `header` is for the engine.
    ///
    /// # Errors
    /// The row is not a record.
    pub fn decode(key: i64, header: &[u8]) -> Result<Self, MalformedFeed> {
        let sequence = u64::try_from(key).map_err(|_| MalformedFeed)?;
        Ok(Self { sequence, header: quorate_codec::take(header)?.0 })
    }

    /// The position at its end.
    #[must_use]
    pub fn position(&self) -> FeedPosition {
        let Header { feed, origin, checksum, .. } = self.header;
        FeedPosition { feed, origin, sequence: self.sequence, checksum }
    }

    /// How many of its events precede `position`. `None` if it does not continue that position.
    #[must_use]
    pub fn events_before(&self, position: FeedPosition) -> Option<usize> {
        let start = self.sequence.checked_sub(self.header.events.max(1).into())?;
        let count = usize::try_from(position.sequence.checked_sub(start)?).ok()?;
        let checksum = if count == 0 { self.header.previous } else { self.header.checksum };
        (FeedPosition { sequence: position.sequence, checksum, ..self.position() } == position)
            .then_some(count)
    }
}

/// Records after a position, and the extent of the feed in the copy that was read.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    /// The earliest position after which all events are kept. Some before it may be kept too.
    pub start: FeedPosition,
    /// The position after the latest event.
    pub end: FeedPosition,
    /// The key, header and body of each. They end before any [gap](Header::is_gap).
    pub records: Vec<(i64, Bytes, Bytes)>,
    /// The size of all stored records.
    pub feed_bytes: u64,
}

impl Page {
    /// Decodes the result of [`FeedQuery::Page`](super::FeedQuery::Page). `None` if the copy has no feed.
    ///
    /// # Errors
    /// `results` come from elsewhere.
    pub fn decode(results: &[Rows]) -> Result<Option<Self>, MalformedFeed> {
        decode_answer(results)
    }
}

/// Decodes the result of a query. `None` if the copy has no feed.
pub(super) fn decode_answer<T: DeserializeOwned>(
    results: &[Rows],
) -> Result<Option<T>, MalformedFeed> {
    match results.first().and_then(|it| it.rows.first()?.first()) {
        Some(Value::Blob(bytes)) => Ok(quorate_codec::decode(bytes)?),
        _ => Err(MalformedFeed),
    }
}

/// The end of the feed in one state of a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedHead {
    /// The position after the latest event.
    pub position: FeedPosition,
    /// The time of the last transaction before it, as in [`Event`](super::Event).
    pub time_ms: u64,
    /// The size of the stored records.
    pub feed_bytes: u64,
}
