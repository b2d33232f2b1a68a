//! Tests of libSQL's vector index syntax: `libsql_vector_idx` and `vector_top_k`.

use super::*;

/// Seen from `[1,0]`, row 1 has the smallest angle and row 2 the smallest distance.
const TABLE: &str = "CREATE TABLE t(name TEXT, e F32_BLOB(2))";
const ROWS: &str = "INSERT INTO t VALUES ('far', vector('[9,0]')), ('near', vector('[1,0.5]')),
    ('none', NULL), ('zero', vector('[0,0]')), ('back', '[-1,0]')";

/// Checks the ids that a call returns on the write path and on the read path.
#[track_caller]
fn finds(copies: &mut Copies, arguments: &str, expected: &str) {
    let sql = format!("SELECT coalesce(group_concat(id), '') FROM vector_top_k({arguments})");
    assert_eq!(copies.run(&[&sql])[0].rows, [[text(expected)]], "{sql}");
    assert_eq!(query(&copies.follower, &sql), [[text(expected)]], "{sql}");
}

#[test]
fn search_follows_the_metric_and_the_condition_of_its_index() {
    let mut copies = Copies::with(&[
        TABLE,
        "CREATE INDEX angle ON t(libsql_vector_idx(e))",
        ROWS,
        "CREATE INDEX line ON t (LIBSQL_VECTOR_IDX([e], 'max_neighbors=5', 'Metric=L2'))",
        "CREATE INDEX part ON t(libsql_vector_idx(e, 'metric=cosine')) WHERE t.name <> 'far' -- x",
    ]);
    finds(&mut copies, "'angle', '[1,0]', 9", "1,2,5,4");
    finds(&mut copies, "'main.Angle', vector('[1,0]'), 2.0", "1,2");
    finds(&mut copies, "'angle', '[1,0]', 0", "");
    finds(&mut copies, "'line', '[1,0]', 9", "2,4,5,1");
    finds(&mut copies, "'part', '[1,0]', 2", "2,5");

    let others = "SELECT group_concat(t.rowid || '>' || id) FROM vector_top_k('part', t.e, 1), t \
        WHERE t.rowid IN (1, 5)";
    assert_eq!(query(&copies.follower, others), [[text("1>2,5>5")]]);
    copies.finish();
}

#[test]
fn index_follows_changes_to_rows_and_schema() {
    let mut copies = Copies::with(&[
        TABLE,
        ROWS,
        "CREATE INDEX i ON t(libsql_vector_idx(e, 'metric=l2'))",
        "CREATE VIEW best AS SELECT id FROM vector_top_k('i', '[1,0]', 1)",
    ]);
    copies.run(&["DELETE FROM t WHERE rowid IN best"]);
    copies.run(&["UPDATE t SET e = vector('[1,0]') WHERE name = 'none'"]);
    copies.run(&[r#"ALTER TABLE t RENAME e TO "a""b""#, r#"ALTER TABLE t RENAME TO "u (v""#]);
    copies.swap();
    finds(&mut copies, "'i', '[1,0]', 2", "3,4");
    copies.run(&["DROP INDEX i"]);
    copies.rejects(&["SELECT * FROM best"], SqlErrorKind::Statement, "no such vector index: i");
    copies.finish();
}

#[test]
fn table_without_rowid_is_identified_by_its_key() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(e F64_BLOB(1), name TEXT PRIMARY KEY) WITHOUT ROWID",
        "CREATE INDEX i ON t(libsql_vector_idx(e, 'metric=l2'))",
        "INSERT INTO t VALUES (vector64('[1]'), 'a'), (vector64('[5]'), 'b')",
    ]);
    finds(&mut copies, "'i', vector64('[4]'), 2", "b,a");
}

#[test]
fn invalid_vectors_options_and_arguments_are_errors() {
    let mut copies = Copies::with(&[
        TABLE,
        ROWS,
        "CREATE INDEX i ON t(libsql_vector_idx(e)) ",
        "CREATE INDEX plain ON t(lower(name))",
    ]);
    for (sql, message) in [
        ("INSERT INTO t(e) VALUES ('text')", "vector: must start with '['"),
        ("CREATE INDEX j ON t(libsql_vector_idx(e, 'metric=dot'))", "invalid option 'metric=dot'"),
        ("SELECT * FROM vector_top_k('plain', '[1,0]', 1)", "no such vector index: plain"),
        (
            "SELECT * FROM vector_top_k('i', '[1,0,0]', 1)",
            "(search): dimensions are different: 3 != 2",
        ),
        ("SELECT * FROM vector_top_k('i', vector64('[1,0]'), 1)", "(search): vector type differs"),
        ("SELECT * FROM vector_top_k('i', '[1,0]', -1)", "non-negative integer"),
        ("SELECT * FROM vector_top_k('i', '[1,0]')", "takes the name of an index"),
        ("SELECT * FROM vector_top_k", "takes the name of an index"),
    ] {
        copies.rejects(&[sql], SqlErrorKind::Statement, message);
    }
}

