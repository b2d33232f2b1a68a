//! Merges between clusters of the same group, and recovery.

use std::time::Duration;

use super::lifecycle::{SECOND, cluster};
use super::world::World;
use crate::configuration::{ConfigCommand, Defaults, Rejection};
use crate::marks::reaches;
use crate::{ClusterId, Command, CommandError, Event, NodeId, Recovered, Reply, StopReason};

fn create(name: &str) -> Command {
    Command::Change(ConfigCommand::create_database(name, crate::DatabaseId(1)))
}

/// Clusters of the given sizes, partitioned from each other.
pub(super) fn partitioned_clusters(sizes: &[usize]) -> (World, Vec<Vec<usize>>) {
    let mut world = World::new();
    let mut groups = Vec::new();
    for size in sizes {
        let first = world.machines.len();
        let group: Vec<usize> = (first..first + size).collect();
        for number in &group {
            world.add(&format!("n{number}"), Defaults::default());
        }
        groups.push(group);
    }
    for group in &groups {
        for number in group {
            for other in (0..world.machines.len()).filter(|n| !group.contains(n)) {
                world.cut(*number, other);
            }
        }
    }
    (0..world.machines.len()).for_each(|n| world.start(n));
    let formed = world.until(SECOND * 5, |w| groups.iter().all(|group| w.has_converged(group)));
    assert!(formed, "{world:?}");
    (world, groups)
}

/// Does what the server does after a dissolution: archives the directory and restarts with a new
/// id.
pub(super) fn restart_dissolved(world: &mut World) -> usize {
    let mut restarted = 0;
    for number in 0..world.machines.len() {
        let Some(StopReason::Dissolved { from, into, importer_id, .. }) =
            world.machines[number].stopped
        else {
            continue;
        };
        let id = NodeId(world.id(number).0 + 77 + (u128::try_from(number).unwrap() << 16));
        let fresh = Recovered::after_dissolve(id, from);
        let fresh = importer_id.map_or(fresh.clone(), |was| fresh.importing_from(was));
        world.machines[number].archive_directory(fresh);
        world.machines[number].config.import_target = importer_id.map(|_| into);
        world.start(number);
        restarted += 1;
    }
    restarted
}

/// Runs for up to `seconds`, restarting dissolved nodes, until all machines form one cluster.
pub(super) fn await_single_cluster(world: &mut World, seconds: u32) -> bool {
    let all: Vec<usize> = (0..world.machines.len()).collect();
    for _ in 0..seconds * 4 {
        world.run(SECOND / 4);
        restart_dissolved(world);
        if world.has_converged(&all) {
            return true;
        }
    }
    false
}

pub(super) fn any_has_stopped(world: &World, numbers: &[usize]) -> bool {
    numbers.iter().any(|n| world.machines[*n].events.contains(&Event::State(crate::State::Left)))
}

