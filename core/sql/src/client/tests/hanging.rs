//! Tests with a server that answers pings but not requests, as when its disk hangs.

use super::super::*;
use super::world::*;
use crate::{Consistency, Op, RequestError};

/// Three servers, of which the current one hangs. If `session`, a session is opened first.
fn hanging(session: bool) -> (World, NodeId) {
    let mut world = World::of(3);
    if session {
        world.write_ok(0);
    }
    let first = world.current_server().expect("the client is connected");
    world.set_behavior(u8::try_from(first.0).unwrap(), Behavior::Hangs);
    (world, first)
}

#[test]
fn hung_write_is_retried_elsewhere_and_applied_once() {
    // A statement may legitimately run long, so failover takes longer than when opening a session.
    for (session, within) in [(false, 6_000), (true, 16_000)] {
        let (mut world, first) = hanging(session);
        let tickets: Vec<TicketId> = (1..=3).map(|key| world.write(key, 60_000)).collect();
        world.deliver_and_run_for(within);
        assert!(tickets.iter().all(|ticket| world.succeeded(*ticket)), "{:?}", world.results);
        assert!(world.keys.values().all(|times| *times == 1), "{:?}", world.keys);
        assert_ne!(world.current_server(), Some(first));
    }
}

#[test]
fn lost_session_request_is_retried() {
    let mut world = World::of(1);
    let first = world.write(1, 2000);
    world.to_servers.retain(|(_, message)| !matches!(message, ToServer::Sql { .. }));
    world.run_for(10_000);
    assert!(matches!(world.results[&first], Err(RequestError::GaveUp(_))));
    let later = world.write(2, 2000);
    world.run_until_idle();
    assert!(world.succeeded(later), "{:?}", world.results);
}

#[test]
fn short_timeouts_still_detect_a_hung_server() {
    for session in [false, true] {
        let (mut world, first) = hanging(session);
        for key in 1..=20 {
            world.write(key, 500);
            world.deliver_and_run_for(1000);
        }
        let last = world.write(100, 500);
        world.run_until_idle();
        assert!(world.succeeded(last), "{:?}", world.results);
        assert_ne!(world.current_server(), Some(first));
    }
}

#[test]
fn long_statement_does_not_cause_failover() {
    let mut world = World::of(3);
    world.write_ok(0);
    for op in [Op::Write, Op::Read(Consistency::Local)] {
        let ticket = world.request(op.clone(), 1, 60_000);
        let running = world.to_servers.pop_front().expect("the request was sent");
        assert!(matches!(running.1, ToServer::Sql { .. }));
        world.run_for(12_000);
        assert!(!world.results.contains_key(&ticket));
        world.to_servers.push_back(running);
        world.run_until_idle();
        assert!(world.succeeded(ticket), "{op:?}: {:?}", world.results);
    }
    assert_eq!(world.dialed.len(), 1);
}

#[test]
fn slow_large_message_does_not_cause_failover() {
    let mut world = World::of(3);
    world.write_ok(0);
    let ticket = world.write(1, 60_000);
    let large = world.to_servers.pop_front().expect("the request was sent");
    for _ in 0..80 {
        // Pings queue behind the large message.
        world.tick(500);
        world.report_progress(large.0);
    }
    world.to_servers.push_front(large);
    world.run_until_idle();
    assert!(world.succeeded(ticket), "{:?}", world.results);
    assert_eq!(world.dialed.len(), 1);
}
