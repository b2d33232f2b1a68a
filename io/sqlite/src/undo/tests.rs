//! Makes a mistake on a real copy, writes on, and undoes the mistake.

use quorate_engine::{Effect, Engine as _, SqlLimits, Work};
use quorate_raft::ids::{Index, Term};
use quorate_sql::{Position, Rows, Statement};

use super::table::{owned, parameters};
use super::*;
use crate::files::open::{ConnectionRole, connect};
use crate::{SqliteEngine, checkpoint_all};

/// Runs scripts as the transactions of one entry. Returns it with the end of each.
fn commit(engine: &mut SqliteEngine, scripts: &[&str]) -> (Effect, Vec<u64>) {
    let work = |script: &&str| {
        Work::new(quorate_sql::lexer::statements(script).into_iter().map(Statement::new).collect())
    };
    let result = engine.execute(
        &Vec::from_iter(scripts.iter().map(work)),
        &SqlLimits { batch_ms: u64::MAX, ..SqlLimits::default() },
    );
    let result = result.unwrap();
    assert!(result.outcomes.iter().all(|it| it.result.is_ok()), "{:?}", result.outcomes);
    let at = Position { index: Index(engine.position().index.0 + 1), term: Term(1) };
    if !result.effects.is_empty() {
        engine.commit(at, &[]).unwrap();
    }
    (Effect { at, effects: result.effects }, result.ends)
}

/// Undoes the last transaction of `entry` after `later` has run. Returns the result of `query`, or else the reasons for
/// the refusal.
fn undo(setup: &str, entry: &[&str], later: &str, query: &str) -> Result<String, String> {
    undo_with(Removal::Displacing, setup, entry, later, query)
}

fn undo_with(
    removal: Removal,
    setup: &str,
    entry: &[&str],
    later: &str,
    query: &str,
) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let (live, restored) = (dir.path().join("live"), dir.path().join("restored"));
    let mut engine = SqliteEngine::create(&live).unwrap();
    commit(&mut engine, &[setup]);
    assert!(checkpoint_all(&live).unwrap());
    std::fs::copy(&live, &restored).unwrap();
    let (effect, ends) = commit(&mut engine, entry);
    commit(&mut engine, &[later]);
    drop(engine);
    let start = ends.iter().nth_back(1).map_or(0, |end| usize::try_from(*end).unwrap());
    let plan = Undo::plan(
        &restored,
        (&effect, if removal == Removal::Nothing { 0 } else { start }),
        &[],
        removal,
    );
    let (plan, conn) =
        (plan.map_err(|it| it.to_string())?, connect(&live, ConnectionRole::Applier).unwrap());
    let run = |statement: Statement| {
        let mut prepared = conn.prepare(&statement.sql)?;
        let width = prepared.column_count();
        let rows = prepared.query_map(parameters(&statement.args), |row| {
            (0..width).map(|at| row.get_ref(at).map(owned)).collect()
        })?;
        Ok::<_, UndoError>(Rows {
            rows: rows.collect::<Result<_, _>>()?,
            affected: conn.changes(),
            ..Rows::default()
        })
    };
    let conflicts = plan.run(true, |all| all.into_iter().map(run).collect()).unwrap().conflicts;
    match conflicts.is_empty() {
        true => Ok(conn
            .query_row(&format!("SELECT group_concat(it, ' ') FROM ({query})"), [], |row| {
                row.get(0)
            })
            .unwrap()),
        false => Err(Vec::from_iter(
            conflicts.iter().map(|(subject, problem)| format!("{subject} {problem}")),
        )
        .join("; ")),
    }
}

const ROWS: &str = "SELECT k || v AS it FROM t ORDER BY k";
const NOTHING: &str = "SELECT 1";
/// The kinds of key. The second has a hidden rowid, which new rows reuse.
const KEYS: [&str; 3] = [
    "(k INTEGER PRIMARY KEY, v UNIQUE)",
    "(k INT PRIMARY KEY, v UNIQUE, g AS (v || 'g') STORED)",
    "(v UNIQUE, k PRIMARY KEY) WITHOUT ROWID",
];

