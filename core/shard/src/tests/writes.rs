//! The write path: batching, commit, limits and syncing.

use std::time::Duration;

use super::super::*;
use super::world::*;
use quorate_engine::{Engine as _, ExecuteResult, SqlLimits};
use quorate_sql::{Consistency, SqlErrorKind, Value};

#[test]
fn write_is_acknowledged_after_commit_and_reaches_every_copy() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    assert!(!world.replies.contains_key(&id));
    world.settle();
    assert_eq!(world.rows(id)[0].affected, 1);
    world.run(200);
    for node in [A, B, C] {
        assert_eq!(world.keys(node), [1].into(), "{node:?}");
    }
}

#[test]
fn no_request_is_answered_before_its_entry_commits() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let good = world.write(owner, insert(1));
    let bad = world.write(owner, sql("nonsense"));
    let seen = world.write(owner, select());
    let _first = world.step_engine(owner);
    // The first batch has one write. The others wait for it and then run together.
    for _ in 0..10 {
        world.step_engine(owner);
    }
    assert!(world.replies.keys().all(|id| ![good, bad, seen].contains(id)));
    world.settle();
    assert!(matches!(world.error(bad), RequestError::Sql(e) if e.kind == SqlErrorKind::Statement));
    assert_eq!(world.rows(seen)[0].rows, [[Value::Integer(1), Value::Integer(1)]]);
    assert_eq!(world.rows(good)[0].affected, 1);
}

/// Returns an acknowledged write that the owner's engine has not committed yet.
fn acknowledged_but_unapplied(world: &mut World, owner: NodeId) -> RequestId {
    let id = world.write(owner, insert(1));
    assert!(world.step_engine(owner));
    world.settle_but(&[owner]);
    world.assert_done(id);
    assert!(world.keys(owner).is_empty(), "the engine has not committed it yet");
    id
}

#[test]
fn local_read_at_the_owner_sees_acknowledged_writes() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    acknowledged_but_unapplied(&mut world, owner);
    let read = world.read(owner, Consistency::Local);
    let is_query = |call: &EngineCall| matches!(call.kind, EngineCallKind::Query(..));
    assert!(!world.hosts[&owner].calls.iter().any(is_query), "the copy does not hold it yet");
    world.settle();
    assert_eq!(world.rows(read)[0].rows, [[Value::Integer(1), Value::Integer(1)]]);
}

#[test]
fn acknowledged_write_is_reapplied_after_a_failed_engine_commit() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    acknowledged_but_unapplied(&mut world, owner);
    world.host(owner).engine.fail = io_fault();
    world.settle();
    assert!(world.keys(owner).is_empty());
    world.run(1000);
    assert_eq!(world.keys(owner), [1].into());
}

#[test]
fn follower_batches_applies_unless_a_read_waits() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    let ids: Vec<RequestId> =
        (0..6).map(|key| world.write_and_settle(owner, insert(key))).collect();
    assert_eq!(world.keys(other), [0].into(), "the first at once, the others later");
    let at = world.done_at(ids[3]);
    let read = world.read(other, Consistency::AtLeast(at));
    world.settle();
    assert!(world.rows(read)[0].rows.len() >= 4);
    world.run(50);
    assert_eq!(world.keys(other), (0..6).collect());
}

#[test]
fn writes_queued_behind_a_batch_become_one_entry() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let before = world.shard(owner).log().last_index();
    let ids: Vec<RequestId> = (0..65).map(|key| world.write(owner, insert(key))).collect();
    world.settle();
    assert!(ids.iter().all(|id| matches!(world.replies[id], Reply::Done { .. })));
    assert_eq!(world.shard(owner).log().last_index().0, before.0 + 2, "one, then all the others");
}

