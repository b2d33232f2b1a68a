//! Interactive transactions: isolation, limits, failover and retries.

use std::time::Duration;

use super::super::*;
use super::world::*;
use quorate_engine::Work;
use quorate_raft::marks::reaches;
use quorate_sql::{
    Consistency, Rows, SessionId, SqlErrorKind, TransactionId, TransactionKey, TransactionMode,
    Value,
};

/// Three voters, their owner and a transaction open on it.
fn with_transaction() -> (World, NodeId, TransactionId) {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let txn = world.open_transaction(owner);
    (world, owner, txn)
}

/// Like [`with_transaction`], but so old that its next write moves it to the engine's writer.
fn with_old_transaction() -> (World, NodeId, TransactionId) {
    let (mut world, owner, txn) = with_transaction();
    world.run(200);
    (world, owner, txn)
}

#[track_caller]
fn step_ok(world: &mut World, owner: NodeId, txn: TransactionId, sql: Work) {
    let id = world.step(owner, txn, sql);
    world.settle();
    stepped(world, id);
}

#[track_caller]
fn finish_ok(world: &mut World, owner: NodeId, txn: TransactionId) {
    let id = world.finish(owner, txn, None);
    world.settle();
    world.assert_done(id);
}

/// The results of a successful step.
#[track_caller]
fn stepped(world: &World, id: RequestId) -> Vec<Rows> {
    match &world.replies[&id] {
        Reply::Stepped { rows } => rows.clone(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_lost(world: &World, id: RequestId, expected: &str) {
    match world.error(id) {
        RequestError::TransactionLost { reason } if reason.to_string().contains(expected) => {}
        other => panic!("{other:?} does not contain {expected:?}"),
    }
}

#[test]
fn steps_become_one_entry_and_are_invisible_until_commit() {
    let (mut world, owner, txn) = with_transaction();
    let last = world.shard(owner).log().last_index();
    let first = world.step(owner, txn, insert(1));
    let second = world.step(owner, txn, add(1, 5));
    let third = world.step(owner, txn, select());
    world.settle();
    stepped(&world, first);
    stepped(&world, second);
    assert_eq!(stepped(&world, third)[0].rows, [[Value::Integer(1), Value::Integer(6)]]);
    let read = world.read(owner, Consistency::Linearizable);
    world.settle();
    assert!(world.rows(read)[0].rows.is_empty());
    assert_eq!(world.shard(owner).log().last_index(), last);
    let id = world.finish(owner, txn, None);
    world.run(100);
    assert!(world.rows(id).is_empty());
    assert_eq!(world.shard(owner).log().last_index(), last.next());
    for node in [A, B, C] {
        assert_eq!(world.hosts[&node].engine.table("t")[&1], Value::Integer(6));
    }
}

#[test]
fn failed_statement_ends_the_step_but_not_the_transaction() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write(owner, insert(1));
    let txn = world.open_transaction(owner);
    let mut batch = insert(2);
    batch.statements_mut().extend(insert(1).into_statements());
    batch.statements_mut().extend(insert(3).into_statements());
    let id = world.step(owner, txn, batch);
    world.settle();
    let RequestError::Sql(error) = world.error(id) else { panic!("{:?}", world.replies[&id]) };
    assert_eq!((error.kind, error.statement), (SqlErrorKind::Constraint, 1));
    finish_ok(&mut world, owner, txn);
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn sqlite_rollback_aborts_the_transaction_and_unblocks_writes() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write(owner, insert(1));
    let txn = world.open_transaction(owner);
    world.step(owner, txn, insert(2));
    let clash =
        sql_with("INSERT OR ROLLBACK INTO t (k, v) VALUES (?, ?)", [1, 1].map(Value::Integer));
    let id = world.step(owner, txn, clash);
    let behind = world.step(owner, txn, insert(3));
    let write = world.write_and_settle(owner, insert(4));
    assert_lost(&world, id, "UNIQUE constraint failed");
    assert_lost(&world, behind, "UNIQUE constraint failed");
    world.assert_done(write);
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [1, 4]);
}

#[test]
fn waiters_are_served_in_order() {
    let (mut world, owner, txn) = with_transaction();
    let second = world.begin(owner);
    let write = world.write(owner, insert(1));
    let third = world.begin(owner);
    world.settle();
    let answered = |world: &World| [second, write, third].map(|id| world.replies.contains_key(&id));
    assert_eq!(answered(&world), [false; 3]);
    world.rollback(owner, txn);
    world.settle();
    assert_eq!(answered(&world), [true, false, false]);
    let transaction = world.began(second);
    finish_ok(&mut world, owner, transaction);
    world.assert_done(write);
    assert!(matches!(world.replies[&third], Reply::Began { .. }));
}

#[test]
fn idle_transaction_that_blocks_nothing_lasts_until_it_is_abandoned() {
    let (mut world, owner, txn) = with_transaction();
    world.with(owner, |shard, _| shard.env.limits.abandoned_timeout = Duration::from_secs(30));
    world.run(29_000);
    step_ok(&mut world, owner, txn, insert(1));
    world.run(31_000);
    let finish = world.finish(owner, txn, None);
    world.settle();
    assert_lost(&world, finish, "the idle limit of 30000 ms");
}

#[test]
fn rollback_discards_changes_and_is_idempotent() {
    let (mut world, owner, txn) = with_transaction();
    let step = world.step(owner, txn, insert(1));
    // Roll back while a step is running.
    let first = world.rollback(owner, txn);
    assert_lost(&world, step, "an earlier request rolled it back");
    world.settle();
    let again = world.rollback(owner, txn);
    let step = world.step(owner, txn, insert(1));
    let finish = world.finish(owner, txn, None);
    world.settle();
    world.assert_done(first);
    world.assert_done(again);
    assert_lost(&world, step, "an earlier request rolled it back");
    assert_lost(&world, finish, "an earlier request rolled it back");
    assert!(world.keys(owner).is_empty());
    world.write_ok(owner, insert(1));
}

#[test]
fn transaction_is_aborted_at_the_time_limit() {
    let (mut world, owner, txn) = with_transaction();
    let (begun, limit) = (world.now, Duration::from_secs(5));
    world.with(owner, |shard, _| shard.env.limits.interactive_timeout = limit);
    step_ok(&mut world, owner, txn, insert(1));
    let queued = world.write(owner, insert(2));
    for _ in 0..4 {
        world.run(1000);
        step_ok(&mut world, owner, txn, add(1, 1));
        assert!(!world.replies.contains_key(&queued));
    }
    world.run(990);
    world.run(20);
    assert!(world.now < begun + limit + Duration::from_millis(50));
    world.assert_done(queued);
    let step = world.step(owner, txn, add(1, 1));
    let finish = world.finish(owner, txn, None);
    world.settle();
    assert_lost(&world, step, "5000 ms");
    assert_lost(&world, finish, "5000 ms");
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [2]);
}

