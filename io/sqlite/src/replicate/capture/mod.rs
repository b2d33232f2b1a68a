//! Change capture: records the row changes of a batch as effects while it runs.
//!
//! Every row change passes through [`Capture::on_row_change`] in order, whether it comes from the
//! statement, a trigger, a cascade, REPLACE or a virtual table's shadow tables.
//! [`Capture::begin_transaction`] and [`Capture::rollback_to`] mirror SQLite's savepoints and
//! discard changes that were rolled back. A change that arrives while capture is off makes the
//! commit fail, because it would not be replicated.
//!
//! The first transaction that writes in a batch may outgrow a log entry. Its effects then move to a
//! [`Spool`] file as they are captured.

mod feed;
mod row;
mod touched;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_engine::feed::{Definition, Recorder, RecorderMark};
use quorate_engine::{SqlLimits, Touched};
use quorate_sql::{SqlError, SqlErrorKind};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _};

pub(crate) use self::touched::row_fingerprint;
use super::effects::{self, RowKey};
use super::spool::{CapturedEffects, Spool};
use super::tables::{TableError, TableInfo, quoted};
use crate::errors::database_too_large;
use crate::execute::brief::cut_short_error;
use crate::execute::watch::StatementWatch;
use crate::ffi::preupdate::{ChangeKind, RowChange, ValueUnavailable};
use crate::ffi::{brief, memory};
use crate::files::temp::data_space_shortage;
use feed::FeedCapture;
use row::{encoded, old_value, put_delete, put_insert, put_update, replaces_stale_value};

/// Once effects are being spooled, they are written in blocks of this size.
const SPILL_BYTES: usize = 256 * 1024;

/// Which row changes are recorded.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum CaptureMode {
    /// No change is expected. Any change is a stray and fails the commit.
    #[default]
    Off,
    /// Every change is recorded.
    All,
    /// Changes are ignored, for example because followers reproduce them by running the statement.
    Ignore,
    /// These tables are being dropped: the one that the statement names, then its shadow tables.
    /// Changes to them are ignored, and a change to any other user table fails the statement.
    Dropping(Vec<String>),
}

/// A savepoint in the captured effects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CaptureMark {
    length: u64,
    declared: usize,
    first_number: usize,
    needs_normalizing: bool,
    feed: RecorderMark,
}

/// Why the captured effects are invalid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CaptureError {
    /// Reading the row has exceeded a memory budget.
    Memory,
    /// The table cannot be replicated, or its schema cannot be read.
    Table(String),
    /// The effects exceed their size limit, or cannot be spooled.
    Overflow(SqlError),
}

/// A row whose BLOB is being written in place, as full-text indexes do. Only its old content is
/// known.
struct BlobWrite {
    table: Arc<TableInfo>,
    rowid: i64,
    /// The old values, encoded as in effects.
    old: Vec<Vec<u8>>,
    checksum: u32,
}

/// The effects of the batch that is being executed.
#[derive(Default)]
pub(crate) struct Capture {
    pub(crate) mode: CaptureMode,
    effects: Spool,
    /// The directory for the spool file.
    dir: PathBuf,
    /// Aborts the running statement when its effects exceed the limit.
    watch: Option<Arc<StatementWatch>>,
    limits: SqlLimits,
    /// The size of the effects when the current transaction began.
    transaction_start: u64,
    /// Whether the current transaction may exceed a log entry.
    may_spool: bool,
    tables: HashMap<Box<str>, Arc<TableInfo>>,
    /// The tables declared so far, in order.
    declared: Vec<Box<str>>,
    /// The position in `declared` of table number zero. Each script restarts the numbers.
    first_number: usize,
    capture_error: Option<CaptureError>,
    stray: Option<String>,
    blob_write: Option<BlobWrite>,
    inserted: bool,
    /// The tables whose `…_data` or `…_segments` table the current transaction wrote. FTS5 and FTS4
    /// store their segments there.
    fts_tables: Vec<String>,
    /// In a workspace: what the current step has written.
    touched: Option<Touched>,
    /// The names of the virtual tables.
    pub(crate) virtual_tables: Vec<String>,
    pub(crate) feed: FeedCapture,
    scratch: Vec<u8>,
    needs_normalizing: bool,
    /// The size of a row that cannot fit into the database's quota.
    row_limit: Option<u64>,
}

