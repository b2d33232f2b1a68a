//! Controls where SQLite puts temporary files and how much it writes to them.
//!
//! The memory limit does not cover sorts and temporary tables that spill to disk. The default VFS
//! is therefore wrapped: writes to delete-on-close files are counted, and fail with `SQLITE_FULL`
//! when disk space runs low. So do writes that would let a WAL crowd out the node's logs. A caller
//! can also [limit the size](with_size_limit) of a statement's sorts and intermediate tables.

use std::cell::Cell;
use std::ffi::{CString, c_int, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

use super::memory;

/// How many bytes a thread writes between checks of the free disk space.
const CHECK_INTERVAL_BYTES: usize = 1024 * 1024;

type Open = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;
type Write =
    unsafe extern "C" fn(*mut ffi::sqlite3_file, *const c_void, c_int, ffi::sqlite3_int64) -> c_int;

/// A kind of write that is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteKind {
    /// To a temporary file.
    Temporary,
    /// To a WAL, by a transaction that outgrows the page cache.
    Spill,
    /// To the end of a WAL, by a commit.
    Commit,
}

/// The original VFS entry point, and the disk space check.
struct InnerVfs {
    open: Open,
    /// Returns the reason if there is not enough disk space.
    space_shortage: fn(WriteKind) -> Option<String>,
}

/// The original write method and the wrapped method table. All files of a kind share one table.
struct Methods {
    write: Write,
    counted: ffi::sqlite3_io_methods,
}

static INNER: OnceLock<InnerVfs> = OnceLock::new();
/// Indexed by the kind of file.
static METHODS: [OnceLock<Methods>; 3] = [const { OnceLock::new() }; 3];

// The kinds of files whose writes are counted.
const WAL: usize = 0;
/// The former content of changed pages, from which a savepoint is rolled back.
const STATEMENT_JOURNAL: usize = 1;
/// A sort, or a table of intermediate results.
const ROWS: usize = 2;

thread_local! {
    /// Bytes that this thread has written since its last disk space check.
    static WRITTEN: Cell<usize> = const { Cell::new(0) };
    /// Why this thread's last write was refused.
    static REFUSED: Cell<Option<String>> = const { Cell::new(None) };
    /// The size limit of this thread's [`ROWS`] files, and whether one has reached it.
    static SIZE_LIMIT: Cell<(u64, bool)> = const { Cell::new((u64::MAX, false)) };
}

/// Calls `run`, in which a statement fails if one of its sorts or intermediate tables needs a file of
/// more than `bytes_max`. Also returns whether that has happened.
pub(crate) fn with_size_limit<T>(bytes_max: u64, run: impl FnOnce() -> T) -> (T, bool) {
    let outer = SIZE_LIMIT.replace((bytes_max, false));
    let result = run();
    (result, SIZE_LIMIT.replace(outer).1)
}

/// Calls `run` without the limit of an enclosing [`with_size_limit`] if `is_exempt`.
pub(crate) fn exempt_if<T>(is_exempt: bool, run: impl FnOnce() -> T) -> T {
    if is_exempt { with_size_limit(u64::MAX, run).0 } else { run() }
}

/// Sets SQLite's temporary directory. Call once, before any other use of SQLite.
pub(crate) fn set_directory(dir: CString) {
    // SAFETY: SQLite is not in use yet, so nothing reads the variable, and the string is leaked.
    unsafe { ffi::sqlite3_temp_directory = dir.into_raw() }
}

/// Makes counted writes fail when `space_shortage` returns a reason. Applies to
/// memory-limited calls (see [`memory::limited`]) on connections opened afterwards. Call once.
///
/// # Errors
/// The VFS wrapper cannot be installed.
pub(crate) fn limit_writes(
    space_shortage: fn(WriteKind) -> Option<String>,
) -> Result<(), &'static str> {
    memory::install()?;
    let message = "cannot install the SQLite VFS wrapper";
    // SAFETY: the default VFS lives for the whole process and is never modified.
    let original = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()).as_ref() }.ok_or(message)?;
    let open = original.xOpen.ok_or(message)?;
    INNER
        .set(InnerVfs { open, space_shortage })
        .map_err(|_| "the SQLite VFS wrapper is already installed")?;
    let wrapped = ffi::sqlite3_vfs {
        pNext: std::ptr::null_mut(),
        zName: c"quorate".as_ptr(),
        xOpen: Some(open_counted),
        ..*original
    };
    // SAFETY: the structure is leaked, so it lives for the whole process. Its functions are
    // SQLite's own, which rely only on the copied fields, plus one that forwards to SQLite's.
    match unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(wrapped)), 1) } {
        ffi::SQLITE_OK => Ok(()),
        _ => Err(message),
    }
}

