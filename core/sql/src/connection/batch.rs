//! A whole transaction in one request.

use super::transaction::TransactionState;
use super::{Connection, ConnectionError, Transport};
use crate::{
    Applied, BeginMode, Loss, Op, RequestError, Rows, SqlErrorKind, Statement, StatementKind,
    Statements,
};

const EARLIER_FAILURE: &str = "an earlier statement has failed";

/// Why [`Connection::execute_batch`] failed, and at which statement.
#[derive(Clone, PartialEq, Debug)]
pub struct BatchError {
    /// The index of the statement that failed, or their number if the commit did. `None` for a
    /// failure of the request as a whole, such as an unknown outcome.
    pub statement: Option<usize>,
    /// The error that ended the batch.
    pub error: ConnectionError,
}

impl Connection {
    /// Whether a statement of this kind can be part of a batch. Sent on its own, a `VACUUM` would
    /// run instead of failing as it must after `BEGIN`.
    #[must_use]
    pub fn can_batch(kind: StatementKind) -> bool {
        use StatementKind::{ForeignKeys, Savepoint, Vacuum};
        !kind.controls_transaction() && !matches!(kind, ForeignKeys(_) | Savepoint | Vacuum)
    }

    /// Runs `BEGIN`, `statements` and `COMMIT` as one request, and rolls back if any fails. Requires
    /// [`Self::is_autocommit`] and [`Self::can_batch`].
    ///
    /// # Errors
    /// A statement, the commit or the request failed. The connection is then in a failed transaction,
    /// so that statements that were meant to be part of it do not autocommit.
    pub async fn execute_batch(
        &mut self,
        transport: &mut impl Transport,
        mode: BeginMode,
        statements: Vec<Statement>,
    ) -> Result<Vec<Rows>, BatchError> {
        let result = self.send_batch(transport, mode, statements).await;
        if let Err(BatchError { error, .. }) = &result {
            self.transaction = match error {
                ConnectionError::Request(error) if error.applied() != Applied::No => {
                    TransactionState::InDoubt
                }
                _ => TransactionState::Lost(Loss::aborted(EARLIER_FAILURE), None),
            };
        }
        result
    }

    /// Runs `begin`, which is a `BEGIN` or a `SAVEPOINT` outside a transaction, and takes the write lock
    /// at once, as `BEGIN EXCLUSIVE` does.
    ///
    /// # Errors
    /// As for [`Self::execute_batch`].
    pub async fn begin_with_lock(
        &mut self,
        transport: &mut impl Transport,
        begin: Statement,
    ) -> Result<(), ConnectionError> {
        let mut result = self.begin(transport, BeginMode::Exclusive).await;
        if result.is_ok() && begin.kind() == StatementKind::Savepoint {
            self.savepoints.began_transaction = true;
            result = self.execute(transport, begin).await.map(drop);
        }
        if result.is_err() {
            self.roll_back(transport).await;
            self.transaction = TransactionState::Lost(Loss::aborted(EARLIER_FAILURE), None);
        }
        result
    }

    async fn send_batch(
        &mut self,
        transport: &mut impl Transport,
        mode: BeginMode,
        statements: Vec<Statement>,
    ) -> Result<Vec<Rows>, BatchError> {
        debug_assert!(self.is_autocommit(), "a batch is a transaction of its own");
        let request = Statements::new(statements);
        let kinds = || request.statements().iter().map(Statement::kind);
        let first_write = match kinds().position(|kind| !kind.may_only_read()) {
            Some(index) => index,
            None if request.statements().is_empty() => return Ok(Vec::new()),
            None => match self.read(transport, request.clone()).await {
                Err(RequestError::Sql(error))
                    if error.kind == SqlErrorKind::ReadOnly
                        && kinds().any(|kind| kind != StatementKind::Query) =>
                {
                    error.statement
                }
                result => return result.map_err(|error| attribute(error, 0)),
            },
        };
        if mode == BeginMode::ReadOnly {
            let error = ConnectionError::ReadOnlyTransaction;
            return Err(BatchError { statement: Some(first_write), error });
        }
        let reply = self.send(transport, Op::Write, request).await;
        reply.into_rows().map_err(|error| attribute(error, first_write))
    }
}

/// Attributes an SQL error to its statement, and a permission error to the statement `write`.
fn attribute(error: RequestError, write: usize) -> BatchError {
    let statement = match &error {
        RequestError::Sql(error) => Some(error.statement),
        RequestError::TooLarge { .. } => Some(0),
        RequestError::Denied(_) => Some(write),
        _ => None,
    };
    BatchError { statement, error: error.into() }
}
