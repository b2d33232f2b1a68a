//! The idle shards that have work, in the order in which they wake.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::LogId;

/// Why a shard has to wake. The most urgent is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    /// It has lost its leader.
    Election,
    /// Anything else.
    Upkeep,
}

/// A queue without duplicates, ordered by [`Reason`] and then by arrival.
#[derive(Default, Debug)]
pub(super) struct WakeQueue {
    members: BTreeMap<LogId, Reason>,
    /// By reason. May hold shards that have been removed since.
    order: [VecDeque<LogId>; 2],
}

impl WakeQueue {
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn push(&mut self, log: LogId, reason: Reason) {
        if self.members.get(&log).is_none_or(|known| reason < *known) {
            self.members.insert(log, reason);
            self.order[reason as usize].push_back(log);
        }
    }

    pub(super) fn remove(&mut self, log: LogId) {
        self.members.remove(&log);
    }

    pub(super) fn pop(&mut self) -> Option<LogId> {
        let next = || self.order.iter_mut().find_map(VecDeque::pop_front);
        std::iter::from_fn(next).find(|log| self.members.remove(log).is_some())
    }
}
