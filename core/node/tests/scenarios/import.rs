//! Imports from single-server clusters: whichever node crashes, no acknowledged write is lost and
//! nothing is imported twice.

use super::*;

/// The cluster for whose import the database name is reserved.
fn reserving_cluster(config: &Configuration, name: &str) -> Option<ClusterId> {
    let mut reservations = config.reservations.iter();
    reservations.find(|(_, it)| it.databases.iter().any(|db| db.name == name)).map(|(id, _)| *id)
}

/// The machine that forms the single-server cluster in most tests.
const SOLO: usize = 3;

/// Two partitioned clusters: three servers with the database `demo`, and one with `solo`.
fn demo_and_solo() -> World {
    let (mut world, _) = partitioned_clusters(&[3, 1]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..20);
    world.run(SECOND);
    world
}

fn reserved(world: &World, at: usize, name: &str) -> bool {
    let node = world[at].node.as_ref();
    node.and_then(|n| n.configuration()).is_some_and(|d| reserving_cluster(d, name).is_some())
}

/// [`demo_and_solo`] after the partition has healed and `solo` has been reserved.
fn with_reservation() -> World {
    let mut world = demo_and_solo();
    world.heal();
    world.wait(SECOND * 10, |w| reserved(w, 0, "solo"));
    world
}

/// Waits for the merge, then checks that `solo` is writable and that its keys lie between the two
/// bounds.
fn assert_imported(world: &mut World, at_least: &BTreeSet<i64>, at_most: &BTreeSet<i64>) {
    assert!(await_single_cluster(world, 60), "{world:?}");
    world.run(SECOND * 3);
    // A transfer whose donor crashed restarts after a backoff.
    let online = |w: &World| online_keys(w, 0, "solo", "main").is_some();
    world.wait(SECOND * 10, online);
    let stored = online_keys(world, 0, "solo", "main").expect("the copy is online");
    await_keys_everywhere(world, "solo", "main", &stored);
    let stored: BTreeSet<i64> = stored.into_iter().collect();
    assert!(at_least.is_subset(&stored), "lost: {:?}", at_least.difference(&stored));
    assert!(stored.is_subset(at_most), "never written: {:?}", stored.difference(at_most));
    // A write may fail while ownership is being transferred.
    let mut replies = (9_000..9_003).map(|key| insert_into(world, 1, "solo", key));
    assert!(replies.any(|reply| is_success(&reply)));
    drop(replies);
    let config = world.config(0);
    assert!(config.reservations.is_empty(), "no reservation remains");
    let imported = |event: &&Event| matches!(event, Event::ShardImported { .. });
    let imports: usize =
        world.machines.iter().map(|m| m.events.iter().filter(imported).count()).sum();
    assert!(imports >= 1);
}

#[test]
fn imported_databases_reach_every_server() {
    let mut world = demo_and_solo();
    let before = world.config(SOLO).databases["solo"].id;
    let survivor = world.node(0).cluster();
    world.heal();
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    assert_eq!(world.node(SOLO).cluster(), survivor);
    assert!(!any_has_stopped(&world, &[0, 1, 2]));
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..20));
    await_keys_everywhere(&mut world, "demo", "main", &rows(0..5));
    for (at, key) in (0..4).zip(100..) {
        assert_done(&insert_into(&mut world, at, "solo", key));
        assert_done(&insert_into(&mut world, at, "demo", key));
    }
    let config = world.config(0);
    assert_ne!(config.databases["solo"].id, before, "the new id makes old tokens stale");
    assert!(config.databases["solo"].shards["main"].bootstrap.is_none());
    let files = &world[SOLO].archived.values().next().unwrap().1;
    let first = files.values().next().unwrap().generations.values().next().unwrap();
    assert_eq!(first.table("t").len(), 20, "the original files are archived unchanged");
}

/// A commit in the target takes longer than the importer's retry interval.
#[test]
fn import_succeeds_with_slow_disks_in_the_target() {
    let mut world = demo_and_solo();
    for machine in 0..SOLO {
        world[machine].sync_latency = SECOND * 3;
    }
    world.heal();
    world.wait(SECOND * 60, |w| w[SOLO].stopped.is_some());
    world.machines.iter_mut().for_each(|machine| machine.sync_latency = STEP);
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..20));
}

