//! Transactions that run without the write lock: what they see, and when they need the lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_engine::{Fingerprint, PrivateOptions, PrivateResult, PrivateStep};
use quorate_sql::{ConnectionState, Journal, JournalStep};

use super::*;
use crate::Workspace;

/// A transaction in a workspace, with the journal that the owner keeps for it.
pub(super) struct Concurrent {
    pub(super) workspace: Workspace,
    pub(super) options: PrivateOptions,
    /// The client's connection state, if it acts as a connection.
    pub(super) state: Option<ConnectionState>,
    steps: Vec<JournalStep>,
}

/// The options of a concurrent transaction that is expected to write.
pub(super) fn writer_options(limits: SqlLimits) -> PrivateOptions {
    PrivateOptions { limits, may_write: true, is_writer: true, ends: Vec::new(), inputs: None }
}

impl Concurrent {
    pub(super) fn new(copies: &Copies) -> Self {
        let options = writer_options(copies.limits);
        Self { workspace: copies.owner.workspace().unwrap(), options, state: None, steps: vec![] }
    }

    /// The statements as the next step.
    pub(super) fn continued(&self, statements: &[&str]) -> Work {
        transaction(statements).after(Arc::new(Journal::from(self.steps.clone())))
    }

    /// Runs a step, and records it if it has run.
    pub(super) fn try_step(&mut self, statements: &[&str]) -> PrivateResult {
        let (mut step, mut transaction) = (self.continued(statements), transaction(statements));
        step.state.clone_from(&self.state);
        transaction.state.clone_from(&self.state);
        let (_, result) = self.workspace.step(&step, &self.options).unwrap();
        if let PrivateResult::Ran(PrivateStep { result, digest, .. }) = &result {
            let inputs = result.inputs.clone();
            let transaction = (*transaction).clone();
            self.steps.push(JournalStep { transaction, digest: *digest, inputs });
        }
        result
    }

    /// Runs a step that needs no lock and has no conflict.
    #[track_caller]
    pub(super) fn outcome(&mut self, statements: &[&str]) -> SqlResult {
        match self.try_step(statements) {
            PrivateResult::Ran(step) => step.result.outcome.result,
            other => panic!("{statements:?}: {other:?}"),
        }
    }

    /// Runs a statement that must succeed, and returns its rows.
    #[track_caller]
    pub(super) fn run(&mut self, sql: &str) -> Vec<Vec<Value>> {
        self.outcome(&[sql]).unwrap_or_else(|error| panic!("{sql}: {error}")).remove(0).rows
    }

    /// Ends the transaction, and returns what the writer must run to commit it.
    pub(super) fn finish(&mut self) -> Work {
        let commit = self.continued(&[]);
        self.workspace.close().unwrap();
        self.steps.clear();
        commit
    }

    /// Commits the transaction in a batch of its own, and checks that both copies are equal.
    #[track_caller]
    pub(super) fn commit(&mut self, copies: &mut Copies) -> Result<(), SqlError> {
        let result = copies.batch(&[self.finish()]).remove(0);
        copies.assert_same();
        result.map(drop)
    }
}

fn wal(copies: &Copies) -> Vec<u8> {
    std::fs::read(with_suffix(copies.owner.path(), "-wal")).unwrap()
}

#[test]
fn workspace_writes_beside_the_writer_and_no_one_sees_it() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES('old')"]);
    let all = "SELECT group_concat(a ORDER BY a) FROM t";
    let [mut first, mut second] = [(); 2].map(|()| Concurrent::new(&copies));
    let uncommitted = copies.execute(&["INSERT INTO t VALUES('writer')"]);
    first.run("INSERT INTO t VALUES('first')");
    second.run("INSERT INTO t(rowid, a) VALUES(9, 'second')");
    copies.replicate(uncommitted.effects);
    assert_eq!(copies.run(&[all, "INSERT INTO t VALUES('x')"])[0].rows, [[text("old,writer")]]);

    // A snapshot that is out of date can still be written to.
    let before = wal(&copies);
    first.run("UPDATE t SET a = 'new' WHERE a = 'old'");
    assert_eq!(first.run(all), [[text("first,new")]]);
    assert_eq!(query(&copies.owner, all), [[text("old,writer,x")]]);
    first.finish();
    assert_eq!(first.run(all), [[text("old,writer,x")]]);
    assert!(wal(&copies) == before);

    second.commit(&mut copies).unwrap();
    assert_eq!(query(&copies.follower, all), [[text("old,second,writer,x")]]);
    copies.finish();
}

