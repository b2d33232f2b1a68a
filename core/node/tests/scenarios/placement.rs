//! Copies that the cluster places: rebuilding, moving and deleting them, and recovering one shard.

use super::*;
use quorate_node::Blocked;
use quorate_node::configuration::{PlacementRule, ServerStatus};
use quorate_node::sql::TransactionMode;

fn three_copies() -> Settings {
    Settings { copies: Some(3), ..Settings::default() }
}

/// Five servers with three copies of 10 rows. Also returns the servers with and without a copy.
fn placed_on_three(defaults: &Defaults) -> (World, LogId, Vec<usize>, Vec<usize>) {
    let mut world = machines(5, defaults);
    for at in 0..5 {
        world[at].config.timings.replace_after = SECOND * 10;
        world.start(at);
    }
    world.converge(SECOND * 5, &[0, 1, 2, 3, 4]);
    create_demo_with_table(&mut world, 0, &three_copies());
    insert_keys(&mut world, 0, 0..10);
    world.run(SECOND);
    let log = log(&world, 0, "demo");
    let (holders, others) = (0..5).partition(|at| world.node(*at).shard(log).is_some());
    (world, log, holders, others)
}

fn has_files(world: &World, at: usize, log: LogId) -> bool {
    world[at].files.get(&log).is_some_and(|files| !files.generations.is_empty())
}

/// Whether exactly three running servers have an online copy, and they are the voters.
fn is_rebuilt(world: &World, at: usize) -> bool {
    let log = log(world, at, "demo");
    let copies = &world.config(at).shard_of(log).unwrap().shard.copies;
    let voters = world.node(at).shard(log).map(|it| it.log().membership().voters());
    online_count(world, at, "demo") == 3 && voters == Some(copies.keys().copied().collect())
}

#[test]
fn copy_of_a_lost_static_server_is_rebuilt_and_deleted_when_it_returns() {
    reaches!(LostCopyReplaced, CopyReleased);
    let (mut world, log, holders, others) = placed_on_three(&Defaults::default());
    let (lost, survivor) = (holders[0], holders[1]);
    world.kill(lost);
    world.run(SECOND * 12);
    assert!(others.iter().all(|at| !has_files(&world, *at, log)), "it may only be restarting");
    world.wait(SECOND * 15, |w| is_rebuilt(w, survivor));
    assert_eq!(status_of(&world, survivor, lost), Some(ServerStatus::Away));
    world.start(lost);
    world.wait(SECOND * 5, |w| !has_files(w, lost, log));
    assert!(world[lost].disk.logs[&log].snapshot.index > Index(10));
    world.restart(lost);
    world.run(SECOND * 3);
    assert!(world.node(lost).shard(log).is_none());
    assert_done(&write(&mut world, lost, insert(10)));
}

#[test]
fn move_is_shown_until_the_voters_have_changed() {
    let (mut world, log, holders, _) = placed_on_three(&Defaults::default());
    let is_moving = |w: &World| w.config(holders[1]).shard_of(log).unwrap().shard.is_moving;
    assert!(!is_moving(&world));
    world.kill(holders[0]);
    world.wait(SECOND * 25, is_moving);
    world.wait(SECOND * 5, |w| !is_moving(w));
    assert!(is_rebuilt(&world, holders[1]));
    world.kill(holders[2]);
    world.run(SECOND * 3);
    assert_done(&write(&mut world, holders[1], insert(10)));
}

#[test]
fn shard_returns_to_a_server_that_has_deleted_its_copy() {
    reaches!(ReleasedCopyReturns);
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..10);
    configure(&mut world, 0, places(&["n0", "n1"]));
    world.wait(SECOND * 5, |w| !has_files(w, 2, log));
    let promised = world[2].disk.logs[&log].end();
    assert!(promised.0 > Index(10), "{promised:?}");
    configure(&mut world, 0, Settings::default());
    world.wait(SECOND * 10, |w| is_rebuilt(w, 2));
    assert_eq!(keys(&world, 2, log), rows(0..10));
}

