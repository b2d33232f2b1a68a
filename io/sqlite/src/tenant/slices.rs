//! Lets long queries share time slices, so that they leave cores for everything else.
//!
//! A query is *long* once it has used [`LONG_AFTER`] of CPU time. From then on it runs only in its
//! slice. There is one slice per core, or one per two cores while several users are active. If
//! queries then have to wait, each slice ends with a rest, which limits them to a third of the cores.
//! Slices go round among the users, and among the queries of each.
//!
//! Many short queries take as much as a long one. So while several users are active, all queries of
//! a [busy](Backlog) user are long from their start.
//!
//! A query cannot give up its slice, or become long, within one call of an SQL function. So a user's
//! queries also [compute](computing_max) on a limited number of threads, whether or not they have
//! been cancelled. A further query is long from its start, and gets no slice until one of them stops.
//!
//! Thread priorities would be simpler, but a query would then also yield to every other process,
//! and an unprivileged thread cannot get its priority back.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use quorate_configuration::Caller;
use rustix::time::{ClockId, clock_gettime};

use super::{Refusal, Tenant, add};
use crate::StatementWatch;
use quorate_system::lock;

/// The CPU time of a query is measured only after this long, because that takes a system call.
const MEASURED_AFTER: Duration = Duration::from_millis(2);
const LONG_AFTER: Duration = Duration::from_millis(10);
const SLICE: Duration = Duration::from_millis(20);
/// A query that keeps its slice for this long no longer counts. It may be waiting for a hung disk.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// How often a waiting query checks whether it has been interrupted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For how long users count as active.
const ACTIVE_FOR: Duration = Duration::from_millis(500);
/// A user becomes busy once its queries have run for this much longer than a quarter of the time.
const BUSY_AFTER: Duration = Duration::from_millis(100);
const BUSY_DIVISOR: u32 = 4;
/// Each long query takes a thread and a connection.
pub(super) const LONG_QUERIES_MAX: u64 = 256;
/// From this many long queries on, a further one is at risk of being refused. A busy user's short
/// queries are then no longer made long, and a user that has no room for more yields to others.
const MANY_LONG_QUERIES: u64 = LONG_QUERIES_MAX / 2;

static SCHEDULE: Mutex<Schedule> = Mutex::new(Schedule {
    queries: BTreeMap::new(),
    short: Vec::new(),
    backlogs: BTreeMap::new(),
    last_number: 0,
    shared_until: None,
});
static LONG_QUERIES: AtomicU64 = AtomicU64::new(0);
/// A hash of the user that was last active.
static LAST_USER: AtomicU64 = AtomicU64::new(0);
/// Set when that changes.
static HAS_OTHER_USER: AtomicBool = AtomicBool::new(false);

/// The number of long queries in this process.
#[must_use]
pub fn long_queries() -> u64 {
    LONG_QUERIES.load(Ordering::Relaxed)
}

/// How many queries of one user may run at once, without those that wait for a slice. This exceeds
/// the number of slices, so that long queries which take theirs never hold up short ones.
pub(super) fn computing_max() -> usize {
    2 * quorate_system::cores().max(2)
}

/// Records that a user is running a statement.
pub fn note_work(caller: Option<&Caller>) {
    note_user(caller.map(Caller::name));
}

fn note_user(name: Option<&str>) {
    let user = BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
    if LAST_USER.load(Ordering::Relaxed) != user {
        LAST_USER.store(user, Ordering::Relaxed);
        HAS_OTHER_USER.store(true, Ordering::Relaxed);
    }
}

/// Whether a query of this user should let those of others go first: it would have to wait for a slice,
/// or be refused, which also takes a while.
pub fn must_yield(caller: Option<&Caller>) -> bool {
    let is_busy = |it: &Caller| lock(&SCHEDULE).is_busy(it.name(), Instant::now());
    long_queries() > 0 && caller.is_some_and(is_busy)
        || long_queries() >= MANY_LONG_QUERIES && !has_room(&Tenant::of(caller))
}

fn has_room(tenant: &Tenant) -> bool {
    let held = tenant.long_queries.load(Ordering::Relaxed);
    tenant.may_hold(held + 1, long_queries() + 1, LONG_QUERIES_MAX)
}

/// The long queries, by number.
struct Schedule {
    queries: BTreeMap<u64, LongQuery>,
    /// The caller of each running query that is not long, unless it has an admin token.
    short: Vec<Arc<Caller>>,
    /// By user. Empty ones are removed when another is added.
    backlogs: BTreeMap<String, Backlog>,
    /// Numbers both queries and slices.
    last_number: u64,
    /// Until when several users count as active.
    shared_until: Option<Instant>,
}

