//! Nodes on small disks.

use super::*;
use quorate_node::space::{DiskSpace, SpaceLevel};

/// A small disk, which holds a machine's shard logs and copies.
#[derive(Clone, Copy, Default)]
pub(crate) struct SmallDisk {
    /// The bytes that another program takes.
    foreign_bytes: u64,
    /// The last measurement that the node got.
    pub reported: Option<DiskSpace>,
}

pub(crate) const RESERVE: u64 = 2_000;

impl Machine {
    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        let foreign_bytes = self.small_disk?.foreign_bytes;
        let logs = self.disk.logs.iter().filter(|(log, _)| **log != LogId::CONFIGURATION);
        let entries = logs.flat_map(|(_, log)| &log.entries).map(quorate_node::raft::size_of_entry);
        let files: u64 = self.files.values().map(|files| files.disk_bytes()).sum();
        let used = entries.sum::<usize>() as u64 + files + foreign_bytes;
        let free_bytes = (16 * RESERVE).checked_sub(used).expect("no node fills its disk");
        Some(DiskSpace { free_bytes, total_bytes: 16 * RESERVE })
    }
}

fn on_small_disks(count: usize, settings: &Settings) -> (World, LogId) {
    let mut world = with_database(count, &Defaults::default(), settings);
    world.machines.iter_mut().for_each(|machine| machine.small_disk = Some(SmallDisk::default()));
    world.run(SECOND * 6);
    let log = log(&world, 0, "demo");
    (world, log)
}

/// Makes another program take all but `free_bytes` of a disk.
pub(crate) fn leave_free(world: &mut World, at: usize, free_bytes: u64) {
    let foreign_bytes = world[at].disk_space().unwrap().free_bytes - free_bytes;
    world[at].small_disk = Some(SmallDisk { foreign_bytes, reported: None });
}

pub(crate) fn has_condition(world: &World, at: usize, code: &str) -> bool {
    world.status(at).conditions.iter().any(|condition| condition.kind().code == code)
}

fn update(value: i64) -> Work {
    sql("UPDATE t SET v = ? WHERE k = ?", &[value, 0])
}

fn delete(keys: std::ops::Range<i64>) -> Work {
    let delete = |key| Statement::with("DELETE FROM t WHERE k = ?", [Value::Integer(key)]);
    Work::new(keys.map(delete).collect())
}

#[track_caller]
fn refusal(reply: Reply) -> String {
    match reply {
        Reply::Failed(RequestError::Sql(error)) if error.is_disk_full() => error.message,
        other => panic!("{other:?}"),
    }
}

/// Inserts rows until the disks are full, and returns their number.
fn fill_disks(world: &mut World) -> i64 {
    let is_refused = |key: &i64| !is_success(&write(world, 0, insert(*key)));
    (0..2_000).find(is_refused).expect("the disks fill up")
}

fn interactively(world: &mut World, statements: Work) -> Reply {
    let txn = world.begin(0, TransactionMode::Immediate);
    assert_matches!(world.run_step(0, txn, statements), Reply::Stepped { .. });
    world.commit(0, txn, None)
}

#[test]
fn retention_gives_way_to_writes() {
    reaches!(RetentionGaveWay);
    for servers in [1, 3] {
        let (mut world, log) = on_small_disks(servers, &Settings::default());
        insert_keys(&mut world, 0, 0..1);
        let term = world.shard(0, log).log().term();
        (2..1_500).for_each(|value| assert_done(&write(&mut world, 0, update(value))));
        assert_eq!(world.shard(0, log).log().term(), term, "retention alone moves no shard");
        assert!((0..servers).all(|at| world.generation(at, log) == Some(Generation(1))));
    }
}

#[test]
fn idle_shard_gives_up_its_log_when_another_program_takes_the_space() {
    let (mut world, log) = on_small_disks(1, &Settings::default());
    insert_keys(&mut world, 0, 0..1);
    (2..100).for_each(|value| assert_done(&write(&mut world, 0, update(value))));
    world.run(SECOND * 3);
    assert!(world.shard(0, log).is_idle());
    leave_free(&mut world, 0, RESERVE);
    world.wait(SECOND, |w| w[0].disk_space().unwrap().free_bytes > 3 * RESERVE);
}

