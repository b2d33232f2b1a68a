//! Schedules the SQLite calls of a node's copies on a shared [`WorkerPool`].
//!
//! A copy's writer calls run one at a time and in order, and its queries run concurrently. A copy
//! has no thread of its own, and an idle one has no open files.

mod job;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::time::{Duration, Instant};

use quorate_node::engine::{PrivateResult, Work};
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse, Supervision};
use quorate_node::sql::{Position, Response};
use quorate_node::{DirectRead, DirectStep, Generation, LogId};

pub(super) use self::job::EngineJob;
use super::activity::Worker;
use super::direct_reads::Backoff;
use super::file_budget::{ENGINE_FILES, FileBudget, FileUser};
use super::pool::{Job, WorkerPool};
use super::readers::{Query, QueueNeeds, Readers};
use super::writer::Writer;
use quorate_copies::CopyFiles;
use quorate_sqlite::SqliteReader;
use quorate_sqlite::spool::Spooler;
use quorate_system::{lock, open_files};

/// A copy that is idle for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Only this many of the most recently used copies get [`IDLE_TIMEOUT`], and only as many as fit in
/// a third of the limit on open files.
const RECENT_COPIES: u64 = 24;
/// While more copies than this may have open files, one that the core opens is closed again at once. A
/// node that starts opens all of them.
const OPENED_COPIES_MAX: usize = 128;
/// The idle timeout of the other copies, and of those with a pending vacuum.
const SHORT_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The recently used copies may take this fraction (1/n) of the limit on open files.
const RECENT_FILES_DIVISOR: u64 = 3;

/// An engine's response, tagged with its shard's log and the epoch of the call.
pub(super) type TaggedResponse = (LogId, u64, EngineResponse);

/// State shared by all copies.
struct Shared {
    pool: WorkerPool,
    budget: Arc<FileBudget>,
    respond: Box<dyn Fn(TaggedResponse) + Send + Sync>,
}

/// All engines of a node. The queues are unbounded, because the core limits the calls in flight per
/// copy.
pub(super) struct Engines {
    shared: Arc<Shared>,
    files: CopyFiles,
    spooler: Spooler,
    copies: BTreeMap<LogId, CopyEntry>,
    /// The copies that may have open files.
    open: BTreeSet<LogId>,
}

struct CopyEntry {
    engine: Arc<CopyEngine>,
    /// The file of the most recently opened generation.
    path: Arc<Path>,
    /// Whether a [`WriterJob::Suspend`] was queued after the last call.
    suspend_requested: bool,
    closed: EngineClosed,
}

/// The part of a copy that its jobs share.
pub(super) struct CopyEngine {
    log: LogId,
    /// The name of the database, for log lines.
    database: OnceLock<String>,
    shared: Arc<Shared>,
    closing: Arc<AtomicBool>,
    queue: Mutex<WriterQueue>,
    writer: Mutex<Writer>,
    /// The thread of the running writer call.
    worker: Arc<Mutex<Option<Worker>>>,
    readers: Readers,
    direct_reads: Backoff,
    last_used: Mutex<Instant>,
    has_pending_vacuum: AtomicBool,
    /// Whether the last [`WriterJob::Suspend`] has closed all files.
    is_suspended: AtomicBool,
    /// The log index at which the engine is suspended, or 0.
    suspended_index: AtomicU64,
    /// Declared last, so that it is dropped after the connections.
    _closed: mpsc::Sender<Infallible>,
}

#[derive(Default)]
struct WriterQueue {
    jobs: VecDeque<WriterJob>,
    /// Whether a job is draining the queue, or is about to.
    is_scheduled: bool,
}

#[expect(clippy::large_enum_variant, reason = "nearly all jobs are the large variant")]
enum WriterJob {
    Call(EngineCall),
    /// Closes the files of an idle copy.
    Suspend,
    /// Reopens a suspended copy after a query of this epoch failed or saw an earlier state, so that
    /// the core learns if the file is gone or was replaced.
    CheckFiles(u64),
}

