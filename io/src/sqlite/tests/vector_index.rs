//! `libsql_vector_idx` and `vector_top_k`.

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
        ("SELECT * FROM vector_top_k('i', '[1,0,0]', 1)", "must have the same length: 2 != 3"),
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
