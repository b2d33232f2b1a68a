//! Merging clusters whose databases conflict.

use super::*;
use quorate_node::{SeedSource, SeedSourceKind, SeedSourceState};

/// The first machine of the second cluster, where the first cluster has two servers.
const JOINER: usize = 2;

/// Two separated clusters, each with a database `demo`: rows 0..3 in the first, 10..13 in the
/// second.
fn conflicting_clusters(first: usize, second: usize) -> World {
    let (mut world, _) = partitioned_clusters(&[first, second]);
    fill(&mut world, 0, "demo", 0..3);
    fill(&mut world, first, "demo", 10..13);
    world.run(SECOND);
    world
}

/// The same, but the second cluster is one server whose rows 0..2 are an older state of the first's.
fn cluster_and_older_copy(servers: usize) -> World {
    let (mut world, _) = partitioned_clusters(&[servers, 1]);
    fill(&mut world, 0, "demo", 0..3);
    fill(&mut world, servers, "demo", 0..2);
    world.run(SECOND);
    world
}

/// Gives `at` the settings of `--join` with the address of `target`.
fn set_join_target(world: &mut World, at: usize, target: usize) {
    let (kind, state) = (SeedSourceKind::Join, SeedSourceState::Ok { addresses: 1 });
    world[at].config.seeds = vec![world[target].config.addresses.node];
    world[at].config.seed_sources = vec![SeedSource { name: "list".to_owned(), kind, state }];
    world[at].config.multicast = false;
}

/// Waits for a machine to dissolve and returns the durable rows of its only archived shard.
#[track_caller]
fn archived_rows(world: &mut World, at: usize) -> Vec<i64> {
    world.await_stop(SECOND * 14, at);
    let machine = &world[at];
    let Some(StopReason::Dissolved { archived, .. }) = &machine.stopped else {
        panic!("{world:?}")
    };
    let [copy] = &archived[..] else { panic!("{archived:?}") };
    let mut file = machine.files[&copy.log].generations[&copy.generation].clone();
    file.lose_power();
    file.table("t").into_keys().collect()
}

#[track_caller]
fn assert_stays_split(world: &mut World, at: usize) {
    world.heal();
    world.run(SECOND * 12);
    for at in [0, at] {
        assert_eq!(world[at].stopped, None);
        assert_eq!(world.status(at).split_with.len(), 1, "{world:?}");
    }
    let key = i64::try_from(world.now.0).unwrap();
    assert_done(&insert_into(world, at, "demo", key));
}

fn request_merge(world: &mut World, at: usize, target: usize) -> CommandReply {
    let into = world.node(target).cluster().unwrap();
    let id = world.command(at, Command::Merge { into });
    world[at].replies[&id].clone()
}

fn await_reservation(world: &mut World) {
    world.wait(SECOND * 10, |w| !w.config(0).reservations.is_empty());
}

#[test]
fn a_starting_server_is_not_ready_while_it_may_archive_its_database() {
    for reachable in [true, false] {
        let mut world = cluster_and_older_copy(2);
        set_join_target(&mut world, JOINER, 0);
        world.restart(JOINER);
        if reachable {
            world.heal();
        }
        let is_ready = |w: &World| w.node(JOINER).readiness(ReadyFor::Write, None).is_ok();
        world.wait(SECOND * 14, |w| w[JOINER].stopped.is_some() || is_ready(w));
        assert_eq!(world[JOINER].stopped.is_some(), reachable, "{world:?}");
    }
}

#[test]
fn a_starting_server_archives_conflicts_and_imports_the_rest() {
    let mut world = cluster_and_older_copy(2);
    fill(&mut world, JOINER, "solo", 20..22);
    world.restart(JOINER);
    world.heal();
    assert_eq!(archived_rows(&mut world, JOINER), rows(0..2));
    await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    await_keys_everywhere(&mut world, "solo", "main", &rows(20..22));
    let mut events = world.machines.iter().flat_map(|machine| &machine.events);
    assert!(!events.any(|event| matches!(event, Event::Cluster(ClusterEvent::Split { .. }))));
}

