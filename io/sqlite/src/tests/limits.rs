//! Limits on time, memory, results, effects and lengths, and the errors that report them.

use std::time::Duration;

use super::*;
use crate::execute::watch::StatementWatch;
use crate::ffi::memory;

fn limited(change: impl FnOnce(&mut SqlLimits)) -> Copies {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    change(&mut copies.limits);
    copies
}

#[test]
fn slow_statement_is_interrupted_and_rolled_back_alone() {
    let mut copies = limited(|limits| limits.time_ms = 100);
    let start = cpu_time();
    copies.rejects(&[ENDLESS], Timeout, "longer than");
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(2)"]),
        transaction(&[
            "INSERT INTO t VALUES(3)",
            "INSERT INTO t WITH RECURSIVE n(i) AS
            (VALUES(1) UNION ALL SELECT i + 1 FROM n) SELECT i FROM n WHERE i < 0",
        ]),
        transaction(&["INSERT INTO t VALUES(4)"]),
    ]);
    assert!(cpu_time() - start < Duration::from_secs(5));
    assert_eq!(outcomes.len(), 2, "later transactions are deferred to the next call");
    assert!(outcomes[0].is_ok());
    assert_kind(outcomes[1].as_ref().unwrap_err(), Timeout, "longer than");
    assert_eq!(query(&copies.owner, "SELECT a FROM t"), [[int(1)], [int(2)]]);
    copies.finish();
}

/// The progress handler does not run during a single long instruction, such as `count(*)` on a
/// large table.
#[test]
fn watchdog_interrupts_without_the_progress_handler() {
    let mut conn = open_plain(":memory:");
    let watch = StatementWatch::install(&mut conn).unwrap();
    conn.progress_handler(0, None::<fn() -> bool>).unwrap();
    let sql = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
                SELECT count(*) FROM n";
    let count = |count_to: i64| conn.query_row(sql, [count_to], |row| row.get::<_, i64>(0));
    watch.begin(10);
    let error = count(300_000_000).expect_err("the statement was not interrupted");
    assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::OperationInterrupted));
    watch.end();
    for _ in 0..3 {
        watch.begin(60_000);
        assert_eq!(count(10), Ok(10));
        watch.end();
    }
}

#[test]
fn time_limit_covers_many_short_statements() {
    let mut copies = limited(|limits| limits.time_ms = 30);
    let sql =
        "SELECT count(*) FROM (WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n
        WHERE i < 3000) SELECT i FROM n)";
    let error = copies.refused(&vec![sql; 2_000]);
    assert_kind(&error, Timeout, "longer than");
    copies.finish();
}

#[test]
fn batch_ends_at_its_time_limit() {
    let mut copies = limited(|limits| limits.batch_ms = 20);
    let slow = "INSERT INTO t SELECT max(i) FROM (WITH RECURSIVE n(i) AS
        (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 1000000) SELECT i FROM n)";
    let batch = [transaction(&[slow]), transaction(&[slow]), transaction(&[slow])];
    assert_eq!(copies.batch(&batch).len(), 1, "the others are deferred to the next call");
    copies.finish();
}

#[test]
fn memory_is_bounded_and_freed() {
    let mut copies = limited(|limits| limits.memory_bytes = 40_000_000);
    for sql in [
        "SELECT length(zeroblob(30000000) || zeroblob(30000000))",
        "SELECT sum(length(x)) FROM (SELECT group_concat(hex(zeroblob(1000000)), '') AS x
           FROM (WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 100) SELECT i FROM n))",
        "SELECT length(randomblob(20000000)), length(randomblob(20000001)), length(hex(randomblob(19000000)))",
    ] {
        let error = copies.refused(&[sql]);
        assert!(matches!(error.kind, Memory | TooLarge), "{sql}: {error}");
    }
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(5)"]),
        transaction(&["INSERT INTO t SELECT zeroblob(25000000) || zeroblob(25000001)"]),
    ]);
    assert!(outcomes[0].is_ok() && outcomes[1].is_err());
    for _ in 0..20 {
        copies.run(&["SELECT length(hex(zeroblob(8000000)))"]);
    }
    copies.finish();
}

