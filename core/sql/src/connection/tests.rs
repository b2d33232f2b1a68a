//! Tests of which requests a connection sends, over a transport with scripted responses.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use quorate_raft::ids::{ClusterId, DatabaseId, Index, LogId, NodeId, Term};

use super::*;
use crate::{
    BeginMode, Failover, Home, Loss, Position, ShardId, SqlError, StateChange, TransactionId,
    UserId,
};

const SHARD: ShardId = ShardId { cluster: ClusterId(1), database: DatabaseId(2), log: LogId(3) };
const AT: Position = Position { index: Index(7), term: Term(1) };
const TOKEN: ConsistencyToken =
    ConsistencyToken { database: SHARD.database, log: SHARD.log, at: AT };
const ID: TransactionId =
    TransactionId { shard: SHARD, home: Home::Owner(AT), number: 1, user: UserId::ADMIN_TOKEN };
const SNAPSHOT: TransactionId = TransactionId { home: Home::Holder(NodeId(1)), ..ID };
const INSERT: &str = "INSERT INTO t VALUES (1)";
const SELECT: &str = "SELECT 1";

/// Records requests. Each succeeds, unless a response is scripted.
#[derive(Default)]
struct Script {
    sent: Vec<(Op, Statements)>,
    responses: VecDeque<Response>,
    keys: u64,
    hangs: bool,
}

impl Transport for Script {
    async fn send(&mut self, op: Op, transaction: Statements) -> Response {
        let rows = vec![Rows::default(); transaction.statements().len()];
        let reply = match op {
            Op::Begin(_, TransactionMode::ReadOnly(_)) => {
                Reply::Began { transaction: SNAPSHOT, at: AT, rows }
            }
            Op::Begin(..) => Reply::Began { transaction: ID, at: Position::ZERO, rows },
            Op::Step(..) => Reply::Stepped { rows },
            Op::Rollback(_) | Op::Abandon(_) => Reply::EMPTY,
            _ => Reply::Done { at: AT, rows },
        };
        self.sent.push((op, transaction));
        if self.hangs {
            std::future::pending::<()>().await;
        }
        Response { shard: Some(SHARD), ..self.responses.pop_front().unwrap_or(reply.into()) }
    }

    fn transaction_key(&mut self) -> TransactionKey {
        self.keys += 1;
        TransactionKey(self.keys)
    }
}

#[derive(Default)]
struct Fixture {
    connection: Connection,
    script: Script,
}

impl Fixture {
    /// A connection that has run these statements.
    fn after(statements: &[&str]) -> Self {
        let mut fixture = Self::default();
        for sql in statements {
            fixture.run(sql).0.expect("the statement succeeds");
        }
        fixture
    }

    /// Scripts the response to the next request that has none.
    fn respond(&mut self, response: impl Into<Response>) -> &mut Self {
        self.script.responses.push_back(response.into());
        self
    }

    fn ops(&self) -> Vec<Op> {
        self.script.sent.iter().map(|(op, _)| op.clone()).collect()
    }

    fn run(&mut self, sql: &str) -> (Result<Rows, ConnectionError>, Vec<Op>) {
        self.script.sent.clear();
        let result = poll(self.connection.execute(&mut self.script, Statement::new(sql)));
        (result.expect("the transport responds at once"), self.ops())
    }

    #[track_caller]
    fn ok(&mut self, sql: &str, expected: &[Op]) {
        let (result, ops) = self.run(sql);
        assert_eq!((result.err(), &ops[..]), (None, expected), "{sql}");
    }

    #[track_caller]
    fn fails(&mut self, sql: &str, error: impl Into<ConnectionError>, expected: &[Op]) {
        let (result, ops) = self.run(sql);
        assert_eq!((result.err(), &ops[..]), (Some(error.into()), expected), "{sql}");
    }

    /// The connection state that the last request carried.
    fn sent_state(&self) -> &ConnectionState {
        self.script.sent.last().and_then(|(_, sent)| sent.state.as_ref()).expect("a state")
    }
}

/// Polls a future once, and drops it.
fn poll<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

fn begin(key: u64, mode: TransactionMode) -> Op {
    Op::Begin(TransactionKey(key), mode)
}

fn sql_error(kind: SqlErrorKind) -> SqlError {
    SqlError::new(kind, 1, "no")
}

