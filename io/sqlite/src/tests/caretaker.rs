//! A caretaker rejects every statement that inserts rows directly.

use quorate_engine::WriteRights;

use super::*;

fn copies() -> Copies {
    Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE)",
        "CREATE TABLE log(what)",
        "CREATE VIEW shown AS SELECT * FROM t",
        "CREATE TRIGGER noted AFTER UPDATE ON t BEGIN INSERT INTO log VALUES('u'); END",
        "CREATE TRIGGER gone AFTER DELETE ON t BEGIN INSERT INTO log VALUES('d'); END",
        "CREATE TRIGGER through INSTEAD OF INSERT ON shown BEGIN UPDATE t SET v = new.v; END",
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
        "CREATE VIRTUAL TABLE rt USING rtree(id, a, b)",
        "INSERT INTO t VALUES(1, 'a'), (2, 'b')",
        "INSERT INTO ft VALUES('first words')",
        "INSERT INTO rt VALUES(1, 2, 3)",
    ])
}

fn caretaker() -> Copies {
    let mut copies = copies();
    copies.limits.rights = WriteRights::Caretaker;
    // Reopen, so that statements are recompiled and virtual tables are reconnected.
    reopen(&mut copies.owner);
    copies
}

#[test]
fn caretaker_rejects_every_form_of_insert() {
    let mut copies = caretaker();
    for sql in [
        "INSERT INTO t VALUES(3, 'c')",
        " /* x */ insert or ignore into t values(1, 'a')",
        "REPLACE INTO t VALUES(1, 'c')",
        "INSERT OR REPLACE INTO t VALUES(1, 'c')",
        "INSERT INTO t VALUES(1, 'c') ON CONFLICT DO UPDATE SET v = excluded.v",
        "INSERT INTO t SELECT id + 10, v || 'x' FROM t",
        "WITH x(n) AS (SELECT 7) INSERT INTO t SELECT n, n FROM x",
        "INSERT INTO shown VALUES(1, 'c')",
        "INSERT INTO ft VALUES('more')",
        "INSERT INTO rt VALUES(2, 2, 3)",
        "CREATE TABLE made AS SELECT * FROM t",
    ] {
        let error = copies.refused(&["UPDATE t SET v = v || 'z' WHERE id = 1", sql]);
        assert_eq!((error.kind, error.statement), (SqlErrorKind::OwnerOnly, 1), "{sql}: {error}");
    }
    copies.finish();
}

#[test]
fn caretaker_allows_updates_deletes_ddl_and_inserts_by_triggers() {
    let mut copies = caretaker();
    for sql in [
        "UPDATE t SET v = 'x' WHERE id = 1",
        "UPDATE OR REPLACE t SET v = 'b' WHERE id = 1",
        "WITH x(n) AS (SELECT 1) UPDATE t SET v = n FROM x WHERE id = 1",
        "DELETE FROM t WHERE id = 1",
        "UPDATE ft SET x = 'other words'",
        "UPDATE rt SET a = 1 WHERE id = 1",
        "CREATE TABLE more(a)",
        "ALTER TABLE more ADD COLUMN b DEFAULT 1",
        "CREATE INDEX by_v ON t(v)",
        "ANALYZE",
        "EXPLAIN INSERT INTO t VALUES(9, 9)",
        "SELECT count(*) FROM t",
    ] {
        copies.run(&[sql]);
    }
    assert_eq!(query(&copies.owner, "SELECT count(*) FROM log"), [[int(4)]]);
    assert_eq!(query(&copies.owner, "SELECT x FROM ft WHERE ft MATCH 'other'").len(), 1);
    copies.finish();
}

#[test]
fn cached_insert_is_rejected_once_the_owner_becomes_a_caretaker() {
    let mut copies = copies();
    let insert = "INSERT INTO t(v) VALUES(random())";
    copies.run(&[insert]);
    copies.limits.rights = WriteRights::Caretaker;
    assert_eq!(copies.refused(&[insert]).kind, SqlErrorKind::OwnerOnly);
    copies.limits.rights = WriteRights::Owner;
    copies.run(&[insert]);
    copies.finish();
}
