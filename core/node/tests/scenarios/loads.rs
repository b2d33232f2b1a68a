//! Databases that are created with content: they appear whole, or leave nothing.

use super::restore::{file, restore};
use super::*;

const ID: DatabaseId = DatabaseId(9);

/// A cluster whose first server is loading `demo`, and has restored its file.
fn loading(count: usize) -> (World, LogId) {
    let mut world = cluster(count, &Defaults::default());
    let begin = Command::BeginLoad { name: "demo".to_owned(), id: ID, rules: Box::default() };
    assert_matches!(world.call(0, SECOND * 6, begin), CommandReply::Done { .. });
    world.wait(SECOND * 5, |w| (0..count).all(|at| w.config(at).loads.contains("demo")));
    assert_restored(&restore(&mut world, 0, file(0..5)));
    let log = log(&world, 0, "demo");
    (world, log)
}

fn finish() -> ConfigCommand {
    ConfigCommand::FinishLoad { name: "demo".to_owned(), id: ID }
}

fn await_absence(world: &mut World, servers: std::ops::Range<usize>) {
    world.wait(SECOND * 30, |w| {
        servers.clone().all(|at| {
            let config = w[at].node.as_ref().and_then(|node| node.configuration());
            config.is_some_and(|it| it.databases.is_empty() && it.loads.is_idle())
        })
    });
}

#[test]
fn loading_database_accepts_no_request() {
    let (mut world, log) = loading(3);
    for at in 0..3 {
        for op in [Op::Write, Op::Read(Consistency::Local)] {
            let reply = world.query(at, "demo", op, select_all());
            assert_matches!(reply, Reply::Failed(RequestError::Unavailable(_)));
        }
    }
    assert_matches!(restore(&mut world, 1, file(7..9)), CommandReply::Failed(_));
    assert!(quorate_node::backup::Manifest::of(world.config(0)).databases.is_empty());

    assert_matches!(change(&mut world, 0, finish()), CommandReply::Done { .. });
    world.call(0, SECOND, Command::EndLoad { id: ID });
    // A late abandonment must not take the writes of clients with it.
    change(&mut world, 0, ConfigCommand::AbandonLoad { name: "demo".to_owned(), id: ID });
    assert_done(&write(&mut world, 0, insert(5)));
    world.wait(SECOND * 5, |w| (0..3).all(|at| keys(w, at, log) == rows(0..6)));
}

#[test]
fn abandoned_load_leaves_no_database_and_no_archive() {
    let (mut world, log) = loading(3);
    world.kill(2);
    world.call(0, SECOND, Command::EndLoad { id: ID });
    await_absence(&mut world, 0..2);
    world.start(2);
    await_absence(&mut world, 0..3);
    let files = |w: &World, at: usize| w[at].files[&log].generations.len();
    world.wait(SECOND * 5, |w| (0..3).all(|at| files(w, at) == 0));
    assert!((0..3).all(|at| world[at].files[&log].backups.is_empty()));
    assert_matches!(change(&mut world, 0, finish()), CommandReply::Failed(_));
}

#[test]
fn load_ends_when_its_server_dies_or_restarts() {
    let (mut world, _) = loading(3);
    world.kill(0);
    await_absence(&mut world, 1..3);

    let (mut world, _) = loading(1);
    world.restart(0);
    await_absence(&mut world, 0..1);
}
