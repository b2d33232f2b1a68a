//! Client behaviour: failover, exactly-once writes, read consistency and server selection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::{ConfigVersion, Index, LogId, NodeId};
use quorate_raft::marks::reaches;
use quorate_raft::time::Time;

use super::super::*;
use super::world::*;
use crate::{
    Consistency, ConsistencyToken, Op, Position, Request, RequestError, Response, SqlError,
    SqlErrorKind, Statements,
};

#[test]
fn write_succeeds() {
    let mut world = World::of(3);
    world.write_ok(1);
    assert_eq!(world.keys[&1], 1);
    assert_eq!(world.conns.len(), 1, "one connection is enough");
}

#[test]
fn write_is_applied_once_when_its_response_is_lost() {
    let mut world = World::of(3);
    let first = world.server();
    world.set_behavior(first, Behavior::AppliesAndDisconnects);
    let tickets: Vec<TicketId> = (1..=5).map(|key| world.write(key, 2000)).collect();
    world.deliver_and_run_for(1000);
    assert!(tickets.iter().all(|ticket| world.succeeded(*ticket)), "{:?}", world.results);
    assert!(world.keys.values().all(|times| *times == 1), "{:?}", world.keys);
    assert_ne!(world.current_server(), Some(NodeId(first.into())));
}

#[test]
fn fails_over_after_the_idle_timeout() {
    let mut world = World::of(3);
    let first = world.current_server().expect("the client is connected");
    world.set_behavior(u8::try_from(first.0).unwrap(), Behavior::Frozen);
    let ticket = world.write(1, 10_000);
    world.deliver_and_run_for(1400);
    assert!(!world.succeeded(ticket));
    world.run_for(300);
    assert!(world.succeeded(ticket), "{:?}", world.results);
    assert_ne!(world.current_server(), Some(first));
}

#[test]
fn fails_over_instead_of_reporting_a_server_local_error() {
    let missing = vec![NodeId(2)];
    for error in [
        RequestError::NoQuorum { missing, needed: 2, voters: 3 },
        RequestError::NotOwner { owner: None },
        RequestError::Unavailable("its disk is full".to_owned()),
        RequestError::TimedOut,
    ] {
        let mut world = World::of(3);
        world.write_ok(0);
        let first = world.current_server().expect("the client is connected");
        world.set_behavior(u8::try_from(first.0).unwrap(), Behavior::Fails(error.clone()));
        let ticket = world.write(1, 5000);
        world.deliver_and_run_for(500);
        assert!(world.succeeded(ticket), "{error}: {:?}", world.results);
        assert_ne!(world.current_server(), Some(first), "{error}");
    }
}

#[test]
fn attempts_get_longer_until_a_slow_cluster_can_answer() {
    let mut world = World::of(3);
    world.write_ok(0);
    world.set_all(&Behavior::NeedsTimeout(Duration::from_secs(5)));
    let ticket = world.write(1, 20_000);
    world.deliver_and_run_for(20_000);
    assert!(world.succeeded(ticket), "{:?}", world.results);
    assert_eq!(world.keys[&1], 1);
}

#[test]
fn error_from_all_servers_is_reported() {
    let mut world = World::of(3);
    let missing = vec![NodeId(2)];
    let error = RequestError::NoQuorum { missing, needed: 2, voters: 3 };
    world.set_all(&Behavior::Fails(error.clone()));
    let ticket = world.write(1, 60_000);
    world.deliver_and_run_for(3000);
    assert_eq!(world.results[&ticket], Err(error));
}

