//! The threads that run read-only queries on a copy.
//!
//! One thread runs the queries in sequence, which is fastest for short ones. So that a slow query
//! does not block the others, helper threads are spawned when queries queue up. A helper takes only
//! queries that have waited for a few milliseconds, and exits when it has been idle for a while.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use quorate_core::LogId;
use quorate_core::engine::{
    Fault, Outcome, Position, Reader as _, SqlError, SqlErrorKind, SqlLimits, Transaction,
};
use quorate_core::shard::{Answer, RequestId};
use quorate_core::snapshot_read::SnapshotKey;
use tokio::sync::mpsc::UnboundedSender;
use tracing::warn;

use super::engines::{Answered, IDLE};
use super::mailbox::{Helper, Receiver, Sender, mailbox};
use crate::engine::{SqliteReader, empty_wal, look_through, without_panic};

/// Maximum number of concurrent queries on one copy.
const AT_ONCE_MAX: usize = 4;
/// A helper takes a query that has waited this long. This is also its polling interval.
const WAITED: Duration = Duration::from_millis(5);
/// A helper exits after this many consecutive polls without work.
const LOOKS: u32 = 60;
/// Backoff after a failed attempt to truncate the WAL.
const AGAIN: Duration = Duration::from_secs(60);
/// Time limit of the integrity check that runs when a query reports corruption.
const LOOKS_THROUGH_MS: u64 = 60_000;
/// How long WAL truncation waits for running queries. This exceeds the time limit of a query.
const LONGEST: Duration = Duration::from_secs(11);

/// A queued query.
pub(super) struct Query {
    /// The copy's epoch at the time of the request.
    pub(super) epoch: u64,
    /// The path of the live copy.
    pub(super) path: PathBuf,
    pub(super) id: RequestId,
    pub(super) transaction: Transaction,
    /// The snapshot to read from; `None` for the current state.
    pub(super) snapshot: Option<SnapshotSlot>,
}

/// The connection that holds a snapshot's read transaction. Its first query opens it.
#[derive(Clone, Default)]
pub(super) struct SnapshotSlot(Arc<Mutex<Option<Open>>>);

enum Reading {
    /// Closes a snapshot's connection, so that the node's thread does not have to.
    Release(SnapshotSlot),
    Query(Query, Instant),
    /// Closes the connection because the copy is being reopened. The file may have been replaced,
    /// or may need recovery, which SQLite performs only when no other connection is open.
    Close,
}

/// An open read-only connection.
struct Open {
    /// The epoch in which it was opened. A later epoch may use a different file.
    epoch: u64,
    reader: SqliteReader,
}

/// The reader threads of one copy.
pub(super) struct Readers {
    desk: Desk,
    queue: Sender<Reading>,
    /// The threads that may still be running.
    threads: Vec<JoinHandle<()>>,
}

/// State shared by the reader threads of one copy.
#[derive(Clone)]
struct Desk {
    log: LogId,
    answers: UnboundedSender<Answered>,
    /// The number of queries that are queued or running.
    open: Arc<AtomicUsize>,
    helpers: Arc<AtomicUsize>,
    /// Set when the copy is closing, which interrupts running queries.
    closing: Arc<AtomicBool>,
    /// Set when the WAL has grown too large. No query starts until truncation has been attempted.
    overgrown: Arc<AtomicBool>,
    /// When truncation last failed. The lock also serializes truncation attempts.
    emptying: Arc<Mutex<Option<Instant>>>,
    /// The number of running queries.
    reading: Arc<AtomicUsize>,
    snapshots: Arc<Mutex<BTreeMap<SnapshotKey, SnapshotSlot>>>,
}

impl Readers {
    /// Starts the first reader thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub(super) fn start(
        log: LogId,
        closing: Arc<AtomicBool>,
        answers: UnboundedSender<Answered>,
    ) -> std::io::Result<Self> {
        let (queue, queries) = mailbox();
        let desk = Desk {
            log,
            answers,
            open: Arc::default(),
            helpers: Arc::default(),
            closing,
            overgrown: Arc::default(),
            emptying: Arc::default(),
            reading: Arc::default(),
            snapshots: Arc::default(),
        };
        let at = desk.clone();
        let name = format!("shard-{}-read", log.0);
        let first = Builder::new().name(name).spawn(move || at.read(queries))?;
        Ok(Self { desk, queue, threads: vec![first] })
    }

    /// Returns the flag that the writer sets when the WAL has grown too large.
    pub(super) fn overgrown(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.desk.overgrown)
    }

    pub(super) fn ask(&mut self, query: Query) {
        let open = self.desk.open.fetch_add(1, Ordering::Relaxed) + 1;
        self.queue.send(Reading::Query(query, Instant::now()));
        let at_work = 1 + self.desk.helpers.load(Ordering::Relaxed);
        if open > at_work && at_work < AT_ONCE_MAX {
            self.threads.retain(|thread| !thread.is_finished());
            let (desk, queue) = (self.desk.clone(), self.queue.helper());
            let name = format!("shard-{}-helper", desk.log.0);
            desk.helpers.fetch_add(1, Ordering::Relaxed);
            match Builder::new().name(name).spawn(move || desk.help(&queue)) {
                Ok(thread) => self.threads.push(thread),
                // Continue without this helper.
                Err(_) => _ = self.desk.helpers.fetch_sub(1, Ordering::Relaxed),
            }
        }
    }

    /// The slot of a snapshot, created on first use.
    pub(super) fn snapshot(&self, key: SnapshotKey) -> SnapshotSlot {
        lock(&self.desk.snapshots).entry(key).or_default().clone()
    }

    /// Releases a snapshot once its pending queries have finished.
    pub(super) fn close_snapshot(&self, key: SnapshotKey) {
        if let Some(slot) = lock(&self.desk.snapshots).remove(&key) {
            self.queue.send(Reading::Release(slot));
        }
    }

    /// Closes the connection before any later query runs.
    pub(super) fn close(&self) {
        self.queue.send(Reading::Close);
    }

    /// Closes the mailbox and returns the threads, which then exit.
    pub(super) fn end(self) -> Vec<JoinHandle<()>> {
        self.threads
    }
}