/// Dissolving first would leave the databases unavailable until space is freed.
#[test]
fn source_keeps_serving_while_it_lacks_disk_space_for_the_import() {
    let mut world = demo_and_solo();
    let log = shard_log(&world, SOLO, "solo", "main").unwrap();
    let disk_full = Some(Fault::Full("no space for it".to_owned()));
    world[SOLO].files.get_mut(&log).unwrap().fail = disk_full;
    world.heal();
    world.run(SECOND * 20);
    assert!(world[SOLO].stopped.is_none());
    let is_no_space = |event: &Event| matches!(event, Event::ImportFailed { reason, .. } if reason.contains("no space"));
    assert!(world[SOLO].events.iter().any(is_no_space));
    assert!(!world.status(SOLO).clashes.is_empty());
    assert_done(&insert_into(&mut world, SOLO, "solo", 100));
    // The injected fault fires only once, so the next check succeeds.
    assert!(await_single_cluster(&mut world, 60), "{world:?}");
    let rows: Vec<i64> = (0..20).chain([100]).collect();
    await_keys_everywhere(&mut world, "solo", "main", &rows);
}

#[test]
fn three_single_servers_merge_all_their_databases() {
    let (mut world, _) = partitioned_clusters(&[1, 1, 1]);
    for (at, name) in ["africa", "berlin", "china"].into_iter().enumerate() {
        let first = i64::try_from(at).unwrap() * 100;
        fill(&mut world, at, name, first..first + 10);
    }
    world.heal();
    assert!(await_single_cluster(&mut world, 40), "{world:?}");
    for (at, name) in ["africa", "berlin", "china"].into_iter().enumerate() {
        let first = i64::try_from(at).unwrap() * 100;
        await_keys_everywhere(&mut world, name, "main", &rows(first..first + 10));
    }
    assert!((0..3).all(|at| world.status(at).split_with.is_empty()));
}

#[test]
fn sharded_database_is_imported_with_its_rules() {
    let (mut world, _) = partitioned_clusters(&[3, 1]);
    fill(&mut world, 0, "demo", 0..5);
    let pinned = ShardRules {
        placements: Some(vec![PlacementRule::Server(format!("n{SOLO}"))]),
        owner: Some(format!("n{SOLO}")),
        ..ShardRules::default()
    };
    let shards =
        BTreeMap::from([("local".to_owned(), pinned), ("more".to_owned(), ShardRules::default())]);
    let settings = Settings { auto_deploy: true, ..Settings::default() };
    fill_with(&mut world, SOLO, "solo", DatabaseRules { settings, shards }, 0..7);
    world.heal();
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    for shard in ["main", "more"] {
        await_keys_everywhere(&mut world, "solo", shard, &rows(0..7));
    }
    assert_eq!(online_keys(&world, SOLO, "solo", "local"), Some(rows(0..7)));
    let config = world.config(0);
    let local = &config.databases["solo"].shards["local"];
    assert_eq!(local.copies.keys().copied().collect::<Vec<_>>(), [world.id(SOLO)]);
    assert_eq!(local.owner.as_deref(), Some("n3"));
}

/// Writes to the importer on every step, and crashes `victim` after `steps` steps. Returns the
/// acknowledged keys and the attempted keys.
fn crash_after(
    world: &mut World,
    steps: usize,
    victim: usize,
    keep: usize,
) -> (BTreeSet<i64>, BTreeSet<i64>) {
    let mut writes: Vec<(CommandId, i64)> = Vec::new();
    let mut key = 1_000;
    let mut crashed = false;
    for step in 0..steps + 60 {
        world.run(STEP);
        if step == steps {
            world.crash(victim, keep);
            crashed = true;
        }
        if step == steps + 20 {
            world.start(victim);
        }
        if !crashed && step % 3 == 0 {
            // Restart dissolved nodes at varying times.
            restart_dissolved(world);
        }
        if world[SOLO].node.is_some() {
            let id = send_write(world, SOLO, "solo", "main", INSERT, key);
            writes.push((id, key));
            key += 1;
        }
    }
    for _ in 0..8 {
        restart_dissolved(world);
        world.run(SECOND / 4);
    }
    let replies = &world[SOLO].sql_replies;
    let acked = writes
        .iter()
        .filter(|(id, _)| replies.get(id).is_some_and(is_success))
        .map(|(_, key)| *key);
    let acked = acked.chain(0..20).collect();
    let attempted = writes.iter().map(|(_, key)| *key).chain(0..20).collect();
    (acked, attempted)
}

fn crash_at_every_step(victims: &[usize], stride: usize) {
    for victim in victims {
        let mut last = false;
        for steps in (0..).step_by(stride) {
            let mut world = with_reservation();
            let (acked, attempted) = crash_after(&mut world, steps, *victim, steps % 3);
            assert_imported(&mut world, &acked, &attempted);
            if last {
                break;
            }
            // Run one more round in which the import finishes before the crash.
            last = steps > 160;
            assert!(steps < 600, "the import never finishes");
        }
    }
}