#[test]
fn large_write_waits_until_retention_has_given_way() {
    reaches!(WriteAwaitsSpace);
    for is_interactive in [false, true] {
        let (mut world, _) = on_small_disks(3, &Settings::default());
        insert_keys(&mut world, 0, 0..1);
        for value in 2..1_000 {
            if world[0].disk_space().unwrap().free_bytes < 5 * RESERVE {
                break;
            }
            assert_done(&write(&mut world, 0, update(value)));
        }
        let rows = (1..120).flat_map(|key| insert(key).into_statements());
        let rows = Work::new(rows.collect());
        assert_done(&match is_interactive {
            true => interactively(&mut world, rows),
            false => write(&mut world, 0, rows),
        });
    }
}

#[test]
fn server_without_room_neither_owns_nor_stops_the_shard_and_catches_up_later() {
    reaches!(EntriesDeclined);
    let (mut world, log) = on_small_disks(3, &Settings::default());
    let short = owner(&world, log);
    let other = (short + 1) % 3;
    leave_free(&mut world, short, RESERVE / 2);
    insert_keys(&mut world, other, 0..1);
    let term = world.shard(other, log).log().term();
    for key in 1..30 {
        world.run(SECOND);
        insert_keys(&mut world, other, key..key + 1);
    }
    assert_ne!(owner(&world, log), short);
    assert_eq!(world.shard(other, log).log().term(), term, "the shard has moved only once");
    assert!(keys(&world, short, log).len() < 30);
    assert!(has_condition(&world, other, "disk_full"));
    world[short].small_disk = Some(SmallDisk::default());
    world.wait(SECOND * 20, |w| w.leads(short, log) && keys(w, short, log) == rows(0..30));
}

#[test]
fn write_that_is_too_large_for_a_short_owner_succeeds_at_the_next() {
    let (mut world, log) = on_small_disks(3, &Settings::default());
    let short = owner(&world, log);
    leave_free(&mut world, short, RESERVE * 5 / 2);
    world.run(SECOND * 5);
    assert_eq!(world.node(short).space_level(world.id(short)), SpaceLevel::Low);
    let rows = (0..120).flat_map(|key| insert(key).into_statements());
    assert_done(&write(&mut world, short, Work::new(rows.collect())));
}

#[test]
fn full_disks_admit_deletes_and_then_reuse_the_free_pages() {
    reaches!(WriteRefusedForSpace);
    let (mut world, log) = on_small_disks(3, &Settings::default());
    let count = fill_disks(&mut world);
    assert!(count > 800, "{count}");
    world.run(SECOND * 12);
    // Each server may have had room for a few more rows.
    let count = (count..count + 50).find(|key| !is_success(&write(&mut world, 0, insert(*key))));
    let count = count.expect("the disks are full");
    assert!(refusal(write(&mut world, 0, insert(count))).contains("DELETE and DROP TABLE"));
    world.run(SECOND * 8);
    for at in 0..3 {
        assert!(has_condition(&world, at, "shard_out_of_space"));
        assert!(world.node(at).readiness(ReadyFor::Write, None).is_err());
        assert_eq!(world.node(at).readiness(ReadyFor::Read, None), Ok(()));
    }
    assert!(refusal(write(&mut world, 0, delete(0..56))).contains("of its 56 rows would fit"));
    for first in (0..200).step_by(20) {
        assert_done(&write(&mut world, 0, delete(first..first + 10)));
        assert_done(&interactively(&mut world, delete(first + 10..first + 20)));
    }
    insert_keys(&mut world, 0, 0..100);
    world.run(SECOND * 6);
    assert_eq!(world.shard(owner(&world, log), log).write_rejection(), None);
    for at in 0..3 {
        assert_eq!(keys(&world, at, log), [rows(0..100), rows(200..count)].concat());
        assert_eq!(world.generation(at, log), Some(Generation(1)));
    }
}

