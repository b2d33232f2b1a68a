//! Tests of the server side of a client connection: permissions, limits and timeouts.

use super::super::*;
use super::world::World;
use crate::engine::{Statement, Transaction, Value};
use crate::ids::{ClusterId, NodeId};
use crate::shard::{Consistency, Once, Reply, SessionId, ShardError, SqlKind, Upload};

fn sql(id: u64, kind: SqlKind) -> ToServer {
    let (database, shard, timeout_ms) = ("demo".to_owned(), None, u32::MAX);
    ToServer::Sql { id, database, shard, transaction: Transaction::default(), kind, timeout_ms }
}

fn once() -> Once {
    let session = SessionId::default();
    Once { cluster: ClusterId(1), log: super::world::LOG, session, sequence: 1, acknowledged: 0 }
}

const READ: SqlKind = SqlKind::Read(Consistency::AsConfigured);

#[test]
fn access_levels_are_enforced() {
    let restore = SqlKind::Restore(Upload { node: NodeId(1), number: 1 });
    let cases = [
        (READ, Some(Rights::Read)),
        (SqlKind::Write, Some(Rights::Write)),
        (SqlKind::Once(once()), Some(Rights::Write)),
        (SqlKind::OpenSession, Some(Rights::Write)),
        (SqlKind::Compare, None),
        (restore, None),
    ];
    for (kind, needed) in cases {
        for rights in [Rights::Look, Rights::Read, Rights::Write] {
            let mut service = Service::default();
            let served = service.received(sql(1, kind), rights);
            let may = needed.is_some_and(|needed| rights >= needed);
            match served {
                Ok(Served::Ask(1, request)) => {
                    assert!(may, "{kind:?} {rights:?}");
                    assert_eq!(request.timeout, TIMEOUT_MAX, "the timeout must be capped");
                    assert_eq!(service.under_way(), 1);
                }
                Ok(Served::Send(ToClient::Denied { id: 1, .. })) => {
                    assert!(!may, "{kind:?} {rights:?}");
                    assert_eq!(service.under_way(), 0);
                }
                other => panic!("{kind:?} {rights:?}: {other:?}"),
            }
        }
    }
}

#[test]
fn indivisible_statement_gets_the_full_timeout() {
    let mut world = World::of(3);
    let ready = world.write(0, 1000);
    world.settle();
    assert!(world.answers.contains_key(&ready));
    let given = |world: &mut World, sql: &str| {
        world.statement(sql, 600_000);
        let Some((_, ToServer::Sql { id, transaction, kind, timeout_ms, .. })) =
            world.there.pop_back()
        else {
            panic!("the request was not sent")
        };
        let message = ToServer::Sql {
            id,
            database: "demo".to_owned(),
            shard: None,
            transaction,
            kind,
            timeout_ms,
        };
        match Service::default().received(message, Rights::Write) {
            Ok(Served::Ask(_, request)) => request.timeout.as_secs(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(given(&mut world, "CREATE INDEX i ON t(a)"), 600);
    assert!(
        given(&mut world, "UPDATE t SET a = 1") < 10,
        "other statements get the attempt timeout"
    );
}

#[test]
fn request_id_is_answered_once_and_then_reusable() {
    let mut service = Service::default();
    assert!(matches!(service.received(sql(7, READ), Rights::Read), Ok(Served::Ask(7, _))));
    assert_eq!(service.received(sql(7, READ), Rights::Read), Err(NumberInUse(7)));
    let reply = || Reply::Failed(ShardError::TimedOut);
    let told = service.replied(7, reply(), None);
    assert_eq!(told, Some(ToClient::Reply { id: 7, reply: reply(), of: None }));
    assert_eq!(service.replied(7, reply(), None), None);
    assert!(matches!(service.received(sql(7, READ), Rights::Read), Ok(Served::Ask(7, _))));
    let pong = service.received(ToServer::Ping(9), Rights::Look);
    assert_eq!(pong, Ok(Served::Send(ToClient::Pong(9))));
}

#[test]
fn in_flight_count_is_limited() {
    let mut service = Service::default();
    for id in 0..FLIGHTS_MAX as u64 {
        assert!(matches!(service.received(sql(id, READ), Rights::Read), Ok(Served::Ask(..))));
    }
    let busy = service.received(sql(u64::MAX, READ), Rights::Read);
    let Ok(Served::Send(ToClient::Reply { reply, .. })) = busy else { panic!("{busy:?}") };
    assert_eq!(reply, Reply::Failed(ShardError::Busy));
    assert_eq!(service.under_way(), FLIGHTS_MAX);
}

#[test]
fn in_flight_bytes_are_limited() {
    let mut service = Service::default();
    let large = |id| {
        let ToServer::Sql { id, database, shard, mut transaction, kind, timeout_ms } =
            sql(id, READ)
        else {
            panic!("expected a SQL request")
        };
        let args = vec![Value::Blob(vec![0; FLIGHT_BYTES_MAX * 2 / 3])];
        transaction.statements.push(Statement { args, ..Statement::default() });
        ToServer::Sql { id, database, shard, transaction, kind, timeout_ms }
    };
    let is_busy = |said| matches!(said, Ok(Served::Send(ToClient::Reply { .. })));
    assert!(!is_busy(service.received(large(1), Rights::Read)));
    assert!(is_busy(service.received(large(2), Rights::Read)));
    assert!(!is_busy(service.received(sql(3, READ), Rights::Read)), "a small request still fits");
    for id in [1, 3] {
        assert!(service.replied(id, Reply::Failed(ShardError::TimedOut), None).is_some());
    }
    assert!(!is_busy(service.received(large(2), Rights::Read)));
}

#[test]
fn permission_error_is_reported_without_retry() {
    let mut world = World::of(3);
    world.read_only = true;
    let write = world.write(1, 5000);
    world.settle();
    let told = &world.answers[&write];
    assert!(
        matches!(told, Err(ClientError::Denied(reason)) if reason.contains("writer")),
        "{told:?}"
    );
    assert!(world.keys.is_empty());
    // The denial is not cached, because the user's role may have changed.
    world.read_only = false;
    let write = world.write(2, 5000);
    world.pass(2_000);
    assert!(world.answers[&write].is_ok(), "{:?}", world.answers);
}
