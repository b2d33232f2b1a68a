//! Writes that a node forwards for its clients, while owners and links fail.

use super::*;

fn increment() -> Work {
    sql("UPDATE t SET v = v + ? WHERE k = ?", &[1, 1])
}

#[test]
fn forwarded_write_runs_once_whenever_its_owner_dies() {
    for steps in 0..12 {
        let (mut world, log, first, at) = owner_and_follower();
        world.wait(SECOND * 5, |w| online_count(w, at, "demo") == 3);
        assert_done(&write(&mut world, at, insert(1)));
        let id = world.sql(at, "demo", Op::Write, increment());
        world.run(STEP * steps);
        world.kill(first);
        assert_done(&await_reply(&mut world, at, id));
        world.run(SECOND * 2);
        let value = world[owner(&world, log)].engine(log).table("t").remove(&1);
        assert_eq!(value, Some(Value::Integer(2)), "killed after {steps} ms");
    }
}

#[test]
fn request_reaches_an_unreachable_owner_through_a_third_server() {
    reaches!(RequestRelayed);
    let (mut world, log, owner, at) = owner_and_follower();
    world.run(SECOND * 3);
    world.cut(owner, at);
    for key in 0..20 {
        assert_done(&write(&mut world, at, insert(key)));
        assert_done(&world.query(at, "demo", Op::Read(Consistency::Linearizable), select_all()));
        world.run(SECOND / 2);
    }
    assert_eq!(keys(&world, owner, log), rows(0..20));
}

#[test]
fn write_moves_to_a_new_session_if_the_owner_has_evicted_its_own() {
    reaches!(WriteLeftSession);
    let mut world = machines(3, &Defaults::default());
    for machine in &mut world.machines {
        machine.config.shards.as_mut().unwrap().sessions_max = 1;
    }
    start_members(&mut world, &[0, 1, 2], &[0, 1, 2]);
    create_demo_with_table(&mut world, 0, &Settings::default());
    world.run(SECOND * 3);
    let log = log(&world, 0, "demo");
    let owner = owner(&world, log);
    for key in 0..6 {
        let at = (owner + 1 + usize::from(key % 2 == 0)) % 3;
        assert_done(&write(&mut world, at, insert(key)));
        world.run(SECOND * 11);
    }
    assert_eq!(keys(&world, owner, log), rows(0..6));
}

#[test]
fn server_without_a_copy_follows_the_reports_until_their_authors_fall_silent() {
    let mut world = with_database(7, &Defaults::default(), &places(&["n1", "n2", "n3"]));
    let log = log(&world, 0, "demo");
    let reported = |world: &World| {
        let (owner, voters) = world.probe(0).reported(log);
        (owner, voters.map(|it| it.voters().len()))
    };
    world.wait(SECOND * 5, |w| reported(w) == (Some(w.id(1)), Some(3)));

    // The link to the former owner stays open, and its last report says that it leads.
    world.partition(&[1], &[0, 2, 3, 4, 5, 6]);
    world.wait(SECOND, |w| (2..4).any(|at| reported(w).0 == Some(w.id(at))));
    assert_eq!(status_of(&world, 0, 1), Some(ServerStatus::Online));
    let began = world.now;
    assert_done(&write(&mut world, 0, insert(1)));
    assert!(world.now.since(began) < SECOND / 5);

    world.partition(&[2, 3], &[0, 4, 5, 6]);
    world.run(SECOND * 13 / 10);
    assert_eq!(reported(&world), (None, None));
}

/// Five servers, of which the first has no copy, once a write has gone through it.
fn with_copies_on(servers: &[&str]) -> World {
    let mut world = with_database(5, &Defaults::default(), &places(servers));
    world.run(SECOND * 3);
    assert_done(&write(&mut world, 0, insert(0)));
    world
}

#[test]
fn server_without_a_copy_resends_a_write_as_soon_as_another_owner_is_reported() {
    let mut world = with_copies_on(&["n1", "n2", "n3"]);
    let id = world.sql(0, "demo", Op::Write, insert(1));
    world.pause(1, SECOND);
    assert_done(&world[0].sql_replies[&id]);
}

#[test]
fn server_without_a_copy_reports_a_lost_quorum_before_the_timeout() {
    let mut world = with_copies_on(&["n1", "n2", "n3"]);
    (1..3).for_each(|at| world.kill(at));
    world.run(SECOND * 2);
    let began = world.now;
    assert_matches!(write(&mut world, 0, insert(1)), Reply::Failed(RequestError::NoQuorum { .. }));
    assert!(world.now.since(began) < SECOND * 2);
}

#[test]
fn only_copy_serves_through_a_relay_without_an_alarm() {
    let mut world = with_copies_on(&["n1"]);
    world.cut(0, 1);
    world.run(SECOND * 5);
    assert_done(&write(&mut world, 0, insert(1)));
    assert_done(&world.query(0, "demo", Op::Read(Consistency::AsConfigured), select_all()));
    let conditions = world.node(0).conditions();
    assert!(conditions.iter().all(|it| it.subject.shard().is_none()), "{conditions:?}");
}

#[test]
fn server_behind_a_relay_names_a_failing_election_for_as_long_as_it_lasts() {
    let mut world = with_copies_on(&["n1", "n2", "n3"]);
    let is_named =
        |world: &World| world.node(0).conditions().iter().any(|it| it.subject.shard().is_some());
    let among_voters = [(1, 2), (1, 3), (2, 3)];
    (1..4).for_each(|at| world.cut(0, at));
    among_voters.iter().for_each(|(a, b)| world.cut(*a, *b));
    world.run(SECOND * 10);
    assert!(is_named(&world), "{:?}", world.node(0).conditions());
    world.heal();
    (1..4).for_each(|at| world.cut(0, at));
    world.wait(SECOND * 30, |world| !is_named(world));
}
