//! Write quorums, and the outcome of writes whose owner is deposed.

use super::super::*;
use super::world::*;
use quorate_configuration::QuorumRule;
use quorate_raft::marks::reaches;

fn with_quorum(voters: &[NodeId], write_quorum: QuorumRule) -> (World, NodeId) {
    let (mut world, owner) = World::with_owner(voters);
    world.update_policy(|policy| policy.write_quorum = write_quorum);
    (world, owner)
}

#[test]
fn write_quorum_counts_voters() {
    let cases = [
        (QuorumRule::Majority, 1, 1),
        (QuorumRule::Majority, 2, 2),
        (QuorumRule::Majority, 3, 2),
        (QuorumRule::Majority, 4, 3),
        (QuorumRule::All, 4, 4),
        (QuorumRule::Count(1), 5, 1),
        (QuorumRule::Count(7), 5, 7),
    ];
    for (quorum, voters, needed) in cases {
        assert_eq!(quorum.copies(voters), needed, "{quorum:?} of {voters}");
    }
}

#[test]
fn one_of_two_copies_rejects_writes_and_names_the_missing_voter() {
    let (mut world, owner) = with_quorum(&[A, B], QuorumRule::Majority);
    let other = world.other_than(owner);
    // The tie-breaker keeps leading and could commit on its own.
    let (tie, down) = if owner == A { (owner, other) } else { (other, owner) };
    world.kill(down, 0, false);
    world.run(3000);
    assert_eq!(world.owner(), Some(tie));
    let id = world.write_and_settle(tie, insert(1));
    let missing = vec![down];
    assert_eq!(world.error(id), RequestError::NoQuorum { missing, needed: 2, voters: 2 });
    world.start(down);
    world.run(3000);
    let id = world.write(tie, insert(2));
    world.run(500);
    world.assert_done(id);
    assert_eq!(world.keys(tie), [2].into());
}

#[test]
fn write_quorum_of_one_lets_the_tie_breaker_write_alone() {
    let (mut world, owner) = with_quorum(&[A, B], QuorumRule::Count(1));
    let down = if owner == A { world.other_than(owner) } else { owner };
    world.kill(down, 0, false);
    let tie = world.owner_after(3000);
    let id = world.write(tie, insert(1));
    world.run(100);
    world.assert_done(id);
}

#[test]
fn losing_a_copy_under_quorum_all_commits_below_quorum() {
    reaches!(BelowQuorum);
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    world.write_ok(owner, insert(1));
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    let id = world.write_and_settle(owner, insert(2));
    assert!(!world.replies.contains_key(&id), "committed, but not on all copies");
    assert!(world.keys(owner).contains(&2));
    world.run(5200);
    assert!(matches!(world.error(id), RequestError::CommittedBelowQuorum { .. }));
    let id = world.write_and_settle(owner, insert(3));
    assert_eq!(
        world.error(id),
        RequestError::NoQuorum { missing: vec![slow], needed: 3, voters: 3 }
    );
}

#[test]
fn no_write_starts_while_an_earlier_one_is_overdue_at_the_write_quorum() {
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    let (slow, timeout) = (world.other_than(owner), Duration::from_millis(30));
    world.cut(owner, slow);
    let [first, retry] = [1, 2].map(|key| {
        let id = world.send_within(owner, insert(key), Op::Write, timeout);
        world.run(120);
        id
    });
    assert!(matches!(world.error(first), RequestError::CommittedBelowQuorum { .. }));
    assert_eq!(world.error(retry), RequestError::TimedOut);
    let patient = world.write_and_settle(owner, insert(3));
    let wait = world.shard(owner).write_wait(world.now);
    assert!(matches!(wait, Some((WriteWait::Replication, _))), "{wait:?}");
    world.cut.clear();
    world.run(4000);
    world.assert_done(patient);
    assert_eq!(world.keys(slow), [1, 3].into());
}

#[test]
fn asynchronous_write_is_acknowledged_at_commit_and_not_before() {
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    world.update_policy(|policy| policy.asynchronous = true);
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    let id = world.write(owner, insert(1));
    while world.step_engine(owner) {}
    assert!(!world.replies.contains_key(&id));
    world.settle();
    world.assert_done(id);
}

#[test]
fn partitioned_owner_reports_an_unknown_outcome() {
    reaches!(OpenBatchRolledBack);
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.isolate(owner);
    let id = world.write(owner, insert(1));
    world.run(6000);
    assert_eq!(world.error(id), RequestError::OutcomeUnknown);
    assert!(!world.keys(owner).contains(&1), "the open batch is rolled back");
    let next = world.owner().expect("the majority elects an owner");
    world.write_ok(next, insert(2));
    world.cut.clear();
    world.run(2000);
    assert_eq!(world.keys(owner), [2].into());
}

