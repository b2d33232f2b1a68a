//! Cloned and restored data directories, one-way partitions, and what nodes report about them.

use super::*;

/// Neither the incarnations nor the configuration log reveal this rollback. If the lagging node
/// elected the restored one, acknowledged writes would be lost.
#[test]
fn rollback_within_an_incarnation_is_detected_from_a_shard_log() {
    // Test with the leader still leading and after it has stepped down, and with the log truncated
    // or missing.
    for (down, log_lost) in [(0, false), (0, true), (2, false)] {
        let (mut world, log) = online_with_rows(&Settings::default());
        let leader = owner(&world, log);
        let lagging = (0..3).find(|n| *n != leader && *n != coordinator(&world, 0)).unwrap();
        let voter = 3 - leader - lagging;
        world.run(SECOND);
        let mut old = world[voter].disk.clone();
        let files = world[voter].files.clone();
        [leader, voter].into_iter().for_each(|other| world.cut(other, lagging));
        insert_keys(&mut world, leader, 20..25);
        world.kill(voter);
        let end = |disk: &Recovered| disk.logs[&LogId::CONFIGURATION].end();
        assert_eq!(end(&old), end(&world[voter].disk), "the configuration log is unchanged");
        if log_lost {
            old.logs.remove(&log);
        }
        (world[voter].disk, world[voter].files) = (old, files);
        world.run(SECOND * down);
        world.start(voter);
        let ended = world.until(SECOND * 2, |w| w[voter].stopped.is_some());
        assert!(ended, "{down} {log_lost}: {world:?}");
        let reason = world[voter].stopped.clone();
        // A node that initializes the missing log again has a write of its own.
        assert_matches!(
            reason,
            Some(StopReason::StaleDisk(StaleReason::WritesMissing(_) | StaleReason::Diverged))
        );
        world.heal();
        world.wait(SECOND * 10, |w| [leader, lagging].iter().all(|n| keys(w, *n, log).len() == 25));
    }
}

/// Models restoring all machines from disk snapshots taken at different times under writes.
#[test]
fn node_with_entries_lost_by_all_others_stops_and_keeps_them() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let old = [0, 1, 2].map(|n| {
        for key in 0..5 {
            assert_done(&write(&mut world, n, insert(20 + 5 * n as i64 + key)));
        }
        world.run(SECOND);
        (world[n].disk.clone(), world[n].files.clone())
    });
    (0..3).for_each(|n| world.kill(n));
    for (n, (disk, files)) in old.into_iter().enumerate() {
        (world[n].disk, world[n].files) = (disk, files);
        // As if each snapshot had been taken before its node stored the latest marks.
        world[n].disk.peers.values_mut().for_each(|record| record.marks.clear());
    }
    let before = world[2].disk.clone();
    [0, 1].into_iter().for_each(|n| world.start(n));
    world.run(SECOND * 3);
    assert_done(&write(&mut world, 0, insert(100)));
    world.start(2);
    world.await_stop(SECOND * 5, 2);
    let reason = world[2].stopped.clone();
    assert_matches!(reason, Some(StopReason::CommittedEntryLost { log: id, .. }) if *id == log);
    assert_eq!(world[2].disk.logs[&log].end(), before.logs[&log].end());
    world.run(SECOND);
    for remaining in 0..2 {
        let urgent = world.node(remaining).conditions().remove(0);
        assert_eq!(urgent.subject, Subject::Server("n2".to_owned()));
        assert_matches!(urgent.cause, Cause::LogConflict { log, .. } if log == "demo/main");
    }
}

/// Otherwise a restored directory would write different entries with the same index and term as
/// before.
#[test]
fn single_server_never_reuses_a_term_after_a_restore() {
    let (mut world, log) = demo(1);
    let old = (world[0].disk.clone(), world[0].files.clone());
    let terms: BTreeSet<_> = (0..4)
        .map(|_| {
            world.kill(0);
            (world[0].disk, world[0].files) = old.clone();
            world.start(0);
            world.run(SECOND);
            assert_done(&write(&mut world, 0, insert(1)));
            world.shard(0, log).log().term()
        })
        .collect();
    assert_eq!(terms.len(), 4, "{terms:?}");
}

#[test]
fn deleted_log_of_a_dropped_database_is_not_a_rollback() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let isolated = owner(&world, log);
    let others: Vec<usize> = (0..3).filter(|n| *n != isolated).collect();
    others.iter().for_each(|other| world.cut(isolated, *other));
    let new_leader = |w: &World| {
        let leader = w.config_log(others[0]).leader();
        leader.is_some_and(|leader| leader != w.id(isolated))
    };
    world.wait(SECOND * 5, new_leader);
    world.command(others[0], Command::Change(drop_database("demo")));
    world.wait(SECOND * 5, |w| others.iter().all(|n| !w[*n].disk.logs.contains_key(&log)));
    world.run(SECOND * 10);
    // After its restart, this node knows of the drop only from its disk.
    world.kill(others[1]);
    world.start(others[1]);
    assert!(world.node(isolated).shard(log).is_some());
    world.heal();
    world.converge(SECOND * 20, &[0, 1, 2]);
    assert!(world.node(isolated).shard(log).is_none());
}
