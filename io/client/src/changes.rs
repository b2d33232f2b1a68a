//! Follows a change feed: [`ChangeStream`] for applications, and the [`Subscription`] beneath it,
//! which the server shares.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

pub use quorate_sql::feed::{
    Bookmark, Change, ColumnOrigin, ColumnType, Event, FeedError, FeedPosition, Row, RowChange,
    RowOp, SchemaChange, SnapshotItem, Start, Table, TableColumn,
};
use quorate_sql::feed::{
    Cursor, MalformedFeed, SkipQuery, SnapshotCursor, SnapshotPart, TableFilter,
};
use quorate_sql::{Consistency, Op, Reply, RequestError, Response, Statements};

use super::Client;
use super::spool::{RowAssembler, SpoolLease};

/// A larger chunk of a snapshot is spooled on the server that reads it.
const SNAPSHOT_INLINE_BYTES: u32 = 256 * 1024;
/// How long a [`ChangeStream`] waits after a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The options of a subscription to a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeOptions {
    /// Where in the feed to begin: now, at the earliest event, or after a bookmark.
    pub start: Start<Bookmark>,
    /// The tables to follow, or all if this is empty. One that the feed does not capture is an error.
    pub tables: Vec<String>,
    /// Whether to list all rows at [`Start::Now`], and whenever the position is gone. Otherwise
    /// that is an error.
    pub snapshot: bool,
}

impl Default for ChangeOptions {
    fn default() -> Self {
        Self { start: Start::Now, tables: Vec::new(), snapshot: false }
    }
}

/// An item of a [`ChangeStream`].
#[derive(Clone, PartialEq, Debug)]
pub enum Message {
    /// A committed change. Under a table filter, [`Event::is_last`] marks the last selected one.
    Event(Event),
    /// Discard everything received so far. A snapshot follows, up to [`Self::Ready`].
    Reset,
    /// A table or a row of the snapshot, or a later change to one.
    Snapshot(SnapshotItem),
    /// The following events are those after this position.
    Ready(FeedPosition),
    /// There are no further events for now. Sent about once a second while that is so.
    CaughtUp(FeedPosition),
    /// The cluster cannot serve the feed at the moment. The stream keeps trying.
    Waiting(FeedError),
}

/// The changes of one shard, each once and in order, whichever servers fail.
///
/// ```no_run
/// # use quorate_client::Client;
/// use quorate_client::changes::{ChangeOptions, FeedError, Message};
///
/// # async fn example(client: Client) -> Result<(), FeedError> {
/// let mut changes = client.changes(ChangeOptions::default());
/// loop {
///     if let Message::Event(event) = changes.next().await? {
///         println!("{:?}; resume after {}", event.change, event.position);
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct ChangeStream {
    subscription: Subscription<Client>,
    received: VecDeque<Message>,
    has_failed: bool,
}

impl Client {
    /// Follows the change feed of this client's shard. [`Start::Now`] is the time of the first
    /// [`ChangeStream::next`].
    #[must_use]
    pub fn changes(&self, options: ChangeOptions) -> ChangeStream {
        let subscription = Subscription::new(self.clone(), options);
        ChangeStream { subscription, received: VecDeque::new(), has_failed: false }
    }
}