#[test]
fn old_owner_acknowledges_an_entry_that_its_successor_commits() {
    reaches!(InDoubtEntryCommitted);
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    world.step_engine(owner);
    // The entry reaches the followers, their responses are lost, and one of them is elected.
    let others: Vec<NodeId> = [A, B, C].into_iter().filter(|n| *n != owner).collect();
    for other in &others {
        while world.deliver(owner, *other) {}
        while world.persist(*other) {}
        world.cut(owner, *other);
        world.wires.remove(&(*other, owner));
    }
    world.run(2000);
    assert!(!world.replies.contains_key(&id), "{:?}", world.replies.get(&id));
    world.cut.clear();
    world.run(1500);
    world.assert_done(id);
    assert!([A, B, C].into_iter().all(|n| world.keys(n) == [1].into()));
}

#[test]
fn tie_breaker_commit_waits_for_the_majority_write_quorum() {
    let (mut world, owner) = with_quorum(&[A, B], QuorumRule::Majority);
    if owner != A {
        world.update_policy(|policy| policy.preferred = Some(A));
        world.run(2000);
    }
    world.run(500);
    let id = world.write(A, insert(1));
    while world.step_engine(A) || world.persist(A) {}
    assert!(world.keys(A).contains(&1), "the tie-breaker commits it");
    assert!(!world.replies.contains_key(&id), "on one copy of two");
    world.settle();
    world.assert_done(id);
}

#[test]
fn new_owner_waits_before_reporting_missing_voters() {
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    world.run(500);
    let next = world.other_than(owner);
    let third = [A, B, C].into_iter().find(|n| ![owner, next].contains(n)).unwrap();
    world.update_policy(|policy| policy.preferred = Some(next));
    // The third voter's responses are delayed.
    for _ in 0..200 {
        if world.shard(next).log().is_established_leader() {
            break;
        }
        world.advance(1);
        for (from, to) in [(owner, next), (next, owner)] {
            while world.deliver(from, to) {}
        }
        for node in [owner, next] {
            while world.persist(node) || world.step_engine(node) {}
        }
    }
    assert!(world.shard(next).log().is_established_leader());
    let id = world.write(next, insert(1));
    while world.step_engine(next) {}
    assert!(!world.replies.contains_key(&id), "{:?}", world.replies.get(&id));
    while world.deliver(third, next) {}
    world.run(100);
    world.assert_done(id);
}

#[test]
fn failed_transaction_in_a_batch_below_quorum_gets_its_own_error() {
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    world.write_ok(owner, insert(1));
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    // While the first write runs, the next two form one batch, whose second write fails.
    let before = world.write(owner, insert(2));
    let good = world.write(owner, insert(3));
    let bad = world.write(owner, insert(1));
    world.run(6000);
    for id in [before, good] {
        assert!(matches!(world.error(id), RequestError::CommittedBelowQuorum { .. }));
    }
    assert!(matches!(world.error(bad), RequestError::Sql(_)), "{:?}", world.error(bad));
}

/// A shard with write quorum `all` whose logs are compacted as early as possible.
fn with_short_logs() -> (World, NodeId) {
    let (mut world, _) = with_quorum(&[A, B, C], QuorumRule::All);
    world.compact_eagerly();
    let owner = world.restart_and_elect();
    (world, owner)
}

/// Removes `removed` from the shard, then writes until the log is compacted past `at`.
fn remove_and_compact(world: &mut World, owner: NodeId, removed: NodeId, at: Index) {
    let voters: Vec<NodeId> = [A, B, C].into_iter().filter(|node| *node != removed).collect();
    world.change_voters(owner, &voters);
    world.settle();
    for key in 100..120 {
        world.write_ok(owner, insert(key));
    }
    assert!(world.shard(owner).log().snapshot().index > at, "the entry is compacted");
}

