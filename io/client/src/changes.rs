//! Follows a change feed: [`ChangeStream`] for applications, and the [`Subscription`] beneath it,
//! which the server shares.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

pub use quorate_sql::feed::{
    Change, ColumnOrigin, Event, FeedError, FeedHead, FeedPosition, Row, RowChange, RowOp,
    SchemaChange, Start, Table, TableColumn,
};
use quorate_sql::feed::{Cursor, FeedQuery, MalformedFeed, TableFilter, decode_changes};
use quorate_sql::{Consistency, Op, RequestError, Response, Statements, Value};

use super::Client;
use super::spool::{RowAssembler, SpoolLease};

/// A larger snapshot is spooled on the server that reads it.
const SNAPSHOT_INLINE_BYTES: u32 = 256 * 1024;
/// How long a [`ChangeStream`] waits after a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The options of a subscription to a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeOptions {
    /// Where to begin.
    pub start: Start,
    /// The tables to follow, or all if this is empty.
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
    /// Discard everything received so far. A snapshot of this state follows, up to [`Self::Ready`].
    Reset(FeedHead),
    /// A table or a row of the snapshot.
    Snapshot(Change),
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
                Ok(Update::Reset(head)) => return Ok(Message::Reset(head)),
                Ok(Update::Ready(position)) => return Ok(Message::Ready(position)),
                Ok(Update::Snapshot(_, changes)) => {
                    self.received.extend(changes.into_iter().map(Message::Snapshot));
                }
                Ok(Update::Events { events, position, is_caught_up }) => {
                    let event = |(event, is_last)| Message::Event(Event { is_last, ..event });
                    self.received.extend(events.into_iter().map(event));
                    self.received.extend(position.filter(|_| is_caught_up).map(Message::CaughtUp));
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
    /// An event.
    type Event: Send;

    /// The [table](Change::table) of an event, and whether it ends its transaction.
    fn describe(event: &Self::Event) -> (Option<&str>, bool);

    /// Sends a request to the shard.
    fn send(&self, op: Op, transaction: Statements) -> impl Future<Output = Response> + Send;

    /// Like [`read_events`].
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
    /// A snapshot begins.
    Reset(FeedHead),
    /// A part of that snapshot.
    Snapshot(FeedHead, Vec<Change>),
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
    NeedsSnapshot,
    Listing(FeedHead, SnapshotValues),
}

/// One consumer's progress through a feed.
#[derive(Debug)]
pub struct Subscription<S: FeedSource> {
    source: S,
    cursor: Cursor,
    filter: TableFilter<S::Event>,
    wants_snapshot: bool,
    state: State<S::Event>,
}

impl<S: FeedSource> Subscription<S> {
    /// Reads nothing yet.
    pub fn new(source: S, ChangeOptions { start, tables, snapshot }: ChangeOptions) -> Self {
        let state =
            if snapshot && start == Start::Now { State::NeedsSnapshot } else { State::Starting };
        let (cursor, filter) = (Cursor::new(start), TableFilter::new(tables));
        Self { source, cursor, filter, wants_snapshot: snapshot, state }
    }

    /// Waits for the next update, for about a second if nothing changes. Safe to cancel.
    ///
    /// # Errors
    /// See [`FeedError`]. After a transient one, the subscription continues where it was, or repeats
    /// an unfinished snapshot.
    pub async fn next(&mut self) -> Result<Update<S::Event>, FeedError> {
        match self.step().await {
            Err(error) if error.is_gone() && self.wants_snapshot => {
                self.state = State::NeedsSnapshot;
                self.step().await
            }
            result => result,
        }
    }

    async fn step(&mut self) -> Result<Update<S::Event>, FeedError> {
        let events = match &mut self.state {
            State::Starting => {
                let before = self.cursor.position();
                self.state = State::Started(self.source.read(&mut self.cursor).await?);
                return Ok(Update::Ready(before.or(self.cursor.position()).ok_or(MalformedFeed)?));
            }
            State::Started(events) => std::mem::take(events),
            State::Following => self.source.read(&mut self.cursor).await?,
            State::NeedsSnapshot => {
                let (head, values) = snapshot(&self.source, self.filter.tables()).await?;
                self.filter.reset();
                self.state = State::Listing(head, values);
                return Ok(Update::Reset(head));
            }
            State::Listing(head, values) => {
                let (head, value) = (*head, values.next().await);
                if let Ok(Some(bytes)) = value {
                    return Ok(Update::Snapshot(head, decode_changes(&bytes)?));
                }
                self.state = State::NeedsSnapshot;
                value?;
                (self.cursor, self.state) =
                    (Cursor::new(Start::After(head.position)), State::Following);
                return Ok(Update::Ready(head.position));
            }
        };
        self.state = State::Following;
        let mut selected = Vec::with_capacity(events.len());
        for event in events {
            let (table, is_last) = S::describe(&event);
            let is_selected = self.filter.selects(table);
            selected.extend(self.filter.push(is_selected.then_some(event), is_last));
        }
        let position = self.cursor.position().filter(|_| !self.filter.is_holding());
        let is_caught_up = self.cursor.caught_up_at().is_some();
        Ok(Update::Events { events: selected, position, is_caught_up })
    }
}

/// The values of a snapshot. Its query has ended, so reading them slowly pins nothing.
#[derive(Debug)]
enum SnapshotValues {
    Inline(std::vec::IntoIter<Vec<Value>>),
    Spooled(Box<RowAssembler>),
}

impl SnapshotValues {
    async fn next(&mut self) -> Result<Option<Vec<u8>>, FeedError> {
        let row = match self {
            Self::Inline(rows) => rows.next(),
            Self::Spooled(rows) => {
                rows.next().await.map_err(|error| RequestError::Unavailable(error.to_string()))?
            }
        };
        match row.and_then(|mut row| row.pop()) {
            Some(Value::Blob(bytes)) => Ok(Some(bytes)),
            Some(_) => Err(MalformedFeed.into()),
            None => Ok(None),
        }
    }
}

async fn snapshot(
    source: &impl FeedSource,
    tables: &[String],
) -> Result<(FeedHead, SnapshotValues), FeedError> {
    // A copy that lags could still have the feed that has just been found gone.
    let mut cursor = Cursor::at_owner();
    read_events(&mut cursor, |op, transaction| source.send(op, transaction)).await?;
    let consistency = Consistency::AtLeast(cursor.caught_up_at().unwrap_or_default());
    let op = Op::ReadFeed(consistency, FeedQuery::Snapshot(tables.into()));
    let mut transaction = Statements::default();
    transaction.inline_bytes = Some(SNAPSHOT_INLINE_BYTES);
    let rows = source.send(op, transaction).await.reply.into_rows()?.pop().unwrap_or_default();
    let mut values = match rows.spooled {
        Some(handle) => {
            let source = Arc::new(source.clone());
            let lease = SpoolLease::new(handle.id, move |op| {
                let source = Arc::clone(&source);
                async move { source.send(op, Statements::default()).await }
            });
            SnapshotValues::Spooled(Box::new(RowAssembler::new(&lease, *handle)))
        }
        None => SnapshotValues::Inline(rows.rows.into_iter()),
    };
    let head = values.next().await?.ok_or_else(FeedError::not_begun)?;
    Ok((FeedHead::decode(&head)?, values))
}
