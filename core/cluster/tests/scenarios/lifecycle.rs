//! The node lifecycle: bootstrap, join, failure, removal and restart.

use super::*;

/// Suspends a process for `duration`. It misses everything that is sent to it meanwhile.
fn pause(world: &mut World, at: usize, duration: Duration) {
    // A real process would not miss the completion of a write.
    world.wait(SECOND, |w| w[at].unsynced.is_empty());
    let node = world[at].node.take().unwrap();
    world.run(duration);
    world[at].node = Some(node);
    world.input(at, Input::Timer);
}

#[test]
fn three_nodes_started_together_become_one_cluster() {
    let world = cluster(3, &Defaults::default());
    assert!(world.now.as_millis() < 1_000, "took {} ms", world.now.as_millis());
}

#[test]
fn a_late_fourth_joins_quickly() {
    let mut world = cluster(3, &Defaults::default());
    world.run(SECOND * 3);
    world.add("late", Defaults::default());
    let began = world.now;
    world.start(3);
    world.converge(SECOND * 2, &[0, 1, 2, 3]);
    assert!(world.now.since(began) < Duration::from_millis(300), "{:?}", world.now.since(began));
}

#[test]
fn node_joins_despite_a_slow_coordinator_disk() {
    let mut world = cluster(1, &Defaults::default());
    world[0].sync_latency = SECOND * 3;
    world.add("late", Defaults::default());
    // The slow disk also delays the link, so keep the new node from bootstrapping.
    world[1].config.timings.bootstrap_wait = SECOND * 10;
    world.start(1);
    world.converge(SECOND * 60, &[0, 1]);
}

#[test]
fn a_killed_static_server_is_away_and_still_counted() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.wait(SECOND * 10, |w| status_of(w, 0, 2) == Some(ServerStatus::Away));
    world.run(SECOND * 2);
    let raft = world.config_log(0);
    assert_eq!(raft.membership().incoming.voters.len(), 3);
    world.start(2);
    world.wait(SECOND * 5, |w| {
        w.has_converged(&[0, 1, 2]) && status_of(w, 0, 2) == Some(ServerStatus::Online)
    });
}

#[test]
fn a_killed_coordinator_is_replaced_quickly() {
    let mut world = cluster(3, &Defaults::default());
    let old = coordinator(&world, 0);
    world.kill(old);
    let other = (old + 1) % 3;
    let began = world.now;
    let id = world.id(old);
    assert!(world.until(SECOND, |w| {
        let raft = w.config_log(other);
        raft.leader().is_some_and(|leader| leader != id)
    }));
    assert!(world.now.since(began) < Duration::from_millis(200));
}

#[test]
fn a_dynamic_cluster_shrinks_one_at_a_time_to_the_tie_breaker() {
    let mut world = cluster(3, &dynamic());
    world.kill(2);
    world.wait(SECOND * 10, |w| w.has_converged(&[0, 1]) && status_of(w, 0, 2).is_none());
    world.kill(1);
    world.wait(SECOND * 10, |w| w.has_converged(&[0]) && status_of(w, 0, 1).is_none());
}

#[test]
fn survivor_of_two_without_the_tie_breaker_reports_no_quorum() {
    let mut world = cluster(2, &dynamic());
    world.kill(0);
    world.run(SECOND * 10);
    let node = world.node(1);
    let reason = node.no_quorum().expect("the lost quorum is reported");
    assert_eq!(reason.missing, vec!["n0".to_owned()]);
    assert_eq!(reason.tie_breaker, Some("n0".to_owned()));
    assert_eq!(status_of(&world, 1, 0), Some(ServerStatus::Online), "nothing was committed");
    world.start(0);
    world.converge(SECOND * 5, &[0, 1]);
}

#[test]
fn of_two_partitioned_dynamic_servers_only_the_tie_breaker_commits() {
    let mut world = cluster(2, &dynamic());
    world.cut(0, 1);
    world.run(SECOND * 10);
    assert!(status_of(&world, 0, 1).is_none(), "the tie-breaker removed the other");
    assert!(status_of(&world, 1, 0).is_some(), "the other server removed no one");
    world.heal();
    world.converge(SECOND * 10, &[0, 1]);
}

#[test]
fn minority_never_removes_a_server() {
    let mut world = cluster(3, &dynamic());
    world.partition(&[0], &[1, 2]);
    let before = world.config(0).version;
    let id = world.command(0, remove("n1"));
    world.run(SECOND * 12);
    assert_eq!(world.config(0).version, before);
    let refused = &world[0].replies[&id];
    assert_matches!(refused, Err(CommandError::NoQuorum(_) | CommandError::OutcomeUnknown));
    world.heal();
    world.converge(SECOND * 10, &[0, 1, 2]);
}

