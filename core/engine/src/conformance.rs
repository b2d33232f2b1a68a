//! Conformance suite for [`Engine`] implementations. It runs against both the SQLite engine and the
//! in-memory engine that the simulator and the shard tests rely on.
//!
//! Each of the [`cases`] checks one guarantee. [`transcript`] records a random sequence of calls,
//! for which conforming engines produce identical output.

mod interactive;
mod spooling;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::memory::MemoryEngine;
use super::{
    Effect, Engine, ExecuteResult, Fault, MetadataRecord, Reader as _, SqlLimits, WriteRights,
};
use crate::Work;
use quorate_raft::ids::{Index, Term};
use quorate_sql::{Outcome, Position, Rows, SqlErrorKind, Statement, Value};

/// Creates and restarts the engines under test.
pub trait EngineHarness {
    /// The type of the engine under test.
    type Copy: Engine;

    /// Creates an empty copy.
    fn fresh(&mut self) -> Self::Copy;

    /// Reopens a copy after a process crash without power loss.
    fn restart(&mut self, copy: Self::Copy) -> Self::Copy;

    /// Runs a read-only transaction through a reader of the copy.
    fn query(&mut self, copy: &mut Self::Copy, transaction: &Work) -> (Position, Outcome);
}

/// The harness for the in-memory engine.
#[derive(Debug)]
pub struct InMemory;

impl EngineHarness for InMemory {
    type Copy = MemoryEngine;

    fn fresh(&mut self) -> MemoryEngine {
        MemoryEngine::default()
    }

    fn restart(&mut self, mut copy: MemoryEngine) -> MemoryEngine {
        copy.kill();
        copy
    }

    fn query(&mut self, copy: &mut MemoryEngine, transaction: &Work) -> (Position, Outcome) {
        expect_ok(copy.query(transaction, &SqlLimits::default()))
    }
}

/// A named test case, which panics on failure.
pub type Case<B> = (&'static str, fn(&mut B));

/// Returns all test cases.
#[must_use]
pub fn cases<B: EngineHarness>() -> Vec<Case<B>> {
    let mut cases: Vec<Case<B>> = vec![
        ("a failed transaction is rolled back alone", failed_transaction_rolls_back_alone::<B>),
        ("uncommitted changes are invisible", uncommitted_changes_are_invisible::<B>),
        ("rollback leaves no trace", rollback_leaves_no_trace::<B>),
        ("a batch without changes leaves no transaction open", no_changes_leave_nothing_open::<B>),
        ("commit requires an open transaction and a higher position", commit_advances::<B>),
        ("an uncommitted batch blocks execute and apply", open_batch_blocks_writes::<B>),
        ("apply and execute produce the same content", apply_matches_execute::<B>),
        ("entries at or before the position are skipped", old_entries_are_skipped::<B>),
        ("a conflict aborts the whole batch of entries", conflict_aborts_batch::<B>),
        ("undecodable effects are reported with their position", undecodable_effects::<B>),
        ("a restart keeps only committed changes", restart_keeps_only_commits::<B>),
        ("oversized effects are deferred or rejected", effect_size_is_limited::<B>),
        ("a stand-in owner may update but not insert", caretaker_cannot_insert::<B>),
        ("a reader cannot write and reports its position", reader_cannot_write::<B>),
        ("the hash depends only on the content", hash_depends_only_on_content::<B>),
        ("metadata is committed atomically with its entry", metadata_is_atomic::<B>),
        ("an empty transaction succeeds without effects", empty_transaction_succeeds::<B>),
    ];
    cases.extend(interactive::cases());
    cases.extend(spooling::cases());
    cases
}

fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(1) }
}

fn single(sql: &str, args: &[Value]) -> Work {
    Work::new(vec![Statement::with(sql, args)])
}

fn create() -> Work {
    single("CREATE TABLE t (k INTEGER PRIMARY KEY, v)", &[])
}

fn insert(key: i64, value: i64) -> Work {
    insert_value(key, Value::Integer(value))
}

