//! Row changes in every kind of table give identical copies.

use super::*;

#[test]
fn key_that_repeats_a_column_is_replicated() {
    let mut copies = Copies::with(&[
        "CREATE TABLE k(a TEXT, PRIMARY KEY(a, a COLLATE NOCASE)) WITHOUT ROWID",
        "INSERT INTO k VALUES('a'), ('A'), ('b')",
    ]);
    copies.run(&["UPDATE k SET a = 'c' WHERE a = 'A'", "DELETE FROM k WHERE a = 'b'"]);
    assert_eq!(query(&copies.follower, "SELECT a FROM k"), [[text("a")], [text("c")]]);
    copies.finish();
}

/// SQLite's preupdate hook would report NULL for the last columns.
#[test]
fn key_with_too_many_repeated_columns_is_refused() {
    let mut copies = Copies::new();
    for key in ["a, a COLLATE NOCASE, a COLLATE RTRIM", "a, a COLLATE NOCASE, b, b COLLATE NOCASE"]
    {
        let table = format!("CREATE TABLE k(a TEXT, b, c, PRIMARY KEY({key})) WITHOUT ROWID");
        copies.rejects(&[&table], Unsupported, "collations");
    }
    copies.run(&[
        "CREATE TABLE k(a TEXT, c, g AS (a || c), PRIMARY KEY(a, a COLLATE NOCASE)) WITHOUT ROWID",
        "INSERT INTO k VALUES('k', 'last')",
        "UPDATE k SET c = 'last of all'",
    ]);
    assert_eq!(query(&copies.follower, "SELECT g FROM k"), [[text("klast of all")]]);
    copies.finish();
}

#[test]
fn table_with_the_maximum_number_of_columns_is_replicated() {
    let mut copies = Copies::new();
    let names = |count: u32| (0..count).map(|n| format!("c{n}")).collect::<Vec<_>>().join(", ");
    copies.run(&[&format!("CREATE TABLE wide({})", names(2_000))]);
    copies.run(&["INSERT INTO wide(c0, c1999) VALUES(1, 2), (3, 4)"]);
    copies.run(&[
        "UPDATE wide SET c1999 = 5, rowid = 7 WHERE c0 = 1",
        "DELETE FROM wide WHERE c0 = 3",
    ]);
    copies.run(&["CREATE TABLE same AS SELECT * FROM wide"]);
    let all: Vec<String> = (0..2_000).map(|n| format!("c{n} = {n}")).collect();
    copies.run(&[&format!("UPDATE same SET {}", all.join(", "))]);
    copies.rejects(
        &[&format!("CREATE TABLE wider({})", names(2_001))],
        SqlErrorKind::Statement,
        "too many columns",
    );
    copies.finish();
}

#[test]
fn a_key_of_very_many_columns_is_replicated() {
    let mut copies = Copies::new();
    let columns: Vec<String> = (0..1_500).map(|number| format!("c{number}")).collect();
    let (all, values) = (columns.join(", "), vec!["1"; columns.len()].join(", "));
    copies.run(&[
        &format!("CREATE TABLE t({all}, PRIMARY KEY({all})) WITHOUT ROWID"),
        &format!("INSERT INTO t VALUES({values})"),
    ]);
    copies.run(&["UPDATE t SET c7 = 2"]);
    copies.run(&["DELETE FROM t"]);
    copies.finish();
}

#[test]
fn a_table_without_a_key_keeps_its_rowids() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.run(&["INSERT INTO t VALUES('x'), ('x'), ('y')", "DELETE FROM t WHERE rowid = 2"]);
    copies.run(&["INSERT INTO t VALUES('z')", "UPDATE t SET a = 'w' WHERE a = 'x'"]);
    let rows = query(&copies.follower, "SELECT rowid, a FROM t ORDER BY 1");
    assert_eq!(rows, [[int(1), text("w")], [int(3), text("y")], [int(4), text("z")]]);
    copies.finish();
}

