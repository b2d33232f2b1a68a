//! A shard's log is bootstrapped exactly once, by its initial voters.

use std::collections::BTreeSet;

use super::super::{ConfigCommand, Configuration, DatabaseRules, RemoveReason, apply};
use super::{
    add_shard, after, away, born, cluster, configure, create, join, node, nodes, on, remove, role,
    rules, shard,
};
use crate::ids::{ClusterId, ConfigVersion, Index, LogId, NodeId, Term};
use crate::raft::Quorum;

/// The stored version of a node that has initialized no log.
const NONE: ConfigVersion = ConfigVersion::ZERO;

/// The nodes that may write the first entry of a shard's log.
fn unborn(document: &Configuration, name: &str) -> BTreeSet<NodeId> {
    let shard = shard(document, name).shard;
    (1..20).map(NodeId).filter(|id| shard.first_entry(*id, NONE).is_some()).collect()
}

fn founded(names: &[&str]) -> Configuration {
    after(&cluster(names), &create(&rules(&[("notes", "a +")])))
}

#[test]
fn initial_voters_are_the_online_masters_with_the_owner_as_tie_breaker() {
    let document = after(&cluster(&["a", "b", "c", "r"]), &away(2));
    let document = after(&document, &role(4, super::Role::Replica));
    let document = after(&document, &create(&rules(&[("notes", "c a b r")])));
    let founding = shard(&document, "notes").shard.founding.clone().unwrap();
    assert_eq!(founding.first.incoming.voters, nodes(&[1, 3]));
    assert_eq!(founding.first.incoming.tie_breaker, Some(node(3)), "the owner is the tie-breaker");
    assert_eq!((founding.first.version, founding.first.outgoing), (document.version, None));
    assert_eq!(unborn(&document, "notes"), nodes(&[1, 3]));
    assert_eq!(shard(&document, "notes").shard.first_entry(node(2), NONE), None);
}

#[test]
fn every_voter_writes_the_same_first_entry() {
    let document = founded(&["a", "b", "c"]);
    let entry = shard(&document, "notes").shard.first_entry(node(1), NONE).unwrap();
    let later = after(&after(&document, &join(4, "d")), &away(1));
    let later = after(&later, &born(&later, "notes", &[1, 2]));
    assert_eq!(shard(&later, "notes").shard.first_entry(node(3), NONE), Some(entry.clone()));
    assert_eq!((entry.index, entry.term), (Index(1), Term(1)));
    assert_eq!(unborn(&later, "notes"), nodes(&[3]));
    assert_eq!(unborn(&after(&later, &born(&later, "notes", &[3])), "notes"), nodes(&[]));
}

/// `{a, b, c}` bootstrap the log, it moves to `{a, d, e}`, and b and c are placed again. If they
/// could rewrite the first entry, they would be two of its three voters and elect a second leader.
#[test]
fn voters_placed_again_cannot_form_a_second_quorum() {
    let there = after(&cluster(&["a", "b", "c", "d", "e"]), &create(&rules(&[("notes", "a b c")])));
    let first = shard(&there, "notes").shard.founding.clone().unwrap().first;
    // The leader reports only itself, although b and c hold the log too.
    let there = after(&there, &born(&there, "notes", &[1]));
    let moved = after(&there, &configure(&rules(&[("notes", "a d e")])));
    let placed_again = after(&moved, &configure(&rules(&[("notes", "a b c")])));
    let able = unborn(&placed_again, "notes");
    assert!(!Quorum::of(&first).is_met(|id| able.contains(&id)), "{able:?} could elect a leader");
    assert_eq!(able, nodes(&[]));
}

#[test]
fn removed_or_replaced_voter_never_initializes_the_log_again() {
    let document = founded(&["a", "b", "c"]);
    let gone = after(&document, &remove(2, RemoveReason::Unreachable));
    let again = after(&gone, &join(2, "b"));
    assert_eq!(unborn(&again, "notes"), nodes(&[1, 3]));
    let by_wipe = after(&after(&document, &away(3)), &join(9, "c"));
    assert_eq!(unborn(&by_wipe, "notes"), nodes(&[1, 2]));
}

