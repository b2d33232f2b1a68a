//! Barriers wait for reachable servers, and only for those.

use super::*;

fn wait(world: &mut World, scope: BarrierScope) -> Vec<NodeId> {
    let version = world.config(0).version;
    match world.call(0, SECOND * 20, Command::Barrier { version, scope, timeout: SECOND * 5 }) {
        CommandReply::Barrier { pending } => pending,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_database_is_usable_despite_a_silent_server() {
    let mut world = cluster(5, &Defaults::default());

    world.run(SECOND * 2);
    world[2].sync_latency = SECOND;
    (0..4).for_each(|at| world.cut(at, 4));
    world.call(0, SECOND * 20, Command::Change(create_demo(DatabaseRules::default())));
    assert_eq!(wait(&mut world, BarrierScope::Database("demo".to_owned())), []);
    for at in 0..3 {
        let shard = world.node(at).shard(log(&world, at, "demo")).unwrap();
        assert!(shard.is_open() && shard.log().leader().is_some());
    }
}

#[test]
fn a_slow_server_is_awaited_and_named_at_the_timeout() {
    let mut world = demo(3).0;
    assert_eq!(wait(&mut world, BarrierScope::Database("demo".to_owned())), []);
    world.run(SECOND);
    let log = log(&world, 0, "demo");
    let slow = (1..3).find(|at| !world.shard(*at, log).is_owner()).unwrap();
    world[slow].engine = SECOND * 7;
    let index = write(&mut world, 0, insert(1)).applied_at().unwrap().index;
    assert_eq!(wait(&mut world, BarrierScope::Entry { log, index }), [world.id(slow)]);
    assert_eq!(wait(&mut world, BarrierScope::Entry { log, index }), []);
    assert_eq!(keys(&world, slow, log), [1]);
}

#[test]
fn a_demoted_server_has_lost_its_votes() {
    let mut world = demo(3).0;
    world.run(SECOND * 2);
    world.call(0, SECOND * 20, Command::SetRole { server: "n2".to_owned(), role: Role::Replica });
    assert_eq!(wait(&mut world, BarrierScope::Membership), []);
    let node = world.node(0);
    let mut logs = node.shards().map(|(_, shard)| shard.log()).chain(node.configuration_log());
    assert!(logs.all(|raft| !raft.membership().is_voter(world.id(2))));
}
