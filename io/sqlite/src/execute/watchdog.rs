//! A watchdog thread that interrupts statements the progress handler cannot reach.
//!
//! SQLite calls the progress handler only between VM instructions, and one instruction may scan a
//! whole table, as in `SELECT count(*)`. Such instructions check only the interrupt flag, which
//! another thread must set. One thread serves all connections of the process, and sleeps while no
//! deadline is active.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::{Builder, Thread};
use std::time::Duration;

use super::watch::StatementWatch;
use crate::ffi::memory;
use quorate_system::lock;

/// The polling interval, and thus how far a statement can overrun its deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

static WATCHED: Mutex<Vec<Weak<StatementWatch>>> = Mutex::new(Vec::new());
static THREAD: OnceLock<Thread> = OnceLock::new();
static ASLEEP: AtomicBool = AtomicBool::new(false);
/// Set when idle copies have freed memory that should be returned to the operating system.
static FREED: AtomicBool = AtomicBool::new(false);

/// Registers a connection's watch.
///
/// # Errors
/// The thread cannot be spawned.
pub(crate) fn register(watch: &Arc<StatementWatch>) -> std::io::Result<()> {
    let mut watched = lock(&WATCHED);
    watched.retain(|watch| watch.strong_count() > 0);
    watched.push(Arc::downgrade(watch));
    drop(watched);
    start()
}

/// Starts the thread if it is not running. Call early: no copy can be opened without it, and copies
/// may use up the available threads.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start() -> std::io::Result<()> {
    // The lock prevents two threads from being spawned.
    let _watched = lock(&WATCHED);
    // Time passes only between steps, and no statement is running then.
    if THREAD.get().is_none() && !crate::task::uses_steps() {
        let thread = Builder::new().name("sql-watchdog".to_owned()).spawn(run)?;
        THREAD.get_or_init(|| thread.thread().clone());
    }
    Ok(())
}

/// Wakes the thread. Call after setting a [`StatementWatch`]'s deadline.
pub(crate) fn wake() {
    if ASLEEP.load(Ordering::Relaxed)
        && ASLEEP.swap(false, Ordering::Relaxed)
        && let Some(thread) = THREAD.get()
    {
        thread.unpark();
    }
}

/// Asks the thread to return freed memory to the operating system, once for all copies.
pub(crate) fn request_memory_trim() {
    let watched = lock(&WATCHED);
    FREED.store(true, Ordering::Relaxed);
    drop(watched);
    wake();
}

fn run() {
    loop {
        if FREED.swap(false, Ordering::Relaxed) {
            memory::release_to_os();
        }
        if !poll() {
            // No wakeup is lost: a new statement either sees this flag or is seen by the check
            // below, because both sides take the same watch's lock.
            ASLEEP.store(true, Ordering::Relaxed);
            if poll() || FREED.load(Ordering::Relaxed) {
                ASLEEP.store(false, Ordering::Relaxed);
            }
            while ASLEEP.load(Ordering::Relaxed) {
                std::thread::park();
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Interrupts overdue statements, and returns whether any deadline is active.
fn poll() -> bool {
    let watched = lock(&WATCHED).clone();
    let running =
        watched.iter().filter_map(Weak::upgrade).filter(|watch| watch.interrupt_if_late());
    running.count() > 0
}
