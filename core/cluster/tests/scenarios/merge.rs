//! Merges between clusters of the same group.

use super::*;

fn cluster_id(world: &World, at: usize) -> ClusterId {
    world.node(at).cluster_id().unwrap()
}

fn two_clusters_with_databases() -> (World, Vec<Vec<usize>>) {
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    for group in &groups {
        world.command(group[0], create("demo"));
    }
    world.run(SECOND);
    (world, groups)
}

fn any_has_stopped(world: &World, numbers: &[usize]) -> bool {
    numbers.iter().any(|n| world[*n].events.contains(&Event::State(State::Left)))
}

#[test]
fn three_empty_clusters_that_meet_become_one() {
    let (mut world, _) = partitioned_clusters(&[2, 2, 2]);
    world.heal();
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn a_straggler_of_a_dissolved_cluster_follows_it() {
    let (mut world, groups) = partitioned_clusters(&[3, 3]);
    // One server of each cluster is down during the merge.
    world.kill(groups[0][2]);
    world.kill(groups[1][2]);
    world.heal();
    let first = [groups[0][0], groups[0][1], groups[1][0], groups[1][1]];
    run_merging(&mut world, 80);
    let cluster = world.node(first[0]).cluster_id();
    assert!(first.iter().all(|n| world.node(*n).cluster_id() == cluster), "{world:?}");
    world.start(groups[0][2]);
    world.start(groups[1][2]);
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
}

#[test]
fn straggler_follows_although_its_successor_has_dissolved_too() {
    let (mut world, mut groups) = partitioned_clusters(&[3, 3, 3]);
    // The smaller id survives each merge.
    groups.sort_by_key(|group| std::cmp::Reverse(cluster_id(&world, group[0])));
    let (straggler, first) = (groups[0][2], [&groups[0][..2], &groups[1]].concat());
    let clusters = [0, 1, 2].map(|group| cluster_id(&world, groups[group][0]));
    world.kill(straggler);
    world.heal();
    world.partition(&[&groups[0][..], &groups[1]].concat(), &groups[2]);
    run_merging(&mut world, 40);
    assert!(first.iter().all(|at| cluster_id(&world, *at) == clusters[1]), "{world:?}");
    world.heal();
    run_merging(&mut world, 40);
    assert!(first.iter().all(|at| cluster_id(&world, *at) == clusters[2]), "{world:?}");
    world.start(straggler);
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
}

#[test]
fn straggler_follows_two_merges_although_its_former_peers_are_gone() {
    let (mut world, mut groups) = partitioned_clusters(&[3, 3, 3]);
    groups.sort_by_key(|group| std::cmp::Reverse(cluster_id(&world, group[0])));
    let (straggler, last) = (groups[0][2], cluster_id(&world, groups[2][0]));
    world.kill(straggler);
    world.heal();
    world.partition(&[&groups[0][..], &groups[1]].concat(), &groups[2]);
    run_merging(&mut world, 40);
    groups[0][..2].iter().for_each(|at| world.kill(*at));
    world.heal();
    run_merging(&mut world, 80);
    assert_eq!(cluster_id(&world, groups[1][0]), last, "{world:?}");
    world.start(straggler);
    run_merging(&mut world, 40);
    assert_eq!(cluster_id(&world, straggler), last, "{world:?}");
}

#[test]
fn straggler_follows_a_server_that_bootstrapped_after_the_dissolution() {
    let (mut world, mut groups) = partitioned_clusters(&[3, 3]);
    // The smaller id survives the merge.
    groups.sort_by_key(|group| std::cmp::Reverse(cluster_id(&world, group[0])));
    let (dissolving, straggler) = (&groups[0][..2], groups[0][2]);
    world.kill(straggler);
    world.heal();
    world.wait(SECOND * 20, |w| dissolving.iter().all(|at| w[*at].stopped.is_some()));
    groups[1].iter().for_each(|at| world.kill(*at));
    // With no cluster to join, the first server to restart bootstraps one.
    let second = world[dissolving[1]].stopped.take();
    assert_matches!(second, Some(StopReason::Dissolved { .. }));
    restart_dissolved(&mut world);
    world.converge(SECOND * 20, &dissolving[..1]);

    world.start(straggler);
    run_merging(&mut world, 40);
    assert!(world.has_converged(&[dissolving[0], straggler]), "{world:?}");
}

#[test]
fn straggler_follows_even_if_the_cluster_is_otherwise_idle() {
    reaches!(StragglerFollows);
    for victim in [2, 5] {
        let (mut world, _) = partitioned_clusters(&[3, 3]);
        world.kill(victim);
        world.heal();
        let all: Vec<usize> = (0..6).filter(|n| *n != victim).collect();
        run_merging(&mut world, 80);
        let cluster = world.node(all[0]).cluster_id();
        assert!(all.iter().all(|n| world.node(*n).cluster_id() == cluster), "{world:?}");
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
        let running: Vec<usize> = (0..4).filter(|n| world[*n].stopped.is_none()).collect();
        let commands: Vec<_> =
            running.iter().map(|n| (*n, world.command(*n, Command::Stop))).collect();
        world.run(SECOND * 20);
        for (number, id) in commands {
            let machine = &world[number];
            let dissolved = matches!(machine.stopped, Some(StopReason::Dissolved { .. }));
            let stopped = machine.stopped.is_some() && !dissolved;
            assert!(stopped, "{wait:?}: n{number} did not stop as requested");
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
            world.run(Duration::from_millis(ms));
            if world[victim].node.is_some() {
                world.kill(victim);
            }
            run_merging(&mut world, 40);
            world.start_if_down(victim);
            assert!(await_single_cluster(&mut world, 30), "victim {victim} at {ms} ms: {world:?}");
        }
    }
}

#[test]
fn an_offer_to_a_cluster_without_quorum_does_not_keep_this_one_from_dissolving() {
    let (mut world, groups) = partitioned_clusters(&[1, 1, 2]);
    // The two-server cluster loses its quorum.
    let without_quorum = groups[2].clone();
    world.kill(without_quorum[0]);
    world.run(SECOND * 2);
    let [a, b] = [groups[0][0], groups[1][0]];
    world.reconnect(a, without_quorum[1]);
    world.reconnect(b, without_quorum[1]);
    world.run(SECOND * 8);
    world.reconnect(a, b);
    let mut merged = false;
    for _ in 0..80 {
        world.run(SECOND / 4);
        restart_dissolved(&mut world);
        merged |= world.has_converged(&[a, b]);
    }
    assert!(merged, "{world:?}");
}

#[test]
fn dissolved_cluster_confirms_again_if_its_response_was_lost() {
    reaches!(DissolveResponseLost);
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    let first = usize::from(cluster_id(&world, 0) > cluster_id(&world, 2));
    let (survivors, dissolving) = (groups[first].clone(), groups[1 - first].clone());
    let survivor = cluster_id(&world, survivors[0]);
    for machine in &survivors {
        world[*machine].config.timings.retry = SECOND / 20;
        world.kill(*machine);
        world.start(*machine);
    }
    world.run(SECOND * 2);
    world.heal();
    // The coordinators must be connected by the time of the offer.
    world.cut(survivors[0], dissolving[1]);
    world.wait(SECOND * 5, |w| !w.config(survivors[0]).absorbed.is_empty());
    world.heal();
    // The dissolving coordinator's packets are dropped, so it lingers for its follower.
    let others = [survivors[0], survivors[1], dissolving[1]];
    others.into_iter().for_each(|other| world.block(dissolving[0], other));
    world.wait(SECOND * 5, |w| w.config(dissolving[0]).dissolved_into.is_some());
    world.run(SECOND / 50);
    world.blocked.retain(|pair| *pair == (dissolving[0], dissolving[1]));
    world.run(SECOND / 5);
    world.blocked.clear();
    assert!(await_single_cluster(&mut world, 60), "{world:?}");
    assert_eq!(cluster_id(&world, 0), survivor);
}

#[test]
fn the_cluster_with_a_database_survives_whatever_its_id() {
    for holder in [0, 1] {
        let (mut world, groups) = partitioned_clusters(&[2, 2]);
        let group = groups[holder].clone();
        let id = world.command(group[0], create("demo"));
        world.run(SECOND);
        assert!(world[group[0]].replies.contains_key(&id));
        let survivor = world.node(group[0]).cluster_id();
        world.heal();
        assert!(await_single_cluster(&mut world, 20), "{world:?}");
        assert!(!any_has_stopped(&world, &group));
        assert_eq!(world.node(0).cluster_id(), survivor);
        assert!(world.config(3).databases.contains_key("demo"));
    }
}

#[test]
fn two_clusters_with_databases_report_a_split_and_keep_serving() {
    reaches!(SplitSeen);
    let (mut world, groups) = two_clusters_with_databases();
    world.heal();
    world.run(SECOND * 10);
    for group in &groups {
        assert!(world.has_converged(group));
        assert!(!any_has_stopped(&world, group));
        for number in group {
            assert_eq!(world.node(*number).diagnostics(&()).splits.len(), 1, "n{number}");
        }
        let id = world.command(group[1], create("more"));
        world.run(SECOND);
        assert_matches!(world[group[1]].replies[&id], Ok(_));
    }
}

#[test]
fn new_node_joins_the_cluster_that_has_a_quorum() {
    for without_quorum in [0, 1] {
        let (mut world, groups) = two_clusters_with_databases();
        // One cluster loses its tie-breaker, and with it its quorum.
        world.kill(groups[without_quorum][0]);
        world.heal();
        world.run(SECOND * 2);
        let fresh = world.launch("fresh", Defaults::default());
        let other = groups[1 - without_quorum].clone();
        let converged = world.until(SECOND * 10, |w| w.has_converged(&[other[0], other[1], fresh]));
        assert!(converged, "{without_quorum}: {world:?}");
    }
}

#[test]
fn server_unaware_of_its_admission_does_not_count_for_expect() {
    let mut world = World::new();
    for number in 0..5 {
        world.add(&format!("n{number}"), Defaults { expect: 3, ..Defaults::default() });
    }
    let (one, two) = ([0, 1], [2, 3]);
    world.partition(&one, &two);
    (0..4).for_each(|n| world.start(n));
    world.wait(SECOND * 5, |w| w.has_converged(&one) && w.has_converged(&two));
    // The fifth node is admitted here, but disconnects before it receives the response.
    two.iter().for_each(|n| world.cut(*n, 4));
    world.start(4);
    let is_listed = |w: &World, at: usize| {
        let id = w.id(4);
        w.node(at).configuration().is_some_and(|d| d.servers.contains_key(&id))
    };
    world.wait(SECOND * 5, |w| is_listed(w, 0));
    world.heal();
    world.partition(&one, &[2, 3, 4]);
    assert_eq!(world.node(4).cluster_id(), None);
    let converged = world.until(SECOND * 10, |w| w.has_converged(&[2, 3, 4]));
    assert!(converged, "the node joins the other cluster");
    let ids = [world.command(0, create("demo")), world.command(2, create("demo"))];
    world.run(SECOND);
    let refused = &world[0].replies[&ids[0]];
    let not_met = Rejection::ExpectNotMet { expected: 3, present: 2 };
    assert_eq!(*refused, Err(CommandError::Refused(not_met)));
    assert!(succeeded(&world, 2, ids[1]));
}

#[test]
fn server_unaware_of_its_admission_is_no_initial_voter() {
    for count in 1..=3 {
        let mut world = cluster(count, &Defaults::default());
        let late = world.add("late", Defaults::default());
        world.start(late);
        let id = world.id(late);
        world.wait(SECOND * 5, |w| w.config(0).servers.contains_key(&id));
        world.partition(&Vec::from_iter(0..count), &[late]);
        assert_eq!(world.node(late).cluster_id(), None);
        world.run(SECOND * 2);
        assert_matches!(world.call(0, SECOND * 10, create("demo")), Ok(_));
        let shard = world.config(0).shard("demo", MAIN).unwrap().shard;
        // As the third of three, it is not needed.
        assert_eq!(shard.bootstrap.as_ref().unwrap().first.is_voter(id), count == 2, "{shard:?}");
    }
}

#[test]
fn offer_is_withdrawn_only_once_on_a_slow_disk() {
    reaches!(OfferWithdrawn);
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    let (a, b) = if cluster_id(&world, 0) < cluster_id(&world, 1) { (0, 1) } else { (1, 0) };
    let other = cluster_id(&world, b);
    world.heal();
    let offered = |w: &World| w.config(a).absorbed.contains_key(&other);
    world.wait(SECOND * 5, offered);
    // The other cluster is partitioned before it can dissolve, and creates a database meanwhile.
    world.cut(a, b);
    world[a].sync_latency = SECOND * 60;
    world.run(SECOND);
    world.command(b, create("kept"));
    let before = world.config_log(a).last_index().0;
    world.run(SECOND * 3);
    world.heal();
    world.run(SECOND * 30);
    let appended = world.config_log(a).last_index().0 - before;
    assert!(appended <= 1, "{appended} entries");
    world.run(SECOND * 60);
    world[a].sync_latency = STEP;
    assert!(await_single_cluster(&mut world, 120), "{world:?}");
}

#[test]
fn node_rejected_by_one_cluster_tries_the_next() {
    let (mut world, groups) = two_clusters_with_databases();
    let first = usize::from(cluster_id(&world, 0) > cluster_id(&world, 2));
    let other = groups[1 - first].clone();
    world.heal();
    world.run(SECOND * 2);
    // Its name is taken in the cluster that it tries first.
    let fresh = world.launch(&format!("n{}", groups[first][0]), Defaults::default());
    world.converge(SECOND * 10, &[other[0], other[1], fresh]);
}

#[test]
fn crossed_offers_are_resolved() {
    reaches!(OffersCrossed);
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    let last = |w: &World, n: usize| w.config_log(n).last_index();
    let (small, large) =
        if cluster_id(&world, 0) < cluster_id(&world, 1) { (0, 1) } else { (1, 0) };
    // The smaller id's offer is slow to commit. Meanwhile it misses that the other cluster has
    // created a database and made an offer too.
    world[small].sync_latency = SECOND / 10;
    let before = last(&world, small);
    world.heal();
    world.wait(SECOND * 5, |w| last(w, small) > before);
    world.blocked.insert((large, small));
    world.command(large, create("kept"));
    world.run(SECOND / 2);
    world.blocked.clear();
    let survivor = cluster_id(&world, large);
    assert!(await_single_cluster(&mut world, 60), "{world:?}");
    assert_eq!(cluster_id(&world, large), survivor, "the cluster with the database survives");
}
