//! Liveness tests: the cluster must resume progress by itself after each kind of failure.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

#[test]
fn pre_vote_from_a_lower_term_counts() {
    // Node b was promoted but does not know it, so it never campaigns. Node a campaigned and its
    // request to b was lost, which leaves a in term 3 and b in term 2.
    let mut net = Net::with_leader(&[C, A], &[B]);
    net.cut(C, B);
    net.cut(A, B);
    net.reconfigure(C, change(&[A, B, C], &[], 2));
    net.crash(C, 0);
    net.heal();
    net.campaign(A);
    net.round_trip(A, B);
    net.persist(A);
    net.lose_everything();
    assert_eq!((net.raft(A).term(), net.raft(A).role()), (Term(3), Role::Candidate));
    assert_eq!(net.raft(B).term(), Term(2));
    assert!(!net.raft(B).membership().is_voter(B));

    net.run(3000);
    assert_eq!(net.leader(), Some(A));
    assert!(net.raft(B).membership().is_voter(B));
}

#[test]
fn self_removal_completes_after_a_partition() {
    // Thesis, section 4.2.2: a server must still campaign while its removal is uncommitted. Here b
    // needs a's vote under the joint membership, and a must refuse it because its own log is
    // longer.
    let mut net = Net::with_leader(&[A, B], &[]);
    net.change(A, change(&[B], &[], 2)).unwrap();
    net.run_until_idle_stalling(&[A]);
    net.cut(A, B);
    net.persist(A);
    assert!(!net.raft(A).membership().is_joint() && !net.raft(A).membership().is_voter(A));
    assert!(net.raft(B).membership().is_joint());
    net.run(3000);
    assert_eq!(net.leader(), None);

    net.heal();
    net.run(3000);
    assert_eq!(net.leader(), Some(B));
    let expected = Membership { version: ConfigVersion(2), ..membership(&[B], &[]) };
    assert_eq!(*net.raft(B).membership(), expected);
}

#[test]
fn self_removal_completes_after_a_crash() {
    let mut net = Net::with_leader(&[A, B], &[]);
    net.change(A, change(&[B], &[A], 2)).unwrap();
    net.run_until_idle_stalling(&[A]);
    net.cut(A, B);
    net.persist(A);
    net.persist(A);
    net.crash(A, 0);
    assert!(net.host(A).disk().entries.last().unwrap().index > net.raft(B).last_index());
    net.restart(A);
    net.heal();
    net.run(3000);
    assert_eq!(net.leader(), Some(B));
    assert!(!net.raft(B).membership().is_joint());
    assert_eq!(net.raft(A).role(), Role::Follower);
    assert_eq!(net.raft(A).commit(), net.raft(B).commit());
}

#[test]
fn restarting_tie_breaker_does_not_disrupt_the_other_voter() {
    let mut net = Net::with_leader(&[A, B], &[]);
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    net.run_until_idle();
    let term = net.raft(B).term();
    net.reboot(A);
    net.heal();
    net.with(B, |raft, now| raft.link_open(now, A));
    net.run(3000);
    assert_eq!((net.leader(), net.raft(B).term()), (Some(B), term));
}

#[test]
fn tie_breaker_of_two_is_elected_alone() {
    let mut net = Net::with_leader(&[A, B], &[]);
    net.crash(B, 0);
    net.reboot(A);
    net.run(ELECTION_MAX_MS + 10);
    assert_eq!(net.leader(), Some(A));
}

#[test]
fn sole_voter_leads_immediately_after_restart() {
    let mut net = Net::with_leader(&[A], &[]);
    net.reboot(A);
    net.run(5);
    assert_eq!(net.leader(), Some(A));
}

/// Performs single disk writes and deliveries in a fixed order, stopping after `steps`. Returns
/// `false` if the network went idle first.
fn take_steps(net: &mut Net, mut steps: usize) -> bool {
    loop {
        let mut quiet = true;
        for node in net.nodes() {
            for other in net.nodes() {
                let progressed =
                    if node == other { net.persist(node) } else { net.deliver(node, other) };
                if progressed {
                    quiet = false;
                    if steps == 0 {
                        return true;
                    }
                    steps -= 1;
                }
            }
        }
        if quiet {
            return false;
        }
    }
}

