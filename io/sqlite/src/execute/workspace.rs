//! Workspaces: connections that run a transaction without the engine's writer.
//!
//! A workspace is an [`Executor`] whose connection SQLite treats as *private* (see the patches in
//! `io/sqlite-sys/patches`). Its write transactions take no lock and never reach the WAL. Their changes
//! stay in the page cache, over an ordinary read snapshot, until they are rolled back. Statements
//! therefore run through the same code as when the writer repeats them.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use quorate_engine::{
    Fault, Fingerprint, PrivateOptions, PrivateResult, PrivateStep, Touched, Work,
};
use quorate_sql::{Digest, Position, SqlError, SqlErrorKind, StatementKind};
use rusqlite::{InterruptHandle, Statement};

use super::authorizer::StatementInfo;
use super::brief::{has_brief_journal, is_brief_step, rolls_back_to_savepoint};
use super::describe::writes;
use super::executor::Executor;
use super::interactive::InteractiveState;
use super::reader::checks_integrity;
use super::temp_schema::TempSchema;
use super::watch::StatementWatch;
use crate::checksum::damage::DamageWatch;
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::inputs::with_ends;
use crate::ffi::reads::with_rows_read;
use crate::ffi::{brief, has_deferred_violations};
use crate::files::open::{BEGIN_IMMEDIATE, ConnectionRole, READ_SCHEMA_VERSION, read_meta};
use crate::spool::Spooler;

/// A workspace whose steps have taken longer than this is worth keeping.
const REBUILD_TIME_MAX: Duration = Duration::from_millis(100);

/// The rights of the statements in a workspace.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrivateMode {
    may_write: bool,
}

/// The error for a statement that only the writer can run. SQLite reports the same kind when the
/// changes no longer fit in the page cache.
pub(super) fn needs_lock() -> ExecError {
    refusal(SqlErrorKind::ReadOnly, "the statement needs the write lock")
}

impl Executor {
    /// In a workspace, fails unless this compiled statement may run there.
    pub(super) fn check_private(
        &self,
        (statement, sql): (&Statement<'_>, &str),
        info: &StatementInfo,
    ) -> Result<(), ExecError> {
        let Some(mode) = self.private else { return Ok(()) };
        let changes_more = info.changes_schema
            || info.analyzes
            || info.writes_statistics
            || info.writes_sequences
            || self.temp.in_use;
        let is_allowed = mode.may_write && info.writes && !changes_more;
        // The check does not refresh what FTS5 has cached; see `SqliteReader`.
        let is_misled = self.has_virtual_tables && checks_integrity(sql);
        if writes(statement, info) && !is_allowed || is_misled {
            return Err(needs_lock());
        }
        Ok(())
    }
}

/// The transaction in a workspace.
struct OpenTransaction {
    txn: InteractiveState,
    /// The position of its snapshot.
    at: Position,
    /// Whether it has written or is expected to.
    is_writer: bool,
    /// How long its steps have taken.
    cost: Duration,
}

/// A private connection to a copy. It holds one transaction at a time, and is reused for others.
pub struct Workspace {
    executor: Executor,
    open: Option<OpenTransaction>,
    /// The version of the schema that the executor has cached.
    schema_version: Option<i64>,
    has_failed: bool,
}

impl Workspace {
    /// Opens a connection to the copy at `path`.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let mut executor = Executor::open(path, ConnectionRole::Workspace, true)?;
        executor.private = Some(PrivateMode::default());
        executor.capture().track_touched();
        Ok(Self { executor, open: None, schema_version: None, has_failed: false })
    }

    /// Interrupts running statements once `closing` is set, and lets them spool large results.
    pub fn attach(&mut self, closing: Arc<AtomicBool>, spooler: Spooler) {
        self.executor.watch.interrupt_on(closing);
        self.executor.statements.spooler = Some(spooler);
    }

