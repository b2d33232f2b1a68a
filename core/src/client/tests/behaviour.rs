//! Client behaviour: failover, exactly-once writes, read consistency and server selection.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::super::*;
use super::world::*;
use crate::engine::{Position, SqlError, SqlErrorKind, Transaction};
use crate::ids::{ConfigVersion, Index, LogId, NodeId};
use crate::marks::reaches;
use crate::shard::{Consistency, Reply, ShardError, SqlKind, Token};

fn is_done(world: &World, ticket: TicketId) -> bool {
    matches!(world.answers.get(&ticket), Some(Ok(_)))
}

#[test]
fn write_succeeds() {
    let mut world = World::of(3);
    let ticket = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, ticket), "{:?}", world.answers);
    assert_eq!(world.keys[&1], 1);
    assert_eq!(world.conns.len(), 1, "one connection is enough");
}

#[test]
fn write_is_applied_once_when_its_response_is_lost() {
    let mut world = World::of(3);
    let first = world.using().expect("the client is connected");
    world.mood(u8::try_from(first.0).unwrap(), Mood::DoesAndDrops);
    let tickets: Vec<TicketId> = (1..=5).map(|key| world.write(key, 2000)).collect();
    world.settle();
    world.pass(1000);
    assert!(tickets.iter().all(|ticket| is_done(&world, *ticket)), "{:?}", world.answers);
    assert!(world.keys.values().all(|times| *times == 1), "{:?}", world.keys);
    assert_ne!(world.using(), Some(first));
}

#[test]
fn fails_over_after_the_idle_timeout() {
    let mut world = World::of(3);
    let first = world.using().expect("the client is connected");
    world.mood(u8::try_from(first.0).unwrap(), Mood::Frozen);
    let ticket = world.write(1, 10_000);
    world.settle();
    world.pass(1400);
    assert!(!is_done(&world, ticket));
    world.pass(300);
    assert!(is_done(&world, ticket), "{:?}", world.answers);
    assert_ne!(world.using(), Some(first));
}

#[test]
fn fails_over_instead_of_reporting_a_server_local_error() {
    let missing = vec![NodeId(2)];
    for error in [
        ShardError::NoQuorum { missing, needed: 2, voters: 3 },
        ShardError::NotOwner { owner: None },
        ShardError::Unavailable("its disk is full".to_owned()),
        ShardError::TimedOut,
    ] {
        let mut world = World::of(3);
        let ready = world.write(0, 1000);
        world.settle();
        assert!(is_done(&world, ready));
        let first = world.using().expect("the client is connected");
        world.mood(u8::try_from(first.0).unwrap(), Mood::Says(error.clone()));
        let ticket = world.write(1, 5000);
        world.settle();
        world.pass(500);
        assert!(is_done(&world, ticket), "{error}: {:?}", world.answers);
        assert_ne!(world.using(), Some(first), "{error}");
    }
}

#[test]
fn error_from_all_servers_is_reported() {
    let mut world = World::of(3);
    let missing = vec![NodeId(2)];
    let error = ShardError::NoQuorum { missing, needed: 2, voters: 3 };
    for server in 1..=3 {
        world.mood(server, Mood::Says(error.clone()));
    }
    let ticket = world.write(1, 60_000);
    world.settle();
    world.pass(3000);
    assert_eq!(world.answers[&ticket], Err(ClientError::Shard(error)));
}

