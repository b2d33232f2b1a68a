//! SQLite APIs that rusqlite does not wrap. This is the only unsafe code in the crate.
//!
//! The declarations are rusqlite's, generated from the header of the bundled SQLite.

#![allow(unsafe_code)]

pub(super) mod application;
pub(super) mod brief;
pub(super) mod cached_reads;
pub(super) mod checksum_vfs;
pub(super) mod collation;
pub(super) mod counters;
pub(super) mod file;
pub(super) mod functions;
pub(super) mod inputs;
pub(super) mod like;
pub(super) mod memory;
pub(super) mod packed_rows;
pub(super) mod preupdate;
pub(super) mod programs;
pub(super) mod query_table;
pub(super) mod reads;
pub(super) mod shared_words;
pub(super) mod stack;
pub(super) mod temp;
pub(super) mod view_vfs;

use std::ffi::c_int;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

fn error(code: c_int) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)
}

fn check(code: c_int) -> rusqlite::Result<()> {
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(error(code)) }
}

/// Reads a value. Returns `None` if SQLite is out of memory.
///
/// # Safety
/// `value` must be a protected value that is valid and unchanged for `'a`.
unsafe fn value_ref<'a>(value: *mut ffi::sqlite3_value) -> Option<ValueRef<'a>> {
    // SAFETY: guaranteed by the caller. The type, bytes and length are read in the order that
    // SQLite requires.
    unsafe {
        let bytes =
            |start: *const u8| match usize::try_from(ffi::sqlite3_value_bytes(value)).ok()? {
                0 => Some(&[][..]),
                length => (!start.is_null()).then(|| std::slice::from_raw_parts(start, length)),
            };
        Some(match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_INTEGER => ValueRef::Integer(ffi::sqlite3_value_int64(value)),
            ffi::SQLITE_FLOAT => ValueRef::Real(ffi::sqlite3_value_double(value)),
            ffi::SQLITE_TEXT => ValueRef::Text(bytes(ffi::sqlite3_value_text(value))?),
            ffi::SQLITE_BLOB => ValueRef::Blob(bytes(ffi::sqlite3_value_blob(value).cast())?),
            _ => ValueRef::Null,
        })
    }
}

/// Whether `word` is one of SQLite's keywords.
#[must_use]
pub fn is_keyword(word: &str) -> bool {
    let Ok(length) = c_int::try_from(word.len()) else { return false };
    // SAFETY: SQLite reads `length` bytes and keeps no pointer to them.
    unsafe { ffi::sqlite3_keyword_check(word.as_ptr().cast(), length) != 0 }
}

/// Whether the `INSERT` and `UPDATE` statements that `conn` compiles from now on treat STORED
/// generated columns as ordinary ones, instead of computing them.
pub(super) fn assign_stored_columns(conn: &Connection, assign: bool) -> rusqlite::Result<()> {
    let value = if assign { std::ptr::dangling_mut() } else { std::ptr::null_mut() };
    let key = c"quorate.stored".as_ptr();
    // SAFETY: the handle is open while `conn` is borrowed. The value is only compared with null.
    check(unsafe { ffi::sqlite3_set_clientdata(conn.handle(), key, value, None) })
}

/// Whether the open transaction has unresolved deferred foreign key violations.
pub(super) fn has_deferred_violations(conn: &Connection) -> bool {
    let (mut current, mut highest): (c_int, c_int) = (0, 0);
    let op = ffi::SQLITE_DBSTATUS_DEFERRED_FKS;
    // SAFETY: the handle is open while `conn` is borrowed, and both out-pointers are valid.
    let rc =
        unsafe { ffi::sqlite3_db_status(conn.handle(), op, &raw mut current, &raw mut highest, 0) };
    quorate_system::dev_assert!(rc == ffi::SQLITE_OK);
    rc != ffi::SQLITE_OK || current != 0
}

/// Whether the last statement that has failed since the last call has kept its earlier changes, as
/// it does when the conflict resolution is `FAIL`.
pub(super) fn take_kept_changes(conn: &Connection) -> bool {
    /// Added by a patch in `io/sqlite-sys/patches`.
    const STATUS_KEPT_CHANGES: c_int = 0x5155_0301;
    read_counter(conn, STATUS_KEPT_CHANGES, true) != 0
}

/// Makes a statement fail with `SQLITE_FULL` if it would enlarge the database beyond `pages`. The
/// transaction stays open, and must be rolled back to a savepoint before that statement. Returns
/// whether the previous limit was reached.
pub(super) fn replace_page_limit(conn: &Connection, pages: Option<u32>) -> bool {
    /// Added by a patch in `io/sqlite-sys/patches`.
    const STATUS_PAGE_LIMIT: c_int = 0x5155_0302;
    read_status(conn, STATUS_PAGE_LIMIT, pages.unwrap_or(0).cast_signed()) != 0
}

/// The number of pages that the connection has written to its WAL before committing them, since the
/// last call.
pub(super) fn take_spilled_pages(conn: &Connection) -> u64 {
    read_counter(conn, ffi::SQLITE_DBSTATUS_CACHE_SPILL, true)
}

/// Whether [`take_spilled_pages`] would return any.
pub(super) fn has_spilled_pages(conn: &Connection) -> bool {
    read_counter(conn, ffi::SQLITE_DBSTATUS_CACHE_SPILL, false) > 0
}

/// The number of pages that the connection has written to its WAL since the last call.
pub(super) fn take_written_pages(conn: &Connection) -> u64 {
    read_counter(conn, ffi::SQLITE_DBSTATUS_CACHE_WRITE, true)
}

fn read_counter(conn: &Connection, op: c_int, resets: bool) -> u64 {
    read_status(conn, op, resets.into())
}

fn read_status(conn: &Connection, op: c_int, argument: c_int) -> u64 {
    let (mut current, mut highest): (c_int, c_int) = (0, 0);
    // SAFETY: the handle is open while `conn` is borrowed, and both out-pointers are valid.
    let rc = unsafe {
        ffi::sqlite3_db_status(conn.handle(), op, &raw mut current, &raw mut highest, argument)
    };
    quorate_system::dev_assert!(rc == ffi::SQLITE_OK);
    u64::from(current.cast_unsigned())
}
