//! Connects an [`ApplicationScope`] to SQLite, through the patches of `io/sqlite-sys/patches/quorate_application.h`.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};

use quorate_sql::Value;
use quorate_sql::application::{Action, Operand, Pass, Stop};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use crate::execute::application::{ApplicationScope, Use};

type Context = *mut ffi::sqlite3_context;
type Arguments = *mut *mut ffi::sqlite3_value;
type Name = *const c_char;

/// SQLite's number of limits. `quorate_application.h` asserts it.
const LIMIT_COUNT: usize = 16;

/// `QuorateApplication`, followed by the scope.
#[repr(C)]
struct Hooks<'a> {
    is_refused: Cell<c_int>,
    has_placeholders: Cell<c_int>,
    limits: [c_int; LIMIT_COUNT],
    /// Only SQLite uses it.
    spare_loops: Cell<i64>,
    find: unsafe extern "C" fn(Name, c_int, c_int, &mut u32, &mut c_int) -> c_int,
    uses: unsafe extern "C" fn(c_int, Name),
    utc_offset: extern "C" fn(i64, &mut i64) -> c_int,
    action: unsafe extern "C" fn(c_int, Name, Name, Name, Name),
    scalar: unsafe extern "C" fn(Context, c_int, Arguments),
    step: unsafe extern "C" fn(Context, c_int, Arguments),
    finalize: unsafe extern "C" fn(Context),
    scope: &'a ApplicationScope,
}

unsafe extern "C" {
    fn quorate_enter(db: *mut ffi::sqlite3, hooks: *const c_void, disabled: u8) -> u64;
    fn quorate_leave(db: *mut ffi::sqlite3, removed: u64);
    safe fn quorate_application() -> *const c_void;
    safe fn quorate_is_final_wanted() -> c_int;
}

/// Calls `work`, which compiles or runs the statement of `scope` on `conn`.
pub(crate) fn within<T>(
    conn: &Connection,
    scope: &ApplicationScope,
    work: impl FnOnce() -> T,
) -> T {
    struct Leave<'a>(&'a Connection, u64);
    impl Drop for Leave<'_> {
        fn drop(&mut self) {
            // SAFETY: the handle is open while the connection is borrowed.
            unsafe { quorate_leave(self.0.handle(), self.1) }
        }
    }
    let (is_refused, has_placeholders) = Default::default();
    let hooks = Hooks {
        is_refused,
        has_placeholders,
        limits: scope.limits(),
        spare_loops: Cell::new(0),
        find,
        uses,
        utc_offset,
        action,
        scalar,
        step,
        finalize,
        scope,
    };
    // SAFETY: `Leave` makes SQLite forget the hooks before they are dropped.
    let removed =
        unsafe { quorate_enter(conn.handle(), (&raw const hooks).cast(), scope.disabled()) };
    let _leave = Leave(conn, removed);
    work()
}

