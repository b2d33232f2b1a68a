//! Interactive transactions on a stream.
//!
//! A transaction that may write is opened at the shard's owner and blocks other writers from
//! `BEGIN` on, even if it is `DEFERRED`, so that its reads stay valid for its writes. The owner
//! aborts it if it runs or idles for too long. A `READONLY` transaction blocks nothing, because it
//! reads from a snapshot.

use quorate_core::engine::{Rows, SqlErrorKind, Statement};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{Reply, ShardError, SqlKind, TransactionId};

use super::super::backend::{Backend, Undone};
use super::asking::set_foreign_keys;
use super::proto::Error;
use super::snapshot::Snapshot;
use super::stream::{Run, TIMEOUT};

/// The transaction state of a stream.
pub(super) enum Inside {
    /// No transaction is open.
    Nothing,
    /// Outside of any transaction, after a failed `COMMIT` ended the last one. Drivers respond
    /// with `ROLLBACK`, which must succeed or its error would hide that of the `COMMIT`.
    CommitFailed,
    /// In a read-only transaction. The snapshot is opened by the first read.
    ReadOnly(Option<Snapshot>),
    /// In a transaction that is open at the owner.
    Open(Open),
    /// The transaction was aborted for this reason. Statements fail until the client sends
    /// `ROLLBACK`, because they would otherwise autocommit.
    Lost(String),
    /// The transaction belonged to a stream that has expired or whose response the client missed,
    /// so the client cannot know its state. Statements fail with this error until the client ends
    /// the transaction.
    Elsewhere(Error),
}

impl Inside {
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::ReadOnly(_) | Self::Open(_))
    }
}

/// A transaction that is open at the owner. It is rolled back on drop.
pub(super) struct Open {
    backend: Backend,
    database: String,
    id: TransactionId,
    /// The database's `foreign_keys` setting, to be restored before commit if the stream overrides
    /// it.
    foreign_keys: Option<bool>,
    /// The transaction has ended and needs no rollback.
    is_over: bool,
}

impl Open {
    async fn undo(mut self) {
        self.is_over = true;
        let _ = self.backend.sql(self.abandon()).await;
    }

    fn abandon(&self) -> SqlRequest {
        SqlRequest::abandon(self.id, self.database.clone(), None, TIMEOUT)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // Best effort: if the request is lost, the owner aborts the transaction once it is idle.
        if !self.is_over
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (backend, request) = (self.backend.clone(), self.abandon());
            runtime.spawn(async move { backend.sql(request).await });
        }
    }
}

/// The error for a statement in an aborted transaction.
pub(super) fn lost(reason: &str) -> Error {
    let message = format!(
        "the transaction is lost: {reason}. No changes were made; send ROLLBACK, then retry the \
         transaction from BEGIN"
    );
    Error::new("TRANSACTION_LOST", message)
}

