//! Requests that run for longer than their timeout.

use super::*;
use quorate_node::Input;
use quorate_node::shard::Supervision;
use quorate_node::wire::{self, Packet};

/// Makes the owner's next engine call take `duration`, and sends a request through `at`.
fn send_slow(
    world: &mut World,
    (owner, at): (usize, usize),
    op: Op,
    duration: Duration,
) -> CommandId {
    if op == Op::Write {
        assert_done(&write(world, at, empty_write()));
    }
    let latency = std::mem::replace(&mut world.machines[owner].engine, duration);
    world.machines[owner].engine_is_working = true;
    let id = world.sql(at, "demo", op, insert(1));
    world.run(SECOND / 10);
    world.machines[owner].engine = latency;
    id
}

#[test]
fn working_write_outlives_its_timeout_and_waiters_do_not() {
    let (mut world, log, owner, other) = owner_and_follower();
    let slow = send_slow(&mut world, (owner, other), Op::Write, SECOND * 45);
    let waiter = world.sql(other, "demo", Op::Write, insert(2));
    world.run(SECOND * 40);
    assert_eq!(world.machines[other].sql_replies[&waiter], Reply::Failed(RequestError::Busy));
    assert!(!world.machines[other].sql_progress.contains(&waiter));
    assert!(world.leads(owner, log), "a working engine is not stalled");
    world.run(SECOND * 6);
    assert_done(&world.machines[other].sql_replies[&slow]);
    assert_eq!(keys(&world, other, log), [1]);
}

#[test]
fn session_survives_a_transaction_that_outlasts_it() {
    let (mut world, log, owner, other) = owner_and_follower();
    world.machines[owner].config.shards.as_mut().unwrap().session_time_to_live = SECOND * 10;
    world.restart(owner);
    world.run(SECOND * 15);
    assert_eq!(super::owner(&world, log), owner);
    let key = open_session(&mut world, other);
    let transaction = world.begin(other, TransactionMode::Immediate);
    let step = send_slow(&mut world, (owner, other), Op::Step(transaction, 0), SECOND * 25);
    world.run(SECOND * 26);
    assert_matches!(world.machines[other].sql_replies[&step], Reply::Stepped { .. });
    let commit = Op::Commit(transaction, 1, Some(key), false);
    let first = world.query(other, "demo", commit.clone(), Work::default());
    assert_done(&first);
    assert_eq!(world.query(other, "demo", commit, Work::default()), first);
}

#[test]
fn write_that_stops_making_progress_runs_once_at_the_next_owner() {
    let (mut world, log, owner, other) = owner_and_follower();
    let slow = send_slow(&mut world, (owner, other), Op::Write, SECOND * 100);
    world.run(SECOND * 15);
    assert!(!world.machines[other].sql_replies.contains_key(&slow));
    world.machines[owner].engine_is_working = false;
    world.run(SECOND * 12);
    assert_done(&world.machines[other].sql_replies[&slow]);
    assert!(!world.leads(owner, log));
    assert_eq!(keys(&world, other, log), [1]);
}

#[test]
fn write_is_interrupted_and_rolled_back_when_its_client_or_forwarder_is_gone() {
    for kill in [false, true] {
        let (mut world, log, owner, other) = owner_and_follower();
        let id = send_slow(&mut world, (owner, other), Op::Write, SECOND * 8);
        world.run(SECOND * 2);
        assert!(!world.machines[owner].supervision.contains(&Supervision::InterruptWriter));
        if kill {
            world.kill(other)
        } else {
            world.input(other, Input::CancelSql { id })
        }
        world.run(SECOND * 2);
        assert!(world.machines[owner].supervision.contains(&Supervision::InterruptWriter));
        world.run(SECOND * 5);
        assert_done(&write(&mut world, owner, insert(2)));
        world.run(SECOND / 10);
        assert_eq!(keys(&world, owner, log), [2]);
    }
}

#[test]
fn progress_of_an_unknown_request_is_answered_with_a_cancellation() {
    let mut world = cluster(2, &Defaults::default());
    world.run(SECOND * 5);
    let (link, sent) = (world.link_between(0, 1).unwrap(), world.packets);
    let bytes = wire::encode_packet(&Packet::SqlProgress { id: 1 }).into();
    world.input(0, Input::Cluster(ClusterInput::Packet { link, bytes }));
    assert_eq!(world.packets - sent, 1);
}

#[test]
fn slow_upkeep_of_the_feed_is_not_cancelled_for_lack_of_a_client() {
    let (mut world, _) = demo(1);
    (world[0].engine, world[0].engine_is_working) = (SECOND * 3, true);
    let change_feed = Some(FeedSettings::default());
    let host_settings = SqlSettings { change_feed, ..SqlSettings::default() }.encoded();
    configure(&mut world, 0, Settings { host_settings, ..Settings::default() });
    world.run(SECOND * 3);
    assert!(world[0].supervision.contains(&Supervision::Probe));
    assert!(!world[0].supervision.contains(&Supervision::InterruptWriter));
}

#[test]
fn cancelled_begin_never_takes_the_lock() {
    use quorate_node::sql::TransactionMode::Immediate;
    for (is_forwarded, loses_owner) in [(false, false), (true, false), (true, true)] {
        let (mut world, log, owner, other) = owner_and_follower();
        let at = if is_forwarded { other } else { owner };
        let holder = world.begin(owner, Immediate);
        let op = world.begin_op(Immediate);
        let id = world.sql(at, "demo", op, Work::default());
        world.run(SECOND / 10);
        if loses_owner {
            world.kill(owner);
            world.run(STEP * 2);
        }
        world.input(at, Input::CancelSql { id });
        world.run(SECOND / 10);
        world.sql(other, "demo", Op::Rollback(holder), Work::default());
        assert_eq!(await_reply(&mut world, at, id), Reply::Failed(RequestError::TimedOut));
        world.run(SECOND * 2);
        assert_eq!(world.shard(other, log).lock_holder(), None);
    }
}
