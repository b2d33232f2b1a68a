//! Restores on complete nodes: either all copies take the file's content at one log entry, or
//! nothing changes.

use super::*;

/// A database file with the table `t` and these keys.
pub(crate) fn file(keys: std::ops::Range<i64>) -> Vec<u8> {
    let mut database = MemoryEngine::default();
    let mut batch = vec![sql(TABLE, &[])];
    batch.extend(keys.map(insert));
    database.execute(&batch, &SqlLimits::default()).unwrap();
    database.commit(Position { index: Index(1), term: Term(1) }, &[]).unwrap();
    database.to_file()
}

const FILE: std::ops::Range<i64> = 500..560;

/// Uploads a file to a node and starts restoring `demo` from it.
fn start_restore(world: &mut World, at: usize, content: Vec<u8>) -> CommandId {
    let log = log(world, at, "demo");
    let number = 77;
    world[at].files.entry(log).or_default().uploads.insert(number, content);
    world.command(at, restore_demo(number, SECOND * 5))
}

fn await_restore(world: &mut World, at: usize, id: CommandId) -> CommandReply {
    world.wait(SECOND * 8, |w| w[at].replies.contains_key(&id));
    world[at].replies[&id].clone()
}

#[test]
fn upload_is_kept_open_for_a_copy_with_a_slow_disk() {
    let (mut world, log) = with_small_chunks(3);
    let source = (0..3).find(|at| owner(&world, log) != Some(*at)).unwrap();
    let slow = (0..3).find(|at| *at != source && owner(&world, log) != Some(*at)).unwrap();
    let upload = Upload { node: world.id(source), number: 77 };
    let files = world[source].files.get_mut(&log).unwrap();
    files.uploads.insert(upload.number, file(FILE));
    world[slow].file_latency = SECOND * 60;
    let id = world.command(source, restore_demo(upload.number, SECOND * 200));
    world.run(SECOND);
    world[slow].file_latency = STEP;
    world.run(SECOND * 70);
    assert_restored(&world[source].replies[&id]);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), FILE.collect::<Vec<_>>(), "{at}"));
    assert!(world[slow].files[&log].backups.len() == 1, "the slow copy used its staged file");
}

pub(crate) fn restore(world: &mut World, at: usize, content: Vec<u8>) -> CommandReply {
    let id = start_restore(world, at, content);
    await_restore(world, at, id)
}

fn with_small_chunks(count: usize) -> (World, LogId) {
    let mut world = demo(count).0;
    insert_keys(&mut world, 0, 0..20);
    world.run(SECOND);
    for machine in &mut world.machines {
        machine.config.shards.as_mut().unwrap().chunk_bytes = 64;
    }
    (0..count).for_each(|machine| world.kill(machine));
    (0..count).for_each(|machine| world.start(machine));
    world.wait(SECOND * 5, |w| all_online(w, count));
    world.run(SECOND);
    let log = log(&world, 0, "demo");
    (world, log)
}

/// Three servers, the shard's log and its owner.
fn three_servers() -> (World, LogId, usize) {
    let (world, log) = with_small_chunks(3);
    let owner = owner(&world, log).unwrap();
    (world, log, owner)
}

fn has_open_copy(world: &World, at: usize) -> bool {
    let log = shard_log(world, at, "demo", "main");
    log.and_then(|log| world.node(at).shard(log)).is_some_and(|stored| stored.is_open())
}

/// Whether all copies are open and online.
fn all_online(world: &World, count: usize) -> bool {
    (0..count).all(|at| has_open_copy(world, at)) && online_count(world, 0, "demo") == count
}

fn owner(world: &World, log: LogId) -> Option<usize> {
    (0..world.machines.len()).find(|at| {
        let node = world[*at].node.as_ref();
        node.and_then(|n| n.shard(log)).is_some_and(|stored| stored.log().is_established_leader())
    })
}

fn lsn(world: &World, at: usize, log: LogId) -> Position {
    world[at].engine(log).position()
}

/// Asserts that all copies have the same hash.
fn assert_copies_equal(world: &World, log: LogId) {
    let first = world[0].engine(log).hash();
    for machine in &world.machines {
        assert_eq!(machine.engine(log).hash(), first);
    }
}