/// Waits for a closed copy to release its files.
pub(super) struct EngineClosed(mpsc::Receiver<Infallible>);

impl EngineClosed {
    /// Blocks until the copy's jobs have finished and its connections are closed.
    pub(super) fn wait(self) {
        let Err(mpsc::RecvError) = self.0.recv();
    }
}

impl Engines {
    /// Creates an empty set of engines for the data directory `dir`. `respond` is called on the
    /// thread that ran the call, and may make further calls.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn new(
        dir: &Path,
        spooler: Spooler,
        respond: impl Fn(TaggedResponse) + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let pool = WorkerPool::start()?;
        Ok(Self {
            shared: Arc::new(Shared { pool, budget: Arc::default(), respond: Box::new(respond) }),
            files: CopyFiles::new(dir),
            spooler,
            copies: BTreeMap::new(),
            open: BTreeSet::new(),
        })
    }

    pub(super) fn pool(&self) -> WorkerPool {
        self.shared.pool.clone()
    }

    /// Passes a call to a copy's engine. Never blocks.
    pub(super) fn call(&mut self, log: LogId, call: EngineCall) -> Option<EngineJob> {
        let (shared, files, spooler) = (&self.shared, &self.files, &self.spooler);
        let copy =
            self.copies.entry(log).or_insert_with(|| CopyEntry::new(log, shared, files, spooler));
        copy.suspend_requested = false;
        self.open.insert(log);
        let (engine, queued_at) = (&copy.engine, Instant::now());
        // A scrub does not keep a copy open.
        if !matches!(call.kind, EngineCallKind::Hash(..)) {
            *lock(&engine.last_used) = queued_at;
        }
        let EngineCall { epoch, kind } = call;
        let query = |id, (transaction, time_ms), snapshot, private| {
            let path = Arc::clone(&copy.path);
            Query { epoch, path, id, transaction, time_ms, snapshot, private, queued_at }
        };
        let step = |query| Some(EngineJob::Step(Arc::clone(engine), Box::new(query)));
        match kind {
            EngineCallKind::Query(id, transaction, time_ms) => {
                let query = query(id, (transaction, time_ms), None, None);
                engine.serve_queries(engine.readers.enqueue(query)).map(EngineJob::Blocking)
            }
            EngineCallKind::QuerySnapshot(id, snapshot, transaction, time_ms) => step(query(
                id,
                (transaction, time_ms),
                Some(engine.readers.snapshot(snapshot)),
                None,
            )),
            EngineCallKind::PrivateStep(id, key, work, options) => {
                step(query(id, (work, options.limits.time_ms), None, Some((key, options))))
            }
            EngineCallKind::CloseSnapshot(snapshot) => {
                // The engine is kept too, so that `EngineClosed` waits for this connection.
                let engine = Arc::clone(engine);
                match engine.readers.remove_workspace(snapshot) {
                    Some(workspace) => Some(EngineJob::CloseWorkspace(engine, workspace)),
                    None => {
                        let held = (engine.readers.remove_snapshot(snapshot)?, engine);
                        Some(EngineJob::Blocking(Box::new(move || drop(held))))
                    }
                }
            }
            EngineCallKind::Supervise(Supervision::Probe) => {
                // A job, because it reads procfs.
                let engine = Arc::clone(engine);
                Some(EngineJob::Blocking(Box::new(move || {
                    let writer = lock(&engine.worker).as_mut().is_some_and(Worker::is_active);
                    let queries = engine.readers.active_queries();
                    (engine.shared.respond)((
                        log,
                        epoch,
                        EngineResponse::Active { writer, queries },
                    ));
                })))
            }
            EngineCallKind::Supervise(Supervision::InterruptWriter) => {
                lock(&engine.worker).iter().for_each(Worker::interrupt);
                None
            }
            EngineCallKind::Supervise(Supervision::InterruptQuery(id)) => {
                engine.readers.interrupt(id);
                None
            }
            EngineCallKind::Open { generation, .. } => {
                copy.path = files.copy(log, generation).into();
                let job = engine.submit_write(WriterJob::Call(EngineCall { epoch, kind }));
                match self.open.len() > OPENED_COPIES_MAX {
                    true => job.or(copy.suspend()),
                    false => job,
                }
            }
            kind => engine.submit_write(WriterJob::Call(EngineCall { epoch, kind })),
        }
    }

    /// The engine of a copy, for reads that do not pass through [`Engines::call`].
    pub(super) fn engine(&self, log: LogId) -> Weak<CopyEngine> {
        self.copies.get(&log).map_or_else(Weak::new, |copy| Arc::downgrade(&copy.engine))
    }

    /// Records the database to which a copy belongs.
    pub(super) fn name_copy(&self, log: LogId, database: &str) {
        if let Some(copy) = self.copies.get(&log) {
            copy.engine.database.get_or_init(|| database.to_owned());
        }
    }

    /// Returns the jobs that close the files of idle copies. Call about once a second.
    pub(super) fn suspend_idle(&mut self, now: Instant) -> Vec<EngineJob> {
        let copies = &mut self.copies;
        self.open.retain(|log| {
            copies.get(log).is_some_and(|copy| {
                !(copy.suspend_requested && copy.engine.is_suspended.load(Ordering::SeqCst))
            })
        });
        let mut open: Vec<LogId> = self.open.iter().copied().collect();
        open.sort_by_cached_key(|log| Reverse(copies.get(log).map(|copy| copy.engine.last_used())));
        let recent = RECENT_COPIES.min(open_files::limit() / RECENT_FILES_DIVISOR / ENGINE_FILES);
        let suspend = |(rank, log)| {
            let copy = copies.get_mut(&log)?;
            let can_wait = rank < recent && !copy.engine.has_pending_vacuum.load(Ordering::SeqCst);
            let timeout = if can_wait { IDLE_TIMEOUT } else { SHORT_IDLE_TIMEOUT };
            let is_due = now.duration_since(copy.engine.last_used()) >= timeout;
            if !is_due || lock(&copy.engine.queue).is_scheduled {
                return None;
            }
            copy.suspend()
        };
        (0..).zip(open).filter_map(suspend).collect()
    }

    /// Closes the engine of a copy that this node no longer holds. Running statements are
    /// interrupted, because their results are no longer needed. Other work may take longer.
    pub(super) fn close(&mut self, log: LogId) -> Option<EngineClosed> {
        let CopyEntry { engine, closed, .. } = self.copies.remove(&log)?;
        engine.closing.store(true, Ordering::Relaxed);
        self.shared.pool.submit(Box::new(move || drop(engine)));
        Some(closed)
    }

    /// Closes all engines and waits for them. Running statements and log application are
    /// interrupted, because building an index can take an hour. A commit in progress is completed.
    pub(super) fn shutdown(&mut self) {
        let logs: Vec<LogId> = self.copies.keys().copied().collect();
        let closed: Vec<EngineClosed> =
            logs.into_iter().filter_map(|log| self.close(log)).collect();
        closed.into_iter().for_each(EngineClosed::wait);
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        self.shutdown();
        self.shared.pool.stop();
    }
}