impl Run<'_> {
    /// Begins a transaction at the owner.
    pub(super) async fn open(&mut self) -> Result<(), Undone> {
        let turn = self.foreign_keys_to_turn().await?;
        let Reply::Began { transaction: id } = self.reply(Vec::new(), SqlKind::Begin).await? else {
            return Err(ShardError::OutcomeUnknown.into());
        };
        let (backend, database) = (self.backend.clone(), self.stream.database.clone());
        let foreign_keys = turn.map(|(_, held)| held);
        let open = Open { backend, database, id, foreign_keys, is_over: false };
        self.stream.inside = Inside::Open(open);
        self.stream.connection.deferred_violation = false;
        Ok(())
    }

    /// Applies the stream's `foreign_keys` override to a transaction that has just begun.
    pub(super) async fn turn_foreign_keys(&mut self) -> Result<(), Error> {
        match (&self.stream.inside, self.stream.foreign_keys) {
            (Inside::Open(Open { foreign_keys: Some(_), .. }), Some(wanted)) => {
                self.step(set_foreign_keys(wanted)).await.map(|_| ())
            }
            _ => Ok(()),
        }
    }

    /// Runs a statement in the open transaction.
    pub(super) async fn step(&mut self, statement: Statement) -> Result<Rows, Error> {
        let Inside::Open(open) = &self.stream.inside else {
            return Err(self.told(&ShardError::OutcomeUnknown.into()));
        };
        let kind = SqlKind::Step(open.id);
        let error = match self.reply(vec![statement], kind).await {
            Ok(Reply::Stepped { error: Some(error), .. }) => return Err(Error::of_sql(&error)),
            Ok(Reply::Stepped { rows, .. }) => {
                return Ok(rows.into_iter().next().unwrap_or_default());
            }
            Ok(_) => ShardError::OutcomeUnknown.into(),
            Err(error) => error,
        };
        match error {
            // The statement did not run, and the transaction is intact.
            Undone::Shard(ShardError::Busy | ShardError::TimedOut) | Undone::TimedOut(_) => {
                Err(self.told(&error))
            }
            Undone::Shard(ShardError::TransactionLost { reason }) => Err(self.lose(reason)),
            // The statement may have run. Abort the transaction so that it is never committed.
            Undone::Shard(ShardError::OutcomeUnknown) => {
                Err(self.lose("the node running it is not responding".to_owned()))
            }
            other => {
                let told = self.told(&other).message;
                Err(self.lose(told))
            }
        }
    }

    pub(super) fn lose(&mut self, reason: String) -> Error {
        let error = lost(&reason);
        self.stream.inside = Inside::Lost(reason);
        error
    }

    /// `COMMIT`. As in SQLite, a deferred foreign key violation leaves the transaction open.
    ///
    /// The owner reports violations with every step, so such a `COMMIT` is never sent to it. A
    /// commit that is sent always ends the transaction, which makes it safe to deliver twice.
    pub(super) async fn commit(&mut self) -> Result<(), Error> {
        if self.stream.is_autocommit() {
            return Err(none("commit"));
        }
        if let Inside::Open(Open { foreign_keys, .. }) = self.stream.inside {
            if self.stream.connection.deferred_violation {
                return Err(deferred_violation());
            }
            if let Some(held) = foreign_keys
                && let Err(error) = self.step(set_foreign_keys(held)).await
                && self.stream.is_inside()
            {
                self.stream.inside = Inside::Lost(error.message);
            }
        }
        match std::mem::replace(&mut self.stream.inside, Inside::CommitFailed) {
            Inside::Lost(reason) => return Err(lost_at_commit(&reason)),
            Inside::Elsewhere(error) => return Err(error),
            Inside::Open(open) => self.finish(open).await?,
            Inside::Nothing | Inside::CommitFailed | Inside::ReadOnly(_) => {}
        }
        self.stream.inside = Inside::Nothing;
        Ok(())
    }

    /// Commits at the owner. If the transaction may still be open there, dropping it rolls it back.
    async fn finish(&mut self, mut open: Open) -> Result<(), Error> {
        match self.reply(Vec::new(), SqlKind::Finish(open.id, None)).await {
            Ok(Reply::Done { .. }) => {
                open.is_over = true;
                Ok(())
            }
            Err(Undone::Shard(ShardError::TransactionLost { reason })) => {
                open.is_over = true;
                Err(lost_at_commit(&reason))
            }
            // An owner of an earlier release reports a violation only now, and rolls back. The
            // client expects an open transaction, so its next statements must not autocommit.
            Err(Undone::Shard(ShardError::Sql(error)))
                if error.kind == SqlErrorKind::Constraint =>
            {
                self.stream.inside = Inside::Lost(error.message.clone());
                Err(Error::of_sql(&error))
            }
            Err(error) => Err(self.told(&error)),
            Ok(_) => Err(self.told(&ShardError::OutcomeUnknown.into())),
        }
    }

    /// Runs `ROLLBACK`.
    pub(super) async fn rollback(&mut self) -> Result<(), Error> {
        match std::mem::replace(&mut self.stream.inside, Inside::Nothing) {
            Inside::CommitFailed | Inside::ReadOnly(_) | Inside::Lost(_) | Inside::Elsewhere(_) => {
                Ok(())
            }
            Inside::Nothing => Err(none("rollback")),
            Inside::Open(open) => {
                open.undo().await;
                Ok(())
            }
        }
    }

    /// Rolls back the current transaction, if any.
    pub(super) async fn abandon(&mut self) {
        if let Inside::Open(open) = std::mem::replace(&mut self.stream.inside, Inside::Nothing) {
            open.undo().await;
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

fn none(what: &str) -> Error {
    let message = format!("SQLite error: cannot {what} - no transaction is active");
    Error::new("SQLITE_ERROR", message)
}
