//! Snapshots of a data directory that start beside their original, or in its place.

use super::*;
use quorate_node::raft::history::RECENT_INCARNATIONS_MAX;
use quorate_node::transfer::memory::MemoryFiles;

type Image = (Recovered, BTreeMap<LogId, MemoryFiles>);

fn snapshot(world: &World, at: usize) -> Image {
    (world[at].disk.clone(), world[at].files.clone())
}

/// Starts a snapshot of `original` on a new machine that cannot reach those in `cut`.
fn start_copy(world: &mut World, original: usize, image: Image, cut: &[usize]) -> usize {
    let copy = world.add(&format!("n{original}"), Defaults::default());
    (world[copy].disk, world[copy].files) = image;
    world[copy].files.values_mut().for_each(MemoryFiles::kill);
    world.partition(cut, &[copy]);
    world.start(copy);
    copy
}

/// Three servers with 20 rows. Returns the owner or a follower first, and then the other two.
fn servers(is_owner: bool) -> (World, LogId, [usize; 3]) {
    let (mut world, log) = online_with_rows(&Settings::default());
    world.run(SECOND * 2);
    let first = owner(&world, log) + usize::from(!is_owner);
    (world, log, [0, 1, 2].map(|n| (first + n) % 3))
}

#[track_caller]
fn await_stale(world: &mut World, at: usize) -> StaleReason {
    match world.await_stop(SECOND * 10, at) {
        StopReason::StaleDisk(reason) => reason,
        other => panic!("{other:?}"),
    }
}

/// Heals the network, and checks that the three servers run and have the rows `0..count`.
#[track_caller]
fn assert_unharmed(world: &mut World, count: i64) {
    world.heal();
    world.run(SECOND * 8);
    assert_eq!([0, 1, 2].map(|n| world[n].stopped.clone()), [None, None, None]);
    await_keys(world, &[0, 1, 2], count);
    (0..3).for_each(|n| assert_eq!(world.node(n).conditions(), []));
}

#[track_caller]
fn await_keys(world: &mut World, servers: &[usize], count: i64) {
    let has_all = |w: &World, n: &usize| online_keys(w, *n, "demo", "main") == Some(rows(0..count));
    world.wait(SECOND * 10, |w| servers.iter().all(|n| has_all(w, n)));
}

fn conflicts(world: &World, at: usize) -> Vec<Condition> {
    let mut all = world.node(at).conditions();
    all.retain(|c| c.kind().code == "log_conflict" && c.kind().severity == Severity::Critical);
    all
}

#[test]
fn server_that_is_cut_off_refuses_a_snapshot_that_lacks_what_it_has_seen() {
    for (is_owner, restarts) in [(true, false), (true, true), (false, false), (false, true)] {
        let (mut world, _, [a, b, c]) = servers(is_owner);
        let image = snapshot(&world, a);
        insert_keys(&mut world, a, 20..21);
        world.run(SECOND * 2);
        world.partition(&[a, b], &[c]);
        world.run(SECOND * 5);
        insert_keys(&mut world, a, 21..30);
        if restarts {
            world.crash(c, 0);
            world.start(c);
        }
        let copy = start_copy(&mut world, a, image, &[a, b]);
        assert_matches!(await_stale(&mut world, copy), StaleReason::WritesMissing(_));
        assert_unharmed(&mut world, 30);
    }
}

#[test]
fn outdated_snapshot_stops_and_its_original_continues() {
    for is_owner in [true, false] {
        let (mut world, _, [a, ..]) = servers(is_owner);
        let image = snapshot(&world, a);
        insert_keys(&mut world, a, 20..25);
        let copy = start_copy(&mut world, a, image, &[a]);
        insert_keys(&mut world, a, 25..30);
        await_stale(&mut world, copy);
        assert_unharmed(&mut world, 30);
    }
}

