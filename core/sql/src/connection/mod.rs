//! One SQLite connection, as a client sees it, on top of stateless requests.
//!
//! A [`Connection`] decides which request each statement becomes, and keeps what SQLite would keep
//! between statements: the open transaction, savepoints, counters, pragmas and temporary objects.
//! Hrana streams, the shell and the simulator all use it.
//!
//! It is plain data. It can be serialized between statements and continued in another process, even
//! from an outdated copy: the owner refuses a step that does not follow the last one, and a
//! connection in a transaction never autocommits. A transaction that has failed, even at `COMMIT`,
//! lasts until the client ends it.
//!
//! The methods are `async`, but need no runtime. They only await their [`Transport`].

mod batch;
mod error;
mod savepoints;
#[cfg(test)]
mod tests;
mod transaction;
mod withholding;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::batch::BatchError;
pub use self::error::ConnectionError;
use self::savepoints::Savepoints;
use self::transaction::TransactionState;
use self::withholding::Withholding;
use crate::application::Application;
use crate::{
    Column, ConnectionState, Consistency, ConsistencyToken, Op, Reply, RequestError, Response,
    Rows, SavepointCommand, SqlErrorKind, Statement, StatementKind, Statements, TransactionKey,
    TransactionMode, Value,
};

/// Carries a connection's requests to one shard.
pub trait Transport {
    /// Sends a request and returns its response. A client without the required role gets
    /// [`RequestError::Denied`].
    fn send(&mut self, op: Op, transaction: Statements) -> impl Future<Output = Response>;

    /// Returns a key that no other transaction has.
    fn transaction_key(&mut self) -> TransactionKey;
}

/// The state of one connection. See the [module documentation](self).
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Connection {
    state: ConnectionState,
    /// The newest position returned on this connection. Later reads are at least as new.
    seen: Option<ConsistencyToken>,
    transaction: TransactionState,
    savepoints: Savepoints,
    sees_autocommit: bool,
    /// Whether another copy of this connection may have run the commit already. See
    /// [`Self::expect_repeated_commit`].
    may_have_committed: bool,
    /// The state in the last response; see [`crate::StateChange`].
    #[serde(skip)]
    failed_with_changes: bool,
    #[serde(skip)]
    withholding: Withholding,
}

impl Connection {
    /// Sets whether the client can ask if a transaction is open. One that cannot is kept from
    /// writing after a statement has rolled its transaction back.
    pub fn set_sees_autocommit(&mut self, sees_autocommit: bool) {
        self.sees_autocommit = sees_autocommit;
    }

    /// Whether the client can ask if a transaction is open. See [`Self::set_sees_autocommit`].
    #[must_use]
    pub fn sees_autocommit(&self) -> bool {
        self.sees_autocommit
    }

    /// The counters and settings after the last statement.
    #[must_use]
    pub fn state(&self) -> &ConnectionState {
        &self.state
    }

    /// Sets the value of `last_insert_rowid()`.
    pub fn set_last_insert_rowid(&mut self, rowid: i64) {
        self.state.last_insert_rowid = rowid;
    }

    /// Sets the values of `changes()` and `total_changes()`.
    pub fn set_changes(&mut self, changes: i64, total: i64) {
        (self.state.changes, self.state.total_changes) = (changes, total);
    }

    /// Sets the values of the pragmas back to those of an earlier [state](Self::state).
    pub fn set_settings(&mut self, settings: u32) {
        self.state.settings = settings;
    }

    /// Sets the functions and options with which later statements are compiled.
    pub fn set_application(&mut self, application: Option<Arc<Application>>) {
        self.state.application = application;
    }

    /// Whether `sql` would commit the current transaction.
    #[must_use]
    pub fn is_commit(&self, sql: &str) -> bool {
        match StatementKind::of(sql) {
            StatementKind::Commit => true,
            StatementKind::Savepoint => {
                SavepointCommand::parse(sql).is_some_and(|command| self.is_committed_by(&command))
            }
            _ => false,
        }
    }

    /// Declares that the next statements include a commit, and that another copy of this connection
    /// may have run them already. Until one of them succeeds, an error then says that the
    /// transaction was not applied only if its shard confirms that.
    pub fn expect_repeated_commit(&mut self) {
        self.may_have_committed = true;
    }

    /// Runs `PRAGMA foreign_keys = on`. As in SQLite, it has no effect inside a transaction.
    pub fn set_foreign_keys(&mut self, on: bool) {
        if !self.in_transaction() {
            self.state.foreign_keys = Some(on);
        }
    }

