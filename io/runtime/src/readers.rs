//! The connections of a copy apart from its writer, and the queries and steps that run on them.
//!
//! A *consumer* is a pool job that runs queued queries in sequence, which is fastest for short ones.
//! More consumers start when the queue grows long, or when a slow query makes the others wait.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use quorate_node::DirectRead;
use quorate_node::engine::{Fault, PrivateOptions, PrivateResult, Reader as _, SqlLimits};
use quorate_node::engine::{SnapshotKey, Work};
use quorate_node::shard::{EngineResponse, RequestId};
use quorate_node::sql::{Outcome, Position, SqlError, SqlErrorKind};

use super::activity::Worker;
use super::file_budget::{FileBudget, READER_FILES};
use super::pool::MONITOR_INTERVAL;
use super::workspaces::{Connection, Workspaces};
use quorate_sqlite::spool::Spooler;
use quorate_sqlite::tenant;
use quorate_sqlite::{
    DamageWatch, ReadPurpose, SqlSummary, SqliteReader, WalPin, Workspace, check_copy_integrity,
    panic_to_fault,
};
use quorate_system::lock;

/// The pool runs this many queries on one copy concurrently, or one per core if that is more.
const CONCURRENT_QUERIES: usize = 4;
/// A query that has run for this long no longer counts as one of them, so that it blocks no others.
const LONG_QUERY: Duration = Duration::from_millis(50);
/// Another consumer starts when this many queries per consumer are waiting and a core may be free.
const BACKLOG_PER_CONSUMER: usize = 4;
/// Time limit of the integrity check that runs when a query reports corruption.
const INTEGRITY_CHECK_TIMEOUT_MS: u64 = 60_000;

/// A query to run.
pub(super) struct Query {
    /// The copy's epoch at the time of the request.
    pub(super) epoch: u64,
    /// The path of the live copy.
    pub(super) path: Arc<Path>,
    pub(super) id: RequestId,
    pub(super) transaction: Work,
    /// How long it may run, in milliseconds.
    pub(super) time_ms: u64,
    /// The snapshot to read from; `None` for the current state.
    pub(super) snapshot: Option<SnapshotSlot>,
    /// Set if this is a step in the workspace with that key.
    pub(super) private: Option<(SnapshotKey, Box<PrivateOptions>)>,
    pub(super) queued_at: Instant,
}

/// The connection that holds a snapshot's read transaction. Its first query opens it.
#[derive(Clone, Default)]
pub(super) struct SnapshotSlot(Arc<Mutex<Option<OpenReader>>>);

/// An open read-only connection.
struct OpenReader {
    /// The epoch in which it was opened. A later epoch may use a different file.
    epoch: u64,
    /// `None` if it held an idle snapshot when `pin` was ended.
    reader: Option<Box<SqliteReader>>,
    pin: WalPin,
}

impl OpenReader {
    /// Attempts a query on the snapshot that it holds.
    fn query_briefly(&mut self, query: &Query) -> Result<Option<(Position, Outcome)>, Fault> {
        if self.epoch != query.epoch {
            return Ok(None);
        }
        let Some(reader) = &mut self.reader else { return Ok(None) };
        self.pin.begin(ReadPurpose::Snapshot(SqlSummary::of(&query.transaction)));
        let limits = SqlLimits { time_ms: query.time_ms, ..SqlLimits::default() };
        let result = panic_to_fault(|| reader.query_snapshot_briefly(&query.transaction, &limits));
        self.pin.check().and(result)
    }
}

/// A query that SQLite is executing.
struct RunningQuery {
    id: RequestId,
    started: Instant,
    worker: Worker,
}

#[derive(Default)]
struct QueryQueue {
    queries: VecDeque<Query>,
    /// The number of jobs that take queries from this queue.
    consumers: usize,
    /// Whether a call of [`Readers::check_queue`] is scheduled.
    is_watched: bool,
}

/// The actions that the queued queries require of the caller.
#[derive(Default)]
pub(super) struct QueueNeeds {
    /// Start a consumer, which calls [`Readers::dequeue`] until that returns `None`.
    pub(super) consumer: bool,
    /// Call [`Readers::check_queue`] after a few milliseconds.
    pub(super) check: bool,
}

/// The readers of one copy.
pub(super) struct Readers {
    budget: Arc<FileBudget>,
    spooler: Spooler,
    /// Set when the copy is closing, which interrupts running queries.
    closing: Arc<AtomicBool>,
    queue: Mutex<QueryQueue>,
    /// Connections that are not in use. Only those of `epoch` are returned here.
    idle: Mutex<Vec<OpenReader>>,
    epoch: AtomicU64,
    /// The number of running queries.
    running: AtomicUsize,
    workers: Mutex<Vec<RunningQuery>>,
    snapshots: Mutex<BTreeMap<SnapshotKey, SnapshotSlot>>,
    workspaces: Workspaces,
}

