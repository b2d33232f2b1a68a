//! Keeps SQLite from waiting for the disk.
//!
//! SQLite's `pread` is replaced through `xSetSystemCall`. Within [`only_cached`], it passes
//! `RWF_NOWAIT` to preadv2(2), and so fails unless the data is in the operating system's page cache.
//! `pwrite` always fails there. Other reads and writes are [metered](quorate_system::storage_meter).

use std::cell::Cell;
use std::fs::File;
use std::sync::OnceLock;

thread_local! {
    /// How many more reads this thread may make; `None` outside [`only_cached`].
    static READS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
    /// Whether anything has been refused.
    static REFUSED: Cell<bool> = const { Cell::new(false) };
}

/// Whether SQLite's `pread` has been replaced.
static INSTALLED: OnceLock<bool> = OnceLock::new();

/// Replaces SQLite's `pread` and `pwrite`. Call before any file is opened.
pub(super) fn install() {
    INSTALLED.get_or_init(system::install);
}

/// Whether `only_cached` works on the file system that holds `file`. Network and FUSE file
/// systems, on which any call can block, do not support it.
pub fn is_supported(file: &File) -> bool {
    super::checksum_vfs::name().is_ok() && INSTALLED.get() == Some(&true) && system::supports(file)
}

/// Runs `work`, in which SQLite may make `reads_max` reads from the page cache. Also returns whether
/// a read was refused. SQLite does not always report that, so the result must then be discarded.
pub(crate) fn only_cached<T>(reads_max: u32, work: impl FnOnce() -> T) -> (T, bool) {
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            READS_LEFT.set(None);
        }
    }
    let _restore = Restore;
    READS_LEFT.set(Some(reads_max));
    REFUSED.set(false);
    (work(), REFUSED.get())
}

/// Whether this thread is within [`only_cached`].
pub(super) fn is_restricted() -> bool {
    READS_LEFT.get().is_some()
}

/// Whether the current or last call of [`only_cached`] on this thread has been refused anything.
pub(super) fn was_refused() -> bool {
    REFUSED.get()
}

/// Refuses some other access to a file if this thread is within [`only_cached`]. Returns whether it did.
pub(super) fn refuse() -> bool {
    let is_restricted = is_restricted();
    REFUSED.set(REFUSED.get() || is_restricted);
    is_restricted
}

#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod system {
    use std::ffi::{CStr, c_int, c_void};
    use std::fs::File;
    use std::os::fd::AsRawFd as _;

    use rusqlite::ffi;

    use super::{READS_LEFT, REFUSED};
    use quorate_system::storage_meter;

    type Transfer = unsafe extern "C" fn(c_int, *mut c_void, usize, i64) -> isize;

    pub(super) fn install() -> bool {
        // SAFETY: the default VFS lives for the whole process. It casts the pointer back to the type
        // of `pread` or `pwrite`, and no other thread uses it yet.
        unsafe {
            let vfs = ffi::sqlite3_vfs_find(std::ptr::null());
            let Some(set) = vfs.as_ref().and_then(|vfs| vfs.xSetSystemCall) else { return false };
            let replace = |name: &CStr, call| {
                let call = std::mem::transmute::<Transfer, unsafe extern "C" fn()>(call);
                set(vfs, name.as_ptr(), Some(call)) == ffi::SQLITE_OK
            };
            // The build decides which of two names SQLite calls.
            [c"pread", c"pread64"].iter().all(|name| replace(name, pread))
                && [c"pwrite", c"pwrite64"].iter().all(|name| replace(name, pwrite))
        }
    }

    pub(super) fn supports(file: &File) -> bool {
        let mut byte = 0_u8;
        // SAFETY: the buffer has the given length.
        let read = unsafe { read_cached(file.as_raw_fd(), (&raw mut byte).cast(), 1, 0) };
        read >= 0 || std::io::Error::last_os_error().kind() == std::io::ErrorKind::WouldBlock
    }

    /// # Safety
    /// `buffer` must be valid for writing `length` bytes.
    unsafe fn read_cached(fd: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
        let vector = libc::iovec { iov_base: buffer, iov_len: length };
        // SAFETY: guaranteed by the caller.
        unsafe { libc::preadv2(fd, &raw const vector, 1, offset, libc::RWF_NOWAIT) }
    }

    unsafe extern "C" fn pwrite(
        fd: c_int,
        buffer: *mut c_void,
        length: usize,
        offset: i64,
    ) -> isize {
        if super::refuse() {
            // SAFETY: `errno` belongs to this thread.
            unsafe { *libc::__errno_location() = libc::EAGAIN };
            return -1;
        }
        storage_meter::count_write(length);
        // SAFETY: SQLite passes a buffer of this length.
        unsafe { libc::pwrite(fd, buffer, length, offset) }
    }

    unsafe extern "C" fn pread(
        fd: c_int,
        buffer: *mut c_void,
        length: usize,
        offset: i64,
    ) -> isize {
        // SAFETY: SQLite passes a buffer of this length, and `errno` belongs to this thread.
        unsafe {
            let Some(left) = READS_LEFT.get() else {
                return storage_meter::read(|| libc::pread(fd, buffer, length, offset));
            };
            READS_LEFT.set(Some(left.saturating_sub(1)));
            let read = if left > 0 { read_cached(fd, buffer, length, offset) } else { -1 };
            // Linux 5.9 and 5.10 may return 0 before the end of the file (see readv(2)).
            if read > 0 {
                return read;
            }
            REFUSED.set(true);
            *libc::__errno_location() = libc::EAGAIN;
            -1
        }
    }
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
mod system {
    pub(super) fn install() -> bool {
        false
    }

    pub(super) fn supports(_: &std::fs::File) -> bool {
        false
    }
}