/// One of two dynamic servers crashes. The other continues after removing it, about five seconds
/// later.
#[test]
fn brief_quorum_loss_is_not_reported() {
    let mut world = World::of(2);
    world.write_ok(0);
    world.crash(2);
    let (missing, needed) = (vec![NodeId(2)], 2);
    let error = RequestError::NoQuorum { missing, needed, voters: 2 };
    world.set_behavior(1, Behavior::Fails(error.clone()));
    let ticket = world.write(1, 10_000);
    world.deliver_and_run_for(5500);
    assert_eq!(world.results.get(&ticket), None);
    world.set_behavior(1, Behavior::Healthy);
    world.run_for(1500);
    assert!(world.succeeded(ticket), "{:?}", world.results);

    // A lasting loss is reported, and immediately for later requests.
    world.set_behavior(1, Behavior::Fails(error.clone()));
    for wait_ms in [9500, 500, 500] {
        let ticket = world.write(2, 60_000);
        world.deliver_and_run_for(wait_ms);
        assert_eq!(world.results.get(&ticket), Some(&Err(error.clone())));
    }
}

#[test]
fn sql_error_is_reported_immediately() {
    let mut world = World::of(3);
    let kind = SqlErrorKind::Constraint;
    let sql = SqlError::new(kind, 19, "no");
    world.write_ok(0);
    world.set_all(&Behavior::Fails(RequestError::Sql(sql.clone())));
    let ticket = world.write(1, 1000);
    world.run_until_idle();
    assert_eq!(world.results[&ticket], Err(RequestError::Sql(sql)));
}

#[test]
fn total_outage_fails_only_requests_whose_deadline_passes() {
    let mut world = World::of(3);
    world.write_ok(1);
    let first = world.server();
    let others: Vec<u8> = (1..=3).filter(|server| *server != first).collect();
    others.iter().for_each(|server| world.crash(*server));
    // The last server applies the write and crashes.
    world.set_behavior(first, Behavior::AppliesAndDisconnects);
    let sent = world.write(2, 30_000);
    world.to_servers.retain(|(_, message)| matches!(message, ToServer::Sql { .. }));
    while world.deliver_to_server() {}
    world.crash(first);
    let (short, long) = (world.write(3, 3000), world.write(4, 30_000));
    world.run_for(10_000);
    let result = &world.results[&short];
    assert!(matches!(result, Err(RequestError::GaveUp(_))), "{result:?}");
    assert!(!world.results.contains_key(&sent) && !world.results.contains_key(&long));
    world.heal();
    world.run_for(3000);
    assert!(world.succeeded(sent) && world.succeeded(long), "{:?}", world.results);
    assert_eq!(world.keys.get(&3), None);
    assert!([2, 4].iter().all(|key| world.keys[key] == 1), "{:?}", world.keys);
}

#[test]
fn unanswered_write_has_unknown_outcome() {
    reaches!(WriteInDoubt);
    let mut world = World::of(1);
    world.write_ok(0);
    world.set_behavior(1, Behavior::AppliesAndDisconnects);
    let ticket = world.write(1, 2000);
    world.deliver_to_server();
    world.crash(1);
    world.run_for(3000);
    let answer = &world.results[&ticket];
    assert!(matches!(answer, Err(RequestError::Unconfirmed(_))), "{answer:?}");
}

#[test]
fn expired_session_is_replaced_without_resending_in_doubt_writes() {
    let mut world = World::of(3);
    world.write_ok(1);
    world.sessions.clear();
    world.write_ok(2);
    // This write is applied, and its session expires before the retry.
    let server = world.server();
    world.set_behavior(server, Behavior::AppliesAndDisconnects);
    let third = world.write(3, 5000);
    world.deliver_to_server();
    world.sessions.clear();
    world.deliver_and_run_for(1000);
    let answer = &world.results[&third];
    assert!(matches!(answer, Err(RequestError::Unconfirmed(_))), "{answer:?}");
    assert_eq!(world.keys[&3], 1);
}

#[test]
fn session_read_sees_own_writes_after_failover() {
    let mut world = World::of(3);
    let ticket = world.write_ok(1);
    let written = world.response(ticket).position.index;
    // The current server crashes while the other copies lag.
    let first = world.server();
    world.crash(first);
    let read = world.request(Op::Read(Consistency::AsConfigured), 0, 5000);
    world.run_for(500);
    assert!(!world.results.contains_key(&read), "no copy has applied the write yet");
    world.set_applied(written.0);
    world.run_for(2000);
    assert!(world.response(read).position.index >= written);
    // A local read accepts a stale copy.
    let last = world.servers.values_mut().filter(|s| s.up);
    last.for_each(|server| server.applied = 0);
    let read = world.request(Op::Read(Consistency::Local), 0, 1000);
    world.run_until_idle();
    assert_eq!(world.response(read).position.index.0, 0);
}