fn with_rows(definition: &str) -> String {
    format!("CREATE TABLE t{definition}; INSERT INTO t(k, v) VALUES (1, 'a'), (2, 'b'), (3, 'c')")
}

#[test]
fn old_rows_return_beside_newer_work_with_every_kind_of_key() {
    let mistakes = [
        ("DELETE FROM t", "1a 2b 3c 9z"),
        ("UPDATE t SET v = v || v", "1a 2b 3c 9z"),
        ("UPDATE t SET k = k + 3; UPDATE t SET k = k - 2", "1a 2b 3c 9z"),
        (
            "UPDATE t SET v = 'x' WHERE k = 1; UPDATE t SET v = 'a' WHERE k = 2; UPDATE t SET v = 'b' WHERE k = 1",
            "1a 2b 3c 9z",
        ),
        ("REPLACE INTO t(k, v) VALUES (1, 'x'), (7, 'b'), (3, 'c'), (8, 'y')", "1a 2b 3c 8y 9z"),
        (
            "DELETE FROM t; INSERT INTO t(k, v) VALUES (5, 'e'), (6, 'f'); DELETE FROM t WHERE k = 6",
            "1a 2b 3c 5e 9z",
        ),
    ];
    for (setup, (mistake, expected)) in
        KEYS.map(with_rows).iter().flat_map(|it| mistakes.map(|case| (it, case)))
    {
        let undone = undo(setup, &[mistake], "INSERT INTO t(k, v) VALUES (9, 'z')", ROWS);
        assert_eq!(undone.as_deref(), Ok(expected), "{setup}: {mistake}");
    }
}

#[test]
fn row_that_shares_its_entry_with_the_mistake_returns_too() {
    let entry = ["INSERT INTO t(k, v) VALUES (4, 'd')", "SELECT 1", "DELETE FROM t"];
    assert_eq!(undo(&with_rows(KEYS[0]), &entry, NOTHING, ROWS).as_deref(), Ok("1a 2b 3c 4d"));
}

#[test]
fn entry_without_labels_loses_none_of_its_new_rows() {
    let entry = |insert| ["DELETE FROM t", insert];
    let undone = undo_with(
        Removal::Nothing,
        &with_rows(KEYS[1]),
        &entry("INSERT INTO t(k, v) VALUES (4, 'd')"),
        NOTHING,
        ROWS,
    );
    assert_eq!(undone.as_deref(), Ok("1a 2b 3c 4d"));
    let refused = undo_with(
        Removal::Nothing,
        &with_rows(KEYS[0]),
        &entry("INSERT INTO t(v) VALUES ('d')"),
        NOTHING,
        ROWS,
    );
    assert!(refused.unwrap_err().starts_with("t (k = 1) has a key"));
}

#[test]
fn second_undo_is_told_from_a_reused_key() {
    for setup in KEYS.map(with_rows) {
        for (mistake, first_undo) in [
            ("DELETE FROM t WHERE k = 2", "INSERT INTO t(k, v) VALUES (2, 'b')"),
            ("UPDATE t SET v = 'x' WHERE k = 2", "UPDATE t SET v = 'b' WHERE k = 2"),
        ] {
            let refusal = undo(&setup, &[mistake], first_undo, ROWS).unwrap_err();
            assert!(
                refusal.starts_with("t (k = 2) already has its old values"),
                "{setup}: {refusal}"
            );
        }
    }
}

