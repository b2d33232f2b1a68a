//! Enforces a database's size quota on the statements that the owner executes.
//!
//! The quota applies to the pages that are in use when the statements have ended. So that one
//! statement cannot fill the disk before then, it is also stopped when it writes much more than the
//! quota to any file: the database, a temporary file or the spool of its effects.

use quorate_engine::SqlLimits;
use quorate_sql::lexer::first_word;
use quorate_sql::{SqlError, Statement};

use super::executor::Executor;
use crate::errors::{ExecError, database_too_large, quota_error};
use crate::ffi::{replace_page_limit, temp};
use crate::footprint::Sizes;

/// Deleting rows can enlarge a full-text index, or fire triggers that insert. It may do so until
/// the database has this many times its quota.
const DELETE_FACTOR: u64 = 2;
/// While they run, statements may exceed the quota by the size of the database, or by this if that is
/// more. An update takes new pages for a row before it frees the old ones, and so do the merge of a
/// full-text index and the rebuild of a table.
const MARGIN_BYTES_MIN: u64 = 1_000_000;
/// An insert with a trigger or with `RETURNING` first collects all its rows in a temporary file. Such
/// a file may have this many times the size that the database may reach, which also leaves room to
/// sort all of its rows.
const TEMPORARY_FACTOR: u64 = 2;

impl Executor {
    /// Calls `run`, which executes `statements`, and fails if they enlarge the database beyond its
    /// quota. The caller must then roll them back.
    pub(super) fn within_quota<T>(
        &mut self,
        statements: &[Statement],
        limits: &SqlLimits,
        run: impl FnOnce(&mut Self) -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        let Some(quota) = limits.quota_bytes else { return run(self) };
        let only_removes = statements.iter().all(|statement| {
            let word = first_word(&statement.sql);
            ["delete", "drop", "select"].iter().any(|known| word.eq_ignore_ascii_case(known))
        });
        let limit = if only_removes { quota.saturating_mul(DELETE_FACTOR) } else { quota };
        self.statements.authorizer.set_enforcing(false);
        let before = self.measure();
        self.statements.authorizer.set_enforcing(true);
        let (sizes, used) = before?;
        let allowed = used.max(limit);

        // SQLite enlarges the file only when it has no free pages left.
        let margin = used.max(MARGIN_BYTES_MIN);
        let bytes_max = sizes.used().saturating_add(allowed - used).saturating_add(margin);
        replace_page_limit(&self.conn, u32::try_from(bytes_max / sizes.page).ok());
        self.capture().set_row_limit(Some(bytes_max));
        let temporary_max =
            if only_removes { u64::MAX } else { bytes_max.saturating_mul(TEMPORARY_FACTOR) };
        let (result, has_large_file) = temp::with_size_limit(temporary_max, || run(self));
        self.capture().set_row_limit(None);
        let was_stopped = replace_page_limit(&self.conn, None) || has_large_file;

        self.statements.authorizer.set_enforcing(false);
        let statement = match &result {
            Err(ExecError::Sql(error)) if was_stopped => error.statement,
            Ok(_) if was_stopped || self.measure()?.1 > allowed => statements.len(),
            _ => return result,
        };
        let error = match has_large_file {
            true => quota_error("the statement's temporary rows", quota, "change fewer rows"),
            false => database_too_large(quota),
        };
        Err(ExecError::Sql(SqlError { statement, ..error }))
    }

    /// The sizes of the database, and the size of its used pages without the change feed.
    fn measure(&self) -> Result<(Sizes, u64), ExecError> {
        let measure = || {
            let sizes = Sizes::read(&self.conn)?;
            let used = sizes.used().saturating_sub(self.feed_bytes()?);
            Ok((sizes, used))
        };
        measure().map_err(|error| self.statements.map_error(&error))
    }
}
