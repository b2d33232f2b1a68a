//! Concurrent transactions: validation, claims, escalation, their ends and their bounds.

use super::clients::*;
use super::*;
use quorate_node::sql::TransactionMode::{Concurrent, Deferred, Exclusive, Immediate};

type Limit = fn(&mut ShardLimits);

/// Increments a row and returns its new value.
fn bump(key: i64) -> Work {
    sql("UPDATE t SET v = v + ? WHERE k = ? RETURNING v", &[1, key])
}

fn create_table() -> Work {
    sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[])
}

/// A step that adds 100 rows. Its text takes more than 2,000 bytes, and its effects more than 500.
fn large_step() -> Work {
    Work::new((100..200).flat_map(|key| insert(key).into_statements()).collect())
}

#[track_caller]
fn assert_conflict(reply: &Reply, statement: &str) {
    let conflict = reply.error().and_then(RequestError::conflict);
    assert!(conflict.is_some_and(|error| error.message.contains(statement)), "{reply:?}");
}

#[test]
fn increments_and_inserts_of_other_keys_do_not_conflict_and_commit_in_one_batch() {
    reaches!(ConcurrentCommitted);
    let mut db = Clients::new();
    let txns = [Concurrent; 3].map(|mode| db.begin_with(mode, &[add(1, 10)]));
    assert_eq!(db.write(append(30)), Some(3));
    for (txn, key) in txns.into_iter().zip(4..) {
        assert_eq!(db.step(txn, insert(key)), Ok(Some(key)));
    }
    assert_eq!(db.write(append(40)), Some(4));
    db.write(sql("DELETE FROM t WHERE k = ?", &[4]));
    db.write(insert(7));
    assert_eq!(db.rows(), [(1, 1), (2, 1), (3, 30), (7, 1)]);
    assert_eq!(db.counters().waits, 0);
    let blocker = db.begin(Exclusive);
    let commits = [2, 0, 1].map(|number| db.send_commit(txns[number]));
    db.roll_back(blocker);
    let positions = commits.map(|commit| db.reply(commit).applied_at().unwrap());
    assert_eq!(positions, [positions[0]; 3]);
    assert_eq!(db.rows(), [(1, 31), (2, 1), (3, 30), (4, 1), (5, 1), (6, 1), (7, 1)]);
    assert_eq!((db.counters().concurrent_commits, db.workspaces()), (3, 0));
}

#[test]
fn conflict_names_the_statement_and_leaves_nothing() {
    reaches!(ConflictAtCommit, ConflictBeforeCommit);
    // The second statement, and the write that changes its result.
    let cases = [(select(1), set(1, 7)), (insert(3), insert(3)), (append(0), insert(3))];
    // The pause before the next step, if there is one.
    let endings = [None, Some((writer_patience(), select(2))), Some((STEP, create_table()))];
    for (second, rival) in cases {
        for ending in endings.clone() {
            let mut db = Clients::new().patient();
            let txn = db.begin_with(Concurrent, &[set(2, 5), second.clone()]);
            let write = db.send(Op::Write, rival.clone());
            assert_done(&db.reply(write));
            let (before, named) =
                (db.rows(), format!("statement 2 ({})", second.statements()[0].sql));
            if let Some((pause, step)) = ending {
                db.world.run(pause);
                assert_conflict(&db.world.run_step(db.at, txn, step), &named);
            }
            assert_conflict(&db.world.commit(db.at, txn, None), &named);
            assert_conflict(&db.world.run_step(db.at, txn, select(2)), &named);
            assert_eq!((db.rows(), db.workspaces(), db.lock_holder()), (before, 0, None));
            assert_eq!(db.counters().conflicts, 1);
        }
    }
}

#[test]
fn write_skew_is_refused() {
    let mut db = Clients::new();
    let steps = [[select(1), set(2, 0)], [select(2), set(1, 0)]];
    let txns = steps.map(|steps| db.begin_with(Concurrent, &steps));
    // The first commit waits for the claim of the second, which cannot wait in turn.
    let commits = txns.map(|txn| db.send_commit(txn));
    assert_eq!(commits.map(|commit| db.answer(commit)), [CONFLICT, Ok(None)]);
    assert_eq!(db.rows(), [(1, 0), (2, 1)]);
}