/// One of two dynamic servers crashes. The other continues after removing it, about five seconds
/// later.
#[test]
fn brief_quorum_loss_is_not_reported() {
    let mut world = World::of(2);
    let ready = world.write(0, 1000);
    world.settle();
    assert!(is_done(&world, ready));
    world.crash(2);
    let (missing, needed) = (vec![NodeId(2)], 2);
    let error = ShardError::NoQuorum { missing, needed, voters: 2 };
    world.mood(1, Mood::Says(error.clone()));
    let ticket = world.write(1, 10_000);
    world.settle();
    world.pass(5500);
    assert_eq!(world.answers.get(&ticket), None);
    world.mood(1, Mood::Well);
    world.pass(1500);
    assert!(is_done(&world, ticket), "{:?}", world.answers);

    // A lasting loss is reported, and immediately for later requests.
    world.mood(1, Mood::Says(error.clone()));
    for waits in [9500, 500, 500] {
        let ticket = world.write(2, 60_000);
        world.settle();
        world.pass(waits);
        assert_eq!(world.answers.get(&ticket), Some(&Err(ClientError::Shard(error.clone()))));
    }
}

#[test]
fn sql_error_is_reported_immediately() {
    let mut world = World::of(3);
    let sql = SqlError {
        kind: SqlErrorKind::Constraint,
        code: 19,
        message: "no".to_owned(),
        statement: 0,
    };
    let ready = world.write(0, 1000);
    world.settle();
    assert!(is_done(&world, ready));
    for server in 1..=3 {
        world.mood(server, Mood::Says(ShardError::Sql(sql.clone())));
    }
    let ticket = world.write(1, 1000);
    world.settle();
    assert_eq!(world.answers[&ticket], Err(ClientError::Shard(ShardError::Sql(sql))));
}

#[test]
fn total_outage_fails_only_requests_whose_deadline_passes() {
    let mut world = World::of(3);
    let before = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, before));
    let first = u8::try_from(world.using().expect("the client is connected").0).unwrap();
    let others: Vec<u8> = (1..=3).filter(|server| *server != first).collect();
    others.iter().for_each(|server| world.crash(*server));
    // The last server applies the write and crashes.
    world.mood(first, Mood::DoesAndDrops);
    let sent = world.write(2, 30_000);
    world.there.retain(|(_, message)| matches!(message, ToServer::Sql { .. }));
    while world.step_there() {}
    world.crash(first);
    let (short, long) = (world.write(3, 3000), world.write(4, 30_000));
    world.pass(10_000);
    assert!(
        matches!(world.answers[&short], Err(ClientError::TimedOut { .. })),
        "{:?}",
        world.answers[&short]
    );
    assert!(!world.answers.contains_key(&sent) && !world.answers.contains_key(&long));
    for server in 1..=3 {
        world.mood(server, Mood::Well);
        world.start(server);
    }
    world.pass(3000);
    assert!(is_done(&world, sent) && is_done(&world, long), "{:?}", world.answers);
    assert_eq!(world.keys.get(&3), None);
    assert!([2, 4].iter().all(|key| world.keys[key] == 1), "{:?}", world.keys);
}

#[test]
fn unanswered_write_has_unknown_outcome() {
    reaches!(WriteInDoubt);
    let mut world = World::of(1);
    let ready = world.write(0, 1000);
    world.settle();
    assert!(is_done(&world, ready));
    world.mood(1, Mood::DoesAndDrops);
    let ticket = world.write(1, 2000);
    world.step_there();
    world.crash(1);
    world.pass(3000);
    let answer = &world.answers[&ticket];
    assert!(matches!(answer, Err(ClientError::OutcomeUnknown { .. })), "{answer:?}");
}

#[test]
fn expired_session_is_replaced_without_resending_in_doubt_writes() {
    let mut world = World::of(3);
    let first = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, first));
    world.sessions.clear();
    let second = world.write(2, 1000);
    world.settle();
    assert!(is_done(&world, second), "{:?}", world.answers);
    // This write is applied, and its session expires before the retry.
    let using = u8::try_from(world.using().expect("the client is connected").0).unwrap();
    world.mood(using, Mood::DoesAndDrops);
    let third = world.write(3, 5000);
    world.step_there();
    world.sessions.clear();
    world.settle();
    world.pass(1000);
    let answer = &world.answers[&third];
    assert!(matches!(answer, Err(ClientError::OutcomeUnknown { .. })), "{answer:?}");
    assert_eq!(world.keys[&3], 1);
}

