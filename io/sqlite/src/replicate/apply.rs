//! Applies effects: repeats the owner's row changes, in the same order.
//!
//! Triggers, foreign keys and CHECK constraints are disabled, because the owner has already
//! evaluated them. STORED generated columns get the owner's values. A row that is missing, already
//! exists or has unexpected values means that the copies have diverged, and stops the copy.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_engine::{Effect, Fault, MetadataRecord};
use quorate_sql::{Position, SqlErrorKind};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error};

use super::catalog::{BUMP_VERSION, RELOAD};
use super::effects::{DecodeError, RowKey, Segment, SegmentStream, Statistics};
use super::spool::Spool;
use super::tables::{TableError, TableInfo, quoted};
use super::{effects, sequences};
use crate::auto_vacuum::AutoVacuum;
use crate::errors::{ExecError, apply_fault, exec_error, fault, refusal};
use crate::execute::authorizer::STATISTICS;
use crate::execute::watch::STEPS;
use crate::ffi::{assign_stored_columns, memory};
use crate::files::open::{BEGIN_IMMEDIATE, COMMIT, Meta, ROLLBACK, run, write_meta, write_records};
use crate::vacuum::{PendingVacuum, release_pages};

/// Lists the tables with a foreign key whose child or parent column is generated.
const CHILDREN_OF_GENERATED_KEYS: &str = r#"
    SELECT DISTINCT t.name FROM sqlite_schema t, pragma_foreign_key_list(t.name) k
    WHERE t.type = 'table' AND (
        k."from" IN (SELECT name FROM pragma_table_xinfo(t.name) WHERE hidden > 1)
        OR k."to" COLLATE NOCASE IN (SELECT name FROM pragma_table_xinfo(k."table") WHERE hidden > 1))"#;

/// The bytes of spooled effects that are staged at a time.
const BLOCK_BYTES: usize = 1024 * 1024;

/// The connection that applies effects, and its cached table information.
pub(crate) struct Applier {
    pub(crate) conn: Connection,
    tables: HashMap<Box<str>, Arc<TargetTable>>,
    /// Cached result of [`CHILDREN_OF_GENERATED_KEYS`].
    children_of_generated_keys: Option<Vec<String>>,
    /// Whether the open transaction has changed the statistics tables.
    statistics_changed: bool,
}

/// The progress of applying one batch's effects, which may arrive in parts.
pub(crate) struct ApplyStream {
    /// The copy's settings after the segments so far.
    pub(crate) meta: Meta,
    pub(crate) applied: ApplySummary,
    segments: SegmentStream,
    targets: Vec<Arc<TargetTable>>,
}

impl ApplyStream {
    pub(crate) fn new(meta: Meta) -> Self {
        Self {
            meta,
            applied: ApplySummary::default(),
            segments: SegmentStream::default(),
            targets: Vec::new(),
        }
    }

    /// Checks that the effects ended at a segment boundary.
    pub(crate) fn check_complete(&self) -> Result<(), ApplyError> {
        Ok(self.segments.check_complete()?)
    }
}

/// A table with the SQL text of the statements that modify it.
struct TargetTable {
    table: TableInfo,
    insert: String,
    delete: String,
    select: String,
}