#[test]
fn conflict_does_not_affect_the_rest_of_the_batch() {
    let mut db = Clients::new();
    let delete = sql("DELETE FROM t WHERE k = ?", &[2]);
    let steps = [vec![delete], vec![set(1, 0), set(2, 0)], vec![insert(3)]];
    let txns = steps.map(|steps| db.begin_with(Concurrent, &steps));
    let blocker = db.begin(Exclusive);
    let commits = txns.map(|txn| db.send_commit(txn));
    db.roll_back(blocker);
    assert_eq!(commits.map(|commit| db.answer(commit)), [Ok(None), CONFLICT, Ok(None)]);
    assert_eq!(db.rows(), [(1, 1), (3, 1)]);
}

#[test]
fn failed_statement_must_fail_again() {
    for is_deleted in [false, true] {
        let mut db = Clients::new();
        let txn = db.begin(Concurrent);
        assert_eq!(db.step(txn, insert(2)), Err(1555));
        assert_eq!(db.step(txn, set(1, 5)), Ok(None));
        db.write(sql("DELETE FROM t WHERE k = ?", &[if is_deleted { 2 } else { 9 }]));
        let commit = db.send_commit(txn);
        assert_eq!(db.answer(commit), if is_deleted { CONFLICT } else { Ok(None) });
        assert_eq!(db.rows(), if is_deleted { vec![(1, 1)] } else { vec![(1, 5), (2, 1)] });
    }
}

#[test]
fn step_that_observes_a_claimed_row_waits_for_its_holder() {
    reaches!(StepRepeatedUnderClaims);
    for commits in [true, false] {
        let mut db = Clients::new();
        let (holder, waiter) = (db.begin_with(Concurrent, &[bump(1)]), db.begin(Concurrent));
        let step = db.send_step(waiter, bump(1));
        // A holder that stays active keeps its claims.
        for _ in 0..4 {
            assert!(db.waits(step, reader_patience() / 2));
            db.step(holder, add(2, 1)).unwrap();
        }
        if commits {
            db.commit(holder);
        } else {
            db.roll_back(holder);
        }
        assert_eq!(db.answer(step), Ok(Some(2 + i64::from(commits))));
        db.commit(waiter);
        assert_eq!((db.counters().waits, db.workspaces()), (1, 0));
    }
}

#[test]
fn insert_of_the_same_new_key_waits_and_then_sees_the_row() {
    let mut db = Clients::new();
    let (holder, waiter) = (db.begin_with(Concurrent, &[insert(9)]), db.begin(Concurrent));
    let step = db.send_step(waiter, insert(9));
    assert!(db.waits(step, MOMENT));
    db.commit(holder);
    assert_eq!(db.answer(step), Err(1555));
    db.commit(waiter);
    assert_eq!(db.counters().conflicts, 0);
}

#[test]
fn commit_of_an_increment_waits_for_a_transaction_that_has_seen_the_row() {
    let mut db = Clients::new();
    let [observer, blind] = [bump(1), add(1, 10)].map(|step| db.begin_with(Concurrent, &[step]));
    let commit = db.send_commit(blind);
    assert!(db.waits(commit, MOMENT));
    db.commit(observer);
    assert_eq!(db.answer(commit), Ok(None));
    assert_eq!(db.rows()[0], (1, 12));
}

#[test]
fn clients_that_observe_one_row_queue_instead_of_conflicting() {
    let scripts: [Script; 3] = [
        |seen| seen.is_empty().then(|| bump(1)),
        |seen| [add(2, 1), append(0), bump(1), bump(2)].get(seen.len()).cloned(),
        read_then_write,
    ];
    for script in scripts {
        let mut db = Clients::new();
        db.run_scripts(Concurrent, script);
        assert_eq!((db.rows()[0], db.workspaces()), ((1, 161), 0));
        assert_eq!(db.counters().concurrent_commits, 160);
    }
}

