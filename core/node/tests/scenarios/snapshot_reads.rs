//! Read snapshots: routing, limits and loss.

use super::*;
use quorate_node::engine::SnapshotKey;

const WITHOUT_COPY: usize = 3;

fn cluster() -> World {
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world.run(SECOND);
    world
}

fn try_open(world: &mut World, at: usize) -> Reply {
    let op = world.begin_op(TransactionMode::ReadOnly(Consistency::Local));
    world.query(at, "demo", op, select_all())
}

/// Opens a snapshot. Returns its id, and the reply that reading it again must give.
fn open(world: &mut World, at: usize) -> (TransactionId, Reply) {
    let reply = try_open(world, at);
    (began(&reply), Reply::Stepped { rows: reply.rows().to_vec() })
}

fn read(world: &mut World, at: usize, id: TransactionId) -> Reply {
    world.run_step(at, id, select_all())
}

/// Releases the copy's `number`th snapshot in the engine without telling the shard. Returns whether
/// it was open.
fn release_in_engine(world: &mut World, at: usize, number: u64) -> bool {
    let log = log(world, at, "demo");
    let files = world[at].files.get_mut(&log).unwrap();
    files.generations.values_mut().any(|copy| copy.close_snapshot(SnapshotKey(number)))
}

#[test]
fn snapshot_is_readable_through_any_node_and_survives_owner_failover() {
    let mut world = cluster();
    let owner = owner(&world, log(&world, 0, "demo"));
    let (id, content) = open(&mut world, (owner + 1) % 3);
    world.kill(owner);
    world.run(SECOND * 3);
    assert_done(&write(&mut world, WITHOUT_COPY, insert(1)));
    world.run(SECOND);
    for at in (0..4).filter(|at| *at != owner) {
        assert_eq!(read(&mut world, at, id), content);
    }
}

#[test]
fn snapshot_is_lost_with_its_holder() {
    let mut world = cluster();
    let (id, _) = open(&mut world, WITHOUT_COPY);
    let holder = (0..3).find(|at| Some(world.id(*at)) == id.holder()).unwrap();
    world.kill(holder);
    assert_lost(&read(&mut world, WITHOUT_COPY, id), "unreachable");
    world.start(holder);
    world.run(SECOND * 5);
    assert_lost(&read(&mut world, WITHOUT_COPY, id), "no longer exists");
}

#[test]
fn snapshots_expire_by_idle_time_and_age() {
    let mut world = cluster();
    let limits = world.machines[0].config.shards.as_mut().unwrap();
    (limits.abandoned_timeout, limits.interactive_timeout) = (SECOND * 15, SECOND * 60);
    world.restart(0);
    world.run(SECOND * 5);
    let ((idle, _), (active, content)) = (open(&mut world, 0), open(&mut world, 0));
    for _ in 0..5 {
        world.run(SECOND * 11);
        assert_eq!(read(&mut world, 0, active), content);
    }
    assert_lost(&read(&mut world, 0, idle), "idle limit of 15 s");
    world.run(SECOND * 6);
    assert!(!release_in_engine(&mut world, 0, 2), "expiry must not need a request");
    assert_lost(&read(&mut world, 0, active), "age limit of 60 s");
}

#[test]
fn snapshot_count_is_limited_until_one_is_closed() {
    let mut world = cluster();
    let all: Vec<_> = (0..128).map(|_| open(&mut world, 0)).collect();
    let Reply::Failed(error) = try_open(&mut world, 0) else { panic!("no limit") };
    assert!(error.to_string().contains("128 per copy"), "{error}");
    assert_done(&world.query(1, "demo", Op::Rollback(all[7].0), Work::default()));
    open(&mut world, 0);
    assert_eq!(read(&mut world, 0, all[0].0), all[0].1);
}

#[test]
fn snapshot_released_by_the_engine_never_returns_newer_data() {
    let mut world = cluster();
    let (id, _) = open(&mut world, 0);
    assert_done(&write(&mut world, 0, insert(1)));
    world.run(SECOND);
    assert!(release_in_engine(&mut world, 0, 1));
    assert_lost(&read(&mut world, 0, id), "released");
}
