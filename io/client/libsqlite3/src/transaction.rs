//! The transaction that the program sees, where it differs from the one at the server.
//!
//! Drivers assume that a plain `BEGIN` never fails, and would go on without a transaction if it did. It is therefore
//! sent with the first statement that needs it. Conversely, a file holds the write lock throughout an autocommit
//! statement, and while a blob handle is open for writing. That takes a transaction of which the program knows nothing.

use std::collections::BTreeSet;
use std::mem;

use quorate_sql::connection::ConnectionError;
use quorate_sql::{BeginMode, Rows, SavepointCommand, Statement, StatementKind};

use crate::connection::{RemoteConnection, Use, finish};
use crate::error::{Error, Result, code};
use crate::prepared::Prepared;
use crate::snapshot::Intent;

/// The most that the open transaction has done.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    #[default]
    Nothing,
    Read,
    Write,
    /// Other connections do not see its schema.
    SchemaChange,
}

#[derive(Clone, Default, PartialEq)]
enum Scope {
    /// Both sides agree.
    #[default]
    Shared,
    /// The program has run `BEGIN`, and the server does not know yet.
    Announced,
    /// The server has a transaction for the [writers](Transaction::writers), and the program has none.
    Implicit,
    /// The server has no transaction. Statements fail until the program ends its own.
    Failed(Error),
}

#[derive(Default)]
pub(crate) struct Transaction {
    scope: Scope,
    pub(crate) access: Access,
    /// The statements and blob handles that keep the write lock until they end.
    writers: BTreeSet<usize>,
    /// The failure to commit what a blob handle has written. Many drivers ignore the result of closing one.
    unreported: Option<Error>,
}

impl RemoteConnection {
    /// The result of `sqlite3_get_autocommit`.
    pub(crate) fn is_autocommit(&self) -> bool {
        self.transaction.scope == Scope::Implicit || !self.has_transaction()
    }

    /// Whether either side has a transaction.
    pub(crate) fn has_transaction(&self) -> bool {
        self.transaction.scope != Scope::Shared || !self.sql.is_autocommit()
    }

    /// Whether the program has a transaction at the owner, in which no other statement or handle is active.
    pub(crate) fn is_writing_alone(&self) -> bool {
        let Transaction { scope, writers, .. } = &self.transaction;
        *scope == Scope::Shared
            && writers.is_empty()
            && self.sql.is_writing()
            && !self.open_queries.has_handle()
            && !self.has_request_in_flight()
    }

    /// Whether the last error has left the transaction, or the lack of one, as it was.
    pub(crate) fn is_intact(&self) -> bool {
        self.sql.in_transaction() || self.sql.is_autocommit()
    }

    /// The result of `sqlite3_txn_state`: 0 for no transaction, 1 for a read transaction and 2 for
    /// a write transaction.
    pub(crate) fn transaction_state(&self) -> i32 {
        let least = if self.open_queries.is_empty() { Access::Nothing } else { Access::Read };
        self.transaction.access.clamp(least, Access::Write) as i32
    }

    pub(crate) fn check_not_failed(&mut self) -> Result<()> {
        match &self.transaction.scope {
            Scope::Failed(error) => Err(error.clone()),
            _ => self.transaction.unreported.take().map_or(Ok(()), Err),
        }
    }

    /// Carries out `statement` if it begins or ends a transaction without a request, and returns whether it has.
    pub(crate) fn control_locally(&mut self, statement: &Prepared) -> Result<bool> {
        use StatementKind::{Begin, Commit, Rollback, Savepoint};
        let in_progress = |what| {
            Err(Error::new(code::BUSY, format!("cannot {what} - SQL statements in progress")))
        };
        let has_writers = !self.transaction.writers.is_empty();
        self.transaction.scope = match (&self.transaction.scope, statement.kind) {
            (Scope::Announced, Begin(_)) => return Err(ConnectionError::NestedBegin.into()),
            (Scope::Implicit, Commit) => return Err(ConnectionError::NothingToCommit.into()),
            (Scope::Implicit, Rollback) => return Err(ConnectionError::NothingToRollBack.into()),
            (Scope::Announced, Commit | Rollback)
            | (Scope::Implicit, Begin(_))
            | (Scope::Failed(_), Rollback) => Scope::Shared,
            (_, Begin(BeginMode::Deferred)) if !self.sql.in_transaction() => {
                self.roll_back();
                self.keep_snapshot_if_needed(None);
                Scope::Announced
            }
            (Scope::Failed(_), Begin(_)) => {
                self.transaction.scope = Scope::Shared;
                return Ok(false);
            }
            (_, Commit) if has_writers => return in_progress("commit transaction"),
            (_, Savepoint) if has_writers => {
                match SavepointCommand::parse(statement.sql.as_str()) {
                    Some(SavepointCommand::Set(_)) => return in_progress("open savepoint"),
                    Some(SavepointCommand::Release(_)) => return in_progress("release savepoint"),
                    _ => {
                        return self
                            .flush_blobs()
                            .map(|()| self.expire_writing_blobs())
                            .and(Ok(false));
                    }
                }
            }
            (_, Rollback) => {
                self.expire_writing_blobs();
                return Ok(false);
            }
            _ => return self.check_not_failed().and(Ok(false)),
        };
        Ok(true)
    }

