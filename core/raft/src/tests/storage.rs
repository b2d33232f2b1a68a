//! Durability tests: write ordering, slow disks and crash recovery.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

#[test]
fn follower_with_a_slow_disk_still_answers_heartbeats() {
    // The commit index is persisted with entries, but heartbeat replies do not wait for it.
    // Otherwise two slow disks out of three would depose the leader.
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let term = net.raft(A).term();
    for number in 0..5 {
        net.propose(A, &format!("{number}")).unwrap();
        net.run_stalling(1000, &[B, C]);
    }
    assert_eq!((net.leader(), net.raft(A).term()), (Some(A), term));
    assert!(net.unwritten(B) > 0);
    assert_eq!(net.texts(A), [""; 0]);
    net.run_until_idle();
    assert_eq!(net.texts(A).len(), 5);
}

#[test]
fn held_messages_are_bounded_when_a_disk_hangs() {
    let mut net = Net::with_leader(&[A, B, C, D, E], &[]);
    // Node b enters a new term but never persists it.
    net.isolate(A);
    net.run_stalling(5_000, &[B]);
    assert!(net.unwritten(B) > 0);
    let before = net.raft(B).outbox.held().count();
    net.run_stalling(60_000, &[B]);
    let after = net.raft(B).outbox.held().count();
    assert!(after <= before + 5, "held messages grew from {before} to {after} in a minute");
}

#[test]
fn held_acks_are_deduplicated_when_a_disk_hangs() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.propose(A, "x").unwrap();
    net.run_stalling(120_000, &[B]);
    assert!(net.unwritten(B) > 0);
    let held = net.raft(B).outbox.held().count();
    assert!(held <= 2 * IN_FLIGHT_MAX + 5, "{held} messages are held");
}

#[test]
fn write_from_an_older_term_does_not_count_as_a_vote() {
    // Node a can elect itself once its vote is durable, but an older write completes first.
    let mut net = Net::of(&[A, B]);
    net.with(A, |raft, now| raft.become_follower(now, Term(4)));
    net.timeout(A);
    assert_eq!((net.raft(A).role(), net.raft(A).term()), (Role::Candidate, Term(5)));
    assert_eq!(net.host(A).writes.len(), 2);
    net.persist(A);
    assert_eq!(net.raft(A).role(), Role::Candidate, "term 4 is durable, the vote of term 5 is not");
    net.persist(A);
    assert_eq!(net.raft(A).role(), Role::Leader);
}

#[test]
fn write_from_an_older_term_does_not_mark_truncated_entries_durable() {
    // Node a leads in term 2 and slowly persists entries 3 to 5. Node b is elected and truncates
    // them while a's old batches are still in flight.
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.isolate(A);
    for text in ["3", "4", "5"] {
        net.propose(A, text).unwrap();
    }
    net.campaign(B);
    net.run_until_idle_stalling(&[A]);
    net.heal();
    net.run_until_idle_stalling(&[A]);
    assert_eq!(net.raft(A).last_index(), Index(3));
    assert!(net.unwritten(A) >= 4, "none of the writes is durable yet");
    assert!(net.wire(A, B).is_empty());
    while net.persist(A) {
        // Each completion releases held messages, which the invariant checks compare with the disk.
    }
    net.run_until_idle();
    assert_eq!(net.copies(Index(3), net.raft(B).term()), 3);
}

#[test]
fn leader_counts_itself_only_when_durable() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let index = net.propose(A, "x").unwrap();
    net.persisted_round_trip(A, B);
    assert!(net.raft(A).commit() < index, "only one of three disks has the entry");
    net.persist(A);
    assert_eq!(net.raft(A).commit(), index);
    // Two followers are a quorum without the leader.
    let index = net.propose(A, "y").unwrap();
    net.run_until_idle_stalling(&[A]);
    assert_eq!(net.raft(A).commit(), index);
    assert_ne!(net.host(A).durable_term(index), Some(net.raft(A).term()));
}

