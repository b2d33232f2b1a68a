//! Keeps the copies of a node within the limit on open files.
//!
//! A thread asks for a permit before it opens a connection. If descriptors are short, it first
//! closes the files of the least recently used idle copies. Doing so on the same thread keeps new
//! connections from outrunning the closing of old ones.

use std::sync::{Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use quorate_node::engine::Fault;

use quorate_system::{lock, open_files};

/// The descriptors of an engine, including those that it needs briefly.
pub(super) const ENGINE_FILES: u64 = 15;
/// The descriptors of a read-only connection.
pub(super) const READER_FILES: u64 = 4;
/// Idle copies are closed to keep this fraction (1/n) of the limit free.
const TARGET_DIVISOR: u64 = 4;
/// This fraction is never used for copies, because a node stops if it cannot open a log segment.
const RESERVE_DIVISOR: u64 = 16;
/// How long a count of the open files is trusted while descriptors are plentiful.
const COUNT_LIFETIME: Duration = Duration::from_millis(100);
/// A thread gives up after this long if no other gets a permit either.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// It gives up after this long in any case.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// This many threads make room at a time. The others wait in order of arrival, so that they do not
/// take the descriptors that these have freed.
const CONCURRENT_CLOSERS: u64 = 8;
/// A thread closes this many copies for its own, if there are any, which restores the target.
const CLOSED_PER_PERMIT: u32 = 2;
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
    queue: Mutex<Queue>,
    queue_moved: Condvar,
}

/// The number of threads that have begun and finished making room.
#[derive(Default)]
struct Queue {
    arrived: u64,
    left: u64,
}

#[derive(Default)]
struct Count {
    /// The free descriptors at `counted_at`, less those promised to permits.
    free: u64,
    counted_at: Option<Instant>,
    /// The descriptors of the permits that exist.
    promised: u64,
    granted_at: Option<Instant>,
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
        if users.len() == users.capacity() {
            users.retain(|user| user.strong_count() > 0);
        }
        users.push(user);
    }

    /// Makes room for `files` descriptors. May block for seconds.
    ///
    /// # Errors
    /// [`Fault::FileLimit`] if the descriptors stay in use.
    pub(super) fn acquire(&self, files: u64) -> Result<FilePermit<'_>, Fault> {
        let (limit, start) = (open_files::limit(), Instant::now());
        if let Some(permit) = self.try_acquire(files, limit / TARGET_DIVISOR) {
            return Ok(permit);
        }
        let mut queue = lock(&self.queue);
        let ticket = queue.arrived;
        queue.arrived += 1;
        let is_behind = |queue: &mut Queue| ticket >= queue.left + CONCURRENT_CLOSERS;
        drop(self.queue_moved.wait_while(queue, is_behind).unwrap_or_else(PoisonError::into_inner));
        let permit = self.make_room(files, limit, start);
        lock(&self.queue).left += 1;
        self.queue_moved.notify_all();
        permit
            .ok_or_else(|| Fault::FileLimit(format!("nearly all of the {limit} files are in use")))
    }

    /// Closes idle copies, or waits for some, until there is a permit or the wait that began at
    /// `start` has timed out.
    fn make_room(&self, files: u64, limit: u64, start: Instant) -> Option<FilePermit<'_>> {
        let mut closed = 0;
        loop {
            let has_closed = self.close_least_recent();
            closed += u32::from(has_closed);
            let can_close_more = has_closed && closed < CLOSED_PER_PERMIT;
            let divisor = if can_close_more { TARGET_DIVISOR } else { RESERVE_DIVISOR };
            if let Some(permit) = self.try_acquire(files, limit / divisor) {
                return Some(permit);
            }
            let progress = lock(&self.count).granted_at.map_or(start, |at| at.max(start));
            let is_late = progress.elapsed() >= STALL_TIMEOUT || start.elapsed() >= WAIT_MAX;
            if is_late && !can_close_more {
                return None;
            }
            if !has_closed {
                std::thread::sleep(POLL_INTERVAL);
            }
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
            count.granted_at = Some(Instant::now());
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