impl Readers {
    pub(super) fn new(budget: Arc<FileBudget>, spooler: Spooler, closing: Arc<AtomicBool>) -> Self {
        Self {
            budget,
            spooler,
            closing,
            queue: Mutex::default(),
            idle: Mutex::default(),
            epoch: AtomicU64::default(),
            running: AtomicUsize::default(),
            workers: Mutex::default(),
            snapshots: Mutex::default(),
            workspaces: Workspaces::default(),
        }
    }

    pub(super) fn enqueue(&self, query: Query) -> QueueNeeds {
        let mut queue = lock(&self.queue);
        queue.queries.push_back(query);
        // Serving the clients takes at least as many cores as running their queries.
        let has_backlog = queue.queries.len() > queue.consumers * BACKLOG_PER_CONSUMER
            && queue.consumers < quorate_system::cores() / 2;
        let is_alone = queue.consumers == 0;
        let consumer = is_alone || has_backlog;
        queue.consumers += usize::from(consumer);
        let check = !is_alone && !std::mem::replace(&mut queue.is_watched, true);
        QueueNeeds { consumer, check }
    }

    /// Asks for another consumer if a query has waited too long.
    pub(super) fn check_queue(&self) -> QueueNeeds {
        let is_long = |query: &&RunningQuery| query.started.elapsed() >= LONG_QUERY;
        let long_queries = lock(&self.workers).iter().filter(is_long).count();
        let mut queue = lock(&self.queue);
        let is_late = |query: &Query| query.queued_at.elapsed() >= MONITOR_INTERVAL;
        let consumer = queue.queries.front().is_some_and(is_late)
            && queue.consumers < quorate_system::cores().max(CONCURRENT_QUERIES) + long_queries;
        queue.consumers += usize::from(consumer);
        queue.is_watched = !queue.queries.is_empty();
        QueueNeeds { consumer, check: queue.is_watched }
    }

    pub(super) fn dequeue(&self) -> Option<Query> {
        let mut queue = lock(&self.queue);
        let is_first = |query: &Query| !tenant::must_yield(query.transaction.caller.as_deref());
        let next = queue.queries.iter().position(is_first);
        let query = queue.queries.remove(next.unwrap_or(0));
        queue.consumers -= usize::from(query.is_none());
        query
    }

    /// The queries that have done work since the last call.
    pub(super) fn active_queries(&self) -> Vec<RequestId> {
        let mut workers = lock(&self.workers);
        workers
            .iter_mut()
            .filter_map(|query| query.worker.is_active().then_some(query.id))
            .collect()
    }

    /// Makes a query time out, if it is running or queued.
    pub(super) fn interrupt(&self, id: RequestId) {
        if let Some(query) = lock(&self.workers).iter().find(|query| query.id == id) {
            query.worker.interrupt();
        }
        if let Some(query) = lock(&self.queue).queries.iter_mut().find(|query| query.id == id) {
            query.time_ms = 0;
        }
    }

    /// The slot of a snapshot, created on first use.
    pub(super) fn snapshot(&self, key: SnapshotKey) -> SnapshotSlot {
        lock(&self.snapshots).entry(key).or_default().clone()
    }

    /// Forgets a snapshot. Its connection closes when the slot and its pending queries are dropped.
    pub(super) fn remove_snapshot(&self, key: SnapshotKey) -> Option<SnapshotSlot> {
        lock(&self.snapshots).remove(&key)
    }

