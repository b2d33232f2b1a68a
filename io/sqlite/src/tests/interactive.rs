//! Interactive transactions keep the guarantees of a batch across several steps.

use std::time::Duration;

use quorate_engine::StepResult;

use super::*;
use crate::ffi::memory::MemoryBudget;

impl Copies {
    pub(super) fn begin(&mut self) {
        self.owner.begin(&self.limits).unwrap();
    }

    pub(super) fn try_step(&mut self, statements: &[&str]) -> StepResult {
        self.owner.step(&transaction(statements)).unwrap()
    }

    /// Runs a step that must succeed.
    #[track_caller]
    pub(super) fn step(&mut self, statements: &[&str]) -> Vec<Rows> {
        let StepResult { outcome, lost, .. } = self.try_step(statements);
        assert_eq!((outcome.error(), lost), (None, false), "{statements:?}");
        outcome.result.unwrap()
    }

    /// Runs one statement that must fail without ending the transaction.
    #[track_caller]
    fn fails(&mut self, statement: &str) -> SqlError {
        let StepResult { outcome, lost, .. } = self.try_step(&[statement]);
        assert!(!lost, "{statement}");
        outcome.result.expect_err("the statement should fail")
    }

    /// Finishes the transaction, replicates any changes, and checks that both copies are equal.
    #[track_caller]
    pub(super) fn end(&mut self) -> SqlResult {
        let ExecuteResult { mut outcomes, effects, .. } = self.owner.finish().unwrap();
        self.replicate(effects);
        self.assert_same();
        assert_eq!(outcomes.len(), 1);
        outcomes.remove(0).result
    }
}

#[test]
fn fts_indexes_and_sequences_replicate_across_steps() {
    let mut copies = Copies::new();
    copies.begin();
    copies.step(&["CREATE VIRTUAL TABLE ft USING fts5(x)"]);
    copies.step(&["CREATE TABLE t(k INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE)"]);
    copies.step(&["INSERT INTO ft VALUES('one two')", "INSERT INTO t(x) VALUES(1), (2)"]);
    assert_kind(&copies.fails("INSERT INTO t(x) VALUES(3), (1)"), Constraint, "t.x");
    copies.step(&["INSERT INTO ft SELECT 'word ' || value FROM json_each('[1,2,3]')"]);
    let matches = copies.step(&["SELECT rowid FROM ft WHERE ft MATCH 'word'"]);
    assert_eq!(matches[0].rows.len(), 3);
    copies.step(&["DELETE FROM t", "SELECT 1"]);
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM ft('word')"), [[int(3)]]);
    assert_eq!(query(&copies.follower, "SELECT seq FROM sqlite_sequence"), [[int(2)]]);
    copies.swap();
    copies.run(&["INSERT INTO t(x) VALUES(9)", "INSERT INTO ft VALUES('nine')"]);
    copies.finish();
}

#[test]
fn fts_index_is_still_captured_after_a_rolled_back_drop() {
    let mut copies =
        Copies::with(&["CREATE VIRTUAL TABLE ft USING fts5(x)", "CREATE TABLE t(x UNIQUE)"]);
    copies.begin();
    let result = copies.try_step(&["DROP TABLE ft", "CREATE TABLE _quorate_mine(x)"]);
    assert_eq!(result.outcome.error().unwrap().statement, 1);
    copies.owner.rollback().unwrap();
    copies.begin();
    copies.step(&["INSERT INTO ft VALUES('still')"]);
    copies.fails("ALTER TABLE ft RENAME TO _quorate_mine");
    copies.step(&["INSERT INTO ft VALUES('here')"]);
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM ft"), [[int(2)]]);
    copies.finish();
}

#[test]
fn rows_before_and_after_a_schema_change_are_captured() {
    let mut copies = Copies::with(&["CREATE TABLE t(k TEXT PRIMARY KEY, x)"]);
    copies.begin();
    copies.step(&["INSERT INTO t VALUES('a', 1)"]);
    copies.step(&["ALTER TABLE t ADD COLUMN y DEFAULT 7"]);
    copies.step(&["INSERT INTO t VALUES('b', 2, 3)"]);
    copies.fails("ALTER TABLE t DROP COLUMN nothing");
    copies.fails("INSERT INTO t VALUES('b', 2, 3)");
    copies.step(&["CREATE TABLE u AS SELECT * FROM t"]);
    copies.step(&["UPDATE u SET y = y + 1", "DROP TABLE t"]);
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT sum(y) FROM u"), [[int(12)]]);
    copies.finish();
}

