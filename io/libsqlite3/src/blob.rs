//! A handle for [incremental I/O](https://www.sqlite.org/c3ref/blob_open.html).
//!
//! It holds the whole value, and each write is an `UPDATE`. A server's own blob handle would skip
//! constraints, and its write could not be replicated as a row.

use std::ops::Range;

use quorate_sql::Value;

use crate::connection::RemoteConnection;
use crate::error::{Error, READONLY_MESSAGE, Result, code};
use crate::text::quoted;

pub(crate) struct Blob {
    /// Quoted, with its schema.
    table: String,
    column: String,
    is_writable: bool,
    rowid: i64,
    /// The value, followed by all columns of its row. Empty once the handle has expired.
    row: Vec<Value>,
    /// The connection's number of writes when the row was read.
    writes: u64,
}

impl Blob {
    pub(crate) fn new(schema: Option<&str>, table: &str, column: &str, is_writable: bool) -> Self {
        let table = Vec::from_iter(schema.into_iter().chain([table]).map(quoted)).join(".");
        Self { table, column: quoted(column), is_writable, rowid: 0, row: Vec::new(), writes: 0 }
    }

    /// Moves to another row. The handle expires if that fails.
    pub(crate) fn seek(&mut self, remote: &mut RemoteConnection, rowid: i64) -> Result<()> {
        (self.rowid, self.row) = (rowid, Vec::new());
        let row = self.fetch(remote)?;
        let kind = match row.first() {
            None => return Err(Error::new(code::ERROR, format!("no such rowid: {rowid}"))),
            Some(Value::Null) => "null",
            Some(Value::Integer(_)) => "integer",
            Some(Value::Real(_)) => "real",
            Some(_) => {
                self.row = row;
                return Ok(());
            }
        };
        Err(Error::new(code::ERROR, format!("cannot open value of type {kind}")))
    }

    fn fetch(&mut self, remote: &mut RemoteConnection) -> Result<Vec<Value>> {
        // With its table in front, an unknown column is not taken for a string.
        let sql = format!("SELECT t.{}, * FROM {} AS t WHERE _rowid_ = ?", self.column, self.table);
        let mut rows = remote.rows(&sql, vec![Value::Integer(self.rowid)])?;
        self.writes = remote.writes();
        Ok(rows.pop().unwrap_or_default())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self.row.first() {
            Some(Value::Blob(bytes) | Value::RawText(bytes)) => bytes,
            Some(Value::Text(text)) => text.as_bytes(),
            _ => &[],
        }
    }

    /// Checks an access. As in SQLite, a change of the row makes the handle expire.
    pub(crate) fn range(
        &mut self,
        remote: &mut RemoteConnection,
        offset: i32,
        length: i32,
    ) -> Result<Range<usize>> {
        if self.row.is_empty() || self.writes != remote.writes() && self.fetch(remote)? != self.row
        {
            return Err(self.expire());
        }
        let range = usize::try_from(offset)
            .ok()
            .zip(usize::try_from(length).ok())
            .map(|(at, length)| at..at + length);
        range
            .filter(|it| it.end <= self.bytes().len())
            .ok_or_else(|| Error::new(code::ERROR, "SQL logic error"))
    }

    fn expire(&mut self) -> Error {
        self.row.clear();
        Error::new(code::ABORT, "query aborted")
    }

    /// Writes to a checked [range](Self::range).
    pub(crate) fn write(
        &mut self,
        remote: &mut RemoteConnection,
        range: Range<usize>,
        data: &[u8],
    ) -> Result<()> {
        if !self.is_writable {
            return Err(Error::new(code::READONLY, READONLY_MESSAGE));
        }
        let mut new = self.bytes().to_vec();
        new[range].copy_from_slice(data);
        let new = if matches!(self.row[0], Value::Blob(_)) {
            Value::Blob(new)
        } else {
            Value::RawText(new)
        };
        // The handle holds no lock, so another connection may have changed the value.
        let Self { table, column, .. } = &self;
        let sql = format!(
            "UPDATE OR ABORT {table} SET {column} = ? WHERE _rowid_ = ? AND {column} = ? COLLATE BINARY RETURNING 1"
        );
        match remote
            .rows(&sql, vec![new, Value::Integer(self.rowid), self.row[0].clone()])?
            .is_empty()
        {
            true => Err(self.expire()),
            false => self.seek(remote, self.rowid),
        }
    }
}
