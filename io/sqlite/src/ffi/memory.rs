//! A per-thread limit on the memory that SQLite allocates for one engine call.
//!
//! SQLite's own limit (`sqlite3_hard_heap_limit64`) is process-wide, so one statement could starve
//! every other database on the node. Instead, SQLite's allocator is wrapped and each thread tracks
//! its net allocation. [`limited`] sets the thread's budget. An allocation beyond it fails, and
//! SQLite fails the statement with `SQLITE_NOMEM`. Each engine call runs on one thread, so this
//! limits the call. The wrapper also reports to the node's [budget](crate::tenant), and refuses memory
//! to a thread that is too deep in its [stack].
//!
//! Neither budget refuses an allocation inside a [`callback`]. The preupdate hook cannot report a
//! failure, so SQLite would continue the statement in a state that it does not expect, and rusqlite
//! panics if it cannot read a value. The callback's owner fails the statement afterwards. The
//! replacements for built-in functions need no such protection: like the originals, they handle a
//! refusal, and a client chooses the size of their results.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

use super::{brief, stack};
use crate::tenant::account_memory;

/// A budget so large that it never reaches zero, with headroom against overflow.
const UNLIMITED: i64 = i64::MAX / 2;
/// A budget that is never used up, and is larger than that of any client.
const INTERNAL: i64 = 1 << 50;

thread_local! {
    /// This thread's remaining budget in bytes.
    static REMAINING: Cell<i64> = const { Cell::new(UNLIMITED) };
    /// Whether an allocation has exceeded the budget since the last [`take_refusal`].
    static REFUSED: Cell<bool> = const { Cell::new(false) };
    static CALLBACK: Cell<Callback> = const { Cell::new(Callback::None) };
}

/// Whether a thread is inside a [`callback`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Callback {
    None,
    WithinBudget,
    /// It has been granted an allocation that a budget would have refused.
    Overdrawn,
}

/// Runs code that SQLite has called, and grants all its allocations. `work` must check
/// [`is_overdrawn`] and then fail the statement, and should stop allocating by then.
pub(crate) fn callback<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(Callback);
    impl Drop for Restore {
        fn drop(&mut self) {
            CALLBACK.set(self.0);
        }
    }
    let _restore = Restore(CALLBACK.replace(Callback::WithinBudget));
    work()
}

/// Runs `work`, which allocates `bytes` outside SQLite, if both budgets have room for them.
pub(crate) fn reserved<T>(bytes: u32, work: impl FnOnce() -> T) -> Option<T> {
    let bytes = i64::from(bytes);
    let callback = CALLBACK.replace(Callback::None);
    let is_admitted = thread_admits(bytes) && node_admits(bytes);
    CALLBACK.set(callback);
    let result = is_admitted.then(work)?;
    account_memory(-bytes, false);
    Some(result)
}

/// Whether this thread is inside a [`callback`].
pub(crate) fn is_in_callback() -> bool {
    CALLBACK.get() != Callback::None
}

/// Whether the running [`callback`] has exceeded a budget.
pub(crate) fn is_overdrawn() -> bool {
    CALLBACK.get() == Callback::Overdrawn
}

/// Whether an allocation of this thread has exceeded its budget since the last call. Some functions
/// return NULL instead of reporting that.
pub(crate) fn take_refusal() -> bool {
    REFUSED.replace(false)
}

/// SQLite's original allocator, saved before it is replaced.
static INNER: OnceLock<Allocator> = OnceLock::new();

#[derive(Clone, Copy)]
struct Allocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

/// Asks the C library to return freed memory to the operating system, which it rarely does unasked.
pub(crate) fn release_to_os() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        unsafe extern "C" {
            fn malloc_trim(pad: usize) -> c_int;
        }
        // SAFETY: `malloc_trim` is thread-safe and does not touch live allocations.
        unsafe { malloc_trim(0) };
    }
}

/// Whether this thread currently has a memory limit.
pub(super) fn is_limited() -> bool {
    // Allocations move the remainder away from its initial value, but never by half of it.
    REMAINING.get() < UNLIMITED / 2
}

/// Whether this thread is running a client's statement, which may be refused resources.
pub(crate) fn is_client_statement() -> bool {
    // As in `is_limited`, half of the budget leaves a margin for what has been allocated.
    REMAINING.get() < INTERNAL / 2
}

/// Runs work that must not be refused memory. Unlike [`unlimited`] work, it may not spill into the
/// disk space that is reserved for the logs.
pub(crate) fn internal<T>(work: impl FnOnce() -> T) -> T {
    limited_to(INTERNAL, work).0
}

/// Runs `work` with a budget of `bytes` for SQLite's net allocation.
pub(crate) fn limited<T>(bytes: u64, work: impl FnOnce() -> T) -> T {
    MemoryBudget::new(bytes).limited(work)
}

/// Runs `work` with a budget of `bytes`, and also returns the remaining budget.
fn limited_to<T>(bytes: i64, work: impl FnOnce() -> T) -> (T, i64) {
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            REMAINING.set(UNLIMITED);
        }
    }
    let _restore = Restore;
    REMAINING.set(bytes);
    stack::take_refusal();
    let result = work();
    (result, REMAINING.get())
}

/// A memory budget shared by several calls on one thread.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    remaining: i64,
}

