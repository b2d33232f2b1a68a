//! The recent outages of one server: its crashes, and the silences in which it has lost shards.
//!
//! An outage may take too little time to add up to a [score](super::score), or may recur only while the
//! server has work. Each would then cost two changes of owner for every shard that prefers the server.

use std::time::Duration;

use crate::time::Time;

/// Further losses of shards belong to the same outage until the server has answered for this long.
const SAME_OUTAGE_WITHIN: Duration = Duration::from_secs(2);
/// An outage recurs if there was another of its kind within this time.
const RECURS_WITHIN: Duration = Duration::from_secs(60);

/// How a server has done in one interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Attendance {
    Silent,
    /// It has been late by an election timeout, for any reason, and could have lost shards.
    Late,
    OnTime,
}

#[derive(Default, Debug)]
pub(super) struct Outages {
    /// When the last silence in which it lost a shard ended.
    replaced: Option<Time>,
    /// When it last returned from a crash.
    crashed: Option<Time>,
    /// While it gets no shards back: since when it has been on time.
    on_time_since: Option<Time>,
}

impl Outages {
    /// Records that it has lost a shard through its silence. Returns whether that recurs.
    pub(super) fn on_replaced(&mut self, now: Time) -> bool {
        !self.was_just_replaced(now) && recurs(&mut self.replaced, now)
    }

    /// Records that it has returned from a crash, which explains its silence. Returns whether that recurs.
    pub(super) fn on_crash(&mut self, now: Time) -> bool {
        self.replaced = None;
        recurs(&mut self.crashed, now)
    }

    pub(super) fn was_just_replaced(&self, now: Time) -> bool {
        self.replaced.is_some_and(|at| now.since(at) < SAME_OUTAGE_WITHIN)
    }

    /// Keeps shards from returning to it until it has been on time for the failback delay.
    pub(super) fn delay_failback(&mut self, now: Time) {
        self.on_time_since = Some(now);
    }

    pub(super) fn delays_failback(&self) -> bool {
        self.on_time_since.is_some()
    }

    /// Ends an interval.
    pub(super) fn update(&mut self, now: Time, attendance: Attendance, failback_delay: Duration) {
        if attendance == Attendance::Silent && self.was_just_replaced(now) {
            self.replaced = Some(now);
        }
        self.on_time_since = match attendance {
            Attendance::OnTime => self.on_time_since.filter(|at| now.since(*at) < failback_delay),
            Attendance::Late | Attendance::Silent => self.on_time_since.and(Some(now)),
        };
    }
}

fn recurs(last: &mut Option<Time>, now: Time) -> bool {
    last.replace(now).is_some_and(|last| now.since(last) < RECURS_WITHIN)
}
