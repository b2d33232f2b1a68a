//! Decides from the ballots of a comparison which copies are right.
//!
//! A copy that fails its own checks, or has no content, has no vote. Every other copy counts,
//! whether it answered or not. Copies that descend from one file and have not been confirmed since
//! form a *lineage*, which has a single vote. Ownership and the tie-breaker count for nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::engine::ContentHash;
use crate::ids::{Index, NodeId};
use crate::shard::{Ballot, HashUnavailable, Verdict};

/// A copy's vote in a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Choice {
    /// It has applied the log up to the mark, with this result.
    Applied(ContentHash),
    /// It has rejected this entry, and has this content before it.
    Rejected(Index, Option<ContentHash>),
}

/// The copies that made the same choice.
#[derive(Debug)]
struct Group {
    choice: Choice,
    copies: usize,
    lineages: BTreeSet<NodeId>,
}

fn choice_of(ballot: &Ballot) -> Option<Choice> {
    match ballot.hashed {
        Ok(hash) => Some(Choice::Applied(hash)),
        Err(HashUnavailable::Rejected { entry, before }) => Some(Choice::Rejected(entry, before)),
        Err(_) => None,
    }
}

fn is_damaged(ballot: &Ballot) -> bool {
    matches!(ballot.hashed, Err(HashUnavailable::Damaged(_)))
}

fn has_vote(ballot: &Ballot) -> bool {
    !is_damaged(ballot) && !matches!(ballot.hashed, Err(HashUnavailable::NoContent(_)))
}