impl ChangeStream {
    /// Waits for the next message. Safe to cancel.
    ///
    /// # Errors
    /// An error that is not [transient](FeedError::is_transient).
    pub async fn next(&mut self) -> Result<Message, FeedError> {
        loop {
            if let Some(message) = self.received.pop_front() {
                return Ok(message);
            }
            if std::mem::take(&mut self.has_failed) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            match self.subscription.next().await {
                Ok(Update::Ready(position)) => return Ok(Message::Ready(position)),
                Ok(Update::Snapshot(SnapshotPart { is_first, items, .. })) => {
                    self.received.extend(is_first.then_some(Message::Reset));
                    self.received.extend(items.into_iter().map(Message::Snapshot));
                }
                Ok(Update::Events { events, position, is_caught_up }) => {
                    let event = |(event, is_last)| Message::Event(Event { is_last, ..event });
                    self.received.extend(events.into_iter().map(event));
                    if is_caught_up {
                        self.received.extend(position.map(Message::CaughtUp));
                    }
                }
                Err(error) if error.is_transient() => {
                    self.has_failed = true;
                    return Ok(Message::Waiting(error));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether [`Self::next`] would return without waiting.
    #[must_use]
    pub fn has_buffered(&self) -> bool {
        !self.received.is_empty()
    }
}

/// The way to one shard, and the form in which its events are delivered.
pub trait FeedSource: Clone + Send + Sync + 'static {
    /// The form in which the subscriber receives one event.
    type Event: Send;

    /// The [table](Change::table) of an event, and whether it ends its transaction.
    fn describe(event: &Self::Event) -> (Option<&str>, bool);

    /// Sends a request to the shard.
    fn send(&self, op: Op, transaction: Statements) -> impl Future<Output = Response> + Send;

    /// Advances `cursor` and returns the events that it has passed, like [`read_events`].
    fn read(
        &self,
        cursor: &mut Cursor,
    ) -> impl Future<Output = Result<Vec<Self::Event>, FeedError>> + Send;
}

impl FeedSource for Client {
    type Event = Event;

    fn describe(event: &Event) -> (Option<&str>, bool) {
        (event.change.table(), event.is_last)
    }

    async fn send(&self, op: Op, transaction: Statements) -> Response {
        Self::send(self, op, transaction).await
    }

    async fn read(&self, cursor: &mut Cursor) -> Result<Vec<Event>, FeedError> {
        read_events(cursor, |op, transaction| Self::send(self, op, transaction)).await
    }
}

/// Advances `cursor` with reads through `send`, and returns what [`Cursor::on_reply`] finds.
///
/// # Errors
/// See [`FeedError`].
pub async fn read_events<F: Future<Output = Response>>(
    cursor: &mut Cursor,
    send: impl Fn(Op, Statements) -> F,
) -> Result<Vec<Event>, FeedError> {
    loop {
        let response = send(cursor.read(), Statements::default()).await;
        if let Some(events) = cursor.on_reply(response.reply)? {
            return Ok(events);
        }
    }
}

/// A step of a [`Subscription`]. See [`Message`].
#[derive(Debug)]
pub enum Update<E> {
    /// A part of a snapshot.
    Snapshot(SnapshotPart),
    /// Events follow from this position.
    Ready(FeedPosition),
    /// The feed has been read further.
    Events {
        /// The selected events, possibly none, each with whether it is the last of its transaction.
        events: Vec<(E, bool)>,
        /// The position after them, unless a further one is being held back.
        position: Option<FeedPosition>,
        /// Whether the copy had no more.
        is_caught_up: bool,
    },
}

#[derive(Debug)]
enum State<E> {
    Starting,
    /// The events that were read at the start, to be delivered after [`Update::Ready`].
    Started(Vec<E>),
    Following,
    /// A snapshot begins, or continues after this position.
    NeedsSnapshot(Option<Bookmark>),
    Listing(Box<SnapshotCursor>),
    /// A snapshot has ended at this position.
    Listed(FeedPosition),
}

/// One consumer's progress through a feed.
#[derive(Debug)]
pub struct Subscription<S: FeedSource> {
    source: S,
    cursor: Cursor,
    filter: TableFilter<S::Event>,
    wants_snapshot: bool,
    items_max: NonZeroU32,
    state: State<S::Event>,
}

impl<S: FeedSource> Subscription<S> {
    /// Creates a subscription to `source`, without sending a request yet.
    pub fn new(source: S, ChangeOptions { start, tables, snapshot }: ChangeOptions) -> Self {
        let (start, state) = match start {
            Start::Now if snapshot => (Start::Now, State::NeedsSnapshot(None)),
            Start::Now => (Start::Now, State::Starting),
            Start::Earliest => (Start::Earliest, State::Starting),
            Start::After(it) if it.is_in_snapshot() => (Start::Now, State::NeedsSnapshot(Some(it))),
            Start::After(it) => (Start::After(it.at()), State::Starting),
        };
        let (cursor, filter) = (Cursor::new(start), TableFilter::new(tables));
        Self { source, cursor, filter, wants_snapshot: snapshot, items_max: NonZeroU32::MAX, state }
    }

    /// Reads at most this many tables and rows of a snapshot at a time.
    #[must_use]
    pub fn listing_at_most(self, items_max: NonZeroU32) -> Self {
        Self { items_max, ..self }
    }

    /// Whether a snapshot is being listed and has rows in memory that wait for earlier events. See
    /// [`SnapshotCursor::holds_rows`].
    pub fn holds_rows(&self) -> bool {
        matches!(&self.state, State::Listing(snapshot) if snapshot.holds_rows())
    }

    /// Waits for the next update, for about a second if nothing changes. Safe to cancel.
    ///
    /// # Errors
    /// See [`FeedError`]. After a transient one, the subscription continues where it was.
    pub async fn next(&mut self) -> Result<Update<S::Event>, FeedError> {
        match self.step().await {
            Err(error) if error.is_gone() && self.wants_snapshot => {
                self.state = State::NeedsSnapshot(None);
                self.step().await
            }
            result => result,
        }
    }

    async fn step(&mut self) -> Result<Update<S::Event>, FeedError> {
        let events = match &mut self.state {
            State::Starting => {
                let before = self.cursor.position();
                // This fails for a table that is not captured, for which reading would only find nothing.
                skip(&self.source, self.filter.tables(), before, Consistency::AsConfigured).await?;
                self.state = State::Started(self.read().await?);
                return Ok(Update::Ready(before.or(self.cursor.position()).ok_or(MalformedFeed)?));
            }
            State::Started(events) => std::mem::take(events),
            State::Following => self.read().await?,
            State::NeedsSnapshot(after) => {
                let mut snapshot = SnapshotCursor::new(self.filter.tables(), self.items_max);
                if let Some(position) = after {
                    snapshot = snapshot.resume(position)?;
                }
                let part = read_part(&self.source, self.filter.tables(), &mut snapshot).await?;
                self.filter.reset();
                self.state = State::Listing(Box::new(snapshot));
                return Ok(self.on_part(part));
            }
            State::Listing(snapshot) => {
                let part = read_part(&self.source, self.filter.tables(), snapshot).await?;
                return Ok(self.on_part(part));
            }
            &mut State::Listed(end) => {
                (self.cursor, self.state) = (Cursor::new(Start::After(end)), State::Following);
                return Ok(Update::Ready(end));
            }
        };
        self.state = State::Following;
        let mut selected = Vec::with_capacity(events.len());
        for event in events {
            let (table, is_last) = S::describe(&event);
            let is_selected = self.filter.selects(table);
            selected.extend(self.filter.push(is_selected.then_some(event), is_last));
        }
        let position = if self.filter.is_holding() { None } else { self.cursor.position() };
        let is_caught_up = self.cursor.caught_up_at().is_some();
        Ok(Update::Events { events: selected, position, is_caught_up })
    }

    /// Reads the next events, after any missing ones of other tables than the subscriber's.
    async fn read(&mut self) -> Result<Vec<S::Event>, FeedError> {
        loop {
            match self.source.read(&mut self.cursor).await {
                Err(FeedError::Pruned) => {}
                result => return result,
            }
            let (tables, after) = (self.filter.tables(), self.cursor.position());
            let end = skip(&self.source, tables, after, Consistency::Linearizable).await?;
            self.cursor = Cursor::new(Start::After(end.ok_or(FeedError::Pruned)?));
        }
    }

    fn on_part(&mut self, part: SnapshotPart) -> Update<S::Event> {
        if !part.position.is_in_snapshot() {
            self.state = State::Listed(part.position.at());
        }
        Update::Snapshot(part)
    }
}

/// Sends a [`SkipQuery`], unless the subscriber follows all tables and so can skip nothing.
async fn skip(
    source: &impl FeedSource,
    tables: &[String],
    after: Option<FeedPosition>,
    consistency: Consistency,
) -> Result<Option<FeedPosition>, FeedError> {
    if tables.is_empty() {
        return Ok(None);
    }
    let op = SkipQuery { tables: tables.into(), after }.read(consistency);
    SkipQuery::on_reply(source.send(op, Statements::default()).await.reply)
}

async fn read_part(
    source: &impl FeedSource,
    tables: &[String],
    snapshot: &mut SnapshotCursor,
) -> Result<SnapshotPart, FeedError> {
    loop {
        let mut transaction = Statements::default();
        transaction.inline_bytes = Some(SNAPSHOT_INLINE_BYTES);
        let mut reply = source.send(snapshot.read(), transaction).await.reply;
        if let Reply::Done { rows, .. } = &mut reply
            && let Some(result) = rows.first_mut()
            && let Some(handle) = result.spooled.take()
        {
            let source = Arc::new(source.clone());
            let lease = SpoolLease::new(handle.id, move |op| {
                let source = Arc::clone(&source);
                async move { source.send(op, Statements::default()).await }
            });
            let row = RowAssembler::new(&lease, *handle).next().await;
            result.rows.extend(row.map_err(|error| RequestError::Unavailable(error.to_string()))?);
        }
        match snapshot.on_reply(reply) {
            Ok(Some(part)) => return Ok(part),
            Ok(None) => {}
            Err(FeedError::Pruned) => {
                let end = skip(source, tables, snapshot.position(), Consistency::Linearizable);
                snapshot.skip_to(end.await?.ok_or(FeedError::Pruned)?);
            }
            Err(error) => return Err(error),
        }
    }
}