#[test]
fn three_empty_clusters_that_meet_become_one() {
    let (mut world, _) = partitioned_clusters(&[2, 2, 2]);
    world.heal();
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn the_cluster_with_a_database_survives_whatever_its_id() {
    for holder in [0, 1] {
        let (mut world, groups) = partitioned_clusters(&[2, 2]);
        let group = groups[holder].clone();
        let id = world.command(group[0], create("demo"));
        world.run(SECOND);
        assert!(world.machines[group[0]].replies.contains_key(&id));
        let survivor = world.node(group[0]).cluster();
        world.heal();
        assert!(await_single_cluster(&mut world, 20), "{world:?}");
        assert!(!any_has_stopped(&world, &group));
        assert_eq!(world.node(0).cluster(), survivor);
        assert!(world.node(3).configuration().unwrap().databases.contains_key("demo"));
    }
}

#[test]
fn two_clusters_with_databases_report_a_split_and_keep_serving() {
    reaches!(SplitSeen);
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    for group in &groups {
        world.command(group[0], create("demo"));
    }
    world.run(SECOND);
    world.heal();
    world.run(SECOND * 10);
    for group in &groups {
        assert!(world.has_converged(group));
        assert!(!any_has_stopped(&world, group));
        for number in group {
            assert_eq!(world.node(*number).status(world.now).split_with.len(), 1, "n{number}");
        }
        let id = world.command(group[1], create("more"));
        world.run(SECOND);
        let reply = &world.machines[group[1]].replies[&id];
        assert!(matches!(reply, crate::Reply::Done { .. }), "{reply:?}");
    }
}

#[test]
fn a_straggler_of_a_dissolved_cluster_follows_it() {
    let (mut world, groups) = partitioned_clusters(&[3, 3]);
    // One server of each cluster is down during the merge.
    world.kill(groups[0][2]);
    world.kill(groups[1][2]);
    world.heal();
    let first = [groups[0][0], groups[0][1], groups[1][0], groups[1][1]];
    for _ in 0..80 {
        world.run(SECOND / 4);
        restart_dissolved(&mut world);
    }
    let cluster = world.node(first[0]).cluster();
    assert!(first.iter().all(|n| world.node(*n).cluster() == cluster), "{world:?}");
    world.start(groups[0][2]);
    world.start(groups[1][2]);
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
}

#[test]
fn straggler_follows_even_if_the_cluster_is_otherwise_idle() {
    reaches!(StragglerFollows);
    for victim in [2, 5] {
        let (mut world, _) = partitioned_clusters(&[3, 3]);
        world.kill(victim);
        world.heal();
        let all: Vec<usize> = (0..6).filter(|n| *n != victim).collect();
        for _ in 0..80 {
            world.run(SECOND / 4);
            restart_dissolved(&mut world);
        }
        let cluster = world.node(all[0]).cluster();
        assert!(all.iter().all(|n| world.node(*n).cluster() == cluster), "{world:?}");
        world.start(victim);
        assert!(await_single_cluster(&mut world, 10), "{victim}: {world:?}");
    }
}

#[test]
fn stop_command_during_a_dissolution_stops_the_node() {
    for wait in (0..1_500).step_by(30).map(Duration::from_millis) {
        let (mut world, _) = partitioned_clusters(&[2, 2]);
        world.heal();
        world.run(wait);
        let run: Vec<usize> = (0..4).filter(|n| world.machines[*n].stopped.is_none()).collect();
        let commands: Vec<_> = run.iter().map(|n| (*n, world.command(*n, Command::Stop))).collect();
        world.run(SECOND * 20);
        for (number, id) in commands {
            let machine = &world.machines[number];
            let dissolved = matches!(machine.stopped, Some(StopReason::Dissolved { .. }));
            assert!(
                machine.stopped.is_some() && !dissolved,
                "{wait:?}: n{number} did not stop as requested"
            );
            assert!(machine.replies.contains_key(&id), "{wait:?}: n{number} did not reply");
        }
    }
}

#[test]
fn merge_completes_despite_a_crash_at_any_point() {
    for victim in 0..6 {
        for ms in [1, 3, 5, 7, 9, 12, 20, 60, 400, 1_100] {
            let (mut world, _) = partitioned_clusters(&[3, 3]);
            world.heal();
            world.run(std::time::Duration::from_millis(ms));
            if world.machines[victim].node.is_some() {
                world.kill(victim);
            }
            for _ in 0..40 {
                world.run(SECOND / 4);
                restart_dissolved(&mut world);
            }
            if world.machines[victim].node.is_none() {
                world.start(victim);
            }
            assert!(await_single_cluster(&mut world, 30), "victim {victim} at {ms} ms: {world:?}");
        }
    }
}

#[test]
fn an_offer_to_a_cluster_without_quorum_does_not_keep_this_one_from_dissolving() {
    let (mut world, groups) = partitioned_clusters(&[1, 1, 2]);
    let mut by_id: Vec<(Option<ClusterId>, usize)> =
        (0..3).map(|g| (world.node(groups[g][0]).cluster(), g)).collect();
    by_id.sort();
    // The two-server cluster loses its quorum.
    let without_quorum = groups[2].clone();
    world.kill(without_quorum[0]);
    world.run(SECOND * 2);
    let [a, b] = [groups[0][0], groups[1][0]];
    world.cut.remove(&(a, without_quorum[1]));
    world.cut.remove(&(b, without_quorum[1]));
    world.run(SECOND * 8);
    world.cut.remove(&(a, b));
    let mut one = false;
    for _ in 0..80 {
        world.run(SECOND / 4);
        restart_dissolved(&mut world);
        one |= world.has_converged(&[a, b]);
    }
    assert!(one, "{by_id:?} {world:?}");
}

#[test]
fn new_node_joins_the_cluster_that_has_a_quorum() {
    for without_quorum in [0, 1] {
        let (mut world, groups) = partitioned_clusters(&[2, 2]);
        for group in &groups {
            world.command(group[0], create("demo"));
        }
        world.run(SECOND);
        // One cluster loses its tie-breaker, and with it its quorum.
        world.kill(groups[without_quorum][0]);
        world.heal();
        world.run(SECOND * 2);
        let fresh = world.add("fresh", Defaults::default());
        world.start(fresh);
        let other = groups[1 - without_quorum].clone();
        assert!(
            world.until(SECOND * 10, |w| w.has_converged(&[other[0], other[1], fresh])),
            "{without_quorum}: {world:?}"
        );
    }
}

#[test]
fn old_members_without_databases_follow_a_recovered_cluster() {
    let mut world = cluster(3, &Defaults::default());
    (0..3).for_each(|n| world.kill(n));
    recover(&mut world, 2);
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[2])));
    world.start(1);
    world.run(SECOND);
    world.start(0);
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn old_members_with_databases_stay_separate_from_a_recovered_cluster() {
    let mut world = cluster(3, &Defaults::default());
    world.command(0, create("demo"));
    world.run(SECOND);
    (0..3).for_each(|n| world.kill(n));
    recover(&mut world, 2);
    world.start(2);
    assert!(world.until(SECOND * 3, |w| w.has_converged(&[2])));
    let recovered = world.node(2).cluster();
    world.start(1);
    world.run(SECOND * 10);
    assert!(!world.machines[1].events.contains(&Event::State(crate::State::Left)));
    let reason = world.node(1).status(world.now).no_quorum.expect("two of three are missing");
    assert_eq!(reason.missing, vec!["n0".to_owned(), "n2".to_owned()]);
    world.start(0);
    world.run(SECOND * 10);
    assert_ne!(world.node(0).cluster(), recovered);
    assert_eq!(world.node(0).cluster(), world.node(1).cluster());
    let away = Some(crate::configuration::ServerStatus::Away);
    assert_eq!(
        super::lifecycle::status_of(&world, 0, 2),
        away,
        "the survivor is in another cluster now"
    );
    assert!(world.has_converged(&[2]));
    assert!((0..3).all(|n| world.node(n).status(world.now).split_with.len() == 1), "{world:?}");
    // An operator resolves the conflict.
    world.command(2, Command::Change(ConfigCommand::DropDatabase { name: "demo".to_owned() }));
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
    assert_ne!(world.node(2).cluster(), recovered);
}

