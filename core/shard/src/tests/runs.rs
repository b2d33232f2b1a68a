//! Transactions that span several entries.

use std::time::Duration;

use std::sync::Arc;

use super::super::*;
use super::world::*;
use quorate_capacity::space::{Disk, DiskSpace, SpaceLevel};
use quorate_engine::{Engine as _, Work};
use quorate_raft::marks::reaches;
use quorate_raft::{Payload, size_of_entry};
use quorate_sql::{Consistency, TransactionKey, TransactionMode};

const ROWS: usize = 40;

/// A shard in which [`large`] takes about a hundred chunks, and whose logs are compacted eagerly.
fn with_small_entries() -> (World, NodeId) {
    let (mut world, _) = World::caught_up(&[A, B, C]);
    (world.limits.entry_bytes_max, world.limits.run_chunk_bytes) = (40, 3);
    world.compact_eagerly();
    let owner = world.restart_and_elect();
    (world, owner)
}

fn large() -> Work {
    Work::new((100..).take(ROWS).flat_map(|key| insert(key).into_statements()).collect())
}

/// Lets every node take one step of each kind.
fn round(world: &mut World) {
    for node in [A, B, C] {
        world.persist(node);
        world.complete_log_read(node);
        world.step_engine(node);
        for to in [A, B, C] {
            world.deliver(node, to);
        }
    }
    world.advance(1);
}

#[track_caller]
fn run_until(world: &mut World, condition: impl Fn(&World) -> bool) {
    let reached = (0..10_000).any(|_| {
        round(world);
        condition(world)
    });
    assert!(reached);
}

/// Sends [`large`] and stops once the other copies are applying its chunks.
fn start_run(world: &mut World, owner: NodeId, op: Op) -> RequestId {
    let id = world.send(owner, large(), op);
    run_until(world, |world| world.hosts.values().all(|host| host.engine.is_open()));
    assert!(world.shard(owner).writer.is_sending());
    id
}

#[track_caller]
fn assert_rows(world: &mut World, rows: usize) {
    world.run(3000);
    for node in [A, B, C] {
        assert_eq!(world.keys(node).len(), rows, "{node:?}");
        assert!(!world.hosts[&node].engine.is_open(), "{node:?}");
        assert_eq!(world.shard(node).applied(), world.shard(node).log().last_index());
    }
}

#[test]
fn chunks_wait_for_the_owners_stalled_disk() {
    let (mut world, owner) = with_small_entries();
    let before = world.shard(owner).log().last_index();
    world.send(owner, large(), Op::Write);
    for node in [A, B, C].repeat(500) {
        if node != owner {
            world.persist(node);
        }
        world.step_engine(node);
        for to in [A, B, C] {
            world.deliver(node, to);
        }
    }
    let appended = world.shard(owner).log().last_index().0 - before.0;
    assert_eq!(appended, world.limits.run_chunks_in_flight_max);
    assert_rows(&mut world, ROWS);
}

#[test]
fn writes_that_wait_for_the_owner_to_read_its_log_are_reported() {
    let (mut world, _) = with_small_entries();
    world.window.bytes_max = 0;
    let owner = world.restart_and_elect();
    world.write(owner, large());
    world.write(owner, insert(1));
    // Everything but the reads of the logs makes progress.
    for node in [A, B, C].repeat(2000) {
        world.persist(node);
        world.step_engine(node);
        for to in [A, B, C] {
            world.deliver(node, to);
        }
    }
    let shard = world.shard(owner);
    assert_eq!(shard.log().commit(), shard.log().last_index());
    assert!(shard.copy().pending_calls().is_empty());
    assert_eq!(shard.write_wait(world.now), Some((WriteWait::Engine, Duration::ZERO)));
    assert_rows(&mut world, ROWS + 1);
}

#[test]
fn commit_entry_of_a_run_waits_for_a_backlogged_log() {
    let (mut world, _) = with_small_entries();
    world.uncommitted_max = Some(1);
    let owner = world.restart_and_elect();
    let id = world.write(owner, large());
    run_until(&mut world, |world| world.replies.contains_key(&id));
    world.done_at(id);
    assert_rows(&mut world, ROWS);
}