/// Two servers acknowledge the writes, whose entries the owner must keep until the third has them.
#[test]
fn slow_follower_neither_fails_writes_on_full_disks_nor_needs_a_full_sync() {
    for latency in [10, 50, 300].map(Duration::from_millis) {
        let (mut world, log) = on_small_disks(3, &Settings::default());
        insert_keys(&mut world, 0, 0..20);
        // The nodes then reclaim enough to be full, but not exhausted.
        (0..3).for_each(|at| leave_free(&mut world, at, RESERVE * 19 / 20));
        world.run(SECOND * 12);
        let owner = owner(&world, log);
        world[(owner + 1) % 3].sync_latency = latency;
        for value in 0..40 {
            // This takes about half of the room.
            let update = |key| {
                Statement::with("UPDATE t SET v = ? WHERE k = ?", [value, key].map(Value::Integer))
            };
            assert_done(&write(&mut world, owner, Work::new((0..12).map(update).collect())));
        }
        world.run(SECOND * 6);
        assert!((0..3).all(|at| world.generation(at, log) == Some(Generation(1))), "{latency:?}");
    }
}

#[test]
fn short_disks_keep_the_last_entries_for_a_server_that_restarts() {
    let (mut world, log) = on_small_disks(3, &Settings::default());
    insert_keys(&mut world, 0, 0..20);
    (0..3).for_each(|at| leave_free(&mut world, at, RESERVE * 2));
    world.run(SECOND * 12);
    (0..10).for_each(|value| assert_done(&write(&mut world, 0, update(value))));
    world.run(SECOND * 3);
    let owner = owner(&world, log);
    let away = (owner + 1) % 3;
    world.kill(away);
    for value in 0..2 {
        assert_done(&write(&mut world, owner, update(value)));
        world.run(SECOND * 10);
    }
    world.start(away);
    world.run(SECOND * 5);
    assert_eq!(keys(&world, away, log), keys(&world, owner, log));
    assert_eq!(world.generation(away, log), Some(Generation(1)));
}

/// A follower that has missed compacted entries, and has room for a new copy only in place of its old
/// one. Returns it with the owner and the third server; it is not running.
fn outdated_without_room() -> (World, LogId, [usize; 3]) {
    let (mut world, log) = on_small_disks(3, &Settings::default());
    insert_keys(&mut world, 0, 0..200);
    let owner = owner(&world, log);
    let (away, third) = ((owner + 1) % 3, (owner + 2) % 3);
    // The first loss of space makes every node give up its log.
    (0..3).for_each(|at| leave_free(&mut world, at, RESERVE * 2));
    world.run(SECOND * 12);
    world.kill(away);
    (0..200).for_each(|value| assert_done(&write(&mut world, owner, update(value))));
    world.run(SECOND * 12);
    (0..50).for_each(|value| assert_done(&write(&mut world, owner, update(value))));
    let bytes = world[owner].engine(log).to_file().len() as u64;
    world[away].small_disk = Some(SmallDisk::default());
    leave_free(&mut world, away, RESERVE + bytes - 1_000);
    (world, log, [away, owner, third])
}

#[test]
fn outdated_copy_makes_room_for_its_replacement_only_while_a_majority_has_newer_ones() {
    let (mut world, log, [away, owner, third]) = outdated_without_room();
    world.kill(third);
    world.start(away);
    world.run(SECOND * 20);
    assert_eq!(keys(&world, away, log).len(), 200);
    assert_eq!(world.generation(away, log), Some(Generation(1)));

    world.start(third);
    world.wait(SECOND * 30, |w| w.generation(away, log) == Some(Generation(2)));
    world.run(SECOND * 3);
    assert_eq!(keys(&world, away, log), keys(&world, owner, log));
}

