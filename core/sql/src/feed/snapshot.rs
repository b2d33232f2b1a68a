//! A snapshot that is read in chunks, from any copies and with any pauses.
//!
//! The invariant is that the consumer has exactly the rows up to a [`Boundary`], as they are at a
//! position of the feed. A chunk has the next rows as they are at the end of the feed. So the events
//! up to there come first, without those beyond the boundary, and the chunk then moves the boundary.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::boundary::{Boundary, KeyTerm, Listed};
use super::position::{Bookmark, Progress};
use super::record::decode_answer;
use super::{
    Change, Cursor, Event, FeedError, FeedHead, FeedPosition, FeedQuery, MalformedFeed, Start,
    decode_changes, is_selected,
};
use crate::{Consistency, Op, Reply};

/// Asks for a [`Chunk`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkQuery {
    /// The tables to list, or all captured ones if there are none.
    pub tables: Arc<[String]>,
    /// Where the chunk begins, unless it is the first.
    pub after: Option<Arc<Boundary>>,
    /// The most tables and rows. The engine also limits their size.
    pub items_max: NonZeroU32,
}

/// The next tables and rows in one state of a copy. If the boundary does not [fit](Listed::fits) its
/// table in that state, the chunk is empty without being the last.
#[derive(Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The end of the feed in that state.
    pub head: FeedHead,
    /// The order of each table, which is empty if it has a rowid, and its encoded items.
    pub tables: Vec<(Vec<KeyTerm>, Bytes)>,
    /// Whether the snapshot ends with this chunk.
    pub is_last: bool,
}

/// A table or a row of a snapshot, or a later change to one.
#[derive(Clone, PartialEq, Debug)]
pub struct SnapshotItem {
    /// The position just after this item.
    pub position: Bookmark,
    /// The [time](Event::time_ms) of the last transaction that it reflects.
    pub time_ms: u64,
    /// False for a later change.
    pub is_listed: bool,
    /// What the consumer applies.
    pub change: Change,
}

/// The result of one step through a snapshot.
#[derive(Debug)]
pub struct SnapshotPart {
    /// Whether the snapshot begins here, so that the consumer must first discard its rows.
    pub is_first: bool,
    /// The items that this step has produced, which may be none.
    pub items: Vec<SnapshotItem>,
    /// The position after them. Unless that is [in the snapshot](Bookmark::is_in_snapshot), a
    /// [`Cursor`] continues from it.
    pub position: Bookmark,
}

#[derive(Debug)]
enum NextRead {
    Chunk(Consistency),
    /// With the chunk that waits for them, if any.
    Events(Option<Chunk>),
}

/// Reads a snapshot. It is driven like a [`Cursor`].
#[derive(Debug)]
pub struct SnapshotCursor {
    query: ChunkQuery,
    /// A hash of the selected tables, unless all are.
    selection: Option<u32>,
    cursor: Cursor,
    next: NextRead,
}

impl SnapshotCursor {
    /// Begins a snapshot. See [`ChunkQuery`] for the parameters.
    #[must_use]
    pub fn new(tables: &[String], items_max: NonZeroU32) -> Self {
        let query = ChunkQuery { tables: tables.into(), after: None, items_max };
        let names =
            std::collections::BTreeSet::from_iter(tables.iter().map(|it| it.to_ascii_lowercase()));
        let hash = blake3::hash(&quorate_codec::encode(&names));
        let selection =
            (!names.is_empty()).then(|| u32::from_le_bytes(hash.as_bytes().as_chunks().0[0]));
        // A copy that lags could still have a feed that has just been found gone.
        Self { query, selection, cursor: Cursor::at_owner(), next: NextRead::Events(None) }
    }

    /// Continues after `position` instead.
    ///
    /// # Errors
    /// The position does not say how far a snapshot of the same tables has come.
    pub fn resume(self, position: &Bookmark) -> Result<Self, FeedError> {
        let boundary = match &position.progress {
            Progress::UpTo(boundary, selection) if *selection == self.selection => boundary,
            _ => return Err(FeedError::OtherHistory),
        };
        Ok(Self {
            query: ChunkQuery { after: Some(Arc::clone(boundary)), ..self.query },
            selection: self.selection,
            cursor: Cursor::new(Start::After(position.at)),
            next: NextRead::Chunk(Consistency::AsConfigured),
        })
    }

    /// Whether it has rows in memory that wait for earlier events.
    #[must_use]
    pub fn holds_rows(&self) -> bool {
        matches!(self.next, NextRead::Events(Some(_)))
    }

    /// The position in the feed at which the listed rows are current, if there are any yet.
    #[must_use]
    pub fn position(&self) -> Option<FeedPosition> {
        self.cursor.position()
    }

