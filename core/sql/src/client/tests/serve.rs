//! Tests of the server side of a client connection: limits and timeouts.

use std::time::Duration;

use super::super::*;
use super::world::World;
use crate::{Consistency, Op, Request, RequestError, Response, Statement, Value};

fn sql(id: u64, op: Op) -> ToServer {
    let request = Request::to(&("demo".to_owned(), None), op, Duration::MAX);
    ToServer::Sql { id, request }
}

const READ: Op = Op::Read(Consistency::AsConfigured);

/// Submits read `id`, and returns whether the service executes it under that ID.
fn executes_read(service: &mut Service, id: u64) -> bool {
    let action = service.on_message(sql(id, READ));
    matches!(action, Ok(ServiceAction::Execute(executed, _)) if executed == id)
}

#[test]
fn timeout_is_capped() {
    let action = Service::default().on_message(sql(1, Op::Write));
    let Ok(ServiceAction::Execute(1, request)) = action else { panic!("{action:?}") };
    assert_eq!(request.timeout, TIMEOUT_MAX);
}

#[test]
fn indivisible_statement_gets_the_full_timeout() {
    let mut world = World::of(3);
    world.write_ok(0);
    let server_timeout = |world: &mut World, sql: &str| {
        world.statement(sql, 600_000);
        let (_, message) = world.to_servers.pop_back().expect("the request was sent");
        match Service::default().on_message(message) {
            Ok(ServiceAction::Execute(_, request)) => request.timeout.as_secs(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        server_timeout(&mut world, "CREATE INDEX i ON t(a)"),
        599,
        "less a margin for the reply"
    );
    let timeout = server_timeout(&mut world, "UPDATE t SET a = 1");
    assert!(timeout < 10, "other statements get the attempt timeout");
}

#[test]
fn request_id_is_answered_once_and_then_reusable() {
    let mut service = Service::default();
    assert!(executes_read(&mut service, 7));
    assert_eq!(service.on_message(sql(7, READ)), Err(DuplicateRequestId(7)));
    let reply = || Response::from(RequestError::TimedOut);
    let response = service.on_response(7, reply());
    assert_eq!(response, Some(ToClient::Reply { id: 7, response: reply() }));
    assert_eq!(service.on_response(7, reply()), None);
    assert!(executes_read(&mut service, 7));
    let pong = service.on_message(ToServer::Ping(9));
    assert_eq!(pong, Ok(ServiceAction::Send(ToClient::Pong(9))));
}

#[test]
fn in_flight_count_is_limited() {
    let mut service = Service::default();
    for id in 0..ServiceLimits::default().in_flight_max as u64 {
        assert!(executes_read(&mut service, id));
    }
    let busy = service.on_message(sql(u64::MAX, READ));
    let Ok(ServiceAction::Send(ToClient::Reply { response, .. })) = busy else {
        panic!("{busy:?}")
    };
    assert_eq!(response, RequestError::Busy.into());
}

#[test]
fn in_flight_bytes_are_limited() {
    let mut service = Service::default();
    let large = |id| {
        let mut message = sql(id, READ);
        let ToServer::Sql { request, .. } = &mut message else { unreachable!() };
        let args = vec![Value::Blob(vec![0; ServiceLimits::default().in_flight_bytes_max * 2 / 3])];
        request.transaction.statements_mut().push(Statement { args, ..Statement::default() });
        message
    };
    let is_busy = |action| matches!(action, Ok(ServiceAction::Send(ToClient::Reply { .. })));
    assert!(!is_busy(service.on_message(large(1))));
    assert!(is_busy(service.on_message(large(2))));
    assert!(executes_read(&mut service, 3), "a small request still fits");
    for id in [1, 3] {
        assert!(service.on_response(id, RequestError::TimedOut.into()).is_some());
    }
    assert!(!is_busy(service.on_message(large(2))));
}

#[test]
fn permission_error_is_reported_without_retry() {
    let mut world = World::of(3);
    world.read_only = true;
    let write = world.write(1, 5000);
    world.run_until_idle();
    let Err(RequestError::Denied(reason)) = &world.results[&write] else { panic!("not denied") };
    assert!(reason.contains("writer"), "{reason}");
    assert!(world.keys.is_empty());
    // The denial is not cached, because the user's role may have changed.
    world.read_only = false;
    let write = world.write(2, 5000);
    world.run_for(2_000);
    assert!(world.results[&write].is_ok(), "{:?}", world.results);
}
