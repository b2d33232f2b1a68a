//! Attempts on a client's thread: one that is cut short leaves no trace, and its transaction continues.

use std::sync::Arc;
use std::time::Duration;

use quorate_engine::{PrivateResult, StepResult};
use quorate_shard::{EngineCallKind, EngineResponse};
use quorate_sql::{ConnectionState, Journal, JournalStep};

use super::*;
use crate::ffi::brief::{BUDGET, PAGES};
use crate::supports_cached_reads;

/// More than any attempt here needs, however busy the machine is.
const AMPLE: Duration = Duration::from_secs(600);

/// Changing a row of `t` reaches its index, a trigger, a sequence and a deferred foreign key.
const SCHEMA: [&str; 6] = [
    "CREATE TABLE t(id INTEGER PRIMARY KEY, n, pad)",
    "CREATE INDEX by_n ON t(n, pad)",
    "CREATE TABLE audit(id INTEGER PRIMARY KEY AUTOINCREMENT, t REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TRIGGER audited AFTER UPDATE ON t BEGIN INSERT INTO audit(t) VALUES(new.id); END",
    "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s WHERE i < 400)
     INSERT INTO t SELECT i, i, zeroblob(400) FROM s",
    "CREATE VIRTUAL TABLE words USING fts5(text)",
];
const FIRST: &str = "UPDATE t SET n = n + 1 WHERE id = 1";
/// Reads pages that `FIRST` has not, and splits some.
const SECOND: &str = "UPDATE t SET n = n + 150, pad = pad || pad WHERE id BETWEEN 200 AND 203";
const SUMS: &str = "SELECT sum(n), sum(length(pad)), (SELECT count(*) FROM audit) FROM t";

/// Copies whose file system supports attempts, if the temporary directory does.
fn supported_copies() -> Option<Copies> {
    BUDGET.set((AMPLE, PAGES));
    let copies = Copies::with(&SCHEMA);
    supports_cached_reads(&std::fs::File::open(copies.owner.path()).unwrap()).then_some(copies)
}

fn attempt(copies: &mut Copies, call: &EngineCallKind) -> Option<EngineResponse> {
    copies.owner.perform_briefly(call).unwrap()
}

fn attempt_step(copies: &mut Copies, sql: &str) -> Option<StepResult> {
    match attempt(copies, &EngineCallKind::Step(transaction(&[sql])))? {
        EngineResponse::Stepped(result) => Some(result),
        other => panic!("{other:?}"),
    }
}

/// Runs a statement that must succeed, as a worker does.
#[track_caller]
fn step(copies: &mut Copies, sql: &str) -> Vec<Vec<Value>> {
    copies.owner.step(&transaction(&[sql])).unwrap().outcome.result.unwrap().remove(0).rows
}

/// Begins a transaction that has run `FIRST`, with no other pages in SQLite's cache.
fn begin_with_cold_cache(copies: &mut Copies) {
    copies.owner.begin(&copies.limits).unwrap();
    step(copies, FIRST);
    copies.owner.executor.conn.release_memory().unwrap();
}

fn commit(copies: &mut Copies) {
    let effects = copies.owner.finish().unwrap().effects;
    copies.replicate(effects);
}

#[test]
fn statement_that_is_cut_short_anywhere_takes_effect_once() {
    let Some(mut copies) = supported_copies() else { return };
    let mut expected = Copies::with(&SCHEMA);
    let counters = "SELECT changes(), total_changes(), last_insert_rowid()";
    begin_with_cold_cache(&mut expected);
    step(&mut expected, SECOND);
    let expected_counters = step(&mut expected, counters);
    commit(&mut expected);

    let reads = (0..PAGES).find(|reads| {
        BUDGET.set((AMPLE, *reads));
        copies.owner.rollback().unwrap();
        begin_with_cold_cache(&mut copies);
        let attempted = attempt_step(&mut copies, SECOND);
        if attempted.is_none() {
            step(&mut copies, SECOND);
        }
        assert_eq!(step(&mut copies, counters), expected_counters, "{reads} reads");
        assert_eq!(step(&mut copies, "PRAGMA quick_check"), [[text("ok")]], "{reads} reads");
        assert_eq!(step(&mut copies, SUMS), expected.run(&[SUMS])[0].rows, "{reads} reads");
        attempted.is_some()
    });
    assert!(reads.is_some_and(|reads| reads > 4), "{reads:?}");

    copies.owner.rollback().unwrap();
    begin_with_cold_cache(&mut copies);
    BUDGET.set((AMPLE, reads.unwrap() - 1));
    assert_eq!(attempt_step(&mut copies, SECOND), None);
    step(&mut copies, SECOND);
    commit(&mut copies);
    assert_eq!(copies.owner.content_hash(), expected.owner.content_hash());
    copies.finish();
}