fn insert_value(key: i64, value: Value) -> Work {
    single("INSERT INTO t (k, v) VALUES (?, ?)", &[Value::Integer(key), value])
}

/// Inserts a row of 10,000 bytes.
fn large(key: i64) -> Work {
    insert_value(key, Value::Blob(vec![7; 10_000]))
}

fn add(key: i64, delta: i64) -> Work {
    single("UPDATE t SET v = v + ? WHERE k = ?", &[Value::Integer(delta), Value::Integer(key)])
}

fn select_all() -> Work {
    single("SELECT k, v FROM t ORDER BY k", &[])
}

fn expect_ok<T>(result: Result<T, Fault>) -> T {
    result.unwrap_or_else(|fault| panic!("the engine failed: {fault}"))
}

/// Returns the rows. Panics if the transaction failed.
fn rows(outcome: &Outcome) -> &[Rows] {
    outcome.result.as_ref().unwrap_or_else(|error| panic!("the transaction failed: {error}"))
}

#[track_caller]
fn assert_misuse<T: std::fmt::Debug>(result: Result<T, Fault>) {
    assert!(matches!(result, Err(Fault::Misuse { .. })), "{result:?}");
}

fn execute(copy: &mut impl Engine, batch: &[Work]) -> ExecuteResult {
    expect_ok(copy.execute(batch, &SqlLimits::default()))
}

/// Executes and commits one transaction as the entry at `index`.
fn write(copy: &mut impl Engine, index: u64, transaction: Work) -> Effect {
    let executed = execute(copy, &[transaction]);
    rows(&executed.outcomes[0]);
    expect_ok(copy.commit(at(index), &[]));
    Effect { at: at(index), effects: executed.effects }
}

/// Returns a copy that has one table with two rows, and the entries that built it.
fn filled<B: EngineHarness>(harness: &mut B) -> (B::Copy, Vec<Effect>) {
    let mut copy = harness.fresh();
    let transactions = [create(), insert(1, 10), insert(2, 20)];
    let log = (1..).zip(transactions).map(|(index, t)| write(&mut copy, index, t)).collect();
    (copy, log)
}

fn content<B: EngineHarness>(harness: &mut B, copy: &mut B::Copy) -> Vec<(i64, i64)> {
    let (_, outcome) = harness.query(copy, &select_all());
    let pairs = rows(&outcome)[0].rows.iter().map(|row| match row.as_slice() {
        [Value::Integer(key), Value::Integer(value)] => (*key, *value),
        other => panic!("{other:?}"),
    });
    pairs.collect()
}

fn failed_transaction_rolls_back_alone<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let mut duplicate = insert(4, 40);
    duplicate.statements_mut().extend(insert(1, 0).into_statements());
    let ExecuteResult { outcomes, .. } = execute(&mut copy, &[insert(3, 30), duplicate, add(3, 1)]);
    rows(&outcomes[0]);
    let error = outcomes[1].error();
    assert_eq!(error.map(|e| (e.kind, e.statement)), Some((SqlErrorKind::Constraint, 1)));
    assert_eq!(rows(&outcomes[2])[0].affected, 1, "a transaction must see the earlier ones");
    expect_ok(copy.commit(at(4), &[]));
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 31)]);
}

fn uncommitted_changes_are_invisible<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    execute(&mut copy, &[insert(3, 30), add(1, 5)]);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20)]);
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_eq!(copy.position(), at(3));
    expect_ok(copy.commit(at(4), &[]));
    assert_eq!(content(harness, &mut copy), [(1, 15), (2, 20), (3, 30)]);
    assert_ne!(expect_ok(copy.content_hash()).hash, hash.hash);
    assert_eq!(copy.position(), at(4));
}

fn rollback_leaves_no_trace<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    execute(&mut copy, &[add(1, 5), single("DROP TABLE t", &[])]);
    expect_ok(copy.rollback());
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20)]);
    expect_ok(copy.rollback());
    assert_misuse(copy.commit(at(4), &[]));
    write(&mut copy, 4, add(1, 1));
    assert_eq!(content(harness, &mut copy), [(1, 11), (2, 20)]);
}

