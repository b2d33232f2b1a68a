//! A consumer's place in a feed.
//!
//! Any copy may serve a cursor, because it holds a prefix of the feed. But a copy that cannot
//! continue a position may merely lag, so only a linearizable read can declare a position gone.

use thiserror::Error;

use super::event::{Event, decode_changes};
use super::record::{Entry, Page};
use super::{FeedPosition, FeedQuery, MalformedFeed};
use crate::{Consistency, Op, Position, Reply, RequestError, SqlError, SqlErrorKind};

/// After this many reads without events the owner is asked, in case the copy is cut off from it.
const IDLE_READS_MAX: u8 = 5;
/// How often the owner may answer that a feed which is on has not begun.
const EARLY_READS_MAX: u8 = 5;

/// Where a consumer begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start<P = FeedPosition> {
    /// With the next change.
    Now,
    /// With the oldest change that is still kept, which may be in the middle of a large transaction.
    Earliest,
    /// With the change that follows this position.
    After(P),
}

/// Why a feed cannot be read.
#[derive(Clone, PartialEq, Debug, Error)]
pub enum FeedError {
    /// The feed is off.
    #[error(
        "the change feed of this database is off; an admin can turn it on with `quorate db config \
         NAME --change-feed on`"
    )]
    Off,
    /// The changes after the position are no longer kept.
    #[error("the changes after this position have been pruned; start again from a snapshot")]
    Pruned,
    /// The position is not one of this feed.
    #[error(
        "the position belongs to another history: the database was restored, recovered or \
         recreated, or its feed was turned off or given other tables; start again from a snapshot"
    )]
    OtherHistory,
    /// The read has failed. The position is still valid.
    #[error(transparent)]
    Request(RequestError),
}

impl FeedError {
    /// Whether the consumer has to discard what it knows and begin again.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Pruned | Self::OtherHistory)
    }

    /// Whether the same read may succeed later, or at another node.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        use RequestError as E;
        match self {
            Self::Request(E::Sql(error)) => error.kind == SqlErrorKind::Busy,
            Self::Request(error) => !matches!(
                error,
                E::UnknownDatabase { .. }
                    | E::UnknownShard { .. }
                    | E::Denied(_)
                    | E::Unauthenticated(_)
                    | E::Cancelled
            ),
            Self::Off | Self::Pruned | Self::OtherHistory => false,
        }
    }

    /// [`Self::Off`], as the owner reports it.
    #[must_use]
    pub fn off() -> RequestError {
        let (kind, message) = (SqlErrorKind::Unsupported, Self::Off.to_string());
        SqlError::new(kind, 0, message).into()
    }

    /// The error for a copy whose feed has yet to begin.
    #[must_use]
    pub fn not_begun() -> Self {
        Self::Request(RequestError::Unavailable("its change feed has not begun yet".to_owned()))
    }
}

impl From<RequestError> for FeedError {
    fn from(error: RequestError) -> Self {
        if error == Self::off() { Self::Off } else { Self::Request(error) }
    }
}

impl From<MalformedFeed> for SqlError {
    fn from(error: MalformedFeed) -> Self {
        Self::new(SqlErrorKind::Engine, 0, error.to_string())
    }
}

impl From<MalformedFeed> for FeedError {
    fn from(error: MalformedFeed) -> Self {
        Self::Request(RequestError::Sql(error.into()))
    }
}

/// Reads a feed in order. The caller sends each [`Cursor::read`] to any node, and passes the reply to
/// [`Cursor::on_reply`].
#[derive(Clone, Debug)]
pub struct Cursor {
    start: Start,
    /// The fragments of the next event so far, and the position after them.
    partial: Option<(Vec<u8>, FeedPosition)>,
    consistency: Consistency,
    /// The position of the copy that was read last, if it had nothing further.
    caught_up_at: Option<Position>,
    idle_reads: u8,
    early_reads: u8,
}

impl Cursor {
    /// A cursor whose first read reflects the acknowledged writes, like a default query.
    #[must_use]
    pub fn new(start: Start) -> Self {
        let consistency = Consistency::AsConfigured;
        Self {
            start,
            partial: None,
            consistency,
            caught_up_at: None,
            idle_reads: 0,
            early_reads: 0,
        }
    }

    /// A cursor that begins at the end of the feed as the owner has it.
    #[must_use]
    pub(super) fn at_owner() -> Self {
        Self { consistency: Consistency::Linearizable, ..Self::new(Start::Now) }
    }

