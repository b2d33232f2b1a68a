//! Puts the rows that one transaction has deleted or overwritten back into a database that has moved on.
//!
//! The log has only new values, so the old ones are read from a restored file. They are written with ordinary SQL,
//! and each statement requires its row to be as the transaction has left it. Triggers and foreign key actions must be
//! off for that, because their changes are among those that are undone.

mod deleted;
mod lineage;
mod plan;
mod run;
mod summary;
mod table;
#[cfg(test)]
mod tests;

use quorate_engine::Fault;
use rusqlite::Connection;
use thiserror::Error;

pub use self::run::{Conflicts, Outcome};
pub use self::summary::Summarizer;
pub use self::summary::{RowCounts, Summary};
use self::table::{Key, Table};
use super::replicate::effects::DecodeError;

/// Why a transaction cannot be undone.
#[derive(Debug, Error)]
pub enum UndoError {
    /// It cannot be undone exactly. The message says what to do instead.
    #[error("{0}")]
    Refused(String),
    /// The restored file cannot be read or written.
    #[error(transparent)]
    File(#[from] Fault),
}

impl From<rusqlite::Error> for UndoError {
    fn from(error: rusqlite::Error) -> Self {
        Self::File(super::errors::fault(error))
    }
}

impl From<DecodeError> for UndoError {
    fn from(error: DecodeError) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Which of the rows that a transaction has inserted are deleted with its undo.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Removal {
    /// None, because they may belong to another transaction of the entry.
    Nothing,
    /// Those that have taken the place of an old row, as through `REPLACE`.
    Displacing,
    /// Every inserted row.
    All,
}

/// The work that undoes one transaction.
pub struct Undo {
    /// The database just before the transaction, and just after it.
    before: Connection,
    after: Connection,
    tables: Vec<TableUndo>,
    /// The full-text indexes that the transaction has changed, and that index another table.
    indexes: Vec<String>,
}

struct TableUndo {
    table: Table,
    /// The keys of the rows that are put back.
    deleted: Vec<Key>,
    /// The key of each updated row before and after the transaction.
    updated: Vec<(Key, Key)>,
    /// The new rows that are deleted.
    removed: Vec<Key>,
    /// The number of the other new rows, which stay.
    kept: usize,
}

/// The numbers of rows that an [`Undo`] changes in one table.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
pub struct TablePlan {
    /// The name of the table.
    pub table: String,
    /// Deleted rows that are inserted again.
    pub reinserted: usize,
    /// Updated rows that get their old values.
    pub reverted: usize,
    /// Inserted rows that are deleted.
    pub removed: usize,
    /// Inserted rows that stay.
    pub kept: usize,
}

impl Undo {
    /// The changes in each table.
    #[must_use]
    pub fn tables(&self) -> Vec<TablePlan> {
        let plan = |it: &TableUndo| TablePlan {
            table: it.table.name.clone(),
            reinserted: it.deleted.len(),
            reverted: it.updated.len(),
            removed: it.removed.len(),
            kept: it.kept,
        };
        self.tables.iter().map(plan).collect()
    }

    /// Whether it inserts any row, which a second run could duplicate.
    #[must_use]
    pub fn reinserts(&self) -> bool {
        self.tables.iter().any(|it| !it.deleted.is_empty())
    }

    /// The full-text indexes that are rebuilt.
    #[must_use]
    pub fn indexes(&self) -> &[String] {
        &self.indexes
    }
}
