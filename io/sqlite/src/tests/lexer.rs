//! Compares the script splitter with SQLite.

use quorate_sql::lexer::statements;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::{Batch, Connection};

/// Scripts that run successfully on an empty database.
const SCRIPTS: [&str; 12] = [
    "",
    " ; ;; -- nothing\n /* nothing ; */ ;",
    "SELECT 1",
    "SELECT 1;",
    "SELECT ';', \";\" AS [a;b], 'it''s;' /* ; */ -- ;\n; SELECT 2",
    "CREATE TABLE t (a, b); INSERT INTO t VALUES ('x;y', 'BEGIN;'); SELECT * FROM t;",
    "CREATE TABLE t (a); CREATE TABLE log (b);\n\
         CREATE TRIGGER tr AFTER INSERT ON t BEGIN\n\
           INSERT INTO log VALUES (CASE WHEN new.a THEN 1 ELSE 2 END);\n\
           DELETE FROM log WHERE b = 7; -- END;\n\
         END;\n\
         INSERT INTO t VALUES (1); SELECT * FROM log",
    "CREATE TABLE t (a); CREATE TEMP TRIGGER IF NOT EXISTS tr DELETE ON t \
         BEGIN SELECT 1; SELECT 'END'; END ; SELECT 3",
    "CREATE TABLE t (a); EXPLAIN CREATE TRIGGER tr DELETE ON t BEGIN SELECT 1; END; SELECT 4",
    "CREATE TABLE \"end\" (a); CREATE VIEW [trigger] AS SELECT 1; SELECT a FROM \"end\";",
    "BEGIN; CREATE TABLE größe (é TEXT); INSERT INTO größe VALUES ('ü;'); COMMIT;",
    "EXPLAIN QUERY PLAN SELECT 1; SELECT `a;` FROM (SELECT 1 AS `a;`) -- the end;",
];

#[test]
fn script_splitting_matches_sqlite() {
    for script in SCRIPTS {
        let conn = Connection::open_in_memory().unwrap();
        let mut batch = Batch::new(&conn, script);
        let mut expected = Vec::new();
        while let Some(mut statement) = batch.next().unwrap() {
            expected.push(statement.expanded_sql().unwrap());
            let mut rows = statement.raw_query();
            while rows.next().unwrap().is_some() {}
        }
        let conn = Connection::open_in_memory().unwrap();
        let mut actual = Vec::new();
        for part in statements(script) {
            let mut statement = conn.prepare(part).unwrap();
            actual.push(statement.expanded_sql().unwrap());
            let mut rows = statement.raw_query();
            while rows.next().unwrap().is_some() {}
        }
        assert_eq!(actual.len(), expected.len(), "{script}");
        for (actual, expected) in actual.iter().zip(&expected) {
            // SQLite includes the semicolon in the statement.
            let same = |expected: &str| expected.trim() == actual.trim();
            let stripped = expected.trim_end().strip_suffix(';');
            assert!(same(expected) || stripped.is_some_and(same), "{actual:?}: {expected:?}");
        }
    }
}
