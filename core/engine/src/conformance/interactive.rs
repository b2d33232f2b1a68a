//! Engine conformance cases for interactive transactions.

use super::{
    Case, EngineHarness, add, assert_misuse, at, content, create, execute, expect_ok, filled,
    insert, large, rows, select_all, single, write,
};
use crate::{Effect, Engine, ExecuteResult, SqlLimits, StepResult, Work, WriteRights};
use quorate_sql::{SqlError, SqlErrorKind, Value};

pub(super) fn cases<B: EngineHarness>() -> Vec<Case<B>> {
    vec![
        ("a step's changes are visible only to later steps", steps_are_isolated::<B>),
        (
            "only the failed statement of a step is rolled back",
            only_failed_statement_rolls_back::<B>,
        ),
        ("applying an interactive transaction gives the same content", apply_matches_execute::<B>),
        ("rollback of an interactive transaction leaves no trace", rollback_leaves_no_trace::<B>),
        ("steps without changes leave no transaction open", no_changes_leave_nothing_open::<B>),
        ("a step can roll back the whole transaction", statement_can_abort_transaction::<B>),
        ("no other call is allowed between begin and finish", other_calls_are_rejected::<B>),
        ("limits apply to the whole interactive transaction", limits_cover_whole_transaction::<B>),
        ("a caretaker cannot insert in an interactive transaction", caretaker_cannot_insert::<B>),
        ("a restart discards an interactive transaction", restart_discards_transaction::<B>),
        ("steps can create and drop tables", tables_can_be_created_and_dropped::<B>),
    ]
}

fn begin(copy: &mut impl Engine) {
    expect_ok(copy.begin(&SqlLimits::default()));
}

/// Runs a step that must succeed.
#[track_caller]
fn step(copy: &mut impl Engine, statements: &Work) -> StepResult {
    let stepped = expect_ok(copy.step(statements));
    assert_eq!((stepped.outcome.error(), stepped.lost), (None, false));
    stepped
}

/// Runs a step that must fail after `ran` statements. Returns the error and whether the transaction
/// was lost.
#[track_caller]
fn failing_step(copy: &mut impl Engine, statements: &Work, ran: usize) -> (SqlError, bool) {
    let stepped = expect_ok(copy.step(statements));
    let Some(error) = stepped.outcome.error().cloned() else {
        panic!("the step succeeded: {stepped:?}")
    };
    assert_eq!(error.statement, ran);
    (error, stepped.lost)
}

/// Finishes the interactive transaction and commits it as the entry at `index`.
fn finish(copy: &mut impl Engine, index: u64) -> Effect {
    let ExecuteResult { outcomes, effects, .. } = expect_ok(copy.finish());
    assert_eq!(outcomes, [Ok(Vec::new()).into()]);
    expect_ok(copy.commit(at(index), &[]));
    Effect { at: at(index), effects }
}

fn values(stepped: &StepResult) -> Vec<Value> {
    super::rows(&stepped.outcome)
        .iter()
        .flat_map(|rows| &rows.rows)
        .map(|row| row[1].clone())
        .collect()
}

fn steps_are_isolated<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    begin(&mut copy);
    let mut several = insert(3, 30);
    several.statements_mut().extend(add(3, 1).into_statements());
    let stepped = step(&mut copy, &several);
    assert_eq!(super::rows(&stepped.outcome).len(), 2);
    assert_eq!(super::rows(&stepped.outcome)[0].last_insert_rowid, Some(3));
    assert_eq!(
        (
            super::rows(&stepped.outcome)[1].affected,
            super::rows(&stepped.outcome)[1].last_insert_rowid
        ),
        (1, None)
    );
    let stepped = step(&mut copy, &select_all());
    assert_eq!(values(&stepped), [10, 20, 31].map(Value::Integer));
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20)]);
    assert_eq!(expect_ok(copy.content_hash()), hash);
    // Earlier commits can be synced while the transaction is open.
    assert_eq!(expect_ok(copy.sync()), at(3));
    step(&mut copy, &Work::default());
    finish(&mut copy, 4);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 31)]);
    write(&mut copy, 5, add(1, 1));
}

