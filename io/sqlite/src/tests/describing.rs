//! Describing a statement reports on it without running it.

use super::*;
use crate::SqliteReader;

#[test]
fn columns_and_parameters_are_listed_in_order() {
    let copies = Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY, name VARCHAR(9))"]);
    let sql = "SELECT *, id + 1 AS more FROM t WHERE id > ? AND name <> :n";
    let Rows { columns, description, .. } = describe(&copies.owner, sql).unwrap();
    let columns: Vec<_> = columns.iter().map(|it| (&*it.name, it.decltype.as_deref())).collect();
    assert_eq!(columns, [("id", Some("INTEGER")), ("name", Some("VARCHAR(9)")), ("more", None)]);
    assert_eq!(description.unwrap().parameters, [None, Some(":n".to_owned())]);
    let numbered = describe(&copies.owner, "SELECT ?3").unwrap().description.unwrap();
    assert_eq!(numbered.parameters, [None, None, Some("?3".to_owned())]);
}

#[test]
fn writes_are_reported_but_not_executed() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let before = copies.owner.content_hash().unwrap();
    for (sql, kind) in [
        ("SELECT 1", "read"),
        ("INSERT INTO t VALUES (1)", "write"),
        ("INSERT INTO t VALUES (1) RETURNING a", "write"),
        ("WITH x AS (SELECT 1) DELETE FROM t", "write"),
        ("DROP TABLE t", "write"),
        ("CREATE TABLE u(a)", "write"),
        ("PRAGMA user_version", "read"),
        ("PRAGMA user_version = 3", "write"),
        ("PRAGMA table_info(t)", "read"),
        ("EXPLAIN DELETE FROM t", "explain"),
        ("EXPLAIN QUERY PLAN SELECT 1", "explain"),
    ] {
        let reader = describe(&copies.owner, sql).unwrap();
        let description = reader.description.as_ref().unwrap();
        let flags = (description.writes, description.is_explain);
        assert_eq!(flags, (kind == "write", kind == "explain"), "{sql}");
        // The writer returns the same description and produces no effects.
        let request = Work::new(vec![Statement::described(sql)]);
        let executed = copies.owner.execute(&[request], &copies.limits).unwrap();
        assert_eq!(executed.outcomes[0].result, Ok(vec![reader]), "{sql}");
        assert!(executed.effects.is_empty(), "{sql}");
    }
    assert_eq!(copies.owner.content_hash().unwrap(), before);
}

#[test]
fn readers_know_the_triggers() {
    let copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "CREATE VIEW v AS SELECT a FROM t",
        "CREATE TRIGGER fill INSTEAD OF INSERT ON v BEGIN INSERT INTO t VALUES(new.a); END",
    ]);
    for sql in ["INSERT INTO v VALUES(1)", "DROP TRIGGER fill"] {
        assert!(describe(&copies.owner, sql).unwrap().description.unwrap().writes, "{sql}");
    }
}

#[test]
fn describe_sees_the_current_schema() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut reader = copies.owner.reader().unwrap();
    let sql = "SELECT * FROM t";
    let columns = |reader: &mut SqliteReader| {
        let request = Work::new(vec![Statement::described(sql), Statement::new(sql)]);
        let (_, outcome) = reader.query(&request, &SqlLimits::default()).unwrap();
        outcome.result.unwrap()[0].columns.len()
    };
    assert_eq!(columns(&mut reader), 1);
    copies.run(&["ALTER TABLE t ADD COLUMN b"]);
    assert_eq!(columns(&mut reader), 2);
    let mut inside = transaction(&["CREATE TABLE u(a, b, c)"]);
    inside.statements_mut().push(Statement::described("SELECT * FROM u"));
    let executed = copies.owner.execute(&[inside], &copies.limits).unwrap();
    assert_eq!(executed.outcomes[0].result.as_ref().unwrap()[1].columns.len(), 3);
}

#[test]
fn invalid_statements_fail_to_be_described() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    for (sql, kind, expected) in [
        ("SELECT * FROM nosuch", SqlErrorKind::Statement, "no such table"),
        ("", SqlErrorKind::Statement, "no SQL"),
        ("SELECT 1; SELECT 2", SqlErrorKind::Statement, "more than one statement"),
        ("VACUUM INTO 'x'", Unsupported, "VACUUM"),
        ("COMMIT", Unsupported, "COMMIT"),
        ("BEGIN CONCURRENTLY", SqlErrorKind::Statement, "syntax error"),
        ("SELECT * FROM _quorate_meta", Unsupported, "is reserved for Quorate"),
        ("DESCRIBE SELECT 1", SqlErrorKind::Statement, "syntax error"),
    ] {
        assert_kind(&describe(&copies.owner, sql).unwrap_err(), kind, expected);
        let request = Work::new(vec![Statement::described(sql)]);
        assert_kind(&copies.batch(&[request]).remove(0).unwrap_err(), kind, expected);
    }
}
