//! Sends a stream's statements to the backend and tracks the newest position that the stream has
//! seen.

use quorate_core::spool::allow_spooling;
use quorate_core::sql::{
    Column, ConnectionState, Consistency, ConsistencyToken, Op, Reply, RequestError, Rows, ShardId,
    SqlError, Request, Statement, Transaction, Value,
};

use super::proto::Error;
use super::snapshot;
use super::stream::{StreamExecutor, is_prepare_error};
use super::transaction::TransactionState;
use crate::auth::RequiredRole;
use crate::http::backend::{BackendError, BackendResponse};

impl StreamExecutor<'_> {
    /// Runs `statements` as one transaction and returns the result of each.
    pub(super) async fn run_atomically(
        &mut self,
        statements: Vec<Statement>,
        writes: bool,
    ) -> Result<Vec<Rows>, BackendError> {
        if !writes {
            return self.read(statements).await;
        }
        if matches!(&statements[..], [only] if super::classify::is_vacuum(&only.sql)) {
            return self.request_rows(statements, Op::Write).await;
        }
        let Some((wanted, original)) = self.foreign_keys_override().await? else {
            return self.request_rows(statements, Op::Write).await;
        };
        let count = statements.len();
        let wrapped = [set_foreign_keys(wanted)].into_iter().chain(statements);
        let wrapped = wrapped.chain([set_foreign_keys(original)]).collect();
        let mut rows =
            self.request_rows(wrapped, Op::Write).await.map_err(|error| match error {
                BackendError::Shard(RequestError::Sql(error)) => {
                    let statement = error.statement.saturating_sub(1).min(count);
                    RequestError::Sql(SqlError { statement, ..error }).into()
                }
                other => other,
            })?;
        rows.truncate(count + 1);
        rows.remove(0);
        Ok(rows)
    }

    /// Reads with the database's configured consistency, which normally includes everything this
    /// node has returned to any client. If a lagging copy returns data older than this stream has
    /// seen, the read is repeated at the stream's position.
    pub(super) async fn read(
        &mut self,
        statements: Vec<Statement>,
    ) -> Result<Vec<Rows>, BackendError> {
        if let TransactionState::ReadOnly(Some(_)) = self.stream.transaction {
            return self.request_rows(statements, Op::Read(Consistency::Local)).await;
        }
        let retry = self.stream.seen.map(|_| statements.clone());
        let reply = self.send_request(statements, Op::Read(Consistency::AsConfigured)).await;
        match (&reply, retry, self.stream.seen) {
            (Ok(Reply::Done { at, .. }), Some(retry), Some(seen)) if at.index < seen.at.index => {
                if let TransactionState::ReadOnly(too_old) = &mut self.stream.transaction {
                    *too_old = None;
                }
                self.request_rows(retry, Op::Read(Consistency::Since(seen))).await
            }
            // The local copy may lag and lack a table that this stream has seen.
            (Err(error), Some(retry), Some(seen)) if is_prepare_error(error) => {
                self.request_rows(retry, Op::Read(Consistency::Since(seen))).await
            }
            _ => rows_of(reply),
        }
    }

    /// Returns the stream's and the database's `foreign_keys` settings if they differ.
    pub(super) async fn foreign_keys_override(
        &mut self,
    ) -> Result<Option<(bool, bool)>, BackendError> {
        let Some(wanted) = self.stream.foreign_keys else { return Ok(None) };
        let rows =
            self.request_rows(vec![Statement::new("PRAGMA foreign_keys")], Op::Write).await?;
        let current = rows.first().and_then(|rows| rows.rows.first()).and_then(|row| row.first());
        let current = current == Some(&Value::Integer(1));
        Ok((wanted != current).then_some((wanted, current)))
    }

    pub(super) async fn query_foreign_keys(&mut self) -> Result<Rows, Error> {
        if let Some(on) = self.stream.foreign_keys {
            let columns = vec![Column { name: "foreign_keys".to_owned(), decltype: None }];
            let rows = vec![vec![Value::Integer(i64::from(on))]];
            return Ok(Rows { columns, rows, ..Rows::default() });
        }
        if let TransactionState::Open(_) = self.stream.transaction {
            // A separate transaction would block until this one ends.
            return self.run_in_transaction(Statement::new("PRAGMA foreign_keys")).await;
        }
        let pragma = vec![Statement::new("PRAGMA foreign_keys")];
        if let TransactionState::ReadOnly(_) = self.stream.transaction {
            let result = self.read(pragma).await;
            return result.map_err(|error| self.to_hrana_error(&error)).map(first_result);
        }
        // Only the write connection enforces foreign keys, so only it reports the real setting.
        let written = match self.may_write() {
            true => self.request_rows(pragma.clone(), Op::Write).await,
            false => Err(BackendError::PermissionDenied(String::new())),
        };
        let result = match written {
            Err(BackendError::PermissionDenied(_)) => {
                self.request_rows(pragma, Op::Read(Consistency::AsConfigured)).await
            }
            other => other,
        };
        result.map_err(|error| self.to_hrana_error(&error)).map(first_result)
    }

    /// Runs `statements` and returns their rows.
    pub(super) async fn request_rows(
        &mut self,
        statements: Vec<Statement>,
        kind: Op,
    ) -> Result<Vec<Rows>, BackendError> {
        rows_of(self.send_request(statements, kind).await)
    }

    /// Runs `statements` and records the log position of the reply.
    pub(super) async fn send_request(
        &mut self,
        mut statements: Vec<Statement>,
        kind: Op,
    ) -> Result<Reply, BackendError> {
        // Authorize again: access may have been revoked during a long request or a multi-request
        // transaction.
        let need = if let Op::Read(_) = kind { RequiredRole::Query } else { RequiredRole::Write };
        if !self.holder.is_allowed(need, self.backend) {
            let name = self.holder.name();
            return Err(BackendError::PermissionDenied(format!(
                "permission denied: '{name}' no longer has the required role"
            )));
        }
        self.stream.has_written |= !matches!(kind, Op::Read(_));
        allow_spooling(&mut statements, self.inline_bytes());
        let count = statements.len();
        if count > 0 {
            statements.push(self.stream.connection.marker());
        }
        let request = Request {
            database: self.stream.database.clone(),
            shard: None,
            transaction: Transaction::new(statements),
            kind,
            timeout: self.backend.request_timeout(),
        };
        let BackendResponse { mut result, shard } = match (&mut self.stream.transaction, kind) {
            (TransactionState::ReadOnly(snapshot), Op::Read(_)) => {
                Box::pin(snapshot::read(self.backend, snapshot, request)).await
            }
            _ => self.backend.sql(request).await,
        };
        self.held.hold(self.backend, (&self.stream.database, None), &result);
        // A commit has a result only if the transaction changed temporary objects.
        let has_rows = matches!(&result, Ok(Reply::Done { rows, .. }) if !rows.is_empty());
        if count > 0 || has_rows && matches!(kind, Op::Finish(..)) {
            update_connection(&mut self.stream.connection, &mut result, count);
        }
        let at = match &result {
            Ok(Reply::Done { at, .. })
            | Err(BackendError::Shard(RequestError::CommittedBelowQuorum { at })) => Some(*at),
            Err(BackendError::Shard(
                RequestError::StaleToken { .. } | RequestError::TokenOfAnotherHistory { .. },
            )) => {
                // Report this only once: the history that the token refers to is gone permanently.
                self.stream.seen = None;
                None
            }
            _ => None,
        };
        if let (Some(ShardId { database, log, .. }), Some(at)) = (shard, at) {
            let newer = |seen: &ConsistencyToken| {
                (seen.database, seen.log) != (database, log) || seen.at < at
            };
            if self.stream.seen.as_ref().is_none_or(newer) {
                self.stream.seen = Some(ConsistencyToken { database, log, at });
            }
        }
        result
    }
}

