//! Wrappers for the handles of the system's SQLite.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicPtr, Ordering};

use quorate_sql::{Column, Value};

use super::{Opaque, definitions};
use crate::authorization::{FUNCTION, READ, RECURSIVE, SELECT};
use crate::error::{Error, Result, code};
use crate::text::Text;

/// The SQL function that fails with the error given to [`Stmt::finish`]. SQLite before 3.51 has no
/// other way to set a connection's error.
pub(crate) const OUTCOME: &str = "quorate_outcome";

pub(super) const OPEN_READONLY: c_int = 0x1;
const OPEN_FULLMUTEX: c_int = 0x1_0000;
const OPEN_EXRESCODE: c_int = 0x200_0000;
pub(super) const LIMIT_LENGTH: usize = 0;
pub(crate) const LIMIT_SQL_LENGTH: usize = 1;
pub(crate) const LIMIT_VARIABLE_NUMBER: usize = 9;
pub(super) const UTF8: u8 = 1;
/// The destructor argument that makes SQLite copy a value.
pub(super) const TRANSIENT: isize = -1;
const STATIC: isize = 0;

thread_local! {
    /// It has no destructor, so that connections stay usable in `atexit` handlers.
    static PENDING_ERROR: Cell<*const Error> = const { Cell::new(null()) };
}

/// The address of the system's function with this NUL-terminated name.
pub(super) fn resolve(cache: &AtomicPtr<c_void>, name: &str) -> Opaque {
    let mut address = cache.load(Ordering::Relaxed);
    if address.is_null() {
        // SAFETY: both strings end with NUL. The library is already loaded, as a dependency.
        address = unsafe {
            let path = concat!(env!("SYSTEM_SQLITE"), "\0");
            let library = libc::dlopen(path.as_ptr().cast(), libc::RTLD_LAZY);
            if library.is_null() { library } else { libc::dlsym(library, name.as_ptr().cast()) }
        };
        assert!(!address.is_null(), "{} lacks {name}", env!("SYSTEM_SQLITE"));
        cache.store(address, Ordering::Relaxed);
    }
    address
}

/// Copies `text` to memory that the application releases with `sqlite3_free`.
pub(super) fn allocate(text: impl AsRef<[u8]>) -> *mut u8 {
    let text = [text.as_ref(), b"\0"].concat();
    let size = text.len();
    // SAFETY: both the source and the new allocation have `size` bytes.
    unsafe {
        let copy = system!(sqlite3_malloc64(size as u64 => u64) -> *mut u8);
        if !copy.is_null() {
            copy.copy_from(text.as_ptr(), size);
        }
        copy
    }
}

/// The address of a `sqlite3`, or 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[repr(transparent)]
pub(crate) struct DbPtr(usize);

/// The address of a `sqlite3_stmt`, or 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[repr(transparent)]
pub(crate) struct StmtPtr(usize);

impl DbPtr {
    pub(super) fn address(self) -> usize {
        self.0
    }

    /// The error of the connection's last call.
    ///
    /// # Safety
    /// The connection must be open.
    pub(super) unsafe fn error(self) -> Error {
        Db(self).error()
    }
}

impl StmtPtr {
    pub(crate) fn address(self) -> usize {
        self.0
    }

    /// # Safety
    /// The statement must be null or not finalized.
    pub(super) unsafe fn db(self) -> DbPtr {
        // SAFETY: guaranteed by the caller.
        unsafe { system!(sqlite3_db_handle(self => StmtPtr) -> DbPtr) }
    }
}

/// A connection, which is closed only after this value has been dropped.
pub(crate) struct Db(DbPtr);