fn failure(kind: SqlErrorKind) -> RequestError {
    sql_error(kind).into()
}

fn with_state(response: impl Into<Response>, change: StateChange) -> Response {
    Response { state: Some(change), ..response.into() }
}

#[test]
fn autocommit_statements_are_single_requests_that_see_earlier_ones() {
    let mut it = Fixture::default();
    it.ok(SELECT, &[Op::Read(Consistency::AsConfigured)]);
    for sql in [INSERT, "CREATE TABLE u (a)", "VACUUM", "ATTACH 'a' AS a"] {
        it.ok(sql, &[Op::Write]);
    }
    let read = [Op::Read(Consistency::Since(TOKEN))];
    for sql in [SELECT, "WITH x AS (SELECT 1) SELECT 2", "PRAGMA user_version"] {
        it.ok(sql, &read);
    }
    it.fails("COMMIT", ConnectionError::NothingToCommit, &[]);
    it.fails("ROLLBACK", ConnectionError::NothingToRollBack, &[]);
    let stale = RequestError::TokenOfAnotherHistory { at: AT };
    it.respond(stale.clone()).fails(SELECT, stale, &read);
    it.ok(SELECT, &[Op::Read(Consistency::AsConfigured)]);
}

#[test]
fn statement_that_may_write_goes_to_the_owner_if_the_read_fails() {
    let (read, with) = (Op::Read(Consistency::AsConfigured), "WITH x AS (SELECT 1) DELETE FROM t");
    let both = [read, Op::Write];
    for error in [SqlErrorKind::ReadOnly, SqlErrorKind::Statement].map(failure) {
        Fixture::default().respond(error.clone()).ok(with, &both);
        Fixture::default().respond(error.clone()).fails(SELECT, error, &both[..1]);
    }
    // A reader learns of its typo, not of a missing role.
    let (typo, denied) = (failure(SqlErrorKind::Statement), RequestError::Denied(String::new()));
    Fixture::default().respond(typo.clone()).respond(denied).fails(with, typo, &both);
}

#[test]
fn steps_count_only_if_they_ran() {
    let mut it = Fixture::default();
    it.ok("BEGIN", &[begin(1, TransactionMode::Deferred)]);
    it.fails("BEGIN", ConnectionError::NestedBegin, &[]);
    it.ok(SELECT, &[Op::Step(ID, 0)]);
    let violation = failure(SqlErrorKind::Constraint);
    it.respond(violation.clone()).fails(INSERT, violation, &[Op::Step(ID, 1)]);
    for error in [RequestError::Busy, RequestError::TimedOut, RequestError::TooLarge { max: 1 }] {
        it.respond(error.clone()).fails(INSERT, error, &[Op::Step(ID, 2)]);
    }
    poll(it.connection.describe(&mut it.script, Statement::new(INSERT))).unwrap().unwrap();
    it.ok("COMMIT", &[Op::Commit(ID, 3, None, false)]);
    it.ok("BEGIN IMMEDIATE", &[begin(2, TransactionMode::Immediate)]);
    it.ok(INSERT, &[Op::Step(ID, 0)]);
    it.ok("ROLLBACK", &[Op::Rollback(ID)]);
    assert!(it.connection.is_autocommit());
}

#[test]
fn read_only_transaction_begins_with_its_first_successful_read() {
    let mode = TransactionMode::ReadOnly(Consistency::AsConfigured);
    let mut it = Fixture::default();
    it.ok("BEGIN READONLY", &[]);
    let typo = failure(SqlErrorKind::Statement);
    it.respond(typo.clone()).fails(SELECT, typo, &[begin(1, mode)]);
    it.ok(SELECT, &[begin(2, mode)]);
    it.ok(SELECT, &[Op::Step(SNAPSHOT, 0)]);
    it.fails(INSERT, ConnectionError::ReadOnlyTransaction, &[]);
    it.ok("SAVEPOINT a", &[]);
    it.ok(SELECT, &[Op::Step(SNAPSHOT, 1)]);
    it.ok("COMMIT", &[Op::Rollback(SNAPSHOT)]);
}

