//! Log retention in memory and on disk.

use std::time::Duration;

use super::world::*;
use crate::*;
use quorate_raft::marks::reaches;
use quorate_raft::storage::{RecoveredLog, Window};
use quorate_raft::{Snapshot, UnreadableEntry};

/// A shard whose logs keep three entries in memory and are never compacted.
fn with_small_window() -> (World, NodeId) {
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.window = Window { entries_max: 3, bytes_max: usize::MAX };
    let owner = world.restart_and_elect();
    (world, owner)
}

/// A shard whose logs are compacted as early as possible.
fn with_eager_compaction(change: impl FnOnce(&mut ShardLimits)) -> (World, NodeId) {
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.compact_eagerly();
    change(&mut world.limits);
    let owner = world.restart_and_elect();
    (world, owner)
}

fn base(world: &World, node: NodeId) -> Index {
    world.shard(node).log().snapshot().index
}

#[test]
fn lagging_copy_replays_its_log_from_disk() {
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    write(&mut world, owner, 0..40);
    // None of the writes were synced in the copy, but all are in the log.
    world.kill(other, usize::MAX, true);
    assert_eq!(world.keys(other).len(), 0);
    world.start(other);
    let reads = world.reads;
    world.run(500);
    assert_eq!(world.keys(other).len(), 40);
    assert!(world.reads > reads + 10, "three entries at a time");
    assert_eq!(world.shard(other).applied(), world.shard(other).log().commit());
}

#[test]
fn copy_that_fails_during_replay_resumes_from_its_position() {
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    write(&mut world, owner, 0..20);
    world.kill(other, usize::MAX, true);
    world.start(other);
    for _ in 0..5 {
        world.step_engine(other);
        world.host(other).engine.fail = io_fault();
        world.run(60);
        world.host(other).engine.fail = None;
        world.complete_log_read(other);
    }
    world.run(2000);
    assert_eq!(world.keys(other).len(), 20);
}

#[test]
fn unreadable_log_entry_stops_the_copy_and_is_reported() {
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    write(&mut world, owner, 0..20);
    world.kill(other, usize::MAX, true);
    world.start(other);
    world.step_engine(other);
    let read = world.host(other).log_reads.pop_front().expect("a log read was requested");
    let index = read.from.next();
    world.with(other, |shard, now| shard.log_read(now, read.id, Err(UnreadableEntry { index })));
    assert!(world.shard(other).broken().is_some());
    assert_eq!(world.with(other, |shard, _| shard.take_unreadable()), Some(index));
    assert_eq!(world.with(other, |shard, _| shard.take_unreadable()), None, "reported only once");
    // Its Raft log keeps replicating.
    world.run(500);
    assert_eq!(world.shard(other).log().commit(), world.shard(owner).log().commit());
}

#[test]
fn peer_missing_an_unreadable_empty_entry_gets_a_full_sync() {
    reaches!(UnreadableEntrySkipped);
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    write(&mut world, owner, 0..5);
    let copy_index = world.shard(owner).log().commit();
    world.isolate(other);
    // Entries without content, more than are kept in memory.
    for _ in 0..70 {
        world.mark(owner);
        world.settle();
    }
    let last = world.shard(owner).log().commit();
    let lost = copy_index.next().next();
    world.host(owner).unreadable = Some(lost);
    world.cut.clear();
    // The lost appends have filled the window, which the leader notices only after a while.
    world.run(10_000);
    assert_eq!(world.shard(other).log().snapshot_needed(), Some(lost));
    assert!(!world.full_sync(other), "no copy has reached that position");
    for _ in 0..3 {
        world.with(owner, |shard, now| shard.advance_copy_position(now, lost));
        world.settle();
    }
    assert_eq!(world.shard(owner).log().commit(), last.next(), "one entry, and no more");
    assert!(world.full_sync(other), "a copy has now reached that position");
    world.run(1000);
    assert_eq!(world.shard(other).applied(), last.next());
    assert_eq!(world.keys(other).len(), 5);
}

#[test]
fn unreadable_recent_mark_is_sent_from_memory() {
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    write(&mut world, owner, 0..5);
    let lost = world.shard(owner).log().commit().next().next();
    world.isolate(other);
    for _ in 0..6 {
        world.mark(owner);
        world.settle();
    }
    world.host(owner).unreadable = Some(lost);
    world.cut.clear();
    world.run(1000);
    assert_eq!(world.with(owner, |shard, _| shard.take_unreadable()), Some(lost));
    assert_eq!(world.shard(other).applied(), world.shard(owner).log().commit());
}

