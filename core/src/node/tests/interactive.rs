//! Interactive transactions on complete nodes. Any node accepts the calls, and the owner runs them.

use super::databases::{
    await_reply, create_demo_with_table, insert, is_done, keys, log, owner, sql, with_database,
    write,
};
use super::lifecycle::SECOND;
use super::world::World;
use crate::configuration::{ConfigCommand, Defaults, Settings};
use crate::engine::{Transaction, Value};
use crate::ids::LogId;
use crate::shard::{IdempotencyKey, Reply, ShardError, SqlKind, TransactionId};
use crate::{Command, CommandId};

/// Three servers, the shard's log, the owner's index and another server's index.
fn three_servers() -> (World, LogId, usize, usize) {
    let world = with_database(3, &Defaults::default(), &Settings::default());
    let log = log(&world, 0, "demo");
    let owner = owner(&world, log);
    (world, log, owner, (owner + 1) % 3)
}

fn send(world: &mut World, at: usize, kind: SqlKind) -> CommandId {
    world.sql(at, "demo", kind, Transaction::default())
}

fn begin(world: &mut World, at: usize) -> TransactionId {
    let id = send(world, at, SqlKind::Begin);
    match await_reply(world, at, id) {
        Reply::Began { transaction } => transaction,
        other => panic!("{other:?}"),
    }
}

fn step(world: &mut World, at: usize, of: TransactionId, statements: Transaction) -> Reply {
    let id = world.sql(at, "demo", SqlKind::Step(of), statements);
    await_reply(world, at, id)
}

fn finish(world: &mut World, at: usize, of: TransactionId, once: Option<IdempotencyKey>) -> Reply {
    let id = send(world, at, SqlKind::Finish(of, once));
    await_reply(world, at, id)
}

#[track_caller]
fn assert_lost(reply: &Reply, cause: &str) {
    match reply {
        Reply::Failed(ShardError::TransactionLost { reason }) if reason.contains(cause) => {}
        other => panic!("{other:?} does not contain {cause:?}"),
    }
}

fn session(world: &mut World, at: usize, log: LogId) -> IdempotencyKey {
    let id = send(world, at, SqlKind::OpenSession);
    let Reply::Session { session } = await_reply(world, at, id) else {
        panic!("the session did not open")
    };
    let cluster = world.node(at).cluster().unwrap();
    IdempotencyKey { cluster, log, session, sequence: 1, acknowledged: 0 }
}

#[test]
fn any_node_forwards_each_call_to_the_owner() {
    let (mut world, log, owner, other) = three_servers();
    let third = (owner + 2) % 3;
    let of = begin(&mut world, other);
    let first = step(&mut world, other, of, insert(1));
    assert!(matches!(first, Reply::Stepped { error: None, .. }), "{first:?}");
    let all = sql("SELECT k, v FROM t ORDER BY k", &[]);
    let Reply::Stepped { rows, error: None } = step(&mut world, third, of, all) else {
        panic!("the step failed");
    };
    assert_eq!(rows[0].rows, [[Value::Integer(1), Value::Integer(1)]]);
    assert!(is_done(&finish(&mut world, owner, of, None)));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1]));
    let of = begin(&mut world, third);
    step(&mut world, third, of, insert(2));
    let id = send(&mut world, other, SqlKind::Rollback(of));
    assert!(is_done(&await_reply(&mut world, other, id)));
    assert_lost(&finish(&mut world, owner, of, None), "abandoned");
    assert!(is_done(&write(&mut world, other, insert(3))));
    world.run(SECOND / 10);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1, 3]));
}

#[test]
fn transaction_is_lost_with_its_owner() {
    let (mut world, log, owner, other) = three_servers();
    let of = begin(&mut world, other);
    step(&mut world, other, of, insert(1));
    world.kill(owner);
    assert_lost(&step(&mut world, other, of, insert(2)), "");
    assert_lost(&finish(&mut world, other, of, None), "changed");
    let id = send(&mut world, other, SqlKind::Rollback(of));
    assert!(is_done(&await_reply(&mut world, other, id)));
    assert!(is_done(&write(&mut world, other, insert(3))));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, other, log), [3]);
}

#[test]
fn step_in_flight_on_a_broken_link_loses_the_transaction() {
    let (mut world, log, owner, other) = three_servers();
    let of = begin(&mut world, other);
    let id = world.sql(other, "demo", SqlKind::Step(of), insert(1));
    world.cut(owner, other);
    assert_lost(&await_reply(&mut world, other, id), "");
    // The owner rolls back after the idle timeout, and other writes continue.
    let third = (owner + 2) % 3;
    assert!(is_done(&write(&mut world, third, insert(2))));
    assert_eq!(keys(&world, owner, log), [2]);
}

