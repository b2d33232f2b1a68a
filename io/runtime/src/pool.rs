//! The threads that run SQLite calls for all copies of a node.
//!
//! The pool starts threads on demand and stops idle ones. Beyond [`EAGER_THREADS`] it grows only
//! while its queue is stuck, so slow statements on some databases do not block the others, and a
//! burst of short jobs does not start hundreds of threads.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Builder, Thread};
use std::time::{Duration, Instant};

use tracing::warn;

use quorate_system::lock;
use quorate_system::spin_wait::SpinWait;

/// Up to this many threads, or one per core, start as soon as a job finds no idle one.
const EAGER_THREADS: usize = 16;
const THREADS_MAX: usize = 1024;
/// A thread exits after it has been idle for this long, unless it is the last one.
const THREAD_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the monitor checks for a stuck queue and runs deferred checks.
pub(super) const MONITOR_INTERVAL: Duration = Duration::from_millis(5);

/// A unit of blocking work.
pub(super) type Job = Box<dyn FnOnce() + Send>;

/// A handle to the pool.
#[derive(Clone)]
pub(super) struct WorkerPool(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    eager_threads: usize,
    monitor: OnceLock<Thread>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The most recently used thread is last. It is reused first, since it may still be spinning.
    idle: Vec<Arc<IdleThread>>,
    /// Checks for the monitor to run.
    deferred: Vec<Job>,
    threads: usize,
    jobs_started: u64,
    stopped: bool,
}

struct IdleThread {
    thread: Thread,
    woken: AtomicBool,
}