#[test]
fn failed_transaction_is_rolled_back_without_affecting_its_batch() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.write(owner, insert(1));
    let mut both = insert(2);
    both.statements_mut().extend(insert(1).into_statements());
    let duplicate = world.write(owner, both);
    let third = world.write(owner, insert(3));
    world.run(200);
    let RequestError::Sql(error) = world.error(duplicate) else { panic!("not a SQL error") };
    assert_eq!((error.kind, error.statement), (SqlErrorKind::Constraint, 1));
    world.assert_done(third);
    assert_eq!(world.keys(world.other_than(owner)), [1, 3].into());
}

#[test]
fn oversized_batch_is_split_and_an_oversized_transaction_is_rejected() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.sql.effect_bytes = 40;
    world.with(owner, |shard, _| shard.env.limits.transaction_bytes_max = 100);
    world.write(owner, insert(0));
    let ids: Vec<RequestId> = (1..20).map(|key| world.write(owner, insert(key))).collect();
    let mut large = insert(20);
    (21..40).for_each(|key| large.statements_mut().extend(insert(key).into_statements()));
    let refused = world.write_and_settle(owner, large);
    assert!(ids.iter().all(|id| matches!(world.replies[id], Reply::Done { .. })));
    let error = world.error(refused);
    assert!(matches!(error, RequestError::Sql(e) if e.kind == SqlErrorKind::TooLarge));
    assert_eq!(world.keys(owner).len(), 20);
}

#[test]
fn non_owner_redirects_writes_to_the_owner() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let other = world.other_than(owner);
    let id = world.write(other, insert(1));
    assert_eq!(world.error(id), RequestError::NotOwner { owner: Some(owner) });
    world.settle();
    assert!(world.keys(owner).is_empty());
}

#[test]
fn write_without_changes_confirms_leadership_instead_of_appending() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let before = world.shard(owner).log().last_index();
    let id = world.write(owner, select());
    while world.step_engine(owner) {}
    assert!(!world.replies.contains_key(&id), "the owner may have been deposed");
    world.settle();
    assert!(world.rows(id)[0].rows.is_empty());
    assert_eq!(world.shard(owner).log().last_index(), before);
}

#[test]
fn full_queue_reports_busy_and_timed_out_writes_are_not_applied() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let max = world.limits.queue_max;
    let ids: Vec<RequestId> =
        (0..i64::try_from(max).unwrap() + 2).map(|key| world.write(owner, insert(key))).collect();
    // The first write is executing, so one more than the limit is accepted.
    assert_eq!(world.error(ids[max + 1]), RequestError::Busy);
    world.run_but(6000, &[owner]);
    assert_eq!(world.error(ids[5]), RequestError::TimedOut);
    world.settle();
    assert!(!world.keys(owner).contains(&5));
}

#[test]
fn copy_syncs_periodically_and_replays_the_rest_after_power_loss() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let other = world.other_than(owner);
    world.limits.sync_after = 8;
    world.kill(other, usize::MAX, false);
    world.start(other);
    world.run(1000);
    // The last entries are applied in a call of their own, and are too few for a sync.
    for keys in [0..27, 27..30] {
        write(&mut world, owner, keys);
        world.run(200);
    }
    let shard = world.shard(other);
    let (held, durable) = (shard.position().index.0, shard.copy().synced().index.0);
    assert!(durable > 0 && held - durable < 8, "{durable} of {held}");
    world.kill(other, usize::MAX, true);
    assert!(world.keys(other).len() < 30);
    world.start(other);
    world.run(1000);
    assert_eq!(world.keys(other).len(), 30);
}

