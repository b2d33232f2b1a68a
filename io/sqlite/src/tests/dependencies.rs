//! Tests of step dependencies, which let the holder of the write lock run while commits are pending.

use quorate_engine::{Fingerprint, PrivateResult, Touched};

use super::workspaces::Concurrent;
use super::*;

const SCHEMA: [&str; 19] = [
    "CREATE TABLE plain(k INTEGER PRIMARY KEY, a, b)",
    "CREATE TABLE indexed(k INTEGER PRIMARY KEY, a, b, u UNIQUE)",
    "CREATE INDEX by_b ON indexed(b)",
    "CREATE TABLE checked(k INTEGER PRIMARY KEY, a NOT NULL CHECK(a < 15), b)",
    "CREATE TABLE keyed(k TEXT PRIMARY KEY COLLATE NOCASE, a) WITHOUT ROWID",
    "CREATE TABLE child(k INTEGER PRIMARY KEY AUTOINCREMENT, p REFERENCES plain ON DELETE CASCADE)",
    "CREATE TABLE late(p REFERENCES plain DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE serial(k INTEGER PRIMARY KEY AUTOINCREMENT, u UNIQUE)",
    "CREATE TABLE log(a)",
    "CREATE TABLE logged(k INTEGER PRIMARY KEY, a)",
    "CREATE TRIGGER audit AFTER UPDATE ON logged BEGIN INSERT INTO log VALUES(new.a); END",
    "CREATE VIRTUAL TABLE texts USING fts5(body)",
    "INSERT INTO plain VALUES(1, 1, 1), (2, 2, 2), (3, 3, 3)",
    "INSERT INTO indexed VALUES(1, 1, 1, 1), (2, 2, 2, 2)",
    "INSERT INTO checked VALUES(1, 1, 1)",
    "INSERT INTO keyed VALUES('x', 1), ('y', 2)",
    "INSERT INTO child(p) VALUES(2)",
    "INSERT INTO serial(u) VALUES(1)",
    "INSERT INTO logged VALUES(1, 1), (2, 2)",
];

/// Each is a transaction, with its statements separated by semicolons.
const TRANSACTIONS: [&str; 62] = [
    "SELECT a FROM plain WHERE k = 1",
    "SELECT a FROM plain WHERE k = 4",
    "SELECT k FROM plain WHERE k = 1 AND a = 11",
    "SELECT k FROM plain WHERE k > 2 LIMIT 2",
    "SELECT count(*) FROM plain",
    "SELECT max(k) FROM plain",
    "SELECT 4 IN (SELECT k FROM plain), a FROM keyed WHERE k = 'y'",
    "SELECT EXISTS(SELECT 1 FROM plain WHERE a > 5)",
    "SELECT k FROM indexed WHERE b = 1",
    "SELECT min(b) FROM indexed",
    "SELECT a FROM indexed WHERE u = 1",
    "SELECT a FROM indexed WHERE u = 3",
    "SELECT a FROM keyed WHERE k = 'X'",
    "SELECT count(*) FROM log",
    "SELECT seq FROM sqlite_sequence ORDER BY name",
    "SELECT count(*) FROM texts('word')",
    "UPDATE plain SET a = a + 10 WHERE k = 1",
    "UPDATE plain SET a = a + 10 WHERE k = 1 RETURNING a",
    "UPDATE plain SET a = a + 10 WHERE k = 1; SELECT a FROM plain WHERE k = 1",
    "UPDATE plain SET b = a WHERE k = 1; SELECT sum(b) FROM plain",
    "UPDATE plain SET a = 7 WHERE k = 1 AND a = 1",
    "UPDATE plain SET a = (SELECT a FROM plain WHERE k = 1) WHERE k = 2; SELECT a FROM plain WHERE k = 2",
    "UPDATE plain SET a = 0 WHERE k = 4",
    "UPDATE plain SET k = 9 WHERE k = 1",
    "UPDATE plain SET k = 0 WHERE k = 3",
    "UPDATE indexed SET a = 5 WHERE k = 1",
    "UPDATE indexed SET b = a WHERE k = 1; SELECT count(*) FROM indexed WHERE b = 5",
    "UPDATE indexed SET b = 0 WHERE u = 2",
    "UPDATE indexed SET u = 3 WHERE k = 1",
    "UPDATE OR REPLACE indexed SET u = 1 WHERE k = 2",
    "UPDATE checked SET a = a + 10 WHERE k = 1",
    "UPDATE checked SET a = b + 1 WHERE k = 1",
    "UPDATE checked SET b = NULL WHERE k = 1",
    "UPDATE keyed SET a = a + 1 WHERE k = 'x'",
    "UPDATE keyed SET k = 'z' WHERE k = 'x'",
    "UPDATE logged SET a = a + 1 WHERE k = 1",
    "UPDATE logged SET a = a + 1 WHERE k = 2",
    "INSERT INTO plain(a) VALUES(0) RETURNING k",
    "INSERT INTO plain(a) VALUES(0), (0); SELECT a FROM plain WHERE k = last_insert_rowid()",
    "INSERT INTO plain(a) VALUES(0); DELETE FROM plain WHERE k = last_insert_rowid()",
    "SAVEPOINT s; INSERT INTO plain(a) VALUES(0); ROLLBACK TO s",
    "INSERT INTO plain VALUES(4, 0, 0)",
    "INSERT INTO plain VALUES(NULL, 0, 0)",
    "INSERT INTO plain(a) SELECT sum(a) FROM plain RETURNING a",
    "REPLACE INTO plain VALUES(1, 5, 5)",
    "INSERT INTO indexed(u) VALUES(3)",
    "INSERT INTO indexed(u) VALUES(1) ON CONFLICT DO UPDATE SET a = 9",
    "INSERT OR IGNORE INTO keyed VALUES('Z', 0)",
    "INSERT INTO child(p) VALUES(1) RETURNING k",
    "INSERT INTO child(p) VALUES(4)",
    "INSERT INTO late VALUES(3)",
    "INSERT INTO serial(u) VALUES(random())",
    "INSERT OR IGNORE INTO serial(u) VALUES(1)",
    "INSERT OR IGNORE INTO serial VALUES(50, 1)",
    "INSERT INTO log VALUES(0)",
    "INSERT INTO texts VALUES('word')",
    "DELETE FROM plain WHERE k = 1",
    "DELETE FROM plain WHERE k = 2",
    "DELETE FROM plain WHERE k = 3",
    "DELETE FROM indexed WHERE u = 1",
    "DELETE FROM child",
    "DELETE FROM log",
];

