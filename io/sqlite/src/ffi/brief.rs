//! Runs a call of an open transaction on a thread that must not be held up.
//!
//! An [`attempt`] is *cut short* as soon as it would wait for a disk, exceed a small budget, or do
//! anything that cannot be undone in memory. Its caller then undoes it, and has a worker run it again.
//!
//! SQLite rolls back the whole transaction after an interrupt or a failed read. Patches in
//! `io/sqlite-sys/patches` ask [`cut_short`] through the VFS, and then fail only the statement. Rolling that
//! back to a savepoint needs no I/O, because an attempt has written nothing to a file. They also keep an
//! attempt from loading the schema and from entering a virtual table, because both may ignore a failed
//! read and keep what they have concluded from it.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::cached_reads;

// The budget, which direct reads share. SQLite checks the time only between instructions. The limits on
// pages and memory bound a single one, such as `count(*)`, as long as it calls no costly function.
/// The time that a brief statement may take.
pub const TIME: Duration = Duration::from_micros(500);
pub(crate) const PAGES: u32 = 128;
pub(crate) const REQUEST_BYTES: usize = 16 * 1024;
/// Less than the size at which SQLite moves a sort to a file.
pub(crate) const MEMORY_BYTES: u64 = 1024 * 1024;

thread_local! {
    /// The end of this thread's attempt; `None` outside of one.
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The time and the reads that an attempt gets. Tests change them to cut it short at a chosen point.
    pub(crate) static BUDGET: Cell<(Duration, u32)> = const { Cell::new((TIME, PAGES)) };
}

/// Runs `work`, and also returns whether it was cut short.
pub(crate) fn attempt<T>(work: impl FnOnce() -> T) -> (T, bool) {
    struct End;
    impl Drop for End {
        fn drop(&mut self) {
            DEADLINE.set(None);
        }
    }
    let _end = End;
    let (time, pages) = BUDGET.get();
    DEADLINE.set(Some(Instant::now() + time));
    cached_reads::only_cached(pages, work)
}

/// Whether this thread is within an [`attempt`].
pub(crate) fn is_active() -> bool {
    DEADLINE.get().is_some()
}

/// Cuts this thread's attempt short, and returns whether there is one. If so, the caller must fail
/// instead of doing what it was about to.
pub(crate) fn cut_short() -> bool {
    is_active() && cached_reads::refuse()
}

/// Whether this thread is within an attempt that has been cut short.
pub(crate) fn is_cut_short() -> bool {
    is_active() && cached_reads::was_refused()
}

/// Cuts this thread's attempt short if its time is up, and returns whether it did.
pub(crate) fn is_overdue() -> bool {
    DEADLINE.get().is_some_and(|deadline| Instant::now() >= deadline) && cut_short()
}
