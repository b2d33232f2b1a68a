//! The pragmas that tune a connection. A server accepts and ignores them, so an empty database in this process keeps
//! their values, and they read back as on a file.

use quorate_sql::Value;
use quorate_sql::limits::MMAP_BYTES_MAX;

use crate::error::Result;
use crate::ffi::system::Scratch;

#[rustfmt::skip]
pub(crate) const SETTINGS: [&str; 17] = [
    "analysis_limit", "automatic_index", "busy_timeout", "cache_size", "cache_spill", "cell_size_check",
    "checkpoint_fullfsync", "empty_result_callbacks", "fullfsync", "journal_size_limit", "mmap_size",
    "soft_heap_limit", "synchronous", "temp_store", "threads", "wal_autocheckpoint", "writable_schema",
];

/// A connection's values of [`SETTINGS`].
#[derive(Default)]
pub(crate) struct Settings {
    keeper: Option<Scratch>,
    /// A database in memory has no such value.
    mmap_size: i64,
    pub(crate) is_schema_writable: bool,
    /// Whether `sqlite3_exec` calls its callback for a statement without rows.
    pub(crate) reports_empty_results: bool,
}

impl Settings {
    /// Runs `sql`, which is the pragma `name` with the `value`.
    pub(crate) fn run(
        &mut self,
        sql: &str,
        name: &str,
        value: Option<&str>,
    ) -> Result<Vec<Vec<Value>>> {
        if name == "mmap_size" {
            let size = value.map(|it| it.parse::<i64>().unwrap_or(0).clamp(0, MMAP_BYTES_MAX));
            self.mmap_size = size.unwrap_or(self.mmap_size);
            return Ok(vec![vec![Value::Integer(self.mmap_size)]]);
        }
        let keeper = self.keeper.take().map_or_else(|| Scratch::open(":memory:"), Ok)?;
        let keeper = self.keeper.insert(keeper);
        let rows = keeper.query(sql, &[])?;
        let is_on = |pragma| keeper.query(pragma, &[]).map(|rows| rows == [[Value::Integer(1)]]);
        self.is_schema_writable = is_on("PRAGMA writable_schema")?;
        self.reports_empty_results = is_on("PRAGMA empty_result_callbacks")?;
        Ok(rows)
    }
}
