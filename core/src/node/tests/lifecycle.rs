//! The node lifecycle: bootstrap, join, failure, removal and restart, and the shared cluster
//! helpers.

use std::time::Duration;

use super::world::World;
use crate::configuration::{AutoRemove, Defaults, Registration, Rejection, Role, ServerStatus};
use crate::marks::reaches;
use crate::wire::StaleReason;
use crate::{Command, CommandError, Event, Reply, State, StopReason};

pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) fn dynamic() -> Defaults {
    Defaults { new_node_strategy: Registration::Dynamic, ..Defaults::default() }
}

/// A cluster of `count` machines that were started together.
pub(super) fn cluster(count: usize, defaults: &Defaults) -> World {
    let mut world = World::new();
    for number in 0..count {
        world.add(&format!("n{number}"), defaults.clone());
        world.start(number);
    }
    let all: Vec<usize> = (0..count).collect();
    assert!(
        world.until(SECOND * 5, |w| w.has_converged(&all)),
        "no cluster of {count} within 5 s: {world:?}"
    );
    world
}

pub(super) fn coordinator(world: &World, of: usize) -> usize {
    let leader = world.node(of).configuration_log().unwrap().leader().unwrap();
    (0..world.machines.len()).find(|n| world.id(*n) == leader).unwrap()
}

pub(super) fn status_of(world: &World, at: usize, of: usize) -> Option<ServerStatus> {
    let id = world.id(of);
    world.node(at).configuration().unwrap().servers.get(&id).map(|s| s.status)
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
    assert!(world.until(SECOND * 2, |w| w.has_converged(&[0, 1, 2, 3])));
    assert!(world.now.since(began) < Duration::from_millis(300), "{:?}", world.now.since(began));
}

#[test]
fn node_joins_despite_a_slow_coordinator_disk() {
    let mut world = cluster(1, &Defaults::default());
    world.machines[0].sync_latency = SECOND * 3;
    world.add("late", Defaults::default());
    // The slow disk also delays the link, so keep the new node from bootstrapping.
    world.machines[1].config.timings.bootstrap_wait = SECOND * 10;
    world.start(1);
    assert!(world.until(SECOND * 60, |w| w.has_converged(&[0, 1])), "{world:?}");
}

#[test]
fn a_killed_static_server_is_away_and_still_counted() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    assert!(world.until(SECOND * 10, |w| status_of(w, 0, 2) == Some(ServerStatus::Away)));
    world.run(SECOND * 2);
    let raft = world.node(0).configuration_log().unwrap();
    assert_eq!(raft.membership().incoming.voters.len(), 3);
    world.start(2);
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])
        && status_of(w, 0, 2) == Some(ServerStatus::Online)));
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
        let raft = w.node(other).configuration_log().unwrap();
        raft.leader().is_some_and(|leader| leader != id)
    }));
    assert!(world.now.since(began) < Duration::from_millis(200));
}

#[test]
fn a_dynamic_cluster_shrinks_one_at_a_time_to_the_tie_breaker() {
    let mut world = cluster(3, &dynamic());
    world.kill(2);
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1]) && status_of(w, 0, 2).is_none()));
    world.kill(1);
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0]) && status_of(w, 0, 1).is_none()));
}

#[test]
fn survivor_of_two_without_the_tie_breaker_reports_no_quorum() {
    let mut world = cluster(2, &dynamic());
    world.kill(0);
    world.run(SECOND * 10);
    let status = world.node(1).status(world.now);
    let reason = status.no_quorum.expect("the lost quorum is reported");
    assert_eq!(reason.missing, vec!["n0".to_owned()]);
    assert_eq!(reason.tie_breaker, Some("n0".to_owned()));
    assert_eq!(status_of(&world, 1, 0), Some(ServerStatus::Online), "nothing was committed");
    world.start(0);
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1])));
}

#[test]
fn of_two_partitioned_dynamic_servers_only_the_tie_breaker_commits() {
    let mut world = cluster(2, &dynamic());
    world.cut(0, 1);
    world.run(SECOND * 10);
    assert!(status_of(&world, 0, 1).is_none(), "the tie-breaker removed the other");
    assert!(status_of(&world, 1, 0).is_some(), "the other server removed no one");
    world.heal();
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1])));
}

#[test]
fn minority_never_removes_a_server() {
    let mut world = cluster(3, &dynamic());
    world.cut(0, 1);
    world.cut(0, 2);
    let before = world.node(0).configuration().unwrap().version;
    let id = world.command(0, Command::RemoveServer { server: "n1".to_owned() });
    world.run(SECOND * 12);
    assert_eq!(world.node(0).configuration().unwrap().version, before);
    let refused = &world.machines[0].replies[&id];
    assert!(
        matches!(refused, Reply::Failed(CommandError::NoQuorum(_) | CommandError::OutcomeUnknown)),
        "{refused:?}"
    );
    world.heal();
    assert!(
        world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2])),
        "{:?}",
        (0..3).map(|n| world.node(n).status(world.now)).collect::<Vec<_>>()
    );
}