#[test]
fn run_commits_on_every_copy_with_bounded_chunks_in_flight() {
    reaches!(RunApplied);
    let (mut world, owner) = with_small_entries();
    let id = start_run(&mut world, owner, Op::Write);
    let next = world.write(owner, insert(1));
    run_until(&mut world, |world| {
        let log = world.shard(owner).log();
        assert!(log.last_index().0 - log.commit().0 <= 17);
        world.replies.contains_key(&next)
    });
    assert!(world.done_at(id) < world.done_at(next));
    assert_rows(&mut world, ROWS + 1);
}

#[test]
fn reads_and_marks_do_not_wait_for_a_run_or_see_it() {
    let (mut world, owner) = with_small_entries();
    let id = start_run(&mut world, owner, Op::Write);
    let (read, mark) = (world.read(owner, Consistency::Linearizable), world.mark(owner));
    run_until(&mut world, |world| world.replies.contains_key(&read));
    assert!(world.rows(read)[0].rows.is_empty() && !world.replies.contains_key(&id));
    assert_rows(&mut world, ROWS);
    assert_eq!(world.hashes[&mark].values().flatten().count(), 3);
}

#[test]
fn run_of_a_crashed_owner_is_rolled_back_and_compacted() {
    reaches!(RunAbandoned);
    let (mut world, owner) = with_small_entries();
    start_run(&mut world, owner, Op::Write);
    let last_chunk = world.shard(owner).log().commit();
    world.kill(owner, usize::MAX, false);
    let successor = world.await_successor(owner);
    world.start(owner);
    assert_rows(&mut world, 0);
    assert!(world.shard(successor).copy().synced().index > last_chunk);
}

#[test]
fn copy_is_salvaged_with_all_or_none_of_a_run_wherever_its_log_ends() {
    let mut outcomes = std::collections::BTreeSet::new();
    for (rounds, is_owner) in (0..10).flat_map(|it| [(1 << it, false), (1 << it, true)]) {
        let (mut world, _) = with_small_entries();
        // The write before the run must still be unsynced.
        world.limits.sync_after = 1000;
        let owner = world.restart_and_elect();
        world.write_ok(owner, insert(1));
        start_run(&mut world, owner, Op::Write);
        (0..rounds).for_each(|_| round(&mut world));
        let survivor = if is_owner { owner } else { world.other_than(owner) };
        world.isolate(survivor);
        world.with(survivor, Shard::retire);
        let is_salvaged = (0..50).any(|_| {
            world.run(20);
            world.with(survivor, Shard::salvage)
        });
        assert!(is_salvaged && !world.hosts[&survivor].engine.is_open(), "{rounds} {is_owner}");
        outcomes.insert(world.keys(survivor).len());
    }
    assert_eq!(outcomes, [1, 1 + ROWS].into());
}

#[test]
fn owner_whose_engine_fails_closes_its_run_and_starts_over() {
    reaches!(RunAbortedByOwner);
    let (mut world, owner) = with_small_entries();
    let id = start_run(&mut world, owner, Op::Write);
    world.host(owner).engine.fail = io_fault();
    assert_rows(&mut world, ROWS);
    world.assert_done(id);
}

#[test]
fn follower_that_loses_power_inside_a_run_replays_it_from_the_first_chunk() {
    reaches!(RunReplayedAfterReopen);
    let (mut world, owner) = with_small_entries();
    start_run(&mut world, owner, Op::Write);
    let follower = world.other_than(owner);
    let position = world.hosts[&follower].engine.position();
    assert!(world.shard(follower).log().snapshot().index <= position.index);
    world.kill(follower, usize::MAX, true);
    world.start(follower);
    assert_rows(&mut world, ROWS);
}