#[test]
fn a_server_that_meets_the_cluster_after_startup_keeps_its_data() {
    let mut world = cluster_and_older_copy(2);
    set_join_target(&mut world, JOINER, 0);
    world.restart(JOINER);
    world.run(SECOND * 11);
    assert_stays_split(&mut world, JOINER);
}

#[test]
fn a_cluster_that_shrank_or_was_recovered_to_one_server_keeps_its_data() {
    for recovered in [false, true] {
        let (mut world, _) = partitioned_clusters(&[2, 2]);
        fill(&mut world, 0, "demo", 0..3);
        fill(&mut world, JOINER, "demo", 0..2);
        // Only a server without the tie-breaker needs a recovery.
        let yield_tie = Command::Change(ConfigCommand::SetTieBreakers(vec!["n3".to_owned()]));
        world.command(JOINER, if recovered { yield_tie } else { remove("n3") });
        world.run(SECOND * 3);
        world.kill(3);
        world.kill(JOINER);
        if recovered {
            recover(&mut world, JOINER);
        }
        set_join_target(&mut world, JOINER, 0);
        world.start(JOINER);
        assert_stays_split(&mut world, JOINER);
        assert_eq!(world.config(JOINER).servers.len(), 1);
    }
}

#[test]
fn opting_out_prevents_archiving() {
    let mut world = cluster_and_older_copy(2);
    world[JOINER].config.join.auto_archive = false;
    world.restart(JOINER);
    assert_stays_split(&mut world, JOINER);
}

#[test]
fn a_cluster_that_lacks_rows_does_not_win_even_if_it_gains_them_later() {
    let (mut world, _) = partitioned_clusters(&[2, 1]);
    fill(&mut world, 0, "demo", 0..0);
    fill(&mut world, JOINER, "demo", 1..2);
    world.restart(JOINER);
    assert_stays_split(&mut world, JOINER);
    assert_done(&insert_into(&mut world, 0, "demo", 1));
    assert_stays_split(&mut world, JOINER);
}

#[test]
fn a_written_database_without_tables_does_not_replace_data() {
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    create_database(&mut world, 0, "demo", 7, DatabaseRules::default());
    let no_statements = Work::new(Vec::new());
    let reply = world.query(0, "demo", Op::OpenSession, no_statements);
    assert_matches!(reply, Reply::Session { .. });
    fill(&mut world, 1, "demo", 10..13);
    set_join_target(&mut world, 1, 0);
    world.restart(1);
    assert_stays_split(&mut world, 1);
}

#[test]
fn starting_server_keeps_rows_that_the_cluster_lacks() {
    for cluster_rows in [0..1, 1..50] {
        let (mut world, _) = partitioned_clusters(&[2, 1]);
        fill(&mut world, JOINER, "demo", 0..20);
        fill(&mut world, 0, "demo", cluster_rows);
        set_join_target(&mut world, JOINER, 0);
        world.restart(JOINER);
        assert_stays_split(&mut world, JOINER);
    }
}

#[test]
fn of_two_single_servers_only_the_older_state_gives_way() {
    for rows_of_second in [2, 3] {
        let (mut world, _) = partitioned_clusters(&[1, 1]);
        fill(&mut world, 0, "demo", 0..3);
        fill(&mut world, 1, "demo", 0..rows_of_second);
        (0..2).for_each(|at| world.restart(at));
        world.heal();
        world.wait(SECOND * 14, |w| (0..2).any(|at| w[at].stopped.is_some()));
        assert!(world[0].stopped.is_none() || rows_of_second == 3 && world[1].stopped.is_none());
        await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    }
}

#[test]
fn write_after_the_comparison_cancels_the_merge() {
    let mut world = cluster_and_older_copy(2);
    world.restart(JOINER);
    world.heal();
    await_reservation(&mut world);
    world[JOINER].engine = SECOND / 5;
    assert_done(&insert_into(&mut world, JOINER, "demo", 77));
    assert_stays_split(&mut world, JOINER);
}