#[test]
fn transaction_survives_whatever_ends_an_attempt() {
    let Some(mut copies) = supported_copies() else { return };
    begin_with_cold_cache(&mut copies);
    step(&mut copies, "INSERT INTO words VALUES('earlier')");
    let before = step(&mut copies, SUMS);
    let endless_write = format!("UPDATE t SET n = CASE id WHEN 3 THEN ({ENDLESS}) ELSE 0 END");
    for (time, sql) in [
        (Duration::ZERO, FIRST),
        (Duration::from_millis(50), endless_write.as_str()),
        (Duration::from_millis(50), ENDLESS),
        (
            AMPLE,
            "WITH RECURSIVE s(x) AS (VALUES('x') UNION ALL SELECT x || x FROM s LIMIT 24)
                 UPDATE t SET n = (SELECT max(length(x)) FROM s) WHERE id = 2",
        ),
        // Its statement journal would move to a file.
        (AMPLE, "UPDATE t SET n = n + 1"),
        (AMPLE, "INSERT OR ROLLBACK INTO t(id) VALUES(1000), (1)"),
        (AMPLE, "INSERT OR FAIL INTO t(id) VALUES(1000), (1)"),
        (AMPLE, "UPDATE t SET n = n + 1 WHERE pad LIKE '%x%'"),
        (AMPLE, "INSERT INTO words VALUES('cut short')"),
        (AMPLE, "DROP TABLE audit"),
    ] {
        BUDGET.set((time, PAGES));
        assert_eq!(attempt_step(&mut copies, sql), None, "{sql}");
        assert_eq!(step(&mut copies, SUMS), before, "{sql}");
    }
    for sql in ["SAVEPOINT a", FIRST, "RELEASE a"] {
        assert!(
            attempt_step(&mut copies, sql).is_some_and(|it| it.outcome.result.is_ok()),
            "{sql}"
        );
    }
    commit(&mut copies);
    let rows =
        copies.run(&["SELECT n, (SELECT group_concat(text) FROM words) FROM t WHERE id = 1"]);
    assert_eq!(rows[0].rows, [[int(3), text("earlier")]]);
    copies.finish();
}

#[test]
fn attempt_neither_spills_nor_enters_a_virtual_table_nor_loads_the_schema() {
    let Some(mut copies) = supported_copies() else { return };
    let begin = EngineCallKind::Begin(copies.limits);
    copies.swap();
    assert_eq!(attempt(&mut copies, &begin), None, "another connection has changed the schema");
    copies.owner.begin(&copies.limits).unwrap();
    for _ in 0..2 {
        // The first attempt would connect the table, and the second open it.
        assert_eq!(attempt_step(&mut copies, "SELECT text FROM words"), None);
        step(&mut copies, "SELECT text FROM words");
    }
    copies.owner.executor.conn.execute_batch("PRAGMA cache_size = 20").unwrap();
    let wal_bytes = copies.owner.syncer.wal_bytes();
    let insert = "INSERT INTO audit(t) VALUES(?)".replace('?', &format!("'{}'", "x".repeat(9000)));
    step(&mut copies, &insert);
    assert!((0..50).any(|_| attempt_step(&mut copies, &insert).is_none()));
    assert_eq!(copies.owner.syncer.wal_bytes(), wal_bytes);
    step(&mut copies, "DELETE FROM audit");
    commit(&mut copies);
    copies.finish();
}

#[test]
fn steps_are_attempted_after_the_transaction_has_spilled_but_its_end_is_not() {
    let Some(mut copies) = supported_copies() else { return };
    (copies.limits.effect_bytes, copies.limits.spool_bytes) = (20_000, 1 << 30);
    copies.owner.executor.conn.execute_batch("PRAGMA cache_size = 50").unwrap();
    copies.owner.begin(&copies.limits).unwrap();
    let insert = &format!("INSERT INTO t(pad) VALUES('{}')", "x".repeat(300));
    (0..1000).for_each(|_| drop(step(&mut copies, insert)));
    let mut attempted = 0;
    for _ in 0..200 {
        match attempt_step(&mut copies, insert) {
            Some(stepped) => attempted += stepped.outcome.result.unwrap()[0].affected,
            None => _ = step(&mut copies, insert),
        }
    }
    assert!((100..200).contains(&attempted), "{attempted}");
    assert_eq!(attempt(&mut copies, &EngineCallKind::Finish), None);
    let finished = copies.owner.finish().unwrap();
    copies.replicate_chunks(finished);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM t"), [[int(1600)]]);
    copies.finish();
}

