//! Deferred transactions: reading in a workspace, the tentative lock, and validation before a write.

use super::clients::*;
use super::*;
use quorate_node::sql::TransactionMode::{Concurrent, Deferred, Immediate};

/// Teaches the owner what transactions do that begin with [`select`].
fn with_history(steps: &[Work]) -> Clients {
    let mut db = Clients::new();
    for _ in 0..8 {
        let txn = db.begin_with(Deferred, steps);
        db.commit(txn);
    }
    db
}

#[test]
fn transaction_that_gives_up_the_lock_reads_its_snapshot_and_commits_without_it() {
    reaches!(TentativeLockReleased);
    let mut db = Clients::new();
    let reader = db.begin_with(Deferred, &[select(1)]);
    db.world.run(SECOND * 8);
    assert_eq!(db.lock_holder(), Some(reader), "no one has needed the lock");
    db.write(set(2, 7));
    let writer = db.begin(Immediate);
    assert_eq!(db.step(reader, select(2)), Ok(Some(1)));
    db.commit(reader);
    assert_eq!(db.workspaces(), 0);
    db.commit(writer);
}

#[test]
fn snapshot_dates_from_the_first_read_and_includes_every_acknowledged_write() {
    let mut db = with_history(&[select(1)]);
    let reader = db.begin(Deferred);
    // The owner acknowledges a write before its engine has committed it.
    db.world[db.owner].engine = SECOND / 5;
    assert_done(&write(&mut db.world, db.at, set(1, 7)));
    assert_eq!(value_of(&db.world.run_step(db.at, reader, select(1))), Ok(Some(7)));
}

#[test]
fn transaction_writes_if_its_reads_are_unchanged() {
    reaches!(JournalRepeatedUnderLock);
    let mut db = Clients::new();
    let txn = db.begin_with(Deferred, &[select(1)]);
    db.write_after(set(2, 7), reader_patience());
    assert_eq!(db.step(txn, set(1, 2)), Ok(None));
    assert_eq!(db.step(txn, select(2)), Ok(Some(7)));
    db.commit(txn);
    assert_eq!((db.rows(), db.workspaces()), (vec![(1, 2), (2, 7)], 0));
}

#[test]
fn transaction_cannot_overwrite_a_later_update() {
    reaches!(DeferredWriteConflicted);
    // The changed row is read under the lock, or after it was given up.
    for changed in [1, 2] {
        let mut db = Clients::new();
        let txn = db.begin_with(Deferred, &[select(1)]);
        db.write_after(set(changed, 7), reader_patience());
        assert_eq!(db.step(txn, select(2)), Ok(Some(1)));
        for _ in 0..2 {
            assert_eq!(db.step(txn, set(changed, 2)), CONFLICT);
            assert_eq!(db.step(txn, select(changed)), Ok(Some(1)));
            assert_eq!(db.lock_holder(), None);
        }
        db.commit(txn);
        assert!(db.rows().contains(&(changed, 7)));
    }
}

#[test]
fn reads_that_were_too_large_to_record_conflict_with_any_write() {
    for is_overtaken in [false, true] {
        let mut db = Clients::with(&Settings::default(), |limits| limits.journal_bytes_max = 0);
        let txn = db.begin_with(Deferred, &[select(1)]);
        if is_overtaken {
            db.write_after(set(2, 7), reader_patience());
        }
        assert_eq!(db.step(txn, select(2)), Ok(Some(1)));
        assert_eq!(db.step(txn, set(1, 2)), if is_overtaken { CONFLICT } else { Ok(None) });
        db.commit(txn);
        assert_eq!(db.rows()[0], (1, if is_overtaken { 1 } else { 2 }));
    }
}

#[test]
fn reader_whose_workspace_was_closed_never_sees_another_state() {
    // Whether its read is recorded, the row that changes, and its next read.
    for (is_recorded, changed, next) in
        [(true, 2, Ok(Some(7))), (true, 1, CONFLICT), (false, 2, CONFLICT)]
    {
        let mut db = Clients::with(&Settings::default(), |limits| {
            limits.workspaces_max = 0;
            limits.journal_bytes_max *= usize::from(is_recorded);
        });
        let txn = db.begin_with(Deferred, &[select(1), select(1)]);
        db.write_after(set(changed, 7), reader_patience());
        assert_eq!(db.step(txn, select(2)), next);
    }
}

#[test]
fn slow_first_read_gives_up_the_lock_too() {
    let mut db = Clients::new();
    let txn = db.begin(Deferred);
    let latency = std::mem::replace(&mut db.world[db.owner].workspace_latency, SECOND * 2);
    let read = db.send_step(txn, select(1));
    db.write_after(set(1, 7), reader_patience());
    assert_eq!(value_of(&db.reply(read)), Ok(Some(7)));
    db.world[db.owner].workspace_latency = latency;
    assert_eq!(db.step(txn, set(1, 8)), Ok(None));
    db.commit(txn);
    assert_eq!((db.rows(), db.workspaces()), (vec![(1, 8), (2, 1)], 0));
}

