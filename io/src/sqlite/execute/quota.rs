//! Enforces a database's size quota on the statements that the owner executes.

use quorate_core::engine::SqlLimits;
use quorate_core::sql::lexer::first_word;
use quorate_core::sql::{SqlError, SqlErrorKind, Statement};

use super::executor::Executor;
use crate::sqlite::errors::ExecError;
use crate::sqlite::footprint::Sizes;

/// Deleting rows can enlarge a full-text index, or fire triggers that insert. It may do so until
/// the database has this many times its quota.
const DELETE_FACTOR: u64 = 2;

/// The size from which statements start, and their quota.
#[derive(Clone, Copy)]
pub(super) struct QuotaCheck {
    quota: u64,
    /// The size of the used pages that the statements may leave.
    allowed: u64,
}

impl Executor {
    /// Prepares [`Self::check_quota`] for `statements`, which have not run yet.
    pub(super) fn begin_quota_check(
        &self,
        statements: &[Statement],
        limits: &SqlLimits,
    ) -> Result<Option<QuotaCheck>, ExecError> {
        let Some(quota) = limits.quota_bytes else { return Ok(None) };
        let only_removes = statements.iter().all(|statement| {
            let word = first_word(&statement.sql);
            ["delete", "drop", "select"].iter().any(|known| word.eq_ignore_ascii_case(known))
        });
        let limit = if only_removes { quota.saturating_mul(DELETE_FACTOR) } else { quota };
        self.statements.authorizer.set_enforcing(false);
        let before = self.used_bytes();
        self.statements.authorizer.set_enforcing(true);
        Ok(Some(QuotaCheck { quota, allowed: before?.max(limit) }))
    }

    /// Fails if the statements have enlarged the database beyond its quota.
    pub(super) fn check_quota(&self, check: Option<QuotaCheck>) -> Result<(), ExecError> {
        let Some(QuotaCheck { quota, allowed }) = check else { return Ok(()) };
        self.statements.authorizer.set_enforcing(false);
        if self.used_bytes()? <= allowed {
            return Ok(());
        }
        let message = format!(
            "database or disk is full: the database would exceed its quota of {} MB; delete rows, \
             or have an admin raise maxSize",
            quota / 1_000_000
        );
        let (kind, code) = (SqlErrorKind::Quota, SqlError::SQLITE_FULL);
        Err(ExecError::Sql(SqlError::new(kind, code, message)))
    }

    /// The size of the used pages, without the change feed.
    fn used_bytes(&self) -> Result<u64, ExecError> {
        let used = || Ok(Sizes::read(&self.conn)?.used().saturating_sub(self.feed_bytes()?));
        used().map_err(|error| self.statements.map_error(&error))
    }
}
