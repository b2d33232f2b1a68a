//! Runs the SQLite engines of a node's copies. Each copy has one writer thread and its own reader
//! threads.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::engine::{
    ContentHash, Engine as _, ExecuteResult, Fault, HashScope, Outcome, Position, SqlError,
    SqlErrorKind, SqlLimits, StepResult, Transaction,
};
use quorate_core::shard::{EngineCall, EngineCallKind, EngineResponse, Supervision};
use quorate_core::{Generation, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tracing::warn;

use super::activity::Worker;
use super::mailbox::{Receiver, Sender, mailbox};
use super::readers::{IDLE_TIMEOUT, Query, ReaderPool, TaggedResponse};
use crate::lock;
use crate::snapshot::CopyFiles;
use crate::spool::Spooler;
use crate::sqlite::{HashTask, SqliteEngine, catch_panic, check_copy_integrity, panic_to_fault};

/// When disk space for the logs runs low, the owner reports a write fault for this long so that
/// another server can take over the shard. After that it rejects writes and keeps serving
/// everything else.
const HANDOVER_PERIOD: Duration = Duration::from_secs(3);
/// Time limit of the background integrity check of a suspect copy: one day.
const INTEGRITY_CHECK_TIMEOUT_MS: u64 = 86_400_000;
/// After this long without a write hitting low disk space, the next one starts a new handover
/// period.
const LOW_SPACE_RESET: Duration = Duration::from_secs(60);

struct CopyEngine {
    /// The most recently opened generation.
    live: Generation,
    writer: Sender<EngineCall>,
    readers: ReaderPool,
    closing: Arc<AtomicBool>,
    thread: JoinHandle<()>,
    /// The writer thread, once the copy has been opened.
    worker: Arc<Mutex<Option<Worker>>>,
}

impl CopyEngine {
    /// Closes the mailboxes and returns the threads, which then exit.
    fn into_threads(self) -> EngineThreads {
        let mut threads = self.readers.into_threads();
        threads.push(self.thread);
        EngineThreads(threads)
    }
}

/// The threads of one copy. They exit once their mailboxes are closed.
pub(super) struct EngineThreads(Vec<JoinHandle<()>>);

/// All engines of a node. The queues are unbounded, because the core limits the calls in flight per
/// copy.
pub(super) struct Engines {
    files: CopyFiles,
    spooler: Spooler,
    copies: BTreeMap<LogId, CopyEngine>,
    responses: UnboundedSender<TaggedResponse>,
    /// The time limit of a query, in milliseconds.
    query_time_ms: u64,
}

impl Engines {
    /// Creates an empty set of engines for the data directory `dir`.
    pub(super) fn new(
        dir: &Path,
        spooler: Spooler,
        responses: UnboundedSender<TaggedResponse>,
    ) -> Self {
        let query_time_ms = SqlLimits::default().time_ms;
        Self {
            files: CopyFiles::new(dir),
            spooler,
            copies: BTreeMap::new(),
            responses,
            query_time_ms,
        }
    }

    /// Sets the time limit of queries.
    pub(super) fn limit_queries(&mut self, time: Duration) {
        self.query_time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    }

    /// Sends a call to a copy's engine, starting its threads if necessary. The result arrives on
    /// the response channel.
    pub(super) fn call(&mut self, log: LogId, call: EngineCall) {
        let started = match self.copies.entry(log) {
            Entry::Occupied(copy) => Ok(copy.into_mut()),
            Entry::Vacant(slot) => start(&self.files, &self.spooler, log, &self.responses)
                .map(|copy| slot.insert(copy)),
        };
        let copy = match started {
            Ok(copy) => copy,
            Err(error) => {
                warn!(log = log.0, %error, "cannot spawn engine threads; shard is unavailable on this node");
                // Report exhausted resources rather than an I/O fault, because a new copy would not
                // help.
                let limit = "raise the process limit (TasksMax, ulimit -u)";
                let fault = Fault::Full(format!("cannot spawn engine threads: {error}; {limit}"));
                let _ = self.responses.send((log, call.epoch, EngineResponse::Failed(fault)));
                return;
            }
        };
        let (EngineCall { epoch, kind }, time_ms) = (call, self.query_time_ms);
        // Sending cannot fail: the threads run until these mailboxes are dropped.
        match kind {
            EngineCallKind::Query(id, transaction) => {
                let path = self.files.copy(log, copy.live);
                copy.readers.submit(Query {
                    epoch,
                    path,
                    id,
                    transaction,
                    time_ms,
                    snapshot: None,
                });
            }
            EngineCallKind::QuerySnapshot(id, key, transaction) => {
                let path = self.files.copy(log, copy.live);
                let snapshot = Some(copy.readers.snapshot(key));
                copy.readers.submit(Query { epoch, path, id, transaction, time_ms, snapshot });
            }
            EngineCallKind::CloseSnapshot(key) => copy.readers.close_snapshot(key),
            EngineCallKind::Supervise(Supervision::Probe) => {
                let writer = lock(&copy.worker).as_mut().is_some_and(Worker::is_active);
                let queries = copy.readers.active_queries();
                let _ =
                    self.responses.send((log, epoch, EngineResponse::Active { writer, queries }));
            }
            EngineCallKind::Supervise(Supervision::InterruptWriter) => {
                lock(&copy.worker).iter().for_each(Worker::interrupt);
            }
            EngineCallKind::Supervise(Supervision::InterruptQuery(id)) => {
                copy.readers.interrupt(id)
            }
            kind => {
                if let EngineCallKind::Open { generation, .. } = kind {
                    copy.live = generation;
                    copy.readers.close();
                }
                copy.writer.send(EngineCall { epoch, kind });
            }
        }
    }

    /// Closes the engine of a copy that this node no longer holds. Running statements are
    /// interrupted, because their results are no longer needed. Other work may take longer, and the
    /// copy's files stay in use until the returned threads have exited.
    pub(super) fn close(&mut self, log: LogId) -> Option<EngineThreads> {
        let copy = self.copies.remove(&log)?;
        copy.closing.store(true, Ordering::Relaxed);
        Some(copy.into_threads())
    }

    /// Closes all engines and waits for their threads. Running statements and log application are
    /// interrupted, because building an index can take an hour. A commit in progress is completed.
    pub(super) fn shutdown(&mut self) {
        let copies = std::mem::take(&mut self.copies);
        copies.values().for_each(|copy| copy.closing.store(true, Ordering::Relaxed));
        copies.into_values().for_each(|copy| copy.into_threads().join());
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl EngineThreads {
    /// Waits for the threads to exit.
    pub(super) fn join(self) {
        for thread in self.0 {
            if thread.join().is_err() {
                warn!("engine thread panicked");
            }
        }
    }
}

fn start(
    files: &CopyFiles,
    spooler: &Spooler,
    log: LogId,
    responses: &UnboundedSender<TaggedResponse>,
) -> std::io::Result<CopyEngine> {
    let (writer, calls) = mailbox();
    let files = files.clone();
    let closing = Arc::new(AtomicBool::new(false));
    let readers = ReaderPool::start(log, spooler.clone(), Arc::clone(&closing), responses.clone())?;
    let worker = Arc::default();
    let state = WriterState {
        worker: Arc::clone(&worker),
        files,
        spooler: spooler.for_writes(),
        log,
        generation: Generation::ZERO,
        closing: Arc::clone(&closing),
        wal_too_large: readers.wal_too_large(),
        hashing: None,
        engine: None,
        failed_epoch: None,
        had_disk_fault: false,
        integrity_check: None,
        low_space: None,
    };
    let tx = responses.clone();
    let name = format!("shard-{}-write", log.0);
    let thread = Builder::new().name(name).spawn(move || run_writer(state, calls, &tx))?;
    Ok(CopyEngine { live: Generation::ZERO, writer, readers, closing, thread, worker })
}

/// The fault for a call that arrives while the copy is not open.
const NOT_OPEN: Fault = Fault::Misuse { call: "on the writer", state: "the copy is not open" };

struct WriterState {
    worker: Arc<Mutex<Option<Worker>>>,
    files: CopyFiles,
    spooler: Spooler,
    log: LogId,
    /// The generation that is open.
    generation: Generation,
    closing: Arc<AtomicBool>,
    /// Set to tell the readers that the WAL has grown too large.
    wal_too_large: Arc<AtomicBool>,
    /// The most recent content hash computation.
    hashing: Option<HashTask>,
    engine: Option<SqliteEngine>,
    /// The epoch in which a call failed. Later calls of that epoch are dropped.
    failed_epoch: Option<u64>,
    /// Whether a disk error has occurred since the copy was last opened.
    had_disk_fault: bool,
    /// The background integrity check, started after SQLite reported corruption.
    integrity_check: Option<JoinHandle<Result<Position, Fault>>>,
    /// When a write first and most recently found too little disk space for the logs.
    low_space: Option<(Instant, Instant)>,
}

fn run_writer(
    mut state: WriterState,
    mut calls: Receiver<EngineCall>,
    responses: &UnboundedSender<TaggedResponse>,
) {
    let log = state.log;
    while let Some(EngineCall { epoch, kind }) =
        calls.recv_or_idle(state.idle_timeout(), || state.release_idle_resources())
    {
        if state.failed_epoch == Some(epoch) {
            continue;
        }
        if let EngineCallKind::Hash(mark, scope) = kind {
            let tx = responses.clone();
            // The receiver is gone if the node has stopped.
            state.hash(scope, move |hash| {
                _ = tx.send((log, epoch, EngineResponse::Hashed(mark, hash)))
            });
            continue;
        }
        let response = panic_to_fault(|| state.handle_call(kind)).unwrap_or_else(|fault| {
            if !state.closing.load(Ordering::Relaxed) {
                warn!(log = log.0, %fault, "database engine failed");
            }
            state.failed_epoch = Some(epoch);
            state.had_disk_fault |= matches!(fault, Fault::Io(_) | Fault::Full(_));
            state.engine = None;
            EngineResponse::Failed(fault)
        });
        if responses.send((log, epoch, response)).is_err() {
            return;
        }
    }
}

impl WriterState {
    /// The time without calls after which idle work starts. That work includes a pending vacuum.
    fn idle_timeout(&self) -> Duration {
        let vacuum = self.engine.as_ref().and_then(SqliteEngine::vacuum_delay);
        vacuum.map_or(IDLE_TIMEOUT, |delay| delay.max(Duration::from_secs(1)))
    }

    fn release_idle_resources(&mut self) {
        let Some(engine) = &mut self.engine else { return };
        if let Err(fault) = engine.release_idle_resources() {
            warn!(log = self.log.0, %fault, "cannot flush idle database; it will be reopened");
            (self.engine, self.had_disk_fault) = (None, true);
        }
    }

    fn handle_call(&mut self, kind: EngineCallKind) -> Result<EngineResponse, Fault> {
        if let EngineCallKind::Open { generation, create } = kind {
            self.integrity_check = None;
            return self.open(generation, create);
        }
        if let Some(check) = self.integrity_check.take_if(|check| check.is_finished())
            && let Ok(Err(damage @ Fault::Corrupt(_))) = check.join()
        {
            return Err(damage);
        }
        let Some(engine) = &mut self.engine else { return Err(NOT_OPEN) };
        Ok(match kind {
            EngineCallKind::Execute(batch, limits) => {
                let executed = self.execute(&batch, &limits)?;
                EngineResponse::Executed(self.check_disk_space(executed)?)
            }
            EngineCallKind::Begin(limits) => {
                engine.begin(&limits).map(|()| EngineResponse::Begun)?
            }
            EngineCallKind::Step(statements) => {
                let position_before = engine.position();
                EngineResponse::Stepped(match engine.step(&statements) {
                    Err(Fault::Corrupt(cause)) => {
                        let error = self.handle_corruption(position_before, cause)?;
                        StepResult {
                            rows: Vec::new(),
                            error: Some(error),
                            lost: true,
                            changed: false,
                        }
                    }
                    stepped => stepped?,
                })
            }
            EngineCallKind::Finish => {
                let position_before = engine.position();
                let executed = match engine.finish() {
                    Err(Fault::Corrupt(cause)) => {
                        rejected(self.handle_corruption(position_before, cause)?)
                    }
                    executed => executed?,
                };
                EngineResponse::Executed(self.check_disk_space(executed)?)
            }
            EngineCallKind::Commit(at, records) => {
                engine.commit(at, &records).map(|()| EngineResponse::Committed)?
            }
            EngineCallKind::Rollback => engine.rollback().map(|()| EngineResponse::RolledBack)?,
            EngineCallKind::Apply(entries, records) => {
                engine.apply(&entries, &records).map(|()| EngineResponse::Applied)?
            }
            EngineCallKind::ReadSpool(bytes) => {
                EngineResponse::SpoolRead(engine.read_spool(bytes)?)
            }
            EngineCallKind::ApplyChunk(chunk) => {
                engine.apply_chunk(&chunk).map(|()| EngineResponse::Applied)?
            }
            EngineCallKind::Sync => {
                let synced = engine.sync()?;
                if engine.is_wal_oversized() {
                    self.wal_too_large.store(true, Ordering::SeqCst);
                }
                EngineResponse::Synced(synced)
            }
            EngineCallKind::Open { .. }
            | EngineCallKind::Query(..)
            | EngineCallKind::QuerySnapshot(..)
            | EngineCallKind::CloseSnapshot(_)
            | EngineCallKind::Supervise(_)
            | EngineCallKind::Hash(..) => unreachable!("handled elsewhere"),
        })
    }

    /// Executes a batch. A transaction that makes the engine panic would otherwise be retried
    /// forever, together with the rest of its batch. So after a panic the engine is reopened and
    /// the first transaction is run alone, which always produces a result for it.
    fn execute(
        &mut self,
        batch: &[Transaction],
        limits: &SqlLimits,
    ) -> Result<ExecuteResult, Fault> {
        let Some(engine) = &mut self.engine else { return Err(NOT_OPEN) };
        let position_before = engine.position();
        let (cause, is_corrupt) = match catch_panic(|| engine.execute(batch, limits)) {
            Ok(Err(Fault::Corrupt(cause))) => (cause, true),
            Ok(result) => return result,
            Err(cause) => (cause, false),
        };
        let error = match batch {
            [_] if is_corrupt => self.handle_corruption(position_before, cause)?,
            _ => self.reopen_after_failure(position_before, cause)?,
        };
        match batch {
            [first, _, ..] => self.execute(std::slice::from_ref(first), limits),
            _ => Ok(rejected(error)),
        }
    }

    /// Reopens the engine after a transaction crashed it. Returns the error for that transaction's
    /// client.
    fn reopen_after_failure(&mut self, before: Position, cause: String) -> Result<SqlError, Fault> {
        warn!(log = self.log.0, cause, "transaction crashed the engine; reopening");
        self.open(self.generation, false)?;
        if self.engine.as_ref().is_none_or(|engine| engine.position() != before) {
            // The fault makes the core reopen the copy and replay the missing entries from the log.
            return Err(Fault::Io(format!(
                "{cause}; the most recent commits are missing from the reopened file"
            )));
        }
        Ok(SqlError { kind: SqlErrorKind::Engine, code: 0, message: cause, statement: 0 })
    }

    /// Like [`Self::reopen_after_failure`], for a transaction on which SQLite reported corruption.
    ///
    /// SQLite also reports corruption when a full-text index cannot prepare one of its internal
    /// statements. Trusting that would make one server after another discard a healthy copy. So an
    /// integrity check runs in the background, and the copy stays in use unless it finds
    /// corruption.
    fn handle_corruption(&mut self, before: Position, cause: String) -> Result<SqlError, Fault> {
        let error = self.reopen_after_failure(before, cause)?;
        if self.integrity_check.is_none() {
            let (path, closing) =
                (self.files.copy(self.log, self.generation), Arc::clone(&self.closing));
            let check = move || check_copy_integrity(&path, &closing, INTEGRITY_CHECK_TIMEOUT_MS);
            let thread = Builder::new().name(format!("shard-{}-check", self.log.0)).spawn(check);
            self.integrity_check = Some(thread.map_err(|_| Fault::Corrupt(error.message.clone()))?);
        }
        let message =
            format!("{}; an integrity check of the database has been started", error.message);
        Ok(SqlError { message, ..error })
    }

    /// Returns `executed` if the logs have enough disk space, and otherwise rolls it back and fails
    /// its transactions. A full disk would stop the node, and then not even a database could be
    /// dropped to free space.
    fn check_disk_space(&mut self, executed: ExecuteResult) -> Result<ExecuteResult, Fault> {
        // The shard checks the space for spooled effects, without handing over.
        let is_entry = !executed.effects.is_empty() && executed.spooled == 0;
        if !is_entry || self.files.log_space_shortage().is_none() {
            return Ok(executed);
        }
        self.files.reserve_log_space();
        let Some(message) = self.files.log_space_shortage() else { return Ok(executed) };
        let now = Instant::now();
        let ongoing =
            self.low_space.filter(|(_, last)| now.duration_since(*last) < LOW_SPACE_RESET);
        let since = ongoing.map_or(now, |(since, _)| since);
        self.low_space = Some((since, now));
        if now.duration_since(since) < HANDOVER_PERIOD {
            return Err(Fault::Full(message));
        }
        let Some(engine) = &mut self.engine else { return Err(NOT_OPEN) };
        engine.rollback()?;
        let error = SqlError { kind: SqlErrorKind::Engine, code: 0, message, statement: 0 };
        let rejected = |outcome: Outcome| outcome.and(Err(error.clone()));
        let mut outcomes: Vec<Outcome> = executed.outcomes.into_iter().map(rejected).collect();
        if outcomes.is_empty() {
            // The batch produced only preparatory work. Fail its first transaction, or it would be
            // retried forever.
            outcomes.push(Err(error));
        }
        Ok(ExecuteResult { outcomes, effects: Bytes::new(), spooled: 0 })
    }

    /// Hashes the current content on a separate thread. Only one hash runs at a time.
    fn hash(
        &mut self,
        scope: HashScope,
        respond: impl FnOnce(Result<ContentHash, Fault>) + Send + Clone + 'static,
    ) {
        let busy = self.hashing.as_ref().is_some_and(|hashing| !hashing.is_finished());
        let view = match &self.engine {
            _ if busy => Err(Fault::Io("an earlier hash of this copy is still running".into())),
            Some(engine) => engine.view(scope),
            None => Err(Fault::Misuse { call: "hash", state: "the copy is not open" }),
        };
        let name = format!("shard-{}-hash", self.log.0);
        let respond_on_error = respond.clone();
        match view.and_then(|view| HashTask::start(view, name, respond)) {
            Ok(hashing) => self.hashing = Some(hashing),
            Err(fault) => respond_on_error(Err(fault)),
        }
    }

    fn open(&mut self, generation: Generation, create: bool) -> Result<EngineResponse, Fault> {
        self.engine = None;
        let (files, log) = (&self.files, self.log);
        let mut engine = match create {
            true => files.create(log, generation)?,
            false if self.had_disk_fault => {
                SqliteEngine::open_after_fault(&files.existing_copy(log, generation)?)?
            }
            false => files.open(log, generation)?,
        };
        self.had_disk_fault = false;
        engine.spool_to(self.spooler.clone());
        engine.interrupt_on(Arc::clone(&self.closing))?;
        *lock(&self.worker) = Some(Worker::current(engine.watch()));
        let (position, records) = (engine.position(), engine.metadata()?);
        (self.engine, self.generation) = (Some(engine), generation);
        Ok(EngineResponse::Opened(position, records))
    }
}

/// The result of a single transaction that failed and has no effects.
fn rejected(error: SqlError) -> ExecuteResult {
    ExecuteResult { outcomes: vec![Err(error)], effects: Bytes::new(), spooled: 0 }
}

#[cfg(test)]
mod tests;