#[test]
fn explicit_and_default_main_shard_share_a_read_position() {
    for names in [[Some("main"), None], [None, Some("main")]] {
        let mut world = World::of(1);
        let read = Op::Read(Consistency::AsConfigured);
        let [written, read] = [(Op::Write, names[0]), (read, names[1])].map(|(op, shard)| {
            let ticket = world.submit_request(Request {
                database: "demo".to_owned(),
                shard: shard.map(str::to_owned),
                transaction: Statements::default(),
                op,
                timeout: Duration::from_secs(5),
            });
            world.run_until_idle();
            ticket
        });
        assert!(world.succeeded(written), "{:?}", world.results);
        let is_answered = world.results.contains_key(&read);
        assert!(!is_answered, "{names:?}: the copy has not applied the write");
    }
}

#[test]
fn token_read_waits_for_both_the_token_and_own_position() {
    let mut world = World::of(1);
    let ticket = world.write_ok(1);
    let Success { position, shard, .. } = *world.response(ticket);
    let shard_id = shard.expect("the response names its shard");
    let token = |index: u64| ConsistencyToken {
        database: shard_id.database,
        log: shard_id.log,
        at: Position { index: Index(index), ..position },
    };
    // The token is ahead of this client, so the read waits for the token's position.
    let ahead = position.index.0 + 5;
    let read = world.request(Op::Read(Consistency::Since(token(ahead))), 0, 5000);
    world.run_for(500);
    assert!(!world.results.contains_key(&read), "the copy has not reached the token's position");
    world.set_applied(ahead);
    world.run_for(2000);
    assert!(world.response(read).position.index.0 >= ahead);
    // The token is behind this client, so the read waits for the client's position.
    world.set_applied(position.index.0);
    let read = world.request(Op::Read(Consistency::Since(token(1))), 0, 5000);
    world.run_for(500);
    assert!(!world.results.contains_key(&read), "the copy has not reached the client's position");
}

#[test]
fn valid_token_works_when_own_position_is_from_a_discarded_history() {
    let mut world = World::of(1);
    let ticket = world.write_ok(1);
    let Success { position, shard, .. } = *world.response(ticket);
    let shard_id = shard.expect("the response names its shard");
    let before = Position { index: Index(position.index.0 - 1), ..position };
    let token = ConsistencyToken { database: shard_id.database, log: shard_id.log, at: before };
    let read = world.request(Op::Read(Consistency::Since(token)), 0, 5000);
    let Some((conn, ToServer::Sql { id, request })) = world.to_servers.pop_front() else {
        panic!("the read was not sent")
    };
    assert_eq!(
        request.op,
        Op::Read(Consistency::Since(ConsistencyToken { at: position, ..token }))
    );
    let error = RequestError::TokenOfAnotherHistory { at: position };
    let response = Response { shard: Some(shard_id), ..error.into() };
    world.to_client.push_back((conn, ToClient::Reply { id, response }));
    world.set_applied(before.index.0);
    world.run_until_idle();
    assert!(world.succeeded(read), "{:?}", world.results);
}

#[test]
fn request_beyond_the_limit_is_rejected() {
    let mut world = World::with_config(1, |config| config.requests_max = 3);
    let tickets: Vec<TicketId> = (0..4).map(|key| world.write(key, 1000)).collect();
    assert_eq!(world.results[&tickets[3]], Err(RequestError::Busy));
    world.run_until_idle();
    assert!(tickets[..3].iter().all(|ticket| world.succeeded(*ticket)));
}