#[test]
fn different_queries_that_read_the_same_row_take_turns() {
    let mut db = Clients::new();
    let (holder, waiter) = (db.begin_with(Concurrent, &[select_all()]), db.begin(Concurrent));
    let step = db.send_step(waiter, select(2));
    assert!(db.waits(step, MOMENT));
    db.step(holder, set(2, 7)).unwrap();
    db.commit(holder);
    assert_eq!(db.answer(step), Ok(Some(7)));
    db.step(waiter, set(2, 8)).unwrap();
    db.commit(waiter);
}

#[test]
fn commit_of_an_increment_waits_for_a_transaction_that_has_only_read_the_row_so_far() {
    let mut db = Clients::new();
    let [reader, blind] = [select(1), add(1, 10)].map(|step| db.begin_with(Concurrent, &[step]));
    let commit = db.send_commit(blind);
    assert!(db.waits(commit, MOMENT));
    db.step(reader, set(1, 2)).unwrap();
    db.commit(reader);
    assert_eq!(db.answer(commit), Ok(None));
    assert_eq!(db.rows()[0], (1, 12));
}

#[test]
fn transactions_that_mostly_read_claim_no_rows() {
    let mut db = Clients::new();
    for query in [select_all(), select(1)] {
        for writes in [false, false, false, false, true] {
            let steps = [query.clone(), add(2, 1)];
            let txn = db.begin_with(Concurrent, &steps[..=usize::from(writes)]);
            db.commit(txn);
        }
    }
    let readers = [select_all(), select(1)].map(|query| db.begin_with(Concurrent, &[query]));
    readers.into_iter().for_each(|txn| db.commit(txn));
    assert_eq!(db.counters().waits, 0);
}

#[test]
fn a_few_vain_waits_do_not_end_the_claims_of_a_query() {
    let mut db = Clients::new();
    let (mut holder, mut waits) = (db.begin_with(Concurrent, &[select(1)]), 0);
    loop {
        db.step(holder, add(2, 1)).unwrap();
        let next = db.begin(Concurrent);
        let step = db.send_step(next, select(1));
        if !db.waits(step, MOMENT) {
            break;
        }
        db.commit(holder);
        assert_eq!(db.answer(step), Ok(Some(1)));
        (holder, waits) = (next, waits + 1);
        assert!(waits < 100, "a row that never changes is claimed for ever");
    }
    assert!(waits > 16, "{waits}");
}

#[test]
fn deadlock_is_resolved_at_once_and_one_transaction_conflicts() {
    reaches!(ClaimDeadlock);
    let mut db = Clients::new();
    let [first, second] = [1, 2].map(|key| db.begin_with(Concurrent, &[bump(key)]));
    let blocked = db.send_step(first, bump(2));
    assert!(db.waits(blocked, MOMENT));
    assert_eq!(db.step(second, bump(1)), Ok(Some(2)));
    db.commit(second);
    assert_eq!(db.answer(blocked), CONFLICT);
    assert_eq!((db.rows(), db.workspaces()), (vec![(1, 2), (2, 2)], 0));
}

#[test]
fn claims_of_an_idle_transaction_lapse_sooner_if_it_has_not_written() {
    for (step, expected, patience) in [(select(1), 1, reader_patience()), (bump(1), 2, idle_max())]
    {
        let mut db = Clients::new().patient();
        let idle = db.begin_with(Concurrent, std::slice::from_ref(&step));
        let waiter = db.begin_with(Concurrent, &[add(2, 1)]);
        let request = db.send_step(waiter, step);
        assert_eq!(db.answer_after(request, patience), Ok(Some(expected)));
        db.step(waiter, set(1, 7)).unwrap();
        db.commit(waiter);
        db.world.run_step(db.at, idle, set(1, 9));
        assert_conflict(&db.world.commit(db.at, idle, None), "statement 1");
        assert_eq!(db.rows()[0], (1, 7));
    }
}