/// Asserts that all copies hold entirely the old or entirely the new content, followed by a new
/// write.
fn assert_converged(world: &mut World, log: LogId, restored: bool) {
    let count = world.machines.len();
    world.wait(SECOND * 20, |w| all_online(w, count) && owner(w, log).is_some());
    assert_done(&write(world, 0, insert(9000)));
    world.run(SECOND * 3);
    assert_copies_equal(world, log);
    let stored = keys(world, 0, log);
    let old: Vec<i64> = (0..20).chain([9000]).collect();
    let new: Vec<i64> = FILE.chain([9000]).collect();
    match restored {
        true => assert_eq!(stored, new),
        false => assert!(stored == old || stored == new, "{stored:?}"),
    }
    for machine in &world.machines {
        let files = &machine.files[&log];
        assert_eq!(files.generations.len(), 1, "old generations are archived");
    }
}

#[test]
fn restore_replaces_all_copies_and_keeps_the_log_index_increasing() {
    for count in [1, 2, 3] {
        for at in 0..count {
            let (mut world, log) = with_small_chunks(count);
            let before = lsn(&world, at, log);
            let reply = restore(&mut world, at, file(FILE));
            let CommandReply::Restored { at: entry, .. } = reply else { panic!("{reply:?}") };
            assert!(entry.index > before.index, "{entry:?} {before:?}");
            world.run(SECOND);
            for machine in &world.machines {
                assert_eq!(machine.engine(log).position(), entry);
                let files = &machine.files[&log];
                assert_eq!(files.backups.len(), 1, "the old content is kept");
                assert_eq!(files.backups[0].1.table("t").len(), 20);
                assert!(files.staged.is_empty() && files.staging.is_none());
            }
            assert_eq!(keys(&world, at, log), FILE.collect::<Vec<i64>>());
            assert_converged(&mut world, log, true);
        }
    }
}

#[test]
fn restore_discards_earlier_writes_and_keeps_later_ones() {
    let (mut world, log) = with_small_chunks(3);
    let mut key = 1000;
    let id = start_restore(&mut world, 1, file(FILE));
    let mut acked = Vec::new();
    while !world[1].replies.contains_key(&id) {
        match write(&mut world, 0, insert(key)) {
            Reply::Done { at, .. } => acked.push((at, key)),
            other => panic!("{other:?}"),
        }
        key += 1;
        assert!(key < 3000, "{world:?}");
    }
    for _ in 0..10 {
        let Reply::Done { at, .. } = write(&mut world, 2, insert(key)) else { panic!() };
        acked.push((at, key));
        key += 1;
    }
    let CommandReply::Restored { at: entry, .. } = await_restore(&mut world, 1, id) else {
        panic!("the restore failed")
    };
    world.run(SECOND);
    let later_keys = acked.iter().filter(|(at, _)| at.index > entry.index).map(|(_, key)| *key);
    let expected: Vec<i64> = FILE.chain(later_keys).collect();
    assert_eq!(keys(&world, 0, log), expected);
    let precedes = acked.iter().any(|(at, _)| at.index < entry.index);
    assert!(precedes, "some writes precede the restore");
    assert_copies_equal(&world, log);
}

#[test]
fn crash_at_any_step_leaves_entirely_the_old_or_the_new_content() {
    for role in 0..3 {
        let mut ever_restored = false;
        for steps in 0.. {
            let (mut world, log, owner) = three_servers();
            // The file is uploaded to a follower.
            let at = (owner + 1) % 3;
            let victim = [owner, at, (owner + 2) % 3][role];
            let id = start_restore(&mut world, at, file(FILE));
            (0..steps).for_each(|_| world.run(STEP));
            let outcome = world[at].replies.get(&id).cloned();
            world.crash(victim, steps % 3);
            world.run(SECOND / 10);
            world.start(victim);
            let outcome = match (&outcome, victim == at) {
                (Some(outcome), _) => Some(outcome.clone()),
                (None, true) => None,
                (None, false) => Some(await_restore(&mut world, at, id)),
            };
            let restored = outcome
                .as_ref()
                .is_some_and(|reply| matches!(reply, CommandReply::Restored { .. }));
            ever_restored |= restored;
            assert_converged(&mut world, log, restored);
            let stored = keys(&world, 0, log);
            if let Some(CommandReply::Failed(error)) = &outcome
                && !matches!(error, CommandError::Shard(RequestError::OutcomeUnknown))
                && !matches!(error, CommandError::Shard(RequestError::CommittedBelowQuorum { .. }))
            {
                assert_eq!(stored.len(), 21, "the restore failed but was applied: {error}");
            }
            if restored && steps > 60 {
                break;
            }
            assert!(steps < 600, "the restore never finishes");
        }
        assert!(ever_restored);
    }
}