    /// Sends the `BEGIN` that the program has run, if the server has yet to get it.
    pub(crate) fn send_begin(&mut self) -> Result<()> {
        if self.transaction.scope == Scope::Announced {
            self.link.snapshot.intent = Intent::Other;
            finish(self.sql.execute(&mut self.link, Statement::new("BEGIN")))?;
            self.transaction.scope = Scope::Shared;
        }
        Ok(())
    }

    /// Completes a statement that has been sent.
    pub(crate) fn conclude_control(
        &mut self,
        kind: StatementKind,
        usage: Use,
        result: Result<Rows>,
    ) -> Result<Rows> {
        match (&result, kind) {
            // The program may close an outdated query before its first write, so the check cannot wait for that.
            (Ok(_), StatementKind::Begin(_))
                if usage == Use::Write && self.link.snapshot.is_known() =>
            {
                self.link.snapshot.intent = Intent::Check;
                let checked = finish(self.sql.execute(&mut self.link, Statement::new("SELECT 1")));
                checked.inspect_err(|_| self.roll_back())?;
            }
            // A driver that has seen this error does not begin its next transaction.
            (Err(error), StatementKind::Rollback) if error.code == code::ABORT_ROLLBACK => {
                self.fail_transaction(error.clone());
            }
            _ => {}
        }
        result
    }

    /// Notes the effect of a statement on the open transaction.
    pub(crate) fn record(&mut self, kind: StatementKind, writes: bool) {
        let is_control = kind.controls_transaction() || kind == StatementKind::Savepoint;
        if !matches!(kind, StatementKind::Query | StatementKind::Dml | StatementKind::With) {
            self.own_shapes.clear();
        }
        let access = &mut self.transaction.access;
        self.writes += u64::from(writes || is_control && *access >= Access::Write);
        *access = (*access).max(match kind {
            StatementKind::Ddl => Access::SchemaChange,
            _ if writes => Access::Write,
            _ if is_control => Access::Nothing,
            _ => Access::Read,
        });
        if self.sql.is_autocommit()
            && matches!(self.transaction.scope, Scope::Shared | Scope::Implicit)
        {
            self.note_end();
        }
    }

    fn note_end(&mut self) {
        if !self.transaction.writers.is_empty() {
            self.expire_writing_blobs();
            self.transaction.writers.clear();
        }
        self.transaction.scope = Scope::Shared;
        self.batch.end();
        if mem::take(&mut self.transaction.access) == Access::SchemaChange {
            self.forget_shapes();
        }
    }

    /// Keeps the write lock for `id`, once it is taken, until [`Self::release_lock`].
    pub(crate) fn keep_lock(&mut self, id: usize) -> std::result::Result<(), ConnectionError> {
        if !self.has_transaction() {
            self.link.snapshot.intent = Intent::Other;
            finish(self.sql.execute(&mut self.link, Statement::new("BEGIN EXCLUSIVE")))?;
            self.transaction.scope = Scope::Implicit;
            self.transaction.access = Access::Write;
        }
        self.transaction.writers.insert(id);
        Ok(())
    }

    /// Notes that `id` no longer writes.
    pub(crate) fn forget_writer(&mut self, id: usize) {
        self.transaction.writers.remove(&id);
    }

    /// Ends the writes of `id`, and commits if only it has kept an autocommit transaction open.
    pub(crate) fn release_lock(&mut self, id: usize) -> Result<()> {
        self.forget_writer(id);
        if self.transaction.scope != Scope::Implicit || !self.transaction.writers.is_empty() {
            return Ok(());
        }
        self.link.snapshot.intent = Intent::Other;
        let committed = finish(self.sql.execute(&mut self.link, Statement::new("COMMIT")));
        self.roll_back();
        self.renew_snapshot();
        Ok(committed.map(drop)?)
    }

    /// Ends the transaction, whose changes must not be committed without those that `error` has lost.
    pub(crate) fn fail_transaction(&mut self, error: Error) {
        self.roll_back();
        self.transaction.scope = Scope::Failed(error);
    }

    /// Fails the next statement too, unless a failed transaction will.
    pub(crate) fn report_later(&mut self, error: &Error) {
        self.transaction.unreported = self.is_autocommit().then(|| error.clone());
    }

    pub(crate) fn roll_back(&mut self) {
        self.interrupt(None);
        finish(self.sql.roll_back(&mut self.link));
        self.writes += u64::from(self.transaction.access >= Access::Write);
        self.note_end();
    }
}
