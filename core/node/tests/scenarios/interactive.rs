//! Interactive transactions on complete nodes. Any node accepts the calls, and the owner runs them.

use super::*;
use quorate_node::sql::TransactionMode::{Immediate, ReadOnly};

fn send_begin(world: &mut World, at: usize) -> CommandId {
    let op = world.begin_op(Immediate);
    world.sql(at, "demo", op, Work::default())
}

fn call(world: &mut World, at: usize, op: Op) -> Reply {
    world.query(at, "demo", op, Work::default())
}

#[test]
fn any_node_forwards_each_call_to_the_owner() {
    let (mut world, log, owner, other) = owner_and_follower();
    let third = (owner + 2) % 3;
    let txn = world.begin(other, Immediate);
    let first = world.run_step(other, txn, insert(1));
    assert_matches!(first, Reply::Stepped { .. });
    let Reply::Stepped { rows } = world.run_step(third, txn, select_all()) else {
        panic!("the step failed");
    };
    assert_eq!(rows[0].rows, [[Value::Integer(1), Value::Integer(1)]]);
    assert_done(&world.commit(owner, txn, None));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1]));
    let txn = world.begin(third, Immediate);
    world.run_step(third, txn, insert(2));
    assert_done(&call(&mut world, other, Op::Rollback(txn)));
    assert_lost(&world.commit(owner, txn, None), "rolled it back");
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1, 3]));
}

#[test]
fn busy_timeout_limits_only_the_wait_for_a_lock() {
    let (mut world, log, owner, other) = owner_and_follower();
    let within = |key, timeout| {
        let mut work = insert(key);
        work.busy_timeout = Some(timeout);
        work
    };
    assert_done(&write(&mut world, other, within(1, std::time::Duration::ZERO)));
    let txn = world.begin(owner, Immediate);
    let short = world.sql(other, "demo", Op::Write, within(2, SECOND / 10));
    let long = world.sql(other, "demo", Op::Write, within(3, SECOND));
    world.run(SECOND / 2);
    assert_done(&world.commit(owner, txn, None));
    assert_eq!(await_reply(&mut world, other, short), Reply::Failed(RequestError::Busy));
    assert_done(&await_reply(&mut world, other, long));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, owner, log), [1, 3]);
}

#[test]
fn client_that_asks_again_keeps_its_place_in_the_queue() {
    let (mut world, _, owner, other) = owner_and_follower();
    // Without a session, the writes would wait at the follower and not in the owner's queue.
    assert_done(&write(&mut world, other, insert(2)));
    let txn = world.begin(owner, Immediate);
    let [second, first, third] = [0, 500, 50].map(|waited_ms| {
        let mut work = insert(1);
        work.waited_ms = waited_ms;
        let id = world.sql(other, "demo", Op::Write, work);
        world.run(SECOND / 10);
        id
    });
    assert_done(&world.commit(owner, txn, None));
    assert_done(&await_reply(&mut world, other, first));
    for late in [second, third] {
        assert_matches!(await_reply(&mut world, other, late), Reply::Failed(RequestError::Sql(_)));
    }
}

#[test]
fn idle_holder_keeps_the_lock_while_it_is_alive_and_for_at_most_a_minute() {
    for (alive, idle, survives) in [(50, 52, true), (20, 27, false), (62, 62, false)] {
        let (mut world, _, _, other) = owner_and_follower();
        let txn = world.begin(other, Immediate);
        for second in 0..idle {
            if second < alive {
                world.sql(other, "demo", Op::KeepAlive(txn), Work::default());
            }
            world.sql(other, "demo", Op::Write, insert(second));
            world.run(SECOND);
        }
        match world.commit(other, txn, None) {
            reply if survives => assert_done(&reply),
            reply => assert_lost(&reply, "idle limit"),
        }
    }
}

#[test]
fn transaction_is_lost_with_its_owner() {
    let (mut world, log, owner, other) = owner_and_follower();
    let txn = world.begin(other, Immediate);
    world.run_step(other, txn, insert(1));
    world.kill(owner);
    assert_lost(&world.run_step(other, txn, insert(2)), "");
    assert_lost(&world.commit(other, txn, None), "changed");
    assert_done(&call(&mut world, other, Op::Rollback(txn)));
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, other, log), [3]);
}

