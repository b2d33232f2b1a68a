//! Merges full-text index segments separately from the writes that trigger a merge.
//!
//! FTS5 adds a segment per transaction and occasionally merges segments during a later write. A
//! merge can rewrite the whole index and exceed the size of a log entry, after which no write to
//! the index would ever fit. In that case the index is merged first, in steps. A merge is
//! replicated as its SQL statement, not as rows, because its result depends only on the index,
//! which is byte-identical on all copies. A write that still does not fit runs with automatic
//! merging disabled, and its segments are merged before a later write.
//!
//! FTS3 and FTS4 are treated the same way, except that their automatic merging cannot be disabled.

use std::time::Instant;

use quorate_engine::{Fault, SqlLimits};
use quorate_sql::{SqlError, SqlErrorKind};
use rusqlite::OptionalExtension as _;

use super::capture::CaptureMode;
use super::catalog::RELOAD;
use super::tables::quoted;
use super::virtual_tables::is_shadow_table;
use crate::errors::{ExecError, exec_error, fault};
use crate::execute::executor::Executor;
use crate::ffi::memory;
use crate::files::open::{RELEASE, ROLLBACK_TO, SAVEPOINT};

/// Pages (4 KiB by default) written per merge step. A step takes a few hundred milliseconds.
const STEP_PAGES: u32 = 4_000;
/// The largest `crisismerge` value: the number of segments on a level that forces a merge.
const SEGMENTS_MAX: i64 = 1_999;

impl Executor {
    /// If the current transaction failed for being too large, the tables it wrote that may be
    /// full-text indexes. Filter them with [`Self::filter_fts_indexes`] after the rollback.
    pub(crate) fn oversized_fts_candidates(&self, error: &SqlError) -> Vec<String> {
        if error.kind == SqlErrorKind::TooLarge && self.has_virtual_tables {
            self.capture().oversized_fts_tables()
        } else {
            Vec::new()
        }
    }

    /// Keeps the names that are full-text indexes.
    pub(crate) fn filter_fts_indexes(&self, names: Vec<String>) -> Result<Vec<String>, Fault> {
        let mut indexes = Vec::new();
        for name in names {
            let is_fts5 = is_shadow_table(&self.conn, &format!("{name}_data")).map_err(fault)?;
            if is_fts5 || self.is_fts4(&name).map_err(fault)? {
                indexes.push(name);
            }
        }
        Ok(indexes)
    }

    fn is_fts4(&self, name: &str) -> rusqlite::Result<bool> {
        is_shadow_table(&self.conn, &format!("{name}_segments"))
    }

