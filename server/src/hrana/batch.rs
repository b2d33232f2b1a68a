//! Hrana batches: lists of conditional steps.
//!
//! Drivers send an atomic batch as `BEGIN`, statements that each require the previous step to
//! succeed, `COMMIT`, and a `ROLLBACK` in case the commit did not succeed. That pattern is
//! recognized and run as one transaction in a single round trip. Any other batch runs step by step.

use std::ops::Range;

use quorate_core::connection::Connection;
use quorate_core::sql::{BeginMode, Statement, StatementKind};

use super::proto::{Batch, BatchResult, Condition, Error, StmtResult};
use super::stream::StreamExecutor;

/// Maximum number of steps in a batch.
const STEPS_MAX: usize = crate::http::routes::sql::STATEMENTS_MAX;

/// The outcome of one step.
#[derive(Debug)]
pub(super) enum StepOutcome {
    /// Its condition was false.
    Skipped,
    Done(StmtResult),
    Failed(Error),
}

/// A validated and classified step.
struct PreparedStep {
    condition: Option<Condition>,
    statement: Statement,
    kind: StatementKind,
    without_rows: bool,
}

/// Runs a batch.
///
/// # Errors
/// The batch is malformed and was not run, or it failed in a way that cannot be attributed to one
/// step.
pub(super) async fn run(
    executor: &mut StreamExecutor<'_>,
    batch: Batch,
) -> Result<Vec<StepOutcome>, Error> {
    let steps = prepare_steps(executor, batch)?;
    if executor.connection.is_autocommit()
        && let Some(shape) = AtomicBatch::detect(&steps)
    {
        return run_atomic_batch(executor, steps, &shape).await;
    }
    Ok(run_sequentially(executor, steps).await)
}

/// Converts step outcomes to the form used in a pipeline response.
pub(super) fn result(steps: Vec<StepOutcome>) -> BatchResult {
    let mut result = BatchResult::default();
    for step in steps {
        let (done, failed) = match step {
            StepOutcome::Skipped => (None, None),
            StepOutcome::Done(done) => (Some(done), None),
            StepOutcome::Failed(error) => (None, Some(error)),
        };
        result.step_results.push(done);
        result.step_errors.push(failed);
    }
    result
}

fn prepare_steps(
    executor: &mut StreamExecutor<'_>,
    batch: Batch,
) -> Result<Vec<PreparedStep>, Error> {
    let malformed = |message: String| Err(Error::malformed(message));
    if batch.steps.len() > STEPS_MAX {
        return malformed(format!(
            "batch has {} steps, but the limit is {STEPS_MAX}; no steps were executed",
            batch.steps.len()
        ));
    }
    let mut steps = Vec::with_capacity(batch.steps.len());
    for (number, step) in batch.steps.into_iter().enumerate() {
        if let Some(target) =
            step.condition.as_ref().and_then(|cond| cond.find_forward_reference(number))
        {
            return malformed(format!(
                "the condition of step {number} refers to step {target}, which does not precede \
                 it; no steps were executed"
            ));
        }
        let without_rows = step.stmt.want_rows == Some(false);
        let statement = executor.prepare(step.stmt)?;
        let kind = statement.kind();
        steps.push(PreparedStep { condition: step.condition, statement, kind, without_rows });
    }
    Ok(steps)
}

async fn run_sequentially(
    executor: &mut StreamExecutor<'_>,
    steps: Vec<PreparedStep>,
) -> Vec<StepOutcome> {
    let mut outcomes: Vec<StepOutcome> = Vec::with_capacity(steps.len());
    for step in steps {
        let autocommit = executor.connection.is_autocommit();
        let holds = step.condition.as_ref().is_none_or(|cond| cond.evaluate(&outcomes, autocommit));
        outcomes.push(match holds {
            false => StepOutcome::Skipped,
            true => match executor.statement(step.statement).await {
                Ok(rows) => StepOutcome::Done(StmtResult { rows, without_rows: step.without_rows }),
                Err(error) => StepOutcome::Failed(error),
            },
        });
    }
    outcomes
}

