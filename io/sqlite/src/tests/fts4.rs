//! FTS3 and FTS4 tables stay equal on all copies.

use super::*;

/// Inserts 100 rows of distinct random words, about 13 kB of index.
const FILL: &str = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 100)
    INSERT INTO ft(body) SELECT 'common ' || hex(randomblob(60)) FROM n";

#[track_caller]
fn assert_matches(copies: &Copies, words: &str, expected: i64) {
    for copy in [&copies.owner, &copies.follower] {
        let sql = format!("SELECT count(*) FROM ft WHERE ft MATCH '{words}'");
        assert_eq!(query(copy, &sql), [[int(expected)]], "{words}");
    }
}

/// Runs `sql`, which may be deferred while the index is merged. Returns the number of merge steps.
fn run_after_merges(copies: &mut Copies, sql: &str) -> usize {
    let merges = (0..20).position(|_| {
        let outcome = copies.batch(&[transaction(&[sql])]).pop();
        copies.assert_same();
        outcome.map(Result::unwrap).is_some()
    });
    merges.expect("merging should end")
}

#[test]
fn writes_replicate_across_rollbacks_and_owner_changes() {
    for module in [
        "fts3(body)",
        "fts4(body, tokenize=porter, prefix=2)",
        "fts4(body, languageid=lang, matchinfo=fts3)",
    ] {
        let mut copies = Copies::with(&[
            &format!("CREATE VIRTUAL TABLE ft USING {module}"),
            "CREATE VIRTUAL TABLE terms USING fts4aux(ft)",
        ]);
        for round in 1..=20 {
            let outcomes = copies.batch(&[
                transaction(&["INSERT INTO ft(body) VALUES('red fox'), ('old dog')"]),
                transaction(&["INSERT INTO ft(body) VALUES('lost')", "SELECT absent"]),
                transaction(&["UPDATE ft SET body = 'blue fox' WHERE ft MATCH 'red'"]),
            ]);
            assert!(matches!(outcomes[..], [Ok(_), Err(_), Ok(_)]), "{outcomes:?}");
            copies.begin();
            for sql in [
                "DELETE FROM ft WHERE ft MATCH 'dog'",
                "SAVEPOINT s",
                "INSERT INTO ft(body) VALUES('lost')",
                "ROLLBACK TO s",
            ] {
                assert_eq!(copies.try_step(&[sql]).outcome.error(), None, "{sql}");
            }
            let effects = copies.owner.finish().unwrap().effects;
            copies.replicate(effects);
            copies.assert_same();
            assert_matches(&copies, "blue fox", round);
            assert_matches(&copies, "red OR dog OR lost", 0);
            copies.swap();
        }
        for command in ["merge=10,2", "optimize", "rebuild", "integrity-check"] {
            copies.run(&[FILL, &format!("INSERT INTO ft(ft) VALUES('{command}')")]);
            copies.swap();
        }
        assert_matches(&copies, "common", 400);
        copies.rejects(&["SELECT optimize(ft) FROM ft"], Unsupported, "VALUES('optimize')");
        copies.run(&["DROP TABLE terms", FILL, "ALTER TABLE ft RENAME TO renamed"]);
        copies.run(&["DELETE FROM renamed", "INSERT INTO renamed(body) VALUES('x')"]);
        copies.run(&["CREATE VIRTUAL TABLE ft USING fts4(body)", FILL, "DROP TABLE renamed"]);
        copies.finish();
    }
}

#[test]
fn an_index_with_external_content_replicates() {
    let mut copies = Copies::with(&[
        "CREATE TABLE notes(id INTEGER PRIMARY KEY, body)",
        "CREATE VIRTUAL TABLE ft USING fts4(content=notes, body)",
        "CREATE TRIGGER added AFTER INSERT ON notes
         BEGIN INSERT INTO ft(docid, body) VALUES(new.id, new.body); END",
        "CREATE TRIGGER removed BEFORE DELETE ON notes
         BEGIN DELETE FROM ft WHERE docid = old.id; END",
    ]);
    copies.run(&["INSERT INTO notes(body) VALUES('red fox'), ('blue fox')"]);
    copies.swap();
    copies.run(&["DELETE FROM notes WHERE id = 1"]);
    assert_matches(&copies, "fox", 1);
    copies.finish();
}

