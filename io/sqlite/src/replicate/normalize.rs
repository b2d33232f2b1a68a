//! Row normalization: the owner stores exactly the rows that its followers will store.
//!
//! Followers compute VIRTUAL columns and index entries from a row's stored values. Executing a
//! statement can give another result: `json_array(a)` is `[[1]]` while `json('[1]')` is being
//! inserted into `a`, but `["[1]"]` once `a` is plain text. When capture detects that this is
//! possible, the owner rolls the transaction back and applies its effects as a follower would,
//! before proposing them. If that fails, the client gets the error and nothing reaches the log.
//!
//! Transactions that use temporary objects are normalized too, which discards those objects.
//!
//! Such a transaction is the only one in its batch that writes, and the last one in it.

use quorate_engine::Fault;
use quorate_sql::{SqlError, SqlErrorKind};

use super::expressions::schema_reads_subtypes;
use crate::SqliteEngine;
use crate::errors::{ExecError, is_missing_index_entry, refusal};
use crate::execute::executor::Executor;
use crate::execute::transaction::BatchOutput;
use crate::ffi::brief;

impl SqliteEngine {
    /// Normalizes the batch that the executor has just finished, if necessary.
    pub(crate) fn normalize(&mut self, mut batch: BatchOutput) -> Result<BatchOutput, Fault> {
        if batch.effects.is_empty() || !self.executor.capture().needs_normalizing() {
            return Ok(batch);
        }
        self.executor.rollback()?;
        self.executor.reset_after_rollback(self.meta.foreign_keys)?;
        self.refresh_applier()?;
        let staged = self
            .applier
            .stage(&batch.effects.spool, self.meta, self.executor.ignored_checks)
            .map_err(|failure| match failure {
                ExecError::Fault(Fault::Corrupt(cause)) if is_missing_index_entry(&cause) => {
                    index_mismatch()
                }
                other => other,
            });
        match staged {
            Ok(stream) => self.staged = Some(stream),
            Err(ExecError::Fault(fault)) => return Err(fault),
            Err(ExecError::Sql(error)) => {
                self.applier.rollback()?;
                batch.effects.clear();
                if let Some(outcome) = batch.outcomes.iter_mut().rfind(|it| it.result.is_ok()) {
                    let message = format!(
                        "{} (after recomputing generated columns and indexes from the stored \
                         values); the transaction was rolled back",
                        error.message
                    );
                    let statement = outcome.result.as_ref().map_or(0, Vec::len);
                    outcome.result = Err(SqlError { message, statement, ..error });
                    if let Some(state) = &mut outcome.state {
                        state.temp = None;
                    }
                }
            }
        }
        Ok(batch)
    }
}

impl Executor {
    /// Until a row is normalized, an index may lack its entry. SQLite reports corruption when such a
    /// row is changed. The file is intact, so this fails the transaction instead of the copy, as does
    /// any missing entry if the schema depends on subtypes. Other errors are returned unchanged.
    pub(crate) fn abort_on_index_mismatch(&mut self, failure: ExecError) -> ExecError {
        let ExecError::Fault(Fault::Corrupt(cause)) = &failure else { return failure };
        let before_normalization = self.capture().needs_normalizing();
        // An attempt must keep its transaction. The worker gets the same error.
        if !before_normalization && !is_missing_index_entry(cause) || brief::cut_short() {
            return failure;
        }
        self.statements.authorizer.set_enforcing(false);
        if let Err(fault) = self.rollback() {
            return ExecError::Fault(fault);
        }
        if before_normalization || schema_reads_subtypes(&self.conn) == Ok(true) {
            return index_mismatch();
        }
        failure
    }
}

fn index_mismatch() -> ExecError {
    refusal(
        SqlErrorKind::Unsupported,
        "an index has no entry for the row; no changes were made. Commit before changing a row \
         again, run REINDEX, or write json(column) in JSON expressions of the schema",
    )
}