#[test]
fn rows_with_a_text_key_keep_their_rowids_in_any_order_of_changes() {
    let mut copies = Copies::with(&["CREATE TABLE t(k TEXT PRIMARY KEY, v)"]);
    copies.run(&[
        "INSERT INTO t VALUES('q', 1), ('b', 2), ('zz', 3), ('a', 4)",
        "DELETE FROM t WHERE k = 'q'",
        "INSERT INTO t VALUES('q', 5)",
    ]);
    let rows = query(&copies.follower, "SELECT rowid, k FROM t ORDER BY 1");
    let expected = [(2, "b"), (3, "zz"), (4, "a"), (5, "q")].map(|(id, k)| vec![int(id), text(k)]);
    assert_eq!(rows, expected);
    copies.finish();
}

#[test]
fn a_null_in_a_primary_key_is_replicated_by_insert_update_select_upsert_and_trigger() {
    let mut copies =
        Copies::with(&["CREATE TABLE t(k TEXT PRIMARY KEY, v)", "CREATE TABLE src(k, v)"]);
    copies.run(&["INSERT INTO t VALUES(NULL, 1), (NULL, 2), ('a', 3)"]);
    copies.run(&["UPDATE t SET k = NULL WHERE k = 'a'"]);
    copies.run(&["INSERT INTO src VALUES(NULL, 10)", "INSERT INTO t SELECT k, v FROM src"]);
    copies.run(&["INSERT INTO t VALUES(NULL, 11) ON CONFLICT(k) DO UPDATE SET v = 12"]);
    copies.run(&[
        "CREATE TRIGGER tr AFTER INSERT ON src BEGIN INSERT INTO t VALUES(NULL, NEW.v); END",
    ]);
    copies.run(&["INSERT INTO src VALUES(1, 13)"]);
    copies.run(&["UPDATE t SET v = v + 100 WHERE k IS NULL", "DELETE FROM t WHERE v = 102"]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM t WHERE k IS NULL"), [[int(5)]]);
    copies.finish();
}

#[test]
fn autoincrement_continues_after_the_last_row_is_deleted() {
    let mut copies = Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, v)"]);
    copies.run(&["INSERT INTO t(v) VALUES('a'), ('b')", "DELETE FROM t WHERE id = 2"]);
    copies.swap();
    copies.run(&["INSERT INTO t(v) VALUES('c')"]);
    assert_eq!(query(&copies.follower, "SELECT max(id) FROM t"), [[int(3)]]);
    copies.finish();
}

#[test]
fn sqlite_sequence_is_replicated_for_every_kind_of_write() {
    let mut copies = Copies::with(&[
        "CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE)",
        "CREATE TABLE b(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
        "CREATE TRIGGER tr AFTER INSERT ON b BEGIN INSERT INTO a(v) VALUES(NEW.v); END",
    ]);
    copies.run(&["INSERT INTO b(v) SELECT 1 WHERE 0"]);
    copies.run(&["INSERT INTO b(v) VALUES(7)"]);
    copies.run(&["INSERT OR IGNORE INTO a(v) VALUES(7)"]);
    copies.run(&[
        "INSERT INTO a(v) VALUES(8)",
        "UPDATE sqlite_sequence SET seq = 1 WHERE name = 'a'",
    ]);
    copies.run(&["UPDATE sqlite_sequence SET seq = 500 WHERE name = 'b'"]);
    copies.run(&["DELETE FROM sqlite_sequence WHERE name = 'b'"]);
    copies.run(&["INSERT INTO b(v) VALUES(9)"]);
    copies.run(&["ALTER TABLE b RENAME TO c"]);
    copies.run(&["INSERT INTO c(v) VALUES(10)"]);
    copies.run(&["DROP TABLE c", "DELETE FROM a", "DELETE FROM sqlite_sequence"]);
    copies.run(&["INSERT INTO sqlite_sequence VALUES('a', 20), ('a', 30), (NULL, 'x')"]);
    copies.run(&["INSERT INTO a(v) VALUES(11)"]);
    copies.finish();
    let mut copies = Copies::with(&["CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT, v)"]);
    copies.run(&[
        "INSERT INTO s(v) VALUES(1), (2), (3)",
        "DELETE FROM s",
        "DELETE FROM sqlite_sequence",
    ]);
    copies.run(&["INSERT INTO s(v) VALUES(4)"]);
    copies.finish();
}

