//! The tables that a feed captures, and their rows in its form.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_engine::feed::{ColumnType, FeedSettings, Field, RowImage, Table, TableColumn};
use rusqlite::Connection;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;

use crate::ffi::memory;
use crate::files::open::COLUMNS_MAX;
use crate::replicate::tables::{Column, TableError, TableInfo};

/// Omits views, and virtual, shadow, temporary and internal tables.
const ORDINARY: &str = "schema = 'main' AND type = 'table' \
    AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name NOT GLOB '_quorate*'";

/// The `CREATE TABLE` statement of each captured table, by name.
pub(super) fn captured_tables(
    conn: &Connection,
    settings: &FeedSettings,
) -> rusqlite::Result<BTreeMap<String, String>> {
    let mut statement = conn.prepare(&format!(
        "SELECT name, sql FROM main.sqlite_schema
         WHERE type = 'table' AND name IN (SELECT name FROM pragma_table_list WHERE {ORDINARY})"
    ))?;
    let tables = statement.query_map([], |row| row.try_into())?;
    let mut tables: BTreeMap<String, String> = tables.collect::<Result<_, _>>()?;
    tables.retain(|name, _| settings.captures(name));
    Ok(tables)
}

/// Whether `name` is that of a view, or of a table that no feed captures.
pub(super) fn is_never_captured(conn: &Connection, name: &str) -> rusqlite::Result<bool> {
    let query = format!("SELECT 1 FROM pragma_table_list(?1) WHERE NOT ({ORDINARY})");
    conn.prepare(&query)?.exists([name])
}

/// A table whose changes the feed records.
pub(crate) struct FeedTable {
    pub(super) info: TableInfo,
    /// With the declared types.
    pub(super) described: Table,
    /// Without them, because every record repeats it.
    of_rows: Arc<Table>,
    /// The index in `info.columns` of each column, or `None` for the alias of the rowid.
    sources: Vec<Option<usize>>,
}

impl FeedTable {
    pub(crate) fn load_if_captured(
        conn: &Connection,
        info: &TableInfo,
        settings: &FeedSettings,
    ) -> rusqlite::Result<Option<Self>> {
        let name = &info.name;
        let query = format!("SELECT 1 FROM pragma_table_list(?1) WHERE {ORDINARY}");
        let is_captured = settings.captures(name) && conn.prepare_cached(&query)?.exists([name])?;
        is_captured.then(|| Self::describe(conn, info.clone())).transpose()
    }

    pub(super) fn load(conn: &Connection, name: &str) -> rusqlite::Result<Self> {
        match TableInfo::load(conn, name) {
            Ok(info) => Self::describe(conn, info),
            Err(TableError::Sql(error)) => Err(error),
            Err(TableError::Unsupported(reason)) => {
                let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_ERROR);
                Err(rusqlite::Error::SqliteFailure(code, Some(reason)))
            }
        }
    }

    fn describe(conn: &Connection, info: TableInfo) -> rusqlite::Result<Self> {
        let mut statement = conn.prepare_cached(
            "SELECT cid, name, coalesce(type, ''), pk FROM pragma_table_xinfo(?1, 'main')
             WHERE hidden = 0 ORDER BY cid",
        )?;
        let (mut columns, mut sources, mut key) = (Vec::new(), Vec::new(), BTreeMap::new());
        for row in statement.query_map([&info.name], |row| row.try_into())? {
            let (number, name, decltype, key_position): (u16, _, String, u16) = row?;
            key.extend((key_position > 0).then_some((key_position, columns.len())));
            sources.push(info.columns.iter().position(|it| it.number == usize::from(number)));
            columns.push(TableColumn { name, kind: ColumnType::of(&decltype), decltype });
        }
        let (name, rowid) = (info.name.clone(), info.rowid.clone());
        let rowid = rowid.map(|name| name.trim_matches('"').to_owned());
        let described = Table { name, columns, key: key.into_values().collect(), rowid };
        let mut of_rows = described.clone();
        of_rows.columns.iter_mut().for_each(|column| column.decltype.clear());
        Ok(Self { info, described, of_rows: Arc::new(of_rows), sources })
    }

    pub(crate) fn of_rows(&self) -> &Arc<Table> {
        &self.of_rows
    }

    /// The index in [`Table::key`] of one of [`TableInfo::columns`].
    pub(super) fn key_part(&self, index: usize) -> Option<usize> {
        self.described.key.iter().position(|column| self.sources[*column] == Some(index))
    }

    /// Assembles a row. `value` returns that of one of [`TableInfo::columns`], given its index too.
    pub(crate) fn image<'a, E>(
        &self,
        rowid: i64,
        value: impl Fn(usize, &Column) -> Result<ValueRef<'a>, E>,
    ) -> Result<RowImage<'a>, E> {
        let mut values = Vec::with_capacity(self.sources.len());
        for source in &self.sources {
            let value = source.map(|index| value(index, &self.info.columns[index])).transpose()?;
            values.push(match value.unwrap_or(ValueRef::Integer(rowid)) {
                ValueRef::Null => Field::Null,
                ValueRef::Integer(number) => Field::Integer(number),
                ValueRef::Real(number) => Field::Real(number),
                ValueRef::Text(bytes) => Field::Text(bytes),
                ValueRef::Blob(bytes) => Field::Blob(bytes),
            });
        }
        Ok(RowImage { rowid: if self.info.rowid.is_some() { rowid } else { 0 }, values })
    }

    /// Visits the rows until `visit` returns false.
    pub(super) fn scan(
        &self,
        conn: &Connection,
        visit: impl FnMut(&RowImage<'_>) -> bool,
    ) -> rusqlite::Result<()> {
        self.scan_where(conn, "", &[], visit).map(drop)
    }

    /// Like [`Self::scan`], with further clauses of a `SELECT`. Returns whether `visit` wants more.
    pub(super) fn scan_where(
        &self,
        conn: &Connection,
        clauses: &str,
        args: &[ValueRef<'_>],
        mut visit: impl FnMut(&RowImage<'_>) -> bool,
    ) -> rusqlite::Result<bool> {
        // The rowid may exceed the column limit by one.
        let limit = conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX + 1)?;
        let statement = conn.prepare(&format!("{} {clauses}", self.info.select()));
        conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, limit)?;
        let (mut statement, first) = (statement?, usize::from(self.info.rowid.is_some()));
        let mut rows = statement.query(rusqlite::params_from_iter(args))?;
        while let Some(row) = rows.next()? {
            let rowid = if first == 0 { 0 } else { row.get(0)? };
            // rusqlite panics if SQLite cannot allocate a text that it reads.
            let image = || self.image(rowid, |index, _| row.get_ref(first + index));
            if !visit(&memory::unlimited(image)?) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
