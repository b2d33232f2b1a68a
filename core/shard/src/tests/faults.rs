//! Engine faults, crashes and diverged copies.

use super::super::*;
use super::world::*;
use quorate_engine::{Engine as _, Fault};
use quorate_raft::marks::reaches;
use quorate_sql::Consistency;

#[test]
fn failed_engine_commit_is_reapplied_and_acknowledged() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    world.step_engine(owner);
    world.settle_but(&[owner]);
    let host = world.host(owner);
    assert!(matches!(host.calls.front().map(|c| &c.kind), Some(EngineCallKind::Commit(..))));
    host.engine.fail = io_fault();
    world.run(500);
    world.assert_done(id);
    assert!([A, B, C].into_iter().all(|n| world.keys(n) == [1].into()));
}

#[test]
fn failed_batch_is_rerun_after_reopening() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    world.host(owner).engine.fail = io_fault();
    world.run(500);
    world.assert_done(id);
}

/// Simulates a data directory that was copied while in use, log first.
#[test]
fn sole_copy_ahead_of_its_log_reports_it_and_rejects_writes() {
    let (mut world, owner) = World::with_owner(&[A]);
    write(&mut world, owner, 0..4);
    world.kill(owner, usize::MAX, false);
    let log = &mut world.host(owner).disk;
    log.entries.truncate(log.entries.len() - 2);
    log.hard_state.commit = log.entries.last().unwrap().index;
    world.start(owner);
    world.run(3000);
    let reason = world.shard(owner).blocked_reason().expect("the copy is blocked");
    assert!(reason.contains("the copy is ahead of the log, which ends at entry"), "{reason}");
    let id = world.write(owner, insert(9));
    world.run(100);
    assert!(matches!(world.error(id), RequestError::CopyUnusable(_)));
    assert_eq!(world.keys(owner).len(), 4);
}

#[test]
fn failing_engine_is_retried_with_backoff() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    let epoch = world.shard(other).copy.epoch();
    world.host(other).engine.fail = io_fault();
    world.write_and_settle(owner, insert(1));
    for _ in 0..200 {
        world.host(other).engine.fail = io_fault();
        world.run(10);
    }
    let tries = world.shard(other).copy.epoch() - epoch;
    assert!((3..12).contains(&tries), "{tries} tries in two seconds");
    world.host(other).engine.fail = None;
    world.run(4000);
    assert_eq!(world.keys(other), [1].into());
}

/// Simulates a file on a bad sector: whether or not it opens, nothing can be applied.
#[test]
fn persistent_io_errors_trigger_replacement_but_a_full_disk_does_not() {
    for (fault, replaced) in [(io_fault(), true), (Some(Fault::Full("injected".to_owned())), false)]
    {
        let (mut world, owner) = World::caught_up(&[A, B, C]);
        let other = world.other_than(owner);
        world.host(other).engine.fail = fault.clone();
        world.write(owner, insert(1));
        let fails_for = |world: &mut World, ms: u64| {
            for _ in 0..ms / 10 {
                world.host(other).engine.fail = fault.clone();
                world.run(10);
            }
        };
        fails_for(&mut world, 29_000);
        assert_eq!(world.shard(other).needs_full_sync(), None, "it may still recover");
        fails_for(&mut world, 2000);
        assert_eq!(world.shard(other).needs_full_sync().is_some(), replaced);
        assert!(world.shard(other).blocked_reason().is_some());
        // Until it is replaced it is still retried, because it may be the last copy.
        world.host(other).engine.fail = None;
        world.run(4000);
        assert_eq!(world.keys(other), [1].into());
        assert_eq!(world.shard(other).needs_full_sync(), None);
        assert_eq!(world.shard(other).blocked_reason(), None);
    }
}

#[test]
fn copy_that_applies_but_cannot_sync_is_replaced() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    world.host(other).sync_fails = true;
    world.with(other, |shard, _| shard.env.limits.sync_after = 4);
    for key in 0..320 {
        world.write(owner, insert(key));
        world.run(100);
    }
    assert!(world.keys(other).len() > 300, "it keeps applying entries");
    let is_replaced = world.shard(other).needs_full_sync().is_some();
    assert!(is_replaced, "otherwise its log would grow without bound");
    world.host(other).sync_fails = false;
    world.run(4000);
    assert_eq!((world.shard(other).needs_full_sync(), world.keys(other).len()), (None, 320));
}

#[test]
fn backoff_grows_across_reopens_and_resets_on_progress() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    let epoch = world.shard(other).copy.epoch();
    world.host(other).disk_full = true;
    world.write(owner, insert(1));
    world.run(2000);
    let tries = world.shard(other).copy.epoch() - epoch;
    assert!((3..12).contains(&tries), "{tries} tries in two seconds");
    world.host(other).disk_full = false;
    world.run(4000);
    assert_eq!(world.keys(other), [1].into());
    // The backoff has been reset, so the next failure is retried quickly.
    world.host(other).engine.fail = io_fault();
    world.write(owner, insert(2));
    world.run(200);
    assert_eq!(world.keys(other), [1, 2].into());
}