#[test]
fn replaying_old_versions_initializes_nothing_twice() {
    let document = founded(&["a", "b", "c"]);
    let begun = document.logs_to_begin(node(2), NONE);
    assert_eq!(begun.iter().map(|(log, _)| *log).collect::<Vec<_>>(), [LogId(1), LogId(2)]);
    // The node has deleted its copies after a move, and replays the version that created them.
    assert_eq!(document.logs_to_begin(node(2), document.version), []);
    // A shard created since then is still initialized.
    let later = after(&document, &add_shard("late", &on("+")));
    let later = after(&later, &away(1));
    let begun = later.logs_to_begin(node(2), document.version);
    assert_eq!(begun.iter().map(|(log, _)| *log).collect::<Vec<_>>(), [LogId(3)]);
    assert_eq!(later.logs_to_begin(node(9), NONE), [], "the node is not an initial voter");
}

#[test]
fn removed_voter_stays_pending_if_the_log_cannot_start_without_it() {
    // a is the tie-breaker of {a, b}. It crashes before writing anything and is removed.
    let document = founded(&["a", "b"]);
    let gone = after(&document, &remove(1, RemoveReason::Unreachable));
    assert_eq!(unborn(&gone, "notes"), nodes(&[1, 2]), "b alone is no quorum");
    let back = after(&gone, &join(1, "a"));
    assert_eq!(unborn(&back, "notes"), nodes(&[1, 2]));
    // Once the log has had a leader, a is no longer needed.
    let led = after(&gone, &born(&gone, "notes", &[2]));
    assert_eq!(unborn(&led, "notes"), nodes(&[]));
}

#[test]
fn pending_voters_are_a_quorum_until_the_log_has_a_leader() {
    // Remove and rejoin one to five voters in random order.
    for count in 1..=5_u128 {
        let names = ["a", "b", "c", "d", "e", "f"];
        let document = founded(&names[..count as usize]);
        let document = after(&document, &join(6, "f"));
        let first = shard(&document, "notes").shard.founding.clone().unwrap().first;
        for seed in 0..200_u64 {
            let mut held = Some(document.clone());
            let mut random = seed;
            for _ in 0..8 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let who = u128::from((random >> 33) % 5 + 1);
                let name = names[usize::try_from(who).unwrap() - 1];
                let command = match (random >> 40) % 3 {
                    0 if who <= count => join(who, name),
                    _ => remove(who, RemoveReason::Unreachable),
                };
                let _ = apply(&mut held, &command);
                let able = unborn(held.as_ref().unwrap(), "notes");
                assert!(Quorum::of(&first).is_met(|id| able.contains(&id)), "{able:?} {first:?}");
            }
        }
    }
}

#[test]
fn shard_added_later_uses_the_current_servers_as_initial_voters() {
    let document = after(&cluster(&["a", "b"]), &create(&DatabaseRules::default()));
    let document = after(&after(&document, &join(3, "c")), &add_shard("notes", &on("+")));
    assert_eq!(unborn(&document, "notes"), nodes(&[1, 2, 3]));
    assert_eq!(unborn(&document, "main"), nodes(&[1, 2]));
}

#[test]
fn initialized_log_is_never_bootstrapped_again() {
    let document = founded(&["a", "b"]);
    let document = after(&document, &born(&document, "notes", &[1, 2]));
    let document = after(&document, &join(3, "c"));
    let document = after(&document, &remove(1, RemoveReason::Unreachable));
    // The last holder returns with an empty disk.
    let document = after(&after(&document, &away(2)), &join(9, "b"));
    assert_eq!(unborn(&document, "notes"), nodes(&[]));
    assert_eq!(shard(&document, "notes").preferred_leader(), None);
}

#[test]
fn recovery_makes_the_survivor_sole_voter_of_its_uninitialized_logs() {
    let document = after(
        &cluster(&["a", "b", "c"]),
        &create(&rules(&[("both", "a b"), ("held", "a b"), ("other", "a c")])),
    );
    let document = after(&document, &born(&document, "held", &[2]));
    let command = ConfigCommand::Recover { cluster: ClusterId(7), survivor: node(2) };
    let recovered = after(&document, &command);
    let both = shard(&recovered, "both").shard.founding.clone().unwrap();
    assert_eq!((both.first.incoming.voters, both.unborn), (nodes(&[2]), nodes(&[2])));
    assert_eq!((both.first.version, both.led), (recovered.version, false));
    assert_eq!(
        shard(&recovered, "held").shard.founding,
        None,
        "the survivor already holds the log"
    );
    let other = shard(&recovered, "other").shard;
    assert_eq!(
        (&other.founding, other.copies.len()),
        (&None, 0),
        "a server without the shard never bootstraps it"
    );
    assert_eq!(recovered.turns, [node(2)]);
    assert!(logs_are_kept(&document, &recovered));
}

fn logs_are_kept(before: &Configuration, after: &Configuration) -> bool {
    super::logs(before) == super::logs(after) && before.last_log == after.last_log
}