#[test]
fn writes_beyond_the_session_window_are_queued() {
    let mut world = World::of(1);
    let tickets: Vec<TicketId> = (0..1000).map(|key| world.write(key, 5000)).collect();
    world.run_until_idle();
    assert!(tickets.iter().all(|ticket| world.succeeded(*ticket)));
    assert!(world.keys.values().all(|times| *times == 1));
    assert_eq!(world.sessions.len(), 1);
}

#[test]
fn cancelled_request_gets_no_result_and_blocks_nothing() {
    let mut world = World::of(3);
    world.write_ok(0);
    let first = world.write(1, 1000);
    world.cancel(first);
    world.run_until_idle();
    for key in 2..600 {
        world.write(key, 1000);
        world.run_until_idle();
    }
    assert!(!world.results.contains_key(&first));
    assert_eq!(world.results.len(), 599);
    // The cancelled write is acknowledged too, so sequence numbers keep advancing.
    let last = world.executed.keys().last().expect("some writes ran").1;
    assert!(last >= 598);
}

#[test]
fn one_live_seed_is_enough_to_find_all_servers() {
    let mut world = World::with_config(3, |config| config.seeds = (1..=3).map(address).collect());
    world.crash(1);
    world.crash(2);
    let ticket = world.write(1, 5000);
    world.run_for(2000);
    assert!(world.succeeded(ticket), "{:?}", world.results);
    assert_eq!(world.current_server(), Some(NodeId(3)));
    // The only seed crashes, so the other servers are known only from the layout.
    let mut world = World::with_config(3, |config| config.seeds = vec![address(2)]);
    world.run_until_idle();
    world.crash(2);
    let ticket = world.write(1, 5000);
    world.run_for(2000);
    assert!(world.succeeded(ticket), "{:?}", world.results);
}

/// Lets the client connect, performs `writes` writes, and returns the requests that each server
/// got.
fn requests_per_server(world: &mut World, writes: i64) -> Vec<u64> {
    world.deliver_and_run_for(2000);
    world.servers.values_mut().for_each(|server| server.requests = 0);
    for key in 0..writes {
        world.write(key, 1000);
        world.run_until_idle();
    }
    world.servers.values().map(|server| server.requests).collect()
}

#[test]
fn local_data_center_is_preferred_with_fallback() {
    let prefer_local = |config: &mut ClientConfig| {
        config.data_center = Some("even".to_owned());
        config.strategy = Strategy::RoundRobinRequest;
    };
    let mut world = World::with_config(4, prefer_local);
    let requests = requests_per_server(&mut world, 100);
    assert_eq!((requests[0], requests[2]), (0, 0), "{requests:?}");
    assert!(requests[1] >= 50 && requests[3] >= 50, "{requests:?}");
    world.crash(2);
    world.crash(4);
    let ticket = world.write(1000, 5000);
    world.run_for(3000);
    assert!(world.succeeded(ticket), "{:?}", world.results);
}

#[test]
fn degraded_server_rejoins_the_rotation() {
    let mut world = World::with_config(2, |config| {
        config.data_center = Some("odd".to_owned());
        config.strategy = Strategy::RoundRobinRequest;
    });
    world.run_until_idle();
    world.set_behavior(1, Behavior::Fails(RequestError::NotOwner { owner: None }));
    let first = world.write(0, 5000);
    world.run_for(900);
    assert!(world.succeeded(first), "the remote server must serve the write: {:?}", world.results);
    // While the server is degraded, it gets only occasional probes.
    world.servers.values_mut().for_each(|server| server.requests = 0);
    for key in 1..=100 {
        world.write(key, 5000);
        world.run_for(100);
    }
    let requests = |world: &World, server| world.servers[&address(server)].requests;
    assert!((1..=5).contains(&requests(&world, 1)), "probed {} times in 10 s", requests(&world, 1));
    world.set_behavior(1, Behavior::Healthy);
    world.run_for(32_000);
    let before = requests(&world, 2);
    for key in 101..=110 {
        world.write(key, 1000);
        world.run_until_idle();
    }
    assert_eq!(requests(&world, 2), before, "the recovered local server must get all requests");
}

