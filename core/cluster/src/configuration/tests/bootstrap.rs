//! A shard's log is bootstrapped exactly once, by its initial voters.

use super::*;
use crate::ids::{Index, Term};
use crate::raft::Quorum;

/// The stored version of a node that has initialized no log.
const NONE: ConfigVersion = ConfigVersion::ZERO;

/// The nodes that may write the first entry of a shard's log.
fn pending_voters(config: &Configuration, name: &str) -> BTreeSet<NodeId> {
    let shard = shard(config, name).shard;
    (1..20).map(NodeId).filter(|id| shard.first_entry(*id, NONE).is_some()).collect()
}

fn with_new_shard(names: &[&str]) -> Configuration {
    after(&cluster(names), &create(&rules(&[("notes", "a +")])))
}

#[test]
fn initial_voters_are_the_online_masters_with_the_owner_as_tie_breaker() {
    let config = after(&cluster(&["a", "b", "c", "r"]), &away(2));
    let config = after(&config, &role(4, Role::Replica));
    let config = after(&config, &create(&rules(&[("notes", "c a b r")])));
    let bootstrap = shard(&config, "notes").shard.bootstrap.clone().unwrap();
    assert_eq!(bootstrap.first.incoming.voters, nodes(&[1, 3]));
    assert_eq!(bootstrap.first.incoming.tie_breaker, Some(node(3)), "the owner is the tie-breaker");
    assert_eq!((bootstrap.first.version, bootstrap.first.outgoing), (config.version, None));
    assert_eq!(pending_voters(&config, "notes"), nodes(&[1, 3]));
    assert_eq!(shard(&config, "notes").shard.first_entry(node(2), NONE), None);
}

#[test]
fn every_voter_writes_the_same_first_entry() {
    let config = with_new_shard(&["a", "b", "c"]);
    let entry = shard(&config, "notes").shard.first_entry(node(1), NONE).unwrap();
    let later = after(&after(&config, &join(4, "d")), &away(1));
    let later = after(&later, &log_initialized(&later, "notes", &[1, 2]));
    assert_eq!(shard(&later, "notes").shard.first_entry(node(3), NONE), Some(entry.clone()));
    assert_eq!((entry.index, entry.term), (Index(1), Term(1)));
    assert_eq!(pending_voters(&later, "notes"), nodes(&[3]));
    let all = after(&later, &log_initialized(&later, "notes", &[3]));
    assert_eq!(pending_voters(&all, "notes"), nodes(&[]));
}

/// `{a, b, c}` bootstrap the log, it moves to `{a, d, e}`, and b and c are placed again. If they
/// could rewrite the first entry, they would be two of its three voters and elect a second leader.
#[test]
fn voters_placed_again_cannot_form_a_second_quorum() {
    let initial =
        after(&cluster(&["a", "b", "c", "d", "e"]), &create(&rules(&[("notes", "a b c")])));
    let first = shard(&initial, "notes").shard.bootstrap.clone().unwrap().first;
    // The leader reports only itself, although b and c hold the log too.
    let initial = after(&initial, &log_initialized(&initial, "notes", &[1]));
    let moved = after(&initial, &configure(&rules(&[("notes", "a d e")])));
    let placed_again = after(&moved, &configure(&rules(&[("notes", "a b c")])));
    let pending = pending_voters(&placed_again, "notes");
    let can_elect = Quorum::of(&first).is_met(|id| pending.contains(&id));
    assert!(!can_elect, "{pending:?} could elect a leader");
    assert_eq!(pending, nodes(&[]));
}

#[test]
fn removed_or_replaced_voter_never_initializes_the_log_again() {
    let config = with_new_shard(&["a", "b", "c"]);
    let config = after(&config, &log_initialized(&config, "notes", &[1]));
    let removed = after(&config, &remove(2, RemoveReason::Unreachable));
    let rejoined = after(&removed, &join(2, "b"));
    assert_eq!(pending_voters(&rejoined, "notes"), nodes(&[3]));
    let wiped = after(&after(&config, &away(3)), &join(9, "c"));
    assert_eq!(pending_voters(&wiped, "notes"), nodes(&[2]));
}

