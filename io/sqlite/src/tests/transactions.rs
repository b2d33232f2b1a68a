//! Atomicity and isolation of the transactions in a batch.

use super::*;

fn table() -> Copies {
    Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE NOT NULL)"])
}

fn kinds(outcomes: &[SqlResult]) -> Vec<Option<SqlErrorKind>> {
    outcomes.iter().map(|outcome| outcome.as_ref().err().map(|error| error.kind)).collect()
}

#[test]
fn failed_transaction_is_rolled_back_alone() {
    let mut copies = table();
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(1, 'a')"]),
        transaction(&["INSERT INTO t VALUES(2, 'b')", "INSERT INTO t VALUES(3, 'a')"]),
        transaction(&["INSERT INTO t VALUES(4, 'd')"]),
        transaction(&["SELECT count(*) FROM t"]),
    ]);
    assert_eq!(kinds(&outcomes), [None, Some(Constraint), None, None]);
    let error = outcomes[1].as_ref().unwrap_err();
    assert_eq!(error.statement, 1);
    assert!(error.message.contains("t.v"), "{error}");
    assert_eq!(outcomes[3].as_ref().unwrap()[0].rows, [[int(2)]]);
    copies.finish();
}

#[test]
fn transactions_see_earlier_ones_but_readers_see_none() {
    let mut copies = table();
    let batch = [
        transaction(&["INSERT INTO t VALUES(1, 'a')"]),
        transaction(&["UPDATE t SET v = v || '2' RETURNING v"]),
    ];
    let before = copies.owner.content_hash().unwrap();
    let executed = copies.owner.execute(&batch, &copies.limits).unwrap();
    assert_eq!(executed.outcomes[1].result.as_ref().unwrap()[0].rows, [[text("a2")]]);
    assert_eq!(query(&copies.owner, "SELECT count(*) FROM t"), [[int(0)]]);
    assert_eq!(copies.owner.content_hash().unwrap(), before);
    copies.owner.rollback().unwrap();
    assert_eq!(copies.owner.content_hash().unwrap(), before);
    copies.finish();
}

#[test]
fn or_rollback_fails_only_its_transaction_and_defers_later_ones() {
    let mut copies = table();
    let batch = [
        transaction(&["INSERT INTO t VALUES(1, 'a')"]),
        transaction(&["INSERT INTO t VALUES(2, 'b')"]),
        transaction(&["INSERT INTO t VALUES(3, 'c')", "INSERT OR ROLLBACK INTO t VALUES(4, 'a')"]),
        transaction(&["INSERT INTO t VALUES(5, 'e')"]),
    ];
    let outcomes = copies.batch(&batch);
    assert_eq!(kinds(&outcomes), [None, None, Some(Constraint)]);
    copies.assert_same();
    assert_eq!(query(&copies.owner, "SELECT id FROM t"), [[int(1)], [int(2)]]);
    assert_eq!(kinds(&copies.batch(&batch[3..])), [None]);
    copies.finish();
}

#[test]
fn or_rollback_in_the_first_transaction_does_not_end_the_batch() {
    let mut copies = table();
    copies.run(&["INSERT INTO t VALUES(1, 'a')"]);
    let outcomes = copies.batch(&[
        transaction(&["INSERT OR ROLLBACK INTO t VALUES(2, 'a')"]),
        transaction(&["INSERT INTO t VALUES(3, 'c')"]),
    ]);
    assert_eq!(kinds(&outcomes), [Some(Constraint), None]);
    copies.finish();
}

#[test]
fn raise_rollback_in_a_trigger_fails_only_its_transaction() {
    let mut copies = table();
    copies.run(&["CREATE TRIGGER tr BEFORE DELETE ON t BEGIN SELECT RAISE(ROLLBACK, 'kept'); END"]);
    let outcomes = copies
        .batch(&[transaction(&["INSERT INTO t VALUES(1, 'a')"]), transaction(&["DELETE FROM t"])]);
    assert_eq!(kinds(&outcomes), [None, Some(Constraint)]);
    assert_eq!(outcomes[1].as_ref().unwrap_err().message, "kept");
    copies.finish();
}

#[test]
fn or_fail_rolls_back_the_whole_transaction() {
    let mut copies = table();
    copies.rejects(&["INSERT OR FAIL INTO t VALUES(1, 'a'), (2, 'a')"], Constraint, "t.v");
    copies.finish();
}

#[test]
fn rolled_back_schema_change_is_forgotten() {
    let mut copies = table();
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(1, 'a')"]),
        transaction(&[
            "CREATE TABLE u(a, b)",
            "INSERT INTO u VALUES(1, 2)",
            "INSERT INTO t VALUES(1, 'b')",
        ]),
        transaction(&[
            "CREATE TABLE u(b INT, c, a INTEGER PRIMARY KEY)",
            "INSERT INTO u VALUES(1, 2, 3)",
        ]),
        transaction(&[
            "INSERT INTO t VALUES(2, 'b')",
            "ALTER TABLE t ADD COLUMN w DEFAULT 3",
            "SELECT * FROM nowhere",
        ]),
        transaction(&["INSERT INTO t VALUES(3, 'c')", "UPDATE u SET c = 4"]),
    ]);
    assert_eq!(
        kinds(&outcomes),
        [None, Some(Constraint), None, Some(SqlErrorKind::Statement), None]
    );
    copies.finish();
}