    /// A handle that interrupts the running statement.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        self.executor.conn.get_interrupt_handle()
    }

    /// Shows which statement is running.
    pub fn watch(&self) -> Arc<StatementWatch> {
        Arc::clone(&self.executor.watch)
    }

    /// Whether it holds a transaction.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether a fault has made it unusable.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether little is lost if it is closed now. A reader would lose its snapshot.
    pub fn is_dispensable(&self) -> bool {
        self.open.as_ref().is_none_or(|open| open.is_writer && open.cost < REBUILD_TIME_MAX)
    }

    /// Runs a step. If no transaction is open, first begins one and repeats the step's journal.
    ///
    /// # Errors
    /// A [`Fault`]. The workspace must then be dropped.
    pub fn step(
        &mut self,
        step: &Work,
        options: &PrivateOptions,
    ) -> Result<(Position, PrivateResult), Fault> {
        self.checked(|workspace| with_ends(&options.ends, || workspace.run(step, options)))
    }

    /// Makes a brief attempt at a step. Returns `None` if it has to run on a worker. A transaction that
    /// was open is then as before, but the workspace [may have failed](Self::has_failed) or been
    /// closed while it began another.
    ///
    /// # Errors
    /// As for [`Self::step`].
    pub fn step_briefly(
        &mut self,
        step: &Work,
        options: &PrivateOptions,
    ) -> Result<Option<(Position, PrivateResult)>, Fault> {
        let has_plain_connection =
            !self.executor.temp.in_use && self.executor.counters.settings().is_default();
        let may_be_brief = match &self.open {
            Some(open) => has_plain_connection && !open.txn.has_series(),
            None => has_brief_journal(step),
        };
        if !may_be_brief || !is_brief_step(step) {
            return Ok(None);
        }
        let damage = DamageWatch::start();
        let (result, is_cut_short) = brief::attempt(|| self.step(step, options));
        let has_succeeded = result.as_ref().is_ok_and(|(_, result)| result.is_success());
        if is_cut_short && !has_succeeded && damage.is_clean() {
            Ok(None)
        } else {
            result.map(Some)
        }
    }

    /// Like [`Self::close`], without waiting for the disk. A refused read makes SQLite drop its page cache.
    pub fn close_briefly(&mut self) -> Result<(), Fault> {
        brief::attempt(|| self.close()).0
    }

    /// Rolls back the transaction, if any.
    ///
    /// # Errors
    /// A [`Fault`]. The workspace must then be dropped.
    pub fn close(&mut self) -> Result<(), Fault> {
        self.checked(Self::roll_back)
    }

    fn checked<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Fault>) -> Result<T, Fault> {
        if std::mem::replace(&mut self.has_failed, true) {
            let state = "the workspace has failed and must be reopened";
            return Err(Fault::Misuse { call: "step", state });
        }
        let result = DamageWatch::start().check(work(self));
        self.has_failed = result.is_err();
        result
    }

    fn roll_back(&mut self) -> Result<(), Fault> {
        self.open = None;
        self.executor.rollback()?;
        self.executor.reset_after_rollback(self.executor.foreign_keys)
    }

    /// Begins a transaction on a new snapshot.
    fn begin(&mut self, options: &PrivateOptions) -> Result<OpenTransaction, Fault> {
        let executor = &mut self.executor;
        executor.update_length_limit(&options.limits)?;
        executor.capture().start(&options.limits);
        executor.temp = TempSchema::default();
        executor.counters.load(Some(Default::default()));
        let (at, txn) = (self.take_snapshot()?, InteractiveState::new(&options.limits));
        Ok(OpenTransaction { txn, at, is_writer: false, cost: Duration::ZERO })
    }

    /// Begins an SQLite transaction, and returns the position of its snapshot.
    fn take_snapshot(&mut self) -> Result<Position, Fault> {
        let executor = &mut self.executor;
        executor.run_internal(BEGIN_IMMEDIATE).map_err(fault)?;
        let meta = read_meta(&executor.conn).map_err(fault)?;
        let version = executor.conn.prepare_cached(READ_SCHEMA_VERSION);
        let version =
            version.and_then(|mut it| it.query_row([], |row| row.get(0))).map_err(fault)?;
        if self.schema_version.replace(version) != Some(version) {
            executor.forget_schema();
            executor.detect_virtual_tables().map_err(fault)?;
        }
        if executor.foreign_keys != meta.foreign_keys {
            executor.set_foreign_keys(meta.foreign_keys).map_err(fault)?;
        }
        Ok(meta.at)
    }

    fn run(
        &mut self,
        step: &Work,
        options: &PrivateOptions,
    ) -> Result<(Position, PrivateResult), Fault> {
        let started = Instant::now();
        let (mut open, is_new) = match self.open.take() {
            Some(open) => (open, false),
            None => (self.begin(options)?, true),
        };
        open.txn.set_limits(&options.limits);
        if is_new && let Some(journal) = step.journal() {
            // The journal of a transaction that may not write any more still has to be repeated.
            let may_write = options.may_write || options.is_writer;
            self.executor.private = Some(PrivateMode { may_write });
            if let Err(error) = self.executor.repeat(&mut open.txn, journal, None)? {
                self.roll_back()?;
                let diverged = !is_for_writer(&error, true);
                let result = if diverged {
                    PrivateResult::Diverged(error)
                } else {
                    PrivateResult::NeedsLock
                };
                return Ok((open.at, result));
            }
        }
        self.executor.private = Some(PrivateMode { may_write: options.may_write });
        self.executor.capture().take_touched();
        let (result, read) =
            with_rows_read(|| self.executor.own_step(&mut open.txn, step, options.inputs.clone()));
        let (result, written) = (result?, self.executor.capture().take_touched());
        let (at, mut touched) = (open.at, Box::new(Touched { read, ..written }));
        // A commit that is not in the snapshot may contain the missing parent.
        if has_deferred_violations(&self.executor.conn) {
            touched.depend_on(Fingerprint::ANYTHING);
        }
        // The rowids that it has generated may have been given up again.
        if rolls_back_to_savepoint(step) {
            touched.change(Fingerprint::ANYTHING);
        }
        let needs_lock = result.outcome.error().is_some_and(|error| {
            // `WITH` counts as a query, but can start a write.
            let has_with = step.statements().iter().any(|it| it.kind() == StatementKind::With);
            is_for_writer(error, !step.is_query() || has_with && options.may_write)
        });
        // The step may also have set a savepoint, and a pragma takes effect when it is compiled.
        if result.lost || needs_lock && (result.changed || !step.is_query()) {
            self.roll_back()?;
        } else {
            let (is_writer, cost) =
                (options.is_writer || result.changed, open.cost + started.elapsed());
            self.open = Some(OpenTransaction { is_writer, cost, ..open });
        }
        if needs_lock {
            return Ok((at, PrivateResult::NeedsLock));
        }
        let digest = Digest::of_outcome(&result.outcome);
        Ok((at, PrivateResult::Ran(PrivateStep { result, digest, touched })))
    }
}

/// Whether a step should run on the writer because of `error`. If it `may_write`, that includes the
/// limits, which are higher there.
fn is_for_writer(error: &SqlError, may_write: bool) -> bool {
    error.kind == SqlErrorKind::ReadOnly
        || may_write && error.is_transient() && error.kind != SqlErrorKind::Timeout
}