#[test]
fn deferred_transaction_of_a_reader_is_read_only() {
    let (mut it, denied) = (Fixture::default(), RequestError::Denied(String::new()));
    let immediate = [begin(1, TransactionMode::Immediate)];
    it.respond(denied.clone()).fails("BEGIN IMMEDIATE", denied.clone(), &immediate);
    assert!(it.connection.is_autocommit());
    it.respond(denied).ok("BEGIN", &[begin(2, TransactionMode::Deferred)]);
    assert!(it.connection.in_transaction() && !it.connection.is_writing());
}

#[test]
fn lost_transaction_never_autocommits() {
    let loss = Loss::from(Failover::OwnerChanged);
    let lost = ConnectionError::Lost(loss.clone());
    let mut it = Fixture::after(&["BEGIN"]);
    it.respond(RequestError::lost(loss.clone())).fails(INSERT, lost.clone(), &[Op::Step(ID, 0)]);
    it.fails(INSERT, lost.clone(), &[]);
    // Not even after another `BEGIN` has failed.
    let ops = [Op::Rollback(ID), begin(2, TransactionMode::Deferred)];
    it.respond(Reply::EMPTY).respond(RequestError::Busy).fails("BEGIN", RequestError::Busy, &ops);
    it.fails(INSERT, lost, &[]);
    it.fails("COMMIT", ConnectionError::LostAtCommit(loss), &[Op::Rollback(ID)]);
    it.ok("ROLLBACK", &[]);
    it.ok(INSERT, &[Op::Write]);
}

#[test]
fn step_with_an_unknown_outcome_is_never_committed() {
    let mut it = Fixture::after(&["BEGIN"]);
    let (result, _) = it.respond(RequestError::OutcomeUnknown).run(INSERT);
    let Err(ConnectionError::Lost(loss)) = result else { panic!("{result:?}") };
    it.fails("COMMIT", ConnectionError::LostAtCommit(loss), &[Op::Rollback(ID)]);
}

/// Even without writes: the connection may be an outdated copy of one that has written.
#[test]
fn commit_with_an_unknown_outcome_is_reported_as_such() {
    for sql in [SELECT, INSERT] {
        let mut it = Fixture::after(&["BEGIN", sql]);
        let (result, ops) = it.respond(RequestError::OutcomeUnknown).run("COMMIT");
        assert_eq!(result, Err(RequestError::OutcomeUnknown.into()));
        assert_eq!(ops, [Op::Commit(ID, 1, None, false), Op::Rollback(ID)]);
        it.fails("COMMIT", ConnectionError::InDoubt, &[]);
    }
}

#[test]
fn failed_commit_keeps_failing_until_the_client_rolls_back() {
    let errors = [
        SqlError::conflict(0, "a query").into(),
        RequestError::lost(Failover::OwnerChanged),
        failure(SqlErrorKind::Quota),
        RequestError::Busy,
        RequestError::OutcomeUnknown,
        RequestError::OutOfOrder,
    ];
    for error in errors {
        for (begin, commit) in [("BEGIN", "COMMIT"), ("BEGIN", "END"), ("SAVEPOINT a", "RELEASE a")]
        {
            let mut it = Fixture::after(&[begin, INSERT]);
            assert!(it.connection.is_commit(commit));
            it.respond(error.clone()).run(commit).0.unwrap_err();
            for sql in [commit, INSERT, SELECT, commit] {
                assert!(!it.connection.is_autocommit(), "{error}: before {sql}");
                it.run(sql).0.expect_err(sql);
            }
            it.run("ROLLBACK").0.unwrap();
            it.ok(INSERT, &[Op::Write]);
        }
    }
}

#[test]
fn commit_below_the_write_quorum_leaves_its_transaction() {
    let mut it = Fixture::after(&["BEGIN", INSERT]);
    it.respond(RequestError::CommittedBelowQuorum { at: AT }).run("COMMIT").0.unwrap_err();
    assert!(it.connection.is_autocommit());
    it.ok("ROLLBACK", &[]);
}

