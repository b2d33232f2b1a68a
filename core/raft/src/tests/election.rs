//! Election tests, including known pitfalls of Raft implementations.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

fn vote(term: u64, last: u64, transfer: bool) -> Message {
    let body = Body::Vote { last_index: Index(last), last_term: Term(2), transfer };
    Message { term: Term(term), body }
}

#[test]
fn pre_vote_changes_no_state() {
    let mut net = Net::of(&[A, B, C]);
    net.advance_clock(1000);
    let waits_until = net.raft(B).next_timeout();
    net.timeout(A);
    net.deliver(A, B);
    assert!(matches!(net.wire(B, A)[..], [Body::PreVoteReply { granted: true, .. }]));
    let deadline = net.raft(B).next_timeout();
    assert_eq!(deadline, waits_until, "a pre-vote must not reset the election timer");
    for node in [A, B] {
        assert_eq!((net.raft(node).term(), net.raft(node).vote()), (Term(1), None));
        assert_eq!(net.unwritten(node), 0);
    }
    // So b can still grant another pre-vote, and vote for that node.
    net.timeout(C);
    net.deliver(C, B);
    net.deliver(B, C);
    net.persist(C);
    net.deliver_all(C, B);
    assert_eq!((net.raft(B).term(), net.raft(B).vote()), (Term(2), Some(C)));
}

#[test]
fn pre_vote_replies_do_not_count_as_votes() {
    let mut net = Net::of(&[A, B, C]);
    net.campaign(A);
    net.deliver(A, B);
    net.deliver(B, A);
    net.persist(A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::Candidate, Term(2)));
    // Deliver c's late pre-vote reply, and others with various terms.
    net.deliver(A, C);
    net.deliver(C, A);
    for (term, next) in [(1, 2), (2, 2), (2, 3), (1, 3)] {
        let body = Body::PreVoteReply { next: Term(next), granted: true };
        net.inject(C, A, Message { term: Term(term), body });
    }
    assert_eq!(net.raft(A).role(), Role::Candidate);
}

#[test]
fn vote_does_not_count_as_a_pre_vote() {
    let mut net = Net::of(&[A, B, C, D, E]);
    let deliver = |net: &mut Net, from, term, body| {
        net.inject(from, A, Message { term: Term(term), body });
    };
    let grant = |next| Body::PreVoteReply { next: Term(next), granted: true };
    net.campaign(A);
    deliver(&mut net, B, 1, grant(2));
    deliver(&mut net, C, 1, grant(2));
    net.persist(A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::Candidate, Term(2)));
    net.timeout(A);
    deliver(&mut net, B, 2, grant(3));
    assert_eq!(net.raft(A).role(), Role::PreCandidate);
    // Now a has two pre-votes for term 3 and two votes in term 2, which must not be combined.
    deliver(&mut net, C, 2, Body::VoteReply { granted: true, silence_ms: None, has_locks: false });
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::PreCandidate, Term(2)));
}

/// Node a has campaigned in term 2 and timed out into a new pre-vote. Node b is still persisting
/// its vote for a, and c is down.
fn with_slow_vote() -> Net {
    let mut net = Net::of(&[A, B, C]);
    net.crash(C, 0);
    net.campaign(A);
    net.deliver(A, B);
    net.deliver(B, A);
    net.persist(A);
    net.deliver(A, B);
    assert_eq!((net.raft(B).term(), net.raft(B).vote()), (Term(2), Some(A)));
    net.timeout(A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::PreCandidate, Term(2)));
    net
}

#[test]
fn slow_vote_still_counts_in_its_term() {
    let mut net = with_slow_vote();
    net.persist(B);
    net.deliver(B, A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::Leader, Term(2)));
}

#[test]
fn votes_from_before_a_restart_are_ignored() {
    let mut net = with_slow_vote();
    // The node may have led in that term, and lost the entries that it appended.
    net.reboot(A);
    net.timeout(A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::PreCandidate, Term(2)));
    for voter in [B, C] {
        net.inject(
            voter,
            A,
            Message {
                term: Term(2),
                body: Body::VoteReply { granted: true, silence_ms: None, has_locks: false },
            },
        );
    }
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::PreCandidate, Term(2)));
}

