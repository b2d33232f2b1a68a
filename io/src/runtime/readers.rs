//! The threads that run read-only queries on a copy.
//!
//! One thread runs the queries in sequence, which is fastest for short ones. So that a slow query
//! does not block the others, helper threads are spawned when queries queue up. A helper takes only
//! queries that have waited for a few milliseconds, and exits when it has been idle for a while.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use quorate_core::LogId;
use quorate_core::engine::{
    Fault, Outcome, Position, Reader as _, SqlError, SqlErrorKind, SqlLimits, Transaction,
};
use quorate_core::shard::{EngineResponse, RequestId};
use quorate_core::snapshot_read::SnapshotKey;
use tokio::sync::mpsc::UnboundedSender;
use tracing::warn;

use super::activity::Worker;
use super::mailbox::{Helper, Receiver, Sender, mailbox};
use crate::lock;
use crate::spool::Spooler;
use crate::sqlite::{SqliteReader, check_copy_integrity, panic_to_fault, truncate_wal};

/// An engine's response, tagged with its shard's log and the epoch of the call.
pub(super) type TaggedResponse = (LogId, u64, EngineResponse);

/// A copy that is idle for this long releases its caches.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent queries on one copy.
const CONCURRENT_QUERIES_MAX: usize = 4;
/// A helper takes a query that has waited this long. This is also its polling interval.
const HELPER_DELAY: Duration = Duration::from_millis(5);
/// A helper exits after this many consecutive polls without work.
const HELPER_IDLE_POLLS: u32 = 60;
/// Backoff after a failed attempt to truncate the WAL.
const TRUNCATE_BACKOFF: Duration = Duration::from_secs(60);
/// Time limit of the integrity check that runs when a query reports corruption.
const INTEGRITY_CHECK_TIMEOUT_MS: u64 = 60_000;
/// How long WAL truncation waits for running queries.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(11);

/// A queued query.
pub(super) struct Query {
    /// The copy's epoch at the time of the request.
    pub(super) epoch: u64,
    /// The path of the live copy.
    pub(super) path: PathBuf,
    pub(super) id: RequestId,
    pub(super) transaction: Transaction,
    /// How long it may run, in milliseconds.
    pub(super) time_ms: u64,
    /// The snapshot to read from; `None` for the current state.
    pub(super) snapshot: Option<SnapshotSlot>,
}

/// The connection that holds a snapshot's read transaction. Its first query opens it.
#[derive(Clone, Default)]
pub(super) struct SnapshotSlot(Arc<Mutex<Option<OpenReader>>>);

enum ReaderJob {
    /// Closes a snapshot's connection, so that the node's thread does not have to.
    Release(SnapshotSlot),
    Query(Query, Instant),
    /// Closes the connection because the copy is being reopened. The file may have been replaced,
    /// or may need recovery, which SQLite performs only when no other connection is open.
    Close,
}

/// An open read-only connection.
struct OpenReader {
    /// The epoch in which it was opened. A later epoch may use a different file.
    epoch: u64,
    reader: SqliteReader,
}

/// The reader threads of one copy.
pub(super) struct ReaderPool {
    state: ReaderPoolState,
    queue: Sender<ReaderJob>,
    /// The threads that may still be running.
    threads: Vec<JoinHandle<()>>,
}

/// State shared by the reader threads of one copy.
#[derive(Clone)]
struct ReaderPoolState {
    log: LogId,
    spooler: Spooler,
    responses: UnboundedSender<TaggedResponse>,
    /// The number of queries that are queued or running.
    pending: Arc<AtomicUsize>,
    helpers: Arc<AtomicUsize>,
    /// Set when the copy is closing, which interrupts running queries.
    closing: Arc<AtomicBool>,
    /// Set when the WAL has grown too large. No query starts until truncation has been attempted.
    wal_too_large: Arc<AtomicBool>,
    /// When truncation last failed. The lock also serializes truncation attempts.
    last_failed_truncate: Arc<Mutex<Option<Instant>>>,
    /// The number of running queries.
    running: Arc<AtomicUsize>,
    /// The thread and connection of each query that SQLite is executing.
    workers: Arc<Mutex<BTreeMap<RequestId, Worker>>>,
    snapshots: Arc<Mutex<BTreeMap<SnapshotKey, SnapshotSlot>>>,
}