pub(super) fn recover(world: &mut World, number: usize) {
    let recovery =
        crate::recover_unsafe(&world.machines[number].disk, &Default::default(), ClusterId(42))
            .unwrap();
    for op in &recovery.ops {
        world.machines[number].disk.apply(op);
    }
}

#[test]
fn interrupted_recovery_commits_nothing_and_can_be_repeated() {
    for kept in 0..3 {
        let mut world = cluster(3, &Defaults::default());
        (0..3).for_each(|n| world.kill(n));
        let recovery =
            crate::recover_unsafe(&world.machines[2].disk, &Default::default(), ClusterId(42))
                .unwrap();
        for op in recovery.ops.iter().take(kept) {
            world.machines[2].disk.apply(op);
        }
        world.start(2);
        world.run(SECOND * 3);
        let raft = world.node(2).configuration_log().unwrap();
        let decides = raft.is_established_leader();
        assert!(!decides || world.node(2).cluster() == Some(ClusterId(42)), "{kept}");
        world.kill(2);
        recover(&mut world, 2);
        world.start(2);
        assert!(world.until(SECOND * 3, |w| w.has_converged(&[2])), "{kept}: {world:?}");
    }
}

#[test]
fn server_unaware_of_its_admission_does_not_count_for_expect() {
    let mut world = World::new();
    for number in 0..5 {
        world.add(&format!("n{number}"), Defaults { expect: 3, ..Defaults::default() });
    }
    let (one, two) = ([0, 1], [2, 3]);
    for a in one {
        for b in two {
            world.cut(a, b);
        }
    }
    (0..4).for_each(|n| world.start(n));
    assert!(world.until(SECOND * 5, |w| w.has_converged(&one) && w.has_converged(&two)));
    // The fifth node is admitted here, but disconnects before it receives the response.
    two.iter().for_each(|n| world.cut(*n, 4));
    world.start(4);
    let there = |w: &World, at: usize| {
        let id = w.id(4);
        w.node(at).configuration().is_some_and(|d| d.servers.contains_key(&id))
    };
    assert!(world.until(SECOND * 5, |w| there(w, 0)));
    world.cut.clear();
    for a in one {
        for b in [2, 3, 4] {
            world.cut(a, b);
        }
    }
    assert_eq!(world.node(4).cluster(), None);
    assert!(
        world.until(SECOND * 10, |w| w.has_converged(&[2, 3, 4])),
        "the node joins the other cluster"
    );
    let ids = [world.command(0, create("demo")), world.command(2, create("demo"))];
    world.run(SECOND);
    let refused = &world.machines[0].replies[&ids[0]];
    let not_met = Rejection::ExpectNotMet { expected: 3, present: 2 };
    assert_eq!(*refused, Reply::Failed(CommandError::Refused(not_met)));
    assert!(matches!(world.machines[2].replies[&ids[1]], Reply::Done { .. }));
}