/// Compiling each further statement uses more stack, so a read-only client could crash one node
/// after another.
#[test]
fn text_with_many_statements_is_rejected() {
    let mut copies = limited(|_| {});
    let many = "SELECT 1;".repeat(300_000);
    copies.rejects(&[&many], SqlErrorKind::Statement, "more than one statement");
    for statement in [Statement::new(&many), Statement::described(&many)] {
        assert_kind(
            &read_request(&copies.owner, &Work::new(vec![statement])).unwrap_err(),
            SqlErrorKind::Statement,
            "more than one statement",
        );
    }
    copies.run(&[&format!("SELECT 1{}", ";".repeat(1_000_000))]);
    copies.finish();
}

#[test]
fn text_result_near_the_memory_limit_is_an_error() {
    let mut copies = limited(|limits| limits.memory_bytes = 40_000_000);
    // The text fits in the limit, but a NUL-terminated duplicate of it does not.
    let sql = "SELECT upper(hex(randomblob(7000000)))";
    copies.rejects(&[sql], TooLarge, "results");
    copies.run(&["SELECT 1"]);
    let mut reader = copies.owner.reader().unwrap();
    let (_, outcome) = reader.query(&transaction(&[sql]), &copies.limits).unwrap();
    assert_kind(&outcome.result.unwrap_err(), TooLarge, "results");
    assert!(reader.query(&transaction(&["SELECT 1"]), &copies.limits).unwrap().1.result.is_ok());
    copies.finish();
}

#[test]
fn oversized_result_is_rejected() {
    let mut copies = limited(|limits| limits.result_bytes = 10_000);
    let rows = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 1000) SELECT i FROM n";
    copies.rejects(&[rows], TooLarge, "10000 bytes");
    let half = "SELECT zeroblob(6000)";
    copies.run(&[half]);
    copies.rejects(&[half, half], TooLarge, "results");
    copies.finish();
}

#[test]
fn full_batch_defers_and_oversized_effects_are_rejected() {
    let mut copies = limited(|limits| limits.effect_bytes = 10_000);
    let put = |bytes: usize| transaction(&[&format!("INSERT INTO t VALUES(zeroblob({bytes}))")]);
    let batch = [put(4_000), put(4_000), put(4_000), put(100)];
    assert_eq!(copies.batch(&batch).len(), 2);
    copies.assert_same();
    assert_eq!(copies.batch(&batch[2..]).len(), 2);
    copies.assert_same();
    let outcomes = copies.batch(&[put(9_000), put(20_000), put(100)]);
    assert!(outcomes[0].is_ok());
    assert_kind(outcomes[1].as_ref().unwrap_err(), TooLarge, "its changes exceed");
    copies.assert_same();
    assert_eq!(query(&copies.owner, "SELECT count(*) FROM t WHERE length(a) = 20000"), [[int(0)]]);
    copies.rejects(
        &["CREATE TABLE made AS SELECT zeroblob(6000) UNION ALL SELECT zeroblob(6001)"],
        TooLarge,
        "its changes exceed",
    );
    copies.finish();
}