#[test]
fn repeated_commit_is_reported_as_not_applied_only_if_the_shard_confirms_that() {
    let loss = Loss::from(Failover::OwnerChanged);
    let lost = RequestError::lost(loss.clone());
    for (sql, first, failure, confirmed) in [
        (INSERT, Op::Step(ID, 0), lost.clone(), ConnectionError::Lost(loss)),
        ("COMMIT", Op::Commit(ID, 0, None, false), RequestError::Busy, RequestError::Busy.into()),
    ] {
        for (outcome, expected) in [
            (lost.clone(), confirmed),
            (RequestError::AlreadyDone { at: AT }, ConnectionError::Outdated),
            (RequestError::OutcomeUnknown, ConnectionError::InDoubt),
            (RequestError::TimedOut, ConnectionError::InDoubt),
        ] {
            let mut it = Fixture::after(&["BEGIN"]);
            it.connection.expect_repeated_commit();
            it.respond(failure.clone()).respond(Reply::EMPTY).respond(outcome.clone());
            it.fails(sql, expected, &[first.clone(), Op::Rollback(ID), Op::outcome_of(ID)]);
            let is_lost = matches!(it.run("COMMIT").0, Err(ConnectionError::LostAtCommit(_)));
            assert_eq!(is_lost, outcome == lost, "{sql}: {outcome}");
        }
    }
}

#[test]
fn step_that_runs_proves_that_its_pipeline_is_not_repeated() {
    let mut it = Fixture::after(&["BEGIN"]);
    it.connection.expect_repeated_commit();
    it.ok(INSERT, &[Op::Step(ID, 0)]);
    let ops = [Op::Commit(ID, 1, None, false), Op::Rollback(ID)];
    it.respond(RequestError::Busy).fails("COMMIT", RequestError::Busy, &ops);
}

#[test]
fn writes_after_or_rollback_autocommit_only_if_the_client_can_know() {
    for sees_autocommit in [false, true] {
        let mut it = Fixture::after(&["BEGIN"]);
        it.connection.set_sees_autocommit(sees_autocommit);
        let error = sql_error(SqlErrorKind::Constraint);
        it.respond(RequestError::lost(Loss::Statement(error.clone())));
        it.fails(INSERT, RequestError::Sql(error), &[Op::Step(ID, 0)]);
        assert_eq!(it.run(INSERT).1.contains(&Op::Write), sees_autocommit);
    }
}

#[test]
fn outdated_copy_fails_until_it_is_rolled_back() {
    for error in [RequestError::OutOfOrder, RequestError::AlreadyDone { at: AT }] {
        let mut it = Fixture::after(&["BEGIN"]);
        let outdated = it.connection.clone();
        it.ok(INSERT, &[Op::Step(ID, 0)]);
        it.connection = outdated.clone();
        it.respond(error.clone()).fails(INSERT, ConnectionError::Outdated, &[Op::Step(ID, 0)]);
        for sql in [INSERT, SELECT, "SAVEPOINT a"] {
            it.fails(sql, ConnectionError::Outdated, &[]);
        }
        assert!(!it.connection.is_autocommit());
        it.ok("ROLLBACK", &[Op::Rollback(ID)]);
        it.connection = outdated;
        let ops = [Op::Commit(ID, 0, None, false), Op::Rollback(ID)];
        it.respond(error).fails("COMMIT", ConnectionError::Outdated, &ops);
    }
}

#[test]
fn interrupted_begin_is_abandoned_by_its_key() {
    let mut it = Fixture::default();
    it.script.hangs = true;
    assert_eq!(poll(it.connection.execute(&mut it.script, Statement::new("BEGIN"))), None);
    it.script.hangs = false;
    assert!(matches!(it.run(INSERT), (Err(ConnectionError::Lost(_)), ops) if ops.is_empty()));
    assert_eq!(it.connection.abandon(), Some(Op::Abandon(TransactionKey(1))));
    assert_eq!(it.connection.abandon(), None);
}

#[test]
fn foreign_keys_setting_costs_no_requests() {
    let mut it = Fixture::default();
    it.ok("PRAGMA foreign_keys=ON", &[]);
    for _ in 0..2 {
        it.ok(INSERT, &[Op::Write]);
        assert_eq!(it.script.sent[0].1.statements(), [Statement::new(INSERT)]);
        assert_eq!(it.sent_state().foreign_keys, Some(true));
    }
    it.ok("BEGIN", &[begin(1, TransactionMode::Deferred)]);
    it.ok("PRAGMA foreign_keys=OFF", &[]);
    let (result, ops) = it.run("PRAGMA foreign_keys");
    assert_eq!((result.unwrap().rows, ops), (vec![vec![Value::Integer(1)]], vec![]));
}

