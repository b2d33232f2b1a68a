//! Exactly-once execution within sessions.

use std::time::Duration;

use super::super::*;
use super::world::*;
use quorate_configuration::QuorumRule;
use quorate_engine::Work;
use quorate_raft::marks::reaches;
use quorate_sql::{Position, SessionId, SqlErrorKind, Value};

fn with_session() -> (World, NodeId, SessionId) {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write(owner, insert(1));
    let session = world.session(owner);
    (world, owner, session)
}

/// Sets row 1 to a text of `bytes` bytes and selects it, so that the response is that large.
fn with_large_response(bytes: usize) -> Work {
    let args = [Value::Text("x".repeat(bytes)), Value::Integer(1)];
    let mut transaction = sql_with("UPDATE t SET v = ? WHERE k = ?", args);
    transaction.statements_mut().extend(select().into_statements());
    transaction
}

#[test]
fn retry_gets_the_cached_response_without_running_again() {
    reaches!(SessionReplayed);
    let (mut world, owner, session) = with_session();
    let first = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    let again = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    assert_eq!(world.replies[&first], world.replies[&again]);
    world.assert_done(again);
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn full_session_accepts_the_request_that_holds_back_its_acknowledgements() {
    let (mut world, _, _) = with_session();
    world.limits.session_responses_max = 2;
    let owner = world.restart_and_elect();
    let session = world.session(owner);
    for sequence in [2, 3] {
        let id = world.send_and_settle(owner, add(1, 1), idempotent(session, sequence, 0));
        world.assert_done(id);
    }
    let refused = world.send_and_settle(owner, add(1, 1), idempotent(session, 4, 0));
    assert_eq!(world.error(refused), RequestError::Busy);
    for (sequence, acknowledged) in [(1, 0), (4, 3)] {
        let kind = idempotent(session, sequence, acknowledged);
        let id = world.send_and_settle(owner, add(1, 1), kind);
        world.assert_done(id);
    }
    assert_eq!(value(&world, 1), Some(Value::Integer(5)));
}

#[test]
fn new_owner_deduplicates_requests_of_the_previous_owner() {
    let (mut world, owner, session) = with_session();
    let first = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    world.kill(owner, 0, true);
    let next = world.owner_after(3000);
    assert_ne!(next, owner);
    let again = world.send_and_settle(next, add(1, 1), idempotent(session, 1, 0));
    assert_eq!(world.replies[&first], world.replies[&again]);
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn duplicate_of_a_running_request_is_applied_once() {
    let (mut world, owner, session) = with_session();
    let ids: Vec<RequestId> =
        (0..3).map(|_| world.send(owner, add(1, 1), idempotent(session, 1, 0))).collect();
    world.step_engine(owner);
    let late = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    for id in ids.iter().chain([&late]) {
        world.assert_done(*id);
    }
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn duplicates_in_one_batch_are_applied_once() {
    reaches!(DuplicateInBatch);
    let (mut world, owner, session) = with_session();
    world.write(owner, insert(2));
    let ids = [1, 2].map(|_| world.send(owner, add(1, 1), idempotent(session, 1, 0)));
    world.settle();
    assert_eq!(world.replies[&ids[0]], world.replies[&ids[1]]);
    assert!(matches!(world.replies[&ids[0]], Reply::Done { .. }));
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn cached_error_is_replayed_even_if_a_rerun_would_succeed() {
    let (mut world, owner, session) = with_session();
    let refused = world.send_and_settle(owner, insert(1), idempotent(session, 1, 0));
    let kind = |error: RequestError| match error {
        RequestError::Sql(error) => error.kind,
        other => panic!("{other}"),
    };
    assert_eq!(kind(world.error(refused)), SqlErrorKind::Constraint);
    world.write_and_settle(owner, sql_with("DELETE FROM t WHERE k = ?", [Value::Integer(1)]));
    let late = world.send_and_settle(owner, insert(1), idempotent(session, 1, 0));
    assert_eq!(kind(world.error(late)), SqlErrorKind::Constraint);
    assert_eq!(value(&world, 1), None);
}

#[test]
fn response_of_a_write_without_changes_is_cached() {
    let (mut world, owner, session) = with_session();
    let no_op = world.send_and_settle(owner, add(7, 1), idempotent(session, 1, 0));
    assert_eq!(world.rows(no_op)[0].affected, 0);
    world.write_and_settle(owner, insert(7));
    let late = world.send_and_settle(owner, add(7, 1), idempotent(session, 1, 0));
    assert_eq!(world.rows(late)[0].affected, 0);
    assert_eq!(value(&world, 7), Some(Value::Integer(1)));
}

#[test]
fn acknowledged_responses_are_dropped_and_never_rerun() {
    reaches!(Superseded);
    let (mut world, owner, session) = with_session();
    for sequence in 1..=20 {
        world.send_and_settle(owner, add(1, 1), idempotent(session, sequence, sequence - 1));
    }
    world.run(200);
    let metadata = world.hosts[&owner].engine.committed_metadata().clone();
    assert_eq!(metadata.len(), 2, "one session record and the identity record");
    assert!(metadata.values().all(|record| record.len() < 100), "{metadata:?}");
    let late = world.send_and_settle(owner, add(1, 1), idempotent(session, 3, 2));
    assert_eq!(world.error(late), RequestError::Superseded);
    assert_eq!(value(&world, 1), Some(Value::Integer(21)));
}

#[test]
fn session_requests_may_be_reordered() {
    let (mut world, owner, session) = with_session();
    for sequence in [3, 1, 2, 1, 3] {
        let id = world.send_and_settle(owner, add(1, 1), idempotent(session, sequence, 0));
        world.assert_done(id);
    }
    assert_eq!(value(&world, 1), Some(Value::Integer(4)));
}

#[test]
fn unused_session_expires_in_log_time() {
    reaches!(SessionExpired);
    let (mut world, owner, session) = with_session();
    let used = world.session(owner);
    // Log time is carried by entries, so keep writing in another session.
    for sequence in 1..=70 {
        world.run(10_000);
        let id = world.send_and_settle(owner, add(1, 1), idempotent(used, sequence, sequence - 1));
        assert!(matches!(world.replies[&id], Reply::Done { .. }), "{sequence}");
    }
    assert_eq!(world.owner(), Some(owner));
    let id = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    assert_eq!(world.error(id), RequestError::SessionExpired);
    assert_eq!(value(&world, 1), Some(Value::Integer(71)));
    world.run(200);
    for node in [A, B, C] {
        let metadata = world.hosts[&node].engine.committed_metadata();
        assert_eq!(
            metadata.len(),
            2,
            "{node:?} keeps only the live session and its identity record"
        );
    }
}

#[test]
fn full_table_evicts_the_least_recently_used_session_on_every_copy() {
    reaches!(SessionEvicted);
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.limits.sessions_max = 2;
    let owner = world.restart_and_elect();
    world.write_ok(owner, insert(1));
    let [first, second] = [(); 2].map(|()| world.session(owner));
    for session in [second, first] {
        world.run(10);
        let id = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
        world.assert_done(id);
    }
    world.session(owner);
    world.run(200);
    let metadata = world.hosts[&owner].engine.committed_metadata();
    assert_eq!(metadata.len(), 3, "two sessions and the identity record");
    for node in [A, B, C] {
        assert_eq!(world.hosts[&node].engine.committed_metadata(), metadata, "{node:?}");
    }
    // A larger limit does not bring the session back, and neither retry runs again.
    world.limits.sessions_max = 100;
    let owner = world.restart_and_elect();
    let evicted = world.send_and_settle(owner, add(1, 1), idempotent(second, 1, 0));
    assert_eq!(world.error(evicted), RequestError::SessionExpired);
    let kept = world.send_and_settle(owner, add(1, 1), idempotent(first, 1, 0));
    world.assert_done(kept);
    assert_eq!(value(&world, 1), Some(Value::Integer(3)));
}

#[test]
fn session_used_by_a_batch_is_not_evicted_by_it() {
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.limits.sessions_max = 2;
    let owner = world.restart_and_elect();
    let [first, second] = [(); 2].map(|()| world.session(owner));
    // The next two requests queue behind this one, and form one batch.
    world.write(owner, insert(1));
    world.send(owner, Work::default(), Op::OpenSession);
    let write = world.send_and_settle(owner, add(1, 1), idempotent(first, 1, 0));
    let retry = world.send_and_settle(owner, add(1, 1), idempotent(first, 1, 0));
    assert_eq!(world.done_at(write), world.done_at(retry));
    let evicted = world.send_and_settle(owner, add(1, 1), idempotent(second, 1, 0));
    assert_eq!(world.error(evicted), RequestError::SessionExpired);
}

#[test]
fn session_ids_are_unique_and_unknown_ids_are_rejected() {
    let (mut world, owner, session) = with_session();
    let wrong_term =
        SessionId { at: Position { term: quorate_raft::ids::Term(99), ..session.at }, ..session };
    let unopened = SessionId { number: 9, ..session };
    for unknown in [wrong_term, unopened] {
        let id = world.send_and_settle(owner, add(1, 1), idempotent(unknown, 1, 0));
        assert_eq!(world.error(id), RequestError::SessionExpired);
    }
    world.write(owner, add(1, 1));
    let ids: Vec<RequestId> =
        (0..300).map(|_| world.send(owner, Work::default(), Op::OpenSession)).collect();
    world.settle();
    let sessions: std::collections::BTreeSet<SessionId> = ids
        .iter()
        .map(|id| match &world.replies[id] {
            Reply::Session { session } => *session,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(sessions.len(), 300);
    for session in sessions {
        let id = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
        world.assert_done(id);
    }
}

#[test]
fn sessions_survive_restarts_and_full_sync() {
    let (mut world, owner, session) = with_session();
    let lagging = world.other_than(owner);
    world.kill(lagging, 0, true);
    world.limits.retain_bytes = 100;
    world.limits.retain_bytes_max = 200;
    world.limits.retain_age = Duration::ZERO;
    world.limits.sync_after = 1;
    for node in [A, B, C].into_iter().filter(|node| *node != lagging) {
        world.kill(node, usize::MAX, false);
        world.start(node);
    }
    let owner = world.owner_after(3000);
    world.send(owner, add(1, 1), idempotent(session, 1, 0));
    write(&mut world, owner, 10..60);
    world.run(500);
    world.start(lagging);
    world.run(1000);
    assert!(world.full_sync(lagging), "the log is compacted, so a full sync is needed");
    world.run(1000);
    // Make the fully synced copy the owner.
    let third = [A, B, C].into_iter().find(|n| *n != lagging && *n != owner).expect("a third");
    world.kill(owner, 0, false);
    let next = world.owner_after(3000);
    if next == third {
        world.with(third, |shard, now| shard.transfer_ownership(now, lagging));
        world.run(1000);
    }
    assert_eq!(world.owner(), Some(lagging));
    let again = world.send_and_settle(lagging, add(1, 1), idempotent(session, 1, 0));
    world.assert_done(again);
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn oversized_response_is_replayed_as_already_done() {
    reaches!(ResultNotCached);
    let (mut world, owner, session) = with_session();
    let large = with_large_response(70_000);
    let first = world.send_and_settle(owner, large.clone(), idempotent(session, 1, 0));
    let at = world.done_at(first);
    let again = world.send_and_settle(owner, large, idempotent(session, 1, 0));
    assert_eq!(world.error(again), RequestError::AlreadyDone { at });
}

#[test]
fn acknowledged_responses_free_cache_space() {
    let (mut world, owner, session) = with_session();
    for sequence in 1..5 {
        let large = with_large_response(40_000);
        let reply = [(); 2].map(|()| {
            let request = world.send_and_settle(
                owner,
                large.clone(),
                idempotent(session, sequence, sequence - 1),
            );
            world.replies[&request].clone()
        });
        assert!(matches!(&reply[0], Reply::Done { rows, .. } if rows.len() == 2));
        assert_eq!(reply[0], reply[1]);
    }
}

#[test]
fn oversized_error_is_not_replayed_as_success() {
    let (mut world, _) = World::with_owner(&[A, B, C]);
    world.limits.session_bytes_max = 0;
    let owner = world.restart_and_elect();
    let session = world.session(owner);
    let errors = [(); 2].map(|()| {
        let request =
            world.send_and_settle(owner, sql("CREATE TABLE t (k)"), idempotent(session, 1, 0));
        world.error(request)
    });
    let RequestError::Sql(first) = &errors[0] else { panic!("{errors:?}") };
    let RequestError::Sql(again) = &errors[1] else { panic!("{errors:?}") };
    assert_eq!((first.kind, first.code), (again.kind, again.code));
    assert_ne!(first.message, again.message);
}

#[test]
fn retry_also_waits_for_the_write_quorum() {
    let (mut world, owner, session) = with_session();
    world.update_policy(|policy| policy.write_quorum = QuorumRule::All);
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    let first = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    let again = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    assert!(!world.replies.contains_key(&first) && !world.replies.contains_key(&again));
    world.cut.clear();
    world.run(1000);
    for id in [first, again] {
        world.assert_done(id);
    }
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}

#[test]
fn caretaker_rejection_is_not_final_even_below_quorum() {
    let (mut world, owner, session) = with_session();
    let write_quorum = QuorumRule::All;
    let usa = StaticOwner { name: "usa".to_owned(), node: None };
    world.update_policy(|policy| {
        (policy.write_quorum, policy.static_owner) = (write_quorum, Some(usa))
    });
    world.run(200);
    let slow = world.other_than(owner);
    world.cut(owner, slow);
    // The writes queued behind the first form one entry, which reaches two of three copies.
    world.write(owner, add(1, 1));
    let update = world.write(owner, add(1, 5));
    let refused = world.send_and_settle(owner, insert(2), idempotent(session, 1, 0));
    world.run(5200);
    assert!(matches!(world.error(update), RequestError::CommittedBelowQuorum { .. }));
    let reply = world.error(refused);
    assert!(!reply.is_final(), "{reply:?}");
    world.cut.clear();
    world.update_policy(|policy| policy.static_owner = None);
    // No write starts until the owner has sent the lost entry again.
    let owner = world.owner_after(3000);
    let again = world.send_and_settle(owner, insert(2), idempotent(session, 1, 0));
    world.assert_done(again);
}

#[test]
fn stale_leader_does_not_report_a_newer_session_as_expired() {
    let (mut world, old, _) = with_session();
    world.run(200);
    world.isolate(old);
    // The old owner considers itself the leader until its quorum check fails.
    let new = world.await_successor(old);
    let session = world.session(new);
    let id = world.send(old, add(1, 1), idempotent(session, 1, 0));
    world.run(100);
    world.cut.clear();
    world.run(2000);
    let reply = &world.replies[&id];
    assert!(!matches!(reply, Reply::Failed(RequestError::SessionExpired)), "{reply:?}");
}

#[test]
fn session_state_is_rebuilt_after_a_failed_engine_commit() {
    let (mut world, owner, session) = with_session();
    world.send(owner, add(1, 1), idempotent(session, 1, 0));
    world.step_engine(owner);
    world.settle_but(&[owner]);
    // The engine commit fails, so the entry and its session records are applied from the log.
    world.host(owner).engine.fail = io_fault();
    let owner = world.owner_after(1000);
    let again = world.send_and_settle(owner, add(1, 1), idempotent(session, 1, 0));
    world.assert_done(again);
    assert_eq!(value(&world, 1), Some(Value::Integer(2)));
}