#[test]
fn a_graceful_stop_of_a_dynamic_server_removes_it_at_once() {
    let mut world = cluster(3, &dynamic());
    let leader = coordinator(&world, 0);
    world.stop(leader);
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    assert_eq!(world.await_stop(SECOND * 3, leader), StopReason::Left);
    world.converge(SECOND, &[a, b]);
}

#[test]
fn graceful_stop_of_a_static_tie_breaker_leaves_a_quorum() {
    let mut world = cluster(2, &Defaults::default());
    world.stop(0);
    assert_eq!(world.await_stop(SECOND * 3, 0), StopReason::Left);
    let (server, registration) = ("n0".to_owned(), Registration::Dynamic);
    let id = world.command(
        1,
        Command::ChangeServer { server, change: OperatorChange::Registration(registration) },
    );
    world.wait(SECOND * 3, |w| succeeded(w, 1, id));
}

#[test]
fn tie_breaker_does_not_move_to_a_server_that_has_just_stopped() {
    let mut world = cluster(4, &Defaults::default());
    let leader = coordinator(&world, 0);
    let [first, second, other] = [1, 2, 3].map(|offset| (leader + offset) % 4);
    let choose = |names| Command::Change(Box::new(ConfigCommand::SetTieBreakers(names)));
    world.command(leader, choose(vec![format!("n{first}"), format!("n{second}")]));
    let tie_breaker = |w: &World| w.config_log(leader).membership().incoming.tie_breaker;
    world.wait(SECOND * 3, |w| tie_breaker(w) == Some(w.id(first)));
    world.run(SECOND);

    // Only the coordinator and the tie-breaker remain, and the tie-breaker restarts.
    world.kill(second);
    world.kill(other);
    world.stop(first);
    world.await_stop(SECOND * 15, first);
    world.start(first);
    let id = world.command(leader, choose(Vec::new()));
    world.wait(SECOND * 10, |w| succeeded(w, leader, id));
}

#[test]
fn tie_breaker_does_not_move_to_a_server_that_stops_after_storing_the_announcement() {
    let mut world = cluster(6, &Defaults::default());
    world.run(SECOND);
    let leader = coordinator(&world, 0);
    let chosen = (leader + 1) % 6;
    let id = world.id(chosen);
    let choose = ConfigCommand::SetTieBreakers(vec![format!("n{chosen}")]);
    world.command(leader, Command::Change(Box::new(choose)));
    world.wait(SECOND, |w| w.config_log(leader).membership().announced.is_some());
    // The announcement waits for the other voters, for less than an election timeout.
    (2..6).for_each(|offset| world[(leader + offset) % 6].sync_latency = SECOND / 20);
    let announcement = world.config_log(leader).membership_index();
    world.wait(SECOND, |w| w.config_log(leader).matched(id) >= Some(announcement));
    let announced = world.config_log(leader).membership().announced.as_ref();
    assert_eq!(announced.and_then(|it| it.tie_breaker), Some(id));

    world.kill(chosen);
    let has_moved = |w: &World| w.config_log(leader).membership().incoming.tie_breaker == Some(id);
    assert!(!world.until(SECOND * 2, has_moved), "{world:?}");
    world.start(chosen);
    world.wait(SECOND * 5, has_moved);
}

#[test]
fn two_stopping_servers_do_not_pass_leadership_back_and_forth() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.run(SECOND * 7);
    let term = world.config_log(0).term();
    world.stop(0);
    world.stop(1);
    let log_term = |w: &World, n: usize| w[n].disk.logs[&LogId::CONFIGURATION].hard_state.term;
    world.wait(SECOND * 12, |w| (0..2).all(|n| w[n].stopped.is_some()));
    let last = log_term(&world, 0).max(log_term(&world, 1));
    assert!(last.0 <= term.0 + 2, "from term {term} to {last}");
    assert!((0..2).any(|n| world[n].stopped == Some(StopReason::Left)));
}

#[test]
fn server_removed_while_down_rejoins_on_restart() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.run(SECOND * 7);
    world.command(1, remove("n2"));
    world.converge(SECOND * 3, &[0, 1]);
    world.start(2);
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])), "{:?}", world[2].events);
}

#[test]
fn a_full_stop_and_a_start_in_reverse_order_ends_with_one_cluster() {
    let mut world = cluster(3, &Defaults::default());
    let cluster_id = world.node(0).cluster_id();
    for number in 0..3 {
        world.stop(number);
        world.await_stop(SECOND * 12, number);
    }
    for number in [2, 1, 0] {
        world.start(number);
        world.run(SECOND);
    }
    world.converge(SECOND * 10, &[0, 1, 2]);
    assert_eq!(world.node(0).cluster_id(), cluster_id);
}