#[test]
fn importer_crash_at_any_step_loses_and_duplicates_nothing() {
    crash_at_every_step(&[SOLO], 1);
}

#[test]
fn target_crash_at_any_step_loses_nothing() {
    crash_at_every_step(&[0, 1], 7);
}

#[test]
fn importer_crash_after_any_write_prefix_loses_nothing() {
    for operations in 0..60 {
        let mut world = with_reservation();
        world[SOLO].written = 0;
        world[SOLO].crash_after = Some(operations);
        for _ in 0..40 {
            world.run(SECOND / 20);
            if world[SOLO].node.is_none() && world[SOLO].stopped.is_none() {
                world.start(SOLO);
            }
            restart_dissolved(&mut world);
        }
        // The crash may not have triggered yet.
        world[SOLO].crash_after = None;
        assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
    }
}

#[test]
fn restart_after_dissolution_accepts_no_writes() {
    let mut world = demo_and_solo();
    world.heal();
    let ended = |w: &World| w[SOLO].stopped.is_some();
    world.wait(SECOND * 10, ended);
    for _ in 0..3 {
        // The process was killed before it archived its data directory.
        world.start(SOLO);
        let id = send_write(&mut world, SOLO, "solo", "main", INSERT, 777);
        world.wait(SECOND * 5, ended);
        assert!(!world[SOLO].sql_replies.get(&id).is_some_and(is_success));
        let reason = world[SOLO].stopped.clone();
        assert_matches!(reason, Some(StopReason::Dissolved { importer_id: Some(_), .. }));
    }
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

#[test]
fn name_conflict_prevents_the_merge_and_is_reported_on_both_sides() {
    let (mut world, _) = partitioned_clusters(&[3, 1]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..5);
    fill(&mut world, SOLO, "DEMO", 50..60);
    world.heal();
    world.run(SECOND * 10);
    assert!(world.has_converged(&[0, 1, 2]) && world.has_converged(&[SOLO]), "{world:?}");
    for at in 0..4 {
        let status = world.status(at);
        assert_eq!(status.split_with.len(), 1, "n{at}: {world:?}");
        let (_, message) = &status.clashes[0];
        assert!(message.contains("DEMO") && message.contains("drop"), "n{at}: {message}");
        assert!(!message.contains("solo"));
    }
    assert_done(&insert_into(&mut world, SOLO, "DEMO", 100));
    assert_done(&insert_into(&mut world, 0, "demo", 100));
    assert!(world.config(0).reservations.is_empty());
    // Add a second conflict. Regression for seed 8077938: a changed reason was not reported to
    // peers.
    fill(&mut world, 0, "solo", 0..0);
    world.run(SECOND * 10);
    for at in 0..4 {
        let (_, message) = &world.status(at).clashes[0];
        assert!(message.contains("DEMO") && message.contains("solo"), "n{at}: {message}");
    }
    assert_dropped(&mut world, 0, "solo");
    // Once the operator drops the conflicting database, the rest is imported.
    assert_dropped(&mut world, SOLO, "DEMO");
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..5));
    assert!((0..4).all(|at| world.status(at).split_with.is_empty()));
}

#[test]
fn of_two_importers_with_the_same_database_name_one_is_rejected() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 1]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, 3, "same", 0..10);
    fill(&mut world, 4, "same", 10..20);
    world.cut.clear();
    world.cut(3, 4);
    let one_joined = |w: &World| w.has_converged(&[0, 1, 2, 3]) || w.has_converged(&[0, 1, 2, 4]);
    run_merging(&mut world, 80);
    assert!(one_joined(&world), "{world:?}");
    let other = if world.has_converged(&[0, 1, 2, 3]) { 4 } else { 3 };
    let keys = if other == 4 { rows(0..10) } else { rows(10..20) };
    world.wait(SECOND * 10, |w| online_keys(w, 0, "same", "main") == Some(keys.clone()));
    let status = world.status(other);
    assert_eq!(status.clashes.len(), 1, "{world:?}");
    assert!(status.clashes[0].1.contains("same"));
    assert_eq!(world.status(0).clashes.len(), 1);
    assert_done(&insert_into(&mut world, other, "same", 500));
}

