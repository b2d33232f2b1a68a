//! Restarts and rejoins: alone, at a new address, under a new name, or after a removal.

use super::*;

#[test]
fn the_only_server_of_a_cluster_is_a_member_again_after_a_restart() {
    let mut world = cluster(1, &Defaults::default());
    world.restart(0);
    world.run(SECOND * 2);
    assert_eq!(world.node(0).state(), State::Member);
    let (server, registration) = ("n0".to_owned(), Registration::Static);
    let id = world.command(
        0,
        Command::ChangeServer { server, change: OperatorChange::Registration(registration) },
    );
    assert!(world.until(SECOND, |w| succeeded(w, 0, id)), "{:?}", world[0].replies);
}

#[test]
fn tie_breaker_that_restarts_alone_has_a_quorum() {
    let mut world = cluster(2, &dynamic());
    world.kill(1);
    world.restart(0);
    world.wait(SECOND * 12, |w| w.has_converged(&[0]) && status_of(w, 0, 1).is_none());
}

#[test]
fn a_dynamic_pair_that_died_restarts_in_either_order() {
    for order in [[0, 1], [1, 0]] {
        let mut world = cluster(2, &dynamic());
        world.kill(0);
        world.kill(1);
        world.start(order[0]);
        world.run(SECOND * 3);
        world.start(order[1]);
        assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1])), "{order:?} {world:?}");
    }
}

#[test]
fn dynamic_server_rejoins_with_its_data_after_a_graceful_stop() {
    for count in [2, 3] {
        let mut world = cluster(count, &dynamic());
        let last = count - 1;
        let all: Vec<usize> = (0..count).collect();
        world.stop(last);
        world.wait(SECOND * 3, |w| w[last].stopped == Some(StopReason::Left));
        world.converge(SECOND * 3, &all[..last]);
        world.start(last);
        world.converge(SECOND * 3, &all);
    }
}

#[test]
fn returning_server_does_not_join_twice() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.wait(SECOND * 10, |w| status_of(w, 0, 2) == Some(ServerStatus::Away));
    world.start(2);
    world.converge(SECOND * 5, &[0, 1, 2]);
    world.run(SECOND * 5);
    let config = world.config(0);
    assert_eq!(config.servers.len(), 3);
    // The bootstrap, two joins, one away and one online.
    assert_eq!(config.version.0, 5);
}

#[test]
fn server_restarted_at_a_new_address_is_recorded_there() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world[2].config.addresses.node.set_port(9_999);
    world.start(2);
    let port = |w: &World| w.config(0).servers[&w.id(2)].addresses.node.port();
    world.wait(SECOND * 5, |w| w.has_converged(&[0, 1, 2]) && port(w) == 9_999);
}

#[test]
fn a_server_that_returns_under_a_new_name_is_renamed_and_keeps_that_name() {
    let mut world = cluster(3, &Defaults::default());
    let name = |w: &World| w.config(0).servers[&w.id(2)].name.clone();
    world.kill(2);
    world[2].config.name = Some("other".to_owned());
    world.start(2);
    world.wait(SECOND * 5, |w| w.has_converged(&[0, 1, 2]) && name(w) == "other");
    // Restarted without a name, it keeps the previous one.
    world.kill(2);
    world[2].config.name = None;
    world.start(2);
    world.run(SECOND * 5);
    assert!(world.has_converged(&[0, 1, 2]));
    assert_eq!(name(&world), "other");
}

#[test]
fn a_new_name_that_is_taken_changes_nothing() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world[2].config.name = Some("n0".to_owned());
    world.start(2);
    world.run(SECOND * 3);
    assert!(world.has_converged(&[0, 1, 2]));
    assert_eq!(world.config(0).servers[&world.id(2)].name, "n2");
}

#[test]
fn lagging_peer_does_not_evict_a_server_that_rejoined() {
    let mut world = cluster(4, &Defaults::default());
    let leader = coordinator(&world, 0);
    assert_eq!(leader, 0);
    // n1 sees the removal of n3, but not its rejoin.
    let id = world.command(0, remove("n3"));
    world.wait(SECOND * 3, |w| succeeded(w, 0, id) && w.has_converged(&[0, 1, 2]));
    world.wait(SECOND * 3, |w| w[3].stopped == Some(StopReason::Removed));
    world.cut(0, 1);
    world.partition(&[1], &[2, 3]);
    world.start(3);
    world.converge(SECOND * 5, &[0, 2, 3]);
    world.kill(3);
    world.reconnect(1, 3);
    world.start(3);
    // Its commit index is persisted lazily, so it has not applied its own rejoin yet.
    world.run(SECOND * 3);
    assert_eq!(world[3].stopped, None);
    world.heal();
    world.converge(SECOND * 10, &[0, 1, 2, 3]);
}

#[test]
fn address_taken_over_by_another_server_is_not_redialled() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    // The disk is wiped and the name is new, so the old server stays listed as away at the same
    // address.
    let reused = world[2].config.addresses.clone();
    world.add("fresh", Defaults::default());
    world[2].config.addresses.node.set_port(1);
    world[3].config.addresses = reused;
    // Use a small id, so that the dead server is the last one listed for this address.
    world[3].disk = Recovered::fresh(NodeId(5));
    world.start(3);
    world.wait(SECOND * 10, |w| {
        status_of(w, 0, 2) == Some(ServerStatus::Away)
            && status_of(w, 0, 3) == Some(ServerStatus::Online)
    });
    world.run(SECOND);
    let before = world.dials;
    world.run(SECOND * 10);
    assert!(world.dials - before < 10, "{} dials in 10 s", world.dials - before);
}