#[test]
fn rolled_back_batch_does_not_affect_later_ones() {
    let mut copies = table();
    copies.run(&["CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT, v)"]);
    let aborted = [transaction(&[
        "CREATE TABLE u(a)",
        "INSERT INTO u VALUES(1)",
        "INSERT INTO s(v) VALUES(1), (2)",
        "PRAGMA default_foreign_keys = OFF",
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
        "INSERT INTO ft VALUES('y')",
    ])];
    copies.owner.execute(&aborted, &copies.limits).unwrap().outcomes[0].result.as_ref().unwrap();
    copies.owner.rollback().unwrap();
    copies.assert_same();
    copies.run(&[
        "CREATE TABLE u(b, a)",
        "INSERT INTO u VALUES(1, 2)",
        "INSERT INTO s(v) VALUES(3)",
    ]);
    assert_eq!(copies.run(&["PRAGMA foreign_keys"])[0].rows, [[int(1)]]);
    assert_eq!(query(&copies.follower, "SELECT id FROM s"), [[int(1)]]);
    copies.finish();
}

#[test]
fn a_deferred_foreign_key_fails_its_own_transaction_at_its_end() {
    let mut copies = table();
    copies.run(&["CREATE TABLE c(t REFERENCES t DEFERRABLE INITIALLY DEFERRED)"]);
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(1, 'a')"]),
        transaction(&["INSERT INTO c VALUES(99)", "SELECT 1"]),
        transaction(&["INSERT INTO c VALUES(2)", "INSERT INTO t VALUES(2, 'b')"]),
    ]);
    assert_eq!(kinds(&outcomes), [None, Some(Constraint), None]);
    assert_eq!(outcomes[1].as_ref().unwrap_err().statement, 2);
    copies.finish();
}

#[test]
fn defer_foreign_keys_ends_with_a_transaction_that_fails() {
    let mut copies =
        Copies::with(&["CREATE TABLE p(k INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)"]);
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO p VALUES(1)"]),
        transaction(&["PRAGMA defer_foreign_keys = ON", "INSERT INTO c VALUES(99)"]),
        transaction(&["INSERT INTO c VALUES(2)", "INSERT INTO p VALUES(2)"]),
    ]);
    assert!(outcomes[0].is_ok());
    for (outcome, statement) in [(&outcomes[1], 2), (&outcomes[2], 0)] {
        let error = outcome.as_ref().unwrap_err();
        assert_kind(error, Constraint, "FOREIGN KEY");
        assert_eq!(error.statement, statement);
    }
    copies.finish();
}

#[test]
fn defer_foreign_keys_ends_with_its_transaction() {
    let mut copies = table();
    copies.run(&["CREATE TABLE c(t REFERENCES t)"]);
    let outcomes = copies.batch(&[
        transaction(&[
            "PRAGMA defer_foreign_keys = ON",
            "INSERT INTO c VALUES(1)",
            "INSERT INTO t VALUES(1, 'a')",
        ]),
        transaction(&["INSERT INTO c VALUES(2)", "INSERT INTO t VALUES(2, 'b')"]),
        transaction(&["PRAGMA defer_foreign_keys = ON", "INSERT INTO c VALUES(3)"]),
    ]);
    let constraint = Some(Constraint);
    assert_eq!(kinds(&outcomes), [None, constraint, constraint]);
    assert_eq!(outcomes[1].as_ref().unwrap_err().statement, 0);
    assert_eq!(outcomes[2].as_ref().unwrap_err().statement, 2);
    copies.finish();
}

/// A new parent lowers SQLite's count for each of its children, including an older orphan.
#[test]
fn negative_count_of_violations_fails_the_transaction_and_not_the_copy() {
    let (mut copies, orphan) = (table(), "INSERT INTO c VALUES(1)");
    copies.run(&["CREATE TABLE c(t REFERENCES t DEFERRABLE INITIALLY DEFERRED)"]);
    copies.run(&["PRAGMA default_foreign_keys = OFF", orphan, "PRAGMA default_foreign_keys = ON"]);
    copies.rejects(&[orphan, "INSERT INTO t VALUES(1, 'a')"], Constraint, "FOREIGN KEY");
    copies.finish();
}

