//! Graceful shutdown and removal of servers, including simultaneous stops and stops without a
//! quorum.

use super::*;

/// The configuration versions that a machine has applied, oldest first.
fn configs(world: &World, at: usize) -> impl DoubleEndedIterator<Item = &Arc<Configuration>> {
    world[at].events.iter().filter_map(|event| match event {
        Event::Cluster(ClusterEvent::Configuration(config)) => Some(config),
        _ => None,
    })
}

/// Two servers with two databases. Each server is the tie-breaker of one.
fn two_with_databases(defaults: &Defaults) -> World {
    let settings = Settings { write_quorum: QuorumRule::Count(1), ..Settings::default() };
    let mut world = with_database(2, defaults, &settings);
    let rules = Box::new(DatabaseRules { settings, ..DatabaseRules::default() });
    let create =
        ConfigCommand::CreateDatabase { name: "second".to_owned(), id: DatabaseId(8), rules };
    world.call(0, SECOND * 3, Command::Change(create));
    let table = sql(TABLE, &[]);
    assert_done(&world.query(0, "second", Op::Write, table));
    world.wait(SECOND * 3, |w| ["demo", "second"].iter().all(|name| online_count(w, 0, name) == 2));
    world.run(SECOND);
    let tie = |name| {
        let local = world.node(0).shard(log(&world, 0, name)).unwrap();
        local.log().membership().incoming.tie_breaker
    };
    assert_ne!(tie("demo"), tie("second"));
    world
}

#[track_caller]
fn assert_both_writable(world: &mut World, at: usize, case: &str) {
    for name in ["demo", "second"] {
        let reply = world.query(at, name, Op::Write, insert(1));
        assert!(is_success(&reply), "{case}, {name}: {reply:?}");
    }
}

/// Lets either server depart at any offset between two runs of the leader tasks, and checks that
/// the other can still write.
fn assert_remaining_server_writes(defaults: &Defaults, depart: impl Fn(&mut World, usize)) {
    for leaver in [0, 1] {
        for offset_ms in (0..100).step_by(10) {
            let mut world = two_with_databases(defaults);
            world.run(Duration::from_millis(offset_ms));
            depart(&mut world, leaver);
            let stopped = |w: &World| w[leaver].stopped.is_some();
            assert!(world.until(SECOND * 3, stopped), "n{leaver} + {offset_ms} ms: {world:?}");
            world.run(SECOND * 3);
            assert_both_writable(&mut world, 1 - leaver, &format!("n{leaver} + {offset_ms} ms"));
        }
    }
}

#[test]
fn stopping_dynamic_server_leaves_shards_with_a_quorum() {
    assert_remaining_server_writes(&dynamic(), World::stop);
}

#[test]
fn removed_server_leaves_shards_with_a_quorum() {
    for defaults in [Defaults::default(), dynamic()] {
        assert_remaining_server_writes(&defaults, |world, leaver| {
            world.command(1 - leaver, remove(&format!("n{leaver}")));
        });
    }
}

#[test]
fn stopping_static_server_hands_over_its_tie_breakers() {
    assert_remaining_server_writes(&Defaults::default(), World::stop);
}

/// Whenever the link breaks, a server that reports a graceful shutdown has left every shard with a
/// quorum.
#[test]
fn partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed() {
    let (mut graceful, mut unacknowledged) = (0, 0);
    for heals in [false, true] {
        for (leaver, ms) in (0..200).step_by(4).flat_map(|ms| [(0, ms), (1, ms)]) {
            let mut world = two_with_databases(&dynamic());
            world.stop(leaver);
            world.run(Duration::from_millis(ms));
            world.cut(0, 1);
            world.run(SECOND * 2);
            if heals {
                world.heal();
            }
            let stopped = |w: &World| w[leaver].stopped.is_some();
            assert!(world.until(SECOND * 9, stopped), "n{leaver} + {ms} ms: {world:?}");
            if world[leaver].stopped == Some(StopReason::LeftUnacknowledged) {
                unacknowledged += 1;
                continue;
            }
            graceful += 1;
            world.run(SECOND * 3);
            assert_both_writable(&mut world, 1 - leaver, &format!("n{leaver} + {ms} ms"));
        }
    }
    assert!(graceful > 0 && unacknowledged > 0, "{graceful} {unacknowledged}");
}