#[test]
fn offer_is_withdrawn_only_once_on_a_slow_disk() {
    reaches!(OfferWithdrawn);
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    let cluster = |w: &World, n: usize| w.node(n).cluster().unwrap();
    let (a, b) = if cluster(&world, 0) < cluster(&world, 1) { (0, 1) } else { (1, 0) };
    let other = cluster(&world, b);
    world.heal();
    let offered = move |w: &World| {
        let config = w.node(a).configuration();
        config.is_some_and(|d| d.absorbed.contains_key(&other))
    };
    assert!(world.until(SECOND * 5, offered));
    // The other cluster is partitioned before it can dissolve, and creates a database meanwhile.
    world.cut(a, b);
    world.machines[a].sync_latency = SECOND * 60;
    world.run(SECOND);
    world.command(b, create("kept"));
    let before = world.node(a).status(world.now).last_index;
    world.run(SECOND * 3);
    world.heal();
    world.run(SECOND * 30);
    let appended = world.node(a).status(world.now).last_index - before;
    assert!(appended <= 1, "{appended} entries");
    world.run(SECOND * 60);
    world.machines[a].sync_latency = super::world::STEP;
    assert!(await_single_cluster(&mut world, 120), "{world:?}");
}

#[test]
fn node_rejected_by_one_cluster_tries_the_next() {
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    for group in &groups {
        world.command(group[0], create("demo"));
    }
    world.run(SECOND);
    let cluster = |w: &World, n: usize| w.node(n).cluster().unwrap();
    let first = usize::from(cluster(&world, 0) > cluster(&world, 2));
    let other = groups[1 - first].clone();
    world.heal();
    world.run(SECOND * 2);
    // Its name is taken in the cluster that it tries first.
    let fresh = world.add(&format!("n{}", groups[first][0]), Defaults::default());
    world.start(fresh);
    assert!(
        world.until(SECOND * 10, |w| w.has_converged(&[other[0], other[1], fresh])),
        "{world:?}"
    );
}

#[test]
fn dissolved_cluster_confirms_again_if_its_response_was_lost() {
    reaches!(DissolveResponseLost);
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    let cluster = |w: &World, n: usize| w.node(n).cluster().unwrap();
    let first = usize::from(cluster(&world, 0) > cluster(&world, 2));
    let (survivors, dissolving) = (groups[first].clone(), groups[1 - first].clone());
    let kept = cluster(&world, survivors[0]);
    for machine in &survivors {
        world.machines[*machine].config.timings.retry = SECOND / 20;
        world.kill(*machine);
        world.start(*machine);
    }
    world.run(SECOND * 2);
    world.heal();
    let offered = |w: &World| !w.node(survivors[0]).configuration().unwrap().absorbed.is_empty();
    assert!(world.until(SECOND * 5, offered), "{world:?}");
    // The dissolving coordinator's packets are dropped, so it lingers for its follower.
    world
        .blocked
        .extend([survivors[0], survivors[1], dissolving[1]].map(|other| (dissolving[0], other)));
    let ended = |w: &World| w.node(dissolving[0]).configuration().unwrap().dissolved_into.is_some();
    assert!(world.until(SECOND * 5, ended), "{world:?}");
    world.run(SECOND / 50);
    world.blocked.retain(|pair| *pair == (dissolving[0], dissolving[1]));
    world.run(SECOND / 5);
    world.blocked.clear();
    assert!(await_single_cluster(&mut world, 60), "{world:?}");
    assert_eq!(cluster(&world, 0), kept);
}

#[test]
fn crossed_offers_are_resolved() {
    reaches!(OffersCrossed);
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    let cluster = |w: &World, n: usize| w.node(n).cluster().unwrap();
    let last = |w: &World, n: usize| w.node(n).status(w.now).last_index;
    let (small, large) = if cluster(&world, 0) < cluster(&world, 1) { (0, 1) } else { (1, 0) };
    // The smaller id's offer is slow to commit. Meanwhile it misses that the other cluster has
    // created a database and made an offer too.
    world.machines[small].sync_latency = SECOND / 10;
    let before = last(&world, small);
    world.heal();
    assert!(world.until(SECOND * 5, |w| last(w, small) > before), "{world:?}");
    world.blocked.insert((large, small));
    world.command(large, create("kept"));
    world.run(SECOND / 2);
    world.blocked.clear();
    let kept = cluster(&world, large);
    assert!(await_single_cluster(&mut world, 60), "{world:?}");
    assert_eq!(cluster(&world, large), kept, "the cluster with the database survives");
}
