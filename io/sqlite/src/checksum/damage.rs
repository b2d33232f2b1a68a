//! The record of checksum failures.
//!
//! SQLite does not always pass such a failure on. An integrity check returns it as a row, a
//! full-text index blames its own content, and some code ignores it. Failures are therefore
//! recorded for the thread, which is the one that runs the engine call.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;

use quorate_engine::Fault;

thread_local! {
    /// The number of failures on this thread.
    static COUNT: Cell<u64> = const { Cell::new(0) };
    /// The description of the latest one.
    static LATEST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Records that this thread has met damage.
pub(crate) fn record(description: String) {
    COUNT.set(COUNT.get() + 1);
    LATEST.set(description);
}

/// The fault for the latest failure on this thread.
pub(crate) fn latest() -> Fault {
    Fault::Corrupt(LATEST.with_borrow(Clone::clone))
}

/// Tells whether this thread has met damage since the watch started. Watches may be nested.
pub struct DamageWatch {
    count: u64,
    thread_bound: PhantomData<*const ()>,
}

impl DamageWatch {
    /// Starts to watch the current thread.
    pub fn start() -> Self {
        Self { count: COUNT.get(), thread_bound: PhantomData }
    }

    /// Whether this thread has met no damaged page since the start.
    pub fn is_clean(&self) -> bool {
        COUNT.get() == self.count
    }

    /// Replaces `result` with [`Fault::Corrupt`] if there was damage.
    pub fn check<T>(&self, result: Result<T, Fault>) -> Result<T, Fault> {
        if self.is_clean() { result } else { Err(latest()) }
    }
}
