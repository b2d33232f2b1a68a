//! Exhaustive tests of the quorum rule for up to seven voters, with every tie-breaker and with
//! none.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::super::{ConfigVersion, Index, Membership, NodeId, Quorum, VoterSet};

/// The nodes selected by the bit mask `bits`.
fn nodes(bits: u8) -> BTreeSet<NodeId> {
    (0..8).filter(|i| bits & (1 << i) != 0).map(|i| NodeId(i + 1)).collect()
}

fn bit(node: NodeId) -> u8 {
    1 << (node.0 - 1)
}

/// Every non-empty voter set within the bit mask `universe`, with every tie-breaker and with none.
fn voter_sets(universe: u8) -> Vec<VoterSet> {
    let mut all = Vec::new();
    for bits in (1..=u8::MAX >> 1).filter(|bits| bits & !universe == 0) {
        let voters = nodes(bits);
        all.push(VoterSet { voters: voters.clone(), tie_breaker: None });
        let with_tie = |tie: &NodeId| VoterSet { voters: voters.clone(), tie_breaker: Some(*tie) };
        all.extend(voters.iter().map(with_tie));
    }
    all
}

fn joint(outgoing: &VoterSet, incoming: &VoterSet) -> Membership {
    let (incoming, outgoing) = (incoming.clone(), Some(outgoing.clone()));
    Membership {
        incoming,
        outgoing,
        announced: None,
        learners: BTreeSet::new(),
        version: ConfigVersion(1),
    }
}

fn met(set: &VoterSet, bits: u8) -> bool {
    Quorum::of_voter_set(set).is_met(|node| bits & bit(node) != 0)
}

fn joint_met(membership: &Membership, bits: u8) -> bool {
    Quorum::of(membership).is_met(|node| bits & bit(node) != 0)
}

/// A truth table: bit `s` is set if the node set with mask `s` is a quorum.
fn table(set: &VoterSet) -> u128 {
    (0..128).filter(|s| met(set, *s)).fold(0, |table, s| table | 1 << s)
}

#[test]
fn quorum_is_a_majority_or_half_with_the_tie_breaker() {
    for set in voter_sets(0x7f) {
        let size = set.voters.len();
        for bits in 0..128 {
            let agree = nodes(bits).intersection(&set.voters).count();
            let tie = set.tie_breaker.is_some_and(|tie| bits & bit(tie) != 0);
            let is_quorum = agree * 2 > size || (agree * 2 == size && tie);
            assert_eq!(met(&set, bits), is_quorum, "{set:?} with {:?}", nodes(bits));
        }
    }
}

#[test]
fn any_two_quorums_of_one_membership_intersect() {
    for set in voter_sets(0x7f) {
        for one in (0..128).filter(|s| met(&set, *s)) {
            // A disjoint quorum would be a subset of the complement.
            assert!(!met(&set, !one & 0x7f), "{set:?}: {one:b} and its complement");
        }
    }
}

#[test]
fn superset_of_a_quorum_is_a_quorum() {
    for set in voter_sets(0x7f) {
        for (bits, one_more) in (0..128).flat_map(|s| (0..7).map(move |i| (s, s | 1 << i))) {
            assert!(!met(&set, bits) || met(&set, one_more), "{set:?}: {bits:b}, {one_more:b}");
        }
    }
}

#[test]
fn joint_quorum_is_a_quorum_of_both_sets() {
    let voter_sets = voter_sets(0x1f);
    for old in &voter_sets {
        for new in &voter_sets {
            let membership = joint(old, new);
            for bits in 0..32 {
                let both = met(old, bits) && met(new, bits);
                assert_eq!(joint_met(&membership, bits), both, "{membership:?} with {bits:b}");
            }
        }
    }
}

#[test]
fn joint_quorums_intersect_old_and_new_quorums() {
    // A joint quorum is a quorum of both sets, as tested above, so its table is their conjunction.
    let tables: Vec<u128> = voter_sets(0x7f).iter().map(table).collect();
    for old in &tables {
        for new in &tables {
            let joint = old & new;
            assert_ne!(joint, 0, "all nodes together must be a joint quorum");
            // The complement of set `s` is set `127 - s`, so reversing the bits gives the
            // complements' table.
            let disjoint = (joint & old.reverse_bits(), joint & new.reverse_bits());
            assert_eq!(disjoint, (0, 0), "a joint quorum is disjoint from an old or new quorum");
        }
    }
}

#[test]
fn single_step_change_would_be_unsafe() {
    // {t, b} -> {t, b, c}: t alone is a quorum of the old set, and b with c of the new one.
    let (t, b, c) = (NodeId(1), NodeId(2), NodeId(3));
    let old = VoterSet { voters: BTreeSet::from([t, b]), tie_breaker: Some(t) };
    let new = VoterSet { voters: BTreeSet::from([t, b, c]), tie_breaker: Some(t) };
    assert!(Quorum::of_voter_set(&old).is_met(|n| n == t));
    assert!(Quorum::of_voter_set(&new).is_met(|n| n == b || n == c));
    // Under joint consensus neither is a quorum.
    let joint = joint(&old, &new);
    assert!(!Quorum::of(&joint).is_met(|n| n == t));
    assert!(!Quorum::of(&joint).is_met(|n| n == b || n == c));
}