#[test]
fn new_owner_commits_an_inherited_run_exactly_once() {
    reaches!(RunInDoubt);
    let (mut world, owner) = with_small_entries();
    let session = world.session(owner);
    let id = start_run(&mut world, owner, idempotent(session, 1, 0));
    run_until(&mut world, |world| !world.shard(owner).writer.is_sending());
    // The commit entry reaches the followers, but their acknowledgements are lost.
    for to in [A, B, C] {
        while world.deliver(owner, to) {}
    }
    world.isolate(owner);
    let successor = world.await_successor(owner);
    let retry = world.send_and_settle(successor, large(), idempotent(session, 1, 0));
    world.cut.clear();
    assert_rows(&mut world, ROWS);
    assert_eq!(world.done_at(id), world.done_at(retry));
}

#[test]
fn request_that_times_out_inside_a_run_is_answered_once() {
    let (mut world, owner) = with_small_entries();
    let id = world.send_within(owner, large(), Op::Write, Duration::from_millis(10));
    run_until(&mut world, |world| world.replies.contains_key(&id));
    assert!(world.shard(owner).writer.is_sending());
    assert_eq!(world.error(id), RequestError::OutcomeUnknown);
    assert_rows(&mut world, ROWS);
}

#[test]
fn run_that_outlasts_its_deadline_completes_for_the_retry() {
    let (mut world, owner) = with_small_entries();
    let id = world.send_within(owner, large(), Op::Write, Duration::from_millis(10));
    run_until(&mut world, |world| world.replies.contains_key(&id));
    assert!(world.shard(owner).writer.is_sending());
    // The node cancels a request that makes progress after it has been answered.
    world.with(owner, |shard, now| shard.cancel(now, id));
    assert_rows(&mut world, ROWS);
}

#[test]
fn slow_run_outlives_the_timeout_of_its_request() {
    let (mut world, owner) = with_small_entries();
    world.with(owner, |shard, _| shard.env.limits.run_chunk_bytes = 1);
    let id = start_run(&mut world, owner, Op::Write);
    let start = world.now;
    while !world.replies.contains_key(&id) {
        round(&mut world);
        world.advance(50);
        for (from, to) in [(A, B), (A, C), (B, A), (B, C), (C, A), (C, B)] {
            while world.deliver(from, to) {}
        }
    }
    assert!(world.now.since(start) > Duration::from_secs(5), "the run must exceed the timeout");
    world.assert_done(id);
}

#[test]
fn run_is_abandoned_when_its_client_is_gone() {
    let (mut world, owner) = with_small_entries();
    let id = start_run(&mut world, owner, Op::Write);
    world.with(owner, |shard, now| shard.cancel(now, id));
    assert_eq!(world.error(id), RequestError::TimedOut);
    assert_rows(&mut world, 0);
}

#[test]
fn short_owner_writes_while_it_cannot_hand_over_to_one_with_more_room() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let other = world.other_than(owner);
    for preferred in [other, owner] {
        world.update_policy(|policy| policy.preferred = Some(preferred));
        world.run(500);
        assert_eq!(world.owner(), Some(preferred));
    }
    let disk = |free_bytes, level| {
        let space = DiskSpace { free_bytes, total_bytes: 1 << 20 };
        Disk { server: "a".into(), space, level, answered: 1 }
    };
    let disks =
        [(owner, disk(1 << 19, SpaceLevel::Low)), (other, disk(1 << 20, SpaceLevel::Ample))];
    world.with(owner, |shard, _| shard.set_disks(&Arc::new(disks.into())));
    world.update_policy(|policy| policy.preferred = Some(other));
    world.write_ok(owner, insert(1));
}

