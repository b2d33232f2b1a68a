//! A transaction may drop a parent table if every child has its parent again at the end.

use std::sync::Arc;

use quorate_engine::PrivateResult;
use quorate_sql::{Digest, Journal, JournalStep};

use super::workspaces::Concurrent;
use super::*;

const CREATE: &str = "CREATE TABLE p(k INTEGER PRIMARY KEY)";
const DROP: &str = "DROP TABLE p";
const FILL: &str = "INSERT INTO p VALUES(1), (2)";
const DEFER: &str = "PRAGMA defer_foreign_keys = ON";
const ORPHAN: &str = "has no parent in table";
/// As MikroORM, Drizzle and Alembic rebuild a table.
const BY_RENAMING: &[&str] = &[
    "CREATE TABLE new(k INTEGER PRIMARY KEY)",
    "INSERT INTO new SELECT * FROM p",
    "DROP TABLE IF EXISTS main.P",
    "ALTER TABLE new RENAME TO p",
];
/// As Active Record does.
const BY_COPYING_BACK: &[&str] = &[
    DEFER,
    "CREATE TEMP TABLE ap AS SELECT * FROM p",
    DROP,
    CREATE,
    "INSERT INTO p SELECT * FROM ap",
    "DROP TABLE ap",
    "PRAGMA defer_foreign_keys = 0",
];

fn family(action: &str) -> Copies {
    let child = format!("CREATE TABLE c(p REFERENCES p ON DELETE {action})");
    Copies::with(&[CREATE, FILL, &child, "INSERT INTO c VALUES(1), (2), (NULL)"])
}

#[test]
fn rebuilding_a_parent_keeps_its_children() {
    let deferred = "CASCADE DEFERRABLE INITIALLY DEFERRED";
    for action in ["CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION", deferred] {
        let mut copies = family(action);
        for rebuild in [BY_RENAMING, BY_COPYING_BACK] {
            copies.run(rebuild);
            copies.swap();
            copies.begin();
            for statement in rebuild {
                copies.step(&[statement]);
            }
            copies.end().unwrap();
        }
        copies.refused(&[DROP]);
        copies.rejects(&[DROP, CREATE], Constraint, ORPHAN);
        copies.rejects(&["INSERT INTO c VALUES(3)"], Constraint, "FOREIGN KEY");
        assert_eq!(query(&copies.follower, "SELECT sum(p) FROM c"), [[int(3)]]);
        copies.run(&[DROP, "DROP TABLE c"]);
        copies.finish();
    }
}

#[test]
fn no_statement_evades_the_check() {
    let mut copies = family("CASCADE");
    copies.run(&["CREATE TABLE other(k INTEGER PRIMARY KEY, up REFERENCES other)"]);
    let endings: [&[&str]; 9] = [
        &[CREATE, "INSERT INTO p VALUES(1)"],
        &["ALTER TABLE c RENAME TO d"],
        &[CREATE, "ALTER TABLE p RENAME TO q", CREATE, FILL],
        &[DEFER, "PRAGMA defer_foreign_keys = OFF"],
        &["PRAGMA foreign_keys = OFF"],
        &["CREATE TEMP TABLE p(k INTEGER PRIMARY KEY)", FILL],
        &["CREATE TEMP TABLE c(p)"],
        &["CREATE VIEW p(k) AS VALUES(1), (2)"],
        // The returning parents take SQLite's count back to zero.
        &[DEFER, "INSERT INTO other VALUES(1, 9)", CREATE, FILL],
    ];
    for ending in endings {
        let statements = [&[DROP], ending].concat();
        assert_eq!(copies.refused(&statements).statement, statements.len(), "{ending:?}");
        copies.begin();
        copies.step(&statements);
        copies.end().unwrap_err();
    }
    copies.finish();
}

#[test]
fn rebuild_does_not_affect_the_rest_of_its_batch() {
    let mut copies = family("CASCADE DEFERRABLE INITIALLY DEFERRED");
    copies.limits.batch_ms = 600_000;
    let results = copies.batch(&[
        // This leaves SQLite's count below zero.
        transaction(&[
            DROP,
            CREATE,
            "INSERT INTO c VALUES(1)",
            "INSERT INTO p VALUES(1)",
            "DELETE FROM c WHERE p = 2",
        ]),
        transaction(&["INSERT INTO c VALUES(9)"]),
        transaction(&[DROP, CREATE]),
        transaction(&["DELETE FROM p"]),
    ]);
    assert_eq!(results.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, false, true]);
    assert_eq!(query(&copies.follower, "SELECT p FROM c"), [[Value::Null]]);
    copies.finish();
}

#[test]
fn check_is_due_unless_the_drop_is_rolled_back() {
    let mut copies = family("CASCADE");
    copies.begin();
    copies.step(&["SAVEPOINT a", DROP, "RELEASE a", "SAVEPOINT b", CREATE, FILL, "ROLLBACK TO b"]);
    assert_kind(&copies.end().unwrap_err(), Constraint, ORPHAN);

    copies.run(&["PRAGMA foreign_keys = 0", "INSERT INTO c VALUES(9)", "PRAGMA foreign_keys = 1"]);
    copies.begin();
    copies.step(&["SAVEPOINT a", DROP, "ROLLBACK TO a", "DELETE FROM p"]);
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT sum(p) FROM c"), [[int(9)]]);
    copies.finish();
}

#[test]
fn replay_at_a_new_owner_is_checked_again() {
    let (mut copies, rebuild) = (family("CASCADE"), [DROP, CREATE, FILL]);
    copies.begin();
    let digest = Digest::of_outcome(&copies.try_step(&rebuild).outcome);
    let step = JournalStep { transaction: (*transaction(&rebuild)).clone(), digest, inputs: None };
    let replay = [transaction(&[]).after(Arc::new(Journal::from(vec![step])))];
    copies.owner.rollback().unwrap();
    copies.swap();
    copies.batch(&replay).remove(0).unwrap();
    copies.run(&["INSERT INTO p VALUES(3)", "INSERT INTO c VALUES(3)"]);
    assert_kind(&copies.batch(&replay).remove(0).unwrap_err(), Constraint, ORPHAN);
    copies.begin();
    copies.owner.step(&replay[0]).unwrap().outcome.result.unwrap();
    assert_kind(&copies.end().unwrap_err(), Constraint, ORPHAN);
    copies.finish();
}

#[test]
fn concurrent_transaction_checks_children_that_were_added_meanwhile() {
    let mut copies = family("CASCADE");
    let mut txn = Concurrent::new(&copies);
    txn.run("DELETE FROM c WHERE p IS NULL");
    assert!(!matches!(txn.try_step(&[DROP]), PrivateResult::Ran(_)));
    copies.run(&["INSERT INTO p VALUES(3)", "INSERT INTO c VALUES(3)"]);
    copies.begin();
    copies.owner.step(&txn.continued(&[DROP, CREATE, FILL])).unwrap().outcome.result.unwrap();
    assert_kind(&copies.end().unwrap_err(), Constraint, ORPHAN);
    copies.finish();
}
