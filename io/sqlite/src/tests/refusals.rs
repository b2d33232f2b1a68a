//! Statements that cannot be replicated are rejected with a specific error and change nothing.

use super::*;
use crate::files::adopt::adopt;
use crate::files::open::create_tables_sql;

#[track_caller]
fn assert_unsupported(copies: &mut Copies, sql: &str, expected: &str) {
    let error = copies.refused(&["INSERT INTO t VALUES(1)", sql]);
    assert_eq!(error.statement, 1, "{sql}: {error}");
    assert_kind(&error, Unsupported, expected);
}

fn table() -> Copies {
    Copies::with(&["CREATE TABLE t(a)", "CREATE VIRTUAL TABLE ft USING fts5(x)"])
}

#[test]
fn transaction_control_inside_a_transaction_is_refused() {
    let mut copies = table();
    for sql in [
        "BEGIN",
        "BEGIN IMMEDIATE",
        "COMMIT",
        "END",
        "ROLLBACK",
        "SAVEPOINT x",
        "RELEASE _quorate",
        "ROLLBACK TO _quorate",
        "SAVEPOINT _quorate",
        " begin ;",
    ] {
        assert_unsupported(&mut copies, sql, "already form one transaction");
    }
    copies.finish();
}

/// Client libraries run these on every new connection.
#[test]
fn connection_setting_pragmas_can_be_read() {
    let mut copies = table();
    let mut reader = copies.owner.reader().unwrap();
    for pragma in ["read_uncommitted", "secure_delete", "temp_store", "trusted_schema"] {
        let request = transaction(&[&format!("PRAGMA {pragma}")]);
        let (_, outcome) = reader.query(&request, &SqlLimits::default()).unwrap();
        assert_eq!(outcome.result.unwrap()[0].rows.len(), 1, "{pragma}");
        assert!(copies.batch(&[request])[0].is_ok(), "{pragma}");
    }
    copies.finish();
}

#[test]
fn cached_internal_statements_are_rejected_for_clients() {
    let mut copies = table();
    copies.run(&["INSERT INTO t VALUES(1)"]);
    for sql in crate::files::open::INTERNAL_STATEMENTS {
        assert_unsupported(&mut copies, sql, "");
        assert_unsupported(&mut copies, &format!(" {sql} "), "");
    }
    copies.run(&["INSERT INTO t VALUES(2)"]);
    copies.finish();
}

#[test]
fn vacuum_into_attach_and_detach_are_refused() {
    let mut copies = table();
    assert_unsupported(
        &mut copies,
        "/* x */ -- y\n vacuum INTO '/tmp/quorate-refused.db'",
        "VACUUM",
    );
    assert_unsupported(&mut copies, "ATTACH '/tmp/quorate-refused.db' AS other", "ATTACH");
    assert_unsupported(&mut copies, "DETACH main", "DETACH");
    copies.finish();
}

#[test]
fn pragma_optimize_in_a_query_is_refused() {
    let mut copies = table();
    copies.run(&["CREATE INDEX by_a ON t(a)", "INSERT INTO t VALUES(1)"]);
    for sql in [
        "SELECT * FROM pragma_optimize",
        "SELECT count(*) FROM Pragma_Optimize(0xfffe)",
        "INSERT INTO t SELECT 1 FROM pragma_optimize",
    ] {
        assert_unsupported(&mut copies, sql, "use the statement PRAGMA optimize");
    }
    copies.run(&["PRAGMA optimize(0x10002)", "INSERT INTO t VALUES(2)"]);
    copies.finish();
}

#[test]
fn unreplicable_pragmas_are_refused_and_others_work() {
    let mut copies = table();
    for pragma in [
        "encoding = 'UTF-16'",
        "writable_schema = ON",
        "schema_version = 7",
        "max_page_count = 3",
        "key = 'secret'",
        "hard_heap_limit = 1",
    ] {
        assert_unsupported(&mut copies, &format!("PRAGMA {pragma}"), "PRAGMA");
    }
    copies.run(&["PRAGMA journal_mode"]);
    assert_eq!(copies.run(&["PRAGMA journal_mode = WAL"])[0].rows, [[text("wal")]]);
    assert_eq!(copies.run(&["SELECT name FROM pragma_table_info('t')"])[0].rows, [[text("a")]]);
    copies.run(&["PRAGMA user_version = 5", "PRAGMA application_id = 77"]);
    assert_eq!(query(&copies.follower, "PRAGMA user_version"), [[int(5)]]);
    copies.finish();
}

#[test]
fn unsupported_virtual_tables_and_extensions_are_refused() {
    let mut copies = table();
    assert_unsupported(&mut copies, "CREATE VIRTUAL TABLE x USING csv(a)", "module csv");
    let vec0 = "CREATE VIRTUAL TABLE x USING vec0(e float[2])";
    assert_unsupported(&mut copies, vec0, "vector indexes (vec0)");
    assert_unsupported(&mut copies, "SELECT load_extension('x')", "load_extension");
    copies.finish();
}