#[test]
fn restored_directory_is_detected_however_often_it_was_restarted() {
    let mut world = cluster(3, &Defaults::default());
    let old = world[2].disk.clone();
    let recorded = |w: &World| w.config(0).servers[&w.id(2)].incarnation;
    let first = recorded(&world);
    world.kill(2);
    world.run(SECOND);
    world.start(2);
    world.wait(SECOND * 5, |w| w.has_converged(&[0, 1, 2]) && recorded(w) != first);
    world.kill(2);
    world[2].disk = old;
    [0, 1].into_iter().for_each(|n| world.cut(n, 2));
    // It restarts twice in isolation, and then meets a node that has never seen it.
    for _ in 0..2 {
        world.start(2);
        world.run(SECOND);
        world.kill(2);
    }
    let newcomer = world.add("n3", Defaults::default());
    [0, 1].into_iter().for_each(|n| world.cut(n, newcomer));
    world.start(2);
    world.start(newcomer);
    world.run(SECOND * 2);
    assert_eq!(world[2].stopped, None);
    world.heal();
    [0, 1].into_iter().for_each(|n| world.cut(n, 2));
    world.wait(SECOND * 10, |w| matches!(w[2].stopped, Some(StopReason::StaleDisk(_))));
}

#[test]
fn replaced_server_elected_coordinator_readmits_itself() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.wait(SECOND * 10, |w| status_of(w, 0, 2) == Some(ServerStatus::Away));
    // The successor dies before it votes, and is still recorded as online when the old server
    // returns.
    let successor = world.launch("n2", Defaults::default());
    world.wait(SECOND * 3, |w| status_of(w, 0, successor).is_some());
    world.kill(successor);
    let leader = coordinator(&world, 0);
    let other = 1 - leader;
    world.start(2);
    world.wait(SECOND, |w| w.node(2).state() == State::Joining);
    world.cut(leader, other);
    world.run(SECOND);
    world.stop(leader);
    let old = world.id(2);
    let leads = |w: &World| w.config_log(2).leader() == Some(old);
    world.wait(SECOND * 3, leads);
    world.heal();
    world.converge(SECOND * 15, &[other, 2]);
}

#[test]
fn server_that_commits_its_own_old_leave_after_a_restart_rejoins() {
    let mut world = cluster(2, &dynamic());
    [0, 1].into_iter().for_each(|n| world.kill(n));
    // Its last entry is its own leave, which is not committed.
    let leave = ConfigCommand::Remove { node: world.id(0), reason: RemoveReason::Left };
    let data = quorate_codec::encode(&leave).into();
    let log = world[0].disk.logs.get_mut(&LogId::CONFIGURATION).unwrap();
    let last = log.entries.last().expect("entries").clone();
    let payload = Payload::Data(data);
    log.entries.push(Entry { index: last.index.next(), term: last.term, payload });
    world.start(0);
    world.converge(SECOND * 12, &[0]);
    world.start(1);
    world.converge(SECOND * 10, &[0, 1]);
}

/// Adds an admin through node `at`, and waits for the reply.
fn set_secret(world: &mut World, at: usize, name: &str) {
    let command = Secret::set(name);
    let id = world.command(at, Command::Change(Box::new(command)));
    world.wait(SECOND * 10, |w| succeeded(w, at, id));
}

#[test]
fn restart_without_a_quorum_keeps_the_last_change() {
    let mut world = cluster(3, &Defaults::default());
    set_secret(&mut world, 0, "ada");
    world.run(SECOND);
    (0..3).for_each(|at| world.crash(at, 0));
    for at in 0..3 {
        world.start(at);
        world.run(SECOND);
        assert!(Secret::of(world.config(at)) == Some("ada"), "node {at}");
        world.kill(at);
    }
}

#[test]
fn configuration_is_current_only_once_it_has_the_changes_that_the_node_missed() {
    for restarts in [true, false] {
        let mut world = cluster(3, &Defaults::default());
        let (away, others) = (0, [1, 2]);
        world.run(SECOND);
        world[away].events.clear();
        world.partition(&[away], &others);
        if restarts {
            world.restart(away);
        }
        world.run(SECOND * 5);
        set_secret(&mut world, others[0], "ada");
        // A new coordinator makes itself known before it has found out what the node lacks.
        others.into_iter().for_each(|at| world.restart(at));
        world.run(SECOND * 5);
        world.heal();
        let is_current = |event: &Event| *event == Event::ConfigurationCurrent(true);
        world.wait(SECOND * 10, |w| w[away].events.iter().any(is_current));

        let mut earlier = world[away].events.iter().take_while(|event| !is_current(event));
        let has_secret = |event: &Event| matches!(event, Event::Configuration(config) if Secret::of(config) == Some("ada"));
        assert!(earlier.any(has_secret), "{:?}", world[away].events);
    }
}

#[test]
fn dynamic_cluster_recovers_from_a_simultaneous_crash_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut world = cluster(3, &dynamic());
        (0..3).for_each(|n| world.kill(n));
        for number in order {
            world.start(number);
            world.run(SECOND);
        }
        assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2])), "{order:?}: {world:?}");
    }
}

#[test]
fn snapshot_that_lacks_only_a_change_of_the_configuration_stops() {
    for a in 0..3 {
        let mut world = cluster(3, &Defaults::default());
        world.run(SECOND);
        let image = world[a].disk.clone();
        world.call(a, SECOND * 3, create("other")).unwrap();
        world.run(SECOND * 2);
        (0..3).for_each(|n| world.crash(n, 0));
        world[a].disk = image;
        (0..3).for_each(|n| world.start(n));
        assert_matches!(world.await_stop(SECOND * 10, a), StopReason::StaleDisk(_));
    }
}
