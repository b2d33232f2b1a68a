//! Membership change tests, including known pitfalls of Raft implementations.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

#[test]
fn change_requires_a_commit_in_the_current_term() {
    let mut net = Net::of(&[A, B, C]);
    net.campaign(A);
    net.run_until_idle_stalling(&[]);
    let learner = change(&[A, B, C], &[D], 2);
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    net.deliver_all(A, B);
    net.persist(B);
    net.persisted_round_trip(B, C);
    assert!(net.raft(B).is_leader() && !net.raft(B).is_established_leader());
    assert_eq!(net.change(B, learner.clone()), Err(ChangeError::NoOwnEntry));
    net.run_until_idle();
    assert!(net.change(B, learner).is_ok());
}

#[test]
fn membership_applies_on_append_and_reverts_on_truncation() {
    reaches!(LogTruncated, MembershipTruncated);
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    let old = net.raft(A).membership().clone();
    net.isolate(A);
    net.cut.remove(&(A, B));
    net.change(A, change(&[A, B, C, D], &[], 2)).unwrap();
    while net.persist(A) {}
    net.deliver_all(A, B);
    for node in [A, B] {
        assert!(net.raft(node).membership().is_joint(), "in effect although uncommitted");
        assert!(net.raft(node).membership_index() > net.raft(node).commit());
    }
    // Node b crashes before the entry is durable and loses it. On a it survives a restart.
    net.reboot(B);
    assert_eq!(*net.raft(B).membership(), old);
    net.reboot(A);
    assert!(net.raft(A).membership().is_joint());
    // A new leader that never saw the entry truncates it.
    net.cut(A, B);
    net.elect(C);
    net.replicate(C, "instead");
    net.heal();
    net.run(1000);
    for node in [A, B, C, D] {
        assert_eq!(*net.raft(node).membership(), old, "{node:?}");
        assert_eq!(net.raft(node).membership_index(), Index(1));
    }
    net.reboot(A);
    assert_eq!(*net.raft(A).membership(), old);
}

#[test]
fn new_leader_finishes_an_inherited_joint_change() {
    reaches!(ElectedUnderJoint);
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    net.cut(A, C);
    net.change(A, change(&[B, C, D], &[], 2)).unwrap();
    net.deliver_all(A, B);
    net.deliver_all(A, D);
    for node in [B, D] {
        while net.persist(node) {}
    }
    net.crash(A, 0);
    assert!(net.raft(B).membership().is_joint() && !net.raft(C).membership().is_joint());
    net.heal();
    net.run(3000);
    let leader = net.leader().expect("b or d leads");
    assert_ne!(leader, C);
    let expected = Membership { version: ConfigVersion(2), ..membership(&[B, C, D], &[]) };
    for node in [B, C, D] {
        assert_eq!(*net.raft(node).membership(), expected);
        assert!(net.raft(node).commit() >= net.raft(node).membership_index());
    }
}

#[test]
fn changes_are_not_interleaved() {
    let mut net = Net::with_leader(&[A, B, C], &[D, E]);
    // Rejected while a learner-only change is uncommitted.
    net.change(A, change(&[A, B, C], &[D], 2)).unwrap();
    assert_eq!(net.change(A, change(&[A, B, C, D], &[], 3)), Err(ChangeError::InProgress));
    net.run_until_idle();
    // Rejected while the membership is joint.
    net.change(A, change(&[A, B, C, D], &[], 3)).unwrap();
    let next = change(&[A, B, C], &[D], 4);
    assert_eq!(net.change(A, next.clone()), Err(ChangeError::InProgress));
    // Rejected until the final membership is committed.
    net.persist(A);
    while net.raft(A).membership().is_joint() {
        for node in [B, C, D] {
            net.persist(node);
            net.deliver(A, node);
            net.deliver(node, A);
        }
        assert!(net.change(A, next.clone()) == Err(ChangeError::InProgress));
    }
    assert!(net.raft(A).membership_index() > net.raft(A).commit());
    assert_eq!(net.change(A, next.clone()), Err(ChangeError::InProgress));
    net.run_until_idle();
    assert!(net.change(A, next).is_ok());
}

#[test]
fn learner_votes_because_it_may_have_been_promoted() {
    // {a, b} to {a, b, c}: c receives neither entry and a crashes, so b needs c's vote.
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.cut(A, C);
    net.reconfigure(A, change(&[A, B, C], &[], 2));
    net.crash(A, 0);
    assert!(!net.raft(C).membership().is_voter(C));
    net.heal();
    net.run(3000);
    assert_eq!(net.leader(), Some(B));
    assert_eq!(net.raft(C).vote(), Some(B));
}

