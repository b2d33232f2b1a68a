//! An independent implementation of the quorum rule, so that the invariants do not rely on the code
//! under test.

use std::collections::BTreeSet;

use quorate_raft::{Membership, NodeId, VoterSet};

/// Whether the agreeing voters are a majority, or exactly half including the tie-breaker, in each
/// voter set.
pub(crate) fn is_quorum(membership: &Membership, agrees: impl Fn(NodeId) -> bool) -> bool {
    let set_agrees = |set: &VoterSet| {
        let yes = set.voters.iter().filter(|voter| agrees(**voter)).count();
        let no = set.voters.len() - yes;
        yes > no || (yes == no && yes > 0 && set.tie_breaker.is_some_and(&agrees))
    };
    set_agrees(&membership.incoming) && membership.outgoing.as_ref().is_none_or(set_agrees)
}

/// Whether every quorum of `one` intersects every quorum of `other`.
pub(crate) fn intersect(one: &Membership, other: &Membership) -> bool {
    let mut voters = one.voters();
    voters.extend(other.voters());
    let voters: Vec<NodeId> = voters.into_iter().collect();
    (0_u32..1 << voters.len()).all(|subset| {
        let chosen = voters.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1);
        let chosen: BTreeSet<NodeId> = chosen.map(|(_, voter)| *voter).collect();
        !is_quorum(one, |node| chosen.contains(&node))
            || !is_quorum(other, |node| !chosen.contains(&node))
    })
}

#[cfg(test)]
mod tests {
    use quorate_raft::ConfigVersion;

    use super::*;

    fn membership_of(voters: &[u128]) -> Membership {
        let voters: BTreeSet<NodeId> = voters.iter().copied().map(NodeId).collect();
        let tie_breaker = voters.first().copied();
        let incoming = VoterSet { voters, tie_breaker };
        let (outgoing, learners) = (None, BTreeSet::new());
        Membership { incoming, outgoing, announced: None, learners, version: ConfigVersion(1) }
    }

    #[test]
    fn half_is_a_quorum_only_with_the_tie_breaker() {
        let two = membership_of(&[1, 2]);
        assert!(is_quorum(&two, |node| node == NodeId(1)));
        assert!(!is_quorum(&two, |node| node == NodeId(2)));
        assert!(!is_quorum(&membership_of(&[1, 2, 3]), |node| node == NodeId(1)));
        assert!(!is_quorum(&membership_of(&[]), |_| true));
    }

    #[test]
    fn adding_a_voter_is_safe_only_with_joint_consensus() {
        let (two, three) = (membership_of(&[1, 2]), membership_of(&[1, 2, 3]));
        assert!(!intersect(&two, &three), "node 1 alone and nodes 2 and 3 are disjoint quorums");
        let joint = Membership { outgoing: Some(two.incoming.clone()), ..three.clone() };
        assert!(intersect(&two, &joint) && intersect(&joint, &three));
    }
}
