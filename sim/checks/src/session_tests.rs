//! Tests that the session checks reject invalid histories.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_node::shard::{CachedResponse, ExecutedRequest, Session, SessionRecords};
use quorate_node::sql::{
    Outcome, Position, Reply, RequestError, Rows, SessionId, SqlError, SqlErrorKind, UserId, Value,
};
use quorate_node::{Index, Term};

use super::OperationIntent;
use super::sessions::SessionModel;
use crate::outcome::assert_violates;

const OPENED: Position = Position { index: Index(4), term: Term(2) };
const ID: SessionId = SessionId { at: OPENED, number: 0 };

fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(2) }
}

fn rows() -> Vec<Rows> {
    vec![Rows { affected: 1, ..Rows::default() }]
}

fn execution(
    sequence: u64,
    acknowledged: u64,
    result: &Result<Vec<Rows>, SqlError>,
) -> SessionRecords {
    let response = quorate_codec::encode(&Outcome::from(result.clone())).into();
    let executed = vec![ExecutedRequest { key: ID.key(), sequence, acknowledged, response }];
    SessionRecords { time: 10 * sequence, executed, ..SessionRecords::default() }
}

fn intent(operation: u64) -> OperationIntent {
    OperationIntent { operation, counter: Some(7) }
}

/// A model with one session that lives for a second, in which requests 1 to 3 have been sent.
fn opened() -> SessionModel {
    let mut sessions = SessionModel::default();
    let records = SessionRecords {
        time: 0,
        opened: vec![(UserId::ADMIN_TOKEN, 1_000)],
        ..SessionRecords::default()
    };
    sessions.apply_records(OPENED, &records).expect("opens a session");
    (1..=3)
        .for_each(|sequence| sessions.record_send((ID.key(), sequence), intent(100 + sequence), 0));
    sessions
}

#[test]
fn detects_request_executed_twice() {
    let mut sessions = opened();
    sessions.apply_records(at(5), &execution(1, 0, &Ok(rows()))).expect("once");
    sessions.apply_records(at(6), &execution(2, 1, &Ok(rows()))).expect("another");
    assert_eq!([1, 3].map(|n| sessions.executed_at((ID.key(), n))), [Some(at(5)), None]);
    let twice = sessions.apply_records(at(7), &execution(1, 0, &Ok(rows())));
    assert_violates(twice, "request-executed-twice");
}

#[test]
fn detects_operation_applied_twice_and_unsent_request() {
    let mut sessions = opened();
    sessions.check_new_session(ID).expect("a client gets the session");
    sessions.record_send((ID.key(), 9), intent(101), 0);
    sessions.apply_records(at(5), &execution(1, 0, &Ok(rows()))).expect("once");
    assert_violates(
        sessions.apply_records(at(6), &execution(9, 0, &Ok(rows()))),
        "operation-applied-twice",
    );
    assert_violates(
        sessions.apply_records(at(7), &execution(8, 0, &Ok(rows()))),
        "unsent-request-executed",
    );
}

#[test]
fn detects_execution_in_an_expired_session() {
    let mut sessions = opened();
    assert!(sessions.is_live(ID));
    let late = SessionRecords { time: 1_000, ..execution(1, 0, &Ok(rows())) };
    assert_violates(sessions.clone().apply_records(at(5), &late), "executed-without-session");
    sessions
        .apply_records(at(5), &SessionRecords { time: 999, ..late })
        .expect("the session has not expired yet");
    sessions.reset(at(6), None);
    assert!(!sessions.is_live(ID));
    assert_violates(
        sessions.apply_records(at(7), &execution(2, 0, &Ok(rows()))),
        "executed-without-session",
    );
}

#[test]
fn detects_execution_in_an_evicted_session() {
    let evicting = SessionRecords { evicted: vec![ID.key()], ..execution(1, 0, &Ok(rows())) };
    assert_violates(opened().apply_records(at(5), &evicting), "executed-without-session");
}

