//! The writer of a copy: runs the core's calls on its engine, recovers from failures, and closes the
//! files while the copy is idle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use std::time::Duration;

use quorate_node::engine::{
    ContentHash, Engine as _, ExecuteResult, Fault, Pace, SqlLimits, StepResult, Work,
};
use quorate_node::shard::{EngineCallKind, EngineResponse};
use quorate_node::sql::{Position, SqlError, SqlErrorKind};
use quorate_node::{Generation, LogId};
use tracing::warn;

use super::activity::Worker;
use super::file_budget::{ENGINE_FILES, FileBudget};
use quorate_copies::CopyFiles;
use quorate_sqlite::spool::Spooler;
use quorate_sqlite::task::Task;
use quorate_sqlite::tenant::run_for;
use quorate_sqlite::{
    DamageWatch, EndedReader, HashTask, ReadPurpose, ReadView, SqlSummary, SqliteEngine,
    catch_panic, check_copy_integrity, panic_to_fault,
};
use quorate_system::lock;

/// Time limit of the background integrity check of a suspect copy: one day.
const INTEGRITY_CHECK_TIMEOUT_MS: u64 = 86_400_000;

/// The fault for a call that arrives while the copy is not open.
const NOT_OPEN: Fault = Fault::Misuse { call: "on the writer", state: "the copy is not open" };

pub(super) struct Writer {
    /// The thread of the running call.
    worker: Arc<Mutex<Option<Worker>>>,
    files: CopyFiles,
    budget: Arc<FileBudget>,
    spooler: Spooler,
    log: LogId,
    /// The generation that is open.
    generation: Generation,
    closing: Arc<AtomicBool>,
    /// The scrubs that may still be running. The core limits their number.
    hashing: Vec<HashTask>,
    engine: Option<Box<SqliteEngine>>,
    /// The position at which the idle engine was closed. The core still considers it open.
    suspended_at: Option<Position>,
    /// Damage that was found while the engine was being suspended. The next call reports it.
    idle_damage: Option<Fault>,
    /// The epoch in which a call failed. Later calls of that epoch are dropped.
    failed_epoch: Option<u64>,
    /// Whether a disk error has occurred since the copy was last opened.
    had_disk_fault: bool,
    /// The background integrity check, started after SQLite reported corruption.
    integrity_check: Option<Task<Result<Position, Fault>>>,
}

impl Writer {
    pub(super) fn new(
        log: LogId,
        files: CopyFiles,
        budget: Arc<FileBudget>,
        spooler: Spooler,
        closing: Arc<AtomicBool>,
        worker: Arc<Mutex<Option<Worker>>>,
    ) -> Self {
        Self {
            worker,
            files,
            budget,
            spooler,
            log,
            generation: Generation::ZERO,
            closing,
            hashing: Vec::new(),
            idle_damage: None,
            engine: None,
            suspended_at: None,
            failed_epoch: None,
            had_disk_fault: false,
            integrity_check: None,
        }
    }

    /// Whether calls of this epoch must be dropped.
    pub(super) fn has_failed(&self, epoch: u64) -> bool {
        self.failed_epoch == Some(epoch)
    }

    /// Runs a call other than a query, a hash or a supervision call.
    pub(super) fn call(&mut self, epoch: u64, kind: EngineCallKind) -> EngineResponse {
        let response = DamageWatch::start().check(panic_to_fault(|| self.handle_call(kind)));
        *lock(&self.worker) = None;
        response.unwrap_or_else(|fault| self.fail(epoch, fault))
    }

    /// Like [`Self::call`], on a thread that must not be held up. Returns `None` if the call has to run on
    /// a worker, and has then changed nothing.
    pub(super) fn call_briefly(
        &mut self,
        epoch: u64,
        kind: &EngineCallKind,
    ) -> Option<EngineResponse> {
        // A worker opens a suspended engine, and collects the result of a check. A failed engine is gone.
        let (Some(engine), None) = (&mut self.engine, &self.integrity_check) else { return None };
        let caller = match kind {
            EngineCallKind::Step(step) => step.caller.clone(),
            EngineCallKind::Execute(batch, _) => batch.first().and_then(|it| it.caller.clone()),
            _ => None,
        };
        let mut perform = || panic_to_fault(|| engine.perform_briefly(kind));
        let response = DamageWatch::start().check(match kind {
            EngineCallKind::Step(_) | EngineCallKind::Execute(..) => run_for(caller, None, perform),
            _ => perform(),
        });
        response.unwrap_or_else(|fault| Some(self.fail(epoch, fault)))
    }

