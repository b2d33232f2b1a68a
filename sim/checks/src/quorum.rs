//! A second implementation of quorums, independent of core's `Quorum` so that bugs there are
//! detected.

use quorate_node::NodeId;
use quorate_node::configuration::QuorumRule;
use quorate_node::raft::{Membership, VoterSet};

/// Whether and how a set of nodes forms a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumResult {
    /// It is not a quorum.
    NoQuorum,
    /// It is a strict majority.
    Majority,
    /// It is exactly half of the voters and includes the tie-breaker.
    TieBreak,
}

fn evaluate_voter_set(voter_set: &VoterSet, agrees: &dyn Fn(NodeId) -> bool) -> QuorumResult {
    let agreeing = voter_set.voters.iter().filter(|id| agrees(**id)).count();
    let others = voter_set.voters.len() - agreeing;
    match agreeing.cmp(&others) {
        std::cmp::Ordering::Greater => QuorumResult::Majority,
        std::cmp::Ordering::Less => QuorumResult::NoQuorum,
        std::cmp::Ordering::Equal => {
            let holder = voter_set.tie_breaker.filter(|id| voter_set.voters.contains(id));
            if holder.is_some_and(agrees) { QuorumResult::TieBreak } else { QuorumResult::NoQuorum }
        }
    }
}

/// Evaluates whether the nodes that satisfy `agrees` form a quorum. A joint membership needs a
/// quorum in both voter sets, and the result is a tie-break if either of them needed the
/// tie-breaker.
pub(crate) fn evaluate_quorum(
    membership: &Membership,
    agrees: &dyn Fn(NodeId) -> bool,
) -> QuorumResult {
    let incoming = evaluate_voter_set(&membership.incoming, agrees);
    let outgoing = membership.outgoing.as_ref().map(|set| evaluate_voter_set(set, agrees));
    match (incoming, outgoing.unwrap_or(QuorumResult::Majority)) {
        (QuorumResult::NoQuorum, _) | (_, QuorumResult::NoQuorum) => QuorumResult::NoQuorum,
        (QuorumResult::Majority, QuorumResult::Majority) => QuorumResult::Majority,
        _ => QuorumResult::TieBreak,
    }
}

/// Whether the nodes that satisfy `agrees` form a quorum.
pub fn is_quorum(membership: &Membership, agrees: &dyn Fn(NodeId) -> bool) -> bool {
    evaluate_quorum(membership, agrees) != QuorumResult::NoQuorum
}

/// The number of copies that a write quorum requires among `voters` voters.
pub fn copies_needed(rule: QuorumRule, voters: usize) -> usize {
    match rule {
        QuorumRule::Majority => voters / 2 + 1,
        QuorumRule::All => voters,
        QuorumRule::Count(count) => usize::try_from(count).unwrap_or(usize::MAX).max(1),
    }
}

/// The maximum number of voters for which [`find_disjoint_quorums`] searches.
pub(crate) const VOTERS_MAX: usize = 18;