fn only_failed_statement_rolls_back<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    begin(&mut copy);
    let mut clash = insert(3, 30);
    clash.statements_mut().extend(insert(1, 0).into_statements());
    clash.statements_mut().extend(insert(9, 0).into_statements());
    let (error, lost) = failing_step(&mut copy, &clash, 1);
    assert_eq!((error.kind, lost), (SqlErrorKind::Constraint, false));
    let (error, lost) = failing_step(&mut copy, &single("SELECT v FROM nowhere", &[]), 0);
    assert_eq!((error.kind, lost), (SqlErrorKind::Statement, false));
    let changed = step(&mut copy, &add(1, 5));
    assert_eq!(
        super::rows(&changed.outcome)[0].last_insert_rowid,
        None,
        "failed inserts must not set the rowid"
    );
    let effect = finish(&mut copy, 4);
    assert_eq!(content(harness, &mut copy), [(1, 15), (2, 20), (3, 30)]);
    let (mut other, _) = filled(harness);
    expect_ok(other.apply(&[effect], &[]));
    assert_eq!(expect_ok(other.content_hash()), expect_ok(copy.content_hash()));
}

fn apply_matches_execute<B: EngineHarness>(harness: &mut B) {
    let (mut copy, mut log) = filled(harness);
    begin(&mut copy);
    step(&mut copy, &insert(3, 30));
    step(&mut copy, &add(1, 5));
    failing_step(&mut copy, &insert(2, 0), 0);
    step(&mut copy, &single("DELETE FROM t WHERE k = ?", &[Value::Integer(2)]));
    step(&mut copy, &insert(2, 22));
    log.push(finish(&mut copy, 4));
    log.push(write(&mut copy, 5, add(2, 2)));
    let mut other = harness.fresh();
    expect_ok(other.apply(&log, &[]));
    assert_eq!(expect_ok(other.content_hash()), expect_ok(copy.content_hash()));
    assert_eq!(content(harness, &mut other), [(1, 15), (2, 24), (3, 30)]);
}

fn rollback_leaves_no_trace<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    begin(&mut copy);
    step(&mut copy, &add(1, 5));
    step(&mut copy, &single("DROP TABLE t", &[]));
    expect_ok(copy.rollback());
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_misuse(copy.step(&select_all()));
    assert_misuse(copy.finish());
    assert_misuse(copy.commit(at(4), &[]));
    // A finished but uncommitted transaction can also be rolled back.
    begin(&mut copy);
    step(&mut copy, &add(1, 5));
    assert!(!expect_ok(copy.finish()).effects.is_empty());
    expect_ok(copy.rollback());
    assert_eq!(expect_ok(copy.content_hash()), hash);
    write(&mut copy, 4, add(1, 1));
    assert_eq!(content(harness, &mut copy), [(1, 11), (2, 20)]);
}

fn no_changes_leave_nothing_open<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    begin(&mut copy);
    step(&mut copy, &select_all());
    step(&mut copy, &add(7, 1));
    failing_step(&mut copy, &insert(1, 1), 0);
    let executed = expect_ok(copy.finish());
    assert_eq!(executed.outcomes, [Ok(Vec::new()).into()]);
    assert!(executed.effects.is_empty());
    assert_misuse(copy.commit(at(4), &[]));
    write(&mut copy, 4, insert(3, 30));
}

fn statement_can_abort_transaction<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    begin(&mut copy);
    step(&mut copy, &insert(3, 30));
    let row = [Value::Integer(1), Value::Integer(0)];
    let mut all_or_nothing = add(1, 1);
    let clash = single("INSERT OR ROLLBACK INTO t (k, v) VALUES (?, ?)", &row);
    all_or_nothing.statements_mut().extend(clash.into_statements());
    let (error, lost) = failing_step(&mut copy, &all_or_nothing, 1);
    assert_eq!((error.kind, lost), (SqlErrorKind::Constraint, true));
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_misuse(copy.step(&select_all()));
    assert_misuse(copy.finish());
    expect_ok(copy.rollback());
    begin(&mut copy);
    step(&mut copy, &insert(3, 31));
    finish(&mut copy, 4);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 31)]);
}