#[test]
fn diverged_copy_stops_and_is_not_overwritten() {
    // Either a different term, or the same term with a row that bypassed the log.
    for term_offset in [7, 0] {
        let (mut world, owner) = World::caught_up(&[A, B, C]);
        let other = world.other_than(owner);
        let engine = &mut world.host(other).engine;
        let position = engine.position();
        let term = quorate_raft::ids::Term(position.term.0 + term_offset);
        let at = Position { index: position.index.next(), term };
        engine.execute(&[insert(2)], &quorate_engine::SqlLimits::default()).unwrap();
        engine.commit(at, &[]).unwrap();
        world.kill(other, 0, false);
        world.start(other);
        world.write_and_settle(owner, insert(1));
        if term_offset == 0 {
            world.write(owner, add(1, 5));
        }
        world.run(1000);
        let fault = world.shard(other).broken().cloned();
        assert!(matches!(fault, Some(Fault::Conflict { .. })), "{term_offset}: {fault:?}");
        assert_eq!(world.keys(other), [2].into());
        // Its Raft log keeps replicating and still counts towards quorums.
        assert_eq!(world.shard(other).log().commit(), world.shard(owner).log().commit());
    }
}

#[test]
fn owner_with_a_corrupt_copy_transfers_ownership() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.host(owner).engine.fail = Some(Fault::Corrupt("injected".to_owned()));
    world.write(owner, insert(1));
    let next = world.owner_after(3000);
    assert_ne!(next, owner);
    world.write_ok(next, insert(2));
}

#[test]
fn owner_with_a_full_disk_steps_down_and_later_catches_up() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.host(owner).disk_full = true;
    let id = world.write(owner, insert(1));
    let next = world.owner_after(3000);
    assert_ne!(next, owner);
    assert!(!matches!(world.replies.get(&id), Some(Reply::Done { .. })));
    world.write_ok(next, insert(2));
    // The copy opens each time, but applying fails, and the status gives the reason.
    world.run(1000);
    let reason = world.shard(owner).blocked_reason().expect("the copy is blocked");
    assert!(reason.contains("writes to the copy are failing"), "{reason}");
    assert!(reason.contains("no disk space"), "{reason}");
    world.host(owner).disk_full = false;
    world.run(4000);
    assert_eq!(world.shard(owner).blocked_reason(), None);
    assert_eq!(world.keys(owner), [2].into());
}

#[test]
fn transient_failure_does_not_change_the_owner() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    world.host(owner).disk_full = true;
    let id = world.write(owner, insert(1));
    world.run(100);
    world.host(owner).disk_full = false;
    world.run(3000);
    world.assert_done(id);
    assert_eq!((world.owner(), world.shard(owner).blocked_reason()), (Some(owner), None));
}

#[test]
fn batches_of_one_owner_at_the_same_index_are_both_answered() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    // Propose two marks while a batch runs, so that its entry follows them. No peer receives any.
    world.isolate(owner);
    let first = world.write(owner, insert(1));
    world.mark(owner);
    world.mark(owner);
    let append = |world: &mut World| {
        while world.step_engine(owner) {}
        while world.persist(owner) {}
        world.shard(owner).log().last_index()
    };
    let index = append(&mut world);
    let next = world.await_successor(owner);
    world.cut.clear();
    world.run(400);
    world.with(next, |shard, now| shard.transfer_ownership(now, owner));
    world.run(400);
    assert_eq!(world.owner(), Some(owner));
    world.isolate(owner);
    let second = world.write(owner, insert(2));
    assert_eq!(append(&mut world), index, "the second batch has the index of the first");
    assert!(!world.replies.contains_key(&first) && !world.replies.contains_key(&second));
    // It is deposed again before either entry is resolved.
    world.run(8000);
    for id in [first, second] {
        assert!(world.replies.contains_key(&id), "{id:?} is never answered");
    }
}

#[test]
fn crash_between_log_commit_and_engine_commit_replays_the_entry() {
    for power in [false, true] {
        let (mut world, owner) = World::with_owner(&[A, B, C]);
        world.write(owner, insert(1));
        world.step_engine(owner);
        world.settle_but(&[owner]);
        world.kill(owner, usize::MAX, power);
        world.start(owner);
        world.run(3000);
        assert!([A, B, C].into_iter().all(|n| world.keys(n) == [1].into()), "{power}");
    }
}