#[test]
fn entry_from_an_old_term_is_not_committed_by_counting() {
    reaches!(EarlierTermOnQuorum);
    // Figure 8 of the Raft paper. Entry 3 of term 2 reaches only b, and is large enough to be sent
    // alone.
    let mut net = Net::with_leader(&[A, B, C, D, E], &[]);
    net.isolate(A);
    net.cut.remove(&(A, B));
    let big = Bytes::from(vec![7; 2 * APPEND_BYTES_MAX]);
    net.with(A, |raft, _| raft.propose(big)).unwrap();
    net.persist(A);
    net.deliver_all(A, B);
    net.persist(B);
    net.crash(A, 0);
    net.crash(B, 0);
    // Node e leads in term 3 with a different entry 3, which it does not replicate.
    net.campaign(E);
    for _ in 0..20 {
        if net.raft(E).is_leader() {
            break;
        }
        for node in [C, D, E] {
            net.persist(node);
            net.deliver(node, E);
            net.deliver(E, node);
        }
    }
    net.persist(E);
    net.crash(E, 0);
    net.lose_everything();
    // Node b leads in term 4 and replicates the old entry to c and d, but not its own.
    net.restart(B);
    net.cut.clear();
    net.campaign(B);
    net.round_trip(B, C);
    assert_eq!(net.raft(B).term(), Term(3), "b first learns of term 3");
    net.timeout(B);
    let old = (Index(3), Term(2));
    for _ in 0..20 {
        if net.copies(old.0, old.1) == 4 {
            break;
        }
        for node in [B, C, D] {
            net.persist(node);
            net.deliver(node, B);
            if net.host(node).durable_term(old.0) == Some(old.1) {
                net.lose(B, node);
            }
            net.deliver(B, node);
        }
    }
    for node in [C, D] {
        net.deliver_all(node, B);
        net.lose(B, node);
        assert_eq!(net.raft(B).matched(node), Some(old.0));
    }
    let commit = net.raft(B).commit();
    assert_eq!(commit, Index(2), "the entry is on four of five disks but must not commit");
    // Node e can still be elected, and overwrites the entry.
    net.crash(B, 0);
    net.lose_everything();
    net.restart(E);
    net.run(3000);
    assert_eq!(net.leader(), Some(E));
    assert_eq!(net.raft(C).entry(old.0).map(|e| e.term), Some(Term(3)));
}

#[test]
fn held_messages_are_dropped_when_the_term_changes() {
    // Entry 3 of term 2 and its replacement arrive before the first write. The first
    // acknowledgement must never be sent, because it is false by the time both are durable.
    let mut net = Net::with_leader(&[A, B, C], &[]);
    let append = |term, text: &str| {
        let payload = Payload::Data(Bytes::copy_from_slice(text.as_bytes()));
        let entries = vec![Entry { index: Index(3), term: Term(term), payload }];
        let (prev_index, prev_term) = (Index(2), Term(2));
        let body = Body::Append { prev_index, prev_term, entries, commit: Index(2) };
        Message { term: Term(term), body }
    };
    net.with(B, |raft, now| {
        raft.receive(now, A, append(2, "cut off"));
        raft.receive(now, C, append(3, "kept"));
    });
    while net.persist(B) {}
    assert_eq!(net.wire(B, A), []);
    assert_eq!(net.wire(B, C), [Body::Appended { matched: Index(3) }]);
}

