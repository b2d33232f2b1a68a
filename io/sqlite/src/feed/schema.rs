//! Turns a change of the schema into events, by comparing the captured tables before and after it.
//!
//! A change of columns is described, so that consumers can repeat it on their rows. Any other way in
//! which a table gets rows without inserts, such as a rename, lists the rows.

use std::collections::BTreeMap;

use quorate_engine::feed::{ColumnOrigin, FeedSettings, RowOp, SchemaChange, Table};
use quorate_sql::{Rows, Value};

use super::tables::{FeedTable, captured_tables};
use crate::errors::ExecError;
use crate::execute::executor::Executor;

/// A statement that may change the schema.
#[derive(Clone, Copy)]
pub(crate) struct SchemaStatement<'a> {
    pub sql: &'a str,
    /// The table that it alters.
    pub altered: Option<&'a str>,
    /// Whether it may change the values in that table.
    pub rewrites: bool,
}

/// The captured tables before a statement.
struct Before {
    tables: BTreeMap<String, String>,
    altered: Option<Table>,
}

impl Executor {
    /// Calls `run`, which executes `statement`, and records the events for it.
    pub(crate) fn with_schema_events(
        &mut self,
        statement: SchemaStatement<'_>,
        run: impl FnOnce(&mut Self) -> Result<Rows, ExecError>,
    ) -> Result<Rows, ExecError> {
        let definition = self.capture().feed.definition().cloned();
        let Some(settings) = definition.as_ref().map(|it| &it.settings) else { return run(self) };
        let read = |executor: &mut Self| {
            let tables = captured_tables(&executor.conn, settings)?;
            let is_altered =
                |name: &&String| statement.altered.is_some_and(|it| it.eq_ignore_ascii_case(name));
            let altered = tables.keys().find(is_altered);
            let altered = altered.map(|name| FeedTable::load(&executor.conn, name)).transpose()?;
            Ok(Before { tables, altered: altered.map(|table| table.described) })
        };
        let before = self.as_internal(|executor| executor.try_sql(read))?;
        let text = self.as_internal(Self::schema_text)?;
        let rows = run(self)?;
        if self.as_internal(Self::schema_text)? != text {
            let record = |executor: &mut Self| executor.record_schema(statement, settings, &before);
            self.as_internal(|executor| executor.try_sql(record))?;
        }
        self.check_capture().map(|()| rows)
    }

    /// Unlike the schema's version, this stays the same if a statement finds nothing to do.
    fn schema_text(&mut self) -> Result<Vec<Vec<u8>>, ExecError> {
        self.try_sql(|executor| {
            let sql = "SELECT CAST(sql AS BLOB) FROM main.sqlite_schema WHERE sql NOTNULL";
            executor.conn.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
        })
    }

    fn record_schema(
        &self,
        statement: SchemaStatement<'_>,
        settings: &FeedSettings,
        before: &Before,
    ) -> rusqlite::Result<()> {
        let after = captured_tables(&self.conn, settings)?;
        let start = self.capture().feed.recorder.mark();
        let record = |table, reload, origins, changes_rows| {
            let sql = statement.sql.trim().to_owned();
            let change = SchemaChange { sql, table, reload, origins, changes_rows };
            self.capture().record_event(|recorder| recorder.schema(&change));
        };
        for name in before.tables.keys().filter(|name| !after.contains_key(*name)) {
            let (columns, key, rowid) = Default::default();
            record(Some(Table { name: name.clone(), columns, key, rowid }), true, Vec::new(), true);
        }
        for name in after.keys() {
            let old = before.altered.as_ref().filter(|old| old.name == *name);
            if old.is_none() && before.tables.contains_key(name) {
                continue;
            }
            let table = FeedTable::load(&self.conn, name)?;
            let new = &table.described;
            if !statement.rewrites
                && let Some(old) = old
            {
                let origins = self.origins(old, &table)?;
                let changes_rows = new.columns.len() < old.columns.len()
                    || origins.iter().any(|(_, it)| *it != ColumnOrigin::Added(Value::Null));
                record(Some(new.clone()), false, origins, changes_rows);
                continue;
            }
            record(Some(new.clone()), true, Vec::new(), old.is_some());
            let op = if statement.altered.is_some() { RowOp::Read } else { RowOp::Insert };
            table.scan(&self.conn, |row| {
                self.capture().record_event(|recorder| recorder.existing(table.of_rows(), op, row))
            })?;
        }
        if settings.tables.is_empty() && self.capture().feed.recorder.mark() == start {
            record(None, false, Vec::new(), false);
        }
        Ok(())
    }

    /// Where the columns that `old` lacks come from. One statement adds or renames one at most.
    fn origins(
        &self,
        old: &Table,
        table: &FeedTable,
    ) -> rusqlite::Result<Vec<(usize, ColumnOrigin)>> {
        let columns = &table.described.columns;
        let is_new = |at: &usize| old.columns.iter().all(|it| it.name != columns[*at].name);
        let Some(at) = (0..columns.len()).find(is_new) else { return Ok(Vec::new()) };
        if let Some(column) = old.columns.get(at) {
            return Ok(vec![(at, ColumnOrigin::Renamed(column.name.clone()))]);
        }
        let mut value = Value::Null;
        table.scan(&self.conn, |row| {
            value = row.values[at].into();
            false
        })?;
        Ok(vec![(at, ColumnOrigin::Added(value))])
    }
}
