//! Admits idle shards that have work, as fast as the earlier ones finish theirs.
//!
//! A fixed rate would overload a slow node, whose missed heartbeats would then wake more shards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::ids::LogId;

/// Per heartbeat interval, this fraction (1/n) of the places is freed although its shards are awake.
/// They may be in use, or have no quorum.
const EXPIRY_DIVISOR: usize = 64;

/// Why a shard has to wake. The most urgent is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    /// It has lost its leader.
    Election,
    /// It has other work to do, which is less urgent than an election.
    Upkeep,
}

/// A queue without duplicates, ordered by [`Reason`] and then by arrival.
#[derive(Default, Debug)]
pub(super) struct WakeQueue {
    members: BTreeMap<LogId, Reason>,
    /// By reason. May hold shards that have been removed since.
    order: [VecDeque<LogId>; 2],
    /// The shards that have left the queue and are still awake.
    admitted: BTreeSet<LogId>,
    admitted_max: usize,
    /// The part of `admitted_max` that may be used now.
    places: usize,
}

impl WakeQueue {
    pub(super) fn new(admitted_max: usize) -> Self {
        Self { admitted_max, places: admitted_max, ..Self::default() }
    }

    /// The number of shards that wait.
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn contains(&self, log: LogId) -> bool {
        self.members.contains_key(&log)
    }

    pub(super) fn push(&mut self, log: LogId, reason: Reason) {
        if self.members.get(&log).is_none_or(|known| reason < *known) {
            self.members.insert(log, reason);
            self.order[reason as usize].push_back(log);
        }
    }

    /// Takes a shard out of the queue.
    pub(super) fn cancel(&mut self, log: LogId) {
        self.members.remove(&log);
    }

    /// The next shard to wake, if there is a place for it.
    pub(super) fn admit(&mut self) -> Option<LogId> {
        if self.admitted.len() >= self.places {
            return None;
        }
        let next = || self.order.iter_mut().find_map(VecDeque::pop_front);
        let log = std::iter::from_fn(next).find(|log| self.members.remove(log).is_some())?;
        self.admitted.insert(log);
        Some(log)
    }

    /// Frees the place of a shard that has no more work.
    pub(super) fn release(&mut self, log: LogId) {
        self.admitted.remove(&log);
    }

    /// Call once per heartbeat interval, with its number. While answers take `pace` times too long, there
    /// are that many times fewer places, and they expire later. The shards that cannot finish would
    /// otherwise pile up, until their heartbeats alone are more than the servers can handle.
    pub(super) fn tick(&mut self, number: u64, pace: u32) {
        self.places = self.admitted_max.div_ceil(pace as usize);
        if number.is_multiple_of(pace.into()) {
            for _ in 0..self.places.div_ceil(EXPIRY_DIVISOR) {
                self.admitted.pop_first();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_that_do_not_finish_are_admitted_more_slowly_while_answers_are_late() {
        for (pace, expected) in [(1, 128 + 2 * 80), (8, 16 + 10)] {
            let mut queue = WakeQueue::new(128);
            (0..1000).for_each(|log| queue.push(LogId(log), Reason::Upkeep));
            for number in 0..=80 {
                queue.tick(number, pace);
                while queue.admit().is_some() {}
            }
            assert_eq!(1000 - queue.len(), expected);
        }
    }
}
