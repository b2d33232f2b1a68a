//! `_quorate_packed_rows(BLOB)`, a table of the rows that an import has packed into one parameter.
//!
//! Separate parameters would each be allocated when the request is decoded, and again when they are
//! bound. For a large import, that takes as long as inserting them.

use std::ffi::{CString, c_char, c_int, c_void};
use std::ptr;

use quorate_sql::packed::{PackedRows, take_cell};
use quorate_sql::spool::Cell;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use super::query_table::{ask_for_arguments, set_error};
use super::value_ref;

#[repr(C)]
struct Cursor {
    base: ffi::sqlite3_vtab_cursor,
    /// A copy of the argument, which counts towards SQLite's memory. `rest` and `row` point into it.
    argument: *mut ffi::sqlite3_value,
    rest: &'static [u8],
    width: usize,
    /// Empty at the end.
    row: Vec<Cell<'static>>,
    rowid: i64,
}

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

pub(crate) fn register(conn: &Connection) -> rusqlite::Result<()> {
    let (name, module) = (CString::new(PackedRows::TABLE)?, &raw const MODULE);
    // SAFETY: the handle is open while `conn` is borrowed, SQLite copies the name, and the module
    // is static.
    super::check(unsafe {
        ffi::sqlite3_create_module_v2(conn.handle(), name.as_ptr(), module, ptr::null_mut(), None)
    })
}

unsafe extern "C" fn connect(
    db: *mut ffi::sqlite3,
    _data: *mut c_void,
    _count: c_int,
    _arguments: *const *const c_char,
    out: *mut *mut ffi::sqlite3_vtab,
    _error: *mut *mut c_char,
) -> c_int {
    let columns = String::from_iter((0..PackedRows::WIDTH_MAX).map(|at| format!(", c{at}")));
    let declaration =
        CString::new(format!("CREATE TABLE x(packed HIDDEN{columns})")).unwrap_or_default();
    // SAFETY: `db` and `out` are valid during the call. All-zero is the initial state that SQLite
    // expects of `sqlite3_vtab`.
    unsafe {
        // No schema may come to depend on it.
        ffi::sqlite3_vtab_config(db, ffi::SQLITE_VTAB_DIRECTONLY);
        let rc = ffi::sqlite3_declare_vtab(db, declaration.as_ptr());
        if rc == ffi::SQLITE_OK {
            *out = Box::into_raw(Box::new(std::mem::zeroed()));
        }
        rc
    }
}

unsafe extern "C" fn best_index(
    _table: *mut ffi::sqlite3_vtab,
    info: *mut ffi::sqlite3_index_info,
) -> c_int {
    // SAFETY: `info` is valid during the call.
    unsafe { ask_for_arguments(info, 1) }
}

unsafe extern "C" fn disconnect(table: *mut ffi::sqlite3_vtab) -> c_int {
    // SAFETY: this is the box from `connect`, which SQLite no longer uses.
    drop(unsafe { Box::from_raw(table) });
    ffi::SQLITE_OK
}