fn no_changes_leave_nothing_open<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let nothing = [select_all(), add(7, 1), insert(1, 1)];
    let executed = execute(&mut copy, &nothing);
    assert_eq!(executed.outcomes.len(), 3);
    assert!(executed.effects.is_empty());
    assert_misuse(copy.commit(at(4), &[]));
    expect_ok(copy.apply(&[], &[]));
    assert_eq!(copy.position(), at(3));
}

fn commit_advances<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    assert_misuse(copy.commit(at(4), &[]));
    execute(&mut copy, &[insert(3, 30)]);
    for index in [0, 2, 3] {
        assert_misuse(copy.commit(at(index), &[]));
    }
    // Positions may skip entries that have no effects.
    expect_ok(copy.commit(at(9), &[]));
    assert_eq!(copy.position(), at(9));
    assert_eq!(expect_ok(copy.sync()), at(9));
}

fn open_batch_blocks_writes<B: EngineHarness>(harness: &mut B) {
    let (mut copy, log) = filled(harness);
    execute(&mut copy, &[insert(3, 30)]);
    assert_misuse(copy.execute(&[insert(4, 40)], &SqlLimits::default()));
    assert_misuse(copy.apply(&log, &[]));
    expect_ok(copy.commit(at(4), &[]));
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 30)]);
}

fn apply_matches_execute<B: EngineHarness>(harness: &mut B) {
    let (mut copy, mut log) = filled(harness);
    let more = [
        add(1, 7),
        single("DELETE FROM t WHERE k = ?", &[Value::Integer(2)]),
        single(
            "INSERT OR REPLACE INTO t (k, v) VALUES (?, ?)",
            &[Value::Integer(1), Value::Text("one".to_owned())],
        ),
        insert_value(5, Value::Blob(vec![0, 255])),
        insert_value(6, Value::Null),
        insert_value(7, Value::Real(0.5)),
        single("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[]),
        single("DROP TABLE t", &[]),
        create(),
        insert(1, 1),
    ];
    let mut stepwise = harness.fresh();
    expect_ok(stepwise.apply(&log, &[]));
    for (index, transaction) in (4..).zip(more) {
        let effect = write(&mut copy, index, transaction);
        expect_ok(stepwise.apply(std::slice::from_ref(&effect), &[]));
        assert_eq!(
            expect_ok(stepwise.content_hash()),
            expect_ok(copy.content_hash()),
            "entry {index}"
        );
        log.push(effect);
    }
    let mut batched = harness.fresh();
    expect_ok(batched.apply(&log, &[]));
    assert_eq!(expect_ok(batched.content_hash()), expect_ok(copy.content_hash()));
    assert_eq!(batched.position(), copy.position());
    // Swap roles: the copy that applied now executes, and vice versa.
    let effect = write(&mut batched, 30, insert(2, 2));
    expect_ok(copy.apply(&[effect], &[]));
    assert_eq!(expect_ok(batched.content_hash()), expect_ok(copy.content_hash()));
}

fn old_entries_are_skipped<B: EngineHarness>(harness: &mut B) {
    let (mut copy, log) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    expect_ok(copy.apply(&log, &[]));
    expect_ok(copy.apply(&log[1..2], &[]));
    assert_eq!(expect_ok(copy.content_hash()), hash);
}

fn conflict_aborts_batch<B: EngineHarness>(harness: &mut B) {
    let (mut copy, log) = filled(harness);
    let mut other = harness.fresh();
    expect_ok(other.apply(&log, &[]));
    let first = write(&mut copy, 4, insert(3, 30));
    let second = write(&mut copy, 5, add(1, 1));
    // Make the second copy diverge at index 4.
    write(&mut other, 4, add(1, 2));
    let fits = Effect { at: at(5), ..first };
    let conflicting = Effect { at: at(6), effects: second.effects };
    let hash = expect_ok(other.content_hash());
    let result = other.apply(&[fits, conflicting], &[]);
    assert!(matches!(result, Err(Fault::Conflict { .. })), "{result:?}");
    let mut other = harness.restart(other);
    assert_eq!(expect_ok(other.content_hash()), hash);
    assert_eq!(other.position(), at(4));
}

fn undecodable_effects<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    let effects = bytes::Bytes::from_static(&[0xff; 9]);
    let result = copy.apply(&[Effect { at: at(4), effects }], &[]);
    assert!(matches!(&result, Err(Fault::Unreadable { at: a, .. }) if *a == at(4)), "{result:?}");
    let mut copy = harness.restart(copy);
    assert_eq!(expect_ok(copy.content_hash()), hash);
}