impl CopyEntry {
    /// Has the files closed after the calls that are queued.
    fn suspend(&mut self) -> Option<EngineJob> {
        self.suspend_requested = true;
        self.engine.is_suspended.store(false, Ordering::SeqCst);
        self.engine.submit_write(WriterJob::Suspend)
    }

    fn new(log: LogId, shared: &Arc<Shared>, files: &CopyFiles, spooler: &Spooler) -> Self {
        let (closing, worker) = (Arc::<AtomicBool>::default(), Arc::<Mutex<_>>::default());
        let spooler = spooler.for_shard(log);
        let writer = Writer::new(
            log,
            files.clone(),
            shared.budget.clone(),
            spooler.for_writes(),
            closing.clone(),
            worker.clone(),
        );
        let (_closed, closed) = mpsc::channel();
        let engine = CopyEngine {
            log,
            database: OnceLock::new(),
            shared: Arc::clone(shared),
            queue: Mutex::default(),
            writer: Mutex::new(writer),
            worker,
            readers: Readers::new(shared.budget.clone(), spooler, Arc::clone(&closing)),
            direct_reads: Backoff::default(),
            closing,
            last_used: Mutex::new(Instant::now()),
            has_pending_vacuum: AtomicBool::default(),
            is_suspended: AtomicBool::default(),
            suspended_index: AtomicU64::default(),
            _closed,
        };
        let engine = Arc::new(engine);
        shared.budget.register(Arc::<CopyEngine>::downgrade(&engine));
        Self {
            engine,
            path: files.copy(log, Generation::ZERO).into(),
            suspend_requested: false,
            closed: EngineClosed(closed),
        }
    }
}