impl Db {
    /// Opens an empty database into `out`, or returns SQLite's code.
    pub(super) fn open(out: &mut DbPtr, flags: c_int) -> std::result::Result<Self, c_int> {
        let flags = OPEN_READONLY | OPEN_FULLMUTEX | flags & OPEN_EXRESCODE;
        // SAFETY: the name ends with NUL, and the handle is used only if it was opened.
        unsafe {
            let code = system!(sqlite3_open_v2(
                c":memory:".as_ptr() => *const c_char, out => *mut DbPtr, flags => c_int,
                null_mut() => Opaque
            ) -> c_int);
            if code != code::OK {
                return Err(code);
            }
            let db = Self::adopt(*out)?;
            definitions::install(&db)?;
            // SQLite loads the schema through its public functions, which will soon lead to the cluster.
            db.prepare("SELECT 1 FROM sqlite_master").map_err(|error| error.code)?;
            system!(sqlite3_set_authorizer(*out => DbPtr, refuse_content as Opaque => Opaque, null_mut() => Opaque) -> c_int);
            Ok(db)
        }
    }

    /// Defines [`OUTCOME`] on a connection, or returns SQLite's code.
    ///
    /// # Safety
    /// `db` must stay open while the result lives.
    pub(super) unsafe fn adopt(db: DbPtr) -> std::result::Result<Self, c_int> {
        unsafe extern "C" fn outcome(context: Opaque, _: c_int, _: *const Opaque) {
            // SAFETY: the error outlives the step that calls this, and SQLite copies the message.
            unsafe {
                let Some(error) = PENDING_ERROR.get().as_ref() else { return };
                let message = Text::new(&error.message);
                system!(sqlite3_result_error(context => Opaque, message.utf8() => *const u8, -1 => c_int));
                // After that code, SQLite would run the stand-in again.
                let code = if error.code == code::SCHEMA { code::ERROR } else { error.code };
                system!(sqlite3_result_error_code(context => Opaque, code => c_int));
            }
        }
        Self(db).define(OUTCOME, 0, 0, outcome).map(|()| Self(db))
    }

    /// Defines a scalar function, or returns SQLite's code.
    pub(super) fn define(
        &self,
        name: &str,
        arity: c_int,
        flags: c_int,
        call: unsafe extern "C" fn(Opaque, c_int, *const Opaque),
    ) -> std::result::Result<(), c_int> {
        let name = Text::new(name);
        // SAFETY: the name ends with NUL, and the function has the signature of a scalar one.
        let code = unsafe {
            system!(sqlite3_create_function(
                self.0 => DbPtr, name.utf8() => *const u8, arity => c_int, flags | c_int::from(UTF8) => c_int,
                null_mut() => Opaque, call as Opaque => Opaque, null_mut() => Opaque, null_mut() => Opaque
            ) -> c_int)
        };
        if code == code::OK { Ok(()) } else { Err(code) }
    }

    pub(super) fn as_ptr(&self) -> DbPtr {
        self.0
    }

    /// Sets a limit, and returns the value that it then has.
    pub(super) fn set_limit(&self, limit: usize, value: c_int) -> c_int {
        let limit = limit.try_into().unwrap_or(-1);
        // SAFETY: the connection is open.
        let set = |value| unsafe {
            system!(sqlite3_limit(self.0 => DbPtr, limit => c_int, value => c_int) -> c_int)
        };
        set(value);
        set(-1)
    }

    /// Runs one statement, and returns its rows.
    pub(crate) fn query(&self, sql: &str, args: &[Value]) -> Result<Vec<Vec<Value>>> {
        self.prepare(sql)?.rows(args)
    }

    pub(crate) fn prepare(&self, sql: &str) -> Result<Stmt> {
        let (sql, mut stmt) = (Text::new(sql), StmtPtr::default());
        // SAFETY: the connection is open, and the text ends with NUL.
        let code = unsafe {
            system!(sqlite3_prepare_v2(
                self.0 => DbPtr, sql.utf8() => *const u8, -1 => c_int, &raw mut stmt => *mut StmtPtr,
                null_mut() => Opaque
            ) -> c_int)
        };
        if code == code::OK { Ok(Stmt(stmt)) } else { Err(self.error()) }
    }