#[test]
fn an_index_larger_than_an_entry_keeps_accepting_rows() {
    let mut copies = Copies::with(&["CREATE VIRTUAL TABLE ft USING fts3(body)"]);
    copies.limits.effect_bytes = 100_000;
    let mut merges = 0;
    for round in 0..50 {
        merges += run_after_merges(&mut copies, FILL);
        if round % 7 == 0 {
            copies.swap();
        }
    }
    assert!(merges > 0);
    assert_matches(&copies, "common", 5000);
    copies.finish();
}

/// If `automerge` had an effect, some of these transactions would merge during COMMIT.
fn fill_until_automerge(copies: &mut Copies) {
    copies.run(&[FILL]);
    for _ in 0..17 {
        run_after_merges(copies, &FILL.replace("LIMIT 100", "LIMIT 600"));
    }
}

#[test]
fn automerge_never_writes_during_commit() {
    let create = "CREATE VIRTUAL TABLE ft USING fts4(body)";
    let automerge = "INSERT INTO ft(ft) VALUES('automerge=2')";
    let adopted = Copies::with(&[
        "CREATE TABLE ft_stat(id INTEGER PRIMARY KEY, value BLOB)",
        "INSERT INTO ft_stat VALUES(2, 2)",
        create,
    ]);
    let restored = Copies::restored(&format!("{create}; {automerge}"));
    for mut copies in [Copies::with(&[create, automerge]), adopted, restored] {
        fill_until_automerge(&mut copies);
        assert_matches(&copies, "common", 10_300);
    }
}

#[test]
fn the_table_that_fts3_creates_during_an_insert_is_replicated() {
    for command in ["merge=10,2", "automerge=2"] {
        let mut copies = Copies::with(&[r#"CREATE VIRTUAL TABLE "f't" USING fts3(body)"#]);
        let insert = r#"INSERT INTO "f't" VALUES('red fox')"#;
        let command = format!(r#"INSERT INTO "f't"("f't") VALUES('{command}')"#);
        copies.refused(&[insert, &command, "SELECT absent"]);
        copies.begin();
        for sql in ["SAVEPOINT s", &command, "ROLLBACK TO s", insert] {
            assert_eq!(copies.try_step(&[sql]).outcome.error(), None, "{sql}");
        }
        let effects = copies.owner.finish().unwrap().effects;
        copies.replicate(effects);
        copies.run(&[insert, &command, insert]);
        copies.swap();
        copies.run(&[&command, r#"ALTER TABLE "f't" RENAME TO ft"#, "SELECT * FROM ft_stat"]);
        assert_matches(&copies, "fox", 3);
        copies.finish();
    }
}

#[test]
fn schema_changes_do_not_depend_on_earlier_use_of_a_virtual_table() {
    let mut copies =
        Copies::with(&["CREATE TABLE s(x)", "CREATE VIRTUAL TABLE ft USING fts4(content=s)"]);
    let insert = "INSERT INTO ft(docid, x) VALUES(1, 'a')";
    for sql in ["DROP TABLE ft", "ALTER TABLE ft RENAME TO other"] {
        copies.rejects(&[insert, "DROP TABLE s", sql], SqlErrorKind::Statement, "main.s");
    }
    // The follower has opened `ft` with one column, and the view needs the second.
    copies.run(&["CREATE VIEW first AS SELECT x FROM ft", "ALTER TABLE s RENAME x TO x"]);
    copies.run(&["CREATE TABLE t(a, b, c)", "ALTER TABLE t DROP COLUMN c"]);
    copies.run(&["DROP TABLE s", "CREATE TABLE s(x, y)", "CREATE VIEW second AS SELECT y FROM ft"]);
    copies.run(&["ALTER TABLE t DROP COLUMN b", "DROP TABLE ft"]);
    copies.finish();
}

#[test]
fn a_rollback_after_reconnecting_leaves_no_stale_schema() {
    let mut copies = Copies::with(&["CREATE VIRTUAL TABLE ft USING fts4(body)"]);
    copies.refused(&["CREATE TABLE t(a)", "DROP TABLE IF EXISTS absent", "SELECT absent"]);
    copies.run(&["CREATE TABLE t(b)", "INSERT INTO t(b) VALUES(1)"]);
    copies.finish();
}

#[test]
fn a_restored_index_accepts_writes() {
    let mut copies = Copies::restored(
        "CREATE VIRTUAL TABLE ft USING fts4(body); INSERT INTO ft VALUES('red fox')",
    );
    copies.run(&["INSERT INTO ft VALUES('blue fox')"]);
    assert_matches(&copies, "fox", 2);
}
