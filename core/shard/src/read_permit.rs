//! The reads that a copy can serve without waiting.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_raft::ids::{Index, NodeId};
use quorate_raft::time::Time;
use quorate_raft::{LEASE, Membership, Quorum};
use quorate_sql::{Consistency, Position};

use crate::LentTable;

/// Says that a copy may be read, and what a read is certain to see in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadPermit {
    pub(super) epoch: u64,
    /// The copy's position. It includes every write that this node has acknowledged.
    pub(super) position: Position,
    /// No entry from this index to `position` has another term.
    pub(super) term_start: Index,
    /// If this node owns the shard and its copy has every acknowledged write: the end of its lease.
    pub(super) lease_end: Option<Time>,
    /// The extension of that lease while the shard sleeps.
    pub(super) shared_lease: Option<Arc<SharedLease>>,
    /// Where the shard leaves its transactions for [direct steps](crate::DirectStep), if it has had any.
    pub table: Option<LentTable>,
}

/// The lease of a sleeping owner. It follows from the answers to the heartbeats that all sleeping shards
/// share, so that no permit has to be renewed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedLease {
    /// The owner that holds the lease.
    pub owner: NodeId,
    /// The voters whose answers renew the lease.
    pub membership: Membership,
    /// The members that sleep with the owner.
    pub sleepers: Vec<NodeId>,
    /// Only the shared heartbeats after this round cover the shard.
    pub since: u64,
}

impl ReadPermit {
    /// The epoch in which the copy was opened.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// This permit for an owner that sleeps.
    pub fn with_shared_lease(self, lease: Option<SharedLease>) -> Self {
        Self { shared_lease: lease.map(Arc::new), ..self }
    }

    /// Whether the copy is known to have every acknowledged write. `answers` has the last shared
    /// heartbeat that each peer has answered: its round, and when that began.
    pub fn is_current(&self, now: Time, answers: &BTreeMap<NodeId, (u64, Time)>) -> bool {
        let is_valid = |lease: &Arc<SharedLease>| {
            let grants =
                |(round, began): &(u64, Time)| *round > lease.since && now < *began + LEASE;
            Quorum::of(&lease.membership).is_met(|node| {
                node == lease.owner
                    || lease.sleepers.contains(&node) && answers.get(&node).is_some_and(grants)
            })
        };
        self.lease_end
            .is_some_and(|end| now < end || self.shared_lease.as_ref().is_some_and(is_valid))
    }

    /// The earliest position from which the copy may serve a read with this `consistency`. `None`
    /// if the read needs an answer from a peer, has to wait, or has a token that only the log can
    /// verify. `is_current` is the result of [`Self::is_current`].
    pub fn position_for(&self, consistency: Consistency, is_current: bool) -> Option<Position> {
        let is_fresh = match consistency {
            Consistency::Local | Consistency::AtLeast(_) => true,
            Consistency::AsConfigured | Consistency::Since(_) => is_current,
            Consistency::After(index) => self.position.index > index,
            Consistency::Linearizable | Consistency::LinearizableAtLeast(_) => false,
        };
        let has_token = consistency.at_least().is_none_or(|at| {
            at.term == self.position.term
                && (self.term_start..=self.position.index).contains(&at.index)
        });
        (is_fresh && has_token).then_some(self.position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_raft::ids::Term;

    #[test]
    fn only_tokens_of_the_copys_last_term_are_accepted() {
        let at = |term, index| Position { term: Term(term), index: Index(index) };
        let permit = ReadPermit {
            epoch: 1,
            position: at(3, 9),
            term_start: Index(5),
            lease_end: None,
            shared_lease: None,
            table: None,
        };
        let accepts = |token| permit.position_for(Consistency::AtLeast(token), false).is_some();
        assert!(accepts(at(3, 5)) && accepts(at(3, 9)));
        assert!(![at(3, 10), at(3, 4), at(2, 7), at(4, 7)].into_iter().any(accepts));
    }
}
