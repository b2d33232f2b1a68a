//! Tests of when a client opens sessions and how it discards unused ones.

use super::super::*;
use super::world::*;
use crate::ids::{ConfigVersion, NodeId};
use crate::shard::ShardError;

fn unknown() -> ShardError {
    ShardError::UnknownDatabase { name: "demo".to_owned() }
}

#[test]
fn failed_write_does_not_delay_the_next_one() {
    let few = ShardError::NoQuorum { missing: vec![NodeId(2)], needed: 2, voters: 3 };
    for error in [unknown(), few] {
        let mut world = World::of(3);
        (1..=3).for_each(|server| world.mood(server, Mood::Says(error.clone())));
        let refused = world.write(1, 1000);
        world.settle();
        while !world.answers.contains_key(&refused) {
            world.pass(1);
        }
        assert_eq!(world.answers[&refused], Err(ClientError::Shard(error.clone())));
        (1..=3).for_each(|server| world.mood(server, Mood::Well));
        let next = world.write(2, 60_000);
        world.settle();
        world.pass(5000);
        assert!(matches!(world.answers.get(&next), Some(Ok(_))), "{error}: {:?}", world.answers);
    }
}

#[test]
fn unknown_databases_leave_no_session_state() {
    for refused in [true, false] {
        let mut world = World::of(1);
        world.mood(1, Mood::Says(unknown()));
        world.read_only = !refused;
        for key in 0..10_000 {
            let ticket = world.request_of(&format!("name-{key}"), Kind::Write, key, 1000);
            world.settle();
            assert!(world.answers[&ticket].is_err());
            assert_eq!(world.client.held().sessions, 0, "refused: {refused}, {key}");
        }
    }
}

#[test]
fn abandoned_sessions_are_bounded() {
    for mood in [Mood::Hangs, Mood::Says(ShardError::Busy)] {
        let mut world = World::with(1, |config| config.requests_max = 50);
        world.settle();
        world.mood(1, mood.clone());
        for key in 0..2000 {
            world.request_of(&format!("name-{key}"), Kind::Write, key, 2);
            world.settle();
            world.pass(2);
            let held = world.client.held();
            assert!(held.sessions <= 100 && held.flights <= 100, "{mood:?}: {held:?}");
        }
        world.mood(1, Mood::Well);
        world.pass(10_000);
        let held = world.client.held();
        assert_eq!((held.requests, held.flights), (0, 0), "{mood:?}");
        let ticket = world.write(1, 1000);
        world.settle();
        assert!(world.answers[&ticket].is_ok(), "{mood:?}: {:?}", world.answers[&ticket]);
    }
}

#[test]
fn session_of_a_removed_shard_is_dropped_once_drained() {
    let mut world = World::of(1);
    let first = world.write(1, 1000);
    world.settle();
    assert!(world.answers[&first].is_ok());
    let tell = |world: &mut World, version: u64, change: fn(&mut Layout)| {
        world.layout.version = ConfigVersion(version);
        change(&mut world.layout);
        let id = *world.conns.keys().next().expect("the client is connected");
        world.back.push_back((id, ToClient::Layout(world.layout.clone())));
        while world.step_back() {}
    };
    tell(&mut world, 2, |_| {});
    assert_eq!(world.client.held().sessions, 1, "the shard still exists");
    // A write that may have run must keep its session until it completes.
    let second = world.write(2, 5000);
    tell(&mut world, 3, |layout| layout.shards.clear());
    assert_eq!(world.client.held().sessions, 1, "a write is outstanding");
    world.settle();
    assert!(world.answers[&second].is_ok());
    tell(&mut world, 4, |_| {});
    assert_eq!(world.client.held().sessions, 0);
}

/// A world with an open session that has no free sequence numbers.
fn full(ms: u64) -> World {
    let mut world = World::of(1);
    let ready = world.write(0, 1000);
    world.settle();
    assert!(world.answers[&ready].is_ok());
    (1..=256).for_each(|key| _ = world.write(key, ms));
    world
}

#[test]
fn oldest_response_frees_the_whole_session_window() {
    let mut world = full(5000);
    (257..=600).for_each(|key| _ = world.write(key, 5000));
    assert_eq!(world.there.len(), 256);
    while world.step_there() {}
    let first = world.back.pop_front().expect("a response is queued");
    while world.step_back() {}
    assert_eq!(world.there.len(), 0, "the window is blocked by the first write");
    world.back.push_back(first);
    while world.step_back() {}
    assert_eq!(world.there.len(), 256);
}

#[test]
fn write_queued_behind_expired_writes_is_still_sent() {
    let mut world = full(1000);
    (257..=512).for_each(|key| _ = world.write(key, 1500));
    let last = world.write(513, 60_000);
    world.crash(1);
    world.pass(2000);
    world.start(1);
    world.pass(3000);
    assert!(matches!(world.answers.get(&last), Some(Ok(_))), "{:?}", world.answers.get(&last));
}