/// Moves the connection state out of the reply to `count` statements and their marker.
fn update_connection(
    state: &mut ConnectionState,
    result: &mut Result<Reply, BackendError>,
    count: usize,
) {
    match result {
        Ok(Reply::Done { rows, .. } | Reply::Stepped { rows, error: None }) => {
            state.update_from_results(rows);
        }
        Ok(Reply::Stepped { error: Some(error), .. })
        | Err(BackendError::Shard(RequestError::Sql(error))) => {
            // An earlier release counts the marker as a statement.
            error.statement = error.statement.min(count);
            state.update_from_error(&mut error.message);
        }
        Err(BackendError::Shard(RequestError::TransactionLost { reason })) => {
            state.update_from_error(reason);
        }
        Ok(_) | Err(_) => {}
    }
}

fn rows_of(reply: Result<Reply, BackendError>) -> Result<Vec<Rows>, BackendError> {
    match reply? {
        Reply::Done { rows, .. } => Ok(rows),
        _ => Err(RequestError::OutcomeUnknown.into()),
    }
}

pub(super) fn set_foreign_keys(on: bool) -> Statement {
    Statement::new(if on { "PRAGMA foreign_keys = on" } else { "PRAGMA foreign_keys = off" })
}

/// The result of a request with a single statement.
pub(super) fn first_result(rows: Vec<Rows>) -> Rows {
    rows.into_iter().next().unwrap_or_default()
}
