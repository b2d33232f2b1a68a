//! Generated ids are those of a serial execution, and writers take turns at the end of a table.

use super::clients::*;
use super::*;
use quorate_node::sql::TransactionMode::{Concurrent, Exclusive};

fn append_to_other() -> Work {
    sql("INSERT INTO u (v) VALUES (?)", &[0])
}

fn with_other_table() -> Clients {
    let mut db = Clients::new();
    db.write(sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[]));
    db
}

#[test]
fn inserts_take_turns_and_leave_no_gaps() {
    for commits in [true, false] {
        let mut db = Clients::new();
        let (holder, waiter) = (db.begin_with(Concurrent, &[append(1)]), db.begin(Concurrent));
        let step = db.send_step(waiter, append(2));
        for id in 4..8 {
            assert!(db.waits(step, reader_patience() / 2));
            assert_eq!(db.step(holder, append(1)), Ok(Some(id)));
        }
        if commits {
            db.commit(holder);
        } else {
            db.roll_back(holder);
        }
        let id = if commits { 8 } else { 3 };
        assert_eq!(db.answer(step), Ok(Some(id)));
        db.commit(waiter);
        assert_eq!((db.rows().pop(), db.workspaces()), (Some((id, 2)), 0));
    }
}

#[test]
fn id_never_commits_below_a_later_one() {
    let mut db = Clients::new().patient();
    let (idle, other) = (db.begin_with(Concurrent, &[append(1)]), db.begin(Concurrent));
    let step = db.send_step(other, append(2));
    assert_eq!(db.answer_after(step, idle_max()), Ok(Some(3)));
    db.commit(other);
    // The id is free again, but not the next one.
    assert_eq!(db.write(append(3)), Some(4));
    db.write(sql("DELETE FROM t WHERE k = ?", &[3]));
    let commit = db.send_commit(idle);
    assert_eq!(db.answer(commit), CONFLICT);
    assert_eq!(db.rows(), [(1, 1), (2, 1), (4, 3)]);
}

#[test]
fn whatever_may_move_the_end_waits_for_its_holder_and_other_writes_pass() {
    reaches!(WriterAwaitsTableEnd);
    let rivals: [fn(&mut Clients) -> CommandId; 6] = [
        |db| db.send(Op::Write, append(0)),
        |db| db.send(Op::Write, insert(9)),
        |db| db.send(Op::Write, sql("DELETE FROM T WHERE k = ?", &[2])),
        |db| {
            let op = db.world.begin_op(Exclusive);
            db.send(op, Work::default())
        },
        |db| {
            let txn = db.begin_with(Concurrent, &[insert(9)]);
            db.send_commit(txn)
        },
        |db| {
            let txn = db.begin_with(Concurrent, &[sql("DELETE FROM t WHERE k = ?", &[2])]);
            db.send_commit(txn)
        },
    ];
    for (rival, is_idle) in rivals.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut db = with_other_table().patient();
        let holder = db.begin_with(Concurrent, &[append(7)]);
        db.write(add(1, 1));
        db.write(append_to_other());
        let request = rival(&mut db);
        assert!(db.waits(request, MOMENT));
        // Its own turn at another table does not come after those that wait for it.
        assert_eq!(db.step(holder, append_to_other()), Ok(Some(2)));
        if is_idle {
            assert!(db.waits(request, idle_max() - MOMENT));
            assert!(!db.waits(request, MOMENT * 3));
        } else {
            db.commit(holder);
            db.answer(request).unwrap();
        }
    }
}

#[test]
fn waiter_whose_time_is_up_is_busy_and_the_holder_commits() {
    let impatient = || {
        let mut work = append(2);
        work.busy_timeout = Some(SECOND);
        work
    };
    let limits = || [(append(2), SECOND * 3, SECOND * 3), (impatient(), SECOND * 9, SECOND)];
    for is_step in [false, true] {
        for (work, timeout, waited) in limits() {
            let mut db = Clients::new();
            let (holder, waiter) = (db.begin_with(Concurrent, &[append(1)]), db.begin(Concurrent));
            let op = if is_step { Op::Step(waiter, 0) } else { Op::Write };
            let start = db.world.now;
            let request = db.world.submit(db.owner, ("demo", None), op, work, timeout);
            let reply = await_reply(&mut db.world, db.owner, request);
            assert_eq!(reply, Reply::Failed(RequestError::Busy));
            assert!(db.world.now.since(start).abs_diff(waited) <= MOMENT * 2);
            db.commit(holder);
            assert_eq!(db.step(waiter, append(2)), Ok(Some(4)));
            db.commit(waiter);
        }
    }
}

