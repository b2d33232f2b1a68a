//! Tests of replaying transactions after a failover.

use quorate_raft::ids::{ClusterId, LogId};
use quorate_raft::marks::reaches;

use super::super::*;
use super::transactions::begin;
use super::world::*;
use crate::{
    Consistency, Op, RequestError, Statement, Statements, TransactionId, TransactionKey,
    TransactionMode,
};

/// A transaction that has inserted the key 1 and then lost its owner.
fn interrupted() -> (World, TransactionId) {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 1);
    world.change_owner();
    (world, txn)
}

/// Checks that the request lost its transaction, and that nothing is left open or was committed.
#[track_caller]
fn assert_lost(world: &mut World, ticket: TicketId, expected: &str) {
    world.deliver_and_run_for(2000);
    let result = &world.results[&ticket];
    let Err(RequestError::TransactionLost { reason }) = result else { panic!("{result:?}") };
    assert!(reason.to_string().contains(expected), "{reason}");
    assert!(world.open.is_none() && world.snapshots.is_empty() && world.keys.is_empty());
    assert_eq!(world.client.usage().journal_bytes, 0);
}

#[track_caller]
fn assert_unknown(world: &mut World, ticket: TicketId) {
    world.deliver_and_run_for(2000);
    let result = &world.results[&ticket];
    assert!(matches!(result, Err(RequestError::Unconfirmed(_))), "{result:?}");
}

#[test]
fn repeated_commit_of_a_replayed_transaction_is_not_reported_as_lost() {
    let (mut world, txn) = interrupted();
    world.request_ok(world.commit(txn), 0);
    let again = world.request(world.commit(txn), 0, 1000);
    assert_unknown(&mut world, again);
    assert_eq!(world.keys, [(1, 1)].into());
}

#[test]
fn commit_that_follows_a_pending_or_canceled_one_is_not_reported_as_lost() {
    for (is_canceled, rolls_back) in [(false, false), (true, false), (true, true)] {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        world.request_ok(world.step(txn), 1);
        let first = world.request(world.commit(txn), 0, 1000);
        world.deliver_to_server();
        world.change_owner();
        if is_canceled {
            world.cancel(first);
        }
        if rolls_back {
            world.request_ok(Op::Rollback(txn), 0);
        }
        let again = world.request(world.commit(txn), 0, 1000);
        assert_unknown(&mut world, again);
        assert_eq!(world.keys, [(1, 1)].into());
    }
}

#[test]
fn commit_after_a_certain_loss_is_reported_as_lost() {
    for op in [World::step, World::commit] {
        let (mut world, txn) = interrupted();
        world.rowid += 1;
        let first = world.request(op(&world, txn), 2, 1000);
        assert_lost(&mut world, first, "different results");
        let again = world.request(Op::outcome_of(txn), 0, 1000);
        assert_lost(&mut world, again, "");
    }
}

#[test]
fn commit_of_a_transaction_that_was_given_up_only_asks_for_its_outcome() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 1);
    let (commit, open) = (world.commit(txn), world.open.clone());
    world.request_ok(Op::Rollback(txn), 0);
    // As if the rollback had not arrived.
    world.open = open;
    let late = world.request(commit, 0, 1000);
    world.run_until_idle();
    assert!(!world.succeeded(late) && world.keys.is_empty(), "{:?}", world.results);
}

#[test]
fn commit_without_changes_that_the_owner_has_forgotten_is_replayed() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.submit("demo", world.step(txn), Statement::new("SELECT 1"), 1000);
    world.run_until_idle();
    let finish = world.request(world.commit(txn), 0, 5000);
    world.open = None;
    world.close_all();
    world.deliver_and_run_for(1000);
    assert!(world.succeeded(finish), "{:?}", world.results);
}

#[test]
fn transaction_survives_repeated_owner_changes() {
    reaches!(TransactionReplayed, CommitReplayed);
    let (mut world, txn) = interrupted();
    let failed = world.request(world.step(txn), -1, 1000);
    world.run_until_idle();
    assert!(matches!(world.results[&failed], Err(RequestError::Sql(_))));
    world.change_owner();
    world.request_ok(world.step(txn), 2);
    world.change_owner();
    world.request_ok(world.commit(txn), 0);
    assert_eq!(world.keys, [(1, 1), (2, 1)].into());
    assert_eq!(world.client.usage().journal_bytes, 0);
}