#[test]
fn idle_transaction_is_aborted_and_unblocks_writes() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    let queued = world.write(owner, insert(2));
    world.run(4950);
    assert!(!world.replies.contains_key(&queued));
    world.run(100);
    world.assert_done(queued);
    let finish = world.finish(owner, txn, None);
    world.settle();
    assert_lost(&world, finish, "the idle limit of 5000 ms");
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [2]);
}

#[test]
fn step_timeout_aborts_the_transaction() {
    let (mut world, owner, txn) = with_transaction();
    let id = world.send_within(owner, insert(1), Op::Step(txn, 0), Duration::from_millis(300));
    world.run_but(400, &[owner]);
    assert_lost(&world, id, "one of its requests timed out");
    world.settle();
    world.write_ok(owner, insert(2));
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [2]);
}

#[test]
fn transaction_does_not_outlive_its_term() {
    reaches!(InteractiveAbortedByTerm);
    let (mut world, owner, txn) = with_old_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    world.isolate(owner);
    let next = world.owner_after(1500);
    assert_ne!(next, owner);
    let write = world.write(next, insert(2));
    let finished = world.finish(next, txn, None);
    world.settle();
    world.assert_done(write);
    assert_lost(&world, finished, "changed");
    world.cut.clear();
    // The old owner leads again, but its earlier transaction is gone.
    world.update_policy(|policy| policy.preferred = Some(owner));
    world.run(8000);
    assert_eq!(world.owner(), Some(owner));
    let step = world.step(owner, txn, insert(3));
    let finish = world.finish(owner, txn, None);
    world.settle();
    assert_lost(&world, step, "changed");
    assert_lost(&world, finish, "changed");
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [2]);
}