#[test]
fn reader_that_has_waited_keeps_its_snapshot_if_an_earlier_read_has_changed() {
    reaches!(ReaderKeptItsSnapshot);
    let mut db = Clients::new();
    let reader = db.begin_with(Concurrent, &[select(2)]);
    let writer = db.begin_with(Concurrent, &[select(1), set(1, 7), set(2, 7)]);
    let read = db.send_step(reader, select(1));
    assert!(db.waits(read, MOMENT));
    db.commit(writer);
    assert_eq!(db.answer(read), Ok(Some(1)));
    assert_eq!(db.step(reader, select(2)), Ok(Some(1)));
    db.commit(reader);
    assert_eq!((db.counters().conflicts, db.workspaces()), (0, 0));
}

#[test]
fn transactions_that_keep_conflicting_take_the_lock_for_a_while() {
    reaches!(ConflictingTransactionLocked);
    let mut db = Clients::new();
    for _ in 0..4 {
        let txn = db.begin_with(Concurrent, &[select(1), add(2, 1)]);
        db.write(add(1, 1));
        assert_conflict(&db.world.commit(db.at, txn, None), "statement 1");
    }
    let unrelated = db.begin_with(Concurrent, &[append(0)]);
    db.commit(unrelated);
    let txn = db.begin_with(Concurrent, &[select(1)]);
    let rival = db.send(Op::Write, add(1, 1));
    assert!(db.waits(rival, MOMENT));
    assert_eq!(db.step(txn, add(2, 1)), Ok(None));
    db.commit(txn);
    assert_eq!(db.answer(rival), Ok(None));
    for _ in 0..12 {
        let txn = db.begin_with(Concurrent, &[select(1), add(2, 1)]);
        db.commit(txn);
    }
    db.begin_with(Concurrent, &[select(1), add(2, 1)]);
    assert_eq!((db.lock_holder(), db.counters().conflict_escalations), (None, 13));
}

#[test]
fn retry_takes_the_lock_however_late_it_comes() {
    let mut db = Clients::new();
    for _ in 0..4 {
        let txn = db.begin_with(Concurrent, &[bump(1)]);
        db.write(add(1, 1));
        assert_conflict(&db.world.commit(db.at, txn, None), "statement 1");
        db.world.run(SECOND * 60);
    }
    let txn = db.begin_with(Concurrent, &[bump(1)]);
    assert_eq!(db.lock_holder(), Some(txn));
    db.commit(txn);
}

#[test]
fn step_that_a_workspace_cannot_run_takes_the_lock_and_keeps_the_earlier_changes() {
    reaches!(ConcurrentEscalated);
    let cases: [(Limit, _, _); 4] = [
        (|_| {}, create_table(), 0),
        (|limits| limits.journal_bytes_max = 2000, large_step(), 100),
        (|limits| limits.all_journals_bytes_max = 2000, large_step(), 100),
        (|limits| limits.workspace_bytes_max = 500, large_step(), 100),
    ];
    for (limit, step, added) in cases {
        for is_overtaken in [false, true] {
            let mut db = Clients::with(&Settings::default(), limit);
            let txn = db.begin_with(Concurrent, &[add(1, 1), append(30)]);
            assert_eq!(db.lock_holder(), None);
            if is_overtaken {
                db.write(add(2, 1));
            }
            db.step(txn, step.clone()).unwrap();
            assert_eq!((db.lock_holder(), db.workspaces()), (Some(txn), 0));
            db.commit(txn);
            let rows = db.rows();
            assert_eq!(rows[..3], [(1, 2), (2, 1 + i64::from(is_overtaken)), (3, 30)]);
            assert_eq!(rows.len(), 3 + added);
            assert_eq!(db.counters().statement_escalations, 1);
        }
    }
}