#[test]
fn node_recovers_from_every_prefix_of_its_pending_writes() {
    let history = || {
        // Entries 3 and 4 of term 2 reach only c. Under the new leader b, node c truncates them and
        // receives a snapshot, more entries and a membership. None of this is durable on c.
        let mut net = Net::with_leader(&[A, B, C, D, E], &[]);
        net.isolate(A);
        net.cut.remove(&(A, C));
        net.propose(A, "cut off").unwrap();
        net.propose(A, "cut off too").unwrap();
        net.deliver_all(A, C);
        net.isolate(C);
        net.campaign(B);
        net.run_until_idle_stalling(&[C]);
        let reconnect = |net: &mut Net| {
            net.cut.retain(|link| [link.0, link.1].contains(&A));
            net.with(B, |raft, now| raft.link_open(now, C));
            net.run_stalling(300, &[C]);
        };
        reconnect(&mut net);
        net.propose(B, "one").unwrap();
        net.run_stalling(300, &[C]);
        net.isolate(C);
        net.propose(B, "two").unwrap();
        net.run_until_idle_stalling(&[C]);
        net.compact(B);
        reconnect(&mut net);
        net.propose(B, "three").unwrap();
        net.change(B, change(&[B, C, D, E], &[A], 2)).unwrap();
        net.run_stalling(300, &[C]);
        net.compact(C);
        net
    };
    let writes = history().unwritten(C);
    assert!(writes >= 8, "too few pending writes to cover all cases: {writes}");
    for survive in 0..=writes {
        let mut net = history();
        let state = net.host(B).state;
        net.crash(C, survive);
        net.restart(C);
        net.heal();
        net.run(3000);
        let leader = net.leader().expect("a leader");
        assert_eq!(net.raft(C).commit(), net.raft(leader).commit(), "after {survive} of {writes}");
        assert_eq!(net.host(C).state, net.host(leader).state);
        assert!(net.checks.was_applied(state), "a committed entry was lost");
        assert!(net.raft(C).membership().learners.contains(&A));
    }
}

#[test]
fn restart_of_all_nodes_loses_nothing_committed() {
    let mut net = Net::with_leader(&[A, B, C], &[D]);
    for number in 0..10 {
        net.replicate(A, &format!("{number}"));
        if number % 4 == 0 {
            net.compact(A);
        }
    }
    net.propose(A, "not committed").unwrap();
    let state = net.host(A).state;
    net.restart_all();
    net.run(3000);
    let leader = net.leader().expect("a leader");
    assert!(net.checks.was_applied(state));
    for node in [A, B, C, D] {
        assert_eq!(net.host(node).state, net.host(leader).state);
    }
}

#[test]
fn bootstrap_node_is_elected_from_its_initial_log() {
    let (hard_state, entries) =
        Raft::bootstrap_log(A, Bytes::from_static(b"config"), ConfigVersion(1));
    let mut net = Net::with_membership(membership(&[A], &[]), 1);
    net.crash(A, 0);
    let disk = &mut net.hosts.get_mut(&A).unwrap().disk;
    disk.apply(&StorageOp::Append { log: LogId::CONFIGURATION, entries });
    disk.apply(&StorageOp::HardState { log: LogId::CONFIGURATION, state: hard_state });
    net.restart(A);
    assert_eq!(net.texts(A), ["config"]);
    net.run(10);
    assert!(net.raft(A).is_established_leader());
    assert_eq!(net.raft(A).term(), Term(2));
}

#[test]
fn acks_from_before_a_restart_count_only_when_repeated() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.run_until_idle();
    net.cut(A, C);
    net.cut(B, C);
    let last = net.propose(A, "acknowledged").unwrap();
    net.run_until_idle_stalling(&[A]);
    assert_eq!(net.raft(A).matched(B), Some(last));
    // Roll back b's disk to before the acknowledged entry.
    net.crash(B, 0);
    let log = net.hosts.get_mut(&B).unwrap().disk.logs.get_mut(&LogId::CONFIGURATION).unwrap();
    assert_eq!(log.entries.pop().map(|entry| entry.index), Some(last));
    net.with(A, |raft, _| raft.restarted(B));
    while net.persist(A) {}
    assert!(net.raft(A).commit() < last, "only the leader has the entry");
    net.restart(B);
    net.with(A, |raft, now| raft.link_open(now, B));
    net.run_until_idle();
    assert_eq!((net.raft(A).matched(B), net.raft(A).commit()), (Some(last), last));
}