#[test]
fn importer_rejected_by_one_cluster_joins_another() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 1]);
    let smaller = world.node(3).cluster() < world.node(4).cluster();
    let (first, dissolving) = if smaller { (3, 4) } else { (4, 3) };
    fill(&mut world, 0, "demo", 0..5);
    // `first` conflicts with the large cluster on `demo`, and with the other single server on
    // `same`.
    fill(&mut world, first, "demo", 0..5);
    fill(&mut world, first, "same", 0..5);
    fill(&mut world, dissolving, "same", 0..10);
    reconnect(&mut world, &[first], &[dissolving]);
    world.wait(SECOND * 10, |w| !w.status(dissolving).clashes.is_empty());
    world.heal();
    let converged = until_merged(&mut world, 120, |w| w.has_converged(&[0, 1, 2, dissolving]));
    assert!(converged, "{world:?}");
    world.wait(SECOND * 10, |w| online_keys(w, 0, "same", "main") == Some(rows(0..10)));
}

#[test]
fn cluster_about_to_dissolve_admits_no_server() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 1]);
    let smaller = world.node(3).cluster() < world.node(4).cluster();
    let (dissolving, other) = if smaller { (3, 4) } else { (4, 3) };
    for (at, name) in [(0, "africa"), (dissolving, "berlin"), (other, "china")] {
        fill(&mut world, at, name, 0..5);
    }
    let fresh = world.add("fresh", Defaults::default());
    (0..3).chain([other]).for_each(|at| world.cut(at, fresh));
    // It hears the large cluster's followers, but not its coordinator.
    world.block(coordinator(&world, 0), dissolving);
    reconnect(&mut world, &[dissolving], &[0, 1, 2]);
    world.run(SECOND * 5);
    reconnect(&mut world, &[dissolving], &[other]);
    world.start(fresh);
    world.run(SECOND * 10);
    assert_eq!(world.config(dissolving).servers.len(), 1, "{world:?}");
    assert!(world[other].node.is_some(), "{world:?}");
    world.heal();
    assert!(await_single_cluster(&mut world, 40), "{world:?}");
    for name in ["africa", "berlin", "china"] {
        await_keys_everywhere(&mut world, name, "main", &rows(0..5));
    }
}