#[test]
fn rollback_in_a_workspace_leaves_the_writers_uncommitted_frames_alone() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "CREATE TABLE u(a UNIQUE)"]);
    let mut txn = Concurrent::new(&copies);
    copies.owner.executor.conn.execute_batch("PRAGMA cache_size = 10").unwrap();
    let before = wal(&copies).len();
    let spilled = copies.execute(&["INSERT INTO t VALUES(randomblob(1000000))"]);
    assert!(wal(&copies).len() > before + 500_000);
    txn.run("INSERT INTO u VALUES(1)");
    txn.outcome(&["INSERT INTO u VALUES(2), (1)"]).unwrap_err();
    txn.finish();
    copies.replicate(spilled.effects);
    copies.finish();
}

#[test]
fn refused_spill_needs_the_lock_and_leaves_the_wal_alone() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "CREATE TABLE wide(a UNIQUE)",
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "CREATE VIRTUAL TABLE old USING fts4(a)",
    ]);
    copies.limits.effect_bytes = 16 << 20;
    let mut txn = Concurrent::new(&copies);
    for (number, table) in (1..).zip(["wide", "ft", "old"]) {
        let large = format!(
            "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
             INSERT OR FAIL INTO {table} SELECT hex(randomblob(400)) FROM n"
        );
        let before = wal(&copies);
        txn.run("INSERT INTO t VALUES('small')");
        assert_eq!(txn.try_step(&[&large]), PrivateResult::NeedsLock, "{table}");
        let counts = format!("SELECT (SELECT count(*) FROM t), count(*) FROM {table}");
        assert_eq!(txn.run(&counts), [[int(number), int(0)]]);
        assert!(wal(&copies) == before);

        copies.begin();
        let stepped = copies.owner.step(&txn.continued(&[&large])).unwrap();
        assert_eq!(stepped.outcome.error(), None);
        let effects = copies.owner.finish().unwrap().effects;
        copies.replicate(effects);
        assert_eq!(query(&copies.follower, &counts), [[int(number), int(1000)]]);
        txn.finish();
    }
    copies.finish();
}

#[test]
fn changes_beyond_rows_need_the_lock() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE)",
        "CREATE TABLE child(k REFERENCES t)",
        "INSERT INTO t(a) VALUES(1)",
        "ANALYZE",
    ]);
    let mut txn = Concurrent::new(&copies);
    for sql in [
        "CREATE TABLE u(a)",
        "CREATE TABLE IF NOT EXISTS t(a)",
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "ALTER TABLE t ADD COLUMN b",
        "DROP TABLE child",
        "REINDEX",
        "VACUUM",
        "CREATE TEMP TABLE scratch(a)",
        "ANALYZE",
        "DELETE FROM sqlite_stat1",
        "UPDATE sqlite_sequence SET seq = 0",
        "PRAGMA optimize",
        "PRAGMA user_version = 7",
        "PRAGMA default_foreign_keys = OFF",
        "PRAGMA defer_foreign_keys = ON",
    ] {
        txn.run("SELECT a FROM t");
        assert_eq!(txn.try_step(&[sql]), PrivateResult::NeedsLock, "{sql}");
        // The transaction may go on here if it does not get the lock.
        let orphan = txn.outcome(&["INSERT INTO child VALUES(99)"]);
        assert_eq!(orphan.map_err(|error| error.kind), Err(Constraint), "{sql}");
        txn.commit(&mut copies).unwrap();
    }

    // Earlier statements of the step are undone, and earlier steps are not.
    txn.run("INSERT INTO t(a) VALUES(2)");
    let mixed = ["INSERT INTO t(a) VALUES(3)", "CREATE TABLE u(a)"];
    assert_eq!(txn.try_step(&mixed), PrivateResult::NeedsLock);
    assert_eq!(txn.run("SELECT max(a) FROM t"), [[int(2)]]);
    txn.finish();

    txn.options.may_write = false;
    assert_eq!(txn.try_step(&["WITH n AS (SELECT 1) DELETE FROM t"]), PrivateResult::NeedsLock);
}

#[test]
fn client_with_temporary_objects_reads_them_and_needs_the_lock_to_write() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut create = transaction(&["CREATE TEMP TABLE scratch AS SELECT 7 AS a"]);
    create.state = Some(ConnectionState::default());
    let temp = copies.batch_outcomes(&[create]).remove(0).state.unwrap().temp.unwrap();
    let mut txn = Concurrent::new(&copies);
    txn.state = Some(ConnectionState { temp, ..ConnectionState::default() });
    assert_eq!(txn.run("SELECT a FROM scratch"), [[int(7)]]);
    for sql in ["INSERT INTO scratch VALUES(1)", "INSERT INTO t VALUES(1)"] {
        assert_eq!(txn.try_step(&[sql]), PrivateResult::NeedsLock, "{sql}");
    }
    txn.finish();
    txn.state = None;
    let error = txn.outcome(&["SELECT a FROM scratch"]).unwrap_err();
    assert!(error.message.contains("no such table"), "{error}");
}

