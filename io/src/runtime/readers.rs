//! The read-only connections of a copy, and the queries that run on them.
//!
//! A *consumer* is a pool job that runs queued queries in sequence, which is fastest for short ones.
//! More consumers start when the queue grows long, or when a slow query makes the others wait.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_core::LogId;
use quorate_core::engine::{
    Fault, Outcome, Position, Reader as _, SqlError, SqlErrorKind, SqlLimits, Transaction,
};
use quorate_core::shard::RequestId;
use quorate_core::snapshot_read::SnapshotKey;
use tracing::warn;

use super::activity::Worker;
use super::pool::MONITOR_INTERVAL;
use crate::lock;
use crate::spool::Spooler;
use crate::sqlite::{SqliteReader, check_copy_integrity, panic_to_fault, truncate_wal};

/// The pool runs this many queries on one copy concurrently, or one per core if that is more.
const CONCURRENT_QUERIES: usize = 4;
/// Another consumer starts when this many queries per consumer are waiting and a core may be free.
const BACKLOG_PER_CONSUMER: usize = 4;
/// Backoff after a failed attempt to truncate the WAL.
const TRUNCATE_BACKOFF: Duration = Duration::from_secs(60);
/// Time limit of the integrity check that runs when a query reports corruption.
const INTEGRITY_CHECK_TIMEOUT_MS: u64 = 60_000;
/// How long WAL truncation waits for running queries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(11);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A query to run.
pub(super) struct Query {
    /// The copy's epoch at the time of the request.
    pub(super) epoch: u64,
    /// The path of the live copy.
    pub(super) path: Arc<Path>,
    pub(super) id: RequestId,
    pub(super) transaction: Transaction,
    /// How long it may run, in milliseconds.
    pub(super) time_ms: u64,
    /// The snapshot to read from; `None` for the current state.
    pub(super) snapshot: Option<SnapshotSlot>,
    pub(super) queued_at: Instant,
}

/// The connection that holds a snapshot's read transaction. Its first query opens it.
#[derive(Clone, Default)]
pub(super) struct SnapshotSlot(Arc<Mutex<Option<OpenReader>>>);

/// An open read-only connection.
struct OpenReader {
    /// The epoch in which it was opened. A later epoch may use a different file.
    epoch: u64,
    reader: Box<SqliteReader>,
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
    log: LogId,
    spooler: Spooler,
    /// Set when the copy is closing, which interrupts running queries.
    closing: Arc<AtomicBool>,
    queue: Mutex<QueryQueue>,
    /// Connections that are not in use. Only those of `epoch` are returned here.
    idle: Mutex<Vec<OpenReader>>,
    epoch: AtomicU64,
    /// Set when the WAL has grown too large. No query starts until truncation has been attempted.
    pub(super) wal_too_large: AtomicBool,
    /// When truncation last failed. The lock also serializes truncation attempts.
    last_failed_truncate: Mutex<Option<Instant>>,
    /// The number of running queries.
    running: AtomicUsize,
    /// The thread and connection of each query that SQLite is executing.
    workers: Mutex<Vec<(RequestId, Worker)>>,
    snapshots: Mutex<BTreeMap<SnapshotKey, SnapshotSlot>>,
}

impl Readers {
    pub(super) fn new(log: LogId, spooler: Spooler, closing: Arc<AtomicBool>) -> Self {
        Self {
            log,
            spooler,
            closing,
            queue: Mutex::default(),
            idle: Mutex::default(),
            epoch: AtomicU64::default(),
            wal_too_large: AtomicBool::default(),
            last_failed_truncate: Mutex::default(),
            running: AtomicUsize::default(),
            workers: Mutex::default(),
            snapshots: Mutex::default(),
        }
    }

    pub(super) fn enqueue(&self, query: Query) -> QueueNeeds {
        let mut queue = lock(&self.queue);
        queue.queries.push_back(query);
        // Serving the clients takes at least as many cores as running their queries.
        let has_backlog = queue.queries.len() > queue.consumers * BACKLOG_PER_CONSUMER
            && queue.consumers < crate::cores() / 2;
        let is_alone = queue.consumers == 0;
        let consumer = is_alone || has_backlog;
        queue.consumers += usize::from(consumer);
        let check = !is_alone && !std::mem::replace(&mut queue.is_watched, true);
        QueueNeeds { consumer, check }
    }

    /// Asks for another consumer if a query has waited too long.
    pub(super) fn check_queue(&self) -> QueueNeeds {
        let mut queue = lock(&self.queue);
        let is_late = |query: &Query| query.queued_at.elapsed() >= MONITOR_INTERVAL;
        let consumer = queue.queries.front().is_some_and(is_late)
            && queue.consumers < crate::cores().max(CONCURRENT_QUERIES);
        queue.consumers += usize::from(consumer);
        queue.is_watched = !queue.queries.is_empty();
        QueueNeeds { consumer, check: queue.is_watched }
    }

