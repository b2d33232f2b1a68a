//! Read snapshots: routing, limits and loss.

use super::*;
use crate::snapshot_read::SnapshotRequest::{Close, Open, Read};
use crate::snapshot_read::{SnapshotId, SnapshotRequest};
use crate::sql::Reply;

const WITHOUT_COPY: usize = 3;

fn cluster() -> World {
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world.run(SECOND);
    world
}

fn send(world: &mut World, at: usize, request: SnapshotRequest) -> Reply {
    let mut read = select_all();
    read.statements_mut().push(request.marker());
    world.query(at, "demo", Op::Read(Consistency::Local), read)
}

/// Opens a snapshot and returns its id and content.
fn open(world: &mut World, at: usize) -> (SnapshotId, Reply) {
    let mut reply = send(world, at, Open);
    let Reply::Done { rows, .. } = &mut reply else { panic!("{reply:?}") };
    (SnapshotId::take_from(rows).unwrap(), reply)
}

/// Releases a snapshot in the engine without telling the shard. Returns whether it was open.
fn release_in_engine(world: &mut World, at: usize, id: SnapshotId) -> bool {
    let log = log(world, at, "demo");
    let files = world[at].files.get_mut(&log).unwrap();
    files.generations.values_mut().any(|copy| copy.close_snapshot(id.key))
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
        assert_eq!(send(&mut world, at, Read(id)), content);
    }
}

#[test]
fn snapshot_is_lost_with_its_holder() {
    let mut world = cluster();
    let (id, _) = open(&mut world, WITHOUT_COPY);
    let holder = (0..3).find(|at| world.id(*at) == id.holder).unwrap();
    world.kill(holder);
    assert_lost(&send(&mut world, WITHOUT_COPY, Read(id)), "unreachable");
    world.start(holder);
    world.run(SECOND * 5);
    assert_lost(&send(&mut world, WITHOUT_COPY, Read(id)), "no longer exists");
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
        assert_eq!(send(&mut world, 0, Read(active)), content);
    }
    assert_lost(&send(&mut world, 0, Read(idle)), "idle limit of 15 s");
    world.run(SECOND * 6);
    assert!(!release_in_engine(&mut world, 0, active), "expiry must not need a request");
    assert_lost(&send(&mut world, 0, Read(active)), "age limit of 60 s");
}

#[test]
fn snapshot_count_is_limited_until_one_is_closed() {
    let mut world = cluster();
    let all: Vec<_> = (0..128).map(|_| open(&mut world, 0)).collect();
    let Reply::Failed(error) = send(&mut world, 0, Open) else { panic!("no limit") };
    assert!(error.to_string().contains("128 per copy"), "{error}");
    assert_done(&send(&mut world, 1, Close(all[7].0)));
    open(&mut world, 0);
    assert_eq!(send(&mut world, 0, Read(all[0].0)), all[0].1);
}

#[test]
fn snapshot_released_by_the_engine_never_returns_newer_data() {
    let mut world = cluster();
    let (id, _) = open(&mut world, 0);
    assert_done(&write(&mut world, 0, insert(1)));
    world.run(SECOND);
    assert!(release_in_engine(&mut world, 0, id));
    assert_lost(&send(&mut world, 0, Read(id)), "released");
}
