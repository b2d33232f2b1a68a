//! Graceful shutdown and removal of servers, including simultaneous stops and stops without a
//! quorum.

use super::*;

#[test]
fn servers_stopped_together_all_stop_promptly() {
    for defaults in [Defaults::default(), dynamic()] {
        for count in [2, 3, 5] {
            let mut world = cluster(count, &defaults);
            (0..count).for_each(|n| world.stop(n));
            let stopped = |w: &World| w.machines.iter().all(|m| m.stopped.is_some());
            assert!(world.until(SECOND * 6, stopped), "{count}: {world:?}");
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
        (0..count).for_each(|n| world.stop(n));
        world.run(SECOND * 6);
        let left = |w: &World, n: usize| w[n].stopped == Some(StopReason::Left);
        assert!((0..count).all(|n| left(&world, n)), "{world:?}");
        // Exactly one of them remains in the cluster and can restart alone.
        let alone = |n: &usize| {
            let disk = world[*n].disk.clone();
            let mut world = machines(count, &dynamic());
            world[*n].disk = disk;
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
    world.stop(0);
    world.await_stop(SECOND * 11, 0);
    world.start(0);
    world.converge(SECOND * 12, &[0]);
    world.start(1);
    world.converge(SECOND * 10, &[0, 1]);
}

#[test]
fn stopping_coordinator_transfers_leadership_first() {
    let mut world = cluster(3, &Defaults::default());
    let leader = coordinator(&world, 0);
    world.stop(leader);
    world.await_stop(SECOND * 3, leader);
    let other = (leader + 1) % 3;
    let successor = world.config_log(other).leader();
    assert!(successor.is_some_and(|node| node != world.id(leader)), "a successor already leads");
}

#[test]
fn shutdown_without_a_quorum_is_bounded_and_reported() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(0);
    world.kill(1);
    world.stop(2);
    assert_eq!(world.await_stop(SECOND * 5, 2), StopReason::LeftUnacknowledged);
}

#[test]
fn removal_that_leaves_only_dead_servers_is_rejected() {
    let mut world = cluster(2, &Defaults::default());
    world.kill(1);
    world.run(SECOND * 7);
    let id = world.command(0, remove("n0"));
    world.run(SECOND * 2);
    let reply = world[0].replies.get(&id);
    assert_matches!(reply, Some(Err(CommandError::Refused(_))));
    let id = world.command(
        0,
        Command::ChangeServer {
            server: "n0".to_owned(),
            change: OperatorChange::Role(Role::Replica),
        },
    );
    world.run(SECOND * 2);
    let reply = world[0].replies.get(&id);
    assert_matches!(reply, Some(Err(CommandError::Refused(_))));
    // The dead server can be removed.
    world.command(0, remove("n1"));
    world.converge(SECOND * 3, &[0]);
}

#[test]
fn an_operator_removes_the_coordinator() {
    let mut world = cluster(3, &Defaults::default());
    let leader = coordinator(&world, 0);
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = world.command(a, remove(&format!("n{leader}")));
    world.wait(SECOND * 3, |w| w[leader].stopped == Some(StopReason::Removed));
    world.converge(SECOND * 3, &[a, b]);
    assert!(matches!(world[a].replies.get(&id), Some(Ok(_))));
}

#[test]
fn the_last_server_cannot_be_removed() {
    let mut world = cluster(1, &Defaults::default());
    let id = world.command(0, remove("n0"));
    world.run(SECOND);
    let refused = Rejection::LastMaster { name: "n0".to_owned() };
    let refused = Err(CommandError::Refused(refused));
    assert_eq!(world[0].replies.get(&id), Some(&refused));
}

#[test]
fn removed_server_with_a_slow_disk_still_stops() {
    for ms in [1, 50, 200, 400] {
        let mut world = cluster(3, &Defaults::default());
        world[2].sync_latency = Duration::from_millis(ms);
        world.command(0, remove("n2"));
        let removed = world.until(SECOND * 5, |w| w[2].stopped == Some(StopReason::Removed));
        assert!(removed, "{ms} ms: {world:?}");
        world.converge(SECOND, &[0, 1]);
    }
}

#[test]
fn five_static_servers_with_three_down_name_the_missing_voters() {
    let mut world = cluster(5, &Defaults::default());
    [0, 2, 4].into_iter().for_each(|number| world.kill(number));
    world.run(SECOND * 10);
    let id = world.command(1, remove("n0"));
    world.run(SECOND * 6);
    let Some(Err(CommandError::NoQuorum(reason))) = world[1].replies.get(&id) else {
        panic!("{:?}", world[1].replies)
    };
    assert_eq!(reason.missing, ["n0", "n2", "n4"].map(str::to_owned).to_vec());
    assert_eq!(reason.voters, 5);
    assert!(status_of(&world, 1, 0).is_some());
    world.start(4);
    world.wait(SECOND * 5, |w| w.node(1).no_quorum().is_none());
}

#[test]
fn a_replica_never_leads_and_never_counts() {
    let defaults = with_replica("n2");
    let mut world = cluster(3, &defaults);
    world.kill(0);
    world.run(SECOND * 8);
    for number in [1, 2] {
        let node = world.node(number);
        assert_eq!(
            node.view().known_coordinator(),
            None,
            "a replica does not count toward the quorum"
        );
        let reason =
            node.no_quorum().unwrap_or_else(|| panic!("n{number} does not report the lost quorum"));
        assert_eq!(reason.missing, vec!["n0".to_owned()]);
    }
}

#[test]
fn an_offline_dynamic_server_is_removed_as_configured() {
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
    let registration = world.config(0).servers[&world.id(2)].registration;
    assert_eq!(registration, Registration::Dynamic);
}

#[test]
fn dynamic_server_has_not_left_while_it_is_the_only_voter() {
    let mut world = cluster(1, &dynamic());
    let successor = world.launch("n1", dynamic());
    // The removal is accepted because the successor has caught up. It stalls before it has its vote.
    let id = world.id(successor);
    world.wait(SECOND * 5, |w| w.config_log(0).membership().announced.is_some());
    assert!(world.config_log(0).is_caught_up(world.now, id));
    world[successor].sync_latency = SECOND * 60;
    assert_eq!(world.config_log(0).membership().voters(), [world.id(0)].into());
    world.stop(0);
    world.wait(SECOND, |w| !w.config(0).servers.contains_key(&w.id(0)));
    // No other server can become a voter now, so the coordinator plans no membership change.
    world.kill(successor);
    assert_eq!(world.await_stop(SECOND * 12, 0), StopReason::LeftUnacknowledged);
}

#[test]
fn reply_to_a_leaving_sender_has_the_version_with_its_change() {
    let mut world = cluster(4, &dynamic());
    let leader = coordinator(&world, 0);
    let (leaver, third) = ((leader + 1) % 4, (leader + 2) % 4);
    // The server is removed, creates a database and stops, all at once. The database is dropped
    // right after.
    world.command(leader, remove(&format!("n{leaver}")));
    let created = world.command(leaver, create("brief"));
    world.stop(leaver);
    world.wait(SECOND, |w| w.config(leader).databases.contains_key("brief"));
    let dropped = world.command(leader, drop_database("brief"));
    world.run(SECOND * 3);
    assert!(succeeded(&world, leader, dropped));
    let Ok(version) = world[leaver].replies[&created] else {
        panic!("{:?}", world[leaver].replies)
    };
    let replied = world[third].events.iter().find_map(|event| match event {
        Event::Configuration(config) if config.version == version => Some(config),
        _ => None,
    });
    assert!(replied.is_some_and(|d| d.databases.contains_key("brief")), "{version} {replied:?}");
}

#[test]
fn removed_server_that_stops_while_joining_waits_for_the_configuration_log() {
    let mut world = cluster(2, &Defaults::default());
    world.run(SECOND * 3);
    let id = world.id(0);
    assert_eq!(world.config_log(0).membership().incoming.tie_breaker, Some(id));
    (0..2).for_each(|at| world[at].sync_latency = Duration::from_millis(5));
    world.command(0, remove("n0"));
    world.wait(SECOND * 3, |w| !w.config(0).servers.contains_key(&id));
    world.kill(1);
    world.run(SECOND);
    world.restart(0);
    world.wait(SECOND * 3, |w| w.node(0).state() == State::Joining);
    world.stop(0);
    world.run(SECOND);
    world.start(1);
    assert_eq!(world.await_stop(SECOND * 12, 0), StopReason::Left);
    world.wait(SECOND * 5, |w| w.config_log(1).is_leader());
    assert!(!world.config_log(1).membership().is_voter(id));
}