#[test]
fn session_read_sees_own_writes_after_failover() {
    let mut world = World::of(3);
    let ticket = world.write(1, 1000);
    world.settle();
    let Ok(Done { at, .. }) = &world.answers[&ticket] else { panic!("the write failed") };
    let wrote = at.index;
    // The current server crashes while the other copies lag.
    let first = u8::try_from(world.using().expect("the client is connected").0).unwrap();
    world.crash(first);
    let read = world.request(Kind::Read(Reading::Session), 0, 5000);
    world.pass(500);
    assert!(!world.answers.contains_key(&read), "no copy has applied the write yet");
    for server in world.servers.values_mut() {
        server.applied = wrote.0;
    }
    world.pass(2000);
    match &world.answers[&read] {
        Ok(Done { at, .. }) => assert!(at.index >= wrote),
        other => panic!("{other:?}"),
    }
    // A local read accepts a stale copy.
    let last = world.servers.values_mut().filter(|s| s.up);
    last.for_each(|server| server.applied = 0);
    let read = world.request(Kind::Read(Reading::Local), 0, 1000);
    world.settle();
    assert!(matches!(&world.answers[&read], Ok(Done { at, .. }) if at.index.0 == 0));
}

#[test]
fn explicit_and_default_main_shard_share_a_read_position() {
    for names in [[Some("main"), None], [None, Some("main")]] {
        let mut world = World::of(1);
        let kinds = [Kind::Write, Kind::Read(Reading::Session)];
        let [wrote, read] = [(kinds[0], names[0]), (kinds[1], names[1])].map(|(kind, shard)| {
            let ticket = world.request_as(Request {
                database: "demo".to_owned(),
                shard: shard.map(str::to_owned),
                transaction: Transaction::default(),
                kind,
                timeout: Duration::from_secs(5),
            });
            world.settle();
            ticket
        });
        assert!(is_done(&world, wrote), "{:?}", world.answers);
        assert!(
            !world.answers.contains_key(&read),
            "{names:?}: the copy has not applied the write"
        );
    }
}

#[test]
fn token_read_waits_for_both_the_token_and_own_position() {
    let mut world = World::of(1);
    let ticket = world.write(1, 1000);
    world.settle();
    let Ok(Done { at, of: Some(of), .. }) = world.answers[&ticket].clone() else {
        panic!("the write failed or names no shard")
    };
    let token = |index: u64| Token {
        database: of.database,
        log: of.log,
        at: Position { index: Index(index), ..at },
    };
    // The token is ahead of this client, so the read waits for the token's position.
    let ahead = at.index.0 + 5;
    let read = world.request(Kind::Read(Reading::Since(token(ahead))), 0, 5000);
    world.pass(500);
    assert!(!world.answers.contains_key(&read), "the copy has not reached the token's position");
    world.servers.values_mut().for_each(|server| server.applied = ahead);
    world.pass(2000);
    assert!(matches!(&world.answers[&read], Ok(Done { at, .. }) if at.index.0 >= ahead));
    // The token is behind this client, so the read waits for the client's position.
    world.servers.values_mut().for_each(|server| server.applied = at.index.0);
    let read = world.request(Kind::Read(Reading::Since(token(1))), 0, 5000);
    world.pass(500);
    assert!(!world.answers.contains_key(&read), "the copy has not reached the client's position");
}