impl Capture {
    pub(crate) fn new(watch: Arc<StatementWatch>, dir: PathBuf) -> Self {
        Self { watch: Some(watch), dir, ..Self::default() }
    }

    /// Starts capturing a batch under `limits`, and discards whatever was captured before.
    pub(crate) fn start(&mut self, limits: &SqlLimits) {
        self.limits = *limits;
        self.discard();
        self.transaction_start = self.effects.len();
        self.may_spool = limits.spool_bytes > 0;
        self.declared.clear();
        self.first_number = 0;
        self.needs_normalizing = false;
        self.capture_error = None;
        self.blob_write = None;
        self.fts_tables.clear();
        self.mode = CaptureMode::Off;
    }

    /// Sets the copy's feed. Call before a transaction has changed anything.
    pub(crate) fn set_feed(&mut self, definition: Option<Definition>) {
        self.feed.set_definition(definition);
        self.feed.begin_transaction(self.limits.room_bytes);
    }

    /// Makes a statement fail for its quota if it writes a row of more than `bytes`. The hook sees
    /// a row before SQLite stores the row, and would otherwise spool an oversized row first.
    pub(crate) fn set_row_limit(&mut self, bytes: Option<u64>) {
        self.row_limit = bytes;
    }

    /// Whether nothing was captured in this batch.
    pub(crate) fn is_empty(&self) -> bool {
        self.effects.len() <= 1
    }

    /// Whether neither the effects nor the feed's events have a spool file.
    pub(crate) fn is_in_memory(&mut self) -> bool {
        !self.effects.has_file() && !self.feed.recorder.buffer().has_file()
    }

    /// Drops the effects and their spool file.
    pub(crate) fn discard(&mut self) {
        self.effects.truncate(0);
        self.effects = Spool::from(std::mem::take(&mut self.effects.tail));
        self.effects.tail.push(effects::VERSION);
        self.feed.begin_transaction(self.limits.room_bytes);
    }

    /// Takes the captured effects. The next batch starts with a new buffer.
    pub(crate) fn take(&mut self) -> CapturedEffects {
        let exceeds_entry = self.limits.spool_bytes > 0 && self.exceeds_limit();
        let next = Vec::with_capacity(self.effects.tail.len().min(64 * 1024));
        let spool = std::mem::replace(&mut self.effects, Spool::from(next));
        CapturedEffects { spool, exceeds_entry }
    }

    /// Whether applying the batch's effects may give other generated values or index entries than
    /// executing it did. If so, [`super::normalize`] replays the batch from its effects.
    pub(crate) fn needs_normalizing(&self) -> bool {
        self.needs_normalizing
    }

    /// Ensures that the current transaction is rolled back and applied from its effects.
    pub(crate) fn require_normalizing(&mut self) {
        self.needs_normalizing = true;
    }

    /// Starts a transaction and returns the savepoint that precedes it.
    pub(crate) fn begin_transaction(&mut self) -> CaptureMark {
        self.transaction_start = self.size();
        self.may_spool = self.limits.spool_bytes > 0 && self.is_empty();
        self.fts_tables.clear();
        self.feed.begin_transaction(self.limits.room_bytes);
        self.current_mark()
    }

    /// A savepoint at the current end of the effects.
    pub(crate) fn current_mark(&self) -> CaptureMark {
        CaptureMark {
            length: self.effects.len(),
            declared: self.declared.len(),
            first_number: self.first_number,
            needs_normalizing: self.needs_normalizing,
            feed: self.feed.recorder.mark(),
        }
    }

    /// Discards everything captured after `mark`.
    pub(crate) fn rollback_to(&mut self, mark: CaptureMark) {
        self.effects.truncate(mark.length);
        self.feed.recorder.rollback_to(mark.feed);
        self.needs_normalizing = mark.needs_normalizing;
        self.capture_error = None;
        self.blob_write = None;
        self.declared.truncate(mark.declared);
        self.first_number = mark.first_number;
    }

    /// The size that the batch's effects would have in a log entry.
    pub(crate) fn size(&self) -> u64 {
        self.effects.len()
    }

    /// Whether the batch exceeds the size of a log entry.
    pub(crate) fn exceeds_limit(&self) -> bool {
        self.size() > self.limits.effect_bytes as u64
    }