#[test]
fn non_owner_redirects_transaction_requests() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let other = world.other_than(owner);
    let txn = world.open_transaction(owner);
    let begin = world.begin(other);
    let step = world.step(other, txn, insert(1));
    let abandon = world.rollback(other, txn);
    for id in [begin, step, abandon] {
        assert_eq!(world.error(id), RequestError::NotOwner { owner: Some(owner) });
    }
}

#[test]
fn retried_finish_is_answered_from_the_session_by_any_owner() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let session = world.session(owner);
    let txn = world.open_transaction(owner);
    world.step(owner, txn, insert(1));
    let first = world.finish(owner, txn, Some(idempotency_key(session, 1, 0)));
    // Retry while the first attempt is still in flight.
    let second = world.finish(owner, txn, Some(idempotency_key(session, 1, 0)));
    world.settle();
    world.assert_done(first);
    assert_eq!(world.replies[&first], world.replies[&second]);
    world.kill(owner, 0, true);
    let next = world.owner_after(3000);
    let again = world.finish(next, txn, Some(idempotency_key(session, 1, 0)));
    world.settle();
    assert_eq!(world.replies[&first], world.replies[&again]);
    assert_eq!(value(&world, 1), Some(Value::Integer(1)));
}

#[test]
fn finish_of_a_lost_transaction_is_never_executed() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let session = world.session(owner);
    let txn = world.open_transaction(owner);
    step_ok(&mut world, owner, txn, insert(1));
    world.kill(owner, 0, true);
    let next = world.owner_after(3000);
    let finish = world.finish(next, txn, Some(idempotency_key(session, 1, 0)));
    let unknown = SessionId { number: 9, ..session };
    let expired = world.finish(next, txn, Some(idempotency_key(unknown, 1, 0)));
    world.settle();
    assert_lost(&world, finish, "changed");
    assert_eq!(world.error(expired), RequestError::SessionExpired);
    assert!(world.keys(next).is_empty());
    // The session recorded nothing, so the sequence number can be reused.
    let write = world.send_and_settle(next, insert(2), idempotent(session, 1, 0));
    world.assert_done(write);
}

#[test]
fn stale_leader_does_not_report_a_newer_transaction_as_lost() {
    let (mut world, old) = World::with_owner(&[A, B, C]);
    let session = world.session(old);
    world.run(200);
    world.isolate(old);
    // The old owner considers itself the leader until its quorum check fails.
    let new = world.await_successor(old);
    let txn = world.open_transaction(new);
    world.step(new, txn, insert(1));
    let first = world.finish(new, txn, Some(idempotency_key(session, 1, 0)));
    world.settle();
    world.assert_done(first);
    assert!(world.shard(old).is_owner(), "the old owner has not noticed yet");
    // The reply was lost, so the client retries at the old owner.
    let finish = world.finish(old, txn, Some(idempotency_key(session, 1, 0)));
    let step = world.step(old, txn, insert(2));
    let abandon = world.rollback(old, txn);
    world.settle();
    for id in [finish, step, abandon] {
        assert_eq!(world.error(id), RequestError::NotOwner { owner: None });
    }
}

#[test]
fn appended_finish_succeeds_only_if_its_entry_commits() {
    for committed in [true, false] {
        let (mut world, owner) = World::with_owner(&[A, B, C]);
        let session = world.session(owner);
        let txn = world.open_transaction(owner);
        step_ok(&mut world, owner, txn, insert(1));
        if !committed {
            world.isolate(owner);
        }
        let first = world.finish(owner, txn, Some(idempotency_key(session, 1, 0)));
        if committed {
            world.settle();
        } else {
            while world.step_engine(owner) || world.persist(owner) {}
        }
        world.kill(owner, 0, true);
        world.cut.clear();
        let next = world.owner_after(3000);
        let again = world.finish(next, txn, Some(idempotency_key(session, 1, 0)));
        world.settle();
        match committed {
            true => assert_eq!(world.replies[&again], world.replies[&first]),
            false => assert_lost(&world, again, "changed"),
        }
        assert_eq!(value(&world, 1).is_some(), committed);
    }
}