/// The verdict on each copy.
pub(super) fn tally(ballots: &BTreeMap<NodeId, Ballot>) -> BTreeMap<NodeId, Verdict> {
    let (mut groups, mut lineages, mut voters) = (Vec::<Group>::new(), BTreeSet::new(), 0);
    for (node, ballot) in ballots.iter().filter(|(_, ballot)| has_vote(ballot)) {
        let lineage = ballot.donor.unwrap_or(*node);
        lineages.insert(lineage);
        voters += 1;
        let Some(choice) = choice_of(ballot) else { continue };
        if groups.iter().all(|group| group.choice != choice) {
            groups.push(Group { choice, copies: 0, lineages: BTreeSet::new() });
        }
        for group in groups.iter_mut().filter(|group| group.choice == choice) {
            group.copies += 1;
            group.lineages.insert(lineage);
        }
    }
    // A lineage whose copies differ supports each of their choices, so several may have a majority.
    // The number of copies cannot decide then: most of them may descend from a damaged one.
    let mut leading: Vec<&Group> =
        groups.iter().filter(|group| group.lineages.len() * 2 > lineages.len()).collect();
    if leading.len() > 1 {
        leading.clear();
    }
    // An entry that the majority rejects is committed, so it can be neither skipped nor forced.
    let winner = leading.pop().filter(|group| matches!(group.choice, Choice::Applied(_)));
    let is_unanimous = matches!(groups[..], [] | [Group { choice: Choice::Applied(_), .. }]);
    let verdict = |ballot: &Ballot| {
        let group = groups.iter().find(|group| Some(group.choice) == choice_of(ballot));
        match (group, winner) {
            (None, _) if !is_damaged(ballot) => Verdict::Unconfirmed,
            (_, None) if !is_unanimous => Verdict::Disputed,
            (None, _) if groups.is_empty() => Verdict::Unconfirmed,
            (None, _) => Verdict::Outvoted,
            (Some(group), Some(winner)) if group.choice != winner.choice => Verdict::Outvoted,
            // Descendants of one file do not confirm each other while a copy is missing. The
            // missing copy may be the only intact copy, and the descendants would then outvote it.
            (Some(group), _) if group.lineages.len() == 1 && group.copies < voters => {
                Verdict::Unconfirmed
            }
            (Some(group), Some(_)) if group.copies > 1 => Verdict::Majority,
            (Some(_), _) => Verdict::Confirmed,
        }
    };
    ballots.iter().map(|(node, ballot)| (*node, verdict(ballot))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::Position;

    /// Tallies ballots written as words. A lowercase letter is a hash, and an uppercase one is a
    /// rejection with that hash. `!` is damage, `-` no content and `?` no answer. A digit names the
    /// position of an unconfirmed copy's donor. Returns the first letter of each verdict.
    fn verdicts(words: &str) -> String {
        let ballot = |word: &str| {
            let hash = ContentHash { at: Position::default(), hash: [word.as_bytes()[0]; 32] };
            let hashed = match word.as_bytes()[0] {
                b'!' => Err(HashUnavailable::Damaged(String::new())),
                b'-' => Err(HashUnavailable::NoContent(String::new())),
                b'?' => Err(HashUnavailable::Unreachable),
                b'A'..=b'Z' => {
                    Err(HashUnavailable::Rejected { entry: Index(5), before: Some(hash) })
                }
                _ => Ok(hash),
            };
            Ballot { hashed, donor: word[1..].parse().ok().map(NodeId), generation: None }
        };
        let ballots = (0..).map(NodeId).zip(words.split(' ').map(ballot)).collect();
        tally(&ballots).values().map(|verdict| format!("{verdict:?}")[..1].to_owned()).collect()
    }

    #[track_caller]
    fn assert_verdicts(cases: &[(&str, &str)]) {
        for (ballots, expected) in cases {
            assert_eq!(verdicts(ballots), *expected, "{ballots}");
        }
    }

    #[test]
    fn only_more_than_half_of_all_copies_outvote_one() {
        assert_verdicts(&[
            ("a a a", "MMM"),
            ("b a a", "OMM"),
            ("a b", "DD"),
            ("a b ?", "DDU"),
            ("a b c", "DDD"),
            ("a a b ? ?", "DDDUU"),
            ("a a b b ?", "DDDDU"),
            ("a a a b b", "MMMOO"),
        ]);
    }

    #[test]
    fn descendants_of_one_file_are_confirmed_only_all_together() {
        assert_verdicts(&[("a2 a2 ?", "UUU"), ("a a0 ?0", "UUU"), ("a2 a2 a", "MMM")]);
    }

    #[test]
    fn a_rejected_entry_is_never_skipped_or_forced_on_a_majority() {
        assert_verdicts(&[("a a X", "MMO"), ("a X X", "DDD"), ("a X ?", "DDU"), ("X", "D")]);
    }

    #[test]
    fn a_damaged_copy_has_no_vote_and_yields_only_to_one_that_applied_the_log() {
        assert_verdicts(&[
            ("a !", "CO"),
            ("a ! !", "COO"),
            ("a ! ?", "UOU"),
            ("! ! !", "UUU"),
            ("! X X", "DDD"),
            ("a b !", "DDD"),
        ]);
    }

    #[test]
    fn a_fetched_copy_shares_the_vote_of_its_donor() {
        assert_verdicts(&[
            ("a b b1", "DDD"),
            ("a a b1", "MMO"),
            ("a b a1", "MOM"),
            ("? a a1", "UUU"),
            ("a a0 a0", "MMM"),
            ("a b0", "DD"),
        ]);
    }

    #[test]
    fn copies_of_one_lineage_do_not_outvote_each_other() {
        assert_verdicts(&[
            ("b a0 a0", "DDD"),
            ("a a0 b0", "DDD"),
            ("a a0 a0 b0 b0 b0 b0", "DDDDDDD"),
        ]);
    }

    #[test]
    fn confirmation_needs_a_second_copy_unless_there_is_none() {
        assert_verdicts(&[
            ("a", "C"),
            ("a - -", "CUU"),
            ("a ?", "UU"),
            ("? a0", "UU"),
            ("a a ? ?", "CCUU"),
        ]);
    }
}