#[test]
fn a_graceful_stop_of_a_dynamic_server_removes_it_at_once() {
    let mut world = cluster(3, &dynamic());
    let leader = coordinator(&world, 0);
    world.command(leader, Command::Stop);
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    assert!(world.until(SECOND * 3, |w| w.machines[leader].stopped.is_some()));
    assert_eq!(world.machines[leader].stopped, Some(StopReason::Left));
    assert!(world.until(SECOND, |w| w.has_converged(&[a, b])));
}

#[test]
fn graceful_stop_of_a_static_tie_breaker_leaves_a_quorum() {
    let mut world = cluster(2, &Defaults::default());
    world.command(0, Command::Stop);
    assert!(world.until(SECOND * 3, |w| w.machines[0].stopped.is_some()));
    assert_eq!(world.machines[0].stopped, Some(StopReason::Left));
    let id = world.command(
        1,
        Command::SetRegistration { server: "n0".to_owned(), registration: Registration::Dynamic },
    );
    assert!(
        world.until(SECOND * 3, |w| matches!(
            w.machines[1].replies.get(&id),
            Some(Reply::Done { .. })
        ))
    );
}

#[test]
fn two_stopping_servers_do_not_pass_leadership_back_and_forth() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.run(SECOND * 7);
    let term = world.node(0).configuration_log().unwrap().term();
    world.command(0, Command::Stop);
    world.command(1, Command::Stop);
    let log_term =
        |w: &World, n: usize| w.machines[n].disk.logs[&crate::LogId::CONFIGURATION].hard_state.term;
    assert!(world.until(SECOND * 12, |w| (0..2).all(|n| w.machines[n].stopped.is_some())));
    let last = log_term(&world, 0).max(log_term(&world, 1));
    assert!(last.0 <= term.0 + 2, "from term {term} to {last}");
    assert!((0..2).any(|n| world.machines[n].stopped == Some(StopReason::Left)));
}

#[test]
fn server_removed_while_down_rejoins_on_restart() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.run(SECOND * 7);
    world.command(1, Command::RemoveServer { server: "n2".to_owned() });
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1])));
    world.start(2);
    assert!(
        world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])),
        "{:?}",
        world.machines[2].events
    );
}

#[test]
fn a_full_stop_and_a_start_in_reverse_order_ends_with_one_cluster() {
    let mut world = cluster(3, &Defaults::default());
    let cluster_id = world.node(0).cluster();
    for number in 0..3 {
        world.command(number, Command::Stop);
        assert!(world.until(SECOND * 12, |w| w.machines[number].stopped.is_some()));
    }
    for number in [2, 1, 0] {
        world.start(number);
        world.run(SECOND);
    }
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2])));
    assert_eq!(world.node(0).cluster(), cluster_id);
}

#[test]
fn single_server_restarts_without_any_peer() {
    let mut world = cluster(1, &Defaults::default());
    world.kill(0);
    world.start(0);
    assert!(world.until(SECOND, |w| w.has_converged(&[0])));
}

#[test]
fn a_duplicate_name_is_refused_before_anything_changes() {
    let mut world = cluster(2, &Defaults::default());
    let version = world.node(0).configuration().unwrap().version;
    world.add("n1", Defaults::default());
    world.start(2);
    world.run(SECOND * 3);
    let refused = world.node(2).status(world.now).join_refused;
    let holder = world.machines[1].config.addresses.node;
    assert_eq!(refused, Some(Rejection::DuplicateName { name: "n1".to_owned(), holder }));
    assert_eq!(world.node(0).configuration().unwrap().version, version);
    assert_eq!(world.node(2).state(), State::Joining);
}

/// Once it is recorded as away, a joining node could otherwise replace it while it still holds
/// data.
#[test]
fn stopping_server_keeps_its_name_until_it_has_stopped() {
    let mut world = cluster(2, &Defaults::default());
    let first = coordinator(&world, 0);
    let name = format!("n{first}");
    world.add(&name, Defaults::default());
    world.start(2);
    world.run(SECOND);
    world.command(first, Command::Stop);
    while world.machines[first].stopped.is_none() {
        world.run(super::world::STEP);
        let other = world.node(1 - first).configuration().unwrap();
        assert!(other.servers.contains_key(&world.id(first)), "{world:?}");
    }
    assert!(world.until(SECOND * 12, |w| w.has_converged(&[1 - first, 2])), "{world:?}");
}