#[test]
fn replay_restarts_if_it_is_interrupted_at_any_point() {
    for messages in 0..12 {
        let (mut world, txn) = interrupted();
        let finish = world.request(world.commit(txn), 0, 5000);
        (0..messages).for_each(|_| _ = world.deliver_to_server() || world.deliver_to_client());
        world.change_owner();
        world.close_all();
        world.deliver_and_run_for(1000);
        assert!(world.succeeded(finish), "{messages}: {:?}", world.results);
        assert_eq!(world.keys, [(1, 1)].into(), "{messages}");
    }
}

#[test]
fn commit_in_doubt_is_resolved_instead_of_replayed() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 1);
    let finish = world.request(world.commit(txn), 0, 5000);
    world.deliver_to_server();
    world.change_owner();
    world.close_all();
    world.deliver_and_run_for(1000);
    assert!(world.succeeded(finish), "{:?}", world.results);
    assert_eq!((world.begun, &world.keys), (1, &[(1, 1)].into()));
}

#[test]
fn different_result_ends_the_transaction() {
    for op in [World::step, World::commit] {
        let (mut world, txn) = interrupted();
        world.rowid += 1;
        let ticket = world.request(op(&world, txn), 2, 1000);
        assert_lost(&mut world, ticket, "different results");
    }
}

#[test]
fn transaction_is_not_replayed_across_a_restore_or_drop() {
    for is_dropped in [false, true] {
        let (mut world, txn) = interrupted();
        match is_dropped {
            true => world.log = LogId(LOG.0 + 1),
            false => world.sessions.clear(),
        }
        let step = world.request(world.step(txn), 2, 1000);
        assert_lost(&mut world, step, if is_dropped { "was dropped" } else { "was restored" });
    }
}

/// The client holds a session of the cluster that it fails over to, but the transaction began in
/// another one. Verifying only the session would commit it in the wrong cluster.
#[test]
fn transaction_is_not_replayed_in_another_cluster_that_has_its_session() {
    let mut world = World::of(3);
    let earlier = begin(&mut world);
    world.request_ok(Op::Rollback(earlier), 0);
    let with_session = std::mem::replace(&mut world.cluster, ClusterId(2));
    let txn = begin(&mut world);
    world.cluster = with_session;
    world.change_owner();
    let step = world.request(world.step(txn), 1, 1000);
    assert_lost(&mut world, step, "another cluster");
}

#[test]
fn transaction_that_the_owner_ended_is_not_replayed() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.open = None;
    let step = world.request(world.step(txn), 1, 1000);
    assert_lost(&mut world, step, "unknown to the owner");
    assert_eq!(world.begun, 1);
}

#[test]
fn oversized_transaction_continues_but_is_not_replayed() {
    let mut world = World::with_config(3, |config| config.replay_bytes_max = 1000);
    world.run_until_idle();
    let txn = begin(&mut world);
    for key in 0..20 {
        world.request_ok(world.step(txn), key);
        assert!(world.client.usage().journal_bytes <= 1000);
    }
    world.change_owner();
    let finish = world.request(world.commit(txn), 0, 1000);
    assert_lost(&mut world, finish, "too large");
}

#[test]
fn journals_of_transactions_that_never_end_are_evicted() {
    let mut world = World::with_config(3, |config| config.replay_bytes_max = 400);
    world.run_until_idle();
    for key in 0..100 {
        let txn = begin(&mut world);
        world.request_ok(world.step(txn), key);
        world.open = None;
    }
    assert!((1..=16 * 400).contains(&world.client.usage().journal_bytes));
}

#[test]
fn pending_commit_identifies_a_replayed_transaction_after_its_journal_was_evicted() {
    let mut world = World::with_config(3, |config| config.limits.journals_max = 1);
    world.run_until_idle();
    let txn = begin(&mut world);
    world.change_owner();
    world.request_ok(world.step(txn), 1);
    let (replayed, _) = world.open.clone().expect("the transaction is open");
    assert_ne!(replayed, txn);
    world.request(world.commit(txn), 0, 1000);
    world.to_servers.clear();
    let mode = TransactionMode::ReadOnly(Consistency::Local);
    world.request_ok(Op::Begin(TransactionKey(99), mode), 0);
    assert_eq!(world.client.current_transaction(txn), replayed);
}

#[test]
fn transaction_with_a_canceled_or_overlapping_step_is_not_replayed() {
    for is_canceled in [false, true] {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        let first = world.request(world.step(txn), 1, 1000);
        if is_canceled {
            world.cancel(first);
        }
        world.request_ok(Op::Step(txn, 1), 2);
        world.change_owner();
        let finish = world.request(Op::Commit(txn, 2, None, false), 0, 1000);
        assert_lost(&mut world, finish, "overlapped or were canceled");
    }
}