/// The space that a lagging follower gives to entries if it has `spare` bytes, and its node is writing
/// `unwritten` bytes of entries.
fn space_taken_by_follower(spare: usize, unwritten: u64) -> usize {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let short = world.other_than(owner);
    world.isolate(short);
    write(&mut world, owner, 0..50);
    let disks = [A, B, C].map(|node| {
        let mut space = DiskSpace { free_bytes: 1 << 20, total_bytes: 1 << 20 };
        if node == short {
            space.free_bytes = space.reserve() + spare as u64;
        }
        (node, Disk { server: "a".into(), space, level: SpaceLevel::Ample, answered: 1 })
    });
    world.with(short, |shard, _| shard.set_disks(&Arc::new(disks.into())));
    world.with(short, |shard, _| shard.set_unwritten_bytes(unwritten));
    let before = world.host(short).disk.entries.len();
    world.cut.clear();
    world.run_but(2000, &[short]);
    // Each entry is written to the log, and its data to the WAL.
    let taken = world.hosts[&short].disk.entries[before..].iter().map(|entry| {
        let Payload::Data(data) = &entry.payload else { panic!("{entry:?}") };
        size_of_entry(entry) + data.len()
    });
    taken.sum()
}

#[test]
fn follower_counts_the_overhead_of_small_entries_against_its_space() {
    let taken = space_taken_by_follower(1_000, 0);
    assert!((500..=1_000).contains(&taken), "{taken} bytes");
}

#[test]
fn follower_leaves_space_for_the_unwritten_entries_of_other_shards() {
    // They will take their size in the log, and again in a WAL.
    assert_eq!(space_taken_by_follower(1_000, 500), 0);
}

/// The WAL may take all but half of the log reserve before those entries are written.
#[test]
fn follower_with_room_takes_no_entries_while_a_quarter_of_a_reserve_is_unwritten() {
    let reserve = DiskSpace { free_bytes: 0, total_bytes: 1 << 20 }.reserve();
    let spare = usize::try_from(3 * reserve).unwrap();
    assert!(space_taken_by_follower(spare, reserve / 8) > 0);
    assert_eq!(space_taken_by_follower(spare, reserve / 4), 0);
}

#[test]
fn run_is_rejected_when_the_owner_lacks_disk_space() {
    for midway in [false, true] {
        let (mut world, owner) = with_small_entries();
        let set_free_bytes = |world: &mut World, free_bytes| {
            let space = DiskSpace { free_bytes, total_bytes: 1 << 20 };
            // The server has already reclaimed what it can.
            let disk = Disk { server: "a".into(), space, level: SpaceLevel::Low, answered: 1 };
            world.with(owner, |shard, _| shard.set_disks(&Arc::new([(owner, disk)].into())));
        };
        let id = match midway {
            true => start_run(&mut world, owner, Op::Write),
            false => world.write(owner, large()),
        };
        set_free_bytes(&mut world, 1 << 16);
        world.settle();
        let asked = world.with(owner, |shard, _| shard.take_reclaim_request(1));
        assert_eq!(asked, (!midway).then(|| vec![owner]));
        assert_rows(&mut world, 0);
        let error = world.error(id).to_string();
        assert!(error.contains("disk space for the transaction on server 'a'"), "{error}");
        set_free_bytes(&mut world, 1 << 20);
        world.write_ok(owner, insert(1));
    }
}

#[test]
fn new_snapshot_waits_for_an_acknowledged_run_that_the_owner_applies_again() {
    let (mut world, owner) = with_small_entries();
    world.write_ok(owner, insert(1));
    let next_call = |world: &World| world.hosts[&owner].calls.front().map(|call| call.kind.clone());
    let id = world.write(owner, large());
    run_until(&mut world, |world| matches!(next_call(world), Some(EngineCallKind::Commit(..))));
    world.assert_done(id);
    world.host(owner).engine.fail = io_fault();
    run_until(&mut world, |world| matches!(next_call(world), Some(EngineCallKind::ApplyChunk(_))));

    let begin = Op::Begin(TransactionKey(1), TransactionMode::Concurrent);
    let begin = world.send(owner, Work::default(), begin);
    world.step(owner, world.began(begin), select());
    let is_step = |world: &World| matches!(next_call(world), Some(EngineCallKind::PrivateStep(..)));
    run_until(&mut world, is_step);
    assert_eq!(world.keys(owner).len(), ROWS + 1);
}