#[test]
fn snapshot_that_lacks_nothing_does_not_displace_a_running_server() {
    reaches!(IncarnationChallenged);
    for is_owner in [true, false] {
        let (mut world, _, [a, ..]) = servers(is_owner);
        let image = snapshot(&world, a);
        let copy = start_copy(&mut world, a, image, &[a]);
        await_stale(&mut world, copy);
        assert_unharmed(&mut world, 20);
    }
}

#[test]
fn snapshot_that_is_restored_in_place_stops() {
    for is_owner in [true, false] {
        let (mut world, _, [a, b, c]) = servers(is_owner);
        let image = snapshot(&world, a);
        insert_keys(&mut world, a, 20..25);
        world.kill(a);
        (world[a].disk, world[a].files) = image;
        // A supervisor may restart it more often than a hello has room for.
        for _ in 0..RECENT_INCARNATIONS_MAX + 2 {
            world.start(a);
            await_stale(&mut world, a);
        }
        await_keys(&mut world, &[b, c], 25);
    }
}

#[test]
fn server_without_a_link_to_the_original_goes_by_what_the_others_report() {
    for (is_owner, count) in [(true, 20), (true, 25), (false, 20)] {
        let (mut world, _, [a, b, c]) = servers(is_owner);
        world.cut(a, c);
        world.run(SECOND * 8);
        let image = snapshot(&world, a);
        insert_keys(&mut world, a, 20..count);
        world.run(SECOND * 2);
        let copy = start_copy(&mut world, a, image, &[a, b]);
        world.run(SECOND * 5);
        if count == 20 {
            let accepted = world[c].disk.peers[&world.id(a)].incarnation;
            assert_eq!(accepted, world.status(a).start, "the snapshot is kept waiting");
            world.heal();
        }
        await_stale(&mut world, copy);
        assert_unharmed(&mut world, count);
    }
}

#[test]
fn outdated_report_of_a_backlogged_peer_does_not_keep_a_restarted_server_waiting() {
    let (mut world, _, [a, slow, c]) = servers(false);
    // The delay grows gradually, so that the links are never silent for long enough to close.
    for _ in 0..150 {
        world[slow].link_latency += SECOND / 10;
        world.run(SECOND / 5);
    }
    assert!(world.link_between(c, slow).is_some());
    world.restart(a);
    world.wait(SECOND * 5, |w| w[c].disk.peers[&w.id(a)].incarnation == w.status(a).start);
    insert_keys(&mut world, c, 20..21);
}

#[test]
fn original_takes_its_place_back_from_a_snapshot_that_has_promised_nothing() {
    for count in [20, 25] {
        let mut world = with_database(5, &Defaults::default(), &Settings::default());
        insert_keys(&mut world, 0, 0..20);
        let (a, witness) = (0, 4);
        world.partition(&[0, 1, 2, 3], &[witness]);
        world.run(SECOND * 10);
        let image = snapshot(&world, a);
        insert_keys(&mut world, a, 20..count);
        let copy = start_copy(&mut world, a, image, &[0, 1, 2, 3]);
        world.run(SECOND * 3);
        let accepted = world[witness].disk.peers[&world.id(a)].incarnation;
        assert_eq!(accepted, world.status(copy).start);
        world.heal();
        world.partition(&[0, 1, 2, 3], &[copy]);
        world.partition(&[1, 2, 3], &[witness]);
        await_stale(&mut world, copy);
        assert_unharmed(&mut world, count);
    }
}

#[test]
fn node_of_another_cluster_does_not_hold_the_writes_of_a_snapshot_against_its_original() {
    let (mut world, groups) = partitioned_clusters(&[3, 2]);
    let (own, others) = (&groups[0], &groups[1]);
    create_demo_with_table(&mut world, 0, &Settings::default());
    let image = snapshot(&world, 0);
    insert_keys(&mut world, 0, 0..20);
    let copy = start_copy(&mut world, 0, image, own);
    world.wait(SECOND * 10, |w| w.link_between(copy, others[0]).is_some());
    world.run(SECOND);
    let link = world.link_between(copy, others[0]).unwrap();
    world.input(
        copy,
        Input::Cluster(ClusterInput::Packet {
            link,
            bytes: encode_packet(&Packet::Cluster(ClusterPacket::Challenge)).into(),
        }),
    );
    world.run(SECOND * 3);
    world.kill(copy);
    world.heal();
    world.run(SECOND * 10);
    assert_eq!(world[0].stopped, None);
}

