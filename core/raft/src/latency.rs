//! Tracks how long a follower takes to acknowledge entries, over about the last minute.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::types::Index;
use crate::time::Time;

/// Samples are aggregated in time slices of this length.
const SLICE_NANOS: u64 = 15 * 1_000_000_000;
/// Number of slices kept, including the current one. Together they cover 45 to 60 seconds.
const SLICES: usize = 4;

/// Replication statistics of one follower, as measured by its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Latency {
    /// Number of append messages acknowledged in the last 45 to 60 seconds.
    pub acknowledged: u64,
    /// Sum of their latencies from send to durable acknowledgement, in microseconds.
    pub total_us: u64,
    /// The highest of those latencies, in microseconds.
    pub worst_us: u64,
    /// Age of the oldest unacknowledged append, in microseconds.
    pub waiting_us: u64,
    /// Number of entries that the follower has not acknowledged.
    pub behind: u64,
}

impl Latency {
    /// The mean latency in microseconds, if there are any samples.
    #[must_use]
    pub fn average_us(&self) -> Option<u64> {
        self.total_us.checked_div(self.acknowledged)
    }

    /// Combines the statistics of two logs that have the same leader and follower.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            acknowledged: self.acknowledged.saturating_add(other.acknowledged),
            total_us: self.total_us.saturating_add(other.total_us),
            worst_us: self.worst_us.max(other.worst_us),
            waiting_us: self.waiting_us.max(other.waiting_us),
            behind: self.behind.saturating_add(other.behind),
        }
    }
}

/// Latency samples for one follower. Constant size, plus one record per append in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct LatencyTracker {
    /// The last index and send time of each append in flight.
    in_flight: VecDeque<(Index, Time)>,
    slices: [Slice; SLICES],
}

#[derive(Clone, Copy, Debug, Default)]
struct Slice {
    /// The slice's number since time zero, counted from 1; 0 if unused.
    number: u64,
    count: u32,
    worst_us: u32,
    total_us: u64,
}

impl LatencyTracker {
    /// Records an append that ends at `last`. Ignored if `max` appends are already tracked.
    pub(super) fn sent(&mut self, now: Time, last: Index, max: usize) {
        if self.in_flight.len() < max {
            self.in_flight.push_back((last, now));
        }
    }

    /// Records the latency of every append up to `matched`.
    pub(super) fn acknowledged(&mut self, now: Time, matched: Index) {
        while let Some((_, sent)) = self.in_flight.pop_front_if(|(last, _)| *last <= matched) {
            self.record(now, now.0.saturating_sub(sent.0) / 1_000);
        }
    }

    /// Discards the appends in flight, which may have been lost.
    pub(super) fn discard_in_flight(&mut self) {
        self.in_flight.clear();
    }

    fn record(&mut self, now: Time, took_us: u64) {
        let number = slice_number(now);
        let slot = usize::try_from(number % SLICES as u64).unwrap_or_default();
        let slice = &mut self.slices[slot];
        if slice.number != number {
            *slice = Slice { number, ..Slice::default() };
        }
        let us = u32::try_from(took_us).unwrap_or(u32::MAX);
        slice.count = slice.count.saturating_add(1);
        slice.total_us += u64::from(us);
        slice.worst_us = slice.worst_us.max(us);
    }

    /// The current statistics, for a follower that is `behind` entries behind.
    pub(super) fn summary(&self, now: Time, behind: u64) -> Latency {
        let current = slice_number(now);
        let recent = |slice: &&Slice| slice.number > 0 && slice.number + SLICES as u64 > current;
        let oldest = self.in_flight.front().map(|(_, sent)| now.0.saturating_sub(sent.0) / 1_000);
        let waiting_us = oldest.unwrap_or_default();
        let summary = Latency { waiting_us, behind, ..Latency::default() };
        self.slices.iter().filter(recent).fold(summary, |summary, slice| {
            summary.combine(Latency {
                acknowledged: slice.count.into(),
                total_us: slice.total_us,
                worst_us: slice.worst_us.into(),
                ..Latency::default()
            })
        })
    }
}

fn slice_number(now: Time) -> u64 {
    now.0 / SLICE_NANOS + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn at(ms: u64) -> Time {
        Time(ms * MS)
    }

    #[test]
    fn latency_runs_from_send_to_covering_ack() {
        let mut tracker = LatencyTracker::default();
        tracker.sent(at(10), Index(3), 8);
        tracker.sent(at(12), Index(5), 8);
        tracker.sent(at(13), Index(6), 8);
        assert_eq!(tracker.summary(at(20), 3).waiting_us, 10_000);
        tracker.acknowledged(at(22), Index(5));
        let summary = tracker.summary(at(30), 1);
        assert_eq!((summary.acknowledged, summary.total_us, summary.worst_us), (2, 22_000, 12_000));
        assert_eq!((summary.waiting_us, summary.behind), (17_000, 1));
        assert_eq!(summary.average_us(), Some(11_000));
    }

    #[test]
    fn samples_expire_after_a_minute() {
        let mut tracker = LatencyTracker::default();
        tracker.sent(at(0), Index(1), 8);
        tracker.acknowledged(at(900), Index(1));
        tracker.sent(at(50_000), Index(2), 8);
        tracker.acknowledged(at(50_002), Index(2));
        assert_eq!(tracker.summary(at(59_999), 0).worst_us, 900_000);
        let later = tracker.summary(at(60_000), 0);
        assert_eq!((later.acknowledged, later.worst_us), (1, 2_000));
        assert_eq!(tracker.summary(at(200_000), 0), Latency::default());
        assert_eq!(tracker.summary(at(200_000), 0).average_us(), None);
    }

    #[test]
    fn tracked_appends_are_bounded_and_can_be_discarded() {
        let mut tracker = LatencyTracker::default();
        (1..=100).for_each(|index| tracker.sent(at(index), Index(index), 4));
        assert_eq!(tracker.in_flight.len(), 4);
        tracker.discard_in_flight();
        tracker.acknowledged(at(500), Index(100));
        assert_eq!(tracker.summary(at(500), 0), Latency::default());
    }
}
