//! Tests of what a read may observe, and what it waits for, at each consistency level.

use super::super::*;
use super::world::*;
use quorate_configuration::QuorumRule;
use quorate_engine::Engine;
use quorate_sql::{Consistency, Position};

/// Whether a query has been submitted. A real engine may run it before the calls to its writer.
fn has_query(world: &World, node: NodeId) -> bool {
    world.hosts[&node].calls.iter().any(|call| matches!(call.kind, EngineCallKind::Query(..)))
}

#[test]
fn local_read_never_sees_an_open_batch() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.write(owner, insert(1));
    world.step_engine(owner);
    let id = world.read(owner, Consistency::Local);
    while world.step_engine(owner) {}
    assert!(world.rows(id)[0].rows.is_empty(), "the batch is not committed");
    let other = world.other_than(owner);
    world.settle();
    world.run(200);
    let id = world.read(other, Consistency::Local);
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 1);
}

#[test]
fn read_with_a_position_waits_for_that_entry() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let slow = world.other_than(owner);
    world.settle();
    let id = world.write(owner, insert(1));
    world.settle_but(&[slow]);
    let at = world.done_at(id);
    let id = world.read(slow, Consistency::AtLeast(at));
    world.run(200);
    assert_eq!(world.rows(id)[0].rows.len(), 1);
    let far = Position { index: quorate_raft::ids::Index(at.index.0 + 1000), ..at };
    let id = world.read(slow, Consistency::AtLeast(far));
    world.run(5200);
    assert_eq!(world.error(id), RequestError::TimedOut);
}

/// Seed 8108033: a write is acknowledged at the Raft commit, shortly before the owner's copy has
/// it.
#[test]
fn read_with_a_position_is_as_fresh_as_a_local_read_at_the_owner() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let first = world.write_and_settle(owner, insert(1));
    let old = world.done_at(first);
    let second = world.write(owner, insert(2));
    world.step_engine(owner);
    world.run_but(200, &[owner]);
    world.assert_done(second);
    for consistency in [Consistency::Local, Consistency::AtLeast(old)] {
        let id = world.read(owner, consistency);
        world.settle_but(&[owner]);
        assert!(!world.replies.contains_key(&id));
    }
    let id = world.read(owner, Consistency::AtLeast(old));
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 2);
}

#[test]
fn default_reads_at_a_follower_share_a_query_and_wait_for_the_acknowledged_write() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    world.cut(owner, other);
    world.write_ok(owner, insert(1));
    let ids: Vec<_> = (0..50).map(|_| world.read(other, Consistency::AsConfigured)).collect();
    let index = world.shard(owner).acknowledged_index(world.now).expect("it leads");
    // The reads that arrived after the first query was sent need a second one.
    for number in [1, 2] {
        assert_eq!(world.with(other, |shard, _| shard.next_owner_query()), Some((owner, number)));
        world.with(other, |shard, now| shard.on_owner_answer(now, number, index));
    }
    assert_eq!(world.with(other, |shard, _| shard.next_owner_query()), None);
    world.settle();
    assert!(!ids.iter().any(|id| world.replies.contains_key(id)));
    world.cut.clear();
    world.run(300);
    assert!(ids.iter().all(|id| world.rows(*id)[0].rows.len() == 1));
}

#[test]
fn follower_applies_a_write_without_delay_only_while_local_reads_are_expected() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    for node in [owner, other] {
        world.with(node, |shard, now| {
            shard.expect_local_reads(now + std::time::Duration::from_secs(1))
        });
    }
    for (key, pause_ms) in [(1, 0), (2, 0), (3, 1000)] {
        world.run(pause_ms);
        world.write_ok(owner, insert(key));
        assert_eq!(world.keys(other).contains(&key), pause_ms == 0, "{key}");
    }
}

#[test]
fn follower_delays_writes_for_longer_if_its_node_has_many_busy_shards() {
    for (busy_shards, is_delayed) in [(1, false), (100, true)] {
        let (mut world, owner) = World::caught_up(&[A, B, C]);
        let other = world.other_than(owner);
        world.with(other, |shard, _| shard.set_busy_shards(busy_shards));
        world.run(1000);
        for key in [1, 2] {
            world.write_ok(owner, insert(key));
            world.run(110);
        }
        assert_eq!(world.keys(other).contains(&2), !is_delayed, "{busy_shards}");
        world.run(250);
        assert!(world.keys(other).contains(&2));
    }
}

#[test]
fn default_read_waits_one_second_for_a_silent_owner_and_later_ones_do_not() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    world.isolate(other);
    world.write_ok(owner, insert(1));
    let first = world.read(other, Consistency::AsConfigured);
    world.run(990);
    assert!(!world.replies.contains_key(&first));
    world.run(70);
    let second = world.read(other, Consistency::AsConfigured);
    for id in [first, second] {
        assert_eq!(world.error(id), RequestError::NotOwner { owner: None });
    }
}