impl CopyEngine {
    /// Runs a read on the calling thread, if that takes little time.
    pub(super) fn read_directly(
        self: &Arc<Self>,
        read: DirectRead,
        transaction: &Work,
    ) -> Option<Response> {
        if !SqliteReader::may_be_brief(transaction) {
            return None;
        }
        *lock(&self.last_used) = Instant::now();
        quorate_sqlite::tenant::note_work(transaction.caller.as_deref());
        let close = |connection| self.drop_on_pool(connection);
        self.direct_reads.run(|| {
            let (at, outcome) = self.readers.run_briefly(read, transaction, close)?;
            read.finish(at, outcome)
        })
    }

    /// Makes the engine call of a step on the calling thread, if that takes little time. A worker meets any
    /// fault again, and reports it.
    pub(super) fn step_directly(
        self: &Arc<Self>,
        step: &DirectStep,
    ) -> Option<(Position, PrivateResult)> {
        let call = step.call()?;
        *lock(&self.last_used) = Instant::now();
        self.readers.step_in_workspace(step.epoch, call, &|it| self.drop_on_pool(it))?.ok()
    }

    /// Closes a connection for a thread that must not block.
    fn drop_on_pool(self: &Arc<Self>, connection: Box<dyn Send>) {
        // The engine is kept too, so that `EngineClosed` waits for this connection.
        let held = (connection, Arc::clone(self));
        self.shared.pool.submit(Box::new(move || drop(held)));
    }

    /// Drops a reference on a thread that must not block, as closing the connections may.
    pub(super) fn release(self: Arc<Self>) {
        if let Some(last) = Arc::into_inner(self) {
            last.shared.pool.clone().submit(Box::new(move || drop(last)));
        }
    }

    /// Schedules a check of the query queue, and returns a consumer for it, as far as needed.
    fn serve_queries(self: &Arc<Self>, needs: QueueNeeds) -> Option<Job> {
        if needs.check {
            let engine = Arc::clone(self);
            self.shared.pool.defer(Box::new(move || {
                let job = engine.serve_queries(engine.readers.check_queue());
                job.into_iter().for_each(|job| engine.shared.pool.submit(job));
                engine.release();
            }));
        }
        let engine = needs.consumer.then(|| Arc::clone(self))?;
        Some(Box::new(move || engine.drain_queries()))
    }

    fn drain_queries(self: &Arc<Self>) {
        while let Some(query) = self.readers.dequeue() {
            let response = match &query.private {
                Some((key, options)) => EngineResponse::PrivateStepped(
                    query.id,
                    self.readers.step(&query, (*key, options)),
                ),
                None => EngineResponse::Queried(query.id, self.readers.run(&query)),
            };
            (self.shared.respond)(self.conclude_query(query, response));
        }
    }

    /// Tags the response to a query, and has the files checked if it gives reason to doubt them.
    fn conclude_query(self: &Arc<Self>, query: Query, response: EngineResponse) -> TaggedResponse {
        let closed_at = self.suspended_index.load(Ordering::SeqCst);
        let is_doubtful = match &response {
            EngineResponse::Queried(_, Ok((at, _)))
            | EngineResponse::PrivateStepped(_, Ok((at, _))) => at.index.0 < closed_at,
            _ => true,
        };
        if is_doubtful && let Some(job) = self.submit_write(WriterJob::CheckFiles(query.epoch)) {
            job.submit(&self.shared.pool);
        }
        (self.log, query.epoch, response)
    }