/// Regression for seed 9738434: a removed server restarts and is stopped while no peer is reachable
/// to report its removal.
#[test]
fn isolated_removed_server_never_stops_gracefully_if_its_vote_is_needed() {
    let mut unacknowledged = 0;
    for leaver in [0, 1] {
        let mut world = two_with_databases(&dynamic());
        let (other, id) = (1 - leaver, world.id(leaver));
        world.stop(leaver);
        world.wait(SECOND * 3, |w| !w.config(other).servers.contains_key(&id));
        world.restart(leaver);
        world.wait(SECOND * 3, |w| w.status(leaver).state == State::Joining);
        world.cut(0, 1);
        world.forget_link(leaver, other);
        world.stop(leaver);
        world.await_stop(SECOND * 12, leaver);
        if world[leaver].stopped == Some(StopReason::LeftUnacknowledged) {
            unacknowledged += 1;
            continue;
        }
        assert_both_writable(&mut world, other, &format!("n{leaver}"));
    }
    assert!(unacknowledged > 0, "no shard needed the vote");
}

/// Both servers stop at any time after a database is created, and the one left in the cluster
/// restarts alone.
#[test]
fn two_servers_stopping_together_leave_the_last_with_a_quorum() {
    for (first, ms) in (0..300).step_by(12).flat_map(|ms| [(0, ms), (1, ms)]) {
        let mut world = two_with_databases(&dynamic());
        let create = create_default_database("third", DatabaseId(9));
        world.command(0, Command::Change(create));
        world.run(Duration::from_millis(ms));
        world.stop(first);
        world.stop(1 - first);
        let left = |w: &World| w.machines.iter().all(|m| m.stopped == Some(StopReason::Left));
        assert!(world.until(SECOND * 3, left), "n{first} + {ms} ms: {world:?}");
        let latest = |number: usize| configs(&world, number).next_back().cloned();
        let config = (0..2).filter_map(latest).max_by_key(|d| d.version).unwrap();
        let last = (0..2).find(|n| config.servers.contains_key(&world.id(*n))).unwrap();
        world.start(last);
        for name in config.databases.keys() {
            let leads = |w: &World| w.leads(last, log(w, last, name));
            assert!(world.until(SECOND * 5, leads), "n{first} + {ms} ms, {name}: {world:?}");
        }
    }
}

/// Regression for seed 77520566. The server has been recorded as away, and only waits for its shards.
#[test]
fn server_that_is_removed_while_it_stops_waits_for_the_configuration_log() {
    let mut world = two_with_databases(&Defaults::default());
    let id = world.id(1);
    (0..2).for_each(|at| world[at].sync_latency = Duration::from_millis(5));
    world.stop(1);
    world.wait(SECOND * 3, |w| w.config(0).servers[&id].status == ServerStatus::Away);
    world.run(Duration::from_millis(30));
    world.command(0, remove("n1"));
    // From here on, no shard holds it up.
    for name in ["demo", "second"] {
        world.command(0, Command::Change(drop_database(name)));
    }
    assert_eq!(world.await_stop(SECOND * 12, 1), StopReason::Left);
    assert!(!world.config_log(0).membership().is_voter(id));
}

#[test]
fn shards_stay_available_when_three_of_five_dynamic_servers_stop() {
    for first in 0..5 {
        let mut world = with_database(5, &dynamic(), &Settings::default());
        world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 5);
        let leavers = [first, (first + 1) % 5, (first + 2) % 5];
        leavers.into_iter().for_each(|leaver| world.stop(leaver));
        let stopped = |w: &World| leavers.iter().all(|n| w[*n].stopped.is_some());
        assert!(world.until(SECOND * 5, stopped), "starting at n{first}: {world:?}");
        let reply = write(&mut world, (first + 3) % 5, insert(1));
        assert!(is_success(&reply), "starting at n{first}: {reply:?}");
    }
}

/// Regression for seed 9703344: the leaving server did not know yet that it was one of the shard's
/// two initial voters.
#[test]
fn shard_created_while_its_owner_leaves_gets_a_leader() {
    let mut created = 0;
    for wait in 0..60 {
        let mut world = cluster(3, &dynamic());
        let leaver = 1 + usize::from(coordinator(&world, 0) == 1);
        world[leaver].sync_latency = Duration::from_millis(20);
        world.stop(leaver);
        world.run(Duration::from_millis(wait));
        let at = coordinator(&world, 0);
        let names = [format!("n{at}"), format!("n{leaver}")];
        let reply = create_side(&mut world, &[&names[0], &names[1]], Some(&names[1]));
        let stopped = |w: &World| w[leaver].stopped.is_some();
        assert!(world.until(SECOND * 12, stopped), "{wait}: {world:?}");
        assert_eq!(world[leaver].stopped, Some(StopReason::Left), "{wait}");
        if matches!(reply, CommandReply::Done { .. }) {
            created += 1;
            let log = log(&world, at, "side");
            let has_leader = |w: &World| w.leads(at, log);
            assert!(world.until(SECOND * 5, has_leader), "{wait}: {world:?}");
        }
    }
    assert!(created > 0, "the server always left before the shard was created");
}