#[test]
fn without_rowid_rows_are_identified_by_their_key() {
    let mut copies = Copies::new();
    copies
        .run(&["CREATE TABLE t(v, b TEXT COLLATE NOCASE, a INT, PRIMARY KEY(b, a)) WITHOUT ROWID"]);
    copies.run(&["INSERT INTO t VALUES(1, 'x', 1), (2, 'y', 1), (3, 'y', 2)"]);
    copies.run(&["UPDATE t SET b = 'Y' WHERE a = 2", "UPDATE t SET v = v * 2"]);
    copies.run(&["UPDATE t SET a = a + 10", "DELETE FROM t WHERE b = 'x'"]);
    copies
        .run(&["REPLACE INTO t VALUES(9, 'Y', 11)", "INSERT OR REPLACE INTO t VALUES(8, 'q', 1)"]);
    copies.run(&["CREATE TABLE u(v, b TEXT, a INT, PRIMARY KEY(b, a)) WITHOUT ROWID"]);
    copies.run(&["INSERT INTO u SELECT * FROM t", "DELETE FROM t"]);
    // The key's collation differs from the column's.
    copies.run(&["CREATE TABLE k(b TEXT COLLATE NOCASE, v, PRIMARY KEY(b COLLATE BINARY))
        WITHOUT ROWID"]);
    copies.run(&["INSERT INTO k VALUES('a', 1), ('A', 2), ('b', 3)"]);
    copies.run(&["DELETE FROM k WHERE v = 1", "UPDATE k SET v = 4, b = 'B' WHERE v = 3"]);
    copies.run(&["CREATE TABLE l(v, b TEXT, a, PRIMARY KEY(a, b COLLATE NOCASE)) WITHOUT ROWID"]);
    copies.run(&["INSERT INTO l VALUES(1, 'a', 1), (2, 'A', 2)", "UPDATE l SET b = 'A'"]);
    copies.finish();
}

#[test]
fn generated_columns_are_computed_by_every_copy() {
    let mut copies = Copies::with(&["CREATE TABLE t(
        v1 INT GENERATED ALWAYS AS (a + 1) VIRTUAL, a INT, s TEXT AS (a || '!') STORED, b,
        PRIMARY KEY(b), UNIQUE(s))"]);
    copies.run(&["CREATE INDEX i ON t(v1)"]);
    copies
        .run(&["INSERT INTO t(a, b) VALUES(1, 'x'), (2, 'y')", "UPDATE t SET a = 5 WHERE b = 'y'"]);
    copies.run(&["CREATE TABLE w(k INT, g AS (k * 2), h AS (k * 3) STORED, x, PRIMARY KEY(x, k))
        WITHOUT ROWID"]);
    copies.run(&["INSERT INTO w(k, x) VALUES(1, 1), (2, 1)", "UPDATE w SET k = k + 5"]);
    copies.run(&["DELETE FROM w WHERE g = 12", "DELETE FROM t WHERE v1 = 2"]);
    let rows = query(&copies.follower, "SELECT v1, s, b FROM t");
    assert_eq!(rows, [[int(6), text("5!"), text("y")]]);
    copies.finish();
}

#[test]
fn random_and_clock_values_are_equal_on_all_copies() {
    let mut copies = Copies::with(&["CREATE TABLE t(
        id INTEGER PRIMARY KEY, r DEFAULT (random()), at DEFAULT CURRENT_TIMESTAMP, b)"]);
    copies.run(&["INSERT INTO t(b) VALUES(randomblob(16)), (datetime('now', 'subsec'))"]);
    copies.run(&["UPDATE t SET b = random()"]);
    copies.run(&["CREATE TABLE made AS SELECT random() AS r, * FROM t"]);
    copies.finish();
}

#[test]
fn triggers_run_once_and_their_changes_replicate() {
    let mut copies = Copies::with(&[
        "PRAGMA foreign_keys = ON",
        "CREATE TABLE t(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE log(what, id)",
        "CREATE VIEW shown AS SELECT id, v FROM t",
        "CREATE TRIGGER before BEFORE INSERT ON t WHEN NEW.v = 'skip' BEGIN SELECT RAISE(IGNORE); END",
        "CREATE TRIGGER after AFTER UPDATE ON t BEGIN INSERT INTO log VALUES('u', NEW.id); END",
        "CREATE TRIGGER gone AFTER DELETE ON t BEGIN
           INSERT INTO log VALUES('d', OLD.id); UPDATE t SET v = 'next' WHERE id = OLD.id + 1; END",
        "CREATE TRIGGER instead INSTEAD OF INSERT ON shown BEGIN
           INSERT INTO t VALUES(NEW.id, NEW.v); INSERT INTO log VALUES('v', NEW.id); END",
    ]);
    copies.run(&["INSERT INTO t VALUES(1, 'a'), (2, 'skip'), (3, 'c')"]);
    copies.run(&["INSERT INTO shown VALUES(4, 'd'), (5, 'skip')"]);
    copies.run(&["DELETE FROM t WHERE id = 3", "UPDATE t SET v = v || '!'"]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM log"), [[int(6)]]);
    copies.finish();
}

#[test]
fn foreign_key_cascades_replicate_as_rows() {
    let mut copies = Copies::with(&[
        "CREATE TABLE p(id INTEGER PRIMARY KEY, u UNIQUE)",
        "CREATE TABLE c(id INTEGER PRIMARY KEY, p REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE)",
        "CREATE TABLE n(p REFERENCES p(u) ON DELETE SET NULL ON UPDATE SET DEFAULT)",
    ]);
    copies.run(&["INSERT INTO p VALUES(1, 'x'), (2, 'y'), (3, 'z')"]);
    copies.run(&[
        "INSERT INTO c VALUES(1, 1), (2, 2), (3, 3)",
        "INSERT INTO n VALUES('x'), ('y'), ('z')",
    ]);
    copies.run(&["DELETE FROM p WHERE id = 1", "UPDATE p SET id = 20, u = 'yy' WHERE id = 2"]);
    assert_eq!(query(&copies.follower, "SELECT p FROM c ORDER BY 1"), [[int(3)], [int(20)]]);
    copies.finish();
}

#[test]
fn self_referencing_cascades_replicate() {
    let mut copies = Copies::new();
    copies
        .run(&["CREATE TABLE tree(id INTEGER PRIMARY KEY, up REFERENCES tree ON DELETE CASCADE)"]);
    copies.run(&["INSERT INTO tree VALUES(1, NULL), (2, 1), (3, 2), (4, 2), (5, NULL)"]);
    copies.run(&["DELETE FROM tree WHERE id = 1"]);
    assert_eq!(query(&copies.follower, "SELECT id FROM tree"), [[int(5)]]);
    copies.finish();
}

#[test]
fn swapping_unique_values_replicates() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, u UNIQUE)",
        "INSERT INTO t VALUES(1, 1), (2, 2)",
    ]);
    copies.run(&[
        "UPDATE t SET u = -1 WHERE id = 1",
        "UPDATE t SET u = 1 WHERE id = 2",
        "UPDATE t SET u = 2 WHERE id = 1",
    ]);
    copies.run(&["UPDATE t SET id = id + 10", "REPLACE INTO t VALUES(11, 1)"]);
    assert_eq!(query(&copies.follower, "SELECT id, u FROM t"), [[int(11), int(1)]]);
    copies.finish();
}

#[test]
fn conflict_clauses_are_evaluated_only_on_the_owner() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a UNIQUE ON CONFLICT REPLACE, b UNIQUE ON CONFLICT IGNORE, c)",
    ]);
    copies.run(&["INSERT INTO t VALUES(1, 1, 'x'), (2, 2, 'y')"]);
    copies.run(&[
        "INSERT INTO t VALUES(1, 3, 'z'), (4, 2, 'ignored')",
        "UPDATE OR REPLACE t SET a = 2",
    ]);
    copies.run(&["INSERT INTO t VALUES(2, 9, 'u') ON CONFLICT(b) DO NOTHING"]);
    copies.finish();
}

