//! Ownership transfer, new terms and caretakers.

use super::super::*;
use super::world::*;
use quorate_engine::{Fault, Work};
use quorate_raft::marks::reaches;
use quorate_raft::{ConfigVersion, MembershipChange, VoterSet};
use quorate_sql::{Consistency, Value};

#[test]
fn preferred_node_becomes_owner_without_losing_writes() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let preferred = world.other_than(owner);
    let first: Vec<RequestId> = (0..20).map(|key| world.write(owner, insert(key))).collect();
    world.update_policy(|policy| policy.preferred = Some(preferred));
    world.run(2000);
    assert_eq!(world.owner(), Some(preferred));
    for (key, id) in (0..20).zip(first) {
        let applied = world.keys(preferred).contains(&key);
        match &world.replies[&id] {
            Reply::Done { .. } => assert!(applied, "{key}"),
            Reply::Failed(RequestError::NotOwner { .. }) => assert!(!applied, "{key}"),
            other => panic!("{other:?}"),
        }
    }
    let term = world.shard(preferred).log().term();
    world.run(6000);
    assert_eq!(world.shard(preferred).log().term(), term, "ownership is stable");
}

#[test]
fn transfer_waits_for_an_indivisible_statement() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let preferred = world.other_than(owner);
    let ddl = world.write(owner, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)"));
    world.update_policy(|policy| policy.preferred = Some(preferred));
    world.run_but(4000, &[owner]);
    assert!(world.shard(owner).log().is_leader());
    world.run(1000);
    world.assert_done(ddl);
    assert_eq!(world.owner(), Some(preferred));
}

#[test]
fn preferred_node_regains_ownership_after_catching_up() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let preferred = world.other_than(owner);
    world.update_policy(|policy| policy.preferred = Some(preferred));
    world.run(2000);
    world.kill(preferred, 0, false);
    let other = world.owner_after(2000);
    (0..50).for_each(|key| _ = world.write(other, insert(key)));
    world.settle();
    world.start(preferred);
    world.run(8000);
    assert_eq!(world.owner(), Some(preferred));
    assert_eq!(world.keys(preferred).len(), 50);
}

#[test]
fn preferred_owner_takes_over_as_soon_as_it_votes() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let preferred = world.other_than(owner);
    let change = |world: &mut World, learners: &[NodeId], version| {
        let voters = [A, B, C].into_iter().filter(|node| !learners.contains(node)).collect();
        let voter_set = VoterSet { voters, tie_breaker: Some(owner) };
        let (learners, version) = (learners.iter().copied().collect(), ConfigVersion(version));
        let change = MembershipChange { voter_set, announced: None, learners, version };
        world.with(owner, |shard, now| shard.change(now, change)).unwrap();
        world.run(500);
    };
    change(&mut world, &[preferred], 2);
    world.update_policy(|policy| policy.preferred = Some(preferred));
    world.run(500);
    change(&mut world, &[], 3);
    assert_eq!(world.owner(), Some(preferred));
}

#[test]
fn new_owner_with_an_unreadable_entry_hands_over() {
    let nodes = [1, 2, 3, 4, 5].map(NodeId);
    let (mut world, _) = World::caught_up(&nodes);
    world.window.entries_max = 3;
    let first = world.restart_and_elect();
    let others = Vec::from_iter(nodes.into_iter().filter(|node| *node != first));
    let (next, lagging) = (others[0], others[1]);
    world.cut(first, lagging);
    world.host(next).unreadable = Some(world.shard(first).log().commit().next());
    write(&mut world, first, 0..10);
    world.run(100);
    others[2..].iter().for_each(|node| world.kill(*node, 0, false));
    world.with(first, |shard, now| shard.transfer_ownership(now, next));
    world.settle();
    world.cut.clear();
    // Its quorum needs the lagging voter, which only the first owner can bring up to date.
    let log = world.shard(next).log();
    assert!(log.is_leader() && !log.is_established_leader());
    let fault = Fault::Conflict { at: world.shard(next).position(), reason: "injected".to_owned() };
    world.with(next, |shard, _| shard.mark_untrusted(fault));
    assert_eq!(world.owner_after(3000), first);
    world.write_ok(first, insert(10));
}

#[test]
fn new_owner_applies_its_log_before_running_writes() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let next = world.other_than(owner);
    world.write(owner, insert(1));
    world.settle_but(&[next]);
    world.update_policy(|policy| policy.preferred = Some(next));
    world.settle_but(&[next]);
    assert!(world.shard(next).log().is_established_leader());
    // Its copy has not applied the row yet. A duplicate key must still fail.
    let id = world.write_and_settle(next, insert(1));
    assert!(matches!(world.error(id), RequestError::Sql(_)), "{:?}", world.replies[&id]);
}

