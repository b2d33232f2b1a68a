//! Reports the engine's version and compile options, by which programs choose their SQL.
//!
//! These functions take no connection, so the answers are the same for the whole process. The source id stays
//! the system's, because programs compare it with that of their header.

use std::ffi::{CStr, c_char, c_int};
use std::ptr::{null, null_mut};

use quorate_sql::limits::{SQLITE_OPTIONS, SQLITE_VERSION};

use super::Opaque;
use super::system::resolve;

/// The start of the loaded object that contains `address`, or null.
fn object_of(address: Opaque) -> Opaque {
    // SAFETY: the structure has only pointers, and any address may be looked up.
    unsafe {
        let mut info: libc::Dl_info = std::mem::zeroed();
        libc::dladdr(address, &raw mut info);
        info.dli_fbase
    }
}

/// Returns `None` if the caller is the system's SQLite. It uses these functions for `sqlite_version()` and the
/// like, which must stay true of an ordinary database.
fn for_program<T>(answer: T) -> Option<T> {
    const FRAMES: u8 = 8;
    let mut frames = [null_mut(); FRAMES as usize];
    // SAFETY: the array has room for so many addresses.
    unsafe { libc::backtrace(frames.as_mut_ptr(), FRAMES.into()) };
    let own = object_of(object_of as Opaque);
    let caller = frames.into_iter().map(object_of).find(|object| *object != own);
    (caller != Some(object_of(resolve(&Default::default(), "sqlite3_libversion\0"))))
        .then_some(answer)
}

replace! {
    fn sqlite3_libversion() -> *const c_char {
        for_program(SQLITE_VERSION.0.as_ptr())
    }
    fn sqlite3_libversion_number() -> c_int {
        Some(SQLITE_VERSION.1)
    }
    fn sqlite3_compileoption_get(at: c_int) -> *const c_char {
        let option = usize::try_from(at).ok().and_then(|at| SQLITE_OPTIONS.get(at));
        for_program(option.map_or(null(), |it| it.as_ptr()))
    }
    fn sqlite3_compileoption_used(name: *const c_char) -> c_int {
        let name = (!name.is_null()).then(|| CStr::from_ptr(name))?.to_bytes().to_ascii_uppercase();
        let name = name.strip_prefix(b"SQLITE_").unwrap_or(&name);
        let is_it = |it: &&CStr| matches!(it.to_bytes().to_ascii_uppercase().strip_prefix(name), Some([] | [b'=', ..]));
        for_program(SQLITE_OPTIONS.iter().any(is_it).into())
    }
}
