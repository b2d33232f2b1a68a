//! Polling helpers: wait until a condition holds, or check that it keeps holding.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(25);

/// Retries `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// After `limit`, with `what` and the last error.
#[track_caller]
pub fn eventually<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> T {
    let begin = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(reason) if begin.elapsed() > limit => {
                panic!("timed out after {limit:?} waiting until: {what}\nlast seen: {reason}")
            }
            Err(_) => thread::sleep(PAUSE),
        }
    }
}

/// Measures the time until `attempt` succeeds, polling every 2 ms. Returns `None` after `limit`.
pub fn measure<T>(
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Option<Duration> {
    let begin = Instant::now();
    while begin.elapsed() < limit {
        if attempt().is_ok() {
            return Some(begin.elapsed());
        }
        thread::sleep(Duration::from_millis(2));
    }
    None
}

/// Checks repeatedly, for the duration `span`, that `attempt` succeeds.
///
/// # Panics
/// On the first failure.
#[track_caller]
pub fn holds_for(what: &str, span: Duration, mut attempt: impl FnMut() -> Result<(), String>) {
    let begin = Instant::now();
    while begin.elapsed() < span {
        if let Err(reason) = attempt() {
            panic!("did not hold for {span:?}: {what}\nseen: {reason}");
        }
        thread::sleep(PAUSE);
    }
}

/// Sets a stop flag when dropped, including during a panic. `thread::scope` joins all of its
/// threads even after a panic, so without this guard a failed test would wait forever for its
/// workers.
#[derive(Debug)]
pub struct Over<'a>(pub &'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
