//! Data that a later release has written.

use super::*;

#[test]
fn a_node_stops_at_an_entry_that_it_does_not_understand() {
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