    /// Whether the current transaction alone exceeds what this batch can hold.
    fn is_oversized(&self) -> bool {
        let limit = match self.may_spool {
            true if self.feed.is_writing => u64::MAX,
            true => self.limits.transaction_bytes(),
            false => self.limits.effect_bytes as u64,
        };
        self.size().saturating_sub(self.transaction_start) > limit
    }

    /// Whether the current transaction was stopped only because it is not the first in its batch.
    pub(crate) fn needs_own_batch(&self) -> bool {
        self.limits.spool_bytes > 0 && !self.may_spool && self.is_oversized()
    }

    /// Enforces the size limit and spools, after a segment has been appended.
    fn after_segment(&mut self) {
        let threshold =
            if self.effects.has_file() { SPILL_BYTES } else { self.limits.effect_bytes };
        // The segments before this one have left at most `threshold` bytes in memory.
        let row_bytes = self.effects.tail.len().saturating_sub(threshold) as u64;
        let error = if self.is_oversized() {
            Some(self.limits.too_large())
        } else if self.may_spool && self.row_limit.is_some_and(|limit| row_bytes > limit) {
            self.limits.quota_bytes.map(database_too_large)
        } else if self.may_spool && self.effects.tail.len() > threshold {
            spill(&mut self.effects, &self.dir)
        } else {
            None
        };
        if let Some(error) = error {
            self.capture_error.get_or_insert(CaptureError::Overflow(error));
        }
    }

    /// Records events that do not come from the hook. Returns whether further ones are of any use.
    pub(crate) fn record_event(&mut self, record: impl FnOnce(&mut Recorder<Spool>)) -> bool {
        record(&mut self.feed.recorder);
        self.after_event();
        self.capture_error.is_none() && !self.feed.recorder.has_overflowed()
    }

    fn after_event(&mut self) {
        let events = self.feed.recorder.buffer();
        if events.tail.len() > self.limits.effect_bytes.max(SPILL_BYTES)
            && let Some(error) = spill(events, &self.dir)
        {
            self.capture_error.get_or_insert(CaptureError::Overflow(error));
        }
    }

    /// Interrupts a statement that continues to write after an overflow.
    fn abort_if_overflowed(&self) {
        if let (Some(CaptureError::Overflow(error)), Some(watch)) =
            (&self.capture_error, &self.watch)
        {
            watch.abort_too_large(error);
        }
    }

    /// If the current transaction alone exceeds the limit, the possible indexes that it wrote.
    pub(crate) fn oversized_fts_tables(&self) -> Vec<String> {
        if self.is_oversized() { self.fts_tables.clone() } else { Vec::new() }
    }

    pub(crate) fn capture_error(&self) -> Option<&CaptureError> {
        self.capture_error.as_ref()
    }

    /// The table of a change that arrived while capture was off, if any.
    pub(crate) fn stray(&self) -> Option<&str> {
        self.stray.as_deref()
    }

    /// Whether a statement directly inserted a row since the last call.
    pub(crate) fn take_inserted(&mut self) -> bool {
        std::mem::take(&mut self.inserted)
    }

    /// Drops cached table information because the schema may have changed.
    pub(crate) fn forget_tables(&mut self) {
        self.tables.clear();
        self.feed.forget_tables();
    }

    /// Records SQL for followers to run.
    pub(crate) fn script(&mut self, sql: &str) {
        self.add(|out| effects::put_script(out, sql));
        self.first_number = self.declared.len();
        self.forget_tables();
    }

    /// Records a segment other than a row change from the hook.
    pub(crate) fn add(&mut self, put: impl FnOnce(&mut Vec<u8>)) {
        put(&mut self.effects.tail);
        self.after_segment();
    }