#[test]
fn commit_in_a_session_is_applied_at_most_once_across_a_failover() {
    let (mut world, log, owner, other) = three_servers();
    let once = session(&mut world, other, log);
    let of = begin(&mut world, other);
    step(&mut world, other, of, insert(1));
    let id = send(&mut world, other, SqlKind::Finish(of, Some(once)));
    world.run(SECOND / 500);
    world.kill(owner);
    let result = await_reply(&mut world, other, id);
    world.run(SECOND / 10);
    match &result {
        Reply::Done { .. } => assert_eq!(keys(&world, other, log), [1]),
        _ => {
            assert!(
                matches!(
                    &result,
                    Reply::Failed(ShardError::TransactionLost { .. } | ShardError::OutcomeUnknown)
                ),
                "{result:?}"
            );
        }
    }
    let again = finish(&mut world, other, of, Some(once));
    match keys(&world, other, log).as_slice() {
        [1] => assert!(is_done(&again), "{again:?}"),
        [] => assert_lost(&again, "changed"),
        other => panic!("{other:?}"),
    }
    let elsewhere = IdempotencyKey { cluster: crate::ClusterId(once.cluster.0 ^ 1), ..once };
    let elsewhere = finish(&mut world, other, of, Some(elsewhere));
    assert_eq!(elsewhere, Reply::Failed(ShardError::SessionExpired));
}

#[test]
fn dropping_the_database_ends_the_transaction_and_replies_to_all() {
    let mut world = with_database(1, &Defaults::default(), &Settings::default());
    let log = log(&world, 0, "demo");
    let of = begin(&mut world, 0);
    let drop = ConfigCommand::DropDatabase { name: "demo".to_owned() };
    world.command(0, Command::Change(drop));
    let step = world.sql(0, "demo", SqlKind::Step(of), insert(1));
    let begin = send(&mut world, 0, SqlKind::Begin);
    assert!(world.until(SECOND, |w| w.node(0).shard(log).is_none()));
    let result = |id| world.machines[0].sql_replies.get(&id).cloned();
    match result(step) {
        Some(Reply::Stepped { .. }) => {}
        Some(reply) => assert_lost(&reply, "dropped"),
        None => panic!("no reply"),
    }
    let begin = result(begin);
    assert!(matches!(begin, Some(Reply::Failed(ShardError::Unavailable(_)))), "{begin:?}");
    let id = send(&mut world, 0, SqlKind::Step(of));
    let reply = await_reply(&mut world, 0, id);
    assert!(matches!(reply, Reply::Failed(ShardError::UnknownDatabase { .. })), "{reply:?}");
}

#[test]
fn transaction_of_a_dropped_database_is_invalid_in_the_recreated_one() {
    let mut world = with_database(1, &Defaults::default(), &Settings::default());
    let former = begin(&mut world, 0);
    let name = "demo".to_owned();
    world.command(0, Command::Change(ConfigCommand::DropDatabase { name }));
    world.run(SECOND);
    create_demo_with_table(&mut world, 0, &Settings::default());
    let of = begin(&mut world, 0);
    assert_eq!((of.term, of.number), (former.term, former.number), "only the shard differs");
    assert!(matches!(step(&mut world, 0, of, insert(1)), Reply::Stepped { error: None, .. }));
    assert_lost(&step(&mut world, 0, former, insert(2)), "dropped");
    assert_lost(&finish(&mut world, 0, former, None), "dropped");
    let id = send(&mut world, 0, SqlKind::Rollback(former));
    assert!(is_done(&await_reply(&mut world, 0, id)), "rolling back a lost transaction succeeds");
    assert!(is_done(&finish(&mut world, 0, of, None)));
    world.run(SECOND / 10);
    let log = log(&world, 0, "demo");
    assert_eq!(keys(&world, 0, log), [1]);
}

#[test]
fn orphaned_transaction_does_not_block_writes() {
    use crate::wire::{Packet, encode_packet};
    let (mut world, log, owner, other) = three_servers();
    let (link, _) = world.link_between(owner, other).expect("the nodes are connected");
    let (transaction, kind) = (Transaction::default(), SqlKind::Begin);
    let packet = Packet::Sql { id: 1, log, transaction, kind, timeout_ms: 5000 };
    world.input(owner, crate::Input::Packet { link, bytes: encode_packet(&packet).into() });
    // The forwarding node disconnects before it receives the transaction id.
    world.input(owner, crate::Input::LinkDown { link });
    let id = world.sql(owner, "demo", SqlKind::Write, insert(1));
    let answered = |w: &World| w.machines[owner].sql_replies.contains_key(&id);
    assert!(world.until(SECOND / 2, answered), "the write is blocked by an orphaned transaction");
    assert!(is_done(&world.machines[owner].sql_replies[&id]));
}