#[test]
fn server_that_has_not_looked_for_a_cluster_stays_out_of_it() {
    for database in ["demo", "staging"] {
        let (mut world, _) = partitioned_clusters(&[3, 1]);
        fill(&mut world, 0, "demo", 0..3);
        fill(&mut world, 3, database, 0..2);
        set_join_target(&mut world, 3, 3);
        set_join_target(&mut world, 0, 3);
        [0, 3].into_iter().for_each(|at| world.restart(at));
        world.heal();
        world.run(SECOND * 12);
        assert_eq!((&world[3].stopped, world.config(0).servers.len()), (&None, 3));
        assert_eq!([0, 3].map(|at| world.status(at).split_with.len()), [1, 1]);
        assert_matches!(request_merge(&mut world, 3, 0), CommandReply::Done { .. });
        assert_matches!(world.await_stop(SECOND * 14, 3), StopReason::Dissolved { .. });
    }
}

#[test]
fn of_two_single_servers_the_one_that_has_looked_imports_its_databases() {
    for joiner in 0..2 {
        let (mut world, _) = partitioned_clusters(&[1, 1]);
        for at in 0..2 {
            fill(&mut world, at, &format!("db{at}"), 0..3);
            set_join_target(&mut world, at, 1 - joiner);
            world.restart(at);
        }
        world.heal();
        assert_matches!(world.await_stop(SECOND * 14, joiner), StopReason::Dissolved { .. });
        assert_eq!(world[1 - joiner].stopped, None);
    }
}

#[test]
fn two_servers_that_point_at_each_other_stay_split() {
    let mut world = conflicting_clusters(1, 1);
    for at in [0, 1] {
        set_join_target(&mut world, at, 1 - at);
        world.restart(at);
    }
    assert_stays_split(&mut world, 1);
}

#[test]
fn a_never_written_database_gives_way_on_either_side() {
    for (written, unwritten) in [(2, 1), (1, 1), (1, 3), (2, 2)] {
        let (mut world, _) = partitioned_clusters(&[written, unwritten]);
        fill(&mut world, 0, "demo", 0..3);
        create_database(&mut world, written, "DEMO", 7, DatabaseRules::default());
        world.run(SECOND * 11);
        world.restart(0);
        world.heal();
        await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    }
}

#[test]
fn a_first_write_that_commits_during_sealing_cancels_the_merge() {
    let (mut world, _) = partitioned_clusters(&[2, 1]);
    fill(&mut world, 0, "demo", 0..3);
    create_database(&mut world, JOINER, "demo", 7, DatabaseRules::default());
    world.heal();
    await_reservation(&mut world);
    world[JOINER].engine = SECOND / 5;
    let write = send_write(&mut world, JOINER, "demo", "main", TABLE, 0);
    assert_done(&await_reply(&mut world, JOINER, write));
    assert_stays_split(&mut world, JOINER);
    assert!(world.config(0).reservations.is_empty());
}

#[test]
fn recreating_the_remote_database_after_the_decision_cancels_the_merge() {
    let mut world = conflicting_clusters(2, 1);
    assert_stays_split(&mut world, JOINER);
    request_merge(&mut world, JOINER, 0);
    await_reservation(&mut world);
    change(&mut world, 0, drop_database("demo"));
    fill(&mut world, 1, "demo", 5..6);
    world.run(SECOND * 3);
    let changed = CommandReply::Failed(ClusterError::Merge(MergeError::DatabasesChanged).into());
    assert_eq!(request_merge(&mut world, JOINER, 0), changed);
    assert_stays_split(&mut world, JOINER);
}