/// Why an entry cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("the entry conflicts with the copy's content: {0}")]
    Conflict(String),
    #[error(transparent)]
    Undecodable(#[from] DecodeError),
    #[error(transparent)]
    Sql(#[from] Error),
}

/// The fault for a failure to apply the entry at `at`.
pub(crate) fn entry_fault(failure: ApplyError, at: Position) -> Fault {
    match failure {
        ApplyError::Conflict(reason) => Fault::Conflict { at, reason },
        ApplyError::Undecodable(DecodeError(reason)) => {
            Fault::Unreadable { at, reason: reason.into() }
        }
        ApplyError::Sql(error) => apply_fault(&error, at),
    }
}

/// What applied entries changed besides rows.
#[derive(Default)]
pub(crate) struct ApplySummary {
    /// The schema may have changed.
    pub(crate) schema_changed: bool,
    /// The file is to be rebuilt with this mode.
    pub(crate) vacuum: Option<AutoVacuum>,
}

impl Applier {
    pub(crate) fn new(conn: Connection) -> rusqlite::Result<Self> {
        assign_stored_columns(&conn, true)?;
        Ok(Self {
            conn,
            tables: HashMap::new(),
            children_of_generated_keys: None,
            statistics_changed: false,
        })
    }

    /// Interrupts and rolls back any apply once `closing` is set. The entries remain in the log.
    pub(crate) fn interrupt_on(&mut self, closing: Arc<AtomicBool>) -> rusqlite::Result<()> {
        self.conn.progress_handler(STEPS, Some(move || closing.load(Ordering::Relaxed)))
    }

    /// Simulates a full disk.
    #[cfg(test)]
    pub(crate) fn limit_pages(&self, pages: u32) {
        let sql = format!("PRAGMA max_page_count = {pages}");
        self.conn.query_row(&sql, [], |_| Ok(())).expect("the pragma returns a row");
    }

    /// Drops everything that was cached from the schema.
    fn forget_schema(&mut self) {
        self.tables.clear();
        self.children_of_generated_keys = None;
        self.conn.flush_prepared_statement_cache();
    }

    /// Reloads the schema after another connection changed it. SQLite reloads only when a statement
    /// runs, and a DDL statement could fail before that, while being compiled against the old
    /// schema.
    pub(crate) fn read_schema(&mut self) -> rusqlite::Result<()> {
        self.forget_schema();
        self.conn.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))
    }

    /// Applies the entries, `records` and `meta` in one transaction.
    ///
    /// # Errors
    /// No entry was applied, unless the commit itself failed, in which case all may have been.
    pub(crate) fn apply(
        &mut self,
        entries: &[&Effect],
        records: &[MetadataRecord],
        meta: &mut Meta,
    ) -> Result<ApplySummary, Fault> {
        run(&self.conn, BEGIN_IMMEDIATE).map_err(fault)?;
        let mut applied = ApplySummary::default();
        let result = entries
            .iter()
            .try_for_each(|entry| self.apply_entry(entry, meta, &mut applied))
            .and_then(|()| self.commit(meta, records));
        if result.is_err() && !self.conn.is_autocommit() {
            // Report only the first error. Closing the connection also rolls back.
            let _ = run(&self.conn, ROLLBACK);
        }
        result.map(|()| applied)
    }

    /// Applies the owner's own effects. The transaction stays open, even after an error, until
    /// [`Self::commit`] or [`Self::rollback`].
    pub(crate) fn stage(
        &mut self,
        effects: &Spool,
        meta: Meta,
        ignore_checks: bool,
    ) -> Result<ApplyStream, ExecError> {
        run(&self.conn, BEGIN_IMMEDIATE).map_err(fault)?;
        let mut stream = ApplyStream::new(meta);
        // Generated values may differ from the ones that the executor checked.
        let violations =
            self.generated_key_violations(&meta).map_err(|error| exec_error(&error))?;
        self.ignore_checks(ignore_checks)?;
        let result = self.stage_blocks(effects, &mut stream);
        self.ignore_checks(true)?;
        result?;
        if self.generated_key_violations(&stream.meta).map_err(|error| exec_error(&error))?
            > violations
        {
            let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
            let message = Some("FOREIGN KEY constraint failed".to_owned());
            return Err(exec_error(&Error::SqliteFailure(code, message)));
        }
        Ok(stream)
    }

    fn stage_blocks(&mut self, effects: &Spool, stream: &mut ApplyStream) -> Result<(), ExecError> {
        let spool_fault = |error| Fault::Io(format!("cannot access the spooled effects: {error}"));
        for offset in (0..effects.len()).step_by(BLOCK_BYTES) {
            let block = effects.read(offset, BLOCK_BYTES).map_err(spool_fault)?;
            self.feed(stream, &block).map_err(|failure| match failure {
                ApplyError::Sql(error) => exec_error(&error),
                ApplyError::Conflict(reason) => refusal(SqlErrorKind::Engine, reason),
                ApplyError::Undecodable(DecodeError(reason)) => {
                    refusal(SqlErrorKind::Engine, reason)
                }
            })?;
        }
        Ok(())
    }

    /// Counts the violations in tables whose foreign keys involve generated columns. Enforcing the
    /// keys while applying instead would run their actions a second time.
    fn generated_key_violations(&mut self, meta: &Meta) -> rusqlite::Result<i64> {
        if !meta.foreign_keys {
            return Ok(0);
        }
        if self.children_of_generated_keys.is_none() {
            let mut query = self.conn.prepare(CHILDREN_OF_GENERATED_KEYS)?;
            let names = query.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
            self.children_of_generated_keys = Some(names);
        }
        let count = "SELECT count(*) FROM pragma_foreign_key_check(?)";
        let tables = self.children_of_generated_keys.iter().flatten();
        tables.map(|name| self.conn.query_row(count, [name], |row| row.get::<_, i64>(0))).sum()
    }

    fn ignore_checks(&self, ignore: bool) -> Result<(), Fault> {
        self.conn.pragma_update(None, "ignore_check_constraints", ignore).map_err(fault)
    }

    /// Commits the open transaction together with `meta` and `records`.
    pub(crate) fn commit(&mut self, meta: &Meta, records: &[MetadataRecord]) -> Result<(), Fault> {
        if std::mem::take(&mut self.statistics_changed) {
            // Other connections load the statistics only with the schema.
            self.conn.execute_batch(BUMP_VERSION).map_err(fault)?;
        }
        write_meta(&self.conn, meta)
            .and_then(|()| write_records(&self.conn, records))
            .and_then(|()| run(&self.conn, COMMIT))
            .map_err(fault)
    }

    /// Rolls back the open transaction, if any, and forgets its schema changes.
    pub(crate) fn rollback(&mut self) -> Result<(), Fault> {
        if !self.conn.is_autocommit() {
            run(&self.conn, ROLLBACK).map_err(fault)?;
        }
        self.forget_schema();
        // A script that failed may have left these on.
        let reset =
            format!("{RELOAD}; PRAGMA legacy_alter_table = OFF; PRAGMA secure_delete = OFF");
        self.conn.execute_batch(&reset).map_err(fault)
    }

    fn apply_entry(
        &mut self,
        entry: &Effect,
        meta: &mut Meta,
        applied: &mut ApplySummary,
    ) -> Result<(), Fault> {
        let mut stream = ApplyStream::new(Meta { at: entry.at, ..*meta });
        self.feed(&mut stream, &entry.effects)
            .and_then(|()| stream.check_complete())
            .map_err(|failure| entry_fault(failure, entry.at))?;
        *meta = stream.meta;
        applied.schema_changed |= stream.applied.schema_changed;
        applied.vacuum = stream.applied.vacuum.or(applied.vacuum);
        Ok(())
    }

    /// Applies the segments that `bytes` complete, in the open transaction.
    pub(crate) fn feed(
        &mut self,
        stream: &mut ApplyStream,
        bytes: &[u8],
    ) -> Result<(), ApplyError> {
        let ApplyStream { meta, applied, segments, targets } = stream;
        let apply = |segment: Segment<'_>| {
            match segment {
                Segment::Table { name, columns, key_columns } => {
                    self.statistics_changed |= STATISTICS.contains(&name);
                    targets.push(self.target(name, columns, key_columns)?);
                }
                Segment::Insert { table, rowid, values } => {
                    let values = values.iter().copied();
                    self.write_row(&target(targets, table)?.insert, rowid, values, None)?;
                }
                Segment::Delete { table, key, checksum } => {
                    let target = target(targets, table)?;
                    self.verify_row(target, &key, checksum)?;
                    require_one_row(self.write_row(&target.delete, None, [], Some(&key))?, target)?;
                }
                Segment::Update { table, key, checksum, rowid, values } => {
                    let target = target(targets, table)?;
                    self.verify_row(target, &key, checksum)?;
                    let sql = target.update(rowid.is_some(), &values);
                    let values = values.iter().map(|(_, value)| *value);
                    require_one_row(self.write_row(&sql, rowid, values, Some(&key))?, target)?;
                }
                Segment::Script(sql) => {
                    targets.clear();
                    self.forget_schema();
                    self.run_script(sql)?;
                    applied.schema_changed = true;
                }
                Segment::Sequences { all, names } => sequences::apply(&self.conn, all, &names)?,
                Segment::ForeignKeys(on) => meta.foreign_keys = on,
                Segment::Vacuum(mode) => {
                    if let Some(path) = self.conn.path() {
                        PendingVacuum::record(path.as_ref(), mode);
                    }
                    applied.vacuum = Some(mode);
                }
                Segment::ReleasePages(pages) => _ = release_pages(&self.conn, pages)?,
                Segment::Statistics(tables) => {
                    self.apply_statistics(&tables)?;
                    applied.schema_changed = true;
                }
            }
            Ok(())
        };
        memory::internal(|| segments.feed(bytes, apply))
    }

    /// A script that rewrites rows computes their STORED columns, as it did on the owner.
    fn run_script(&self, sql: &str) -> rusqlite::Result<()> {
        assign_stored_columns(&self.conn, false)?;
        let result = self.conn.execute_batch(sql);
        assign_stored_columns(&self.conn, true).and(result)
    }

    fn target(
        &mut self,
        name: &str,
        columns: usize,
        key_columns: usize,
    ) -> Result<Arc<TargetTable>, ApplyError> {
        let target = match self.tables.get(name) {
            Some(target) => Arc::clone(target),
            None => {
                let target = Arc::new(TargetTable::load(&self.conn, name)?);
                self.tables.insert(name.into(), Arc::clone(&target));
                target
            }
        };
        let table = &target.table;
        if table.columns.len() != columns || table.key.len() != key_columns {
            return Err(ApplyError::Conflict(format!(
                "table {name} has {} columns and {} key columns, but the owner's had {columns} \
                 and {key_columns}",
                table.columns.len(),
                table.key.len()
            )));
        }
        Ok(target)
    }

    /// Runs `sql` with the parameters `rowid`, `values` and `key`, in that order. Returns the
    /// number of changed rows.
    fn write_row<'v>(
        &self,
        sql: &str,
        rowid: Option<i64>,
        values: impl IntoIterator<Item = ValueRef<'v>>,
        key: Option<&RowKey<'_>>,
    ) -> rusqlite::Result<usize> {
        let mut statement = self.conn.prepare_cached(sql)?;
        let mut number = 1;
        for value in rowid.map(ValueRef::Integer).into_iter().chain(values) {
            statement.raw_bind_parameter(number, value)?;
            number += 1;
        }
        key.map_or(Ok(()), |key| bind_key(&mut statement, number, key))?;
        statement.raw_execute()
    }

    /// Checks that the row has the values that it had on the owner.
    fn verify_row(
        &self,
        target: &TargetTable,
        key: &RowKey<'_>,
        expected: u32,
    ) -> Result<(), ApplyError> {
        let mut statement = self.conn.prepare_cached(&target.select)?;
        bind_key(&mut statement, 1, key)?;
        let mut rows = statement.raw_query();
        let Some(row) = rows.next()? else { return Err(missing_row(target)) };
        let first = usize::from(target.table.rowid.is_some());
        let mut bytes = Vec::with_capacity(64);
        for column in first..first + target.table.columns.len() {
            effects::put_checksum_value(&mut bytes, row.get_ref(column)?);
        }
        if crc32c::crc32c(&bytes) == expected {
            return Ok(());
        }
        let name = &target.table.name;
        Err(ApplyError::Conflict(format!(
            "the row of table {name} with the entry's key has different values than on the owner"
        )))
    }

    fn apply_statistics(&mut self, tables: &[Statistics<'_>]) -> Result<(), ApplyError> {
        self.forget_schema();
        self.statistics_changed = true;
        // Creates the statistics tables if they are missing. The rows it inserts are deleted below.
        self.conn.execute_batch("ANALYZE _quorate_meta")?;
        for Statistics { table, rows } in tables {
            if !STATISTICS.contains(table) {
                return Err(ApplyError::Conflict(format!("{table} is not a statistics table")));
            }
            self.conn.execute(&format!("DELETE FROM main.{}", quoted(table)), [])?;
            let loaded = TargetTable::load(&self.conn, table)?;
            for (rowid, values) in rows {
                if values.len() != loaded.table.columns.len() {
                    return Err(ApplyError::Conflict(format!(
                        "{table} has different columns than on the owner"
                    )));
                }
                self.write_row(&loaded.insert, Some(*rowid), values.iter().copied(), None)?;
            }
        }
        self.conn.execute_batch("ANALYZE sqlite_schema")?;
        // ANALYZE creates every statistics table that this SQLite build supports. The owner's file
        // may lack some, for example if another build analyzed it.
        for table in
            STATISTICS.iter().filter(|table| tables.iter().all(|stats| stats.table != **table))
        {
            self.conn.execute_batch(&format!("DROP TABLE IF EXISTS main.{table}"))?;
        }
        Ok(())
    }
}

