//! Two processes with the same node id, running on clones of one data directory.

use super::*;

/// Starts another machine on `directory`.
fn clone_node(world: &mut World, directory: Recovered) -> usize {
    let clone = world.add("twin", Defaults::default());
    world[clone].disk = directory;
    world.start(clone);
    clone
}

fn restart_and_converge(world: &mut World, number: usize) {
    world.restart(number);
    world.converge(SECOND * 5, &[0, 1, 2]);
    world.run(SECOND);
}

fn is_stale(world: &World, number: usize) -> bool {
    matches!(world[number].stopped, Some(StopReason::StaleDisk(_)))
}

#[test]
fn stale_clone_stops_even_without_a_third_node() {
    reaches!(StaleDirectory);
    let mut world = cluster(3, &dynamic());
    let old = world[2].disk.clone();
    restart_and_converge(&mut world, 2);
    for other in 0..2 {
        world.stop(other);
        world.await_stop(SECOND * 5, other);
    }
    world.converge(SECOND * 5, &[2]);
    let clone = clone_node(&mut world, old);
    world.wait(SECOND * 10, |w| is_stale(w, clone));
    world.run(SECOND);
    assert_eq!(world[2].stopped, None);
}

#[test]
fn node_does_not_yield_to_a_clone_with_a_shorter_log() {
    let mut world = cluster(1, &dynamic());
    let alone = world[0].disk.clone();
    for number in 1..3 {
        world.launch(&format!("n{number}"), dynamic());
        world.wait(SECOND * 5, |w| w.node(number).state() == State::Member);
    }
    world.converge(SECOND * 5, &[0, 1, 2]);
    (0..3).for_each(|number| world.kill(number));
    // The clone dates from when the server was the only voter, so it elects itself.
    let clone = clone_node(&mut world, alone);
    world.converge(SECOND * 5, &[clone]);
    world.start(0);
    world.run(SECOND * 20);
    assert_eq!((world[0].stopped.clone(), world[clone].stopped.clone()), (None, None));
    assert_eq!(world.node(0).state(), State::Returning);
}

#[test]
fn neither_clone_stops_until_one_is_an_active_member() {
    let mut world = cluster(3, &Defaults::default());
    let old = world[2].disk.clone();
    restart_and_converge(&mut world, 2);
    (0..2).for_each(|other| world.kill(other));
    world.run(SECOND * 10);
    let clone = clone_node(&mut world, old);
    world.run(SECOND * 20);
    assert_eq!((world[2].stopped.clone(), world[clone].stopped.clone()), (None, None));
    (0..2).for_each(|other| world.cut(other, clone));
    world.start(0);
    let stopped = world.until(SECOND * 20, |w| is_stale(w, clone));
    assert!(stopped, "the active member proves the clone stale");
    world.converge(SECOND * 10, &[0, 2]);
}

/// The clone is active while the original is starting. The configuration log barely grows, so it
/// says nothing about the writes that the original's shards have acknowledged.
#[test]
fn server_that_is_a_quorum_alone_never_yields_to_its_clone() {
    // With two servers, the second is down for good and the first is the tie-breaker.
    for servers in [1, 2] {
        for ms in (0..1_000).step_by(50) {
            let mut world = cluster(servers, &Defaults::default());
            (1..servers).for_each(|other| world.kill(other));
            let old = world[0].disk.clone();
            let clone = clone_node(&mut world, old);
            world.run(SECOND * 5);
            world.kill(0);
            world.run(Duration::from_millis(ms));
            world[0].sync_latency = SECOND / 10;
            world.start(0);
            world.run(SECOND * 5);
            assert_eq!(world[0].stopped, None, "{servers} servers, {ms} ms");
            assert_eq!(world[clone].stopped, None, "{servers} servers, {ms} ms");
        }
    }
}