#[test]
fn step_in_flight_on_a_broken_link_loses_the_transaction() {
    let (mut world, log, owner, other) = owner_and_follower();
    let txn = world.begin(other, Immediate);
    let id = world.sql(other, "demo", Op::Step(txn, 0), insert(1));
    world.cut(owner, other);
    assert_lost(&await_reply(&mut world, other, id), "");
    // The owner rolls back after the idle timeout, and other writes continue.
    let third = (owner + 2) % 3;
    assert_done(&write(&mut world, third, insert(2)));
    assert_eq!(keys(&world, owner, log), [2]);
}

#[test]
fn commit_in_a_session_is_applied_at_most_once_across_a_failover() {
    let (mut world, log, owner, other) = owner_and_follower();
    let key = open_session(&mut world, other);
    let txn = world.begin(other, Immediate);
    world.run_step(other, txn, insert(1));
    let id = world.sql(other, "demo", world.commit_op(txn, Some(key)), Work::default());
    world.run(SECOND / 500);
    world.kill(owner);
    let result = await_reply(&mut world, other, id);
    world.run(SECOND / 10);
    match &result {
        Reply::Done { .. } => assert_eq!(keys(&world, other, log), [1]),
        Reply::Failed(RequestError::TransactionLost { .. } | RequestError::OutcomeUnknown) => {}
        other => panic!("{other:?}"),
    }
    let retry = world.commit(other, txn, Some(key));
    match keys(&world, other, log).as_slice() {
        [1] => assert!(is_success(&retry), "{retry:?}"),
        [] => assert_lost(&retry, "changed"),
        other => panic!("{other:?}"),
    }
    let foreign = IdempotencyKey { cluster: ClusterId(key.cluster.0 ^ 1), ..key };
    let foreign = world.commit(other, txn, Some(foreign));
    assert_eq!(foreign, Reply::Failed(RequestError::SessionExpired));
}

#[test]
fn dropping_the_database_ends_the_transaction_and_replies_to_all() {
    let (mut world, log) = demo(1);
    let txn = world.begin(0, Immediate);
    world.command(0, Command::Change(drop_database("demo")));
    let step = world.sql(0, "demo", Op::Step(txn, 0), insert(1));
    let begin = send_begin(&mut world, 0);
    world.wait(SECOND, |w| w.node(0).shard(log).is_none());
    let result = |id| world[0].sql_replies.get(&id).cloned();
    match result(step) {
        Some(Reply::Stepped { .. }) => {}
        Some(reply) => assert_lost(&reply, "dropped"),
        None => panic!("no reply"),
    }
    let begin = result(begin);
    assert_matches!(begin, Some(Reply::Failed(RequestError::Unavailable(_))));
    let reply = call(&mut world, 0, Op::Step(txn, 0));
    assert_matches!(reply, Reply::Failed(RequestError::UnknownDatabase { .. }));
}

#[test]
fn transaction_of_a_dropped_database_is_invalid_in_the_recreated_one() {
    let mut world = demo(1).0;
    let former = world.begin(0, Immediate);
    world.command(0, Command::Change(drop_database("demo")));
    world.run(SECOND);
    create_demo_with_table(&mut world, 0, &Settings::default());
    let txn = world.begin(0, Immediate);
    assert_eq!((txn.home, txn.number), (former.home, former.number), "only the shard differs");
    assert!(matches!(world.run_step(0, txn, insert(1)), Reply::Stepped { .. }));
    assert_lost(&world.run_step(0, former, insert(2)), "dropped");
    assert_lost(&world.commit(0, former, None), "dropped");
    let resent = call(&mut world, 0, Op::Commit(former, 0, None, true));
    assert_matches!(resent, Reply::Failed(RequestError::Unconfirmed(_)));
    assert!(
        is_success(&call(&mut world, 0, Op::Rollback(former))),
        "rolling back a lost transaction succeeds"
    );
    assert_done(&world.commit(0, txn, None));
    world.run(SECOND / 10);
    let log = log(&world, 0, "demo");
    assert_eq!(keys(&world, 0, log), [1]);
}

#[test]
fn orphaned_transaction_does_not_block_writes() {
    let (mut world, log, owner, other) = owner_and_follower();
    let (blocker, begin) = (world.begin(owner, Immediate), world.begin_op(Immediate));
    let link = forward(&mut world, other, owner, (log, Work::default(), begin), 5000);
    // The forwarding node disconnects before it receives the transaction id.
    world.input(owner, Input::Cluster(ClusterInput::LinkDown { link }));
    world.sql(owner, "demo", Op::Rollback(blocker), Work::default());
    let id = world.sql(owner, "demo", Op::Write, insert(1));
    let answered = |w: &World| w[owner].sql_replies.contains_key(&id);
    assert!(world.until(SECOND / 2, answered), "the write is blocked by an orphaned transaction");
    assert_done(&world[owner].sql_replies[&id]);
}

