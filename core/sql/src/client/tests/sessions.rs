//! Tests of when a client opens sessions and how it discards unused ones.

use quorate_raft::ids::{ConfigVersion, NodeId};

use super::super::*;
use super::world::*;
use crate::{Op, RequestError};

fn unknown_database() -> RequestError {
    RequestError::UnknownDatabase { name: "demo".to_owned() }
}

#[test]
fn failed_write_does_not_delay_the_next_one() {
    let no_quorum = RequestError::NoQuorum { missing: vec![NodeId(2)], needed: 2, voters: 3 };
    for error in [unknown_database(), no_quorum] {
        let mut world = World::of(3);
        world.set_all(&Behavior::Fails(error.clone()));
        let refused = world.write(1, 1000);
        world.run_until_idle();
        while !world.results.contains_key(&refused) {
            world.run_for(1);
        }
        assert_eq!(world.results[&refused], Err(error.clone()));
        world.set_all(&Behavior::Healthy);
        let next = world.write(2, 60_000);
        world.deliver_and_run_for(5000);
        assert!(matches!(world.results.get(&next), Some(Ok(_))), "{error}: {:?}", world.results);
    }
}

#[test]
fn unknown_databases_leave_no_session_state() {
    for refused in [true, false] {
        let mut world = World::of(1);
        world.set_behavior(1, Behavior::Fails(unknown_database()));
        world.read_only = !refused;
        for key in 0..10_000 {
            let ticket = world.submit(&format!("name-{key}"), Op::Write, insert(key), 1000);
            world.run_until_idle();
            assert!(world.results[&ticket].is_err());
            assert_eq!(world.client.usage().sessions, 0, "refused: {refused}, {key}");
        }
    }
}

#[test]
fn abandoned_sessions_are_bounded() {
    for behavior in [Behavior::Hangs, Behavior::Fails(RequestError::Busy)] {
        let mut world = World::with_config(1, |config| config.requests_max = 50);
        world.run_until_idle();
        world.set_behavior(1, behavior.clone());
        for key in 0..2000 {
            world.submit(&format!("name-{key}"), Op::Write, insert(key), 2);
            world.deliver_and_run_for(2);
            let usage = world.client.usage();
            assert!(usage.sessions <= 100 && usage.in_flight <= 100, "{behavior:?}: {usage:?}");
        }
        world.set_behavior(1, Behavior::Healthy);
        world.run_for(10_000);
        let usage = world.client.usage();
        assert_eq!((usage.requests, usage.in_flight), (0, 0), "{behavior:?}");
        let ticket = world.write(1, 1000);
        world.run_until_idle();
        assert!(world.results[&ticket].is_ok(), "{behavior:?}: {:?}", world.results[&ticket]);
    }
}

#[test]
fn session_of_a_removed_shard_is_dropped_once_drained() {
    let mut world = World::of(1);
    world.write_ok(1);
    let send_layout = |world: &mut World, version: u64, change: fn(&mut Layout)| {
        world.layout.version = ConfigVersion(version);
        change(&mut world.layout);
        let id = *world.conns.keys().next().expect("the client is connected");
        world.to_client.push_back((id, ToClient::Layout(world.layout.clone())));
        while world.deliver_to_client() {}
    };
    send_layout(&mut world, 2, |_| {});
    assert_eq!(world.client.usage().sessions, 1, "the shard still exists");
    // A write that may have run must keep its session until it completes.
    let second = world.write(2, 5000);
    send_layout(&mut world, 3, |layout| layout.shards.clear());
    assert_eq!(world.client.usage().sessions, 1, "a write is outstanding");
    world.run_until_idle();
    assert!(world.results[&second].is_ok());
    send_layout(&mut world, 4, |_| {});
    assert_eq!(world.client.usage().sessions, 0);
}

/// A world with an open session that has no free sequence numbers.
fn with_full_window(ms: u64) -> World {
    let mut world = World::of(1);
    world.write_ok(0);
    (1..=256).for_each(|key| _ = world.write(key, ms));
    world
}

#[test]
fn oldest_response_frees_the_whole_session_window() {
    let mut world = with_full_window(5000);
    (257..=600).for_each(|key| _ = world.write(key, 5000));
    assert_eq!(world.to_servers.len(), 256);
    while world.deliver_to_server() {}
    let first = world.to_client.pop_front().expect("a response is queued");
    while world.deliver_to_client() {}
    assert_eq!(world.to_servers.len(), 0, "the window is blocked by the first write");
    world.to_client.push_back(first);
    while world.deliver_to_client() {}
    assert_eq!(world.to_servers.len(), 256);
}

#[test]
fn write_queued_behind_expired_writes_is_still_sent() {
    let mut world = with_full_window(1000);
    (257..=512).for_each(|key| _ = world.write(key, 1500));
    let last = world.write(513, 60_000);
    world.crash(1);
    world.run_for(2000);
    world.start(1);
    world.run_for(3000);
    assert!(matches!(world.results.get(&last), Some(Ok(_))), "{:?}", world.results.get(&last));
}
