//! The handles for [incremental I/O](https://www.sqlite.org/c3ref/blob_open.html).
//!
//! A server's own handle would write pages, which cannot be replicated as rows. Each handle therefore holds its row.
//! One that writes also holds the write lock, as on a file, so its writes can wait until another statement could see
//! them. They are then sent as one `UPDATE`, without triggers and constraints.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_sql::Value;
use quorate_sql::application::Feature;

use crate::connection::RemoteConnection;
use crate::error::{Error, READONLY_MESSAGE, Result, code};
use crate::metadata::Table;
use crate::text::quoted;

/// The number of a handle. It is odd and above 1, unlike the other keys of open queries and writers.
pub(crate) type BlobId = usize;

#[derive(Default)]
pub(crate) struct Blobs {
    all: BTreeMap<BlobId, Blob>,
    opened: usize,
}

struct Blob {
    table: Arc<Table>,
    column: usize,
    is_writable: bool,
    rowid: i64,
    /// The size of the value, which outlives the row.
    size: usize,
    state: State,
    /// Whether its last access was a write that it may not make. SQLite reports that again when it is closed.
    was_refused: bool,
}

enum State {
    /// With all columns of the row, the connection's number of writes when they were last known to be current, and
    /// whether the server has yet to get the value.
    Valid {
        row: Vec<Value>,
        writes: u64,
        is_dirty: bool,
    },
    /// The row has changed. The handle can still move to another.
    Outdated,
    Expired,
}

fn aborted() -> Error {
    Error::new(code::ABORT, "query aborted")
}

fn bytes_of(value: &mut Value) -> Option<&mut Vec<u8>> {
    if let Value::Blob(bytes) | Value::RawText(bytes) = value { Some(bytes) } else { None }
}

impl Blobs {
    fn get(&mut self, id: BlobId) -> Result<&mut Blob> {
        self.all.get_mut(&id).ok_or_else(Error::in_doubt)
    }

    /// The result of `sqlite3_blob_bytes`.
    pub(crate) fn size(&self, id: BlobId) -> usize {
        self.all.get(&id).filter(|it| !matches!(it.state, State::Expired)).map_or(0, |it| it.size)
    }
}

impl RemoteConnection {
    pub(crate) fn open_blob(
        &mut self,
        (schema, table, column): (Option<&str>, &str, &str),
        rowid: i64,
        is_writable: bool,
    ) -> Result<BlobId> {
        self.flush_blobs()?;
        let found = self.find_column(schema, table, column, is_writable);
        self.release_snapshot_if_unused();
        let (table, column) = found?;
        self.blobs.opened += 1;
        let id = 2 * self.blobs.opened + 1;
        let table = Arc::new(table);
        self.blobs.all.insert(
            id,
            Blob {
                table,
                column,
                is_writable,
                rowid,
                size: 0,
                state: State::Outdated,
                was_refused: false,
            },
        );
        self.hold_snapshot(id);
        let mut open = || {
            if is_writable {
                self.keep_lock(id)?;
                // Takes the lock in a transaction of the program's, and checks the right to write.
                self.update_blob(id, Value::Null, "0")?;
            }
            self.move_blob(id, rowid)
        };
        let opened = open();
        opened.inspect_err(|_| _ = self.close_blob(id)).and(Ok(id))
    }

