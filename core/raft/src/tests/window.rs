//! Tests of logs that keep only recent entries in memory and read older ones from disk.

use super::super::*;
use super::net::*;
use crate::marks::reaches;
use crate::storage::Window;

/// A network led by `A` in which nodes keep two entries in memory and send two at a time.
fn with_small_window(voters: &[NodeId]) -> Net {
    let mut net = Net::of(voters);
    net.snapshot_data = SnapshotData::External;
    net.limits.window = Window { entries_max: 2, bytes_max: usize::MAX };
    net.limits.append_count_max = 2;
    net.restart_all();
    net.elect(A);
    net
}

fn propose(net: &mut Net, count: usize) -> Index {
    for number in 0..count {
        net.replicate(A, &format!("entry {number}"));
    }
    net.raft(A).last_index()
}

/// Like [`with_small_window`], but `C` lacks ten entries and has just been reconnected.
fn with_lagging_follower() -> Net {
    let mut net = with_small_window(&[A, B, C]);
    net.isolate(C);
    propose(&mut net, 10);
    net.lose_everything();
    net.heal();
    net
}

/// Runs the network until `A` issues a disk read.
fn run_until_disk_read(net: &mut Net) -> LogRead {
    for _ in 0..100 {
        if let Some(read) = net.host(A).pending_reads.front() {
            return *read;
        }
        for node in net.nodes() {
            net.persist(node);
            net.round_trip(node, A);
        }
        net.advance_clock(5);
        net.tick(A);
    }
    panic!("no disk read was issued");
}

#[test]
fn old_entries_are_evicted_but_their_terms_are_kept() {
    let mut net = with_small_window(&[A, B, C]);
    let last = propose(&mut net, 50);
    net.run(10);
    for node in [A, B, C] {
        let raft = net.raft(node);
        let in_memory = (1..=last.0).filter(|i| raft.entry(Index(*i)).is_some()).count();
        assert_eq!(in_memory, 2, "{node:?}");
        let terms: Vec<_> = (1..=last.0).map(|i| raft.term_at(Index(i))).collect();
        let disk: Vec<_> = (1..=last.0).map(|i| net.host(node).durable_term(Index(i))).collect();
        assert_eq!(terms, disk);
    }
    assert_eq!(net.texts(C).len(), 50);
}

#[test]
fn non_durable_or_uncommitted_entries_stay_in_memory() {
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 4);
    net.isolate(A);
    for number in 0..20 {
        net.propose(A, &format!("{number}")).unwrap();
    }
    let (commit, last) = (net.raft(A).commit(), net.raft(A).last_index());
    let in_memory =
        |net: &Net| (commit.0 + 1..=last.0).all(|i| net.raft(A).entry(Index(i)).is_some());
    assert!(in_memory(&net), "neither durable nor committed");
    while net.persist(A) {}
    assert!(in_memory(&net), "durable, and not committed");
    // The entries commit on the followers while A's own disk is slow.
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 4);
    for number in 0..20 {
        net.propose(A, &format!("{number}")).unwrap();
    }
    net.run_until_idle_stalling(&[A]);
    assert_eq!(net.raft(A).commit(), last);
    assert!(in_memory(&net), "committed, and not durable here");
    net.run_until_idle();
    net.with(A, |_, _| ());
    assert!(net.raft(A).entry(commit.next()).is_none());
}

#[test]
fn follower_behind_the_window_catches_up_from_disk() {
    let mut net = with_lagging_follower();
    let before = net.raft(C).last_index();
    assert!(net.raft(A).entry(before.next()).is_none());
    let read = run_until_disk_read(&mut net);
    assert_eq!((read.from, read.to), (before.next(), Index(before.0 + 3)));
    assert_eq!(net.host(A).pending_reads.len(), 1, "one read at a time");
    net.run(300);
    assert_eq!(net.raft(C).last_index(), net.raft(A).last_index());
    assert_eq!(net.texts(C), net.texts(A));
    assert_eq!(net.raft(C).snapshot_needed(), None);
}

#[test]
fn reads_for_an_unresponsive_member_are_bounded() {
    let mut net = with_small_window(&[A, B, C]);
    net.isolate(C);
    propose(&mut net, 100);
    net.lose_everything();
    net.heal();
    run_until_disk_read(&mut net);
    net.deliver_all(C, A);
    let mut reads = 0;
    while net.complete_read(A) {
        reads += 1;
    }
    assert_eq!(reads, 8, "the in-flight limit for entries read from disk");
    net.run(300);
    assert_eq!(net.raft(C).last_index(), net.raft(A).last_index());
}