impl ReaderPool {
    /// Starts the first reader thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub(super) fn start(
        log: LogId,
        spooler: Spooler,
        closing: Arc<AtomicBool>,
        responses: UnboundedSender<TaggedResponse>,
    ) -> std::io::Result<Self> {
        let (queue, queries) = mailbox();
        let state = ReaderPoolState {
            log,
            spooler,
            responses,
            pending: Arc::default(),
            helpers: Arc::default(),
            closing,
            wal_too_large: Arc::default(),
            last_failed_truncate: Arc::default(),
            running: Arc::default(),
            workers: Arc::default(),
            snapshots: Arc::default(),
        };
        let (shared, name) = (state.clone(), format!("shard-{}-read", log.0));
        let first = Builder::new().name(name).spawn(move || shared.run_main(queries))?;
        Ok(Self { state, queue, threads: vec![first] })
    }

    /// Returns the flag that the writer sets when the WAL has grown too large.
    pub(super) fn wal_too_large(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.state.wal_too_large)
    }

    pub(super) fn submit(&mut self, query: Query) {
        let pending = self.state.pending.fetch_add(1, Ordering::Relaxed) + 1;
        self.queue.send(ReaderJob::Query(query, Instant::now()));
        let active_threads = 1 + self.state.helpers.load(Ordering::Relaxed);
        if pending > active_threads && active_threads < CONCURRENT_QUERIES_MAX {
            self.threads.retain(|thread| !thread.is_finished());
            let (state, queue) = (self.state.clone(), self.queue.helper());
            let name = format!("shard-{}-helper", state.log.0);
            state.helpers.fetch_add(1, Ordering::Relaxed);
            match Builder::new().name(name).spawn(move || state.run_helper(&queue)) {
                Ok(thread) => self.threads.push(thread),
                // Continue without this helper.
                Err(_) => _ = self.state.helpers.fetch_sub(1, Ordering::Relaxed),
            }
        }
    }

    /// The queries that have done work since the last call.
    pub(super) fn active_queries(&self) -> Vec<RequestId> {
        let mut workers = lock(&self.state.workers);
        workers.iter_mut().filter_map(|(id, worker)| worker.is_active().then_some(*id)).collect()
    }

    /// Makes a query time out, if it is running.
    pub(super) fn interrupt(&self, id: RequestId) {
        if let Some(worker) = lock(&self.state.workers).get(&id) {
            worker.interrupt();
        }
    }

    /// The slot of a snapshot, created on first use.
    pub(super) fn snapshot(&self, key: SnapshotKey) -> SnapshotSlot {
        lock(&self.state.snapshots).entry(key).or_default().clone()
    }

    /// Releases a snapshot once its pending queries have finished.
    pub(super) fn close_snapshot(&self, key: SnapshotKey) {
        if let Some(slot) = lock(&self.state.snapshots).remove(&key) {
            self.queue.send(ReaderJob::Release(slot));
        }
    }

    /// Closes the connection before any later query runs.
    pub(super) fn close(&self) {
        self.queue.send(ReaderJob::Close);
    }

    /// Closes the mailbox and returns the threads, which then exit.
    pub(super) fn into_threads(self) -> Vec<JoinHandle<()>> {
        self.threads
    }
}

impl ReaderPoolState {
    fn run_main(&self, mut queries: Receiver<ReaderJob>) {
        let mut conn: Option<OpenReader> = None;
        while let Some(job) = queries.recv_or_idle(IDLE_TIMEOUT, || conn = None) {
            match job {
                ReaderJob::Close => conn = None,
                ReaderJob::Release(slot) => drop(slot),
                ReaderJob::Query(query, _) => conn = self.run_query(query, conn.take()),
            }
        }
    }

    /// The body of a helper thread. It closes its connection between bursts, because reopening the
    /// copy cannot wait for helpers.
    fn run_helper(&self, queue: &Helper<ReaderJob>) {
        let has_waited = |next: &ReaderJob| match next {
            ReaderJob::Query(_, queued_at) => queued_at.elapsed() >= HELPER_DELAY,
            ReaderJob::Release(_) => true,
            ReaderJob::Close => false,
        };
        let mut idle_polls = 0;
        while idle_polls < HELPER_IDLE_POLLS && !self.closing.load(Ordering::Relaxed) {
            std::thread::sleep(HELPER_DELAY);
            idle_polls += 1;
            let mut conn = None;
            while let Some(next) = queue.take_if(has_waited) {
                let ReaderJob::Query(query, _) = next else { continue };
                conn = self.run_query(query, conn.take());
                idle_polls = 0;
            }
        }
        self.helpers.fetch_sub(1, Ordering::Relaxed);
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
                std::thread::sleep(HELPER_DELAY);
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

    /// Runs a query and sends its response. Reuses the connection `cached` if it is current, and
    /// returns the connection for reuse unless it failed.
    fn run_query(&self, query: Query, mut cached: Option<OpenReader>) -> Option<OpenReader> {
        let Query { epoch, path, id, transaction, time_ms, snapshot } = query;
        self.running.fetch_add(1, Ordering::SeqCst);
        while self.wal_too_large.load(Ordering::SeqCst) {
            self.running.fetch_sub(1, Ordering::SeqCst);
            self.truncate_wal_when_idle(&path);
            self.running.fetch_add(1, Ordering::SeqCst);
        }
        let mut pinned = snapshot.as_ref().map(|slot| lock(&slot.0));
        let connection = pinned.as_deref_mut().unwrap_or(&mut cached);
        let reader = match connection.take().filter(|cached| cached.epoch == epoch) {
            Some(cached) => Ok(cached.reader),
            None => SqliteReader::open(&path).map(|mut reader| {
                reader.interrupt_on(Arc::clone(&self.closing));
                reader.spool_to(self.spooler.clone());
                reader
            }),
        };
        let result = reader.and_then(|mut reader| {
            if snapshot.is_some() {
                reader.hold_snapshot();
            }
            let limits = SqlLimits { time_ms, ..SqlLimits::default() };
            lock(&self.workers).insert(id, Worker::current(reader.watch()));
            let result = panic_to_fault(|| reader.query(&transaction, &limits));
            lock(&self.workers).remove(&id);
            if let Err(Fault::Corrupt(cause)) = &result {
                // A full-text index also reports corruption when it cannot prepare an internal
                // statement.
                return verify_reported_corruption(&path, &self.closing, cause);
            }
            let result = result?;
            *connection = Some(OpenReader { epoch, reader });
            Ok(result)
        });
        self.running.fetch_sub(1, Ordering::SeqCst);
        self.pending.fetch_sub(1, Ordering::Relaxed);
        // The receiver is gone if the node has stopped.
        let _ = self.responses.send((self.log, epoch, EngineResponse::Queried(id, result)));
        cached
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
