//! Runs statements on core's [`Connection`] without an executor.
//!
//! A connection is deterministic, so a call keeps no future. It runs from the start with the
//! responses so far, until it completes or sends a request that has none yet.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use quorate_node::connection::{Connection, ConnectionError, Transport};
use quorate_node::sql::{
    Applied, Op, Response, Rows, Statement, Statements, TransactionKey, TransactionMode,
};

use super::workload::append;
use crate::outcome::{CheckResult, ensure};
use crate::plan::random::SimRng;

/// Statements in progress on a connection.
#[derive(Clone, Debug)]
pub(super) struct Call {
    /// The connection as it was before.
    connection: Connection,
    statements: Vec<Statement>,
    /// The key of a transaction that the statements begin.
    key: TransactionKey,
    /// The responses to its requests so far.
    pub(super) responses: Vec<Response>,
}

/// How far a [`Call`] has come.
#[derive(Debug)]
pub(super) enum CallState {
    /// It waits for the response to this request.
    Sends(Op, Statements),
    /// It has ended, and left the connection in this state.
    Done(Connection, Result<Vec<Rows>, ConnectionError>),
}

/// Answers requests with the recorded responses, and keeps the first one without a response.
struct Recorded<'a> {
    responses: std::slice::Iter<'a, Response>,
    key: TransactionKey,
    unanswered: Option<(Op, Statements)>,
}

impl Transport for Recorded<'_> {
    async fn send(&mut self, op: Op, transaction: Statements) -> Response {
        if let Some(response) = self.responses.next() {
            return response.clone();
        }
        self.unanswered = Some((op, transaction));
        std::future::pending().await
    }

    fn transaction_key(&mut self) -> TransactionKey {
        self.key
    }
}

impl Call {
    /// Several statements require an open transaction. `key` must be unique to the transaction.
    pub(super) fn new(connection: Connection, statements: Vec<Statement>, key: i64) -> Self {
        let key = TransactionKey(key.unsigned_abs());
        Self { connection, statements, key, responses: Vec::new() }
    }

    /// The same statements from the start, as a server runs them that gets a request with a commit
    /// and cannot tell whether another has run it.
    pub(super) fn repeated(&self) -> Self {
        let mut call = Self { responses: Vec::new(), ..self.clone() };
        call.connection.expect_repeated_commit();
        call
    }

    pub(super) fn statements(&self) -> Vec<Statement> {
        self.statements.clone()
    }

    pub(super) fn state(&self) -> CallState {
        let mut connection = self.connection.clone();
        let responses = self.responses.iter();
        let mut transport = Recorded { responses, key: self.key, unanswered: None };
        let run = async {
            match &self.statements[..] {
                [only] => connection.execute(&mut transport, only.clone()).await.map(|r| vec![r]),
                all => connection.execute_all(&mut transport, all.to_vec()).await,
            }
        };
        let poll = pin!(run).poll(&mut Context::from_waker(Waker::noop()));
        match (poll, transport.unanswered) {
            (Poll::Ready(result), _) => CallState::Done(connection, result),
            (Poll::Pending, Some((op, transaction))) => CallState::Sends(op, transaction),
            (Poll::Pending, None) => unreachable!("a connection awaits only its transport"),
        }
    }
}

/// The statement that begins a transaction.
pub(super) fn begin(mode: TransactionMode) -> Vec<Statement> {
    vec![Statement::new(format!("BEGIN {mode:?}"))]
}

/// Draws the mode of a transaction that may write.
pub(super) fn draw_mode(rng: &mut SimRng) -> TransactionMode {
    use TransactionMode::{Concurrent, Deferred, Exclusive, Immediate};
    rng.pick(&[Deferred, Deferred, Immediate, Exclusive, Concurrent, Concurrent, Concurrent])
}

/// The statement that ends a transaction.
pub(super) fn end(commits: bool) -> Vec<Statement> {
    vec![Statement::new(if commits { "COMMIT" } else { "ROLLBACK" })]
}

/// Whether an error tells the application that it can safely run its transaction again.
pub(super) fn denies_commit(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::Lost(_) | ConnectionError::LostAtCommit(_) => true,
        ConnectionError::Request(error) => error.applied() == Applied::No,
        _ => false,
    }
}

/// Checks a connection whose `COMMIT` has failed. Reports `failed-commit-looks-successful` if a
/// driver would not send a second one, and what [`check_failed_connection`] does.
pub(super) fn check_failed_commit(connection: &Connection, error: &ConnectionError) -> CheckResult {
    if matches!(error, ConnectionError::Request(error) if error.applied() == Applied::Yes) {
        return Ok(());
    }
    ensure(!connection.is_autocommit(), "failed-commit-looks-successful", || {
        format!("{connection:?} is left after {error:?}")
    })?;
    check_failed_connection(connection)
}

/// Checks a connection on which a statement of a transaction has failed. Its client may overlook
/// that and carry on. Reports `autocommit-in-transaction` if it could then commit anything, although
/// the transaction is no longer open.
pub(super) fn check_failed_connection(connection: &Connection) -> CheckResult {
    if connection.in_transaction() {
        return Ok(());
    }
    [append(0).1, end(true)].into_iter().try_for_each(|statements| {
        let state = Call::new(connection.clone(), statements, 0).state();
        let is_refused =
            matches!(state, CallState::Done(_, Err(_)) | CallState::Sends(Op::Rollback(_), _));
        ensure(is_refused, "autocommit-in-transaction", || {
            format!("{connection:?} continues with {state:?}")
        })
    })
}