#[test]
fn read_completed_after_losing_leadership_is_ignored() {
    let mut net = with_lagging_follower();
    run_until_disk_read(&mut net);
    net.isolate(A);
    net.campaign(B);
    net.run_until_idle_stalling(&[]);
    assert_eq!(net.leader(), Some(B));
    net.heal();
    net.run(300);
    assert!(!net.raft(A).is_leader());
    // The read is issued in one term and completes when A leads again in a later one.
    let mut net = with_lagging_follower();
    let read = run_until_disk_read(&mut net);
    let delayed = std::mem::take(&mut net.hosts.get_mut(&A).unwrap().pending_reads);
    let higher = net.raft(A).term().next();
    net.with(A, |raft, now| raft.become_follower(now, higher));
    net.elect(A);
    assert!(net.raft(A).term() > higher);
    net.run(200);
    let pending = net.host(A).pending_reads.len();
    assert_eq!(pending, 0, "no second read for C while the first is in flight");
    assert!(net.raft(C).last_index() < net.raft(A).last_index());
    net.hosts.get_mut(&A).unwrap().pending_reads = delayed;
    assert_eq!(net.host(A).pending_reads.front(), Some(&read));
    net.run(300);
    assert_eq!(net.raft(C).last_index(), net.raft(A).last_index());
}

#[test]
fn read_from_before_a_compaction_or_truncation_is_ignored() {
    // After a compaction, C is sent the snapshot position.
    let mut net = with_lagging_follower();
    run_until_disk_read(&mut net);
    net.compact(A);
    let base = net.raft(A).snapshot().index;
    net.run(300);
    assert_eq!(net.raft(C).snapshot_needed(), Some(base));
    assert!(net.raft(C).last_index() < base);
    // After a truncation, the read returns an entry that has been overwritten.
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 6);
    let raft = net.hosts.get_mut(&A).unwrap().raft.as_mut().unwrap();
    let id = {
        raft.fetch(Index(2), 1000);
        raft.next_read().expect("a read was issued").id
    };
    raft.fetches.log_changed();
    let data = Payload::Data(Bytes::from_static(b"of another history"));
    let entries = vec![Entry { index: Index(2), term: Term(1), payload: data }];
    raft.log_read(Time::from_millis(9000), id, Ok(entries));
    assert_eq!(raft.take_fetched(), None);
    assert_eq!(raft.take_unreadable(), None);
}

#[test]
fn read_result_is_cut_at_the_first_term_mismatch() {
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 6);
    let raft = net.hosts.get_mut(&A).unwrap().raft.as_mut().unwrap();
    raft.fetch(Index(3), 1000);
    let id = raft.next_read().expect("a read was issued").id;
    let entry = |index, term| Entry { index: Index(index), term, payload: Payload::Empty };
    let term = raft.term();
    let entries = vec![entry(3, term), entry(4, term), entry(5, Term(1)), entry(6, term)];
    raft.log_read(Time::from_millis(9000), id, Ok(entries));
    let taken = raft.take_fetched().expect("a result is available").expect("readable");
    assert_eq!(taken.iter().map(|e| e.index.0).collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn unreadable_entry_falls_back_to_a_snapshot() {
    reaches!(EntryUnreadable);
    let mut net = with_lagging_follower();
    let last = net.raft(A).last_index();
    let read = run_until_disk_read(&mut net);
    let lost = read.from.next();
    net.fail_read(A, lost);
    net.run(300);
    assert_eq!(net.host(A).unreadable, [lost], "reported once");
    assert_eq!(net.raft(C).snapshot_needed(), Some(lost));
    assert!(net.raft(C).last_index() < lost, "nothing was acknowledged");
    assert!(net.raft(A).is_leader() && !net.raft(A).abstains());
    net.copies = true;
    net.run(300);
    assert_eq!(net.raft(C).last_index(), last);
    assert_eq!(net.host(C).state, net.host(A).state);
    // A durable entry that is missing from the store is treated as unreadable.
    let mut net = with_lagging_follower();
    let read = run_until_disk_read(&mut net);
    net.with(A, |raft, now| raft.log_read(now, read.id, Ok(Vec::new())));
    assert_eq!(net.host(A).unreadable, [read.from]);
}

#[test]
fn unreadable_empty_and_membership_entries_are_reconstructed() {
    reaches!(EntryRebuilt);
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 3);
    net.reconfigure(A, change(&[B, A, C], &[], 2));
    net.elect(B);
    net.elect(A);
    propose(&mut net, 4);
    let written = net.host(A).disk().entries.clone();
    let first_in_memory = net.raft(A).log.window_start();
    let mut kinds = [0; 3];
    for entry in written.iter().filter(|entry| entry.index < first_in_memory) {
        let index = entry.index;
        let raft = net.hosts.get_mut(&A).unwrap().raft.as_mut().unwrap();
        raft.fetch(index, 1000);
        let id = raft.next_read().expect("a read was issued").id;
        raft.log_read(Time::from_millis(9000), id, Err(UnreadableEntry { index }));
        let result = raft.take_fetched().expect("a result is available");
        let reported = raft.take_unreadable();
        assert_eq!(reported, Some(index), "the entry must be reported even if it is reconstructed");
        match entry.payload {
            Payload::Data(_) => assert!(result.is_err(), "{index}"),
            Payload::Empty | Payload::Membership(_) => {
                assert_eq!(
                    result.expect("the entry is reconstructed"),
                    std::slice::from_ref(entry)
                );
            }
        }
        kinds[match entry.payload {
            Payload::Data(_) => 0,
            Payload::Empty => 1,
            Payload::Membership(_) => 2,
        }] += 1;
    }
    assert!(kinds.iter().all(|count| *count > 0), "{kinds:?}");
}