    /// Makes `outcome` that of the connection's last call, and returns its result code.
    pub(crate) fn report(&self, outcome: Result<()>) -> c_int {
        let run = |stmt: Stmt| {
            stmt.finish(outcome);
            stmt.finalize()
        };
        self.prepare(&format!("SELECT {OUTCOME}()")).map_or_else(|error| error.code, run)
    }

    /// The result code of the connection's last call.
    pub(crate) fn last_code(&self) -> c_int {
        // SAFETY: the connection is open.
        unsafe { system!(sqlite3_extended_errcode(self.0 => DbPtr) -> c_int) }
    }

    /// The error of the connection's last call.
    pub(crate) fn error(&self) -> Error {
        // SAFETY: the connection is open, and its message is never null.
        unsafe {
            let message = CStr::from_ptr(system!(sqlite3_errmsg(self.0 => DbPtr) -> *const c_char));
            Error::new(self.last_code(), message.to_string_lossy())
        }
    }

    pub(crate) fn last_insert_rowid(&self) -> i64 {
        // SAFETY: the connection is open.
        unsafe { system!(sqlite3_last_insert_rowid(self.0 => DbPtr) -> i64) }
    }

    pub(crate) fn set_last_insert_rowid(&self, rowid: i64) {
        // SAFETY: the connection is open.
        unsafe { system!(sqlite3_set_last_insert_rowid(self.0 => DbPtr, rowid => i64)) }
    }
}

/// The stand-in's authorizer. An extension, or SQLite itself, may reach the system's functions without passing
/// through this library. They must get an error, and not the content of an empty database.
unsafe extern "C" fn refuse_content(
    _: Opaque,
    action: c_int,
    table: *const c_char,
    _: Opaque,
    _: Opaque,
    _: Opaque,
) -> c_int {
    // SAFETY: SQLite names the table of a read.
    let is_own = action == READ
        && unsafe { CStr::from_ptr(table) }.to_bytes() == definitions::ROWS.as_bytes();
    c_int::from(!is_own && !matches!(action, SELECT | FUNCTION | RECURSIVE))
}

/// A private database of the library. It is closed once its statements and backups are.
pub(crate) struct Scratch(Db);

impl Scratch {
    /// Opens `:memory:`, or a temporary file if `name` is empty.
    pub(crate) fn open(name: &str) -> Result<Self> {
        let (name, mut scratch) = (Text::new(name), Self(Db(DbPtr::default())));
        // SAFETY: the name ends with NUL. A handle is to be closed even after an error.
        match unsafe {
            system!(sqlite3_open(name.utf8() => *const u8, &raw mut scratch.0.0 => *mut DbPtr) -> c_int)
        } {
            code::OK => Ok(scratch),
            _ => Err(scratch.error()),
        }
    }
}

impl std::ops::Deref for Scratch {
    type Target = Db;

    fn deref(&self) -> &Db {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // SAFETY: the handle is null or open, and is not used again.
        unsafe { system!(sqlite3_close_v2(self.as_ptr() => DbPtr) -> c_int) };
    }
}

/// Copies a `sqlite3_value`.
///
/// # Safety
/// It must be valid, and no other thread may use its connection.
pub(super) unsafe fn read_value(value: Opaque) -> Result<Value> {
    // SAFETY: guaranteed by the caller. A value's length is read after its address.
    unsafe {
        let bytes = |start: *const u8| match system!(sqlite3_value_bytes(value => Opaque) -> c_int)
        {
            0 => Ok(Vec::new()),
            _ if start.is_null() => Err(Error::new(code::NOMEM, "out of memory")),
            length => {
                Ok(std::slice::from_raw_parts(start, length.unsigned_abs() as usize).to_vec())
            }
        };
        Ok(match system!(sqlite3_value_type(value => Opaque) -> c_int) {
            1 => Value::Integer(system!(sqlite3_value_int64(value => Opaque) -> i64)),
            2 => Value::Real(system!(sqlite3_value_double(value => Opaque) -> f64)),
            3 => {
                String::from_utf8(bytes(system!(sqlite3_value_text(value => Opaque) -> *const u8))?)
                    .map_or_else(|it| Value::RawText(it.into_bytes()), Value::Text)
            }
            4 => Value::Blob(bytes(system!(sqlite3_value_blob(value => Opaque) -> *const u8))?),
            _ => Value::Null,
        })
    }
}