    /// Records an insert for an existing row that the preupdate hook did not report.
    pub(crate) fn existing_row(
        &mut self,
        table: &TableInfo,
        rowid: Option<i64>,
        values: &[ValueRef<'_>],
    ) {
        self.abort_if_overflowed();
        let number = self.table_number(table);
        self.add(|out| {
            effects::put_insert(out, number, rowid);
            values.iter().for_each(|value| effects::put_value(out, *value));
        });
    }

    /// The preupdate hook: records a row that is about to change.
    pub(crate) fn on_row_change(&mut self, row: &RowChange<'_>) {
        if row.change == ChangeKind::Insert && row.is_direct() {
            self.inserted = true;
        }
        match &self.mode {
            _ if row.is_temp => return,
            CaptureMode::Ignore => return,
            CaptureMode::Dropping(tables)
                if tables.iter().any(|t| t.eq_ignore_ascii_case(row.table)) =>
            {
                return;
            }
            _ if is_excluded(row.table) => return,
            CaptureMode::Off => {
                self.stray = Some(row.table.to_owned());
                return;
            }
            CaptureMode::Dropping(tables) if !row.table.starts_with("sqlite_") => {
                self.capture_error.get_or_insert_with(|| cascading_drop(&tables[0], row.table));
            }
            CaptureMode::All | CaptureMode::Dropping(_) => {}
        }
        self.abort_if_overflowed();
        if self.capture_error.is_none()
            && let Err(error) = self.record_change(row)
        {
            self.capture_error = Some(error);
        }
        if memory::is_overdrawn() {
            self.capture_error.get_or_insert(CaptureError::Memory);
        }
    }

    fn record_change(&mut self, row: &RowChange<'_>) -> Result<(), CaptureError> {
        if self.blob_write.is_some() {
            let conn = row.connection().map_err(|error| unreadable(row.table, &error))?;
            self.record_blob_write(&conn)?;
        }
        let table = self.table(row)?;
        self.note_touched(row, &table);
        if let Some(index) = row.table.strip_suffix("_data").or(row.table.strip_suffix("_segments"))
            && !self.fts_tables.iter().any(|known| known == index)
        {
            self.fts_tables.push(index.to_owned());
        }
        if row.is_blob_write() {
            let mut checksum = Vec::new();
            let mut old = Vec::with_capacity(table.columns.len());
            for column in &table.columns {
                let value =
                    old_value(row, column).map_err(|ValueUnavailable| CaptureError::Memory)?;
                effects::put_checksum_value(&mut checksum, value);
                old.push(encoded(value));
            }
            let checksum = crc32c::crc32c(&checksum);
            self.blob_write = Some(BlobWrite { table, rowid: row.old_rowid, old, checksum });
            return Ok(());
        }
        self.write(row, &table).map_err(|ValueUnavailable| CaptureError::Memory)?;
        self.feed.on_row_change(row, &table).map(|()| self.after_event())
    }

    /// Records the new content of a BLOB that was written in place. Call after every statement.
    pub(crate) fn flush_blob_write(&mut self, conn: &Connection) {
        if let Err(capture_error) = self.record_blob_write(conn) {
            self.capture_error.get_or_insert(capture_error);
        }
    }

    fn record_blob_write(&mut self, conn: &Connection) -> Result<(), CaptureError> {
        let Some(BlobWrite { table, rowid, old, checksum }) = self.blob_write.take() else {
            return Ok(());
        };
        let sql = format!("{} WHERE {}", table.select(), table.row_condition(1));
        let read = |row: &rusqlite::Row<'_>| {
            // rusqlite panics if SQLite cannot allocate a text that it reads.
            let value = |column| memory::unlimited(|| row.get_ref(column)).map(encoded);
            (1..=table.columns.len()).map(value).collect()
        };
        let (name, new) = (&table.name, conn.query_row(&sql, [rowid], read).optional());
        let new: Vec<Vec<u8>> =
            new.map_err(|error| unreadable(name, &error))?.ok_or_else(|| {
                let message =
                    format!("row {rowid} of table {name} was deleted without being captured");
                CaptureError::Table(message)
            })?;
        let changed: Vec<usize> =
            (0..old.len()).filter(|index| old[*index] != new[*index]).collect();
        if changed.is_empty() {
            return Ok(());
        }
        let number = self.table_number(&table);
        self.add(|out| {
            effects::put_update(out, number, &RowKey::Rowid(rowid), checksum, None, changed.len());
            for index in changed {
                effects::put_varint(out, index as u64);
                out.extend_from_slice(&new[index]);
            }
        });
        Ok(())
    }