/// Calls `work` with this thread's scope, if any, and tells SQLite its new state.
fn with_scope<T>(work: impl FnOnce(&ApplicationScope) -> T) -> Option<T> {
    // SAFETY: the pointer is null, or points to the hooks of a running call of `within`.
    let hooks = unsafe { quorate_application().cast::<Hooks<'_>>().as_ref() }?;
    let result = work(hooks.scope);
    hooks.is_refused.set(hooks.scope.is_refused().into());
    hooks.has_placeholders.set(hooks.scope.has_placeholders().into());
    Some(result)
}

unsafe extern "C" fn find(
    name: Name,
    count: c_int,
    has_own: c_int,
    flags: &mut u32,
    is_aggregate: &mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a terminated string.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes();
    let found = with_scope(|scope| {
        let (index, function) = scope.find(name, count.try_into().ok(), has_own != 0)?;
        (*flags, *is_aggregate) = (scope.flags_of(function), function.is_aggregate.into());
        c_int::try_from(index).ok()
    });
    found.flatten().unwrap_or(-1)
}

unsafe extern "C" fn uses(kind: c_int, name: Name) {
    let kind = match kind {
        0 => Use::SchemaFunction,
        1 => Use::Collation,
        _ => Use::Module,
    };
    // SAFETY: SQLite passes a terminated string.
    with_scope(|scope| scope.check_use(kind, &unsafe { CStr::from_ptr(name) }.to_string_lossy()));
}

/// Returns 0 if it has set `offset`, 1 if the run must end, and -1 if the application has no time zone.
extern "C" fn utc_offset(time: i64, offset: &mut i64) -> c_int {
    let found = with_scope(|scope| scope.utc_offset(SCALAR, time)).flatten();
    found.map_or(-1, |found| found.map(|it| *offset = it).is_err().into())
}

unsafe extern "C" fn action(
    code: c_int,
    first: Name,
    second: Name,
    database: Name,
    accessor: Name,
) {
    let text = |name: Name| {
        // SAFETY: SQLite passes null or a terminated string.
        (!name.is_null()).then(|| unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned())
    };
    with_scope(|scope| {
        scope.check_action(|| Action { code, names: [first, second, database, accessor].map(text) })
    });
}

/// The number of a scalar call. That of an aggregate is the address of its context.
const SCALAR: usize = 0;

unsafe extern "C" fn scalar(context: Context, _: c_int, values: Arguments) {
    // SAFETY: SQLite has passed these to one of the application's functions.
    unsafe {
        if add_row(context, SCALAR, values) {
            finish(context, SCALAR);
        }
    }
}

unsafe extern "C" fn step(context: Context, _: c_int, values: Arguments) {
    // SAFETY: SQLite has passed these to one of the application's aggregates.
    unsafe {
        match ffi::sqlite3_aggregate_context(context, 1).addr() {
            0 => ffi::sqlite3_result_error_nomem(context),
            id => _ = add_row(context, id, values),
        }
    }
}

unsafe extern "C" fn finalize(context: Context) {
    // SAFETY: as for `step`. A group without rows has no context, and no scalar call is open now.
    unsafe {
        let id = ffi::sqlite3_aggregate_context(context, 0).addr();
        match quorate_is_final_wanted() {
            0 => _ = with_scope(|scope| scope.discard(id)),
            _ => finish(context, id),
        }
    }
}

/// The function's index and its number of arguments.
///
/// # Safety
/// `context` must be that of a running call of an application's function.
unsafe fn signature(context: Context) -> (usize, u16) {
    // SAFETY: guaranteed by the caller.
    let data = unsafe { ffi::sqlite3_user_data(context) }.addr();
    (data >> 16, u16::try_from(data & 0xffff).unwrap_or_default())
}

/// Returns false if the call has failed.
///
/// # Safety
/// As for [`signature`], and `values` must be the call's arguments.
unsafe fn add_row(context: Context, id: usize, values: Arguments) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let (function, width) = signature(context);
        let read = |at| {
            let value = *values.add(at);
            Some((super::value_ref(value)?, ffi::sqlite3_value_subtype(value).try_into().ok()?))
        };
        let Some(row) = (0..width.into()).map(read).collect::<Option<Vec<(_, u8)>>>() else {
            ffi::sqlite3_result_error_nomem(context);
            return false;
        };
        // The copies are outside SQLite's memory budget, so their size is checked first.
        let bytes: usize =
            row.iter().map(|(value, _)| value.as_bytes().map_or(0, <[u8]>::len)).sum();
        let row = match bytes <= Pass::ARGUMENT_BYTES_MAX {
            true => Ok(row
                .into_iter()
                .map(|(it, subtype)| Operand { value: owned(it), subtype })
                .collect()),
            false => Err(Stop::TooLarge),
        };
        let is_added = with_scope(|scope| scope.add_row(id, function, row)) == Some(Ok(()));
        if !is_added {
            stop(context);
        }
        is_added
    }
}

fn owned(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(it) => Value::Integer(it),
        ValueRef::Real(it) => Value::Real(it),
        ValueRef::Text(it) => Value::RawText(it.to_vec()),
        ValueRef::Blob(it) => Value::Blob(it.to_vec()),
    }
}

/// Ends the statement. The scope replaces the error.
///
/// # Safety
/// As for [`signature`].
unsafe fn stop(context: Context) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        ffi::sqlite3_result_error(context, c"an application's function has no result".as_ptr(), -1)
    }
}

/// # Safety
/// As for [`signature`].
unsafe fn finish(context: Context, id: usize) {
    const UTF8: u8 = 1;
    // SAFETY: guaranteed by the caller. SQLite copies the given number of bytes.
    unsafe {
        let (function, width) = signature(context);
        let copy = ffi::SQLITE_TRANSIENT();
        let text = |it: &[u8]| {
            ffi::sqlite3_result_text64(context, it.as_ptr().cast(), it.len() as u64, copy, UTF8)
        };
        let set_result = |Operand { value, subtype }: &Operand| {
            match value {
                Value::Null => {}
                Value::Integer(it) => ffi::sqlite3_result_int64(context, *it),
                Value::Real(it) => ffi::sqlite3_result_double(context, *it),
                Value::Text(it) => text(it.as_bytes()),
                Value::RawText(it) => text(it),
                Value::Blob(it) => {
                    ffi::sqlite3_result_blob64(context, it.as_ptr().cast(), it.len() as u64, copy)
                }
            }
            if *subtype != 0 {
                ffi::sqlite3_result_subtype(context, (*subtype).into());
            }
        };
        let finished = with_scope(|scope| {
            scope.finish(id, function, width).map(|answer| answer.map(set_result))
        });
        if !matches!(finished, Some(Ok(_))) {
            stop(context);
        }
    }
}