#[test]
fn a_wiped_disk_returns_under_its_old_name_with_a_new_id() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(2);
    world.add("n2", Defaults::default());
    world.start(3);
    assert!(world.until(SECOND * 12, |w| w.has_converged(&[0, 1, 3])));
    assert_eq!(world.node(0).configuration().unwrap().servers.len(), 3);
}

#[test]
fn a_restored_old_directory_is_stale() {
    reaches!(StaleDirectory);
    let mut world = cluster(3, &Defaults::default());
    let old = world.machines[2].disk.clone();
    world.kill(2);
    world.start(2);
    world.run(SECOND * 2);
    world.kill(2);
    world.machines[2].disk = old;
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.machines[2].stopped.is_some()));
    assert!(matches!(world.machines[2].stopped, Some(StopReason::StaleDisk(_))));
}

/// Its incarnation is known to all peers. If it rejoined, it would vote without its earlier log and
/// vote.
#[test]
fn voter_restored_to_before_its_join_is_stale() {
    for led_by_another in [false, true] {
        let mut world = cluster(2, &Defaults::default());
        world.add("n2", Defaults::default());
        world.start(2);
        let id = world.id(2);
        let met =
            |w: &World| (0..2).all(|n| w.machines[n].disk.peer_incarnations.contains_key(&id));
        assert!(world.until(SECOND, met), "{world:?}");
        let old = world.machines[2].disk.clone();
        assert!(old.identity.cluster.is_none() && !old.identity.incarnations.is_empty());
        assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])), "{world:?}");
        let leader = coordinator(&world, 0);
        if led_by_another {
            // The new leader has seen none of its acknowledgements.
            let peer = 1 - leader;
            world.kill(leader);
            assert!(world.until(SECOND * 5, |w| {
                let leader = w.node(peer).configuration_log().and_then(|log| log.leader());
                leader.is_some_and(|leader| leader != w.id(1 - peer))
            }));
            world.start(leader);
            world.run(SECOND * 2);
        }
        world.kill(2);
        world.machines[2].disk = old;
        world.start(2);
        assert!(world.until(SECOND * 3, |w| w.machines[2].stopped.is_some()), "{world:?}");
        let stopped = world.machines[2].stopped.clone();
        let shrank = |reason: &StaleReason| matches!(reason, StaleReason::LogShrank { .. });
        assert!(matches!(&stopped, Some(StopReason::StaleDisk(why)) if shrank(why)), "{stopped:?}");
    }
}

#[test]
fn wrong_password_is_refused_without_affecting_the_cluster() {
    let mut world = cluster(2, &Defaults::default());
    let version = world.node(0).configuration().unwrap().version;
    world.add("stranger", Defaults::default());
    world.machines[2].password = "wrong";
    world.start(2);
    world.run(SECOND * 5);
    assert!(world.node(2).cluster().is_none(), "the node must not bootstrap its own cluster");
    assert!(!world.node(2).status(world.now).refused.is_empty());
    assert_eq!(world.node(0).configuration().unwrap().version, version);
    assert!(world.machines[2].events.iter().any(|e| matches!(e, Event::Refused { .. })));
    world.kill(2);
    world.machines[2].password = "secret";
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2])));
}

#[test]
fn two_empty_clusters_of_one_group_merge() {
    let mut world = World::new();
    for number in 0..4 {
        world.add(&format!("n{number}"), Defaults::default());
    }
    for (a, b) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        world.cut(a, b);
    }
    for number in 0..4 {
        world.start(number);
    }
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1]) && w.has_converged(&[2, 3])));
    world.heal();
    assert!(world.until(SECOND * 15, |w| {
        w.machines.iter().filter(|m| m.stopped.is_some()).count() == 2
    }));
    // Do what the server does: archive the directory and join the other cluster with a new id.
    let gone: Vec<usize> = (0..4).filter(|n| world.machines[*n].stopped.is_some()).collect();
    for number in &gone {
        let Some(StopReason::Dissolved { from, .. }) = world.machines[*number].stopped.clone()
        else {
            panic!("{:?}", world.machines[*number].stopped)
        };
        let id = crate::NodeId(world.id(*number).0 + 77);
        world.machines[*number].disk = crate::Recovered::after_dissolve(id, from);
        world.start(*number);
    }
    assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2, 3])));
}

