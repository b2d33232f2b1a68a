//! Engines that stop responding.

use super::world::*;
use crate::*;
use quorate_raft::marks::reaches;

#[test]
fn stall_lasts_from_the_last_work_until_the_engine_responds() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let stall_ms =
        |world: &World| world.shard(owner).copy().stall(world.now).unexplained.as_millis();
    let slow = world.write(owner, insert(1));
    world.run_but(400, &[owner]);
    assert_eq!(stall_ms(&world), 0, "no probe has found the engine blocked");
    world.run_but(1600, &[owner]);
    assert_eq!((stall_ms(&world), world.owner()), (2000, Some(owner)));
    world.run(100);
    assert_eq!(stall_ms(&world), 0);
    world.assert_done(slow);
}

#[test]
fn impaired_owner_hands_over_without_waiting_for_its_stalled_engine() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let (stalled, next) = (world.write(owner, insert(1)), world.other_than(owner));
    world.run_but(1000, &[owner]);
    world.update_policy(|policy| (policy.is_impaired, policy.preferred) = (true, Some(next)));
    world.run_but(300, &[owner]);
    assert_eq!(world.owner(), Some(next));
    let error = world.error(stalled);
    assert!(matches!(error, RequestError::NotOwner { .. }), "{error:?}");
    let id = world.write(next, insert(2));
    world.run(1000);
    world.assert_done(id);
    assert_eq!(world.keys(owner), [2].into(), "the stalled write is rolled back");
}

/// Building an index takes as long on the followers as it did on the owner.
#[test]
fn slow_apply_on_a_new_owner_is_not_a_fault() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let others: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != owner).collect();
    let ddl = world.write(owner, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)"));
    world.run_but(1000, &others);
    world.assert_done(ddl);
    world.kill(owner, usize::MAX, false);
    world.run_but(30_000, &others);
    let now = world.now;
    for other in others {
        assert_eq!(world.shard(other).blocked_reason(), None);
        let is_slow = world.shard(other).copy().is_apply_slow(now);
        assert!(is_slow, "another server should own the shard if possible");
    }
}

#[test]
fn writes_in_a_stalled_engine_time_out() {
    reaches!(EngineStalled);
    let (mut world, owner) = World::caught_up(&[A]);
    let running = world.write(owner, insert(1));
    world.run_but(500, &[owner]);
    let waiting = world.write(owner, insert(2));
    world.run_but(6000, &[owner]);
    for id in [running, waiting] {
        assert_eq!(world.error(id), RequestError::TimedOut);
    }
    world.run(1000);
    assert_eq!(world.keys(owner), [].into(), "the failed writes are not applied");
    let id = world.write(owner, insert(3));
    world.run(100);
    world.assert_done(id);
}

#[test]
fn writes_behind_a_slow_engine_are_reported_as_waiting() {
    let (mut world, _) = World::caught_up(&[A, B, C]);
    world.limits.calls_max = 1;
    let owner = world.restart_and_elect();
    world.write(owner, insert(1));
    world.run_but(100, &[owner]);
    let waited = |ms| Some((WriteWait::Engine, std::time::Duration::from_millis(ms)));
    assert_eq!(world.shard(owner).write_wait(world.now), waited(100), "although none is queued");
    world.write(owner, insert(2));
    world.run_but(500, &[owner]);
    assert_eq!(world.shard(owner).write_wait(world.now), waited(600));
    // The engine answers the first call, and is then busy with the commit.
    assert!(world.step_engine(owner));
    world.settle_but(&[owner]);
    world.run_but(200, &[owner]);
    assert_eq!(world.shard(owner).write_wait(world.now), waited(200), "a commit is progress");
}
