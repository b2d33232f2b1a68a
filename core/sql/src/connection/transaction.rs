//! Transactions on a connection.
//!
//! A transaction that may write is opened at the shard's owner, which decides when it takes the write
//! lock. A `READONLY` transaction blocks nothing, and reads from a snapshot of any copy.

use std::mem;

use serde::{Deserialize, Serialize};

use super::savepoints::Savepoints;
use super::{Connection, ConnectionError, Transport};
use crate::{
    Applied, BeginMode, Loss, Op, PendingReads, Reply, RequestError, Rows, SqlError, SqlErrorKind,
    Statement, StatementKind, Statements, StepCount, TransactionId, TransactionKey,
    TransactionMode,
};

/// The transaction state of a connection.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) enum TransactionState {
    /// No transaction is open.
    #[default]
    Autocommit,
    /// Outside of any transaction, after a `COMMIT` or `ROLLBACK` that returned an error and left
    /// nothing to commit. Drivers respond with `ROLLBACK`, which must succeed or its error would
    /// hide that one.
    CommitFailed,
    /// A statement rolled the transaction back (`OR ROLLBACK`), and the client has no way to ask.
    /// Writes fail until it ends the transaction, because they would otherwise autocommit.
    RolledBack,
    /// A `Begin` is in flight.
    Beginning(TransactionKey),
    /// In a read-only transaction. The first read opens its snapshot.
    ReadOnly(Option<(TransactionId, StepCount)>),
    /// In a transaction that is open at the owner.
    Open(OpenTransaction),
    /// The transaction was aborted. Statements fail until the client ends it, because they would
    /// otherwise autocommit. The id is set unless the server is known to have released it.
    Lost(Loss, Option<TransactionId>),
    /// The transaction has run steps that this connection has not seen. Statements fail until the
    /// client ends it. It is not rolled back before that, because the request may have been a
    /// duplicate of one that the client has had its response to.
    Outdated(TransactionId),
    /// The transaction may have been committed. Statements fail until the client ends it.
    InDoubt,
}

/// A transaction that is open at the owner.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct OpenTransaction {
    id: TransactionId,
    steps: StepCount,
    /// Whether `COMMIT` would fail because of a deferred foreign key.
    pub(super) violates_foreign_key: bool,
    pub(super) pending_reads: PendingReads,
}

/// Whether running a statement that rolled back its transaction again would not help: it failed
/// with `ON CONFLICT ROLLBACK`, `RAISE(ROLLBACK, …)` or a full disk.
fn is_own_failure(error: &SqlError) -> bool {
    error.kind == SqlErrorKind::Constraint || error.code == SqlError::SQLITE_FULL
}

/// Whether the client lacks the right to write. It can then neither ask for the outcome of its
/// transaction nor run it again.
fn is_denial(error: &RequestError) -> bool {
    matches!(error, RequestError::Denied(_) | RequestError::Unauthenticated(_))
}

impl Connection {
    /// Whether a transaction is open and usable.
    #[must_use]
    pub fn in_transaction(&self) -> bool {
        matches!(self.transaction, TransactionState::ReadOnly(_) | TransactionState::Open(_))
    }