#[test]
fn each_strategy_distributes_requests_as_documented() {
    // `RoundRobinRequest` spreads requests evenly. `Sticky` uses one server.
    let counts = |strategy| {
        let mut world = World::with_config(3, |config| config.strategy = strategy);
        let mut counts = requests_per_server(&mut world, 300);
        counts.sort_unstable();
        counts
    };
    let spread = counts(Strategy::RoundRobinRequest);
    assert!(spread.iter().all(|count| (99..=102).contains(count)), "{spread:?}");
    let spread = counts(Strategy::Sticky);
    assert_eq!(spread[..2], [0, 0], "{spread:?}");
}

#[test]
fn new_connections_go_to_the_servers_in_turn() {
    let mut world = World::with_config(3, |config| config.strategy = Strategy::Sticky);
    world.run_until_idle();
    for _ in 0..8 {
        let server = world.server();
        world.crash(server);
        world.start(server);
        world.run_for(3000);
    }
    let mut last = world.dialed[world.dialed.len() - 6..].to_vec();
    let order = last.clone();
    last.sort_unstable();
    last.dedup();
    assert_eq!(last.len(), 3, "{order:?}");
    assert!(order.windows(2).all(|pair| pair[0] != pair[1]), "{order:?}");
}

#[test]
fn rejection_by_all_servers_fails_requests_and_pauses_dialing() {
    reaches!(RefusedByAll);
    let reason = "the token is wrong".to_owned();
    let mut world = World::with_config(3, |_| {});
    world.refuse_all(Some((&reason, true)));
    let ticket = world.write(1, 5000);
    world.to_client.clear();
    world.close_all();
    world.run_for(200);
    assert_eq!(world.results[&ticket], Err(RequestError::Unauthenticated(reason.clone())));
    let dialed = world.dialed.len();
    world.run_for(10_000);
    assert_eq!(world.dialed.len(), dialed);
    let again = world.write(2, 5000);
    assert_eq!(world.results[&again], Err(RequestError::Unauthenticated(reason)));
}

#[test]
fn recreated_database_does_not_confuse_equal_session_ids() {
    let mut world = World::of(1);
    world.write_ok(1);
    // While the server is frozen, the database is dropped and recreated, so log indexes restart.
    world.set_behavior(1, Behavior::Frozen);
    let earlier: Vec<TicketId> = (2..=5).map(|key| world.write(key, 60_000)).collect();
    world.run_for(10);
    world.log = LogId(8);
    (world.index, world.sessions, world.executed) = (0, Default::default(), Default::default());
    world.set_behavior(1, Behavior::Healthy);
    let later: Vec<TicketId> = (6..=9).map(|key| world.write(key, 60_000)).collect();
    world.run_for(70_000);
    // Writes sent to the old database may have been applied there.
    for ticket in earlier {
        let result = &world.results[&ticket];
        assert!(matches!(result, Err(RequestError::Unconfirmed(_))), "{result:?}");
    }
    for (key, ticket) in (6..).zip(later) {
        assert!(world.succeeded(ticket), "{:?}", world.results[&ticket]);
        assert_eq!(world.keys.get(&key), Some(&1), "each write must be applied exactly once");
    }
}

/// Server 3 is down, and the others have been failing the returned write for five seconds.
fn with_degraded_servers() -> (World, TicketId) {
    let mut world = World::with_config(3, |_| {});
    world.crash(3);
    let error = RequestError::Unavailable("in no cluster".to_owned());
    (1..=2).for_each(|server| world.set_behavior(server, Behavior::Fails(error.clone())));
    let ticket = world.write(1, 60_000);
    world.run_for(5_000);
    (world, ticket)
}

#[test]
fn degraded_servers_do_not_hide_a_restarted_one() {
    let (mut world, ticket) = with_degraded_servers();
    world.start(3);
    world.run_for(10_000);
    assert!(world.succeeded(ticket), "{:?} {:?}", world.results, world.dialed);
}