#[test]
fn outdated_copy_that_has_lost_its_place_stays_while_it_votes() {
    let (mut world, log, [away, owner, third]) = outdated_without_room();
    world.kill(third);
    world.start(away);
    world.run(SECOND * 20);
    let names = [owner, third].map(|at| format!("n{at}"));
    configure(&mut world, owner, places(&[&names[0], &names[1]]));
    // The third server gives the copy its majority of newer ones, but cannot help to exclude it.
    world.start(third);
    world.cut(owner, third);
    let is_deleted = |w: &World| w.node(away).shard(log).is_none();
    let is_excluded = |w: &World| {
        let raft = w.shard(owner, log).log();
        !raft.membership().contains(w.id(away)) && raft.membership_index() <= raft.commit()
    };
    assert!(!world.until(SECOND * 20, |w| is_deleted(w) && !is_excluded(w)));
    world.heal();
    world.wait(SECOND * 60, is_deleted);
}

#[test]
fn copy_without_room_for_a_restored_file_makes_room_for_its_replacement() {
    let (mut world, log) = on_small_disks(3, &Settings::default());
    insert_keys(&mut world, 0, 0..200);
    let owner = owner(&world, log);
    let short = (owner + 1) % 3;
    [owner, (owner + 2) % 3].into_iter().for_each(|at| world[at].small_disk = None);
    let file = super::restore::file(1..200);
    // The node first gives up its log, and another program takes that space too.
    for _ in 0..2 {
        world[short].small_disk = Some(SmallDisk::default());
        leave_free(&mut world, short, RESERVE + file.len() as u64 / 2);
        world.run(SECOND * 12);
    }
    super::restore::restore(&mut world, owner, file);
    assert_eq!(keys(&world, owner, log), Vec::from_iter(1..200));
    world.wait(SECOND * 30, |w| w.generation(short, log) == Some(Generation(2)));
    world.run(SECOND * 3);
    assert_eq!(keys(&world, short, log), keys(&world, owner, log));
}

#[test]
fn quorum_that_awaits_a_full_sync_is_reported_as_unmet() {
    let (mut world, log, [away, owner, third]) = outdated_without_room();
    world.machines.iter_mut().for_each(|machine| machine.small_disk = Some(SmallDisk::default()));
    world[away].file_latency = SECOND * 600;
    world.start(away);
    world.run(SECOND * 10);
    assert!(!has_condition(&world, owner, "write_quorum_unmet"));
    world.kill(third);
    world.run(SECOND * 10);
    assert!(world.leads(owner, log));
    assert!([owner, away].iter().all(|at| has_condition(&world, *at, "write_quorum_unmet")));
    world.start(third);
    world.wait(SECOND * 10, |w| !has_condition(w, owner, "write_quorum_unmet"));
}

#[test]
fn new_owner_names_the_voter_whose_full_sync_it_awaits() {
    let (mut world, log, [away, owner, third]) = outdated_without_room();
    world.machines.iter_mut().for_each(|machine| machine.small_disk = Some(SmallDisk::default()));
    world[away].file_latency = SECOND * 600;
    world.start(away);
    world.run(SECOND * 10);
    world.kill(third);
    world.restart(owner);
    world.run(SECOND * 10);
    let raft = world.shard(owner, log).log();
    assert!(raft.is_leader() && !raft.is_established_leader());
    for at in [owner, away] {
        let names_it = |it: &Condition| matches!(&it.cause, Cause::WriteQuorumUnmet { missing, .. } if missing.contains(&format!("n{away}")));
        assert!(world.node(at).conditions().iter().any(names_it));
    }
}

#[test]
fn stop_does_not_count_on_a_copy_that_needs_a_full_sync() {
    let (mut world, log, [away, _, third]) = outdated_without_room();
    world[away].file_latency = SECOND * 60;
    world.start(away);
    world.run(SECOND * 10);
    assert_eq!(world.generation(away, log), Some(Generation(1)));
    let loss = world.node(third).quorum_loss(&Departure::Stop).expect("a loss");
    assert_eq!(loss.behind, [format!("n{away}")]);
    assert_eq!(world.node(away).quorum_loss(&Departure::Stop), None);
}

