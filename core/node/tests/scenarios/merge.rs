//! Merges between clusters of the same group, and recovery.

use super::*;

fn two_clusters_with_databases() -> (World, Vec<Vec<usize>>) {
    let (mut world, groups) = partitioned_clusters(&[2, 2]);
    for group in &groups {
        world.command(group[0], create("demo"));
    }
    world.run(SECOND);
    (world, groups)
}

fn cluster_id(world: &World, at: usize) -> ClusterId {
    world.node(at).cluster().unwrap()
}

#[test]
fn the_cluster_with_a_database_survives_whatever_its_id() {
    for holder in [0, 1] {
        let (mut world, groups) = partitioned_clusters(&[2, 2]);
        let group = groups[holder].clone();
        let id = world.command(group[0], create("demo"));
        world.run(SECOND);
        assert!(world[group[0]].replies.contains_key(&id));
        let survivor = world.node(group[0]).cluster();
        world.heal();
        assert!(await_single_cluster(&mut world, 20), "{world:?}");
        assert!(!any_has_stopped(&world, &group));
        assert_eq!(world.node(0).cluster(), survivor);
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
            assert_eq!(world.status(*number).split_with.len(), 1, "n{number}");
        }
        let id = world.command(group[1], create("more"));
        world.run(SECOND);
        assert_matches!(&world[group[1]].replies[&id], CommandReply::Done { .. });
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
fn old_members_without_databases_follow_a_recovered_cluster() {
    let mut world = cluster(3, &Defaults::default());
    (0..3).for_each(|n| world.kill(n));
    recover_and_start(&mut world, 2);
    world.start(1);
    world.run(SECOND);
    world.start(0);
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn old_members_with_databases_stop_beside_a_recovered_cluster() {
    // They start again together, or have had their quorum all along.
    for was_running in [false, true] {
        let mut world = cluster(3, &Defaults::default());
        fill(&mut world, 0, "demo", 0..3);
        world.run(SECOND);
        (0..3).for_each(|n| world.kill(n));
        recover_and_start(&mut world, 2);
        let by = world.node(2).cluster().unwrap();
        if was_running {
            world.partition(&[0, 1], &[2]);
        }
        (0..2).for_each(|n| world.start(n));
        if was_running {
            world.run(SECOND * 10);
            assert_done(&insert_into(&mut world, 0, "demo", 3));
            world.heal();
        }
        for at in 0..2 {
            assert_eq!(world.await_stop(SECOND * 3, at), StopReason::Replaced { by });
        }
        world.run(SECOND * 2);
        assert_eq!(world.node(2).cluster(), Some(by));
        assert!(world.status(2).split_with.is_empty());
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
    world.cut.clear();
    world.partition(&one, &[2, 3, 4]);
    assert_eq!(world.node(4).cluster(), None);
    let converged = world.until(SECOND * 10, |w| w.has_converged(&[2, 3, 4]));
    assert!(converged, "the node joins the other cluster");
    let ids = [world.command(0, create("demo")), world.command(2, create("demo"))];
    world.run(SECOND);
    let refused = &world[0].replies[&ids[0]];
    let not_met = Rejection::ExpectNotMet { expected: 3, present: 2 };
    assert_eq!(
        *refused,
        CommandReply::Failed(CommandError::Cluster(ClusterError::Refused(not_met)))
    );
    assert!(matches!(world[2].replies[&ids[1]], CommandReply::Done { .. }));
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
        assert_eq!(world.node(late).cluster(), None);
        world.run(SECOND * 2);
        assert_matches!(world.call(0, SECOND * 10, create("demo")), CommandReply::Done { .. });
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
    let before = world.status(a).last_index;
    world.run(SECOND * 3);
    world.heal();
    world.run(SECOND * 30);
    let appended = world.status(a).last_index - before;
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
    let last = |w: &World, n: usize| w.status(n).last_index;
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