#[test]
fn leader_runs_nothing_until_it_knows_the_commit_index() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    let third = [A, B, C].into_iter().find(|n| ![owner, next].contains(n)).unwrap();
    // The entry reaches only one follower, and then the owner crashes.
    world.write(owner, insert(1));
    world.step_engine(owner);
    while world.deliver(owner, next) {}
    while world.persist(next) {}
    world.kill(owner, 0, false);
    for _ in 0..500 {
        world.advance(10);
        for _ in 0..4 {
            if world.shard(next).log().is_leader() {
                break;
            }
            for (from, to) in [(next, third), (third, next)] {
                while world.deliver(from, to) {}
            }
            while world.persist(next) || world.persist(third) {}
        }
        if world.shard(next).log().is_leader() {
            break;
        }
    }
    assert!(world.shard(next).log().is_leader());
    assert!(!world.shard(next).log().is_established_leader());
    // The row may be committed, but the new leader has not applied it yet.
    let id = world.write(next, insert(1));
    while world.step_engine(next) {}
    world.settle();
    assert!(matches!(world.error(id), RequestError::Sql(_)), "{:?}", world.replies[&id]);
    assert_eq!(world.shard(third).broken(), None);
}

#[test]
fn batch_executed_in_an_earlier_term_is_not_appended() {
    reaches!(DeposedWhileRunning);
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    // The engine is slow. It responds only after the next owner has inserted the same key and
    // ownership has returned.
    let slow = world.write(owner, insert(1));
    world.isolate(owner);
    let without_engine = |world: &mut World, ms| world.run_but(ms, &[owner]);
    without_engine(&mut world, 2000);
    let next = world.owner().expect("a new owner");
    let id = world.write(next, insert(1));
    without_engine(&mut world, 100);
    world.assert_done(id);
    world.cut.clear();
    world.update_policy(|policy| policy.preferred = Some(owner));
    without_engine(&mut world, 1000);
    assert!(world.shard(owner).log().is_established_leader());
    world.run(500);
    let reply = world.replies.get(&slow);
    assert!(!matches!(reply, Some(Reply::Done { .. })), "{reply:?}");
    assert!([A, B, C].into_iter().all(|n| world.shard(n).broken().is_none()));
    world.write_ok(owner, insert(2));
}

fn static_owner(node: Option<NodeId>) -> Option<StaticOwner> {
    Some(StaticOwner { name: "usa".to_owned(), node })
}

#[test]
fn caretaker_allows_updates_but_rejects_inserts_naming_the_owner() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write_ok(owner, insert(1));
    world.update_policy(|policy| policy.static_owner = static_owner(None));
    let refused = world.write(owner, insert(2));
    let mixed = Work::new([add(1, 7).into_statements(), insert(3).into_statements()].concat());
    let mixed = world.write(owner, mixed);
    let update = world.write_and_settle(owner, add(1, 5));
    let away = RequestError::OwnerAway { owner: "usa".to_owned() };
    assert_eq!(world.error(refused), away);
    assert_eq!(world.error(mixed), away, "the transaction is rejected as a whole");
    world.assert_done(update);
    let read = world.read(owner, Consistency::Linearizable);
    world.run(200);
    assert_eq!(world.rows(read)[0].rows, [[Value::Integer(1), Value::Integer(6)]]);
    world.update_policy(|policy| policy.static_owner = None);
    world.write_ok(owner, insert(2));
}

#[test]
fn insert_is_redirected_while_the_static_owner_is_reachable() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let next = world.other_than(owner);
    // No preferred owner is set, so leadership is not transferred.
    world.update_policy(|policy| policy.static_owner = static_owner(Some(next)));
    let id = world.write_and_settle(owner, insert(1));
    assert_eq!(world.error(id), RequestError::NotOwner { owner: None });
    world.isolate(next);
    let leader = world.owner_after(1500);
    let id = world.write_and_settle(leader, insert(1));
    let away = RequestError::OwnerAway { owner: "usa".to_owned() };
    let error = world.error(id);
    assert_eq!(error, away, "the owner is unreachable although the configuration still lists it");
}

#[test]
fn caretaker_soon_tries_again_if_the_static_owner_hands_the_shard_back() {
    let (mut world, caretaker) = World::caught_up(&[A, B, C]);
    let owner = world.other_than(caretaker);
    world.update_policy(|policy| policy.static_owner = static_owner(Some(owner)));
    for (preferred, ms) in [(owner, 200), (caretaker, 200), (owner, 1000)] {
        world.update_policy(|policy| policy.preferred = Some(preferred));
        assert_eq!(world.owner_after(ms), preferred);
    }
}