#[test]
fn retry_is_not_acknowledged_by_a_later_membership() {
    let (mut world, owner) = with_short_logs();
    let session = world.session(owner);
    let keyed = |sequence| Op::IdempotentWrite(idempotency_key(session, sequence, 0));
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    let first = world.send_and_settle(owner, insert(1), keyed(1));
    let at = world.shard(owner).position().index;
    remove_and_compact(&mut world, owner, slow, at);
    world.run(6000);
    assert!(matches!(world.error(first), RequestError::CommittedBelowQuorum { .. }));
    let again = world.send(owner, insert(1), keyed(1));
    world.run(6000);
    assert!(matches!(world.error(again), RequestError::CommittedBelowQuorum { .. }));
    let fresh = world.send_and_settle(owner, insert(2), keyed(2));
    world.assert_done(fresh);
}

#[test]
fn write_quorum_uses_the_entrys_membership_after_compaction() {
    let (mut world, owner) = with_short_logs();
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    let id = world.write_and_settle(owner, insert(1));
    assert!(!world.replies.contains_key(&id), "committed, but not on all copies");
    let at = world.shard(owner).position().index;
    // Remove the missing voter, so that later writes reach all remaining voters.
    remove_and_compact(&mut world, owner, slow, at);
    assert!(!world.replies.contains_key(&id), "{:?}", world.replies.get(&id));
    world.run(6000);
    assert!(matches!(world.error(id), RequestError::CommittedBelowQuorum { .. }));
}

#[test]
fn write_during_voter_removal_counts_the_removed_voter() {
    let (mut world, _) = with_quorum(&[A, B], QuorumRule::Majority);
    world.update_policy(|policy| policy.preferred = Some(A));
    world.run(8000);
    assert_eq!(world.owner(), Some(A));
    // The write runs as the change begins, so the joint membership governs it.
    let id = world.write(A, insert(1));
    world.change_voters(A, &[A]);
    while world.step_engine(A) {}
    world.settle();
    assert!(!world.shard(A).log().membership().contains(B));
    world.assert_done(id);
}

#[test]
fn former_owner_asks_the_voters_for_the_write_quorum() {
    reaches!(StoredEntryConfirmed);
    let (mut world, owner) = with_quorum(&[A, B, C], QuorumRule::All);
    let slow = world.other_than(owner);
    let next = [A, B, C].into_iter().find(|node| ![owner, slow].contains(node)).unwrap();
    world.isolate(slow);
    let id = world.write_and_settle(owner, insert(1));
    world.update_policy(|policy| policy.preferred = Some(next));
    assert_eq!(world.owner_after(1000), next);
    assert!(!world.replies.contains_key(&id), "{:?}", world.replies.get(&id));
    world.cut.clear();
    world.run(2000);
    world.assert_done(id);
}

#[test]
fn overwritten_entry_is_reported_as_not_applied() {
    reaches!(InDoubtEntryReplaced);
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.isolate(owner);
    let id = world.write(owner, insert(1));
    let next = world.owner_after(2000);
    world.write_and_settle(next, insert(2));
    assert!(!world.replies.contains_key(&id), "the outcome is not known yet");
    world.cut.clear();
    world.run(1500);
    assert_eq!(world.error(id), RequestError::NotOwner { owner: Some(next) });
    assert!([A, B, C].into_iter().all(|n| world.keys(n) == [2].into()));
}

#[test]
fn overwritten_entry_is_acknowledged_if_a_third_owner_commits_it() {
    let voters = [A, B, C, NodeId(4), NodeId(5)];
    let (mut world, owner) = World::caught_up(&voters);
    let holder = world.other_than(owner);
    let rest = Vec::from_iter(voters.into_iter().filter(|it| ![owner, holder].contains(it)));
    for node in &rest {
        world.cut(*node, owner);
        world.cut(*node, holder);
    }
    let id = world.write_and_settle(owner, insert(1));
    let index = world.shard(owner).log().last_index();

    // The rest elect a leader, whose first entry reaches only the old owner.
    let pairs = Vec::from_iter(rest.iter().flat_map(|from| rest.iter().map(|to| (*from, *to))));
    let second = pairs.iter().cycle().take(100_000).find_map(|&(from, to)| {
        if from == to {
            world.advance(1);
        }
        world.persist(from);
        world.deliver(from, to);
        world.shard(to).log().is_leader().then_some(to)
    });
    let second = second.expect("a leader is elected");
    world.isolate(second);
    world.cut.remove(&(second.min(owner), second.max(owner)));
    world.run(150);
    assert_eq!(world.shard(owner).log().term_at(index), Some(world.shard(second).log().term()));

    world.kill(second, 0, true);
    world.cut.clear();
    world.isolate(owner);
    assert_eq!(world.owner_after(2000), holder);
    world.cut.clear();
    world.run(1000);
    world.assert_done(id);
    assert_eq!(world.keys(owner), [1].into());
}