#[test]
fn reused_workspace_follows_the_schema_and_the_foreign_key_setting() {
    let mut copies = Copies::with(&["CREATE TABLE p(k PRIMARY KEY)", "CREATE TABLE c(k)"]);
    let (mut txn, insert) = (Concurrent::new(&copies), "INSERT INTO c(k) VALUES(1) RETURNING *");
    assert_eq!(txn.run(insert), [[int(1)]]);
    txn.commit(&mut copies).unwrap();
    copies.run(&[
        "DROP TABLE c",
        "CREATE TABLE c(k REFERENCES p, b DEFAULT 2)",
        "CREATE VIRTUAL TABLE ft USING fts5(k)",
        "CREATE TRIGGER indexed AFTER INSERT ON c BEGIN INSERT INTO ft VALUES(new.k); END",
    ]);
    assert_kind(&txn.outcome(&[insert]).unwrap_err(), Constraint, "FOREIGN KEY");
    txn.commit(&mut copies).unwrap();
    copies.run(&["PRAGMA default_foreign_keys = OFF"]);
    for count in 1..3 {
        assert_eq!(txn.run(insert), [[int(1), int(2)]]);
        assert_eq!(txn.run("SELECT count(*) FROM ft('1')"), [[int(count)]]);
        txn.commit(&mut copies).unwrap();
    }
    copies.finish();
}

#[test]
fn workspace_plans_like_the_writer_after_a_repeated_analyze() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY, a, b)",
        "CREATE INDEX by_a ON t(a)",
        "CREATE INDEX by_b ON t(b)",
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 500)
         INSERT INTO t(k) SELECT i FROM n",
    ]);
    let mut txn = Concurrent::new(&copies);
    // The order of the rows shows which index was used.
    let mut orders = Vec::new();
    for values in ["a = k, b = -k - 490", "a = k + 490, b = -k", "a = k, b = -k - 490"] {
        copies.run(&[&format!("UPDATE t SET {values}"), "ANALYZE"]);
        let rows = txn.run("SELECT k FROM t WHERE a > 490 AND b < -490");
        orders.push(rows[0] == [int(491)]);
        txn.run("UPDATE t SET a = a WHERE k = 1");
        txn.commit(&mut copies).unwrap();
    }
    assert_eq!(orders, [true, false, true]);
}

#[test]
fn updated_and_deleted_rows_are_reported_by_their_key() {
    let copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY, a)",
        "CREATE TABLE w(k PRIMARY KEY, a) WITHOUT ROWID",
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "INSERT INTO t VALUES(1, 0), (2, 0)",
        "INSERT INTO w VALUES(1, 0), (2, 0)",
    ]);
    let mut txn = Concurrent::new(&copies);
    let mut rows = |sql: &str| match txn.try_step(&[sql]) {
        PrivateResult::Ran(step) => step.touched.rows,
        other => panic!("{sql}: {other:?}"),
    };
    let [t, w] = ["t", "w"].map(|table| rows(&format!("UPDATE {table} SET a = 1")));
    assert!(t[0] != t[1] && w[0] != w[1] && t[0] != w[0]);
    assert_eq!(rows("DELETE FROM t WHERE k = 2"), [t[1]]);
    assert_eq!(rows("DELETE FROM w WHERE k = 2"), [w[1]]);
    assert_eq!(rows("INSERT INTO t(a) VALUES(1)"), []);
    assert_eq!(rows("INSERT INTO ft VALUES('one')"), []);
}

#[test]
fn inserts_are_reported_by_their_key_or_by_the_end_of_their_table() {
    let copies = Copies::with(&[
        "CREATE TABLE T(k INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE)",
        "CREATE TABLE w(k PRIMARY KEY, a) WITHOUT ROWID",
        "CREATE TABLE audit(a)",
        "CREATE TRIGGER g AFTER DELETE ON w BEGIN INSERT INTO audit VALUES(old.k); END",
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "CREATE VIRTUAL TABLE old USING fts4(a)",
        "CREATE VIRTUAL TABLE box USING rtree(k, low, high)",
    ]);
    let mut txn = Concurrent::new(&copies);
    let (mut inserted, mut changed) = (Vec::new(), Vec::new());
    for (sql, taken, moved) in [
        ("INSERT INTO t(a) VALUES(1), (2)", Some("t"), Some("t")),
        ("INSERT INTO t(a) VALUES(1) ON CONFLICT DO NOTHING", None, None),
        ("INSERT INTO t VALUES(7, 7)", None, Some("t")),
        ("DELETE FROM t WHERE k = 7", None, Some("t")),
        ("INSERT INTO w VALUES('key', 0)", None, None),
        ("DELETE FROM w", None, Some("audit")),
        ("INSERT INTO ft VALUES('one')", Some("ft"), Some("ft")),
        ("INSERT INTO ft(rowid, a) VALUES(7, 'one')", None, Some("ft")),
        ("INSERT INTO old VALUES('one')", Some("old"), Some("old")),
        ("INSERT INTO old(rowid, a) VALUES(7, 'one')", None, Some("old")),
        ("INSERT INTO box VALUES(NULL, 1, 2)", Some("box"), Some("box")),
    ] {
        let PrivateResult::Ran(PrivateStep { touched, .. }) = txn.try_step(&[sql]) else {
            panic!()
        };
        let ends = [taken, moved].map(|table| Vec::from_iter(table.map(Fingerprint::end_of)));
        assert_eq!([touched.taken_ends, touched.moved_ends], ends, "{sql}");
        inserted.extend(touched.inserted);
        changed.extend(touched.rows);
    }
    assert_eq!((inserted.len(), &inserted), (2, &changed));
}

