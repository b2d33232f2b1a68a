//! Tests of leadership transfer: choosing a transferee, catching it up and timing out.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

fn transfer(net: &mut Net, from: NodeId, to: NodeId) -> Result<(), TransferError> {
    net.with(from, |raft, now| raft.transfer(now, to))
}

#[test]
fn transfer_needs_no_election_timeout() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.run(1000);
    let term = net.raft(A).term();
    transfer(&mut net, A, C).unwrap();
    net.run_until_idle();
    assert_eq!((net.leader(), net.raft(C).term()), (Some(C), term.next()));
    assert!(net.raft(C).is_established_leader());
    assert!(!net.raft(A).is_leader());
    assert_eq!(transfer(&mut net, A, B), Err(TransferError::NotLeader));
}

#[test]
fn lagging_target_catches_up_first() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.isolate(C);
    for number in 0..5 {
        net.replicate(A, &format!("{number}"));
    }
    net.heal();
    transfer(&mut net, A, C).unwrap();
    assert!(!net.wire(A, C).contains(&Body::TimeoutNow));
    net.run_until_idle();
    assert_eq!(net.leader(), Some(C));
    assert_eq!(net.texts(C).len(), 5);
}

#[test]
fn proposals_are_rejected_until_the_transfer_times_out() {
    reaches!(TransferTimedOut);
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.cut(A, C);
    transfer(&mut net, A, C).unwrap();
    assert_eq!(net.propose(A, "x"), Err(ProposeError::Transferring));
    net.run(ELECTION_MIN_MS);
    assert_eq!(net.propose(A, "x"), Err(ProposeError::Transferring));
    net.run(ELECTION_MAX_MS);
    assert!(net.raft(A).is_leader() && !net.raft(A).is_transferring());
    assert!(net.propose(A, "x").is_ok());
}

#[test]
fn timeout_now_is_accepted_only_from_the_current_leader() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    let term = net.raft(A).term();
    net.inject(C, B, Message { term, body: Body::TimeoutNow });
    net.inject(A, B, Message { term: Term(1), body: Body::TimeoutNow });
    net.inject(A, D, Message { term, body: Body::TimeoutNow });
    assert_eq!((net.raft(B).term(), net.raft(D).term()), (term, term));
    net.inject(A, B, Message { term, body: Body::TimeoutNow });
    assert_eq!(net.raft(B).role(), Role::Candidate);
}

#[test]
fn best_transferee_is_active_and_most_up_to_date() {
    let mut net = Net::with_leader(&[A, B, C, D], &[E]);
    assert_eq!(net.raft(A).best_transferee(net.now, |_| true), Some(B), "the lowest ID wins a tie");
    net.cut(A, B);
    net.replicate(A, "x");
    assert_eq!(net.raft(A).best_transferee(net.now, |_| true), Some(C));
    net.isolate(A);
    net.advance_clock(2000);
    assert_eq!(net.raft(A).best_transferee(net.now, |_| true), None);
}
