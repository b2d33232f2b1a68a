//! The conditions that an owner reports for stalled writes. See also [`super::stall_detector`].

use std::time::Duration;

use super::world::*;
use crate::*;
use quorate_configuration::QuorumRule;

#[track_caller]
fn assert_waited(world: &World, owner: NodeId, cause: WriteWait, ms: u64) {
    assert_eq!(world.shard(owner).write_wait(world.now), Some((cause, Duration::from_millis(ms))));
}

#[test]
fn writes_that_wait_for_a_slow_follower_are_reported() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.isolate(owner);
    world.write_and_settle(owner, insert(1));
    world.write(owner, insert(2));
    world.run(200);
    assert_waited(&world, owner, WriteWait::Replication, 200);
}

#[test]
fn committed_write_that_waits_for_its_write_quorum_is_reported() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.update_policy(|policy| policy.write_quorum = QuorumRule::All);
    world.cut(owner, world.other_than(owner));
    world.write_and_settle(owner, insert(1));
    world.run(200);
    assert_waited(&world, owner, WriteWait::Replication, 200);
}

#[test]
fn writes_that_wait_behind_a_series_of_transactions_are_reported() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let [first, second, _] = [(); 3].map(|()| world.begin(owner));
    world.write(owner, insert(1));
    for begin in [first, second] {
        world.run(400);
        world.rollback(owner, world.began(begin));
    }
    world.run(400);
    assert_waited(&world, owner, WriteWait::Transaction, 1200);
}

#[test]
fn wait_outlasts_the_writes_that_time_out() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    // No write starts while this entry is uncommitted.
    world.isolate(owner);
    world.mark(owner);
    let first = world.send_within(owner, insert(1), Op::Write, Duration::from_millis(50));
    world.run(150);
    assert_eq!(world.error(first), RequestError::TimedOut);
    world.write(owner, insert(1));
    world.run(50);
    assert_waited(&world, owner, WriteWait::Replication, 200);
}
