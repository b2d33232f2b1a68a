//! Keeps the system's SQLite from opening a local file under a name that leads to a cluster.
//!
//! `ATTACH` and `VACUUM INTO` open files without `sqlite3_open`. They would write to an ignored or a new file, which the
//! program takes for its database.

use std::ffi::{CStr, c_char, c_int};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use quorate_client::pointer_file::PointerFile;

use super::Opaque;

type Open = unsafe extern "C" fn(*const c_char, c_int, c_int) -> c_int;

/// The beginning of a [`sqlite3_vfs`](https://www.sqlite.org/c3ref/vfs.html) of version 3.
#[repr(C)]
struct Vfs {
    version_and_sizes: [c_int; 3],
    earlier_members: [Opaque; 16],
    set_system_call: unsafe extern "C" fn(*mut Self, *const c_char, Open) -> c_int,
    get_system_call: unsafe extern "C" fn(*mut Self, *const c_char) -> *mut (),
}

/// The function with which SQLite has opened files before.
static ORIGINAL: AtomicPtr<()> = AtomicPtr::new(null_mut());

/// Replaces the `open` that all of SQLite's VFSs for Unix share, unless that has been done.
pub(super) fn guard() {
    if !ORIGINAL.load(Ordering::Acquire).is_null() {
        return;
    }
    // SAFETY: a VFS lives as long as the process, and the one for Unix has had version 3 since SQLite 3.7.6.
    unsafe {
        let vfs = system!(sqlite3_vfs_find(c"unix".as_ptr() => *const c_char) -> *mut Vfs);
        if vfs.is_null() {
            return;
        }
        let original = ((*vfs).get_system_call)(vfs, c"open".as_ptr());
        if ORIGINAL
            .compare_exchange(null_mut(), original, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            ((*vfs).set_system_call)(vfs, c"open".as_ptr(), open);
        }
    }
}

unsafe extern "C" fn open(path: *const c_char, flags: c_int, mode: c_int) -> c_int {
    // SAFETY: SQLite passes a path that ends with NUL, and `ORIGINAL` is set before it learns of this function.
    unsafe {
        let original = std::mem::transmute::<*mut (), Open>(ORIGINAL.load(Ordering::Acquire));
        // An empty path fails, and sets `errno`.
        let is_remote = PointerFile::named(CStr::from_ptr(path).to_bytes()).is_some();
        original(if is_remote { c"".as_ptr() } else { path }, flags, mode)
    }
}