/// The dissolution can be proposed behind an `AddShard` that has not been applied yet. The new,
/// empty shard must be archived like the others.
#[test]
fn a_shard_added_just_before_the_dissolution_is_archived() {
    let mut world = conflicting_clusters(2, 1);
    assert_stays_split(&mut world, JOINER);
    request_merge(&mut world, JOINER, 0);
    await_reservation(&mut world);
    // The slow disk keeps `AddShard` uncommitted until the existing shard is sealed.
    let latency = std::mem::replace(&mut world[JOINER].sync_latency, SECOND * 2);
    let (name, id) = ("demo".to_owned(), world.config(JOINER).databases["demo"].id);
    let add = ConfigCommand::AddShard { name, id, shard: "late".to_owned(), rules: Box::default() };
    world.command(JOINER, Command::Change(add));
    // Later writes are fast again. The merge is refused if the new copy is not open at its retry.
    world.run(SECOND * 3 / 2);
    world[JOINER].sync_latency = latency;
    world.await_stop(SECOND * 14, JOINER);
    let Some(StopReason::Dissolved { archived, .. }) = &world[JOINER].stopped else {
        panic!("{world:?}")
    };
    let shards: BTreeSet<_> = archived.iter().map(|copy| copy.shard.as_str()).collect();
    assert_eq!(shards, BTreeSet::from(["late", "main"]));
}

/// Simulator seeds 30008263 and 30045623.
#[test]
fn three_clusters_that_give_way_in_a_cycle_do_not_wait_forever() {
    let (mut world, _) = partitioned_clusters(&[1, 1, 1]);
    for at in 0..3 {
        fill(&mut world, at, &format!("db{at}"), 0..3);
        let unwritten = format!("db{}", (at + 1) % 3);
        create_database(&mut world, at, &unwritten, 7, DatabaseRules::default());
    }
    // Starting together aligns the timers, so that all plans are made before any request arrives.
    (0..3).for_each(|at| world.restart(at));
    world.run(SECOND * 11);
    world.heal();
    let has_dissolved = |w: &World| w.machines.iter().any(|machine| machine.stopped.is_some());
    assert!(!world.until(SECOND * 10, has_dissolved), "the plans must form a cycle");
    world.wait(SECOND * 20, has_dissolved);
    restart_dissolved(&mut world);
    world.run(SECOND * 10);
    assert!((0..3).any(|at| world.config(at).servers.len() > 1), "{world:?}");
}

#[test]
fn a_crash_around_the_dissolution_leaves_every_acknowledged_write_in_the_archive() {
    for operations in 0..8 {
        let mut world = conflicting_clusters(2, 1);
        world.heal();
        world.run(SECOND * 3);
        request_merge(&mut world, JOINER, 0);
        await_reservation(&mut world);
        world[JOINER].written = 0;
        world[JOINER].crash_after = Some(operations);
        let mut writes = Vec::new();
        for key in 100..600 {
            writes.push((key, world.sql(JOINER, "demo", Op::Write, insert(key))));
            world.run(STEP * 20);
            if world[JOINER].stopped.is_some() {
                break;
            }
            world.start_if_down(JOINER);
        }
        // The process also dies after dissolving, before it has moved any file.
        world[JOINER].crash_after = None;
        world.start(JOINER);
        writes.push((999, world.sql(JOINER, "demo", Op::Write, insert(999))));
        // The request is lost with the process, unless the dissolution is in the log.
        world.run(SECOND * 3);
        if world[JOINER].stopped.is_none() {
            request_merge(&mut world, JOINER, 0);
        }
        let archived = BTreeSet::from_iter(archived_rows(&mut world, JOINER));
        writes.retain(|(_, id)| world[JOINER].sql_replies.get(id).is_some_and(is_success));
        let mut acknowledged = writes.iter().map(|(key, _)| *key).chain(10..13);
        assert!(acknowledged.all(|key| archived.contains(&key)));
        await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    }
}

