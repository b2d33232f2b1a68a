//! Recovery from a committed entry that fails on every copy.

use super::*;

/// Commits keys 0 to 9, then replays them in one batch in which key 5 fails on the first
/// `poisoned` servers. Returns the index of that entry.
fn replay_with_failure(servers: usize, poisoned: usize) -> (World, LogId, Index) {
    let (mut world, log) = demo(servers);
    let entries: Vec<Index> =
        (0..10).map(|key| write(&mut world, 0, insert(key)).applied_at().unwrap().index).collect();
    world.run(SECOND);
    for at in 0..servers {
        world.kill(at);
        let machine = &mut world[at];
        let files = machine.files.get_mut(&log).unwrap();
        files.generations.values_mut().for_each(MemoryEngine::lose_power);
        machine.poisoned = Some(entries[5]).filter(|_| at < poisoned);
        // The search for the restore entry has to read the log from disk.
        machine.config.limits.window.entries_max = 2;
    }
    (0..servers).for_each(|at| world.start(at));
    world.run(SECOND * 3);
    (world, log, entries[5])
}

fn backup(world: &World, log: LogId) -> Vec<u8> {
    let generation = world.node(0).backup_source(log).expect("a backup is possible");
    world[0].files[&log].generations[&generation].to_file()
}

fn start_restore(world: &mut World, log: LogId, file: Vec<u8>) -> CommandId {
    let upload = world.next_command;
    world[0].files.entry(log).or_default().uploads.insert(upload, file);
    world.command(0, restore_demo(upload, SECOND * 120))
}

pub(super) fn restore(world: &mut World, log: LogId, file: Vec<u8>) {
    let id = start_restore(world, log, file);
    world.wait(SECOND * 121, |w| w[0].replies.contains_key(&id));
    assert_restored(&world[0].replies[&id]);
}

fn assert_recovered(world: &mut World, log: LogId, kept: i64) {
    let servers = world.machines.len();
    world.run(SECOND * 3);
    world.wait(SECOND * 30, |w| online_count(w, 0, "demo") == servers);
    assert_done(&write(world, 0, insert(100)));
    world.run(SECOND);
    for at in 0..servers {
        assert_eq!(keys(world, at, log), (0..kept).chain([100]).collect::<Vec<_>>());
        assert_eq!(world.node(at).inspector().stuck_shard(log), None);
    }
}

#[test]
fn copies_stop_just_before_the_failed_entry_until_an_operator_restores() {
    for servers in [1, 2, 3] {
        let (mut world, log, failed) = replay_with_failure(servers, servers);
        world.run(SECOND * 40);
        for at in 0..servers {
            assert_eq!(keys(&world, at, log), [0, 1, 2, 3, 4]);
            let stuck = world.node(at).inspector().stuck_shard(log).unwrap();
            assert_eq!((stuck.applied.next(), stuck.unapplied_write_entries), (failed, Some(5)));
            for kind in [Op::Write, Op::Read(Consistency::Local)] {
                let id = world.sql(at, "demo", kind, Work::default());
                let expected = Reply::Failed(RequestError::Unavailable(stuck.to_string()));
                assert_eq!(await_reply(&mut world, at, id), expected);
            }
        }
        let file = backup(&world, log);
        restore(&mut world, log, file);
        assert_recovered(&mut world, log, 5);
    }
}

#[test]
fn a_majority_that_applies_the_entry_repairs_the_other_copy_without_loss() {
    let (mut world, log, _) = replay_with_failure(3, 1);
    assert_recovered(&mut world, log, 10);
}

#[test]
fn a_slow_restore_is_not_interrupted_by_handovers() {
    let (mut world, log, _) = replay_with_failure(3, 3);
    world.machines.iter_mut().for_each(|machine| machine.file_latency = SECOND * 3);
    let file = backup(&world, log);
    restore(&mut world, log, file);
    assert_recovered(&mut world, log, 5);
}

#[test]
fn a_committed_restore_completes_after_all_servers_restart() {
    for servers in [1, 3] {
        for delay in 0..6 {
            let (mut world, log, _) = replay_with_failure(servers, servers);
            let file = backup(&world, log);
            start_restore(&mut world, log, file);
            let committed = |w: &World| {
                (0..servers).map(|at| w.node(at)).any(|node| {
                    let commit = node.shard(log).unwrap().log().commit();
                    node.restore_progress(log).flatten().is_some_and(|entry| entry.index <= commit)
                })
            };
            world.wait(SECOND * 10, committed);
            world.run(STEP * delay);
            (0..servers).for_each(|at| world.crash(at, 0));
            (0..servers).for_each(|at| world.start(at));
            assert_recovered(&mut world, log, 5);
        }
    }
}

#[test]
fn a_server_that_missed_the_restore_gets_a_snapshot() {
    let (mut world, log, _) = replay_with_failure(3, 3);
    world.kill(2);
    world.run(SECOND * 2);
    assert_eq!(world.node(0).inspector().stuck_shard(log).unwrap().unreachable, ["n2"]);
    let file = backup(&world, log);
    restore(&mut world, log, file);
    world.start(2);
    assert_recovered(&mut world, log, 5);
}

#[test]
fn a_restore_works_when_every_database_file_is_missing() {
    let (mut world, log, _) = replay_with_failure(3, 0);
    let file = backup(&world, log);
    for at in 0..3 {
        world.kill(at);
        world[at].files.clear();
    }
    (0..3).for_each(|at| world.start(at));
    world.run(SECOND * 3);
    assert_eq!(world.node(0).backup_source(log), None);
    restore(&mut world, log, file);
    assert_recovered(&mut world, log, 10);
}