#[test]
fn setting_makes_deferred_and_immediate_transactions_concurrent() {
    for (concurrent_transactions, locks) in
        [(false, [true, true, true, false]), (true, [false, false, true, false])]
    {
        let host_settings =
            SqlSettings { concurrent_transactions, ..SqlSettings::default() }.encoded();
        let settings = Settings { host_settings, ..Settings::default() };
        let mut db = Clients::with(&settings, |_| {});
        let has_locked = [Deferred, Immediate, Exclusive, Concurrent].map(|mode| {
            let txn = db.begin_with(mode, &[add(1, 1)]);
            let holder = db.lock_holder();
            db.commit(txn);
            holder == Some(txn)
        });
        assert_eq!((has_locked, db.rows()[0]), (locks, (1, 5)));
    }
}

#[test]
fn transaction_ends_with_its_term_or_a_restore() {
    let depose: fn(&mut Clients) = |db| {
        db.world.partition(&[db.owner], &[db.at, 3 - db.owner - db.at]);
        db.world.run(SECOND * 4);
        db.world.heal();
        db.world.run(SECOND * 10);
    };
    let restore: fn(&mut Clients) = |db| {
        // The content stays the same, so the journals would repeat.
        let file = db.world[0].engine(db.log).to_file();
        stuck::restore(&mut db.world, db.log, file);
    };
    for (end, cause) in [(depose, "changed"), (restore, "restored")] {
        let mut db = Clients::new();
        let [reader, writer] = [select(1), add(2, 1)].map(|it| db.begin_with(Concurrent, &[it]));
        end(&mut db);
        assert_eq!(db.workspaces(), 0);
        assert_lost(&db.world.run_step(db.at, reader, select(1)), cause);
        assert_lost(&db.world.commit(db.at, writer, None), cause);
        assert_eq!(db.rows(), [(1, 1), (2, 1)]);
    }
}

#[test]
fn stopping_owner_waits_for_the_open_transaction() {
    let mut db = Clients::new();
    let txn = db.begin_with(Concurrent, &[add(1, 1)]);
    db.world.stop(db.owner);
    db.world.run(SECOND / 2);
    assert_eq!(db.step(txn, add(2, 1)), Ok(None));
    db.commit(txn);
    assert_eq!(db.world.await_stop(SECOND, db.owner), StopReason::Left);
    assert_eq!(db.rows(), [(1, 2), (2, 2)]);
}

#[test]
fn resent_commit_applies_once() {
    for has_key in [true, false] {
        let mut db = Clients::new();
        let key = has_key.then(|| open_session(&mut db.world, db.at));
        let txn = db.begin_with(Concurrent, &[add(1, 1)]);
        let op = db.world.commit_op(txn, key);
        // The duplicates arrive at every stage of the first attempt, and after it.
        let commits = [STEP; 20].map(|pause| {
            db.world.run(pause);
            db.send(op.clone(), Work::default())
        });
        let [first, duplicates @ ..] = commits.map(|commit| db.reply(commit));
        let at = first.applied_at().unwrap();
        for reply in duplicates {
            match reply {
                Reply::Failed(RequestError::OutcomeUnknown) if !has_key => {}
                _ if has_key => assert_eq!(reply, first),
                _ => assert_eq!(reply, Reply::Failed(RequestError::AlreadyDone { at })),
            }
        }
        assert_eq!(db.rows()[0], (1, 2));
    }
}