impl Condition {
    /// Returns a referenced step whose index is `limit` or higher, if any.
    fn find_forward_reference(&self, limit: usize) -> Option<usize> {
        match self {
            Self::Ok { step } | Self::Error { step } => Some(*step).filter(|step| *step >= limit),
            Self::Not { cond } => cond.find_forward_reference(limit),
            Self::And { conds } | Self::Or { conds } => {
                conds.iter().find_map(|cond| cond.find_forward_reference(limit))
            }
            Self::IsAutocommit => None,
        }
    }

    fn evaluate(&self, outcomes: &[StepOutcome], autocommit: bool) -> bool {
        match self {
            Self::Ok { step } => matches!(outcomes.get(*step), Some(StepOutcome::Done(_))),
            Self::Error { step } => matches!(outcomes.get(*step), Some(StepOutcome::Failed(_))),
            Self::Not { cond } => !cond.evaluate(outcomes, autocommit),
            Self::And { conds } => conds.iter().all(|cond| cond.evaluate(outcomes, autocommit)),
            Self::Or { conds } => conds.iter().any(|cond| cond.evaluate(outcomes, autocommit)),
            Self::IsAutocommit => autocommit,
        }
    }

    /// Whether the condition requires `step` to succeed and, at most, also an open transaction.
    /// Visits each node once, because the client controls the nesting depth.
    fn requires_success_of(&self, step: usize) -> bool {
        match self {
            Self::Ok { step: named } => *named == step,
            Self::And { conds } => {
                let mut has_success = false;
                conds.iter().all(|cond| {
                    let follows = cond.requires_success_of(step);
                    has_success |= follows;
                    follows || cond.requires_open_transaction()
                }) && has_success
            }
            _ => false,
        }
    }

    /// Whether the condition is exactly "a transaction is open".
    fn requires_open_transaction(&self) -> bool {
        matches!(self, Self::Not { cond } if matches!(**cond, Self::IsAutocommit))
    }

    /// Whether the condition is "`step` did not succeed".
    fn requires_failure_of(&self, step: usize) -> bool {
        matches!(self, Self::Not { cond } if cond.requires_success_of(step))
    }
}

/// Step positions of a batch that forms one transaction. The JavaScript driver's `migrate` also
/// turns foreign keys off before it and on after it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct AtomicBatch {
    begin: usize,
    mode: BeginMode,
    body: Range<usize>,
    /// Index of `COMMIT`. It is followed by `ROLLBACK` and an optional `PRAGMA foreign_keys`.
    commit: usize,
}

impl AtomicBatch {
    fn detect(steps: &[PreparedStep]) -> Option<Self> {
        let unconditional = |i: usize| steps.get(i).filter(|step| step.condition.is_none());
        let fk_pragma = |i: usize| {
            matches!(unconditional(i)?.kind, StatementKind::ForeignKeys(Some(_))).then_some(())
        };
        let chained = |i: usize| {
            let condition = steps.get(i)?.condition.as_ref()?;
            condition.requires_success_of(i.wrapping_sub(1)).then(|| &steps[i])
        };
        let begin = usize::from(fk_pragma(0).is_some());
        let StatementKind::Begin(mode) = unconditional(begin)?.kind else { return None };
        let first = begin + 1;
        let count =
            steps[first..].iter().take_while(|step| Connection::can_batch(step.kind)).count();
        let body = first..first + count;
        if !body.clone().all(|i| chained(i).is_some()) {
            return None;
        }
        let commit = body.end;
        let commits = chained(commit)?.kind == StatementKind::Commit;
        let rollback = steps.get(commit + 1)?;
        let rolls_back = rollback.kind == StatementKind::Rollback
            && rollback.condition.as_ref().is_some_and(|cond| cond.requires_failure_of(commit));
        let valid_tail = match steps.len() - (commit + 2) {
            0 => true,
            1 => fk_pragma(commit + 2).is_some(),
            _ => false,
        };
        (commits && rolls_back && valid_tail).then_some(Self { begin, mode, body, commit })
    }
}