#[test]
fn follower_in_a_higher_term_responds_to_a_stale_leader() {
    // Node c reached a higher term while isolated. Without a response, the leader would send to it
    // forever and be ignored forever.
    for probe in ["heartbeat", "append", "install"] {
        let mut net = Net::with_leader(&[A, B, C], &[]);
        net.isolate(C);
        net.with(C, |raft, now| {
            raft.leader_heard = None;
            raft.become_follower(now, Term(7));
        });
        while net.persist(C) {}
        net.cut.clear();
        match probe {
            "heartbeat" => net.tick(A),
            "append" => drop(net.propose(A, "x").unwrap()),
            _ => {
                let snapshot = net.raft(A).snapshot().clone();
                let term = net.raft(A).term();
                net.inject(
                    A,
                    C,
                    Message { term, body: Body::Install { snapshot: Box::new(snapshot) } },
                );
            }
        }
        net.advance_clock(HEARTBEAT_MS);
        if probe == "heartbeat" {
            net.tick(A);
        }
        net.round_trip(A, C);
        assert_eq!((net.raft(A).term(), net.raft(A).role()), (Term(7), Role::Follower), "{probe}");
        net.run(3000);
        let leader = net.leader().expect("a new leader is elected");
        assert!(net.raft(leader).term() > Term(7));
        assert_eq!(net.raft(C).leader(), Some(leader), "{probe}");
    }
}

#[test]
fn rejected_pre_vote_teaches_the_current_term() {
    let mut net = Net::of(&[A, B, C]);
    net.isolate(C);
    net.elect(A);
    net.crash(A, 0);
    net.heal();
    assert!(net.raft(C).term() < net.raft(B).term());
    net.timeout(C);
    net.round_trip(C, B);
    assert_eq!(net.raft(C).term(), net.raft(B).term());
    net.run(3000);
    assert_eq!(net.leader(), Some(B), "the node with the longer log must win");
}

#[test]
fn returning_node_does_not_disrupt_the_leader() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    net.isolate(C);
    net.run(10_000);
    assert!(net.raft(C).campaigns() > 10);
    assert_eq!(net.raft(C).term(), term, "pre-votes must not raise the term");
    net.heal();
    net.run(3000);
    assert_eq!((net.leader(), net.raft(A).term()), (Some(A), term));
    assert_eq!(net.raft(C).leader(), Some(A));
}

#[test]
fn vote_request_is_ignored_during_the_leaders_lease() {
    reaches!(DisruptionIgnored);
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    net.run(1000);
    for node in [A, B] {
        net.inject(C, node, vote(9, 5, false));
        assert_eq!(net.raft(node).term(), term);
        assert_eq!(net.unwritten(node), 0);
    }
    // It is granted during a leadership transfer, and after the lease has expired.
    net.inject(C, B, vote(9, 5, true));
    assert_eq!((net.raft(B).term(), net.raft(B).vote()), (Term(9), Some(C)));
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.advance_clock(ELECTION_MIN_MS);
    net.inject(C, B, vote(9, 5, false));
    assert_eq!(net.raft(B).vote(), Some(C));
}

#[test]
fn node_that_cannot_receive_does_not_livelock_elections() {
    // Node d can send but not receive, so it campaigns forever.
    let mut net = Net::with_leader(&[A, B, C, D, E], &[]);
    for other in [A, B, C, E] {
        net.cut_one_way(other, D);
    }
    let term = net.raft(A).term();
    net.run(5000);
    assert!(net.raft(D).campaigns() > 5);
    let leadership = (net.leader(), net.raft(A).term());
    assert_eq!(leadership, (Some(A), term), "the leader must be undisturbed");
    net.crash(A, 0);
    for _ in 0..30 {
        // Node d campaigns more often than the other nodes time out.
        net.timeout(D);
        net.run(HEARTBEAT_MS);
    }
    let leader = net.leader().expect("a leader is elected despite d");
    let term = net.raft(leader).term();
    assert!(term <= Term(5), "too many elections: term {term}");
    net.run(5000);
    assert_eq!((net.leader(), net.raft(leader).term()), (Some(leader), term));
}

#[test]
fn leader_that_cannot_receive_is_replaced() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.cut_one_way(B, A);
    net.cut_one_way(C, A);
    net.run(5000);
    let leader = net.leader().expect("another node leads");
    assert_ne!(leader, A);
    assert!(!net.raft(A).is_leader());
    let term = net.raft(leader).term();
    net.run(5000);
    assert_eq!(net.raft(leader).term(), term);
}

#[test]
fn vote_is_repeated_only_for_the_same_candidate() {
    let mut net = Net::of(&[A, B, C]);
    net.advance_clock(1000);
    let last_reply = |net: &Net, to| net.wire(B, to).last().cloned();
    let request = vote(5, 1, false);
    net.inject(A, B, request.clone());
    net.persist(B);
    for round in 0..3 {
        net.inject(C, B, request.clone());
        assert_eq!(
            last_reply(&net, C),
            Some(Body::VoteReply { granted: false, silence_ms: None, has_locks: false }),
            "round {round}"
        );
        net.inject(A, B, request.clone());
        assert_eq!(
            last_reply(&net, A),
            Some(Body::VoteReply { granted: true, silence_ms: None, has_locks: false }),
            "round {round}"
        );
        net.lose_everything();
        if round == 1 {
            // The vote also survives a restart.
            net.reboot(B);
        }
    }
    assert_eq!(net.host(B).disk().hard_state.vote, Some(A));
}