#[test]
fn deferred_foreign_key_violation_rolls_back_at_finish() {
    let mut copies = Copies::with(&[
        "CREATE TABLE p(k INTEGER PRIMARY KEY)",
        "CREATE TABLE c(p REFERENCES p DEFERRABLE INITIALLY DEFERRED)",
    ]);
    let before = copies.owner.content_hash().unwrap();
    copies.begin();
    copies.step(&["SELECT 1", "INSERT INTO c VALUES(1)"]);
    let error = copies.end().unwrap_err();
    assert_kind(&error, Constraint, "FOREIGN KEY");
    assert_eq!(error.statement, 2, "the index after the last statement");
    assert_eq!(copies.owner.content_hash().unwrap(), before);
    // A violation that is repaired before the finish is not an error.
    copies.begin();
    copies.step(&["INSERT INTO c VALUES(1)"]);
    copies.step(&["INSERT INTO p VALUES(1)"]);
    copies.end().unwrap();
    // The pragma lasts across steps until the transaction ends.
    copies.run(&["CREATE TABLE i(p REFERENCES p)"]);
    copies.begin();
    copies.step(&["PRAGMA defer_foreign_keys = ON"]);
    copies.step(&["INSERT INTO i VALUES(2)"]);
    copies.step(&["INSERT INTO p VALUES(2)"]);
    copies.end().unwrap();
    copies.begin();
    assert_kind(&copies.fails("INSERT INTO i VALUES(3)"), Constraint, "FOREIGN KEY");
    copies.end().unwrap();
    copies.finish();
}

#[test]
fn sqlite_rollback_ends_the_transaction() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY)",
        "INSERT INTO t VALUES(1)",
        "CREATE TRIGGER g AFTER INSERT ON t WHEN NEW.k > 10
           BEGIN SELECT RAISE(ROLLBACK, 'too much'); END",
    ]);
    let before = copies.owner.content_hash().unwrap();
    for (sql, expected) in [
        ("INSERT OR ROLLBACK INTO t VALUES(1)", "UNIQUE"),
        ("INSERT INTO t VALUES(11)", "too much"),
    ] {
        copies.begin();
        copies.step(&[
            "INSERT INTO t VALUES(2)",
            "PRAGMA default_foreign_keys = OFF",
            "DROP TRIGGER g",
        ]);
        copies.owner.rollback().unwrap();
        copies.begin();
        copies.step(&["INSERT INTO t VALUES(2)", "PRAGMA default_foreign_keys = OFF"]);
        let result = copies.try_step(&["SELECT 1", sql, "INSERT INTO t VALUES(3)"]);
        assert_eq!((result.outcome.error().unwrap().statement, result.lost), (1, true));
        assert_kind(result.outcome.error().unwrap(), Constraint, expected);
        assert_eq!(copies.owner.content_hash().unwrap(), before);
        assert!(copies.owner.finish().is_err(), "nothing is open");
    }
    copies.run(&["INSERT INTO t VALUES(2)"]);
    assert_eq!(copies.run(&["PRAGMA foreign_keys"])[0].rows, [[int(1)]]);
    copies.finish();
}

#[test]
fn foreign_keys_pragma_applies_immediately_and_is_rolled_back() {
    let mut copies =
        Copies::with(&["CREATE TABLE p(k INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)"]);
    copies.begin();
    copies.fails("INSERT INTO c VALUES(1)");
    copies.step(&["PRAGMA default_foreign_keys = OFF"]);
    copies.step(&["INSERT INTO c VALUES(1)"]);
    copies.owner.rollback().unwrap();
    copies.begin();
    copies.fails("INSERT INTO c VALUES(1)");
    copies.step(&["PRAGMA default_foreign_keys = OFF"]);
    copies.step(&["INSERT INTO c VALUES(1)"]);
    copies.end().unwrap();
    copies.swap();
    copies.run(&["INSERT INTO c VALUES(2)"]);
    copies.finish();
}

#[test]
fn transaction_control_statements_are_rejected() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.begin();
    copies.step(&["INSERT INTO t VALUES(1)"]);
    for sql in [
        "BEGIN",
        "BEGIN IMMEDIATE",
        "COMMIT",
        "END",
        "ROLLBACK",
        "VACUUM INTO 'x'",
        "ATTACH ':memory:' AS o",
    ] {
        assert_eq!(copies.fails(sql).kind, Unsupported, "{sql}");
    }
    for sql in ["RELEASE a", "RELEASE _quorate", "ROLLBACK TO _quorate"] {
        assert_kind(&copies.fails(sql), SqlErrorKind::Statement, "no such savepoint");
    }
    copies.step(&["INSERT INTO t VALUES(2)"]);
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT a FROM t"), [[int(1)], [int(2)]]);
    copies.finish();
}

