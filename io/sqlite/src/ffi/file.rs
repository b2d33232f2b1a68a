//! Raw access to a connection's database file and WAL state.
//!
//! All access goes through SQLite's own file descriptor. Closing any other descriptor for the file
//! would release all of the process's POSIX locks on it, including SQLite's.

use std::ffi::{c_int, c_void};

use rusqlite::{Connection, ffi};

use super::{check, error};

/// SQLite's VFS expects reads of at most one page of the largest size.
const READ_BYTES_MAX: usize = 64 * 1024;

/// The number of frames in the connection's WAL (0 if it has none) and how many of them are
/// checkpointed. Unlike the PRAGMA, this reads no database page.
///
/// Fails with `SQLITE_BUSY`, whatever the busy timeout, while another connection's commit is
/// updating the header of the wal-index.
pub(crate) fn wal_frames(conn: &Connection) -> rusqlite::Result<(u32, u32)> {
    let (mut frames, mut checkpointed): (c_int, c_int) = (0, 0);
    // SAFETY: the handle is open while `conn` is borrowed, and both out-pointers are valid.
    let rc = unsafe {
        ffi::sqlite3_wal_checkpoint_v2(
            conn.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_CHECKPOINT_NOOP,
            &raw mut frames,
            &raw mut checkpointed,
        )
    };
    let to_u32 = |count| u32::try_from(count).unwrap_or(0);
    check(rc).map(|()| (to_u32(frames), to_u32(checkpointed)))
}

/// A number that changes whenever a transaction of the connection begins on a newer state than the
/// previous one. Unlike the PRAGMA, this begins no transaction.
pub(crate) fn data_version(conn: &Connection) -> rusqlite::Result<u32> {
    let mut version = 0_u32;
    let (op, argument) = (ffi::SQLITE_FCNTL_DATA_VERSION, (&raw mut version).cast());
    // SAFETY: the handle is open while `conn` is borrowed, and this opcode writes one integer. A
    // null name means the main database.
    check(unsafe { ffi::sqlite3_file_control(conn.handle(), std::ptr::null(), op, argument) })?;
    Ok(version)
}

/// Syncs the database file. On macOS, only `SQLITE_SYNC_FULL` also flushes the drive's cache.
pub(crate) fn sync(conn: &Connection) -> rusqlite::Result<()> {
    let file = main_file(conn).map_err(error)?;
    // SAFETY: `file` is valid while `conn` is borrowed; see `main_file`.
    let sync = unsafe { (*file).pMethods.as_ref() }.and_then(|methods| methods.xSync);
    let sync = sync.ok_or(ffi::SQLITE_CANTOPEN).map_err(error)?;
    // SAFETY: this is the file's own method, and no other thread uses `conn`, which is not `Sync`.
    check(unsafe { sync(file, ffi::SQLITE_SYNC_FULL) })
}

/// Fills `into` from the database file at offset `at`, or returns SQLite's error code.
pub(crate) fn read(conn: &Connection, at: u64, into: &mut [u8]) -> Result<(), c_int> {
    let mut parts = into.chunks_mut(READ_BYTES_MAX).zip((at..).step_by(READ_BYTES_MAX));
    parts.try_for_each(|(part, at)| read_part(conn, at, part))
}

fn read_part(conn: &Connection, at: u64, into: &mut [u8]) -> Result<(), c_int> {
    let offset = i64::try_from(at).map_err(|_| ffi::SQLITE_TOOBIG)?;
    let bytes = c_int::try_from(into.len()).map_err(|_| ffi::SQLITE_TOOBIG)?;
    let file = main_file(conn)?;
    // SAFETY: `file` is valid while `conn` is borrowed; see `main_file`.
    let read = unsafe { (*file).pMethods.as_ref() }
        .and_then(|methods| super::checksum_vfs::original(methods).xRead);
    let read = read.ok_or(ffi::SQLITE_CANTOPEN)?;
    // SAFETY: this is the file's own method, and it writes at most `bytes` bytes, the length of
    // `into`. No other thread uses `conn`, which is not `Sync`.
    match unsafe { read(file, into.as_mut_ptr().cast::<c_void>(), bytes, offset) } {
        ffi::SQLITE_OK => Ok(()),
        code => Err(code),
    }
}

/// The connection's main database file, which lives as long as the connection. Its `pMethods` is
/// null unless the file is open.
fn main_file(conn: &Connection) -> Result<*mut ffi::sqlite3_file, c_int> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    // SAFETY: the handle is open while `conn` is borrowed, and this opcode writes one pointer.
    let rc = unsafe {
        ffi::sqlite3_file_control(
            conn.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast::<c_void>(),
        )
    };
    match rc {
        ffi::SQLITE_OK if !file.is_null() => Ok(file),
        ffi::SQLITE_OK => Err(ffi::SQLITE_ERROR),
        code => Err(code),
    }
}
