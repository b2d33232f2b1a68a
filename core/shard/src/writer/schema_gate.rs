//! Refuses DDL while a shard's servers run different SQLite versions.
//!
//! A refused statement is withheld from the engine, and its error is merged into the engine's
//! result. From there it is an ordinary SQL error: sessions record it, so a delayed duplicate of
//! the request cannot succeed later, and an interactive transaction stays open.

use std::collections::BTreeMap;

use crate::api::{RequestId, ShardRequest};
use quorate_engine::Work;
use quorate_sql::{Outcome, SqlError, SqlErrorKind, StatementKind};

/// The refusals that belong to the engine call in flight.
#[derive(Default, Debug)]
pub(super) struct SchemaGate {
    refused: BTreeMap<RequestId, SqlError>,
}

impl SchemaGate {
    /// Returns the transactions to execute. Given a `reason`, those with DDL are emptied.
    pub(super) fn filter_batch(
        &mut self,
        writes: &[ShardRequest],
        reason: Option<&str>,
    ) -> Vec<Work> {
        self.refused.clear();
        let filter = |write: &ShardRequest| match self.refuse(write.id, &write.transaction, reason)
        {
            Some(_) => Work::default(),
            None => write.transaction.clone(),
        };
        writes.iter().map(filter).collect()
    }

    /// Returns the statements to execute. Given a `reason`, the step ends before its first DDL.
    pub(super) fn filter_step(
        &mut self,
        id: RequestId,
        mut step: Work,
        reason: Option<&str>,
    ) -> Work {
        self.refused.clear();
        if let Some(statement) = self.refuse(id, &step, reason) {
            step.statements_mut().truncate(statement);
        }
        step
    }

    /// Replaces the outcomes of the transactions that were emptied.
    pub(super) fn merge_errors(&mut self, writes: &[ShardRequest], outcomes: &mut [Outcome]) {
        for (write, outcome) in writes.iter().zip(outcomes) {
            if let Some(error) = self.take_error(write.id) {
                *outcome = Err(error).into();
            }
        }
    }

    pub(super) fn take_error(&mut self, id: RequestId) -> Option<SqlError> {
        self.refused.remove(&id)
    }

    /// Records an error for the first DDL statement and returns its index.
    fn refuse(&mut self, id: RequestId, transaction: &Work, reason: Option<&str>) -> Option<usize> {
        let reason = reason?;
        let statement =
            transaction.statements().iter().position(|it| it.kind() == StatementKind::Ddl)?;
        let (kind, message) = (SqlErrorKind::Unsupported, reason.to_owned());
        self.refused.insert(id, SqlError { statement, ..SqlError::new(kind, 0, message) });
        Some(statement)
    }
}