#[test]
fn committed_restore_survives_the_loss_of_the_owner() {
    let (mut world, log, owner) = three_servers();
    let at = (owner + 1) % 3;
    start_restore(&mut world, at, file(FILE));
    let committed = |w: &World| {
        let entry = w.probe(owner).restore_entry(log);
        entry.is_some_and(|e| w.shard(owner, log).log().commit() >= e.index)
    };
    world.wait(SECOND * 5, committed);
    world.kill(owner);
    world[owner].files.clear();
    let others_open = |w: &World| (0..3).filter(|m| *m != owner).all(|m| has_open_copy(w, m));
    world.run(SECOND * 3);
    world.wait(SECOND * 5, others_open);
    for other in (0..3).filter(|m| *m != owner) {
        assert_eq!(keys(&world, other, log), FILE.collect::<Vec<i64>>());
    }
    world.start(owner);
    assert_converged(&mut world, log, true);
}

#[test]
fn copy_without_the_staged_file_gets_a_snapshot() {
    let (mut world, log, owner) = three_servers();
    let away = (owner + 1) % 3;
    world.kill(away);
    world.run(SECOND);
    assert_restored(&restore(&mut world, owner, file(FILE)));
    world.start(away);
    assert_converged(&mut world, log, true);
    let fetched = |event: &Event| matches!(event, Event::TransferCompleted { .. });
    assert_eq!(world[away].events.iter().filter(|e| fetched(e)).count(), 1);
}

#[test]
fn staged_file_survives_a_restart() {
    let (mut world, log, owner) = three_servers();
    let late = (owner + 1) % 3;
    let id = start_restore(&mut world, owner, file(FILE));
    world.wait(SECOND * 5, |w| !w[late].files[&log].staged.is_empty());
    world.kill(late);
    assert_restored(&await_restore(&mut world, owner, id));
    assert_eq!(world[late].files[&log].staged.len(), 1);
    world.start(late);
    assert_converged(&mut world, log, true);
    let is_transfer = |event: &Event| matches!(event, Event::TransferStarted { .. });
    assert!(
        !world[late].events.iter().any(is_transfer),
        "the staged file makes a snapshot unnecessary"
    );
    assert!(world[late].files[&log].staged.is_empty());
}

#[test]
fn restore_needs_the_write_quorum_of_its_own_entry() {
    let (mut world, log) = with_small_chunks(3);
    let all_of = |names: &[&str]| Settings { write_quorum: QuorumRule::All, ..places(names) };
    configure(&mut world, 0, all_of(&["n0", "n1", "n2"]));
    world.run(SECOND * 2);
    let owner = owner(&world, log).unwrap();
    let late = (owner + 1) % 3;
    let id = start_restore(&mut world, owner, file(FILE));
    world.wait(SECOND * 5, |w| !w[late].files[&log].staged.is_empty());
    // This copy has staged the file but is slow to install it.
    world[late].file_latency = SECOND * 600;
    world.wait(SECOND * 5, |w| w.probe(owner).restore_entry(log).is_some());
    let remaining: Vec<String> =
        (0..3).filter(|at| *at != late).map(|at| format!("n{at}")).collect();
    configure(&mut world, owner, all_of(&remaining.iter().map(String::as_str).collect::<Vec<_>>()));
    let shrunk = |w: &World| {
        let stored = w.shard(owner, log).log().membership();
        !stored.is_joint() && stored.incoming.voters.len() == 2
    };
    world.wait(SECOND * 3, shrunk);
    let reply = await_restore(&mut world, owner, id);
    assert_matches!(
        reply,
        CommandReply::Failed(CommandError::Shard(RequestError::CommittedBelowQuorum { .. }))
    );
    assert_eq!(keys(&world, owner, log), FILE.collect::<Vec<i64>>());
}

