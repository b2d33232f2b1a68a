//! Interactive transactions of the in-memory engine.

use super::{Change, MemoryEngine, encode, outcome_of, revert, sql};
use crate::engine::{ExecuteResult, Fault, SqlLimits, StepResult};
use crate::sql::{Rows, SqlError, SqlErrorKind, Statement, Transaction, Value};

/// Fixed overhead counted for each value in a result.
const VALUE_BYTES: usize = 16;

/// The state of an open interactive transaction.
#[derive(Clone, Debug)]
pub(super) struct Interactive {
    limits: SqlLimits,
    /// Remaining result budget of the current step, in bytes.
    results_left: usize,
}

impl MemoryEngine {
    pub(super) fn begin_interactive(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        self.require_no_transaction("begin")?;
        self.interactive = Some(Interactive { limits: *limits, results_left: limits.result_bytes });
        self.open = Some(Vec::new());
        Ok(())
    }

    pub(super) fn step_interactive(&mut self, step: &Transaction) -> Result<StepResult, Fault> {
        let mut interactive = self.interactive.take().ok_or(not_open("step"))?;
        interactive.results_left = interactive.limits.result_bytes;
        let mut changes = self.open.take().unwrap_or_default();
        let statements = step.statements().iter().enumerate();
        let mut lost = false;
        let result = statements.map(|numbered| {
            let before = changes.len();
            self.run_statement(&mut interactive, numbered, &mut changes).inspect_err(|error| {
                lost = error.kind == SqlErrorKind::Constraint && sql::rolls_back(&numbered.1.sql);
                let kept = if lost { 0 } else { before };
                changes.drain(kept..).rev().for_each(|c| revert(&mut self.tables, &c));
            })
        });
        let outcome = outcome_of(step, result.collect());
        let changed = !changes.is_empty();
        if !lost {
            (self.interactive, self.open) = (Some(interactive), Some(changes));
        }
        Ok(StepResult { outcome, lost, changed })
    }

    fn run_statement(
        &mut self,
        interactive: &mut Interactive,
        (number, statement): (usize, &Statement),
        changes: &mut Vec<Change>,
    ) -> Result<Rows, SqlError> {
        let too_large = |message| SqlError { statement: number, ..too_large(message) };
        let rights = interactive.limits.rights;
        let rows = sql::run_one(&mut self.tables, (number, statement), rights, changes)?;
        if encode(changes).len() as u64 > interactive.limits.transaction_bytes() {
            return Err(SqlError { statement: number, ..interactive.limits.too_large() });
        }
        let left = interactive.results_left.checked_sub(bytes_of(&rows));
        interactive.results_left =
            left.ok_or_else(|| too_large("the results exceed the size limit"))?;
        Ok(rows)
    }

    pub(super) fn finish_interactive(&mut self) -> Result<ExecuteResult, Fault> {
        let Interactive { limits, .. } = self.interactive.take().ok_or(not_open("finish"))?;
        self.open.take_if(|changes| changes.is_empty());
        Ok(self.execute_result(vec![Ok(Vec::new()).into()], &limits))
    }
}

fn not_open(call: &'static str) -> Fault {
    Fault::Misuse { call, state: "no interactive transaction is open" }
}

fn too_large(message: &str) -> SqlError {
    SqlError { kind: SqlErrorKind::TooLarge, code: 0, message: message.to_owned(), statement: 0 }
}

fn bytes_of(rows: &Rows) -> usize {
    let size = |value: &Value| match value {
        Value::Text(text) => VALUE_BYTES + text.len(),
        Value::Blob(bytes) => VALUE_BYTES + bytes.len(),
        Value::Null | Value::Integer(_) | Value::Real(_) => VALUE_BYTES,
    };
    rows.rows.iter().flatten().map(size).sum()
}