#[test]
fn first_statement_decides_how_long_a_transaction_waits_for_the_lock_and_holds_it() {
    reaches!(TentativeWaitEnded);
    for (history, patience) in [
        (vec![select(1)], Duration::ZERO),
        (vec![], reader_patience()),
        (vec![select(1), set(1, 1)], writer_patience()),
    ] {
        let mut db = with_history(&history);
        let writer = db.begin_with(Immediate, &[set(2, 7)]);
        let waiter = db.begin(Deferred);
        let read = db.send_step(waiter, select(2));
        assert_eq!(db.answer_after(read, patience), Ok(Some(1)));
        db.commit(writer);
        let holder = db.begin_with(Deferred, &[select(2)]);
        db.write_after(set(2, 8), patience);
        assert_eq!([waiter, holder].map(|txn| db.step(txn, select(2))), [Ok(Some(1)), Ok(Some(7))]);
    }
}

#[test]
fn known_readers_run_in_parallel_and_never_get_a_writer_rolled_back() {
    let mut db = with_history(&[select(1)]);
    let writer = db.begin_with(Immediate, &[set(1, 7)]);
    let readers = [Deferred; 4].map(|mode| db.begin(mode));
    db.world[db.owner].workspace_latency = SECOND;
    let reads = readers.map(|txn| db.send_step(txn, select(1)));
    db.world.run(SECOND);
    assert_eq!(reads.map(|read| db.answer(read)), [Ok(Some(1)); 4]);
    db.world.run(SECOND * 8);
    db.commit(writer);
}

#[test]
fn unknown_reader_does_not_get_an_idle_writer_rolled_back() {
    let mut db = Clients::new();
    let writer = db.begin_with(Immediate, &[set(1, 7)]);
    db.world.run(SECOND * 8);
    let reader = db.begin(Deferred);
    let read = db.send_step(reader, select(1));
    assert_eq!(db.answer_after(read, reader_patience()), Ok(Some(1)));
    db.commit(writer);
}

#[test]
fn wrong_prediction_conflicts_once_and_the_retry_takes_the_lock() {
    let mut db = with_history(&[select(1)]);
    let txn = db.begin_with(Deferred, &[select(1)]);
    db.write(set(1, 7));
    assert_eq!(db.step(txn, set(1, 2)), CONFLICT);
    db.roll_back(txn);
    let retry = db.begin_with(Deferred, &[select(1)]);
    assert_eq!(db.lock_holder(), Some(retry));
}

#[test]
fn workers_that_mostly_find_nothing_take_turns_when_they_find_a_job() {
    reaches!(FirstReadRepeatedUnderLock);
    for mode in [Deferred, Concurrent] {
        let mut db = Clients::new();
        for _ in 0..3 {
            for _ in 0..8 {
                let poll = db.begin_with(mode, &[select(9)]);
                db.commit(poll);
            }
            let idle = db.begin_with(mode, &[select(9)]);
            db.write(insert(9));
            db.commit(idle);
            let (first, second) = (db.begin_with(mode, &[select(9)]), db.begin(mode));
            let poll = db.send_step(second, select(9));
            assert!(db.waits(poll, MOMENT));
            assert_eq!(db.step(first, sql("DELETE FROM t WHERE k = ?", &[9])), Ok(None));
            db.commit(first);
            assert_eq!(db.answer(poll), Ok(None));
            db.commit(second);
        }
        assert_eq!((db.counters().conflicts, db.workspaces()), (0, 0));
    }
}

#[test]
fn clients_that_read_and_then_write_one_counter_all_succeed() {
    // With slow disks, the last client waits for longer than any patience.
    for sync_latency in [STEP, SECOND / 5] {
        let mut db = Clients::new().patient();
        db.world.machines.iter_mut().for_each(|machine| machine.sync_latency = sync_latency);
        db.run_scripts(Deferred, read_then_write);
        assert_eq!((db.rows(), db.workspaces()), (vec![(1, 161), (2, 1)], 0));
    }
}

#[test]
fn transaction_that_is_immediate_or_has_written_keeps_the_lock() {
    for (mode, steps) in [
        (Immediate, vec![select(1)]),
        (Deferred, vec![set(1, 2)]),
        (Deferred, vec![select(1), set(1, 2)]),
    ] {
        let mut db = Clients::new();
        let txn = db.begin_with(mode, &steps);
        let waiter = db.send(Op::Write, set(2, 7));
        assert!(db.waits(waiter, SECOND * 3));
        db.commit(txn);
        assert_eq!(db.answer(waiter), Ok(None));
    }
}

#[test]
fn repeated_commit_of_a_transaction_that_only_read_succeeds_while_its_owner_leads() {
    let mut db = Clients::new();
    let key = Some(open_session(&mut db.world, db.at));
    let txn = db.begin_with(Deferred, &[select(1)]);
    let Clients { mut world, owner, at, .. } = db;
    for key in [key, key, None] {
        assert_done(&world.commit(at, txn, key));
    }
    world.partition(&[owner], &[at, 3 - owner - at]);
    let reply = world.commit(owner, txn, key);
    assert_matches!(reply, Reply::Failed(_));
}

#[test]
fn transaction_without_the_lock_ends_with_its_owner() {
    let mut db = Clients::new();
    let key = open_session(&mut db.world, db.at);
    let txn = db.begin_with(Deferred, &[select(1)]);
    db.write_after(set(2, 7), reader_patience());
    let Clients { mut world, owner, at, .. } = db;
    world.kill(owner);
    world.run(SECOND * 3);
    assert_lost(&world.run_step(at, txn, select_all()), "changed");
    assert_lost(&world.commit(at, txn, Some(key)), "changed");
    // Without a key, the entry of the other write might be that of an earlier attempt.
    assert_eq!(world.commit(at, txn, None), Reply::Failed(RequestError::OutcomeUnknown));
}
