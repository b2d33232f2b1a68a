//! Hrana batches: lists of conditional steps.
//!
//! Drivers send an atomic batch as `BEGIN`, statements that each require the previous step to
//! succeed, `COMMIT`, and a `ROLLBACK` in case the commit did not succeed. Like any other
//! [whole transaction](super::lookahead), it runs in a single round trip.

use std::borrow::Cow;
use std::time::Instant;

use quorate_node::sql::{Statement, StatementKind};

use super::pipeline::{self, PreparedRequest};
use super::proto::{Batch, BatchResult, Condition, Error, StmtResult};
use super::stream::StreamExecutor;

/// Maximum number of steps in a batch.
pub(super) const STEPS_MAX: usize = crate::api::sql::STATEMENTS_MAX;

/// The outcome of one step.
#[derive(Debug)]
pub(super) enum StepOutcome {
    /// Its condition was false.
    Skipped,
    Done(StmtResult),
    Failed(Error),
}

/// What a condition can tell about an earlier step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Status {
    Skipped,
    Done,
    Failed,
}

/// A validated and classified step.
pub(super) struct PreparedStep {
    condition: Option<Condition>,
    statement: Statement,
    kind: StatementKind,
    without_rows: bool,
}

/// Runs a batch that is a request of its own.
///
/// # Errors
/// The batch is malformed and was not run, or it failed in a way that cannot be attributed to one
/// step.
pub(super) async fn run(
    executor: &mut StreamExecutor<'_>,
    batch: Batch,
) -> Result<Vec<StepOutcome>, Error> {
    let steps = prepare(executor, batch)?;
    run_prepared(executor, steps, &[]).await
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

/// Validates a batch, and resolves its SQL.
pub(super) fn prepare(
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

/// Like [`run`], for a batch that the `later` requests of its pipeline follow.
pub(super) async fn run_prepared(
    executor: &mut StreamExecutor<'_>,
    steps: Vec<PreparedStep>,
    later: &[PreparedRequest],
) -> Result<Vec<StepOutcome>, Error> {
    use StatementKind::{Begin, ForeignKeys, Rollback};
    let mut outcomes = Vec::with_capacity(steps.len());
    let mut statuses = Vec::with_capacity(steps.len());
    let (mut rest, mut has_results) = (steps.into_iter(), false);
    executor.request_failure = None;
    while let Some(PreparedStep { condition, statement, kind, without_rows }) = rest.next() {
        let status_of = |step: usize| statuses[step];
        if condition.is_some_and(|it| !it.evaluate(&status_of, executor.is_autocommit())) {
            statuses.push(Status::Skipped);
            outcomes.push(StepOutcome::Skipped);
            continue;
        }
        // Looking ahead assumes that this step succeeds.
        statuses.push(Status::Done);
        let (known, rest) = (&statuses[..], rest.as_slice());
        let whole = executor
            .look_ahead(&statement, || upcoming(known, rest).chain(pipeline::upcoming(later)));
        let rolls_back = |place| rolls_back_after(known, rest, place);
        let started = Instant::now();
        match executor.statement_of(whole, statement, &rolls_back).await {
            Ok(rows) => {
                has_results |= !matches!(kind, Begin(_) | Rollback | ForeignKeys(_));
                let duration = started.elapsed();
                outcomes.push(StepOutcome::Done(StmtResult { rows, without_rows, duration }));
            }
            Err(error) => {
                statuses[outcomes.len()] = Status::Failed;
                outcomes.push(StepOutcome::Failed(error));
            }
        }
    }
    // No step is to blame for such a failure. It is that of the batch, unless that would hide what
    // other steps have done.
    match executor.request_failure.take() {
        Some(error) if !has_results && executor.is_autocommit() => Err(error),
        _ => Ok(outcomes),
    }
}

/// Those of `rest` that run inside a transaction, after steps with the statuses `known`. All succeed,
/// except the one at the place `failing`, which counts from 1.
fn path<'s>(
    known: &'s [Status],
    rest: &'s [PreparedStep],
    failing: Option<usize>,
) -> impl Iterator<Item = &'s PreparedStep> {
    let (mut assumed, mut place) = (Vec::new(), 0);
    rest.iter().filter(move |step| {
        let status_of =
            |step: usize| known.get(step).copied().unwrap_or_else(|| assumed[step - known.len()]);
        let runs = step.condition.as_ref().is_none_or(|it| it.evaluate(&status_of, false));
        place += usize::from(runs);
        assumed.push(match runs {
            false => Status::Skipped,
            true if failing == Some(place) => Status::Failed,
            true => Status::Done,
        });
        runs
    })
}

