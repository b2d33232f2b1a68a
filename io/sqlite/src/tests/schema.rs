//! Schema changes are replayed on every copy, in order with row changes.

use super::*;

#[test]
fn rows_and_schema_changes_mix_in_one_transaction() {
    let copies = Copies::with(&[
        "CREATE TABLE a(x)",
        "INSERT INTO a VALUES(1), (2)",
        "ALTER TABLE a RENAME TO b",
        "INSERT INTO b VALUES(3)",
        "ALTER TABLE b ADD COLUMN y DEFAULT 7",
        "UPDATE b SET y = 8 WHERE x = 2",
        "CREATE TABLE a(z INTEGER PRIMARY KEY, x)",
        "INSERT INTO a SELECT NULL, y FROM b",
        "DELETE FROM b WHERE x = 1",
        "ALTER TABLE b DROP COLUMN x",
        "INSERT INTO b VALUES(9)",
        "DROP TABLE a",
        "CREATE TABLE a(only)",
        "INSERT INTO a SELECT y FROM b",
    ]);
    copies.finish();
}

#[test]
fn create_table_as_select_replicates_its_rows() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(i INTEGER PRIMARY KEY, s TEXT)",
        "INSERT INTO t VALUES(5, 'a'), (7, 'b')",
    ]);
    copies.run(&[
        "CREATE TABLE made AS SELECT *, random() AS r FROM t",
        "INSERT INTO made VALUES(1, 'c', 2)",
    ]);
    copies.run(&[
        "CREATE TABLE IF NOT EXISTS made AS SELECT 1",
        "CREATE TABLE none AS SELECT * FROM t WHERE 0",
    ]);
    let with_args =
        Work::new(vec![Statement::with("CREATE TABLE given AS SELECT ? AS a", [text("x")])]);
    copies.batch(&[with_args])[0].as_ref().unwrap();
    assert_eq!(query(&copies.follower, "SELECT a FROM given"), [[text("x")]]);
    copies.finish();
}

/// SQLite stores 5.0 although the declared affinity calls for 5.
#[test]
fn numbers_cast_in_a_compound_query_are_equal_on_all_copies() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(p)",
        "INSERT INTO t VALUES(5), ('x'), (NULL), (0.5), (1e300)",
    ]);
    copies.run(&[
        "CREATE TABLE a AS SELECT CAST(p AS REAL) AS \"the price\" FROM t UNION ALL SELECT 0.0",
        "CREATE TABLE b AS VALUES(CAST(1 AS REAL), 2.0), (2.0, 3)",
        "CREATE TABLE c AS WITH RECURSIVE s(x) AS
           (SELECT CAST(0 AS REAL) UNION ALL SELECT x + 0.5 FROM s WHERE x < 3) SELECT x FROM s",
        "INSERT INTO c SELECT x / 2 FROM c",
    ]);
    copies.finish();
}

#[test]
fn no_op_ddl_produces_no_effects() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "CREATE INDEX i ON t(a)"]);
    let before = copies.log.len();
    copies.run(&[
        "CREATE TABLE IF NOT EXISTS t(a)",
        "CREATE INDEX IF NOT EXISTS i ON t(a)",
        "DROP TABLE IF EXISTS x",
    ]);
    assert_eq!(copies.log.len(), before);
    copies.finish();
}

#[test]
fn indexes_views_and_triggers_replicate() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a, b, c CHECK (c > 0))",
        "INSERT INTO t VALUES(1, 'x', 1), (2, 'y', 2)",
    ]);
    copies.run(&[
        "CREATE UNIQUE INDEX i ON t(a, lower(b)) WHERE c > 0",
        "CREATE VIEW v AS SELECT a FROM t",
        "CREATE TRIGGER tr AFTER INSERT ON t BEGIN UPDATE t SET c = c + 1 WHERE a = NEW.a; END",
    ]);
    copies.run(&[
        "INSERT INTO t VALUES(3, 'z', 1)",
        "ALTER TABLE t RENAME COLUMN a TO aa",
        "REINDEX",
    ]);
    copies.run(&[
        "INSERT INTO t VALUES(4, 'z', 1)",
        "DROP TRIGGER tr",
        "DROP VIEW v",
        "DROP INDEX i",
    ]);
    copies.run(&["INSERT INTO t VALUES(4, 'z', 1)", "DROP TABLE t"]);
    copies.finish();
}

