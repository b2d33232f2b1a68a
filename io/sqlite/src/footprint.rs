//! Measures the disk space that a transaction takes, and returns the space of the WAL.

use quorate_engine::{ExecuteResult, Fault, Footprint, SqlLimits, Trimmed};
use rusqlite::Connection;

use super::SqliteEngine;
use super::errors::{ExecError, exec_error, fault};
use super::ffi::{memory, take_spilled_pages};

/// The header that precedes each page in the WAL.
const FRAME_HEADER_BYTES: u64 = 24;
/// The pages that a commit changes for the copy's position and its session records.
const COMMIT_PAGES: u64 = 4;

/// The sizes of a database as a connection sees it, in bytes.
pub(super) struct Sizes {
    pub(super) page: u64,
    pub(super) file: u64,
    pub(super) free: u64,
}

impl Sizes {
    fn of(conn: &Connection) -> Result<Self, Fault> {
        Self::read(conn).map_err(fault)
    }

    pub(super) fn read(conn: &Connection) -> rusqlite::Result<Self> {
        let read = |pragma: &str| {
            let value = conn.pragma_query_value(Some("main"), pragma, |row| row.get::<_, i64>(0));
            value.map(i64::unsigned_abs)
        };
        let page = read("page_size")?;
        Ok(Self { page, file: read("page_count")? * page, free: read("freelist_count")? * page })
    }

    pub(super) fn used(&self) -> u64 {
        self.file.saturating_sub(self.free)
    }
}

impl SqliteEngine {
    /// Starts to count the disk space of a transaction.
    pub(super) fn begin_footprint(&mut self) {
        self.syncer.note_wal_size();
        take_spilled_pages(&self.executor.conn);
        take_spilled_pages(&self.applier.conn);
    }

    /// Measures the open transaction if `limits` require that, or if the transaction has outgrown
    /// the cache. A transaction for whose pages the disk has no room is rolled back, and fails.
    pub(super) fn with_footprint(
        &mut self,
        executed: ExecuteResult,
        limits: &SqlLimits,
    ) -> Result<ExecuteResult, Fault> {
        let conn = if self.staged.is_some() { &self.applier.conn } else { &self.executor.conn };
        let spilled = take_spilled_pages(conn);
        if executed.effects.is_empty() || spilled == 0 && !limits.measures_footprint {
            return Ok(executed);
        }
        // SQLite does not count changed pages until it writes them. Only a limited call is kept
        // from using the space that is reserved for the logs.
        let flushed = memory::internal(|| conn.cache_flush());
        match flushed.map_err(|error| (exec_error(&error), error)) {
            Ok(()) => {}
            Err((ExecError::Sql(error), _)) if error.is_disk_full() => {
                self.discard_transaction()?;
                let outcomes = vec![Err(error).into(); executed.outcomes.len().max(1)];
                return Ok(ExecuteResult::without_effects(outcomes));
            }
            Err((_, error)) => return Err(fault(error)),
        }
        let pages = spilled + take_spilled_pages(conn);
        let (before, after) = (Sizes::of(&self.viewer)?, Sizes::of(conn)?);
        let frame = after.page + FRAME_HEADER_BYTES;
        let footprint = Footprint {
            // A page that is spilled twice takes one frame.
            wal_bytes: (pages * frame).min(self.syncer.wal_bytes()) + COMMIT_PAGES * frame,
            growth_bytes: after.file.saturating_sub(before.file),
            enlarges: after.file > before.file && after.used() > before.used(),
            free_page_bytes: after.free,
        };
        Ok(ExecuteResult { footprint: Some(footprint), ..executed })
    }

    pub(super) fn trim_wal(&mut self) -> Result<Trimmed, Fault> {
        self.syncer.truncate_idle_wal()?;
        let free_page_bytes = Sizes::of(&self.viewer)?.free;
        Ok(Trimmed { is_complete: self.syncer.wal_bytes() == 0, free_page_bytes })
    }
}