#[test]
fn start_and_end_of_a_transaction_are_repeated_if_they_are_cut_short() {
    let Some(mut copies) = supported_copies() else { return };
    let begin = EngineCallKind::Begin(copies.limits);
    for (round, reads) in [(1, 0), (2, PAGES)] {
        BUDGET.set((AMPLE, reads));
        // The rollback of a transaction that has enlarged the file reads page 1.
        begin_with_cold_cache(&mut copies);
        step(&mut copies, "INSERT INTO t(pad) VALUES(zeroblob(50000))");
        let rolled_back = attempt(&mut copies, &EngineCallKind::Rollback);
        assert_eq!(rolled_back, Some(EngineResponse::RolledBack));

        copies.owner.executor.conn.release_memory().unwrap();
        assert_eq!(attempt(&mut copies, &begin).is_some(), reads > 0);
        if reads == 0 {
            copies.owner.begin(&copies.limits).unwrap();
        }
        step(&mut copies, FIRST);
        BUDGET.set((if reads > 0 { AMPLE } else { Duration::ZERO }, reads));
        match attempt(&mut copies, &EngineCallKind::Finish) {
            Some(EngineResponse::Executed(it)) if reads > 0 => copies.replicate(it.effects),
            None if reads == 0 => commit(&mut copies),
            other => panic!("{other:?}"),
        }
        let rows = copies.run(&["SELECT max(id), (SELECT seq FROM sqlite_sequence) FROM t"]);
        assert_eq!(rows[0].rows, [[int(400), int(round)]]);
    }
    copies.finish();
}

#[test]
fn concurrent_transaction_that_is_cut_short_anywhere_commits_once() {
    let Some(mut copies) = supported_copies() else { return };
    let options = super::workspaces::writer_options(copies.limits);
    let mut expected = Copies::with(&SCHEMA);
    let mut cut_short = [0; 3];
    for reads in (0..60).step_by(3) {
        BUDGET.set((AMPLE, reads));
        let mut workspace = copies.owner.workspace().unwrap();
        let mut steps = Vec::new();
        let moves = SECOND.replace("pad || pad", "pad");
        for (number, sql) in [FIRST, &moves, &moves].into_iter().enumerate() {
            let mut step = transaction(&[sql]);
            step.state = Some(ConnectionState::default());
            let work = step.clone().after(Arc::new(Journal::from(steps.clone())));
            if number == 2 {
                // The attempt has to repeat the journal first.
                workspace.close().unwrap();
            }
            let attempted = workspace.step_briefly(&work, &options).unwrap();
            cut_short[number] += usize::from(attempted.is_none());
            if workspace.has_failed() {
                assert_ne!(number, 1, "an open transaction survives");
                workspace = copies.owner.workspace().unwrap();
            }
            let (_, ran) = attempted.unwrap_or_else(|| workspace.step(&work, &options).unwrap());
            let PrivateResult::Ran(ran) = ran else { panic!("{ran:?}") };
            let (transaction, inputs) = ((*step).clone(), ran.result.inputs);
            steps.push(JournalStep { transaction, digest: ran.digest, inputs });
        }
        let batch = vec![Work::default().after(Arc::new(Journal::from(steps)))];
        copies.owner.executor.conn.release_memory().unwrap();
        match attempt(&mut copies, &EngineCallKind::Execute(batch.clone(), options.limits)) {
            Some(EngineResponse::Executed(executed)) => copies.replicate(executed.effects),
            _ => assert_eq!(copies.batch(&batch), [Ok(Vec::new())]),
        }
        expected.run(&[FIRST, &moves, &moves]);
        assert_eq!(copies.owner.content_hash(), expected.owner.content_hash(), "{reads} reads");
    }
    assert!(cut_short[1..].iter().all(|count| (1..20).contains(count)), "{cut_short:?}");
    copies.finish();
}

#[test]
fn snapshot_survives_an_attempt_that_is_cut_short() {
    let Some(mut copies) = supported_copies() else { return };
    let (mut reader, limits) = (copies.owner.reader().unwrap(), copies.limits);
    reader.hold_snapshot();
    let sums = transaction(&[SUMS]);
    let before = reader.query(&sums, &limits).unwrap();
    copies.run(&[SECOND]);
    for reads in [0, 5] {
        BUDGET.set((AMPLE, reads));
        assert_eq!(reader.query_snapshot_briefly(&sums, &limits), Ok(None));
    }
    BUDGET.set((AMPLE, PAGES));
    assert_eq!(reader.query_snapshot_briefly(&sums, &limits), Ok(Some(before)));
}
