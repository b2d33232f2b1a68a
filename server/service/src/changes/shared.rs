//! Lets the consumers of a feed share its reads and its encoded events.
//!
//! No task runs for a feed. The first consumer that needs the events after a position reads them,
//! others at that position wait for it, and those a little behind find them in a small cache. One
//! that falls further behind reads on its own, so no consumer delays another.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use quorate_client::changes::{FeedSource, read_events};
use quorate_node::feed::{Bookmark, Change, Cursor, FeedError, FeedPosition, FeedQuery};
use quorate_node::sql::{Op, Request, RequestError, Response, Statements};
use quorate_runtime::Stopped;
use tokio::sync::{OnceCell, Semaphore};

use super::json::{Encoder, Format, Placed};
use super::lock;
use super::output::{Intake, LARGE_BYTES, SLOTS};
use super::typed::Mismatch;
use crate::gateway::Backend;
use crate::gateway::remote::TokenKey;

/// The size and age of a feed's cache at most.
const CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
const CACHE_AGE_MAX: Duration = Duration::from_secs(5);
/// A consumer takes cached batches until it has this many bytes.
const TAKEN_BYTES: usize = 256 * 1024;
/// Each batch costs a system call per consumer. Above this number, the reads of a feed are spaced
/// out by [`PAUSE_PER_CONSUMER`], so that the batches grow instead of starving the writers.
const UNPACED_CONSUMERS_MAX: usize = 32;
const PAUSE_PER_CONSUMER: Duration = Duration::from_micros(100);
/// A batch is not cached if the JSON of one of its events is larger than this.
const CACHED_EVENT_BYTES_MAX: usize = LARGE_BYTES / 2;

/// An event in the form that all consumers get.
#[derive(Debug)]
pub(crate) struct EncodedEvent {
    pub(super) position: Bookmark,
    pub(super) is_schema: bool,
    /// Whether this is a row that a snapshot lists, as in [`Placed::is_listed`].
    pub(super) is_listed: bool,
    pub(super) mismatch: Option<Mismatch>,
    /// The event's JSON without its end, as written by [`Encoder::begin_event`].
    pub(super) json: Bytes,
    /// The text of `position`.
    pub(super) id: Box<str>,
    table: Option<Box<str>>,
    is_last: bool,
}

/// The result of one read.
#[derive(Debug)]
struct Batch {
    start: FeedPosition,
    events: Vec<Arc<EncodedEvent>>,
    /// The cursor after them.
    end: Cursor,
    bytes: usize,
}

impl Batch {
    /// The events after `position`, if there are some.
    fn after(&self, position: FeedPosition) -> Option<&[Arc<EncodedEvent>]> {
        let seen =
            self.events.partition_point(|it| it.position.at().sequence() <= position.sequence());
        let (seen, rest) = self.events.split_at(seen);
        let is_same = seen.last().map_or(self.start, |event| event.position.at()) == position;
        Some(rest).filter(|rest| is_same && !rest.is_empty())
    }
}

type Read = OnceCell<Result<Arc<Batch>, FeedError>>;

#[derive(Default, Debug)]
struct Recent {
    /// By the sequence number of their start.
    batches: BTreeMap<u64, Arc<Batch>>,
    /// The same batches in order of arrival.
    arrivals: VecDeque<(Instant, u64)>,
    bytes: usize,
    /// The reads in progress, by their start.
    reads: Vec<(FeedPosition, Weak<Read>)>,
}

impl Recent {
    /// Moves `cursor` past the cached events that follow it, and returns them.
    fn take(&self, cursor: &mut Cursor) -> Vec<Arc<EncodedEvent>> {
        let (mut events, mut bytes) = (Vec::new(), 0);
        while bytes < TAKEN_BYTES
            && let Some(position) = cursor.position()
            && let Some((_, batch)) = self.batches.range(..=position.sequence()).next_back()
            && let Some(rest) = batch.after(position)
        {
            events.extend_from_slice(rest);
            (*cursor, bytes) = (batch.end.clone(), bytes + batch.bytes);
        }
        events
    }

    /// The read that starts at `position`.
    fn read_at(&mut self, position: FeedPosition) -> Arc<Read> {
        self.reads.retain(|(_, read)| read.upgrade().is_some_and(|read| !read.initialized()));
        let running = self.reads.iter().find(|(start, _)| *start == position);
        running.and_then(|(_, read)| read.upgrade()).unwrap_or_else(|| {
            let read = Arc::default();
            self.reads.push((position, Arc::downgrade(&read)));
            read
        })
    }