#[test]
fn analyze_results_replicate() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a, b)",
        "CREATE INDEX i ON t(a)",
        "CREATE INDEX j ON t(b, a)",
    ]);
    copies.run(&["WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 300)
        INSERT INTO t SELECT i % 10, i FROM n"]);
    copies.run(&["ANALYZE"]);
    copies.run(&["INSERT INTO t SELECT * FROM t", "ANALYZE t", "PRAGMA optimize"]);
    copies.swap();
    copies.run(&["DELETE FROM t WHERE a = 3", "ANALYZE"]);
    assert!(!query(&copies.follower, "SELECT * FROM sqlite_stat4").is_empty());
    copies.run(&["UPDATE sqlite_stat1 SET stat = '5 1'", "DROP TABLE t"]);
    copies.finish();
}

/// SQLite creates the statistics tables without reporting an ANALYZE action. `.dump` emits the
/// second statement.
#[test]
fn analyze_without_tables_replicates_the_statistics_tables() {
    for analyze in ["ANALYZE", "ANALYZE sqlite_schema", "ANALYZE v"] {
        let mut copies = Copies::with(&["CREATE VIEW v AS SELECT 1", analyze]);
        copies.run(&["CREATE TABLE t(a)", "INSERT INTO sqlite_stat1 VALUES('t', NULL, '3')"]);
        copies.finish();
    }
}

#[test]
fn missing_statistics_tables_are_not_created_on_followers() {
    for missing in ["sqlite_stat4", "sqlite_stat1"] {
        let mut copies = Copies::with(&[
            "CREATE TABLE t(a)",
            "CREATE INDEX i ON t(a)",
            "INSERT INTO t VALUES(1), (2)",
        ]);
        copies.run(&["ANALYZE", &format!("DROP TABLE {missing}")]);
        copies.run(&["PRAGMA optimize"]);
        copies.run(&["CREATE TABLE later(a)"]);
        copies.finish();
    }
}

#[test]
fn dropping_a_virtual_table_is_refused_while_it_would_cascade() {
    let mut copies = Copies::with(&[
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "INSERT INTO ft VALUES('x'), ('y')",
        "CREATE TABLE child(id REFERENCES ft_content(id) ON DELETE CASCADE)",
        "INSERT INTO child VALUES(1), (2)",
        "CREATE TABLE ft_notes(a)",
        "INSERT INTO ft_notes VALUES(1)",
    ]);
    copies.rejects(&["DROP TABLE ft"], Unsupported, "table child");
    copies.run(&["DELETE FROM ft", "DROP TABLE ft"]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM child"), [[int(0)]]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM ft_notes"), [[int(1)]]);
    copies.finish();
}

#[test]
fn non_deterministic_schema_expressions_are_refused() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "ALTER TABLE t ADD COLUMN at DEFAULT CURRENT_TIMESTAMP",
    ]);
    copies.run(&["INSERT INTO t(a) VALUES(1)"]);
    copies.rejects(
        &["ALTER TABLE t ADD COLUMN r DEFAULT (random())"],
        SqlErrorKind::Statement,
        "non-constant default",
    );
    copies.rejects(
        &["CREATE INDEX i ON t(random())"],
        SqlErrorKind::Statement,
        "non-deterministic",
    );
    copies.rejects(
        &["ALTER TABLE t ADD COLUMN g AS (random())"],
        SqlErrorKind::Statement,
        "non-deterministic",
    );
    copies.finish();
}

#[test]
fn fts_index_is_renamed_with_its_shadow_tables() {
    let mut copies =
        Copies::with(&["CREATE VIRTUAL TABLE ft USING fts5(x)", "INSERT INTO ft VALUES('one')"]);
    copies.run(&["ALTER TABLE ft RENAME TO other", "INSERT INTO other VALUES('two')"]);
    copies.swap();
    copies.run(&[
        "INSERT INTO other VALUES('three')",
        "INSERT INTO other(other) VALUES('integrity-check')",
    ]);
    copies.finish();
}

#[test]
fn fts_index_can_be_filled_in_the_creating_transaction() {
    let mut copies = Copies::with(&[
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
        "INSERT INTO ft VALUES('one')",
        "CREATE TABLE t(a)",
        "INSERT INTO ft VALUES('two')",
        "INSERT INTO t VALUES(1)",
    ]);
    copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
    copies.finish();
}

