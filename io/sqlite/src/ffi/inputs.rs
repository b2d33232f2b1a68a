//! Gives SQLite the time and random bytes of the step that this thread is running.
//!
//! The time comes through the VFS, and random bytes through replacements of the two SQL functions.
//! Outside [`with_inputs`], SQLite uses its own. It always chooses rowids itself, and a patch
//! (`io/sqlite-sys/patches`) reports when it has done so.

use std::cell::{Cell, RefCell};
use std::ffi::c_int;

use quorate_engine::InputSource;
use rusqlite::ffi;

struct Scope {
    source: InputSource,
    /// The time of the running statement, once it has asked.
    time: Option<i64>,
}

thread_local! {
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
    static HAS_NEW_ROWID: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` with the inputs from `source`, and returns that too.
pub(crate) fn with_inputs<T>(
    source: InputSource,
    work: impl FnOnce() -> T,
) -> (T, Option<InputSource>) {
    struct Restore(Option<Scope>);
    impl Drop for Restore {
        fn drop(&mut self) {
            SCOPE.set(self.0.take());
        }
    }
    let _restore = Restore(SCOPE.replace(Some(Scope { source, time: None })));
    let result = work();
    (result, SCOPE.take().map(|scope| scope.source))
}

/// Lets the next statement have a time of its own.
pub(crate) fn begin_statement() {
    SCOPE.with_borrow_mut(|scope| scope.iter_mut().for_each(|scope| scope.time = None));
    HAS_NEW_ROWID.set(false);
}

/// Records that SQLite has derived a rowid from the largest one of a table.
pub(super) fn note_new_rowid() {
    HAS_NEW_ROWID.set(true);
}

/// Whether it has done so in this statement since the last call, and so probably for the row that is
/// being inserted.
pub(crate) fn take_new_rowid() -> bool {
    HAS_NEW_ROWID.take()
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
    SCOPE.with_borrow_mut(|scope| match scope.as_mut().map(|scope| &mut scope.source) {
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
        Some(Scope { source, time }) => *time.get_or_insert_with(|| source.time(|| now)),
        None => now,
    });
    // SAFETY: SQLite passes a valid pointer.
    unsafe { out.write(time) };
    rc
}