#[test]
fn expect_rejects_the_first_database_until_enough_servers_joined() {
    let mut world = cluster(2, &Defaults { expect: 3, ..Defaults::default() });
    let create = |w: &mut World| {
        let name = "demo".to_owned();
        let command =
            crate::configuration::ConfigCommand::create_database(name, crate::DatabaseId(1));
        w.command(0, Command::Change(command))
    };
    let id = create(&mut world);
    world.run(SECOND);
    let refused =
        Reply::Failed(CommandError::Refused(Rejection::ExpectNotMet { expected: 3, present: 2 }));
    assert_eq!(world.machines[0].replies.get(&id), Some(&refused));
    assert_eq!(world.node(0).status(world.now).expect, Some((1, 3)));
    world.add("n2", Defaults::default());
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2])));
    let id = create(&mut world);
    world.run(SECOND);
    assert!(matches!(world.machines[0].replies.get(&id), Some(Reply::Done { .. })));
}

#[test]
fn an_operator_changes_role_and_removes_a_server() {
    let mut world = cluster(3, &Defaults::default());
    let id = world.command(1, Command::SetRole { server: "n2".to_owned(), role: Role::Replica });
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2])
        && w.machines[1].replies.contains_key(&id)
        && w.node(0).configuration_log().unwrap().membership().incoming.voters.len() == 2));
    world.command(1, Command::RemoveServer { server: "n2".to_owned() });
    assert!(world.until(SECOND * 5, |w| w.machines[2].stopped.is_some()));
    assert_eq!(world.machines[2].stopped, Some(StopReason::Removed));
    assert!(world.until(SECOND, |w| w.has_converged(&[0, 1])));
    world.start(2);
    assert!(
        world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2])),
        "the restarted server rejoins"
    );
}

#[test]
fn paused_node_removes_no_server() {
    let mut world = cluster(2, &dynamic());
    let leader = coordinator(&world, 0);
    assert_eq!(leader, 0);
    // The process is paused for 20 s.
    let node = world.machines[0].node.take().unwrap();
    world.run(SECOND * 20);
    world.machines[0].node = Some(node);
    world.input(0, crate::Input::Timer);
    world.run(SECOND * 2);
    assert!(status_of(&world, 0, 1).is_some());
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1])));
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
        let node = world.machines[pausing].node.take().unwrap();
        world.run(SECOND / 2);
        world.machines[pausing].node = Some(node);
        world.input(pausing, crate::Input::Timer);
    }
    assert_eq!(status_of(&world, leader, dead), None, "{world:?}");
}

#[test]
fn removed_server_of_two_stops_only_when_its_vote_is_not_needed() {
    for gone in 0..2 {
        let mut world = cluster(2, &Defaults::default());
        let stays = 1 - gone;
        world.command(stays, Command::RemoveServer { server: format!("n{gone}") });
        let ended = world.until(SECOND * 5, |w| w.machines[gone].stopped.is_some());
        assert!(ended && world.machines[gone].stopped == Some(StopReason::Removed), "{world:?}");
        assert!(world.until(SECOND * 3, |w| w.has_converged(&[stays])), "{world:?}");
        assert_eq!(world.node(stays).configuration_log().unwrap().leader(), Some(world.id(stays)));
    }
}

#[test]
fn late_joiner_detects_a_restored_directory() {
    let mut world = cluster(3, &Defaults::default());
    let old = world.machines[2].disk.clone();
    world.kill(2);
    world.start(2);
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])));
    world.run(SECOND);
    world.add("n3", Defaults::default());
    world.start(3);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 2, 3])));
    world.kill(2);
    world.machines[2].disk = old;
    // Partition it from the servers that met its later incarnation.
    world.cut(0, 2);
    world.cut(1, 2);
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.machines[2].stopped.is_some()));
    assert!(matches!(world.machines[2].stopped, Some(StopReason::StaleDisk(_))));
}

#[test]
fn late_joiner_detects_an_old_directory_of_a_removed_server() {
    let mut world = cluster(3, &Defaults::default());
    let old = world.machines[2].disk.clone();
    world.kill(2);
    world.start(2);
    assert!(world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2])));
    world.run(SECOND);
    let server = world.machines[2].config.name.clone().expect("the server has a name");
    world.command(0, Command::RemoveServer { server });
    assert!(
        world.until(SECOND * 5, |w| w.machines[2].stopped.is_some() && w.has_converged(&[0, 1]))
    );
    world.add("n3", Defaults::default());
    world.start(3);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[0, 1, 3])));
    // Partition it from the servers that met its later incarnation, so only the new server can
    // detect it.
    world.machines[2].disk = old;
    world.cut(0, 2);
    world.cut(1, 2);
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.machines[2].stopped.is_some()), "{world:?}");
    assert!(matches!(world.machines[2].stopped, Some(StopReason::StaleDisk(_))));
}