#[test]
fn stopping_owner_waits_for_the_open_transaction() {
    for via_owner in [true, false] {
        let (mut world, log, owner, other) = owner_and_follower();
        let third = 3 - owner - other;
        let via = if via_owner { owner } else { other };
        let txn = world.begin(via, Immediate);
        world.stop(owner);
        let next = send_begin(&mut world, third);
        for key in [1, 2] {
            world.run(SECOND / 2);
            let reply = world.run_step(via, txn, insert(key));
            assert_matches!(reply, Reply::Stepped { .. });
        }
        assert_done(&world.commit(via, txn, None));
        assert_eq!(world.await_stop(SECOND, owner), StopReason::Left);
        let transaction = began(&await_reply(&mut world, third, next));
        assert_done(&world.commit(third, transaction, None));
        assert_eq!(keys(&world, third, log), [1, 2]);
    }
}

#[test]
fn owner_whose_copy_moves_away_waits_for_the_open_transaction() {
    let (mut world, log, owner, other) = owner_and_follower();
    let txn = world.begin(other, Immediate);
    let staying = [other, 3 - owner - other].map(|at| format!("n{at}"));
    configure(&mut world, other, places(&staying.each_ref().map(String::as_str)));
    for key in [1, 2] {
        world.run(SECOND);
        assert_matches!(world.run_step(other, txn, insert(key)), Reply::Stepped { .. });
    }
    assert_done(&world.commit(other, txn, None));
    world.wait(SECOND * 10, |w| w.node(owner).shard(log).is_none());
    assert_eq!(keys(&world, other, log), [1, 2]);
}

#[test]
fn transaction_continues_through_another_node_when_its_forwarder_stops() {
    let (mut world, log, owner, other) = owner_and_follower();
    let txn = world.begin(other, Immediate);
    world.stop(other);
    assert_eq!(world.await_stop(SECOND, other), StopReason::Left);
    let third = 3 - owner - other;
    assert_matches!(world.run_step(third, txn, insert(1)), Reply::Stepped { .. });
    assert_done(&world.commit(third, txn, None));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, owner, log), [1]);
}

#[test]
fn stopping_node_answers_the_requests_that_it_has_accepted() {
    for stops_owner in [true, false] {
        let (mut world, _, owner, other) = owner_and_follower();
        let stopping = if stops_owner { owner } else { other };
        world[owner].engine = SECOND / 5;
        let write = world.sql(other, "demo", Op::Write, insert(1));
        let read = world.sql(stopping, "demo", Op::Read(Consistency::Linearizable), select_all());
        world.run(SECOND / 100);
        world.stop(stopping);
        assert_eq!(world.await_stop(SECOND * 3, stopping), StopReason::Left);
        assert_done(&await_reply(&mut world, other, write));
        assert_done(&world[stopping].sql_replies[&read]);
    }
}

#[test]
fn stopping_node_waits_for_a_limited_time() {
    let (mut world, _, owner, other) = owner_and_follower();
    world.begin(owner, ReadOnly(Consistency::Local));
    world.stop(owner);
    assert_done(&write(&mut world, other, insert(1)));
    world.run(SECOND * 4);
    assert_eq!(world[owner].stopped, None, "the snapshot is still open");
    assert_eq!(world.await_stop(SECOND * 2, owner), StopReason::Left);
}

#[test]
fn step_at_a_silent_owner_fails_once_its_successor_is_known() {
    let (mut world, log, owner, other) = owner_and_follower();
    let third = 3 - owner - other;
    let txn = world.begin(other, Immediate);
    for peer in [other, third] {
        world.block(owner, peer);
        world.block(peer, owner);
    }
    let id = world.sql(other, "demo", Op::Step(txn, 0), insert(1));
    world.wait(SECOND * 5, |w| w.leads(other, log) || w.leads(third, log));
    world.run(SECOND / 10);
    assert_lost(&world[other].sql_replies[&id], "owner changed");
}

