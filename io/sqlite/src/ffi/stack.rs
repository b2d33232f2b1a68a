//! Keeps SQLite within the stack of its thread.
//!
//! SQLite limits each kind of nesting, but the depths multiply: a view of depth 1,000 can be
//! substituted into another, and so can a generated column. The real use of the stack is therefore
//! measured, at two points:
//!
//! - Patches in `io/sqlite-sys/patches` fail a statement that the compiler would expand or code beyond
//!   the thread's limit.
//! - The [allocator](super::memory) refuses memory a little further down. That stops whatever builds
//!   a deep structure as it descends: copies of expressions, triggers, tokenizers, the statements of
//!   virtual tables, and the pages of a crafted file.
//!
//! The remaining recursions either have a fixed limit, as in JSON and in full-text queries, or walk
//! a structure that was built within these limits. The rest of the stack is left for them.

use std::cell::Cell;
use std::ffi::c_int;
use std::ops::Range;

use super::memory;

/// The stack of a thread that runs SQLite. Only the part that is used takes memory.
pub const STACK_BYTES: usize = 16 << 20;
/// The stack budget of a client's statement. Release 0.3.0 ran statements in 2 MiB.
const CLIENT_BYTES: usize = 3 << 20;
/// The engine's own statements may use this many times as much, so that every copy can apply what an
/// owner has accepted, even if its compiler has made larger frames.
const INTERNAL_FACTOR: usize = 2;
/// On a smaller stack, a client's statement gets this many eighths.
const CLIENT_EIGHTHS: usize = 3;
/// The allocator allows a quarter more, so that the compiler's check comes first. Its error is an
/// ordinary one, which leaves the connection's other statements alone.
const ALLOCATOR_DIVISOR: usize = 4;
/// Enough for the recursions that have a fixed limit.
const FREE_BYTES_MIN: usize = 512 << 10;

/// The error message. The patches have the same text.
pub(crate) const TOO_DEEP: &str = "the statement is nested too deeply, counting the views, triggers \
                                   and generated columns that it uses";

/// The addresses of a thread's stack, which grows downwards, and a client's part of it.
#[derive(Clone, Copy)]
struct Stack {
    low: usize,
    high: usize,
    client_bytes: usize,
}

thread_local! {
    static STACK: Cell<Option<Stack>> = const { Cell::new(None) };
    /// No limit applies above this address. It keeps the usual check to one comparison.
    static SHALLOW: Cell<usize> = const { Cell::new(usize::MAX) };
    static REFUSED_MEMORY: Cell<bool> = const { Cell::new(false) };
    static REFUSED_COMPILING: Cell<bool> = const { Cell::new(false) };
}

/// Makes SQLite's compiler check the stack. Call before any other thread uses SQLite.
pub(super) fn install() {
    unsafe extern "C" {
        /// Added by a patch in `io/sqlite-sys/patches`.
        fn quorate_check_stack_with(is_too_deep: extern "C" fn() -> c_int);
    }
    extern "C" fn is_too_deep() -> c_int {
        (position() < SHALLOW.get() && refuses(|limit| limit, &REFUSED_COMPILING)).into()
    }
    // SAFETY: it only stores the pointer, which is static.
    unsafe { quorate_check_stack_with(is_too_deep) }
}

/// Whether SQLite may allocate memory at this depth.
pub(super) fn admits_allocation() -> bool {
    position() >= SHALLOW.get()
        || !refuses(|limit| limit + limit / ALLOCATOR_DIVISOR, &REFUSED_MEMORY)
}

/// Whether memory has been refused for its depth since the last call.
pub(crate) fn take_refusal() -> bool {
    REFUSED_MEMORY.replace(false)
}

/// Calls `compile`, and also returns whether the compiler has found a statement too deep.
pub(crate) fn watching<T>(compile: impl FnOnce() -> T) -> (T, bool) {
    REFUSED_COMPILING.set(false);
    (compile(), REFUSED_COMPILING.get())
}

/// Whether a thread of an application can run SQLite. One that is on a small stack cannot, nor one
/// on the stack of a coroutine, whose size is unknown.
pub(crate) fn has_room() -> bool {
    let Stack { low, high, client_bytes } = stack();
    ((low + FREE_BYTES_MIN).max(high - client_bytes)..high).contains(&position())
}

#[cold]
fn refuses(
    extend: impl Fn(usize) -> usize,
    flag: &'static std::thread::LocalKey<Cell<bool>>,
) -> bool {
    let Stack { low, high, client_bytes } = stack();
    let factor = if memory::is_client_statement() { 1 } else { INTERNAL_FACTOR };
    let is_refused = (low..high - extend(factor * client_bytes)).contains(&position());
    flag.set(flag.get() || is_refused);
    is_refused
}

#[inline(always)]
fn position() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}

fn stack() -> Stack {
    STACK.get().unwrap_or_else(|| {
        let Range { start: low, end: high } = bounds().unwrap_or_default();
        let client_bytes = CLIENT_BYTES.min((high - low) / 8 * CLIENT_EIGHTHS);
        let stack = Stack { low, high, client_bytes };
        STACK.set(Some(stack));
        SHALLOW.set(high - client_bytes);
        stack
    })
}

#[cfg(target_os = "linux")]
fn bounds() -> Option<Range<usize>> {
    let mut attributes = std::mem::MaybeUninit::uninit();
    let (mut low, mut bytes) = (std::ptr::null_mut(), 0);
    // SAFETY: the attributes are read and destroyed only once they have been initialized.
    unsafe {
        if libc::pthread_getattr_np(libc::pthread_self(), attributes.as_mut_ptr()) != 0 {
            return None;
        }
        let rc = libc::pthread_attr_getstack(attributes.as_ptr(), &raw mut low, &raw mut bytes);
        libc::pthread_attr_destroy(attributes.as_mut_ptr());
        (rc == 0).then(|| low.addr()..low.addr() + bytes)
    }
}

#[cfg(target_os = "macos")]
fn bounds() -> Option<Range<usize>> {
    // SAFETY: both functions only read the attributes of the running thread.
    unsafe {
        let high = libc::pthread_get_stackaddr_np(libc::pthread_self()).addr();
        Some(high - libc::pthread_get_stacksize_np(libc::pthread_self())..high)
    }
}
