//! Keeps the copies of a node within the limit on open files.
//!
//! A thread asks for a permit before it opens a connection. If descriptors are short, it first
//! closes the files of the least recently used idle copies. Doing so on the same thread keeps new
//! connections from outrunning the closing of old ones.

use std::sync::{Mutex, Weak};
use std::time::{Duration, Instant};

use quorate_core::engine::Fault;

use crate::{lock, open_files};

/// The descriptors of an engine, including those that it needs briefly.
pub(super) const ENGINE_FILES: u64 = 14;
/// The descriptors of a read-only connection.
pub(super) const READER_FILES: u64 = 3;
/// Idle copies are closed to keep this fraction (1/n) of the limit free.
const TARGET_DIVISOR: u64 = 4;
/// This fraction is never used for copies, because a node stops if it cannot open a log segment.
const RESERVE_DIVISOR: u64 = 16;
/// How long a count of the open files is trusted while descriptors are plentiful.
const COUNT_LIFETIME: Duration = Duration::from_millis(100);
/// How long a thread waits for busy copies to become idle.
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A copy whose files can be closed and reopened on demand.
pub(super) trait FileUser: Send + Sync {
    /// When the copy was last used.
    fn last_used(&self) -> Instant;

    /// Closes the files that are not in use, without waiting for others. Returns whether there
    /// were any.
    fn close_idle_files(&self) -> bool;
}

/// The descriptors that the copies of a node share.
#[derive(Default)]
pub(super) struct FileBudget {
    users: Mutex<Vec<Weak<dyn FileUser>>>,
    count: Mutex<Count>,
}

#[derive(Default)]
struct Count {
    /// The free descriptors at `counted_at`, less those promised to permits.
    free: u64,
    counted_at: Option<Instant>,
    /// The descriptors of the permits that exist.
    promised: u64,
}

/// The right to open some files. Drop it once they are open.
pub(super) struct FilePermit<'a> {
    budget: &'a FileBudget,
    files: u64,
}

impl Drop for FilePermit<'_> {
    fn drop(&mut self) {
        lock(&self.budget.count).promised -= self.files;
    }
}

impl FileBudget {
    pub(super) fn register(&self, user: Weak<dyn FileUser>) {
        let mut users = lock(&self.users);
        users.retain(|user| user.strong_count() > 0);
        users.push(user);
    }

    /// Makes room for `files` descriptors. May block for seconds.
    ///
    /// # Errors
    /// [`Fault::FileLimit`] if the descriptors stay in use.
    pub(super) fn acquire(&self, files: u64) -> Result<FilePermit<'_>, Fault> {
        let (limit, start) = (open_files::limit(), Instant::now());
        loop {
            if let Some(permit) = self.try_acquire(files, limit / TARGET_DIVISOR) {
                return Ok(permit);
            }
            let is_late = start.elapsed() >= WAIT_MAX;
            if !is_late && self.close_least_recent() {
                continue;
            }
            if let Some(permit) = self.try_acquire(files, limit / RESERVE_DIVISOR) {
                return Ok(permit);
            }
            if is_late {
                return Err(Fault::FileLimit(format!(
                    "nearly all of the {limit} files are in use"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns a permit if that leaves `keep_free` descriptors.
    fn try_acquire(&self, files: u64, keep_free: u64) -> Option<FilePermit<'_>> {
        let mut count = lock(&self.count);
        let is_recent = count.counted_at.is_some_and(|at| at.elapsed() < COUNT_LIFETIME);
        if !is_recent || count.free < files + keep_free {
            count.free = open_files::free().saturating_sub(count.promised);
            count.counted_at = Some(Instant::now());
        }
        (count.free >= files + keep_free).then(|| {
            count.free -= files;
            count.promised += files;
            FilePermit { budget: self, files }
        })
    }

    /// Closes the idle files of one copy. Returns false if no copy has any.
    fn close_least_recent(&self) -> bool {
        let mut users = lock(&self.users).clone();
        users.sort_by_cached_key(|user| user.upgrade().map(|user| user.last_used()));
        users.iter().filter_map(Weak::upgrade).any(|user| user.close_idle_files())
    }
}
