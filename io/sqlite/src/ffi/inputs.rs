//! Gives SQLite the time and random bytes of the step that this thread is running.
//!
//! The time comes through the VFS, and random bytes through replacements of the two SQL functions.
//! Outside [`with_inputs`], SQLite uses its own. It chooses rowids itself, and a patch
//! (`io/sqlite-sys/patches`) reports each. A workspace can then raise it above those that it does not see.

use std::cell::{Cell, RefCell};
use std::ffi::c_int;

use quorate_engine::{InputSource, TableEnd};
use rusqlite::ffi;

struct Scope {
    source: InputSource,
    /// The time of the running statement, once it has asked.
    time: Option<i64>,
}

thread_local! {
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
    static ENDS: RefCell<Vec<TableEnd>> = const { RefCell::new(Vec::new()) };
    static NEW_ROWID: Cell<Option<NewRowid>> = const { Cell::new(None) };
    /// The rowids that the statement has generated, less those that [`take_new_rowid`] has returned.
    static UNUSED_ROWIDS: Cell<u64> = const { Cell::new(0) };
    /// Whether the statement has asked for the time or for random bytes.
    static HAS_BEEN_USED: Cell<bool> = const { Cell::new(false) };
}

/// A rowid that SQLite has derived from the largest one of a table. The argument of the patch's file
/// control.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct NewRowid {
    pub(crate) rowid: i64,
    /// The root page of the table.
    pub(crate) root: u32,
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
    NEW_ROWID.set(None);
    UNUSED_ROWIDS.set(0);
    HAS_BEEN_USED.set(false);
}

/// Whether the statement has asked for the time or for random bytes.
pub(crate) fn has_been_used() -> bool {
    HAS_BEEN_USED.get()
}

/// Runs `work`, in which SQLite generates only rowids beyond `ends`.
pub(crate) fn with_ends<T>(ends: &[TableEnd], work: impl FnOnce() -> T) -> T {
    // The thread may go on to run the writer, even after a panic.
    struct Clear;
    impl Drop for Clear {
        fn drop(&mut self) {
            ENDS.with_borrow_mut(Vec::clear);
        }
    }
    let _clear = Clear;
    ENDS.with_borrow_mut(|current| current.extend(ends));
    work()
}

/// Records a rowid that SQLite is about to use, and raises it if necessary.
pub(super) fn on_new_rowid(new: &mut NewRowid) {
    ENDS.with_borrow(|ends| {
        if let Some(end) = ends.iter().find(|end| end.table == new.root) {
            new.rowid = new.rowid.max(end.last.saturating_add(1));
        }
    });
    NEW_ROWID.set(Some(*new));
    UNUSED_ROWIDS.set(UNUSED_ROWIDS.get() + 1);
}

/// The rowid that the statement has generated last, if that is the one of the row that it is inserting.
pub(crate) fn take_new_rowid(inserted: i64) -> Option<NewRowid> {
    let new = NEW_ROWID.take().filter(|new| new.rowid == inserted)?;
    UNUSED_ROWIDS.set(UNUSED_ROWIDS.get() - 1);
    Some(new)
}

/// Whether the statement has generated a rowid that [`take_new_rowid`] has not returned.
pub(crate) fn has_unused_rowids() -> bool {
    UNUSED_ROWIDS.get() > 0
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
    HAS_BEEN_USED.set(true);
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
    HAS_BEEN_USED.set(true);
    let time = SCOPE.with_borrow_mut(|scope| match scope {
        Some(Scope { source, time }) => *time.get_or_insert_with(|| source.time(|| now)),
        None => now,
    });
    // SAFETY: SQLite passes a valid pointer.
    unsafe { out.write(time) };
    rc
}