    /// Runs any one statement.
    ///
    /// # Errors
    /// The statement failed. [`Self::is_autocommit`] says whether a transaction is still open.
    pub async fn execute(
        &mut self,
        transport: &mut impl Transport,
        statement: Statement,
    ) -> Result<Rows, ConnectionError> {
        let mut kind = statement.kind();
        let savepoint =
            (kind == StatementKind::Savepoint).then(|| SavepointCommand::parse(&statement.sql));
        let savepoint = savepoint.flatten();
        if savepoint.as_ref().is_some_and(|command| self.is_committed_by(command)) {
            kind = StatementKind::Commit;
        }
        self.check_usable(kind)?;
        // Boxed, because each request copies its future.
        match (kind, savepoint) {
            (StatementKind::Begin(mode), _) => Box::pin(self.begin(transport, mode)).await?,
            (StatementKind::Commit, _) => Box::pin(self.commit(transport)).await?,
            (StatementKind::Rollback, _) => Box::pin(self.rollback(transport)).await?,
            (_, Some(command)) => Box::pin(self.savepoint(transport, command, statement)).await?,
            (StatementKind::ForeignKeys(Some(on)), _) => self.set_foreign_keys(on),
            (StatementKind::ForeignKeys(None), _) if let Some(on) = self.state.foreign_keys => {
                let columns = vec![Column { name: "foreign_keys".to_owned(), decltype: None }];
                let rows = vec![vec![Value::Integer(on.into())]];
                return Ok(Rows { columns, rows, ..Rows::default() });
            }
            _ => return self.run(transport, statement, kind).await,
        }
        Ok(Rows::default())
    }

    /// Returns the columns and the description of a statement without running it.
    ///
    /// # Errors
    /// The statement is invalid, or the request failed.
    pub async fn describe(
        &mut self,
        transport: &mut impl Transport,
        statement: Statement,
    ) -> Result<Rows, ConnectionError> {
        let kind = StatementKind::of(&statement.sql);
        if kind.controls_transaction() || kind == StatementKind::Savepoint {
            return Ok(Rows { description: Some(Box::default()), ..Rows::default() });
        }
        self.run(transport, Statement { describe: true, ..statement }, kind).await
    }

    /// Sends one statement that controls nothing, without the temporary objects if possible.
    async fn run(
        &mut self,
        transport: &mut impl Transport,
        statement: Statement,
        kind: StatementKind,
    ) -> Result<Rows, ConnectionError> {
        let request = Statements::new(vec![statement]);
        if self.can_withhold(&request.statements()[0].sql)
            && let Some(result) = Box::pin(self.run_withholding(transport, &request, kind)).await
        {
            return result;
        }
        self.run_request(transport, request, kind).await
    }

    async fn run_request(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
        kind: StatementKind,
    ) -> Result<Rows, ConnectionError> {
        if self.is_writing() {
            self.step(transport, request).await.map(first)
        } else if request.statements()[0].describe {
            self.describe_alone(transport, request).await
        } else {
            self.run_alone(transport, request, kind).await.map(first)
        }
    }

    /// Describes a statement in autocommit mode or in a read-only transaction.
    async fn describe_alone(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
    ) -> Result<Rows, ConnectionError> {
        let described = match self.read(transport, request.clone()).await {
            // The copy may lag and lack a new column.
            Err(error) if is_prepare_error(&error) && !self.in_transaction() => {
                self.send(transport, Op::Read(Consistency::Linearizable), request).await.into_rows()
            }
            described => described,
        };
        Ok(first(described?))
    }

    /// Runs a statement in autocommit mode or in a read-only transaction.
    async fn run_alone(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
        kind: StatementKind,
    ) -> Result<Vec<Rows>, ConnectionError> {
        let only_reads = self.in_transaction();
        if !kind.may_only_read() {
            return match only_reads {
                true => Err(ConnectionError::ReadOnlyTransaction),
                false => self.autocommit_write(transport, request).await,
            };
        }
        let may_write = kind != StatementKind::Query && !only_reads;
        let error = match self.read(transport, request.clone()).await {
            Ok(rows) => return Ok(rows),
            Err(RequestError::TransactionLost { reason }) if only_reads => {
                return Err(self.lose(reason));
            }
            Err(error) => error,
        };
        // Go to the owner if the statement writes after all, or if the copy may lack a new column.
        let writes = error.sql_kind() == Some(SqlErrorKind::ReadOnly);
        if !may_write || !writes && !is_prepare_error(&error) {
            return Err(error.into());
        }
        match self.autocommit_write(transport, request).await {
            Err(ConnectionError::Request(RequestError::Denied(_))) if !writes => Err(error.into()),
            result => result,
        }
    }