#[test]
fn internal_tables_and_names_are_inaccessible() {
    let mut copies = table();
    for sql in [
        "SELECT * FROM _quorate_meta",
        "SELECT * FROM _quorate_notes",
        "INSERT INTO _quorate_notes VALUES(1, x'01')",
        "DELETE FROM _quorate_notes",
        "DROP TABLE _quorate_notes",
        "UPDATE _quorate_meta SET format = 9",
        "DELETE FROM main._QUORATE_META",
        "DROP TABLE _quorate_meta",
        "ALTER TABLE _quorate_meta ADD COLUMN x",
        "CREATE INDEX i ON _quorate_meta(format)",
        "CREATE TRIGGER tr AFTER UPDATE ON _quorate_meta BEGIN SELECT 1; END",
        "CREATE TABLE _quorate_x(a)",
        "ALTER TABLE t RENAME TO _Quorate_t",
        "CREATE VIEW _quorate_v AS SELECT 1",
        "CREATE INDEX _quorate_i ON t(a)",
        "CREATE VIRTUAL TABLE _quorate_ft USING fts5(a)",
        "INSERT INTO t SELECT format FROM _quorate_meta",
        "CREATE TABLE c(x REFERENCES _quorate_meta(format))",
        "CREATE TABLE c(x, FOREIGN KEY(x) REFERENCES \"_QUORATE_notes\")",
        "ALTER TABLE t ADD COLUMN x REFERENCES _quorate_notes",
    ] {
        assert_unsupported(&mut copies, sql, "Quorate");
    }
    copies.run(&["CREATE VIEW v AS SELECT * FROM _quorate_meta"]);
    assert_unsupported(&mut copies, "SELECT * FROM v", "_quorate_meta");
    let error = read(&copies.owner, &["SELECT * FROM _quorate_meta"]).unwrap_err();
    assert_kind(&error, Unsupported, "Quorate");
    copies.finish();
}

#[test]
fn shadow_tables_and_the_schema_table_are_read_only() {
    let mut copies = table();
    copies.rejects(&["INSERT INTO ft_data VALUES(5, x'00')"], SqlErrorKind::Statement, "ft_data");
    copies.rejects(&["DELETE FROM sqlite_schema"], SqlErrorKind::Statement, "sqlite_master");
    copies.finish();
}

#[test]
fn a_table_whose_columns_hide_the_rowid_is_refused() {
    let mut copies = table();
    assert_unsupported(&mut copies, "CREATE TABLE x(rowid, _rowid_, OID)", "INTEGER PRIMARY KEY");
    copies.run(&["CREATE TABLE x(rowid, oid, z)", "INSERT INTO x VALUES(1, 2, 3)"]);
    copies.rejects(
        &["ALTER TABLE x RENAME COLUMN z TO _rowid_"],
        SqlErrorKind::Statement,
        "_rowid_",
    );
    copies.rejects(&["ALTER TABLE x ADD COLUMN _rowid_"], SqlErrorKind::Statement, "_rowid_");
    copies.run(&["UPDATE x SET z = 4"]);
    copies.finish();
}

#[test]
fn invalid_sql_gets_a_specific_error() {
    let mut copies = table();
    let kind = SqlErrorKind::Statement;
    copies.rejects(&["SELEC 1"], kind, "SELEC");
    copies.rejects(&["SELECT absent FROM t"], kind, "no such column: absent");
    copies.rejects(&["INSERT INTO nowhere VALUES(1)"], kind, "nowhere");
    copies.rejects(&["INSERT INTO t VALUES(1); DELETE FROM t"], kind, "more than one statement");
    copies.rejects(&["INSERT INTO t VALUES(1); COMMIT"], kind, "more than one statement");
    copies.rejects(&[""], kind, "no SQL statement");
    copies.rejects(&["-- nothing"], kind, "no SQL statement");
    copies.rejects(&["SELECT 1\0; DELETE FROM t"], kind, "NUL");
    copies.run(&["INSERT INTO t VALUES(1); -- the end"]);
    copies.finish();
}

#[test]
fn explain_changes_nothing() {
    let mut copies = table();
    let before = copies.log.len();
    copies.run(&["EXPLAIN INSERT INTO t VALUES(1)"]);
    copies.run(&["EXPLAIN QUERY PLAN DELETE FROM t"]);
    copies.run(&["EXPLAIN CREATE TABLE x(a)"]);
    assert_eq!(copies.log.len(), before);
    copies.finish();
}

#[test]
fn statement_cached_without_the_authorizer_is_recompiled() {
    let mut copies = table();
    for sql in ["DROP TABLE t", "INSERT INTO t VALUES(7)"] {
        // Simulate an internal statement with the same text.
        drop(copies.owner.executor.conn.prepare_cached(sql).unwrap());
    }
    copies.run(&["INSERT INTO t VALUES(7)", "DROP TABLE t"]);
    assert!(query(&copies.follower, "SELECT * FROM sqlite_schema WHERE name = 't'").is_empty());
    copies.finish();
}

#[test]
fn names_that_hide_pragma_functions_are_refused() {
    let mut copies = table();
    for sql in ["CREATE VIEW pragma_table_list AS SELECT 1", "ALTER TABLE t RENAME TO PRAGMA_x"] {
        assert_unsupported(&mut copies, sql, "pragma_");
    }
    copies.run(&["INSERT INTO t(a) VALUES(9)"]);
    copies.finish();
}

/// Such a trigger would fire on the owner and change the stored log position.
#[test]
fn file_with_a_trigger_on_internal_tables_is_not_adopted() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("x.sqlite");
    let conn = open_plain(&path);
    conn.execute_batch(&create_tables_sql()).unwrap();
    conn.execute_batch(
        "CREATE TRIGGER x AFTER UPDATE OF format ON _quorate_meta
         BEGIN UPDATE _quorate_meta SET format = format + 1000; END",
    )
    .unwrap();
    drop(conn);
    let error = adopt(&path, true).unwrap_err().to_string();
    assert!(error.contains("trigger x") && error.contains("Quorate"), "{error}");
}