/// A leaky bucket of the time that a user's queries have taken, kept as the time when it is empty.
#[derive(Clone, Copy)]
struct Backlog(Instant);

impl Backlog {
    fn add(&mut self, time: Duration, now: Instant) {
        // The limit is twice the level of a full bucket, which lets a user that has stopped
        // recover within a second.
        let limit = now + 2 * BUSY_AFTER * BUSY_DIVISOR;
        self.0 = limit.min(self.0.max(now) + time * BUSY_DIVISOR);
    }

    fn is_full(self, now: Instant) -> bool {
        self.0 > now + BUSY_AFTER * BUSY_DIVISOR
    }
}

struct LongQuery {
    tenant: Arc<Tenant>,
    thread: Thread,
    /// When its slice began; `None` while it waits.
    slice: Option<Instant>,
    /// The number of its last slice.
    last_slice: u64,
}

impl Schedule {
    /// The user of each query that is running, and not waiting.
    fn computing(&self) -> impl Iterator<Item = &str> {
        let with_slice = self.queries.values().filter(|query| query.slice.is_some());
        let long = with_slice.filter_map(|query| query.tenant.name.as_deref());
        long.chain(self.short.iter().map(|caller| caller.name()))
    }

    fn may_compute(&self, user: &str) -> bool {
        self.computing().filter(|name| *name == user).count() < computing_max()
    }

    fn is_busy(&self, user: &str, now: Instant) -> bool {
        self.backlogs.get(user).is_some_and(|backlog| backlog.is_full(now))
    }

    fn charge(&mut self, user: &str, time: Duration, now: Instant) {
        if !self.backlogs.contains_key(user) {
            self.backlogs.retain(|_, backlog| backlog.0 > now);
            self.backlogs.insert(user.to_owned(), Backlog(now));
        }
        self.backlogs.get_mut(user).into_iter().for_each(|backlog| backlog.add(time, now));
    }

    /// Forgets a short query that has ended or become long.
    fn remove_short(&mut self, caller: &Arc<Caller>) {
        let was_at_limit = !self.queries.is_empty() && !self.may_compute(caller.name());
        if let Some(index) = self.short.iter().position(|other| Arc::ptr_eq(other, caller)) {
            self.short.swap_remove(index);
        }
        if was_at_limit {
            self.assign_slices();
        }
    }

    /// Whether several users are active.
    fn is_shared(&mut self, now: Instant) -> bool {
        if HAS_OTHER_USER.swap(false, Ordering::Relaxed) {
            self.shared_until = Some(now + ACTIVE_FOR);
        }
        self.shared_until.is_some_and(|until| now < until)
    }

    /// For how long a query keeps its slice without using it.
    fn rest_after_slice(&mut self, number: u64) -> Option<Duration> {
        let (began, now) = (self.queries.get(&number)?.slice?, Instant::now());
        let is_contended = self.queries.values().any(|query| query.slice.is_none());
        // With one slice per two cores, a rest of half the slice leaves 1/2 * 2/3 = 1/3 of the cores
        // in use.
        (is_contended && self.is_shared(now)).then(|| ((now - began) / 2).min(POLL_INTERVAL))
    }

    /// Gives the free slices to the queries that have waited longest.
    fn assign_slices(&mut self) {
        let now = Instant::now();
        let slices = if self.is_shared(now) {
            quorate_system::cores().div_ceil(2)
        } else {
            quorate_system::cores()
        };
        let began = self.queries.values().filter_map(|query| query.slice);
        for _ in began.filter(|began| now - *began < OVERDUE_AFTER).count()..slices {
            let at_limit = Vec::from_iter(self.computing().filter(|user| !self.may_compute(user)));
            let waiting = self.queries.iter().filter(|(_, query)| {
                query.slice.is_none()
                    && query.tenant.name.as_deref().is_none_or(|user| !at_limit.contains(&user))
            });
            let next = waiting.min_by_key(|(_, it)| {
                (it.tenant.last_slice.load(Ordering::Relaxed), it.last_slice)
            });
            let next = next.map(|(number, _)| *number);
            let Some(next) = next.and_then(|number| self.queries.get_mut(&number)) else { return };
            self.last_number += 1;
            (next.slice, next.last_slice) = (Some(now), self.last_number);
            next.tenant.last_slice.store(self.last_number, Ordering::Relaxed);
            note_user(next.tenant.name.as_deref());
            next.thread.unpark();
        }
    }
}

/// A running query, as its own thread sees it.
pub(super) struct Query {
    watch: Arc<StatementWatch>,
    /// Nothing is to be done before this time.
    next_check: Instant,
    /// The thread's CPU time at the first check.
    cpu_time: Option<Duration>,
    /// Its number in the schedule, once it is long.
    number: Option<u64>,
    /// Its entry among the short queries, while it has one.
    short: Option<Arc<Caller>>,
    /// Its user and the start of its first statement.
    charged: Option<(Arc<Caller>, Instant)>,
}