unsafe extern "C" fn open(
    table: *mut ffi::sqlite3_vtab,
    out: *mut *mut ffi::sqlite3_vtab_cursor,
) -> c_int {
    let base = ffi::sqlite3_vtab_cursor { pVtab: table };
    let cursor =
        Cursor { base, argument: ptr::null_mut(), rest: &[], width: 0, row: Vec::new(), rowid: 0 };
    // SAFETY: `out` is valid.
    unsafe { *out = Box::into_raw(Box::new(cursor)).cast() };
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: this is the box from `open`, which SQLite no longer uses. It is dropped before the
    // value that it points into.
    unsafe {
        let argument = Box::from_raw(cursor.cast::<Cursor>()).argument;
        ffi::sqlite3_value_free(argument);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn filter(
    raw: *mut ffi::sqlite3_vtab_cursor,
    _plan: c_int,
    _plan_text: *const c_char,
    count: c_int,
    values: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: `raw` comes from `open`, and `values` has `count` elements. The copy is unchanged
    // until the next `filter` or `close`, which first stop using its bytes.
    unsafe {
        let cursor = &mut *raw.cast::<Cursor>();
        (cursor.rest, cursor.rowid) = (&[], 0);
        cursor.row.clear();
        ffi::sqlite3_value_free(std::mem::replace(&mut cursor.argument, ptr::null_mut()));
        if count == 0 {
            return malformed(cursor);
        }
        cursor.argument = ffi::sqlite3_value_dup(*values);
        match (!cursor.argument.is_null()).then(|| value_ref(cursor.argument)).flatten() {
            Some(ValueRef::Blob([width @ 1..=u8::MAX, cells @ ..])) => {
                (cursor.width, cursor.rest) = (usize::from(*width), cells);
                next(raw)
            }
            Some(_) => malformed(cursor),
            None => ffi::SQLITE_NOMEM,
        }
    }
}

unsafe extern "C" fn next(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: `cursor` comes from `open` and has not been closed.
    let cursor = unsafe { &mut *cursor.cast::<Cursor>() };
    cursor.row.clear();
    cursor.rowid += 1;
    for _ in 0..if cursor.rest.is_empty() { 0 } else { cursor.width } {
        match take_cell(&mut cursor.rest) {
            Some(cell) if !cell.continues() => cursor.row.push(cell),
            _ => return malformed(cursor),
        }
    }
    ffi::SQLITE_OK
}

fn malformed(cursor: &Cursor) -> c_int {
    // SAFETY: the table of an open cursor is valid.
    unsafe { set_error(cursor.base.pVtab, c"the argument is not a BLOB of packed rows".as_ptr()) };
    ffi::SQLITE_ERROR
}

unsafe extern "C" fn eof(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    // SAFETY: `cursor` comes from `open` and has not been closed.
    c_int::from(unsafe { &*cursor.cast::<Cursor>() }.row.is_empty())
}

unsafe extern "C" fn column(
    cursor: *mut ffi::sqlite3_vtab_cursor,
    context: *mut ffi::sqlite3_context,
    index: c_int,
) -> c_int {
    // SAFETY: `cursor` is on a row, and SQLite copies the bytes into the valid context.
    unsafe {
        let (row, copy) = (&(*cursor.cast::<Cursor>()).row, ffi::SQLITE_TRANSIENT());
        let text = |bytes: &[u8]| {
            let length = c_int::try_from(bytes.len()).unwrap_or_default();
            ffi::sqlite3_result_text(context, bytes.as_ptr().cast(), length, copy);
        };
        match usize::try_from(index - 1).ok().and_then(|at| row.get(at)) {
            Some(Cell::Integer(integer)) => ffi::sqlite3_result_int64(context, *integer),
            Some(Cell::Real(real)) => ffi::sqlite3_result_double(context, *real),
            Some(Cell::Text(string)) => text(string.as_bytes()),
            Some(Cell::RawText(bytes)) => text(bytes),
            Some(Cell::Blob(bytes)) => {
                ffi::sqlite3_result_blob64(
                    context,
                    bytes.as_ptr().cast(),
                    bytes.len() as u64,
                    copy,
                );
            }
            _ => {}
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn rowid(cursor: *mut ffi::sqlite3_vtab_cursor, out: *mut i64) -> c_int {
    // SAFETY: the cursor is on a row, and `out` is valid.
    unsafe { *out = (*cursor.cast::<Cursor>()).rowid };
    ffi::SQLITE_OK
}

#[cfg(test)]
mod tests {
    use quorate_sql::Value;

    use super::*;
    use crate::testing::open_plain;

    #[test]
    fn rows_are_unpacked_whole_or_refused() {
        let conn = open_plain(":memory:");
        register(&conn).unwrap();
        let select = "SELECT group_concat(quote(c0) || quote(c1) || quote(c2), ' ') FROM _quorate_packed_rows(?)";
        let unpack =
            |bytes: &[u8]| conn.query_row(select, [bytes], |row| row.get::<_, Option<String>>(0));
        let text = |text: &str| Value::Text(text.to_owned());
        let values = [
            Value::Integer(-1),
            text("é"),
            Value::Real(0.5),
            text(""),
            Value::Null,
            Value::Blob(vec![]),
        ];
        let (mut rows, mut ends) = (PackedRows::new(2), vec![1]);
        for row in values.chunks(2) {
            row.iter().for_each(|value| rows.push(value));
            ends.push(rows.as_bytes().len());
        }
        assert_eq!(
            rows.values()[..3],
            [Value::Integer(-1), Value::RawText("é".into()), Value::Real(0.5)]
        );
        assert_eq!(unpack(rows.as_bytes()).unwrap().unwrap(), "-1'é'NULL 0.5''NULL NULLX''NULL");
        for length in 0..rows.as_bytes().len() {
            assert_eq!(
                unpack(&rows.as_bytes()[..length]).is_ok(),
                ends.contains(&length),
                "{length}"
            );
        }
        assert!(unpack(&[0, 0]).is_err());
        assert!(conn.query_row("SELECT c0 FROM _quorate_packed_rows", [], |_| Ok(())).is_err());
    }
}