#[test]
fn valid_token_works_when_own_position_is_from_a_discarded_history() {
    let mut world = World::of(1);
    let ticket = world.write(1, 1000);
    world.settle();
    let Ok(Done { at, of: Some(of), .. }) = world.answers[&ticket].clone() else {
        panic!("the write failed or names no shard")
    };
    let before = Position { index: Index(at.index.0 - 1), ..at };
    let given = Token { database: of.database, log: of.log, at: before };
    let read = world.request(Kind::Read(Reading::Since(given)), 0, 5000);
    let Some((over, ToServer::Sql { id, kind, .. })) = world.there.pop_front() else {
        panic!("the read was not sent")
    };
    assert_eq!(kind, SqlKind::Read(Consistency::Since(Token { at, ..given })));
    let reply = Reply::Failed(ShardError::TokenOfAnotherHistory { at });
    world.back.push_back((over, ToClient::Reply { id, reply, of: Some(of) }));
    world.servers.values_mut().for_each(|server| server.applied = before.index.0);
    world.settle();
    assert!(is_done(&world, read), "{:?}", world.answers);
}

#[test]
fn request_beyond_the_limit_is_rejected() {
    let mut world = World::with(1, |config| config.requests_max = 3);
    let all: Vec<TicketId> = (0..4).map(|key| world.write(key, 1000)).collect();
    assert_eq!(world.answers[&all[3]], Err(ClientError::Busy));
    world.settle();
    assert!(all[..3].iter().all(|ticket| is_done(&world, *ticket)));
}

#[test]
fn writes_beyond_the_session_window_are_queued() {
    let mut world = World::of(1);
    let all: Vec<TicketId> = (0..1000).map(|key| world.write(key, 5000)).collect();
    world.settle();
    assert!(all.iter().all(|ticket| is_done(&world, *ticket)));
    assert!(world.keys.values().all(|times| *times == 1));
    assert_eq!(world.sessions.len(), 1);
}

#[test]
fn cancelled_request_gets_no_result_and_blocks_nothing() {
    let mut world = World::of(3);
    let ready = world.write(0, 1000);
    world.settle();
    assert!(is_done(&world, ready));
    let first = world.write(1, 1000);
    world.forget(first);
    world.settle();
    for key in 2..600 {
        world.write(key, 1000);
        world.settle();
    }
    assert!(!world.answers.contains_key(&first));
    assert_eq!(world.answers.len(), 599);
    // The cancelled write is acknowledged too, so sequence numbers keep advancing.
    let last = world.ran.keys().last().expect("some writes ran").1;
    assert!(last >= 598);
}

#[test]
fn one_live_seed_is_enough_to_find_all_servers() {
    let mut world = World::with(3, |config| config.seeds = (1..=3).map(address).collect());
    world.crash(1);
    world.crash(2);
    let ticket = world.write(1, 5000);
    world.pass(2000);
    assert!(is_done(&world, ticket), "{:?}", world.answers);
    assert_eq!(world.using(), Some(NodeId(3)));
    // The only seed crashes, so the other servers are known only from the layout.
    let mut world = World::with(3, |config| config.seeds = vec![address(2)]);
    world.settle();
    world.crash(2);
    let ticket = world.write(1, 5000);
    world.pass(2000);
    assert!(is_done(&world, ticket), "{:?}", world.answers);
}

#[test]
fn local_data_center_is_preferred_with_fallback() {
    let near = |config: &mut ClientConfig| {
        config.data_center = Some("even".to_owned());
        config.strategy = Strategy::RoundRobinRequest;
    };
    let mut world = World::with(4, near);
    world.settle();
    world.pass(2000);
    for server in world.servers.values_mut() {
        server.asked = 0;
    }
    for key in 0..100 {
        world.write(key, 1000);
        world.settle();
    }
    let asked: Vec<u64> = world.servers.values().map(|server| server.asked).collect();
    assert_eq!((asked[0], asked[2]), (0, 0), "{asked:?}");
    assert!(asked[1] >= 50 && asked[3] >= 50, "{asked:?}");
    world.crash(2);
    world.crash(4);
    let ticket = world.write(1000, 5000);
    world.pass(3000);
    assert!(is_done(&world, ticket), "{:?}", world.answers);
}