#[test]
fn delete_is_not_refused_with_an_insert_in_its_batch() {
    let (mut world, _) = on_small_disks(1, &Settings::default());
    let count = fill_disks(&mut world);
    let inserts = (count..count + 3).flat_map(|key| insert(key).into_statements());
    let inserts = Work::new(inserts.collect());
    let ids = [inserts.clone(), inserts, delete(0..1)]
        .map(|transaction| world.sql(0, "demo", Op::Write, transaction));
    let [first, second, third] = ids.map(|id| await_reply(&mut world, 0, id));
    assert!([first, second].map(refusal).iter().all(|message| message.contains("nearly full")));
    assert_done(&third);
}

#[test]
fn static_owner_yields_only_when_it_cannot_write_at_all() {
    let settings = Settings { owner: Some("n1".to_owned()), ..places(&["n0", "n1", "n2"]) };
    let (mut world, log) = on_small_disks(3, &settings);
    insert_keys(&mut world, 0, 0..1);
    leave_free(&mut world, 1, RESERVE * 3 / 2);
    world.run(SECOND * 10);
    assert_eq!(world.node(0).space_level(world.id(1)), SpaceLevel::Full);
    assert_eq!(owner(&world, log), 1);
    world[1].small_disk = Some(SmallDisk::default());
    leave_free(&mut world, 1, RESERVE / 2);
    world.wait(SECOND * 10, |w| w.leads(0, log) || w.leads(2, log));
    assert_done(&write(&mut world, 0, update(7)));
    let Reply::Failed(error) = write(&mut world, 0, insert(1)) else { panic!("inserted") };
    assert!(error.to_string().contains("server set-owner"), "{error}");
    assert!(has_condition(&world, 0, "static_owner_full"));
}

#[test]
fn followers_that_catch_up_do_not_fill_their_disk() {
    let (mut world, _) = on_small_disks(3, &Settings::default());
    let names = ["a", "b", "c", "d", "e", "f"];
    let rules = || DatabaseRules { settings: places(&["n0", "n1", "n2"]), shards: BTreeMap::new() };
    names.iter().for_each(|name| fill_with(&mut world, 0, name, rules(), 0..0));
    world.run(SECOND);
    world.kill(2);
    for (name, key) in names.iter().flat_map(|name| (0..30).map(move |key| (name, key))) {
        assert_done(&insert_into(&mut world, 0, name, key));
    }
    // The entries of every shard arrive before those of the first are on the disk.
    world[2].sync_latency = SECOND / 10;
    leave_free(&mut world, 2, 2 * RESERVE);
    world.start(2);
    let is_critical = |w: &World| w[2].disk_space().unwrap().free_bytes < RESERVE / 4;
    assert!(!world.until(SECOND * 5, is_critical));
    assert_eq!(keys(&world, 2, log(&world, 0, "a")), rows(0..30));
}

#[test]
fn refused_writes_of_sessions_do_not_fill_the_disk() {
    let (mut world, log) = on_small_disks(1, &Settings::default());
    let key = open_session(&mut world, 0);
    leave_free(&mut world, 0, RESERVE / 8);
    world.run(SECOND * 3);
    let last = world.shard(0, log).log().last_index();
    for op in [Op::IdempotentWrite(key), Op::OpenSession] {
        let reply = world.query(0, "demo", op, insert(1));
        assert!(reply.error().unwrap().to_string().contains("nearly full"), "{reply:?}");
    }
    assert_eq!(world.shard(0, log).log().last_index(), last);
}

#[test]
fn idle_shard_learns_that_its_disk_has_room_again() {
    let (mut world, log) = on_small_disks(1, &Settings::default());
    leave_free(&mut world, 0, RESERVE / 8);
    world.run(SECOND * 3);
    assert!(world.shard(0, log).is_idle() && has_condition(&world, 0, "shard_out_of_space"));
    world[0].small_disk = Some(SmallDisk::default());
    let touches = world.probe(0).touches();
    world.wait(SECOND * 2, |w| !has_condition(w, 0, "shard_out_of_space"));
    assert_eq!(world.probe(0).touches(), touches, "it learned that only when it woke");
}