#[test]
fn reservation_is_kept_until_the_importer_joins() {
    let mut world = demo_and_solo();
    world.heal();
    world.await_stop(SECOND * 10, SOLO);
    world.run(SECOND * 30);
    assert!(reserved(&world, 0, "solo"));
    let refused = create_database(&mut world, 1, "Solo", 5, DatabaseRules::default());
    let rejection = Rejection::NameReserved {
        name: "Solo".to_owned(),
        server: "n3".to_owned(),
        cluster: reserving_cluster(world.config(0), "solo").unwrap(),
    };
    assert_eq!(
        refused,
        CommandReply::Failed(CommandError::Cluster(ClusterError::Refused(rejection)))
    );
    // The offer stays open, so the target cannot dissolve meanwhile.
    assert!(world.config(0).absorbed.values().any(|a| *a == Absorption::Offered));
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

/// Heals the partition between the groups `from` and `to`.
fn reconnect(world: &mut World, from: &[usize], to: &[usize]) {
    let between = |(a, b): &(usize, usize)| {
        from.contains(a) && to.contains(b) || from.contains(b) && to.contains(a)
    };
    world.cut.retain(|pair| !between(pair));
}

/// Leaves `group` with only a reservation for an importer that never joins, then connects it to all
/// other machines.
fn await_absent_importer(world: &mut World, group: &[usize], importer: usize) {
    reconnect(world, group, &[importer]);
    world.await_stop(SECOND * 10, importer);
    assert_dropped(world, group[0], "demo");
    assert!(reserved(world, group[0], "solo"));
    world.heal();
    (0..world.machines.len()).filter(|n| *n != importer).for_each(|n| world.cut(n, importer));
    world.run(SECOND * 10);
}

/// Drops the reserved name and checks that the two groups merge.
fn drop_reservation_and_merge(world: &mut World, group: &[usize], others: &[usize]) {
    assert_dropped(world, group[0], "solo");
    let both: Vec<usize> = group.iter().chain(others).copied().collect();
    assert!(until_merged(world, 120, |w| w.has_converged(&both)), "{world:?}");
    assert!(world.config(others[0]).databases.contains_key("other"));
}

/// Regression for seed 9162919: the other cluster made and withdrew an offer in an endless loop.
#[test]
fn cluster_with_only_a_reservation_is_reported_as_a_split() {
    // Run with each group holding the reservation.
    for (reserving, other) in [(0, 2), (2, 0)] {
        let (mut world, groups) = partitioned_clusters(&[2, 1, 2]);
        let (group, importer, others) = (&groups[reserving], groups[1][0], &groups[other]);
        fill(&mut world, group[0], "demo", 0..2);
        fill(&mut world, importer, "solo", 0..2);
        fill(&mut world, others[0], "other", 0..2);
        await_absent_importer(&mut world, group, importer);
        let last = |w: &World| [group[0], others[0]].map(|at| w.status(at).last_index);
        let before = last(&world);
        world.run(SECOND * 20);
        assert_eq!(last(&world), before, "the log must not keep growing: {world:?}");
        for at in group.iter().chain(others) {
            assert_eq!(world.status(*at).split_with.len(), 1, "n{at}: {world:?}");
        }
        drop_reservation_and_merge(&mut world, group, others);
    }
}

#[test]
fn single_server_with_only_a_reservation_names_the_missing_importer() {
    let (mut world, _) = partitioned_clusters(&[1, 1, 2]);
    let (reserving, importer) =
        if world.node(0).cluster() < world.node(1).cluster() { (0, 1) } else { (1, 0) };
    fill(&mut world, reserving, "demo", 0..2);
    fill(&mut world, importer, "solo", 0..2);
    fill(&mut world, 2, "other", 0..2);
    await_absent_importer(&mut world, &[reserving], importer);
    for at in [reserving, 2, 3] {
        let status = world.status(at);
        assert_eq!(status.clashes.len(), 1, "n{at}: {world:?}");
        let message = &status.clashes[0].1;
        assert!(message.contains(&format!("waits for 'n{importer}'")), "n{at}: {message}");
    }
    drop_reservation_and_merge(&mut world, &[reserving], &[2, 3]);
}

#[test]
fn cluster_with_only_a_reservation_absorbs_an_empty_one() {
    for reserving in [0, 2] {
        let (mut world, groups) = partitioned_clusters(&[2, 1, 2]);
        let (first, importer) = (groups[reserving][0], groups[1][0]);
        fill(&mut world, first, "demo", 0..2);
        fill(&mut world, importer, "solo", 0..2);
        let survivor = world.node(first).cluster();
        await_absent_importer(&mut world, &groups[reserving], importer);
        let all: Vec<usize> = groups[0].iter().chain(&groups[2]).copied().collect();
        run_merging(&mut world, 80);
        assert!(world.has_converged(&all), "{world:?}");
        assert_eq!(world.node(first).cluster(), survivor);
    }
}

#[test]
fn database_whose_reservation_was_dropped_is_not_imported() {
    let (mut world, _) = partitioned_clusters(&[3, 1]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..5);
    fill(&mut world, SOLO, "two", 0..5);
    world.heal();
    world.await_stop(SECOND * 10, SOLO);
    assert_dropped(&mut world, 0, "solo");
    let created = create_database(&mut world, 1, "solo", 5, DatabaseRules::default());
    assert!(matches!(created, CommandReply::Done { .. }));
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    await_keys_everywhere(&mut world, "two", "main", &rows(0..5));
    let config = world.config(0);
    assert_eq!(config.databases["solo"].id, DatabaseId(5));
}

#[test]
fn source_that_gains_a_server_releases_its_reservation() {
    let mut world = with_reservation();
    // The request arrived, but the response is lost. The links time out.
    world.partition(&[0, 1, 2], &[SOLO]);
    world.run(SECOND * 12);
    assert!(world[SOLO].node.is_some(), "{world:?}");
    let fresh = world.add("late", Defaults::default());
    world.partition(&[0, 1, 2], &[fresh]);
    world.start(fresh);
    world.converge(SECOND * 5, &[SOLO, fresh]);
    assert!(reserved(&world, 0, "solo"));
    world.heal();
    world.wait(SECOND * 10, |w| !reserved(w, 0, "solo"));
    world.run(SECOND * 5);
    assert!(world.has_converged(&[0, 1, 2]) && world.has_converged(&[SOLO, fresh]), "{world:?}");
    assert_eq!(world.status(SOLO).split_with.len(), 1);
    assert_done(&insert_into(&mut world, fresh, "solo", 300));
}

#[test]
fn importer_joins_its_last_target_and_not_an_outdated_reservation() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 2]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..5);
    fill(&mut world, 4, "other", 0..5);
    reconnect(&mut world, &[SOLO], &[0, 1, 2]);
    world.wait(SECOND * 10, |w| reserved(w, 0, "solo"));
    (0..3).for_each(|at| world.cut(at, SOLO));
    world.run(SECOND * 12);
    fill(&mut world, SOLO, "late", 0..10);
    reconnect(&mut world, &[SOLO], &[4, 5]);
    world.await_stop(SECOND * 10, SOLO);
    // After the restart, it first finds the cluster with the outdated reservation.
    [4, 5].into_iter().for_each(|at| world.cut(at, SOLO));
    reconnect(&mut world, &[SOLO], &[0, 1, 2]);
    restart_dissolved(&mut world);
    world.run(SECOND * 10);
    world.heal();
    world.converge(SECOND * 20, &[4, 5, SOLO]);
    for (name, keys) in [("solo", 0..5), ("late", 0..10)] {
        let complete = |w: &World| online_keys(w, 4, name, "main") == Some(rows(keys.clone()));
        assert!(world.until(SECOND * 10, complete), "{name}: {world:?}");
    }
}

