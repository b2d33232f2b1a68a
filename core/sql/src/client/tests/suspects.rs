//! Tests of how a client reports the servers that have left a request unanswered.

use super::super::*;
use super::transactions::begin;
use super::world::*;
use crate::{Consistency, Op, RequestError, Suspects};

/// Delivers messages until the client sends a request that `matches`, and returns its suspects.
fn next_suspects(world: &mut World, matches: impl Fn(&Op) -> bool) -> Option<Suspects> {
    for _ in 0..1000 {
        if let Some((_, ToServer::Sql { request, .. })) = world.to_servers.front()
            && matches(&request.op)
        {
            return request.transaction.suspects.clone();
        }
        if !(world.deliver_to_server() || world.deliver_to_client()) {
            world.tick(10);
        }
    }
    panic!("no such request: {:?}", world.results);
}

#[test]
fn suspects_accumulate_over_attempts_and_replays() {
    for kind in ["write", "read", "step", "commit"] {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        world.request_ok(world.step(txn), 1);
        let op = match kind {
            "write" => Op::Write,
            "read" => Op::Read(Consistency::Linearizable),
            "step" => world.step(txn),
            _ => world.commit(txn),
        };
        let is_own = |op: &Op| op.runs_statements() && !matches!(op, Op::Resume(_));
        let mut expected = Suspects::default();
        world.request(op, 2, 10_000);
        assert_eq!(next_suspects(&mut world, is_own).as_ref(), Some(&expected), "{kind}");

        // The server behind the client's own fails.
        let (own, owner) = (world.server(), process(NodeId(9)));
        world.set_behavior(own, Behavior::Fails(RequestError::Interrupted(owner)));
        world.deliver_to_server();
        world.heal();
        world.change_owner();
        expected.add(owner);
        assert_eq!(next_suspects(&mut world, is_own).as_ref(), Some(&expected), "{kind}");

        // The client is leaving its server, which may be the one with the broken link, and may no
        // longer wait for its answer.
        let ask_to_be_named = |_| {
            let to = world.conns[&world.to_servers[0].0];
            let own = (1..=3).find(|it| address(*it) == to).unwrap();
            let error = RequestError::WouldRunOn(process(NodeId(own.into())));
            world.set_behavior(own, Behavior::Fails(error));
            world.deliver_to_server();
            world.heal();
            (next_suspects(&mut world, is_own).as_ref() != Some(&expected)).then_some(own)
        };
        let own = (0..2).find_map(ask_to_be_named).expect(kind);
        let executor = process(NodeId(own.into()));
        expected.set_executor(executor);
        assert_eq!(next_suspects(&mut world, is_own).as_ref(), Some(&expected), "{kind}");

        world.crash(own);
        world.change_owner();
        expected.add(executor);
        let in_transaction = matches!(kind, "step" | "commit");
        let runs_again = |op: &Op| op.runs_statements() && is_own(op) != in_transaction;
        assert_eq!(next_suspects(&mut world, runs_again), Some(expected), "{kind}");
    }
}

#[test]
fn write_that_a_server_will_not_run_again_fails_at_once() {
    let mut world = World::of(3);
    world.write_ok(0);
    let write = world.write(1, 10_000);
    world.set_all(&Behavior::Fails(RequestError::crashed_twice(false)));
    world.close_all();
    world.deliver_and_run_for(1000);
    assert_eq!(world.results[&write], Err(RequestError::crashed_twice(false)));
}

#[test]
fn server_that_only_holds_a_retried_write_does_not_become_a_suspect() {
    let mut world = World::of(3);
    world.write_ok(0);
    world.write(1, 10_000);
    let mut expected = Suspects::default();
    expected.add(process(NodeId(world.server().into())));
    for _ in 0..2 {
        world.crash(world.server());
        assert_eq!(next_suspects(&mut world, Op::runs_statements).as_ref(), Some(&expected));
    }
}

/// The reply that names the executing process arrives after the write's deadline, but before the
/// timer fires. The client must not send the write again.
#[test]
fn expired_write_is_not_sent_to_the_process_that_would_run_it() {
    let mut world = World::of(3);
    world.write_ok(0);
    let own = world.server();
    world.set_behavior(own, Behavior::Fails(RequestError::WouldRunOn(process(NodeId(own.into())))));
    let write = world.write(1, 40);
    while world.deliver_to_server() {}
    world.now = world.now + std::time::Duration::from_millis(50);
    while world.deliver_to_client() {}
    assert!(world.results[&write].is_err());
    assert!(!world.to_servers.iter().any(|(_, message)| matches!(message, ToServer::Sql { .. })));
}