#[test]
fn statement_with_oversized_effects_is_stopped_early() {
    let mut copies = limited(|limits| limits.effect_bytes = 100_000);
    let start = cpu_time();
    copies.rejects(
        &["INSERT INTO t WITH RECURSIVE n(i) AS
        (VALUES(1) UNION ALL SELECT i + 1 FROM n) SELECT hex(i) FROM n"],
        TooLarge,
        "its changes exceed",
    );
    assert!(cpu_time() - start < Duration::from_secs(5));
    copies.finish();
}

#[test]
fn oversized_parameter_is_named_in_the_error() {
    let mut copies = limited(|limits| limits.memory_bytes = 3_000_000);
    let statement = Statement {
        sql: "INSERT INTO t VALUES(:photo)".into(),
        named: vec![("photo".into(), Value::Blob(vec![0; 100_000_000]))],
        ..Statement::default()
    };
    let outcomes = copies.batch(&[Work::new(vec![statement])]);
    assert_kind(outcomes[0].as_ref().unwrap_err(), TooLarge, ":photo has 100000000 bytes");
    let long = format!("SELECT '{}'", "x".repeat(4_000_000));
    copies.rejects(&[&long], TooLarge, "4000009 bytes");
    copies.finish();
}

#[test]
fn row_larger_than_an_entry_can_be_updated_and_deleted() {
    let mut copies = limited(|limits| limits.effect_bytes = 100_000);
    copies.run(&[
        "CREATE TABLE wide(id INTEGER PRIMARY KEY, a, b, c)",
        "INSERT INTO wide(id) VALUES(1)",
    ]);
    for column in ["a", "b", "c"] {
        copies.run(&[&format!("UPDATE wide SET {column} = zeroblob(90000)")]);
    }
    copies.run(&["UPDATE wide SET id = 2", "DELETE FROM wide"]);
    copies.finish();
}

/// An insert with both rare and common words.
fn words(n: u32) -> String {
    let words: Vec<String> =
        (0..40).map(|i| format!("w{} c{}", (n * 40 + i) * 7919 % 9973, i)).collect();
    format!("INSERT INTO ft VALUES('{}')", words.join(" "))
}

/// Retries a transaction until it has an outcome, as a shard does. Also returns the number of merge
/// steps that preceded it.
fn run_until_done(copies: &mut Copies, statements: &[&str]) -> (SqlResult, u32) {
    let batch = [transaction(statements)];
    for merged in 0..30 {
        if let Some(outcome) = copies.batch(&batch).pop() {
            return (outcome, merged);
        }
    }
    panic!("{statements:?} never gets an outcome");
}

#[test]
fn large_fts_index_keeps_accepting_rows() {
    let mut copies = limited(|limits| limits.effect_bytes = 100_000);
    copies.run(&["CREATE VIRTUAL TABLE ft USING fts5(body)"]);
    let mut merged = 0;
    for n in 0..700 {
        let (outcome, merges) = run_until_done(&mut copies, &[&words(n)]);
        outcome.unwrap_or_else(|error| panic!("row {n}: {error}"));
        merged += merges;
        if n % 50 == 0 {
            copies.assert_same();
            copies.swap();
        }
    }
    assert!(merged > 0, "no separate merge was ever needed");
    // These rows fit on their own, but not with the merges that they trigger, even after earlier
    // merging.
    for n in 0..40 {
        let rows: Vec<String> = (0..100).map(|row| words(700 + n * 100 + row)).collect();
        let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
        run_until_done(&mut copies, &rows).0.unwrap_or_else(|error| panic!("rows {n}: {error}"));
    }
    copies.assert_same();
    run_until_done(&mut copies, &["DELETE FROM ft WHERE rowid % 100 = 0"]).0.unwrap();
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    let count_sql = "SELECT count(*) FROM ft WHERE ft MATCH 'c7'";
    assert_eq!(query(&copies.follower, count_sql), [[int(4653)]]);
    let error =
        run_until_done(&mut copies, &["INSERT INTO ft(ft) VALUES('optimize')"]).0.unwrap_err();
    assert_kind(&error, TooLarge, "full-text index ft");
    copies.finish();
}

#[test]
fn fts_index_is_merged_before_retrying_an_interactive_transaction() {
    let mut copies = limited(|limits| limits.effect_bytes = 100_000);
    copies.run(&["CREATE VIRTUAL TABLE ft USING fts5(body)"]);
    let mut refused = 0;
    for n in 0..700 {
        for tries in 0.. {
            assert!(tries < 3, "row {n} is never written");
            copies.begin();
            let result = copies.try_step(&[&words(n)]);
            match result.outcome.error() {
                None => break,
                Some(error) => assert_kind(error, TooLarge, "full-text index ft"),
            }
            refused += 1;
            if !result.lost {
                copies.owner.rollback().unwrap();
            }
        }
        let ExecuteResult { effects, .. } = copies.owner.finish().unwrap();
        copies.replicate(effects);
    }
    assert!(refused > 0, "no separate merge was ever needed");
    copies.finish();
}

#[test]
fn fts_index_with_a_pending_merge_can_be_dropped_or_renamed() {
    for change in ["DROP TABLE ft", "ALTER TABLE ft RENAME TO gt"] {
        let mut copies = limited(|limits| limits.effect_bytes = 100_000);
        copies.run(&["CREATE VIRTUAL TABLE ft USING fts5(body)"]);
        let mut step = |statement: &str| {
            copies.begin();
            let result = copies.try_step(&[statement]);
            if result.outcome.error().is_some() {
                copies.owner.rollback().unwrap();
                return false;
            }
            let ExecuteResult { outcomes, effects, .. } = copies.owner.finish().unwrap();
            assert!(outcomes[0].result.is_ok(), "{outcomes:?}");
            copies.replicate(effects);
            true
        };
        assert!((0..700).any(|n| !step(&words(n))), "no write was ever too large");
        assert!(step(change));
        copies.finish();
    }
}

#[test]
fn large_statements_do_not_accumulate_in_the_cache() {
    let mut copies = limited(|_| {});
    for n in 0..40 {
        let sql = format!("SELECT '{}', {n}", "x".repeat(1_000_000));
        copies.batch(&[transaction(&[&sql])])[0].as_ref().unwrap();
        assert!(copies.owner.executor.statements.cached_sql_bytes() < 2_000_000);
    }
    copies.finish();
}

#[test]
fn idle_copy_releases_its_page_cache() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    for _ in 0..4 {
        copies.run(&["INSERT INTO t VALUES (randomblob(2900000))"]);
    }
    // The query exceeds the limit unless released memory is credited to the budget first.
    let allocate = |engine: &mut SqliteEngine, release: bool| {
        memory::limited(1 << 20, || {
            if release {
                engine.release_idle_resources().unwrap();
            }
            let blob = "SELECT length(hex(randomblob(4000000)))";
            engine.viewer.query_row(blob, [], |row| row.get::<_, i64>(0))
        })
    };
    assert!(allocate(&mut copies.owner, false).is_err());
    assert_eq!(allocate(&mut copies.owner, true), Ok(8_000_000));
    let wal = with_suffix(copies.owner.path(), "-wal");
    assert_eq!(wal.metadata().unwrap().len(), 0, "the WAL is truncated too");
    copies.run(&["INSERT INTO t VALUES (2)"]);
    copies.finish();
}

