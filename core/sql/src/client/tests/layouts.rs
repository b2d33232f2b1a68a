//! Tests of how a client merges layouts and copy reports from servers.

use quorate_raft::ids::{ClusterId, ConfigVersion, Index, NodeId, Term};
use quorate_raft::marks::reaches;

use super::super::*;
use super::world::*;
use crate::copy_report::{CopyProgress, CopyState};
use crate::layout::Layout;
use crate::{Consistency, Op, RequestError};

fn layout() -> Layout {
    World::of(3).layout
}

#[test]
fn older_layout_is_ignored() {
    reaches!(OlderLayout);
    let first = layout();
    let mut newer = first.clone();
    newer.version = ConfigVersion(2);
    newer.servers.pop();
    let mut current = first.clone();
    assert!(current.merge(newer.clone()));
    assert!(!current.merge(first), "an older layout changes nothing");
    assert_eq!(current, newer);
}

#[test]
fn owner_with_higher_term_wins_regardless_of_version() {
    let first = layout();
    let mut owned = first.clone();
    (owned.shards[0].owner, owned.shards[0].term) = (Some(NodeId(3)), Term(5));
    let mut newer = first.clone();
    newer.version = ConfigVersion(2);
    // One layout has the newer version and the other the newer owner. Merge them in both orders.
    for order in [[owned.clone(), newer.clone()], [newer, owned]] {
        let mut current = first.clone();
        for reported in order {
            current.merge(reported);
        }
        assert_eq!(current.version, ConfigVersion(2));
        assert_eq!((current.shards[0].owner, current.shards[0].term), (Some(NodeId(3)), Term(5)));
    }
}

#[test]
fn layout_of_another_cluster_replaces_the_current_one() {
    let mut current = layout();
    current.version = ConfigVersion(90);
    let mut other = layout();
    other.cluster = Some(ClusterId(2));
    assert!(current.merge(other.clone()));
    assert_eq!(current, other);
    assert!(!current.merge(Layout::default()), "an empty layout changes nothing");
}

#[test]
fn copy_reports_follow_the_current_server() {
    let mut world = World::of(3);
    let receiving = |done| {
        let progress = CopyProgress { done, total: 100, ..CopyProgress::from(NodeId(1)) };
        let report = CopyReport {
            applied: Index(5),
            bytes: 0,
            state: CopyState::Receiving(progress),
            trust: Default::default(),
        };
        vec![(LOG, NodeId(3), report)]
    };
    let reported = |world: &World| {
        let copies = |event: &Event| match event {
            Event::Copies(copies) => Some(copies.clone()),
            _ => None,
        };
        world.events.iter().filter_map(copies).collect::<Vec<_>>()
    };
    assert!(reported(&world).is_empty(), "all copies are healthy initially");
    let id = *world.conns.keys().next().expect("the client is connected");
    for done in [10, 10, 60] {
        world.to_client.push_back((id, ToClient::Copies(receiving(done))));
        world.run_until_idle();
    }
    let expected = [receiving(10), receiving(60)];
    assert_eq!(reported(&world), expected, "a repeated report is not emitted");
    assert_eq!(world.client.copies(), receiving(60));
    // After failover, the new server reports no unhealthy copies.
    let first = world.server();
    world.crash(first);
    world.deliver_and_run_for(3000);
    assert!(world.current_server().is_some_and(|node| node != NodeId(first.into())));
    assert_eq!(reported(&world).last(), Some(&vec![]));
    assert_eq!(reported(&world).len(), 3);
}

#[test]
fn unknown_database_from_a_lagging_server_is_retried() {
    let mut world = World::of(2);
    let id = *world.conns.keys().next().expect("the client is connected");
    let newest = Layout { version: ConfigVersion(5), ..world.layout.clone() };
    world.to_client.push_back((id, ToClient::Layout(newest.clone())));
    world.run_until_idle();
    let first = world.server();
    let unknown = RequestError::UnknownDatabase { name: "demo".to_owned() };
    world.set_behavior(3 - first, Behavior::Fails(unknown.clone()));
    world.crash(first);
    // No other server is up, so the error is reported at the deadline.
    let short = world.write(1, 3000);
    world.run_for(2000);
    assert!(!world.results.contains_key(&short), "{:?}", world.results);
    world.run_for(1000);
    assert_eq!(world.results[&short], Err(unknown));
    let long = world.write(2, 60_000);
    world.run_for(2000);
    world.layout = newest;
    world.start(first);
    world.run_for(3000);
    assert!(matches!(world.results.get(&long), Some(Ok(_))), "{:?}", world.results);
}

