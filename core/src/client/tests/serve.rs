//! Tests of the server side of a client connection: permissions, limits and timeouts.

use super::super::*;
use super::world::World;
use crate::engine::{Statement, Transaction, Value};
use crate::ids::{ClusterId, NodeId};
use crate::shard::{Consistency, IdempotencyKey, Reply, SessionId, ShardError, SqlKind, Upload};

fn sql(id: u64, kind: SqlKind) -> ToServer {
    let (database, shard, timeout_ms) = ("demo".to_owned(), None, u32::MAX);
    ToServer::Sql { id, database, shard, transaction: Transaction::default(), kind, timeout_ms }
}

fn once() -> IdempotencyKey {
    let session = SessionId::default();
    IdempotencyKey {
        cluster: ClusterId(1),
        log: super::world::LOG,
        session,
        sequence: 1,
        acknowledged: 0,
    }
}

const READ: SqlKind = SqlKind::Read(Consistency::AsConfigured);

#[test]
fn access_levels_are_enforced() {
    let restore = SqlKind::Restore(Upload { node: NodeId(1), number: 1 });
    let cases = [
        (READ, Some(AccessLevel::Read)),
        (SqlKind::Write, Some(AccessLevel::Write)),
        (SqlKind::IdempotentWrite(once()), Some(AccessLevel::Write)),
        (SqlKind::OpenSession, Some(AccessLevel::Write)),
        (SqlKind::Compare, None),
        (restore, None),
    ];
    for (kind, needed) in cases {
        for rights in [AccessLevel::Observe, AccessLevel::Read, AccessLevel::Write] {
            let mut service = Service::default();
            let served = service.on_message(sql(1, kind), rights);
            let may = needed.is_some_and(|needed| rights >= needed);
            match served {
                Ok(ServiceAction::Execute(1, request)) => {
                    assert!(may, "{kind:?} {rights:?}");
                    assert_eq!(request.timeout, TIMEOUT_MAX, "the timeout must be capped");
                    assert_eq!(service.in_flight_count(), 1);
                }
                Ok(ServiceAction::Send(ToClient::Denied { id: 1, .. })) => {
                    assert!(!may, "{kind:?} {rights:?}");
                    assert_eq!(service.in_flight_count(), 0);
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
    world.run_until_idle();
    assert!(world.results.contains_key(&ready));
    let server_timeout = |world: &mut World, sql: &str| {
        world.statement(sql, 600_000);
        let Some((_, ToServer::Sql { id, transaction, kind, timeout_ms, .. })) =
            world.to_servers.pop_back()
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
        match Service::default().on_message(message, AccessLevel::Write) {
            Ok(ServiceAction::Execute(_, request)) => request.timeout.as_secs(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(server_timeout(&mut world, "CREATE INDEX i ON t(a)"), 600);
    assert!(
        server_timeout(&mut world, "UPDATE t SET a = 1") < 10,
        "other statements get the attempt timeout"
    );
}

#[test]
fn request_id_is_answered_once_and_then_reusable() {
    let mut service = Service::default();
    assert!(matches!(
        service.on_message(sql(7, READ), AccessLevel::Read),
        Ok(ServiceAction::Execute(7, _))
    ));
    assert_eq!(service.on_message(sql(7, READ), AccessLevel::Read), Err(DuplicateRequestId(7)));
    let reply = || Reply::Failed(ShardError::TimedOut);
    let response = service.on_reply(7, reply(), None);
    assert_eq!(response, Some(ToClient::Reply { id: 7, reply: reply(), shard: None }));
    assert_eq!(service.on_reply(7, reply(), None), None);
    assert!(matches!(
        service.on_message(sql(7, READ), AccessLevel::Read),
        Ok(ServiceAction::Execute(7, _))
    ));
    let pong = service.on_message(ToServer::Ping(9), AccessLevel::Observe);
    assert_eq!(pong, Ok(ServiceAction::Send(ToClient::Pong(9))));
}

#[test]
fn in_flight_count_is_limited() {
    let mut service = Service::default();
    for id in 0..IN_FLIGHT_MAX as u64 {
        assert!(matches!(
            service.on_message(sql(id, READ), AccessLevel::Read),
            Ok(ServiceAction::Execute(..))
        ));
    }
    let busy = service.on_message(sql(u64::MAX, READ), AccessLevel::Read);
    let Ok(ServiceAction::Send(ToClient::Reply { reply, .. })) = busy else { panic!("{busy:?}") };
    assert_eq!(reply, Reply::Failed(ShardError::Busy));
    assert_eq!(service.in_flight_count(), IN_FLIGHT_MAX);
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
        let args = vec![Value::Blob(vec![0; IN_FLIGHT_BYTES_MAX * 2 / 3])];
        transaction.statements.push(Statement { args, ..Statement::default() });
        ToServer::Sql { id, database, shard, transaction, kind, timeout_ms }
    };
    let is_busy = |action| matches!(action, Ok(ServiceAction::Send(ToClient::Reply { .. })));
    assert!(!is_busy(service.on_message(large(1), AccessLevel::Read)));
    assert!(is_busy(service.on_message(large(2), AccessLevel::Read)));
    assert!(
        !is_busy(service.on_message(sql(3, READ), AccessLevel::Read)),
        "a small request still fits"
    );
    for id in [1, 3] {
        assert!(service.on_reply(id, Reply::Failed(ShardError::TimedOut), None).is_some());
    }
    assert!(!is_busy(service.on_message(large(2), AccessLevel::Read)));
}

#[test]
fn permission_error_is_reported_without_retry() {
    let mut world = World::of(3);
    world.read_only = true;
    let write = world.write(1, 5000);
    world.run_until_idle();
    let response = &world.results[&write];
    assert!(
        matches!(response, Err(ClientError::Denied(reason)) if reason.contains("writer")),
        "{response:?}"
    );
    assert!(world.keys.is_empty());
    // The denial is not cached, because the user's role may have changed.
    world.read_only = false;
    let write = world.write(2, 5000);
    world.run_for(2_000);
    assert!(world.results[&write].is_ok(), "{:?}", world.results);
}