/// Takes the reason why this thread's last temporary file write was refused, if it was.
pub(crate) fn take_refusal() -> Option<String> {
    REFUSED.take()
}

unsafe extern "C" fn open_counted(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let Some(inner) = INNER.get() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: forwards SQLite's arguments to the original function.
    let rc = unsafe { (inner.open)(vfs, name, file, flags, out_flags) };
    let is_wal = flags & ffi::SQLITE_OPEN_WAL != 0;
    if rc != ffi::SQLITE_OK || (flags & ffi::SQLITE_OPEN_DELETEONCLOSE == 0 && !is_wal) {
        return rc;
    }
    // SAFETY: an open file has a method table, which lives for the whole process.
    let Some(original) = (unsafe { (*file).pMethods.as_ref() }) else { return rc };
    let Some(write) = original.xWrite else { return rc };
    let (kind, counted): (usize, Write) = if is_wal {
        (WAL, write_counted::<WAL>)
    } else if flags & ffi::SQLITE_OPEN_SUBJOURNAL != 0 {
        (STATEMENT_JOURNAL, write_counted::<STATEMENT_JOURNAL>)
    } else {
        (ROWS, write_counted::<ROWS>)
    };
    let methods = METHODS[kind].get_or_init(|| Methods {
        write,
        // Version 3 adds memory mapping, through which files grow and are written without `xWrite`.
        counted: ffi::sqlite3_io_methods {
            iVersion: original.iVersion.min(2),
            xWrite: Some(counted),
            ..*original
        },
    });
    if std::ptr::fn_addr_eq(methods.write, write) {
        // SAFETY: the file is not shared yet. The new table has the file's own methods, except for
        // one that forwards to the original.
        unsafe { (*file).pMethods = &raw const methods.counted };
    }
    rc
}

unsafe extern "C" fn write_counted<const FILE: usize>(
    file: *mut ffi::sqlite3_file,
    bytes: *const c_void,
    count: c_int,
    offset: ffi::sqlite3_int64,
) -> c_int {
    let Some(methods) = METHODS[FILE].get() else { return ffi::SQLITE_IOERR_WRITE };
    let (bytes_max, _) = SIZE_LIMIT.get();
    if FILE == ROWS && offset.cast_unsigned() >= bytes_max {
        SIZE_LIMIT.set((bytes_max, true));
        // After `SQLITE_FULL`, SQLite may roll back the whole transaction. This code fails only the
        // statement.
        return ffi::SQLITE_TOOBIG;
    }
    let kind = match (FILE == WAL, memory::is_limited()) {
        (false, false) => None,
        (false, true) => Some(WriteKind::Temporary),
        (true, true) => Some(WriteKind::Spill),
        (true, false) => Some(WriteKind::Commit),
    };
    let overwrites = || {
        let mut size = 0;
        // SAFETY: the file is open, and this is one of its own methods.
        let rc = methods.counted.xFileSize.map(|size_of| unsafe { size_of(file, &raw mut size) });
        rc == Some(ffi::SQLITE_OK) && offset + i64::from(count) <= size
    };
    if let Some(kind) = kind
        && !has_disk_space(kind, usize::try_from(count).unwrap_or(0))
        && !(kind == WriteKind::Commit && overwrites())
    {
        return ffi::SQLITE_FULL;
    }
    // SAFETY: forwards SQLite's arguments to the file's original method.
    unsafe { (methods.write)(file, bytes, count, offset) }
}

/// Counts `bytes` as written, and returns false if there is not enough disk space.
fn has_disk_space(kind: WriteKind, bytes: usize) -> bool {
    let written = WRITTEN.get() + bytes;
    if written < CHECK_INTERVAL_BYTES {
        WRITTEN.set(written);
        return true;
    }
    let reason = INNER.get().and_then(|inner| (inner.space_shortage)(kind));
    // After a refusal, check again on the next write, however small.
    WRITTEN.set(if reason.is_some() { CHECK_INTERVAL_BYTES } else { 0 });
    let has_space = reason.is_none();
    REFUSED.set(reason);
    has_space
}