async fn run_atomic_batch(
    executor: &mut StreamExecutor<'_>,
    steps: Vec<PreparedStep>,
    shape: &AtomicBatch,
) -> Result<Vec<StepOutcome>, Error> {
    let count = steps.len();
    if let StatementKind::ForeignKeys(Some(on)) = steps[0].kind {
        executor.connection.set_foreign_keys(on);
    }
    // `ROLLBACK` is at `commit + 1`, so only a longer batch ends with a pragma of its own.
    let final_fk = match steps.last().map(|step| step.kind) {
        Some(StatementKind::ForeignKeys(Some(on))) if count > shape.commit + 2 => Some(on),
        _ => None,
    };
    let body: Vec<PreparedStep> =
        steps.into_iter().skip(shape.body.start).take(shape.body.len()).collect();
    let without_rows: Vec<bool> = body.iter().map(|step| step.without_rows).collect();
    let statements = body.into_iter().map(|step| step.statement).collect();
    let outcome = executor.execute_batch(shape.mode, statements).await;
    if let Some(on) = final_fk {
        executor.connection.set_foreign_keys(on);
    }
    let mut outcomes: Vec<StepOutcome> = Vec::with_capacity(count);
    outcomes.extend((0..=shape.begin).map(|_| empty_result()));
    match outcome {
        Err((None, error)) => return Err(error),
        Ok(rows) => {
            let result =
                |(rows, without_rows)| StepOutcome::Done(StmtResult { rows, without_rows });
            outcomes.extend(rows.into_iter().zip(without_rows).map(result));
            outcomes.extend([empty_result(), StepOutcome::Skipped]);
        }
        Err((Some(index), error)) => {
            // Steps before the failure were rolled back, so they report no changes.
            outcomes.extend((0..index).map(|_| empty_result()));
            outcomes.push(StepOutcome::Failed(error));
            outcomes.extend((index..shape.body.len()).map(|_| StepOutcome::Skipped));
            outcomes.push(empty_result());
        }
    }
    outcomes.extend((outcomes.len()..count).map(|_| empty_result()));
    Ok(outcomes)
}