#[test]
fn power_failure_of_an_owner_that_has_sent_unsynced_entries_is_no_rollback() {
    for keep in 0..4 {
        let (mut world, log, [a, b, _]) = servers(true);
        world[a].sync_latency = SECOND / 10;
        world.sql(a, "demo", Op::Write, insert(20));
        let end = |w: &World, n: usize| w[n].disk.logs[&log].end();
        world.wait(SECOND, |w| end(w, b) > end(w, a));
        world.run(SECOND / 20);
        world.crash(a, keep);
        world[a].sync_latency = STEP;
        world.start(a);
        assert_unharmed(&mut world, 21);
    }
}

/// Nothing can detect this snapshot in time: it is newer than all that its witness has seen.
#[test]
fn sides_of_a_split_stay_apart_and_report_it_until_one_is_replaced() {
    reaches!(CommittedEntriesConflict);
    for changes in [0, 10] {
        let (mut world, _, [a, b, c]) = servers(true);
        let image = snapshot(&world, a);
        world.partition(&[a, b], &[c]);
        world.run(SECOND * 7);
        let copy = start_copy(&mut world, a, image, &[a, b]);
        world.run(SECOND * 8);
        insert_keys(&mut world, a, 20..30);
        insert_keys(&mut world, c, 100..101);
        // Either side may have the higher commit index.
        for id in 0..changes {
            create_database(&mut world, a, &format!("d{id}"), 100 + id, DatabaseRules::default());
        }
        world.heal();
        assert_eq!(await_stale(&mut world, copy), StaleReason::Diverged);
        world.run(SECOND * 10);
        insert_keys(&mut world, a, 30..31);
        await_keys(&mut world, &[a, b], 31);
        [a, b, c].into_iter().for_each(|n| assert_ne!(conflicts(&world, n), [], "n{n}"));

        world.kill(c);
        [a, b].into_iter().for_each(|n| world.restart(n));
        world.run(SECOND * 3);
        assert_ne!(conflicts(&world, b), [], "a restart does not clear it");
        world[c].archive_directory(Recovered::fresh(NodeId(77)));
        world.start(c);
        world.run(SECOND * 15);
        assert_unharmed(&mut world, 31);
    }
}

#[test]
fn sides_of_a_conflict_without_a_quorum_log_it_once_and_advise_no_recovery() {
    let (mut world, _, [a, b, c]) = servers(true);
    world.kill(c);
    let image = snapshot(&world, b);
    world.run(SECOND * 8);
    insert_keys(&mut world, a, 20..25);
    [a, b].into_iter().for_each(|n| world.kill(n));
    (world[b].disk, world[b].files) = image;
    [b, c].into_iter().for_each(|n| world.start(n));
    world.run(SECOND * 20);
    [a, c].into_iter().for_each(|n| world[n].events.clear());
    world.start(a);
    await_stale(&mut world, b);
    world.run(SECOND * 30);
    for n in [a, c] {
        let conflict = conflicts(&world, n)[0].report();
        let logged = world[n].events.iter().filter_map(|event| match event {
            Event::Condition { report, .. } => Some(&**report),
            _ => None,
        });
        let listed = ConditionReport::of_all(&world.node(n).conditions());
        let expected = listed.iter().filter(|it| it.code == conflict.code);
        assert_eq!(Vec::from_iter(logged), Vec::from_iter(expected));
        for report in listed.iter().filter(|it| it.severity != Severity::Info) {
            assert_eq!(report.next_step, conflict.next_step, "{report}");
        }
        let no_quorum = world.status(n).no_quorum.expect("no quorum");
        assert_eq!((no_quorum.missing.len(), no_quorum.advice), (2, None));
    }
}