impl Query {
    pub(super) fn new(watch: Arc<StatementWatch>) -> Self {
        let next_check = Instant::now() + MEASURED_AFTER;
        Self { watch, next_check, cpu_time: None, number: None, short: None, charged: None }
    }

    /// Counts the query against the threads of `caller`. Returns false if it must wait for a slice.
    pub(super) fn try_start(&mut self, caller: &Arc<Caller>) -> bool {
        if self.short.is_some() || self.number.is_some() {
            return true;
        }
        let (mut schedule, now) = (lock(&SCHEDULE), Instant::now());
        self.charged = Some((Arc::clone(caller), now));
        // A short query must not be refused because there are too many long ones.
        let takes_slices = long_queries() < MANY_LONG_QUERIES
            && schedule.is_shared(now)
            && schedule.is_busy(caller.name(), now);
        if schedule.may_compute(caller.name()) && !takes_slices {
            schedule.short.push(Arc::clone(caller));
            self.short = Some(Arc::clone(caller));
        }
        self.short.is_some()
    }

    fn leave_short(&mut self) {
        if let Some(caller) = self.short.take() {
            lock(&SCHEDULE).remove_short(&caller);
        }
    }

    /// Waits for the query's slice, if it needs one.
    pub(super) fn pace(
        &mut self,
        is_long: bool,
        tenant: impl FnOnce() -> Arc<Tenant>,
    ) -> Result<(), Refusal> {
        let now = Instant::now();
        if now < self.next_check && (self.number.is_some() || !is_long) {
            return Ok(());
        }
        if self.number.is_none() {
            let cpu_time = clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default();
            let used = Duration::saturating_sub(cpu_time, *self.cpu_time.get_or_insert(cpu_time));
            if !is_long && used < LONG_AFTER {
                self.next_check = now + (LONG_AFTER - used);
                return Ok(());
            }
            self.number = register(tenant());
        }
        let too_many = "too many long queries are running on this server or for this user";
        let number = self.number.ok_or(Refusal::Busy(too_many))?;
        self.leave_short();
        self.watch.set_waiting(true);
        self.wait_for_slice(number);
        self.watch.set_waiting(false);
        self.next_check = Instant::now() + SLICE;
        if self.watch.is_timed_out() { Err(Refusal::Interrupted) } else { Ok(()) }
    }

    fn wait_for_slice(&self, number: u64) {
        let rest = lock(&SCHEDULE).rest_after_slice(number);
        thread::sleep(rest.unwrap_or_default());
        let mut schedule = lock(&SCHEDULE);
        schedule.queries.entry(number).and_modify(|query| query.slice = None);
        loop {
            schedule.assign_slices();
            if schedule.queries[&number].slice.is_some() || self.watch.is_timed_out() {
                return;
            }
            drop(schedule);
            thread::park_timeout(POLL_INTERVAL);
            schedule = lock(&SCHEDULE);
        }
    }
}

/// Adds the calling thread's query to the schedule, if there is room.
fn register(tenant: Arc<Tenant>) -> Option<u64> {
    let mut schedule = lock(&SCHEDULE);
    has_room(&tenant).then(|| {
        add(&tenant.long_queries, 1);
        add(&LONG_QUERIES, 1);
        schedule.last_number += 1;
        let (number, thread) = (schedule.last_number, thread::current());
        schedule.queries.insert(number, LongQuery { tenant, thread, slice: None, last_slice: 0 });
        number
    })
}

impl Drop for Query {
    fn drop(&mut self) {
        self.leave_short();
        if let Some((caller, started)) = &self.charged {
            lock(&SCHEDULE).charge(caller.name(), started.elapsed(), Instant::now());
        }
        let Some(number) = self.number else { return };
        let mut schedule = lock(&SCHEDULE);
        if let Some(query) = schedule.queries.remove(&number) {
            add(&query.tenant.long_queries, -1);
            add(&LONG_QUERIES, -1);
        }
        schedule.assign_slices();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_busy_while_its_queries_take_over_a_quarter_of_the_time() {
        let (start, period) = (Instant::now(), Duration::from_millis(10));
        for (query_ms, is_busy) in [(2, false), (3, true), (300, true)] {
            let (mut backlog, end) = (Backlog(start), start + period * 1000);
            (1..=1000)
                .for_each(|n| backlog.add(Duration::from_millis(query_ms), start + period * n));
            assert_eq!(backlog.is_full(end), is_busy, "{query_ms} ms");
            assert!(!backlog.is_full(end + Duration::from_secs(1)));
        }
    }
}