fn empty_result() -> StepOutcome {
    StepOutcome::Done(StmtResult::default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn steps(steps: &[(Value, &str)]) -> Vec<PreparedStep> {
        let prepare = |(condition, sql): &(Value, &str)| PreparedStep {
            condition: serde_json::from_value(condition.clone()).unwrap(),
            statement: Statement::new(*sql),
            kind: StatementKind::of(sql),
            without_rows: false,
        };
        steps.iter().map(prepare).collect()
    }

    fn ok(step: usize) -> Value {
        json!({ "type": "ok", "step": step })
    }

    fn not(cond: Value) -> Value {
        json!({ "type": "not", "cond": cond })
    }

    fn ok_in_txn(step: usize) -> Value {
        json!({ "type": "and", "conds": [ok(step), not(json!({ "type": "is_autocommit" }))] })
    }

    #[test]
    fn driver_transaction_batches_are_recognized() {
        let python = steps(&[
            (Value::Null, "BEGIN"),
            (ok(0), "INSERT INTO t VALUES (1)"),
            (ok(1), "SELECT 1"),
            (ok(2), "COMMIT"),
            (not(ok(3)), "ROLLBACK"),
        ]);
        let expected = AtomicBatch { begin: 0, mode: BeginMode::Deferred, body: 1..3, commit: 3 };
        assert_eq!(AtomicBatch::detect(&python), Some(expected));
        let migrate = steps(&[
            (Value::Null, "PRAGMA foreign_keys=off"),
            (Value::Null, "BEGIN IMMEDIATE"),
            (ok_in_txn(1), "DROP TABLE t"),
            (ok_in_txn(2), "COMMIT"),
            (not(ok(3)), "ROLLBACK"),
            (Value::Null, "PRAGMA foreign_keys=on"),
        ]);
        let expected = AtomicBatch { begin: 1, mode: BeginMode::Immediate, body: 2..3, commit: 3 };
        assert_eq!(AtomicBatch::detect(&migrate), Some(expected));
        let empty = steps(&[
            (Value::Null, "BEGIN TRANSACTION READONLY"),
            (ok(0), "COMMIT"),
            (not(ok(1)), "ROLLBACK"),
        ]);
        let expected = AtomicBatch { begin: 0, mode: BeginMode::ReadOnly, body: 1..1, commit: 1 };
        assert_eq!(AtomicBatch::detect(&empty), Some(expected));
    }

    /// Uses the deepest nesting that the JSON parser accepts, ordered so that a naive check would
    /// visit each level twice.
    #[test]
    fn deeply_nested_condition_is_checked_in_linear_time() {
        let open = not(json!({ "type": "is_autocommit" }));
        for (innermost, is_atomic) in [(ok(0), true), (ok(1), false)] {
            let mut condition = innermost;
            for _ in 0..58 {
                condition = json!({ "type": "and", "conds": [open, condition] });
            }
            // Parse from text, as for a real request, so that the depth limit applies.
            let condition = condition.to_string();
            let condition: Value = serde_json::from_str(&condition).unwrap();
            let batch = steps(&[
                (Value::Null, "BEGIN"),
                (condition.clone(), "SELECT 1"),
                (ok(1), "COMMIT"),
                (not(ok(2)), "ROLLBACK"),
            ]);
            assert_eq!(AtomicBatch::detect(&batch).is_some(), is_atomic);
        }
    }

    #[test]
    fn other_batches_are_not_treated_as_atomic() {
        let error = json!({ "type": "error", "step": 0 });
        let either = json!({ "type": "or", "conds": [ok(1)] });
        let (insert, commit) = ("INSERT INTO t VALUES (1)", "COMMIT");
        let begin = || (Value::Null, "BEGIN");
        let rollback = |commit| (not(ok(commit)), "ROLLBACK");
        let savepoint = || (ok(0), "SAVEPOINT a");
        let rollback_to = "ROLLBACK TRANSACTION TO a";
        let cases: Vec<Vec<(Value, &str)>> = vec![
            vec![],
            vec![(Value::Null, "SELECT 1")],
            vec![begin()],
            // Without ROLLBACK the transaction stays open when a step fails.
            vec![begin(), (ok(0), insert), (ok(1), commit)],
            // A step that runs even if the previous one failed.
            vec![begin(), (ok(0), insert), (ok(0), insert), (ok(2), commit), rollback(3)],
            vec![begin(), (Value::Null, insert), (ok(1), commit), rollback(2)],
            vec![begin(), (ok(0), insert), (either, commit), rollback(2)],
            vec![begin(), (ok(0), insert), (ok(1), commit), rollback(1)],
            vec![begin(), (ok(0), insert), (ok(1), commit), (error, "ROLLBACK")],
            vec![begin(), (ok(0), commit), rollback(1), (Value::Null, insert)],
            vec![begin(), savepoint(), (ok(1), "BEGIN"), (ok(2), commit), rollback(3)],
            vec![(ok(0), "BEGIN"), (ok(0), commit), rollback(1)],
            vec![begin(), savepoint(), (ok(1), rollback_to), (ok(2), commit), rollback(3)],
        ];
        for case in cases {
            assert_eq!(AtomicBatch::detect(&steps(&case)), None, "{case:?}");
        }
    }

    #[test]
    fn skipped_steps_match_neither_ok_nor_error() {
        let outcomes =
            [empty_result(), StepOutcome::Failed(Error::new("X", "x")), StepOutcome::Skipped];
        let holds = |condition: Value, autocommit: bool| {
            let condition: Condition = serde_json::from_value(condition).unwrap();
            condition.evaluate(&outcomes, autocommit)
        };
        let error = |step: usize| json!({ "type": "error", "step": step });
        assert!(holds(ok(0), true) && !holds(ok(1), true) && !holds(ok(2), true));
        assert!(!holds(error(0), true) && holds(error(1), true) && !holds(error(2), true));
        assert!(holds(not(ok(2)), true));
        assert!(
            holds(ok_in_txn(0), false) && !holds(ok_in_txn(0), true) && !holds(ok_in_txn(1), false)
        );
        let or = json!({ "type": "or", "conds": [ok(1), error(1)] });
        assert!(holds(or, true));
        assert!(holds(json!({ "type": "and", "conds": [] }), true));
        assert!(!holds(json!({ "type": "or", "conds": [] }), true));
    }

    #[test]
    fn condition_may_refer_only_to_earlier_steps() {
        let forward_ref = |condition: Value, limit: usize| {
            serde_json::from_value::<Condition>(condition).unwrap().find_forward_reference(limit)
        };
        assert_eq!(forward_ref(ok(2), 3), None);
        assert_eq!(forward_ref(ok(3), 3), Some(3));
        assert_eq!(forward_ref(not(ok_in_txn(7)), 3), Some(7));
        let or = json!({ "type": "or", "conds": [ok(1), { "type": "error", "step": 9 }] });
        assert_eq!(forward_ref(or, 3), Some(9));
        assert_eq!(forward_ref(json!({ "type": "is_autocommit" }), 0), None);
    }
}
