//! SQLite's preupdate hook, which reports every row just before it changes.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::ops::Deref;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, ffi};

use super::memory;

/// The callback for each row change.
type Observer = Box<dyn FnMut(&RowChange<'_>) + Send>;

/// A connection with a preupdate hook.
pub(crate) struct ObservedConnection {
    conn: Connection,
    /// From `Box::into_raw`. SQLite holds the pointer until `drop` removes the hook.
    observer: *mut Observer,
}

// SAFETY: `Connection` and the observer are `Send`, and only the thread that uses the connection
// calls the observer.
unsafe impl Send for ObservedConnection {}

impl ObservedConnection {
    /// Calls `observer` for each row that `conn` is about to change. The observer must not write
    /// through the connection. It runs as a [`memory::callback`].
    pub(crate) fn new(
        conn: Connection,
        observer: impl FnMut(&RowChange<'_>) + Send + 'static,
    ) -> Self {
        let observer: *mut Observer = Box::into_raw(Box::new(Box::new(observer)));
        // SAFETY: the handle is open, and `observer` stays valid until `drop` removes the hook.
        unsafe {
            ffi::sqlite3_preupdate_hook(conn.handle(), Some(preupdate_callback), observer.cast())
        };
        Self { conn, observer }
    }
}

impl Deref for ObservedConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.conn
    }
}

impl Drop for ObservedConnection {
    fn drop(&mut self) {
        // SAFETY: the handle is open, since `conn` is dropped after this. Once the hook is removed
        // nothing refers to the observer, which came from `Box::into_raw`.
        unsafe {
            ffi::sqlite3_preupdate_hook(self.conn.handle(), None, std::ptr::null_mut());
            drop(Box::from_raw(self.observer));
        }
    }
}

/// The kind of row change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeKind {
    Insert,
    Update,
    Delete,
}

/// A row that is about to change. Valid only while the observer runs.
pub(crate) struct RowChange<'a> {
    db: *mut ffi::sqlite3,
    pub(crate) change: ChangeKind,
    pub(crate) table: &'a str,
    /// Whether the table is a temporary one.
    pub(crate) is_temp: bool,
    /// The rowid before the change. Undefined for inserts and WITHOUT ROWID tables.
    pub(crate) old_rowid: i64,
    /// The rowid after the change. Undefined for deletes and WITHOUT ROWID tables.
    pub(crate) new_rowid: i64,
    _valid: PhantomData<&'a ()>,
}

/// A column value could not be read because memory ran out, or a budget is exceeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueUnavailable;

impl<'a> RowChange<'a> {
    /// Whether the statement itself changes the row, rather than a trigger or a foreign key action.
    pub(crate) fn is_direct(&self) -> bool {
        // SAFETY: a `RowChange` exists only while the hook runs, as SQLite requires.
        unsafe { ffi::sqlite3_preupdate_depth(self.db) == 0 }
    }

    /// Whether a BLOB in the row is about to be written in place. SQLite reports this as a delete,
    /// although the row remains, and does not provide the new value.
    pub(crate) fn is_blob_write(&self) -> bool {
        // SAFETY: a `RowChange` exists only while the hook runs, as SQLite requires.
        unsafe { ffi::sqlite3_preupdate_blobwrite(self.db) >= 0 }
    }

    /// The value of a column, by table column number, before an update or delete.
    pub(crate) fn old_value(&self, column: usize) -> Result<ValueRef<'a>, ValueUnavailable> {
        self.value(column, ffi::sqlite3_preupdate_old)
    }

    /// The value of a column, by table column number, after an update or insert.
    pub(crate) fn new_value(&self, column: usize) -> Result<ValueRef<'a>, ValueUnavailable> {
        self.value(column, ffi::sqlite3_preupdate_new)
    }

    /// A non-owning handle to the connection, for reading its schema.
    pub(crate) fn connection(&self) -> rusqlite::Result<Connection> {
        // SAFETY: the handle is open while the hook runs. The result does not close it, and is not
        // kept beyond the observer call that borrows `self`.
        unsafe { Connection::from_handle(self.db) }
    }

    fn value(
        &self,
        column: usize,
        read: unsafe extern "C" fn(*mut ffi::sqlite3, c_int, *mut *mut ffi::sqlite3_value) -> c_int,
    ) -> Result<ValueRef<'a>, ValueUnavailable> {
        if memory::is_overdrawn() {
            return Err(ValueUnavailable);
        }
        let column = c_int::try_from(column).map_err(|_| ValueUnavailable)?;
        let mut value = std::ptr::null_mut();
        // SAFETY: the hook is running, and SQLite range-checks `column`. When out of memory it may
        // return OK without setting the pointer, so null is checked too.
        let rc = unsafe { read(self.db, column, &raw mut value) };
        if rc != ffi::SQLITE_OK || value.is_null() {
            return Err(ValueUnavailable);
        }
        // SAFETY: this is a protected value that lives until the hook returns.
        unsafe { super::value_ref(value) }.ok_or(ValueUnavailable)
    }
}

/// The callback that SQLite invokes. A panic aborts the process, since it cannot unwind through C.
unsafe extern "C" fn preupdate_callback(
    observer: *mut c_void,
    db: *mut ffi::sqlite3,
    op: c_int,
    database: *const c_char,
    table: *const c_char,
    old_rowid: ffi::sqlite3_int64,
    new_rowid: ffi::sqlite3_int64,
) {
    let change = match op {
        ffi::SQLITE_INSERT => ChangeKind::Insert,
        ffi::SQLITE_UPDATE => ChangeKind::Update,
        _ => ChangeKind::Delete,
    };
    // SAFETY: SQLite passes a C string that is valid while the hook runs.
    let table = unsafe { CStr::from_ptr(table) }.to_str().unwrap_or_default();
    // SAFETY: as for the table.
    let is_temp = unsafe { CStr::from_ptr(database) } == c"temp";
    // SAFETY: this is the pointer given to `sqlite3_preupdate_hook`, valid until the hook is
    // removed. The observer changes no rows, so it is never re-entered.
    let observer = unsafe { &mut *observer.cast::<Observer>() };
    let row = RowChange { db, change, table, is_temp, old_rowid, new_rowid, _valid: PhantomData };
    memory::callback(|| observer(&row));
}
