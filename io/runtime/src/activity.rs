//! Tells a thread that is working on a long call from one that is blocked on a hung disk.
//!
//! The evidence is the thread's CPU time, which also covers work that SQLite's progress handler
//! does not see, such as a sort, a commit or a checkpoint.

use std::path::Path;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Instant;

use quorate_sqlite::StatementWatch;

thread_local! {
    /// This thread's `stat` file, if the system has procfs.
    static STAT_PATH: Option<Arc<Path>> = std::fs::read_link("/proc/thread-self")
        .ok()
        .map(|task| Path::new("/proc").join(task).join("stat").into());
}

/// A thread and the SQLite connection on which it runs statements.
pub(super) struct Worker {
    thread: Thread,
    stat_path: Option<Arc<Path>>,
    watch: Option<Arc<StatementWatch>>,
    /// The CPU time at the last check, in clock ticks.
    ticks: u64,
    /// Until then, it may be waiting on purpose.
    may_wait_until: Option<Instant>,
}

impl Worker {
    /// Describes the calling thread.
    pub(super) fn current(watch: Option<Arc<StatementWatch>>) -> Self {
        Self {
            thread: thread::current(),
            stat_path: STAT_PATH.with(Clone::clone),
            watch,
            ticks: 0,
            may_wait_until: None,
        }
    }

    /// Describes the calling thread, which may wait for other threads until `deadline`.
    pub(super) fn waiting_until(deadline: Instant) -> Self {
        Self { may_wait_until: Some(deadline), ..Self::current(None) }
    }

    /// Whether the thread has used CPU time since the last call, or waits for its turn. Without
    /// procfs, whether it is running a statement that is within its time limit.
    pub(super) fn is_active(&mut self) -> bool {
        if self.may_wait_until.is_some_and(|deadline| Instant::now() < deadline) {
            return true;
        }
        match self.stat_path.as_deref().and_then(cpu_ticks) {
            Some(ticks) => {
                std::mem::replace(&mut self.ticks, ticks) != ticks
                    || self.watch.as_ref().is_some_and(|watch| watch.is_waiting())
            }
            None => self.watch.as_ref().is_some_and(|watch| watch.is_running()),
        }
    }

    /// Makes the running statement, if any, time out.
    pub(super) fn interrupt(&self) {
        self.watch.iter().for_each(|watch| watch.expire());
        // It may be waiting for its turn.
        self.thread.unpark();
    }
}

/// The sum of `utime` and `stime`, fields 14 and 15 in proc_pid_stat(5). Field 2, the name, is in
/// parentheses and may contain spaces.
fn cpu_ticks(stat_path: &Path) -> Option<u64> {
    let stat = std::fs::read_to_string(stat_path).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    // `fields` starts at field 3, so field 14 follows the first 11.
    fields.skip(11).take(2).map(|field| field.parse::<u64>().ok()).sum()
}