#[test]
fn split_that_only_a_reservation_causes_names_the_import() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 2]);
    // `SOLO` reserves a name in the first cluster, and is never heard from again.
    for (at, name) in [(0, "demo"), (SOLO, "solo"), (4, "other")] {
        fill(&mut world, at, name, 0..5);
    }
    reconnect(&mut world, &[SOLO], &[0, 1, 2]);
    world.wait(SECOND * 10, |w| reserved(w, 0, "solo"));
    world.kill(SOLO);
    assert_dropped(&mut world, 0, "demo");
    world.heal();
    let names_import = |event: &Event| {
        let Event::Cluster(ClusterEvent::Split { conflict, .. }) = event else { return false };
        matches!(conflict, Some(Rejection::ImportPending { .. }))
    };
    world.wait(SECOND * 10, |w| w[0].events.iter().any(names_import));
    assert_dropped(&mut world, 0, "solo");
    world.await_stop(SECOND * 10, 0);
}

#[test]
fn reservation_is_released_when_the_source_dissolves_empty() {
    let mut world = with_reservation();
    (0..3).for_each(|at| world.cut(at, SOLO));
    world.run(SECOND * 12);
    // With a second member, the coordinator lingers long enough for its response to arrive.
    let second = world.add("second", Defaults::default());
    (0..3).for_each(|at| world.cut(at, second));
    world.start(second);
    world.converge(SECOND * 5, &[SOLO, second]);
    assert_dropped(&mut world, SOLO, "solo");
    assert!(reserved(&world, 0, "solo"));
    world.heal();
    world.await_stop(SECOND * 10, SOLO);
    // Neither of its servers is restarted.
    world.wait(SECOND * 5, |w| !reserved(w, 0, "solo"));
    let created = create_database(&mut world, 1, "solo", 5, DatabaseRules::default());
    assert!(matches!(created, CommandReply::Done { .. }));
}

#[test]
fn old_clone_of_the_importer_imports_nothing() {
    let mut world = demo_and_solo();
    let old = (world[SOLO].disk.clone(), world[SOLO].files.clone());
    assert_done(&insert_into(&mut world, SOLO, "solo", 20));
    world.heal();
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..21));
    let clone = world.add("clone", Defaults::default());
    (world[clone].disk, world[clone].files) = old;
    world.start(clone);
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..21));
    assert_eq!(world.config(0).databases.len(), 2);
}

#[test]
fn former_server_of_the_source_follows_without_importing() {
    let (mut world, _) = partitioned_clusters(&[3, 0]);
    fill(&mut world, 0, "demo", 0..5);
    for name in ["n3", "n4"] {
        let number = world.add(name, dynamic());
        (0..3).for_each(|at| world.cut(at, number));
    }
    world.start(3);
    world.converge(SECOND * 5, &[3]);
    fill(&mut world, 3, "solo", 0..10);
    world.start(4);
    let both = |w: &World| w.has_converged(&[3, 4]) && online_keys(w, 4, "solo", "main").is_some();
    world.wait(SECOND * 10, both);
    world.run(SECOND * 2);
    // The bootstrapping server is the tie-breaker of both logs.
    let (stays, dissolving) = (3, 4);
    world.kill(dissolving);
    let alone = |w: &World| w.config(stays).servers.len() == 1;
    world.wait(SECOND * 20, |w| alone(w) && w.has_converged(&[stays]));
    world.wait(SECOND, |w| {
        w.shard(stays, log(w, stays, "solo")).log().membership().voters().len() == 1
    });
    let insert_ok = |w: &mut World, key| is_success(&insert_into(w, stays, "solo", key));
    assert!((10..15).all(|key| insert_ok(&mut world, key)), "{world:?}");
    world.heal();
    run_merging(&mut world, 60);
    assert!(world.has_converged(&[0, 1, 2, stays]), "{world:?}");
    world.start(dissolving);
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..15));
}

