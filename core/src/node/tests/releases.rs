//! Clusters with mixed releases during a rolling upgrade.

use super::*;

#[test]
fn servers_of_an_older_release_are_sent_only_what_they_understand() {
    reaches!(PacketWithheldFromOlderRelease);
    let mut world = cluster(4, &Defaults::default());
    for older in 2..4 {
        world.kill(older);
        world[older].config.protocol = Protocol::FIRST;
        world.start(older);
    }
    let rejoined = |w: &World| {
        let config = w.config(0);
        let entry = |n: usize| config.servers.get(&w.id(n)).map(|s| (s.status, s.incarnation));
        (2..4).all(|n| {
            let inc = entry(n).filter(|(status, _)| *status == ServerStatus::Online);
            inc.and_then(|(_, inc)| inc).is_some_and(|s| s.protocol == Protocol::FIRST)
        })
    };
    world.wait(SECOND * 10, rejoined);
    // Remove the partitioned server. A newer release would then be sent the relayed configuration.
    world.cut(2, 3);
    (0..2).for_each(|n| world.cut(n, 3));
    let (node, name) = (world.id(3), Some("n3".to_owned()));
    let change = OperatorChange::Remove;
    let reply =
        world.call(0, SECOND * 5, Command::Change(ConfigCommand::Operator { node, name, change }));
    assert_matches!(reply, Reply::Done { .. });
    world.heal();
    world.run(SECOND * 3);
    for older in 2..4 {
        let Some(node) = &world[older].node else { continue };
        assert_eq!(node.status(world.now).counters.packets_bad, 0, "{world:?}");
    }
    world.kill(3);
    world[3].config.protocol = Protocol::NEWEST;
    world.start(3);
    world.wait(SECOND * 20, |w| w.node(3).state() == State::Member);
}

#[test]
fn an_older_release_stops_at_an_entry_that_it_does_not_understand() {
    let mut world = cluster(3, &Defaults::default());
    for n in 0..3 {
        world.kill(n);
        let log = world[n].disk.logs.get_mut(&LogId::CONFIGURATION).unwrap();
        let last = log.entries.last().unwrap().clone();
        let payload = Payload::Data(vec![0xff; 3].into());
        log.entries.push(Entry { index: last.index.next(), payload, ..last });
        log.hard_state.commit = log.entries.last().unwrap().index;
    }
    world.start(0);
    assert_eq!(world.await_stop(SECOND, 0), StopReason::NewerRelease);
}
