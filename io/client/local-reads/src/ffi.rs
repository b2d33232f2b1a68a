//! The C functions through which another process opens, uses and closes a local reader.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{OsStr, c_int, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{RwLock, RwLockWriteGuard};

use quorate_sql::{Observation, Statements};
use quorate_sqlite::LocalReader;

/// Shared by all calls, and taken by `fork`. A child thus inherits no locked mutex of SQLite or the
/// engine.
static CALLS: RwLock<()> = RwLock::new(());

thread_local! {
    static FORKING: RefCell<Option<RwLockWriteGuard<'static, ()>>> = const { RefCell::new(None) };
}

unsafe extern "C" {
    fn sqlite3_test_control(operation: c_int, ...) -> c_int;
}

/// Makes conversions to and from local time fail. Such a read then goes to a server, whose time zone may
/// differ from the application's.
const LOCALTIME_FAULT: c_int = 18;

extern "C" fn before_fork() {
    let _ = FORKING.try_with(|guard| guard.replace(CALLS.write().ok()));
}

extern "C" fn after_fork() {
    let _ = FORKING.try_with(RefCell::take);
}

/// Creates a reader from a release and a directory. Returns null if this library
/// belongs to another release.
///
/// # Safety
/// `input` must point to `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_local_open(
    input: *const u8,
    length: usize,
) -> Option<Box<LocalReader>> {
    static IS_SET_UP: AtomicBool = AtomicBool::new(false);
    if !IS_SET_UP.swap(true, Ordering::SeqCst) {
        // SAFETY: the handlers take no arguments and do not unwind.
        unsafe { libc::pthread_atfork(Some(before_fork), Some(after_fork), Some(after_fork)) };
        // SAFETY: this operation takes one integer, and affects only this library's SQLite.
        unsafe { sqlite3_test_control(LOCALTIME_FAULT, 1) };
    }
    // SAFETY: guaranteed by the caller.
    let input = unsafe { std::slice::from_raw_parts(input, length) };
    let (release, directory): (&str, &[u8]) = quorate_codec::decode(input).ok()?;
    let open = || Box::new(LocalReader::new(OsStr::from_bytes(directory).into()));
    (release == env!("CARGO_PKG_VERSION")).then(open)
}

/// Frees a reader. The caller must not use it afterwards.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_local_close(reader: Box<LocalReader>) {
    let _call = CALLS.read();
    drop(reader);
}

/// Calls [`LocalReader::observe`].
///
/// # Safety
/// `input` must point to `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_local_observe(
    reader: &LocalReader,
    input: *const u8,
    length: usize,
) {
    // SAFETY: guaranteed by the caller.
    let input = unsafe { std::slice::from_raw_parts(input, length) };
    let _call = CALLS.read();
    reader.observe(quorate_codec::decode(input).unwrap_or(Observation::Unknown));
}

/// Calls [`LocalReader::read`], and passes the response, if there is one, to `respond`.
///
/// # Safety
/// `input` must point to `length` bytes. `respond` must accept `context`, and bytes that last only
/// for the call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_local_read(
    reader: &LocalReader,
    input: *const u8,
    length: usize,
    respond: unsafe extern "C" fn(*mut c_void, *const u8, usize),
    context: *mut c_void,
) {
    // SAFETY: guaranteed by the caller.
    let input = unsafe { std::slice::from_raw_parts(input, length) };
    // A panic drops the connection that the read was using.
    let response = catch_unwind(AssertUnwindSafe(|| {
        let _call = CALLS.read();
        let (level, statements): (_, Statements) = quorate_codec::decode(input).ok()?;
        Some(quorate_codec::append(
            &reader.read(level, &statements.into())?,
            Vec::with_capacity(512),
        ))
    }));
    if let Ok(Some(bytes)) = response {
        // SAFETY: guaranteed by the caller.
        unsafe { respond(context, bytes.as_ptr(), bytes.len()) };
    }
}
