//! Runs the queue, with the transactions that PostgreSQL's drivers expect.
//!
//! - All statements up to a `Sync` are one *implicit* transaction, unless they control their own.
//! - After an error, a transaction refuses every statement until it is rolled back.
//! - A transaction is opened only once a statement needs it. One that is wholly in the queue is sent as a batch.

use pgwire::messages::response::TransactionStatus;
use quorate_sql::connection::{BatchError, Connection, ConnectionError};
use quorate_sql::{BeginMode, RequestError, Rows, Statement, StatementKind};

use super::{Run, Session};
use crate::error::{Code, Error};
use crate::sql::{Command, Sql};

/// In an open transaction, this many statements share a request. Fewer do not pay for its savepoint.
const GROUP_MIN: usize = 8;
const GROUP_SAVEPOINT: &str = "\"quorate pipeline\"";

/// The transaction as the client sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Block {
    #[default]
    None,
    /// It is open, and the next `Sync` commits it.
    Implicit,
    /// The client has sent `BEGIN`, and the server does not know yet.
    Announced(BeginMode),
    Explicit {
        has_savepoint: bool,
    },
    /// It is still open if the client may roll back to a savepoint.
    Failed,
}

impl Block {
    pub(super) fn status(self) -> TransactionStatus {
        match self {
            Self::None | Self::Implicit => TransactionStatus::Idle,
            Self::Announced(_) | Self::Explicit { .. } => TransactionStatus::Transaction,
            Self::Failed => TransactionStatus::Error,
        }
    }

    pub(super) fn check_not_failed(self) -> Result<(), Error> {
        let message =
            "current transaction is aborted, commands ignored until end of transaction block";
        if self == Self::Failed {
            Err(Error::new(Code::FAILED_TRANSACTION, message))
        } else {
            Ok(())
        }
    }
}

impl Run {
    /// The statement, if it can share a request with others.
    fn batchable(&self) -> Option<&Sql> {
        self.portal.pending().filter(|sql| Connection::can_batch(sql.kind))
    }

    fn statement(&self) -> Statement {
        Statement::with(self.portal.pending().map_or("", |sql| &sql.text), self.portal.args.clone())
    }
}

/// The index of the statement that has caused `error`, if it would do so again.
fn culprit(error: &ConnectionError) -> Option<usize> {
    let ConnectionError::Request(RequestError::Sql(error)) = error else { return None };
    (!error.is_transient() && !error.is_conflict()).then_some(error.statement)
}

impl Session {
    /// Runs and answers the queue. If it `is_complete`, no statement follows in its implicit transaction.
    /// An error leaves the queue empty.
    pub(super) async fn settle(&mut self, is_complete: bool) -> Result<(), Error> {
        let mut result = Ok(());
        // The number of statements that are known to succeed, after a request with more has failed. The
        // client gets their results before the error.
        let mut sound = None;
        while result.is_ok() && !self.queue.is_empty() {
            result = self.advance(is_complete, &mut sound).await;
            self.link.leases.clear();
        }
        self.queue.clear();
        self.queue_bytes = 0;
        if result.is_ok() && is_complete && self.block == Block::Implicit {
            result = Box::pin(self.commit()).await;
        }
        result
    }

    /// Runs some statements from the front of the queue.
    async fn advance(&mut self, is_complete: bool, sound: &mut Option<usize>) -> Result<(), Error> {
        let Some(first) = self.queue[0].portal.pending() else {
            let run = self.queue.pop_front().expect("the queue is not empty");
            return Box::pin(self.run_locally(run)).await;
        };
        let is_savepoint = first.kind == StatementKind::Savepoint;
        if !is_savepoint || !first.rolls_back_to_savepoint() {
            self.block.check_not_failed()?;
        }
        if is_savepoint && matches!(self.block, Block::None | Block::Implicit) {
            return Err(Error::new(
                Code::NO_TRANSACTION,
                "savepoints can only be used after BEGIN",
            ));
        }
        self.link.check_not_cancelled()?;
        let group = self.queue.iter().map_while(Run::batchable);
        let count = group.clone().count();
        let writes = group.clone().any(|sql| sql.writes);
        if matches!(self.block, Block::None | Block::Announced(_)) {
            let is_whole = match self.queue.get(count) {
                Some(next) => matches!(next.portal.prepared.command, Command::Commit),
                None => is_complete && self.block == Block::None,
            };
            // The values that a write returns must be known to fit before it is committed.
            let returns = group.clone().any(|sql| sql.has_returning);
            if is_whole && (writes || count > 1) && !returns && sound.is_none() {
                return self.run_batch(count, writes, sound).await;
            }
            if writes || self.block != Block::None || self.settings.is_read_only() && first.writes {
                Box::pin(self.open(writes && self.block == Block::None)).await?;
            }
        }
        let count = count.min(sound.unwrap_or(count));
        if count >= GROUP_MIN && self.connection.is_writing() {
            return Box::pin(self.run_group(count, sound)).await;
        }
        *sound = sound.and_then(|it| it.checked_sub(1));
        let run = self.queue.pop_front().expect("the queue is not empty");
        let rows = self.execute(run.statement()).await?;
        if is_savepoint {
            self.block = Block::Explicit { has_savepoint: true };
        }
        self.deliver(run, Some(rows)).await
    }

