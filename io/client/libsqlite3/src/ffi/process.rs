//! The registry of remote connections, and what keeps it usable across threads and `fork`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use super::Opaque;
use super::system::{DbPtr, StmtPtr};
use crate::error::{Error, code};
use crate::handles::Handles;

type Registry = BTreeMap<DbPtr, Arc<Entry>>;

struct Entry {
    interrupt: Arc<AtomicBool>,
    handles: Mutex<Handles>,
}

static REGISTRY: RwLock<Registry> = RwLock::new(BTreeMap::new());
/// Until this is set, calls for ordinary databases take no lock.
static HAS_FORK_HANDLERS: AtomicBool = AtomicBool::new(false);
static FORK_DEPTH: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Held during `fork`, or the child could inherit a lock whose thread it lacks.
    static FORK_GUARD: RefCell<Option<RwLockWriteGuard<'static, Registry>>> = const { RefCell::new(None) };
}

fn registry_mut() -> RwLockWriteGuard<'static, Registry> {
    REGISTRY.write().unwrap_or_else(PoisonError::into_inner)
}

/// The process-wide mutexes of the system's SQLite that stand-ins use, in its locking order: the main one,
/// and those of the page cache, its memory and the allocator.
fn global_mutexes() -> impl Iterator<Item = Opaque> {
    // SAFETY: these are the numbers of static mutexes.
    [2, 6, 7, 3].into_iter().map(|id| unsafe { system!(sqlite3_mutex_alloc(id => i32) -> Opaque) })
}

/// The number of forks between the process that first called this function and the calling one.
pub(crate) fn fork_depth() -> usize {
    extern "C" fn before() {
        // SAFETY: these mutexes live for the whole process.
        global_mutexes().for_each(|it| unsafe { system!(sqlite3_mutex_enter(it => Opaque)) });
        FORK_GUARD.set(Some(registry_mut()));
    }
    extern "C" fn after() {
        FORK_GUARD.set(None);
        // SAFETY: this thread has entered them.
        global_mutexes().for_each(|it| unsafe { system!(sqlite3_mutex_leave(it => Opaque)) });
    }
    extern "C" fn in_child() {
        FORK_DEPTH.fetch_add(1, Ordering::Relaxed);
        after();
    }
    if !HAS_FORK_HANDLERS.load(Ordering::Relaxed)
        && !HAS_FORK_HANDLERS.swap(true, Ordering::Relaxed)
    {
        // SAFETY: the handlers stay valid, because the library is never unloaded.
        let code = unsafe { libc::pthread_atfork(Some(before), Some(after), Some(in_child)) };
        assert_eq!(code, 0, "out of memory");
    }
    FORK_DEPTH.load(Ordering::Relaxed)
}

/// Keeps the application's signals from being delivered to the calling thread.
pub(crate) fn block_signals() {
    let mut all = MaybeUninit::uninit();
    // SAFETY: the first call initializes the set.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), std::ptr::null_mut());
    }
}

/// The monotonic time of the kernel's last tick, which is much cheaper to read than the exact time.
pub(crate) fn coarse_time() -> Duration {
    #[cfg(target_os = "macos")]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC_RAW_APPROX;
    #[cfg(not(target_os = "macos"))]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC_COARSE;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the structure outlives the call.
    unsafe { libc::clock_gettime(CLOCK, &raw mut time) };
    Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec.try_into().unwrap_or(0))
}

/// The number of seconds by which the process's time zone is ahead of UTC at a Unix time. SQLite asks the same function.
pub(crate) fn utc_offset(time: i64) -> crate::error::Result<i64> {
    let mut local = MaybeUninit::uninit();
    // SAFETY: the call initializes the structure, or returns null.
    let local = unsafe { libc::localtime_r(&raw const time, local.as_mut_ptr()).as_ref() };
    let unavailable = || Error::new(code::ERROR, "local time unavailable");
    local.map(|it| it.tm_gmtoff).ok_or_else(unavailable)
}

pub(super) fn register(db: DbPtr, handles: Handles) {
    let interrupt = Arc::clone(&handles.remote.link.interrupt);
    registry_mut().insert(db, Arc::new(Entry { interrupt, handles: Mutex::new(handles) }));
}

pub(super) fn unregister(db: DbPtr) {
    let entry = registry_mut().remove(&db);
    // This may wait for a rollback, so the registry is unlocked first.
    drop(entry);
}

fn find(db: DbPtr) -> Option<Arc<Entry>> {
    HAS_FORK_HANDLERS.load(Ordering::Relaxed).then(|| REGISTRY.read().ok()?.get(&db).cloned())?
}

pub(super) fn is_remote(db: DbPtr) -> bool {
    HAS_FORK_HANDLERS.load(Ordering::Relaxed)
        && REGISTRY.read().is_ok_and(|it| it.contains_key(&db))
}

/// The interrupt flag of a remote connection. Does not wait for its running call.
pub(super) fn interrupt_flag(db: DbPtr) -> Option<Arc<AtomicBool>> {
    find(db).map(|entry| Arc::clone(&entry.interrupt))
}

/// Runs `call` under the connection's mutex. Returns `None` if `db` is an ordinary connection, or if
/// this thread is already inside such a call: SQLite uses its public functions internally too.
///
/// The system's SQLite may still reach the program from within `call`, for example its error log. If that
/// never returns, the lock stays held. A function that runs SQL must therefore ask [`is_remote`] before it
/// leaves a call to the system, or the stand-in would answer for the database.
///
/// # Safety
/// `db` must be null or open.
pub(super) unsafe fn with_db<T>(db: DbPtr, call: impl FnOnce(&mut Handles) -> T) -> Option<T> {
    let entry = find(db)?;
    // SAFETY: the mutex is recursive, and lives as long as the connection.
    unsafe {
        let mutex = system!(sqlite3_db_mutex(db => DbPtr) -> Opaque);
        system!(sqlite3_mutex_enter(mutex => Opaque));
        let result = entry.handles.try_lock().ok().map(|mut handles| call(&mut handles));
        system!(sqlite3_mutex_leave(mutex => Opaque));
        result
    }
}

/// Like [`with_db`], for the connection of a statement.
///
/// # Safety
/// `stmt` must be null or not finalized.
pub(super) unsafe fn with_stmt<T>(
    stmt: StmtPtr,
    call: impl FnOnce(&mut Handles) -> Option<T>,
) -> Option<T> {
    // SAFETY: a connection outlives its statements.
    unsafe { with_db(stmt.db(), call)? }
}
