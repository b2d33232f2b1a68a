//! Recovery from a committed entry that fails on every copy.

use super::corrupt_logs::corrupt_log;
use super::*;
use quorate_node::transfer::CopyProgress;

/// Commits keys 0 to 9, then replays them in one batch in which key 5 fails on the first
/// `poisoned` servers. Returns the index of that entry.
fn replay_with_failure(servers: usize, poisoned: usize) -> (World, LogId, Index) {
    let (world, log) = demo(servers);
    replay_on(world, log, servers, poisoned)
}

/// Like [`replay_with_failure`], on the first `servers` machines of `world`.
fn replay_on(
    mut world: World,
    log: LogId,
    servers: usize,
    poisoned: usize,
) -> (World, LogId, Index) {
    let entries: Vec<Index> =
        (0..10).map(|key| write(&mut world, 0, insert(key)).applied_at().unwrap().index).collect();
    world.run(SECOND);
    for at in 0..servers {
        world.kill(at);
        let machine = &mut world[at];
        let files = machine.files.get_mut(&log).unwrap();
        files.generations.values_mut().for_each(MemoryEngine::lose_power);
        machine.poisoned = (at < poisoned).then_some(entries[5]);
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

pub(crate) fn restore(world: &mut World, log: LogId, file: Vec<u8>) {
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
        assert_eq!(world.probe(at).stuck_shard(log), None);
    }
}

#[test]
fn copies_stop_just_before_the_failed_entry_until_an_operator_restores() {
    for servers in [1, 2, 3] {
        let (mut world, log, failed) = replay_with_failure(servers, servers);
        world.run(SECOND * 40);
        for at in 0..servers {
            assert_eq!(keys(&world, at, log), [0, 1, 2, 3, 4]);
            let stuck = world.probe(at).stuck_shard(log).unwrap();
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
                    Probe(node).restore_entry(log).is_some_and(|entry| entry.index <= commit)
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
    assert_eq!(world.probe(0).stuck_shard(log).unwrap().unreachable, ["n2"]);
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

/// A shard that is stuck on three servers. It is also placed on a fourth, which has been down since
/// before it was created.
fn stuck_without_a_fourth_server(settings: &Settings) -> (World, LogId) {
    let mut world = cluster(4, &Defaults::default());
    world.run(SECOND);
    world.kill(3);
    world.wait(SECOND * 10, |w| status_of(w, 0, 3) == Some(ServerStatus::Away));
    create_demo_with_table(&mut world, 0, settings);
    let log = log(&world, 0, "demo");
    let (world, ..) = replay_on(world, log, 3, 3);
    assert_eq!(unreachable_copies(&world, log), Some(1));
    (world, log)
}

/// The number of copies that the first server cannot reach, if it finds the shard stuck.
fn unreachable_copies(world: &World, log: LogId) -> Option<usize> {
    world.probe(0).stuck_shard(log).map(|stuck| stuck.unreachable.len())
}

#[test]
fn a_transfer_that_no_donor_has_accepted_does_not_hide_a_stuck_shard() {
    let (mut world, log, _) = replay_with_failure(3, 3);
    for (total, expected) in [(0, Some(0)), (100, None)] {
        let progress = CopyProgress { total, ..CopyProgress::from(world.id(1)) };
        report_copy(&mut world, (2, 0), log, (CopyState::Receiving(progress), 0));
        assert_eq!(unreachable_copies(&world, log), expected);
    }
}

#[test]
fn an_outdated_copy_that_is_not_deployed_does_not_hide_a_stuck_shard() {
    let settings = Settings { auto_deploy: false, ..Settings::default() };
    let (mut world, log) = stuck_without_a_fourth_server(&settings);
    world.start(3);
    world.run(SECOND * 2);
    for (applied, expected) in [(1, Some(0)), (100, None)] {
        report_copy(&mut world, (3, 0), log, (CopyState::Healthy, applied));
        assert_eq!(unreachable_copies(&world, log), expected);
    }
}

#[test]
fn a_server_in_another_cluster_does_not_hide_a_stuck_shard() {
    let (mut world, log) = stuck_without_a_fourth_server(&Settings::default());
    recover_and_start(&mut world, 3);
    world.wait(SECOND * 5, |w| w.probe(0).cluster().view().links.info(w.id(3)).is_some());
    assert_eq!(unreachable_copies(&world, log), Some(1));
}

#[test]
fn a_stuck_shard_is_reported_without_word_from_a_damaged_server() {
    let (mut world, log) = stuck_without_a_fourth_server(&Settings::default());
    corrupt_log(&mut world, 3, LogId::CONFIGURATION, 0);
    world.start(3);
    world.wait(SECOND * 5, |w| unreachable_copies(w, log) == Some(0));
}

#[test]
fn a_shard_is_reported_as_stuck_while_it_moves_to_other_servers() {
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    world.run(SECOND);
    world.kill(3);
    configure(&mut world, 0, places(&["n3"]));
    let (world, ..) = replay_on(world, log, 3, 3);
    assert_eq!(unreachable_copies(&world, log), Some(1));
}