/// Lets the importer dissolve and join the target while its archived files are hidden. Returns
/// those files.
fn join_without_files(world: &mut World) -> ArchivedDirs {
    world.heal();
    world.await_stop(SECOND * 10, SOLO);
    restart_dissolved(world);
    let archived = std::mem::take(&mut world[SOLO].archived);
    world.converge(SECOND * 10, &[0, 1, 2, SOLO]);
    archived
}

#[test]
fn importer_cannot_be_removed_before_its_import_finishes() {
    let mut world = demo_and_solo();
    let archived = join_without_files(&mut world);
    let reported =
        |e: &Event| matches!(e, Event::ImportFailed { database, .. } if database == "solo");
    world.wait(SECOND * 5, |w| w[SOLO].events.iter().any(reported));
    let reply = world.call(0, SECOND * 5, remove("n3"));
    assert_matches!(
        reply,
        CommandReply::Failed(CommandError::Cluster(ClusterError::Refused(
            Rejection::LastCopy { .. }
        )))
    );
    let write = insert_into(&mut world, 0, "solo", 700);
    assert!(!is_success(&write), "a shard must not accept writes before its import: {write:?}");
    assert!(!matches!(write, Reply::Failed(RequestError::UnknownDatabase { .. })));
    world[SOLO].archived = archived;
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

#[test]
fn dynamic_importer_is_not_removed_before_its_import_finishes() {
    let (mut world, _) = partitioned_clusters(&[0]);
    for number in 0..4 {
        world.add(&format!("n{number}"), dynamic());
    }
    (0..3).for_each(|at| world.cut(at, SOLO));
    (0..4).for_each(|at| world.start(at));
    world.wait(SECOND * 5, |w| w.has_converged(&[0, 1, 2]) && w.has_converged(&[SOLO]));
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..20);
    let archived = join_without_files(&mut world);
    world.kill(SOLO);
    let converged = world.until(SECOND * 20, |w| w.has_converged(&[0, 1, 2]));
    assert!(converged, "the importer is away: {world:?}");
    world[SOLO].archived = archived;
    world.start(SOLO);
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

/// Checks that the import is blocked after `corrupt` makes `solo` unusable while its server is
/// down.
fn assert_unusable_database_blocks_import(corrupt: impl Fn(&mut Machine, LogId)) {
    let mut world = demo_and_solo();
    fill(&mut world, SOLO, "sound", 0..5);
    world.run(SECOND);
    let log = shard_log(&world, SOLO, "solo", "main").unwrap();
    world.kill(SOLO);
    corrupt(&mut world[SOLO], log);
    world.start(SOLO);
    world.heal();
    let is_blocked = |e: &Event| {
        matches!(e, Event::Cluster(ClusterEvent::Split { conflict: Some(Rejection::CopyUnusable { database, .. }), .. })
            if database == "solo")
    };
    world.wait(SECOND * 10, |w| w[SOLO].events.iter().any(is_blocked));
    for key in 100..120 {
        assert_done(&insert_into(&mut world, SOLO, "sound", key));
        world.run(SECOND / 2);
    }
    assert_dropped(&mut world, SOLO, "solo");
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    let keys: Vec<i64> = (0..5).chain(100..120).collect();
    await_keys_everywhere(&mut world, "sound", "main", &keys);
}

#[test]
fn unreadable_database_blocks_the_import_and_others_stay_writable() {
    assert_unusable_database_blocks_import(|machine, log| {
        machine.files.remove(&log);
    });
}

#[test]
fn import_waits_until_the_cluster_confirms_the_incarnation() {
    let mut world = demo_and_solo();
    let archived = join_without_files(&mut world);
    let log = shard_log(&world, SOLO, "solo", "main").unwrap();
    world.kill(SOLO);
    world[SOLO].archived = archived;
    // While isolated it could be a restored directory, and the others could hold newer writes.
    (0..3).for_each(|at| world.cut(at, SOLO));
    world.start(SOLO);
    world.run(SECOND * 5);
    assert_eq!(world.node(SOLO).state(), State::Returning);
    assert!(world.node(SOLO).shard(log).is_none(), "the shard was imported without confirmation");
    world.heal();
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

#[test]
fn imported_shard_is_always_pending_or_has_a_complete_copy() {
    let mut world = demo_and_solo();
    world.heal();
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..20));
    let databases = world[0].events.iter().filter_map(|event| match event {
        Event::Cluster(ClusterEvent::Configuration(config)) => config.databases.get("solo"),
        _ => None,
    });
    let shards: Vec<_> = databases.map(|database| &database.shards["main"]).collect();
    assert!(shards.iter().any(|shard| shard.bootstrap.is_some()), "the import was never pending");
    for shard in shards {
        let complete = shard.copies.values().any(|copy| copy.is_complete());
        assert!(shard.bootstrap.is_some() || complete, "the importer could be removed: {shard:?}");
    }
}