#[test]
fn detects_counter_mismatch() {
    let mut sessions = opened();
    let counters = |value| BTreeMap::from([(7, Value::Integer(value)), (8, Value::Integer(0))]);
    sessions.apply_records(at(5), &execution(1, 0, &Ok(rows()))).expect("one increment");
    sessions.check_counters(at(5), Some(&counters(1))).expect("the counter matches");
    for wrong in [0, 2] {
        assert_violates(sessions.check_counters(at(5), Some(&counters(wrong))), "counter-mismatch");
    }
    let (message, kind) = ("no".to_owned(), SqlErrorKind::Statement);
    let failed = Err(SqlError::new(kind, 1, message));
    sessions.apply_records(at(6), &execution(2, 0, &failed)).expect("it failed");
    sessions.check_counters(at(6), Some(&counters(1))).expect("nothing was added");
    sessions.reset(at(7), Some(&counters(5)));
    sessions.check_counters(at(7), Some(&counters(5))).expect("a restore sets the counters");
}

#[test]
fn detects_copy_with_wrong_session_records() {
    let mut sessions = opened();
    let outcome = Ok(rows());
    sessions.apply_records(at(5), &execution(1, 0, &outcome)).expect("once");
    sessions.apply_records(at(6), &execution(2, 1, &outcome)).expect("once");
    let answer: Bytes = quorate_codec::encode(&Outcome::from(outcome)).into();
    let session = |sequences: &[u64], last_used, acknowledged| Session {
        term: Term(2),
        user: UserId::ADMIN_TOKEN,
        time_to_live: 1_000,
        last_used,
        acknowledged,
        responses: sequences
            .iter()
            .map(|sequence| {
                (*sequence, CachedResponse { at: at(4 + sequence), response: answer.clone() })
            })
            .collect(),
    };
    let stored = |session: Session| BTreeMap::from([(ID.key(), session.encode())]);
    sessions.check_copy("it", at(4), &stored(session(&[], 0, 0))).expect("newly opened");
    sessions.check_copy("it", at(5), &stored(session(&[1], 10, 0))).expect("one stored reply");
    sessions
        .check_copy("it", at(6), &stored(session(&[2], 20, 1)))
        .expect("the first reply is discarded");
    for wrong in [session(&[1, 2], 20, 1), session(&[], 20, 1), session(&[2], 10, 1)] {
        assert_violates(sessions.check_copy("it", at(6), &stored(wrong)), "sessions-differ");
    }
    assert_violates(sessions.check_copy("it", at(6), &BTreeMap::new()), "sessions-differ");
}

#[test]
fn detects_reply_that_differs_from_the_committed_result() {
    let mut sessions = opened();
    sessions.apply_records(at(5), &execution(1, 0, &Ok(rows()))).expect("once");
    let request = (ID.key(), 1);
    let done = |index, rows| Reply::Done { at: at(index), rows };
    sessions.check_final_reply(request, &done(5, rows())).expect("the committed result");
    for consistent in [
        RequestError::AlreadyDone { at: at(5) },
        RequestError::CommittedBelowQuorum { at: at(5) },
        RequestError::NotOwner { owner: None },
    ] {
        sessions
            .check_final_reply(request, &Reply::Failed(consistent))
            .expect("consistent with the committed result");
    }
    let (message, kind) = ("no".to_owned(), SqlErrorKind::Statement);
    let failed = RequestError::Sql(SqlError::new(kind, 1, message));
    for wrong in [
        done(5, Vec::new()),
        done(6, rows()),
        Reply::Failed(RequestError::AlreadyDone { at: at(4) }),
        Reply::Failed(failed),
    ] {
        assert_violates(sessions.check_final_reply(request, &wrong), "retry-reply-mismatch");
    }
    let unexecuted = sessions.check_final_reply((ID.key(), 2), &done(5, rows()));
    assert_violates(unexecuted, "retry-reply-mismatch");
    let superseded = Reply::Failed(RequestError::Superseded);
    assert_violates(
        sessions.check_final_reply(request, &superseded),
        "superseded-before-acknowledged",
    );
    sessions.record_send((ID.key(), 3), intent(103), 1);
    sessions
        .check_final_reply(request, &superseded)
        .expect("the client has acknowledged the reply");
}

#[test]
fn detects_duplicate_session_id() {
    let mut sessions = opened();
    sessions.check_new_session(ID).expect("the first");
    assert_violates(sessions.check_new_session(ID), "duplicate-session-id");
}