    /// Adds a batch unless it is empty, and evicts what exceeds the limits.
    fn add(&mut self, batch: &Arc<Batch>) {
        let (now, key) = (Instant::now(), batch.start.sequence());
        if !batch.events.is_empty() {
            let replaced = self.batches.insert(key, Arc::clone(batch));
            self.bytes = self.bytes + batch.bytes - replaced.map_or(0, |old| old.bytes);
            self.arrivals.push_back((now, key));
        }
        while let Some((_, key)) = self
            .arrivals
            .pop_front_if(|(at, _)| self.bytes > CACHE_BYTES_MAX || now - *at > CACHE_AGE_MAX)
        {
            self.bytes -= self.batches.remove(&key).map_or(0, |old| old.bytes);
        }
    }
}

/// A database, a shard, a format, and at a proxy the token. Only the cluster knows what a token may
/// read.
type FeedKey = (String, String, Format, Option<TokenKey>);

/// The feeds that have consumers at this node or proxy.
#[derive(Default, Debug)]
pub(crate) struct Feeds {
    feeds: Mutex<BTreeMap<FeedKey, Weak<SharedFeed>>>,
    encoded: Arc<AtomicU64>,
}

impl Feeds {
    /// The source for one more consumer.
    pub(super) fn source(
        &self,
        backend: Backend,
        database: String,
        shard: String,
        format: Format,
    ) -> Source {
        let token = if let Backend::Cluster(it) = &backend { Some(it.token_key()) } else { None };
        let (key, mut feeds) = ((database, shard, format, token), lock(&self.feeds));
        let feed = feeds.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            feeds.retain(|_, feed| feed.strong_count() > 0);
            let (database, shard, ..) = key.clone();
            let (encoder, encoded) =
                (Encoder::new(&database, &shard, format), Arc::clone(&self.encoded));
            let (recent, slots) = (Mutex::default(), Arc::new(Semaphore::new(SLOTS)));
            let listings = Semaphore::new(SLOTS);
            let feed =
                Arc::new(SharedFeed { database, shard, encoder, encoded, recent, slots, listings });
            feeds.insert(key, Arc::downgrade(&feed));
            feed
        });
        let intake = Intake::new(Arc::clone(&feed.slots));
        Source(Arc::new((feed, backend, intake)))
    }

    /// The number of consumers.
    pub(crate) fn consumers(&self) -> usize {
        lock(&self.feeds).values().map(Weak::strong_count).sum()
    }

    /// The number of events that have been read and encoded.
    pub(crate) fn encoded(&self) -> u64 {
        self.encoded.load(Ordering::Relaxed)
    }
}

/// The state shared by the consumers of one feed. Each holds one reference.
#[derive(Debug)]
struct SharedFeed {
    database: String,
    shard: String,
    encoder: Encoder,
    encoded: Arc<AtomicU64>,
    recent: Mutex<Recent>,
    slots: Arc<Semaphore>,
    /// Limits the queries that list a snapshot, each of which holds copies of a row.
    listings: Semaphore,
}

/// One consumer's way to a feed.
#[derive(Clone)]
pub(super) struct Source(Arc<(Arc<SharedFeed>, Backend, Intake)>);

impl Source {
    fn feed(&self) -> &Arc<SharedFeed> {
        &self.0.0
    }

    pub(super) fn backend(&self) -> &Backend {
        &self.0.1
    }

    fn intake(&self) -> &Intake {
        &self.0.2
    }

    async fn counted(&self, response: Response) -> Response {
        self.intake().count(&response.reply).await.map_or_else(Response::from, |()| response)
    }

    pub(super) fn encoder(&self) -> &Encoder {
        &self.feed().encoder
    }

    /// Whether the consumer is known to have lost its access.
    pub(super) fn is_revoked(&self) -> bool {
        self.backend().is_revoked(&self.feed().database)
    }

    fn request(&self, op: Op, transaction: Statements) -> Request {
        let (database, shard) = (self.feed().database.clone(), Some(self.feed().shard.clone()));
        Request { database, shard, op, transaction, timeout: self.backend().request_timeout() }
    }