    /// Whether the cursor comes from [`Self::new`] and has had no reply.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.consistency == Consistency::AsConfigured
    }

    /// The position after the events so far. Known once [`Self::on_reply`] has returned a list.
    #[must_use]
    pub fn position(&self) -> Option<FeedPosition> {
        if let Start::After(position) = self.start { Some(position) } else { None }
    }

    /// The position of the copy that was read last, unless that has further events. The next read
    /// then waits up to a second for some.
    #[must_use]
    pub fn caught_up_at(&self) -> Option<Position> {
        self.caught_up_at
    }

    /// The operation that reads the next page of the feed.
    #[must_use]
    pub fn read(&self) -> Op {
        let query = FeedQuery::Page(self.read_to().map(FeedPosition::sequence));
        Op::ReadFeed(self.consistency, query)
    }

    fn read_to(&self) -> Option<FeedPosition> {
        self.partial.as_ref().map(|(_, end)| *end).or(self.position())
    }

    /// Takes the reply to [`Self::read`]. Returns the next events, or `None` if that takes another
    /// read. The list is empty if the cursor has caught up, or has just found its first position.
    ///
    /// # Errors
    /// See [`FeedError`]. The cursor keeps its position.
    pub fn on_reply(&mut self, reply: Reply) -> Result<Option<Vec<Event>>, FeedError> {
        let at = reply.applied_at().unwrap_or_default();
        let (is_confirmed, is_new) = (self.consistency == Consistency::Linearizable, self.is_new());
        // After an error, so that a cut-off copy does not appear to have caught up.
        (self.consistency, self.caught_up_at) = (Consistency::Linearizable, None);
        let page = Page::decode(&reply.into_rows()?)?;
        let had_position = self.position().is_some();
        let advanced = match (&page, self.start) {
            (Some(page), _) => self.advance(page),
            (None, Start::Now | Start::Earliest) if is_confirmed => return self.await_feed(at),
            (None, _) => Err(FeedError::OtherHistory),
        };
        let events = match advanced {
            Err(error) if error.is_gone() && !is_confirmed => return Ok(None),
            other => other?,
        };
        if page.is_some_and(|page| Some(page.end) != self.position()) {
            self.consistency = Consistency::Local;
            return Ok(Some(events).filter(|events| !events.is_empty() || !had_position));
        }
        if is_new && had_position && events.is_empty() {
            // A client that polls with new cursors would never notice that the copy is cut off.
            return Ok(None);
        }
        self.idle_reads = if events.is_empty() && !is_confirmed { self.idle_reads + 1 } else { 0 };
        if self.idle_reads < IDLE_READS_MAX {
            self.consistency = Consistency::After(at.index);
        }
        self.caught_up_at = Some(at);
        Ok(Some(events))
    }

    /// Waits for the owner to begin a feed that has just been turned on, or was removed by a restore.
    fn await_feed(&mut self, at: Position) -> Result<Option<Vec<Event>>, FeedError> {
        self.early_reads = (self.early_reads + 1) % EARLY_READS_MAX;
        self.consistency = Consistency::After(at.index);
        if self.early_reads == 0 { Err(FeedError::not_begun()) } else { Ok(None) }
    }

    /// Moves past the records of `page`, and returns their events. Changes nothing if it fails.
    fn advance(&mut self, page: &Page) -> Result<Vec<Event>, FeedError> {
        let Some(mut position) = self.read_to() else {
            self.start = Start::After(if self.start == Start::Now { page.end } else { page.start });
            return Ok(Vec::new());
        };
        if page.records.is_empty() && position != page.end {
            let is_pruned = position.precedes(page.start);
            return Err(if is_pruned { FeedError::Pruned } else { FeedError::OtherHistory });
        }
        let mut entries = Vec::with_capacity(page.records.len());
        for (key, header, _) in &page.records {
            let entry = Entry::decode(*key, header)?;
            entries.push((entry, entry.events_before(position).ok_or(FeedError::OtherHistory)?));
            position = entry.position();
        }
        let mut events = Vec::new();
        for ((entry, skipped), (_, _, body)) in entries.into_iter().zip(&page.records) {
            let mut bytes = self.partial.take().map(|(bytes, _)| bytes).unwrap_or_default();
            bytes.extend_from_slice(body);
            if entry.header.events == 0 {
                self.partial = Some((bytes, entry.position()));
            } else {
                events.extend(events_of(&entry, &bytes)?.skip(skipped));
            }
        }
        self.start = events.last().map_or(self.start, |last| Start::After(last.position));
        Ok(events)
    }
}

fn events_of(
    entry: &Entry,
    body: &[u8],
) -> Result<impl Iterator<Item = Event> + use<>, MalformedFeed> {
    let (header, end, changes) = (entry.header, entry.position(), decode_changes(body)?);
    let count = u64::from(header.events);
    if changes.len() as u64 != count {
        return Err(MalformedFeed);
    }
    Ok(changes.into_iter().zip(1..).map(move |(change, number)| Event {
        position: FeedPosition { sequence: end.sequence - count + number, ..end },
        lsn: header.origin + end.sequence - count + number,
        time_ms: header.time_ms,
        transaction: header.transaction,
        order: header.earlier_events + number,
        is_last: header.is_last && number == count,
        change,
    }))
}
