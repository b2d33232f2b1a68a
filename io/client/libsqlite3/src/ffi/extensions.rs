//! The exported functions for [automatic extensions](https://www.sqlite.org/c3ref/auto_extension.html).
//!
//! The system's SQLite would run them while it opens a stand-in, which is not yet known to be one. Their functions
//! and pragmas would then never reach the cluster. It is therefore given a single extension that runs the
//! program's, and that waits if the connection is remote.

use std::cell::Cell;
use std::ffi::{c_char, c_int};
use std::ptr::null_mut;
use std::sync::Mutex;
use std::sync::atomic::{AtomicPtr, Ordering};

use super::Opaque;
use super::definitions::name8;
use super::process::with_db;
use super::system::DbPtr;
use crate::error::{Error, code};
use crate::lock;

type Extension = unsafe extern "C-unwind" fn(DbPtr, *mut *mut c_char, Opaque) -> c_int;

static EXTENSIONS: Mutex<Vec<Extension>> = Mutex::new(Vec::new());
/// The table of functions that the system's SQLite passes to each extension.
static ROUTINES: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(null_mut());

thread_local! {
    static IS_DEFERRED: Cell<bool> = const { Cell::new(false) };
}

unsafe extern "C-unwind" fn run_all(
    db: DbPtr,
    message: *mut *mut c_char,
    routines: Opaque,
) -> c_int {
    ROUTINES.store(routines, Ordering::Relaxed);
    if IS_DEFERRED.get() {
        return code::OK;
    }
    // An extension may register another, so the list is not locked while one runs.
    let all = (0..).map_while(|at| lock(&EXTENSIONS).get(at).copied());
    // SAFETY: each gets the arguments that SQLite would pass.
    all.map(|it| unsafe { it(db, message, routines) })
        .find(|it| *it != code::OK)
        .unwrap_or(code::OK)
}

/// Calls `open`, which opens a stand-in, without running the extensions.
pub(super) fn deferred<T>(open: impl FnOnce() -> T) -> T {
    IS_DEFERRED.set(true);
    let opened = open();
    IS_DEFERRED.set(false);
    opened
}

/// Runs the extensions on a remote connection, and returns the result code of opening it.
///
/// # Safety
/// `db` must be open.
pub(super) unsafe fn run(db: DbPtr) -> c_int {
    let mut message = null_mut();
    // SAFETY: guaranteed by the caller. An extension's message comes from `sqlite3_mprintf`.
    unsafe {
        let code = run_all(db, &raw mut message, ROUTINES.load(Ordering::Relaxed));
        if code != code::OK {
            let reason = name8(message).unwrap_or_default();
            let error = Error::new(code, format!("automatic extension loading failed: {reason}"));
            with_db(db, |it| it.db.report(Err(error)));
        }
        system!(sqlite3_free(message => *mut c_char));
        code
    }
}

fn position(all: &[Extension], extension: Extension) -> Option<usize> {
    all.iter().position(|it| std::ptr::fn_addr_eq(*it, extension))
}

replace! {
    fn sqlite3_auto_extension(extension: Option<Extension>) -> c_int {
        let extension = extension?;
        let code = system!(sqlite3_auto_extension(run_all => Extension) -> c_int);
        let mut all = lock(&EXTENSIONS);
        if code == code::OK && position(&all, extension).is_none() {
            all.push(extension);
        }
        Some(code)
    }
    fn sqlite3_cancel_auto_extension(extension: Option<Extension>) -> c_int {
        let mut all = lock(&EXTENSIONS);
        position(&all, extension?).map(|at| all.remove(at)).and(Some(1))
    }
    fn sqlite3_reset_auto_extension() -> () {
        lock(&EXTENSIONS).clear();
        None
    }
}
