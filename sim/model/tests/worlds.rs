//! Searches the small worlds exhaustively, and verifies that the checker reports failures.

use quorate_model::{Cluster, Invariant, SearchOptions, World, search};

fn check(name: &str) {
    let world = World::named(name).expect("the world exists");
    let threads = std::thread::available_parallelism().expect("the number of cores is known");
    let options = SearchOptions { threads, ..SearchOptions::default() };
    let outcome = search(Cluster::new(world), options, |_, _| {});
    println!("{}", outcome.line(world));
    assert!(outcome.passed() && outcome.complete, "{}", outcome.problems());
    assert!(outcome.unique > 10, "world {name} has suspiciously few states");
}

#[test]
fn two_campaigns_for_one_term_elect_at_most_one_leader() {
    check("contention");
}

#[test]
fn self_removal_from_two_voters_is_safe() {
    check("two-removal");
}

#[test]
fn crash_before_sync_loses_nothing_committed() {
    check("two-crash");
}

#[test]
fn crashed_voter_votes_once_per_term() {
    check("vote");
}

#[test]
fn learner_is_never_counted() {
    check("learner");
}

#[test]
fn diverged_logs_converge_safely() {
    check("diverged");
}

#[test]
fn entry_survives_a_leader_change() {
    check("replication-1");
}

/// Raft cannot survive disks that lose writes reported as durable, so the checker must find a
/// violation.
#[test]
fn lying_disks_are_detected() {
    let world = World::named("two-crash").unwrap();
    let outcome = search(Cluster::with_lying_disks(world), SearchOptions::default(), |_, _| {});
    let (violation, steps) = outcome.violation.expect("a committed entry is lost");
    assert_eq!(violation.invariant, Invariant::CommittedStays, "{}", violation.detail);
    assert!(!outcome.complete && steps.len() < 20, "{} steps", steps.len());
}

/// A search fails if it does not reach an expected coverage mark.
#[test]
fn missed_mark_is_reported() {
    let mut world = World::named("contention").unwrap().clone();
    world.expected = &[quorate_model::Mark::ChangeDone];
    let outcome = search(Cluster::new(&world), SearchOptions::default(), |_, _| {});
    assert!(outcome.complete && !outcome.passed());
    assert!(outcome.problems().contains("NOT REACHED: a change of membership done"));
}