    /// Makes the checks of `sqlite3_blob_open`, and refuses the writes that an `UPDATE` would not make in the same way.
    fn find_column(
        &mut self,
        schema: Option<&str>,
        name: &str,
        column: &str,
        is_writable: bool,
    ) -> Result<(Table, usize)> {
        const OBSTACLES: &str = "SELECT
            EXISTS (SELECT 1 FROM pragma_index_list(?1, ?2) AS i, pragma_index_info(i.name, ?2) AS c WHERE c.cid IN (?3, -2)),
            EXISTS (SELECT 1 FROM pragma_foreign_key_list(?1, ?2) WHERE \"from\" = ?4 COLLATE NOCASE),
            EXISTS (SELECT 1 FROM temp.sqlite_master WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE)";
        let fail = |message: String| Err(Error::new(code::ERROR, message));
        let Some(table) = Table::find(self, schema, name)? else {
            return fail(format!(
                "no such table: {}",
                Vec::from_iter(schema.into_iter().chain([name])).join(".")
            ));
        };
        let what = match table.kind.as_str() {
            "virtual" => "virtual table",
            "view" => "view",
            _ if !table.has_rowid || table.rowid_name().is_none() => "table without rowid",
            _ if table.columns.iter().any(|it| it.is_hidden) => "table with generated columns",
            _ => "",
        };
        if !what.is_empty() {
            return fail(format!("cannot open {what}: {name}"));
        }
        let Some(at) = table.position(column) else {
            return fail(format!("no such column: \"{column}\""));
        };
        if is_writable {
            let [name, schema, column] = [&table.name, &table.schema, &table.columns[at].name]
                .map(|it| Value::Text(it.clone()));
            let found = self
                .rows(
                    OBSTACLES,
                    vec![name, schema, Value::Integer(at.try_into().unwrap_or(0)), column],
                )?
                .concat();
            let has = |at: usize| found.get(at) == Some(&Value::Integer(1));
            if has(0) || has(1) && self.sql.state().foreign_keys == Some(true) {
                let kind = if has(0) { "indexed" } else { "foreign key" };
                return fail(format!("cannot open {kind} column for writing"));
            } else if has(2) {
                return Err(Error::unsupported(
                    "writing through a blob handle to a table with a temporary trigger",
                ));
            }
        }
        Ok((table, at))
    }

    /// Moves to another row. The handle expires if that fails.
    pub(crate) fn move_blob(&mut self, id: BlobId, rowid: i64) -> Result<()> {
        self.flush_blobs()?;
        let blob = self.blobs.get(id)?;
        if matches!(blob.state, State::Expired) {
            return Err(aborted());
        }
        (blob.rowid, blob.state, blob.was_refused) = (rowid, State::Outdated, false);
        let moved = self.fetch_row(id).and_then(|mut row| {
            let (writes, blob) = (self.writes, self.blobs.get(id)?);
            let declared = blob.table.columns[blob.column].declared_type.to_ascii_lowercase();
            let keeps_text = !declared.contains("int")
                && (declared.is_empty()
                    || ["char", "clob", "text", "blob"].iter().any(|it| declared.contains(it)));
            let kind = match row.get_mut(blob.column) {
                None => return Err(Error::new(code::ERROR, format!("no such rowid: {rowid}"))),
                Some(Value::Null) => "null",
                Some(Value::Integer(_)) => "integer",
                Some(Value::Real(_)) => "real",
                Some(Value::RawText(_)) if blob.is_writable && !keeps_text => {
                    return Err(Error::unsupported(
                        "writing through a blob handle to text in a numeric column",
                    ));
                }
                Some(value) => {
                    blob.size = bytes_of(value).map_or(0, |it| it.len());
                    blob.state = State::Valid { row, writes, is_dirty: false };
                    return Ok(());
                }
            };
            Err(Error::new(code::ERROR, format!("cannot open value of type {kind}")))
        });
        moved.inspect_err(|_| _ = self.expire_blob(id))
    }

    /// The handle's row, with all texts as bytes. Empty if it does not exist.
    fn fetch_row(&mut self, id: BlobId) -> Result<Vec<Value>> {
        let Blob { table, rowid, .. } = self.blobs.get(id)?;
        let sql = format!(
            "SELECT * FROM {} WHERE {} = ?",
            table.path(),
            table.rowid_name().unwrap_or_default()
        );
        let rowid = Value::Integer(*rowid);
        let row = self.rows(&sql, vec![rowid])?.pop().unwrap_or_default();
        let as_bytes = |value| {
            if let Value::Text(text) = value { Value::RawText(text.into_bytes()) } else { value }
        };
        Ok(row.into_iter().map(as_bytes).collect())
    }

    /// Checks an access, and returns its range. As in SQLite, a change of the row makes the handle expire.
    fn check_access(&mut self, id: BlobId, offset: i32, length: i32) -> Result<Range<usize>> {
        let blob = self.blobs.get(id)?;
        let range = usize::try_from(offset).ok().zip(usize::try_from(length).ok());
        let range = range.map(|(at, length)| at..at + length).filter(|it| it.end <= blob.size);
        let range = range.ok_or_else(|| Error::new(code::ERROR, "SQL logic error"))?;
        blob.was_refused = false;
        self.compare_row(id)?;
        match self.blobs.get(id)?.state {
            State::Valid { .. } => Ok(range),
            State::Outdated | State::Expired => self.expire_blob(id).and(Err(aborted())),
        }
    }

    /// Marks a handle as outdated if one of the connection's writes has changed its row.
    fn compare_row(&mut self, id: BlobId) -> Result<()> {
        let now = self.writes;
        if matches!(self.blobs.get(id)?.state, State::Valid { writes, .. } if writes != now) {
            self.flush_blobs()?;
            let current = self.fetch_row(id)?;
            let state = &mut self.blobs.get(id)?.state;
            match state {
                State::Valid { row, writes, .. } if *row == current => *writes = now,
                _ => *state = State::Outdated,
            }
        }
        Ok(())
    }

    /// Before a write of the program's, which may put an equal row in the place of one that the last has deleted.
    pub(crate) fn compare_blob_rows(&mut self) -> Result<()> {
        let writing = self.blobs.all.iter().filter(|(_, blob)| blob.is_writable);
        Vec::from_iter(writing.map(|(id, _)| *id))
            .into_iter()
            .try_for_each(|id| self.compare_row(id))
    }

    pub(crate) fn read_blob(&mut self, id: BlobId, offset: i32, length: i32) -> Result<&[u8]> {
        let range = self.check_access(id, offset, length)?;
        let Blob { state: State::Valid { row, .. }, column, .. } = self.blobs.get(id)? else {
            return Err(aborted());
        };
        bytes_of(&mut row[*column]).map(|bytes| &bytes[range]).ok_or_else(aborted)
    }

    /// Writes the bytes that `data` returns for a length that has been checked.
    pub(crate) fn write_blob<'a>(
        &mut self,
        id: BlobId,
        (offset, length): (i32, i32),
        data: impl FnOnce(usize) -> &'a [u8],
    ) -> Result<()> {
        let range = self.check_access(id, offset, length)?;
        let Blob { table, column, rowid, is_writable, was_refused, .. } = self.blobs.get(id)?;
        if !*is_writable {
            *was_refused = true;
            return Err(Error::new(code::READONLY, READONLY_MESSAGE));
        }
        let (table, column, rowid, data) = (Arc::clone(table), *column, *rowid, data(range.len()));
        let is_same = |it: &Blob| {
            it.rowid == rowid && (&it.table.schema, &it.table.name) == (&table.schema, &table.name)
        };
        // The other handles of the row see the write, and stay valid.
        for (other, blob) in self.blobs.all.iter_mut().filter(|(_, it)| is_same(it)) {
            if let State::Valid { row, is_dirty, .. } = &mut blob.state
                && let Some(part) =
                    row.get_mut(column).and_then(|it| bytes_of(it)?.get_mut(range.clone()))
            {
                part.copy_from_slice(data);
                *is_dirty |= *other == id;
            }
        }
        Ok(())
    }