    /// Closes all connections once they are idle, because the copy is being reopened. The file may
    /// have been replaced, or may need recovery, which SQLite performs only when no other
    /// connection is open.
    pub(super) fn begin_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::SeqCst);
        self.close_idle();
    }

    /// The epoch in which the copy was last opened.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::SeqCst)
    }

    /// Whether a connection is open but not in use.
    pub(super) fn has_idle(&self) -> bool {
        !lock(&self.idle).is_empty() || self.workspaces.has_unused()
    }

    /// Closes the idle connections. Returns whether no query is running.
    pub(super) fn close_idle(&self) -> bool {
        let is_idle = self.running.load(Ordering::SeqCst) == 0;
        let connections = std::mem::take(&mut *lock(&self.idle));
        drop(connections);
        self.workspaces.close_unused();
        is_idle
    }

    /// Runs a query on an idle connection, or on a new one.
    pub(super) fn run(&self, query: &Query) -> Result<(Position, Outcome), Fault> {
        self.running.fetch_add(1, Ordering::SeqCst);
        let result = if let Some(slot) = &query.snapshot {
            self.run_on(&mut lock(&slot.0), query)
        } else {
            let mut connection = lock(&self.idle).pop();
            let result = self.run_on(&mut connection, query);
            let mut idle = lock(&self.idle);
            // Keep idle connections for up to twice as many queries as the pool runs on one copy at
            // once.
            let has_room = idle.len() < 2 * quorate_system::cores().max(CONCURRENT_QUERIES);
            idle.extend(connection.take_if(|it| has_room && it.epoch == self.epoch()));
            drop(idle);
            result
        };
        self.running.fetch_sub(1, Ordering::SeqCst);
        result
    }

    /// Runs a [brief](SqliteReader::query_briefly) query on an idle connection of the read's epoch,
    /// if there is one. Never blocks: a connection that must be closed is passed to `close`.
    pub(super) fn run_briefly(
        &self,
        read: DirectRead,
        transaction: &Work,
        close: impl FnOnce(Box<dyn Send>),
    ) -> Option<(Position, Outcome)> {
        let (epoch, at_least) = (read.epoch, read.at_least);
        self.running.fetch_add(1, Ordering::SeqCst);
        let mut connection = lock(&self.idle).pop_if(|open| open.epoch == epoch);
        // It is over long before it could keep the WAL from restarting, so its pin stays idle.
        let open = connection.as_mut().filter(|open| open.pin.check().is_ok());
        let reader = open.and_then(|open| open.reader.as_mut());
        let result =
            reader.and_then(|it| panic_to_fault(|| it.query_briefly(transaction, at_least)).ok());
        let mut idle = lock(&self.idle);
        if result.is_some() && epoch == self.epoch() {
            idle.extend(connection.take());
        }
        drop(idle);
        if let Some(connection) = connection {
            close(Box::new(connection));
        }
        self.running.fetch_sub(1, Ordering::SeqCst);
        result
    }

    /// Runs a step in the workspace `key`.
    pub(super) fn step(
        &self,
        query: &Query,
        (key, options): (SnapshotKey, &PrivateOptions),
    ) -> Result<(Position, PrivateResult), Fault> {
        let &Query { epoch, id, .. } = query;
        let connection = match self.workspaces.take_or_reuse(key) {
            Some(connection) if connection.is_usable(epoch) => connection,
            _ => {
                let _permit = self.budget.acquire(READER_FILES)?;
                let shared = (Arc::clone(&self.closing), self.spooler.clone());
                Connection::open((&query.path, epoch), shared)?
            }
        };
        let watch = connection.workspace().watch();
        let worker = Worker::current(Some(Arc::clone(&watch)));
        lock(&self.workers).push(RunningQuery { id, started: Instant::now(), worker });
        let damage = DamageWatch::start();
        let step =
            || connection.step(&query.transaction, |it| it.step(&query.transaction, options));
        let result = tenant::run_for(query.transaction.caller.clone(), Some(watch), step);
        lock(&self.workers).retain(|query| query.id != id);
        match result {
            Ok(_) => self.workspaces.assign(key, connection),
            // The writer finds out whether a report of corruption is true.
            Err(Fault::Corrupt(_)) if damage.is_clean() => {
                return Ok((Position::ZERO, PrivateResult::NeedsLock));
            }
            Err(_) => {}
        }
        result
    }

    /// Attempts a statement of an open transaction on a connection that is already open. Returns `None` if
    /// it has to run on a worker. Never blocks: a connection that must be closed is passed to `discard`.
    pub(super) fn step_briefly(
        &self,
        query: &Query,
        discard: &dyn Fn(Box<dyn Send>),
    ) -> Option<EngineResponse> {
        let Query { id, transaction: step, epoch, .. } = query;
        if let Some((key, options)) = &query.private {
            let result = self.step_in_workspace(*epoch, (*key, step, options), discard)?;
            return Some(EngineResponse::PrivateStepped(*id, result));
        }
        let mut slot = query.snapshot.as_ref()?.0.try_lock().ok()?;
        let reader = slot.as_mut()?;
        // Without a watch it never waits for a turn, which only long queries need.
        let result = tenant::run_for(step.caller.clone(), None, || reader.query_briefly(query));
        if result.is_err() {
            discard(Box::new(slot.take()));
        }
        Some(EngineResponse::Queried(*id, result.transpose()?))
    }

    /// Like [`Self::step_briefly`], for a step in the workspace `key`.
    pub(super) fn step_in_workspace(
        &self,
        epoch: u64,
        (key, step, options): (SnapshotKey, &Work, &PrivateOptions),
        discard: &dyn Fn(Box<dyn Send>),
    ) -> Option<Result<(Position, PrivateResult), Fault>> {
        let connection = self.workspaces.take_or_reuse(key)?;
        let attempt = || connection.step(step, |it| it.step_briefly(step, options));
        let result = match connection.is_usable(epoch) {
            true => tenant::run_for(step.caller.clone(), None, attempt),
            false => Ok(None),
        };
        match connection.is_usable(epoch) {
            true => self.workspaces.assign(key, connection),
            false => discard(Box::new(connection)),
        }
        result.transpose()
    }

    /// Takes the connection of a workspace that has been closed, for [`Self::recycle`].
    pub(super) fn remove_workspace(&self, key: SnapshotKey) -> Option<Connection> {
        self.workspaces.take(key)
    }

    /// Ends a connection's transaction and keeps it for another.
    pub(super) fn recycle(&self, connection: Connection) {
        connection.close(Workspace::close);
        drop(self.workspaces.recycle(connection, || self.epoch()));
    }

    /// Like [`Self::recycle`], but never blocks. Returns a connection for a worker to drop.
    pub(super) fn recycle_briefly(&self, connection: Connection) -> Option<Connection> {
        connection.close(Workspace::close_briefly);
        self.workspaces.recycle(connection, || self.epoch())
    }

    /// Opens a connection for `query`.
    fn open(&self, query: &Query) -> Result<OpenReader, Fault> {
        let _permit = self.budget.acquire(READER_FILES)?;
        let mut reader = Box::new(SqliteReader::open(&query.path)?);
        reader.interrupt_on(Arc::clone(&self.closing));
        reader.spool_to(self.spooler.clone());
        if query.snapshot.is_some() {
            reader.hold_snapshot();
        }
        let (interrupt, watch) = (reader.interrupt_handle(), reader.watch());
        let slot = query.snapshot.as_ref().map(|slot| Arc::downgrade(&slot.0));
        let pin = WalPin::new(&query.path, move || {
            interrupt.interrupt();
            watch.expire();
            // An idle snapshot has no thread that would notice.
            if let Some(slot) = slot.as_ref().and_then(Weak::upgrade)
                && let Ok(Some(idle)) = slot.try_lock().as_deref_mut()
            {
                idle.reader = None;
            }
        });
        Ok(OpenReader { epoch: query.epoch, reader: Some(reader), pin })
    }

    /// Reuses `connection` if it is current, and leaves a connection there unless it failed.
    fn run_on(
        &self,
        connection: &mut Option<OpenReader>,
        query: &Query,
    ) -> Result<(Position, Outcome), Fault> {
        let &Query { epoch, id, time_ms, .. } = query;
        let cached = connection.take().filter(|cached| cached.epoch == epoch);
        let mut open = cached.map_or_else(|| self.open(query), Ok)?;
        open.pin.check()?;
        let Some(reader) = &mut open.reader else { unreachable!("only an ended pin is released") };
        open.pin.begin(match query.snapshot {
            Some(_) => ReadPurpose::Snapshot(SqlSummary::of(&query.transaction)),
            None => ReadPurpose::Query(query.transaction.clone()),
        });
        let limits = SqlLimits { time_ms, ..SqlLimits::default() };
        let worker = Worker::current(Some(reader.watch()));
        lock(&self.workers).push(RunningQuery { id, started: Instant::now(), worker });
        let damage = DamageWatch::start();
        let (caller, watch) = (query.transaction.caller.clone(), reader.watch());
        let read = || panic_to_fault(|| reader.query(&query.transaction, &limits));
        let result = tenant::run_for(caller, Some(watch), read);
        lock(&self.workers).retain(|query| query.id != id);
        if query.snapshot.is_none() {
            open.pin.finish();
        }
        // A failed checksum is certain. Other reports of corruption have to be confirmed.
        damage.check(open.pin.check())?;
        if let Err(Fault::Corrupt(cause)) = &result {
            // A full-text index also reports corruption when it cannot prepare an internal
            // statement.
            drop(open);
            return verify_reported_corruption(&query.path, &self.closing, cause);
        }
        let result = result?;
        *connection = Some(open);
        Ok(result)
    }
}

/// Runs an integrity check after SQLite reported corruption on a query. Returns a fault if the copy
/// is corrupt, and otherwise an SQL error for the client.
fn verify_reported_corruption(
    path: &Path,
    closing: &Arc<AtomicBool>,
    cause: &str,
) -> Result<(Position, Outcome), Fault> {
    let checked = check_copy_integrity(path, closing, INTEGRITY_CHECK_TIMEOUT_MS);
    let at = checked.map_err(|fault| match fault {
        Fault::Corrupt(_) => Fault::Corrupt(cause.to_owned()),
        other => Fault::Io(format!("{cause}; the integrity check could not be completed: {other}")),
    })?;
    let message = format!("{cause}, but an integrity check found no corruption");
    let error = SqlError::new(SqlErrorKind::Engine, 0, message);
    Ok((at, Err(error).into()))
}