#[test]
fn commit_is_applied_at_most_once_whenever_the_owner_fails() {
    let mut outcomes = BTreeSet::new();
    for (delay, is_killed) in (0..8).flat_map(|delay| [(delay, true), (delay, false)]) {
        let mut db = Clients::new();
        let key = open_session(&mut db.world, db.at);
        let txn = db.begin_with(Concurrent, &[add(1, 1)]);
        let first = db.send(db.world.commit_op(txn, Some(key)), Work::default());
        db.world.run(STEP * delay);
        if is_killed {
            db.world.kill(db.owner);
        } else {
            db.world.partition(&[db.owner], &[db.at, 3 - db.owner - db.at]);
        }
        db.reply(first);
        db.world.run(SECOND * 3);
        db.world.heal();
        db.world.run(SECOND * 5);
        let retry = db.world.commit(db.at, txn, Some(key));
        if !is_success(&retry) {
            assert_lost(&retry, "changed");
        }
        assert_eq!(db.rows()[0], (1, 1 + i64::from(is_success(&retry))), "{delay} {is_killed}");
        outcomes.insert(is_success(&retry));
    }
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn request_that_times_out_waiting_for_the_lock_leaves_the_transaction_open() {
    for commits in [true, false] {
        let mut db = Clients::new();
        let (txn, blocker) = (db.begin_with(Concurrent, &[add(1, 1)]), db.begin(Exclusive));
        let (op, sql) = match commits {
            true => (Op::Commit(txn, 1, None, false), Work::default()),
            false => (Op::Step(txn, 1), create_table()),
        };
        let late = db.world.submit(db.owner, ("demo", None), op, sql, SECOND);
        let reply = await_reply(&mut db.world, db.owner, late);
        assert_eq!(reply, Reply::Failed(RequestError::Busy));
        db.roll_back(blocker);
        assert_eq!(db.rows()[0], (1, 1));
        assert_eq!(db.step(txn, select(1)), Ok(Some(2)));
        db.commit(txn);
        assert_eq!(db.rows()[0], (1, 2));
    }
}

#[test]
fn rollback_releases_a_transaction_wherever_its_step_waits() {
    // It waits for its workspace, for a claim, or for the lock.
    for (step, latency) in [(select(2), SECOND), (bump(1), STEP), (create_table(), STEP)] {
        let mut db = Clients::new();
        let [holder, txn] = [bump(1), add(2, 1)].map(|step| db.begin_with(Concurrent, &[step]));
        let blocker = db.begin(Exclusive);
        db.world[db.owner].workspace_latency = latency;
        let request = db.send_step(txn, step);
        assert!(db.waits(request, MOMENT));
        db.roll_back(txn);
        assert_lost(&db.reply(request), "rolled it back");
        db.roll_back(blocker);
        db.commit(holder);
        db.world.run(latency);
        assert_eq!((db.rows(), db.workspaces(), db.lock_holder()), (vec![(1, 2), (2, 1)], 0, None));
    }
}

#[test]
fn idle_transaction_delays_no_writer_and_gives_up_its_workspace() {
    reaches!(JournalRebased);
    let mut db = Clients::new();
    let txn = db.begin_with(Concurrent, &[bump(1), append(30)]);
    db.write(set(2, 7));
    assert_eq!(db.workspaces(), 1);
    db.world.run(writer_patience());
    assert_eq!(db.workspaces(), 0);
    db.world.run(SECOND * 10);
    assert_eq!([1, 2, 3].map(|key| db.step(txn, select(key))), [2, 7, 30].map(|it| Ok(Some(it))));
    db.commit(txn);
    assert_eq!(db.rows(), [(1, 2), (2, 7), (3, 30)]);
}

#[test]
fn number_of_transactions_is_limited_until_one_ends() {
    let mut db = Clients::with(&Settings::default(), |limits| limits.transactions_max = 2);
    let [first, _] = [Concurrent, Deferred].map(|mode| db.begin(mode));
    let op = db.world.begin_op(Concurrent);
    let refused = db.send(op, Work::default());
    assert_eq!(db.reply(refused), Reply::Failed(RequestError::Busy));
    let locked = db.begin_with(Immediate, &[add(1, 1)]);
    db.commit(locked);
    db.roll_back(first);
    db.begin(Concurrent);
}

#[test]
fn workspaces_are_limited_and_readers_keep_theirs_longest() {
    reaches!(WorkspaceEvicted);
    let mut db = Clients::with(&Settings::default(), |limits| limits.workspaces_max = 2);
    let reader = db.begin_with(Concurrent, &[select(1)]);
    let writers = [3, 4, 5].map(|id| (db.begin_with(Concurrent, &[insert(id), add(1, 1)]), id));
    assert_eq!(db.workspaces(), 2);
    // The reader's claim lapses.
    db.world.run(reader_patience());
    for (txn, id) in writers {
        assert_eq!(db.step(txn, select(id)), Ok(Some(1)));
        db.commit(txn);
    }
    assert_eq!(db.step(reader, select(1)), Ok(Some(1)));
    assert_eq!(db.rows(), [(1, 4), (2, 1), (3, 1), (4, 1), (5, 1)]);
}

#[test]
fn journals_share_a_limit_and_return_their_part_however_they_end() {
    let bytes = large_step().bytes() * 3 / 2;
    let mut db = Clients::with(&Settings::default(), |it| it.all_journals_bytes_max = bytes);
    let [first, second] = [Concurrent; 2].map(|mode| db.begin_with(mode, &[large_step()]));
    assert_eq!(db.lock_holder(), Some(second));
    db.roll_back(second);
    db.step(first, create_table()).unwrap();
    db.roll_back(first);
    let rolled_back = db.begin_with(Concurrent, &[large_step()]);
    db.roll_back(rolled_back);
    let committed = db.begin_with(Concurrent, &[large_step()]);
    db.commit(committed);
    let deletions = (100..200).map(|key| sql("DELETE FROM t WHERE k = ?", &[key]));
    db.write(Work::new(deletions.flat_map(Work::into_statements).collect()));
    db.begin_with(Concurrent, &[large_step()]);
    assert_eq!((db.lock_holder(), db.counters().statement_escalations), (None, 2));
}

#[test]
fn workspace_is_closed_although_its_step_waits_for_a_reader() {
    let mut db = Clients::with(&Settings::default(), |limits| limits.queries_max = 1);
    let (txn, slow) = (db.begin_with(Concurrent, &[select(1)]), db.begin(Concurrent));
    db.world[db.owner].workspace_latency = SECOND * 3;
    db.send_step(slow, select(2));
    let step = db.send_step(txn, select(1));
    assert!(db.waits(step, MOMENT));
    assert_eq!(db.workspaces(), 1);
    db.roll_back(txn);
    assert_eq!(db.workspaces(), 0);
}

#[test]
fn holder_of_the_lock_stays_open_if_its_commit_finds_no_quorum() {
    let settings = Settings { write_quorum: QuorumRule::All, ..Settings::default() };
    let mut db = Clients::with(&settings, |_| {});
    let txn = db.begin_with(Deferred, &[select(1), set(1, 5)]);
    db.world.kill(3 - db.owner - db.at);
    db.world.run(SECOND * 2);
    let reply = db.world.commit(db.at, txn, None);
    assert!(matches!(reply, Reply::Failed(RequestError::NoQuorum { .. })), "{reply:?}");
    assert_eq!((db.lock_holder(), db.rows()), (Some(txn), vec![(1, 1), (2, 1)]));
}

#[test]
fn workspace_is_closed_on_time_although_its_result_was_withheld() {
    let mut db = Clients::new();
    let (holder, waiter) = (db.begin_with(Concurrent, &[bump(1)]), db.begin(Concurrent));
    let step = db.send_step(waiter, bump(1));
    assert!(db.waits(step, writer_patience() * 3 / 4));
    db.roll_back(holder);
    assert_eq!((db.answer(step), db.workspaces()), (Ok(Some(2)), 1));
    db.world.run(writer_patience() / 2);
    assert_eq!(db.workspaces(), 0);
    db.commit(waiter);
}

#[test]
fn read_that_has_waited_sees_the_batches_of_that_time() {
    let mut db = Clients::new();
    let (holder, waiter) = (db.begin_with(Concurrent, &[select(1)]), db.begin(Concurrent));
    let read = db.send_step(waiter, select(1));
    assert!(db.waits(read, MOMENT));
    db.write(add(1, 1));
    db.roll_back(holder);
    assert_eq!(db.answer(read), Ok(Some(2)));
}