    /// Runs one writing statement in its own transaction.
    async fn autocommit_write(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
    ) -> Result<Vec<Rows>, ConnectionError> {
        assert!(!self.in_transaction(), "a connection in a transaction never autocommits");
        self.check_not_rolled_back()?;
        let before = self.state.clone();
        let error = match self.send(transport, Op::Write, request.clone()).await.into_rows() {
            Ok(rows) => return Ok(rows),
            Err(error) => error,
        };
        if self.failed_with_changes {
            self.state = before;
            return Box::pin(self.run_and_commit(transport, request)).await;
        }
        // If the statement ran and its implicit commit failed, SQLite counts none of its rows.
        if matches!(&error, RequestError::Sql(error) if error.statement > 0) {
            self.state.total_changes = self.state.total_changes.saturating_sub(self.state.changes);
            self.state.changes = 0;
        }
        Err(error.into())
    }

    /// Reads in the open read-only transaction, or else with the database's default consistency and
    /// at least what this connection has seen.
    async fn read(
        &mut self,
        transport: &mut impl Transport,
        request: Statements,
    ) -> Result<Vec<Rows>, RequestError> {
        let consistency = self.seen.map_or(Consistency::AsConfigured, Consistency::Since);
        let op = match self.transaction {
            TransactionState::ReadOnly(Some((id, steps))) => Op::Step(id, steps),
            TransactionState::ReadOnly(None) => {
                Op::Begin(transport.transaction_key(), TransactionMode::ReadOnly(consistency))
            }
            _ => Op::Read(consistency),
        };
        let reply = self.send(transport, op, request).await;
        if let Reply::Began { transaction, .. } = reply {
            self.transaction = TransactionState::ReadOnly(Some((transaction, 0)));
        } else if let TransactionState::ReadOnly(Some((_, steps))) = &mut self.transaction {
            *steps += u64::from(reply.completes_step());
        }
        reply.into_rows()
    }

    /// Sends a request with the connection's state unless it has one, and adopts what its response reports.
    async fn send(
        &mut self,
        transport: &mut impl Transport,
        op: Op,
        mut request: Statements,
    ) -> Reply {
        if !request.statements().is_empty() && request.state.is_none() {
            request.state = Some(self.state.clone());
        }
        let response = transport.send(op, request).await;
        if let TransactionState::Open(open) = &mut self.transaction {
            open.pending_reads.on_step(&response);
        }
        let Response { reply, state, shard, .. } = response;
        self.withholding.on_reply(&reply, &self.state.temp);
        self.failed_with_changes = state.as_ref().is_some_and(|state| state.failed_with_changes);
        // The counters of a pass that was undone must not reach the next one.
        let is_void =
            matches!(reply.error(), Some(RequestError::Sql(error)) if error.missing.is_some());
        if !is_void && let Some(change) = &state {
            self.state.apply(change);
            if change.temp.is_some() {
                self.withholding.on_new_image();
            }
            if let TransactionState::Open(open) = &mut self.transaction {
                open.violates_foreign_key = change.deferred_violation;
            }
        }
        if let (Some(shard), Some(at)) = (shard, reply.applied_at()) {
            let token = ConsistencyToken { database: shard.database, log: shard.log, at };
            let is_older =
                |seen: ConsistencyToken| ConsistencyToken { at, ..seen } != token || seen.at < at;
            if self.seen.is_none_or(is_older) {
                self.seen = Some(token);
            }
        } else if let Some(
            RequestError::StaleToken { .. } | RequestError::TokenOfAnotherHistory { .. },
        ) = reply.error()
        {
            // Report this only once: the history that the token refers to is gone permanently.
            self.seen = None;
        }
        reply
    }
}

/// Whether SQLite could not compile a statement, for example because of an unknown column.
fn is_prepare_error(error: &RequestError) -> bool {
    error.sql_kind() == Some(SqlErrorKind::Statement)
}

/// The result of a request with a single statement.
fn first(results: Vec<Rows>) -> Rows {
    results.into_iter().next().unwrap_or_default()
}
