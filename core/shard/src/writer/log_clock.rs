//! The owner's clock for session expiry.

use std::time::Duration;

use quorate_raft::ids::Term;
use quorate_raft::time::Time;

/// Produces log time, in milliseconds. It continues from its value at the start of the term and
/// advances with this node's clock.
///
/// It stops while one transaction holds the write lock for long. No session can be used meanwhile,
/// and the session in which that transaction commits must not expire.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    /// A term, with a log time in it and the corresponding local time.
    origin: Option<(Term, u64, Time)>,
    /// Local time after this does not count.
    stops_at: Option<Time>,
}

impl LogClock {
    /// The current log time. `last` is that of the last applied entry.
    pub(super) fn read(&mut self, now: Time, term: Term, last: u64) -> u64 {
        let origin = self.origin.filter(|(origin_term, ..)| *origin_term == term);
        let (_, base_ms, start) = *self.origin.insert(origin.unwrap_or((term, last, now)));
        let until = self.stops_at.map_or(now, |stop| stop.min(now));
        let elapsed = u64::try_from(until.since(start).as_millis()).unwrap_or(u64::MAX);
        base_ms.saturating_add(elapsed).max(last)
    }

    /// A transaction takes the write lock. The clock stops if it still holds it after `limit`.
    pub(super) fn lock_taken(&mut self, now: Time, limit: Duration) {
        self.lock_released(now);
        self.stops_at = Some(now + limit);
    }

    /// Lets the clock run again.
    pub(super) fn lock_released(&mut self, now: Time) {
        if let (Some(stop), Some((.., start))) = (self.stops_at.take(), &mut self.origin) {
            *start = *start + now.since(stop.max(*start));
        }
    }
}