#[test]
fn learner_survives_changes_and_never_counts() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.change(A, change(&[A, B], &[C, D], 2)).unwrap();
    net.add(D);
    net.run_until_idle();
    net.reconfigure(A, change(&[B, A], &[C, D], 3));
    for node in [A, B, C, D] {
        let membership = net.raft(node).membership();
        assert!(!membership.is_joint() && membership.learners.contains(&C));
        assert_eq!(membership.incoming, voter_set(&[B, A]));
        assert_eq!(membership.version, ConfigVersion(3));
    }
    // Node b is now the tie-breaker, so a and both learners are not a quorum.
    net.cut(A, B);
    let index = net.replicate(A, "x");
    assert_eq!(net.copies(index, net.raft(A).term()), 3);
    assert!(net.raft(A).commit() < index);
    // Learners never campaign.
    net.crash(A, 0);
    net.crash(B, 0);
    net.run(5000);
    assert_eq!((net.raft(C).campaigns(), net.raft(D).campaigns()), (0, 0));
}

#[test]
fn unreachable_or_lagging_learner_is_not_promoted() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    let promote = || change(&[A, B, C], &[], 2);
    // The learner has all entries but has not responded recently.
    net.isolate(C);
    net.run(2000);
    assert_eq!(net.change(A, promote()), Err(ChangeError::NotCaughtUp(C)));
    // The learner responds but lacks committed entries.
    net.replicate(A, "x");
    net.cut.clear();
    net.run_stalling(500, &[C]);
    assert!(net.raft(A).is_active(net.now, C));
    assert_eq!(net.change(A, promote()), Err(ChangeError::NotCaughtUp(C)));
    // The node is not a learner.
    net.add(D);
    let stranger = change(&[A, B, D], &[C], 2);
    assert_eq!(net.change(A, stranger), Err(ChangeError::NotCaughtUp(D)));
    net.run(3000);
    assert!(net.change(A, promote()).is_ok());
}

#[test]
fn learner_is_promoted_under_continuous_writes() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.run(1000);
    net.propose(A, "0").unwrap();
    net.persist(A);
    for number in 1..100 {
        // Node c is still persisting the previous entry when the next one commits.
        net.deliver_all(A, C);
        net.propose(A, &number.to_string()).unwrap();
        net.persist(A);
        net.deliver_all(A, B);
        while net.persist(B) {}
        net.deliver_all(B, A);
        while net.persist(C) {}
        net.deliver_all(C, A);
        net.advance_clock(20);
        net.tick(A);
        assert!(net.raft(A).matched(C).unwrap() < net.raft(A).commit());
        if net.change(A, change(&[A, B, C], &[], 2)).is_ok() {
            net.run_until_idle();
            assert!(net.raft(A).membership().is_voter(C) && !net.raft(A).membership().is_joint());
            return;
        }
    }
    panic!("the learner was never promoted");
}

#[test]
fn leader_commits_its_own_removal_without_counting_itself() {
    let mut net = Net::with_leader(&[A, B, C, D], &[]);
    let term = net.raft(A).term();
    net.change(A, change(&[B, C, D], &[], 2)).unwrap();
    net.persist(A);
    net.cut(A, D);
    for node in [B, C] {
        net.persisted_round_trip(A, node);
    }
    let is_voter = net.raft(A).membership().is_voter(A);
    assert!(!is_voter, "the joint entry is committed, the next appended");
    net.persist(A);
    net.lose(A, C);
    net.persisted_round_trip(A, B);
    // Nodes a and b have the entry, but only b is among the three new voters.
    assert!(net.raft(A).membership_index() > net.raft(A).commit());
    assert!(net.raft(A).is_leader());
    net.heal();
    net.run(2 * HEARTBEAT_MS);
    // Leadership is transferred, without an election timeout.
    let leader = net.leader().expect("one of the others leads");
    assert_ne!(leader, A);
    assert_eq!(net.raft(leader).term(), term.next());
    assert!(!net.raft(A).is_leader());
    net.run(2000);
    assert_eq!(net.raft(leader).term(), term.next(), "a must not disrupt the new leader");
}

#[test]
fn transfer_to_a_removed_node_or_learner_is_rejected() {
    let mut net = Net::with_leader(&[A, B, C, D], &[E]);
    let transfer = |net: &mut Net, node| net.with(A, |raft, now| raft.transfer(now, node));
    assert_eq!(transfer(&mut net, E), Err(TransferError::NotVoter));
    assert_eq!(transfer(&mut net, A), Err(TransferError::NotVoter));
    net.change(A, change(&[A, B, C], &[E], 2)).unwrap();
    assert!(net.raft(A).membership().is_joint());
    let result = transfer(&mut net, D);
    assert_eq!(result, Err(TransferError::NotVoter), "d is only in the outgoing voter set");
    net.run_until_idle();
    assert_eq!(transfer(&mut net, D), Err(TransferError::NotVoter));
    assert!(!net.raft(A).is_transferring());
    assert_eq!(transfer(&mut net, B), Ok(()));
}