/// Runs a transaction, and returns all that it has touched unless a statement fails.
fn run(txn: &mut Concurrent, statements: &str) -> Option<Touched> {
    let mut all = Touched::default();
    for sql in statements.split("; ") {
        let PrivateResult::Ran(step) = txn.try_step(&[sql]) else { panic!("{sql}") };
        step.result.outcome.result.ok()?;
        all.add_writes(&step.touched);
        all.depends_on.extend(step.touched.depends_on);
    }
    Some(all)
}

/// Runs `second` beside the pending commit of `first`. Unless it depends on that, returns both commits.
fn run_beside(txn: &mut Concurrent, first: &str, second: &str) -> Option<[Work; 2]> {
    txn.options.ends.clear();
    let (pending, commit) = (run(txn, first), txn.finish());
    let pending = pending?;
    txn.options.ends = pending.ends;
    let (next, next_commit) = (run(txn, second), txn.finish());
    let (depends_on, changes) = (next?.depends_on, [pending.changes, pending.rows].concat());
    let is_dependent = [&depends_on, &changes].iter().any(|it| it.contains(&Fingerprint::ANYTHING))
        || depends_on.iter().any(|key| changes.contains(key));
    (!is_dependent).then_some([commit, next_commit])
}

#[test]
fn independent_steps_have_the_same_results_in_either_state() {
    let mut copies = Copies::with(&SCHEMA);
    let mut txn = Concurrent::new(&copies);
    let mut independent = 0;
    for first in TRANSACTIONS.iter().filter(|sql| !sql.starts_with("SELECT")) {
        for second in TRANSACTIONS {
            let Some(commits) = run_beside(&mut txn, first, second) else { continue };
            let executed = copies.owner.execute(&commits, &copies.limits).unwrap();
            copies.owner.rollback().unwrap();
            let errors = Vec::from_iter(executed.outcomes.iter().filter_map(|it| it.error()));
            assert!(errors.is_empty(), "{first}, then {second}: {errors:?}");
            independent += 1;
        }
    }
    assert!(independent > 1000, "{independent}");
}

#[test]
fn usual_statements_do_not_depend_on_each_other() {
    let copies = Copies::with(&SCHEMA);
    let mut txn = Concurrent::new(&copies);
    let increment = "UPDATE plain SET a = a + 10 WHERE k = 1";
    for (first, second) in [
        (increment, increment),
        (increment, "UPDATE plain SET a = a - 1 WHERE k = 2 RETURNING *"),
        (increment, "SELECT * FROM plain WHERE k = 2"),
        (increment, "INSERT INTO child(p) VALUES(1)"),
        ("UPDATE indexed SET b = 0 WHERE k = 1", "UPDATE indexed SET b = 0 WHERE u = 2"),
        ("UPDATE keyed SET a = 0 WHERE k = 'x'", "SELECT a FROM keyed WHERE k = 'y'"),
        ("INSERT INTO log VALUES(0)", "INSERT INTO log VALUES(0)"),
        ("INSERT INTO child(p) VALUES(1)", "INSERT INTO child(p) VALUES(1) RETURNING k"),
    ] {
        assert!(run_beside(&mut txn, first, second).is_some(), "{first}, then {second}");
    }
}