#[test]
fn single_server_restarts_without_any_peer() {
    let mut world = cluster(1, &Defaults::default());
    world.restart(0);
    world.converge(SECOND, &[0]);
}

#[test]
fn a_duplicate_name_is_refused_before_anything_changes() {
    let mut world = cluster(2, &Defaults::default());
    let servers = world.config(0).servers.clone();
    world.launch("n1", Defaults::default());
    world.run(SECOND * 3);
    let refused = world.node(2).diagnostics(&()).join_refusal.cloned();
    let holder = world[1].config.addresses.node;
    assert_eq!(refused, Some(Rejection::DuplicateName { name: "n1".to_owned(), holder }));
    assert_eq!(world.config(0).servers, servers);
    assert_eq!(world.node(2).state(), State::Joining);
}

/// Once it is recorded as away, a joining node could otherwise replace it while it still holds
/// data.
#[test]
fn stopping_server_keeps_its_name_until_it_has_stopped() {
    let mut world = cluster(2, &Defaults::default());
    let first = coordinator(&world, 0);
    let name = format!("n{first}");
    world.launch(&name, Defaults::default());
    world.run(SECOND);
    world.stop(first);
    while world[first].stopped.is_none() {
        world.run(STEP);
        let other = world.config(1 - first);
        assert!(other.servers.contains_key(&world.id(first)), "{world:?}");
    }
    world.command(1 - first, remove(&name));
    world.converge(SECOND * 12, &[1 - first, 2]);
}

#[test]
fn refused_namesake_does_not_replace_a_server_that_reboots() {
    for (defaults, member) in [(Defaults::default(), 0), (Defaults::default(), 2), (dynamic(), 2)] {
        let mut world = cluster(3, &defaults);
        let name = format!("n{member}");
        let namesake = world.launch(&name, defaults.clone());
        world.run(SECOND);
        world.kill(member);
        // Neither its own restart nor another coordinator makes the cluster forget it.
        world.restart(namesake);
        world.run(SECOND * 15);
        assert_eq!(world.node(namesake).state(), State::Joining, "{world:?}");
        world.start(member);
        world.converge(SECOND * 10, &[0, 1, 2]);

        // The member may still lose its disk, and return on another machine.
        world.kill(member);
        let successor = world.launch(&name, defaults);
        world.converge(SECOND * 15, &[2 - member, 1, successor]);
    }
}

#[test]
fn late_packets_of_a_server_do_not_make_its_replacement_a_namesake() {
    let mut world = cluster(3, &Defaults::default());
    world.delays.insert((2, 0), SECOND);
    world.run(SECOND * 2);
    world.power_off(2);
    let successor = world.launch("n2", Defaults::default());
    world.converge(SECOND * 20, &[0, 1, successor]);
}

#[test]
fn a_wiped_disk_returns_under_its_old_name_with_a_new_id() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.launch("n2", Defaults::default());
    world.converge(SECOND * 12, &[0, 1, 3]);
    assert_eq!(world.config(0).servers.len(), 3);
}

#[test]
fn a_restored_old_directory_is_stale() {
    reaches!(StaleDirectory);
    let mut world = cluster(3, &Defaults::default());
    let old = world[2].disk.clone();
    world.restart(2);
    world.run(SECOND * 2);
    world.kill(2);
    world[2].disk = old;
    world.start(2);
    assert!(matches!(world.await_stop(SECOND * 3, 2), StopReason::StaleDisk(_)));
}

/// Its incarnation is known to all peers. If it rejoined, it would take part in elections although
/// it has lost its log and its earlier vote.
#[test]
fn voter_restored_to_before_its_join_is_stale() {
    for led_by_another in [false, true] {
        let mut world = cluster(2, &Defaults::default());
        world.launch("n2", Defaults::default());
        let id = world.id(2);
        world.wait(SECOND, |w| (0..2).all(|n| w[n].disk.peers.contains_key(&id)));
        let old = world[2].disk.clone();
        assert!(old.identity.cluster.is_none() && !old.identity.incarnations.is_empty());
        world.converge(SECOND * 5, &[0, 1, 2]);
        let leader = coordinator(&world, 0);
        if led_by_another {
            // The new leader has seen none of its acknowledgements.
            let peer = 1 - leader;
            world.kill(leader);
            assert!(world.until(SECOND * 5, |w| {
                let leader = w.node(peer).view().raft.and_then(|log| log.leader());
                leader.is_some_and(|leader| leader != w.id(1 - peer))
            }));
            world.start(leader);
            world.run(SECOND * 2);
        }
        world.kill(2);
        world[2].disk = old;
        world.start(2);
        world.await_stop(SECOND * 3, 2);
        let stopped = world[2].stopped.clone();
        let shrank = |reason: &StaleReason| matches!(reason, StaleReason::WritesMissing(_));
        assert_matches!(stopped, Some(StopReason::StaleDisk(why)) if shrank(why));
    }
}