#[test]
fn change_is_rejected_during_a_transfer() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.cut(A, B);
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    let refused = net.change(A, change(&[A, B, C], &[D], 2));
    assert_eq!(refused, Err(ChangeError::Transferring));
}

#[test]
fn moving_an_absent_tie_breaker_does_not_split_the_cluster() {
    let mut net = Net::with_leader(&[A, B, C, D], &[]);
    net.isolate(A);
    net.elect(B);
    net.change(B, change(&[B, A, C, D], &[], 2)).unwrap();
    net.cut(B, D);
    net.run_until_idle();
    let is_joint = net.raft(B).membership().is_joint();
    assert!(is_joint, "b and c are half of the old voters, without the tie-breaker");
    net.cut.retain(|(from, to)| [*from, *to].contains(&A));
    net.with(B, |raft, now| raft.link_open(now, D));
    net.run_until_idle();
    assert_eq!(net.raft(B).membership().incoming, voter_set(&[B, A, C, D]));
    // Split two against two. Node a still believes that it is the tie-breaker, and can reach d.
    net.heal();
    for (one, other) in [(A, B), (A, C), (D, B), (D, C)] {
        net.cut(one, other);
    }
    net.run(5000);
    assert_eq!(net.leader(), Some(B));
    assert!(!net.raft(A).is_leader() && !net.raft(D).is_leader());
    let index = net.propose(B, "decided").unwrap();
    net.run(1000);
    assert!(net.raft(B).commit() >= index);
}

#[test]
fn absent_tie_breaker_of_two_cannot_be_moved() {
    let mut net = Net::with_leader(&[A, B], &[]);
    net.crash(A, 0);
    net.run(5000);
    assert_eq!(net.leader(), None, "b alone is not a quorum");
    let refused = net.change(B, change(&[B, A], &[], 2));
    assert_eq!(refused, Err(ChangeError::NotLeader));
}

#[test]
fn change_with_an_older_config_version_is_rejected() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    net.reconfigure(A, change(&[A, B, C], &[], 5));
    let older = net.change(A, change(&[A, B], &[], 4));
    let (requested, current) = (ConfigVersion(4), ConfigVersion(5));
    assert_eq!(older, Err(ChangeError::OldVersion { requested, current }));
    // One version may need several changes.
    assert!(net.change(A, change(&[A, B], &[], 5)).is_ok());
    net.run_until_idle();
    // A new leader enforces the inherited version too.
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    net.run_until_idle();
    let older = net.change(B, change(&[A], &[], 3));
    let requested = ConfigVersion(3);
    assert_eq!(older, Err(ChangeError::OldVersion { requested, current }));
}

#[test]
fn malformed_change_is_rejected() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    let mut invalid = change(&[], &[D], 2);
    assert_eq!(net.change(A, invalid.clone()), Err(ChangeError::Malformed));
    invalid.voter_set = VoterSet { tie_breaker: Some(D), ..voter_set(&[A, B, C]) };
    assert_eq!(net.change(A, invalid), Err(ChangeError::Malformed));
    let overlapping = change(&[A, B, C], &[C, D], 2);
    assert_eq!(net.change(A, overlapping), Err(ChangeError::Malformed));
    assert_eq!(net.change(B, change(&[A, B], &[], 2)), Err(ChangeError::NotLeader));
}

#[test]
fn joint_consensus_needs_both_voter_sets() {
    // {a*, b} to {b*, c} with a leading: a and c are not a quorum of the new set, but a and b are.
    for (helper, enough) in [(C, false), (B, true)] {
        let mut net = Net::with_leader(&[A, B], &[C]);
        net.change(A, change(&[B, C], &[], 2)).unwrap();
        while net.persist(A) {}
        net.deliver_all(A, helper);
        while net.persist(helper) {}
        net.deliver_all(helper, A);
        assert_eq!(!net.raft(A).membership().is_joint(), enough, "with {helper:?}");
    }
}

#[test]
fn only_learner_changes_skip_joint_consensus() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.add(D);
    net.change(A, change(&[A, B, C], &[D], 2)).unwrap();
    assert!(!net.raft(A).membership().is_joint());
    net.run_until_idle();
    net.change(A, change(&[B, A, C], &[D], 3)).unwrap();
    assert!(net.raft(A).membership().is_joint(), "moving the tie-breaker requires joint consensus");
}
