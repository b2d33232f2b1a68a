//! Executes interactive transactions, whose statements arrive in several calls.
//!
//! Each statement runs in its own savepoint, so a failed one is rolled back together with its
//! captured effects, unless SQLite kept its changes (`OR FAIL`). Full-text indexes are flushed after
//! each statement while capture is on. Otherwise the next savepoint would flush them while it is
//! off. A [series](super::series) of inserts shares its savepoint, and is flushed once.

use std::sync::Arc;
use std::time::Instant;

use quorate_engine::{Fault, InputSource, SqlLimits, StepResult, Work};
use quorate_sql::temp::WITHHELD;
use quorate_sql::{
    ConnectionState, Inputs, Outcome, Rows, SavepointCommand, SqlError, SqlErrorKind, StateChange,
    Statement, Statements,
};

use super::brief::cut_short_error;
use super::executor::Executor;
use super::savepoints::Savepoint;
use super::series::Series;
use super::statement::ResultBudget;
use super::temp_schema::TempLifetime;
use super::transaction::{BatchOutput, TransactionFlags};
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::memory::MemoryBudget;
use crate::ffi::{brief, has_deferred_violations, inputs};
use crate::files::open::{RELEASE, ROLLBACK_TO};
use crate::replicate::capture::{CaptureMark, CaptureMode};
use crate::replicate::fts_merge::{SavedMergeSettings, with_fts_advice};
use crate::replicate::sequences::Sequences;
use crate::replicate::spool::CapturedEffects;

/// The state and remaining budgets of an interactive transaction.
pub(crate) struct InteractiveState {
    pub(crate) limits: SqlLimits,
    /// When the current call started.
    pub(crate) started: Instant,
    /// The result size budget of the current call.
    results: ResultBudget,
    pub(crate) memory: MemoryBudget,
    pub(super) flags: TransactionFlags,
    /// The number of statements that have succeeded.
    pub(crate) count: usize,
    merge_settings: Vec<SavedMergeSettings>,
    pub(crate) savepoints: Vec<Savepoint>,
    pub(super) series: Option<Series>,
}

impl InteractiveState {
    pub(super) fn new(limits: &SqlLimits) -> Self {
        Self {
            limits: *limits,
            started: Instant::now(),
            results: ResultBudget::new(limits, &Default::default()),
            memory: MemoryBudget::new(limits.memory_bytes),
            flags: TransactionFlags::default(),
            count: 0,
            merge_settings: Vec::new(),
            savepoints: Vec::new(),
            series: None,
        }
    }

    /// Whether a virtual table may have buffered changes, so that no call can be an attempt.
    pub(crate) fn has_series(&self) -> bool {
        self.series.is_some()
    }

    /// Replaces the limits, and starts a new memory budget.
    pub(super) fn set_limits(&mut self, limits: &SqlLimits) {
        (self.limits, self.memory) = (*limits, MemoryBudget::new(limits.memory_bytes));
    }
}

/// The executor's state before a statement or savepoint.
#[derive(Clone)]
pub(crate) struct RollbackPoint {
    mark: CaptureMark,
    sequences: Arc<Sequences>,
    foreign_keys: bool,
    virtual_tables: bool,
}

impl Executor {
    /// Opens the SQLite transaction.
    pub(crate) fn begin_interactive(
        &mut self,
        limits: &SqlLimits,
    ) -> Result<InteractiveState, Fault> {
        self.update_length_limit(limits)?;
        self.capture().start(limits);
        self.begin()?;
        self.last_change.on_begun();
        let merge_settings = self.merge_pending(Instant::now(), limits)?;
        self.counters.load(Some(ConnectionState::default()));
        Ok(InteractiveState { merge_settings, ..InteractiveState::new(limits) })
    }

    /// Repeats the step's journal, if any, and runs its statements until one fails. If
    /// [`StepResult::lost`] is set, the transaction has been rolled back.
    pub(crate) fn step(
        &mut self,
        txn: &mut InteractiveState,
        step: &Work,
    ) -> Result<StepResult, Fault> {
        txn.limits = step.limits(&txn.limits);
        if let Some(journal) = step.journal()
            && let Err(error) = self.repeat(txn, journal, None)?
        {
            return self.rollback().map(|()| StepResult::lost(error));
        }
        self.own_step(txn, step, None)
    }