#[test]
fn token_from_before_the_import_is_stale() {
    let mut world = demo_and_solo();
    let Reply::Done { at, .. } = insert_into(&mut world, SOLO, "solo", 20) else { panic!() };
    let config = world.config(SOLO);
    let database = config.databases["solo"].id;
    let token =
        ConsistencyToken { database, log: shard_log(&world, SOLO, "solo", "main").unwrap(), at };
    world.heal();
    assert!(await_single_cluster(&mut world, 20), "{world:?}");
    await_keys_everywhere(&mut world, "solo", "main", &rows(0..21));
    let read = Op::Read(Consistency::Since(token));
    let reply = world.query(0, "solo", read, sql("SELECT k FROM t", &[]));
    assert_matches!(reply, Reply::Failed(RequestError::StaleToken { .. }));
}

/// Both clusters trust one key. The source revokes before the merge, or after the target has
/// committed the reservation.
#[test]
fn revoked_token_does_not_open_an_imported_database() {
    let key = PublicKey([7; 32]);
    let commit = |world: &mut World, at, command: HostCommand| {
        assert_matches!(change(world, at, command.into()), CommandReply::Done { .. });
    };
    for is_during_import in [false, true] {
        let mut world = demo_and_solo();
        for at in [0, SOLO] {
            let add = UserChange::Add { grants: Grants::cluster(UserRole::Admin), password: None };
            commit(&mut world, at, HostCommand::User { name: "ada".to_owned(), change: add });
            let add = SigningChange::AddKey { name: "app".to_owned(), key };
            commit(&mut world, at, HostCommand::Signing(add));
        }
        if is_during_import {
            world.heal();
            world.wait(SECOND * 30, |w| (0..SOLO).any(|at| reserved(w, at, "solo")));
        }
        // No database is called `gone`, as after a drop.
        for database in ["solo", "gone"] {
            let revoke = SigningChange::Revoke { database: database.to_owned(), issued_by: 100 };
            commit(&mut world, SOLO, HostCommand::Signing(revoke));
        }
        world.heal();
        assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
        for (database, is_revoked) in [("solo", true), ("gone", true), ("demo", false)] {
            let opens = |issued| {
                let grants = Grants::from_iter([(database.to_owned(), UserRole::Reader)]);
                let name = "jwt:test".to_owned();
                let caller = Caller::Signed { name, key, grants, issued, expires: u64::MAX };
                caller.rights(world.config(0)).is_some()
            };
            assert_eq!([100, 101].map(opens), [!is_revoked, true], "{database}");
        }
    }
}

#[test]
fn isolated_importer_never_bootstraps_a_cluster() {
    let mut world = demo_and_solo();
    world.heal();
    world.await_stop(SECOND * 10, SOLO);
    (0..3).for_each(|at| world.cut(at, SOLO));
    restart_dissolved(&mut world);
    world.run(SECOND * 20);
    assert_eq!(world.node(SOLO).state(), State::Discovering);
    assert_eq!(world.node(SOLO).cluster(), None::<ClusterId>);
    world.heal();
    assert_imported(&mut world, &(0..20).collect(), &(0..20).collect());
}

#[test]
fn offer_to_an_unreachable_coordinator_does_not_block_the_import() {
    let (mut world, _) = partitioned_clusters(&[3, 1, 2]);
    fill(&mut world, 0, "demo", 0..5);
    fill(&mut world, SOLO, "solo", 0..20);
    // Only the empty cluster's follower is reachable.
    let other = if coordinator(&world, 4) == 4 { 5 } else { 4 };
    reconnect(&mut world, &[SOLO], &[other]);
    world.wait(SECOND * 5, |w| !w.config(SOLO).absorbed.is_empty());
    reconnect(&mut world, &[SOLO], &[0, 1, 2]);
    assert!(until_merged(&mut world, 80, |w| w.has_converged(&[0, 1, 2, SOLO])), "{world:?}");
    let complete =
        |w: &World| (0..4).all(|at| online_keys(w, at, "solo", "main") == Some(rows(0..20)));
    world.wait(SECOND * 10, complete);
}
