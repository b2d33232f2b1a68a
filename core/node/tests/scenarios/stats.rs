//! Collecting statistics from all servers. A server that does not respond is reported as such,
//! never as zero.

use super::*;
use quorate_node::stats::StatsDetail;

type CollectedStats = Vec<(NodeId, Result<NodeStats, StatsUnavailable>)>;

fn collect(world: &mut World, at: usize) -> CollectedStats {
    match world.call(
        at,
        SECOND * 2,
        Command::CollectStats { timeout: SECOND, detail: StatsDetail::Basic },
    ) {
        CommandReply::Stats { servers } => servers,
        other => panic!("{other:?}"),
    }
}

fn stats_of<'a>(
    collected: &'a CollectedStats,
    world: &World,
    number: usize,
) -> &'a Result<NodeStats, StatsUnavailable> {
    let entry =
        |node: NodeId| collected.iter().find(|(entry, _)| *entry == node).map(|(_, stats)| stats);
    entry(world.id(number)).expect("every server is listed")
}

fn three_servers() -> World {
    let mut world = with_database(3, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world
}

#[test]
fn every_server_reports_its_owned_shards_and_follower_latency() {
    let mut world = three_servers();
    insert_keys(&mut world, 1, 0..20);
    let log = log(&world, 0, "demo");
    for requester in 0..3 {
        let collected = collect(&mut world, requester);
        assert_eq!(collected.len(), 3);
        let stats = |number: usize| {
            stats_of(&collected, &world, number).as_ref().expect("all servers are reachable")
        };
        let owner = stats(0);
        let term = world.shard(0, log).log().term();
        assert_eq!(owner.owned, [OwnedShard { log, term, voters: 3, scrubbed_seconds: None }]);
        for (follower, (node, latency)) in [1, 2].into_iter().zip(&owner.followers) {
            assert_eq!(*node, world.id(follower));
            // Each direction takes one millisecond, and the disk one more.
            assert!(latency.acknowledged >= 20, "{latency:?}");
            assert!((2_000..=4_000).contains(&latency.average_us().unwrap()), "{latency:?}");
            assert!((2_000..=20_000).contains(&latency.worst_us), "{latency:?}");
            assert_eq!((latency.waiting_us, latency.behind), (0, 0));
        }
        for number in [1, 2] {
            assert!(stats(number).owned.is_empty() && stats(number).followers.is_empty());
        }
        for number in 0..3 {
            assert_eq!(stats(number).traffic.len(), 2, "one for each other server");
        }
    }
}

#[test]
fn unreachable_and_silent_servers_are_reported_with_the_rest() {
    let mut world = three_servers();
    world.kill(2);
    world.run(Duration::from_millis(50));
    // Its link stays open, but its packets are dropped.
    world.block(1, 0);
    let collected = collect(&mut world, 0);
    assert!(stats_of(&collected, &world, 0).is_ok());
    assert_eq!(*stats_of(&collected, &world, 1), Err(StatsUnavailable::TooLate));
    assert_eq!(*stats_of(&collected, &world, 2), Err(StatsUnavailable::OutOfReach));
}

#[test]
fn server_that_disconnects_during_collection_is_unreachable() {
    let mut world = three_servers();
    let id = world
        .command(0, Command::CollectStats { timeout: SECOND * 60, detail: StatsDetail::Basic });
    world.kill(1);
    world.kill(2);
    world.wait(SECOND * 5, |w| w[0].replies.contains_key(&id));
    let Some(CommandReply::Stats { servers }) = world[0].replies.remove(&id) else {
        panic!("{world:?}");
    };
    assert_eq!(*stats_of(&servers, &world, 1), Err(StatsUnavailable::OutOfReach));
    assert_eq!(*stats_of(&servers, &world, 2), Err(StatsUnavailable::OutOfReach));
    assert!(stats_of(&servers, &world, 0).is_ok());
}

#[test]
fn node_without_a_cluster_reports_only_itself() {
    let mut world = World::new();
    let alone = world.launch("n0", Defaults::default());
    let collected = collect(&mut world, alone);
    assert_eq!(collected, [(world.id(alone), Ok(NodeStats::default()))]);
}

#[test]
fn too_many_concurrent_collections_are_rejected_as_busy() {
    let mut world = three_servers();
    world.block(1, 0);
    let ids: Vec<_> = (0..17)
        .map(|_| {
            world.command(0, Command::CollectStats { timeout: SECOND, detail: StatsDetail::Basic })
        })
        .collect();
    world.run(Duration::from_millis(1));
    let last = world[0].replies.get(&ids[16]);
    assert_eq!(last, Some(&CommandReply::Failed(CommandError::Cluster(ClusterError::Busy))));
    world.run(SECOND * 2);
    assert!(ids.iter().all(|id| world[0].replies.contains_key(id)));
}