#[test]
fn second_finish_does_not_report_an_uncommitted_entry_as_done() {
    let (mut world, owner, txn) = with_transaction();
    world.step(owner, txn, insert(1));
    world.settle();
    world.isolate(owner);
    world.finish(owner, txn, None);
    world.run(2000);
    let again = world.shard(owner).ended_transaction_error(txn, &Op::Commit(txn, 1, None, false));
    assert_eq!(again, RequestError::OutcomeUnknown);
    world.cut.clear();
    world.run(1500);
    assert!(world.keys(owner).is_empty());
}

#[test]
fn second_finish_without_a_session_reports_already_done() {
    let (mut world, owner, txn) = with_transaction();
    world.step(owner, txn, insert(1));
    let first = world.finish(owner, txn, None);
    let second = world.finish(owner, txn, None);
    let step = world.step(owner, txn, insert(2));
    world.settle();
    let at = world.done_at(first);
    assert_eq!(world.error(second), RequestError::AlreadyDone { at });
    let error = world.error(step);
    assert!(
        matches!(error, RequestError::OutcomeUnknown | RequestError::AlreadyDone { .. }),
        "{error}"
    );
    assert_eq!(world.keys(owner).into_iter().collect::<Vec<_>>(), [1]);
}

#[test]
fn finish_without_changes_waits_for_leadership_confirmation() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, select());
    world.isolate(owner);
    let id = world.finish(owner, txn, None);
    world.settle();
    assert!(!world.replies.contains_key(&id), "leadership is not confirmed yet");
    world.cut.clear();
    world.run(200);
    world.assert_done(id);
}

#[test]
fn finish_without_a_write_quorum_leaves_the_transaction_open() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    world.update_policy(|policy| policy.write_quorum = quorate_configuration::QuorumRule::All);
    let other = world.other_than(owner);
    world.kill(other, 0, false);
    world.run(1000);
    let id = world.finish(owner, txn, None);
    world.settle();
    assert!(matches!(world.error(id), RequestError::NoQuorum { .. }), "{:?}", world.error(id));
    world.start(other);
    world.run(500);
    let id = world.finish(owner, txn, None);
    world.run(100);
    world.assert_done(id);
}

#[test]
fn engine_failure_aborts_the_transaction_and_the_owner_recovers() {
    let (mut world, owner, txn) = with_old_transaction();
    let begin = world.begin(owner);
    step_ok(&mut world, owner, txn, insert(1));
    world.host(owner).engine.fail = io_fault();
    let step = world.step(owner, txn, insert(2));
    world.settle();
    assert_lost(&world, step, &Failover::CopyFailed.to_string());
    let finish = world.finish(owner, txn, None);
    world.run(300);
    assert_lost(&world, finish, &Failover::CopyFailed.to_string());
    assert!(matches!(world.replies[&begin], Reply::Began { .. }), "{:?}", world.replies[&begin]);
    assert!(world.keys(owner).is_empty());
}

#[test]
fn begin_is_retried_after_the_copy_reopens() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.host(owner).engine.fail = io_fault();
    let begin = world.begin(owner);
    world.run(300);
    assert!(matches!(world.replies[&begin], Reply::Began { .. }), "{:?}", world.replies[&begin]);
}

#[test]
fn transfer_to_the_preferred_owner_waits_and_blocks_new_transactions() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let preferred = world.other_than(owner);
    let txn = world.open_transaction(owner);
    world.step(owner, txn, insert(1));
    world.update_policy(|policy| policy.preferred = Some(preferred));
    let next = world.begin(owner);
    world.run(1000);
    assert_eq!(world.owner(), Some(owner), "the transfer waits");
    let id = world.finish(owner, txn, None);
    world.run(1000);
    world.assert_done(id);
    assert_eq!(world.owner(), Some(preferred));
    assert!(matches!(world.error(next), RequestError::NotOwner { .. }));
    assert!(world.keys(preferred).contains(&1));
}

