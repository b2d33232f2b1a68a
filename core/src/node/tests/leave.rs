//! Graceful shutdown and removal of servers, including simultaneous stops and stops without a
//! quorum.

use std::time::Duration;

use super::databases::{
    await_reply, insert, is_done, keys, log, online, sql, with_database, write,
};
use super::lifecycle::{SECOND, cluster, coordinator, dynamic, status_of};
use super::world::World;
use crate::configuration::{
    ConfigCommand, Defaults, PlacementRule, QuorumRule, Registration, Rejection, Role, Settings,
    ShardRules,
};
use crate::shard::SqlKind;
use crate::{Command, CommandError, DatabaseId, Event, Reply, State, StopReason};

fn remove(name: &str) -> Command {
    Command::RemoveServer { server: name.to_owned() }
}

#[test]
fn servers_stopped_together_all_stop_promptly() {
    for defaults in [Defaults::default(), dynamic()] {
        for count in [2, 3, 5] {
            let mut world = cluster(count, &defaults);
            let began = world.now;
            (0..count).for_each(|n| {
                world.command(n, Command::Stop);
            });
            let stopped = |w: &World| w.machines.iter().all(|m| m.stopped.is_some());
            assert!(
                world.until(SECOND * 6, stopped),
                "{count} after {:?}: {world:?}",
                world.now.since(began)
            );
            (0..count).for_each(|n| world.start(n));
            let all: Vec<usize> = (0..count).collect();
            assert!(world.until(SECOND * 10, |w| w.has_converged(&all)), "{count}: {world:?}");
        }
    }
}

#[test]
fn dynamic_servers_stopped_together_leave_exactly_one_in_the_cluster() {
    for count in [2, 3] {
        let mut world = cluster(count, &dynamic());
        (0..count).for_each(|n| {
            world.command(n, Command::Stop);
        });
        world.run(SECOND * 6);
        let left = |w: &World, n: usize| w.machines[n].stopped == Some(StopReason::Left);
        assert!(
            (0..count).all(|n| left(&world, n)),
            "{:?}",
            world
                .machines
                .iter()
                .map(|m| (&m.stopped, &m.events[m.events.len() - 4..]))
                .collect::<Vec<_>>()
        );
        // Exactly one of them remains in the cluster and can restart alone.
        let alone = |n: &usize| {
            let mut world = World::clone_disks(&world);
            world.start(*n);
            world.until(SECOND * 3, |w| w.has_converged(&[*n]))
        };
        assert_eq!((0..count).filter(alone).count(), 1);
    }
}

#[test]
fn last_reachable_dynamic_server_does_not_leave_the_cluster_to_a_dead_one() {
    let mut world = cluster(2, &dynamic());
    world.kill(1);
    world.command(0, Command::Stop);
    assert!(world.until(SECOND * 11, |w| w.machines[0].stopped.is_some()));
    world.start(0);
    assert!(world.until(SECOND * 12, |w| w.has_converged(&[0])), "{world:?}");
    world.start(1);
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1])), "{world:?}");
}

#[test]
fn stopping_coordinator_transfers_leadership_first() {
    let mut world = cluster(3, &Defaults::default());
    let leader = coordinator(&world, 0);
    world.command(leader, Command::Stop);
    assert!(world.until(SECOND * 3, |w| w.machines[leader].stopped.is_some()));
    let other = (leader + 1) % 3;
    let now = world.node(other).configuration_log().unwrap().leader();
    assert!(now.is_some_and(|node| node != world.id(leader)), "a successor already leads");
}

#[test]
fn shutdown_without_a_quorum_is_bounded_and_reported() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(0);
    world.kill(1);
    world.command(2, Command::Stop);
    assert!(world.until(SECOND * 5, |w| w.machines[2].stopped.is_some()));
    assert_eq!(world.machines[2].stopped, Some(StopReason::LeftUnacknowledged));
}