#[test]
fn voter_keeps_its_copy_until_its_successor_has_caught_up() {
    let mut world = with_database(3, &Defaults::default(), &places(&["n0", "n1"]));
    let log = log(&world, 0, "demo");
    world[2].sync_latency = SECOND * 3;
    configure(&mut world, 0, places(&["n0", "n2"]));
    world.run(SECOND * 2);
    assert!(has_files(&world, 1, log));
    world[2].sync_latency = STEP;
    world.wait(SECOND * 30, |w| !has_files(w, 1, log));
}

#[test]
fn drained_server_gets_no_copy_until_the_drain_ends() {
    let (mut world, _, holders, _) = placed_on_three(&Defaults::default());
    let (drained, id) = (holders[0], world.id(holders[0]));
    let drain = |is_draining| Command::Drain { server: format!("n{drained}"), is_draining };
    let has_copy = |w: &World| w.config(holders[1]).shards_to_move(id).next().is_some();
    world.call(drained, SECOND * 3, drain(true));
    world.wait(SECOND * 10, |w| !has_copy(w));
    assert_eq!(online_count(&world, holders[1], "demo"), 3);

    world.kill(drained);
    world.start(drained);
    world.run(SECOND * 10);
    assert!(world.config(holders[1]).servers[&id].is_draining && !has_copy(&world));
    world.call(drained, SECOND * 3, drain(false));
    world.wait(SECOND * 5, |w| !w.config(holders[1]).servers[&id].is_draining);
}

#[test]
fn dynamic_server_is_replaced_at_once() {
    let (mut world, _, holders, _) = placed_on_three(&dynamic());
    world.kill(holders[0]);
    world
        .wait(SECOND * 9, |w| w.config(holders[1]).servers.len() == 4 && is_rebuilt(w, holders[1]));
}

#[test]
fn dynamic_servers_stay_while_a_shard_has_no_quorum_without_them() {
    reaches!(RemovalDeferred);
    let (mut world, _, holders, others) = placed_on_three(&dynamic());
    world.kill(holders[0]);
    world.kill(holders[1]);
    world.run(SECOND * 30);
    assert_eq!(world.config(others[0]).servers.len(), 5);
    world.start(holders[1]);
    world
        .wait(SECOND * 15, |w| w.config(others[0]).servers.len() == 4 && is_rebuilt(w, holders[2]));
}

/// Loses the owner and one follower right after key 10 was acknowledged, before the remaining one has
/// learned of that, and orders the recovery. Returns the former log, the survivor and the lost servers.
fn recovering() -> (World, LogId, usize, [usize; 2]) {
    let (mut world, log, mut holders, _) = placed_on_three(&Defaults::default());
    let owner = owner(&world, log);
    holders.retain(|at| *at != owner);
    let (survivor, lost) = (holders[0], [owner, holders[1]]);
    world.kill(holders[1]);
    assert_done(&write(&mut world, owner, insert(10)));
    world.kill(owner);
    world.run(SECOND * 10);
    assert_eq!(keys(&world, survivor, log), rows(0..10));
    super::recovery::begin_recovery(&mut world, survivor);
    (world, log, survivor, lost)
}

#[test]
fn recovered_shard_has_every_write_that_reached_the_survivor() {
    reaches!(UncommittedEntriesRecovered);
    let (mut world, old, survivor, lost) = recovering();
    world.wait(SECOND * 15, |w| is_rebuilt(w, survivor));
    assert_done(&write(&mut world, survivor, insert(11)));
    lost.into_iter().for_each(|at| world.start(at));
    world.wait(SECOND * 15, |w| (0..5).all(|at| !w[at].disk.logs.contains_key(&old)));
    assert!(lost.iter().all(|at| world[*at].files[&old].backups.len() == 1));
    world.wait(SECOND, |w| keys(w, survivor, log(w, survivor, "demo")) == rows(0..12));
}