/// Searches all subsets for a quorum of `one` and a quorum of `two` that have no voter in common.
/// Returns `None` if all quorums intersect, or if there are more than [`VOTERS_MAX`] voters.
pub(crate) fn find_disjoint_quorums(
    one: &Membership,
    two: &Membership,
) -> Option<(Vec<NodeId>, Vec<NodeId>)> {
    let mut everyone = one.voters();
    everyone.extend(two.voters());
    let everyone: Vec<NodeId> = everyone.into_iter().collect();
    if everyone.len() > VOTERS_MAX {
        return None;
    }
    let member = |set: u32, id: NodeId| {
        everyone.iter().position(|e| *e == id).is_some_and(|bit| set & (1 << bit) != 0)
    };
    let all = (1_u32 << everyone.len()) - 1;
    // The voters and the tie-breaker of each voter set, as bit masks.
    let masks = |membership: &Membership| {
        let mask = |ids: &mut dyn Iterator<Item = &NodeId>| {
            ids.filter_map(|id| everyone.iter().position(|it| it == id))
                .fold(0_u32, |mask, bit| mask | 1 << bit)
        };
        let sets = membership.outgoing.iter().chain([&membership.incoming]);
        Vec::from_iter(
            sets.map(|it| (mask(&mut it.voters.iter()), mask(&mut it.tie_breaker.iter()))),
        )
    };
    let is_quorum = |masks: &[(u32, u32)], set: u32| {
        masks.iter().all(|(voters, tie_breaker)| {
            2 * (set & voters).count_ones() + (set & voters & tie_breaker).count_ones()
                > voters.count_ones()
        })
    };
    let (one, two) = (masks(one), masks(two));
    let set = (0..=all).find(|set| is_quorum(&one, *set) && is_quorum(&two, all & !set))?;
    let (in_set, rest) = everyone.iter().partition(|id| member(set, **id));
    Some((in_set, rest))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_node::ConfigVersion;
    use quorate_node::raft::Quorum;

    use super::*;

    fn voter_set(voters: &[u128], tie_breaker: Option<u128>) -> VoterSet {
        VoterSet {
            voters: voters.iter().map(|id| NodeId(*id)).collect(),
            tie_breaker: tie_breaker.map(NodeId),
        }
    }

    fn simple(voter_set: VoterSet) -> Membership {
        let version = ConfigVersion(1);
        Membership {
            incoming: voter_set,
            outgoing: None,
            announced: None,
            learners: BTreeSet::new(),
            version,
        }
    }

    #[test]
    fn half_of_the_voters_is_a_quorum_only_with_the_tie_breaker() {
        let pair = simple(voter_set(&[1, 2], Some(1)));
        assert_eq!(evaluate_quorum(&pair, &|id| id == NodeId(1)), QuorumResult::TieBreak);
        assert_eq!(evaluate_quorum(&pair, &|id| id == NodeId(2)), QuorumResult::NoQuorum);
        assert_eq!(evaluate_quorum(&pair, &|_| true), QuorumResult::Majority);
        let three = simple(voter_set(&[1, 2, 3], Some(1)));
        assert_eq!(evaluate_quorum(&three, &|id| id == NodeId(1)), QuorumResult::NoQuorum);
    }

    #[test]
    fn learners_and_non_members_never_count() {
        let mut membership = simple(voter_set(&[1, 2, 3], Some(1)));
        membership.learners.insert(NodeId(9));
        assert!(!is_quorum(&membership, &|id| id.0 == 9 || id.0 == 1 || id.0 == 7));
    }

    #[test]
    fn single_step_change_has_disjoint_quorums_but_joint_change_does_not() {
        // {t, b} -> {t, b, c}: {t} and {b, c} are disjoint.
        let before = simple(voter_set(&[1, 2], Some(1)));
        let after = simple(voter_set(&[1, 2, 3], Some(1)));
        assert!(find_disjoint_quorums(&before, &after).is_some());
        let joint = Membership { outgoing: Some(before.incoming.clone()), ..after.clone() };
        assert_eq!(find_disjoint_quorums(&before, &joint), None);
        assert_eq!(find_disjoint_quorums(&joint, &after), None);
    }

    #[test]
    fn core_and_the_checker_agree_on_every_subset_up_to_five_voters() {
        for size in 0..=5_u128 {
            let voters: Vec<u128> = (1..=size).collect();
            for tie_breaker in std::iter::once(None).chain(voters.iter().copied().map(Some)) {
                let membership = simple(voter_set(&voters, tie_breaker));
                for set in 0..1_u32 << size {
                    let agrees = |id: NodeId| set & (1 << (id.0 - 1)) != 0;
                    let ours = is_quorum(&membership, &agrees);
                    assert_eq!(
                        ours,
                        Quorum::of(&membership).is_met(agrees),
                        "{membership:?} {set}"
                    );
                }
            }
        }
    }
}