#[test]
fn no_op_update_produces_no_entry() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let entries = copies.log.len();
    copies.begin();
    assert_eq!(copies.step(&["UPDATE t SET a = 1"])[0].affected, 1);
    copies.end().unwrap();
    assert_eq!(copies.outcome(&["UPDATE t SET a = 1"]).unwrap()[0].affected, 1);
    assert_eq!(copies.log.len(), entries);
    // A no-op update does not disturb the numbering of later tables.
    copies.run(&[
        "CREATE TABLE u(a)",
        "UPDATE t SET a = 1",
        "INSERT INTO u VALUES(2)",
        "UPDATE t SET a = 3",
    ]);
    copies.finish();
}

#[test]
fn time_limit_applies_to_each_step() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.limits.time_ms = 200;
    let start = cpu_time();
    copies.begin();
    copies.step(&["INSERT INTO t VALUES(1)"]);
    assert_kind(&copies.fails(ENDLESS), Timeout, "longer than");
    copies.step(&["INSERT INTO t VALUES(2)"]);
    copies.owner.rollback().unwrap();
    // An interrupted write may roll back the whole transaction.
    copies.begin();
    let result = copies.try_step(&[&format!("INSERT INTO t {ENDLESS}")]);
    assert_kind(result.outcome.error().unwrap(), Timeout, "longer than");
    if !result.lost {
        copies.owner.rollback().unwrap();
    }
    assert!(cpu_time() - start < Duration::from_secs(5));
    assert!(query(&copies.owner, "SELECT a FROM t").is_empty());
    copies.run(&["INSERT INTO t VALUES(3)"]);
    copies.finish();
}

#[test]
fn memory_limit_covers_net_allocation_of_all_steps() {
    let mut copies = Copies::new();
    copies.limits.memory_bytes = 24_000_000;
    copies.run(&["CREATE TABLE t(a)"]);
    copies.begin();
    for _ in 0..10 {
        copies.step(&["SELECT length(zeroblob(10000000) || 'a')"]);
        copies.fails("SELECT length(zeroblob(20000000) || zeroblob(20000000))");
    }
    copies.step(&["INSERT INTO t VALUES(1)"]);
    copies.end().unwrap();
    copies.finish();

    // Memory that stays allocated between calls counts against each of them.
    let conn = open_plain(":memory:");
    conn.execute_batch("CREATE TABLE t(a)").unwrap();
    let mut budget = MemoryBudget::new(20_000_000);
    let mut insert =
        || budget.limited(|| conn.execute("INSERT INTO t VALUES(zeroblob(6000000))", [])).is_ok();
    let fit = (0..10).take_while(|_| insert()).count();
    assert!((1..4).contains(&fit), "{fit} inserts fit, although each would fit on its own");
    let deleted = budget.unlimited(|| conn.execute_batch("DELETE FROM t; VACUUM"));
    assert_eq!(deleted, Ok(()));
    let retried = budget.limited(|| conn.execute("INSERT INTO t VALUES(zeroblob(6000000))", []));
    assert_eq!(retried, Ok(1));
}

#[test]
fn readers_are_isolated_from_an_open_transaction_and_never_wait() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    copies.begin();
    for value in 2..30 {
        copies.step(&[&format!("INSERT INTO t VALUES({value})")]);
        assert_eq!(query(&copies.owner, "SELECT a FROM t"), [[int(1)]]);
    }
    assert_eq!(copies.owner.sync().unwrap(), at(1));
    copies.end().unwrap();
    assert_eq!(query(&copies.owner, "SELECT count(*) FROM t"), [[int(29)]]);
    copies.finish();
}

#[test]
fn nested_savepoints_roll_back_and_release() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY AUTOINCREMENT, x)",
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
    ]);
    copies.begin();
    copies.step(&["INSERT INTO t(x) VALUES(1)", "SAVEPOINT outer", "INSERT INTO t(x) VALUES(2)"]);
    copies.step(&["savepoint \"inner one\"", "INSERT INTO t(x) VALUES(3)"]);
    copies.step(&[
        "INSERT INTO ft VALUES('gone')",
        "CREATE TABLE gone(x)",
        "PRAGMA default_foreign_keys = OFF",
    ]);
    copies.fails("INSERT INTO t(k) VALUES(1)");
    copies.step(&["ROLLBACK TO SAVEPOINT 'INNER ONE'", "INSERT INTO t(x) VALUES(4)"]);
    copies.step(&["ROLLBACK TO 'inner one'", "INSERT INTO ft VALUES('here')"]);
    copies.step(&["RELEASE outer"]);
    copies.fails("ROLLBACK TO outer");
    copies.step(&[
        "SAVEPOINT again",
        "DELETE FROM t",
        "ROLLBACK TO again",
        "INSERT INTO t(x) VALUES(5)",
    ]);
    copies.end().unwrap();
    let matches = query(&copies.follower, "SELECT k, x FROM t");
    assert_eq!(matches, [[int(1), int(1)], [int(2), int(2)], [int(3), int(5)]]);
    assert_eq!(query(&copies.follower, "SELECT x FROM ft"), [[text("here")]]);
    assert_eq!(query(&copies.follower, "PRAGMA foreign_keys"), [[int(1)]]);
    let count_sql = "SELECT count(*) FROM sqlite_schema WHERE name = 'gone'";
    assert_eq!(query(&copies.follower, count_sql), [[int(0)]]);
    copies.finish();
}

