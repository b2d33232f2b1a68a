//! Tests of how requests reach the owner of their shard, and of what happens if they cannot.

use quorate_raft::ids::{ConfigVersion, LogId, NodeId, Term};
use quorate_raft::marks::reaches;

use super::super::*;
use super::world::*;
use crate::{Consistency, Op, Position, Reply, RequestError, TransactionKey, TransactionMode};

const READ: Op = Op::Read(Consistency::AsConfigured);

/// A client whose current server is 2, while server 1 owns the shard.
fn at_follower(servers: u8, config: impl FnOnce(&mut ClientConfig)) -> World {
    let mut world = World::with_config(servers, |it| {
        (it.seeds, it.strategy) = (vec![address(2)], Strategy::default());
        config(it);
    });
    world.run_until_idle();
    world
}

/// The same, once it is connected to the owner as well.
fn at_owner() -> World {
    let mut world = at_follower(3, |_| {});
    world.write_ok(0);
    assert_eq!(server_of(&mut world, READ), 1);
    world
}

/// Runs a request, which must succeed without any delay, and returns the server that got it.
#[track_caller]
fn server_of(world: &mut World, op: Op) -> u128 {
    world.set_applied(world.index);
    world.servers.values_mut().for_each(|server| server.requests = 0);
    world.request_ok(op, 7);
    let used = Vec::from_iter(world.servers.values().filter(|server| server.requests > 0));
    assert_eq!(used.len(), 1);
    used[0].node.0
}

/// Has these servers send the layout.
fn announce(world: &mut World, servers: &[u8]) {
    for (id, to) in &world.conns {
        if servers.iter().any(|server| address(*server) == *to) {
            world.to_client.push_back((*id, ToClient::Layout(world.layout.clone())));
        }
    }
    world.run_until_idle();
}

fn elect(world: &mut World, owner: u128) {
    world.change_owner();
    let shard = &mut world.layout.shards[0];
    (shard.owner, shard.term) = (Some(NodeId(owner)), Term(shard.term.0 + 1));
}

fn dials(world: &World, server: u8) -> usize {
    world.dialed.iter().filter(|to| **to == address(server)).count()
}

#[test]
fn requests_go_to_the_owner_unless_they_ask_for_a_nearby_copy() {
    let mut world = at_owner();
    for op in [Op::Write, READ, Op::Read(Consistency::Linearizable)] {
        assert_eq!(server_of(&mut world, op), 1);
    }
    assert_eq!(server_of(&mut world, Op::Read(Consistency::Local)), 2);
    assert_eq!((world.server(), world.dialed.len()), (2, 2));
}

#[test]
fn other_strategies_do_not_seek_the_owner() {
    let mut world = at_follower(3, |config| config.strategy = Strategy::Sticky);
    assert_eq!([(); 3].map(|()| server_of(&mut world, Op::Write)), [2; 3]);
}

#[test]
fn default_reads_stay_in_the_data_center() {
    let mut world = at_follower(3, |config| config.data_center = Some("even".to_owned()));
    world.write_ok(0);
    assert_eq!([Op::Write, READ].map(|op| server_of(&mut world, op)), [1, 2]);
}

#[test]
fn read_only_transaction_continues_at_its_holder() {
    let mut world = at_owner();
    let begin = Op::Begin(TransactionKey(9), TransactionMode::ReadOnly(Consistency::AsConfigured));
    let begun = world.request_ok(begin, 0);
    let step = world.step(world.response(begun).transaction.unwrap());
    let snapshots = world.snapshots.clone();
    elect(&mut world, 2);
    world.snapshots = snapshots;
    announce(&mut world, &[1, 2]);
    assert_eq!([step, READ].map(|op| server_of(&mut world, op)), [1, 2]);
}