#[test]
fn deferred_violation_keeps_the_transaction_open() {
    let stepped = |deferred_violation| {
        let change = StateChange { deferred_violation, ..StateChange::default() };
        with_state(Reply::Stepped { rows: Vec::new() }, change)
    };
    let mut it = Fixture::after(&["BEGIN"]);
    it.respond(stepped(true)).ok(INSERT, &[Op::Step(ID, 0)]);
    it.fails("COMMIT", ConnectionError::DeferredViolation, &[]);
    it.respond(stepped(false)).ok(INSERT, &[Op::Step(ID, 1)]);
    it.ok("COMMIT", &[Op::Commit(ID, 2, None, false)]);
}

#[test]
fn or_fail_is_run_again_in_a_transaction_that_commits() {
    let (mut it, error) = (Fixture::default(), failure(SqlErrorKind::Constraint));
    let change = StateChange { failed_with_changes: true, changes: 2, ..StateChange::default() };
    it.respond(with_state(error.clone(), change));
    it.respond(Reply::Began { transaction: ID, at: Position::ZERO, rows: Vec::new() });
    let ops = [
        Op::Write,
        begin(1, TransactionMode::Exclusive),
        Op::Step(ID, 0),
        Op::Commit(ID, 1, None, false),
    ];
    it.respond(error.clone()).fails(INSERT, error, &ops);
    assert_eq!(it.script.sent[0].1, it.script.sent[2].1, "the first attempt leaves no state");
}

#[test]
fn outermost_savepoint_begins_and_commits() {
    let mut it = Fixture::default();
    it.ok("SAVEPOINT a", &[begin(1, TransactionMode::Deferred), Op::Step(ID, 0)]);
    it.ok("SAVEPOINT b", &[Op::Step(ID, 1)]);
    it.ok("ROLLBACK TO a", &[Op::Step(ID, 2)]);
    it.fails("RELEASE b", ConnectionError::NoSuchSavepoint("b".to_owned()), &[]);
    it.ok("RELEASE A", &[Op::Commit(ID, 3, None, false)]);
    assert!(it.connection.is_autocommit());
}

#[test]
fn batch_is_one_request() {
    for (mode, last, failed, ops) in [
        (BeginMode::Deferred, SELECT, None, vec![Op::Read(Consistency::AsConfigured)]),
        (BeginMode::Deferred, INSERT, None, vec![Op::Write]),
        (BeginMode::ReadOnly, INSERT, Some(1), vec![]),
    ] {
        let (mut it, statements) = (Fixture::default(), [SELECT, last].map(Statement::new));
        let result = poll(it.connection.execute_batch(&mut it.script, mode, statements.into()));
        assert_eq!(result.unwrap().err().and_then(|error| error.statement), failed);
        assert_eq!(it.ops(), ops);
    }
}

#[test]
fn statements_do_not_autocommit_after_a_failed_batch_or_a_refused_lock() {
    let lost = ConnectionError::Lost(Loss::aborted("an earlier statement has failed"));
    for (error, later) in [
        (RequestError::Busy, lost.clone()),
        (RequestError::OutcomeUnknown, ConnectionError::InDoubt),
    ] {
        let (mut it, batch) = (Fixture::default(), vec![Statement::new(INSERT)]);
        it.respond(error);
        let result = poll(it.connection.execute_batch(&mut it.script, BeginMode::Deferred, batch));
        result.unwrap().unwrap_err();
        it.fails(INSERT, later, &[]);
        it.ok("ROLLBACK", &[]);
    }
    let mut it = Fixture::default();
    it.respond(RequestError::Busy);
    let result = poll(it.connection.begin_with_lock(&mut it.script, Statement::new("BEGIN")));
    result.unwrap().unwrap_err();
    it.fails(INSERT, lost, &[]);
}

#[test]
fn savepoint_that_begins_with_the_lock_commits_when_it_is_released() {
    let mut it = Fixture::default();
    let result = poll(it.connection.begin_with_lock(&mut it.script, Statement::new("SAVEPOINT a")));
    result.unwrap().unwrap();
    assert_eq!(it.ops(), [begin(1, TransactionMode::Exclusive), Op::Step(ID, 0)]);
    it.ok("RELEASE a", &[Op::Commit(ID, 1, None, false)]);
}

