//! Engine conformance cases for effects that exceed one log entry.

use super::{Case, EngineHarness, assert_misuse, at, expect_ok, filled, insert, large, rows};
use crate::{Effect, Engine, ExecuteResult, SqlLimits, Work};
use quorate_sql::SqlErrorKind;

pub(super) fn cases<B: EngineHarness>() -> Vec<Case<B>> {
    vec![
        ("spooled effects apply in chunks of any size", chunks_match_execute::<B>),
        ("a spooled transaction has a batch of its own", spooled_transaction_runs_alone::<B>),
        ("chunks without a commit leave no trace", uncommitted_chunks_leave_no_trace::<B>),
        ("spooled effects are limited in size", spool_is_limited::<B>),
    ]
}

fn limits() -> SqlLimits {
    SqlLimits { effect_bytes: 15_000, spool_bytes: 100_000, ..SqlLimits::default() }
}

/// Inserts `count` rows of 10,000 bytes.
fn many(count: i64) -> Work {
    Work::new((100..100 + count).flat_map(|key| large(key).into_statements()).collect())
}

/// Returns all effects of the open transaction.
fn read_all(copy: &mut impl Engine, executed: &ExecuteResult) -> Vec<u8> {
    assert!(executed.spooled > 0 && executed.effects.len() <= limits().effect_bytes);
    let mut effects = executed.effects.to_vec();
    let total = effects.len() as u64 + executed.spooled;
    for _ in 0..executed.spooled.div_ceil(4_000) {
        effects.extend_from_slice(&expect_ok(copy.read_spool(4_000)));
    }
    assert_eq!(effects.len() as u64, total);
    effects
}

fn apply_chunks(copy: &mut impl Engine, effects: &[u8], size: usize) {
    for chunk in effects.chunks(size) {
        expect_ok(copy.apply_chunk(&Effect { at: at(4), effects: chunk.to_vec().into() }));
    }
}

fn chunks_match_execute<B: EngineHarness>(harness: &mut B) {
    for (size, interactive) in [(1, false), (9_999, true), (1 << 20, false)] {
        let (mut owner, log) = filled(harness);
        let executed = if interactive {
            expect_ok(owner.begin(&limits()));
            assert_eq!(expect_ok(owner.step(&many(5))).outcome.error(), None);
            expect_ok(owner.finish())
        } else {
            expect_ok(owner.execute(&[many(5)], &limits()))
        };
        let effects = read_all(&mut owner, &executed);
        expect_ok(owner.commit(at(9), &[]));
        assert_misuse(owner.read_spool(1));
        let mut follower = harness.fresh();
        expect_ok(follower.apply(&log, &[]));
        apply_chunks(&mut follower, &effects, size);
        expect_ok(follower.commit(at(9), &[]));
        assert_eq!(expect_ok(follower.content_hash()), expect_ok(owner.content_hash()));
    }
}

fn spooled_transaction_runs_alone<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let batch = [insert(3, 30), many(5), insert(4, 40)];
    let first = expect_ok(copy.execute(&batch, &limits()));
    assert_eq!((first.outcomes.len(), first.spooled), (1, 0));
    expect_ok(copy.commit(at(4), &[]));
    let second = expect_ok(copy.execute(&batch[1..], &limits()));
    assert_eq!(second.outcomes.len(), 1);
    assert_eq!(rows(&second.outcomes[0]).len(), 5);
    assert!(second.spooled > 0);
}

fn uncommitted_chunks_leave_no_trace<B: EngineHarness>(harness: &mut B) {
    let (mut copy, log) = filled(harness);
    let before = expect_ok(copy.content_hash());
    let executed = expect_ok(copy.execute(&[many(5)], &limits()));
    let effects = read_all(&mut copy, &executed);
    assert_misuse(copy.apply_chunk(&log[0]));
    expect_ok(copy.rollback());
    apply_chunks(&mut copy, &effects[..25_000], 1_000);
    assert_eq!(expect_ok(copy.content_hash()), before);
    assert_misuse(copy.apply(&log, &[]));
    assert_misuse(copy.execute(&[insert(3, 30)], &limits()));
    expect_ok(copy.rollback());
    apply_chunks(&mut copy, &effects, 1_000);
    let mut copy = harness.restart(copy);
    assert_eq!(expect_ok(copy.content_hash()), before);
    apply_chunks(&mut copy, &effects[..25_000], 1_000);
    assert!(copy.commit(at(9), &[]).is_err(), "the effects end inside a row");
    assert_eq!(expect_ok(harness.restart(copy).content_hash()), before);
}

fn spool_is_limited<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let executed = expect_ok(copy.execute(&[many(11)], &limits()));
    let error = executed.outcomes[0].error();
    assert!(error.is_some_and(|error| error.kind == SqlErrorKind::TooLarge), "{error:?}");
    assert!(error.is_some_and(|error| error.message.contains("--max-transaction-size")));
    assert!(executed.effects.is_empty() && executed.spooled == 0);
}
