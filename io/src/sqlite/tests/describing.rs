//! `DESCRIBE` reports on a statement without running it.

use super::*;
use crate::sqlite::SqliteReader;

fn described(copy: &SqliteEngine, sql: &str) -> Vec<Vec<Value>> {
    query(copy, &format!("DESCRIBE {sql}"))
}

fn row(kind: &str, name: Option<&str>, decltype: Option<&str>) -> Vec<Value> {
    let optional = |value: Option<&str>| value.map_or(Value::Null, text);
    vec![text(kind), optional(name), optional(decltype)]
}

#[test]
fn columns_and_parameters_are_listed_in_order() {
    let copies = Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY, name VARCHAR(9))"]);
    assert_eq!(
        described(&copies.owner, "SELECT *, id + 1 AS more FROM t WHERE id > ? AND name <> :n"),
        [
            row("statement", Some("read"), None),
            row("column", Some("id"), Some("INTEGER")),
            row("column", Some("name"), Some("VARCHAR(9)")),
            row("column", Some("more"), None),
            row("parameter", None, None),
            row("parameter", Some(":n"), None),
        ]
    );
    let numbered = described(&copies.owner, "SELECT ?3");
    let names: Vec<&Value> = numbered[2..].iter().map(|row| &row[1]).collect();
    assert_eq!(names, [&Value::Null, &Value::Null, &text("?3")]);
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
        let reader = described(&copies.owner, sql);
        assert_eq!(reader[0][1], text(kind), "{sql}");
        // The writer returns the same description and produces no effects.
        let executed = copies.execute(&[&format!("DESCRIBE {sql}")]);
        assert_eq!(executed.outcomes[0].as_ref().unwrap()[0].rows, reader, "{sql}");
        assert!(executed.effects.is_empty(), "{sql}");
    }
    assert_eq!(copies.owner.content_hash().unwrap(), before);
}

#[test]
fn describe_sees_the_current_schema() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut reader = copies.owner.reader().unwrap();
    let columns = |reader: &mut SqliteReader| {
        let request = transaction(&["DESCRIBE SELECT * FROM t", "SELECT * FROM t"]);
        let (_, outcome) = reader.query(&request, &SqlLimits::default()).unwrap();
        outcome.unwrap()[0].rows.len() - 1
    };
    assert_eq!(columns(&mut reader), 1);
    copies.run(&["ALTER TABLE t ADD COLUMN b"]);
    assert_eq!(columns(&mut reader), 2);
    let inside = transaction(&["CREATE TABLE u(a, b, c)", "DESCRIBE SELECT * FROM u"]);
    let executed = copies.owner.execute(&[inside], &copies.limits).unwrap();
    assert_eq!(executed.outcomes[0].as_ref().unwrap()[1].rows.len(), 4);
}

#[test]
fn invalid_statements_fail_to_be_described() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    for (sql, kind, expected) in [
        ("DESCRIBE SELECT * FROM nosuch", SqlErrorKind::Statement, "no such table"),
        ("DESCRIBE ", SqlErrorKind::Statement, "no SQL"),
        ("DESCRIBE SELECT 1; SELECT 2", SqlErrorKind::Statement, "more than one statement"),
        ("DESCRIBE VACUUM INTO 'x'", Unsupported, "VACUUM"),
        ("DESCRIBE COMMIT", Unsupported, "COMMIT"),
        ("DESCRIBE SELECT * FROM _quorate_meta", Unsupported, "is reserved for Quorate"),
        ("DESCRIBE DESCRIBE SELECT 1", SqlErrorKind::Statement, "syntax error"),
    ] {
        assert_kind(&read(&copies.owner, &[sql]).unwrap_err(), kind, expected);
        copies.rejects(&[sql], kind, expected);
    }
}
