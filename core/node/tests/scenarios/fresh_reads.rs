//! A default read at any node is current, or it fails.

use super::*;
use quorate_node::sql::{Reply, TransactionMode};

const DEFAULT: Consistency = Consistency::AsConfigured;

fn row_count(reply: &Reply) -> usize {
    match reply {
        Reply::Done { rows, .. } | Reply::Began { rows, .. } => rows[0].rows.len(),
        other => panic!("{other:?}"),
    }
}

/// Reads at `at`. Returns the number of rows and the time taken.
fn read(world: &mut World, at: usize, op: Op) -> (usize, Duration) {
    let began = world.now;
    let id = world.submit(at, ("demo", None), op, select_all(), SECOND * 10);
    world.wait(SECOND * 11, |w| w[at].sql_replies.contains_key(&id));
    (row_count(&world[at].sql_replies[&id]), world.now.since(began))
}

/// Writes a row that the `slow` machines need `delay` to apply.
fn write_slowly(world: &mut World, owner: usize, slow: &[usize], delay: Duration) {
    world.run(SECOND);
    slow.iter().for_each(|at| (world[*at].engine, world[*at].engine_is_working) = (delay, true));
    assert_done(&write(world, owner, insert(1)));
    world.run(SECOND / 2);
    slow.iter().for_each(|at| world[*at].engine = STEP);
}

#[test]
fn a_copy_that_is_behind_sends_default_reads_to_the_owner() {
    reaches!(ReadSentToOwner);
    let (mut world, _, owner, follower) = owner_and_follower();
    write_slowly(&mut world, owner, &[follower, (follower + 1) % 3], SECOND * 15);
    assert_eq!(read(&mut world, follower, Op::Read(Consistency::Local)).0, 0);
    assert_eq!(read(&mut world, follower, Op::Read(DEFAULT)).0, 1);
    // Only the first read waits for the copy.
    let begin = world.begin_op(TransactionMode::ReadOnly(DEFAULT));
    for op in [Op::Read(DEFAULT), begin] {
        let (rows, took) = read(&mut world, follower, op);
        assert!(rows == 1 && took < SECOND / 10, "{rows} rows after {took:?}");
    }
}

#[test]
fn a_read_whose_wait_ends_between_two_owners_is_not_stale() {
    let (mut world, log, owner, follower) = owner_and_follower();
    let successor = 3 - owner - follower;
    write_slowly(&mut world, owner, &[follower], SECOND * 6);
    // Its timeout is too short to wait for an election, and it waits for the copy for half of that.
    let timeout = SECOND * 19 / 10;
    let id = world.submit(follower, ("demo", None), Op::Read(DEFAULT), select_all(), timeout);
    world.run(SECOND * 9 / 10);
    world[successor].sync_latency = SECOND / 10;
    world.kill(owner);
    world.run(SECOND / 10);
    assert_eq!(world.shard(follower, log).log().leader(), None);
    world.wait(SECOND, |w| w[follower].sql_replies.contains_key(&id));
    assert_eq!(row_count(&world[follower].sql_replies[&id]), 1);
}

#[test]
fn a_new_owner_that_is_behind_makes_default_reads_wait() {
    let (mut world, log, owner, follower) = owner_and_follower();
    let others = [follower, (follower + 1) % 3];
    write_slowly(&mut world, owner, &others, SECOND * 6);
    world.kill(owner);
    world.wait(SECOND * 2, |w| others.iter().any(|at| w.leads(*at, log)));
    world.run(SECOND / 10);
    let reads = others.map(|at| {
        (at, world.submit(at, ("demo", None), Op::Read(DEFAULT), select_all(), SECOND * 10))
    });
    for (at, id) in reads {
        world.wait(SECOND * 11, |w| w[at].sql_replies.contains_key(&id));
        assert_eq!(row_count(&world[at].sql_replies[&id]), 1);
    }
}