#[test]
fn degraded_server_rejoins_the_rotation() {
    let mut world = World::with(2, |config| {
        config.data_center = Some("odd".to_owned());
        config.strategy = Strategy::RoundRobinRequest;
    });
    world.settle();
    world.mood(1, Mood::Says(ShardError::NotOwner { owner: None }));
    let first = world.write(0, 5000);
    world.pass(900);
    assert!(is_done(&world, first), "the remote server must serve the write: {:?}", world.answers);
    // While the server is degraded, it gets only occasional probes.
    world.servers.values_mut().for_each(|server| server.asked = 0);
    for key in 1..=100 {
        world.write(key, 5000);
        world.pass(100);
    }
    let asked = |world: &World, server| world.servers[&address(server)].asked;
    assert!((1..=5).contains(&asked(&world, 1)), "probed {} times in 10 s", asked(&world, 1));
    world.mood(1, Mood::Well);
    world.pass(32_000);
    let before = asked(&world, 2);
    for key in 101..=110 {
        world.write(key, 1000);
        world.settle();
    }
    assert_eq!(asked(&world, 2), before, "the recovered local server must get all requests");
}

#[test]
fn each_strategy_distributes_requests_as_documented() {
    // `RoundRobinRequest` spreads requests evenly. The other strategies use one server.
    let counts = |strategy| {
        let mut world = World::with(3, |config| config.strategy = strategy);
        world.settle();
        world.pass(2000);
        for server in world.servers.values_mut() {
            server.asked = 0;
        }
        for key in 0..300 {
            world.write(key, 1000);
            world.settle();
        }
        let mut counts: Vec<u64> = world.servers.values().map(|server| server.asked).collect();
        counts.sort_unstable();
        counts
    };
    let spread = counts(Strategy::RoundRobinRequest);
    assert!(spread.iter().all(|count| (99..=102).contains(count)), "{spread:?}");
    for strategy in [Strategy::Sticky, Strategy::RoundRobinConnect] {
        let spread = counts(strategy);
        assert_eq!(spread[..2], [0, 0], "{strategy:?}: {spread:?}");
    }
}

#[test]
fn round_robin_connect_rotates_servers() {
    let mut world = World::with(3, |config| config.strategy = Strategy::RoundRobinConnect);
    world.settle();
    for _ in 0..8 {
        let using = u8::try_from(world.using().expect("the client is connected").0).unwrap();
        world.crash(using);
        world.start(using);
        world.pass(3000);
    }
    let mut last = world.dialed[world.dialed.len() - 6..].to_vec();
    let turns = last.clone();
    last.sort_unstable();
    last.dedup();
    assert_eq!(last.len(), 3, "{turns:?}");
    assert!(turns.windows(2).all(|pair| pair[0] != pair[1]), "{turns:?}");
}

#[test]
fn rejection_by_all_servers_fails_requests_and_pauses_dialing() {
    reaches!(RefusedByAll);
    let reason = "the token is wrong".to_owned();
    let mut world = World::with(3, |_| {});
    for server in 1..=3 {
        world.refuse(server, Some((&reason, true)));
    }
    let ticket = world.write(1, 5000);
    world.back.clear();
    let dialing: Vec<_> = world.conns.keys().copied().collect();
    dialing.into_iter().for_each(|id| world.close(id));
    world.pass(200);
    assert_eq!(world.answers[&ticket], Err(ClientError::Refused(reason.clone())));
    let dialed = world.dialed.len();
    world.pass(10_000);
    assert_eq!(world.dialed.len(), dialed);
    let again = world.write(2, 5000);
    assert_eq!(world.answers[&again], Err(ClientError::Refused(reason)));
}