impl MemoryBudget {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { remaining: i64::try_from(bytes).unwrap_or(UNLIMITED).min(UNLIMITED) }
    }

    /// Runs `work` with the remaining budget, or with the part of it that an attempt may use.
    pub(crate) fn limited<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let granted = match brief::is_active() {
            true => self.remaining.min(brief::MEMORY_BYTES.cast_signed()),
            false => self.remaining,
        };
        let (result, left) = limited_to(granted, work);
        self.remaining = left.saturating_add(self.remaining - granted);
        result
    }

    /// Runs `work` without a limit, but still accounts for its net allocation.
    pub(crate) fn unlimited<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let (result, remaining) = limited_to(UNLIMITED, work);
        self.remaining += remaining - UNLIMITED;
        result
    }
}

/// Runs `work` without a limit. For operations that must not fail, such as a rollback.
pub(crate) fn unlimited<T>(work: impl FnOnce() -> T) -> T {
    let before = REMAINING.replace(UNLIMITED);
    let result = work();
    REMAINING.set(before);
    result
}

/// Installs the counting allocator. Idempotent, but the first call must precede any use of SQLite.
///
/// # Errors
/// SQLite was already initialized with its default allocator.
pub(crate) fn install() -> Result<(), &'static str> {
    static DONE: OnceLock<bool> = OnceLock::new();
    if *DONE.get_or_init(wrap) {
        Ok(())
    } else {
        Err("cannot install the SQLite memory limit because SQLite is already initialized; open \
             an engine first")
    }
}

fn wrap() -> bool {
    stack::install();
    // SAFETY: the structure holds only nullable pointers, for which zero is valid.
    let mut inner: ffi::sqlite3_mem_methods = unsafe { std::mem::zeroed() };
    // SAFETY: this option fills the structure behind the pointer. It fails without effect if SQLite
    // is already initialized.
    if unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut inner) }
        != ffi::SQLITE_OK
    {
        return false;
    }
    let (Some(malloc), Some(free), Some(realloc), Some(size)) =
        (inner.xMalloc, inner.xFree, inner.xRealloc, inner.xSize)
    else {
        return false;
    };
    if INNER.set(Allocator { malloc, free, realloc, size }).is_err() {
        return false;
    }
    let wrapped = ffi::sqlite3_mem_methods {
        xMalloc: Some(counted_malloc),
        xFree: Some(counted_free),
        xRealloc: Some(counted_realloc),
        ..inner
    };
    // SAFETY: SQLite copies the structure. All its functions are static, and the wrappers keep the
    // contracts of the functions that they wrap.
    unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const wrapped) == ffi::SQLITE_OK }
}

/// Whether an allocation that exceeds a budget is granted nevertheless.
#[cold]
fn overdraw() -> bool {
    let is_in_callback = is_in_callback();
    if is_in_callback {
        CALLBACK.set(Callback::Overdrawn);
    }
    is_in_callback
}

/// Whether this thread's budget and stack admit `bytes` more.
fn thread_admits(bytes: i64) -> bool {
    bytes <= REMAINING.get() && stack::admits_allocation() || {
        REFUSED.set(true);
        brief::cut_short();
        overdraw()
    }
}

/// Counts `bytes` more towards the node's budget, if that admits them.
fn node_admits(bytes: i64) -> bool {
    account_memory(bytes, is_client_statement()) || overdraw() && account_memory(bytes, false)
}

unsafe extern "C" fn counted_malloc(bytes: c_int) -> *mut c_void {
    let (Some(inner), true) = (INNER.get(), thread_admits(bytes.into())) else {
        return std::ptr::null_mut();
    };
    // SAFETY: forwards SQLite's arguments to its original allocator.
    let memory = unsafe { (inner.malloc)(bytes) };
    if memory.is_null() {
        return memory;
    }
    // SAFETY: `memory` was just returned by that allocator.
    let size = i64::from(unsafe { (inner.size)(memory) });
    if !node_admits(size) {
        // SAFETY: as above, and the pointer is not used again.
        unsafe { (inner.free)(memory) };
        return std::ptr::null_mut();
    }
    REMAINING.set(REMAINING.get() - size);
    memory
}

unsafe extern "C" fn counted_free(memory: *mut c_void) {
    if let Some(inner) = INNER.get() {
        // SAFETY: SQLite frees only pointers that the wrappers got from the original allocator.
        let size = i64::from(unsafe { (inner.size)(memory) });
        account_memory(-size, false);
        REMAINING.set(REMAINING.get() + size);
        // SAFETY: as above, and the pointer is not used again.
        unsafe { (inner.free)(memory) }
    }
}

unsafe extern "C" fn counted_realloc(memory: *mut c_void, bytes: c_int) -> *mut c_void {
    let Some(inner) = INNER.get() else { return std::ptr::null_mut() };
    // SAFETY: SQLite reallocates only pointers that the wrappers got from the original allocator.
    let before = i64::from(unsafe { (inner.size)(memory) });
    let growth = i64::from(bytes) - before;
    if !thread_admits(growth) || !node_admits(growth) {
        return std::ptr::null_mut();
    }
    // SAFETY: as above.
    let moved = unsafe { (inner.realloc)(memory, bytes) };
    // SAFETY: `moved` was just returned by that allocator.
    let after = if moved.is_null() { before } else { i64::from(unsafe { (inner.size)(moved) }) };
    account_memory(after - before - growth, false);
    REMAINING.set(REMAINING.get() + before - after);
    moved
}