#[test]
fn partly_replayed_transaction_cannot_be_committed() {
    let (mut world, txn) = interrupted();
    let step = world.request(world.step(txn), 2, 1000);
    while world.open.is_none() {
        assert!(world.deliver_to_server() || world.deliver_to_client());
    }
    // The response to the `Resume` is in flight.
    let finish = world.request(world.commit(txn), 0, 1000);
    assert_lost(&mut world, finish, "owner changed");
    assert_lost(&mut world, step, "owner changed");
}

#[test]
fn transaction_with_a_step_through_another_client_is_not_replayed() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.run_step(&Statements::new(vec![insert(1)]));
    world.request_ok(Op::Step(txn, 1), 2);
    world.change_owner();
    let step = world.request(Op::Step(txn, 1), 0, 1000);
    assert_lost(&mut world, step, "another client");
    // That client may also have committed it.
    let finish = world.request(Op::Commit(txn, 1, None, false), 0, 1000);
    assert_unknown(&mut world, finish);

    let (mut world, id) = interrupted_snapshot();
    let read = world.request(Op::Step(id, 2), 0, 1000);
    assert_lost(&mut world, read, "another client");
}

#[test]
fn canceled_replay_is_rolled_back() {
    let (mut world, txn) = interrupted();
    let step = world.request(world.step(txn), 2, 1000);
    while world.open.is_none() {
        assert!(world.deliver_to_server() || world.deliver_to_client());
    }
    world.cancel(step);
    world.run_until_idle();
    assert_eq!(world.open, None);
}

#[test]
fn rollback_ends_the_replayed_transaction() {
    let (mut world, txn) = interrupted();
    world.request_ok(world.step(txn), 2);
    world.request_ok(Op::Rollback(txn), 0);
    assert_eq!(world.open, None);
}

/// A snapshot that has been read twice and then lost its holder.
fn interrupted_snapshot() -> (World, TransactionId) {
    let mut world = World::of(3);
    let mode = TransactionMode::ReadOnly(Consistency::Local);
    let opened = world.request_ok(Op::Begin(TransactionKey(0), mode), 0);
    let id = world.response(opened).transaction.expect("an id");
    world.request_ok(world.step(id), 0);
    world.change_owner();
    (world, id)
}

#[test]
fn snapshot_moves_to_another_copy_if_its_reads_match() {
    let (mut world, id) = interrupted_snapshot();
    for _ in 0..2 {
        let read = world.request_ok(world.step(id), 0);
        assert_eq!(world.response(read).rows.len(), 1);
        assert_eq!((world.begun, world.snapshots.len()), (2, 1));
    }
    world.request_ok(world.commit(id), 0);
    assert!(world.snapshots.is_empty());
    assert_eq!(world.client.usage().journal_bytes, 0);
}

#[test]
fn snapshot_outlives_a_server_that_stops_while_it_forwards_a_step() {
    let mut world = World::of(3);
    let mode = TransactionMode::ReadOnly(Consistency::Local);
    let opened = world.request_ok(Op::Begin(TransactionKey(0), mode), 0);
    let id = world.response(opened).transaction.expect("an id");
    world.set_behavior(world.server(), Behavior::Stopped);
    let read = world.request(world.step(id), 0, 1000);
    world.deliver_and_run_for(500);
    world.response(read);
    assert_eq!(world.begun, 1, "a replay could have had other results");
}

#[test]
fn snapshot_is_lost_if_its_reads_differ_or_its_database_was_dropped() {
    let (mut world, id) = interrupted_snapshot();
    world.rowid += 1;
    let read = world.request(world.step(id), 0, 1000);
    assert_lost(&mut world, read, "different results");

    let (mut world, id) = interrupted_snapshot();
    world.log = LogId(LOG.0 + 1);
    let read = world.request(world.step(id), 0, 1000);
    assert_lost(&mut world, read, "dropped");
}

#[test]
fn timeout_distinguishes_a_slow_request_from_a_silent_server() {
    for (behavior, expected) in
        [(Behavior::Hangs, "still running or waiting on server"), (Behavior::Frozen, "responded")]
    {
        let mut world = World::of(3);
        world.set_all(&behavior);
        let read = world.request(Op::Read(Consistency::Local), 0, 1000);
        world.deliver_and_run_for(1000);
        let error = world.results[&read].clone().expect_err("it timed out").to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn replay_at_the_same_owner_keeps_the_lock() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    let step = world.request(world.step(txn), 1, 5000);
    world.deliver_to_server();
    world.close_all();
    for _ in 0..1000 {
        while world.deliver_to_server() || world.deliver_to_client() {
            assert!(world.open.is_some(), "another writer could take the lock");
        }
        world.tick(1);
    }
    assert!(world.succeeded(step), "{:?}", world.results);
}
