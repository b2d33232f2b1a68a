//! Interrupts a statement that runs too long, produces too many effects, or whose copy is closing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use quorate_engine::Fault;
use quorate_sql::{SqlError, SqlErrorKind};
use rusqlite::{Connection, InterruptHandle};

use super::watchdog;
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::{brief, memory};
use quorate_system::lock;

/// The number of SQLite VM instructions between deadline checks, about 20 µs.
pub(crate) const STEPS: i32 = 2_000;

/// The limits of one connection's running statement, checked by the progress handler and the
/// `watchdog`.
pub struct StatementWatch {
    interrupt: InterruptHandle,
    /// Held while interrupting, so that a late interrupt cannot hit the next statement.
    interrupt_lock: Mutex<()>,
    start: Instant,
    /// Nanoseconds after `start`, or `u64::MAX` while no limit is active.
    deadline: AtomicU64,
    too_large: AtomicBool,
    /// The error to report while `too_large` is set.
    size_error: Mutex<Option<SqlError>>,
    timed_out: AtomicBool,
    /// Whether the statement is waiting for its turn.
    waiting: AtomicBool,
    /// Set when the copy is about to be closed.
    closing: OnceLock<Arc<AtomicBool>>,
}

impl StatementWatch {
    /// Installs the progress handler on `conn` and registers it with the watchdog.
    ///
    /// # Errors
    /// The watchdog thread cannot be started.
    pub(crate) fn install(conn: &mut Connection) -> Result<Arc<Self>, Fault> {
        let watch = Self::install_handler(conn)?;
        let describe = |error| format!("cannot start the statement watchdog thread: {error}");
        watchdog::register(&watch).map_err(describe).map_err(Fault::Io)?;
        Ok(watch)
    }

    /// Installs only the progress handler.
    pub(crate) fn install_handler(conn: &mut Connection) -> Result<Arc<Self>, Fault> {
        let watch = Arc::new(Self {
            interrupt: conn.get_interrupt_handle(),
            interrupt_lock: Mutex::new(()),
            start: Instant::now(),
            deadline: AtomicU64::new(u64::MAX),
            too_large: AtomicBool::new(false),
            size_error: Mutex::new(None),
            timed_out: AtomicBool::new(false),
            waiting: AtomicBool::new(false),
            closing: OnceLock::new(),
        });
        let watched = Arc::clone(&watch);
        let should_interrupt = move || {
            let is_refused = memory::is_client_statement() && !crate::tenant::pace();
            is_refused || watched.is_too_large() || watched.is_timed_out()
        };
        conn.progress_handler(STEPS, Some(should_interrupt)).map_err(fault)?;
        Ok(watch)
    }

    /// Treats every active deadline as expired once `closing` is set.
    pub(crate) fn interrupt_on(&self, closing: Arc<AtomicBool>) {
        // Called only once, after the copy is opened.
        let _ = self.closing.set(closing);
    }

    /// Sets a deadline of `time_ms` milliseconds from now.
    pub(crate) fn begin(&self, time_ms: u64) {
        self.begin_at(Instant::now(), time_ms);
    }

    /// Sets a deadline of `time_ms` milliseconds after `started`.
    pub(crate) fn begin_at(&self, started: Instant, time_ms: u64) {
        self.limit(started, Duration::from_millis(time_ms));
    }

    /// Sets a deadline of `time` after `started`.
    pub(crate) fn limit(&self, started: Instant, time: Duration) {
        let deadline = started.duration_since(self.start).saturating_add(time);
        self.set_deadline(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX));
        watchdog::wake();
    }

    /// Clears the deadline, so that later work on the connection does not time out.
    pub(crate) fn end(&self) {
        self.set_deadline(u64::MAX);
    }

    /// Runs cleanup that must not be interrupted, even if the deadline has passed.
    pub(crate) fn suspended<T>(&self, cleanup: impl FnOnce() -> T) -> T {
        let deadline = self.deadline.load(Ordering::Relaxed);
        let too_large = self.is_too_large();
        self.end();
        let result = cleanup();
        self.set_deadline(deadline);
        self.too_large.store(too_large, Ordering::Relaxed);
        watchdog::wake();
        result
    }

    fn set_deadline(&self, deadline: u64) {
        let _guard = self.interrupt_lock.lock();
        self.deadline.store(deadline, Ordering::Relaxed);
        self.too_large.store(false, Ordering::Relaxed);
        self.timed_out.store(false, Ordering::Relaxed);
    }

    /// Interrupts the connection if its deadline has passed. Returns whether a deadline is active.
    pub(crate) fn interrupt_if_late(&self) -> bool {
        let _guard = lock(&self.interrupt_lock);
        if self.deadline.load(Ordering::Relaxed) == u64::MAX {
            return false;
        }
        if self.is_timed_out() {
            self.interrupt.interrupt();
        }
        true
    }

    /// Makes the running statement, if any, time out now.
    pub fn expire(&self) {
        let _guard = lock(&self.interrupt_lock);
        if self.deadline.load(Ordering::Relaxed) != u64::MAX {
            self.deadline.store(0, Ordering::Relaxed);
        }
    }

    /// Whether a statement is running and has not timed out.
    pub fn is_running(&self) -> bool {
        self.start.elapsed().as_nanos() < u128::from(self.deadline.load(Ordering::Relaxed))
            && self.deadline.load(Ordering::Relaxed) != u64::MAX
    }

    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.waiting.store(is_waiting, Ordering::Relaxed);
    }

    /// Whether the statement is waiting while other long queries run.
    pub fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Aborts the statement because its effects exceed the size limit or the disk space.
    pub(crate) fn abort_too_large(&self, error: &SqlError) {
        if !self.too_large.swap(true, Ordering::Relaxed) {
            *lock(&self.size_error) = Some(error.clone());
        }
    }

    /// The error with which the statement was aborted for its size, if it was.
    pub(crate) fn size_error(&self) -> Option<SqlError> {
        if self.is_too_large() { lock(&self.size_error).clone() } else { None }
    }

    /// Whether the statement was aborted for exceeding the size limit.
    pub(crate) fn is_too_large(&self) -> bool {
        self.too_large.load(Ordering::Relaxed)
    }

    /// Whether the deadline has passed. Reads the clock.
    pub(crate) fn is_timed_out(&self) -> bool {
        let deadline = self.deadline.load(Ordering::Relaxed);
        if deadline == u64::MAX {
            return false;
        }
        let closing = self.closing.get().is_some_and(|closing| closing.load(Ordering::Relaxed));
        let timed_out = closing
            || self.timed_out.load(Ordering::Relaxed)
            || brief::is_overdue()
            || self.start.elapsed().as_nanos() >= u128::from(deadline);
        if timed_out {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        timed_out
    }

    /// Fails if the deadline, which was set to `time_ms`, has passed.
    pub(crate) fn check_deadline(&self, time_ms: u64) -> Result<(), ExecError> {
        if !self.is_timed_out() {
            return Ok(());
        }
        let message = format!("the transaction timed out: it ran longer than {time_ms} ms");
        Err(refusal(SqlErrorKind::Timeout, message))
    }
}