#[test]
fn adding_one_voter_to_an_even_set_with_tie_breaker_allows_disjoint_quorums() {
    let mut cases = 0;
    for old in voter_sets(0x3f).iter().filter(|h| h.voters.len() % 2 == 0) {
        let Some(tie) = old.tie_breaker else { continue };
        let newcomer = NodeId(7);
        let mut voters = old.voters.clone();
        voters.insert(newcomer);
        let new = VoterSet { voters, tie_breaker: Some(tie) };
        let everyone = nodes(0x7f).iter().map(|n| bit(*n)).sum::<u8>();
        let disjoint = (0..128).find(|s| met(old, *s) && met(&new, everyone & !s));
        assert!(disjoint.is_some(), "{old:?} -> {new:?}");
        cases += 1;
    }
    // Without a tie-breaker this never happens, which is why Raft normally allows single-server
    // changes.
    for old in voter_sets(0x3f).iter().filter(|h| h.tie_breaker.is_none()) {
        let mut voters = old.voters.clone();
        voters.insert(NodeId(7));
        let new = VoterSet { voters, tie_breaker: None };
        assert!((0..128).all(|s| !met(old, s) || !met(&new, 0x7f & !s)), "{old:?} -> {new:?}");
    }
    // All sets of two, four and six out of six nodes, with each tie-breaker.
    assert_eq!(cases, 15 * 2 + 15 * 4 + 6);
}

#[test]
fn tie_breaker_has_no_effect_at_odd_sizes() {
    for set in voter_sets(0x7f).iter().filter(|h| h.voters.len() % 2 == 1) {
        let plain = VoterSet { tie_breaker: None, ..set.clone() };
        assert_eq!(table(set), table(&plain), "{set:?}");
    }
}

#[test]
fn empty_voter_set_has_no_quorum() {
    assert!(!Quorum::of_voter_set(&VoterSet::default()).is_met(|_| true));
    assert_eq!(Quorum::of(&Membership::default()).index(|_| Index(9)), Index::ZERO);
    let to_empty = joint(&VoterSet { voters: nodes(1), tie_breaker: None }, &VoterSet::default());
    assert!(!Quorum::of(&to_empty).is_met(|_| true));
}

#[test]
fn learners_do_not_count() {
    let mut membership = joint(&voter_sets(0x3)[0], &voter_sets(0x3)[0]);
    membership.learners = nodes(0x7c);
    for bits in 0..128 {
        assert_eq!(joint_met(&membership, bits), joint_met(&membership, bits & !0x7c));
    }
    assert_eq!(Quorum::of(&membership).index(|n| Index(u64::from(bit(n) > 3))), Index::ZERO);
}

#[test]
fn vote_is_lost_exactly_when_the_remaining_voters_are_no_quorum() {
    for set in voter_sets(0x1f) {
        for refuse in 0..32 {
            let lost = Quorum::of_voter_set(&set).is_lost(|n| refuse & bit(n) != 0);
            // Any combination of the nodes that have not refused may still agree.
            let winnable = (0..32).any(|agree| agree & refuse == 0 && met(&set, agree));
            assert_eq!(lost, !winnable, "{set:?} when {refuse:b} refuse");
        }
    }
}

/// Finds the highest index stored on a quorum by trying each one.
fn brute_force(is_quorum: impl Fn(u8) -> bool, matched: &[u64]) -> Index {
    let holders = |index: u64| {
        (0..matched.len()).filter(|i| matched[*i] >= index).fold(0_u8, |bits, i| bits | 1 << i)
    };
    let highest = matched.iter().copied().max().unwrap_or(0);
    Index((0..=highest).rev().find(|index| is_quorum(holders(*index))).unwrap_or(0))
}

fn index_of(quorum: Quorum<'_>, matched: &[u64]) -> Index {
    quorum.index(|node| Index(matched[usize::try_from(node.0).unwrap() - 1]))
}

#[test]
fn quorum_index_matches_brute_force() {
    for set in voter_sets(0x1f) {
        for number in 0..4_u64.pow(5) {
            let matched: Vec<u64> = (0..5).map(|i| number / 4_u64.pow(i) % 4).collect();
            let expected = brute_force(|bits| met(&set, bits), &matched);
            assert_eq!(
                index_of(Quorum::of_voter_set(&set), &matched),
                expected,
                "{set:?} {matched:?}"
            );
        }
    }
}

fn any_voter_set() -> impl Strategy<Value = VoterSet> {
    (1_u8..128, 0_usize..8).prop_map(|(bits, tie)| {
        let voters = nodes(bits);
        let tie_breaker = voters.iter().nth(tie).copied();
        VoterSet { voters, tie_breaker }
    })
}

proptest! {
    #[test]
    fn joint_index_is_the_minimum_of_both_sets(
        old in any_voter_set(),
        new in any_voter_set(),
        matched in prop::collection::vec(0_u64..12, 7),
    ) {
        let membership = joint(&old, &new);
        let index = index_of(Quorum::of(&membership), &matched);
        let lower = index_of(Quorum::of_voter_set(&old), &matched)
            .min(index_of(Quorum::of_voter_set(&new), &matched));
        prop_assert_eq!(index, lower);
        prop_assert_eq!(index, brute_force(|bits| joint_met(&membership, bits), &matched));
    }

    #[test]
    fn joint_quorum_of_seven_is_a_quorum_of_both_sets(
        old in any_voter_set(),
        new in any_voter_set(),
        bits in 0_u8..128,
    ) {
        let both = met(&old, bits) && met(&new, bits);
        prop_assert_eq!(joint_met(&joint(&old, &new), bits), both);
    }
}
