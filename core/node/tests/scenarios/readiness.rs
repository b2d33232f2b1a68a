//! When a node reports that it is ready.

use super::*;

fn is_ready(world: &World, node: usize) -> bool {
    world.node(node).readiness(ReadyFor::Write, None).is_ok()
}

fn three_nodes(settings: &Settings) -> World {
    let mut world = with_database(3, &Defaults::default(), settings);
    world.run(SECOND * 2);
    assert!((0..3).all(|node| is_ready(&world, node)), "{world:?}");
    world
}

#[test]
fn joiner_is_not_ready_before_its_own_expect_is_met() {
    let mut world = World::new();
    for (number, expect) in [0, 3, 3].into_iter().enumerate() {
        world.add(&format!("n{number}"), Defaults { expect, ..Defaults::default() });
    }
    start_members(&mut world, &[0], &[0]);
    start_members(&mut world, &[1], &[0, 1]);
    let waiting = Err(NotReady::Expecting { expected: 3, missing: 1 });
    world.wait(SECOND * 5, |world| world.node(1).readiness(ReadyFor::Write, None) == waiting);
    world.start(2);
    world.wait(SECOND * 10, |world| is_ready(world, 1));
}

#[test]
fn new_cluster_is_not_ready_before_the_expected_masters_vote() {
    let mut world = World::new();
    for number in 0..3 {
        world.add(&format!("n{number}"), Defaults { expect: 3, ..Defaults::default() });
        world.start(number);
    }
    let has_waited = std::cell::Cell::new(false);
    world.wait(SECOND * 10, |world| {
        (0..3).fold(true, |all_ready, at| {
            let readiness = world.node(at).readiness(ReadyFor::Write, None);
            has_waited
                .set(has_waited.get() || matches!(readiness, Err(NotReady::AwaitingVoters(_))));
            all_ready && readiness.is_ok()
        })
    });
    assert!(has_waited.get(), "no server was ever listed without a vote");
}

#[test]
fn a_restarted_node_is_ready_only_once_it_has_applied_what_it_missed() {
    // After the short outage the copy is still ONLINE; after the long one it is not.
    for outage in [SECOND, SECOND * 8] {
        for node in 0..3 {
            let mut world = three_nodes(&Settings::default());
            let log = log(&world, 0, "demo");
            world.kill(node);
            world.run(outage);
            insert_keys(&mut world, (node + 1) % 3, 0..10);
            world[node].engine = SECOND / 4;
            world.start(node);
            world.wait(SECOND * 30, |w| is_ready(w, node));
            assert_eq!(keys(&world, node, log).len(), 10);
        }
    }
}

#[test]
fn an_idle_cluster_becomes_ready_after_restarts() {
    let mut world = three_nodes(&Settings::default());
    for nodes in [&[0][..], &[1], &[2], &[0, 1, 2]] {
        nodes.iter().for_each(|node| world.kill(*node));
        nodes.iter().for_each(|node| world.start(*node));
        world.wait(SECOND * 10, |w| (0..3).all(|n| is_ready(w, n)));
    }
}

#[test]
fn a_copy_that_is_not_deployed_automatically_is_not_awaited() {
    let mut world = three_nodes(&Settings { auto_deploy: false, ..Settings::default() });
    let new = world.launch("n3", Defaults::default());
    world.wait(SECOND * 10, |w| is_ready(w, new));
}

#[test]
fn an_unmet_write_quorum_leaves_a_node_ready_for_reads_only() {
    let mut world = three_nodes(&Settings { write_quorum: QuorumRule::All, ..Settings::default() });
    world.kill(2);
    world.run(SECOND * 8);
    let unavailable = NotReady::Unavailable { unavailable: 1, total: 1 };
    for node in [world.node(0), world.node(1)] {
        assert_eq!(node.readiness(ReadyFor::Write, None), Err(unavailable.clone()));
        assert_eq!(node.readiness(ReadyFor::Read, None), Ok(()));
    }
}