/// The statements of `rest` that run inside a transaction if they all succeed.
pub(super) fn upcoming<'s>(
    known: &'s [Status],
    rest: &'s [PreparedStep],
) -> impl Iterator<Item = Cow<'s, Statement>> {
    path(known, rest, None).map(|step| Cow::Borrowed(&step.statement))
}

/// Whether `ROLLBACK` is the next step to run if the one at `place` on the [`path`] fails.
fn rolls_back_after(known: &[Status], rest: &[PreparedStep], place: usize) -> bool {
    let next = path(known, rest, Some(place)).nth(place);
    next.is_some_and(|step| step.kind == StatementKind::Rollback)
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

    fn evaluate(&self, status_of: &impl Fn(usize) -> Status, autocommit: bool) -> bool {
        match self {
            Self::Ok { step } => status_of(*step) == Status::Done,
            Self::Error { step } => status_of(*step) == Status::Failed,
            Self::Not { cond } => !cond.evaluate(status_of, autocommit),
            Self::And { conds } => conds.iter().all(|cond| cond.evaluate(status_of, autocommit)),
            Self::Or { conds } => conds.iter().any(|cond| cond.evaluate(status_of, autocommit)),
            Self::IsAutocommit => autocommit,
        }
    }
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
    fn upcoming_statements_are_those_whose_conditions_hold_without_a_failure() {
        let rest = steps(&[
            (ok_in_txn(1), "SELECT 1"),
            (ok(0), "SELECT 2"),
            (json!({ "type": "is_autocommit" }), "SELECT 3"),
            (not(ok(3)), "COMMIT"),
            (not(ok(5)), "ROLLBACK"),
            (Value::Null, "SELECT 4"),
        ]);
        let upcoming = upcoming(&[Status::Failed, Status::Done], &rest);
        assert_eq!(
            Vec::from_iter(upcoming.map(|it| it.sql.clone())),
            ["SELECT 1", "COMMIT", "SELECT 4"]
        );
    }

    #[test]
    fn failure_rolls_back_only_if_no_other_step_runs_first() {
        let (insert, rollback) = ("INSERT INTO t VALUES (1)", || (not(ok(3)), "ROLLBACK"));
        for (rest, expected) in [
            (vec![(ok(0), insert), (ok(1), insert), (ok(2), "COMMIT"), rollback()], [true; 3]),
            (vec![(ok(0), insert), (ok(1), insert), (ok(2), "COMMIT")], [false; 3]),
            (
                vec![(ok(0), insert), (ok(0), insert), (ok(2), "END"), rollback()],
                [false, true, true],
            ),
        ] {
            let rolls_back = |place| rolls_back_after(&[Status::Done], &steps(&rest), place);
            assert_eq!([1, 2, 3].map(rolls_back), expected, "{rest:?}");
        }
    }

    #[test]
    fn skipped_steps_match_neither_ok_nor_error() {
        let statuses = [Status::Done, Status::Failed, Status::Skipped];
        let holds = |condition: Value, autocommit: bool| {
            let condition: Condition = serde_json::from_value(condition).unwrap();
            condition.evaluate(&|step| statuses[step], autocommit)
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
