//! The content hash, which must be equal on all copies at the same log position.
//!
//! It covers everything that a statement can observe: the schema in order, all rows with their
//! rowids, shadow tables, `sqlite_sequence`, `user_version`, `application_id` and the foreign key
//! setting. It excludes Quorate's internal tables, VIRTUAL generated columns, index entries and the
//! physical file layout.

use blake3::Hasher;
use quorate_engine::{ContentHash, Fault};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::effects;
use super::tables::{TableError, TableInfo};
use crate::errors::fault;
use crate::files::open::{BEGIN, ROLLBACK, is_internal_table, read_meta, run};

/// Encoded values are buffered up to this size before they are hashed.
const BUFFER_BYTES: usize = 64 * 1024;

/// Hashes the committed content in one read transaction.
pub(crate) fn content_hash(conn: &Connection) -> Result<ContentHash, Fault> {
    run(conn, BEGIN).map_err(fault)?;
    let hashed = hash_in_transaction(conn);
    let ended = run(conn, ROLLBACK);
    let hash = hashed?;
    ended.map_err(fault)?;
    Ok(hash)
}

/// Hashes the state that the open transaction of `conn` sees.
pub(crate) fn hash_in_transaction(conn: &Connection) -> Result<ContentHash, Fault> {
    hash(conn).map_err(table_fault)
}

pub(crate) fn table_fault(error: TableError) -> Fault {
    match error {
        TableError::Sql(error) => fault(error),
        TableError::Unsupported(reason) => Fault::Corrupt(reason),
    }
}

fn hash(conn: &Connection) -> Result<ContentHash, TableError> {
    let meta = read_meta(conn)?;
    let mut sink = Sink::new();
    sink.value(ValueRef::Integer(i64::from(meta.foreign_keys)));
    for pragma in ["PRAGMA user_version", "PRAGMA application_id"] {
        let number: i64 = conn.query_row(pragma, [], |row| row.get(0))?;
        sink.value(ValueRef::Integer(number));
    }
    let names = hash_schema(conn, &mut sink)?;
    for name in names {
        table(conn, &TableInfo::load(conn, &name)?, i64::MAX, &mut sink)?;
    }
    Ok(ContentHash { at: meta.at, hash: sink.finish() })
}

/// Hashes the schema and returns the sorted names of the tables that store rows.
fn hash_schema(conn: &Connection, sink: &mut Sink) -> rusqlite::Result<Vec<String>> {
    let mut names = Vec::new();
    let mut statement = conn.prepare(
        "SELECT rowid, type, name, tbl_name, sql, rootpage FROM sqlite_schema ORDER BY rowid",
    )?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let (kind, name): (String, String) = (row.get(1)?, row.get(2)?);
        if is_internal_table(&name) {
            continue;
        }
        // Hash all columns but the last, `rootpage`, which is 0 for a virtual table.
        for column in 0..5 {
            sink.value(row.get_ref(column)?);
        }
        if kind == "table" && row.get::<_, i64>(5)? > 0 {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Hashes the first `limit` rows of a table, and returns how many there were.
pub(super) fn table(
    conn: &Connection,
    table: &TableInfo,
    limit: i64,
    sink: &mut Sink,
) -> rusqlite::Result<i64> {
    sink.value(ValueRef::Text(table.name.as_bytes()));
    let order = match &table.rowid {
        Some(rowid) => rowid.clone(),
        None => table.key.iter().map(|key| key.term.as_str()).collect::<Vec<_>>().join(", "),
    };
    let width = table.columns.len() + usize::from(table.rowid.is_some());
    let mut statement = conn.prepare(&format!("{} ORDER BY {order}", table.select()))?;
    let mut rows = statement.query([])?;
    let mut count: i64 = 0;
    while count < limit
        && let Some(row) = rows.next()?
    {
        for column in 0..width {
            sink.value(row.get_ref(column)?);
        }
        count += 1;
    }
    sink.value(ValueRef::Integer(count));
    Ok(count)
}

pub(super) struct Sink {
    hasher: Hasher,
    buffer: Vec<u8>,
}

impl Sink {
    pub(super) fn new() -> Self {
        Self { hasher: Hasher::new(), buffer: Vec::with_capacity(2 * BUFFER_BYTES) }
    }

    pub(super) fn finish(mut self) -> [u8; 32] {
        self.flush();
        *self.hasher.finalize().as_bytes()
    }

    pub(super) fn value(&mut self, value: ValueRef<'_>) {
        effects::put_value(&mut self.buffer, value);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.hasher.update(&self.buffer);
        self.buffer.clear();
    }
}