    pub(super) async fn execute(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.connection
            .execute(&mut self.link, statement)
            .await
            .map_err(|error| self.link.error(&error))
    }

    fn mode(&self) -> BeginMode {
        match self.block {
            Block::Announced(mode) => mode,
            _ => self.default_mode(),
        }
    }

    pub(super) fn default_mode(&self) -> BeginMode {
        if self.settings.is_read_only() { BeginMode::ReadOnly } else { BeginMode::Deferred }
    }

    /// Opens the transaction at the server, unless it is open. One that is known to write takes the lock first,
    /// which spares it any conflict.
    pub(super) async fn open(&mut self, writes: bool) -> Result<(), Error> {
        let opened = match self.block {
            Block::None => Block::Implicit,
            Block::Announced(_) => Block::Explicit { has_savepoint: false },
            _ => return Ok(()),
        };
        let begin = match self.mode() {
            BeginMode::Deferred if !writes => "BEGIN",
            BeginMode::Deferred | BeginMode::Immediate => "BEGIN IMMEDIATE",
            BeginMode::Exclusive => "BEGIN EXCLUSIVE",
            BeginMode::Concurrent => "BEGIN CONCURRENT",
            BeginMode::ReadOnly => "BEGIN READONLY",
        };
        self.execute(Statement::new(begin)).await?;
        self.block = opened;
        Ok(())
    }

    fn statements(&self, count: usize) -> Vec<Statement> {
        self.queue.iter().take(count).map(Run::statement).collect()
    }

    async fn deliver_all(&mut self, results: Vec<Rows>) -> Result<(), Error> {
        for rows in results {
            let run = self.queue.pop_front().expect("each statement has one result");
            self.deliver(run, Some(rows)).await?;
        }
        Ok(())
    }

    /// Runs a whole transaction in one request. Its `COMMIT`, if any, then has nothing left to do.
    async fn run_batch(
        &mut self,
        count: usize,
        writes: bool,
        sound: &mut Option<usize>,
    ) -> Result<(), Error> {
        let (mode, statements) = (self.mode(), self.statements(count));
        match self.connection.execute_batch(&mut self.link, mode, statements).await {
            Ok(results) if writes => {
                // It is too late to cancel.
                let cancellation = std::mem::take(&mut self.link.cancellation);
                let delivered = self.deliver_all(results).await;
                self.link.cancellation = cancellation;
                delivered.map_err(Error::after_commit)
            }
            Ok(results) => self.deliver_all(results).await,
            Err(BatchError { error, .. }) => {
                self.connection.roll_back(&mut self.link).await;
                *sound = culprit(&error).filter(|index| *index > 0 && count > 1);
                sound.map(drop).ok_or_else(|| self.link.error(&error))
            }
        }
    }

    /// Runs statements of the open transaction in one request.
    async fn run_group(&mut self, count: usize, sound: &mut Option<usize>) -> Result<(), Error> {
        self.execute(Statement::new(format!("SAVEPOINT {GROUP_SAVEPOINT}"))).await?;
        let statements = self.statements(count);
        let results = match self.connection.execute_all(&mut self.link, statements).await {
            Ok(results) => {
                *sound = sound.and_then(|it| it.checked_sub(count));
                results
            }
            Err(error) => {
                *sound = culprit(&error)
                    .filter(|index| (1..count).contains(index) && self.connection.is_writing());
                sound.ok_or_else(|| self.link.error(&error))?;
                self.execute(Statement::new(format!("ROLLBACK TO {GROUP_SAVEPOINT}"))).await?;
                Vec::new()
            }
        };
        self.execute(Statement::new(format!("RELEASE {GROUP_SAVEPOINT}"))).await?;
        self.deliver_all(results).await
    }

    /// Ends the transaction, whatever the outcome.
    pub(super) async fn commit(&mut self) -> Result<(), Error> {
        self.block = Block::None;
        if self.connection.is_autocommit() {
            return Ok(());
        }
        let committed = self.execute(Statement::new("COMMIT")).await;
        self.roll_back().await;
        committed.map(drop)
    }

    pub(super) async fn roll_back(&mut self) {
        self.block = Block::None;
        self.connection.roll_back(&mut self.link).await;
    }

    /// Call after any error.
    pub(super) async fn fail_transaction(&mut self) {
        let is_explicit = !matches!(self.block, Block::None | Block::Implicit);
        // Without a savepoint nothing can be saved, so others need not wait for the lock.
        if !matches!(self.block, Block::Explicit { has_savepoint: true } | Block::Failed) {
            self.roll_back().await;
        }
        if is_explicit {
            self.block = Block::Failed;
        }
    }
}