#[test]
fn owner_without_memory_refuses_forwarded_writes_but_not_the_lock_holder() {
    reaches!(ForwardedRequestRefused);
    let (mut world, log, owner, other) = owner_and_follower();
    let budget = quorate_node::budget::MemoryBudget::new(0);
    world.machines[owner].config.request_memory = budget.clone();
    world.restart(owner);
    world.run(SECOND * 15);
    assert_eq!(super::owner(&world, log), owner);
    let txn = world.begin(other, Immediate);
    let queued = world.sql(other, "demo", Op::Write, insert(1));
    assert_eq!(write(&mut world, other, insert(2)), Reply::Failed(RequestError::Busy));
    assert_eq!((budget.used(), budget.refusals()), (insert(1).bytes(), 1));
    assert_matches!(world.run_step(other, txn, insert(3)), Reply::Stepped { .. });
    assert_done(&world.commit(other, txn, None));
    assert_done(&await_reply(&mut world, other, queued));
    assert_eq!(budget.used(), 0);
    assert_done(&write(&mut world, other, insert(4)));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, owner, log), [1, 3, 4]);
}

#[test]
fn shard_is_not_starved_by_memory_that_other_shards_hold() {
    let (mut world, log, owner, other) = owner_and_follower();
    let budget = quorate_node::budget::MemoryBudget::new(0);
    world.machines[owner].config.request_memory = budget.clone();
    world.restart(owner);
    world.run(SECOND * 15);
    assert_eq!(super::owner(&world, log), owner);
    let _held = budget.charge(100);
    assert_done(&write(&mut world, other, insert(1)));
}

#[test]
fn node_with_a_full_request_table_admits_one_request_per_shard() {
    let (mut world, log, owner, other) = owner_and_follower();
    world.machines[owner].config.node_limits.sql_requests_max = 0;
    world.restart(owner);
    world.run(SECOND * 15);
    assert_eq!(super::owner(&world, log), owner);
    let txn = world.begin(other, Immediate);
    let first = world.sql(other, "demo", Op::Write, insert(1));
    assert_eq!(write(&mut world, other, insert(2)), Reply::Failed(RequestError::Busy));
    assert_done(&world.commit(other, txn, None));
    assert_done(&await_reply(&mut world, other, first));
}

#[test]
fn commit_that_reaches_another_cluster_has_an_unknown_outcome() {
    let mut world = demo(1).0;
    let mut foreign = world.begin(0, Immediate);
    foreign.shard.cluster.0 ^= 1;
    assert_lost(&world.run_step(0, foreign, insert(1)), "another cluster");
    assert_matches!(world.commit(0, foreign, None), Reply::Failed(RequestError::Unconfirmed(_)));
}

#[test]
fn polls_of_the_feed_do_not_keep_out_a_write() {
    let (mut world, log, owner, _) = owner_and_follower();
    world[owner].config.node_limits.sql_requests_max = 1;
    world.kill(owner);
    world.start(owner);
    world.run(SECOND * 30);
    assert!(world.node(owner).shard(log).unwrap().log().is_leader());
    let after = Consistency::After(quorate_node::Index(u64::MAX));
    let poll = Op::ReadFeed(after, quorate_node::feed::FeedQuery::Page(None));
    let waiting = world.sql(owner, "demo", poll.clone(), Work::default());
    assert_eq!(call(&mut world, owner, poll), Reply::Failed(RequestError::Busy));
    assert_done(&write(&mut world, owner, insert(1)));
    assert!(!world[owner].sql_replies.contains_key(&waiting));
}

#[test]
fn confirmations_for_local_reads_do_not_keep_out_a_write() {
    let (mut world, log, owner, _) = owner_and_follower();
    world[owner].config.node_limits.sql_requests_max = 1;
    world.kill(owner);
    world.start(owner);
    world.run(SECOND * 30);
    assert!(world.leads(owner, log));
    world.sql(owner, "demo", Op::Read(Consistency::Linearizable), Work::default());
    assert_done(&write(&mut world, owner, insert(1)));
}

#[test]
fn changes_of_the_static_owner_fail_no_transaction() {
    for mode in [TransactionMode::Deferred, Immediate] {
        let mut db = super::clients::Clients::new();
        for pinned in [Some(db.at), Some(3 - db.at - db.owner), None, Some(db.owner)] {
            let config = db.world.config(db.at);
            let set = ConfigCommand::SetOwner {
                name: "demo".to_owned(),
                id: config.databases["demo"].id,
                shard: "main".to_owned(),
                owner: pinned.map(|at| config.name_of(db.world.id(at))),
            };
            db.world.command(db.at, Command::Change(set));
            db.run_scripts(mode, |seen| match seen {
                [_, _] => Some(super::clients::append(0)),
                _ => super::clients::read_then_write(seen),
            });
            assert!(pinned.is_none_or(|at| at == owner(&db.world, db.log)));
        }
        let rows = db.rows();
        assert_eq!((rows[0], rows.len()), ((1, 641), 642));
    }
}