#[test]
fn other_connections_pick_up_schema_changes() {
    let mut copies = Copies::with(&["CREATE TABLE t(a, b)", "INSERT INTO t VALUES(1, 2)"]);
    let mut reader = copies.follower.reader().unwrap();
    let select = transaction(&["SELECT * FROM t"]);
    reader.query(&select, &SqlLimits::default()).unwrap().1.result.unwrap();
    copies.run(&["ALTER TABLE t DROP COLUMN a"]);
    let (_, outcome) = reader.query(&select, &SqlLimits::default()).unwrap();
    assert_eq!(outcome.result.unwrap()[0].rows, [[int(2)]]);
    copies.swap();
    copies.run(&["INSERT INTO t VALUES(3)", "ALTER TABLE t ADD COLUMN c"]);
    copies.swap();
    copies.run(&["INSERT INTO t VALUES(4, 5)", "UPDATE t SET c = 6"]);
    copies.finish();
}

#[test]
fn large_create_table_as_select_replicates() {
    let mut copies = Copies::new();
    let sql = "CREATE TABLE big AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
               WHERE i < 1000) SELECT i, randomblob(2000) v FROM n";
    let outcomes = copies.batch(&[transaction(&[sql])]);
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    copies.finish();
}

/// The statement cache is keyed by the trimmed text.
#[test]
fn cached_statement_is_recognized_despite_surrounding_whitespace() {
    let mut copies =
        Copies::with(&["CREATE TABLE t(a)", "CREATE INDEX i ON t(a)", "PRAGMA optimize"]);
    copies.run(&["INSERT INTO t VALUES(1)", "PRAGMA optimize\n", " PRAGMA optimize"]);
    copies.run(&["INSERT INTO t VALUES(2)"]);
    copies.run(&["CREATE TABLE p(a INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p(a))"]);
    for pragma in ["on", "off", "on\n"] {
        copies.run(&[&format!("PRAGMA default_foreign_keys = {pragma}")]);
    }
    copies.rejects(&["INSERT INTO c VALUES(7)"], Constraint, "FOREIGN KEY");
    copies.finish();
}

/// SQLite stores a newline after `CREATE INDEX` in the schema, and treats a no-break space as part
/// of a name.
#[test]
fn whitespace_around_ddl_is_not_replicated() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "CREATE INDEX i ON t(a)\n",
        "CREATE VIEW v AS SELECT 1 \n ",
    ]);
    copies.run(&["\u{3000}CREATE INDEX j ON t(a)\u{a0}", "REINDEX i\u{a0}", "DROP INDEX i\u{a0}"]);
    copies.run(&["ALTER TABLE t RENAME TO u\u{3000}", "INSERT INTO u VALUES(1)"]);
    copies.finish();
}

#[test]
fn former_owner_applies_with_its_own_schema_changes() {
    for (before, as_owner, next) in [
        ("CREATE INDEX i ON t(a)", "DROP INDEX i", "CREATE INDEX i ON t(b)"),
        (
            "CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT 1; END",
            "DROP TRIGGER g",
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END",
        ),
        ("SELECT 1", "ALTER TABLE t ADD COLUMN c", "ALTER TABLE t RENAME COLUMN c TO d"),
        ("SELECT 1", "ALTER TABLE t DROP COLUMN b", "ALTER TABLE t ADD COLUMN b INT"),
        ("SELECT 1", "CREATE INDEX i ON t(a)", "REINDEX i"),
    ] {
        let mut copies = Copies::with(&["CREATE TABLE t(a, b)", before]);
        copies.swap();
        copies.run(&[as_owner]);
        copies.swap();
        copies.run(&[next]);
        copies.finish();
    }
}

#[test]
fn statements_are_reclassified_when_foreign_keys_are_toggled() {
    let mut copies = Copies::new();
    for sql in [
        "PRAGMA default_foreign_keys = OFF",
        "CREATE TABLE p(id INTEGER PRIMARY KEY)",
        "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE)",
        "CREATE TABLE l1(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
        "CREATE TABLE l2(id INTEGER PRIMARY KEY AUTOINCREMENT, v)",
        "CREATE TRIGGER g AFTER DELETE ON c BEGIN
           INSERT INTO l1(v) VALUES(OLD.p); INSERT INTO l2(v) VALUES(OLD.p); END",
        "INSERT INTO p VALUES(1), (2)",
        "INSERT INTO c VALUES(1), (2)",
        "DELETE FROM p WHERE id = (SELECT min(id) FROM p)",
        "PRAGMA default_foreign_keys = ON",
        "DELETE FROM p WHERE id = (SELECT min(id) FROM p)",
    ] {
        copies.run(&[sql]);
    }
    copies.assert_same();
    copies.swap();
    copies.run(&["INSERT INTO l1(v) VALUES(77)"]);
    copies.finish();
}