    /// Reopens a suspended engine. Returns a response only if that fails.
    pub(super) fn check_files(&mut self, epoch: u64) -> Option<EngineResponse> {
        panic_to_fault(|| self.resume()).err().map(|fault| self.fail(epoch, fault))
    }

    fn fail(&mut self, epoch: u64, fault: Fault) -> EngineResponse {
        if !self.closing.load(Ordering::Relaxed) {
            warn!(log = self.log.0, %fault, "database engine failed");
        }
        self.failed_epoch = Some(epoch);
        self.hashing.iter().for_each(HashTask::cancel);
        self.had_disk_fault |= matches!(fault, Fault::Io(_) | Fault::Full(_));
        (self.engine, self.suspended_at) = (None, None);
        EngineResponse::Failed(fault)
    }

    /// The position of the copy while its engine is suspended.
    pub(super) fn suspended_at(&self) -> Option<Position> {
        self.suspended_at
    }

    /// Truncates the WAL if it has exceeded its limit, and logs the readers of `database` that had
    /// to be ended for that. Returns a response only if the engine fails.
    pub(super) fn enforce_wal_limit(
        &mut self,
        epoch: u64,
        database: &str,
    ) -> Option<EngineResponse> {
        let (engine, log) = (self.engine.as_mut()?, self.log.0);
        let mut on_end = |EndedReader { purpose, age, wal_bytes }| {
            let (task, sql) = match purpose {
                ReadPurpose::Query(query) => (None, Some(SqlSummary::of(&query).redacted())),
                ReadPurpose::Snapshot(sql) => (None, Some(sql.redacted())),
                ReadPurpose::Task(name) => (Some(name), None),
            };
            let ms = age.as_millis();
            warn!(?database, log, ms, wal_bytes, task, sql, "ended a reader that pinned the WAL");
        };
        let on_pause = |deadline| *lock(&self.worker) = Some(Worker::waiting_until(deadline));
        let enforced = panic_to_fault(|| engine.enforce_wal_limit(&on_pause, &mut on_end));
        *lock(&self.worker) = None;
        enforced.err().map(|fault| self.fail(epoch, fault))
    }

    /// The time until a pending vacuum is due, if there is one.
    pub(super) fn vacuum_delay(&self) -> Option<Duration> {
        self.engine.as_ref()?.vacuum_delay()
    }