#[test]
fn restart_recovers_terms_and_memberships_of_unloaded_entries() {
    let mut net = with_small_window(&[A, B, C]);
    propose(&mut net, 5);
    net.reconfigure(A, change(&[B, A, C], &[], 2));
    net.elect(B);
    net.with(B, |raft, _| raft.propose(Bytes::from_static(b"of b"))).unwrap();
    net.run_until_idle();
    net.elect(A);
    let last = propose(&mut net, 5);
    let expected: Vec<_> = (1..=last.0).map(|i| net.raft(A).term_at(Index(i))).collect();
    let memberships: Vec<_> =
        (1..=last.0).map(|i| net.raft(A).membership_at(Index(i)).clone()).collect();
    net.restart_all();
    for node in [A, B, C] {
        let raft = net.raft(node);
        let terms: Vec<_> = (1..=last.0).map(|i| raft.term_at(Index(i))).collect();
        assert_eq!(terms, expected, "{node:?}");
        let recovered: Vec<_> =
            (1..=last.0).map(|i| raft.membership_at(Index(i)).clone()).collect();
        assert_eq!(recovered, memberships, "{node:?}");
        let count = (1..=last.0).filter(|i| raft.entry(Index(*i)).is_some()).count();
        assert!(count <= 3, "{node:?} holds {count} entries");
    }
    net.run(3000);
    assert!(net.leader().is_some());
    assert_eq!(net.texts(C).len(), 11);
}

#[test]
fn lagging_member_catches_up_from_disk_after_a_full_restart() {
    let mut net = with_lagging_follower();
    net.crash(C, 0);
    for node in [A, B] {
        net.reboot(node);
    }
    net.run(2000);
    net.restart(C);
    net.run(2000);
    let leader = net.leader().expect("a leader");
    assert_eq!(net.raft(C).commit(), net.raft(leader).commit());
    assert_eq!(net.host(C).state, net.host(leader).state);
}

#[test]
fn match_hint_from_term_runs_equals_a_linear_scan() {
    let entry = |index: u64, term| Entry { index: Index(index), term, payload: Payload::Empty };
    let terms = [2, 2, 3, 3, 3, 5, 8, 8].map(Term);
    let base = Snapshot { index: Index(10), term: Term(2), ..Snapshot::default() };
    let entries: Vec<Entry> = (11..).zip(terms).map(|(i, t)| entry(i, t)).collect();
    let log = Log::new(base, crate::storage::UnloadedEntries::default(), entries);
    for index in 0..25 {
        for term in 0..10 {
            let mut at = Index(index).min(log.last_index());
            while at > Index(10) && log.term_at(at).is_some_and(|held| held > Term(term)) {
                at = at.previous();
            }
            let at = at.max(Index(10));
            let expected = (at, log.term_at(at).unwrap());
            let found = log.find_possible_match(Index(index), Term(term));
            assert_eq!(found, expected, "{index} {term}");
        }
    }
}

#[test]
fn membership_before_known_history_is_the_oldest_known() {
    let sole = |voter| Membership::single_voter(voter, crate::ids::ConfigVersion(1));
    let base = |index, voter| Snapshot {
        index: Index(index),
        term: Term(1),
        membership: sole(voter),
        ..Snapshot::default()
    };
    let mut log =
        log::Log::new(base(57, A), crate::storage::UnloadedEntries::default(), Vec::new());
    for (index, payload) in [(58, Payload::Membership(sole(C))), (59, Payload::Empty)] {
        log.push(Entry { index: Index(index), term: Term(1), payload });
    }
    log.compact(base(59, C), Limits::default().past_memberships_max);
    assert_eq!(*log.membership_at(Index(59)), sole(C));
    assert_eq!(*log.membership_at(Index(57)), sole(A));
    // Before the start of the log, as after a snapshot transfer, the current membership must not be
    // assumed.
    assert_eq!(*log.membership_at(Index(56)), sole(A));
}
