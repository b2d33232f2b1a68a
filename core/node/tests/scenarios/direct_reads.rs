//! Reads that do not pass through the node: which are admitted, and when permits change.

use super::*;
use quorate_node::sql::{Outcome, Position, Request};

fn admit(world: &World, at: usize, consistency: Consistency) -> Option<quorate_node::DirectRead> {
    let (database, op) = ("demo".to_owned(), Op::Read(consistency));
    let request = Request { database, shard: None, op, transaction: select_all(), timeout: SECOND };
    world[at].permits.admit(world.now, &request)
}

#[test]
fn default_reads_are_admitted_at_the_owner_and_local_reads_at_any_copy() {
    let (mut world, _, owner, follower) = owner_and_follower();
    world.run(SECOND);
    let admitted =
        |consistency| [owner, follower].map(|at| admit(&world, at, consistency).is_some());
    assert_eq!(admitted(Consistency::AsConfigured), [true, false]);
    assert_eq!(admitted(Consistency::Local), [true, true]);
    assert_eq!(admitted(Consistency::Linearizable), [false, false]);
}

#[test]
fn no_read_is_served_from_before_an_acknowledged_write() {
    let (mut world, log, owner, _) = owner_and_follower();
    world.run(SECOND);
    let before = world.shard(owner, log).position();
    world.machines[owner].engine = SECOND / 10;
    let id = world.sql(owner, "demo", Op::Write, insert(1));
    world.wait(SECOND * 5, |w| w[owner].sql_replies.contains_key(&id));
    let serves = |world: &World, at: Position| {
        let read = admit(world, owner, Consistency::Local);
        read.and_then(|read| read.finish(at, Outcome::from(Ok(Vec::new())))).is_some()
    };
    assert!(!serves(&world, before));
    world.run(SECOND);
    assert!(!serves(&world, before));
    assert!(serves(&world, world.shard(owner, log).position()));
}

#[test]
fn permits_end_with_the_database() {
    let (mut world, _, owner, follower) = owner_and_follower();
    world.run(SECOND);
    change(&mut world, owner, drop_database("demo"));
    world.run(SECOND);
    assert!([owner, follower].iter().all(|at| admit(&world, *at, Consistency::Local).is_none()));
}
