//! Interactive transactions of the in-memory engine.

use std::sync::Arc;

use super::inputs::{Generator, Sources};
use super::{Change, MemoryEngine, Tables, encode, outcome_of, revert, sql};
use crate::{ExecuteResult, Fault, SqlLimits, StepResult, Work};
use quorate_sql::{Inputs, Journal, Rows, SqlError, SqlErrorKind, Statement, Statements, Value};

/// Fixed overhead counted for each value in a result.
const VALUE_BYTES: usize = 16;

/// The state of an open interactive transaction, in the writer or in a workspace.
#[derive(Clone, Debug)]
pub(super) struct Interactive {
    pub limits: SqlLimits,
    /// Remaining result budget of the current step, in bytes.
    results_left: usize,
    pub changes: Vec<Change>,
    /// Whether a statement has written, even if it changed nothing.
    pub has_written: bool,
}

impl Interactive {
    pub(super) fn new(limits: &SqlLimits) -> Self {
        Self { limits: *limits, results_left: 0, changes: Vec::new(), has_written: false }
    }

    /// Repeats the steps of `journal`. After an error the caller must revert the changes.
    pub(super) fn repeat(
        &mut self,
        (tables, sources): (&mut Tables, &mut Sources),
        journal: &Journal,
    ) -> Result<(), SqlError> {
        journal.steps().iter().enumerate().try_for_each(|(index, step)| {
            let result = self.step((tables, sources), &step.transaction, step.inputs.clone());
            journal.check(index, &result.outcome)
        })
    }

    pub(super) fn step(
        &mut self,
        (tables, sources): (&mut Tables, &mut Sources),
        step: &Statements,
        inputs: Option<Arc<Inputs>>,
    ) -> StepResult {
        self.results_left = self.limits.result_bytes;
        let mut generator = sources.generator(inputs, &self.limits);
        let mut lost = false;
        let result = step.statements().iter().enumerate().map(|numbered| {
            let before = self.changes.len();
            let result = self.run_statement(tables, numbered, &mut generator);
            self.has_written |= result.is_ok() && numbered.1.kind().writes();
            result.inspect_err(|error| {
                lost = error.kind == SqlErrorKind::Constraint && sql::rolls_back(&numbered.1.sql);
                let kept = if lost { 0 } else { before };
                self.changes.drain(kept..).rev().for_each(|change| revert(tables, &change));
            })
        });
        let outcome = outcome_of(step, result.collect());
        StepResult { outcome, lost, changed: self.has_written, inputs: generator.finish(step) }
    }

    fn run_statement(
        &mut self,
        tables: &mut Tables,
        (number, statement): (usize, &Statement),
        generator: &mut Generator<'_>,
    ) -> Result<Rows, SqlError> {
        let too_large = |message| SqlError { statement: number, ..too_large(message) };
        let context = (self.limits.rights, generator);
        let rows = sql::run_one(tables, (number, statement), context, &mut self.changes)?;
        if encode(&self.changes).len() as u64 > self.limits.transaction_bytes() {
            return Err(SqlError { statement: number, ..self.limits.too_large() });
        }
        let left = self.results_left.checked_sub(bytes_of(&rows));
        self.results_left = left.ok_or_else(|| too_large("the results exceed the size limit"))?;
        Ok(rows)
    }
}

impl MemoryEngine {
    pub(super) fn begin_interactive(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        self.require_no_transaction("begin")?;
        (self.interactive, self.open) = (Some(Interactive::new(limits)), Some(Vec::new()));
        Ok(())
    }

    pub(super) fn step_interactive(&mut self, step: &Work) -> Result<StepResult, Fault> {
        let mut open = self.interactive.take().ok_or(not_open("step"))?;
        open.changes = self.open.take().unwrap_or_default();
        open.limits = step.limits(&open.limits);
        let (tables, sources) = (&mut self.tables, &mut self.sources);
        let result = match step.journal().map(|journal| open.repeat((tables, sources), journal)) {
            Some(Err(error)) => StepResult::lost(error),
            _ => open.step((tables, sources), step, None),
        };
        self.open = Some(std::mem::take(&mut open.changes));
        if result.lost {
            self.discard_open();
        } else {
            self.interactive = Some(open);
        }
        Ok(result)
    }

    pub(super) fn finish_interactive(&mut self) -> Result<ExecuteResult, Fault> {
        let Interactive { limits, .. } = self.interactive.take().ok_or(not_open("finish"))?;
        let mut changes = self.open.take().unwrap_or_default();
        let written = self.write_feed(None, &limits, &mut changes);
        assert!(written.is_ok(), "the feed of this engine cannot fail");
        self.open = Some(changes).filter(|changes| !changes.is_empty());
        Ok(self.execute_result(vec![Ok(Vec::new()).into()], &limits))
    }
}

fn not_open(call: &'static str) -> Fault {
    Fault::Misuse { call, state: "no interactive transaction is open" }
}

fn too_large(message: &str) -> SqlError {
    SqlError::new(SqlErrorKind::TooLarge, 0, message)
}

fn bytes_of(rows: &Rows) -> usize {
    let size = |value: &Value| match value {
        Value::Text(text) => VALUE_BYTES + text.len(),
        Value::Blob(bytes) | Value::RawText(bytes) => VALUE_BYTES + bytes.len(),
        Value::Null | Value::Integer(_) | Value::Real(_) => VALUE_BYTES,
    };
    rows.rows.iter().flatten().map(size).sum()
}
