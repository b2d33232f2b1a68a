//! Moving shards, and shard leaders' requests, while servers are down, lagging or slow.

use super::*;

/// Places 20 rows on the first three of five servers. The third is down, and the others have
/// compacted the entries that it needs. Also returns their snapshot index.
fn with_lagging_voter() -> (World, LogId, Index) {
    let mut world = with_database(5, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    for at in 0..5 {
        world[at].keep_short_log();
        world.restart(at);
    }
    world.converge(SECOND * 5, &[0, 1, 2, 3, 4]);
    world.kill(2);
    let last = world[2].disk.logs[&log].entries.last().unwrap().index;
    world.run(SECOND * 7);
    insert_keys(&mut world, 0, 0..20);
    world.run(SECOND);
    let snapshot_index = world.shard(0, log).log().snapshot().index;
    assert!(snapshot_index > last, "{snapshot_index} {last}");
    (world, log, snapshot_index)
}

#[test]
fn shard_is_not_left_to_a_lagging_voter() {
    let (mut world, log, snapshot_index) = with_lagging_voter();
    world[2].file_latency = SECOND * 600;
    world.start(2);
    world.converge(SECOND * 5, &[0, 1, 2, 3, 4]);
    world.wait(SECOND * 5, |w| status_of(w, 0, 2) == Some(ServerStatus::Online));
    configure(&mut world, 0, places(&["n2"]));
    world.run(SECOND * 2);
    assert_done(&write(&mut world, 0, insert(100)));
    world.kill(2);
    assert_done(&write(&mut world, 0, insert(101)));
    world[2].file_latency = STEP;
    world.start(2);
    let sole_voter = BTreeSet::from([world.id(2)]);
    let moved = |w: &World| {
        let local = w.node(2).shard(log).filter(|local| local.applied() > snapshot_index);
        local.is_some_and(|local| local.log().membership().voters() == sole_voter)
    };
    world.wait(SECOND * 20, moved);
    assert_eq!(keys(&world, 2, log).len(), 22);
}

#[test]
fn shard_is_served_while_its_only_new_master_is_down() {
    let mut world = with_database(3, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world.kill(2);
    configure(&mut world, 0, places(&["n2"]));
    world.run(SECOND * 8);
    for (at, key) in [(0, 100), (1, 101)] {
        assert_done(&write(&mut world, at, insert(key)));
        let read = Op::Read(Consistency::AsConfigured);
        assert_done(&world.query(at, "demo", read, select_all()));
        let conditions = world.node(at).conditions();
        assert_eq!(
            Vec::from_iter(conditions.iter().map(|c| c.kind().code)),
            ["server_away", "move_blocked"]
        );
    }
}

#[test]
fn unplaced_voter_is_repaired_while_its_vote_is_needed() {
    let (mut world, log, snapshot_index) = with_lagging_voter();
    // Only one of the three voters is running when all lose their placement.
    world.kill(1);
    configure(&mut world, 0, places(&["n3", "n4"]));
    world.start(2);
    let new = [world.id(3), world.id(4)];
    let moved = |w: &World| {
        let local = w.node(3).shard(log).map(|local| local.log().membership());
        local.is_some_and(|m| !m.is_joint() && m.incoming.voters == BTreeSet::from(new))
    };
    world.wait(SECOND * 20, moved);
    assert_done(&write(&mut world, 3, insert(100)));
    assert_eq!(keys(&world, 3, log).len(), 21);
    assert!(world.shard(2, log).applied() >= snapshot_index);
}

#[test]
fn replaced_voter_is_repaired_while_its_vote_is_needed() {
    let (mut world, log, snapshot_index) = with_lagging_voter();
    // A new server takes over its name and placement, but is slow to get a copy.
    let late = world.add("n2", Defaults::default());
    world[late].file_latency = SECOND * 600;
    world.start(late);
    let (old, new) = (world.id(2), world.id(late));
    let replaced = |w: &World| {
        let config = w.config(0);
        config.servers.contains_key(&new) && !config.servers.contains_key(&old)
    };
    world.wait(SECOND * 20, replaced);
    world.kill(1);
    world.start(2);
    let repaired =
        |w: &World| w.node(2).shard(log).is_some_and(|local| local.applied() >= snapshot_index);
    world.wait(SECOND * 20, repaired);
    let voters = world.shard(0, log).log().membership().voters();
    assert!(voters.contains(&old) && !voters.contains(&new), "{voters:?}");
    assert_done(&write(&mut world, 0, insert(100)));
}

#[test]
fn repeated_leader_requests_are_deduplicated_while_commits_are_slow() {
    let (mut world, log) = demo(3);
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world.run(SECOND);
    let leader = coordinator(&world, 0);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        world[other].sync_latency = SECOND * 60;
    }
    let last = |w: &World| w.status(leader).last_index;
    let before = last(&world);
    // One copy fails and cannot be replaced, so the shard's leader keeps requesting a status
    // change.
    for machine in &mut world.machines {
        machine.files.get_mut(&log).unwrap().fail = Some(Fault::Full("no space".to_owned()));
    }
    world.mark_diverged(others[0], log);
    world.run(SECOND * 20);
    assert!((1..=3).contains(&(last(&world) - before)), "{} entries", last(&world) - before);
    assert_eq!(coordinator(&world, leader), leader);
    for machine in &mut world.machines {
        machine.sync_latency = STEP;
        machine.files.get_mut(&log).unwrap().fail = None;
    }
    world.run(SECOND * 90);
    assert_eq!(online_count(&world, leader, "demo"), 3, "{world:?}");
}

/// Each status change invalidates the pending requests for the other copies.
#[test]
fn copies_come_online_one_at_a_time_without_rejected_entries() {
    let mut world = cluster(7, &Defaults::default());
    let last = |w: &World| w.config_log(0).last_index().0;
    let before = last(&world);
    create_demo_with_table(&mut world, 0, &Settings::default());
    let began = world.now;
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 7);
    let (took, entries) = (world.now.since(began), last(&world) - before);
    // One entry per copy, plus the creation and the log initialization.
    assert!(entries <= 7 + 3, "{entries} entries");
    assert!(took < SECOND, "{took:?}");
}
