//! Engines that stop responding.

use std::time::Duration;

use super::super::*;
use super::world::*;
use crate::marks::reaches;

#[test]
fn stalled_owner_steps_down_until_its_engine_responds() {
    reaches!(EngineSilent);
    let (mut world, owner) = World::led(&[A, B, C]);
    world.run(200);
    let caught = world.write(owner, insert(1));
    world.run_but(15_000, &[owner]);
    assert_eq!(
        (world.owner(), world.at(owner).lack()),
        (Some(owner), None),
        "not considered stalled yet"
    );
    world.run_but(7000, &[owner]);
    let next = world.owner().expect("a new owner");
    assert_ne!(next, owner);
    let told = world.error(caught);
    assert!(matches!(told, ShardError::NotOwner { .. }), "{told:?}");
    let id = world.write(next, insert(2));
    world.run_but(1000, &[owner]);
    assert!(matches!(world.replies[&id], Reply::Done { .. }));
    let lack = world.at(owner).lack().expect("the copy is blocked");
    assert!(lack.contains("has not responded"), "{lack}");
    world.run(1000);
    assert_eq!(world.at(owner).lack(), None);
    assert_eq!(world.keys(owner), [2].into(), "the stalled write is rolled back");
}

#[test]
fn long_ddl_is_not_a_stall_before_its_deadline() {
    let (mut world, owner) = World::led(&[A, B, C]);
    world.run(200);
    let index = sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)");
    world.send_within(owner, index, Delivery::Plain, Duration::from_secs(60));
    world.run_but(75_000, &[owner]);
    assert_eq!((world.owner(), world.at(owner).lack()), (Some(owner), None));
    world.run_but(7000, &[owner]);
    assert_ne!(world.owner().expect("a new owner"), owner);
}

/// Building an index takes as long on the followers as it did on the owner.
#[test]
fn slow_apply_on_a_new_owner_is_not_a_fault() {
    let (mut world, owner) = World::led(&[A, B, C]);
    world.run(200);
    let others: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != owner).collect();
    let index = world.write(owner, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)"));
    world.run_but(1000, &others);
    assert!(matches!(world.replies[&index], Reply::Done { .. }));
    world.kill(owner, usize::MAX, false);
    world.run_but(30_000, &others);
    let now = world.now;
    for other in others {
        assert_eq!(world.at(other).lack(), None);
        assert!(
            world.at(other).applies_long(now),
            "another server should own the shard if possible"
        );
    }
}

#[test]
fn stalled_owner_without_a_successor_fails_waiting_requests() {
    reaches!(EngineSilent);
    let (mut world, owner) = World::led(&[A]);
    world.run(200);
    let running = world.write(owner, insert(1));
    world.run_but(20_500, &[owner]);
    let waiting = world.write(owner, insert(2));
    world.run_but(1000, &[owner]);
    for id in [running, waiting] {
        let told = world.error(id);
        assert!(matches!(told, ShardError::Unavailable(_)), "{told:?}");
    }
    world.run(1000);
    assert_eq!(world.keys(owner), [].into(), "the failed writes are not applied");
    let id = world.write(owner, insert(3));
    world.run(100);
    assert!(matches!(world.replies[&id], Reply::Done { .. }), "{:?}", world.replies.get(&id));
}