#[test]
fn candidate_with_an_outdated_log_gets_no_vote() {
    let mut net = Net::of(&[A, B, C]);
    net.isolate(C);
    net.elect(A);
    net.crash(A, 0);
    net.heal();
    net.advance_clock(1000);
    let term = net.raft(B).term().0 + 1;
    for (last_index, last_term, granted) in [(9, 1, false), (1, 2, false), (2, 2, true)] {
        let (last_index, last_term) = (Index(last_index), Term(last_term));
        let body = Body::PreVote { next: Term(term), last_index, last_term };
        net.inject(C, B, Message { term: Term(term - 1), body });
        let answer = net.wire(B, C).last().cloned();
        assert_eq!(answer, Some(Body::PreVoteReply { next: Term(term), granted }));
    }
    for (last_index, last_term, granted) in [(9, 1, false), (1, 2, false), (2, 2, true)] {
        let (last_index, last_term) = (Index(last_index), Term(last_term));
        let body = Body::Vote { last_index, last_term, transfer: false };
        net.inject(C, B, Message { term: Term(term), body });
        while net.persist(B) {}
        assert_eq!(
            net.wire(B, C).last().cloned(),
            Some(Body::VoteReply { granted, silence_ms: None, has_locks: false })
        );
    }
}

#[test]
fn node_with_a_corrupt_log_abstains() {
    reaches!(VoterAbstains);
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.replicate(A, "kept");
    net.crash(C, 0);
    net.hosts.get_mut(&C).unwrap().damage();
    net.restart(C);
    net.heal();
    net.run(2000);
    assert!(net.raft(C).abstains());
    assert_eq!(net.raft(C).leader(), Some(A), "an abstaining node still tracks the leader");
    assert!(!net.raft(A).is_active(net.now, C));
    // The node also stays silent when a restore installs a new copy.
    let at = net.raft(C).commit();
    let base = snapshot_at(net.raft(C), at);
    net.with(C, |raft, _| raft.install_copy((Generation(9), Default::default()), base));
    while net.persist(C) {}
    assert_eq!(net.wire(C, A), [], "an abstaining node must not acknowledge");
    // Without abstention, b and c could elect a leader.
    net.crash(A, 0);
    net.run(5000);
    assert_eq!(net.leader(), None);
    assert_eq!(net.raft(C).campaigns(), 0);
    assert_eq!(net.host(C).disk().hard_state.vote, Some(A), "the vote must be unchanged");
    net.restart(A);
    net.run(3000);
    assert!(net.leader().is_some());
}

#[test]
fn leader_without_a_quorum_steps_down() {
    reaches!(LeaderWithoutQuorum);
    let mut net = Net::with_leader(&[A, B, C, D], &[]);
    net.cut(A, B);
    net.cut(A, C);
    net.run(2000);
    assert!(net.raft(A).is_leader(), "half with the tie-breaker is a quorum");
    net.cut(A, D);
    net.run(2000);
    assert!(!net.raft(A).is_leader());
}

#[test]
fn lost_link_triggers_a_campaign_but_the_lease_protects_the_leader() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    net.run(1000);
    net.cut(A, B);
    net.with(B, |raft, now| raft.link_lost(now, A));
    assert!(net.raft(B).next_timeout() <= net.now + std::time::Duration::from_millis(HEARTBEAT_MS));
    net.run(200);
    assert!(net.raft(B).campaigns() > 0);
    assert_eq!((net.leader(), net.raft(A).term()), (Some(A), term));
    // If all followers lose their link, they elect a leader without waiting for the timeout.
    net.crash(A, 0);
    net.with(C, |raft, now| raft.link_lost(now, A));
    net.with(B, |raft, now| raft.link_lost(now, A));
    net.run(150);
    assert!(net.leader().is_some());
}

#[test]
fn election_timeout_grows_with_each_term_that_commits_nothing() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let timeout_ms = |net: &Net| net.raft(B).election_deadline.since(net.now).as_millis();
    let first = net.raft(B).term().0 + 1;
    for (term, factor) in (first..).zip([1, 2, 4, 4]) {
        net.advance_clock(1000);
        net.inject(C, B, vote(term, 100, true));
        let range = u128::from(ELECTION_MIN_MS) * factor..=u128::from(ELECTION_MAX_MS) * factor;
        assert!(range.contains(&timeout_ms(&net)), "term {term}: {} ms", timeout_ms(&net));
    }
}