    /// Sends a read whose result others may use. At a node it must not depend on this consumer's
    /// rights, which are checked before anything is delivered.
    async fn send_shared(&self, op: Op, transaction: Statements) -> Response {
        let Backend::Node(app, _) = self.backend() else { return self.send(op, transaction).await };
        let response = app.handle.sql(self.request(op, transaction)).await;
        let stopped = |stopped: Stopped| RequestError::Unavailable(stopped.to_string()).into();
        self.counted(response.unwrap_or_else(stopped)).await
    }

    async fn read_alone(&self, cursor: &mut Cursor) -> Result<Vec<Arc<EncodedEvent>>, FeedError> {
        let events = read_events(cursor, |op, query| self.send_shared(op, query)).await?;
        self.feed().encoded.fetch_add(events.len() as u64, Ordering::Relaxed);
        Ok(self.encode(events.iter().map(Into::into), false))
    }

    /// Encodes what has been read. See [`Intake::settle`] for `holds_more`.
    pub(super) fn encode<'a>(
        &self,
        events: impl Iterator<Item = Placed<'a>>,
        holds_more: bool,
    ) -> Vec<Arc<EncodedEvent>> {
        let mut text = Vec::new();
        let written = Vec::from_iter(events.map(|event| {
            let start = text.len();
            let mismatch = self.encoder().begin_event(&mut text, &event);
            (event, start..text.len(), mismatch)
        }));
        text.shrink_to_fit();
        let text = self.intake().settle(text, holds_more);
        let encoded = |(event, range, mismatch): (Placed<'_>, _, _)| {
            Arc::new(EncodedEvent {
                id: event.position.to_string().into(),
                position: event.position,
                is_schema: matches!(event.change, Change::Schema(_)),
                is_listed: event.is_listed,
                mismatch,
                json: text.slice(range),
                table: event.change.table().map(Into::into),
                is_last: event.is_last,
            })
        };
        written.into_iter().map(encoded).collect()
    }

    async fn read_for_all(
        &self,
        start: FeedPosition,
        mut end: Cursor,
    ) -> Result<Arc<Batch>, FeedError> {
        let consumers = Arc::strong_count(self.feed());
        if consumers > UNPACED_CONSUMERS_MAX && end.caught_up_at().is_some() {
            let consumers = u32::try_from(consumers).unwrap_or(u32::MAX);
            tokio::time::sleep(PAUSE_PER_CONSUMER * consumers).await;
        }
        let events = self.read_alone(&mut end).await?;
        let bytes = events.iter().map(|it| size_of::<EncodedEvent>() + it.json.len()).sum();
        let batch = Arc::new(Batch { start, events, end, bytes });
        // The cache must not keep the slot of a large event.
        let is_large = batch.events.iter().any(|event| event.json.len() > CACHED_EVENT_BYTES_MAX);
        if Arc::strong_count(self.feed()) > 1 && !is_large {
            lock(&self.feed().recent).add(&batch);
        }
        Ok(batch)
    }
}

impl FeedSource for Source {
    type Event = Arc<EncodedEvent>;

    fn describe(event: &Self::Event) -> (Option<&str>, bool) {
        (event.table.as_deref(), event.is_last)
    }

    async fn send(&self, op: Op, transaction: Statements) -> Response {
        let _turn = match op {
            Op::ReadFeed(_, FeedQuery::Snapshot(_)) => self.feed().listings.acquire().await.ok(),
            _ => None,
        };
        self.counted(Box::pin(self.backend().sql(self.request(op, transaction))).await).await
    }

    async fn read(&self, cursor: &mut Cursor) -> Result<Vec<Self::Event>, FeedError> {
        // The first read must not wait for a change, nor lack an acknowledged one.
        let start = match cursor.position() {
            Some(start) if !cursor.is_new() => start,
            _ => return Box::pin(self.read_alone(cursor)).await,
        };
        let read = {
            let mut recent = lock(&self.feed().recent);
            match recent.take(cursor) {
                events if events.is_empty() => recent.read_at(start),
                events => return Ok(events),
            }
        };
        let batch = read.get_or_init(|| Box::pin(self.read_for_all(start, cursor.clone())));
        let batch = batch.await.clone()?;
        *cursor = batch.end.clone();
        Ok(batch.events.clone())
    }
}
