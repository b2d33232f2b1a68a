//! Executes interactive transactions, whose statements arrive in several calls.
//!
//! Each statement runs in its own savepoint, so a failed one is rolled back completely, whatever
//! its conflict clause, and its captured effects are discarded. Full-text indexes are flushed after
//! each statement while capture is on. Otherwise the next savepoint would flush them while it is
//! off.

use std::sync::Arc;
use std::time::Instant;

use quorate_core::engine::{
    ConnectionState, Fault, Rows, SqlError, SqlErrorKind, SqlLimits, Statement, Stepped,
    Transaction,
};

use super::capture::{Listen, Mark};
use super::errors::{Stop, fault, refusal};
use super::execute::{Batch, Seen, too_large};
use super::executor::Executor;
use super::ffi::has_deferred_violations;
use super::ffi::memory::Allowance;
use super::merging::{HeldBack, naming};
use super::open::{BACK, RELEASE, SAVEPOINT};
use super::savepoints::{Savepoint, Wish};
use super::sequences::Sequences;
use super::statement::ResultBytes;

/// The state and remaining budgets of an interactive transaction.
pub(super) struct Interactive {
    pub(super) limits: SqlLimits,
    pub(super) begun: Instant,
    /// The result size budget of the current call.
    results: ResultBytes,
    pub(super) memory: Allowance,
    seen: Seen,
    /// The number of statements that have succeeded.
    pub(super) count: usize,
    held_back: Vec<HeldBack>,
    pub(super) savepoints: Vec<Savepoint>,
}

/// The executor's state before a statement or savepoint.
#[derive(Clone)]
pub(super) struct Before {
    mark: Mark,
    sequences: Arc<Sequences>,
    foreign_keys: bool,
    virtual_tables: bool,
}

impl Executor {
    /// Opens the SQLite transaction.
    pub(super) fn begin_interactive(&mut self, limits: &SqlLimits) -> Result<Interactive, Fault> {
        self.set_lengths_for(limits)?;
        self.capture().start(limits.effect_bytes);
        self.begin()?;
        let begun = Instant::now();
        let held_back = self.merge_first(begun, limits)?;
        self.counters.load(Some(ConnectionState::default()));
        Ok(Interactive {
            limits: *limits,
            begun,
            results: ResultBytes::new(limits),
            memory: Allowance::new(limits.memory_bytes),
            seen: Seen::default(),
            count: 0,
            held_back,
            savepoints: Vec::new(),
        })
    }

    /// Runs statements until one fails. If [`Stepped::lost`] is set, SQLite rolled back the
    /// transaction.
    pub(super) fn step(
        &mut self,
        open: &mut Interactive,
        statements: &Transaction,
    ) -> Result<Stepped, Fault> {
        let mut stepped = Stepped::default();
        open.results = ResultBytes::new(&open.limits);
        let (statements, state) = ConnectionState::split(&statements.statements);
        if state.is_some() {
            self.counters.load(state);
        }
        for (number, statement) in statements.iter().enumerate() {
            match self.one_step(open, statement)? {
                Ok(rows) => stepped.rows.push(rows),
                Err(error) => {
                    stepped.error = Some(SqlError { statement: number, ..error });
                    stepped.lost = self.conn.is_autocommit();
                    break;
                }
            }
        }
        if state.is_some() {
            let deferred_violation = has_deferred_violations(&self.conn);
            let state = ConnectionState { deferred_violation, ..self.counters.current() };
            match &mut stepped.error {
                Some(error) => state.report_in_error(error),
                None => state.report_in_results(&mut stepped.rows),
            }
        }
        Ok(stepped)
    }