#[test]
fn concurrent_restore_is_rejected() {
    let (mut world, log) = with_small_chunks(3);
    let first = start_restore(&mut world, 0, file(FILE));
    world.run(STEP * 3);
    let second = restore(&mut world, 1, file(0..3));
    assert_eq!(second, CommandReply::Failed(CommandError::Restoring));
    assert_restored(&await_restore(&mut world, 0, first));
    assert_converged(&mut world, log, true);
    // A new restore is allowed after the first has finished.
    assert_restored(&restore(&mut world, 1, file(FILE)));
    assert_converged(&mut world, log, true);
}

#[test]
fn dropping_the_database_during_a_restore_leaves_no_busy_timer() {
    let (mut world, log) = with_small_chunks(1);
    world[0].file_latency = SECOND;
    let id = start_restore(&mut world, 0, file(FILE));
    world.run(SECOND / 2);
    world.command(0, Command::Change(drop_database("demo")));
    world.wait(SECOND, |w| w.node(0).shard(log).is_none());
    assert_eq!(
        world[0].replies[&id],
        CommandReply::Failed(CommandError::Shard(RequestError::OutcomeUnknown))
    );
    world.run(SECOND * 5);
    let sleeps = (0..20).any(|_| {
        world.run(STEP * 7);
        world.node(0).next_timeout().is_some_and(|at| at > world.now + STEP * 5)
    });
    assert!(sleeps, "the node wakes every millisecond");
}

#[test]
fn invalid_file_is_rejected_and_changes_nothing() {
    let (mut world, log) = with_small_chunks(3);
    let before = lsn(&world, 0, log);
    let reply = restore(&mut world, 1, vec![255; 300]);
    let CommandReply::Failed(CommandError::NotStaged(reason)) = &reply else { panic!("{reply:?}") };
    assert!(reason.contains("the file is not a database"), "{reason}");
    world.run(SECOND);
    assert_eq!(lsn(&world, 0, log), before);
    for machine in &world.machines {
        assert!(machine.files[&log].staged.is_empty());
        assert!(machine.files[&log].backups.is_empty());
    }
}

#[test]
fn restore_tolerates_a_full_disk_only_on_a_minority() {
    for full in [1, 2] {
        let (mut world, log, owner) = three_servers();
        for other in 1..=full {
            let other = (owner + other) % 3;
            let files = world[other].files.get_mut(&log).unwrap();
            files.fail = Some(Fault::Full("no space".into()));
        }
        let reply = restore(&mut world, owner, file(FILE));
        match full {
            1 => assert_restored(&reply),
            _ => {
                let refused = matches!(&reply, CommandReply::Failed(CommandError::NotStaged(reason))
                    if reason.contains("no space"));
                assert!(refused, "{reply:?}");
                assert_eq!(keys(&world, owner, log).len(), 20);
            }
        }
        assert_converged(&mut world, log, full == 1);
        assert!(world.machines.iter().all(|m| m.files[&log].staged.is_empty()));
    }
}

#[test]
fn restore_without_a_quorum_leaves_no_staged_file() {
    let (mut world, log, owner) = three_servers();
    let id = start_restore(&mut world, owner, file(FILE));
    (0..3).filter(|m| *m != owner).for_each(|other| world.kill(other));
    let reply = await_restore(&mut world, owner, id);
    assert_matches!(reply, CommandReply::Failed(_));
    (0..3).filter(|m| *m != owner).for_each(|other| world.start(other));
    assert_converged(&mut world, log, false);
    assert_eq!(keys(&world, 0, log).len(), 21);
    // A later term guarantees that no entry refers to the staged file.
    assert!(world.machines.iter().all(|m| m.files[&log].staged.is_empty()), "{world:?}");
}

#[test]
fn token_from_before_a_restore_is_still_valid() {
    let (mut world, _) = with_small_chunks(3);
    let Reply::Done { at, .. } = write(&mut world, 0, insert(300)) else { panic!() };
    assert_restored(&restore(&mut world, 2, file(FILE)));
    let all = select_all();
    for machine in 0..3 {
        let read = Op::Read(Consistency::AtLeast(at));
        assert_done(&world.query(machine, "demo", read, all.clone()));
    }
}
