//! The recent outages of one server: its crashes, and the silences in which it has lost shards.
//!
//! An outage may take too little time to add up to a [score](super::score), or may recur only while
//! the server has work. Each would then cost two changes of owner for every shard that prefers the
//! server. Two rules prevent that:
//!
//! * After any outage, shards return only once the server has been on time for the *failback
//!   delay*. Test: `shard_does_not_return_to_a_server_that_pauses_every_nine_seconds`.
//! * A second outage of the same kind within a minute impairs the server. Tests:
//!   `server_that_keeps_crashing_is_named_steadily_and_gets_no_shard_back`,
//!   `owner_that_keeps_losing_its_shard_in_brief_outages_is_impaired`.

use std::time::Duration;

use super::report::millis;
use crate::Timings;
use crate::time::Time;

/// Further losses of shards belong to the same outage until the server has answered for this long.
/// One silence costs it many shards, which different successors report at different times.
const SAME_OUTAGE_WITHIN: Duration = Duration::from_secs(2);
/// An outage recurs if there was another of its kind within this time.
const RECURS_WITHIN: Duration = Duration::from_secs(60);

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

    /// Records that it has returned from a crash. Returns whether that recurs. The crash explains
    /// the shards that it has lost, so those do not count as another outage.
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

    /// Ends an interval in which the server's longest recent delay was `worst_ms`, or in which it
    /// was silent.
    pub(super) fn update(&mut self, now: Time, timings: &Timings, worst_ms: Option<u32>) {
        // An outage lasts for as long as the silence does.
        if worst_ms.is_none() && self.was_just_replaced(now) {
            self.replaced = Some(now);
        }
        // A delay of an election timeout could cost it the shards again, so it restarts the
        // failback delay whatever explains it, and even if the others are just as late.
        // Test: `shard_does_not_return_while_all_servers_are_late`.
        self.on_time_since = match worst_ms.is_some_and(|ms| ms < millis(timings.election_min)) {
            true => self.on_time_since.filter(|at| now.since(*at) < timings.failback_delay()),
            false => self.on_time_since.and(Some(now)),
        };
    }
}

/// Records an outage at `now`, and returns whether the `last` one was recent.
fn recurs(last: &mut Option<Time>, now: Time) -> bool {
    last.replace(now).is_some_and(|last| now.since(last) < RECURS_WITHIN)
}