    /// Queues work for the writer. Returns the job that drains the queue, unless one exists.
    fn submit_write(self: &Arc<Self>, job: WriterJob) -> Option<EngineJob> {
        let mut queue = lock(&self.queue);
        queue.jobs.push_back(job);
        let was_scheduled = std::mem::replace(&mut queue.is_scheduled, true);
        (!was_scheduled).then(|| EngineJob::Writes(Arc::clone(self)))
    }

    /// Takes the writer's next job. If there is none, the caller no longer drains the queue.
    fn next_write(&self) -> Option<WriterJob> {
        let mut queue = lock(&self.queue);
        let job = queue.jobs.pop_front();
        queue.is_scheduled = job.is_some();
        job
    }

    fn drain_writes(&self) {
        while let Some(job) = self.next_write() {
            if let Some((epoch, response)) = self.run_write(job) {
                (self.shared.respond)((self.log, epoch, response));
                // This follows the response, because reads may be waiting for that.
                let database = self.database.get().map_or("", String::as_str);
                let failed = lock(&self.writer).enforce_wal_limit(epoch, database);
                if let Some(failed) = failed {
                    (self.shared.respond)((self.log, epoch, failed));
                }
            }
        }
    }

    fn run_write(&self, job: WriterJob) -> Option<(u64, EngineResponse)> {
        let mut writer = lock(&self.writer);
        let response = match job {
            WriterJob::Suspend if writer.vacuum_delay().is_some_and(|left| !left.is_zero()) => None,
            WriterJob::Suspend => {
                let readers_closed = self.readers.close_idle();
                self.is_suspended.store(writer.suspend() && readers_closed, Ordering::SeqCst);
                None
            }
            WriterJob::CheckFiles(epoch) | WriterJob::Call(EngineCall { epoch, .. })
                if writer.has_failed(epoch) =>
            {
                None
            }
            WriterJob::CheckFiles(epoch) if epoch != self.readers.epoch() => None,
            WriterJob::CheckFiles(epoch) => writer.check_files(epoch).map(|failed| (epoch, failed)),
            WriterJob::Call(EngineCall { epoch, kind: EngineCallKind::Hash(mark, pace) }) => {
                let (log, shared) = (self.log, Arc::clone(&self.shared));
                let respond =
                    move |hash| (shared.respond)((log, epoch, EngineResponse::Hashed(mark, hash)));
                writer.hash(epoch, pace, respond).map(|failed| (epoch, failed))
            }
            WriterJob::Call(EngineCall { epoch, kind }) => {
                if let EngineCallKind::Open { .. } = kind {
                    self.readers.begin_epoch(epoch);
                }
                Some((epoch, writer.call(epoch, kind)))
            }
        };
        self.publish_state(&writer);
        response
    }

    /// Copies what other threads need to know out of the writer.
    fn publish_state(&self, writer: &Writer) {
        self.has_pending_vacuum.store(writer.vacuum_delay().is_some(), Ordering::SeqCst);
        let suspended_index = writer.suspended_at().map_or(0, |at| at.index.0);
        self.suspended_index.store(suspended_index, Ordering::SeqCst);
    }
}

impl FileUser for CopyEngine {
    fn last_used(&self) -> Instant {
        *lock(&self.last_used)
    }

    fn close_idle_files(&self) -> bool {
        let has_readers = self.readers.has_idle();
        self.readers.close_idle();
        let is_scheduled = lock(&self.queue).is_scheduled;
        // The calling thread may hold the lock of a writer, even this one.
        let writer = (!is_scheduled).then(|| self.writer.try_lock().ok()).flatten();
        let Some(mut writer) = writer.filter(|writer| writer.is_open_and_idle()) else {
            return has_readers;
        };
        let is_closed = writer.suspend();
        self.publish_state(&writer);
        is_closed || has_readers
    }
}

#[cfg(test)]
mod tests;
