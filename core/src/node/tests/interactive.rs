//! Interactive transactions on complete nodes. Any node accepts the calls, and the owner runs them.

use super::*;
use crate::shard::Reply;

fn send(world: &mut World, at: usize, kind: SqlKind) -> CommandId {
    world.sql(at, "demo", kind, Transaction::default())
}

fn call(world: &mut World, at: usize, kind: SqlKind) -> Reply {
    world.query(at, "demo", kind, Transaction::default())
}

fn begin(world: &mut World, at: usize) -> TransactionId {
    match call(world, at, SqlKind::Begin) {
        Reply::Began { transaction } => transaction,
        other => panic!("{other:?}"),
    }
}

fn step(world: &mut World, at: usize, of: TransactionId, statements: Transaction) -> Reply {
    world.query(at, "demo", SqlKind::Step(of), statements)
}

fn finish(world: &mut World, at: usize, of: TransactionId, once: Option<IdempotencyKey>) -> Reply {
    call(world, at, SqlKind::Finish(of, once))
}

#[test]
fn any_node_forwards_each_call_to_the_owner() {
    let (mut world, log, owner, other) = owner_and_follower();
    let third = (owner + 2) % 3;
    let of = begin(&mut world, other);
    let first = step(&mut world, other, of, insert(1));
    assert_matches!(first, Reply::Stepped { error: None, .. });
    let Reply::Stepped { rows, error: None } = step(&mut world, third, of, select_all()) else {
        panic!("the step failed");
    };
    assert_eq!(rows[0].rows, [[Value::Integer(1), Value::Integer(1)]]);
    assert_done(&finish(&mut world, owner, of, None));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1]));
    let of = begin(&mut world, third);
    step(&mut world, third, of, insert(2));
    assert_done(&call(&mut world, other, SqlKind::Rollback(of)));
    assert_lost(&finish(&mut world, owner, of, None), "rolled it back");
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1, 3]));
}

#[test]
fn transaction_is_lost_with_its_owner() {
    let (mut world, log, owner, other) = owner_and_follower();
    let of = begin(&mut world, other);
    step(&mut world, other, of, insert(1));
    world.kill(owner);
    assert_lost(&step(&mut world, other, of, insert(2)), "");
    assert_lost(&finish(&mut world, other, of, None), "changed");
    assert_done(&call(&mut world, other, SqlKind::Rollback(of)));
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, other, log), [3]);
}

#[test]
fn step_in_flight_on_a_broken_link_loses_the_transaction() {
    let (mut world, log, owner, other) = owner_and_follower();
    let of = begin(&mut world, other);
    let id = world.sql(other, "demo", SqlKind::Step(of), insert(1));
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
    let once = open_session(&mut world, other);
    let of = begin(&mut world, other);
    step(&mut world, other, of, insert(1));
    let id = send(&mut world, other, SqlKind::Finish(of, Some(once)));
    world.run(SECOND / 500);
    world.kill(owner);
    let result = await_reply(&mut world, other, id);
    world.run(SECOND / 10);
    match &result {
        Reply::Done { .. } => assert_eq!(keys(&world, other, log), [1]),
        Reply::Failed(ShardError::TransactionLost { .. } | ShardError::OutcomeUnknown) => {}
        other => panic!("{other:?}"),
    }
    let again = finish(&mut world, other, of, Some(once));
    match keys(&world, other, log).as_slice() {
        [1] => assert!(is_done(&again), "{again:?}"),
        [] => assert_lost(&again, "changed"),
        other => panic!("{other:?}"),
    }
    let elsewhere = IdempotencyKey { cluster: ClusterId(once.cluster.0 ^ 1), ..once };
    let elsewhere = finish(&mut world, other, of, Some(elsewhere));
    assert_eq!(elsewhere, Reply::Failed(ShardError::SessionExpired));
}

#[test]
fn dropping_the_database_ends_the_transaction_and_replies_to_all() {
    let (mut world, log) = demo(1);
    let of = begin(&mut world, 0);
    world.command(0, Command::Change(drop_database("demo")));
    let step = world.sql(0, "demo", SqlKind::Step(of), insert(1));
    let begin = send(&mut world, 0, SqlKind::Begin);
    world.wait(SECOND, |w| w.node(0).shard(log).is_none());
    let result = |id| world[0].sql_replies.get(&id).cloned();
    match result(step) {
        Some(Reply::Stepped { .. }) => {}
        Some(reply) => assert_lost(&reply, "dropped"),
        None => panic!("no reply"),
    }
    let begin = result(begin);
    assert_matches!(begin, Some(Reply::Failed(ShardError::Unavailable(_))));
    let reply = call(&mut world, 0, SqlKind::Step(of));
    assert_matches!(reply, Reply::Failed(ShardError::UnknownDatabase { .. }));
}

#[test]
fn transaction_of_a_dropped_database_is_invalid_in_the_recreated_one() {
    let mut world = demo(1).0;
    let former = begin(&mut world, 0);
    world.command(0, Command::Change(drop_database("demo")));
    world.run(SECOND);
    create_demo_with_table(&mut world, 0, &Settings::default());
    let of = begin(&mut world, 0);
    assert_eq!((of.term, of.number), (former.term, former.number), "only the shard differs");
    assert!(matches!(step(&mut world, 0, of, insert(1)), Reply::Stepped { error: None, .. }));
    assert_lost(&step(&mut world, 0, former, insert(2)), "dropped");
    assert_lost(&finish(&mut world, 0, former, None), "dropped");
    assert!(
        is_done(&call(&mut world, 0, SqlKind::Rollback(former))),
        "rolling back a lost transaction succeeds"
    );
    assert_done(&finish(&mut world, 0, of, None));
    world.run(SECOND / 10);
    let log = log(&world, 0, "demo");
    assert_eq!(keys(&world, 0, log), [1]);
}

#[test]
fn orphaned_transaction_does_not_block_writes() {
    let (mut world, log, owner, other) = owner_and_follower();
    let link =
        forward(&mut world, other, owner, (log, Transaction::default(), SqlKind::Begin), 5000);
    // The forwarding node disconnects before it receives the transaction id.
    world.input(owner, Input::LinkDown { link });
    let id = world.sql(owner, "demo", SqlKind::Write, insert(1));
    let answered = |w: &World| w[owner].sql_replies.contains_key(&id);
    assert!(world.until(SECOND / 2, answered), "the write is blocked by an orphaned transaction");
    assert_done(&world[owner].sql_replies[&id]);
}