#[test]
fn serialized_connection_continues_its_transaction() {
    let mut it = Fixture::after(&["PRAGMA foreign_keys=ON", INSERT, "SAVEPOINT a"]);
    let temp = Some(vec![1, 2].into());
    let change = StateChange { last_insert_rowid: 9, temp, ..StateChange::default() };
    it.respond(with_state(Reply::Stepped { rows: Vec::new() }, change));
    it.ok(INSERT, &[Op::Step(ID, 1)]);
    let bytes = quorate_codec::encode(&it.connection);
    let before = std::mem::replace(&mut it.connection, quorate_codec::decode(&bytes).unwrap());
    assert_eq!(it.connection, before);
    it.ok(SELECT, &[Op::Step(ID, 2)]);
    assert_eq!((it.sent_state().last_insert_rowid, &it.sent_state().temp[..]), (9, &[1, 2][..]));
    it.ok("RELEASE a", &[Op::Commit(ID, 3, None, false)]);
}

#[test]
fn rollback_fails_unless_the_pending_commits_that_were_read_are_confirmed() {
    use crate::Predecessors::{Committed, Pending};
    let with = |reply: Reply, predecessors| Response { predecessors, ..reply.into() };
    for (steps, confirmation, succeeds) in [
        ([Some(Pending); 2], Some(Committed), true),
        ([Some(Pending), None], None, true),
        ([None, Some(Pending)], None, false),
    ] {
        let mut fixture = Fixture::after(&["BEGIN IMMEDIATE"]);
        for predecessors in steps {
            let stepped = with(Reply::Stepped { rows: Vec::new() }, predecessors);
            fixture.respond(stepped).run(SELECT).0.unwrap();
        }
        // A step that has not run confirms nothing.
        fixture.respond(RequestError::Busy).run(SELECT).0.unwrap_err();
        let (result, ops) = fixture.respond(with(Reply::EMPTY, confirmation)).run("ROLLBACK");
        assert_eq!((result.is_ok(), ops), (succeeds, vec![Op::Rollback(ID)]), "{steps:?}");
        assert!(fixture.connection.is_autocommit());
        // Drivers answer an error with another.
        assert_eq!(fixture.run("ROLLBACK").0.is_ok(), !succeeds);
    }
}

#[test]
fn temporary_objects_are_sent_only_with_statements_that_need_them() {
    use crate::temp::{TempObject, WITHHELD};
    let image_of = |name: &str| -> bytes::Bytes {
        let (name, definition) = (name.to_owned(), format!("CREATE TABLE {name}(a)"));
        let table: TempObject = TempObject { name, definition, columns: vec![], values: vec![] };
        quorate_codec::encode(&vec![table]).into()
    };
    let mut it = Fixture::default();
    for (name, other) in [("first", "second"), ("second", "first")] {
        let change = StateChange { temp: Some(image_of(name)), ..StateChange::default() };
        it.respond(with_state(Reply::Done { at: AT, rows: vec![Rows::default()] }, change));
        it.ok("CREATE TEMP TABLE …", &[Op::Write]);
        it.ok(&format!("DELETE FROM {other}"), &[Op::Write]);
        assert_eq!(it.sent_state().temp, WITHHELD);
        it.ok(&format!("DELETE FROM {name}"), &[Op::Write]);
        assert_eq!(it.sent_state().temp, image_of(name));
    }
    let refusal = RequestError::from(SqlError::new(SqlErrorKind::Statement, 0, "no"));
    it.respond(refusal).ok(INSERT, &[Op::Write, Op::Write]);
    assert_eq!(it.sent_state().temp, image_of("second"), "the server has refused the first");

    // An owner of release 0.3 reports no position, and would roll the transaction back.
    for (at, expected) in [(Position::ZERO, image_of("second")), (AT, WITHHELD)] {
        it.respond(Reply::Began { transaction: ID, at, rows: Vec::new() });
        for sql in ["BEGIN", INSERT] {
            it.run(sql).0.unwrap();
        }
        assert_eq!(it.sent_state().temp, expected);
        it.run("ROLLBACK").0.unwrap();
    }
}