#[test]
fn replaying_old_versions_initializes_nothing_twice() {
    let config = with_new_shard(&["a", "b", "c"]);
    let to_initialize = config.logs_to_initialize(node(2), NONE);
    assert_eq!(to_initialize.iter().map(|(log, _)| *log).collect::<Vec<_>>(), [LogId(1), LogId(2)]);
    // The node has deleted its copies after a move, and replays the version that created them.
    assert_eq!(config.logs_to_initialize(node(2), config.version), []);
    // A shard created since then is still initialized.
    let later = after(&config, &add_shard("late", &on("+")));
    let later = after(&later, &away(1));
    let to_initialize = later.logs_to_initialize(node(2), config.version);
    assert_eq!(to_initialize.iter().map(|(log, _)| *log).collect::<Vec<_>>(), [LogId(3)]);
    assert_eq!(later.logs_to_initialize(node(9), NONE), [], "the node is not an initial voter");
}

#[test]
fn removed_voter_stays_pending_if_the_log_cannot_start_without_it() {
    // a is the tie-breaker of {a, b}. It crashes before writing anything and is removed.
    let config = with_new_shard(&["a", "b"]);
    let removed = after(&config, &remove(1, RemoveReason::Unreachable));
    assert_eq!(pending_voters(&removed, "notes"), nodes(&[1, 2]), "b alone is no quorum");
    let rejoined = after(&removed, &join(1, "a"));
    assert_eq!(pending_voters(&rejoined, "notes"), nodes(&[1, 2]));
    // Once the log has had a leader, a is no longer needed.
    let with_leader = after(&removed, &log_initialized(&removed, "notes", &[2]));
    assert_eq!(pending_voters(&with_leader, "notes"), nodes(&[]));
}

#[test]
fn unplaced_voter_stays_pending_in_case_another_fails() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a b c")])));
    let moved = after(&config, &configure(&rules(&[("notes", "a")])));
    let removed = after(&moved, &remove(3, RemoveReason::Unreachable));
    assert_eq!(pending_voters(&removed, "notes"), nodes(&[1, 2, 3]));
}

#[test]
fn shard_added_later_uses_the_current_servers_as_initial_voters() {
    let config = after(&cluster(&["a", "b"]), &create(&DatabaseRules::default()));
    let config = after(&after(&config, &join(3, "c")), &add_shard("notes", &on("+")));
    assert_eq!(pending_voters(&config, "notes"), nodes(&[1, 2, 3]));
    assert_eq!(pending_voters(&config, "main"), nodes(&[1, 2]));
}

#[test]
fn initialized_log_is_never_bootstrapped_again() {
    let config = with_new_shard(&["a", "b"]);
    let config = after(&config, &log_initialized(&config, "notes", &[1, 2]));
    let config = after(&config, &join(3, "c"));
    let config = after(&config, &remove(1, RemoveReason::Unreachable));
    // The last holder returns with an empty disk.
    let config = after(&after(&config, &away(2)), &join(9, "b"));
    assert_eq!(pending_voters(&config, "notes"), nodes(&[]));
    assert_eq!(shard(&config, "notes").preferred_leader(), None);
}

#[test]
fn recovery_makes_the_survivor_sole_voter_of_its_uninitialized_logs() {
    let shards = rules(&[("both", "a b"), ("held", "a b"), ("other", "a c")]);
    let config = after(&cluster(&["a", "b", "c"]), &create(&shards));
    let config = after(&config, &log_initialized(&config, "held", &[2]));
    let command = ConfigCommand::Recover { cluster: ClusterId(7), survivor: node(2) };
    let recovered = after(&config, &command);
    let both = shard(&recovered, "both").shard.bootstrap.clone().unwrap();
    assert_eq!((both.first.incoming.voters, both.pending_voters), (nodes(&[2]), nodes(&[2])));
    assert_eq!((both.first.version, both.led), (recovered.version, false));
    let held = shard(&recovered, "held").shard;
    assert_eq!(held.bootstrap, None, "the survivor already holds the log");
    let other = shard(&recovered, "other").shard;
    assert_eq!(other.bootstrap, None, "a server without the shard never bootstraps it");
    assert_eq!(other.copies.len(), 0);
    assert_eq!(recovered.owner_slots, [node(2)]);
    assert_eq!((logs(&config), config.last_log), (logs(&recovered), recovered.last_log));
}
