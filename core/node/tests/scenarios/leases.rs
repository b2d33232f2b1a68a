//! An owner serves default reads only while no other owner can have acknowledged a write.

use super::activity::by;
use super::*;
use quorate_node::configuration::{Caller, TokenHash};
use quorate_node::sql::{Request, TransactionMode};

const DEFAULT: Op = Op::Read(Consistency::AsConfigured);

fn admits(world: &World, at: usize, op: Op, transaction: Work) -> bool {
    let request =
        Request { database: "demo".into(), shard: None, op, transaction, timeout: SECOND };
    world[at].permits.admit(world.now, &request).is_some()
}

/// Cuts the owner off. Only the others see their links close, so they elect a successor at once.
fn depose_unawares(world: &mut World, owner: usize) -> [usize; 2] {
    let others = [(owner + 1) % 3, (owner + 2) % 3];
    world.partition(&[owner], &others);
    others.iter().for_each(|at| world.forget_link(*at, owner));
    others
}

/// Writes through `at`, and returns how long that took.
fn timed_write(world: &mut World, at: usize) -> Duration {
    let began = world.now;
    let id = world.sql(at, "demo", Op::Write, insert(1));
    while !world[at].sql_replies.contains_key(&id) {
        world.run(STEP);
    }
    assert_done(&world[at].sql_replies[&id]);
    world.now.since(began)
}

#[test]
fn replaced_owner_serves_no_read_once_its_successor_has_acknowledged_a_write() {
    reaches!(SuccessorAwaitsLease);
    reaches!(ReadWithoutLease);
    // The shard is awake at first, and then sleeps.
    for idle_ms in (0..100).step_by(20).chain((5_000..5_100).step_by(20)) {
        let (mut world, _, owner, _) = owner_and_follower();
        assert_done(&write(&mut world, owner, insert(0)));
        world.run(SECOND / 10 + Duration::from_millis(idle_ms));
        assert!(admits(&world, owner, DEFAULT, select_all()));
        let [other, _] = depose_unawares(&mut world, owner);
        let took = timed_write(&mut world, other);
        assert!(took < SECOND * 4 / 10, "{took:?}");
        assert!(!admits(&world, owner, DEFAULT, select_all()));
        let reply = world.query(owner, "demo", DEFAULT, select_all());
        assert_matches!(reply, Reply::Failed(RequestError::NoQuorum { .. }));
    }
}

#[test]
fn transaction_at_a_replaced_owner_returns_no_rows() {
    for mode in [TransactionMode::Exclusive, TransactionMode::Concurrent] {
        let (mut world, log, owner, _) = owner_and_follower();
        let open = world.begin(owner, mode);
        let [other, _] = depose_unawares(&mut world, owner);
        timed_write(&mut world, other);
        assert!(world.leads(owner, log));
        let reply = world.run_step(owner, open, select_all());
        assert_matches!(reply, Reply::Failed(RequestError::TransactionLost { .. }));
    }
}

#[test]
fn sleeping_owner_keeps_its_lease_without_waking() {
    let (mut world, log, owner, follower) = owner_and_follower();
    world.wait(SECOND * 30, |w| w.node(owner).is_shard_dormant(log));
    for _ in 0..300 {
        world.run(SECOND / 100);
        assert!(admits(&world, owner, DEFAULT, select_all()));
    }
    assert_done(&world.query(follower, "demo", DEFAULT, select_all()));
    assert!(world.node(owner).is_shard_dormant(log));
}

#[test]
fn owner_asks_a_quorum_if_its_followers_are_too_distant_for_a_lease() {
    let (mut world, _, owner, follower) = owner_and_follower();
    (0..3).for_each(|at| world[at].link_latency = SECOND * 6 / 100);
    world.run(SECOND * 5);
    assert_done(&write(&mut world, owner, insert(1)));
    assert!(!admits(&world, owner, DEFAULT, select_all()));
    for at in [owner, follower] {
        let reply = world.query(at, "demo", DEFAULT, select_all());
        assert_eq!(reply.rows()[0].rows.len(), 1);
    }
}

#[test]
fn successor_of_a_silent_or_stopping_owner_waits_for_no_lease() {
    for is_silent in [true, false] {
        let (mut world, log, owner, follower) = owner_and_follower();
        let others = [follower, 3 - owner - follower];
        assert_done(&write(&mut world, owner, insert(0)));
        if is_silent {
            world.partition(&[owner], &others);
        } else {
            world.stop(owner);
        }
        let elected = |w: &World| others.into_iter().find(|at| w.shard(*at, log).log().is_leader());
        world.wait(SECOND * 5, |w| elected(w).is_some());
        let successor = elected(&world).unwrap();
        let took = timed_write(&mut world, successor);
        assert!(took < SECOND / 20, "{took:?}");
    }
}

#[test]
fn cut_off_node_serves_users_no_data_after_ten_seconds() {
    let user = Arc::new(Caller::Token {
        user: "u".into(),
        token: "t".into(),
        hash: TokenHash([0; 32]),
        added: Default::default(),
    });
    for read_your_writes in [true, false] {
        let settings = Settings { read_your_writes, ..Settings::default() };
        let mut world = with_database(3, &Defaults::default(), &settings);
        world.run(SECOND * 2);
        let serves = |world: &mut World, work: Work| {
            let local = Op::Read(Consistency::Local);
            let is_direct = admits(world, 2, local.clone(), work.clone());
            is_success(&world.query(2, "demo", local, work)) || is_direct
        };
        world.partition(&[2], &[0, 1]);
        world.run(SECOND * 5);
        assert!(serves(&mut world, by(&user, select_all())));
        world.run(SECOND * 5);
        assert_eq!(serves(&mut world, by(&user, select_all())), !read_your_writes);
        world.restart(2);
        world.run(SECOND);
        assert_eq!(serves(&mut world, by(&user, select_all())), !read_your_writes);
        assert!(serves(&mut world, select_all()), "the admin token can save the data");
        world.heal();
        world.run(SECOND * 10);
        assert!(serves(&mut world, by(&user, select_all())));
    }
}
