//! Registers SQL functions that read a connection's change counters.

use std::ffi::{CStr, c_int, c_void};

use rusqlite::{Connection, ffi};

/// SQLite's own counters at the time of a call.
#[derive(Clone, Copy)]
pub(crate) struct NativeCounters {
    pub(crate) last_insert_rowid: i64,
    pub(crate) changes: i64,
    pub(crate) total_changes: i64,
}

/// Replaces the SQL function `name()` on `conn`. `function` returns its value or an error message,
/// and must not panic.
pub(crate) fn replace<F>(conn: &Connection, name: &CStr, function: F) -> rusqlite::Result<()>
where
    F: Fn(NativeCounters) -> Result<i64, &'static CStr> + Send + 'static,
{
    // SAFETY: the handle is open while `conn` is borrowed. SQLite takes ownership of the box and
    // passes it to `destroy` exactly once, even if registration fails.
    let rc = unsafe {
        ffi::sqlite3_create_function_v2(
            conn.handle(),
            name.as_ptr(),
            0,
            ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS,
            Box::into_raw(Box::new(function)).cast(),
            Some(call::<F>),
            None,
            None,
            Some(destroy::<F>),
        )
    };
    super::check(rc)
}

unsafe extern "C" fn call<F: Fn(NativeCounters) -> Result<i64, &'static CStr>>(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _values: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context and its connection are valid during the call, the user data is the `F`
    // that `replace` boxed, and SQLite copies the NUL-terminated message.
    unsafe {
        let db = ffi::sqlite3_context_db_handle(context);
        let function = &*ffi::sqlite3_user_data(context).cast::<F>();
        let native = NativeCounters {
            last_insert_rowid: ffi::sqlite3_last_insert_rowid(db),
            changes: ffi::sqlite3_changes64(db),
            total_changes: ffi::sqlite3_total_changes64(db),
        };
        match function(native) {
            Ok(value) => ffi::sqlite3_result_int64(context, value),
            Err(message) => ffi::sqlite3_result_error(context, message.as_ptr(), -1),
        }
    }
}

unsafe extern "C" fn destroy<F>(function: *mut c_void) {
    // SAFETY: this is the box from `replace`, which SQLite no longer uses.
    drop(unsafe { Box::from_raw(function.cast::<F>()) });
}

/// Sets SQLite's own `last_insert_rowid`.
pub(crate) fn set_last_insert_rowid(conn: &Connection, rowid: i64) {
    // SAFETY: the handle is open while `conn` is borrowed.
    unsafe { ffi::sqlite3_set_last_insert_rowid(conn.handle(), rowid) }
}