fn other_calls_are_rejected<B: EngineHarness>(harness: &mut B) {
    let (mut copy, log) = filled(harness);
    assert_misuse(copy.step(&select_all()));
    assert_misuse(copy.finish());
    begin(&mut copy);
    step(&mut copy, &insert(3, 30));
    assert_misuse(copy.begin(&SqlLimits::default()));
    assert_misuse(copy.execute(&[insert(4, 40)], &SqlLimits::default()));
    assert_misuse(copy.apply(&log, &[]));
    assert_misuse(copy.commit(at(4), &[]));
    step(&mut copy, &insert(5, 50));
    finish(&mut copy, 4);
    execute(&mut copy, &[insert(6, 60)]);
    assert_misuse(copy.begin(&SqlLimits::default()));
    assert_misuse(copy.step(&select_all()));
    expect_ok(copy.commit(at(5), &[]));
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 30), (5, 50), (6, 60)]);
}

fn limits_cover_whole_transaction<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let limits = SqlLimits { effect_bytes: 25_000, result_bytes: 50_000, ..SqlLimits::default() };
    expect_ok(copy.begin(&limits));
    step(&mut copy, &large(3));
    step(&mut copy, &large(4));
    let (error, lost) = failing_step(&mut copy, &large(5), 0);
    assert_eq!((error.kind, lost), (SqlErrorKind::TooLarge, false));
    // The result limit applies per step, so a rejected result does not count against the next step.
    let thrice = Work::new(
        [
            select_all().into_statements(),
            select_all().into_statements(),
            select_all().into_statements(),
        ]
        .concat(),
    );
    let (error, lost) = failing_step(&mut copy, &thrice, 2);
    assert_eq!((error.kind, lost), (SqlErrorKind::TooLarge, false));
    step(&mut copy, &select_all());
    step(&mut copy, &select_all());
    step(&mut copy, &select_all());
    step(&mut copy, &add(1, 1));
    finish(&mut copy, 4);
    let (_, keys) = harness.query(&mut copy, &select_all());
    let keys = rows(&keys)[0].rows.iter().map(|row| row[0].clone());
    assert!(keys.eq([1, 2, 3, 4].map(Value::Integer)));
}

fn caretaker_cannot_insert<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    expect_ok(copy.begin(&SqlLimits { rights: WriteRights::Caretaker, ..SqlLimits::default() }));
    let (error, lost) = failing_step(&mut copy, &insert(3, 30), 0);
    assert_eq!((error.kind, lost), (SqlErrorKind::OwnerOnly, false));
    step(&mut copy, &add(1, 1));
    finish(&mut copy, 4);
    assert_eq!(content(harness, &mut copy), [(1, 11), (2, 20)]);
}

fn restart_discards_transaction<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    begin(&mut copy);
    step(&mut copy, &insert(3, 30));
    let mut copy = harness.restart(copy);
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_misuse(copy.step(&select_all()));
    begin(&mut copy);
    step(&mut copy, &insert(3, 31));
    finish(&mut copy, 4);
    let mut copy = harness.restart(copy);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 31)]);
}

fn tables_can_be_created_and_dropped<B: EngineHarness>(harness: &mut B) {
    let (mut copy, mut log) = filled(harness);
    begin(&mut copy);
    step(&mut copy, &insert(3, 30));
    step(&mut copy, &single("DROP TABLE t", &[]));
    failing_step(&mut copy, &insert(3, 30), 0);
    step(&mut copy, &create());
    failing_step(&mut copy, &create(), 0);
    step(&mut copy, &insert(1, 1));
    step(&mut copy, &single("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[]));
    log.push(finish(&mut copy, 4));
    assert_eq!(content(harness, &mut copy), [(1, 1)]);
    let mut other = harness.fresh();
    expect_ok(other.apply(&log, &[]));
    assert_eq!(expect_ok(other.content_hash()), expect_ok(copy.content_hash()));
    let effect = write(&mut other, 5, insert(2, 2));
    expect_ok(copy.apply(&[effect], &[]));
    assert_eq!(expect_ok(other.content_hash()), expect_ok(copy.content_hash()));
}