#[test]
fn owner_takes_no_lease_until_every_server_waits_for_one() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.update_policy(|policy| policy.has_leases = false);
    world.run(200);
    assert_eq!(world.shard(owner).acknowledged_index(world.now), None);
    let id = world.read(owner, Consistency::AsConfigured);
    assert!(!has_query(&world, owner));
    world.settle();
    world.assert_done(id);
}

/// Hands the shard to `next`, and cuts `owner` off before it learns of the election.
fn hand_over_unawares(world: &mut World, owner: NodeId, next: NodeId) {
    world.with(owner, |shard, now| shard.log_mut().transfer(now, next)).expect("it leads");
    let order = world.wires.remove(&(owner, next)).expect("the order to campaign");
    world.isolate(owner);
    for message in order {
        world.with(next, |shard, now| shard.receive(now, owner, message));
    }
    world.settle();
}

#[test]
fn successor_waits_for_the_lease_of_an_owner_that_has_missed_its_handover() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    hand_over_unawares(&mut world, owner, next);
    let write = world.write_and_settle(next, insert(1));
    world.run(190);
    assert!(!world.replies.contains_key(&write));
    world.run(120);
    world.assert_done(write);
    assert!(world.shard(owner).log().is_leader());
    let id = world.read(owner, Consistency::AsConfigured);
    world.settle();
    assert!(!world.replies.contains_key(&id));
    assert_eq!(world.shard(owner).acknowledged_index(world.now), None);
}

#[test]
fn second_handover_does_not_end_the_wait_for_the_first_owners_lease() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    let last = [A, B, C].into_iter().find(|it| ![owner, next].contains(it)).expect("a third");
    hand_over_unawares(&mut world, owner, next);
    world.with(next, |shard, now| shard.log_mut().transfer(now, last)).expect("it leads");
    world.settle();
    assert!(world.shard(last).log().is_leader());
    let write = world.write_and_settle(last, insert(1));
    world.run(190);
    assert!(!world.replies.contains_key(&write));
    world.run(120);
    world.assert_done(write);
}

#[test]
fn new_leader_that_cannot_commit_serves_no_default_read() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    world.write_ok(owner, insert(1));
    world.with(owner, |shard, now| shard.log_mut().transfer(now, next)).expect("it leads");
    while !world.shard(next).log().is_leader() {
        for node in [A, B, C] {
            world.persist(node);
            world.deliver(next, node);
            world.deliver(node, next);
        }
    }
    // The followers answer heartbeats, but their disks hang.
    let run = |world: &mut World, ms| {
        for _ in 0..ms / 10 {
            world.advance(10);
            for node in [A, B, C] {
                while world.deliver(next, node) || world.deliver(node, next) {}
                while world.persist(next) || world.step_engine(next) {}
            }
        }
    };
    run(&mut world, 500);
    let timeout = std::time::Duration::from_millis(300);
    let id = world.send_within(next, select(), Op::Read(Consistency::AsConfigured), timeout);
    run(&mut world, 400);
    assert_eq!(world.error(id), RequestError::TimedOut);
}

#[test]
fn linearizable_read_requires_a_quorum() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write_and_settle(owner, insert(1));
    let id = world.read(owner, Consistency::Linearizable);
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 1);
    // A partitioned leader may have been replaced, so it must not answer from local state.
    world.isolate(owner);
    let id = world.read(owner, Consistency::Linearizable);
    world.run(3000);
    assert!(matches!(world.error(id), RequestError::NotOwner { .. }));
    let id = world.read(owner, Consistency::Linearizable);
    assert!(matches!(world.error(id), RequestError::NotOwner { .. }));
}

#[test]
fn offline_copy_serves_no_local_reads() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let policy = ShardPolicy { online: false, ..world.policy.clone() };
    let other = world.other_than(owner);
    world.with(other, |shard, now| shard.set_policy(now, policy));
    let id = world.read(other, Consistency::Local);
    assert!(matches!(world.error(id), RequestError::Unavailable(_)));
}

#[test]
fn concurrent_reads_share_a_read_index_round() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.settle();
    let ids: Vec<RequestId> =
        (0..50).map(|_| world.read(owner, Consistency::Linearizable)).collect();
    let other = world.other_than(owner);
    let sent = world.wires.get(&(owner, other)).map_or(0, std::collections::VecDeque::len);
    assert!(sent <= 2, "{sent} messages");
    world.settle();
    assert!(ids.iter().all(|id| matches!(world.replies[id], Reply::Done { .. })));
}