#[test]
fn replacement_copy_must_include_the_unreadable_entry() {
    let (mut world, owner) = with_small_window();
    let other = world.other_than(owner);
    for _ in 0..6 {
        world.mark(owner);
        world.settle();
    }
    let lost = Index(world.shard(other).log().commit().0 - 4);
    world.kill(other, usize::MAX, true);
    world.start(other);
    world.host(other).unreadable = Some(lost);
    world.run(1000);
    assert!(world.shard(other).broken().is_some());
    assert_eq!(world.shard(other).needs_full_sync(), Some(lost));
}

#[test]
fn log_is_never_compacted_past_the_sync_point() {
    // The harness checks this at every step. Here the copies sync only every ten entries.
    let (mut world, owner) = with_eager_compaction(|limits| limits.sync_after = 10);
    for key in 0..60 {
        world.write_and_settle(owner, insert(key));
        for node in [A, B, C] {
            assert!(base(&world, node) <= world.shard(node).copy().synced().index);
        }
    }
    assert!(base(&world, owner) > Index(30), "the log is still compacted");
    // After a crash the copy contains unsynced entries, which must not count as durable.
    let other = world.other_than(owner);
    world.kill(other, usize::MAX, false);
    world.start(other);
    world.run(100);
    world.kill(other, usize::MAX, true);
    world.start(other);
    world.run(1000);
    assert_eq!(world.shard(other).broken(), None);
    assert_eq!(world.keys(other).len(), 60);
}

#[test]
fn hold_retains_entries_until_released_or_expired() {
    let (mut world, owner) = with_eager_compaction(|_| {});
    write(&mut world, owner, 0..10);
    let peer = NodeId(9);
    let from = base(&world, owner);
    assert!(from > Index(5));
    let until = world.now + Duration::from_secs(2);
    assert!(world.with(owner, |shard, now| shard.hold_log(now, peer, from, until)));
    write(&mut world, owner, 10..30);
    assert_eq!(base(&world, owner), from);
    world.with(owner, |shard, _| shard.release_log_hold(peer));
    write(&mut world, owner, 30..31);
    let next = base(&world, owner);
    assert!(next > Index(from.0 + 15));
    let accepted = world.with(owner, |shard, now| shard.hold_log(now, peer, from, until));
    assert!(!accepted, "compacted entries cannot be held");
    assert!(world.with(owner, |shard, now| shard.hold_log(now, peer, next, until)));
    world.run(1000);
    write(&mut world, owner, 31..40);
    assert_eq!(base(&world, owner), next);
    world.run(1500);
    write(&mut world, owner, 40..41);
    assert!(base(&world, owner) > Index(next.0 + 5), "the hold has expired");
}

#[test]
fn holds_are_bounded_and_one_per_peer() {
    reaches!(RetentionRefused);
    let (mut world, owner) = with_eager_compaction(|limits| limits.holds_max = 2);
    let until = world.now + Duration::from_secs(60);
    let last = world.shard(owner).log().last_index();
    let mut hold = |peer: u128, index| {
        world.with(owner, |shard, now| shard.hold_log(now, NodeId(peer), index, until))
    };
    assert!(hold(10, last) && hold(11, last) && !hold(12, last));
    assert!(hold(10, last.next()), "replaces the peer's own hold");
}

#[test]
fn log_is_retained_by_size_and_age() {
    // Each entry is about 50 bytes.
    let (mut world, owner) = with_eager_compaction(|limits| limits.retain_bytes = 1000);
    write(&mut world, owner, 0..100);
    let kept = world.shard(owner).log().last_index().0 - base(&world, owner).0;
    assert!((8..40).contains(&kept), "{kept} entries kept");
    let (mut world, owner) =
        with_eager_compaction(|limits| limits.retain_age = Duration::from_secs(10));
    write(&mut world, owner, 0..100);
    assert_eq!(base(&world, owner), Index::ZERO);
    world.run(12_000);
    write(&mut world, owner, 100..101);
    assert!(base(&world, owner) > Index(80), "old entries are compacted");
    let (mut world, owner) = with_eager_compaction(|limits| {
        limits.retain_age = Duration::from_secs(1000);
        limits.retain_bytes_max = 2000;
    });
    write(&mut world, owner, 0..200);
    let kept = world.shard(owner).log().last_index().0 - base(&world, owner).0;
    assert!((10..80).contains(&kept), "{kept} entries kept; the size limit overrides the age");
}

#[test]
fn many_shards_reduce_retention_on_disk() {
    let (mut world, owner) = with_eager_compaction(|limits| limits.retain_bytes = 64 << 20);
    write(&mut world, owner, 0..100);
    assert_eq!(base(&world, owner), Index::ZERO);
    // This leaves each log 1,000 bytes.
    world.update_policy(|policy| policy.local_shard_count = (4 << 30) / 1000);
    write(&mut world, owner, 100..200);
    let kept = world.shard(owner).log().last_index().0 - base(&world, owner).0;
    assert!((8..40).contains(&kept), "{kept} entries kept");
}