/// SQLite would index a string literal, and later the column that is added under that name.
#[test]
fn index_on_an_unknown_double_quoted_name_is_refused() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let index = "CREATE INDEX i ON t(\"b\")";
    copies.rejects(&[index], SqlErrorKind::Statement, "no such column");
    copies.run(&["INSERT INTO t VALUES(1)", "ALTER TABLE t ADD COLUMN b", index]);
    copies.run(&["DELETE FROM t WHERE a = 1"]);
    // Many schemas use double-quoted strings elsewhere, and those keep working.
    copies.run(&["CREATE TABLE u(s CHECK(s IN (\"open\", \"closed\")))"]);
    copies.run(&["ALTER TABLE u RENAME TO v", "INSERT INTO v VALUES('open')"]);
    copies.finish();
}

#[test]
fn table_mistaken_for_an_fts_shadow_table_is_reported() {
    let mut copies = Copies::with(&["CREATE TABLE posts_content(id INTEGER PRIMARY KEY, body)"]);
    let index =
        "CREATE VIRTUAL TABLE posts USING fts5(body, content='posts_content', content_rowid='id')";
    copies.rejects(&[index], Unsupported, "table posts_content");
    copies.run(&[&index.replace("TABLE posts", "TABLE found")]);
    copies.run(&[
        "INSERT INTO posts_content VALUES(1, 'one')",
        "CREATE VIRTUAL TABLE own USING fts5(a, b UNINDEXED, locale=1)",
        "CREATE VIRTUAL TABLE bare USING fts5(a, b UNINDEXED, content='', contentless_unindexed=1)",
        "INSERT INTO own VALUES('two', 2)",
    ]);
    copies.finish();
}

#[test]
fn drop_table_is_refused_only_if_it_would_change_another_table() {
    for action in ["CASCADE", "SET NULL", "SET DEFAULT", "CASCADE DEFERRABLE INITIALLY DEFERRED"] {
        let mut copies = Copies::new();
        let parent = [
            "CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, up REFERENCES a ON DELETE CASCADE)",
            "INSERT INTO a VALUES(1, NULL), (2, 1)",
            "ANALYZE",
        ];
        copies.run(&parent);
        let child = format!("CREATE TABLE b(a REFERENCES a ON DELETE {action})");
        copies.run(&[&child, "INSERT INTO b VALUES(NULL)"]);
        // Self-references, statistics and unaffected child rows do not count.
        copies.run(&["DROP TABLE a"]);
        copies.run(&parent);
        copies.run(&["UPDATE b SET a = 2"]);
        copies.rejects(&["DROP TABLE IF EXISTS main.A"], Unsupported, "rows of table b");
        copies.rejects(&["DROP TABLE a"], Unsupported, "foreign_keys = OFF");

        copies.owner.begin(&copies.limits).unwrap();
        let remedy = transaction(&["PRAGMA default_foreign_keys = OFF", "DROP TABLE a"]);
        assert_eq!(copies.owner.step(&remedy).unwrap().outcome.error(), None);
        let effects = copies.owner.finish().unwrap().effects;
        copies.replicate(effects);
        assert_eq!(query(&copies.follower, "SELECT a FROM b"), [[int(2)]]);
        copies.finish();
    }
}

#[test]
fn followers_do_not_validate_rows_when_a_constraint_is_added() {
    for alter in [
        "ADD CHECK (a IS NOT NULL)",
        "ADD CONSTRAINT \"it's\" CHECK (a IS NOT NULL)",
        "ALTER COLUMN a SET NOT NULL",
        "ADD COLUMN b CHECK (a IS NOT NULL)",
        "ADD COLUMN b AS (a) NOT NULL",
        "ADD COLUMN b NOT NULL",
    ] {
        let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
        // Only the follower has this row, so any scan there would reject the constraint.
        let observer = open_checksumming(copies.follower.path());
        let violation = "INSERT INTO t(a) VALUES(NULL)";
        observer.execute(violation, []).unwrap();
        copies.outcome(&[&format!("ALTER TABLE t {alter}")]).unwrap();
        // Connections that were already open enforce the constraint.
        observer.execute(violation, []).expect_err(alter);
        observer.execute("DELETE FROM t", []).unwrap();
        copies.swap();
        assert_eq!(copies.refused(&[violation]).kind, Constraint, "{alter}");
        copies.finish();
    }
}