#[test]
fn reservation_is_released_when_both_clusters_have_dropped_their_databases() {
    let mut world = cluster_and_older_copy(2);
    // Of two empty clusters, the one with the smaller id survives.
    assert!(world.config(JOINER).cluster < world.config(0).cluster);
    world.restart(JOINER);
    world.heal();
    await_reservation(&mut world);
    world.partition(&[JOINER], &[0, 1]);
    world.restart(JOINER);
    world.run(SECOND);
    [0, JOINER].iter().for_each(|at| assert_dropped(&mut world, *at, "demo"));
    assert!(!world.config(0).reservations.is_empty());
    world.heal();
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn a_reservation_without_databases_expires_when_its_server_disappears() {
    let mut world = cluster_and_older_copy(2);
    world.restart(JOINER);
    world.heal();
    await_reservation(&mut world);
    world.kill(JOINER);
    world.run(SECOND * 8);
    assert!(world.config(0).reservations.is_empty());
}

#[test]
fn a_reservation_without_databases_expires_after_its_cluster_was_absorbed() {
    let mut world = cluster_and_older_copy(1);
    // The release cannot be proposed together with the absorption.
    world[0].config.limits.uncommitted_max = 1;
    world.restart(0);
    world.run(SECOND * 3);
    set_join_target(&mut world, 1, 0);
    world.restart(1);
    world.run(SECOND);
    world.heal();
    await_reservation(&mut world);
    world.command(1, Command::Change(drop_database("demo")));
    world.await_stop(SECOND * 5, 1);
    world.run(SECOND * 8);
    assert!(world.config(0).reservations.is_empty());
}

#[test]
fn an_operator_merges_several_servers_from_a_follower_that_lacks_a_shard() {
    for target_size in [1, 2] {
        let mut world = conflicting_clusters(target_size, 3);
        let leader = coordinator(&world, target_size);
        let follower = (target_size..).find(|at| *at != leader).unwrap();
        let owner = format!("n{leader}");
        let placements = Some(vec![PlacementRule::Server(owner.clone())]);
        let shard = ShardRules { placements, owner: Some(owner), ..ShardRules::default() };
        let rules =
            DatabaseRules { shards: [("local".to_owned(), shard)].into(), ..Default::default() };
        fill_with(&mut world, leader, "solo", rules, 20..22);
        world.heal();
        world.run(SECOND * 3);
        assert!(matches!(request_merge(&mut world, follower, 0), CommandReply::Done { .. }));
        assert_eq!(archived_rows(&mut world, follower), rows(10..13));
        await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
        await_keys_everywhere(&mut world, "solo", "main", &rows(20..22));
        world.run(SECOND * 3);
        let log = world.config(0).databases["solo"].shards["local"].log;
        assert_eq!(keys(&world, leader, log), rows(20..22));
    }
}

#[test]
fn an_operator_merges_from_a_server_that_the_cluster_has_given_no_copy() {
    let mut world = conflicting_clusters(1, 3);
    let settings = Settings { copies: Some(1), ..Settings::default() };
    fill_with(&mut world, 1, "solo", DatabaseRules { settings, ..Default::default() }, 20..22);
    let merging =
        (1..4).find(|at| world.node(*at).shard(log(&world, 1, "solo")).is_none()).unwrap();
    world.heal();
    world.run(SECOND * 3);
    assert!(matches!(request_merge(&mut world, merging, 0), CommandReply::Done { .. }));
    assert_eq!(archived_rows(&mut world, merging), rows(10..13));
    await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    world.wait(SECOND * 10, |w| online_keys(w, merging, "solo", "main") == Some(rows(20..22)));
}

#[test]
fn merge_ends_the_drain_of_the_merging_server() {
    let mut world = conflicting_clusters(1, 3);
    let settings = Settings { copies: Some(1), ..Settings::default() };
    fill_with(&mut world, 1, "solo", DatabaseRules { settings, ..Default::default() }, 20..22);
    world.call(1, SECOND * 3, Command::Drain { server: "n2".to_owned(), is_draining: true });
    world.heal();
    world.run(SECOND * 3);
    assert!(world.config(1).servers[&world.id(2)].is_draining);
    assert!(matches!(request_merge(&mut world, 2, 0), CommandReply::Done { .. }));
    assert_eq!(archived_rows(&mut world, 2), rows(10..13));
    await_keys_everywhere(&mut world, "demo", "main", &rows(0..3));
    let has_rows = |w: &World, at| online_keys(w, at, "solo", "main") == Some(rows(20..22));
    world.wait(SECOND * 10, |w| (0..4).any(|at| has_rows(w, at)));
}

#[test]
fn removed_servers_rejoin_when_a_merge_is_interrupted() {
    let mut world = conflicting_clusters(2, 3);
    assert_stays_split(&mut world, JOINER);
    request_merge(&mut world, JOINER, 0);
    await_reservation(&mut world);
    world.restart(JOINER);
    assert_stays_split(&mut world, JOINER);
    assert!(world.has_converged(&[2, 3, 4]), "{world:?}");
}

#[test]
fn opposite_requests_and_duplicate_server_names_are_refused() {
    let mut world = conflicting_clusters(2, 2);
    assert_stays_split(&mut world, JOINER);
    request_merge(&mut world, JOINER, 0);
    request_merge(&mut world, 0, JOINER);
    assert_stays_split(&mut world, JOINER);
    assert_eq!(
        request_merge(&mut world, JOINER, 0),
        CommandReply::Failed(ClusterError::Merge(MergeError::Opposed).into())
    );

    world[3].config.name = Some("n1".to_owned());
    world.restart(3);
    world.run(SECOND * 3);
    request_merge(&mut world, JOINER, 0);
    world.run(SECOND * 2);
    let CommandReply::Failed(CommandError::Cluster(ClusterError::Merge(error))) =
        request_merge(&mut world, JOINER, 0)
    else {
        panic!("{world:?}");
    };
    assert!(matches!(error, MergeError::Refused(Rejection::DuplicateName { .. })), "{error}");
}

#[test]
fn merge_does_not_wait_for_a_shard_that_cannot_start() {
    let (mut world, _) = partitioned_clusters(&[2, 3]);
    fill(&mut world, 0, "demo", 0..3);
    let names = [4, JOINER].map(|at| world.status(at).name);
    let settings = places(&[&names[0], &names[1]]);
    world.kill(4);
    world.run(SECOND);
    create_database(
        &mut world,
        JOINER,
        "solo",
        8,
        DatabaseRules { settings, ..Default::default() },
    );
    // A copy that is recorded as away cannot come online again without an owner.
    world.stop(JOINER);
    world.await_stop(SECOND * 30, JOINER);
    world.start(JOINER);
    world.run(SECOND * 12);
    assert!(world.config(JOINER).shard("solo", MAIN).unwrap().awaits_start());
    world.heal();
    world.run(SECOND * 12);
    assert_matches!(request_merge(&mut world, JOINER, 0), CommandReply::Done { .. });
    assert_matches!(world.await_stop(SECOND * 14, JOINER), StopReason::Dissolved { .. });
}

#[test]
fn merge_is_refused_before_any_change_while_a_shard_has_no_quorum() {
    let mut world = conflicting_clusters(2, 5);
    let settings = places(&["n5", "n6", "n2"]);
    fill_with(&mut world, JOINER, "solo", DatabaseRules { settings, ..Default::default() }, 20..22);
    world.run(SECOND * 3);
    super::recovery::lose(&mut world, &[5, 6]);
    world.heal();
    world.run(SECOND * 12);
    let before = [0, JOINER].map(|at| world.config(at).version);
    let (database, shard) = ("solo".to_owned(), MAIN.to_owned());
    let refusal = ClusterError::Merge(MergeError::ShardUnavailable { database, shard });
    assert_eq!(request_merge(&mut world, JOINER, 0), CommandReply::Failed(refusal.into()));
    world.run(SECOND * 5);
    assert_eq!([0, JOINER].map(|at| world.config(at).version), before);

    super::recovery::run_recovery(&mut world, JOINER);
    assert_matches!(request_merge(&mut world, JOINER, 0), CommandReply::Done { .. });
    assert_matches!(world.await_stop(SECOND * 14, JOINER), StopReason::Dissolved { .. });
}