impl IdleThread {
    fn wake(&self) {
        self.woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

impl WorkerPool {
    /// Starts the first thread and the monitor. A caller that [uses steps](quorate_sqlite::task::use_steps)
    /// gets neither, and runs each job as it submits it.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn start() -> std::io::Result<Self> {
        let pool = Self(Arc::new(Shared {
            state: Mutex::new(State { threads: 1, ..State::default() }),
            eager_threads: quorate_system::cores().max(EAGER_THREADS),
            monitor: OnceLock::new(),
        }));
        if quorate_sqlite::task::uses_steps() {
            return Ok(pool);
        }
        let monitored = pool.clone();
        let monitor =
            Builder::new().name("sql-monitor".to_owned()).spawn(move || monitored.monitor())?;
        pool.0.monitor.get_or_init(|| monitor.thread().clone());
        pool.spawn_thread().inspect_err(|_| pool.stop())?;
        Ok(pool)
    }

    /// Runs a job. Never blocks, if the pool has threads.
    pub(super) fn submit(&self, job: Job) {
        if self.0.monitor.get().is_none() {
            return job();
        }
        let mut state = lock(&self.0.state);
        state.queue.push_back(job);
        if let Some(idle) = state.idle.pop() {
            drop(state);
            return idle.wake();
        }
        // Long queries keep their threads, and mostly wait.
        let occupied = usize::try_from(quorate_sqlite::tenant::long_queries()).unwrap_or(0);
        let may_grow = state.threads < self.0.eager_threads + occupied;
        drop(state);
        if !may_grow || !self.grow() {
            self.wake_monitor();
        }
    }

    /// Runs `check` on the monitor thread within about [`MONITOR_INTERVAL`]. It must not block.
    pub(super) fn defer(&self, check: Job) {
        lock(&self.0.state).deferred.push(check);
        self.wake_monitor();
    }

    /// Makes the threads exit once the queue is empty. Does not wait for them.
    pub(super) fn stop(&self) {
        let mut state = lock(&self.0.state);
        state.stopped = true;
        state.idle.drain(..).for_each(|idle| idle.wake());
        self.wake_monitor();
    }

    fn wake_monitor(&self) {
        self.0.monitor.get().into_iter().for_each(Thread::unpark);
    }

    /// Adds a thread. Returns false if that is impossible; the existing ones then do the work.
    fn grow(&self) -> bool {
        let mut state = lock(&self.0.state);
        if state.threads >= THREADS_MAX {
            return false;
        }
        state.threads += 1;
        drop(state);
        self.spawn_thread().inspect_err(|_| lock(&self.0.state).threads -= 1).is_ok()
    }

    fn spawn_thread(&self) -> std::io::Result<()> {
        let pool = self.clone();
        quorate_sqlite::task::sql_thread("sql-worker").spawn(move || pool.work()).map(drop)
    }

    fn work(&self) {
        let me = Arc::new(IdleThread { thread: thread::current(), woken: AtomicBool::new(false) });
        let mut spin_wait = SpinWait::default();
        loop {
            let mut state = lock(&self.0.state);
            if let Some(job) = state.queue.pop_front() {
                state.jobs_started += 1;
                drop(state);
                if catch_unwind(AssertUnwindSafe(job)).is_err() {
                    warn!("engine job panicked");
                }
            } else if state.stopped {
                state.threads -= 1;
                return;
            } else {
                me.woken.store(false, Ordering::Relaxed);
                state.idle.push(Arc::clone(&me));
                drop(state);
                if !self.wait_for_job(&me, &mut spin_wait) {
                    return;
                }
            }
        }
    }

    /// Waits until the thread is woken. Returns false if it must exit instead.
    fn wait_for_job(&self, me: &Arc<IdleThread>, spin_wait: &mut SpinWait) -> bool {
        let (start, is_woken) = (Instant::now(), || me.woken.load(Ordering::Acquire));
        spin_wait.spin(start, || is_woken().then_some(()));
        while !is_woken() {
            thread::park_timeout(THREAD_IDLE_TIMEOUT);
            if start.elapsed() >= THREAD_IDLE_TIMEOUT {
                let mut state = lock(&self.0.state);
                let slot = state.idle.iter().position(|idle| Arc::ptr_eq(idle, me));
                if state.threads > 1
                    && let Some(slot) = slot
                {
                    state.idle.remove(slot);
                    state.threads -= 1;
                    return false;
                }
            }
        }
        spin_wait.finish_wait(start);
        true
    }

    fn monitor(&self) {
        loop {
            let state = lock(&self.0.state);
            let (started, was_queued) = (state.jobs_started, !state.queue.is_empty());
            if !was_queued && state.deferred.is_empty() {
                if state.stopped {
                    return;
                }
                drop(state);
                thread::park();
                continue;
            }
            drop(state);
            thread::sleep(MONITOR_INTERVAL);
            let mut state = lock(&self.0.state);
            let is_stuck = was_queued && state.jobs_started == started;
            let deferred = std::mem::take(&mut state.deferred);
            drop(state);
            if is_stuck {
                self.grow();
            }
            deferred.into_iter().for_each(|check| check());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn pool_grows_until_blocked_jobs_run_concurrently() {
        let pool = WorkerPool::start().unwrap();
        let jobs = pool.0.eager_threads + 8;
        let (barrier, (done_tx, done)) = (Arc::new(Barrier::new(jobs)), mpsc::channel());
        for _ in 0..jobs {
            let (barrier, done_tx) = (Arc::clone(&barrier), done_tx.clone());
            pool.submit(Box::new(move || _ = done_tx.send(barrier.wait())));
        }
        (0..jobs).for_each(|_| _ = done.recv_timeout(TIMEOUT).unwrap());
        pool.stop();
    }

    #[test]
    fn no_job_is_lost_whether_threads_spin_park_or_panic() {
        let pool = WorkerPool::start().unwrap();
        let (done_tx, done) = mpsc::channel();
        for n in 0..2000 {
            if n % 500 == 0 {
                pool.submit(Box::new(|| panic!("requested by the test")));
                thread::sleep(Duration::from_millis(2));
            }
            let done_tx = done_tx.clone();
            pool.submit(Box::new(move || _ = done_tx.send(n)));
            assert_eq!(done.recv_timeout(TIMEOUT), Ok(n));
        }
        pool.stop();
    }
}