#[test]
fn state_of_removed_servers_and_databases_is_pruned() {
    let mut world = World::with_config(1, |config| config.strategy = Strategy::RoundRobinRequest);
    world.run_until_idle();
    let id = *world.conns.keys().next().expect("the client is connected");
    for number in 2..120_u8 {
        let mut layout = world.layout.clone();
        layout.version = ConfigVersion(number.into());
        let address = Some(([10, 0, 1, number], 2424).into());
        layout.servers.push(LayoutServer { address, ..layout.servers[0].clone() });
        let name = format!("name-{number}");
        layout.shards[0].database.clone_from(&name);
        world.to_client.push_back((id, ToClient::Layout(layout)));
        world.run_until_idle();
        let read = world.submit(&name, Op::Read(Consistency::AsConfigured), insert(0), 1000);
        world.run_for(1000);
        assert!(world.results[&read].is_ok(), "{:?}", world.results[&read]);
        let current = world.client.usage();
        assert!(current.addresses <= 3 && current.seen <= 65, "{current:?}");
    }
}

/// Seed 9745291: a client connected to a freshly bootstrapped cluster and forgot its write
/// position.
#[test]
fn read_position_survives_a_layout_of_another_cluster() {
    let mut world = World::of(1);
    world.run_until_idle();
    let id = *world.conns.keys().next().expect("the client is connected");
    let read = world.request(Op::Read(Consistency::AsConfigured), 0, 1000);
    world.run_for(1000);
    assert!(world.results[&read].is_ok(), "{:?}", world.results[&read]);
    let cluster = Some(ClusterId(77));
    let other = Layout { cluster, shards: Vec::new(), ..world.layout.clone() };
    // Seed 9745450: it must also survive a drop, because a partitioned server may still serve the
    // database.
    let (version, original) = (ConfigVersion(9), world.layout.clone());
    let dropped = Layout { version, shards: Vec::new(), ..original.clone() };
    for layout in [other, original, dropped] {
        world.to_client.push_back((id, ToClient::Layout(layout)));
        world.run_until_idle();
        assert_eq!(world.client.usage().seen, 1);
    }
}

#[test]
fn lagging_server_does_not_answer_reads_of_a_dropped_database() {
    let mut world = World::of(2);
    let id = *world.conns.keys().next().expect("the client is connected");
    let dropped = Layout { version: ConfigVersion(5), shards: Vec::new(), ..world.layout.clone() };
    world.to_client.push_back((id, ToClient::Layout(dropped)));
    world.run_until_idle();
    world.crash(world.server());
    let read = world.request(Op::Read(Consistency::AsConfigured), 0, 3000);
    world.deliver_and_run_for(3000);
    let unknown = RequestError::UnknownDatabase { name: "demo".to_owned() };
    assert_eq!(world.results[&read], Err(unknown));
}

#[test]
fn client_does_not_alternate_between_impaired_servers() {
    let mut world = World::of(3);
    world.layout.is_sender_impaired = true;
    world.close_all();
    world.deliver_and_run_for(3000);
    world.write_ok(1);
    assert!(world.dialed.len() < 20, "{} dials", world.dialed.len());
}

#[test]
fn client_prefers_a_server_on_probation_to_one_that_is_still_slow() {
    for strategy in [Strategy::Sticky, Strategy::RoundRobinRequest] {
        let mut world = World::with_config(3, |config| config.strategy = strategy);
        world.deliver_and_run_for(1000);
        let slow = address(world.server());
        world.layout.version = ConfigVersion(2);
        world.layout.servers.iter_mut().for_each(|server| server.is_impaired = true);
        for (id, to) in &world.conns {
            let layout = Layout { is_sender_impaired: *to == slow, ..world.layout.clone() };
            world.to_client.push_back((*id, ToClient::Layout(layout)));
        }
        world.deliver_and_run_for(1000);
        (0..6).for_each(|key| _ = world.write_ok(key));
        assert_eq!(world.servers[&slow].requests, 0, "{strategy:?}");
    }
}
