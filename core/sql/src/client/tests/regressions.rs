//! Regression tests for client bugs that the simulator found.

use quorate_raft::ids::{ClusterId, ConfigVersion, Index, Term};

use super::world::*;
use crate::client::*;
use crate::{Position, RequestError};

#[test]
fn session_below_write_quorum_does_not_complete_waiting_writes() {
    let mut world = World::of(3);
    let at = Position { index: Index(9), term: Term(1) };
    world.set_all(&Behavior::Fails(RequestError::CommittedBelowQuorum { at }));
    let (short, long) = (world.write(1, 500), world.write(2, 5000));
    world.deliver_and_run_for(600);
    let answer = &world.results[&short];
    assert!(matches!(answer, Err(RequestError::GaveUp(_))), "{answer:?}");
    assert!(!world.results.contains_key(&long), "the deadline has not passed");
    world.set_all(&Behavior::Healthy);
    world.run_for(2000);
    assert!(world.results[&long].is_ok(), "{:?}", world.results[&long]);
    assert_eq!(world.keys.get(&1), None);
}

#[test]
fn reopening_unused_sessions_backs_off() {
    let mut world = World::of(1);
    let ticket = world.write(1, 60_000);
    let until = world.now + std::time::Duration::from_secs(20);
    while world.now < until {
        // Each session expires before its first request arrives.
        if matches!(world.to_servers.front(), Some((_, ToServer::Sql { .. }))) {
            world.sessions.clear();
        }
        if !(world.deliver_to_server() || world.deliver_to_client()) {
            world.tick(5);
        }
    }
    let opened = world.index;
    assert!(!world.results.contains_key(&ticket));
    assert!((15..60).contains(&opened), "{opened} sessions in 20 seconds");
    world.deliver_and_run_for(3000);
    assert!(world.results[&ticket].is_ok(), "{:?}", world.results[&ticket]);
}

/// Seed 8012844: a long request blocks the head of the queue while short ones keep expiring behind
/// it.
#[test]
fn expired_requests_leave_the_queue_while_disconnected() {
    let mut world = World::of(1);
    world.crash(1);
    let long = world.write(0, 60_000);
    for key in 1..40 {
        world.write(key, 100);
        let cancelled = world.write(key, 60_000);
        world.cancel(cancelled);
        world.run_for(150);
    }
    let usage = world.client.usage();
    assert_eq!((usage.requests, usage.ready), (1, 1));
    world.start(1);
    world.run_for(3000);
    assert!(world.results[&long].is_ok(), "{:?}", world.results[&long]);
}

/// Seed 8076150: the layout is stale. The preferred servers are down, and the only live one is
/// listed as offline or is in another data centre.
#[test]
fn dead_preferred_servers_do_not_hide_a_live_one() {
    for remote in [false, true] {
        let mut world = World::with_config(9, |config| {
            config.backoff_max = std::time::Duration::from_millis(50);
            config.data_center = remote.then(|| "odd".to_owned());
            config.seeds.truncate(1);
        });
        let last = if remote { 8 } else { 9 };
        world.layout.servers[last - 1].is_online = remote;
        world.write_ok(1);
        let last = u8::try_from(last).unwrap();
        let dead = (1..=9).filter(|server| *server != last);
        dead.for_each(|server| world.set_behavior(server, Behavior::Frozen));
        let ticket = world.write(2, 60_000);
        world.run_for(30_000);
        let answer = world.results.get(&ticket);
        assert!(answer.is_some_and(Result::is_ok), "{answer:?} {:?}", world.dialed);
    }
}

/// Seed 9512888: two degraded servers belong to different clusters. The current one sends its
/// layout last, then disconnects.
#[test]
fn failover_adopts_the_new_servers_cluster() {
    let mut world = World::of(2);
    let (cluster, version) = (Some(ClusterId(2)), ConfigVersion(7));
    let other = Layout { cluster, version, ..world.layout.clone() };
    let unavailable = || Behavior::Fails(RequestError::Unavailable("injected error".to_owned()));
    (1..=2).for_each(|server| world.set_behavior(server, unavailable()));
    world.write(1, 60_000);
    world.run_for(2000);
    let current = world.current_server().expect("the client is connected");
    let is_current = |to: &std::net::SocketAddr| world.servers[to].node == current;
    let (first, second): (Vec<_>, Vec<_>) = world.conns.iter().partition(|(_, to)| is_current(to));
    let (first, second) = (*first[0].0, *second[0].0);
    let layouts = [(second, other.clone()), (first, world.layout.clone())];
    world.to_client.extend(layouts.map(|(id, layout)| (id, ToClient::Layout(layout))));
    while world.deliver_to_client() {}
    let cluster = world.client.layout().cluster;
    assert_eq!(cluster, world.layout.cluster, "the current server's cluster wins");
    world.close(first);
    assert_eq!(world.client.layout(), &other);
}
