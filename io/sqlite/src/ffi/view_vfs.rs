//! A VFS whose only file is a [`PageView`]. It has no locks, no journal and no temporary files.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::{Arc, Mutex, OnceLock};

use rusqlite::ffi::{self, sqlite3_file, sqlite3_vfs};
use rusqlite::{Connection, OpenFlags};

use super::{check, memory};
use crate::local::view::PageView;
use quorate_system::lock;

const NAME: &CStr = c"quorate-view";

#[repr(C)]
struct ViewFile {
    base: sqlite3_file,
    view: Arc<Mutex<PageView>>,
}

thread_local! {
    /// The view that this thread is opening.
    static OPENING: RefCell<Option<Arc<Mutex<PageView>>>> = const { RefCell::new(None) };
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(succeed),
    xFileSize: Some(size),
    xLock: Some(succeed),
    xUnlock: Some(succeed),
    xFileControl: Some(control),
    xDeviceCharacteristics: Some(characteristics),
    // SAFETY: the rest are nullable pointers. They are optional, or used only with a journal.
    ..unsafe { std::mem::zeroed() }
};

/// Opens a read-only connection to `view`.
pub(crate) fn connect(view: Arc<Mutex<PageView>>) -> rusqlite::Result<Connection> {
    static REGISTERED: OnceLock<c_int> = OnceLock::new();
    check(
        *REGISTERED.get_or_init(|| memory::install().map_or(ffi::SQLITE_MISUSE, |()| register())),
    )?;
    // SAFETY: these arguments only make SQLite seed its generator again. A forked process would
    // otherwise repeat the `random()` of its siblings.
    unsafe { ffi::sqlite3_randomness(0, std::ptr::null_mut()) };
    OPENING.set(Some(view));
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags_and_vfs("/quorate-view", flags, NAME);
    OPENING.take();
    conn
}

fn register() -> c_int {
    // SAFETY: the default VFS lives for the whole process, and only its `pNext` is ever modified.
    let Some(default) = (unsafe { ffi::sqlite3_vfs_find(std::ptr::null()).as_ref() }) else {
        return ffi::SQLITE_ERROR;
    };
    let vfs = sqlite3_vfs {
        szOsFile: c_int::try_from(size_of::<ViewFile>()).unwrap_or(c_int::MAX),
        pNext: std::ptr::null_mut(),
        zName: NAME.as_ptr(),
        xOpen: Some(open),
        xAccess: Some(access),
        ..*default
    };
    // SAFETY: the structure is leaked, and the inherited functions use no open file.
    unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 0) }
}

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    _: ffi::sqlite3_filename,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite provides `szOsFile` aligned bytes, and a valid or null pointer for the flags.
    unsafe {
        (*file).pMethods = std::ptr::null();
        let Some(view) = OPENING.take() else { return ffi::SQLITE_CANTOPEN };
        let base = sqlite3_file { pMethods: &raw const METHODS };
        file.cast::<ViewFile>().write(ViewFile { base, view });
        if !out_flags.is_null() {
            out_flags.write(flags);
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn access(
    _: *mut sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    exists: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { exists.write(0) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn close(file: *mut sqlite3_file) -> c_int {
    // SAFETY: `open` has written the structure, and SQLite closes it once.
    unsafe { file.cast::<ViewFile>().drop_in_place() };
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(
    file: *mut sqlite3_file,
    into: *mut c_void,
    bytes: c_int,
    offset: i64,
) -> c_int {
    let (into, bytes) = (into.cast::<u8>(), bytes.unsigned_abs() as usize);
    // SAFETY: the file is open, and SQLite passes a buffer of this length, which is initialized here.
    let (file, into) = unsafe {
        into.write_bytes(0, bytes);
        (&*file.cast::<ViewFile>(), std::slice::from_raw_parts_mut(into, bytes))
    };
    lock(&file.view)
        .read(offset.unsigned_abs(), into)
        .map_or(ffi::SQLITE_IOERR_READ, |()| ffi::SQLITE_OK)
}

unsafe extern "C" fn size(file: *mut sqlite3_file, bytes: *mut i64) -> c_int {
    // SAFETY: the file is open, and SQLite passes a valid pointer.
    unsafe { bytes.write(lock(&(*file.cast::<ViewFile>()).view).bytes().cast_signed()) };
    ffi::SQLITE_OK
}

extern "C" fn write(_: *mut sqlite3_file, _: *const c_void, _: c_int, _: i64) -> c_int {
    ffi::SQLITE_READONLY
}

extern "C" fn truncate(_: *mut sqlite3_file, _: i64) -> c_int {
    ffi::SQLITE_READONLY
}

extern "C" fn succeed(_: *mut sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

extern "C" fn control(_: *mut sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

extern "C" fn characteristics(_: *mut sqlite3_file) -> c_int {
    0
}