#[test]
fn removal_that_leaves_only_dead_servers_is_rejected() {
    let mut world = cluster(2, &Defaults::default());
    world.kill(1);
    world.run(SECOND * 7);
    let id = world.command(0, remove("n0"));
    world.run(SECOND * 2);
    let reply = world.machines[0].replies.get(&id);
    assert!(matches!(reply, Some(Reply::Failed(CommandError::Refused(_)))), "{reply:?}");
    let id = world.command(0, Command::SetRole { server: "n0".to_owned(), role: Role::Replica });
    world.run(SECOND * 2);
    let reply = world.machines[0].replies.get(&id);
    assert!(matches!(reply, Some(Reply::Failed(CommandError::Refused(_)))), "{reply:?}");
    // The dead server can be removed.
    world.command(0, remove("n1"));
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0])));
}

#[test]
fn an_operator_removes_the_coordinator() {
    let mut world = cluster(3, &Defaults::default());
    let leader = coordinator(&world, 0);
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = world.command(a, remove(&format!("n{leader}")));
    assert!(world.until(SECOND * 3, |w| w.machines[leader].stopped == Some(StopReason::Removed)));
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[a, b])));
    assert!(matches!(world.machines[a].replies.get(&id), Some(Reply::Done { .. })));
}

#[test]
fn the_last_server_cannot_be_removed() {
    let mut world = cluster(1, &Defaults::default());
    let id = world.command(0, remove("n0"));
    world.run(SECOND);
    let refused = Rejection::LastMaster { name: "n0".to_owned() };
    let refused = Reply::Failed(CommandError::Refused(refused));
    assert_eq!(world.machines[0].replies.get(&id), Some(&refused));
}

#[test]
fn removed_server_with_a_slow_disk_still_stops() {
    for ms in [1, 50, 200, 400] {
        let mut world = cluster(3, &Defaults::default());
        world.machines[2].sync_latency = std::time::Duration::from_millis(ms);
        world.command(0, remove("n2"));
        assert!(
            world.until(SECOND * 5, |w| w.machines[2].stopped == Some(StopReason::Removed)),
            "{ms} ms: {world:?}"
        );
        assert!(world.until(SECOND, |w| w.has_converged(&[0, 1])));
    }
}

#[test]
fn five_static_servers_with_three_down_name_the_missing_voters() {
    let mut world = cluster(5, &Defaults::default());
    for number in [0, 2, 4] {
        world.kill(number);
    }
    world.run(SECOND * 10);
    let id = world.command(1, remove("n0"));
    world.run(SECOND * 6);
    let Some(Reply::Failed(CommandError::NoQuorum(reason))) = world.machines[1].replies.get(&id)
    else {
        panic!("{:?}", world.machines[1].replies)
    };
    assert_eq!(reason.missing, ["n0", "n2", "n4"].map(str::to_owned).to_vec());
    assert_eq!(reason.voters, 5);
    assert!(status_of(&world, 1, 0).is_some());
    world.start(4);
    assert!(world.until(SECOND * 5, |w| w.node(1).status(w.now).no_quorum.is_none()));
}

#[test]
fn a_replica_never_leads_and_never_counts() {
    let roles = [("*".to_owned(), Role::Master), ("n2".to_owned(), Role::Replica)];
    let defaults = Defaults { roles: roles.into(), ..Defaults::default() };
    let mut world = cluster(3, &defaults);
    world.kill(0);
    world.run(SECOND * 8);
    for number in [1, 2] {
        let status = world.node(number).status(world.now);
        assert_eq!(
            status.coordinator, None,
            "a master without the tie-breaker and a replica are no quorum"
        );
        let reason =
            status.no_quorum.unwrap_or_else(|| panic!("n{number} does not report the lost quorum"));
        assert_eq!(reason.missing, vec!["n0".to_owned()]);
    }
}