    /// Sends what the handles have written. If that fails, so does their transaction.
    pub(crate) fn flush_blobs(&mut self) -> Result<()> {
        while let Some((id, rowid, value)) = self.blobs.all.iter_mut().find_map(|(id, blob)| {
            let State::Valid { row, is_dirty, .. } = &mut blob.state else { return None };
            std::mem::take(is_dirty).then(|| (*id, blob.rowid, row[blob.column].clone()))
        }) {
            let name = self.blobs.get(id)?.table.rowid_name().unwrap_or_default();
            if let Err(error) = self.update_blob(id, value, &format!("{name} = {rowid}")) {
                match self.is_autocommit() {
                    true => self.roll_back(),
                    false => self.fail_transaction(error.clone()),
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn update_blob(&mut self, id: BlobId, value: Value, condition: &str) -> Result<()> {
        let Blob { table, column, .. } = self.blobs.get(id)?;
        let column = quoted(&table.columns[*column].name);
        let sql = format!("UPDATE OR ABORT {} SET {column} = ? WHERE {condition}", table.path());
        let (settings, writes) = (self.sql.state().settings, self.writes);
        let had_triggers = self.additions_mut().configure(Feature::Triggers, None);
        self.additions_mut().configure(Feature::Triggers, Some(false));
        let updated = self.query("PRAGMA ignore_check_constraints = ON", Vec::new());
        let updated = updated.and_then(|_| self.query(&sql, vec![value]));
        self.additions_mut().configure(Feature::Triggers, Some(had_triggers));
        self.sql.set_settings(settings);
        // All handles know of this write.
        self.writes = writes;
        updated.map(drop)
    }

    /// Ends the use of a handle, and commits its writes unless a transaction or another handle is open.
    fn expire_blob(&mut self, id: BlobId) -> Result<()> {
        let flushed = self.flush_blobs();
        self.blobs.get(id)?.state = State::Expired;
        self.close_query(id);
        flushed.and(self.release_lock(id))
    }

    pub(crate) fn close_blob(&mut self, id: BlobId) -> Result<()> {
        // Drivers ignore this result, so a lost write must fail the next statement too.
        let ended = self.expire_blob(id).inspect_err(|error| self.report_later(error));
        match self.blobs.all.remove(&id) {
            Some(blob) if blob.was_refused => Err(Error::new(code::READONLY, READONLY_MESSAGE)),
            _ => ended,
        }
    }

    /// Ends the handles that write, because their transaction is rolled back.
    pub(crate) fn expire_writing_blobs(&mut self) {
        let writing = self.blobs.all.iter_mut().filter(|(_, blob)| blob.is_writable);
        let ids = Vec::from_iter(writing.map(|(id, blob)| {
            blob.state = State::Expired;
            *id
        }));
        ids.into_iter().for_each(|id| self.forget_writer(id));
    }
}
