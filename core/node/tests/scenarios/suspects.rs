//! Requests that were in flight when servers crashed.

use super::*;
use quorate_node::sql::{Applied, Reply, ServerProcess, Suspects};

fn suspecting(processes: &[ServerProcess], mut transaction: Work) -> Work {
    let suspects = transaction.suspects.insert(Suspects::default());
    for process in processes {
        suspects.set_executor(*process);
        suspects.add(*process);
    }
    transaction
}

/// Sends a request with suspects to node `at`, and again with the executor that the reply names.
fn query_as_client(world: &mut World, at: usize, op: Op, mut sql: Work) -> Reply {
    let reply = world.query(at, "demo", op.clone(), sql.clone());
    let Some(&RequestError::WouldRunOn(process)) = reply.error() else { return reply };
    sql.suspects.as_mut().unwrap().set_executor(process);
    world.query(at, "demo", op, sql)
}

#[track_caller]
fn assert_unknown(reply: &Reply) {
    assert_eq!(reply.error().map(RequestError::applied), Some(Applied::Unknown), "{reply:?}");
}

/// Three masters and the replica `n3`, which never owns the shard.
fn with_forwarder() -> (World, LogId) {
    let world = with_database(4, &with_replica("n3"), &Settings::default());
    let log = log(&world, 0, "demo");
    (world, log)
}

/// Sends a write through the replica, and lets `end` two owners while their engines run it.
fn write_across_two_owners(end: impl Fn(&mut World, usize)) -> (Reply, Vec<i64>) {
    let (mut world, log) = with_forwarder();
    let key = open_session(&mut world, 3);
    (0..3).for_each(|at| world[at].engine = SECOND * 2);
    let id = world.submit(3, ("demo", None), Op::IdempotentWrite(key), insert(1), SECOND * 60);
    for _ in 0..2 {
        let is_running = |world: &World, at: usize| {
            let shard = world[at].node.as_ref().and_then(|node| node.shard(log));
            let mut states = shard.into_iter().flat_map(|shard| shard.request_states());
            states.any(|(_, (state, _))| state == quorate_node::activity::ActivityState::Running)
        };
        world.wait(SECOND * 20, |world| (0..3).any(|at| is_running(world, at)));
        let owner = (0..3).find(|at| is_running(&world, *at)).unwrap();
        end(&mut world, owner);
        world.start(owner);
    }
    world.wait(SECOND * 30, |world| world[3].sql_replies.contains_key(&id));
    world.run(SECOND * 10);
    (world[3].sql_replies[&id].clone(), keys(&world, 0, log))
}

#[test]
fn forwarded_write_is_not_run_by_a_third_owner_after_two_have_crashed() {
    reaches!(CrashedTwice);
    let (reply, keys) = write_across_two_owners(World::kill);
    assert_unknown(&reply);
    assert!(keys.is_empty());
}

#[test]
fn owners_that_stop_gracefully_do_not_count() {
    let (reply, keys) = write_across_two_owners(|world, owner| {
        world.stop(owner);
        world.await_stop(SECOND * 20, owner);
    });
    assert_done(&reply);
    assert_eq!(keys, [1]);
}

#[test]
fn node_leaves_the_retry_to_a_client_that_keeps_suspects() {
    let (mut world, _, owner, other) = owner_and_follower();
    let write = Op::IdempotentWrite(open_session(&mut world, other));
    let requests = [(write, insert(1)), (Op::Read(Consistency::Linearizable), select_all())];
    let ids = requests.map(|(op, sql)| world.sql(other, "demo", op, suspecting(&[], sql)));
    let interrupted = Reply::Failed(RequestError::Interrupted(world.node(owner).process()));
    world.kill(owner);
    for id in ids {
        assert_eq!(await_reply(&mut world, other, id), interrupted);
    }
}

#[test]
fn request_is_only_looked_up_once_two_of_its_suspects_are_gone() {
    let (mut world, log) = demo(3);
    let key = open_session(&mut world, 0);
    let suspects = [0, 1, 2].map(|at| world.node(at).process());
    let run =
        |world: &mut World, op, sql| query_as_client(world, 0, op, suspecting(&suspects, sql));
    let write = |sequence| Op::IdempotentWrite(IdempotencyKey { sequence, ..key });
    let first = run(&mut world, write(1), insert(1));
    assert_done(&first);
    world.restart(1);
    world.run(SECOND * 5);
    assert_done(&run(&mut world, write(2), insert(2)));
    assert_done(&run(&mut world, Op::Read(Consistency::Local), select_all()));

    world.restart(2);
    world.run(SECOND * 5);
    assert_eq!(run(&mut world, write(1), insert(1)), first);
    assert_unknown(&run(&mut world, write(3), insert(3)));
    assert_unknown(&run(&mut world, Op::Read(Consistency::Local), select_all()));
    assert_eq!(keys(&world, 0, log), [1, 2]);
}

#[test]
fn request_with_a_suspect_runs_only_on_its_executor() {
    let (mut world, log, owner, other) = owner_and_follower();
    let write = Op::IdempotentWrite(open_session(&mut world, other));
    let gone = [ServerProcess { node: NodeId(9), incarnation: 1 }];
    let (owner_process, other_process) = (world.node(owner).process(), world.node(other).process());
    for (at, op, sql, executor) in [
        (owner, write.clone(), insert(1), owner_process),
        (other, write.clone(), insert(1), owner_process),
        (other, Op::Read(Consistency::Linearizable), select_all(), owner_process),
        (other, Op::Read(Consistency::Local), select_all(), other_process),
    ] {
        let reply = world.query(at, "demo", op, suspecting(&gone, sql));
        assert_eq!(reply, Reply::Failed(RequestError::WouldRunOn(executor)));
    }
    assert!(keys(&world, owner, log).is_empty());
    assert_done(&query_as_client(&mut world, other, write, suspecting(&gone, insert(1))));
}

#[test]
fn crash_of_a_server_that_has_not_accepted_a_retried_write_does_not_count() {
    let (mut world, log) = with_forwarder();
    let key = open_session(&mut world, 3);
    let leads = |world: &World, at: usize| {
        let shard = world[at].node.as_ref().and_then(|node| node.shard(log));
        shard.is_some_and(|shard| shard.log().is_leader())
    };
    let owner = (0..3).find(|at| leads(&world, *at)).unwrap();
    let id = world.submit(3, ("demo", None), Op::IdempotentWrite(key), insert(1), SECOND * 60);
    world.kill(owner);
    // The replica asks the other masters in turn, and they fail before they answer.
    let others = (0..3).filter(|at| *at != owner);
    for (at, paused) in Vec::from_iter(others.map(|at| (at, world[at].node.take()))) {
        world.run(SECOND / 10);
        world[at].node = paused;
        world.kill(at);
    }
    (0..3).for_each(|at| world.start(at));
    world.wait(SECOND * 30, |world| world[3].sql_replies.contains_key(&id));
    assert_done(&world[3].sql_replies[&id]);
}