#[test]
fn unusable_owner_delays_no_request_and_causes_no_event() {
    let faults: [fn(&mut World); 5] = [
        |world| world.crash(1),
        |world| world.set_behavior(1, Behavior::Frozen),
        |world| world.refuse(1, Some(("the token is unknown", true))),
        |world| _ = world.barred.insert(address(1)),
        |world| world.servers.get_mut(&address(1)).unwrap().node = NodeId(9),
    ];
    for fault in faults {
        let mut world = at_follower(3, |_| {});
        fault(&mut world);
        world.events.clear();
        for _ in 0..600 {
            assert_eq!(server_of(&mut world, Op::Write), 2);
            world.run_for(100);
        }
        assert!(dials(&world, 1) <= 8, "{:?}", world.dialed);
        assert_eq!(world.events, []);

        world.heal();
        world.refuse(1, None);
        world.barred.clear();
        world.servers.get_mut(&address(1)).unwrap().node = NodeId(1);
        world.run_for(33_000);
        world.write_ok(0);
        assert_eq!(server_of(&mut world, READ), 1);
    }
}

#[test]
fn owner_whose_connections_keep_breaking_is_dialled_rarely() {
    let mut world = at_follower(3, |_| {});
    world.set_behavior(1, Behavior::AppliesAndDisconnects);
    for key in 0..600 {
        world.write_ok(key);
        world.run_for(100);
    }
    assert!((2..=8).contains(&dials(&world, 1)), "{:?}", world.dialed);
    assert!(world.keys.values().all(|count| *count == 1));
}

#[test]
fn requests_leave_a_frozen_owner_as_soon_as_it_is_replaced() {
    let mut world = at_owner();
    let begun = world.request_ok(world.begin(), 0);
    let id = world.response(begun).transaction.unwrap();
    world.set_behavior(1, Behavior::Frozen);
    let ops = [Op::Write, Op::Read(Consistency::Linearizable), world.step(id)];
    let tickets = ops.map(|op| world.request(op, 1, 10_000));
    world.deliver_and_run_for(300);
    assert!(tickets.iter().all(|ticket| !world.results.contains_key(ticket)));
    elect(&mut world, 3);
    announce(&mut world, &[2]);
    assert!(tickets.iter().all(|ticket| world.succeeded(*ticket)), "{:?}", world.results);
    assert_eq!(server_of(&mut world, READ), 3);
}

#[test]
fn late_begin_at_a_former_owner_is_rolled_back_unless_it_is_in_use() {
    for is_same_transaction in [true, false] {
        let mut world = at_owner();
        world.set_behavior(1, Behavior::Frozen);
        let ticket = world.request(world.begin(), 0, 10_000);
        world.deliver_and_run_for(100);
        let (&id, sent) = world.client.requests.in_flight.first_key_value().unwrap();
        let connection = sent.connection;
        elect(&mut world, 3);
        announce(&mut world, &[2]);
        let mut transaction = world.response(ticket).transaction.unwrap();
        if !is_same_transaction {
            // This one stands for what the first attempt begins at yet another owner.
            world.request_ok(Op::Rollback(transaction), 0);
            let other = world.request_ok(world.begin(), 0);
            transaction = world.response(other).transaction.unwrap();
        }
        let response = Reply::Began { transaction, at: Position::ZERO, rows: Vec::new() }.into();
        world.to_client.push_back((connection, ToClient::Reply { id, response }));
        world.run_until_idle();
        assert_eq!(world.open.is_some(), is_same_transaction);
    }
}

#[test]
fn read_is_not_started_again_after_a_handover() {
    let mut world = at_owner();
    world.set_behavior(1, Behavior::Hangs);
    let (read, write) = (world.request(READ, 0, 10_000), world.write(1, 10_000));
    world.run_until_idle();
    elect(&mut world, 2);
    announce(&mut world, &[1]);
    assert!(world.succeeded(write) && !world.results.contains_key(&read), "{:?}", world.results);
    assert_eq!(world.keys[&1], 1);
}

#[test]
fn owner_that_fails_a_request_is_avoided_until_a_probe_succeeds() {
    let mut world = at_owner();
    world.set_behavior(1, Behavior::Fails(RequestError::Unavailable("stopping".to_owned())));
    let write = world.write(1, 1000);
    world.deliver_and_run_for(20);
    assert!(world.succeeded(write));
    world.heal();
    assert_eq!(server_of(&mut world, Op::Write), 2);
    world.run_for(1000);
    assert_eq!([(); 2].map(|()| server_of(&mut world, Op::Write)), [1, 1]);
}