#[test]
fn an_offline_dynamic_server_is_removed_as_configured() {
    use crate::configuration::AutoRemove;
    for (auto_remove, at_8_s, at_14_s) in [
        (AutoRemove::Immediately, false, false),
        (AutoRemove::AfterMs(6_000), true, false),
        (AutoRemove::Never, true, true),
    ] {
        let mut world = cluster(3, &Defaults { auto_remove, ..dynamic() });
        world.kill(2);
        world.run(SECOND * 8);
        assert_eq!(status_of(&world, 0, 2).is_some(), at_8_s, "{auto_remove:?}");
        world.run(SECOND * 6);
        assert_eq!(status_of(&world, 0, 2).is_some(), at_14_s, "{auto_remove:?}");
        world.start(2);
        assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])), "{auto_remove:?}");
    }
    let defaults = Defaults { auto_remove: AutoRemove::AfterMs(6_000), ..dynamic() };
    let mut world = cluster(3, &defaults);
    world.kill(2);
    world.run(SECOND * 8);
    world.start(2);
    world.run(SECOND * 10);
    assert!(world.has_converged(&[0, 1, 2]), "a server that returns in time stays");
    let registration = world.node(0).configuration().unwrap().servers[&world.id(2)].registration;
    assert_eq!(registration, Registration::Dynamic);
}

#[test]
fn reply_to_a_leaving_sender_has_the_version_with_its_change() {
    let create = |name: &str| {
        Command::Change(crate::configuration::ConfigCommand::create_database(
            name,
            crate::DatabaseId(1),
        ))
    };
    let mut world = cluster(4, &dynamic());
    let leader = coordinator(&world, 0);
    let (leaver, third) = ((leader + 1) % 4, (leader + 2) % 4);
    // The server is removed, creates a database and stops, all at once. The database is dropped
    // right after.
    world.command(leader, remove(&format!("n{leaver}")));
    let created = world.command(leaver, create("brief"));
    world.command(leaver, Command::Stop);
    let there = |w: &World| w.node(leader).configuration().unwrap().databases.contains_key("brief");
    assert!(world.until(SECOND, there));
    let drop = crate::configuration::ConfigCommand::DropDatabase { name: "brief".to_owned() };
    let dropped = world.command(leader, Command::Change(drop));
    world.run(SECOND * 3);
    assert!(matches!(world.machines[leader].replies[&dropped], Reply::Done { .. }));
    let Reply::Done { version } = world.machines[leaver].replies[&created] else {
        panic!("{:?}", world.machines[leaver].replies)
    };
    let mut configs = world.machines[third].events.iter().filter_map(|event| match event {
        crate::Event::Configuration(config) => Some(config),
        _ => None,
    });
    let answered = configs.find(|config| config.version == version);
    assert!(answered.is_some_and(|d| d.databases.contains_key("brief")), "{version} {answered:?}");
}

/// Two servers with two databases. Each server is the tie-breaker of one.
fn two_with_databases(defaults: &Defaults) -> World {
    let settings = Settings { write_quorum: QuorumRule::Count(1), ..Settings::default() };
    let mut world = with_database(2, defaults, &settings);
    let mut create = ConfigCommand::create_database("second", DatabaseId(8));
    if let ConfigCommand::CreateDatabase { rules, .. } = &mut create {
        rules.settings = settings;
    }
    let id = world.command(0, Command::Change(create));
    assert!(world.until(SECOND * 3, |w| w.machines[0].replies.contains_key(&id)));
    let table = sql("CREATE TABLE t (k INTEGER PRIMARY KEY, v)", &[]);
    let id = world.sql(0, "second", SqlKind::Write, table);
    assert!(is_done(&await_reply(&mut world, 0, id)));
    let whole = |w: &World| ["demo", "second"].iter().all(|name| online(w, 0, name) == 2);
    assert!(world.until(SECOND * 3, whole), "{world:?}");
    world.run(SECOND);
    let tie = |name| {
        let local = world.node(0).shard(log(&world, 0, name)).unwrap();
        local.log().membership().incoming.tie_breaker
    };
    assert_ne!(tie("demo"), tie("second"));
    world
}

