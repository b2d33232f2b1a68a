//! Gives SQLite the time, random bytes and rowids of the step that this thread is running.
//!
//! The time comes through the VFS, random bytes through replacements of the two SQL functions, and
//! rowids through a patch (`io/sqlite/build.rs`). Outside [`with_inputs`], SQLite uses its own.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int};
use std::sync::{Arc, Mutex};

use quorate_core::engine::{InputSource, NewRowid, RowidMarks, RowidTaken};
use quorate_core::sql::RowidEpoch;
use rusqlite::ffi;

use crate::lock;

/// The rowid marks that the writer and the workspaces of a copy share.
pub(crate) type SharedMarks = Arc<Mutex<RowidMarks>>;

struct Scope {
    marks: SharedMarks,
    epoch: RowidEpoch,
    source: Option<InputSource>,
    /// The time of the running statement, once it has asked.
    time: Option<i64>,
}

thread_local! {
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Runs `work`, whose rowids respect `marks`. If a `source` is given, all inputs come from there,
/// and it is returned. Calls may be nested.
pub(crate) fn with_inputs<T>(
    (marks, epoch): (&SharedMarks, RowidEpoch),
    source: Option<InputSource>,
    work: impl FnOnce() -> T,
) -> (T, Option<InputSource>) {
    struct Restore(Option<Scope>);
    impl Drop for Restore {
        fn drop(&mut self) {
            SCOPE.set(self.0.take());
        }
    }
    let scope = Scope { marks: Arc::clone(marks), epoch, source, time: None };
    let _restore = Restore(SCOPE.replace(Some(scope)));
    let result = work();
    (result, SCOPE.take().and_then(|scope| scope.source))
}

/// Lets the next statement have a time of its own.
pub(crate) fn begin_statement() {
    SCOPE.with_borrow_mut(|scope| scope.iter_mut().for_each(|scope| scope.time = None));
}

/// Fills `out` with random bytes.
pub(super) fn fill_random(out: &mut [u8]) {
    // SQLite's generator has one lock for the process, which every restart of a WAL needs.
    const LOCKED_BYTES_MAX: usize = 256;
    let draw = |out: &mut [u8]| {
        if out.len() > LOCKED_BYTES_MAX && getrandom::fill(out).is_ok() {
            return;
        }
        for part in out.chunks_mut(LOCKED_BYTES_MAX) {
            let bytes = c_int::try_from(part.len()).unwrap_or_default();
            // SAFETY: SQLite writes `bytes` bytes.
            unsafe { ffi::sqlite3_randomness(bytes, part.as_mut_ptr().cast()) }
        }
    };
    SCOPE.with_borrow_mut(|scope| match scope.as_mut().and_then(|scope| scope.source.as_mut()) {
        Some(source) => source.fill_random(out, || {
            let mut nonce = [0; 16];
            draw(&mut nonce);
            nonce
        }),
        None => draw(out),
    });
}

/// The VFS method `xCurrentTimeInt64`.
pub(super) unsafe extern "C" fn current_time(
    _: *mut ffi::sqlite3_vfs,
    out: *mut ffi::sqlite3_int64,
) -> c_int {
    let mut now = 0;
    // SAFETY: the default VFS lives for the whole process, and writes one integer.
    let rc = unsafe {
        let default = ffi::sqlite3_vfs_find(std::ptr::null());
        let read = default.as_ref().and_then(|vfs| vfs.xCurrentTimeInt64);
        read.map_or(ffi::SQLITE_ERROR, |read| read(default, &raw mut now))
    };
    let time = SCOPE.with_borrow_mut(|scope| match scope {
        Some(Scope { source: Some(source), time, .. }) => {
            *time.get_or_insert_with(|| source.time(|| now))
        }
        _ => now,
    });
    // SAFETY: SQLite passes a valid pointer.
    unsafe { out.write(time) };
    rc
}

/// The argument of the file control with which SQLite asks for a rowid.
#[repr(C)]
pub(super) struct RowidRequest {
    table: *const c_char,
    /// SQLite's own choice on the way in, and the rowid to use on the way out.
    rowid: i64,
    is_autoincrement: c_int,
}

/// Answers a [`RowidRequest`].
///
/// # Safety
/// `request` must come from the patch.
pub(super) unsafe fn new_rowid(request: &mut RowidRequest) -> c_int {
    // SAFETY: the name belongs to the schema, which outlives the statement.
    let table = unsafe { CStr::from_ptr(request.table) }.to_string_lossy();
    let (natural, is_autoincrement) = (request.rowid, request.is_autoincrement != 0);
    let new = NewRowid { table: &table, natural, is_autoincrement };
    let rowid = SCOPE.with_borrow_mut(|scope| {
        let Some(Scope { marks, epoch, source, .. }) = scope else { return Ok(natural) };
        let marks = &mut lock(marks);
        marks.enter(*epoch);
        match source {
            Some(source) => source.rowid(marks, new),
            None => Ok(marks.generate(new)),
        }
    });
    match rowid {
        Ok(rowid) => {
            request.rowid = rowid;
            ffi::SQLITE_OK
        }
        Err(RowidTaken) => ffi::SQLITE_BUSY_SNAPSHOT,
    }
}