#[test]
fn upsert_reports_returned_rows_and_counters() {
    let mut copies = Copies::with(&["CREATE TABLE t(k PRIMARY KEY, n INT)"]);
    let upsert =
        "INSERT INTO t VALUES('a', 1) ON CONFLICT DO UPDATE SET n = n + 1 RETURNING k, n, rowid";
    let rows = copies.run(&[upsert]);
    assert_eq!(rows[0].rows, [[text("a"), int(1), int(1)]]);
    assert_eq!((rows[0].affected, rows[0].last_insert_rowid), (1, Some(1)));
    let rows = copies.run(&[upsert]);
    assert_eq!(rows[0].rows, [[text("a"), int(2), int(1)]]);
    assert_eq!((rows[0].affected, rows[0].last_insert_rowid), (1, None));
    copies.finish();
}

#[test]
fn values_of_every_type_replicate_exactly() {
    let mut copies =
        Copies::with(&["CREATE TABLE t(i INTEGER, r REAL, s TEXT, b BLOB, n NUMERIC, x)"]);
    copies.run(&["INSERT INTO t VALUES(1, 1, 1, 1, '1.0', 1.0)"]);
    copies.run(&[
        "INSERT INTO t VALUES(9223372036854775807, 1e308, 'ä€😀', x'00ff', '12abc', 9e999)",
    ]);
    copies.run(&[
        "INSERT INTO t VALUES(-9223372036854775808, -0.0, '', x'', 0.1, CAST(x'fffe' AS TEXT))",
    ]);
    copies.run(&["INSERT INTO t(s, b) VALUES('a' || char(0) || 'b', zeroblob(5000))"]);
    copies.run(&["UPDATE t SET r = 2, n = 3.5, b = zeroblob(10) WHERE rowid < 3"]);
    copies.run(&["UPDATE t SET x = r", "DELETE FROM t WHERE r = 2"]);
    copies.finish();
}