#[test]
fn reused_keys_and_changed_rows_are_named() {
    for setup in KEYS.map(with_rows) {
        let reused =
            undo(&setup, &["DELETE FROM t"], "INSERT INTO t(k, v) VALUES (2, 'x'), (9, 'c')", ROWS);
        let problem = "has a key or a unique value that another row now uses";
        let mut named = Vec::from_iter(reused.as_ref().unwrap_err().split("; "));
        named.sort_unstable();
        assert_eq!(
            named,
            [format!("t (k = 2) {problem}"), format!("t (k = 3) {problem}")],
            "{setup}"
        );
        let changed =
            undo(&setup, &["UPDATE t SET v = v || v"], "UPDATE t SET v = 'x' WHERE k = 2", ROWS);
        assert_eq!(changed.unwrap_err(), "t (k = 2) has been changed or deleted since");
    }
    let setup = with_rows("(k INTEGER PRIMARY KEY, v COLLATE NOCASE)");
    assert!(
        undo(&setup, &["UPDATE t SET v = 'x'"], "UPDATE t SET v = 'X' WHERE k = 2", ROWS).is_err()
    );
    let swap = "ALTER TABLE t RENAME TO old; CREATE TABLE u(k INTEGER PRIMARY KEY, v); ALTER TABLE u RENAME TO t";
    for later in ["ALTER TABLE t ADD w", swap] {
        let altered = undo(&setup, &["DELETE FROM t"], later, ROWS);
        assert_eq!(altered.unwrap_err(), "table t has been altered or dropped since");
    }
}

#[test]
fn rowid_is_the_key_of_a_table_without_another() {
    let (setup, mistake) = (with_rows("(k, v)"), ["DELETE FROM t WHERE k < 3"]);
    let undone = undo(&setup, &mistake, "INSERT INTO t VALUES (1, 'a')", ROWS);
    assert_eq!(undone.as_deref(), Ok("1a 1a 2b 3c"));
    let reused = undo(&setup, &mistake, "INSERT INTO t(rowid, k, v) VALUES (2, 0, 0)", ROWS);
    assert!(reused.unwrap_err().starts_with("t (rowid = 2) has a key"));
}

#[test]
fn only_a_row_whose_hidden_rowid_is_in_use_gets_another() {
    let (later, query) =
        ("INSERT INTO t(k, v) VALUES (9, 'z')", "SELECT rowid || v AS it FROM t ORDER BY k");
    let undone = undo(&with_rows(KEYS[1]), &["DELETE FROM t"], later, query);
    assert_eq!(undone.as_deref(), Ok("4a 2b 3c 1z"));
}

#[test]
fn inserted_row_never_stays_without_the_work_of_its_trigger() {
    let setup = with_rows(KEYS[0])
        + "; CREATE TABLE total(n); INSERT INTO total VALUES (3);
           CREATE TRIGGER added AFTER INSERT ON t BEGIN UPDATE total SET n = n + 1; END";
    let (entry, counts) = (
        ["INSERT INTO t VALUES (4, 'd')"],
        "SELECT count(*) || (SELECT n FROM total) AS it FROM t",
    );
    assert!(undo(&setup, &entry, NOTHING, counts).unwrap_err().contains("--remove-inserted"));
    assert_eq!(undo_with(Removal::All, &setup, &entry, NOTHING, counts).as_deref(), Ok("33"));
    let changed = undo_with(Removal::All, &setup, &entry, "UPDATE t SET v = v || v", counts);
    assert_eq!(changed.unwrap_err(), "t (k = 4) has been changed or deleted since");
}

#[test]
fn counter_that_was_reset_issues_no_id_again() {
    let setup =
        with_rows("(k INTEGER PRIMARY KEY AUTOINCREMENT, v)") + "; DELETE FROM t WHERE k = 3";
    let entry = ["DELETE FROM t; DELETE FROM sqlite_sequence"];
    let undone = undo(&setup, &entry, NOTHING, "SELECT seq AS it FROM sqlite_sequence");
    assert_eq!(undone.as_deref(), Ok("3"));
}

#[test]
fn cascades_are_undone_and_no_row_returns_without_its_parent() {
    let setup = with_rows(KEYS[0])
        + "; CREATE TABLE c(k REFERENCES t ON DELETE CASCADE); INSERT INTO c VALUES (1), (2)";
    assert_eq!(
        undo(&setup, &["DELETE FROM t"], NOTHING, "SELECT k AS it FROM c").as_deref(),
        Ok("1 2")
    );
    let orphan = undo(&setup, &["DELETE FROM c"], "DELETE FROM t WHERE k = 1", ROWS);
    assert_eq!(
        orphan.unwrap_err(),
        "table c, in 1 of its rows that refer to table t, would have no parent"
    );
}

