//! Which steps may run as an [attempt](crate::ffi::brief), and how one that is cut short fails.

use quorate_engine::Work;
use quorate_sql::temp::has_objects;
use quorate_sql::{SavepointCommand, SqlError, SqlErrorKind, Statement, StatementKind, Statements};

use super::reader::checks_integrity;
use super::settings::Settings;
use crate::ffi::brief::REQUEST_BYTES;

/// A longer journal could not be repeated within the time of an attempt.
const JOURNAL_BYTES_MAX: usize = 4 * REQUEST_BYTES;

/// The error of a statement that was cut short. It never reaches a client.
pub(crate) fn cut_short_error() -> SqlError {
    SqlError::new(SqlErrorKind::Timeout, 0, "the statement has to run on a worker")
}

/// Whether `step` can be attempted in a transaction that must survive if it is cut short.
///
/// Only its last statement would be undone, so it must have no other. `ROLLBACK TO` may have to read
/// what earlier steps have written to a file, and a failure would end the transaction.
pub(crate) fn is_brief_step(step: &Statements) -> bool {
    step.statements().len() == 1 && !rolls_back_to_savepoint(step) && changes_only_rows(step)
}

pub(super) fn rolls_back_to_savepoint(step: &Statements) -> bool {
    step.statements().iter().any(|statement| {
        matches!(SavepointCommand::parse(&statement.sql), Some(SavepointCommand::RollbackTo(_)))
    })
}

/// Whether the journal of `work`, if it has one, can be attempted.
pub(crate) fn has_brief_journal(work: &Work) -> bool {
    work.journal().is_none_or(|journal| {
        journal.bytes() <= JOURNAL_BYTES_MAX
            && journal.steps().iter().all(|step| changes_only_rows(&step.transaction))
    })
}

/// Whether `step` is small, and leaves the connection itself as it is. Pragmas, settings and temporary
/// objects change it in ways that no savepoint undoes.
fn changes_only_rows(step: &Statements) -> bool {
    use StatementKind::{Dml, Query, Savepoint, With};
    let is_plain = |statement: &Statement| {
        matches!(statement.kind(), Query | With | Dml | Savepoint)
            && !checks_integrity(&statement.sql)
    };
    step.bytes() <= REQUEST_BYTES
        && step
            .state
            .as_ref()
            .is_none_or(|it| !has_objects(&it.temp) && Settings(it.settings).is_default())
        && step.statements().iter().all(is_plain)
}