#[test]
fn failed_statement_keeps_exactly_the_changes_that_sqlite_keeps() {
    let schema = [
        "CREATE TABLE t(k INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE, y NOT NULL ON CONFLICT FAIL DEFAULT 0)",
        "CREATE TABLE log(x)",
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
        "CREATE TRIGGER before BEFORE INSERT ON t BEGIN
            INSERT INTO log VALUES(new.x);
            SELECT RAISE(FAIL, 'fail') WHERE new.x = -1;
            SELECT RAISE(ABORT, 'abort') WHERE new.x = -2;
            SELECT RAISE(FAIL, 'abort') WHERE new.x = -4;
        END",
        "CREATE TRIGGER after AFTER INSERT ON t WHEN new.x = -3 BEGIN SELECT RAISE(FAIL, 'late'); END",
        "INSERT INTO t(x) VALUES(1)",
        "INSERT INTO ft(rowid, x) VALUES(1, 'one')",
    ];
    let state = "SELECT (SELECT group_concat(k || ':' || x) FROM t) || ';' || (SELECT group_concat(x) FROM log)
        || ';' || (SELECT group_concat(x) FROM ft) || ';' || (SELECT seq FROM sqlite_sequence)";
    let (mut copies, sqlite) = (Copies::with(&schema), crate::testing::open_plain(":memory:"));
    sqlite.execute_batch(&schema.join(";")).unwrap();
    for sql in [
        "INSERT OR FAIL INTO t(x) VALUES(2), (1)",
        "INSERT OR FAIL INTO t(x) VALUES(1)",
        "INSERT INTO t(x) VALUES(3), (1)",
        "INSERT INTO t(x, y) VALUES(4, 0), (5, NULL)",
        "INSERT INTO t(x, y) VALUES(6, NULL)",
        "INSERT INTO t(x) VALUES(-1)",
        "INSERT INTO t(x) VALUES(-4)",
        "INSERT INTO t(x) SELECT value FROM json_each('[-1, 11]')",
        "WITH n(x) AS (VALUES(-1), (12)) INSERT INTO t(x) SELECT x FROM n",
        "INSERT INTO t(x) SELECT value FROM json_each('[-2, 13]')",
        "INSERT INTO t(x) VALUES(7), (-2)",
        "INSERT INTO t(x) VALUES(8), (-3), (9)",
        "INSERT OR FAIL INTO t(x) VALUES(10), (1) ON CONFLICT(x) DO UPDATE SET x = 2",
        "UPDATE OR FAIL t SET x = 100",
        "INSERT OR FAIL INTO ft(rowid, x) VALUES(2, 'two'), (1, 'again')",
        "INSERT INTO ft(rowid, x) VALUES(3, 'three'), (1, 'again')",
    ] {
        copies.begin();
        copies.fails(sql);
        copies.end().unwrap();
        sqlite.execute_batch(sql).unwrap_err();
        let expected: String = sqlite.query_row(state, [], |row| row.get(0)).unwrap();
        let expected = quorate_sql::Value::Text(expected);
        assert_eq!(query(&copies.follower, state), [[expected]], "{sql}");
    }
    copies.finish();
}

#[test]
fn value_that_is_too_big_leaves_its_transaction_open() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "CREATE INDEX plain ON t(a)"]);
    copies.begin();
    copies.step(&["INSERT INTO t VALUES(1)"]);
    for sql in [
        "INSERT INTO t VALUES(zeroblob(2000000000))",
        "INSERT INTO t VALUES(2), (zeroblob(2000000000))",
        "INSERT OR FAIL INTO t VALUES(2), (zeroblob(2000000000))",
    ] {
        assert_eq!(copies.fails(sql).kind, SqlErrorKind::TooLarge, "{sql}");
    }
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT a FROM t"), [[quorate_sql::Value::Integer(1)]]);
    copies.finish();
}