fn restart_keeps_only_commits<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let hash = expect_ok(copy.content_hash());
    execute(&mut copy, &[insert(3, 30)]);
    let mut copy = harness.restart(copy);
    assert_eq!(copy.position(), at(3));
    assert_eq!(expect_ok(copy.content_hash()), hash);
    assert_misuse(copy.commit(at(4), &[]));
    write(&mut copy, 4, insert(3, 31));
    let mut copy = harness.restart(copy);
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20), (3, 31)]);
    assert_eq!(copy.position(), at(4));
}

fn effect_size_is_limited<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let limits = SqlLimits { effect_bytes: 15_000, ..SqlLimits::default() };
    let executed = expect_ok(copy.execute(&[large(3), large(4), large(5)], &limits));
    assert_eq!(executed.outcomes.len(), 1, "the rest must be left for the next call");
    expect_ok(copy.commit(at(4), &[]));
    let limits = SqlLimits { effect_bytes: 5_000, ..SqlLimits::default() };
    let executed = expect_ok(copy.execute(&[large(4), insert(5, 5)], &limits));
    let kind = executed.outcomes[0].error().map(|error| error.kind);
    assert_eq!(kind, Some(SqlErrorKind::TooLarge));
    rows(&executed.outcomes[1]);
    expect_ok(copy.commit(at(5), &[]));
    let (_, keys) = harness.query(&mut copy, &select_all());
    let keys = rows(&keys)[0].rows.iter().map(|row| row[0].clone());
    assert!(keys.eq([1, 2, 3, 5].map(Value::Integer)));
    let limits = SqlLimits { batch_ms: 0, ..SqlLimits::default() };
    let executed = expect_ok(copy.execute(&[insert(6, 6), insert(7, 7)], &limits));
    assert_eq!(executed.outcomes.len(), 1, "the first transaction must always run");
    rows(&executed.outcomes[0]);
    expect_ok(copy.rollback());
}

fn caretaker_cannot_insert<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let limits = SqlLimits { rights: WriteRights::Caretaker, ..SqlLimits::default() };
    let executed = expect_ok(copy.execute(&[insert(3, 30), add(1, 1)], &limits));
    let kind = executed.outcomes[0].error().map(|error| error.kind);
    assert_eq!(kind, Some(SqlErrorKind::OwnerOnly));
    rows(&executed.outcomes[1]);
    expect_ok(copy.commit(at(4), &[]));
    assert_eq!(content(harness, &mut copy), [(1, 11), (2, 20)]);
}

fn reader_cannot_write<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    for write in [insert(3, 30), add(1, 1), single("DROP TABLE t", &[])] {
        let (_, outcome) = harness.query(&mut copy, &write);
        let kind = outcome.error().map(|error| error.kind);
        assert_eq!(kind, Some(SqlErrorKind::ReadOnly), "{write:?}: {outcome:?}");
    }
    assert_eq!(content(harness, &mut copy), [(1, 10), (2, 20)]);
    let (position, outcome) = harness.query(&mut copy, &single("SELECT v FROM nowhere", &[]));
    assert_eq!(position, at(3));
    assert_eq!(outcome.result.err().map(|error| error.kind), Some(SqlErrorKind::Statement));
}

