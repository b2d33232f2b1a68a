//! Interactive transactions on a stream.
//!
//! A transaction that may write is opened at the shard's owner and takes the write lock at `BEGIN`.
//! If it is `DEFERRED`, the owner may demote it to a snapshot while it only reads. A `READONLY`
//! transaction blocks nothing, because it reads from a snapshot from the start.

use std::mem;

use quorate_core::shard::deferred_begin;
use quorate_core::sql::{
    Op, Reply, RequestError, Rows, SqlErrorKind, Request, Statement, TransactionId,
};

use super::classify::BeginMode;
use super::execute::{first_result, set_foreign_keys};
use super::proto::Error;
use super::snapshot::Snapshot;
use super::stream::{StreamExecutor, TIMEOUT};
use crate::http::backend::{Backend, BackendError};

/// The transaction state of a stream.
pub(super) enum TransactionState {
    /// No transaction is open.
    Autocommit,
    /// Outside of any transaction, after a failed `COMMIT` ended the last one. Drivers respond
    /// with `ROLLBACK`, which must succeed or its error would hide that of the `COMMIT`.
    CommitFailed,
    /// A statement rolled the transaction back (`OR ROLLBACK`), and the client has no way to ask.
    /// Writes fail until it ends the transaction, because they would otherwise autocommit.
    RolledBack,
    /// In a read-only transaction. The snapshot is opened by the first read.
    ReadOnly(Option<Snapshot>),
    /// In a transaction that is open at the owner.
    Open(OpenTransaction),
    /// The transaction was aborted for this reason. Statements fail until the client sends
    /// `ROLLBACK`, because they would otherwise autocommit.
    Lost(String),
    /// The transaction belonged to a stream that has expired or whose response the client missed,
    /// so the client cannot know its state. Statements fail with this error until the client ends
    /// the transaction.
    Orphaned(Error),
}

/// A transaction that is open at the owner. It is rolled back on drop.
pub(super) struct OpenTransaction {
    backend: Backend,
    database: String,
    id: TransactionId,
    /// The database's `foreign_keys` setting, to be restored before commit if the stream overrides
    /// it.
    foreign_keys: Option<bool>,
    /// The transaction has ended and needs no rollback.
    ended: bool,
}

impl OpenTransaction {
    async fn roll_back(mut self) {
        self.ended = true;
        let _ = self.backend.sql(self.rollback_request()).await;
    }

    fn rollback_request(&self) -> Request {
        Request::abandon(self.id, self.database.clone(), None, TIMEOUT)
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        // Best effort: if the request is lost, the owner aborts the transaction once it is idle.
        if !self.ended
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (backend, request) = (self.backend.clone(), self.rollback_request());
            runtime.spawn(async move { backend.sql(request).await });
        }
    }
}

/// The error for a statement in an aborted transaction.
pub(super) fn transaction_lost(reason: &str) -> Error {
    let message = format!(
        "the transaction is lost: {reason}. No changes were made; send ROLLBACK, then retry the \
         transaction from BEGIN"
    );
    Error::new("TRANSACTION_LOST", message)
}

