//! Replaces functions of the C library, for Rust's standard library and SQLite alike.
//!
//! During a [`Simulation`], clocks and random bytes come from the seed, and a sleep only advances the
//! clock. While a [`Disk`] is [entered](enter), it hears of every change to its files and decides
//! which calls fail. Otherwise the functions make the system calls that the originals would.

#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::{CStr, OsStr, VaList, c_char, c_int, c_long, c_uint, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::OnceLock;

use libc::{AT_FDCWD, mode_t, off_t, size_t, ssize_t, syscall, timespec};

use super::disk::{Access, BLOCK, Disk, Entry, Outcome};

const SECOND: u64 = 1_000_000_000;
/// The wall-clock time at which every run begins.
const EPOCH: u64 = 1_800_000_000 * SECOND;

/// The directory for all files of the run.
static TEMPORARY: OnceLock<PathBuf> = OnceLock::new();

thread_local! {
    /// The simulated time in nanoseconds, during a simulation.
    static NOW: Cell<Option<u64>> = const { Cell::new(None) };
    /// How far the monotonic clock is ahead of that.
    static SLEPT: Cell<u64> = const { Cell::new(0) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    /// The bytes that `getrandom` returns next.
    static SCRIPTED: RefCell<VecDeque<u8>> = const { RefCell::new(VecDeque::new()) };
    static LAST_PATH: Cell<u64> = const { Cell::new(0) };
    static ENTERED: RefCell<Option<Rc<RefCell<Disk>>>> = const { RefCell::new(None) };
}

/// The run of this thread. Dropping it removes the run's files.
pub(super) struct Simulation(&'static Path);

impl Simulation {
    pub(super) fn start(seed: u64) -> std::io::Result<Self> {
        let memory = Some(PathBuf::from("/dev/shm")).filter(|dir| dir.is_dir());
        let parent = memory.unwrap_or_else(std::env::temp_dir).canonicalize()?;
        // The path's length is the same in every run.
        let dir = parent.join(format!("quorate-sim-{:010}", std::process::id()));
        // A killed run may have had the same process id.
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir(&dir)?;
        // All nodes share the process, so none may come near one of its limits.
        quorate_sqlite::tenant::set_sql_memory_limit(1 << 40);
        let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: both calls get a valid structure.
        unsafe {
            libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
        quorate_sqlite::task::use_steps();
        NOW.set(Some(0));
        RANDOM.set(seed);
        Ok(Self(TEMPORARY.get_or_init(|| dir)))
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(self.0);
    }
}

/// A new name in the run's temporary directory.
pub(super) fn unused_path() -> PathBuf {
    LAST_PATH.set(LAST_PATH.get() + 1);
    TEMPORARY.get().expect("a simulation is running").join(LAST_PATH.get().to_string())
}

/// Sets the simulated time, in nanoseconds.
pub(super) fn set_time(now: u64) {
    NOW.set(Some(now));
}

/// Advances the monotonic clock.
pub(super) fn sleep(nanoseconds: u64) {
    SLEPT.set(SLEPT.get() + nanoseconds);
}

/// The next 64 bits of the SplitMix64 generator.
fn random_bits() -> u64 {
    RANDOM.set(RANDOM.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
    let mix = |bits: u64, shift: u32, factor| (bits ^ (bits >> shift)).wrapping_mul(factor);
    mix(mix(mix(RANDOM.get(), 30, 0xbf58_476d_1ce4_e5b9), 27, 0x94d0_49bb_1331_11eb), 31, 1)
}

/// Draws a number below `bound`, which must not be 0.
pub(super) fn random_below(bound: usize) -> usize {
    usize::try_from(random_bits() % bound as u64).unwrap_or_default()
}

/// Makes `getrandom` return these bytes next.
pub(super) fn script_random(bytes: impl IntoIterator<Item = u8>) {
    SCRIPTED.set(bytes.into_iter().collect());
}

/// Keeps a disk entered until it is dropped.
pub(super) struct Entered(Option<Rc<RefCell<Disk>>>);

/// Mounts `disk`, and directs this thread's system calls to it.
pub(super) fn enter(disk: &Rc<RefCell<Disk>>) -> Entered {
    let outer = ENTERED.take();
    disk.borrow_mut().mount();
    ENTERED.set(Some(Rc::clone(disk)));
    Entered(outer)
}

impl Drop for Entered {
    fn drop(&mut self) {
        ENTERED.set(self.0.take());
    }
}

/// Calls `action` with the entered disk, if there is one. The allocator may call these functions
/// while the disk is in use, and a thread may while it exits.
fn with_disk<T>(action: impl FnOnce(&mut Disk) -> T) -> Option<T> {
    NOW.get()?;
    let call = |entered: &RefCell<Option<Rc<RefCell<Disk>>>>| {
        Some(action(&mut *entered.try_borrow().ok()?.as_ref()?.try_borrow_mut().ok()?))
    };
    ENTERED.try_with(call).ok().flatten()
}

/// Like [`with_disk`], if the descriptor belongs to the disk.
fn with_file<T>(fd: c_int, action: impl FnOnce(&mut Disk) -> T) -> Option<T> {
    with_disk(|disk| disk.has_descriptor(fd).then(|| action(disk))).flatten()
}

fn fail(errno: c_int) -> c_long {
    // SAFETY: `errno` belongs to this thread.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Makes `call` unless `admitted` is an error, and returns its result.
fn unless_refused(admitted: Option<Outcome>, call: impl FnOnce() -> c_long) -> c_long {
    admitted.and_then(Result::err).map_or_else(call, fail)
}

fn narrow<T: TryFrom<c_long> + From<i8>>(result: c_long) -> T {
    T::try_from(result).unwrap_or(T::from(-1))
}

fn size(value: c_long) -> usize {
    usize::try_from(value).unwrap_or_default()
}

/// # Safety
/// `path` must be a C string that lives for `'a`.
unsafe fn to_path<'a>(path: *const c_char) -> &'a Path {
    // SAFETY: guaranteed by the caller.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()))
}

/// Makes `call`, which changes the directory entries `names`, and passes them to `record` if it
/// succeeds and they are on the entered disk.
fn change_entries<const N: usize>(
    names: [(c_int, &Path); N],
    call: impl FnOnce() -> c_long,
    record: impl FnOnce(&mut Disk, [Entry; N]),
) -> c_int {
    let find = |disk: &mut Disk| {
        let entries = names.iter().map(|(dir, path)| disk.entry_at(*dir, path));
        <[Entry; N]>::try_from(entries.collect::<Option<Vec<_>>>()?).ok()
    };
    let Some(entries) = with_disk(find).flatten() else { return narrow(call()) };
    let result = unless_refused(with_disk(|disk| disk.admit(Access::Change)), call);
    if result >= 0 {
        with_disk(|disk| record(disk, entries));
    }
    narrow(result)
}

/// # Safety
/// The arguments must be valid for `openat`.
unsafe fn open_in(dir: c_int, name: *const c_char, flags: c_int, mut rest: VaList<'_>) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let has_mode = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
        let mode: mode_t = if has_mode { rest.next_arg() } else { 0 };
        let path = to_path(name);
        // SQLite seeds its generator from here.
        let is_seed = NOW.get().is_some() && path == Path::new("/dev/urandom");
        let name = if is_seed { c"/dev/zero".as_ptr() } else { name };
        let call = || syscall(libc::SYS_openat, dir, name, flags, mode);
        let is_new = |disk: &mut Disk| disk.entry_at(dir, path).is_some_and(|it| !disk.exists(&it));
        let fd = if flags & libc::O_CREAT != 0 && with_disk(is_new) == Some(true) {
            change_entries([(dir, path)], call, |disk, [entry]| disk.on_create(entry, true))
        } else {
            narrow(call())
        };
        if fd >= 0 && flags & libc::O_TMPFILE != libc::O_TMPFILE {
            with_disk(|disk| {
                disk.on_open(fd, dir, path);
                if flags & libc::O_TRUNC != 0 {
                    disk.on_resize(fd, 0);
                }
            });
        } else if fd >= 0 {
            with_disk(|disk| disk.on_close(fd));
        }
        fd
    }
}

/// Defines C functions, each under one or more names. Their callers keep the contracts of the
/// originals, which makes every pointer valid, so each body is one unsafe block.
macro_rules! replace {
    ($(fn $($name:ident)|+: $parameters:tt -> $result:ty $body:block)*) => {
        $($(
            #[unsafe(no_mangle)]
            #[allow(unused_unsafe, reason = "some of them use no pointer")]
            unsafe extern "C" fn $name $parameters -> $result {
                // SAFETY: see above.
                unsafe { $body }
            }
        )+)*
    };
}

replace! {
    fn open | open64: (path: *const c_char, flags: c_int, rest: ...) -> c_int {
        open_in(AT_FDCWD, path, flags, rest)
    }

    fn openat | openat64: (dir: c_int, name: *const c_char, flags: c_int, rest: ...) -> c_int {
        open_in(dir, name, flags, rest)
    }

    fn close: (fd: c_int) -> c_int {
        with_disk(|disk| disk.on_close(fd));
        narrow(syscall(libc::SYS_close, fd))
    }

    fn pread | pread64: (fd: c_int, buffer: *mut c_void, length: size_t, offset: off_t) -> ssize_t {
        let admitted = with_file(fd, |disk| disk.admit(Access::Read));
        narrow(unless_refused(admitted, || syscall(libc::SYS_pread64, fd, buffer, length, offset)))
    }

    // Everything is cached, whichever file system holds the temporary directory.
    fn preadv2 | preadv64v2: (
        fd: c_int, parts: *const libc::iovec, count: c_int, offset: off_t, _flags: c_int
    ) -> ssize_t {
        libc::preadv(fd, parts, count, offset)
    }

    fn pwrite | pwrite64: (fd: c_int, bytes: *const c_void, length: size_t, offset: off_t) -> ssize_t {
        let call = || syscall(libc::SYS_pwrite64, fd, bytes, length, offset);
        write_at(fd, (bytes, length), offset, call)
    }

    fn write: (fd: c_int, bytes: *const c_void, length: size_t) -> ssize_t {
        let offset = with_file(fd, |_| libc::lseek(fd, 0, libc::SEEK_CUR)).unwrap_or_default();
        write_at(fd, (bytes, length), offset, || syscall(libc::SYS_write, fd, bytes, length))
    }

    // `std::io::copy` then falls back to `write`.
    fn copy_file_range | sendfile64 | splice: () -> ssize_t {
        narrow(fail(libc::ENOSYS))
    }

    fn ftruncate | ftruncate64: (fd: c_int, length: off_t) -> c_int {
        let admitted = with_file(fd, |disk| disk.admit_length(fd, size(length)));
        let result = unless_refused(admitted, || syscall(libc::SYS_ftruncate, fd, length));
        if result == 0 {
            with_file(fd, |disk| disk.on_resize(fd, size(length)));
        }
        narrow(result)
    }

    fn fsync | fdatasync: (fd: c_int) -> c_int {
        narrow(unless_refused(with_file(fd, |disk| disk.sync(fd)), || 0))
    }

    fn mkdir: (path: *const c_char, mode: mode_t) -> c_int {
        let call = || syscall(libc::SYS_mkdirat, AT_FDCWD, path, mode);
        change_entries([(AT_FDCWD, to_path(path))], call, |disk, [it]| disk.on_create(it, false))
    }

    fn unlink: (path: *const c_char) -> c_int {
        unlinkat(AT_FDCWD, path, 0)
    }

    fn rmdir: (path: *const c_char) -> c_int {
        unlinkat(AT_FDCWD, path, libc::AT_REMOVEDIR)
    }

    fn unlinkat: (dir: c_int, path: *const c_char, flags: c_int) -> c_int {
        let call = || syscall(libc::SYS_unlinkat, dir, path, flags);
        change_entries([(dir, to_path(path))], call, |disk, [entry]| disk.on_remove(entry))
    }

    fn rename: (from: *const c_char, to: *const c_char) -> c_int {
        let call = || syscall(libc::SYS_renameat2, AT_FDCWD, from, AT_FDCWD, to, 0);
        let names = [(AT_FDCWD, to_path(from)), (AT_FDCWD, to_path(to))];
        change_entries(names, call, |disk, [from, to]| disk.on_rename(from, to, false))
    }

    fn linkat: (
        from_dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char, flags: c_int
    ) -> c_int {
        let call = || syscall(libc::SYS_linkat, from_dir, from, to_dir, to, flags);
        let names = [(from_dir, to_path(from)), (to_dir, to_path(to))];
        change_entries(names, call, |disk, [from, to]| disk.on_rename(from, to, true))
    }

    // The engine measures the disk of the first node in its process, so the path is ignored.
    fn statvfs | statvfs64: (_path: *const c_char, out: *mut libc::statvfs) -> c_int {
        let (free, total) =
            with_disk(|disk| (disk.free_bytes(), disk.total_bytes)).unwrap_or((1 << 40, 1 << 40));
        let mut disk: libc::statvfs = std::mem::zeroed();
        (disk.f_frsize, disk.f_bavail, disk.f_blocks) = (BLOCK, free / BLOCK, total / BLOCK);
        out.write(disk);
        0
    }

    fn clock_gettime: (clock: libc::clockid_t, out: *mut timespec) -> c_int {
        let Some(now) = NOW.get() else { return narrow(syscall(libc::SYS_clock_gettime, clock, out)) };
        let time = now + if clock == libc::CLOCK_REALTIME { EPOCH } else { SLEPT.get() };
        let [tv_sec, tv_nsec] = [time / SECOND, time % SECOND].map(u64::cast_signed);
        out.write(timespec { tv_sec, tv_nsec });
        0
    }

    fn gettimeofday: (out: *mut libc::timeval, _zone: *mut c_void) -> c_int {
        let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
        let result = clock_gettime(libc::CLOCK_REALTIME, &raw mut time);
        out.write(libc::timeval { tv_sec: time.tv_sec, tv_usec: time.tv_nsec / 1_000 });
        result
    }

    // No caller sleeps until an absolute time.
    fn clock_nanosleep: (
        clock: libc::clockid_t, flags: c_int, time: *const timespec, left: *mut timespec
    ) -> c_int {
        if NOW.get().is_some() {
            sleep((*time).tv_sec.unsigned_abs() * SECOND + (*time).tv_nsec.unsigned_abs());
        } else if syscall(libc::SYS_clock_nanosleep, clock, flags, time, left) != 0 {
            return *libc::__errno_location();
        }
        0
    }

    fn nanosleep: (time: *const timespec, left: *mut timespec) -> c_int {
        match clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) {
            0 => 0,
            errno => narrow(fail(errno)),
        }
    }

    fn getrandom: (buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
        if NOW.get().is_none() {
            return narrow(syscall(libc::SYS_getrandom, buffer, length, flags));
        }
        for offset in 0..length {
            let scripted = SCRIPTED.with_borrow_mut(VecDeque::pop_front);
            let byte = scripted.unwrap_or_else(|| random_bits().to_le_bytes()[0]);
            buffer.cast::<u8>().add(offset).write(byte);
        }
        length.cast_signed()
    }
}

/// Makes `call`, which writes `bytes` at `offset` of a file.
///
/// # Safety
/// `bytes` must be valid for reading `length` bytes.
unsafe fn write_at(
    fd: c_int,
    (bytes, length): (*const c_void, usize),
    offset: off_t,
    call: impl FnOnce() -> c_long,
) -> ssize_t {
    let admitted = with_file(fd, |disk| disk.admit_length(fd, size(offset) + length));
    let written = unless_refused(admitted, call);
    if admitted.is_some() && written > 0 {
        // SAFETY: guaranteed by the caller.
        let bytes = unsafe { std::slice::from_raw_parts(bytes.cast(), size(written)) };
        with_disk(|disk| disk.on_write(fd, size(offset), bytes));
    }
    narrow(written)
}