fn record(key: u64, value: &'static [u8]) -> MetadataRecord {
    MetadataRecord { key, value: Bytes::from_static(value) }
}

fn metadata_is_atomic<B: EngineHarness>(harness: &mut B) {
    let mut copy = harness.fresh();
    assert_eq!(expect_ok(copy.metadata()), []);
    write(&mut copy, 1, create());
    let hash = expect_ok(copy.content_hash());
    let largest = (u64::MAX >> 1) - 1;
    // Metadata can accompany an entry that has no effects.
    let nothing = |index| Effect { at: at(index), effects: Bytes::new() };
    let records = [record(7, b"a"), record(largest, b"b"), record(8, b"c")];
    expect_ok(copy.apply(&[nothing(2)], &records));
    let sorted = [record(7, b"a"), record(8, b"c"), record(largest, b"b")];
    assert_eq!(expect_ok(copy.metadata()), sorted);
    assert_eq!(expect_ok(copy.content_hash()).hash, hash.hash, "metadata must not affect the hash");
    // Metadata is stored by a commit, but not by a skipped or failed entry.
    execute(&mut copy, &[insert(1, 1)]);
    expect_ok(copy.rollback());
    execute(&mut copy, &[insert(1, 1)]);
    // An empty value deletes the key.
    expect_ok(copy.commit(at(3), &[record(7, b"d"), record(8, b"")]));
    expect_ok(copy.apply(&[nothing(2), nothing(3)], &[record(7, b"e")]));
    let expected = [record(7, b"d"), record(largest, b"b")];
    assert_eq!(expect_ok(copy.metadata()), expected);
    let undecodable = Effect { at: at(4), effects: Bytes::from_static(&[0xff; 9]) };
    assert!(copy.apply(&[undecodable], &[record(7, b"f")]).is_err());
    let mut copy = harness.restart(copy);
    assert_eq!(expect_ok(copy.metadata()), expected);
    // Deleting a missing key is allowed.
    expect_ok(copy.apply(&[nothing(4)], &[record(99, b""), record(7, b"")]));
    assert_eq!(expect_ok(copy.metadata()), [record(largest, b"b")]);
}

fn empty_transaction_succeeds<B: EngineHarness>(harness: &mut B) {
    let mut copy = harness.fresh();
    let executed = execute(&mut copy, &[Work::default()]);
    assert_eq!(executed.outcomes, [Ok(Vec::new()).into()]);
    assert!(executed.effects.is_empty());
    write(&mut copy, 1, create());
}

fn hash_depends_only_on_content<B: EngineHarness>(harness: &mut B) {
    let (mut copy, _) = filled(harness);
    let before = expect_ok(copy.content_hash());
    assert_eq!(before.at, at(3));
    write(&mut copy, 4, add(1, 5));
    let changed = expect_ok(copy.content_hash());
    write(&mut copy, 5, add(1, -5));
    let back = expect_ok(copy.content_hash());
    assert_ne!(changed.hash, before.hash);
    assert_eq!(back.hash, before.hash);
    // The same content has the same hash, regardless of its history.
    let mut other = harness.fresh();
    write(&mut other, 1, create());
    write(&mut other, 2, insert(2, 20));
    write(&mut other, 7, insert(1, 10));
    assert_eq!(expect_ok(other.content_hash()).hash, before.hash);
}