    /// Runs one merge step in the open batch, for the first index that needs it. Returns whether
    /// anything was merged.
    pub(crate) fn merge(&mut self, indexes: &[String], limits: &SqlLimits) -> Result<bool, Fault> {
        for index in indexes {
            if self.merge_one(index, limits)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn merge_one(&mut self, index: &str, limits: &SqlLimits) -> Result<bool, Fault> {
        let (is_fts4, index) = (self.is_fts4(index).map_err(fault)?, quoted(index));
        let sql = if is_fts4 {
            format!("INSERT INTO main.{index}({index}) VALUES('merge={STEP_PAGES},2')")
        } else {
            format!("INSERT INTO main.{index}({index}, rank) VALUES('merge', {STEP_PAGES})")
        };
        self.run_internal(SAVEPOINT).map_err(fault)?;
        self.reconnect_virtual_tables().map_err(fault)?;
        self.set_capture_mode(CaptureMode::Ignore);
        let before = self.conn.total_changes();
        let result = memory::limited(limits.memory_bytes, || self.conn.execute(&sql, []));
        self.set_capture_mode(CaptureMode::Off);
        // As documented for both modules, fewer than two changes mean that nothing was merged.
        let merged = result.is_ok() && self.conn.total_changes() - before >= 2;
        if !merged {
            self.run_internal(ROLLBACK_TO).map_err(fault)?;
        }
        self.run_internal(RELEASE).map_err(fault)?;
        if merged {
            // The first merge of an FTS3 table creates a shadow table.
            self.schema_changed |= is_fts4;
            // FTS5 notices changes by other connections, but not rows that the same connection
            // wrote to its shadow tables, as the applier does.
            self.capture().script(&format!("{RELOAD}; {sql}"));
        }
        Ok(merged)
    }

    /// At the start of an interactive transaction, merges the indexes that made an earlier one too
    /// large, then disables their automatic merging.
    pub(crate) fn merge_pending(
        &mut self,
        started: Instant,
        limits: &SqlLimits,
    ) -> Result<Vec<SavedMergeSettings>, Fault> {
        let names = std::mem::take(&mut self.to_merge);
        let indexes = self.filter_fts_indexes(names)?;
        let mut merged = self.merge(&indexes, limits)?;
        if merged {
            // Keep them listed until no work is left, because this transaction's merges may be
            // rolled back.
            self.to_merge.clone_from(&indexes);
        }
        // No further merge begins once half of the transaction's time limit has passed.
        while merged && started.elapsed().as_millis() < u128::from(limits.time_ms / 2) {
            merged = self.merge(&indexes, limits)?;
        }
        self.disable_auto_merge(&indexes).map_err(|failure| match failure {
            ExecError::Fault(fault) => fault,
            ExecError::Sql(error) => Fault::Io(error.message),
        })
    }

    /// Disables automatic merging for these indexes within the transaction, and returns their
    /// settings.
    pub(crate) fn disable_auto_merge(
        &mut self,
        indexes: &[String],
    ) -> Result<Vec<SavedMergeSettings>, ExecError> {
        let mut saved = Vec::with_capacity(indexes.len());
        for index in indexes {
            if self.is_fts4(index).map_err(|error| exec_error(&error))? {
                continue;
            }
            let config = quoted(&format!("{index}_config"));
            let sql = format!("SELECT v FROM main.{config} WHERE k = ?1");
            let configured = |key: &str, default: i64| {
                let found = self.conn.query_row(&sql, [key], |row| row.get(0)).optional();
                found.map(|found| found.unwrap_or(default))
            };
            let root = "SELECT rootpage FROM sqlite_schema WHERE type = 'table' AND name = ?1";
            let root = self.conn.query_row(root, [format!("{index}_config")], |row| row.get(0));
            let settings = SavedMergeSettings {
                root: root.map_err(|error| exec_error(&error))?,
                automerge: configured("automerge", 4).map_err(|error| exec_error(&error))?,
                crisismerge: configured("crisismerge", 16).map_err(|error| exec_error(&error))?,
            };
            self.configure(&quoted(index), 0, SEGMENTS_MAX)?;
            saved.push(settings);
        }
        Ok(saved)
    }

    /// Restores the merge settings at the end of the transaction.
    pub(crate) fn restore_auto_merge(
        &mut self,
        saved: &[SavedMergeSettings],
    ) -> Result<(), ExecError> {
        for settings in saved {
            let query = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage = ?1";
            let name = self.conn.query_row(query, [settings.root], |row| row.get::<_, String>(0));
            let name = name.optional().map_err(|error| exec_error(&error))?;
            // The index may have been dropped meanwhile.
            if let Some(index) = name.as_deref().and_then(|name| name.strip_suffix("_config")) {
                self.configure(&quoted(index), settings.automerge, settings.crisismerge)?;
            }
        }
        Ok(())
    }

    fn configure(&self, index: &str, automerge: i64, crisismerge: i64) -> Result<(), ExecError> {
        self.set_capture_mode(CaptureMode::All);
        let sql = format!(
            "INSERT INTO main.{index}({index}, rank)
             VALUES('automerge', {automerge}), ('crisismerge', {crisismerge})"
        );
        let result = self.conn.execute(&sql, []);
        self.set_capture_mode(CaptureMode::Off);
        result.map_err(|error| exec_error(&error))?;
        self.check_capture()
    }
}

/// The saved settings of a full-text index whose automatic merging is disabled.
#[derive(Debug)]
pub(crate) struct SavedMergeSettings {
    /// The root page of its config table, which identifies the index across renames.
    root: i64,
    /// The configured value, or the FTS5 default.
    automerge: i64,
    crisismerge: i64,
}

/// Adds advice to a "too large" error that involves a full-text index.
pub(crate) fn with_fts_advice(mut error: SqlError, indexes: &[String]) -> SqlError {
    if let Some(index) = indexes.first() {
        let name = quoted(index);
        error.message = format!(
            "transaction is too large: its changes, including those to the full-text index \
             {index}, exceed the size limit; split it into smaller transactions. \
             Instead of 'optimize', merge in steps, one per transaction: INSERT INTO \
             {name}({name}, rank) VALUES('merge', -300), or for FTS4 {name}({name}) \
             VALUES('merge=300,2'). Instead of 'rebuild', index one range of rows per \
             transaction: INSERT INTO {name}(rowid, …) SELECT rowid, … WHERE rowid BETWEEN … AND …"
        );
    }
    error
}
