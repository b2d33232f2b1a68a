//! The prediction of the quorums that a departure ends.

use super::*;

fn settled(count: usize, defaults: &Defaults, settings: &Settings) -> World {
    let mut world = with_database(count, defaults, settings);
    world.run(SECOND * 2);
    world
}

fn stop(world: &mut World, at: usize) {
    world.stop(at);
    world.await_stop(SECOND * 30, at);
    world.run(SECOND * 2);
}

fn accepts_writes(world: &mut World, at: usize, key: i64) -> bool {
    is_success(&world.query(at, "demo", Op::Write, insert(key)))
}

#[test]
fn a_loss_is_predicted_exactly_if_the_stop_ends_a_quorum() {
    let with_quorum = |write_quorum| Settings { write_quorum, ..Settings::default() };
    let shards = [
        Settings::default(),
        with_quorum(QuorumRule::All),
        with_quorum(QuorumRule::Count(2)),
        places(&["n1", "n2", "n3"]),
        places(&["n3"]),
    ];
    for settings in &shards {
        for defaults in [Defaults::default(), dynamic(), with_replica("n2")] {
            let mut world = settled(4, &defaults, settings);
            let state = |world: &mut World, key| {
                (world.status(0).coordinator.is_some(), accepts_writes(world, 0, key))
            };
            let mut before = (true, true);
            for (at, key) in (1..4).rev().zip(0..) {
                let loss = world.node(at).quorum_loss(&Departure::Stop);
                stop(&mut world, at);
                let after = state(&mut world, key);
                let predicted =
                    loss.map_or((false, false), |it| (it.configuration, !it.shards.is_empty()));
                let actual = (before.0 && !after.0, before.1 && !after.1);
                assert_eq!(predicted, actual, "n{at} with {defaults:?} and {settings:?}");
                before = after;
            }
            assert_eq!(world.node(0).quorum_loss(&Departure::Stop), None, "the last server");
        }
    }
}

#[test]
fn an_announced_stop_counts_until_it_is_withdrawn() {
    let mut world = settled(3, &Defaults::default(), &Settings::default());
    for is_intended in [true, false] {
        world.call(1, SECOND, Command::AnnounceStop { is_intended });
        let (version, scope) = (ConfigVersion::ZERO, BarrierScope::Configuration);
        world.call(0, SECOND, Command::Barrier { version, scope, timeout: SECOND });
        let missing = world.node(0).quorum_loss(&Departure::Stop).map(|loss| loss.missing);
        assert_eq!(missing, is_intended.then(|| vec!["n1".to_owned()]));
    }
}

#[test]
fn removing_the_missing_servers_first_keeps_the_quorum() {
    let mut world = settled(5, &Defaults::default(), &Settings::default());
    stop(&mut world, 4);
    stop(&mut world, 3);
    let removal = Departure::Removal("n2".to_owned());
    let loss = world.node(0).quorum_loss(&removal).expect("two of four are no majority");
    assert!(loss.removal_helps && !loss.configuration, "{loss:?}");
    for name in &loss.missing {
        world.call(0, SECOND * 5, remove(name));
    }
    world.run(SECOND * 2);
    assert_eq!(world.node(0).quorum_loss(&removal), None);
    world.call(0, SECOND * 5, remove("n2"));
    world.await_stop(SECOND * 30, 2);
    world.run(SECOND * 2);
    assert!(accepts_writes(&mut world, 0, 1));
}
