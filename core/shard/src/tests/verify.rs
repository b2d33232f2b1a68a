//! Comparing copies at verification marks.

use super::super::*;
use super::world::*;
use quorate_raft::ids::Index;

#[test]
fn copies_are_hashed_at_one_position_during_writes() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let late = world.other_than(owner);
    (0..10).for_each(|key| _ = world.write(owner, insert(key)));
    let mark = world.mark(owner);
    let later: Vec<RequestId> = (10..20).map(|key| world.write(owner, insert(key))).collect();
    // One copy lags far behind the mark, while later entries are committed everywhere.
    world.settle_but(&[late]);
    world.run_but(50, &[late]);
    assert_eq!(world.hashes[&mark].len(), 2);
    assert!(later.iter().all(|id| matches!(world.replies[id], Reply::Done { .. })));
    world.settle();
    let results = &world.hashes[&mark];
    assert_eq!(results.len(), 3);
    let at = results[&late].clone().unwrap().at;
    assert!(at < world.shard(late).position(), "the hash is of an earlier position");
    assert!(results.values().all(|hashed| hashed.as_ref().is_ok_and(|hash| hash.at == at)));
    let next = world.mark(owner);
    world.settle();
    world.run(50);
    assert!(world.hashes[&next][&late].clone().unwrap().at > at);
}

#[test]
fn mark_before_the_entry_of_a_running_batch_does_not_abort_it() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    // The batch is executing, so the mark gets the earlier index.
    let mark = world.mark(owner);
    world.settle();
    world.run(50);
    let at = world.done_at(id);
    let hashed = world.hashes[&mark][&owner].clone().unwrap();
    assert!(hashed.at < at);
    assert_eq!(world.hashes[&mark].len(), 3);
    assert_eq!(world.keys(owner), [1].into());
}

#[test]
fn diverged_copy_is_detected_and_a_broken_copy_reports_why() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write_and_settle(owner, insert(1));
    world.run(50);
    let bad = world.other_than(owner);
    world.allow_divergence = true;
    world.host(bad).engine.corrupt_row("t", 1);
    let mark = world.mark(owner);
    world.settle();
    world.run(50);
    let results = world.hashes[&mark].clone();
    let hash = |node: NodeId| results[&node].clone().unwrap().hash;
    let third = [A, B, C].into_iter().find(|n| ![owner, bad].contains(n)).unwrap();
    assert_eq!(hash(owner), hash(third));
    assert_ne!(hash(owner), hash(bad));

    // The next entry conflicts with the changed row, which breaks the copy.
    world.write_and_settle(owner, add(1, 1));
    world.run(10);
    assert!(world.shard(bad).broken().is_some());
    let mark = world.mark(owner);
    world.settle();
    world.run(10);
    let Err(HashUnavailable::Rejected { before, .. }) = world.hashes[&mark][&bad] else {
        panic!("{:?}", world.hashes[&mark]);
    };
    assert_eq!(before.map(|before| before.hash), Some(hash(bad)));
    assert_eq!(world.shard(bad).needs_full_sync(), None, "only a verdict replaces it");
}

#[test]
fn late_mark_times_out_and_is_skipped() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let cut_off = world.other_than(owner);
    world.cut(owner, cut_off);
    let mark = world.mark(owner);
    world.run(4000);
    assert!(!world.hashes[&mark].contains_key(&cut_off), "not timed out yet");
    world.run(2000);
    assert_eq!(world.hashes[&mark][&cut_off], Err(HashUnavailable::TimedOut));
    world.cut.clear();
    world.run(5000);
    let commit = world.shard(cut_off).log().commit();
    assert_eq!(world.shard(cut_off).applied(), commit, "the mark is skipped");
}

#[test]
fn replay_skips_unexpected_marks() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    for key in 0..5 {
        world.write(owner, insert(key));
        world.mark(owner);
        world.settle();
    }
    let other = world.other_than(owner);
    world.kill(other, 0, false);
    let host = world.host(other);
    host.engine = quorate_engine::memory::MemoryEngine::default();
    world.start(other);
    let mut hashes = 0;
    for _ in 0..500 {
        world.advance(10);
        world.settle_but(&[other]);
        let calls = &world.hosts[&other].calls;
        hashes += calls.iter().filter(|call| matches!(call.kind, EngineCallKind::Hash(..))).count();
        world.step_engine(other);
    }
    assert_eq!(hashes, 0);
    assert_eq!(world.keys(other).len(), 5);
    assert!(world.shard(other).position().index > Index(5));
}

/// Seed 10149991: marks expire quickly, and the engine may stall for longer.
#[test]
fn hash_calls_to_a_stalled_engine_are_bounded() {
    let (mut world, owner) = World::with_owner(&[A]);
    world.settle();
    for _ in 0..40 {
        world.mark(owner);
        world.settle_but(&[owner]);
        world.advance(1000);
    }
    let calls = &world.hosts[&owner].calls;
    let hashes = calls.iter().filter(|call| matches!(call.kind, EngineCallKind::Hash(..))).count();
    assert_eq!(hashes, 8);
    // Hashing resumes once the engine responds.
    world.settle();
    let mark = world.mark(owner);
    world.settle();
    assert!(world.hashes[&mark][&owner].is_ok(), "{:?}", world.hashes[&mark]);
}
