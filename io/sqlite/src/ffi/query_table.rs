//! Read-only virtual tables whose rows come from a query. Unlike views, they have rowids, can take
//! arguments and are not stored in any schema.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use super::{memory, value_ref};
use crate::errors::code_and_message;

/// The planner's cost of one call of a function. It is high, so that the call is the outer loop of
/// a join.
const CALL_COST: f64 = 1e6;

/// The definition of a table.
pub(crate) struct QueryTable {
    /// A `CREATE TABLE` statement that declares the columns.
    pub(crate) declaration: &'static CStr,
    /// Returns the rowid, followed by the declared columns.
    pub(crate) query: Query,
}

/// The query of a table.
#[derive(Clone, Copy)]
pub(crate) enum Query {
    Fixed(&'static CStr),
    /// The table is a table-valued function, whose first columns are its hidden `arguments`.
    Function {
        arguments: c_int,
        /// Returns the query for the arguments of a call, which are bound to `?1`, `?2` and so on.
        /// A call may have too few of them.
        build: fn(&Connection, &[ValueRef<'_>]) -> rusqlite::Result<String>,
    },
}

#[repr(C)]
struct Table {
    base: ffi::sqlite3_vtab,
    db: *mut ffi::sqlite3,
    query: Query,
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
        if let Query::Function { .. } = query {
            // Views and triggers may call it.
            ffi::sqlite3_vtab_config(db, ffi::SQLITE_VTAB_INNOCUOUS);
        }
        let rc = ffi::sqlite3_declare_vtab(db, declaration.as_ptr());
        if rc == ffi::SQLITE_OK {
            *out = Box::into_raw(Box::new(Table { base: std::mem::zeroed(), db, query })).cast();
        }
        rc
    }
}

/// Asks for the arguments of a function. Otherwise keeps SQLite's default plan, a full scan.
unsafe extern "C" fn best_index(
    table: *mut ffi::sqlite3_vtab,
    info: *mut ffi::sqlite3_index_info,
) -> c_int {
    // SAFETY: `table` comes from `connect`, and `info` is valid during the call.
    unsafe {
        match (*table.cast::<Table>()).query {
            Query::Function { arguments, .. } => ask_for_arguments(info, arguments),
            Query::Fixed(_) => ffi::SQLITE_OK,
        }
    }
}

/// Plans a call of a table-valued function whose first columns are its `arguments`.
///
/// # Safety
/// `info` must be the argument of the running `xBestIndex`.
pub(super) unsafe fn ask_for_arguments(
    info: *mut ffi::sqlite3_index_info,
    arguments: c_int,
) -> c_int {
    // SAFETY: guaranteed by the caller. Both arrays have `nConstraint` elements.
    unsafe {
        let info = &mut *info;
        info.estimatedCost = CALL_COST;
        let count = usize::try_from(info.nConstraint).unwrap_or(0);
        for column in 0..arguments {
            let constraints = (0..count).map(|at| (at, *info.aConstraint.add(at)));
            let equalities = constraints.filter(|(_, constraint)| {
                constraint.iColumn == column
                    && c_int::from(constraint.op) == ffi::SQLITE_INDEX_CONSTRAINT_EQ
            });
            match equalities.max_by_key(|(_, constraint)| constraint.usable) {
                None => break,
                // The argument comes from a table that this plan reads later.
                Some((_, constraint)) if constraint.usable == 0 => return ffi::SQLITE_CONSTRAINT,
                Some((at, _)) => {
                    let usage = &mut *info.aConstraintUsage.add(at);
                    (usage.argvIndex, usage.omit) = (column + 1, 1);
                }
            }
        }
    }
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
    let base = ffi::sqlite3_vtab_cursor { pVtab: table };
    let cursor = Box::new(Cursor { base, statement: ptr::null_mut(), at_end: true });
    // SAFETY: `out` is valid.
    unsafe { *out = Box::into_raw(cursor).cast() };
    ffi::SQLITE_OK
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
    count: c_int,
    values: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: `cursor` comes from `open` and has not been closed, so its table and connection are
    // valid. `values` has `count` elements, which live until this call returns.
    unsafe {
        let values: Vec<_> =
            (0..usize::try_from(count).unwrap_or(0)).map(|at| *values.add(at)).collect();
        match start(cursor.cast(), &values) {
            Ok(()) => next(cursor),
            Err(error) => {
                let (code, message) = code_and_message(&error);
                set_error((*cursor).pVtab, CString::new(message).unwrap_or_default().as_ptr());
                if code == ffi::SQLITE_OK { ffi::SQLITE_ERROR } else { code }
            }
        }
    }
}

/// Positions a cursor before the first row of its query.
///
/// # Safety
/// `cursor` must come from `open`, and `values` must be the arguments of the running `xFilter`.
unsafe fn start(cursor: *mut Cursor, values: &[*mut ffi::sqlite3_value]) -> rusqlite::Result<()> {
    // SAFETY: guaranteed by the caller. The borrowed connection does not close its handle, SQLite
    // copies the SQL and the bound values, and finalizing a null statement does nothing.
    unsafe {
        let Table { db, query, .. } = *(*cursor).base.pVtab.cast::<Table>();
        let statement = &raw mut (*cursor).statement;
        let sql = match query {
            Query::Fixed(_) if !(*statement).is_null() => {
                ffi::sqlite3_reset(*statement);
                return Ok(());
            }
            Query::Fixed(sql) => sql.to_owned(),
            Query::Function { build, .. } => {
                let arguments: Option<Vec<_>> =
                    values.iter().map(|value| value_ref(*value)).collect();
                let arguments = arguments.ok_or_else(|| super::error(ffi::SQLITE_NOMEM))?;
                let conn = Connection::from_handle(db)?;
                // rusqlite panics if SQLite cannot allocate a text that it reads.
                CString::new(memory::unlimited(|| build(&conn, &arguments))?)?
            }
        };
        ffi::sqlite3_finalize(statement.replace(ptr::null_mut()));
        super::check(ffi::sqlite3_prepare_v2(db, sql.as_ptr(), -1, statement, ptr::null_mut()))?;
        values.iter().zip(1..).try_for_each(|(value, number)| {
            super::check(ffi::sqlite3_bind_value(*statement, number, *value))
        })
    }
}

/// Sets the message of the error that a method of `table` is about to return.
///
/// # Safety
/// `table` must come from `connect`, and `message` must be a C string.
pub(super) unsafe fn set_error(table: *mut ffi::sqlite3_vtab, message: *const c_char) {
    // SAFETY: guaranteed by the caller. SQLite frees the copy.
    unsafe {
        ffi::sqlite3_free((*table).zErrMsg.cast());
        (*table).zErrMsg = ffi::sqlite3_mprintf(c"%s".as_ptr(), message);
    }
}

unsafe extern "C" fn next(cursor: *mut ffi::sqlite3_vtab_cursor) -> c_int {
    let cursor = cursor.cast::<Cursor>();
    // SAFETY: `cursor` comes from `open`, has been started and has not been closed.
    unsafe {
        let rc = ffi::sqlite3_step((*cursor).statement);
        (*cursor).at_end = rc != ffi::SQLITE_ROW;
        if matches!(rc, ffi::SQLITE_ROW | ffi::SQLITE_DONE) {
            return ffi::SQLITE_OK;
        }
        let table = (*cursor).base.pVtab;
        set_error(table, ffi::sqlite3_errmsg((*table.cast::<Table>()).db));
        rc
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
