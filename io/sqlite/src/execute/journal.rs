//! Repeats the steps of a journal, and checks that each has the same result as before.

use std::time::Instant;

use quorate_engine::{Fault, SqlLimits};
use quorate_sql::{Journal, SqlError, SqlErrorKind};

use super::brief::cut_short_error;
use super::executor::Executor;
use super::interactive::InteractiveState;
use crate::errors::ExecError;
use crate::ffi::brief;

impl Executor {
    /// Repeats `journal` in `txn`. The time limit applies from `started`, or else to each step. After
    /// the inner error, the transaction must be rolled back.
    pub(crate) fn repeat(
        &mut self,
        txn: &mut InteractiveState,
        journal: &Journal,
        started: Option<Instant>,
    ) -> Result<Result<(), SqlError>, Fault> {
        for (index, step) in journal.steps().iter().enumerate() {
            txn.started = started.unwrap_or_else(Instant::now);
            let (outcome, _) = self.run_step(txn, &step.transaction, step.inputs.clone(), false)?;
            let checked = match (journal.check(index, &outcome), outcome.error()) {
                _ if brief::is_cut_short() => Err(cut_short_error()),
                // A workspace has refused the statement.
                (Err(_), Some(error))
                    if self.private.is_some() && error.kind == SqlErrorKind::ReadOnly =>
                {
                    Err(error.clone())
                }
                // Whatever the journal says, no statement may run outside the transaction.
                (Ok(()), _) if self.conn.is_autocommit() => {
                    Err(journal.conflict(index, &step.transaction))
                }
                (checked, _) => checked,
            };
            if checked.is_err() {
                return Ok(checked);
            }
        }
        Ok(Ok(()))
    }

    /// Runs a concurrent transaction as one transaction of a batch, including its final checks.
    pub(super) fn run_journal(
        &mut self,
        journal: &Journal,
        limits: &SqlLimits,
    ) -> Result<(), ExecError> {
        let mut txn = InteractiveState::new(limits);
        let started = txn.started;
        self.statements.authorizer.set_enforcing(false);
        self.repeat(&mut txn, journal, Some(started))?.map_err(ExecError::Sql)?;
        self.end_series(&mut txn)?.map_err(ExecError::Sql)?;
        self.release_savepoints(&mut txn)?;
        self.watch.begin_at(started, limits.time_ms);
        let InteractiveState { memory, flags, .. } = &mut txn;
        memory.limited(|| self.finish_transaction(flags, limits))
    }
}
