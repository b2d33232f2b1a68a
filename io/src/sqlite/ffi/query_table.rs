//! Read-only virtual tables whose rows come from a fixed query. Unlike views, they have rowids and
//! are not stored in any schema.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;

use rusqlite::{Connection, ffi};

/// The definition of a table.
pub(crate) struct QueryTable {
    /// A `CREATE TABLE` statement that declares the columns.
    pub(crate) declaration: &'static CStr,
    /// Returns the rowid, followed by the declared columns.
    pub(crate) query: &'static CStr,
}

#[repr(C)]
struct Table {
    base: ffi::sqlite3_vtab,
    db: *mut ffi::sqlite3,
    query: &'static CStr,
}

#[repr(C)]
struct Cursor {
    base: ffi::sqlite3_vtab_cursor,
    statement: *mut ffi::sqlite3_stmt,
    at_end: bool,
}

/// Without `xCreate`, a module is a table of its own name and cannot be instantiated.
static MODULE: ffi::sqlite3_module = ffi::sqlite3_module {
    iVersion: 1,
    xConnect: Some(connect),
    xBestIndex: Some(best_index),
    xDisconnect: Some(disconnect),
    xOpen: Some(open),
    xClose: Some(close),
    xFilter: Some(filter),
    xNext: Some(next),
    xEof: Some(eof),
    xColumn: Some(column),
    xRowid: Some(rowid),
    // SAFETY: the remaining fields are optional function pointers, for which zero is `None`.
    ..unsafe { std::mem::zeroed() }
};

/// Makes `table` available on `conn` as `name`.
pub(crate) fn register(
    conn: &Connection,
    name: &str,
    table: &'static QueryTable,
) -> rusqlite::Result<()> {
    let name = CString::new(name)?;
    let table = ptr::from_ref(table).cast_mut().cast();
    // SAFETY: the handle is open while `conn` is borrowed, SQLite copies the name, and the module
    // and the table are static and only read.
    super::check(unsafe {
        ffi::sqlite3_create_module_v2(conn.handle(), name.as_ptr(), &raw const MODULE, table, None)
    })
}

unsafe extern "C" fn connect(
    db: *mut ffi::sqlite3,
    definition: *mut c_void,
    _count: c_int,
    _arguments: *const *const c_char,
    out: *mut *mut ffi::sqlite3_vtab,
    _error: *mut *mut c_char,
) -> c_int {
    // SAFETY: `definition` is the static table from `register`, and `db` and `out` are valid during
    // the call. All-zero is the initial state that SQLite expects of `sqlite3_vtab`.
    unsafe {
        let QueryTable { declaration, query } = *definition.cast::<QueryTable>();
        let rc = ffi::sqlite3_declare_vtab(db, declaration.as_ptr());
        if rc == ffi::SQLITE_OK {
            *out = Box::into_raw(Box::new(Table { base: std::mem::zeroed(), db, query })).cast();
        }
        rc
    }
}

/// Keeps SQLite's default plan, a full scan.
extern "C" fn best_index(_: *mut ffi::sqlite3_vtab, _: *mut ffi::sqlite3_index_info) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn disconnect(table: *mut ffi::sqlite3_vtab) -> c_int {
    // SAFETY: this is the box from `connect`, which SQLite no longer uses.
    drop(unsafe { Box::from_raw(table.cast::<Table>()) });
    ffi::SQLITE_OK
}

unsafe extern "C" fn open(
    table: *mut ffi::sqlite3_vtab,
    out: *mut *mut ffi::sqlite3_vtab_cursor,
) -> c_int {
    let mut statement = ptr::null_mut();
    // SAFETY: `table` comes from `connect`, its connection is open, and `out` is valid.
    unsafe {
        let (db, sql) = ((*table.cast::<Table>()).db, (*table.cast::<Table>()).query.as_ptr());
        let rc = ffi::sqlite3_prepare_v2(db, sql, -1, &raw mut statement, ptr::null_mut());
        if rc == ffi::SQLITE_OK {
            let base = ffi::sqlite3_vtab_cursor { pVtab: table };
            *out = Box::into_raw(Box::new(Cursor { base, statement, at_end: true })).cast();
        }
        rc
    }
}

unsafe extern "C" fn close(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: this is the box from `open`, which SQLite no longer uses.
    unsafe { ffi::sqlite3_finalize(Box::from_raw(cursor.cast::<Cursor>()).statement) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn filter(
    cursor: *mut ffi::sqlite3_vtab_cursor,
    _plan: c_int,
    _plan_text: *const c_char,
    _count: c_int,
    _values: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: `cursor` comes from `open` and has not been closed.
    unsafe {
        ffi::sqlite3_reset((*cursor.cast::<Cursor>()).statement);
        next(cursor)
    }
}

unsafe extern "C" fn next(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    let cursor = cursor.cast::<Cursor>();
    // SAFETY: `cursor` comes from `open` and has not been closed.
    unsafe {
        let rc = ffi::sqlite3_step((*cursor).statement);
        (*cursor).at_end = rc != ffi::SQLITE_ROW;
        if matches!(rc, ffi::SQLITE_ROW | ffi::SQLITE_DONE) { ffi::SQLITE_OK } else { rc }
    }
}

unsafe extern "C" fn eof(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: `cursor` comes from `open` and has not been closed.
    c_int::from(unsafe { (*cursor.cast::<Cursor>()).at_end })
}

unsafe extern "C" fn column(
    cursor: *mut ffi::sqlite3_vtab_cursor,
    context: *mut ffi::sqlite3_context,
    index: c_int,
) -> c_int {
    // SAFETY: the cursor is on a row, and SQLite copies the value into the valid context.
    unsafe {
        let value = ffi::sqlite3_column_value((*cursor.cast::<Cursor>()).statement, index + 1);
        ffi::sqlite3_result_value(context, value);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn rowid(cursor: *mut ffi::sqlite3_vtab_cursor, out: *mut i64) -> c_int {
    // SAFETY: the cursor is on a row, and `out` is valid.
    unsafe { *out = ffi::sqlite3_column_int64((*cursor.cast::<Cursor>()).statement, 0) };
    ffi::SQLITE_OK
}