#[test]
fn row_that_predates_a_column_can_be_changed() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1), (2), (3)"]);
    copies.run(&[
        "ALTER TABLE t ADD COLUMN b DEFAULT 5.0",
        "ALTER TABLE t ADD COLUMN c TEXT DEFAULT 7",
    ]);
    copies.run(&["ALTER TABLE t ADD COLUMN d REAL DEFAULT 4", "UPDATE t SET a = 10 WHERE a = 1"]);
    copies.run(&["DELETE FROM t WHERE a = 2", "UPDATE t SET b = 6, c = NULL"]);
    // Integers that a REAL cannot represent exactly.
    copies.run(&["CREATE TABLE large(a)", "INSERT INTO large VALUES(1), (2), (3), (4)"]);
    let columns = ["DOUBLE DEFAULT 1e18", "REAL DEFAULT 9223372036854775807", "INT DEFAULT 1e18"];
    for (name, column) in columns.iter().enumerate() {
        copies.run(&[&format!("ALTER TABLE large ADD COLUMN c{name} {column}")]);
    }
    copies.run(&["UPDATE large SET a = 10 WHERE a = 1", "DELETE FROM large WHERE a = 2"]);
    copies.run(&["UPDATE large SET c0 = 1e18, c1 = 5 WHERE a = 3", "DELETE FROM large"]);
    copies.finish();
}

#[test]
fn rows_that_predate_a_column_are_copied_with_its_default() {
    let mut copies = Copies::new();
    for kind in ["", " WITHOUT ROWID"] {
        copies.run(&[
            &format!("CREATE TABLE a(id INTEGER PRIMARY KEY, v){kind}"),
            "INSERT INTO a VALUES(1, 'x'), (2, 'y'), (3, 'z'), (4, 'z')",
            "ALTER TABLE a ADD COLUMN w INT NOT NULL DEFAULT 5",
            &format!("CREATE TABLE b(id INTEGER PRIMARY KEY, v, w INT NOT NULL DEFAULT 5){kind}"),
        ]);
        copies.run(&["INSERT INTO b SELECT * FROM a"]);
        assert_eq!(query(&copies.follower, "SELECT sum(w) FROM b"), [[int(20)]]);
        copies.run(&["UPDATE a SET v = 'u' WHERE id = 1", "DELETE FROM a WHERE id = 2"]);
        copies.run(&["UPDATE a SET w = 6 WHERE id = 3", "REPLACE INTO a VALUES(4, 'r', 7)"]);
        copies.run(&["DROP TABLE a", "DROP TABLE b"]);
    }
    copies.finish();
}