    pub(super) fn dequeue(&self) -> Option<Query> {
        let mut queue = lock(&self.queue);
        let query = queue.queries.pop_front();
        queue.consumers -= usize::from(query.is_none());
        query
    }

    /// The queries that have done work since the last call.
    pub(super) fn active_queries(&self) -> Vec<RequestId> {
        let mut workers = lock(&self.workers);
        workers.iter_mut().filter_map(|(id, worker)| worker.is_active().then_some(*id)).collect()
    }

    /// Makes a query time out, if it is running.
    pub(super) fn interrupt(&self, id: RequestId) {
        if let Some((_, worker)) = lock(&self.workers).iter().find(|(running, _)| *running == id) {
            worker.interrupt();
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

    /// Closes the idle connections. Returns whether no query is running.
    pub(super) fn close_idle(&self) -> bool {
        let is_idle = self.running.load(Ordering::SeqCst) == 0;
        let connections = std::mem::take(&mut *lock(&self.idle));
        drop(connections);
        is_idle
    }

    /// Waits for running queries to finish and truncates the WAL. New queries block in the
    /// meantime.
    fn truncate_wal_when_idle(&self, path: &Path) {
        let mut last_failure = lock(&self.last_failed_truncate);
        if !self.wal_too_large.load(Ordering::SeqCst) {
            return;
        }
        let start = Instant::now();
        // Back off after a failure, because a hash or a backup may hold a long read transaction.
        if last_failure.is_none_or(|last| start.duration_since(last) >= TRUNCATE_BACKOFF) {
            while self.running.load(Ordering::SeqCst) > 0 && start.elapsed() < DRAIN_TIMEOUT {
                std::thread::sleep(DRAIN_POLL_INTERVAL);
            }
            // Overlapping snapshots would otherwise let the WAL grow without bound.
            let slots: Vec<SnapshotSlot> = lock(&self.snapshots).values().cloned().collect();
            for slot in slots {
                *lock(&slot.0) = None;
            }
            let truncated = truncate_wal(path).unwrap_or_else(|fault| {
                warn!(log = self.log.0, %fault, "cannot truncate the WAL");
                false
            });
            *last_failure = (!truncated).then(Instant::now);
        }
        // If the WAL is still too large, the next sync sets the flag again.
        self.wal_too_large.store(false, Ordering::SeqCst);
    }

    /// Runs a query on an idle connection, or on a new one.
    pub(super) fn run(&self, query: &Query) -> Result<(Position, Outcome), Fault> {
        self.running.fetch_add(1, Ordering::SeqCst);
        while self.wal_too_large.load(Ordering::SeqCst) {
            self.running.fetch_sub(1, Ordering::SeqCst);
            self.truncate_wal_when_idle(&query.path);
            self.running.fetch_add(1, Ordering::SeqCst);
        }
        let result = if let Some(slot) = &query.snapshot {
            self.run_on(&mut lock(&slot.0), query)
        } else {
            let mut connection = lock(&self.idle).pop();
            let result = self.run_on(&mut connection, query);
            let mut idle = lock(&self.idle);
            idle.extend(connection.take_if(|it| it.epoch == self.epoch()));
            result
        };
        self.running.fetch_sub(1, Ordering::SeqCst);
        result
    }

    /// Reuses `connection` if it is current, and leaves a connection there unless it failed.
    fn run_on(
        &self,
        connection: &mut Option<OpenReader>,
        query: &Query,
    ) -> Result<(Position, Outcome), Fault> {
        let &Query { epoch, id, time_ms, .. } = query;
        let mut reader = match connection.take().filter(|cached| cached.epoch == epoch) {
            Some(cached) => cached.reader,
            None => {
                let mut reader = Box::new(SqliteReader::open(&query.path)?);
                reader.interrupt_on(Arc::clone(&self.closing));
                reader.spool_to(self.spooler.clone());
                reader
            }
        };
        if query.snapshot.is_some() {
            reader.hold_snapshot();
        }
        let limits = SqlLimits { time_ms, ..SqlLimits::default() };
        lock(&self.workers).push((id, Worker::current(Some(reader.watch()))));
        let result = panic_to_fault(|| reader.query(&query.transaction, &limits));
        lock(&self.workers).retain(|(running, _)| *running != id);
        if let Err(Fault::Corrupt(cause)) = &result {
            // A full-text index also reports corruption when it cannot prepare an internal
            // statement.
            return verify_reported_corruption(&query.path, &self.closing, cause);
        }
        let result = result?;
        *connection = Some(OpenReader { epoch, reader });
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
    let error = SqlError { kind: SqlErrorKind::Engine, code: 0, message, statement: 0 };
    Ok((at, Err(error)))
}