#[test]
fn foreign_keys_default_to_on_and_toggle_on_all_copies() {
    let mut copies = table();
    copies.run(&["CREATE TABLE c(t REFERENCES t)"]);
    copies.rejects(&["INSERT INTO c VALUES(1)"], Constraint, "FOREIGN KEY");
    copies.run(&[
        "INSERT INTO t VALUES(5, 'e')",
        "PRAGMA default_foreign_keys = off",
        "INSERT INTO c VALUES(1)",
    ]);
    copies.run(&["INSERT INTO c VALUES(2)"]);
    copies.swap();
    assert_eq!(copies.run(&["PRAGMA foreign_keys"])[0].rows, [[int(0)]]);
    copies.run(&["INSERT INTO c VALUES(3)", "PRAGMA default_foreign_keys = 1"]);
    copies.swap();
    copies.rejects(&["INSERT INTO c VALUES(4)"], Constraint, "FOREIGN KEY");
    copies.rejects(
        &["PRAGMA default_foreign_keys = OFF", "INSERT INTO c VALUES(4)", "SELECT * FROM no"],
        SqlErrorKind::Statement,
        "no such table: no",
    );
    copies.rejects(&["INSERT INTO c VALUES(4)"], Constraint, "FOREIGN KEY");
    copies.finish();
}

#[test]
fn foreign_keys_setting_survives_a_restart() {
    let mut copies = table();
    copies.run(&["PRAGMA default_foreign_keys = OFF"]);
    reopen(&mut copies.owner);
    assert_eq!(copies.run(&["PRAGMA foreign_keys"])[0].rows, [[int(0)]]);
    copies.finish();
}

#[test]
fn emptying_and_dropping_a_parent_replicates_the_changes_to_its_children() {
    let mut copies = table();
    copies.run(&[
        "CREATE TABLE c(id INTEGER PRIMARY KEY, t REFERENCES t ON DELETE CASCADE)",
        "CREATE TABLE n(t REFERENCES t ON DELETE SET NULL)",
    ]);
    copies.run(&[
        "INSERT INTO t VALUES(1, 'a'), (2, 'b')",
        "INSERT INTO c VALUES(1, 1), (2, 2)",
        "INSERT INTO n VALUES(1), (2)",
    ]);
    copies.run(&["DELETE FROM t", "DROP TABLE t"]);
    copies.finish();
}

#[test]
fn read_only_batch_leaves_no_transaction_open() {
    let mut copies = table();
    let batch = [
        transaction(&["SELECT 1"]),
        transaction(&["UPDATE t SET v = v"]),
        transaction(&["SELECT no"]),
    ];
    let executed = copies.owner.execute(&batch, &copies.limits).unwrap();
    assert!(executed.effects.is_empty());
    assert_eq!(executed.outcomes.len(), 3);
    copies.owner.execute(&batch, &copies.limits).unwrap();
    copies.owner.rollback().unwrap();
    copies.finish();
}

#[test]
fn last_insert_rowid_does_not_leak_between_transactions() {
    let mut copies = table();
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(77, 'a')", "SELECT last_insert_rowid()"]),
        transaction(&["SELECT last_insert_rowid()"]),
    ]);
    assert_eq!(outcomes[0].as_ref().unwrap()[1].rows, [[int(77)]]);
    assert_eq!(outcomes[1].as_ref().unwrap()[0].rows, [[int(0)]]);
    copies.finish();
}

#[test]
fn parameters_bind_by_position_and_by_name() {
    let mut copies = Copies::new();
    let select = |sql: &str, args: &[Value], named: &[(&str, Value)]| {
        Work::new(vec![Statement {
            sql: sql.into(),
            args: args.to_vec(),
            named: named.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
            ..Statement::default()
        }])
    };
    let rows = |outcome: &SqlResult| outcome.as_ref().unwrap()[0].rows.clone();
    let outcomes = copies.batch(&[
        select("SELECT ?, ?3, ?2", &[int(1), int(2), int(3)], &[]),
        select("SELECT :a, @b, $c, :a", &[], &[("a", int(1)), ("@b", int(2)), ("$c", Value::Null)]),
        select("SELECT ?, :a", &[int(1)], &[(":a", text("x"))]),
        select("SELECT ?, ?", &[int(1)], &[]),
        select("SELECT ?", &[int(1), int(2)], &[]),
        select("SELECT :a", &[], &[("a", int(1)), ("b", int(2))]),
    ]);
    assert_eq!(rows(&outcomes[0]), [[int(1), int(3), int(2)]]);
    assert_eq!(rows(&outcomes[1]), [[int(1), int(2), Value::Null, int(1)]]);
    assert_eq!(rows(&outcomes[2]), [[int(1), text("x")]]);
    assert_kind(outcomes[3].as_ref().unwrap_err(), SqlErrorKind::Statement, "parameter ?2");
    assert_kind(outcomes[4].as_ref().unwrap_err(), SqlErrorKind::Statement, "2 values");
    assert_kind(outcomes[5].as_ref().unwrap_err(), SqlErrorKind::Statement, "parameter b");
}

#[test]
fn columns_report_name_and_declared_type() {
    let mut copies = table();
    let rows = copies.run(&["SELECT id, v, id + 1 AS next FROM t"]);
    let columns: Vec<_> =
        rows[0].columns.iter().map(|c| (c.name.as_str(), c.decltype.as_deref())).collect();
    assert_eq!(columns, [("id", Some("INTEGER")), ("v", None), ("next", None)]);
}