#[test]
fn a_cluster_below_its_expected_size_does_not_claim_that_a_database_is_unknown() {
    let defaults = Defaults { expect: 2, ..Defaults::default() };
    let mut world = cluster(1, &defaults);
    let read =
        |world: &mut World| world.query(0, "demo", Op::Read(Consistency::Local), select_all());
    assert_matches!(read(&mut world), Reply::Failed(RequestError::Unavailable(_)));
    world.launch("n1", defaults);
    world.converge(SECOND * 10, &[0, 1]);
    assert_matches!(read(&mut world), Reply::Failed(RequestError::UnknownDatabase { .. }));
}

fn is_ready_for(world: &World, node: usize, database: &str) -> bool {
    world.node(node).readiness(ReadyFor::Write, Some(database)).is_ok()
}

/// Five servers, of which the last three hold `demo`.
fn three_of_five() -> World {
    let mut world = cluster(5, &Defaults::default());
    create_demo_with_table(&mut world, 0, &places(&["n2", "n3", "n4"]));
    world.run(SECOND * 3);
    world
}

#[test]
fn a_node_does_not_claim_to_be_catching_up_with_a_shard_that_has_no_owner() {
    let mut world = three_of_five();
    world.kill(3);
    insert_keys(&mut world, 2, 0..5);
    world.kill(2);
    world.start(3);
    world.wait(SECOND, |w| w.probe(3).cluster().view().peer(w.id(4)).is_reachable);
    // It stays reachable, but cannot store a vote.
    world[4].sync_latency = SECOND * 60;
    world.run(SECOND * 10);
    for code in ["shard_no_owner", "copy_catching_up"] {
        assert!(super::space::has_condition(&world, 3, code), "{:?}", world.node(3).conditions());
    }
    let unavailable = NotReady::Unavailable { unavailable: 1, total: 1 };
    assert_eq!(world.node(3).readiness(ReadyFor::Write, Some("demo")), Err(unavailable));
}

#[test]
fn a_node_that_can_write_a_database_is_ready_without_a_coordinator() {
    let mut world = three_of_five();
    fill(&mut world, 0, "everywhere", 0..1);
    (0..3).for_each(|node| world.kill(node));
    for restarts in [false, true] {
        if restarts {
            world.restart(3);
        }
        world.run(SECOND * 10);
        for node in [3, 4] {
            assert_done(&write(&mut world, node, empty_write()));
            assert_eq!(world.node(node).readiness(ReadyFor::Write, None), Ok(()));
            assert!(
                is_ready_for(&world, node, "demo") && !is_ready_for(&world, node, "everywhere")
            );
        }
    }
    world.kill(3);
    world.run(SECOND * 3);
    assert_matches!(world.node(4).readiness(ReadyFor::Write, None), Err(NotReady::NoQuorum(_)));
}

/// The changes may have revoked a token.
#[test]
fn a_node_that_has_missed_changes_of_the_configuration_stays_unready_without_a_coordinator() {
    let mut world = three_of_five();
    world.kill(3);
    world.wait(SECOND * 20, |w| status_of(w, 4, 3) == Some(ServerStatus::Away));
    insert_keys(&mut world, 4, 0..5);
    (0..3).for_each(|node| world.kill(node));
    world.start(3);
    world.run(SECOND * 10);
    assert!(is_ready_for(&world, 4, "demo") && !is_ready_for(&world, 3, "demo"));
}

#[test]
fn the_replacement_of_a_lost_disk_does_not_wait_for_a_shard_that_has_lost_its_quorum() {
    let mut world = cluster(3, &Defaults::default());
    create_demo_with_table(&mut world, 0, &places(&["n1", "n2"]));
    world.run(SECOND * 3);
    let membership = world.shard(1, log(&world, 0, "demo")).log().membership();
    let wiped = if membership.incoming.tie_breaker == Some(world.id(1)) { 1 } else { 2 };
    world.kill(wiped);
    world[wiped].archive_directory(Recovered::fresh(NodeId(77)));
    world.start(wiped);
    world.run(SECOND * 30);
    for node in 0..3 {
        assert_eq!(world.node(node).readiness(ReadyFor::Write, None), Ok(()));
        assert!(!is_ready_for(&world, node, "demo"));
        assert!(!super::space::has_condition(&world, node, "copy_catching_up"));
    }
}

#[test]
fn status_counts_the_servers_that_expect_still_awaits() {
    let world = cluster(2, &Defaults { expect: 3, ..Defaults::default() });
    assert_eq!(world.status(0).expect, Some((1, 3)));
}