#[test]
fn degraded_servers_do_not_hide_a_slow_one() {
    let (mut world, ticket) = with_degraded_servers();
    // The degraded servers accept connections faster than this one.
    world.start(3);
    world.slow(3, 400);
    world.run_for(10_000);
    assert!(world.succeeded(ticket), "{:?} {:?}", world.results, world.dialed);
    assert_eq!(world.conns.len(), 1, "the other connections must be closed");
}

#[test]
fn every_degraded_server_is_retried() {
    let mut world = World::of(4);
    let unavailable = || Behavior::Fails(RequestError::Unavailable("no quorum".to_owned()));
    world.set_all(&unavailable());
    let first = world.write(1, 3_000);
    world.run_for(5_000);
    assert!(world.results[&first].is_err());
    for server in 1..=4 {
        world.set_behavior(server, Behavior::Healthy);
        let ticket = world.write(i64::from(server) + 1, 10_000);
        world.run_for(10_000);
        assert!(world.succeeded(ticket), "{server}: {:?}", world.results);
        world.set_behavior(server, unavailable());
        let ticket = world.write(i64::from(server) + 10, 2_000);
        world.run_for(3_000);
        assert!(world.results[&ticket].is_err());
    }
}

#[test]
fn brief_rejection_by_all_servers_is_not_final() {
    let mut world = World::of(3);
    world.write_ok(1);
    // All servers restart, and do not know the client's user yet.
    for server in 1..=3 {
        world.refuse(server, Some(("unknown user", true)));
        world.crash(server);
        world.start(server);
    }
    let ticket = world.write(2, 20_000);
    world.run_for(1000);
    assert!(!world.results.contains_key(&ticket), "{:?}", world.results);
    world.refuse(2, None);
    world.run_for(5000);
    assert!(world.succeeded(ticket), "{:?}", world.results);
    // The other servers keep rejecting the client, which does not affect it.
    world.write_ok(3);
    // If all servers keep rejecting it, the rejection is final.
    world.refuse(2, Some(("unknown user", true)));
    world.crash(2);
    world.start(2);
    let ticket = world.write(4, 60_000);
    world.run_for(20_000);
    assert!(
        matches!(world.results[&ticket], Err(RequestError::Unauthenticated(_))),
        "{:?}",
        world.results
    );
}

#[test]
fn redialing_backs_off() {
    let mut world = World::with_config(1, |_| {});
    world.crash(1);
    world.run_for(60_000);
    let dialed = world.dialed.len();
    assert!((60..200).contains(&dialed), "{dialed} dials in a minute");
}

#[test]
fn layout_change_is_reported_and_new_servers_are_used() {
    let mut world = World::with_config(3, |config| config.seeds = vec![address(1)]);
    let mut first = world.layout.clone();
    first.servers.truncate(1);
    for (_, message) in &mut world.to_client {
        if let ToClient::Layout(layout) = message {
            *layout = first.clone();
        }
    }
    world.run_until_idle();
    assert_eq!(world.client.layout().servers.len(), 1);
    let mut next = World::of(3).layout;
    next.version = ConfigVersion(2);
    let id = *world.conns.keys().next().expect("the client is connected");
    world.to_client.push_back((id, ToClient::Layout(next.clone())));
    world.run_until_idle();
    assert_eq!(world.events.last(), Some(&Event::Layout(next)));
    world.crash(1);
    world.run_for(2000);
    assert!(world.current_server().is_some_and(|node| node != NodeId(1)));
}

#[test]
fn rate_limiting_does_not_mask_a_permanent_rejection() {
    let mut world = World::of(3);
    world.write_ok(1);
    let reason = "the token is not there any more";
    world.refuse_all(Some((reason, true)));
    world.close_all();
    world.run_until_idle();
    let ticket = world.write(2, 60_000);
    world.run_for(500);
    world.refuse_all(Some(("too many attempts", false)));
    world.run_for(10_000);
    assert_eq!(
        world.results.get(&ticket),
        Some(&Err(RequestError::Unauthenticated(reason.to_owned())))
    );
}