#[test]
fn transfer_waits_no_longer_than_the_transaction_limits() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let preferred = world.other_than(owner);
    let txn = world.open_transaction(owner);
    world.update_policy(|policy| policy.preferred = Some(preferred));
    world.run(5500);
    assert_eq!(world.owner(), Some(preferred));
    let id = world.finish(preferred, txn, None);
    world.settle();
    assert_lost(&world, id, "changed");
}

#[test]
fn shutdown_aborts_the_transaction_immediately() {
    let (mut world, owner, txn) = with_transaction();
    let step = world.step(owner, txn, insert(1));
    let next = world.other_than(owner);
    world.with(owner, |shard, now| shard.transfer_ownership(now, next));
    assert_lost(&world, step, "is being transferred");
    world.run(300);
    assert_eq!(world.owner(), Some(next));
    assert!(world.keys(next).is_empty());
}

#[test]
fn sealing_aborts_the_transaction_immediately() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    world.with(owner, |shard, now| shard.seal(now, true));
    let step = world.step(owner, txn, insert(2));
    world.run(100);
    assert_lost(&world, step, "another cluster");
    assert!(world.shard(owner).is_sealed());
    let begin = world.begin(owner);
    assert!(matches!(world.error(begin), RequestError::NotOwner { .. }));
    assert!(world.keys(owner).is_empty());
}

#[test]
fn restore_waits_and_blocks_new_transactions() {
    let (mut world, owner, txn) = with_transaction();
    let term = world.shard(owner).log().term();
    let stage = StageId { term, number: 1 };
    let holders = [A, B, C].into_iter().collect();
    world.with(owner, |shard, now| shard.request_restore(now, stage, holders));
    let next = world.begin(owner);
    step_ok(&mut world, owner, txn, insert(1));
    assert_eq!(world.shard(owner).restore_state(stage), Some(&RestoreState::Waiting));
    let id = world.finish(owner, txn, None);
    world.settle();
    let at = world.done_at(id);
    let state = world.shard(owner).restore_state(stage).cloned();
    assert!(
        matches!(state, Some(RestoreState::Proposed(entry)) if entry.index == at.index.next()),
        "{state:?}"
    );
    assert!(!world.replies.contains_key(&next));
}

#[test]
fn open_transaction_keeps_its_rights_under_a_new_static_owner() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    let away = StaticOwner { name: "away".to_owned(), node: None };
    world.update_policy(|policy| policy.static_owner = Some(away));
    step_ok(&mut world, owner, txn, insert(2));
    finish_ok(&mut world, owner, txn);
    // A caretaker also runs interactive transactions, but rejects inserts in them.
    let txn = world.open_transaction(owner);
    let step = world.step(owner, txn, insert(3));
    world.settle();
    assert_eq!(world.error(step).sql_kind(), Some(SqlErrorKind::OwnerOnly));
}

#[test]
fn copies_can_be_compared_during_a_transaction() {
    let (mut world, owner, txn) = with_transaction();
    let step = world.step(owner, txn, insert(1));
    let mark = world.mark(owner);
    world.run(100);
    stepped(&world, step);
    assert_eq!(world.hashes[&mark].values().filter(|hash| hash.is_ok()).count(), 3);
    finish_ok(&mut world, owner, txn);
}

#[test]
fn queued_requests_are_bounded() {
    let (mut world, owner, txn) = with_transaction();
    let steps: Vec<RequestId> = (0..40).map(|key| world.step(owner, txn, insert(key))).collect();
    let finish = world.finish(owner, txn, None);
    let busy = steps.iter().filter(|id| world.replies.contains_key(id)).count();
    assert_eq!(busy, 40 - 17, "one runs, and sixteen wait");
    assert_eq!(world.error(finish), RequestError::Busy);
    world.settle();
    finish_ok(&mut world, owner, txn);
    assert_eq!(world.keys(owner).len(), 17);
}

#[test]
fn transaction_ids_are_unique_and_old_outcomes_are_forgotten() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let txns: Vec<TransactionId> = (0..100)
        .map(|key| {
            let txn = world.open_transaction(owner);
            world.step(owner, txn, insert(key));
            finish_ok(&mut world, owner, txn);
            txn
        })
        .collect();
    assert!(txns.is_sorted_by(|a, b| a < b), "ids are unique and increasing");
    // For a transaction that ended long ago, the owner knows only that it is not open.
    let step = world.step(owner, txns[0], insert(100));
    let commit = world.finish(owner, txns[0], None);
    world.settle();
    assert_lost(&world, step, "does not know this transaction");
    assert_eq!(world.error(commit), RequestError::OutcomeUnknown);
}