/// A statement, which stays valid and keeps its connection open until it is dropped.
pub(crate) struct Stmt(StmtPtr);

impl Stmt {
    pub(crate) fn as_ptr(&self) -> StmtPtr {
        self.0
    }

    pub(super) fn expect(&self, code: c_int, wanted: c_int) -> Result<()> {
        // SAFETY: the statement is valid.
        if code == wanted { Ok(()) } else { Err(Db(unsafe { self.0.db() }).error()) }
    }

    fn step(&self) -> c_int {
        // SAFETY: the statement is valid.
        unsafe { system!(sqlite3_step(self.0 => StmtPtr) -> c_int) }
    }

    pub(crate) fn reset(&self) -> c_int {
        // SAFETY: the statement is valid.
        unsafe { system!(sqlite3_reset(self.0 => StmtPtr) -> c_int) }
    }

    pub(super) fn finalize(self) -> c_int {
        // SAFETY: the statement is valid, and is not dropped afterwards.
        unsafe { system!(sqlite3_finalize(ManuallyDrop::new(self).0 => StmtPtr) -> c_int) }
    }

    /// The number of columns.
    pub(crate) fn width(&self) -> usize {
        // SAFETY: the statement is valid.
        unsafe { system!(sqlite3_column_count(self.0 => StmtPtr) -> c_int).unsigned_abs() as usize }
    }

    /// Steps to the end while [`OUTCOME`] has this outcome. Returns the last result code.
    pub(crate) fn finish(&self, outcome: Result<()>) -> c_int {
        PENDING_ERROR.set(outcome.as_ref().err().map_or(null(), std::ptr::from_ref));
        let code = std::iter::repeat_with(|| self.step()).find(|code| *code != code::ROW);
        PENDING_ERROR.set(null());
        code.unwrap_or(code::DONE)
    }

    /// Steps to the next row, and returns its first column.
    pub(crate) fn next_value(&self) -> Result<Value> {
        self.expect(self.step(), code::ROW)?;
        self.value(0)
    }

    fn value(&self, at: c_int) -> Result<Value> {
        // SAFETY: the statement is valid, and its connection is private or under its mutex.
        unsafe {
            read_value(system!(sqlite3_column_value(self.0 => StmtPtr, at => c_int) -> Opaque))
        }
    }

    pub(crate) fn columns(&self) -> Vec<Column> {
        // SAFETY: the statement is valid, and a name is null or ends with NUL.
        let name = |at| unsafe {
            definitions::name8(
                system!(sqlite3_column_name(self.0 => StmtPtr, at => c_int) -> *const c_char),
            )
        };
        (0..).map_while(name).map(|name| Column { name, decltype: None }).collect()
    }

    /// Binds `values`, and runs to the end.
    pub(crate) fn rows(&self, values: &[Value]) -> Result<Vec<Vec<Value>>> {
        self.bind(values)?;
        let mut rows = Vec::new();
        loop {
            match self.step() {
                code::ROW => rows.push(
                    (0..).take(self.width()).map(|at| self.value(at)).collect::<Result<_>>()?,
                ),
                code => return self.expect(code, code::DONE).map(|()| rows),
            }
        }
    }

    /// Resets the statement, and binds copies of `values` to its first parameters.
    pub(super) fn bind(&self, values: &[Value]) -> Result<()> {
        // SAFETY: SQLite copies them.
        unsafe { self.bind_with(values, TRANSIENT) }
    }

