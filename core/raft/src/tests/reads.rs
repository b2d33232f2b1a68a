//! Tests of linearizable reads with the read index protocol.

use super::super::*;
use super::net::*;

fn read(net: &mut Net, node: NodeId, token: u64) -> Result<(), ReadError> {
    net.with(node, |raft, now| raft.read(now, token))
}

#[test]
fn read_waits_for_a_quorum_and_returns_the_commit_index() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    let index = net.replicate(A, "x");
    read(&mut net, A, 7).unwrap();
    net.round_trip(A, D);
    assert_eq!(net.host(A).reads, [], "a learner must not confirm a read");
    net.round_trip(A, B);
    assert_eq!(net.host(A).reads, [(7, index)]);
}

#[test]
fn reply_to_an_earlier_heartbeat_confirms_no_read() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.advance_clock(HEARTBEAT_MS);
    net.tick(A);
    net.deliver_all(A, B);
    read(&mut net, A, 7).unwrap();
    net.lose(A, B);
    net.deliver_all(B, A);
    assert_eq!(net.host(A).reads, []);
}

#[test]
fn heartbeat_from_an_earlier_term_confirms_no_read() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    read(&mut net, A, 7).unwrap();
    net.lose_everything();
    let round = net.raft(A).next_round().unwrap() - 1;
    let body = Body::Heartbeat { commit: Index::ZERO, round, has_locks: false };
    net.inject(A, B, Message { term: Term(term.0 - 1), body });
    net.deliver_all(B, A);
    assert_eq!(net.host(A).reads, []);
    // A reply that names a round which has not begun.
    net.inject(B, A, Message { term, body: Body::HeartbeatReply { round: round + 100 } });
    assert_eq!(net.host(A).reads, []);
}

#[test]
fn read_requires_a_commit_in_the_current_term() {
    let mut net = Net::of(&[A, B, C]);
    assert_eq!(read(&mut net, A, 1), Err(ReadError::NotLeader));
    net.campaign(A);
    while !net.raft(A).is_leader() {
        net.persist(A);
        net.persist(B);
        net.round_trip(A, B);
    }
    assert_eq!(read(&mut net, A, 2), Err(ReadError::NoOwnEntry));
    net.run_until_idle();
    assert_eq!(read(&mut net, A, 3), Ok(()));
}

#[test]
fn joint_membership_confirms_a_read_with_both_sets() {
    let mut net = Net::with_leader(&[A, B, C], &[D, E]);
    // {a, b, c} to {c, d, e}: the membership stays joint while d and e do not persist.
    net.change(A, change(&[C, D, E], &[], 2)).unwrap();
    net.run_until_idle_stalling(&[D, E]);
    assert!(net.raft(A).membership().is_joint());
    read(&mut net, A, 7).unwrap();
    net.round_trip(A, B);
    net.round_trip(A, C);
    assert_eq!(net.host(A).reads, [], "a quorum of the old set is not enough");
    net.round_trip(A, D);
    assert_eq!(net.host(A).reads.len(), 1);
    net.run_until_idle_stalling(&[D, E]);
    read(&mut net, A, 8).unwrap();
    net.round_trip(A, D);
    net.round_trip(A, E);
    assert_eq!(net.host(A).reads.len(), 1, "a quorum of the new set is not enough");
    net.round_trip(A, B);
    assert_eq!(net.host(A).reads.len(), 2);
}

#[test]
fn deposed_leader_serves_no_read() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.isolate(A);
    net.elect(B);
    net.replicate(B, "later");
    assert!(net.raft(A).is_leader(), "a does not know that it was deposed");
    read(&mut net, A, 7).unwrap();
    net.run_until_idle();
    net.heal();
    net.run(3000);
    assert_eq!(net.host(A).reads, []);
    assert_eq!(read(&mut net, A, 8), Err(ReadError::NotLeader));
}

#[test]
fn leader_that_is_a_quorum_alone_confirms_reads_itself() {
    for voters in [&[A, B][..], &[A]] {
        let mut net = Net::with_leader(voters, &[]);
        if voters.len() > 1 {
            net.isolate(A);
        }
        read(&mut net, A, 7).unwrap();
        assert_eq!(net.host(A).reads.len(), 1);
    }
}

#[test]
fn pending_reads_are_bounded() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.isolate(A);
    let accepted = (0..5000).take_while(|token| read(&mut net, A, *token).is_ok()).count();
    assert_eq!(accepted, 4096);
    assert_eq!(read(&mut net, A, 9), Err(ReadError::Busy));
}
