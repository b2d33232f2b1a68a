//! The history of a run, as far as the invariants depend on it.

use std::collections::BTreeMap;

use quorate_raft::{Entry, Index, Membership, NodeId, Term};

/// An entry that a leader has committed.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Committed {
    /// The entry as the leader's log held it.
    pub entry: Entry,
    /// The term of the leader that committed it first.
    pub leader_term: Term,
    /// The committing leader's membership before and after the transition. The commit used a quorum
    /// of one of them.
    pub memberships: [Membership; 2],
}

/// Past leaders, commits and votes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct History {
    /// The leader of each term.
    pub leaders: BTreeMap<Term, NodeId>,
    /// Every entry ever committed.
    pub committed: BTreeMap<Index, Committed>,
    /// Each voter's durable vote per term, for the terms in which an election is still possible.
    pub votes: BTreeMap<(Term, NodeId), NodeId>,
}
