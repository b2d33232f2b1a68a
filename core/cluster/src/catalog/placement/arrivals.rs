//! Finds the incomplete copies that make no progress, so that the placer can give them up.
//!
//! Otherwise a copy that can never arrive, for example because its disk cannot be written, would
//! count towards its shard's number for good, and no other server would get one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ArrivalProgress;
use crate::ids::{LogId, NodeId};
use crate::marks::sometimes;

type CopyId = (LogId, NodeId);
/// The latest progress that each incomplete copy has reported.
pub(super) type Progress = BTreeMap<CopyId, ArrivalProgress>;

/// The progress of the incomplete copies, as the coordinator has observed it.
#[derive(Default, Debug)]
pub(crate) struct Arrivals {
    watched: BTreeMap<CopyId, Watch>,
    /// The copies that were stalled when they were last seen, and how long ago that was.
    stalled: BTreeMap<CopyId, Duration>,
}

#[derive(Default, Debug)]
struct Watch {
    /// The highest values so far. A transfer that keeps failing at the same point does not raise
    /// them. Test: `a_transfer_that_keeps_starting_over_is_no_progress`.
    furthest: ArrivalProgress,
    /// For how long no copy on its server has made progress.
    idle: Duration,
}

impl Arrivals {
    /// Records the `current` incomplete copies, `elapsed` after the last call. A copy stalls after
    /// `timeout` without progress. It is remembered for as long again after it has been dropped, or
    /// the placer would give it straight back to the same server.
    pub(super) fn observe(&mut self, current: &Progress, elapsed: Duration, timeout: Duration) {
        // A server receives only a few copies at a time, so the progress or the end of one excuses
        // the others. While it checks a received file, their time stands still. Test:
        // `a_long_transfer_or_check_stalls_neither_its_copy_nor_those_behind_it`.
        let ended = self.watched.extract_if(.., |copy, _| !current.contains_key(copy));
        let mut advancing = BTreeSet::from_iter(ended.map(|((_, node), _)| node));
        let mut checking = BTreeSet::new();
        for (copy @ (_, node), progress) in current {
            let furthest = &mut self.watched.entry(*copy).or_default().furthest;
            if progress.applied > furthest.applied || progress.received > furthest.received {
                furthest.applied = furthest.applied.max(progress.applied);
                furthest.received = furthest.received.max(progress.received);
                advancing.insert(*node);
                self.stalled.remove(copy);
            }
            checking.extend(progress.is_checking.then_some(*node));
        }
        debug_assert!(self.watched.keys().eq(current.keys()));
        self.stalled.retain(|copy, absent| {
            *absent = if current.contains_key(copy) { Duration::ZERO } else { *absent + elapsed };
            *absent < timeout
        });
        for (copy @ (_, node), watch) in &mut self.watched {
            if advancing.contains(node) {
                watch.idle = Duration::ZERO;
            } else if !checking.contains(node) {
                watch.idle += elapsed;
            }
            if watch.idle >= timeout {
                sometimes!(CopyStalled);
                self.stalled.insert(*copy, Duration::ZERO);
            }
        }
    }

    /// The copies that have been given up, as the log and the server of each.
    pub(crate) fn stalled(&self) -> impl Iterator<Item = CopyId> {
        self.stalled.keys().copied()
    }

    /// Whether any copy is still expected to arrive.
    pub(super) fn is_any_expected(&self) -> bool {
        self.watched.keys().any(|copy| !self.stalled.contains_key(copy))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.watched.is_empty() && self.stalled.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of stalled copies after a minute, in which one copy on a server waits and another
    /// reports `progress` each second.
    fn stalled_with(progress: impl Fn(u64) -> (u64, bool)) -> usize {
        let mut arrivals = Arrivals::default();
        for (received, is_checking) in (0..60).map(progress) {
            let waiting = ArrivalProgress::default();
            let running = ArrivalProgress { received, is_checking, ..waiting };
            let current = [((LogId(1), NodeId(1)), running), ((LogId(2), NodeId(1)), waiting)];
            arrivals.observe(&current.into(), Duration::from_secs(1), Duration::from_secs(20));
        }
        arrivals.stalled().count()
    }

    #[test]
    fn a_long_transfer_or_check_stalls_neither_its_copy_nor_those_behind_it() {
        assert_eq!(stalled_with(|second| (second, false)), 0);
        assert_eq!(stalled_with(|_| (0, true)), 0);
    }

    #[test]
    fn a_transfer_that_keeps_starting_over_is_no_progress() {
        assert_eq!(stalled_with(|second| (second % 5, second % 5 == 0)), 2);
    }
}