#[test]
fn virtual_tables_find_the_rows_again() {
    let found = "SELECT rowid AS it FROM f WHERE f MATCH 'a OR z' ORDER BY 1";
    for module in ["fts5", "fts4"] {
        let setup = format!(
            "CREATE VIRTUAL TABLE f USING {module}(v); INSERT INTO f(rowid, v) VALUES (1, 'a'), (2, 'b')"
        );
        for mistake in ["DELETE FROM f WHERE rowid > 0", "DELETE FROM f", "UPDATE f SET v = 'x'"] {
            let undone = undo(&setup, &[mistake], "INSERT INTO f(rowid, v) VALUES (9, 'z')", found);
            assert_eq!(undone.as_deref(), Ok("1 9"), "{module}: {mistake}");
        }
    }
    let indexed = |content| {
        with_rows(KEYS[0]) + &format!(
            "; CREATE VIRTUAL TABLE f USING fts5(v, content = {content}); INSERT INTO f(rowid, v) SELECT k, v FROM t;
             CREATE TRIGGER gone AFTER DELETE ON t BEGIN INSERT INTO f(f, rowid, v) VALUES ('delete', old.k, old.v); END"
        )
    };
    assert_eq!(undo(&indexed("t"), &["DELETE FROM t"], NOTHING, found).as_deref(), Ok("1"));
    assert!(
        undo(&indexed("''"), &["DELETE FROM t"], NOTHING, found)
            .unwrap_err()
            .contains("cannot be read back")
    );
    let boxes = "CREATE VIRTUAL TABLE r USING rtree(id, x0, x1); INSERT INTO r VALUES (1, 0.1, 1), (2, 5, 6)";
    for mistake in ["DELETE FROM r", "UPDATE r SET x0 = 8, x1 = 9"] {
        let undone = undo(
            boxes,
            &[mistake],
            "INSERT INTO r VALUES (3, 0, 2)",
            "SELECT id AS it FROM r WHERE x0 < 1 ORDER BY 1",
        );
        assert_eq!(undone.as_deref(), Ok("1 3"), "{mistake}");
    }
}

#[test]
fn summary_counts_each_transaction_and_names_changes_of_the_schema() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = SqliteEngine::create(&dir.path().join("live")).unwrap();
    let entry = [
        &*with_rows(KEYS[0]),
        "UPDATE t SET v = 'x' WHERE k = 1; DELETE FROM t WHERE k > 1; PRAGMA user_version = 1",
        "ALTER TABLE t ADD w DEFAULT 'secret'",
        "DROP TABLE IF EXISTS main.\"t\"",
    ];
    let ((effect, ends), mut summarizer, mut start) =
        (commit(&mut engine, &entry), Summarizer::default(), 0);
    let summaries = ends.into_iter().map(|end| {
        let end = usize::try_from(end).unwrap();
        summarizer
            .feed(effect.at, &effect.effects[std::mem::replace(&mut start, end)..end])
            .unwrap();
        let Summary { tables, schema, .. } = summarizer.take();
        let counts = tables.get("t").map(|it| [it.inserted, it.updated, it.deleted]);
        (
            counts,
            Vec::from_iter(schema.iter().map(|(action, name)| format!("{action} {name}"))).concat(),
        )
    });
    let expected = [
        (Some([3, 0, 0]), "CREATE TABLE t"),
        (Some([0, 1, 2]), ""),
        (None, "ALTER TABLE "),
        (None, "DROP TABLE t"),
    ];
    assert_eq!(
        Vec::from_iter(summaries),
        expected.map(|(counts, schema)| (counts, schema.to_owned()))
    );
    assert!(
        undo(&with_rows(KEYS[0]), &["DROP TABLE t"], NOTHING, ROWS)
            .unwrap_err()
            .contains("(DROP TABLE t)")
    );
}