#[test]
fn linearizable_read_waits_for_the_read_index_to_be_applied() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    world.write(owner, insert(1));
    world.settle_but(&[next]);
    world.update_policy(|policy| policy.preferred = Some(next));
    world.settle_but(&[next]);
    assert!(world.shard(next).log().is_established_leader());
    let id = world.read(next, Consistency::Linearizable);
    world.settle_but(&[next]);
    assert!(!has_query(&world, next), "the row is not in the copy yet");
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 1);
}

#[test]
fn membership_change_during_a_long_batch_does_not_block_reads() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.write(owner, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)"));
    world.change_voters(owner, &[owner]);
    world.settle_but(&[owner]);
    world.read(owner, Consistency::Linearizable);
    world.settle_but(&[owner]);
    assert!(has_query(&world, owner));
}

#[test]
fn copy_ahead_of_its_log_accepts_tokens_for_its_content() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let other = world.other_than(owner);
    let id = world.write(owner, insert(1));
    world.run(500);
    let at = world.done_at(id);
    world.kill(other, usize::MAX, false);
    // The end of the log is lost, while the copy was synced independently.
    let log = &mut world.host(other).disk;
    log.entries.retain(|entry| entry.index < at.index);
    log.hard_state.commit = at.index.previous();
    world.isolate(other);
    world.start(other);
    world.settle();
    let id = world.read(other, Consistency::AtLeast(at));
    world.settle();
    world.assert_done(id);
}

#[test]
fn read_with_an_uncommitted_position_waits_for_that_entry() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let first = world.write_and_settle(owner, insert(1));
    let at = world.done_at(first);
    // The next entry happens to have the same position as a token from another cluster.
    let token = Position { index: at.index.next(), ..at };
    let read = world.read(owner, Consistency::LinearizableAtLeast(token));
    world.write_and_settle(owner, insert(2));
    match world.replies[&read].clone() {
        Reply::Done { at, rows } => assert!(at >= token && rows[0].rows.len() == 2, "{rows:?}"),
        other => panic!("{other:?}"),
    }
}

/// Seed 8623046: an operator resynced an owner's copy, and the new copy was older than the old one.
#[test]
fn query_on_an_older_replacement_copy_is_rejected() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write_and_settle(owner, insert(1));
    let mut older = world.hosts[&owner].engine.clone();
    older.kill();
    older.sync().expect("the sync succeeds");
    let base =
        world.shard(owner).snapshot_at(older.position()).expect("the log contains the position");
    let second = world.write_and_settle(owner, insert(2));
    let at = world.done_at(second);
    let id = world.read(owner, Consistency::AtLeast(at));
    let query = world.host(owner).calls.pop_front().expect("the query was submitted");
    assert!(matches!(query.kind, EngineCallKind::Query(..)));
    let generation = world.shard(owner).copy().next_generation();
    assert!(world.with(owner, |shard, now| shard.install(now, generation, base, Some(B))));
    world.settle_but(&[owner]);
    let host = world.host(owner);
    assert!(matches!(host.calls[0].kind, EngineCallKind::Open { .. }));
    host.engine = older;
    host.calls.push_front(query);
    world.step_engine(owner);
    assert!(matches!(world.error(id), RequestError::Unavailable(_)));
    let id = world.read(owner, Consistency::AtLeast(at));
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 2, "the copy has caught up");
}

#[test]
fn default_read_at_a_reopened_copy_sees_acknowledged_writes() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    world.write_ok(owner, insert(1));
    world.run(200);
    let id = world.read(other, Consistency::AsConfigured);
    let (_, number) = world.with(other, |shard, _| shard.next_owner_query()).unwrap();
    let index = world.shard(owner).acknowledged_index(world.now).unwrap();
    world.host(other).engine.fail = io_fault();
    world.write_ok(owner, insert(2));
    assert!((0..30).any(|_| {
        world.run(10);
        !world.shard(other).is_open()
    }));
    world.with(other, |shard, now| shard.on_owner_answer(now, number, index));
    world.host(other).engine.lose_power();
    world.run_but(2000, &[other]);
    world.step_engine(other);
    assert!(world.shard(other).is_open() && world.keys(other).is_empty());
    assert!(!has_query(&world, other));
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 2);
}

#[test]
fn write_committed_below_quorum_is_visible_at_the_owner() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.update_policy(|policy| policy.write_quorum = QuorumRule::All);
    world.cut(owner, world.other_than(owner));
    let write = world.write(owner, insert(1));
    world.step_engine(owner);
    world.run_but(5200, &[owner]);
    assert!(matches!(world.error(write), RequestError::CommittedBelowQuorum { .. }));
    let id = world.read(owner, Consistency::Local);
    assert!(!has_query(&world, owner), "the row is not in the copy yet");
    world.settle();
    assert_eq!(world.rows(id)[0].rows.len(), 1);
}