#[test]
fn wrong_password_is_refused_without_affecting_the_cluster() {
    let mut world = cluster(2, &Defaults::default());
    let version = world.config(0).version;
    world.add("stranger", Defaults::default());
    world[2].password = "wrong";
    world.start(2);
    world.run(SECOND * 5);
    assert!(world.node(2).cluster_id().is_none(), "the node must not bootstrap its own cluster");
    assert!(!world.node(2).diagnostics(&()).refused_addresses.is_empty());
    assert_eq!(world.config(0).version, version);
    assert!(world[2].events.iter().any(|e| matches!(e, Event::Refused { .. })));
    world.kill(2);
    world[2].password = "secret";
    world.start(2);
    world.converge(SECOND * 3, &[0, 1, 2]);
}

#[test]
fn refused_node_with_a_generated_password_forms_its_own_cluster() {
    let mut world = cluster(2, &Defaults::default());
    let version = world.config(0).version;
    world.add("neighbour", Defaults::default());
    world[2].password = "generated";
    world[2].config.generated_password = true;
    world.start(2);
    world.run(SECOND * 5);
    assert_eq!(world.config(2).servers.len(), 1);
    assert_ne!(world.node(2).cluster_id(), world.node(0).cluster_id());
    assert!(!world.node(2).diagnostics(&()).refused_addresses.is_empty());
    assert_eq!(world.config(0).version, version);
}

#[test]
fn two_empty_clusters_of_one_group_merge() {
    let mut world = machines(4, &Defaults::default());
    world.partition(&[0, 1], &[2, 3]);
    (0..4).for_each(|number| world.start(number));
    world.wait(SECOND * 5, |w| w.has_converged(&[0, 1]) && w.has_converged(&[2, 3]));
    world.heal();
    world.wait(SECOND * 15, |w| w.machines.iter().filter(|m| m.stopped.is_some()).count() == 2);
    // Do what the server does: archive the directory and join the other cluster with a new id.
    for number in 0..4 {
        let Some(reason) = world[number].stopped.clone() else { continue };
        let StopReason::Dissolved { dissolved, .. } = reason else { panic!("{reason:?}") };
        world[number].disk = Recovered::after_dissolve(NodeId(world.id(number).0 + 77), dissolved);
        world.start(number);
    }
    world.converge(SECOND * 10, &[0, 1, 2, 3]);
}

#[test]
fn an_operator_changes_role_and_removes_a_server() {
    let mut world = cluster(3, &Defaults::default());
    let id = world.command(
        1,
        Command::ChangeServer {
            server: "n2".to_owned(),
            change: OperatorChange::Role(Role::Replica),
        },
    );
    world.wait(SECOND * 3, |w| {
        w.has_converged(&[0, 1, 2])
            && w[1].replies.contains_key(&id)
            && w.config_log(0).membership().incoming.voters.len() == 2
    });
    world.command(1, remove("n2"));
    assert_eq!(world.await_stop(SECOND * 5, 2), StopReason::Removed);
    world.converge(SECOND, &[0, 1]);
    world.start(2);
    let converged = world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2]));
    assert!(converged, "the restarted server rejoins");
}

#[test]
fn paused_node_removes_no_server() {
    let mut world = cluster(2, &dynamic());
    let leader = coordinator(&world, 0);
    assert_eq!(leader, 0);
    pause(&mut world, 0, SECOND * 20);
    world.run(SECOND * 2);
    assert!(status_of(&world, 0, 1).is_some());
    world.converge(SECOND * 5, &[0, 1]);
}

#[test]
fn starved_server_does_not_vouch_for_a_dead_one() {
    let mut world = cluster(5, &Defaults::default());
    let leader = coordinator(&world, 0);
    let [dead, starved] = [(leader + 1) % 5, (leader + 2) % 5];
    world.kill(dead);
    for _ in 0..8 {
        pause(&mut world, starved, SECOND * 9 / 10);
        world.run(SECOND / 10);
    }
    assert_eq!(status_of(&world, leader, dead), Some(ServerStatus::Away));
}