    fn one_step(
        &mut self,
        open: &mut Interactive,
        statement: &Statement,
    ) -> Result<Result<Rows, SqlError>, Fault> {
        if let Some(wish) = Wish::of(&statement.sql) {
            return self.savepoint(open, wish);
        }
        let before = self.here();
        open.memory.unlimited(|| self.own(SAVEPOINT)).map_err(|error| fault(&error))?;
        self.watch.begin_at(open.begun, open.limits.time_ms);
        self.statements.authorizer.guard(true);
        let mut seen = Seen::default();
        let Interactive { limits, results, memory, .. } = open;
        let result = memory.limited(|| self.run_step(statement, limits, results, &mut seen));
        self.statements.authorizer.guard(false);
        self.listen(Listen::Closed);
        self.watch.end();
        match result {
            Ok(rows) => {
                // Releasing frees the statement journal, which was charged to the transaction.
                open.memory.unlimited(|| self.own(RELEASE)).map_err(|error| fault(&error))?;
                open.seen = open.seen.and(seen);
                open.count += 1;
                Ok(Ok(rows))
            }
            Err(Stop::Fault(fault)) => Err(fault),
            Err(Stop::Sql(error)) => {
                let overfull = self.overfull(&error);
                self.take_back(&mut open.memory, before)?;
                let indexes = self.indexes_of(overfull)?;
                let error = naming(error, &indexes);
                if !indexes.is_empty() {
                    // Merge in the next transaction; a merge here would be rolled back with this
                    // one.
                    self.to_merge = indexes;
                }
                Ok(Err(error))
            }
        }
    }

    fn run_step(
        &mut self,
        statement: &Statement,
        limits: &SqlLimits,
        results: &mut ResultBytes,
        seen: &mut Seen,
    ) -> Result<Rows, Stop> {
        self.check_time(limits)?;
        let rows = self.statement(statement, limits, results, seen)?;
        if seen.writes && self.has_virtual_tables {
            self.statements.authorizer.guard(false);
            self.flush_virtual_tables()?;
        }
        if self.capture().own_bytes() > limits.effect_bytes {
            return Err(too_large());
        }
        Ok(rows)
    }

    /// Fails if the time limit has passed. Needed because very short statements are never
    /// interrupted.
    pub(super) fn check_time(&self, limits: &SqlLimits) -> Result<(), Stop> {
        match self.watch.is_late() {
            false => Ok(()),
            true => Err(refusal(
                SqlErrorKind::Timeout,
                format!(
                    "the transaction timed out: it was open for longer than {} ms",
                    limits.time_ms
                ),
            )),
        }
    }

    /// Captures the current state, for a later rollback.
    pub(super) fn here(&self) -> Before {
        Before {
            mark: self.capture().here(),
            sequences: Arc::clone(&self.sequences),
            foreign_keys: self.foreign_keys,
            virtual_tables: self.has_virtual_tables,
        }
    }

    /// Rolls back one statement, unless SQLite has already rolled back the whole transaction.
    fn take_back(&mut self, memory: &mut Allowance, before: Before) -> Result<(), Fault> {
        self.go_back(memory, before, |executor| match executor.conn.is_autocommit() {
            true => Ok(()),
            false => {
                let undone = executor.own(BACK).and_then(|()| executor.own(RELEASE));
                undone.map_err(|error| fault(&error))
            }
        })
    }

    /// Restores the executor's state to `before`, and calls `undo` to roll back in SQLite.
    pub(super) fn go_back(
        &mut self,
        memory: &mut Allowance,
        before: Before,
        undo: impl FnOnce(&Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.capture().back_to(before.mark);
        if self.schema_changed {
            memory.unlimited(|| self.forget_schema());
        }
        memory.unlimited(|| undo(self))?;
        if self.foreign_keys != before.foreign_keys {
            self.set_foreign_keys(before.foreign_keys).map_err(|error| fault(&error))?;
        }
        self.sequences = before.sequences;
        self.has_virtual_tables = before.virtual_tables;
        Ok(())
    }

    /// Runs the final checks and takes the captured effects. `foreign_keys` is the setting from
    /// before the transaction.
    pub(super) fn finish(
        &mut self,
        mut open: Interactive,
        foreign_keys: bool,
    ) -> Result<Batch, Fault> {
        self.watch.begin_at(open.begun, open.limits.time_ms);
        let Interactive { limits, memory, seen, held_back, .. } = &mut open;
        let result = memory.limited(|| {
            self.end(seen, limits)?;
            self.allow_merging(held_back, limits)
        });
        self.listen(Listen::Closed);
        self.watch.end();
        match result {
            Ok(()) => {
                let effects = self.take_effects()?;
                Ok(Batch { outcomes: vec![Ok(Vec::new())], effects })
            }
            Err(Stop::Fault(fault)) => Err(fault),
            Err(Stop::Sql(error)) => {
                self.undo()?;
                self.forget_batch(foreign_keys)?;
                let error = SqlError { statement: open.count, ..error };
                Ok(Batch { outcomes: vec![Err(error)], effects: Vec::new() })
            }
        }
    }
}
