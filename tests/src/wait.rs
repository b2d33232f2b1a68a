//! Polling for conditions, and background load.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::SETTLE_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Retries `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// After `timeout`, with `description` and the last error.
#[track_caller]
pub fn eventually<T>(
    description: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> T {
    let begin = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(reason) if begin.elapsed() > timeout => {
                panic!(
                    "timed out after {timeout:?} waiting until: {description}\nlast seen: {reason}"
                )
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Measures the time until `attempt` succeeds, polling every 2 ms. Returns `None` after `timeout`.
pub fn measure<T>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Option<Duration> {
    let begin = Instant::now();
    while begin.elapsed() < timeout {
        if attempt().is_ok() {
            return Some(begin.elapsed());
        }
        thread::sleep(Duration::from_millis(2));
    }
    None
}

/// Checks repeatedly, for `duration`, that `attempt` succeeds.
///
/// # Panics
/// On the first failure.
#[track_caller]
pub fn holds_for(
    description: &str,
    duration: Duration,
    mut attempt: impl FnMut() -> Result<(), String>,
) {
    let begin = Instant::now();
    while begin.elapsed() < duration {
        if let Err(reason) = attempt() {
            panic!("did not hold for {duration:?}: {description}\nseen: {reason}");
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Tells a worker of [`under_load`] whether to continue.
pub type Running<'a> = &'a (dyn Fn() -> bool + Sync);

/// Runs `worker` on `count` threads while `foreground` runs, and returns the workers' results. Each
/// worker gets its number, and a function that returns false once `foreground` has ended.
pub fn under_load<T: Send>(
    count: usize,
    worker: impl Fn(usize, Running<'_>) -> T + Sync,
    foreground: impl FnOnce(),
) -> Vec<T> {
    let stop = AtomicBool::new(false);
    let work = &|number| worker(number, &|| !stop.load(Ordering::Relaxed));
    thread::scope(|scope| {
        let guard = StopOnDrop(&stop);
        let workers: Vec<_> = (0..count).map(|number| scope.spawn(move || work(number))).collect();
        foreground();
        drop(guard);
        workers.into_iter().map(|worker| worker.join().expect("the worker finishes")).collect()
    })
}

/// Counts the requests that the workers of [`under_load`] have completed.
///
/// A test that needs load between two faults waits for a number of requests. A fixed pause would
/// contain few or none on a busy machine.
#[derive(Default, Debug)]
pub struct Progress(AtomicUsize);

impl Progress {
    /// Records one completed request.
    pub fn record(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until `count` further requests have been completed.
    ///
    /// # Panics
    /// If that takes longer than twice [`SETTLE_TIMEOUT`].
    #[track_caller]
    pub fn await_more(&self, count: usize) {
        let before = self.0.load(Ordering::Relaxed);
        eventually(&format!("{count} more requests are completed"), 2 * SETTLE_TIMEOUT, || {
            let completed = self.0.load(Ordering::Relaxed) - before;
            if completed >= count { Ok(()) } else { Err(format!("{completed} requests")) }
        });
    }
}

/// Sets a stop flag when dropped, including during a panic. `thread::scope` joins all of its
/// threads even after a panic, so without this guard a failed test would wait forever for its
/// workers.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
