//! Placeholders for collations that only another application has.

use std::ffi::{c_char, c_int, c_void};

use rusqlite::{Connection, ffi};

use super::check;

/// Makes `conn` accept any collation name. The placeholder considers all texts equal, so it must
/// never order an index.
pub(crate) fn define_missing(conn: &Connection) -> rusqlite::Result<()> {
    // SAFETY: the handle is open while `conn` is borrowed, and the callback needs no context.
    check(unsafe {
        ffi::sqlite3_collation_needed(conn.handle(), std::ptr::null_mut(), Some(define))
    })
}

unsafe extern "C" fn define(_: *mut c_void, db: *mut ffi::sqlite3, _: c_int, name: *const c_char) {
    let context = std::ptr::null_mut();
    // SAFETY: SQLite passes its open handle and a valid name. After a failure it reports the
    // collation as missing.
    unsafe {
        ffi::sqlite3_create_collation_v2(db, name, ffi::SQLITE_UTF8, context, Some(equal), None)
    };
}

extern "C" fn equal(
    _: *mut c_void,
    _: c_int,
    _: *const c_void,
    _: c_int,
    _: *const c_void,
) -> c_int {
    0
}
