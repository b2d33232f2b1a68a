//! Sends a stream's statements to the backend and tracks the newest position that the stream has
//! seen.

use quorate_core::engine::{
    Column, ConnectionState, Rows, SqlError, Statement, Transaction, Value,
};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{Consistency, Reply, ShardError, ShardId, SqlKind, Token};

use super::super::access::Need;
use super::super::backend::{Answer, Undone};
use super::inside::Inside;
use super::proto::Error;
use super::snapshot;
use super::stream::{Run, TIMEOUT, is_unknown};

impl Run<'_> {
    /// Runs `statements` as one transaction and returns the result of each.
    pub(super) async fn done(
        &mut self,
        statements: Vec<Statement>,
        writes: bool,
    ) -> Result<Vec<Rows>, Undone> {
        if !writes {
            return self.read(statements).await;
        }
        let Some((wanted, held)) = self.foreign_keys_to_turn().await? else {
            return self.ask(statements, SqlKind::Write).await;
        };
        let count = statements.len();
        let turned = [set_foreign_keys(wanted)].into_iter().chain(statements);
        let turned = turned.chain([set_foreign_keys(held)]).collect();
        let mut rows = self.ask(turned, SqlKind::Write).await.map_err(|error| match error {
            Undone::Shard(ShardError::Sql(error)) => {
                let statement = error.statement.saturating_sub(1).min(count);
                ShardError::Sql(SqlError { statement, ..error }).into()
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
    pub(super) async fn read(&mut self, statements: Vec<Statement>) -> Result<Vec<Rows>, Undone> {
        if let Inside::ReadOnly(Some(_)) = self.stream.inside {
            return self.ask(statements, SqlKind::Read(Consistency::Local)).await;
        }
        let again = self.stream.seen.map(|_| statements.clone());
        let reply = self.reply(statements, SqlKind::Read(Consistency::AsConfigured)).await;
        match (&reply, again, self.stream.seen) {
            (Ok(Reply::Done { at, .. }), Some(again), Some(seen)) if at.index < seen.at.index => {
                if let Inside::ReadOnly(too_old) = &mut self.stream.inside {
                    *too_old = None;
                }
                self.ask(again, SqlKind::Read(Consistency::Since(seen))).await
            }
            // The local copy may lag and lack a table that this stream has seen.
            (Err(error), Some(again), Some(seen)) if is_unknown(error) => {
                self.ask(again, SqlKind::Read(Consistency::Since(seen))).await
            }
            _ => rows_of(reply),
        }
    }

    /// Returns the stream's and the database's `foreign_keys` settings if they differ.
    pub(super) async fn foreign_keys_to_turn(&mut self) -> Result<Option<(bool, bool)>, Undone> {
        let Some(wanted) = self.stream.foreign_keys else { return Ok(None) };
        let rows = self.ask(vec![Statement::new("PRAGMA foreign_keys")], SqlKind::Write).await?;
        let held = rows.first().and_then(|rows| rows.rows.first()).and_then(|row| row.first());
        let held = held == Some(&Value::Integer(1));
        Ok((wanted != held).then_some((wanted, held)))
    }

    pub(super) async fn ask_foreign_keys(&mut self) -> Result<Rows, Error> {
        if let Some(on) = self.stream.foreign_keys {
            let columns = vec![Column { name: "foreign_keys".to_owned(), decltype: None }];
            let rows = vec![vec![Value::Integer(i64::from(on))]];
            return Ok(Rows { columns, rows, ..Rows::default() });
        }
        if let Inside::Open(_) = self.stream.inside {
            // A separate transaction would block until this one ends.
            return self.step(Statement::new("PRAGMA foreign_keys")).await;
        }
        let pragma = vec![Statement::new("PRAGMA foreign_keys")];
        if let Inside::ReadOnly(_) = self.stream.inside {
            return self.read(pragma).await.map_err(|error| self.told(&error)).map(first);
        }
        // Only the write connection enforces foreign keys, so only it reports the real setting.
        let written = match self.may_write() {
            true => self.ask(pragma.clone(), SqlKind::Write).await,
            false => Err(Undone::Denied(String::new())),
        };
        let asked = match written {
            Err(Undone::Denied(_)) => {
                self.ask(pragma, SqlKind::Read(Consistency::AsConfigured)).await
            }
            other => other,
        };
        asked.map_err(|error| self.told(&error)).map(first)
    }

    /// Runs `statements` and returns their rows.
    pub(super) async fn ask(
        &mut self,
        statements: Vec<Statement>,
        kind: SqlKind,
    ) -> Result<Vec<Rows>, Undone> {
        rows_of(self.reply(statements, kind).await)
    }

    /// Runs `statements` and records the log position of the reply.
    pub(super) async fn reply(
        &mut self,
        mut statements: Vec<Statement>,
        kind: SqlKind,
    ) -> Result<Reply, Undone> {
        // Authorize again: access may have been revoked during a long request or a multi-request
        // transaction.
        let need = if let SqlKind::Read(_) = kind { Need::Query } else { Need::Write };
        if !self.who.may(need, self.backend) {
            let name = self.who.name();
            return Err(Undone::Denied(format!(
                "permission denied: '{name}' no longer has the required role"
            )));
        }
        self.stream.has_written |= !matches!(kind, SqlKind::Read(_));
        let count = statements.len();
        if count > 0 {
            statements.push(self.stream.connection.marker());
        }
        let request = SqlRequest {
            database: self.stream.database.clone(),
            shard: None,
            transaction: Transaction { statements },
            kind,
            timeout: TIMEOUT,
        };
        let Answer { mut result, of } = match (&mut self.stream.inside, kind) {
            (Inside::ReadOnly(held), SqlKind::Read(_)) => {
                snapshot::read(self.backend, held, request).await
            }
            _ => self.backend.sql(request).await,
        };
        if count > 0 {
            update_connection(&mut self.stream.connection, &mut result, count);
        }
        let at = match &result {
            Ok(Reply::Done { at, .. })
            | Err(Undone::Shard(ShardError::CommittedBelowQuorum { at })) => Some(*at),
            Err(Undone::Shard(
                ShardError::StaleToken { .. } | ShardError::TokenOfAnotherHistory { .. },
            )) => {
                // Report this only once: the history that the token refers to is gone permanently.
                self.stream.seen = None;
                None
            }
            _ => None,
        };
        if let (Some(ShardId { database, log, .. }), Some(at)) = (of, at) {
            let newer = |seen: &Token| (seen.database, seen.log) != (database, log) || seen.at < at;
            if self.stream.seen.as_ref().is_none_or(newer) {
                self.stream.seen = Some(Token { database, log, at });
            }
        }
        result
    }
}

/// Moves the connection state out of the reply to `count` statements and their marker.
fn update_connection(
    state: &mut ConnectionState,
    result: &mut Result<Reply, Undone>,
    count: usize,
) {
    match result {
        Ok(Reply::Done { rows, .. } | Reply::Stepped { rows, error: None }) => {
            state.update_from_results(rows);
        }
        Ok(Reply::Stepped { error: Some(error), .. })
        | Err(Undone::Shard(ShardError::Sql(error))) => {
            // An earlier release counts the marker as a statement.
            error.statement = error.statement.min(count);
            state.update_from_error(&mut error.message);
        }
        Err(Undone::Shard(ShardError::TransactionLost { reason })) => {
            state.update_from_error(reason);
        }
        Ok(_) | Err(_) => {}
    }
}

fn rows_of(reply: Result<Reply, Undone>) -> Result<Vec<Rows>, Undone> {
    match reply? {
        Reply::Done { rows, .. } => Ok(rows),
        _ => Err(ShardError::OutcomeUnknown.into()),
    }
}

pub(super) fn set_foreign_keys(on: bool) -> Statement {
    Statement::new(if on { "PRAGMA foreign_keys = on" } else { "PRAGMA foreign_keys = off" })
}

/// The result of a request with a single statement.
pub(super) fn first(rows: Vec<Rows>) -> Rows {
    rows.into_iter().next().unwrap_or_default()
}