    /// Runs the statements of a step for its client, with `earlier` inputs as far as they last.
    pub(super) fn own_step(
        &mut self,
        txn: &mut InteractiveState,
        step: &Statements,
        earlier: Option<Arc<Inputs>>,
    ) -> Result<StepResult, Fault> {
        txn.started = Instant::now();
        let (outcome, inputs) = self.run_step(txn, step, earlier, true)?;
        Ok(StepResult {
            lost: outcome.result.is_err() && self.conn.is_autocommit(),
            changed: txn.flags.writes || txn.flags.schema || !self.capture().is_empty(),
            outcome,
            inputs,
        })
    }

    /// Runs the statements of a step. If it `records`, also returns the inputs that they used.
    pub(super) fn run_step(
        &mut self,
        txn: &mut InteractiveState,
        step: &Statements,
        earlier: Option<Arc<Inputs>>,
        records: bool,
    ) -> Result<(Outcome, Option<Arc<Inputs>>), Fault> {
        let source = InputSource::new(earlier, &txn.limits);
        let (outcome, source) = inputs::with_inputs(source, || self.step_statements(txn, step));
        let outcome = outcome?;
        let recorded = if records { source.and_then(|source| source.finish(step)) } else { None };
        Ok((outcome, recorded))
    }

    fn step_statements(
        &mut self,
        txn: &mut InteractiveState,
        step: &Statements,
    ) -> Result<Outcome, Fault> {
        if let Err(conflict) = self.last_change.check(step) {
            return self.rollback().map(|()| Err(conflict).into());
        }
        txn.results = ResultBudget::new(&txn.limits, step);
        let state = step.state.as_ref();
        let foreign_keys = txn.flags.foreign_keys.or(state.and_then(|state| state.foreign_keys));
        self.override_foreign_keys(foreign_keys).map_err(fault)?;
        if let Some(state) = state {
            self.counters.load(Some(state.clone()));
            if let Some(error) = self.adopt_temp_schema(txn, state)? {
                return Ok(Err(error).into());
            }
        }
        let (mut results, mut failure) = (Vec::new(), None);
        for (number, statement) in step.statements().iter().enumerate() {
            inputs::begin_statement();
            match self.run_in_savepoint(txn, statement)? {
                Ok(rows) => results.push(rows),
                Err(error) => {
                    failure = Some(SqlError { statement: number, ..error });
                    break;
                }
            }
        }
        // Close the spool, which could otherwise not be deleted before the next step.
        txn.results = ResultBudget::new(&txn.limits, &Default::default());
        let state = state.map(|_| StateChange {
            deferred_violation: !txn.flags.dropped_parent && has_deferred_violations(&self.conn),
            ..self.counters.current().report()
        });
        Ok(Outcome { result: failure.map_or(Ok(results), Err), state })
    }