#[test]
fn recreated_database_does_not_confuse_equal_session_ids() {
    let mut world = World::of(1);
    let first = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, first));
    // While the server is frozen, the database is dropped and recreated, so log indexes restart.
    world.mood(1, Mood::Frozen);
    let left: Vec<TicketId> = (2..=5).map(|key| world.write(key, 60_000)).collect();
    world.pass(10);
    world.log = LogId(8);
    (world.index, world.sessions, world.ran) = (0, Default::default(), Default::default());
    world.mood(1, Mood::Well);
    let later: Vec<TicketId> = (6..=9).map(|key| world.write(key, 60_000)).collect();
    world.pass(70_000);
    // Writes sent to the old database may have been applied there.
    for ticket in left {
        let told = &world.answers[&ticket];
        assert!(matches!(told, Err(ClientError::OutcomeUnknown { .. })), "{told:?}");
    }
    for (key, ticket) in (6..).zip(later) {
        assert!(is_done(&world, ticket), "{:?}", world.answers[&ticket]);
        assert_eq!(world.keys.get(&key), Some(&1), "each write must be applied exactly once");
    }
}

#[test]
fn degraded_servers_do_not_hide_a_restarted_one() {
    let mut world = World::with(3, |_| {});
    world.crash(3);
    for server in [1, 2] {
        world.mood(server, Mood::Says(ShardError::Unavailable("in no cluster".to_owned())));
    }
    let ticket = world.write(1, 60_000);
    world.pass(5_000);
    world.start(3);
    world.pass(10_000);
    assert!(is_done(&world, ticket), "{:?} {:?}", world.answers, world.dialed);
}

#[test]
fn degraded_servers_do_not_hide_a_slow_one() {
    let mut world = World::with(3, |_| {});
    world.crash(3);
    for server in [1, 2] {
        world.mood(server, Mood::Says(ShardError::Unavailable("in no cluster".to_owned())));
    }
    let ticket = world.write(1, 60_000);
    world.pass(5_000);
    // The degraded servers accept connections faster than this one.
    world.start(3);
    world.slow(3, 400);
    world.pass(10_000);
    assert!(is_done(&world, ticket), "{:?} {:?}", world.answers, world.dialed);
    assert_eq!(world.conns.len(), 1, "the other connections must be closed");
}

#[test]
fn every_degraded_server_is_retried() {
    let mut world = World::of(4);
    let nothing = || Mood::Says(ShardError::Unavailable("no quorum".to_owned()));
    (1..=4).for_each(|server| world.mood(server, nothing()));
    let first = world.write(1, 3_000);
    world.pass(5_000);
    assert!(world.answers[&first].is_err());
    for server in 1..=4 {
        world.mood(server, Mood::Well);
        let ticket = world.write(i64::from(server) + 1, 10_000);
        world.pass(10_000);
        assert!(is_done(&world, ticket), "{server}: {:?}", world.answers);
        world.mood(server, nothing());
        let ticket = world.write(i64::from(server) + 10, 2_000);
        world.pass(3_000);
        assert!(world.answers[&ticket].is_err());
    }
}

#[test]
fn brief_rejection_by_all_servers_is_not_final() {
    let mut world = World::of(3);
    let first = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, first));
    // All servers restart, and do not know the client's user yet.
    for server in 1..=3 {
        world.refuse(server, Some(("unknown user", true)));
        world.crash(server);
        world.start(server);
    }
    let ticket = world.write(2, 20_000);
    world.pass(1000);
    assert!(!world.answers.contains_key(&ticket), "{:?}", world.answers);
    world.refuse(2, None);
    world.pass(5000);
    assert!(is_done(&world, ticket), "{:?}", world.answers);
    // The other servers keep rejecting the client, which does not affect it.
    let last = world.write(3, 1000);
    world.settle();
    assert!(is_done(&world, last));
    // If all servers keep rejecting it, the rejection is final.
    world.refuse(2, Some(("unknown user", true)));
    world.crash(2);
    world.start(2);
    let ticket = world.write(4, 60_000);
    world.pass(20_000);
    assert!(matches!(world.answers[&ticket], Err(ClientError::Refused(_))), "{:?}", world.answers);
}