#[test]
fn holder_that_is_kept_alive_keeps_the_end() {
    let mut db = Clients::new().patient();
    let holder = db.begin_with(Concurrent, &[append(1)]);
    let write = db.send(Op::Write, append(2));
    for _ in 0..6 {
        assert!(db.waits(write, idle_max() / 2));
        db.send(Op::KeepAlive(holder), Work::default());
    }
    db.commit(holder);
    assert_eq!(db.answer(write), Ok(Some(4)));
}

#[test]
fn id_follows_those_of_writers_that_came_first() {
    let mut db = Clients::new().patient();
    // One has committed since the snapshot, and one holds the lock.
    let txn = db.begin_with(Concurrent, &[add(1, 1)]);
    db.write(append(0));
    assert_eq!(db.step(txn, append(0)), Ok(Some(4)));
    db.commit(txn);
    let (locked, txn) = (db.begin_with(Exclusive, &[append(0)]), db.begin(Concurrent));
    let step = db.send_step(txn, append(0));
    assert!(db.waits(step, idle_max() - SECOND));
    db.commit(locked);
    assert_eq!(db.answer(step), Ok(Some(6)));
    db.commit(txn);

    // Like any writer, it ends a transaction that idles with the lock for too long.
    let (locked, txn) = (db.begin(Exclusive), db.begin(Concurrent));
    let step = db.send_step(txn, append(0));
    assert_eq!(db.answer_after(step, idle_max()), Ok(Some(7)));
    assert_lost(&db.world.commit(db.at, locked, None), "idle limit");
    db.commit(txn);
}

#[test]
fn request_for_the_lock_is_not_starved_and_closes_no_cycle() {
    let mut db = with_other_table();
    let (holder, later) = (db.begin_with(Concurrent, &[append(0)]), db.begin(Concurrent));
    let op = db.world.begin_op(Exclusive);
    let begin = db.send(op, Work::default());
    assert!(db.waits(begin, MOMENT));
    let step = db.send_step(later, append_to_other());
    assert!(db.waits(step, MOMENT));
    // Both wait for the holder, which must not wait behind them.
    assert_eq!(db.step(holder, append_to_other()), Ok(Some(1)));
    db.commit(holder);
    let exclusive = began(&db.reply(begin));
    assert!(db.waits(step, MOMENT));
    db.commit(exclusive);
    assert_eq!(db.answer(step), Ok(Some(2)));
}

#[test]
fn inserts_in_opposite_orders_cost_one_conflict() {
    let mut db = with_other_table();
    let [first, second] = [append(0), append_to_other()].map(|it| db.begin_with(Concurrent, &[it]));
    let blocked = db.send_step(first, append_to_other());
    assert!(db.waits(blocked, MOMENT));
    assert_eq!(db.step(second, append(5)), Ok(Some(3)));
    db.commit(second);
    assert_eq!(db.answer(blocked), Ok(Some(2)));
    let commit = db.send_commit(first);
    assert_eq!(db.answer(commit), CONFLICT);
    assert_eq!(db.rows().pop(), Some((3, 5)));
}

#[test]
fn clients_that_insert_a_parent_and_children_never_conflict() {
    let mut db = with_other_table();
    db.run_scripts(Concurrent, |seen| match seen.len() {
        0 => Some(append_to_other()),
        1..4 => Some(append(seen[0].unwrap())),
        _ => None,
    });
    let children = (0..480).map(|number| (3 + number, 1 + number / 3));
    assert_eq!(db.rows()[2..], Vec::from_iter(children));
    assert_eq!(db.counters().concurrent_commits, 160);
}