    /// Restores the client's temporary objects at the first step that has them. A failure ends the transaction.
    fn adopt_temp_schema(
        &mut self,
        txn: &mut InteractiveState,
        state: &ConnectionState,
    ) -> Result<Option<SqlError>, Fault> {
        if self.temp.in_use
            || state.temp == WITHHELD
            || matches!(self.temp.lifetime, TempLifetime::Connection(_))
        {
            return Ok(None);
        }
        if let Err(error) = self.end_series(txn)? {
            return Ok(Some(error));
        }
        self.watch.begin_at(txn.started, txn.limits.time_ms);
        let lifetime = TempLifetime::Connection(state.temp.clone());
        let opened = txn.memory.limited(|| self.open_temp_schema(lifetime));
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::Off);
        self.watch.end();
        match opened {
            Ok(()) => Ok(None),
            Err(ExecError::Fault(fault)) => Err(fault),
            Err(ExecError::Sql(error)) => self.rollback().map(|()| Some(error)),
        }
    }

    fn run_in_savepoint(
        &mut self,
        txn: &mut InteractiveState,
        statement: &Statement,
    ) -> Result<Result<Rows, SqlError>, Fault> {
        let may_continue = self.suits_series(txn, statement);
        if !may_continue && let Err(error) = self.end_series(txn)? {
            return Ok(Err(error));
        }
        if !statement.describe
            && let Some(command) = SavepointCommand::parse(&statement.sql)
        {
            return self.savepoint(txn, command);
        }
        let mut series = txn.series.take().map_or_else(|| self.begin_series(txn), Ok)?;
        let counters = (may_continue || brief::is_active()).then(|| self.counters.current());
        self.watch.begin_at(txn.started, txn.limits.time_ms);
        self.statements.authorizer.set_enforcing(true);
        let mut flags = TransactionFlags::default();
        let InteractiveState { limits, results, memory, .. } = txn;
        let open = may_continue.then_some(&series);
        let result =
            memory.limited(|| self.step_statement((statement, open), limits, results, &mut flags));
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::Off);
        self.watch.end();
        // An error may be due to the restrictions of an attempt, so only a worker reports one. Unlike a
        // statement that fails there, this one must not even count.
        if brief::is_cut_short() || !matches!(result, Ok((Ok(_), _))) && brief::cut_short() {
            self.counters.load(counters);
            self.rollback_statement(&mut txn.memory, series.before)?;
            return Ok(Err(cut_short_error()));
        }
        match result {
            Ok((outcome, continues)) => {
                if let (true, Ok(rows), Some(state)) = (continues, &outcome, counters) {
                    series.push(state, statement, rows);
                    txn.series = Some(series);
                } else {
                    // Releasing frees the statement journal, which was charged to the transaction.
                    txn.memory.unlimited(|| self.run_internal(RELEASE)).map_err(fault)?;
                }
                txn.flags = txn.flags.union(flags);
                txn.count += 1;
                Ok(outcome)
            }
            Err(ExecError::Fault(fault)) => Err(fault),
            Err(ExecError::Sql(error)) => {
                let candidates = self.oversized_fts_candidates(&error);
                self.rollback_statement(&mut txn.memory, series.before.clone())?;
                if let Err(error) = self.redo_series(txn, &series)? {
                    return Ok(Err(error));
                }
                let indexes = self.filter_fts_indexes(candidates)?;
                let error = with_fts_advice(error, &indexes);
                if !indexes.is_empty() {
                    // Merge in the next transaction; a merge here would be rolled back with this
                    // one.
                    self.to_merge = indexes;
                }
                Ok(Err(error))
            }
        }
    }

    /// Runs one statement. The inner error is that of a statement whose changes are kept. Also returns
    /// whether it joins `series`, and has not been flushed.
    fn step_statement(
        &mut self,
        (statement, series): (&Statement, Option<&Series>),
        limits: &SqlLimits,
        results: &mut ResultBudget,
        flags: &mut TransactionFlags,
    ) -> Result<(Result<Rows, SqlError>, bool), ExecError> {
        self.check_time(limits)?;
        self.failed_with_changes = false;
        self.within_quota(std::slice::from_ref(statement), limits, |executor| {
            let rows = match executor.run_statement(statement, limits, results, flags) {
                Err(ExecError::Sql(error)) if executor.failed_with_changes => {
                    executor.check_capture()?;
                    Err(error)
                }
                result => Ok(result?),
            };
            let continues = series.zip(rows.as_ref().ok());
            let continues =
                continues.is_some_and(|(it, rows)| executor.can_continue(it, statement, rows));
            if (flags.writes || series.is_some()) && executor.has_virtual_tables && !continues {
                executor.statements.authorizer.set_enforcing(false);
                executor.flush_virtual_tables()?;
            }
            executor.check_capture().map(|()| (rows, continues))
        })
    }

    /// Fails if the time limit has passed. Needed because very short statements are never
    /// interrupted.
    pub(crate) fn check_time(&self, limits: &SqlLimits) -> Result<(), ExecError> {
        if !self.watch.is_timed_out() {
            return Ok(());
        }
        let ms = limits.time_ms;
        let message = format!("the transaction timed out: a statement ran longer than {ms} ms");
        Err(refusal(SqlErrorKind::Timeout, message))
    }

    /// Captures the current state, for a later rollback.
    pub(crate) fn rollback_point(&self) -> RollbackPoint {
        RollbackPoint {
            mark: self.capture().current_mark(),
            sequences: Arc::clone(&self.sequences),
            foreign_keys: self.foreign_keys,
            virtual_tables: self.has_virtual_tables,
        }
    }

    /// Rolls back one statement, unless SQLite has already rolled back the whole transaction.
    fn rollback_statement(
        &mut self,
        memory: &mut MemoryBudget,
        before: RollbackPoint,
    ) -> Result<(), Fault> {
        self.rollback_to(memory, before, |executor| match executor.conn.is_autocommit() {
            true => Ok(()),
            false => executor.undo_savepoint().map_err(fault),
        })
    }

    /// Rolls back to the engine's innermost savepoint and releases it.
    fn undo_savepoint(&self) -> rusqlite::Result<()> {
        self.run_internal(ROLLBACK_TO)?;
        self.run_internal(RELEASE)
    }

    /// Restores the executor's state to `before`, and calls `undo` to roll back in SQLite.
    pub(crate) fn rollback_to(
        &mut self,
        memory: &mut MemoryBudget,
        before: RollbackPoint,
        undo: impl FnOnce(&Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.capture().rollback_to(before.mark);
        if self.schema_changed {
            memory.unlimited(|| self.forget_schema());
        }
        memory.unlimited(|| undo(self))?;
        if self.foreign_keys != before.foreign_keys {
            self.set_foreign_keys(before.foreign_keys).map_err(fault)?;
        }
        self.sequences = before.sequences;
        self.has_virtual_tables = before.virtual_tables;
        Ok(())
    }

    /// Runs the final checks and takes the captured effects. `foreign_keys` is the setting from
    /// before the transaction.
    pub(crate) fn finish(
        &mut self,
        mut txn: InteractiveState,
        foreign_keys: bool,
    ) -> Result<BatchOutput, Fault> {
        match self.complete_changes(&mut txn) {
            Ok(()) => self.take_output(),
            Err(ExecError::Fault(fault)) => Err(fault),
            Err(ExecError::Sql(error)) => {
                self.rollback()?;
                self.reset_after_rollback(foreign_keys)?;
                let error = SqlError { statement: txn.count, ..error };
                Ok(BatchOutput {
                    outcomes: vec![Err(error).into()],
                    ends: Vec::new(),
                    effects: CapturedEffects::default(),
                })
            }
        }
    }

    /// Attempts [`Self::finish`] for a transaction that has changed only rows. Returns `None` if that has
    /// to run on a worker, and leaves the transaction as it was.
    pub(crate) fn finish_briefly(
        &mut self,
        txn: &mut InteractiveState,
    ) -> Result<Option<BatchOutput>, Fault> {
        // In these cases finishing writes to the database or changes the connection. In all others it only
        // reads, and adds to the effects.
        let does_more = txn.flags.defers
            || txn.has_series()
            || txn.flags.dropped_parent
            || txn.limits.measures_footprint
            || !txn.merge_settings.is_empty()
            || !self.capture().feed.recorder.is_empty()
            || self.capture().needs_normalizing()
            || self.capture().exceeds_limit();
        if does_more {
            return Ok(None);
        }
        let before = self.rollback_point();
        match brief::attempt(|| self.complete_changes(txn)) {
            (Ok(()), false) => brief::attempt(|| self.take_output()).0.map(Some),
            _ => self.rollback_to(&mut txn.memory, before, |_| Ok(())).map(|()| None),
        }
    }

    /// Runs the final checks, and captures what is derived from the transaction's changes.
    fn complete_changes(&mut self, txn: &mut InteractiveState) -> Result<(), ExecError> {
        self.watch.begin(txn.limits.time_ms);
        let InteractiveState { limits, memory, flags, merge_settings, .. } = txn;
        let result = memory.limited(|| {
            self.finish_transaction(flags, limits)?;
            self.restore_auto_merge(merge_settings)?;
            self.append_to_feed(limits)
        });
        self.set_capture_mode(CaptureMode::Off);
        self.watch.end();
        result
    }

    /// The result of a transaction that has passed [`Self::complete_changes`].
    fn take_output(&mut self) -> Result<BatchOutput, Fault> {
        let effects = self.take_effects()?;
        let report = |image| StateChange { temp: Some(image), ..self.counters.current().report() };
        let state = self.temp.new_image.take().map(report);
        Ok(BatchOutput {
            outcomes: vec![Outcome { result: Ok(Vec::new()), state }],
            ends: Vec::new(),
            effects,
        })
    }
}