#[test]
fn copy_ahead_of_its_persisted_log_recovers_after_a_crash() {
    // The followers persisted the entry, so it was committed and applied before the owner's own log
    // had it on disk.
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let others: Vec<NodeId> = [A, B, C].into_iter().filter(|n| *n != owner).collect();
    let id = world.write(owner, insert(1));
    world.step_engine(owner);
    for other in &others {
        while world.deliver(owner, *other) {}
        while world.persist(*other) {}
        while world.deliver(*other, owner) {}
    }
    while world.step_engine(owner) {}
    world.assert_done(id);
    world.kill(owner, 0, false);
    world.start(owner);
    assert!(world.shard(owner).log().last_index() < world.hosts[&owner].engine.position().index);
    world.run(3000);
    assert_eq!(world.shard(owner).broken(), None);
    let next = world.owner().expect("an owner");
    world.write(next, insert(2));
    world.run(500);
    assert!([A, B, C].into_iter().all(|n| world.keys(n) == [1, 2].into()));
}

#[test]
fn entry_of_a_newer_version_stops_the_copy() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    world.write(owner, insert(1));
    world.settle_but(&[other]);
    let unknown = bytes::Bytes::from_static(&[200, 1, 2]);
    world.with(owner, |shard, _| shard.raft.propose(unknown).map(|_| ())).unwrap();
    world.settle_but(&[other]);
    world.run(200);
    for node in [A, B, C] {
        let fault = world.shard(node).broken().cloned();
        assert!(matches!(fault, Some(Fault::Unreadable { .. })), "{node:?}: {fault:?}");
        assert_eq!(world.keys(node), [1].into());
    }
}

#[test]
fn replica_without_log_state_ignores_vote_requests() {
    use quorate_raft::{Body, Limits, Message, Raft};
    use rand_core::SeedableRng as _;

    let settings = raft_settings(C, Limits::default());
    let now = quorate_raft::time::Time::from_millis(1);
    let rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let raft = Raft::new(settings, quorate_raft::storage::RecoveredLog::default(), rng, now);
    let mut shard = Shard::new(raft, (None, None), ShardLimits::default(), now);
    let last_index = quorate_raft::ids::Index(9);
    let body = Body::Vote { last_index, last_term: Term(3), transfer: false };
    shard.receive(now, A, Message { term: Term(4), body });
    shard.flush(now);
    assert!(shard.take_batch().is_none() && shard.next_message().is_none());
}

#[test]
fn copy_of_another_history_is_detected_on_open() {
    reaches!(CopyDiverged);
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    let position = world.hosts[&other].engine.position();
    // Write more entries, so that the persisted commit index covers this one.
    for key in 1..4 {
        world.write(owner, insert(key));
        world.run(200);
    }
    let mut foreign = quorate_engine::memory::MemoryEngine::default();
    foreign.execute(&[create(), insert(9)], &quorate_engine::SqlLimits::default()).unwrap();
    let term = quorate_raft::ids::Term(position.term.0 + 7);
    foreign.commit(Position { term, ..position }, &[]).unwrap();
    world.kill(other, usize::MAX, false);
    world.host(other).engine = foreign;
    world.start(other);
    world.run(500);
    let fault = world.shard(other).broken().cloned();
    assert!(matches!(fault, Some(Fault::Conflict { .. })), "{fault:?}");
}

#[test]
fn broken_leader_without_a_successor_fails_requests_with_the_reason() {
    let (mut world, owner) = World::with_owner(&[A]);
    world.write_and_settle(owner, insert(1));
    let damage = Fault::Corrupt("file is not a database".to_owned());
    world.host(owner).engine.fail = Some(damage);
    let lost = world.write_and_settle(owner, insert(2));
    assert!(world.shard(owner).broken().is_some());
    let read = world.read(owner, Consistency::Linearizable);
    world.run(1500);
    for id in [lost, read] {
        let error = world.error(id);
        let has_reason = matches!(&error, RequestError::CopyUnusable(reason) if reason.contains("not a database"));
        assert!(has_reason, "{error:?}");
    }
}

#[test]
fn copy_of_another_shard_is_detected_even_at_a_matching_position() {
    reaches!(CopyDiverged);
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write_and_settle(owner, insert(1));
    world.run(200);
    let other = world.other_than(owner);
    let position = world.hosts[&other].engine.position();
    let metadata = world.host(other).engine.metadata().unwrap();
    assert_eq!(CopyIdentity::from_records(&metadata), Some(identity()));
    let foreign_identity =
        CopyIdentity::new(quorate_raft::ids::ClusterId(1), quorate_raft::ids::LogId(8));
    let mut foreign = quorate_engine::memory::MemoryEngine::default();
    foreign.execute(&[create(), insert(9)], &quorate_engine::SqlLimits::default()).unwrap();
    foreign.commit(position, &[foreign_identity.to_record()]).unwrap();
    world.kill(other, usize::MAX, false);
    world.host(other).engine = foreign;
    world.start(other);
    world.run(500);
    let Some(Fault::Foreign(reason)) = world.shard(other).broken() else {
        panic!("the foreign copy was accepted")
    };
    assert!(reason.contains("found log 8 of cluster"), "{reason}");
}
