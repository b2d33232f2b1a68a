//! Deferred transactions: demotion to a snapshot, and validation before a later write.

use super::*;
use crate::marks::reaches;
use crate::sql::Reply;

/// A cluster whose table has the rows (1, 1) and (2, 1), and the node that the clients use.
fn cluster() -> (World, LogId, usize, usize) {
    let (mut world, log, owner, other) = owner_and_follower();
    assert_done(&write(&mut world, other, insert(1)));
    assert_done(&write(&mut world, other, set(1, 1)));
    assert_done(&write(&mut world, other, insert(2)));
    assert_done(&write(&mut world, other, set(2, 1)));
    (world, log, owner, other)
}

fn set(key: i64, value: i64) -> Transaction {
    sql("UPDATE t SET v = ? WHERE k = ?", &[value, key])
}

fn begin(world: &mut World, at: usize, deferred: bool) -> TransactionId {
    world.begin(at, if deferred { TransactionMode::Deferred } else { TransactionMode::Immediate })
}

/// Runs a step. Returns its first value, or its error code.
fn step(
    world: &mut World,
    at: usize,
    txn: TransactionId,
    sql: Transaction,
) -> Result<Option<Value>, i32> {
    match world.run_step(at, txn, sql) {
        Reply::Failed(RequestError::Sql(error)) => Err(error.code),
        Reply::Stepped { rows } => Ok(rows[0].rows.first().map(|row| row[0].clone())),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_reads(world: &mut World, at: usize, txn: TransactionId, (key, value): (i64, i64)) {
    let select = sql("SELECT v FROM t WHERE k = ?", &[key]);
    assert_eq!(step(world, at, txn, select), Ok(Some(Value::Integer(value))));
}

#[test]
fn demoted_transaction_reads_its_snapshot_and_commits_without_the_lock() {
    reaches!(TransactionDemoted, DemotedTransactionRead);
    let (mut world, log, owner, at) = cluster();
    let reader = begin(&mut world, at, true);
    assert_reads(&mut world, at, reader, (1, 1));
    world.run(SECOND * 8);
    assert_done(&write(&mut world, at, set(2, 7)));
    let writer = begin(&mut world, at, false);
    assert_reads(&mut world, at, reader, (2, 1));
    assert_done(&world.commit(at, reader, None));
    assert_eq!(world.shard(owner, log).snapshot_count(), 0);
    assert_done(&world.commit(at, writer, None));
}

#[test]
fn demoted_transaction_writes_if_its_reads_are_unchanged() {
    reaches!(DemotedTransactionValidated);
    let (mut world, log, owner, at) = cluster();
    let txn = begin(&mut world, at, true);
    assert_reads(&mut world, at, txn, (1, 1));
    assert_done(&write(&mut world, at, set(2, 7)));
    assert_eq!(step(&mut world, at, txn, set(1, 2)), Ok(None));
    assert_reads(&mut world, at, txn, (2, 7));
    assert_done(&world.commit(at, txn, None));
    assert_eq!(world.shard(owner, log).snapshot_count(), 0);
    let txn = begin(&mut world, at, false);
    assert_reads(&mut world, at, txn, (1, 2));
}

#[test]
fn demoted_transaction_cannot_overwrite_a_later_update() {
    reaches!(DemotedTransactionConflicted);
    // The changed row is read before the demotion, or from the snapshot.
    for changed in [1, 2] {
        let (mut world, _, _, at) = cluster();
        let txn = begin(&mut world, at, true);
        assert_reads(&mut world, at, txn, (1, 1));
        assert_done(&write(&mut world, at, set(changed, 7)));
        assert_reads(&mut world, at, txn, (2, 1));
        for _ in 0..2 {
            assert_eq!(step(&mut world, at, txn, set(changed, 2)), Err(517));
            assert_reads(&mut world, at, txn, (changed, 1));
        }
        assert_done(&world.commit(at, txn, None));
        let txn = begin(&mut world, at, false);
        assert_reads(&mut world, at, txn, (changed, 7));
    }
}

#[test]
fn reads_that_were_too_large_to_record_conflict_with_any_write() {
    let (mut world, _, _, at) = cluster();
    let txn = begin(&mut world, at, true);
    let select = sql("SELECT v FROM t WHERE k = ?", &[1]).statements()[0].clone();
    assert!(step(&mut world, at, txn, Transaction::new(vec![select; 5_000])).is_ok());
    assert_done(&write(&mut world, at, set(2, 7)));
    assert_eq!(step(&mut world, at, txn, set(1, 2)), Err(517));
}

/// Demotes a reader in favor of another transaction before the reader's snapshot has opened.
fn demote_before_snapshot(world: &mut World, owner: usize) -> (TransactionId, TransactionId) {
    let reader = begin(world, owner, true);
    assert_reads(world, owner, reader, (1, 1));
    world.machines[owner].snapshot_latency = SECOND * 2;
    let writer = begin(world, owner, false);
    world.machines[owner].snapshot_latency = Duration::ZERO;
    (reader, writer)
}

#[test]
fn snapshot_that_opens_after_the_demotion_is_used_if_nothing_has_changed() {
    let (mut world, _, owner, _) = cluster();
    let (reader, writer) = demote_before_snapshot(&mut world, owner);
    world.run(SECOND * 2);
    assert_eq!(step(&mut world, owner, writer, set(1, 7)), Ok(None));
    assert_done(&world.commit(owner, writer, None));
    assert_reads(&mut world, owner, reader, (1, 1));
}

#[test]
fn snapshot_that_opens_after_another_write_is_discarded() {
    let (mut world, log, owner, _) = cluster();
    let (reader, writer) = demote_before_snapshot(&mut world, owner);
    assert_eq!(step(&mut world, owner, writer, set(1, 7)), Ok(None));
    assert_done(&world.commit(owner, writer, None));
    world.run(SECOND * 2);
    assert_eq!(world.shard(owner, log).snapshot_count(), 0);
    let select = sql("SELECT v FROM t WHERE k = ?", &[1]);
    assert_eq!(step(&mut world, owner, reader, select), Err(517));
}

#[test]
fn transaction_that_is_immediate_or_has_written_is_not_demoted() {
    for deferred in [false, true] {
        let (mut world, _, _, at) = cluster();
        let txn = begin(&mut world, at, deferred);
        if deferred {
            assert_eq!(step(&mut world, at, txn, set(1, 2)), Ok(None));
        }
        let waiter = world.sql(at, "demo", Op::Write, set(2, 7));
        world.run(SECOND * 3);
        assert!(!succeeded(&world, at, waiter));
        assert_done(&world.commit(at, txn, None));
    }
}

#[test]
fn demoted_transaction_ends_with_its_owner() {
    let (mut world, _, owner, at) = cluster();
    let key = open_session(&mut world, at);
    let txn = begin(&mut world, at, true);
    assert_reads(&mut world, at, txn, (1, 1));
    assert_done(&write(&mut world, at, set(2, 7)));
    world.kill(owner);
    world.run(SECOND * 3);
    assert_lost(&world.run_step(at, txn, select_all()), "changed");
    assert_lost(&world.commit(at, txn, Some(key)), "changed");
    // Without a key, the entry of the other write might be that of an earlier attempt.
    assert_eq!(world.commit(at, txn, None), Reply::Failed(RequestError::OutcomeUnknown));
}
