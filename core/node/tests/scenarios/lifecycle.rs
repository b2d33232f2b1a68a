//! The node lifecycle: bootstrap, join, failure, removal and restart.

use super::*;

#[test]
fn expect_rejects_the_first_database_until_enough_servers_joined() {
    let mut world = cluster(2, &Defaults { expect: 3, ..Defaults::default() });
    let id = world.command(0, create("demo"));
    world.run(SECOND);
    let refused = CommandReply::Failed(CommandError::Cluster(ClusterError::Refused(
        Rejection::ExpectNotMet { expected: 3, present: 2 },
    )));
    assert_eq!(world[0].replies.get(&id), Some(&refused));
    assert_eq!(world.status(0).expect, Some((1, 3)));
    world.launch("n2", Defaults::default());
    world.converge(SECOND * 3, &[0, 1, 2]);
    let id = world.command(0, create("demo"));
    world.run(SECOND);
    assert!(matches!(world[0].replies.get(&id), Some(CommandReply::Done { .. })));
}

#[test]
fn expect_does_not_apply_again_after_the_only_database_is_dropped() {
    let mut world = cluster(3, &Defaults { expect: 3, ..Defaults::default() });
    let drop = Command::Change(ConfigCommand::DropDatabase { name: "demo".to_owned() });
    let remove = Command::RemoveServer { server: "n2".to_owned() };
    for command in [create("demo"), drop, remove, create("demo")] {
        assert_matches!(world.call(0, SECOND * 5, command), CommandReply::Done { .. });
    }
}