/// Runs `steps` random batches generated from `seed`, and returns one line of results for each.
/// Also checks that a second copy, which applies the committed effects, has the same content.
pub fn transcript<B: EngineHarness>(harness: &mut B, seed: u64, steps: u64) -> Vec<String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (mut copy, log) = filled(harness);
    let mut other = harness.fresh();
    expect_ok(other.apply(&log, &[]));
    let (mut lines, mut unapplied) = (Vec::new(), Vec::new());
    for index in 4..4 + steps {
        let mut line = String::new();
        let append =
            |line: &mut String, value: &dyn std::fmt::Debug| *line += &format!("{value:?} ");
        let count = usize::try_from(rng.next_u32() % 4 + 1).unwrap_or(1);
        let batch: Vec<Work> = (0..count).map(|_| random_transaction(&mut rng)).collect();
        let executed = if rng.next_u32() % 4 == 0 {
            expect_ok(copy.begin(&SqlLimits::default()));
            for statements in &batch {
                let stepped = expect_ok(copy.step(statements));
                let error = stepped.outcome.error().map(|error| (error.kind, error.statement));
                let rows: Vec<_> = stepped.outcome.result.iter().flatten().map(summarize).collect();
                append(&mut line, &(rows, error, stepped.lost));
            }
            expect_ok(copy.finish())
        } else {
            execute(&mut copy, &batch)
        };
        for outcome in &executed.outcomes {
            let brief = outcome.result.as_ref().map_err(|error| (error.kind, error.statement));
            append(&mut line, &brief.map(|rows| rows.iter().map(summarize).collect::<Vec<_>>()));
        }
        match (executed.effects.is_empty(), rng.next_u32() % 8) {
            (true, _) => line.push_str("nothing changed"),
            (false, 0) => expect_ok(copy.rollback()),
            (false, 1) => copy = harness.restart(copy),
            (false, _) => {
                expect_ok(copy.commit(at(index), &[]));
                unapplied.push(Effect { at: at(index), effects: executed.effects });
            }
        }
        if rng.next_u32() % 4 == 0 {
            expect_ok(other.apply(&std::mem::take(&mut unapplied), &[]));
            let hash = expect_ok(other.content_hash());
            assert_eq!(hash, expect_ok(copy.content_hash()), "seed {seed}");
        }
        if rng.next_u32() % 16 == 0 && unapplied.is_empty() {
            std::mem::swap(&mut copy, &mut other);
        }
        let (position, outcome) = harness.query(&mut copy, &select_all());
        append(&mut line, &position);
        let brief = outcome.result.map_err(|error| error.kind);
        append(&mut line, &brief.map(|rows| rows.iter().map(summarize).collect::<Vec<_>>()));
        lines.push(line);
    }
    lines
}

/// The comparable part of a result. Column types are omitted, because only SQLite reports them.
fn summarize(rows: &Rows) -> (Vec<Vec<Value>>, u64, Option<i64>) {
    (rows.rows.clone(), rows.affected, rows.last_insert_rowid)
}

/// Generates a random transaction over a small key space.
fn random_transaction(rng: &mut ChaCha8Rng) -> Work {
    let count = rng.next_u32() % 3 + 1;
    let statements = (0..count).flat_map(|_| {
        let key = Value::Integer(i64::from(rng.next_u32() % 6));
        let value = match rng.next_u32() % 5 {
            0 => Value::Null,
            1 => Value::Text(format!("text {}", rng.next_u32() % 9)),
            2 => Value::Blob(vec![u8::try_from(rng.next_u32() % 256).unwrap_or(0); 3]),
            _ => Value::Integer(i64::from(rng.next_u32() % 100)),
        };
        let transaction = match rng.next_u32() % 16 {
            0..=4 => single("INSERT INTO t (k, v) VALUES (?, ?)", &[key, value]),
            5 | 6 => single("INSERT OR REPLACE INTO t (k, v) VALUES (?, ?)", &[key, value]),
            7..=9 => single("UPDATE t SET v = ? WHERE k = ?", &[value, key]),
            10 => {
                single("UPDATE t SET v = ? WHERE k = ? AND v = ?", &[value, key, Value::Integer(7)])
            }
            11 | 12 => single("DELETE FROM t WHERE k = ?", &[key]),
            13 => single("SELECT v FROM t WHERE k = ?", &[key]),
            14 => single("DROP TABLE t", &[]),
            _ => create(),
        };
        transaction.into_statements()
    });
    Work::new(statements.collect())
}