    /// Whether a transaction is open at the owner.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        matches!(self.transaction, TransactionState::Open(_))
    }

    /// Whether the next statement would autocommit. False while a transaction has failed: outside a
    /// transaction, drivers report the success of `COMMIT` without sending it.
    #[must_use]
    pub fn is_autocommit(&self) -> bool {
        matches!(self.transaction, TransactionState::Autocommit | TransactionState::CommitFailed)
    }

    /// Ends the current transaction, and returns the request that releases it on its server. For a
    /// connection that is dropped, possibly in the middle of a statement.
    #[must_use]
    pub fn abandon(&mut self) -> Option<Op> {
        match mem::take(&mut self.transaction) {
            TransactionState::Beginning(key) => Some(Op::Abandon(key)),
            TransactionState::Open(OpenTransaction { id, .. }) | TransactionState::Outdated(id) => {
                Some(Op::Rollback(id))
            }
            TransactionState::ReadOnly(open) => open.map(|(id, _)| Op::Rollback(id)),
            TransactionState::Lost(_, id) => id.map(Op::Rollback),
            TransactionState::Autocommit
            | TransactionState::CommitFailed
            | TransactionState::RolledBack
            | TransactionState::InDoubt => None,
        }
    }

    /// Rolls back the current transaction, if any. If that request fails, the server ends the
    /// transaction once it is idle.
    pub async fn roll_back(&mut self, transport: &mut impl Transport) {
        if let Some(op) = self.abandon() {
            Box::pin(transport.send(op, Statements::default())).await;
        }
    }

    /// Leaves a transaction whose `COMMIT` has failed, for a client that does not repeat it.
    pub fn leave_failed_commit(&mut self) {
        if !self.in_transaction() && !self.is_autocommit() {
            self.transaction = TransactionState::CommitFailed;
        }
    }

    /// Fails if a statement of this kind cannot run in the current state.
    pub(super) fn check_usable(&mut self, kind: StatementKind) -> Result<(), ConnectionError> {
        match &self.transaction {
            _ if matches!(kind, StatementKind::Commit | StatementKind::Rollback) => {}
            // A later ROLLBACK must not appear to undo this statement.
            TransactionState::CommitFailed => self.transaction = TransactionState::Autocommit,
            _ if kind.controls_transaction() => {}
            TransactionState::Lost(loss, _) => return Err(ConnectionError::Lost(loss.clone())),
            TransactionState::Outdated(_) => return Err(ConnectionError::Outdated),
            TransactionState::InDoubt => return Err(ConnectionError::InDoubt),
            TransactionState::Beginning(_) => {
                return Err(ConnectionError::Lost(Loss::aborted("its BEGIN was interrupted")));
            }
            _ => {}
        }
        Ok(())
    }

    /// Fails if the client still believes that it is in a transaction that was rolled back.
    pub(super) fn check_not_rolled_back(&self) -> Result<(), ConnectionError> {
        match self.transaction {
            TransactionState::RolledBack => {
                Err(ConnectionError::Lost(Loss::aborted("an earlier statement rolled it back")))
            }
            _ => Ok(()),
        }
    }

    /// Records that the server has ended the transaction.
    pub(super) fn lose(&mut self, loss: Loss) -> ConnectionError {
        self.transaction = TransactionState::Lost(loss.clone(), None);
        ConnectionError::Lost(loss)
    }

    /// Handles a `BEGIN` statement on this connection.
    pub(super) async fn begin(
        &mut self,
        transport: &mut impl Transport,
        mode: BeginMode,
    ) -> Result<(), ConnectionError> {
        if self.in_transaction() {
            return Err(ConnectionError::NestedBegin);
        }
        // If this fails too, statements must still not autocommit.
        let otherwise = self.transaction.clone();
        self.roll_back(transport).await;
        self.savepoints = Savepoints::default();
        let mode = match mode {
            BeginMode::Deferred => TransactionMode::Deferred,
            BeginMode::Immediate => TransactionMode::Immediate,
            BeginMode::Exclusive => TransactionMode::Exclusive,
            BeginMode::Concurrent => TransactionMode::Concurrent,
            BeginMode::ReadOnly => {
                self.transaction = TransactionState::ReadOnly(None);
                return Ok(());
            }
        };
        let key = transport.transaction_key();
        self.transaction = TransactionState::Beginning(key);
        self.may_have_committed = false;
        self.transaction = match self
            .send(transport, Op::Begin(key, mode), Statements::default())
            .await
        {
            Reply::Began { transaction: id, .. } => TransactionState::Open(OpenTransaction {
                id,
                steps: 0,
                violates_foreign_key: false,
                pending_reads: PendingReads::default(),
            }),
            // A reader needs only a snapshot.
            Reply::Failed(RequestError::Denied(_)) if mode == TransactionMode::Deferred => {
                TransactionState::ReadOnly(None)
            }
            reply => {
                self.transaction = otherwise;
                return Err(reply.into_rows().err().unwrap_or(RequestError::OutcomeUnknown).into());
            }
        };
        Ok(())
    }

    /// Runs statements in one request until one fails. Requires [`Self::is_writing`], and that none
    /// of them controls the transaction or its savepoints.
    ///
    /// # Errors
    /// A statement failed; [`SqlError::statement`] says which.
    pub async fn execute_all(
        &mut self,
        transport: &mut impl Transport,
        statements: Vec<Statement>,
    ) -> Result<Vec<Rows>, ConnectionError> {
        self.step(transport, Statements::new(statements)).await
    }

    pub(super) async fn step(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
    ) -> Result<Vec<Rows>, ConnectionError> {
        let TransactionState::Open(open) = &mut self.transaction else {
            return Err(ConnectionError::Lost(Loss::aborted("it is not open at the owner")));
        };
        let (id, steps) = (open.id, open.steps);
        let reply = self.send(transport, Op::Step(id, steps), request).await;
        if let TransactionState::Open(open) = &mut self.transaction {
            open.steps += u64::from(reply.completes_step());
        }
        self.may_have_committed &= !reply.completes_step();
        let loss = match reply.into_rows() {
            Ok(rows) => return Ok(rows),
            // The transaction is intact.
            Err(
                error @ (RequestError::Sql(_)
                | RequestError::TooLarge { .. }
                | RequestError::Busy
                | RequestError::TimedOut
                | RequestError::GaveUp(_)),
            ) => return Err(error.into()),
            Err(RequestError::OutOfOrder | RequestError::AlreadyDone { .. }) => {
                self.transaction = TransactionState::Outdated(id);
                return Err(ConnectionError::Outdated);
            }
            Err(RequestError::TransactionLost { reason: Loss::Statement(error) })
                if is_own_failure(&error) =>
            {
                self.transaction = match self.sees_autocommit {
                    true => TransactionState::Autocommit,
                    false => TransactionState::RolledBack,
                };
                return Err(RequestError::Sql(error).into());
            }
            Err(RequestError::TransactionLost { reason }) => reason,
            // The statement may have run, so the transaction must never be committed.
            Err(RequestError::OutcomeUnknown) => {
                Loss::aborted("the node running it is not responding")
            }
            Err(other) => {
                self.may_have_committed &= !is_denial(&other);
                Loss::Aborted(other.to_string())
            }
        };
        if self.may_have_committed && !loss.is_witnessed() {
            Box::pin(self.end_uncommitted(transport, id)).await?;
            return Err(self.lose(loss));
        }
        self.transaction = TransactionState::Lost(loss.clone(), Some(id));
        Err(ConnectionError::Lost(loss))
    }

    /// Rolls a transaction back after a failure that says nothing about earlier requests.
    ///
    /// # Errors
    /// Another copy of this connection has committed it, or may have.
    async fn end_uncommitted(
        &mut self,
        transport: &mut impl Transport,
        id: TransactionId,
    ) -> Result<(), ConnectionError> {
        transport.send(Op::Rollback(id), Statements::default()).await;
        if !self.may_have_committed {
            return Ok(());
        }
        match self.send(transport, Op::outcome_of(id), Statements::default()).await {
            Reply::Failed(RequestError::TransactionLost { .. }) => Ok(()),
            Reply::Done { .. } | Reply::Failed(RequestError::AlreadyDone { .. }) => {
                self.transaction = TransactionState::Outdated(id);
                Err(ConnectionError::Outdated)
            }
            _ => {
                self.transaction = TransactionState::InDoubt;
                Err(ConnectionError::InDoubt)
            }
        }
    }

    /// Runs an autocommit statement in a transaction of its own, and commits even if it fails. This
    /// keeps the changes that SQLite keeps with `OR FAIL`.
    pub(super) async fn run_and_commit(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
    ) -> Result<Vec<Rows>, ConnectionError> {
        self.begin(transport, BeginMode::Exclusive).await?;
        let result = self.step(transport, request).await;
        let committed = if self.in_transaction() { self.commit(transport).await } else { Ok(()) };
        self.roll_back(transport).await;
        committed.and(result)
    }

    /// Runs `COMMIT`. As in SQLite, a deferred foreign key violation leaves the transaction open.
    ///
    /// The owner reports violations with every step, so such a `COMMIT` is never sent to it. A
    /// commit that is sent always ends the transaction there, which makes it safe to deliver twice.
    /// Unless it was applied, the connection stays in the failed transaction.
    pub(super) async fn commit(
        &mut self,
        transport: &mut impl Transport,
    ) -> Result<(), ConnectionError> {
        match self.transaction.clone() {
            TransactionState::Autocommit | TransactionState::CommitFailed => {
                Err(ConnectionError::NothingToCommit)
            }
            TransactionState::Open(open) if open.violates_foreign_key => {
                Err(ConnectionError::DeferredViolation)
            }
            TransactionState::Open(open) => self.commit_at_owner(transport, open).await,
            TransactionState::ReadOnly(_) => {
                self.roll_back(transport).await;
                Ok(())
            }
            TransactionState::RolledBack | TransactionState::Beginning(_) => {
                self.roll_back(transport).await;
                self.transaction = TransactionState::CommitFailed;
                Err(ConnectionError::NothingToCommit)
            }
            TransactionState::Lost(loss, id) => {
                self.may_have_committed &= !loss.is_witnessed();
                if let Some(id) = id {
                    self.end_uncommitted(transport, id).await?;
                }
                Err(self.lose_at_commit(loss))
            }
            TransactionState::Outdated(id) => Err(self.refuse_outdated(transport, id).await),
            TransactionState::InDoubt => Err(ConnectionError::InDoubt),
        }
    }

    async fn commit_at_owner(
        &mut self,
        transport: &mut impl Transport,
        OpenTransaction { id, steps, .. }: OpenTransaction,
    ) -> Result<(), ConnectionError> {
        let reply =
            self.send(transport, Op::Commit(id, steps, None, false), Statements::default()).await;
        let error = match reply.into_rows() {
            Ok(_) => {
                self.transaction = TransactionState::Autocommit;
                return Ok(());
            }
            Err(RequestError::TransactionLost { reason }) => {
                return Err(self.lose_at_commit(reason));
            }
            Err(RequestError::Sql(error)) if error.is_conflict() => {
                return Err(self.lose_at_commit(Loss::Conflict(error)));
            }
            Err(RequestError::OutOfOrder | RequestError::AlreadyDone { .. }) => {
                return Err(self.refuse_outdated(transport, id).await);
            }
            Err(error) => error,
        };
        self.may_have_committed &=
            error.applied() == Applied::No && !error.is_final() && !is_denial(&error);
        self.end_uncommitted(transport, id).await?;
        self.transaction = match error.applied() {
            Applied::Yes => TransactionState::CommitFailed,
            Applied::No => TransactionState::Lost(Loss::aborted("its COMMIT has failed"), None),
            Applied::Unknown => TransactionState::InDoubt,
        };
        Err(error.into())
    }

    fn lose_at_commit(&mut self, loss: Loss) -> ConnectionError {
        self.transaction = TransactionState::Lost(loss.clone(), None);
        ConnectionError::LostAtCommit(loss)
    }

    /// Handles the `COMMIT` of an outdated copy. The transaction is rolled back if it is still open.
    async fn refuse_outdated(
        &mut self,
        transport: &mut impl Transport,
        id: TransactionId,
    ) -> ConnectionError {
        self.transaction = TransactionState::Outdated(id);
        transport.send(Op::Rollback(id), Statements::default()).await;
        ConnectionError::Outdated
    }

    /// Handles a `ROLLBACK` statement on this connection. It ends the transaction even if it fails.
    pub(super) async fn rollback(
        &mut self,
        transport: &mut impl Transport,
    ) -> Result<(), ConnectionError> {
        if self.transaction == TransactionState::Autocommit {
            return Err(ConnectionError::NothingToRollBack);
        }
        let TransactionState::Open(OpenTransaction { id, pending_reads, .. }) = self.transaction
        else {
            self.roll_back(transport).await;
            return Ok(());
        };
        self.transaction = TransactionState::Autocommit;
        let response = Box::pin(transport.send(Op::Rollback(id), Statements::default())).await;
        pending_reads.check_rollback(&response).map_err(|loss| {
            self.transaction = TransactionState::CommitFailed;
            RequestError::lost(loss).into()
        })
    }
}