/// A pause neither counts as silence of the peers nor resets that silence.
#[test]
fn frequent_pauses_do_not_prevent_failure_detection() {
    let defaults = Defaults { auto_remove: AutoRemove::AfterMs(6_000), ..dynamic() };
    let mut world = cluster(3, &defaults);
    let leader = coordinator(&world, 0);
    let [dead, pausing] = [(leader + 1) % 3, (leader + 2) % 3];
    world.kill(dead);
    for _ in 0..10 {
        world.run(SECOND * 3);
        pause(&mut world, pausing, SECOND / 2);
    }
    assert_eq!(status_of(&world, leader, dead), None, "{world:?}");
}

#[test]
fn removed_server_of_two_stops_only_when_its_vote_is_not_needed() {
    for removed in 0..2 {
        let mut world = cluster(2, &Defaults::default());
        let survivor = 1 - removed;
        world.command(
            survivor,
            Command::ChangeServer { server: format!("n{removed}"), change: OperatorChange::Remove },
        );
        let ended = world.until(SECOND * 5, |w| w[removed].stopped.is_some());
        assert!(ended && world[removed].stopped == Some(StopReason::Removed), "{world:?}");
        world.converge(SECOND * 3, &[survivor]);
        assert_eq!(world.config_log(survivor).leader(), Some(world.id(survivor)));
    }
}

#[test]
fn late_joiner_detects_a_restored_directory() {
    let mut world = cluster(3, &Defaults::default());
    let old = world[2].disk.clone();
    world.restart(2);
    world.converge(SECOND * 5, &[0, 1, 2]);
    world.run(SECOND);
    world.launch("n3", Defaults::default());
    world.converge(SECOND * 3, &[0, 1, 2, 3]);
    world.kill(2);
    world[2].disk = old;
    // Partition it from the servers that met its later incarnation.
    world.partition(&[0, 1], &[2]);
    world.start(2);
    assert!(matches!(world.await_stop(SECOND * 3, 2), StopReason::StaleDisk(_)));
}

#[test]
fn late_joiner_detects_an_old_directory_of_a_removed_server() {
    let mut world = cluster(3, &Defaults::default());
    let old = world[2].disk.clone();
    world.restart(2);
    world.converge(SECOND * 5, &[0, 1, 2]);
    world.run(SECOND);
    let server = world[2].config.name.clone().expect("the server has a name");
    world.command(0, Command::ChangeServer { server, change: OperatorChange::Remove });
    world.wait(SECOND * 5, |w| w[2].stopped.is_some() && w.has_converged(&[0, 1]));
    world.launch("n3", Defaults::default());
    world.converge(SECOND * 3, &[0, 1, 3]);
    // Partition it from the servers that met its later incarnation, so only the new server can
    // detect it.
    world[2].disk = old;
    world.partition(&[0, 1], &[2]);
    world.start(2);
    assert!(matches!(world.await_stop(SECOND * 3, 2), StopReason::StaleDisk(_)));
}

#[test]
fn command_given_during_an_election_does_not_wait_for_the_next_poll() {
    let mut world = machines(1, &Defaults::default());
    world.start(0);
    let is_member = |world: &World| world.node(0).state() == State::Member;
    world.wait(SECOND * 10, |world| {
        is_member(world) && world.node(0).view().cluster_config.is_some()
    });
    assert!(!world.node(0).view().is_coordinator());
    let (server, change) = ("n0".to_owned(), OperatorChange::Registration(Registration::Dynamic));
    let id = world.command(0, Command::ChangeServer { server, change });
    world.wait(SECOND, |world| world.node(0).view().is_coordinator());
    world.run(world[0].config.timings.retry / 10);
    assert!(succeeded(&world, 0, id));
}

#[test]
fn expect_rejects_the_first_database_until_enough_servers_joined() {
    let mut world = cluster(2, &Defaults { expect: 3, ..Defaults::default() });
    let id = world.command(0, create("demo"));
    world.run(SECOND);
    let refused = Err(CommandError::Refused(Rejection::ExpectNotMet { expected: 3, present: 2 }));
    assert_eq!(world[0].replies.get(&id), Some(&refused));
    world.launch("n2", Defaults::default());
    world.converge(SECOND * 3, &[0, 1, 2]);
    let id = world.command(0, create("demo"));
    world.run(SECOND);
    assert!(succeeded(&world, 0, id));
}

#[test]
fn expect_does_not_apply_again_after_the_only_database_is_dropped() {
    let mut world = cluster(3, &Defaults { expect: 3, ..Defaults::default() });
    for command in [create("demo"), drop_database("demo"), remove("n2"), create("demo")] {
        assert_matches!(world.call(0, SECOND * 5, command), Ok(_));
    }
}