/// The status must explain why the node is still running, and must not report a lost quorum.
#[test]
fn removed_server_reports_the_shards_that_still_need_it() {
    let mut world = five_with_a_database_on(&["n1", "n2", "n3", "n4"]);
    let side = log(&world, 0, "side");
    world.kill(3);
    world.kill(4);
    world.run(SECOND * 4);
    world.command(0, remove("n2"));
    world.run(SECOND * 10);
    let status = world.status(2);
    assert_eq!((status.needed_by, status.no_quorum), (vec![side], None));
    world.start(3);
    world.wait(SECOND * 10, |w| w[2].stopped == Some(StopReason::Removed));
}

/// Five static servers, with the database `side` placed on `servers`.
fn five_with_a_database_on(servers: &[&str]) -> World {
    let mut world = cluster(5, &Defaults::default());
    create_side(&mut world, servers, None);
    world.run(SECOND);
    assert_eq!(online_count(&world, 0, "side"), servers.len());
    world
}

/// Creates the database `side` on `servers`.
fn create_side(world: &mut World, servers: &[&str], owner: Option<&str>) -> CommandReply {
    let places = servers.iter().map(|name| PlacementRule::Server((*name).to_owned())).collect();
    let owner = owner.map(str::to_owned);
    let rules = ShardRules { placements: Some(places), owner, ..ShardRules::default() };
    let rules = Box::new(DatabaseRules {
        shards: [("main".to_owned(), rules)].into(),
        ..Default::default()
    });
    let create =
        ConfigCommand::CreateDatabase { name: "side".to_owned(), id: DatabaseId(8), rules };
    world.call(0, SECOND * 5, Command::Change(create))
}

/// Replaces the fifth server, which is away, with a new one of the same name. Then restarts the old
/// one, whose join is rejected.
fn replace_fifth_server(world: &mut World) -> usize {
    let successor = world.launch("n4", Defaults::default());
    let (old, new) = (world.id(4), world.id(successor));
    let replaced = |w: &World| {
        let servers = &w.config(0).servers;
        servers.contains_key(&new) && !servers.contains_key(&old)
    };
    world.wait(SECOND * 20, replaced);
    world.start(4);
    successor
}

/// The replaced server is the shard's only initial voter.
#[test]
fn removed_server_initializes_a_shard_created_while_it_was_away() {
    let mut world = cluster(5, &Defaults::default());
    (0..4).for_each(|n| world.cut(n, 4));
    create_side(&mut world, &["n4"], None);
    world.kill(4);
    world.heal();
    let successor = replace_fifth_server(&mut world);
    let log = log(&world, 0, "side");
    world.wait(SECOND * 20, |w| w.leads(successor, log));
    for transaction in [sql(TABLE, &[]), insert(1)] {
        assert_done(&world.query(0, "side", Op::Write, transaction));
    }
}

#[test]
fn removed_servers_do_not_wait_for_a_dropped_database() {
    let mut world = five_with_a_database_on(&["n3", "n4"]);
    (0..3).for_each(|n| (3..5).for_each(|away| world.cut(n, away)));
    for change in [Command::Change(drop_database("side")), remove("n3"), remove("n4")] {
        assert_matches!(world.call(0, SECOND * 5, change), CommandReply::Done { .. });
    }
    world.heal();
    world.wait(SECOND * 5, |w| (3..5).all(|n| w[n].stopped == Some(StopReason::Removed)));
}

#[test]
fn successor_gets_a_shard_from_the_replaced_only_holder() {
    assert_successor_gets_shard(false);
}

/// The replaced server still leads the log and is the only possible donor.
#[test]
fn successor_gets_a_snapshot_from_the_replaced_only_holder() {
    assert_successor_gets_shard(true);
}

fn assert_successor_gets_shard(compacted: bool) {
    let mut world = five_with_a_database_on(&["n4"]);
    if compacted {
        world[4].compact_aggressively();
        world.restart(4);
        world.wait(SECOND * 5, |w| online_count(w, 0, "side") == 1);
        world.run(SECOND * 2);
    }
    let table = sql(TABLE, &[]);
    for transaction in [table, insert(1)] {
        assert_done(&world.query(0, "side", Op::Write, transaction));
    }
    world.kill(4);
    // The old server holds the only copy.
    let successor = replace_fifth_server(&mut world);
    let (old, log) = (world.id(4), log(&world, 0, "side"));
    world.wait(SECOND * 20, |w| w.leads(successor, log));
    assert_eq!(keys(&world, successor, log), [1]);
    let is_snapshot =
        |event: &Event| matches!(event, Event::TransferCompleted { donor, .. } if *donor == old);
    assert_eq!(world[successor].events.iter().any(is_snapshot), compacted, "{world:?}");
    assert_done(&world.query(0, "side", Op::Write, insert(2)));
}
