//! A shard's log is bootstrapped exactly once, by its initial voters.

use super::*;
use crate::ids::{Index, Term};

/// The nodes that may write the first entry of a shard's log.
fn pending_voters(config: &Configuration, name: &str) -> BTreeSet<NodeId> {
    let shard = shard(config, name).shard;
    (1..20).map(NodeId).filter(|id| shard.first_entry(*id).is_some()).collect()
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
    assert_eq!(shard(&config, "notes").shard.first_entry(node(2)), None);
}

#[test]
fn every_voter_writes_the_same_first_entry() {
    let config = with_new_shard(&["a", "b", "c"]);
    let entry = shard(&config, "notes").shard.first_entry(node(1)).unwrap();
    let later = after(&after(&config, &join(4, "d")), &away(1));
    let later = after(&later, &log_initialized(&later, "notes", &[1, 2]));
    assert_eq!(shard(&later, "notes").shard.first_entry(node(3)), Some(entry.clone()));
    assert_eq!((entry.index, entry.term), (Index(1), Term(1)));
    assert_eq!(pending_voters(&later, "notes"), nodes(&[3]));
    let all = after(&later, &log_initialized(&later, "notes", &[3]));
    assert_eq!(pending_voters(&all, "notes"), nodes(&[]));
}

/// With b lost, a cannot commit the exclusion of c unless c starts the log and votes.
#[test]
fn voter_may_start_the_log_until_the_leader_has_excluded_it() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a b c")])));
    let config = after(&config, &log_initialized(&config, "notes", &[1, 2]));
    let moved = after(&config, &configure(&rules(&[("notes", "a")])));
    let removed = after(&moved, &remove(3, RemoveReason::Unreachable));
    assert_eq!(pending_voters(&removed, "notes"), nodes(&[3]));
    let excluded = after(&removed, &log_initialized(&removed, "notes", &[3]));
    assert_eq!(pending_voters(&after(&excluded, &join(3, "c")), "notes"), nodes(&[]));
}

fn restart(config: &Configuration) -> ConfigCommand {
    ConfigCommand::RestartShards(vec![shard(config, "notes").shard.log])
}

/// A new shard on a and b, whose tie-breaker a has returned with an empty disk.
fn with_wiped_tie_breaker() -> Configuration {
    after(&after(&with_new_shard(&["a", "b"]), &away(1)), &join(9, "a"))
}

#[test]
fn shard_that_starts_again_cannot_start_under_its_former_log_id() {
    let config = with_wiped_tie_breaker();
    let restarted = after(&config, &restart(&config));
    assert_eq!(pending_voters(&restarted, "notes"), nodes(&[2, 9]));
    let late = refused(&restarted, &log_initialized(&config, "notes", &[1]));
    assert!(matches!(late, Rejection::UnknownLog { .. }), "{late}");
}

#[test]
fn shard_that_may_have_accepted_a_write_never_starts_again() {
    let config = with_wiped_tie_breaker();
    let started = after(&config, &log_initialized(&config, "notes", &[1]));
    assert_unchanged(&started, &restart(&config));
    let recovered = Configuration { cluster: ClusterId(7), ..config.clone() };
    assert_unchanged(&recovered, &restart(&config));
}

#[test]
fn shard_does_not_start_again_on_fewer_voters_than_it_should_have() {
    let static_servers = cluster_of(&["a", "b"], Defaults::default());
    let config = after(&after(&static_servers, &create(&rules(&[("notes", "a b")]))), &away(1));
    assert_unchanged(&config, &restart(&config));
}

#[test]
fn shard_has_a_last_copy_only_once_it_has_started() {
    let config = after(&with_new_shard(&["a", "b"]), &away(2));
    let removal =
        ConfigCommand::Operator { node: node(1), name: None, change: OperatorChange::Remove };
    assert!(config.check_last_copy(&removal).is_ok());
    let started = after(&config, &log_initialized(&config, "notes", &[1]));
    assert!(matches!(started.check_last_copy(&removal), Err(Rejection::LastCopy { .. })));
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
fn recovery_of_the_cluster_changes_no_first_membership() {
    let shards = rules(&[("both", "a b"), ("held", "a b"), ("other", "a c")]);
    let config = after(&cluster(&["a", "b", "c"]), &create(&shards));
    let config = after(&config, &log_initialized(&config, "held", &[2]));
    let command = ConfigCommand::Recover { cluster: ClusterId(7), survivors: [node(2)].into() };
    let recovered = after(&config, &command);
    let both = shard(&recovered, "both").shard.bootstrap.clone().unwrap();
    assert_eq!(Some(both), shard(&config, "both").shard.bootstrap);
    let held = shard(&recovered, "held").shard;
    assert_eq!(held.first_entry(node(2)), None, "the survivor already holds the log");
    let other = shard(&recovered, "other").shard;
    assert_eq!(other.copies.len(), 0);
    assert_eq!(recovered.owner_slots, [node(2)]);
    assert_eq!((logs(&config), config.last_log), (logs(&recovered), recovered.last_log));
}