impl Desk {
    fn read(&self, mut queries: Receiver<Reading>) {
        let mut open: Option<Open> = None;
        while let Some(asked) = queries.receive_or(IDLE, || open = None) {
            match asked {
                Reading::Close => open = None,
                Reading::Release(slot) => drop(slot),
                Reading::Query(query, _) => open = self.answer(query, open.take()),
            }
        }
    }

    /// The body of a helper thread. It closes its connection between bursts, because reopening the
    /// copy cannot wait for helpers.
    fn help(&self, queue: &Helper<Reading>) {
        let has_waited = |next: &Reading| match next {
            Reading::Query(_, asked) => asked.elapsed() >= WAITED,
            Reading::Release(_) => true,
            Reading::Close => false,
        };
        let mut in_vain = 0;
        while in_vain < LOOKS && !self.closing.load(Ordering::Relaxed) {
            std::thread::sleep(WAITED);
            in_vain += 1;
            let mut open = None;
            while let Some(next) = queue.take_if(has_waited) {
                let Reading::Query(query, _) = next else { continue };
                open = self.answer(query, open.take());
                in_vain = 0;
            }
        }
        self.helpers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Waits for running queries to finish and truncates the WAL. New queries block in the
    /// meantime.
    fn empty_wal(&self, path: &Path) {
        let mut in_vain = self.emptying.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.overgrown.load(Ordering::SeqCst) {
            return;
        }
        let began = Instant::now();
        // Back off after a failure, because a hash or a backup may hold a long read transaction.
        if in_vain.is_none_or(|last| began.duration_since(last) >= AGAIN) {
            while self.reading.load(Ordering::SeqCst) > 0 && began.elapsed() < LONGEST {
                std::thread::sleep(WAITED);
            }
            // Overlapping snapshots would otherwise let the WAL grow without bound.
            let slots: Vec<SnapshotSlot> = lock(&self.snapshots).values().cloned().collect();
            for slot in slots {
                *lock(&slot.0) = None;
            }
            let emptied = empty_wal(path).unwrap_or_else(|fault| {
                warn!(log = self.log.0, %fault, "cannot truncate the WAL");
                false
            });
            *in_vain = (!emptied).then(Instant::now);
        }
        // If the WAL is still too large, the next sync sets the flag again.
        self.overgrown.store(false, Ordering::SeqCst);
    }

    /// Runs a query and sends its response. Reuses the connection `open` if it is current, and
    /// returns the connection for reuse unless it failed.
    fn answer(&self, query: Query, mut open: Option<Open>) -> Option<Open> {
        let Query { epoch, path, id, transaction, snapshot } = query;
        self.reading.fetch_add(1, Ordering::SeqCst);
        while self.overgrown.load(Ordering::SeqCst) {
            self.reading.fetch_sub(1, Ordering::SeqCst);
            self.empty_wal(&path);
            self.reading.fetch_add(1, Ordering::SeqCst);
        }
        let mut pinned = snapshot.as_ref().map(|slot| lock(&slot.0));
        let kept = pinned.as_deref_mut().unwrap_or(&mut open);
        let reader = match kept.take().filter(|open| open.epoch == epoch) {
            Some(open) => Ok(open.reader),
            None => SqliteReader::open(&path)
                .inspect(|reader| reader.ends_with(Arc::clone(&self.closing))),
        };
        let result = reader.and_then(|mut reader| {
            if snapshot.is_some() {
                reader.hold_snapshot();
            }
            let result = without_panic(|| reader.query(&transaction, &SqlLimits::default()));
            if let Err(Fault::Corrupt(said)) = &result {
                // A full-text index also reports corruption when it cannot prepare an internal
                // statement.
                return not_damaged(&path, &self.closing, said);
            }
            let result = result?;
            *kept = Some(Open { epoch, reader });
            Ok(result)
        });
        self.reading.fetch_sub(1, Ordering::SeqCst);
        self.open.fetch_sub(1, Ordering::Relaxed);
        // The receiver is gone if the node has stopped.
        let _ = self.answers.send((self.log, epoch, Answer::Queried(id, result)));
        open
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs an integrity check after SQLite reported corruption on a query. Returns a fault if the copy
/// is corrupt, and otherwise an SQL error for the client.
fn not_damaged(
    path: &Path,
    closing: &Arc<AtomicBool>,
    said: &str,
) -> Result<(Position, Outcome), Fault> {
    let at = look_through(path, closing, LOOKS_THROUGH_MS).map_err(|fault| match fault {
        Fault::Corrupt(_) => Fault::Corrupt(said.to_owned()),
        other => Fault::Io(format!("{said}; the integrity check could not be completed: {other}")),
    })?;
    let message = format!("{said}, but an integrity check found no corruption");
    let error = SqlError { kind: SqlErrorKind::Engine, code: 0, message, statement: 0 };
    Ok((at, Err(error)))
}