/// Lets either server depart at any offset between two runs of the leader tasks, and checks that
/// the other can still write.
fn assert_remaining_server_writes(defaults: &Defaults, depart: impl Fn(&mut World, usize)) {
    for leaver in [0, 1] {
        for offset_ms in (0..100).step_by(10) {
            let mut world = two_with_databases(defaults);
            world.run(Duration::from_millis(offset_ms));
            depart(&mut world, leaver);
            let stopped = |w: &World| w.machines[leaver].stopped.is_some();
            assert!(world.until(SECOND * 3, stopped), "n{leaver} + {offset_ms} ms: {world:?}");
            world.run(SECOND * 3);
            for name in ["demo", "second"] {
                let id = world.sql(1 - leaver, name, SqlKind::Write, insert(1));
                let reply = await_reply(&mut world, 1 - leaver, id);
                assert!(is_done(&reply), "n{leaver} + {offset_ms} ms, {name}: {reply:?}");
            }
        }
    }
}

#[test]
fn stopping_dynamic_server_leaves_shards_with_a_quorum() {
    assert_remaining_server_writes(&dynamic(), |world, leaver| {
        world.command(leaver, Command::Stop);
    });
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
    assert_remaining_server_writes(&Defaults::default(), |world, leaver| {
        world.command(leaver, Command::Stop);
    });
}