#[test]
fn owner_that_is_behind_or_impaired_is_avoided() {
    let mut world = at_owner();
    world.layout.version = ConfigVersion(2);
    announce(&mut world, &[2]);
    assert_eq!(server_of(&mut world, READ), 2);
    announce(&mut world, &[1]);
    assert_eq!(server_of(&mut world, READ), 1);

    world.set_behavior(1, Behavior::Hangs);
    let write = world.write(1, 10_000);
    world.run_until_idle();
    world.layout.is_sender_impaired = true;
    announce(&mut world, &[1]);
    assert!(world.succeeded(write));
    assert_eq!(server_of(&mut world, READ), 2);
}

#[test]
fn loss_of_the_current_server_does_not_delay_requests_to_the_owner() {
    let mut world = at_owner();
    [1, 3].into_iter().for_each(|server| world.slow(server, 1000));
    world.crash(2);
    assert_eq!((server_of(&mut world, Op::Write), world.current_server()), (1, None));
}

#[test]
fn client_settles_on_one_server_after_all_have_failed() {
    let mut world = at_owner();
    world.set_all(&Behavior::Fails(RequestError::NotOwner { owner: None }));
    world.write(1, 2000);
    world.deliver_and_run_for(2000);
    assert_eq!(world.conns.len(), 4);
    world.heal();
    world.run_for(10_000);
    world.write_ok(2);
    assert!(world.conns.len() <= 2, "{:?}", world.conns);
}

#[test]
fn server_without_a_copy_is_the_only_source_of_the_owner() {
    let mut world = at_follower(4, |_| {});
    world.layout.shards[0].copies.retain(|(node, _)| *node != NodeId(2));
    elect(&mut world, 1);
    announce(&mut world, &[2]);
    assert_eq!([(); 2].map(|()| server_of(&mut world, READ)), [2, 1]);
    assert_eq!(world.conns.len(), 2);
}

#[test]
fn connections_to_owners_are_bounded_and_closed_when_unused() {
    let mut world = at_follower(20, |_| {});
    let template = world.layout.shards[0].clone();
    let shard = |n: u8| LayoutShard {
        database: format!("db{n:02}"),
        log: LogId((100 + n).into()),
        owner: Some(NodeId(n.into())),
        ..template.clone()
    };
    world.layout.shards = (1..=20).map(shard).collect();
    world.layout.version = ConfigVersion(2);
    announce(&mut world, &[2]);
    for n in (1..=20).cycle().take(100) {
        let read = world.submit(&format!("db{n:02}"), READ, insert(0), 1000);
        world.run_until_idle();
        assert!(world.succeeded(read));
    }
    let bound = 1 + ClientLimits::default().direct_connections_max;
    assert_eq!((world.conns.len(), world.dialed.len()), (bound, bound));
    world.run_for(31_000);
    assert_eq!(Vec::from_iter(world.conns.values()), [&address(2)]);
}

#[test]
fn rejection_is_final_although_some_servers_must_not_be_asked() {
    let mut world = at_follower(3, |_| {});
    world.barred.extend([1, 3].map(address));
    world.refuse(2, Some(("revoked", true)));
    world.close_all();
    let write = world.write(1, 60_000);
    world.deliver_and_run_for(10_000);
    assert_eq!(world.results[&write], Err(RequestError::Unauthenticated("revoked".to_owned())));
}

#[test]
fn idle_holder_of_the_lock_is_replayed_as_soon_as_there_is_a_new_owner() {
    reaches!(IdleTransactionReplayed);
    let mut world = World::of(3);
    let txn = super::transactions::begin(&mut world);
    world.request_ok(world.step(txn), 1);
    elect(&mut world, 2);
    announce(&mut world, &[1, 2, 3]);
    world.deliver_and_run_for(50);
    assert!(world.open.as_ref().is_some_and(|(id, keys)| *id != txn && *keys == [1]));
    world.request_ok(world.commit(txn), 0);
    assert_eq!(world.keys, [(1, 1)].into());
}

#[test]
fn step_at_a_former_owner_is_replayed_without_its_answer() {
    let mut world = World::of(3);
    let txn = super::transactions::begin(&mut world);
    world.request_ok(world.step(txn), 1);
    let step = world.request(world.step(txn), 2, 5000);
    world.to_servers.clear();
    elect(&mut world, 2);
    announce(&mut world, &[1, 2, 3]);
    world.deliver_and_run_for(50);
    assert!(world.succeeded(step), "{:?}", world.results);
}
