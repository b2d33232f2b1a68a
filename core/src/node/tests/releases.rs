//! Clusters with mixed releases during a rolling upgrade.

use super::lifecycle::{SECOND, cluster};
use crate::configuration::{ConfigCommand, Defaults, OperatorChange, ServerStatus};
use crate::marks::reaches;
use crate::raft::{Entry, Payload};
use crate::{Command, LogId, Protocol, Reply, State, StopReason};

#[test]
fn servers_of_an_older_release_are_sent_only_what_they_understand() {
    reaches!(PacketWithheldFromOlderRelease);
    let mut world = cluster(4, &Defaults::default());
    for older in 2..4 {
        world.kill(older);
        world.machines[older].config.protocol = Protocol::FIRST;
        world.start(older);
    }
    let back = |w: &super::world::World| {
        let config = w.node(0).configuration().unwrap();
        let known = |n: usize| config.servers.get(&w.id(n)).map(|s| (s.status, s.incarnation));
        (2..4).all(|n| {
            let start = known(n).filter(|(status, _)| *status == ServerStatus::Online);
            start.and_then(|(_, start)| start).is_some_and(|s| s.protocol == Protocol::FIRST)
        })
    };
    assert!(world.until(SECOND * 10, back), "{world:?}");
    // Remove the partitioned server. A newer release would then be sent the relayed configuration.
    world.cut(2, 3);
    (0..2).for_each(|n| world.cut(n, 3));
    let (node, name) = (world.id(3), Some("n3".to_owned()));
    let change = OperatorChange::Remove;
    let id = world.command(0, Command::Change(ConfigCommand::Operator { node, name, change }));
    assert!(world.until(SECOND * 5, |w| w.machines[0].replies.contains_key(&id)), "{world:?}");
    let reply = &world.machines[0].replies[&id];
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
    world.heal();
    world.run(SECOND * 3);
    for older in 2..4 {
        let Some(node) = &world.machines[older].node else { continue };
        assert_eq!(node.status(world.now).counters.packets_bad, 0, "{world:?}");
    }
    world.kill(3);
    world.machines[3].config.protocol = Protocol::NEWEST;
    world.start(3);
    let member = |w: &super::world::World| w.node(3).state() == State::Member;
    assert!(world.until(SECOND * 20, member), "{world:?}");
}

#[test]
fn an_older_release_stops_at_an_entry_that_it_does_not_understand() {
    let mut world = cluster(3, &Defaults::default());
    for n in 0..3 {
        world.kill(n);
        let log = world.machines[n].disk.logs.get_mut(&LogId::CONFIGURATION).unwrap();
        let last = log.entries.last().unwrap().clone();
        let payload = Payload::Data(vec![0xff; 3].into());
        log.entries.push(Entry { index: last.index.next(), payload, ..last });
        log.hard_state.commit = log.entries.last().unwrap().index;
    }
    world.start(0);
    assert!(world.until(SECOND, |w| w.machines[0].stopped.is_some()), "{world:?}");
    assert_eq!(world.machines[0].stopped, Some(StopReason::NewerRelease));
}
