//! The cost of idle shards and of creating one, counted in shard visits and simulated time.

use super::*;

const DATABASES: usize = 30;

fn awake(world: &World, at: usize) -> usize {
    world.node(at).host.shards.awake_logs().len()
}

fn touches(world: &World) -> usize {
    (0..3).map(|at| world.node(at).host.shards.touches()).sum()
}

fn all_idle(world: &World, nodes: &[usize]) -> bool {
    nodes.iter().all(|at| awake(world, *at) == 0)
}

fn create_numbered(world: &mut World, number: usize) {
    let (name, id) = (format!("db{number}"), number as u128);
    assert_matches!(
        create_database(world, 0, &name, id, DatabaseRules::default()),
        CommandReply::Done { .. }
    );
    let table = send_write(world, 0, &name, MAIN, TABLE, 0);
    assert_done(&await_reply(world, 0, table));
}

/// Three nodes with idle databases, after the file cleanups that follow their creation.
fn idle_cluster() -> World {
    let mut world = cluster(3, &Defaults::default());
    (0..DATABASES).for_each(|number| create_numbered(&mut world, number));
    world.run(SECOND * 11);
    world.wait(SECOND * 5, |w| all_idle(w, &[0, 1, 2]));
    world
}

#[test]
fn idle_shards_keep_their_owners_with_almost_no_visits() {
    let mut world = idle_cluster();
    let owners = world.node(0).host.shards.owners().clone();
    let (before, calls) = (touches(&world), world.engine_calls);
    // Long enough to revisit every shard. Each visit of an awake shard is a touch, and without the
    // idle state there are at least ten per second.
    world.run(SECOND * 30);
    let per_copy = (touches(&world) - before) / (3 * DATABASES);
    assert!(per_copy <= 15, "{per_copy} visits per copy");
    assert_eq!(world.engine_calls, calls, "an engine call would reopen the copy's file");
    assert_eq!(*world.node(0).host.shards.owners(), owners);
    assert!(world.node(0).shards().all(|(_, shard)| shard.log().window_bytes() == 0));
    assert_done(&insert_into(&mut world, 1, "db7", 1));
    await_keys_everywhere(&mut world, "db7", MAIN, &[1]);
}

#[test]
fn creating_a_database_waits_for_no_timer_and_wakes_no_other() {
    reaches!(MessageBeforeLog);
    let mut world = idle_cluster();
    // The owner's first messages reach this node before its log exists.
    world[2].sync_latency = STEP * 8;
    for number in DATABASES..DATABASES + 3 {
        let started = world.now;
        create_numbered(&mut world, number);
        let log = log(&world, 0, &format!("db{number}"));
        world.wait(SECOND, |w| (0..3).all(|at| w.node(at).host.shards.leader(log).is_some()));
        let took = world.now.since(started);
        assert!(took < Timings::default().heartbeat, "creation took {took:?}");
        assert!((0..3).all(|at| awake(&world, at) < DATABASES / 3));
    }
}

#[test]
fn idle_shards_replace_a_silent_owner_within_the_election_timeout() {
    reaches!(IdleShardPeerSilent);
    let mut world = idle_cluster();
    // The links stay open, so only the missing heartbeats reveal the failure.
    for other in [1, 2] {
        world.block(0, other);
        world.block(other, 0);
    }
    let silent = world.node(0).id();
    world.wait(Timings::default().election_max + STEP * 20, |w| {
        let replaced = |at| w.node(at).shards().all(|(_, s)| s.log().leader() != Some(silent));
        replaced(1) && replaced(2)
    });
    world.wait(SECOND, |w| w.node(0).shards().all(|(_, shard)| !shard.log().is_leader()));
    // The shards become idle again while the server is away, and wake when it returns.
    world.wait(SECOND * 10, |w| {
        status_of(w, 1, 0) == Some(ServerStatus::Away) && all_idle(w, &[1, 2])
    });
    world.heal();
    world.wait(SECOND * 30, |w| {
        let is_online = |number| online_count(w, 1, &format!("db{number}")) == 3;
        let leads = w.node(0).shards().filter(|(_, shard)| shard.is_owner()).count();
        (0..DATABASES).all(is_online) && leads == DATABASES / 3 && all_idle(w, &[0, 1, 2])
    });
}