    fn table(&mut self, row: &RowChange<'_>) -> Result<Arc<TableInfo>, CaptureError> {
        if let Some(table) = self.tables.get(row.table) {
            return Ok(Arc::clone(table));
        }
        let loaded = row
            .connection()
            .map_err(TableError::Sql)
            .and_then(|conn| TableInfo::load_for_capture(&conn, row.table));
        let table = Arc::new(loaded.map_err(|error| match error {
            TableError::Unsupported(reason) => CaptureError::Table(reason),
            TableError::Sql(error) => unreadable(row.table, &error),
        })?);
        self.tables.insert(row.table.into(), Arc::clone(&table));
        Ok(table)
    }

    fn write(&mut self, row: &RowChange<'_>, table: &TableInfo) -> Result<(), ValueUnavailable> {
        let stale = row.change == ChangeKind::Update && replaces_stale_value(row, table)?;
        self.needs_normalizing |=
            stale || (row.change != ChangeKind::Delete && table.expressions.reads_subtypes);
        let (before, declared) = (self.effects.tail.len(), self.declared.len());
        let number = self.table_number(table);
        let out = &mut self.effects.tail;
        let start = out.len();
        let result = match row.change {
            ChangeKind::Insert => put_insert(out, number, row, table),
            ChangeKind::Delete => put_delete(out, &mut self.scratch, number, row, table),
            ChangeKind::Update => put_update(out, number, row, table),
        };
        if result.is_err() || out.len() == start {
            // No change was recorded, so drop the table declaration too.
            out.truncate(before);
            self.declared.truncate(declared);
        } else {
            self.after_segment();
        }
        self.scratch.shrink_to(SPILL_BYTES);
        result
    }

    /// The number of `table` in the effects. Declares the table first if necessary.
    fn table_number(&mut self, table: &TableInfo) -> usize {
        let current = &self.declared[self.first_number..];
        if let Some(number) = current.iter().rposition(|declared| **declared == *table.name) {
            return number;
        }
        effects::put_table(
            &mut self.effects.tail,
            &table.name,
            table.columns.len(),
            table.key.len(),
        );
        self.declared.push(table.name.as_str().into());
        self.declared.len() - 1 - self.first_number
    }
}

/// Moves the bytes in memory to a file in `dir`. Returns the error for the client if that fails.
fn spill(spool: &mut Spool, dir: &Path) -> Option<SqlError> {
    if brief::cut_short() {
        return Some(cut_short_error());
    }
    data_space_shortage(spool.tail.len() as u64).map(SqlError::disk_full).or_else(|| {
        let reason = spool.spill(dir).err()?;
        let message = format!("cannot spool the transaction's changes to disk: {reason}");
        Some(SqlError::new(SqlErrorKind::Engine, 0, message))
    })
}

/// Whether a table is replicated by other means, or not at all.
fn is_excluded(table: &str) -> bool {
    table == "sqlite_sequence" || crate::files::open::is_internal_table(table)
}

/// Migration tools rebuild a table by dropping it, and assume that foreign keys are off. Outside a
/// transaction they have already committed its replacement, which would fail the next attempt. The
/// commands have no double quotes, because drivers and loggers escape them.
fn cascading_drop(parent: &str, child: &str) -> CaptureError {
    CaptureError::Table(format!(
        "DROP TABLE {parent} would delete or update rows of table {child} through a foreign key \
         action; the statement made no changes. If a migration is rebuilding the table, run it in \
         one transaction, which keeps these rows. If the tool cannot do that, have an admin turn \
         foreign keys off and drop the copy that Drizzle or Alembic has left behind: quorate sql \
         DATABASE 'PRAGMA default_foreign_keys = OFF' 'DROP TABLE IF EXISTS [__new_{parent}]' \
         'DROP TABLE IF EXISTS [_alembic_tmp_{parent}]'. Undo any other change that the migration \
         has committed, and run it again. Then turn foreign keys on: quorate sql DATABASE 'PRAGMA \
         default_foreign_keys = ON'. To apply the action instead, first run: DELETE FROM {}",
        quoted(parent)
    ))
}

fn unreadable(table: &str, error: &rusqlite::Error) -> CaptureError {
    let (code, message) = crate::errors::code_and_message(error);
    if code & 0xff == rusqlite::ffi::SQLITE_NOMEM {
        return CaptureError::Memory;
    }
    CaptureError::Table(format!(
        "cannot capture a change to table {table} because it cannot be read: {message}"
    ))
}