    /// Moves on to the result of a [`SkipQuery`](super::SkipQuery) for [`Self::position`].
    pub fn skip_to(&mut self, position: FeedPosition) {
        self.cursor = Cursor::new(Start::After(position));
        self.next = NextRead::Chunk(Consistency::Linearizable);
    }

    /// The operation that performs the next read of the snapshot.
    #[must_use]
    pub fn read(&self) -> Op {
        match self.next {
            NextRead::Chunk(level) => Op::ReadFeed(level, FeedQuery::Snapshot(self.query.clone())),
            NextRead::Events(_) => self.cursor.read(),
        }
    }

    /// Takes the reply to [`Self::read`]. Returns `None` if the next part takes another read.
    ///
    /// # Errors
    /// See [`FeedError`]. After a transient one, the cursor continues where it was.
    pub fn on_reply(&mut self, reply: Reply) -> Result<Option<SnapshotPart>, FeedError> {
        let next_chunk =
            NextRead::Chunk(Consistency::AtLeast(reply.applied_at().unwrap_or_default()));
        let (is_first, mut items) = (self.query.after.is_none(), Vec::new());
        let (mut waiting, events) = if let NextRead::Events(waiting) = &mut self.next {
            let Some(events) = self.cursor.on_reply(reply)? else { return Ok(None) };
            (waiting.take(), events)
        } else {
            // If there is no chunk, the cursor finds out why.
            self.next = NextRead::Events(None);
            if is_first {
                self.cursor = Cursor::at_owner();
            }
            let Some(chunk) = decode_answer::<Chunk>(&reply.into_rows()?)? else { return Ok(None) };
            if is_first {
                self.cursor = Cursor::new(Start::After(chunk.head.position));
            }
            if self.cursor.position() != Some(chunk.head.position) {
                self.next = NextRead::Events(Some(chunk));
                return Ok(None);
            }
            if let Some(position) = self.list(&chunk, &mut items)? {
                return Ok(Some(SnapshotPart { is_first, items, position }));
            }
            (None, Vec::new())
        };
        for event in events {
            let at = event.position;
            items.extend(self.follow(event, &mut waiting));
            if let Some(chunk) = waiting.take_if(|chunk| chunk.head.position == at)
                && let Some(position) = self.list(&chunk, &mut items)?
            {
                return Ok(Some(SnapshotPart { is_first, items, position }));
            }
        }
        let at = self.cursor.position().ok_or(MalformedFeed)?;
        // The chunk may be from a copy that lags, or from another history.
        waiting.take_if(|chunk| {
            chunk.head.position.sequence <= at.sequence || self.cursor.caught_up_at().is_some()
        });
        self.next = if waiting.is_some() { NextRead::Events(waiting) } else { next_chunk };
        Ok(self.bookmark(at).map(|position| SnapshotPart { is_first, items, position }))
    }

    fn bookmark(&self, at: FeedPosition) -> Option<Bookmark> {
        Some(Bookmark { at, progress: Progress::UpTo(self.query.after.clone()?, self.selection) })
    }

    /// Passes on an event if it changes what has been listed.
    fn follow(&mut self, event: Event, waiting: &mut Option<Chunk>) -> Option<SnapshotItem> {
        let Event { position, time_ms, change, .. } = event;
        let (boundary, table) = (self.query.after.as_mut()?, change.table()?);
        if !is_selected(&self.query.tables, table) || !boundary.covers(&change) {
            return None;
        }
        if table == boundary.table && matches!(&change, Change::Schema(schema) if schema.reload) {
            // The table may have another key now, but the feed itself has all of its rows.
            Arc::make_mut(boundary).rows = Listed::All;
            *waiting = None;
        }
        Some(SnapshotItem { position: self.bookmark(position)?, time_ms, is_listed: false, change })
    }

    /// Adds the items of a chunk whose head has been reached. If that completes the snapshot,
    /// returns its end.
    fn list(
        &mut self,
        chunk: &Chunk,
        items: &mut Vec<SnapshotItem>,
    ) -> Result<Option<Bookmark>, FeedError> {
        if chunk.tables.is_empty() && !chunk.is_last {
            return Err(FeedError::OtherHistory);
        }
        let FeedHead { position: at, time_ms, .. } = chunk.head;
        for (order, bytes) in &chunk.tables {
            for change in decode_changes(bytes)? {
                self.query.after = Boundary::after(&change, order).map(Arc::new);
                let position = self.bookmark(at).ok_or(MalformedFeed)?;
                items.push(SnapshotItem { position, time_ms, is_listed: true, change });
            }
        }
        Ok(chunk.is_last.then(|| at.into()))
    }
}