/// The same factor for all peers.
fn paces(factor: u32) -> crate::Paces {
    paces_of(&[A, B, C, D].map(|node| (node, factor)))
}

fn paces_of(factors: &[(crate::ids::NodeId, u32)]) -> crate::Paces {
    let timeout = std::time::Duration::from_millis(ELECTION_MIN_MS);
    crate::Paces::new(timeout, factors.iter().map(|(node, factor)| (*node, timeout * *factor / 2)))
}

#[test]
fn follower_waits_longer_for_a_slow_leader_but_not_for_another_slow_voter() {
    for (of_leader, of_other, role) in [(4, 1, Role::Follower), (1, 4, Role::PreCandidate)] {
        let mut net = Net::with_leader(&[A, B, C], &[]);
        net.with(C, |raft, _| raft.set_paces(&paces_of(&[(A, of_leader), (B, of_other)])));
        net.run(1000);
        net.advance_clock(ELECTION_MAX_MS);
        net.tick(C);
        assert_eq!(net.raft(C).role(), role);
    }
}

#[test]
fn on_slow_links_a_pre_candidate_gives_way_to_a_rival_once() {
    for (pace, first_role) in [(1, Role::PreCandidate), (2, Role::Follower)] {
        let mut net = Net::with_leader(&[A, B, C], &[]);
        net.run(1000);
        net.isolate(A);
        net.with(C, |raft, _| raft.set_paces(&paces(pace)));
        for role in [first_role, Role::PreCandidate] {
            net.campaign(B);
            net.timeout(C);
            net.deliver_all(B, C);
            assert_eq!(net.raft(C).role(), role);
            net.lose_everything();
        }
    }
}

#[test]
fn pre_candidate_that_has_given_way_does_not_wait_a_whole_timeout() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.run(1000);
    net.isolate(A);
    net.with(C, |raft, _| raft.set_paces(&paces(8)));
    net.campaign(B);
    net.timeout(C);
    net.deliver_all(B, C);
    assert_eq!(net.raft(C).role(), Role::Follower);
    net.advance_clock(ELECTION_MIN_MS * 7);
    net.tick(C);
    assert_eq!(net.raft(C).role(), Role::PreCandidate);
}

#[test]
fn on_slow_links_a_woken_leader_waits_a_round_trip_for_its_first_replies() {
    for (pace, waits) in [(1, false), (4, true)] {
        let mut net = Net::with_leader(&[A, B, C], &[]);
        net.run(1000);
        net.with(A, |raft, now| {
            raft.set_paces(&paces(pace));
            raft.fall_asleep(now);
            raft.wake(now, |_| now);
        });
        net.isolate(A);
        for leads in [waits, false] {
            net.advance_clock(ELECTION_MAX_MS * 3 / 2);
            net.tick(A);
            assert_eq!(net.raft(A).is_leader(), leads, "pace {pace}");
        }
    }
}

#[test]
fn waking_on_slow_links_gives_a_silent_member_at_most_three_timeouts_in_all() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.run(1000);
    let mut heard = Time::ZERO;
    net.with(A, |raft, now| {
        raft.set_paces(&paces(4));
        raft.fall_asleep(now);
        heard = now;
    });
    net.isolate(A);
    for _ in 0..6 {
        net.advance_clock(ELECTION_MAX_MS / 2);
        net.with(A, |raft, now| raft.wake(now, |_| heard));
        net.tick(A);
        net.with(A, |raft, now| {
            if raft.is_leader() && raft.is_quiescent(now) {
                heard = raft.fall_asleep(now).1.iter().filter_map(|it| it.1).fold(heard, Time::max);
            }
        });
    }
    assert!(!net.raft(A).is_leader());
}

#[test]
fn learner_that_answers_does_not_keep_a_woken_leader_on_slow_links() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    net.run(1000);
    net.with(A, |raft, now| {
        raft.set_paces(&paces(4));
        raft.fall_asleep(now);
    });
    net.isolate(A);
    net.advance_clock(ELECTION_MAX_MS * 2);
    net.with(A, |raft, now| {
        [B, C].into_iter().for_each(|voter| raft.set_member_silent(voter, Some(Time::ZERO)));
        raft.wake(now, |_| now);
    });
    net.advance_clock(ELECTION_MAX_MS);
    net.tick(A);
    assert!(!net.raft(A).is_leader());
}