#[test]
fn rows_that_are_read_are_reported_like_those_that_are_changed() {
    let mut copies = Copies::with(&["CREATE TABLE one(x)", "INSERT INTO one VALUES(2)"]);
    for definition in [
        "(k INTEGER PRIMARY KEY, a, b, c)",
        "(k TEXT PRIMARY KEY, a, b, c)",
        "(a, b, c, k TEXT PRIMARY KEY) WITHOUT ROWID",
        "(a, b, k REAL, c, PRIMARY KEY(k DESC, a)) WITHOUT ROWID",
    ] {
        copies.run(&[
            "DROP TABLE IF EXISTS t",
            &format!("CREATE TABLE t{definition}"),
            "CREATE UNIQUE INDEX by_a ON t(a)",
            "INSERT INTO t(k, a, b) VALUES(1, 1, 1), (2, 2, 2), (3, 3, 3), (4, 4, 4)",
        ]);
        let mut txn = Concurrent::new(&copies);
        let mut touched = |sql: &str| match txn.try_step(&[sql]) {
            PrivateResult::Ran(step) if step.result.outcome.result.is_ok() => step.touched,
            other => panic!("{sql}: {other:?}"),
        };
        let one = touched("UPDATE one SET x = 2").rows[0];
        let rows =
            [1, 2, 3, 4].map(|b| touched(&format!("UPDATE t SET c = 0 WHERE b = {b}")).rows[0]);
        let [first, second, third, fourth] = rows;
        for (sql, expected) in [
            ("SELECT b FROM t WHERE k IN (1, 3, 9) ORDER BY b", vec![first, third]),
            ("SELECT sum(b) FROM t WHERE k BETWEEN 2 AND 3", vec![second, third]),
            ("SELECT a FROM t WHERE a > 3", vec![fourth]),
            ("SELECT b FROM t WHERE a = 2", vec![second]),
            ("SELECT k FROM t WHERE b = 3", vec![third]),
            ("SELECT b FROM t WHERE k = 1 OR a = 4", vec![first, fourth]),
            ("SELECT max(a) FROM t", vec![fourth]),
            ("SELECT b FROM one JOIN t ON a = x", vec![one, second]),
            ("SELECT b FROM one LEFT JOIN t ON a = x + 7", vec![one]),
            ("SELECT (SELECT b FROM t WHERE a = x) FROM one", vec![one, second]),
            ("WITH v AS MATERIALIZED (SELECT b FROM t WHERE a < 2) SELECT * FROM v", vec![first]),
            ("SELECT name FROM sqlite_schema", vec![]),
        ] {
            let read = BTreeSet::from_iter(touched(sql).read);
            assert_eq!(read, BTreeSet::from_iter(expected), "{definition}: {sql}");
        }
        let many = touched("SELECT sum(t.b) FROM t, t AS u, t AS v, t AS w");
        assert_eq!(many.read.len(), Fingerprint::ROWS_MAX);
        touched("SELECT * FROM one FULL JOIN t ON b = x");
        touched("EXPLAIN SELECT b FROM t WHERE a = 2");
        txn.commit(&mut copies).unwrap();
    }
}

#[test]
fn step_that_reads_how_the_data_is_stored_says_so() {
    let copies = Copies::with(&["CREATE VIEW pages AS SELECT * FROM pragma_page_count"]);
    let mut txn = Concurrent::new(&copies);
    for (sql, expected) in [
        ("SELECT count(*) FROM dbstat", true),
        ("SELECT * FROM pragma_freelist_count", true),
        ("SELECT * FROM pages", true),
        ("SELECT count(*) FROM sqlite_schema", false),
    ] {
        let PrivateResult::Ran(step) = txn.try_step(&[sql]) else { panic!("{sql}") };
        assert_eq!(step.touched.reads_storage, expected, "{sql}");
    }
}
