//! Reads a copy with plain SQLite, so that the checks do not rely on the engine.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use quorate_node::engine::memory::MemoryEngine;
use quorate_node::sql::{Position, Value};
use quorate_node::{Index, Term};
use quorate_sim::storage::UNMODELLED;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Result};

use super::disk::expect;
use super::os;

/// The name of a copy's database file.
pub(super) const FILE: &str = "copy.sqlite";
/// The name of its WAL.
pub(super) const WAL: &str = "copy.sqlite-wal";

/// A directory outside all disks, which is removed when this is dropped.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    /// Creates one with these files.
    pub(super) fn with<'a>(files: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Self {
        let dir = os::unused_path();
        expect(std::fs::create_dir(&dir));
        files.into_iter().for_each(|(name, bytes)| expect(std::fs::write(dir.join(name), bytes)));
        Self(dir)
    }

    pub(super) fn database(&self) -> PathBuf {
        self.0.join(FILE)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        expect(std::fs::remove_dir_all(&self.0));
    }
}

/// Whether the checks have a model of this table.
pub(super) fn is_modelled(table: &str) -> bool {
    ![UNMODELLED, "_quorate", "sqlite_"].iter().any(|prefix| table.starts_with(prefix))
}

pub(super) fn to_value(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Real(number),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
    }
}

/// A read-only connection to a copy.
pub(super) struct Inspector(Connection);

impl Inspector {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags(path, flags)?;
        conn.execute_batch("BEGIN").map(|()| Self(conn))
    }

    pub(super) fn rows(&self, sql: &str) -> Result<Vec<Vec<Value>>> {
        let mut statement = self.0.prepare(sql)?;
        let columns = 0..statement.column_count();
        let values = |row: &rusqlite::Row<'_>| {
            columns.clone().map(|it| row.get_ref(it).map(to_value)).collect()
        };
        statement.query_map([], values)?.collect()
    }

    /// The names of the tables that store rows.
    pub(super) fn tables(&self) -> Result<Vec<String>> {
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 ORDER BY 1";
        self.0.prepare(sql)?.query_map([], |row| row.get(0))?.collect()
    }

    fn pairs<K: Ord, V>(
        &self,
        sql: &str,
        pair: impl Fn(i64, ValueRef<'_>) -> (K, V),
    ) -> Result<BTreeMap<K, V>> {
        self.0.prepare(sql)?.query_map([], |row| Ok(pair(row.get(0)?, row.get_ref(1)?)))?.collect()
    }

    /// The position, the metadata records and the workloads' tables.
    pub(super) fn content(&self) -> Result<MemoryEngine> {
        let sql =
            "SELECT substr(value, 1, 8), substr(value, 9) FROM _quorate_notes ORDER BY key DESC";
        let (index, term) = self.0.query_row(sql, [], |row| row.try_into())?;
        let at = Position {
            index: Index(u64::from_be_bytes(index)),
            term: Term(u64::from_be_bytes(term)),
        };
        let sql = "SELECT key, value FROM _quorate_notes ORDER BY key DESC LIMIT -1 OFFSET 1";
        let metadata = self.pairs(sql, |key, value| {
            (key.cast_unsigned(), value.as_bytes().unwrap_or_default().to_vec().into())
        })?;
        let mut tables = BTreeMap::new();
        for name in self.tables()?.into_iter().filter(|name| is_modelled(name)) {
            let rows = self.pairs(&format!("SELECT k, v FROM {name}"), |k, v| (k, to_value(v)))?;
            tables.insert(name, rows);
        }
        Ok(MemoryEngine::from_tables(at, tables, metadata))
    }

    /// A hash of the schema, and of the rows that [`Inspector::content`] leaves out.
    pub(super) fn hash_unmodelled(&self) -> Result<u64> {
        let mut hasher = DefaultHasher::new();
        let is_hashed = |name: &String| {
            !is_modelled(name) && !["_quorate_meta", "_quorate_notes"].contains(&name.as_str())
        };
        let tables = self.tables()?.into_iter().filter(is_hashed);
        let schema = "SELECT type, name, sql FROM sqlite_schema ORDER BY name".to_owned();
        for sql in tables.map(|name| format!("SELECT * FROM {name} NOT INDEXED")).chain([schema]) {
            let mut statement = self.0.prepare(&sql)?;
            let (columns, mut rows) = (statement.column_count(), statement.raw_query());
            while let Some(row) = rows.next()? {
                for column in 0..columns {
                    match row.get_ref(column)? {
                        ValueRef::Null => hasher.write_u8(0),
                        ValueRef::Integer(number) => hasher.write_i64(number),
                        ValueRef::Real(number) => hasher.write_u64(number.to_bits()),
                        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.hash(&mut hasher),
                    }
                }
            }
        }
        Ok(hasher.finish())
    }
}