    /// # Safety
    /// With [`STATIC`], the values must stay unchanged while the statement runs.
    unsafe fn bind_with(&self, values: &[Value], destructor: isize) -> Result<()> {
        self.reset();
        let stmt = self.0;
        for (at, value) in (1..).zip(values) {
            // SAFETY: the statement is valid, and each value has the given number of bytes.
            let code = unsafe {
                let text = |it: &[u8]| {
                    system!(sqlite3_bind_text64(
                        stmt => StmtPtr, at => c_int, it.as_ptr() => *const u8,
                        it.len() as u64 => u64, destructor => isize, UTF8 => u8
                    ) -> c_int)
                };
                match value {
                    Value::Null => {
                        system!(sqlite3_bind_null(stmt => StmtPtr, at => c_int) -> c_int)
                    }
                    Value::Integer(it) => {
                        system!(sqlite3_bind_int64(stmt => StmtPtr, at => c_int, *it => i64) -> c_int)
                    }
                    Value::Real(it) => {
                        system!(sqlite3_bind_double(stmt => StmtPtr, at => c_int, *it => f64) -> c_int)
                    }
                    Value::Text(it) => text(it.as_bytes()),
                    Value::RawText(it) => text(it),
                    Value::Blob(it) => system!(sqlite3_bind_blob64(
                        stmt => StmtPtr, at => c_int, it.as_ptr() => *const u8,
                        it.len() as u64 => u64, destructor => isize
                    ) -> c_int),
                }
            };
            self.expect(code, code::OK)?;
        }
        Ok(())
    }

    pub(crate) fn expanded_sql(&self) -> Option<Vec<u8>> {
        // SAFETY: the statement is valid, and the text is freed after it has been copied.
        unsafe {
            let text = system!(sqlite3_expanded_sql(self.0 => StmtPtr) -> *const c_char);
            let copy = (!text.is_null()).then(|| CStr::from_ptr(text).to_bytes().to_vec());
            system!(sqlite3_free(text => *const c_char));
            copy
        }
    }
}

impl Drop for Stmt {
    fn drop(&mut self) {
        Self(self.0).finalize();
    }
}

/// A `SELECT ?, ?, …` that presents a row to the program.
pub(crate) struct BoundRow {
    stmt: Stmt,
    /// The statement refers to these without a copy, so they are declared and dropped after it.
    values: Vec<Value>,
}

impl BoundRow {
    /// Presents `values`, with the statement of the `former` row if that has the same width.
    pub(crate) fn new(db: &Db, former: Option<Self>, values: Vec<Value>) -> Result<Self> {
        let stmt = match former.filter(|it| it.values.len() == values.len()) {
            Some(former) => former.stmt,
            None => db.prepare(&format!("SELECT {}", vec!["?"; values.len()].join(",")))?,
        };
        let row = Self { stmt, values };
        // SAFETY: the values change only after a reset, which does not read the former ones.
        unsafe { row.stmt.bind_with(&row.values, STATIC)? };
        row.stmt.expect(row.stmt.step(), code::ROW).map(|()| row)
    }

    pub(crate) fn as_ptr(&self) -> StmtPtr {
        self.stmt.0
    }

    /// Leaves the row, so that all columns read as NULL.
    pub(crate) fn leave(&mut self) {
        self.stmt.reset();
        self.values.fill(Value::Null);
    }
}

/// The address of a `sqlite3_filename`, which functions such as `sqlite3_uri_parameter` read around.
pub(crate) struct FileName(pub(super) usize);

impl FileName {
    pub(crate) fn new(path: &Path) -> Self {
        let (path, empty) = ([path.as_os_str().as_bytes(), b"\0"].concat(), c"".as_ptr());
        // SAFETY: the strings end with NUL, and SQLite copies them.
        Self(unsafe {
            system!(sqlite3_create_filename(
                path.as_ptr() => *const u8, empty => *const c_char, empty => *const c_char,
                0 => c_int, null_mut() => Opaque
            ) -> usize)
        })
    }
}

impl Drop for FileName {
    fn drop(&mut self) {
        // SAFETY: the name is null or comes from `sqlite3_create_filename`.
        unsafe { system!(sqlite3_free_filename(self.0 => usize)) }
    }
}