/// For example, all servers' clocks were briefly ahead, so that the token appeared expired.
#[test]
fn rejected_client_retries_after_a_backoff() {
    let mut world = World::of(3);
    world.refuse_all(Some(("the token has expired", true)));
    world.close_all();
    world.run_for(5000);
    let refused = world.write(1, 60_000);
    world.run_until_idle();
    assert!(matches!(world.results.get(&refused), Some(Err(RequestError::Unauthenticated(_)))));
    let before = world.dialed.len();
    world.run_for(20_000);
    assert_eq!(world.dialed.len(), before, "no dials during the backoff");
    world.run_for(50_000);
    assert!((before + 1..before + 20).contains(&world.dialed.len()));
    world.refuse_all(None);
    world.run_for(40_000);
    world.write_ok(2);
}

/// The servers restarted with different addresses.
#[test]
fn updated_seeds_are_dialed() {
    let [before, after] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let mut time = Time::ZERO;
    let mut client = Client::new(ClientConfig::new(vec![before]), [7; 32], time);
    let mut dialled = BTreeSet::new();
    for round in 0..200 {
        while let Some(output) = client.poll_output() {
            if let Output::Dial(id, address) = output {
                dialled.insert(address);
                client.handle(time, Input::Closed(id));
            }
        }
        if round == 100 {
            assert_eq!(dialled, [before].into());
            client.handle(time, Input::Seeds(vec![after]));
        }
        time = client.next_timeout().expect("a retry is scheduled");
        client.handle(time, Input::Timer);
    }
    assert_eq!(dialled, [before, after].into());
}

/// Runs a client's timers until `end_ms`, while every host accepts and no server answers. Returns the
/// numbers of connections that it has opened and closed.
fn run_unanswered(client: &mut Client, (mut now, end_ms): (Time, u64)) -> (usize, usize) {
    let (mut opened, mut closed) = (0, 0);
    while now <= Time::from_millis(end_ms) {
        client.handle(now, Input::Timer);
        while let Some(output) = client.poll_output() {
            closed += usize::from(matches!(output, Output::Close(_)));
            if let Output::Dial(id, _) = output {
                opened += 1;
                client.handle(now, Input::Accepted(id));
            }
        }
        now = client.next_timeout().expect("the client has a timer");
    }
    (opened, closed)
}

fn client_of(servers: u8) -> Client {
    let seeds = (1..=servers).map(|host| SocketAddr::from(([10, 0, 0, host], 2424))).collect();
    Client::new(ClientConfig::new(seeds), [0; 32], Time::ZERO)
}

#[test]
fn slow_handshakes_are_not_repeated_and_do_not_keep_other_servers_from_being_dialled() {
    let client = &mut client_of(5);
    assert_eq!(run_unanswered(client, (Time::ZERO, 2_000)), (5, 0));
    assert_eq!(run_unanswered(client, (Time::from_millis(2_000), 8_900)), (0, 0));
    assert_eq!(run_unanswered(client, (Time::from_millis(8_900), 11_000)), (5, 5));
}

#[test]
fn idle_timeout_follows_the_round_trip_within_bounds() {
    for (round_trip, timeout) in [(1, 1_500), (1_000, 3_000), (4_000, 9_000)] {
        let (client, now) = (&mut client_of(1), Time::from_millis(5_000));
        run_unanswered(client, (Time::ZERO, 5_000));
        let welcome = greeting(crate::ServerProcess { node: NodeId(1), incarnation: 1 });
        for message in [welcome, ToClient::Pong(5_000 - round_trip)] {
            client.handle(now, Input::Received(ConnectionId(1), message));
        }
        let end = 5_000 + timeout;
        assert_eq!(run_unanswered(client, (now, end - 1)), (0, 0));
        assert_eq!(run_unanswered(client, (Time::from_millis(end), end)), (0, 1));
    }
}