#[test]
fn math_functions_can_be_indexed() {
    let mut copies =
        Copies::with(&["CREATE TABLE t(a, up AS (ceil(a)))", "CREATE INDEX i ON t(ceil(a))"]);
    copies.run(&["INSERT INTO t VALUES(1.5), (2.5), (sqrt(2))", "DELETE FROM t WHERE up = 3"]);
    copies.finish();
}

#[test]
fn rowid_is_found_when_columns_shadow_its_names() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(rowid TEXT, oid, v)",
        "INSERT INTO t VALUES('r', 'o', 1), ('r', 'o', 2)",
    ]);
    copies.run(&["UPDATE t SET v = 3 WHERE v = 2", "DELETE FROM t WHERE v = 1"]);
    copies.run(&[
        "CREATE TABLE d(id INTEGER PRIMARY KEY DESC, v)",
        "INSERT INTO d VALUES(7, 1), (3, 2)",
    ]);
    copies.run(&["UPDATE d SET id = 8 WHERE id = 3", "INSERT INTO d VALUES(NULL, 5)"]);
    copies.run(&[
        "CREATE TABLE i(rowid, _rowid_, oid INTEGER PRIMARY KEY)",
        "INSERT INTO i VALUES(1, 2, 3)",
    ]);
    copies.run(&["UPDATE i SET oid = 4"]);
    copies.finish();
}

#[test]
fn names_may_contain_any_character() {
    let mut copies = Copies::with(&[
        "CREATE TABLE \"a \"\" b; --\"(\"x y\" TEXT PRIMARY KEY, \"select\" INT) WITHOUT ROWID",
    ]);
    copies.run(&[
        "INSERT INTO \"a \"\" b; --\" VALUES('k', 1)",
        "UPDATE \"a \"\" b; --\" SET \"select\" = 2",
    ]);
    copies.run(&[
        "CREATE TABLE [größe](ä INTEGER PRIMARY KEY, [日本])",
        "INSERT INTO größe VALUES(1, 2)",
    ]);
    copies.finish();
}

#[test]
fn bulk_delete_and_bulk_copy_are_captured() {
    let mut copies = Copies::with(&[
        "CREATE TABLE a(id INTEGER PRIMARY KEY, v)",
        "CREATE TABLE b(id INTEGER PRIMARY KEY, v)",
    ]);
    copies.run(&["WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 500)
        INSERT INTO a SELECT i, hex(randomblob(20)) FROM n"]);
    copies.run(&["INSERT INTO b SELECT * FROM a"]);
    copies.run(&["DELETE FROM a", "INSERT INTO a SELECT * FROM b WHERE id % 2", "DELETE FROM b"]);
    copies.finish();
}

#[test]
fn strict_tables_replicate_and_refuse_by_type() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(id INTEGER PRIMARY KEY, i INT, r REAL, s TEXT, a ANY) STRICT",
    ]);
    copies.run(&["INSERT INTO t VALUES(1, 2, 3, 'x', '0012')", "UPDATE t SET r = 4, a = 7"]);
    copies.rejects(&["INSERT INTO t(i) VALUES('word')"], SqlErrorKind::Type, "t.i");
    copies.rejects(&["INSERT INTO t(id) VALUES('word')"], SqlErrorKind::Type, "");
    copies.finish();
}

