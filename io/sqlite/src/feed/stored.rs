//! Reads and writes the feed's table.

use std::ops::Range;

use quorate_engine::feed::{FeedRows, FeedRowsMut, MalformedFeed, StoredRow, TABLE};
use rusqlite::{Connection, Error, OptionalExtension as _, ffi};

use crate::execute::executor::Executor;
use crate::footprint::Sizes;
use crate::replicate::capture::CaptureMode;

const EXISTS: &str = "SELECT 1 FROM main.sqlite_schema WHERE name = '_quorate_changes'";
const FIRST: &str = "SELECT key, header FROM _quorate_changes WHERE key >= ?1 ORDER BY key LIMIT 1";
const LAST: &str = "SELECT key, header FROM _quorate_changes ORDER BY key DESC LIMIT 1";
const SCAN: &str = "SELECT key, header, body FROM _quorate_changes WHERE key >= ?1 ORDER BY key";
const INSERT: &str = "INSERT INTO _quorate_changes VALUES(?1, ?2, ?3)";
/// The statements that stay in a connection's cache.
pub(crate) const STATEMENTS: [&str; 5] = [EXISTS, FIRST, LAST, SCAN, INSERT];
/// The pages that a record may need beyond its size, when the tree splits.
const SPARE_PAGES: u64 = 3;

/// The failure of a call on the table.
pub(super) struct StoreError(pub(super) Error);

impl StoreError {
    pub(super) fn new(code: i32, message: String) -> Self {
        Self(Error::SqliteFailure(ffi::Error::new(code), Some(message)))
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl From<MalformedFeed> for StoreError {
    fn from(error: MalformedFeed) -> Self {
        Self::new(ffi::SQLITE_ERROR, error.to_string())
    }
}

impl From<std::io::Error> for StoreError {
    fn from(error: std::io::Error) -> Self {
        Self::new(ffi::SQLITE_IOERR, format!("cannot read the spooled changes: {error}"))
    }
}

/// The table, as a connection sees it. The authorizer must be off.
pub(super) struct Stored<'a>(pub(super) &'a Connection);

impl FeedRows for Stored<'_> {
    type Error = StoreError;

    fn exists(&mut self) -> Result<bool, StoreError> {
        Ok(self.0.prepare_cached(EXISTS)?.exists([])?)
    }

    fn header(&mut self, key: Option<i64>) -> Result<Option<(i64, Vec<u8>)>, StoreError> {
        let mut statement = self.0.prepare_cached(key.map_or(LAST, |_| FIRST))?;
        Ok(statement.query_row(rusqlite::params_from_iter(key), |row| row.try_into()).optional()?)
    }

    fn scan(
        &mut self,
        key: i64,
        visit: &mut dyn FnMut(StoredRow<'_>) -> bool,
    ) -> Result<(), StoreError> {
        let mut statement = self.0.prepare_cached(SCAN)?;
        let mut rows = statement.query([key])?;
        while let Some(row) = rows.next()? {
            let blob = |column| {
                row.get_ref(column)?.as_blob().map_err(|_| StoreError::from(MalformedFeed))
            };
            if !visit(StoredRow { key: row.get(0)?, header: blob(1)?, body: blob(2)? }) {
                break;
            }
        }
        Ok(())
    }
}

/// The table in the executor's open transaction.
pub(super) struct Writable<'a>(pub(super) &'a mut Executor);

impl Writable<'_> {
    /// Runs `sql`, and has the followers run it too.
    fn script(&self, sql: &str) -> Result<(), StoreError> {
        self.0.set_capture_mode(CaptureMode::Ignore);
        self.0.conn.execute_batch(sql)?;
        self.0.capture().script(sql);
        Ok(())
    }

    fn change_schema(&mut self, sql: &str) -> Result<(), StoreError> {
        self.0.schema_changed = true;
        self.0.statements.clear(&self.0.conn);
        self.script(sql)
    }
}

impl FeedRows for Writable<'_> {
    type Error = StoreError;

    fn exists(&mut self) -> Result<bool, StoreError> {
        Stored(&self.0.conn).exists()
    }

    fn header(&mut self, key: Option<i64>) -> Result<Option<(i64, Vec<u8>)>, StoreError> {
        Stored(&self.0.conn).header(key)
    }

    fn scan(
        &mut self,
        key: i64,
        visit: &mut dyn FnMut(StoredRow<'_>) -> bool,
    ) -> Result<(), StoreError> {
        Stored(&self.0.conn).scan(key, visit)
    }
}

impl FeedRowsMut for Writable<'_> {
    fn create(&mut self) -> Result<(), StoreError> {
        self.change_schema(&format!(
            "CREATE TABLE {TABLE}(key INTEGER PRIMARY KEY, header BLOB NOT NULL, body BLOB NOT NULL)"
        ))
    }

    fn destroy(&mut self) -> Result<(), StoreError> {
        self.change_schema(&format!("DROP TABLE {TABLE}"))
    }

    fn insert(&mut self, StoredRow { key, header, body }: StoredRow<'_>) -> Result<(), StoreError> {
        self.0.set_capture_mode(CaptureMode::All);
        self.0.conn.prepare_cached(INSERT)?.execute((key, header, body))?;
        Ok(())
    }

    fn delete(&mut self, Range { start, end }: Range<i64>) -> Result<(), StoreError> {
        self.script(&format!("DELETE FROM {TABLE} WHERE key >= {start} AND key < {end}"))
    }

    fn has_room(&mut self, bytes: u64) -> Result<bool, StoreError> {
        let Sizes { page, free, .. } = Sizes::read(&self.0.conn)?;
        // The last page of each record may be almost empty, for which an eighth is added.
        Ok(free >= bytes + bytes / 8 + SPARE_PAGES * page)
    }
}