#[test]
fn result_size_counts_column_names_and_encoded_text() {
    let mut copies = limited(|limits| limits.result_bytes = 100_000);
    // Each invalid byte becomes U+FFFD, which takes three bytes.
    let latin = |length: usize| format!("SELECT CAST(x'{}' AS TEXT) AS v", "e0".repeat(length));
    assert!(copies.batch(&[transaction(&[&latin(30_000)])])[0].is_ok());
    let refused = copies.refused(&[&latin(40_000)]);
    assert_kind(&refused, TooLarge, "larger than 100000 bytes");
    let no_rows = format!("SELECT a AS \"{}\" FROM t WHERE a = 7", "n".repeat(1000));
    assert!(copies.batch(&[transaction(&[no_rows.as_str(); 50])])[0].is_ok());
    assert_kind(&copies.refused(&[no_rows.as_str(); 100]), TooLarge, "larger than 100000");
}

#[test]
fn transaction_memory_does_not_grow_with_the_number_of_statements() {
    let insert = "INSERT INTO t VALUES(1)";
    for (statements, rows) in [
        (&[insert][..], 1000),
        (&["SAVEPOINT s", insert, "RELEASE s"], 1000),
        (&["SAVEPOINT s", insert, "ROLLBACK TO s", "RELEASE s"], 0),
        (&[insert, "INSERT INTO t VALUES(2), (NULL)"], 1000),
        (&[insert, "INSERT INTO ft VALUES('word')"], 1000),
    ] {
        let mut copies =
            Copies::with(&["CREATE TABLE t(a NOT NULL)", "CREATE VIRTUAL TABLE ft USING fts5(x)"]);
        let limits = SqlLimits { memory_bytes: 1 << 20, time_ms: 600_000, ..copies.limits };
        copies.owner.begin(&limits).unwrap();
        for _ in 0..1000 {
            if let Err(error) = copies.owner.step(&transaction(statements)).unwrap().outcome.result
            {
                assert_kind(&error, Constraint, "NOT NULL");
            }
        }
        let effects = copies.owner.finish().unwrap().effects;
        copies.replicate(effects);
        assert_eq!(query(&copies.follower, "SELECT count(*) FROM t"), [[int(rows)]]);
    }
}