#[test]
fn next_owner_reports_a_keyless_commit_as_lost_only_if_the_log_proves_it() {
    for committed in [true, false] {
        let (mut world, owner, txn) = with_transaction();
        step_ok(&mut world, owner, txn, insert(1));
        if committed {
            finish_ok(&mut world, owner, txn);
        }
        world.kill(owner, 0, true);
        let next = world.owner_after(3000);
        let commit = world.finish(next, txn, None);
        world.settle();
        let lost = RequestError::lost(Failover::OwnerChanged);
        assert_eq!(
            world.error(commit),
            if committed { RequestError::OutcomeUnknown } else { lost }
        );
        assert_eq!(value(&world, 1).is_some(), committed);
    }
}

#[test]
fn repeated_and_skipped_requests_are_refused_and_leave_the_transaction_open() {
    let (mut world, owner, txn) = with_transaction();
    step_ok(&mut world, owner, txn, insert(1));
    let running = world.step(owner, txn, add(1, 1));
    // The first duplicate arrives while the original is running.
    for count in [1, 0, 3] {
        let step = world.send(owner, add(1, 10), Op::Step(txn, count));
        let commit = world.send(owner, Work::default(), Op::Commit(txn, count, None, false));
        world.settle();
        assert_eq!(world.error(step), RequestError::OutOfOrder);
        assert_eq!(world.error(commit), RequestError::OutOfOrder);
    }
    stepped(&world, running);
    finish_ok(&mut world, owner, txn);
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

const KEY: TransactionKey = TransactionKey(u64::MAX);

fn begin_with_key(world: &mut World, owner: NodeId) -> RequestId {
    world.send(owner, Work::default(), Op::Begin(KEY, TransactionMode::Immediate))
}

#[test]
fn repeated_begin_returns_the_same_transaction_until_that_is_used() {
    let (mut world, owner, blocker) = with_transaction();
    let (replaced, first) = (begin_with_key(&mut world, owner), begin_with_key(&mut world, owner));
    assert!(matches!(world.error(replaced), RequestError::NotOwner { .. }));
    finish_ok(&mut world, owner, blocker);
    let (txn, again) = (world.began(first), begin_with_key(&mut world, owner));
    assert_eq!(world.began(again), txn);
    step_ok(&mut world, owner, txn, insert(1));
    finish_ok(&mut world, owner, txn);
    let late = begin_with_key(&mut world, owner);
    assert_lost(&world, late, "no longer waits");
    world.write_ok(owner, insert(2));
}

#[test]
fn late_duplicate_of_a_begin_takes_no_lock_however_many_transactions_have_followed() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let first = begin_with_key(&mut world, owner);
    world.settle();
    let txn = world.began(first);
    finish_ok(&mut world, owner, txn);
    for _ in 0..200 {
        let txn = world.open_transaction(owner);
        finish_ok(&mut world, owner, txn);
    }
    let late = begin_with_key(&mut world, owner);
    assert_lost(&world, late, "no longer waits");
}

#[test]
fn abandoned_begin_does_not_hold_the_lock() {
    for moment in ["before", "queued", "after"] {
        let (mut world, owner) = World::with_owner(&[A, B, C]);
        let blocker = (moment == "queued").then(|| world.open_transaction(owner));
        let begin = (moment != "before").then(|| begin_with_key(&mut world, owner));
        if moment == "after" {
            world.settle();
        }
        let abandon = world.send_and_settle(owner, Work::default(), Op::Abandon(KEY));
        world.assert_done(abandon);
        let mut request = begin.unwrap_or_else(|| begin_with_key(&mut world, owner));
        if moment == "after" {
            let txn = world.began(request);
            request = world.step(owner, txn, insert(1));
        }
        let reason = if moment == "after" { "rolled it back" } else { "client no longer waits" };
        assert_lost(&world, request, reason);
        if let Some(blocker) = blocker {
            finish_ok(&mut world, owner, blocker);
        }
        world.write_ok(owner, insert(1));
    }
}
