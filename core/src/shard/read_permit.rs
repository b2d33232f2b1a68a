//! The reads that a copy can serve without waiting.

use crate::ids::Index;
use crate::sql::{Consistency, Position};

/// Says that a copy may be read, and what a read is certain to see in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadPermit {
    pub(super) epoch: u64,
    /// The copy's position. It includes every write that this node has acknowledged.
    pub(super) position: Position,
    /// No entry from this index to `position` has another term.
    pub(super) term_start: Index,
    /// Whether this node owns the shard, so that no other has acknowledged anything newer.
    pub(super) is_owner: bool,
}

impl ReadPermit {
    /// The epoch in which the copy was opened.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The earliest position from which the copy may serve a read with this `consistency`. `None`
    /// if the read needs an answer from a peer, has to wait, or has a token that only the log can
    /// verify.
    pub(crate) fn position_for(&self, consistency: Consistency) -> Option<Position> {
        let is_fresh = match consistency {
            Consistency::Local | Consistency::AtLeast(_) => true,
            Consistency::AsConfigured | Consistency::Since(_) => self.is_owner,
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
    use crate::ids::Term;

    #[test]
    fn only_tokens_of_the_copys_last_term_are_accepted() {
        let at = |term, index| Position { term: Term(term), index: Index(index) };
        let permit =
            ReadPermit { epoch: 1, position: at(3, 9), term_start: Index(5), is_owner: false };
        let accepts = |token| permit.position_for(Consistency::AtLeast(token)).is_some();
        assert!(accepts(at(3, 5)) && accepts(at(3, 9)));
        assert!(![at(3, 10), at(3, 4), at(2, 7), at(4, 7)].into_iter().any(accepts));
    }
}
