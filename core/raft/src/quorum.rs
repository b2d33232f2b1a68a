//! The quorum rule for votes, pre-votes, commits, check-quorum and reads.
//!
//! A quorum of a voter set is a majority, or exactly half if that half includes the tie-breaker.
//! This is implemented with weights: 2 per voter and 3 for the tie-breaker, of which more than half
//! must agree. With an odd number of voters the extra weight makes no difference. A joint
//! membership needs a quorum of both voter sets.

use super::types::{Index, Membership, NodeId, VoterSet};

/// Evaluates quorums of one or two voter sets.
#[derive(Clone, Copy, Debug)]
pub struct Quorum<'a> {
    incoming: &'a VoterSet,
    outgoing: Option<&'a VoterSet>,
}

impl<'a> Quorum<'a> {
    /// The quorum rule of a membership.
    #[must_use]
    pub fn of(membership: &'a Membership) -> Self {
        Self { incoming: &membership.incoming, outgoing: membership.outgoing.as_ref() }
    }

    /// The quorum rule of a single voter set.
    #[must_use]
    pub fn of_voter_set(set: &'a VoterSet) -> Self {
        Self { incoming: set, outgoing: None }
    }

    /// Whether the nodes that satisfy `agrees` form a quorum. Always false without voters.
    #[must_use]
    pub fn is_met(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.voter_set_is_met(self.incoming, &agrees)
            && self.outgoing.is_none_or(|set| self.voter_set_is_met(set, &agrees))
    }

    /// Whether the nodes that satisfy `refuses` make a quorum impossible.
    #[must_use]
    pub fn is_lost(&self, refuses: impl Fn(NodeId) -> bool) -> bool {
        !self.is_met(|node| !refuses(node))
    }

    /// The highest index that a quorum has stored, given each voter's match index.
    #[must_use]
    pub fn index(&self, match_index: impl Fn(NodeId) -> Index) -> Index {
        let is_stored = |index: &Index| self.is_met(|node| match_index(node) >= *index);
        self.voters().map(&match_index).filter(is_stored).max().unwrap_or(Index::ZERO)
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        let outgoing = self.outgoing.into_iter().flat_map(|set| set.voters.iter());
        self.incoming.voters.iter().chain(outgoing).copied()
    }

    fn voter_set_is_met(&self, set: &VoterSet, agrees: &impl Fn(NodeId) -> bool) -> bool {
        let mut total = 0;
        let mut agreeing = 0;
        for voter in &set.voters {
            let weight = if set.tie_breaker == Some(*voter) { 3 } else { 2 };
            total += weight;
            agreeing += if agrees(*voter) { weight } else { 0 };
        }
        agreeing * 2 > total
    }
}
