//! DDL is refused while a shard's servers run different SQLite versions.

use super::*;

fn three_servers() -> World {
    let mut world = demo(3).0;
    world.run(SECOND);
    world
}

fn upgrade(world: &mut World, at: usize) {
    world[at].config.sqlite_version = SqliteVersion(3_055_000);
    world.restart(at);
    world.run(SECOND * 3);
}

fn ddl() -> Work {
    sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[])
}

fn insert_then_ddl(key: i64) -> Work {
    Work::new([insert(key).into_statements(), ddl().into_statements()].concat())
}

#[track_caller]
fn assert_refused(reply: &Reply) {
    let Reply::Failed(RequestError::Sql(error)) = reply else { panic!("{reply:?}") };
    assert!(error.message.contains("n0: 3.55.0"), "{error}");
    assert!(error.message.contains("n2: 3.54.1"), "{error}");
}

#[test]
fn ddl_is_refused_during_a_rolling_upgrade_and_other_writes_continue() {
    let mut world = three_servers();
    for (at, key) in [(0, 0), (1, 1)] {
        upgrade(&mut world, at);
        assert_refused(&write(&mut world, at, insert_then_ddl(50)));
        assert_refused(&write(&mut world, 2, sql("/* comment */ drop table t", &[])));
        assert_done(&write(&mut world, at, insert(key)));
    }
    upgrade(&mut world, 2);
    assert_done(&write(&mut world, 0, ddl()));
    assert_eq!(keys(&world, 0, log(&world, 0, "demo")), [0, 1]);
}

#[test]
fn refused_ddl_leaves_an_interactive_transaction_open() {
    let mut world = three_servers();
    upgrade(&mut world, 0);
    let txn = world.begin(0, TransactionMode::Immediate);
    assert_refused(&world.run_step(0, txn, insert_then_ddl(1)));
    assert_done(&world.commit(0, txn, None));
    (1..3).for_each(|at| upgrade(&mut world, at));
    assert_eq!(keys(&world, 0, log(&world, 0, "demo")), [1]);
    assert_done(&write(&mut world, 0, ddl()));
}

#[test]
fn a_duplicate_of_a_refused_request_is_refused_after_the_upgrade() {
    let mut world = three_servers();
    upgrade(&mut world, 0);
    let kind = Op::IdempotentWrite(open_session(&mut world, 0));
    assert_refused(&world.query(0, "demo", kind.clone(), ddl()));
    (1..3).for_each(|at| upgrade(&mut world, at));
    assert_refused(&world.query(0, "demo", kind, ddl()));
}

#[test]
fn an_absent_server_counts_with_its_last_version_until_it_is_removed() {
    let mut world = three_servers();
    world.kill(2);
    (0..2).for_each(|at| upgrade(&mut world, at));
    assert_refused(&write(&mut world, 0, ddl()));
    world.command(0, remove("n2"));
    world.run(SECOND * 2);
    assert_done(&write(&mut world, 0, ddl()));
}

#[test]
fn a_server_without_a_copy_does_not_count() {
    let mut world = with_database(3, &Defaults::default(), &places(&["n0", "n1"]));
    upgrade(&mut world, 2);
    assert_done(&write(&mut world, 2, ddl()));
}
