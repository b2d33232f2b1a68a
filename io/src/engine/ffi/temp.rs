//! Controls where SQLite puts temporary files and how much it writes to them.
//!
//! The memory limit does not cover sorts and temporary tables that spill to disk. The default VFS
//! is therefore wrapped: writes to delete-on-close files are counted, and fail with `SQLITE_FULL`
//! when disk space runs low.

use std::cell::Cell;
use std::ffi::{CString, c_int, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

use super::memory;

/// How many bytes a thread writes between checks of the free disk space.
const LOOK_BYTES: usize = 1024 * 1024;

type Open = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;
type Write =
    unsafe extern "C" fn(*mut ffi::sqlite3_file, *const c_void, c_int, ffi::sqlite3_int64) -> c_int;

/// The original VFS entry point, and the disk space check.
struct Below {
    open: Open,
    /// Returns the reason if there is not enough disk space.
    lacks_room: fn() -> Option<String>,
}

/// The original write method and the wrapped method table. All temporary files share one table.
struct Methods {
    write: Write,
    counted: ffi::sqlite3_io_methods,
}

static BELOW: OnceLock<Below> = OnceLock::new();
static METHODS: OnceLock<Methods> = OnceLock::new();

thread_local! {
    /// Bytes that this thread has written since its last disk space check.
    static WRITTEN: Cell<usize> = const { Cell::new(0) };
    /// Why this thread's last write was refused.
    static REFUSED: Cell<Option<String>> = const { Cell::new(None) };
}

/// Sets SQLite's temporary directory. Call once, before any other use of SQLite.
pub(crate) fn put_into(dir: CString) {
    // SAFETY: SQLite is not in use yet, so nothing reads the variable, and the string is leaked.
    unsafe { ffi::sqlite3_temp_directory = dir.into_raw() }
}

/// Makes temporary file writes fail when `lacks_room` returns a reason. Applies to memory-limited
/// calls (see [`memory::limited`]) on connections opened afterwards. Call once.
///
/// # Errors
/// The VFS wrapper cannot be installed.
pub(crate) fn bound(lacks_room: fn() -> Option<String>) -> Result<(), &'static str> {
    memory::install()?;
    let failed = "cannot install the SQLite VFS wrapper";
    // SAFETY: the default VFS lives for the whole process and is never modified.
    let own = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()).as_ref() }.ok_or(failed)?;
    let open = own.xOpen.ok_or(failed)?;
    BELOW
        .set(Below { open, lacks_room })
        .map_err(|_| "the SQLite VFS wrapper is already installed")?;
    let wrapped = ffi::sqlite3_vfs {
        pNext: std::ptr::null_mut(),
        zName: c"quorate".as_ptr(),
        xOpen: Some(open_counted),
        ..*own
    };
    // SAFETY: the structure is leaked, so it lives for the whole process. Its functions are
    // SQLite's own, which rely only on the copied fields, plus one that forwards to SQLite's.
    match unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(wrapped)), 1) } {
        ffi::SQLITE_OK => Ok(()),
        _ => Err(failed),
    }
}

/// Takes the reason why this thread's last temporary file write was refused, if it was.
pub(crate) fn refused() -> Option<String> {
    REFUSED.take()
}

unsafe extern "C" fn open_counted(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let Some(below) = BELOW.get() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: forwards SQLite's arguments to the original function.
    let rc = unsafe { (below.open)(vfs, name, file, flags, out_flags) };
    if rc != ffi::SQLITE_OK || flags & ffi::SQLITE_OPEN_DELETEONCLOSE == 0 {
        return rc;
    }
    // SAFETY: an open file has a method table, which lives for the whole process.
    let Some(own) = (unsafe { (*file).pMethods.as_ref() }) else { return rc };
    let Some(write) = own.xWrite else { return rc };
    let methods = METHODS.get_or_init(|| Methods {
        write,
        // Version 3 adds memory mapping, through which files grow and are written without `xWrite`.
        counted: ffi::sqlite3_io_methods {
            iVersion: own.iVersion.min(2),
            xWrite: Some(write_counted),
            ..*own
        },
    });
    if std::ptr::fn_addr_eq(methods.write, write) {
        // SAFETY: the file is not shared yet. The new table has the file's own methods, except for
        // one that forwards to the original.
        unsafe { (*file).pMethods = &raw const methods.counted };
    }
    rc
}

unsafe extern "C" fn write_counted(
    file: *mut ffi::sqlite3_file,
    bytes: *const c_void,
    count: c_int,
    at: ffi::sqlite3_int64,
) -> c_int {
    let Some(methods) = METHODS.get() else { return ffi::SQLITE_IOERR_WRITE };
    if memory::is_limited() && !has_room(usize::try_from(count).unwrap_or(0)) {
        return ffi::SQLITE_FULL;
    }
    // SAFETY: forwards SQLite's arguments to the file's original method.
    unsafe { (methods.write)(file, bytes, count, at) }
}

/// Counts `bytes` as written, and returns false if there is not enough disk space.
fn has_room(bytes: usize) -> bool {
    let written = WRITTEN.get() + bytes;
    if written < LOOK_BYTES {
        WRITTEN.set(written);
        return true;
    }
    let reason = BELOW.get().and_then(|below| (below.lacks_room)());
    // After a refusal, check again on the next write, however small.
    WRITTEN.set(if reason.is_some() { LOOK_BYTES } else { 0 });
    let has = reason.is_none();
    REFUSED.set(reason);
    has
}
