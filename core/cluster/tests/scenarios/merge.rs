//! Merges between clusters of the same group, and recovery.

use super::*;

fn cluster_id(world: &World, at: usize) -> ClusterId {
    world.node(at).cluster_id().unwrap()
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
