//! Interrupts a statement that runs too long, produces too many effects, or whose copy is closing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use quorate_core::engine::Fault;
use rusqlite::{Connection, InterruptHandle};

use super::errors::fault;
use super::watchdog;

/// The number of SQLite VM instructions between deadline checks, about 20 µs.
pub(super) const STEPS: i32 = 2_000;

/// The limits of one connection's running statement, checked by the progress handler and the
/// [`watchdog`].
pub(super) struct Watch {
    interrupt: InterruptHandle,
    /// Held while interrupting, so that a late interrupt cannot hit the next statement.
    limits: Mutex<()>,
    start: Instant,
    /// Nanoseconds after `start`, or `u64::MAX` while no limit is active.
    deadline: AtomicU64,
    given_up: AtomicBool,
    late: AtomicBool,
    /// Set when the copy is about to be closed.
    closing: OnceLock<Arc<AtomicBool>>,
}

impl Watch {
    /// Installs the progress handler on `conn` and registers it with the watchdog.
    ///
    /// # Errors
    /// The watchdog thread cannot be started.
    pub(super) fn over(conn: &mut Connection) -> Result<Arc<Self>, Fault> {
        let watch = Arc::new(Self {
            interrupt: conn.get_interrupt_handle(),
            limits: Mutex::new(()),
            start: Instant::now(),
            deadline: AtomicU64::new(u64::MAX),
            given_up: AtomicBool::new(false),
            late: AtomicBool::new(false),
            closing: OnceLock::new(),
        });
        let stops = Arc::clone(&watch);
        conn.progress_handler(STEPS, Some(move || stops.stops())).map_err(|error| fault(&error))?;
        let guarded = watchdog::guard(&watch);
        guarded.map_err(|error| {
            Fault::Io(format!("cannot start the statement watchdog thread: {error}"))
        })?;
        Ok(watch)
    }

    /// Treats every active deadline as expired once `closing` is set.
    pub(super) fn ends_with(&self, closing: Arc<AtomicBool>) {
        // Called only once, after the copy is opened.
        let _ = self.closing.set(closing);
    }

    /// Sets a deadline of `time_ms` milliseconds from now.
    pub(super) fn begin(&self, time_ms: u64) {
        self.begin_at(Instant::now(), time_ms);
    }

    /// Sets a deadline of `time_ms` milliseconds after `begun`.
    pub(super) fn begin_at(&self, begun: Instant, time_ms: u64) {
        let deadline =
            begun.duration_since(self.start).saturating_add(Duration::from_millis(time_ms));
        self.limit(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX));
        watchdog::wake();
    }

    /// Clears the deadline.
    pub(super) fn end(&self) {
        self.limit(u64::MAX);
    }

    fn limit(&self, deadline: u64) {
        let _whoever_interrupts_has_done_so = self.limits.lock();
        self.deadline.store(deadline, Ordering::Relaxed);
        self.given_up.store(false, Ordering::Relaxed);
        self.late.store(false, Ordering::Relaxed);
    }

    /// Interrupts the connection if its deadline has passed. Returns whether a deadline is active.
    pub(super) fn look(&self) -> bool {
        let _nothing_else_begins = self.limits.lock().unwrap_or_else(PoisonError::into_inner);
        if self.deadline.load(Ordering::Relaxed) == u64::MAX {
            return false;
        }
        if self.is_late() {
            self.interrupt.interrupt();
        }
        true
    }

    /// Aborts the statement because its effects exceed the size limit.
    pub(super) fn give_up(&self) {
        self.given_up.store(true, Ordering::Relaxed);
    }

    /// Whether the statement was aborted for exceeding the size limit.
    pub(super) fn has_given_up(&self) -> bool {
        self.given_up.load(Ordering::Relaxed)
    }

    /// Whether the deadline has passed. Reads the clock.
    pub(super) fn is_late(&self) -> bool {
        let deadline = self.deadline.load(Ordering::Relaxed);
        if deadline == u64::MAX {
            return false;
        }
        let closing = self.closing.get().is_some_and(|closing| closing.load(Ordering::Relaxed));
        let late = closing
            || self.late.load(Ordering::Relaxed)
            || self.start.elapsed().as_nanos() >= u128::from(deadline);
        if late {
            self.late.store(true, Ordering::Relaxed);
        }
        late
    }

    /// The progress handler's result: whether to interrupt the statement.
    pub(super) fn stops(&self) -> bool {
        self.has_given_up() || self.is_late()
    }
}