#[test]
fn empty_index_of_a_libsql_file_is_filled_by_a_restore() {
    let mut copies = Copies::restored(&format!(
        "{TABLE}; {ROWS}; CREATE INDEX i ON t(name) WHERE 0; PRAGMA writable_schema = ON;
         UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t(libsql_vector_idx(e))' WHERE name = 'i'"
    ));
    copies.run(&["DELETE FROM t WHERE name = 'far'"]);
    finds(&mut copies, "'i', '[1,0]', 1", "2");
}

/// The messages are libSQL's.
#[test]
fn vector_must_fit_the_type_of_its_indexed_column() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, [e e] float32 ( 3 ), wide F64_BLOB(2))",
        r#"CREATE INDEX i ON t("LIBSQL_vector_idx"([e e], 'column_type=F32_BLOB(2)'))"#,
        "CREATE INDEX w ON t(libsql_vector_idx(wide, 'metric=l2'))",
        "CREATE TABLE source(a, e F32_BLOB(2) AS (vector32(a)))",
        "CREATE INDEX s ON source(libsql_vector_idx(e))",
        "CREATE TRIGGER c AFTER INSERT ON source BEGIN INSERT INTO t VALUES(9, new.a, NULL); END",
        "INSERT INTO t VALUES(1, '[1,2,3]', vector64('[1,2]')), (2, NULL, NULL)",
    ]);
    let (short, narrow) =
        ("dimensions are different: 2 != 3", "vector type differs from column type");
    for (sql, message) in [
        ("INSERT INTO t VALUES(3, vector32('[1,2]'), NULL)", short),
        ("INSERT OR IGNORE INTO t VALUES(3, '[1,2]', NULL)", short),
        ("REPLACE INTO t VALUES(1, vector64('[1,2]'), NULL)", short),
        ("UPDATE t SET [e e] = zeroblob(8) WHERE id = 2", short),
        ("INSERT INTO t(id) VALUES(1) ON CONFLICT DO UPDATE SET [e e] = '[1,2]'", short),
        ("INSERT INTO source VALUES('[1,2]')", short),
        ("INSERT INTO source VALUES('[1,2,3]')", "dimensions are different: 3 != 2"),
        ("UPDATE t SET [e e] = x''", "dimensions are different: 0 != 3"),
        ("UPDATE t SET [e e] = vector64('[1,2,3]')", &format!("{narrow}: 2 != 1")),
        ("UPDATE t SET wide = '[1,2]'", &format!("{narrow}: 1 != 2")),
        ("ALTER TABLE t ALTER COLUMN wide TO wide F64_BLOB(3)", short),
    ] {
        copies.rejects(
            &[sql],
            SqlErrorKind::Statement,
            &format!("vector index(insert): {message}"),
        );
        copies.swap();
    }
    copies.run(&["INSERT INTO t VALUES(1, '[1,2]', NULL) ON CONFLICT DO NOTHING"]);
    copies.run(&["VACUUM"]);
    finds(&mut copies, "'i', '[1,0,0]', 9", "1");
    copies.finish();
}

#[test]
fn index_is_not_created_over_vectors_that_do_not_fit() {
    let (create, short) = ("CREATE INDEX i ON t(libsql_vector_idx(e))", "are different: 1 != 2");
    let mut copies = Copies::with(&[TABLE, ROWS, "INSERT INTO t VALUES('short', '[1]')"]);
    copies.rejects(&[create], SqlErrorKind::Statement, short);
    copies.run(&[&format!("{create} WHERE name <> 'short'")]);
    copies.rejects(&["UPDATE t SET name = 'long'"], SqlErrorKind::Statement, short);
    finds(&mut copies, "'i', '[1,0]', 1", "1");
    copies.finish();

    let dir = TempDir::new().unwrap();
    let path = dir.path().join("file.db");
    let script = format!(
        "{TABLE}; INSERT INTO t VALUES('short', '[1]'); CREATE INDEX i ON t(name);
         PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = '{create}' WHERE name = 'i'"
    );
    open_plain(&path).execute_batch(&script).unwrap();
    let refusal = crate::adopt(&path, true).unwrap_err().to_string();
    assert!(refusal.contains(short) && refusal.contains("drop the index"), "{refusal}");
}

#[test]
fn indexed_column_must_have_a_vector_type() {
    let (mut copies, create) = (Copies::new(), "CREATE INDEX i ON t(libsql_vector_idx(e))");
    let message = "unexpected vector column type";
    for decltype in ["", "BLOB", "F32_BLOB", "F32_BLOB(0)", "F32_BLOB(3, 2)", "F32_BLOB(70000)"] {
        copies.rejects(&[&format!("CREATE TABLE t(e {decltype})"), create], Unsupported, message);
    }
    copies.run(&[TABLE, create]);
    copies.rejects(&["ALTER TABLE t ALTER COLUMN e TO e BLOB"], Unsupported, message);
    copies
        .run(&["ALTER TABLE t ALTER COLUMN e TO e F32_BLOB(1)", "INSERT INTO t(e) VALUES('[1]')"]);
    copies.finish();
}