/// Whenever the link breaks, a server that reports a graceful shutdown has left every shard with a
/// quorum.
#[test]
fn partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed() {
    let (mut graceful, mut unacknowledged) = (0, 0);
    for heals in [false, true] {
        for (leaver, ms) in (0..200).step_by(4).flat_map(|ms| [(0, ms), (1, ms)]) {
            let mut world = two_with_databases(&dynamic());
            world.command(leaver, Command::Stop);
            world.run(Duration::from_millis(ms));
            world.cut(0, 1);
            world.run(SECOND * 2);
            if heals {
                world.heal();
            }
            let stopped = |w: &World| w.machines[leaver].stopped.is_some();
            assert!(world.until(SECOND * 9, stopped), "n{leaver} + {ms} ms: {world:?}");
            if world.machines[leaver].stopped == Some(StopReason::LeftUnacknowledged) {
                unacknowledged += 1;
                continue;
            }
            graceful += 1;
            world.run(SECOND * 3);
            for name in ["demo", "second"] {
                let id = world.sql(1 - leaver, name, SqlKind::Write, insert(1));
                let reply = await_reply(&mut world, 1 - leaver, id);
                assert!(is_done(&reply), "n{leaver} + {ms} ms, {name}: {reply:?}");
            }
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
        world.command(leaver, Command::Stop);
        let out = |w: &World| !w.node(other).configuration().unwrap().servers.contains_key(&id);
        assert!(world.until(SECOND * 3, out), "{world:?}");
        world.kill(leaver);
        world.start(leaver);
        let joins = |w: &World| w.node(leaver).status(w.now).state == State::Joining;
        assert!(world.until(SECOND * 3, joins), "{world:?}");
        world.cut(0, 1);
        world.forget_link(leaver, other);
        world.command(leaver, Command::Stop);
        assert!(world.until(SECOND * 12, |w| w.machines[leaver].stopped.is_some()), "{world:?}");
        if world.machines[leaver].stopped == Some(StopReason::LeftUnacknowledged) {
            unacknowledged += 1;
            continue;
        }
        for name in ["demo", "second"] {
            let id = world.sql(other, name, SqlKind::Write, insert(1));
            let reply = await_reply(&mut world, other, id);
            assert!(is_done(&reply), "n{leaver}, {name}: {reply:?}");
        }
    }
    assert!(unacknowledged > 0, "no shard needed the vote");
}

/// Both servers stop at any time after a database is created, and the one left in the cluster
/// restarts alone.
#[test]
fn two_servers_stopping_together_leave_the_last_with_a_quorum() {
    for (first, ms) in (0..300).step_by(12).flat_map(|ms| [(0, ms), (1, ms)]) {
        let mut world = two_with_databases(&dynamic());
        let create = ConfigCommand::create_database("third", DatabaseId(9));
        world.command(0, Command::Change(create));
        world.run(Duration::from_millis(ms));
        world.command(first, Command::Stop);
        world.command(1 - first, Command::Stop);
        let left = |w: &World| w.machines.iter().all(|m| m.stopped == Some(StopReason::Left));
        assert!(world.until(SECOND * 3, left), "n{first} + {ms} ms: {world:?}");
        let latest = |number: &usize| {
            let mut events = world.machines[*number].events.iter().rev();
            events.find_map(|event| match event {
                Event::Configuration(config) => Some(config.clone()),
                _ => None,
            })
        };
        let config = (0..2).filter_map(|n| latest(&n)).max_by_key(|d| d.version).unwrap();
        let last = (0..2).find(|n| config.servers.contains_key(&world.id(*n))).unwrap();
        world.start(last);
        for name in config.databases.keys() {
            let leads = |w: &World| {
                let shard = w.node(last).shard(log(w, last, name));
                shard.is_some_and(|shard| shard.log().is_leader())
            };
            assert!(world.until(SECOND * 5, leads), "n{first} + {ms} ms, {name}: {world:?}");
        }
    }
}

#[test]
fn shards_stay_available_when_three_of_five_dynamic_servers_stop() {
    for first in 0..5 {
        let mut world = with_database(5, &dynamic(), &Settings::default());
        assert!(world.until(SECOND * 5, |w| online(w, 0, "demo") == 5), "{world:?}");
        let leavers = [first, (first + 1) % 5, (first + 2) % 5];
        for leaver in leavers {
            world.command(leaver, Command::Stop);
        }
        let stopped = |w: &World| leavers.iter().all(|n| w.machines[*n].stopped.is_some());
        assert!(world.until(SECOND * 5, stopped), "starting at n{first}: {world:?}");
        let reply = write(&mut world, (first + 3) % 5, insert(1));
        assert!(is_done(&reply), "starting at n{first}: {reply:?}");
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
        world.machines[leaver].sync_latency = Duration::from_millis(20);
        world.command(leaver, Command::Stop);
        world.run(Duration::from_millis(wait));
        let at = coordinator(&world, 0);
        let names = [format!("n{at}"), format!("n{leaver}")];
        let reply = create_side(&mut world, &[&names[0], &names[1]], Some(&names[1]));
        let gone = |w: &World| w.machines[leaver].stopped.is_some();
        assert!(world.until(SECOND * 12, gone), "{wait}: {world:?}");
        assert_eq!(world.machines[leaver].stopped, Some(StopReason::Left), "{wait}");
        if matches!(reply, Reply::Done { .. }) {
            created += 1;
            let log = log(&world, at, "side");
            let led =
                |w: &World| w.node(at).shard(log).is_some_and(|local| local.log().is_leader());
            assert!(world.until(SECOND * 5, led), "{wait}: {world:?}");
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
    let status = world.node(2).status(world.now);
    assert_eq!((status.needed_by, status.no_quorum), (vec![side], None));
    world.start(3);
    let stopped = |w: &World| w.machines[2].stopped == Some(StopReason::Removed);
    assert!(world.until(SECOND * 10, stopped), "{world:?}");
}

/// Five static servers, with the database `side` placed on `servers`.
fn five_with_a_database_on(servers: &[&str]) -> World {
    let mut world = cluster(5, &Defaults::default());
    create_side(&mut world, servers, None);
    world.run(SECOND);
    assert_eq!(online(&world, 0, "side"), servers.len());
    world
}

/// Creates the database `side` on `servers`.
fn create_side(world: &mut World, servers: &[&str], owner: Option<&str>) -> Reply {
    let places = servers.iter().map(|name| PlacementRule::Server((*name).to_owned())).collect();
    let owner = owner.map(str::to_owned);
    let rules = ShardRules { placements: Some(places), owner, ..ShardRules::default() };
    let mut create = ConfigCommand::create_database("side", DatabaseId(8));
    if let ConfigCommand::CreateDatabase { rules: local, .. } = &mut create {
        local.shards = [("main".to_owned(), rules)].into();
    }
    let id = world.command(0, Command::Change(create));
    assert!(world.until(SECOND * 5, |w| w.machines[0].replies.contains_key(&id)), "{world:?}");
    world.machines[0].replies[&id].clone()
}

/// Replaces the fifth server, which is away, with a new one of the same name. Then restarts the old
/// one, whose join is rejected.
fn replace_fifth_server(world: &mut World) -> usize {
    let successor = world.add("n4", Defaults::default());
    world.start(successor);
    let (old, new) = (world.id(4), world.id(successor));
    let taken = |w: &World| {
        let servers = &w.node(0).configuration().unwrap().servers;
        servers.contains_key(&new) && !servers.contains_key(&old)
    };
    assert!(world.until(SECOND * 20, taken), "{world:?}");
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
    let led = |w: &World| w.node(successor).shard(log).is_some_and(|local| local.log().is_leader());
    assert!(world.until(SECOND * 20, led), "{world:?}");
    for transaction in [sql("CREATE TABLE t (k INTEGER PRIMARY KEY, v)", &[]), insert(1)] {
        let id = world.sql(0, "side", SqlKind::Write, transaction);
        assert!(is_done(&await_reply(&mut world, 0, id)));
    }
}

#[test]
fn removed_servers_do_not_wait_for_a_dropped_database() {
    let mut world = five_with_a_database_on(&["n3", "n4"]);
    (0..3).for_each(|n| (3..5).for_each(|away| world.cut(n, away)));
    for change in [
        Command::Change(ConfigCommand::DropDatabase { name: "side".to_owned() }),
        remove("n3"),
        remove("n4"),
    ] {
        let id = world.command(0, change);
        assert!(world.until(SECOND * 5, |w| w.machines[0].replies.contains_key(&id)), "{world:?}");
        let reply = &world.machines[0].replies[&id];
        assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    }
    world.heal();
    let removed = |w: &World| (3..5).all(|n| w.machines[n].stopped == Some(StopReason::Removed));
    assert!(world.until(SECOND * 5, removed), "{world:?}");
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
        world.machines[4].compact_aggressively();
        world.kill(4);
        world.start(4);
        assert!(world.until(SECOND * 5, |w| online(w, 0, "side") == 1), "{world:?}");
        world.run(SECOND * 2);
    }
    let table = sql("CREATE TABLE t (k INTEGER PRIMARY KEY, v)", &[]);
    for transaction in [table, insert(1)] {
        let id = world.sql(0, "side", SqlKind::Write, transaction);
        assert!(is_done(&await_reply(&mut world, 0, id)));
    }
    world.kill(4);
    // The old server holds the only copy.
    let successor = replace_fifth_server(&mut world);
    let (old, log) = (world.id(4), log(&world, 0, "side"));
    let moved =
        |w: &World| w.node(successor).shard(log).is_some_and(|local| local.log().is_leader());
    assert!(world.until(SECOND * 20, moved), "{world:?}");
    assert_eq!(keys(&world, successor, log), [1]);
    let whole =
        |event: &Event| matches!(event, Event::TransferCompleted { donor, .. } if *donor == old);
    assert_eq!(world.machines[successor].events.iter().any(whole), compacted, "{world:?}");
    let id = world.sql(0, "side", SqlKind::Write, insert(2));
    assert!(is_done(&await_reply(&mut world, 0, id)));
}