#[test]
fn write_that_only_the_recovery_commits_is_not_acknowledged() {
    reaches!(UncommittedEntriesRecovered);
    let (mut world, log, mut holders, others) = placed_on_three(&Defaults::default());
    let owner = owner(&world, log);
    holders.retain(|at| *at != owner);
    assert_done(&write(&mut world, others[0], empty_write()));
    world.kill(holders[1]);
    world.run(SECOND * 5);
    world.kill(holders[0]);
    let pending = world.sql(others[0], "demo", Op::Write, insert(10));
    world.run(STEP * 5);
    super::recovery::begin_recovery(&mut world, owner);
    assert_matches!(await_reply(&mut world, others[0], pending), Reply::Failed(_));
}

#[test]
fn recovery_survives_a_crash_of_the_survivor_at_any_step() {
    for steps in (0..60).step_by(4) {
        let (mut world, _, survivor, _) = recovering();
        world.run(STEP * steps);
        world.crash(survivor, 0);
        world.start(survivor);
        world.run(SECOND);
        world.wait(SECOND * 15, |w| {
            w.node(survivor).configuration().is_some() && is_rebuilt(w, survivor)
        });
        assert_eq!(keys(&world, survivor, log(&world, survivor, "demo")), rows(0..11), "{steps}");
    }
}

#[test]
fn restarted_survivor_does_not_revive_the_former_log() {
    let (mut world, old, survivor, lost) = recovering();
    // The recovery is durable, but the new log is not.
    world.wait(SECOND, |w| keys(w, survivor, old) == rows(0..11));
    (0..5).filter(|at| !lost.contains(at)).for_each(|at| world.crash(at, 0));
    let pair = [survivor, lost[1]];
    pair.into_iter().for_each(|at| world.start(at));
    assert!(world.node(survivor).shard(old).is_some());
    assert!(!world.until(SECOND * 8, |w| pair.iter().any(|at| w.leads(*at, old))));
}

fn has_shard_outage(world: &World, at: usize) -> bool {
    let conditions = world.node(at).conditions();
    conditions.iter().any(|it| it.subject.shard().is_some() && it.blocks(Blocked::Writes))
}

#[test]
fn former_voters_that_still_serve_a_shard_raise_no_alarm() {
    let (mut world, log, holders, others) = placed_on_three(&Defaults::default());
    let former = owner(&world, log);
    let last = *holders.iter().find(|at| **at != former).unwrap();
    // It keeps the former owner in office until the only placed copy is lost.
    let txn = world.begin(former, TransactionMode::Immediate);
    let mut settings = Settings { copies: Some(1), ..places(&[&format!("n{last}")]) };
    settings.placements.push(PlacementRule::NewNode);
    configure(&mut world, former, settings);
    world.wait(SECOND * 3, |w| w.config(former).shard_of(log).unwrap().shard.copies.len() == 1);
    world.kill(last);
    assert_done(&world.commit(former, txn, None));
    world.run(SECOND * 8);
    assert_done(&write(&mut world, others[0], insert(10)));
    assert!(!has_shard_outage(&world, others[0]), "{:?}", world.node(others[0]).conditions());
}

#[test]
fn former_copy_explains_an_outage_to_a_server_that_has_missed_the_move() {
    let mut world = with_database(5, &Defaults::default(), &places(&["n2", "n3", "n1"]));
    world.run(SECOND * 3);
    world.kill(0);
    configure(&mut world, 1, places(&["n2", "n3"]));
    let log = log(&world, 1, "demo");
    world.wait(SECOND, |w| w.config(1).shard_of(log).unwrap().shard.copies.len() == 2);
    (2..5).for_each(|at| world.kill(at));
    world.start(0);
    world.run(SECOND * 8);
    let conditions = world.node(0).conditions();
    assert!(has_shard_outage(&world, 0), "{conditions:?}");
    let missing = conditions.iter().find_map(|condition| match &condition.cause {
        Cause::ShardNoQuorum { voters } => Some(voters.unreachable.clone()),
        _ => None,
    });
    assert_eq!(missing.unwrap_or_default(), ["n2", "n3"], "{conditions:?}");
}