#[test]
fn redialing_backs_off() {
    let mut world = World::with(1, |_| {});
    world.crash(1);
    world.pass(60_000);
    let dialed = world.dialed.len();
    assert!((60..200).contains(&dialed), "{dialed} dials in a minute");
}

#[test]
fn layout_change_is_reported_and_new_servers_are_used() {
    let mut world = World::with(3, |config| config.seeds = vec![address(1)]);
    let mut first = world.layout.clone();
    first.servers.truncate(1);
    for (_, message) in &mut world.back {
        if let ToClient::Layout(layout) = message {
            *layout = first.clone();
        }
    }
    world.settle();
    assert_eq!(world.client.layout().servers.len(), 1);
    let mut next = World::of(3).layout;
    next.version = ConfigVersion(2);
    let id = *world.conns.keys().next().expect("the client is connected");
    world.back.push_back((id, ToClient::Layout(next.clone())));
    world.settle();
    assert_eq!(world.events.last(), Some(&Event::Layout(next)));
    world.crash(1);
    world.pass(Duration::from_secs(2).as_millis().try_into().unwrap());
    assert!(world.using().is_some_and(|node| node != NodeId(1)));
}

#[test]
fn rate_limiting_does_not_mask_a_permanent_rejection() {
    let mut world = World::of(3);
    let first = world.write(1, 1000);
    world.settle();
    assert!(is_done(&world, first));
    let gone = "the token is not there any more";
    for server in 1..=3 {
        world.refuse(server, Some((gone, true)));
    }
    let open: Vec<ConnectionId> = world.conns.keys().copied().collect();
    open.into_iter().for_each(|id| world.close(id));
    world.settle();
    let ticket = world.write(2, 60_000);
    world.pass(500);
    for server in 1..=3 {
        world.refuse(server, Some(("too many attempts", false)));
    }
    world.pass(10_000);
    assert_eq!(world.answers.get(&ticket), Some(&Err(ClientError::Refused(gone.to_owned()))));
}

/// For example, all servers' clocks were briefly ahead, so that the token appeared expired.
#[test]
fn rejected_client_retries_after_a_backoff() {
    let mut world = World::of(3);
    let refuse = |world: &mut World, why| (1..=3).for_each(|server| world.refuse(server, why));
    refuse(&mut world, Some(("the token has expired", true)));
    let open: Vec<ConnectionId> = world.conns.keys().copied().collect();
    open.into_iter().for_each(|id| world.close(id));
    world.pass(5000);
    let refused = world.write(1, 60_000);
    world.settle();
    assert!(matches!(world.answers.get(&refused), Some(Err(ClientError::Refused(_)))));
    let before = world.dialed.len();
    world.pass(20_000);
    assert_eq!(world.dialed.len(), before, "no dials during the backoff");
    world.pass(50_000);
    assert!((before + 1..before + 20).contains(&world.dialed.len()));
    refuse(&mut world, None);
    world.pass(40_000);
    let done = world.write(2, 1000);
    world.settle();
    assert!(is_done(&world, done));
}

/// The servers restarted with different addresses.
#[test]
fn updated_seeds_are_dialed() {
    let [before, now] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let mut time = Time::ZERO;
    let mut client = Client::new(ClientConfig::new(vec![before]), [7; 32], time);
    let mut dialled = BTreeSet::new();
    for turn in 0..200 {
        while let Some(output) = client.poll_output() {
            if let Output::Dial(id, address) = output {
                dialled.insert(address);
                client.handle(time, Input::Closed(id));
            }
        }
        if turn == 100 {
            assert_eq!(dialled, [before].into());
            client.handle(time, Input::Seeds(vec![now]));
        }
        time = client.next_timeout().expect("a retry is scheduled");
        client.handle(time, Input::Timer);
    }
    assert_eq!(dialled, [before, now].into());
}