#[test]
fn ddl_runs_alone_and_only_a_lone_transaction_may_run_long() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let create = |table: &str| sql(&format!("CREATE TABLE {table} (k INTEGER PRIMARY KEY, v)"));
    let mut ids = vec![world.write(owner, insert(1)), world.write(owner, insert(2))];
    ids.push(world.write(owner, insert(3)));
    // Like CREATE INDEX, this may scan a whole table and cannot be split.
    let hour = Duration::from_secs(3600);
    ids.push(world.send_within(owner, create("u"), Op::Write, hour));
    ids.push(world.write(owner, create("w")));
    ids.push(world.write(owner, insert(4)));
    let mut batches = Vec::new();
    while !ids.iter().all(|id| world.replies.contains_key(id)) {
        if let Some(EngineCall { kind: EngineCallKind::Execute(batch, limits), .. }) =
            world.hosts[&owner].calls.front()
        {
            batches.push((batch.len(), limits.time_ms));
        }
        world.step_engine(owner);
        world.settle_but(&[owner]);
    }
    let alone = (1, 3_600_000);
    assert_eq!(batches, [alone, (2, 1000), alone, alone, alone]);
    assert!(ids.iter().all(|id| matches!(world.replies[id], Reply::Done { .. })));
}

#[test]
fn write_queued_behind_long_ddl_times_out_at_its_own_deadline() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let long = sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)");
    let hour = Duration::from_secs(3600);
    let ddl = world.send_within(owner, long, Op::Write, hour);
    let queued = world.write(owner, insert(1));
    world.run_but(6000, &[owner]);
    assert_eq!(world.error(queued), RequestError::TimedOut);
    world.settle();
    world.assert_done(ddl);
    assert!(world.keys(owner).is_empty());
}

#[test]
fn sync_runs_between_batches_under_continuous_load() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    world.limits.sync_after = 4;
    world.restart_all();
    world.run(3000);
    let owner = world.owner().unwrap_or(owner);
    let (mut open, mut synced) = (false, 0);
    for key in 0..200 {
        // Another write is always queued when a batch is answered.
        world.write(owner, insert(key));
        while let Some(call) = world.hosts[&owner].calls.front() {
            match &call.kind {
                EngineCallKind::Execute(..) => open = true,
                EngineCallKind::Commit(..) | EngineCallKind::Rollback => open = false,
                EngineCallKind::Sync => {
                    assert!(!open, "SQLite cannot restart its WAL while a batch is open");
                    synced += 1;
                }
                _ => {}
            }
            world.step_engine(owner);
        }
        world.settle_but(&[owner]);
    }
    assert!(synced > 20, "{synced}");
}

#[test]
fn preparatory_engine_work_becomes_its_own_entry() {
    let (mut world, owner) = World::with_owner(&[A, B, C]);
    let id = world.write(owner, insert(1));
    let host = world.host(owner);
    let EngineCall { epoch, .. } = host.calls.pop_front().expect("an engine call was issued");
    let first = host.engine.execute(&[insert(7)], &SqlLimits::default()).unwrap();
    let answer = EngineResponse::Executed(ExecuteResult { outcomes: Vec::new(), ..first });
    world.with(owner, |shard, now| shard.on_engine_response(now, epoch, answer));
    world.run(200);
    assert_eq!(world.rows(id)[0].affected, 1);
    for node in [A, B, C] {
        assert_eq!(world.keys(node), [1, 7].into(), "{node:?}");
    }
}

/// Commits one write in a round of 2 ms while another is queued. Returns the queued one.
fn write_queued_behind_a_slow_commit(world: &mut World, owner: NodeId) -> RequestId {
    let (first, queued) = (world.write(owner, insert(1)), world.write(owner, insert(2)));
    assert!(world.step_engine(owner));
    world.advance(2);
    world.settle();
    world.assert_done(first);
    assert!(!world.replies.contains_key(&queued), "the batch waits for the answered client");
    queued
}

#[test]
fn answered_client_joins_the_next_batch() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let queued = write_queued_behind_a_slow_commit(&mut world, owner);
    let next = world.write_and_settle(owner, insert(3));
    assert_eq!(world.done_at(next), world.done_at(queued));
}

#[test]
fn batch_starts_if_the_answered_client_does_not_return() {
    let (mut world, owner) = World::caught_up(&[A, B, C]);
    let queued = write_queued_behind_a_slow_commit(&mut world, owner);
    world.advance(4);
    world.settle();
    world.assert_done(queued);
}
