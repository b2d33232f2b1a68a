//! Lets consecutive inserts of an interactive transaction share one savepoint.
//!
//! A full-text index writes its buffered terms at every savepoint, as a segment that it later has to
//! merge. With a savepoint for each row, a load would write ten times as much as one batch.
//!
//! An insert into a virtual table therefore begins a *series*, which further inserts join. Any other
//! statement ends it first. If a member fails, the whole series is rolled back, and the earlier members
//! run again. None of them has used the clock or random numbers, so they do exactly what they did.

use quorate_engine::Fault;
use quorate_sql::lexer::{Token, Tokens};
use quorate_sql::{ConnectionState, Rows, SqlError, SqlErrorKind, Statement};

use super::executor::Executor;
use super::interactive::{InteractiveState, RollbackPoint};
use super::statement::ResultBudget;
use super::transaction::TransactionFlags;
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::inputs;
use crate::files::open::{RELEASE, SAVEPOINT};
use crate::replicate::capture::CaptureMode;

/// The limit on the size of the statements in a series, and on that of their effects. FTS5 buffers
/// about as much by itself.
const BYTES_MAX: u64 = 1 << 20;

/// The statements since the engine's innermost savepoint.
pub(super) struct Series {
    pub(super) before: RollbackPoint,
    foreign_keys: bool,
    /// The size of the effects before it.
    start: u64,
    /// Each with its client's state before it, and its result.
    members: Vec<(ConnectionState, Statement, Rows)>,
    bytes: u64,
}

impl Series {
    pub(super) fn push(&mut self, state: ConnectionState, statement: &Statement, rows: &Rows) {
        self.bytes += statement.bytes() as u64;
        self.members.push((state, statement.clone(), rows.clone()));
    }
}

/// The table that `sql` names, if it is an `INSERT`.
fn inserted_table(sql: &str) -> Option<String> {
    let mut tokens = Tokens(sql);
    tokens.next_significant().filter(|first| first.is("insert") || first.is("replace"))?;
    tokens.find(|token| token.is("into"))?;
    let name = tokens.next_name()?;
    if tokens.next_significant() == Some(Token::Other('.')) {
        tokens.next_name()
    } else {
        Some(name)
    }
}

impl Executor {
    /// Whether `statement` may begin a series, or join the open one.
    pub(super) fn suits_series(&self, txn: &InteractiveState, statement: &Statement) -> bool {
        // These limits have to fail the statement that exceeds them, so it must do all of its writing.
        let has_tight_limit = txn.limits.quota_bytes.is_some() || txn.limits.spool_bytes == 0;
        if !self.has_virtual_tables
            || has_tight_limit
            || statement.describe
            || self.temp.in_use
            || !self.counters.settings().is_default()
        {
            return false;
        }
        inserted_table(&statement.sql).is_some_and(|table| match &txn.series {
            Some(series) => series.foreign_keys == self.enforces_foreign_keys(),
            None => self.capture().virtual_tables.iter().any(|it| it.eq_ignore_ascii_case(&table)),
        })
    }

    /// Sets the savepoint of a statement, and of those that may follow it.
    pub(super) fn begin_series(&mut self, txn: &mut InteractiveState) -> Result<Series, Fault> {
        let (before, start) = (self.rollback_point(), self.capture().size());
        txn.memory.unlimited(|| self.run_internal(SAVEPOINT)).map_err(fault)?;
        let foreign_keys = self.enforces_foreign_keys();
        Ok(Series { before, foreign_keys, start, members: Vec::new(), bytes: 0 })
    }

    /// Whether the statement that has just returned `rows` can be run again, and there is room for more.
    pub(super) fn can_continue(&self, series: &Series, statement: &Statement, rows: &Rows) -> bool {
        rows.columns.is_empty()
            && !inputs::has_been_used()
            && series.bytes + (statement.bytes() as u64) < BYTES_MAX
            && self.capture().size() - series.start < BYTES_MAX
    }

    /// Ends the open series, if any. After the inner error, the transaction has been rolled back.
    pub(super) fn end_series(
        &mut self,
        txn: &mut InteractiveState,
    ) -> Result<Result<(), SqlError>, Fault> {
        match txn.series.take() {
            Some(_) => self.repeat_and_release(txn, &[]),
            None => Ok(Ok(())),
        }
    }

    /// Restores what the members of `series` did, after it has been rolled back. Fails like
    /// [`Self::end_series`].
    pub(super) fn redo_series(
        &mut self,
        txn: &mut InteractiveState,
        series: &Series,
    ) -> Result<Result<(), SqlError>, Fault> {
        if series.members.is_empty() || self.conn.is_autocommit() {
            return Ok(Ok(()));
        }
        let counters = self.counters.current();
        txn.memory.unlimited(|| self.run_internal(SAVEPOINT)).map_err(fault)?;
        let repeated = self.repeat_and_release(txn, &series.members);
        self.counters.load(Some(counters));
        repeated
    }

    fn repeat_and_release(
        &mut self,
        txn: &mut InteractiveState,
        members: &[(ConnectionState, Statement, Rows)],
    ) -> Result<Result<(), SqlError>, Fault> {
        let InteractiveState { limits, memory, .. } = txn;
        self.watch.begin(limits.time_ms);
        let result = memory.limited(|| {
            for (state, statement, rows) in members {
                self.counters.load(Some(state.clone()));
                self.statements.authorizer.set_enforcing(true);
                let mut budget = ResultBudget::new(limits, &Default::default());
                if self.run_statement(
                    statement,
                    limits,
                    &mut budget,
                    &mut TransactionFlags::default(),
                )? != *rows
                {
                    return Err(refusal(
                        SqlErrorKind::Engine,
                        "the earlier inserts cannot be restored after an error",
                    ));
                }
            }
            self.statements.authorizer.set_enforcing(false);
            self.flush_virtual_tables()
        });
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::Off);
        self.watch.end();
        match result {
            Ok(()) => memory.unlimited(|| self.run_internal(RELEASE)).map(Ok).map_err(fault),
            Err(ExecError::Fault(fault)) => Err(fault),
            Err(ExecError::Sql(error)) => self.rollback().map(|()| Err(error)),
        }
    }
}
