//! Statements that list the schema do not see Quorate's internal tables.

use super::*;

const SCHEMA: [&str; 5] = [
    "CREATE TABLE t(a UNIQUE, sqlite_schema)",
    "CREATE INDEX i ON t(sqlite_schema)",
    "CREATE VIEW v AS SELECT a FROM t",
    "INSERT INTO t VALUES('sqlite_master', 'x')",
    "ANALYZE",
];

const QUERIES: [&str; 25] = [
    "SELECT count(*) FROM sqlite_master",
    "SELECT type, name, tbl_name, sql FROM SQLITE_SCHEMA ORDER BY rowid DESC",
    "SELECT * FROM main.sqlite_master WHERE rootpage = 0",
    "SELECT name FROM \"main\" . /* c */ [sqlite_master] AS m WHERE m.type = 'table'",
    "SELECT name FROM 'sqlite_master' UNION ALL SELECT name FROM `sqlite_schema`",
    "SELECT sqlite_master.name, main.sqlite_master.type FROM sqlite_master",
    "SELECT sqlite_master.name || '' AS n FROM sqlite_schema",
    "SELECT (SELECT count(*) FROM \"Sqlite_Master\"), 'sqlite_master'",
    "SELECT count(*) FROM sqlite_master a JOIN sqlite_schema b USING (name), sqlite_master",
    "SELECT m.name FROM (SELECT 1) LEFT JOIN (sqlite_master m, (SELECT 2)) ON 1",
    "WITH s AS (SELECT name FROM sqlite_master) SELECT * FROM s",
    "SELECT m.name, c.name FROM sqlite_master m, pragma_table_info(m.name) c ORDER BY 1, 2",
    "SELECT a, sqlite_schema FROM t, sqlite_master ORDER BY a, sqlite_schema",
    "SELECT a FROM t WHERE a IS NOT DISTINCT FROM 'sqlite_master' OR a IN (1, 'sqlite_master')",
    "SELECT name FROM temp.sqlite_master UNION SELECT name FROM sqlite_master",
    "SELECT * FROM pragma_table_list ORDER BY name",
    "SELECT name FROM pragma_table_list() WHERE schema = 'main' ORDER BY name",
    "SELECT * FROM pragma_table_list('t')",
    "SELECT * FROM pragma_table_list('_quorate_meta')",
    "SELECT * FROM pragma_table_xinfo('_quorate_notes')",
    "SELECT * FROM pragma_module_list WHERE name LIKE '%quorate%'",
    "SELECT * FROM sqlite_stat1 ORDER BY idx",
    "PRAGMA table_list",
    "pragma main.\"table_list\";",
    "PRAGMA table_list(t)",
];

#[test]
fn schema_queries_match_plain_sqlite() {
    let mut copies = Copies::new();
    assert_eq!(query(&copies.owner, QUERIES[0]), [[int(0)]]);
    copies.run(&SCHEMA);
    let plain = open_plain(":memory:");
    plain.execute_batch(&SCHEMA.join(";")).unwrap();
    for sql in QUERIES {
        let mut expected = plain_rows(&plain, sql);
        let written = copies.run(&[sql, sql]);
        for mut actual in written.into_iter().chain(read(&copies.follower, &[sql]).unwrap()) {
            if sql.ends_with("table_list") || sql.ends_with(';') {
                // The pragma lists tables in the order of a hash table.
                actual.rows.sort_by_key(|row| format!("{row:?}"));
                expected.rows.sort_by_key(|row| format!("{row:?}"));
            }
            assert_eq!(actual, expected, "{sql}");
        }
    }
    assert!(query(&copies.owner, "PRAGMA table_info(_quorate_meta)").is_empty());
    copies.finish();
}

#[test]
fn writes_do_not_see_internal_tables() {
    let mut copies = Copies::with(&[
        "CREATE TABLE names AS SELECT name FROM sqlite_master WHERE name <> 'names'",
        "INSERT INTO names SELECT name FROM sqlite_schema",
        "UPDATE names SET name = name || (SELECT count(*) FROM sqlite_master)",
        "DELETE FROM names WHERE EXISTS (SELECT 1 FROM pragma_table_list WHERE name GLOB '_q*')",
    ]);
    assert_eq!(query(&copies.follower, "SELECT * FROM names"), [[text("names1")]]);
    let view = "CREATE VIEW v AS SELECT name FROM sqlite_master";
    copies.run(&[view]);
    assert_eq!(query(&copies.follower, "SELECT sql FROM sqlite_master")[1], [text(view)]);
    let missing = "SELECT sqlite_master.x FROM sqlite_master";
    copies.rejects(&[missing], SqlErrorKind::Statement, "no such column: sqlite_master.x");
    copies.finish();
}
