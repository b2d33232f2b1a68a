//! Corrupt logs: the node no longer knows what it acknowledged, so it must stop voting and report
//! the corruption.

use super::*;

/// Marks a stopped machine's log as corrupt and deletes its last `lost` entries.
fn corrupt_log(world: &mut World, at: usize, log: LogId, lost: usize) {
    let stored = world[at].disk.logs.get_mut(&log).expect("the log exists");
    stored.entries.truncate(stored.entries.len() - lost);
    stored.damaged = true;
}

fn reported_corrupt(world: &World, at: usize) -> Vec<LogId> {
    let logs = world[at].events.iter().filter_map(|event| match event {
        Event::Damaged { log } => Some(*log),
        _ => None,
    });
    logs.collect()
}

#[test]
fn corrupt_shard_log_is_reported_and_its_copy_is_not_online() {
    let (mut world, log) = with_rows(20, 2);
    corrupt_log(&mut world, 2, log, 5);
    world.start(2);
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 2);
    assert_eq!(reported_corrupt(&world, 2), [log]);
    assert!(world.status(2).damaged);
    let id = world.id(2);
    let copies = world.status(0).copies;
    let (.., report) = copies.iter().find(|(of, node, _)| (*of, *node) == (log, id)).unwrap();
    assert_matches!(report.state, CopyState::NeedsSnapshot(reason) if reason.contains("--new-identity"));
}

#[test]
fn copy_with_a_corrupt_log_is_not_replaced() {
    // Installing a snapshot would restart the log with less than the node has acknowledged.
    let (mut world, log) = with_rows(20, 2);
    corrupt_log(&mut world, 2, log, 5);
    let before = world[2].disk.logs[&log].clone();
    world[2].files.clear();
    world.start(2);
    world.run(SECOND * 5);
    let is_transfer = |event: &Event| matches!(event, Event::TransferStarted { .. });
    assert!(!world[2].events.iter().any(is_transfer), "{:?}", world[2].events);
    let after = &world[2].disk.logs[&log];
    assert_eq!(after.snapshot.index, before.snapshot.index);
    assert_eq!(after.hard_state, before.hard_state, "the hard state is unchanged");
}

#[test]
fn abstaining_node_reports_owners_with_the_correct_term() {
    let (mut world, log) = online_with_rows(&Settings::default());
    world.kill(2);
    corrupt_log(&mut world, 2, log, 5);
    world.start(2);
    world.run(SECOND * 2);
    let owner = world.node(0).shard(log).and_then(|shard| shard.log().leader()).expect("led");
    let owner = (0..2).find(|n| world.id(*n) == owner).expect("the owner is a healthy server");
    world.restart(owner);
    world.run(SECOND * 5);
    let mut terms = BTreeMap::new();
    for machine in &world.machines {
        for event in &machine.events {
            if let Event::Owner { log: id, node, term } = event
                && *id == log
            {
                assert_eq!(*terms.entry(*term).or_insert(*node), *node, "{term:?}");
            }
        }
    }
    let n = |n: usize| world.node(n).shard(log).expect("held").log();
    assert_eq!((n(2).leader(), n(2).term()), (n(0).leader(), n(0).term()));
    assert!(n(2).abstains() && n(0).term() > Term(1));
}

#[test]
fn node_with_a_corrupt_config_log_initializes_no_shard_log() {
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..10);
    let mut old_log = world[2].disk.logs[&LogId::CONFIGURATION].clone();
    old_log.hard_state.commit = old_log.entries.last().expect("entries").index;
    let id = world.command(0, Command::Change(drop_database("demo")));
    let closed = |w: &World| (0..3).all(|at| w.node(at).shard(log).is_none());
    world.wait(SECOND * 3, |w| w[0].replies.contains_key(&id) && closed(w));
    world.run(SECOND * 2);
    world.kill(2);
    // The readable part of the configuration log still lists the database, whose log is deleted.
    let stored = &mut world[2].disk;
    stored.logs.retain(|stored, _| *stored == LogId::CONFIGURATION);
    stored.logs.insert(LogId::CONFIGURATION, old_log);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(2);
    world.run(SECOND * 5);
    assert!(!world[2].disk.logs.contains_key(&log));
    assert_eq!(reported_corrupt(&world, 2), [LogId::CONFIGURATION]);
}

#[test]
fn corrupt_config_log_marks_all_shard_logs_corrupt() {
    let (mut world, log) = with_rows(20, 2);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 1);
    world.start(2);
    world.run(SECOND * 5);
    assert_eq!(reported_corrupt(&world, 2), [LogId::CONFIGURATION, log]);
    let stored = world.node(2).shard(log).expect("the shard is open").log();
    assert!(stored.abstains() && stored.commit() > Index::ZERO);
}
