//! The queries of a copy.
//!
//! One thread answers them, one after the other: for short ones that is quickest. Behind a long one the others
//! would wait, so there are helpers while there is more to do: each takes what has waited for a while, and ends
//! when nothing has for longer.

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

/// So many queries of one copy run at the same time, on machines that have the processors for it.
const AT_ONCE_MAX: usize = 4;
/// What has waited for so long a helper takes, and so often it looks.
const WAITED: Duration = Duration::from_millis(5);
/// A helper that finds nothing to do so many times in a row ends.
const LOOKS: u32 = 60;
/// So long it is left alone after that was in vain.
const AGAIN: Duration = Duration::from_secs(60);
/// So long a query at which a copy seems to be damaged may have it looked through.
const LOOKS_THROUGH_MS: u64 = 60_000;
/// How long those who read are waited for: none may take longer.
const LONGEST: Duration = Duration::from_secs(11);

/// A query on its way to a thread.
pub(super) struct Query {
    /// The epoch of the copy in which it was asked.
    pub(super) epoch: u64,
    /// The live copy.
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
    /// The copy is opened again: the file may be another one, or have to be recovered, which SQLite does only
    /// while nobody else has it open.
    Close,
}

/// A copy that is open for reading.
struct Open {
    /// Since when. The file of a later epoch may be another one.
    epoch: u64,
    reader: SqliteReader,
}

/// Who answers the queries of one copy.
pub(super) struct Readers {
    desk: Desk,
    queue: Sender<Reading>,
    /// Those that may still run.
    threads: Vec<JoinHandle<()>>,
}

/// What all threads of a copy share.
#[derive(Clone)]
struct Desk {
    log: LogId,
    answers: UnboundedSender<Answered>,
    /// Queries that are not answered.
    open: Arc<AtomicUsize>,
    helpers: Arc<AtomicUsize>,
    /// What runs is stopped: nobody is told.
    closing: Arc<AtomicBool>,
    /// The WAL is far too long: nobody begins to read before it is emptied.
    overgrown: Arc<AtomicBool>,
    /// When that was tried in vain, last.
    emptying: Arc<Mutex<Option<Instant>>>,
    /// How many read.
    reading: Arc<AtomicUsize>,
    snapshots: Arc<Mutex<BTreeMap<SnapshotKey, SnapshotSlot>>>,
}

impl Readers {
    /// # Errors
    /// The system gives no thread.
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
        let name = format!("shard {} reads", log.0);
        let first = Builder::new().name(name).spawn(move || at.read(queries))?;
        Ok(Self { desk, queue, threads: vec![first] })
    }

    /// To be set when the WAL is far too long.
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
            let name = format!("shard {} reads too", desk.log.0);
            desk.helpers.fetch_add(1, Ordering::Relaxed);
            match Builder::new().name(name).spawn(move || desk.help(&queue)) {
                Ok(thread) => self.threads.push(thread),
                // Then there is one less.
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

    /// Has the file closed before anything else is asked of it.
    pub(super) fn close(&self) {
        self.queue.send(Reading::Close);
    }

    /// Its threads, which end now.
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

    /// Helps out. Nothing stays open in between: whoever opens the copy again could not wait for it.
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

    /// Once nobody reads any more, empties the WAL; those who come meanwhile wait.
    fn empty_wal(&self, path: &Path) {
        let mut in_vain = self.emptying.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.overgrown.load(Ordering::SeqCst) {
            return;
        }
        let began = Instant::now();
        // Somebody else may read it for long: a hash, or a backup.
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
                warn!(log = self.log.0, %fault, "the WAL of a database grows on");
                false
            });
            *in_vain = (!emptied).then(Instant::now);
        }
        // If it is still too long, the next sync says so again.
        self.overgrown.store(false, Ordering::SeqCst);
    }

    /// Answers a query, by the copy as it is `open` or by opening it; it stays open if nothing failed.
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
                // A full-text index says so too when it cannot compile a statement of its own.
                return not_damaged(&path, &self.closing, said);
            }
            let result = result?;
            *kept = Some(Open { epoch, reader });
            Ok(result)
        });
        self.reading.fetch_sub(1, Ordering::SeqCst);
        self.open.fetch_sub(1, Ordering::Relaxed);
        // Whoever asked may be gone with the node.
        let _ = self.answers.send((self.log, epoch, Answer::Queried(id, result)));
        open
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What to tell whoever has sent a query at which SQLite takes the copy at `path` for damaged, unless it is.
fn not_damaged(
    path: &Path,
    closing: &Arc<AtomicBool>,
    said: &str,
) -> Result<(Position, Outcome), Fault> {
    let at = look_through(path, closing, LOOKS_THROUGH_MS).map_err(|fault| match fault {
        Fault::Corrupt(_) => Fault::Corrupt(said.to_owned()),
        other => Fault::Io(format!("{said}. Whether it is could not be found out: {other}")),
    })?;
    let message = format!("{said}, though the database is sound");
    let error = SqlError { kind: SqlErrorKind::Engine, code: 0, message, statement: 0 };
    Ok((at, Err(error)))
}