/// Has leader `A` change the voters to `to`, and crashes it after each possible number of steps.
fn crash_at_each_step(voters: &[NodeId], learners: &[NodeId], to: &[NodeId], restarts: bool) {
    for steps in 0.. {
        let mut net = Net::with_leader(voters, learners);
        let old = net.raft(A).membership().clone();
        net.change(A, change(to, &[], 2)).unwrap();
        let more = take_steps(&mut net, steps);
        net.crash(A, steps % 3);
        if restarts {
            net.restart(A);
        }
        net.run(4000);
        let leader = net.leader().unwrap_or_else(|| panic!("no leader after step {steps}"));
        let raft = net.raft(leader);
        let new = Membership { version: ConfigVersion(2), ..membership(to, &[]) };
        assert!(*raft.membership() == old || *raft.membership() == new, "after step {steps}");
        assert!(raft.membership_index() <= raft.commit(), "after step {steps}");
        assert!(raft.membership().is_voter(leader), "after step {steps}");
        for voter in raft.membership().voters() {
            let behind = net.is_up(voter) && net.raft(voter).commit() < raft.commit();
            assert!(!behind, "{voter:?} after step {steps}");
        }
        if !more {
            assert!(steps > 10 && *raft.membership() == new);
            return;
        }
    }
}

#[test]
fn change_completes_or_reverts_after_a_leader_crash() {
    crash_at_each_step(&[A, B, C], &[D], &[B, C, D], false);
    crash_at_each_step(&[A, B, C], &[D], &[B, A, C, D], false);
    crash_at_each_step(&[A, B, C, D], &[], &[B, C, D], false);
}

#[test]
fn change_completes_or_reverts_after_a_leader_restart() {
    crash_at_each_step(&[A, B], &[], &[B], true);
    crash_at_each_step(&[A, B], &[C], &[C], true);
    crash_at_each_step(&[A, B], &[C, D], &[C, D], true);
    crash_at_each_step(&[A], &[B], &[B, A], true);
}

#[test]
fn removed_node_that_keeps_campaigning_is_harmless() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.reconfigure(A, change(&[A, B], &[], 2));
    let term = net.raft(A).term();
    assert!(net.raft(C).membership().is_joint(), "c never receives the entry that removes it");
    net.run(10_000);
    assert!(net.raft(C).campaigns() > 5);
    assert_eq!((net.leader(), net.raft(A).term()), (Some(A), term));
    // It cannot win even without a leader, because its log lacks the final membership.
    net.crash(A, 0);
    net.run(10_000);
    assert_eq!(net.leader(), None);
    net.restart(A);
    net.run(3000);
    assert_ne!(net.leader(), Some(C));
    assert!(net.leader().is_some());
}

#[test]
fn unresponsive_learners_block_nothing() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.reconfigure(A, change(&[A, B, C], &[D, E], 2));
    for number in 0..20 {
        let index = net.propose(A, &format!("{number}")).unwrap();
        net.run(100);
        assert!(net.raft(A).commit() >= index);
    }
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    net.run_until_idle();
    assert_eq!(net.leader(), Some(B));
    let next = net.change(B, change(&[B, A], &[D, E], 3));
    assert!(next.is_ok());
    net.run_until_idle();
    assert!(!net.raft(B).membership().is_joint());
}

#[test]
fn demoted_leader_steps_down_and_keeps_replicating() {
    reaches!(LeaderNoLongerVoter);
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.change(A, change(&[B, C], &[A], 2)).unwrap();
    net.run(1000);
    let leader = net.leader().expect("another node leads");
    assert_ne!(leader, A);
    net.propose(leader, "x").unwrap();
    net.run(200);
    assert_eq!(net.texts(A), ["x"]);
    let campaigns = net.raft(A).campaigns();
    net.crash(B, 0);
    net.crash(C, 0);
    net.run(5000);
    assert_eq!(net.raft(A).campaigns(), campaigns);
}

#[test]
fn paused_leader_does_not_step_down() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    net.advance_clock(10_000);
    net.with(A, |raft, now| {
        raft.paused(now);
        raft.tick(now);
    });
    net.run_until_idle();
    net.run(2000);
    assert_eq!((net.leader(), net.raft(A).term()), (Some(A), term));
}