#[test]
fn a_copy_that_is_behind_serves_nothing_once_the_owner_is_gone() {
    let (mut world, _, owner, follower) = owner_and_follower();
    write_slowly(&mut world, owner, &[follower], SECOND * 15);
    world[owner].engine = SECOND * 15;
    let id = world.submit(follower, ("demo", None), Op::Read(DEFAULT), select_all(), SECOND * 10);
    world.run(SECOND * 2);
    assert!(!world[follower].sql_replies.contains_key(&id), "the owner is running it");
    world.partition(&[follower], &[owner, (follower + 1) % 3]);
    world.wait(SECOND * 8, |w| w[follower].sql_replies.contains_key(&id));
    assert_matches!(world[follower].sql_replies[&id], Reply::Failed(RequestError::NoQuorum { .. }));
}

/// Kills the owner after it has acknowledged a write, before the others know of the commit.
fn lose_owner_after_a_write(sync_latency: Duration) -> (World, [usize; 2]) {
    let (mut world, _, owner, follower) = owner_and_follower();
    let others = [follower, (follower + 1) % 3];
    world.run(SECOND);
    assert_done(&write(&mut world, owner, insert(1)));
    world.kill(owner);
    others.iter().for_each(|at| world[*at].sync_latency = sync_latency);
    (world, others)
}

#[test]
fn default_reads_wait_for_a_slow_election() {
    for sync_ms in [400, 700, 1100] {
        let (mut world, others) = lose_owner_after_a_write(Duration::from_millis(sync_ms));
        let mut reads = Vec::new();
        for _ in 0..40 {
            reads.extend(others.map(|at| {
                (at, world.submit(at, ("demo", None), Op::Read(DEFAULT), select_all(), SECOND * 20))
            }));
            world.run(SECOND / 10);
        }
        for (at, id) in reads {
            world.wait(SECOND * 21, |w| w[at].sql_replies.contains_key(&id));
            assert_eq!(row_count(&world[at].sql_replies[&id]), 1, "syncs of {sync_ms} ms");
        }
    }
}

#[test]
fn default_read_times_out_in_an_election_that_never_ends() {
    let (mut world, [at, _]) = lose_owner_after_a_write(SECOND * 60);
    let id = world.submit(at, ("demo", None), Op::Read(DEFAULT), select_all(), SECOND * 20);
    world.wait(SECOND * 21, |w| w[at].sql_replies.contains_key(&id));
    assert!(!is_success(&world[at].sql_replies[&id]));
}

#[test]
fn default_read_without_a_quorum_fails_early() {
    let (mut world, _, owner, follower) = owner_and_follower();
    world.partition(&[follower], &[owner, 3 - owner - follower]);
    world.run(SECOND * 12);
    let id = world.submit(follower, ("demo", None), Op::Read(DEFAULT), select_all(), SECOND * 10);
    world.wait(SECOND * 3, |w| w[follower].sql_replies.contains_key(&id));
    assert_matches!(world[follower].sql_replies[&id], Reply::Failed(RequestError::NoQuorum { .. }));
}

#[test]
fn a_waiting_default_read_moves_to_a_peer_that_reaches_the_owner() {
    let (mut world, _, owner, follower) = owner_and_follower();
    world.run(SECOND);
    world.cut(owner, follower);
    assert_done(&write(&mut world, owner, insert(1)));
    let (rows, took) = read(&mut world, follower, Op::Read(DEFAULT));
    assert!(rows == 1 && took < SECOND * 3, "{rows} rows after {took:?}");
}

#[test]
fn read_that_finds_an_owner_while_it_waits_for_its_token_is_not_stale() {
    let (mut world, log, owner, follower) = owner_and_follower();
    world[follower].config.shards.as_mut().unwrap().apply_max = 1;
    world.run(SECOND * 5);
    world.kill(follower);
    world.partition(&[follower], &[owner, 3 - owner - follower]);
    world.start(follower);
    let Reply::Done { at, .. } = write(&mut world, owner, insert(0)) else { panic!() };
    (1..10).for_each(|key| assert_done(&write(&mut world, owner, insert(key))));
    assert!(!is_success(&world.query(follower, "demo", Op::Read(DEFAULT), select_all())));
    world[follower].engine = SECOND / 50;
    let database = world.node(owner).configuration().unwrap().databases["demo"].id;
    let since = Consistency::Since(quorate_node::sql::ConsistencyToken { database, log, at });
    let id = world.submit(follower, ("demo", None), Op::Read(since), select_all(), SECOND * 10);
    world.heal();
    assert_eq!(row_count(&await_reply(&mut world, follower, id)), 10);
}