impl StreamExecutor<'_> {
    /// Begins a transaction at the owner.
    pub(super) async fn begin_at_owner(&mut self, mode: BeginMode) -> Result<(), BackendError> {
        let overridden = self.foreign_keys_override().await?;
        let statements = (mode == BeginMode::Deferred).then(deferred_begin).into_iter().collect();
        let Reply::Began { transaction: id } = self.send_request(statements, Op::Begin).await?
        else {
            return Err(RequestError::OutcomeUnknown.into());
        };
        let (backend, database) = (self.backend.clone(), self.stream.database.clone());
        let foreign_keys = overridden.map(|(_, original)| original);
        let open = OpenTransaction { backend, database, id, foreign_keys, ended: false };
        self.stream.transaction = TransactionState::Open(open);
        self.stream.connection.deferred_violation = false;
        Ok(())
    }

    /// Applies the stream's `foreign_keys` override to a transaction that has just begun.
    pub(super) async fn apply_foreign_keys_override(&mut self) -> Result<(), Error> {
        match (&self.stream.transaction, self.stream.foreign_keys) {
            (
                TransactionState::Open(OpenTransaction { foreign_keys: Some(_), .. }),
                Some(wanted),
            ) => self.run_in_transaction(set_foreign_keys(wanted)).await.map(|_| ()),
            _ => Ok(()),
        }
    }

    /// Runs a statement in the open transaction.
    pub(super) async fn run_in_transaction(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.run_steps(vec![statement]).await
    }

    /// Runs statements in the open transaction until one fails. Returns the rows of the first.
    pub(super) async fn run_steps(&mut self, statements: Vec<Statement>) -> Result<Rows, Error> {
        let TransactionState::Open(open) = &self.stream.transaction else {
            return Err(self.to_hrana_error(&RequestError::OutcomeUnknown.into()));
        };
        let kind = Op::Step(open.id);
        let count = statements.len();
        let error = match self.send_request(statements, kind).await {
            // An earlier release ran the statement without the stream's settings.
            Ok(Reply::Stepped { error: Some(error), .. }) if error.statement >= count => {
                return Err(self.mark_lost(error.message));
            }
            Ok(Reply::Stepped { error: Some(error), .. }) => return Err(Error::from_sql(&error)),
            Ok(Reply::Stepped { rows, .. }) => return Ok(first_result(rows)),
            Ok(_) => RequestError::OutcomeUnknown.into(),
            Err(error) => error,
        };
        if let BackendError::Shard(error) = &error
            && let Some(violation) = error.rolled_back_by_statement()
        {
            self.stream.transaction = match self.stream.sees_autocommit {
                true => TransactionState::Autocommit,
                false => TransactionState::RolledBack,
            };
            return Err(Error::from_sql(&violation));
        }
        match error {
            // The statement did not run, and the transaction is intact.
            BackendError::Shard(RequestError::Busy | RequestError::TimedOut)
            | BackendError::TimedOut(_) => Err(self.to_hrana_error(&error)),
            BackendError::Shard(RequestError::TransactionLost { reason }) => {
                Err(self.mark_lost(reason))
            }
            // The statement may have run. Abort the transaction so that it is never committed.
            BackendError::Shard(RequestError::OutcomeUnknown) => {
                Err(self.mark_lost("the node running it is not responding".to_owned()))
            }
            other => {
                let message = self.to_hrana_error(&other).message;
                Err(self.mark_lost(message))
            }
        }
    }

    /// Runs an autocommit statement in a transaction of its own, and commits even if it fails. This
    /// keeps the changes that SQLite keeps with `OR FAIL`.
    pub(super) async fn run_and_commit(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.begin(BeginMode::Immediate).await?;
        let result = self.run_in_transaction(statement).await;
        let committed = if self.stream.in_transaction() { self.commit().await } else { Ok(()) };
        self.abort_transaction().await;
        committed.and(result)
    }

    /// Fails if the client still believes that it is in a transaction that was rolled back.
    pub(super) fn check_not_rolled_back(&self) -> Result<(), Error> {
        match self.stream.transaction {
            TransactionState::RolledBack => {
                Err(transaction_lost("an earlier statement rolled it back"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn mark_lost(&mut self, reason: String) -> Error {
        let error = transaction_lost(&reason);
        self.stream.transaction = TransactionState::Lost(reason);
        error
    }

    /// `COMMIT`. As in SQLite, a deferred foreign key violation leaves the transaction open.
    ///
    /// The owner reports violations with every step, so such a `COMMIT` is never sent to it. A
    /// commit that is sent always ends the transaction, which makes it safe to deliver twice.
    pub(super) async fn commit(&mut self) -> Result<(), Error> {
        if self.stream.is_autocommit() {
            return Err(no_active_transaction("commit"));
        }
        if let TransactionState::Open(OpenTransaction { foreign_keys, .. }) =
            self.stream.transaction
        {
            if self.stream.connection.deferred_violation {
                return Err(deferred_violation());
            }
            if let Some(original) = foreign_keys
                && let Err(error) = self.run_in_transaction(set_foreign_keys(original)).await
                && self.stream.in_transaction()
            {
                self.stream.transaction = TransactionState::Lost(error.message);
            }
        }
        match mem::replace(&mut self.stream.transaction, TransactionState::CommitFailed) {
            TransactionState::Lost(reason) => return Err(lost_at_commit(&reason)),
            TransactionState::RolledBack => return Err(no_active_transaction("commit")),
            TransactionState::Orphaned(error) => return Err(error),
            TransactionState::Open(open) => self.finish(open).await?,
            _ => {}
        }
        self.stream.transaction = TransactionState::Autocommit;
        Ok(())
    }

    /// Commits at the owner. If the transaction may still be open there, dropping it rolls it back.
    async fn finish(&mut self, mut open: OpenTransaction) -> Result<(), Error> {
        match self.send_request(Vec::new(), Op::Finish(open.id, None)).await {
            Ok(Reply::Done { .. }) => {
                open.ended = true;
                Ok(())
            }
            Err(BackendError::Shard(RequestError::TransactionLost { reason })) => {
                open.ended = true;
                Err(lost_at_commit(&reason))
            }
            // An owner of an earlier release reports a violation only now, and rolls back. The
            // client expects an open transaction, so its next statements must not autocommit.
            Err(BackendError::Shard(RequestError::Sql(error)))
                if error.kind == SqlErrorKind::Constraint =>
            {
                self.stream.transaction = TransactionState::Lost(error.message.clone());
                Err(Error::from_sql(&error))
            }
            Err(error) => Err(self.to_hrana_error(&error)),
            Ok(_) => Err(self.to_hrana_error(&RequestError::OutcomeUnknown.into())),
        }
    }

    /// Runs `ROLLBACK`.
    pub(super) async fn rollback(&mut self) -> Result<(), Error> {
        if matches!(self.stream.transaction, TransactionState::Autocommit) {
            return Err(no_active_transaction("rollback"));
        }
        self.abort_transaction().await;
        Ok(())
    }

    /// Rolls back the current transaction, if any.
    pub(super) async fn abort_transaction(&mut self) {
        if let TransactionState::Open(open) =
            mem::replace(&mut self.stream.transaction, TransactionState::Autocommit)
        {
            open.roll_back().await;
        }
    }
}

fn lost_at_commit(reason: &str) -> Error {
    let message = format!(
        "cannot commit, the transaction is lost: {reason}. No changes were made; retry the \
         transaction from BEGIN"
    );
    Error::new("TRANSACTION_LOST", message)
}

fn deferred_violation() -> Error {
    Error::new(
        "SQLITE_CONSTRAINT_FOREIGNKEY",
        "SQLite error: FOREIGN KEY constraint failed. Nothing was committed and the transaction is \
         still open; fix the violation and COMMIT again, or ROLLBACK",
    )
}

fn no_active_transaction(action: &str) -> Error {
    let message = format!("SQLite error: cannot {action} - no transaction is active");
    Error::new("SQLITE_ERROR", message)
}