#[test]
fn many_shards_reduce_retention_in_memory() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    write(&mut world, owner, 0..100);
    let before = world.shard(owner).log().window_bytes();
    // This leaves each log ten entries.
    world.update_policy(|policy| policy.local_shard_count = 64 * 800);
    for node in [A, B, C] {
        let kept = world.shard(node).log().window_bytes();
        assert!(kept > 0 && kept < before / 5, "{node:?} keeps {kept} of {before} bytes");
    }
    write(&mut world, owner, 100..200);
    assert!(world.shard(owner).log().window_bytes() < before / 5);
}

#[test]
fn leader_retains_entries_for_a_slow_follower_up_to_a_limit() {
    let (mut world, owner) = with_eager_compaction(|limits| limits.retain_bytes_max = 4000);
    let slow = world.other_than(owner);
    let third = [A, B, C].into_iter().find(|n| *n != owner && *n != slow).unwrap();
    write(&mut world, owner, 0..5);
    // The slow follower receives only heartbeats.
    let keep_slow = |world: &mut World, keys: std::ops::Range<i64>| {
        for key in keys {
            world.write(owner, insert(key));
            for _ in 0..30 {
                for node in [owner, third] {
                    while world.persist(node) {}
                    while world.step_engine(node) {}
                    while world.complete_log_read(node) {}
                }
                for (from, to) in [(owner, third), (third, owner), (slow, owner)] {
                    while world.deliver(from, to) {}
                }
                let wire = world.wires.entry((owner, slow)).or_default();
                wire.retain(|m| matches!(m.body, quorate_raft::Body::Heartbeat { .. }));
                while world.deliver(owner, slow) {}
            }
            world.advance(20);
        }
    };
    keep_slow(&mut world, 5..30);
    let last = world.shard(slow).log().last_index();
    assert!(world.shard(owner).log().commit() > Index(last.0 + 20));
    assert!(base(&world, owner) <= last, "entries after {last} are retained for the follower");
    assert!(base(&world, third) > last, "only the leader tracks the slow follower");
    keep_slow(&mut world, 30..200);
    assert!(base(&world, owner) > last, "too far behind");
}

#[test]
fn copy_syncs_after_enough_bytes() {
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.limits.sync_after = 1_000_000;
    world.limits.sync_after_bytes = 100;
    let owner = world.restart_and_elect();
    write(&mut world, owner, 0..50);
    world.run(30);
    for node in [A, B, C] {
        let (applied, durable) =
            (world.shard(node).position().index.0, world.shard(node).copy().synced().index.0);
        assert!(durable > 0 && applied - durable < 30, "{node:?}: {durable} of {applied}");
    }
}

#[test]
fn commit_index_is_recovered_from_the_copy() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    write(&mut world, owner, 0..5);
    world.run(500);
    let applied = world.shard(owner).applied();
    for node in [A, B, C] {
        world.kill(node, usize::MAX, false);
        // The commit index is persisted only with the next write, and there was none.
        world.host(node).disk.hard_state.commit = Index(1);
    }
    world.start(owner);
    world.settle();
    assert_eq!(world.shard(owner).log().commit(), applied);
    assert_eq!(world.shard(owner).servable_index(), Some(world.shard(owner).position().index));
}

#[test]
fn replacement_behind_the_compacted_log_is_rejected() {
    reaches!(InstallRefused);
    let (mut world, owner) = with_eager_compaction(|limits| limits.sync_after = 10);
    let fetched = world.shard(owner).snapshot_at(Position::default());
    let fetched = fetched.expect("the log reaches back to the beginning");
    write(&mut world, owner, 0..60);
    assert!(base(&world, owner) > fetched.index);
    assert!(!install_replacement(&mut world, owner, fetched));
    assert!(world.shard(owner).is_open(), "the live copy stays open");
    world.settle();
    assert_eq!(world.keys(owner).len(), 60);
}

/// Installs a replacement copy at `base`. Returns whether it was accepted.
fn install_replacement(world: &mut World, node: NodeId, base: Snapshot) -> bool {
    let generation = world.shard(node).copy().next_generation();
    world.with(node, |shard, now| shard.install(now, generation, base, Some(A)))
}

#[test]
fn log_is_retained_for_an_older_replacement_copy() {
    let (mut world, owner) = with_eager_compaction(|_| {});
    write(&mut world, owner, 0..10);
    let (fetched, engine) = snapshot_of(&world.hosts[&owner]);
    let (peer, until) = (NodeId(9), world.now + Duration::from_secs(60));
    assert!(world.with(owner, |shard, now| shard.hold_log(now, peer, fetched.index, until)));
    write(&mut world, owner, 10..30);
    assert!(world.shard(owner).copy().synced().index > fetched.index);
    world.host(owner).engine = engine;
    assert!(install_replacement(&mut world, owner, fetched.clone()));
    // No peer needs the entries now, and compaction runs before the new copy is opened.
    world.with(owner, |shard, now| {
        shard.release_log_hold(peer);
        shard.tick(now);
    });
    assert!(base(&world, owner) <= fetched.index);
    world.run(1000);
    assert_eq!(world.shard(owner).broken(), None);
    assert_eq!(world.keys(owner).len(), 30);
}