    /// Whether the engine is open, and could be suspended without further work.
    pub(super) fn is_open_and_idle(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| engine.is_idle())
    }

    /// Makes an idle copy durable and closes its files. Returns false if they have to stay open.
    pub(super) fn suspend(&mut self) -> bool {
        let Some(engine) = &mut self.engine else { return true };
        match panic_to_fault(|| engine.release_idle_resources()) {
            Ok(true) => self.suspended_at = Some(engine.position()),
            Ok(false) => return false,
            Err(fault) => {
                warn!(log = self.log.0, %fault, "cannot flush idle database; it will be reopened");
                self.had_disk_fault = true;
                self.idle_damage = matches!(fault, Fault::Corrupt(_)).then_some(fault);
            }
        }
        self.engine = None;
        true
    }

    /// Reopens a suspended engine. The file is never created, and must not have changed.
    fn resume(&mut self) -> Result<(), Fault> {
        self.idle_damage.take().map_or(Ok(()), Err)?;
        let Some(expected) = self.suspended_at else { return Ok(()) };
        match self.open(self.generation, false) {
            Ok(EngineResponse::Opened(position, ..)) if position == expected => Ok(()),
            opened => {
                // The fault makes the core reopen the copy and compare it with the log.
                self.engine = None;
                let index = expected.index;
                let message = format!("the copy was closed at entry {index} and has changed since");
                opened.and(Err(Fault::Io(message)))
            }
        }
    }

    fn handle_call(&mut self, kind: EngineCallKind) -> Result<EngineResponse, Fault> {
        if let EngineCallKind::Open { generation, create } = kind {
            (self.integrity_check, self.idle_damage) = (None, None);
            self.hashing.iter().for_each(HashTask::cancel);
            *lock(&self.worker) = Some(Worker::current(None));
            return self.open(generation, create);
        }
        if let Some(check) = self.integrity_check.take_if(|check| check.is_finished())
            && let Ok(Err(damage @ Fault::Corrupt(_))) = check.join()
        {
            return Err(damage);
        }
        if self.suspended_at.is_some() {
            *lock(&self.worker) = Some(Worker::current(None));
        }
        self.resume()?;
        let Some(engine) = &mut self.engine else { return Err(NOT_OPEN) };
        *lock(&self.worker) = Some(Worker::current(Some(engine.watch())));
        if let EngineCallKind::Execute(batch, limits) = &kind {
            // The memory of a batch is charged to the user of its first transaction.
            let caller = batch.first().and_then(|first| first.caller.clone());
            let executed = run_for(caller, None, || self.execute(batch, limits));
            return executed.map(EngineResponse::Executed);
        }
        // A failed checksum is certain. Other reports of corruption have to be confirmed.
        let (damage, before) = (DamageWatch::start(), engine.position());
        let response = match &kind {
            EngineCallKind::Step(step) => {
                run_for(step.caller.clone(), None, || kind.perform(&mut **engine))
            }
            _ => kind.perform(&mut **engine),
        };
        match (kind, response) {
            (EngineCallKind::Commit(..) | EngineCallKind::Apply(..), Ok(response)) => {
                engine.checkpoint_in_background().map(|()| response)
            }
            (EngineCallKind::Step(_), Err(Fault::Corrupt(cause))) if damage.is_clean() => {
                let error = self.handle_corruption(before, cause)?;
                Ok(EngineResponse::Stepped(StepResult::lost(error)))
            }
            (EngineCallKind::Finish, Err(Fault::Corrupt(cause))) if damage.is_clean() => {
                Ok(EngineResponse::Executed(rejected(self.handle_corruption(before, cause)?)))
            }
            (_, response) => response,
        }
    }

    /// Executes a batch. A transaction that makes the engine panic would otherwise be retried
    /// forever, together with the rest of its batch. So after a panic the engine is reopened and
    /// the first transaction is run alone, which always produces a result for it.
    fn execute(&mut self, batch: &[Work], limits: &SqlLimits) -> Result<ExecuteResult, Fault> {
        let Some(engine) = &mut self.engine else { return Err(NOT_OPEN) };
        let position_before = engine.position();
        let damage = DamageWatch::start();
        let (cause, is_corrupt) = match catch_panic(|| engine.execute(batch, limits)) {
            Ok(Err(Fault::Corrupt(cause))) if damage.is_clean() => (cause, true),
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
        Ok(SqlError::new(SqlErrorKind::Engine, 0, cause))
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
            let task = Task::start(format!("shard-{}-check", self.log.0), check);
            self.integrity_check = Some(task.map_err(|_| Fault::Corrupt(error.message.clone()))?);
        }
        let message =
            format!("{}; an integrity check of the database has been started", error.message);
        Ok(SqlError { message, ..error })
    }

    /// Scrubs the current content on a separate thread. Returns a response if the engine has failed.
    pub(super) fn hash(
        &mut self,
        epoch: u64,
        pace: Pace,
        respond: impl FnOnce(Result<ContentHash, Fault>) + Send + Clone + 'static,
    ) -> Option<EngineResponse> {
        self.hashing.retain(|task| !task.is_finished());
        // An earlier scrub has been given up, or delays this one.
        self.hashing.iter().for_each(HashTask::hurry);
        // A suspended engine stays closed, unless its file is not as expected.
        let closed = self.suspended_at.and_then(|at| {
            let view = ReadView::open(&self.files.copy(self.log, self.generation));
            view.ok().filter(|view| view.position() == at)
        });
        let failed = if closed.is_none() { self.check_files(epoch) } else { None };
        let view = match (closed, &failed, &self.engine) {
            (Some(view), ..) => Ok(view),
            (_, Some(EngineResponse::Failed(fault)), _) => Err(fault.clone()),
            (.., Some(engine)) => engine.view(),
            (.., None) => Err(Fault::Misuse { call: "hash", state: "the copy is not open" }),
        };
        let name = format!("shard-{}-hash", self.log.0);
        let respond_on_error = respond.clone();
        match view.and_then(|view| HashTask::start(view, pace, name, respond)) {
            Ok(task) => self.hashing.push(task),
            Err(fault) => respond_on_error(Err(fault)),
        }
        failed
    }

    fn open(&mut self, generation: Generation, create: bool) -> Result<EngineResponse, Fault> {
        (self.engine, self.suspended_at) = (None, None);
        let _permit = self.budget.acquire(ENGINE_FILES)?;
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
        *lock(&self.worker) = Some(Worker::current(Some(engine.watch())));
        let opened =
            EngineResponse::Opened(engine.position(), engine.metadata()?, engine.file_bytes());
        (self.engine, self.generation) = (Some(Box::new(engine)), generation);
        Ok(opened)
    }
}

/// The result of a single transaction that failed and has no effects.
fn rejected(error: SqlError) -> ExecuteResult {
    ExecuteResult::without_effects(vec![Err(error).into()])
}