#[test]
fn fts_index_is_byte_identical_and_intact() {
    let mut copies =
        Copies::with(&["CREATE VIRTUAL TABLE ft USING fts5(title, body, prefix='2 3')"]);
    copies
        .run(&["INSERT INTO ft VALUES('first', 'the quick brown fox'), ('second', 'jumps over')"]);
    copies.run(&["INSERT INTO ft(ft, rank) VALUES('pgsz', 64)"]);
    for n in 0..40 {
        copies.run(&[&format!("INSERT INTO ft VALUES('n{n}', 'word{n} fox {n}')")]);
    }
    copies.run(&[
        "UPDATE ft SET body = 'nothing' WHERE title = 'n3'",
        "DELETE FROM ft WHERE title = 'n4'",
    ]);
    copies.run(&["INSERT INTO ft(ft) VALUES('rebuild')", "INSERT INTO ft(ft) VALUES('optimize')"]);
    copies.swap();
    for n in 0..20 {
        copies.run(&[&format!("INSERT INTO ft VALUES('s{n}', 'other{n} fox')")]);
    }
    copies.swap();
    copies.run(&["INSERT INTO ft VALUES('back', 'fox again')"]);
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    copies.swap();
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    let matches = query(&copies.owner, "SELECT count(*) FROM ft WHERE ft MATCH 'fox'");
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM ft WHERE ft MATCH 'fox'"), matches);
    copies.run(&["DROP TABLE ft"]);
    copies.finish();
}

#[test]
fn external_content_and_contentless_fts_indexes_replicate() {
    let mut copies = Copies::with(&[
        "CREATE TABLE doc(id INTEGER PRIMARY KEY, body)",
        "CREATE VIRTUAL TABLE ft USING fts5(body, content='doc', content_rowid='id')",
        "CREATE TRIGGER ai AFTER INSERT ON doc BEGIN
           INSERT INTO ft(rowid, body) VALUES(NEW.id, NEW.body); END",
        "CREATE TRIGGER ad AFTER DELETE ON doc BEGIN
           INSERT INTO ft(ft, rowid, body) VALUES('delete', OLD.id, OLD.body); END",
        "CREATE VIRTUAL TABLE less USING fts5(body, content='', contentless_delete=1)",
        "CREATE VIRTUAL TABLE words USING fts5vocab('ft', 'row')",
    ]);
    copies.run(&["INSERT INTO doc(body) VALUES('one two'), ('two three'), ('three four')"]);
    copies.run(&[
        "DELETE FROM doc WHERE id = 2",
        "INSERT INTO less(rowid, body) VALUES(1, 'x y'), (2, 'y z')",
    ]);
    copies.run(&["DELETE FROM less WHERE rowid = 1", "INSERT INTO ft(ft) VALUES('rebuild')"]);
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM words"), [[int(4)]]);
    copies.finish();
}

#[test]
fn failed_transaction_leaves_no_trace_in_an_fts_index() {
    let mut copies =
        Copies::with(&["CREATE VIRTUAL TABLE ft USING fts5(body)", "CREATE TABLE t(a NOT NULL)"]);
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO ft VALUES('kept one')"]),
        transaction(&["INSERT INTO ft VALUES('lost two')", "INSERT INTO t VALUES(NULL)"]),
        transaction(&["INSERT INTO ft VALUES('kept three')"]),
    ]);
    assert!(outcomes[0].is_ok() && outcomes[1].is_err() && outcomes[2].is_ok());
    copies.assert_same();
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    let sql = "SELECT count(*) FROM ft WHERE ft MATCH 'kept OR lost'";
    assert_eq!(query(&copies.follower, sql), [[int(2)]]);
    copies.finish();
}

#[test]
fn rtree_is_byte_identical() {
    for module in ["rtree", "rtree_i32"] {
        let mut copies = Copies::with(&[&format!(
            "CREATE VIRTUAL TABLE r USING {module}(id, x0, x1, y0, y1, +note)"
        )]);
        for n in 0..120 {
            let (y0, y1) = (n % 7, n % 7 + 1);
            copies.run(&[&format!("INSERT INTO r VALUES({n}, {n}, {n}.5, {y0}, {y1}, 'n{n}')")]);
        }
        copies.run(&["UPDATE r SET x1 = 1000 WHERE id = 5", "DELETE FROM r WHERE id % 3 = 0"]);
        copies.swap();
        copies.run(&["INSERT INTO r SELECT id + 1000, x0, x1, y0, y1, note FROM r"]);
        assert_eq!(query(&copies.follower, "SELECT rtreecheck('r')"), [[text("ok")]]);
        copies.finish();
    }
}