#[test]
fn log_is_kept_once_the_copy_has_lost_what_it_had_synced() {
    let (mut world, owner) = with_eager_compaction(|_| {});
    let other = world.other_than(owner);
    write(&mut world, owner, 0..5);
    let (early, engine) = snapshot_of(&world.hosts[&other]);
    write(&mut world, owner, 5..20);
    world.run(1000);
    let held = world.shard(other).position().index;
    let (peer, until) = (NodeId(9), world.now + Duration::from_secs(60));
    assert!(world.with(other, |shard, now| shard.hold_log(now, peer, held, until)));
    write(&mut world, owner, 20..40);
    world.run(1000);
    world.host(other).engine.fail = Some(Fault::Io("the WAL is damaged".to_owned()));
    world.write_ok(owner, insert(40));
    assert!((0..30).any(|_| {
        world.run(10);
        !world.shard(other).is_open()
    }));
    let before = base(&world, other);
    assert!(early.index < before && before < world.shard(other).copy().synced().index);
    let host = world.host(other);
    (host.engine, host.lost_up_to) = (engine, before);
    world.run(2000);
    assert!(world.shard(other).broken().is_some());
    world.with(other, |shard, _| shard.release_log_hold(peer));
    write(&mut world, owner, 41..50);
    world.run(1000);
    assert_eq!(base(&world, other), before);
}

#[test]
fn replacement_from_before_a_restore_is_rejected() {
    reaches!(InstallRefused);
    let (mut world, owner) = with_small_window();
    write(&mut world, owner, 0..5);
    let (fetched, _) = snapshot_of(&world.hosts[&owner]);
    let restored = Index(fetched.index.0 + 1);
    world.with(owner, |shard, _| shard.copy.assume_restored(restored));
    assert!(!install_replacement(&mut world, owner, fetched), "the restore's staged file is gone");
    assert!(world.shard(owner).is_open(), "the live copy stays open");
    write(&mut world, owner, 5..8);
    let (fetched, engine) = snapshot_of(&world.hosts[&owner]);
    world.host(owner).engine = engine;
    assert!(install_replacement(&mut world, owner, fetched));
    world.run(1000);
    assert_eq!(world.keys(owner).len(), 8);
}

#[test]
fn replacement_of_a_healthy_copy_must_reach_its_sync_point() {
    let (mut world, owner) = with_eager_compaction(|limits| limits.sync_after = 10);
    write(&mut world, owner, 0..35);
    let (synced, applied) =
        (world.shard(owner).copy().synced().index, world.shard(owner).position().index);
    assert!(synced < applied);
    assert_eq!(world.shard(owner).min_replacement_index(), synced);
    // After a restart the copy does not know how much of its content was synced.
    world.restart_all();
    world.run(3000);
    assert!(world.shard(owner).min_replacement_index() >= applied);
}

/// A sync whose response is still pending may already have made the copy durable. A replacement
/// that ends before that position would take the copy back behind its durable state.
#[test]
fn replacement_must_reach_a_sync_whose_response_is_pending() {
    let (mut world, owner) = with_eager_compaction(|limits| limits.sync_after = 1);
    let other = world.other_than(owner);
    world.run(100);
    let id = world.write(owner, insert(1));
    world.run_but(100, &[other]);
    let written = world.done_at(id).index;
    assert!(world.shard(other).copy().synced().index < written);
    assert_eq!(world.shard(other).min_replacement_index(), written);
}

#[test]
fn copy_that_lost_its_log_is_not_replaced_by_an_older_one() {
    let (mut world, owner) = with_eager_compaction(|limits| limits.sync_after = 10);
    let other = world.other_than(owner);
    write(&mut world, owner, 0..35);
    world.run(500);
    let applied = world.shard(other).position().index;
    world.kill(other, usize::MAX, false);
    let disk = &mut world.host(other).disk;
    *disk = RecoveredLog { copy: disk.copy, ..RecoveredLog::default() };
    // Force an election, so that the new leader probes for the end of this log.
    world.kill(owner, usize::MAX, false);
    [owner, other].into_iter().for_each(|node| world.start(node));
    world.run(3000);
    let wanted = world.shard(other).log().snapshot_needed();
    let wanted = wanted.expect("the owner's log is compacted past this log's end");
    assert!(wanted < applied, "{wanted} {applied}");
    assert_eq!(world.shard(other).needs_full_sync(), Some(applied));
}
