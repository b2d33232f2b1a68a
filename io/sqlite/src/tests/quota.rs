//! The size quota of a database.

use super::*;

const FILL: &str = "INSERT INTO t SELECT randomblob(100000) FROM (VALUES (1), (2), (3), (4))";

/// Copies with 800 kB of rows and a quota of 1 MB.
fn nearly_full() -> Copies {
    let mut copies = Copies::with(&["CREATE TABLE t (data)", FILL]);
    copies.limits.quota_bytes = Some(1_000_000);
    copies.run(&[FILL]);
    copies
}

#[test]
fn growth_beyond_the_quota_fails_alone_and_deleting_makes_room() {
    let mut copies = nearly_full();
    let small = transaction(&["INSERT INTO t VALUES (1)"]);
    let results = copies.batch(&[small.clone(), transaction(&[FILL]), small]);
    assert!(results[0].is_ok() && results[2].is_ok());
    assert_kind(results[1].as_ref().unwrap_err(), SqlErrorKind::Quota, "quota of 1 MB");
    copies.run(&["DELETE FROM t WHERE rowid <= 4"]);
    copies.run(&[FILL]);
    copies.finish();
}

#[test]
fn statement_beyond_the_quota_leaves_its_transaction_open() {
    let mut copies = nearly_full();
    copies.owner.begin(&copies.limits).unwrap();
    let refused = copies.owner.step(&transaction(&[FILL])).unwrap();
    assert_eq!(refused.outcome.error().map(|error| error.kind), Some(SqlErrorKind::Quota));
    let retried = copies.owner.step(&transaction(&["DELETE FROM t", FILL])).unwrap();
    assert!(!refused.lost && retried.outcome.result.is_ok());
    let effects = copies.owner.finish().unwrap().effects;
    copies.replicate(effects);
    copies.finish();
}

#[test]
fn deletes_work_over_the_quota_but_cannot_grow_the_database_without_bound() {
    let mut copies = nearly_full();
    copies.run(&[
        "CREATE TABLE log (data)",
        "CREATE TRIGGER keep AFTER DELETE ON t BEGIN INSERT INTO log VALUES (zeroblob(300000)); END",
    ]);
    copies.limits.quota_bytes = Some(700_000);
    copies.run(&["DELETE FROM t WHERE rowid = 1"]);
    copies.rejects(&["DELETE FROM t"], SqlErrorKind::Quota, "quota");
    copies.limits.quota_bytes = Some(1);
    copies.run(&["DELETE FROM log"]);
    copies.run(&["DROP TABLE t"]);
    copies.run(&["VACUUM"]);
    copies.finish();
}

#[test]
fn row_that_takes_most_of_the_quota_can_be_updated() {
    let mut copies =
        Copies::with(&["CREATE TABLE t (n, v)", "INSERT INTO t VALUES (1, zeroblob(2500000))"]);
    copies.limits.quota_bytes = Some(3_000_000);
    copies.run(&["UPDATE t SET n = 100000"]);
    copies.finish();
}

#[test]
fn statement_stops_near_the_quota_and_leaves_its_transaction_open() {
    let mut copies = nearly_full();
    copies.limits.quota_bytes = Some(1_100_000);
    copies.run(&["CREATE VIRTUAL TABLE words USING fts5(text)"]);
    copies.limits.spool_bytes = u64::MAX;
    let numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) ";
    let small = transaction(&["INSERT INTO t VALUES (1)"]);
    for sql in [
        &format!("{numbers} INSERT INTO t SELECT zeroblob(10000) FROM n"),
        &format!("{numbers} INSERT OR FAIL INTO t SELECT zeroblob(10000) FROM n"),
        &format!("{numbers} INSERT INTO words SELECT hex(randomblob(1000)) FROM n"),
        &format!("CREATE TABLE u AS {numbers} SELECT zeroblob(10000) FROM n"),
        "INSERT INTO t VALUES (zeroblob(3000000))",
        "INSERT INTO t VALUES (zeroblob(30000000))",
    ] {
        copies.rejects(&[sql], SqlErrorKind::Quota, "quota of 1 MB");

        copies.owner.begin(&copies.limits).unwrap();
        copies.owner.step(&small).unwrap().outcome.result.unwrap();
        let refused = copies.owner.step(&transaction(&[sql])).unwrap();
        assert_eq!(refused.outcome.error().map(|error| error.kind), Some(SqlErrorKind::Quota));
        assert!(!refused.lost, "{sql}");
        copies.owner.step(&small).unwrap().outcome.result.unwrap();
        let effects = copies.owner.finish().unwrap().effects;
        copies.replicate(effects);
    }
    copies.finish();
}