impl TargetTable {
    fn load(conn: &Connection, name: &str) -> Result<Self, ApplyError> {
        let table = TableInfo::load(conn, name).map_err(|error| match error {
            TableError::Sql(Error::QueryReturnedNoRows) => {
                ApplyError::Conflict(format!("table {name} does not exist"))
            }
            TableError::Sql(error) => ApplyError::Sql(error),
            TableError::Unsupported(reason) => ApplyError::Conflict(reason),
        })?;
        let target = quoted(&table.name);
        let mut names: Vec<&str> = Vec::with_capacity(table.columns.len() + 1);
        names.extend(table.rowid.as_deref());
        names.extend(table.columns.iter().map(|column| column.name.as_str()));
        let placeholders = vec!["?"; names.len()].join(", ");
        let (condition, names) = (table.row_condition(1), names.join(", "));
        Ok(Self {
            insert: format!("INSERT OR ABORT INTO main.{target}({names}) VALUES({placeholders})"),
            delete: format!("DELETE FROM main.{target} WHERE {condition}"),
            select: format!("{} WHERE {condition}", table.select()),
            table,
        })
    }

    fn update(&self, rowid: bool, values: &[(usize, ValueRef<'_>)]) -> String {
        let mut sets = Vec::with_capacity(values.len() + 1);
        if rowid && let Some(name) = &self.table.rowid {
            sets.push(format!("{name} = ?"));
        }
        for (column, _) in values {
            sets.push(format!("{} = ?", self.table.columns[*column].name));
        }
        let condition = self.table.row_condition(sets.len() + 1);
        let (table, sets) = (quoted(&self.table.name), sets.join(", "));
        format!("UPDATE OR ABORT main.{table} SET {sets} WHERE {condition}")
    }
}

fn target(targets: &[Arc<TargetTable>], number: usize) -> Result<&TargetTable, ApplyError> {
    let undeclared = DecodeError("a row refers to an undeclared table");
    Ok(targets.get(number).ok_or(undeclared)?)
}

fn bind_key(
    statement: &mut rusqlite::Statement<'_>,
    first: usize,
    key: &RowKey<'_>,
) -> rusqlite::Result<()> {
    match key {
        RowKey::Rowid(rowid) => statement.raw_bind_parameter(first, rowid),
        RowKey::Columns(values) => values
            .iter()
            .enumerate()
            .try_for_each(|(nth, value)| statement.raw_bind_parameter(first + nth, value)),
    }
}

fn require_one_row(changed: usize, target: &TargetTable) -> Result<(), ApplyError> {
    if changed == 1 { Ok(()) } else { Err(missing_row(target)) }
}

/// A fault never gives the key of a row, not even its rowid, which may be an `INTEGER PRIMARY KEY`. The
/// log and the status show faults to users who may read no data.
fn missing_row(target: &TargetTable) -> ApplyError {
    ApplyError::Conflict(format!("table {} has no row with the entry's key", target.table.name))
}
