//! Tests of logs with external snapshot data. A follower acknowledges nothing that its copy lacks.

use super::net::*;
use crate::ids::Generation;
use crate::marks::reaches;
use crate::*;

/// A network led by `A` in which the given node needs entries that `A` has compacted.
fn with_lagging_node(lagging: NodeId) -> Net {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.crash(lagging, 0);
    net.snapshot_data = SnapshotData::External;
    net.restart(lagging);
    net.run_until_idle();
    net.isolate(lagging);
    for text in ["one", "two", "three"] {
        net.propose(A, text).unwrap();
    }
    net.run_until_idle();
    net.compact(A);
    net.heal();
    net.run(1000);
    net
}

#[test]
fn snapshot_without_data_is_not_acknowledged() {
    let mut net = with_lagging_node(C);
    let base = net.raft(A).snapshot().clone();
    let last_index = net.raft(C).last_index();
    assert!(last_index < base.index);
    assert_eq!(net.raft(C).snapshot_needed(), Some(base.index));
    assert_eq!(net.raft(A).matched(C), Some(last_index), "nothing more was acknowledged");
    // With B isolated, A cannot commit, because C acknowledges nothing.
    net.isolate(B);
    let index = net.propose(A, "four").unwrap();
    net.run(5000);
    assert!(net.raft(A).commit() < index);
    assert_eq!(net.raft(C).last_index(), last_index);
}

#[test]
fn installed_copy_is_acknowledged_only_once_durable() {
    reaches!(SnapshotRequired);
    let mut net = with_lagging_node(C);
    let base = net.raft(A).snapshot().clone();
    net.lose_everything();
    net.with(C, |raft, _| raft.install_copy((Generation(2), Default::default()), base.clone()));
    assert!(net.wire(C, A).is_empty(), "no acknowledgement before the record is durable");
    assert_eq!(net.raft(C).snapshot_needed(), None);
    net.run(3000);
    assert_eq!(net.raft(C).commit(), net.raft(A).commit());
    assert_eq!(net.host(C).disk().copy, Some(Generation(2)));
    assert_eq!(net.host(C).disk().snapshot, base);
    let index = net.replicate(A, "four");
    assert_eq!(net.raft(C).last_index(), index);
}

#[test]
fn crash_during_install_never_leaves_the_log_ahead_of_the_copy() {
    for survive in 0..=2 {
        let mut net = with_lagging_node(C);
        let base = net.raft(A).snapshot().clone();
        net.lose_everything();
        net.with(C, |raft, _| raft.install_copy((Generation(2), Default::default()), base.clone()));
        net.crash(C, survive);
        let disk = net.host(C).disk();
        assert!(disk.copy == Some(Generation(2)) || disk.snapshot.index < base.index, "{disk:?}");
    }
}

#[test]
fn copy_within_the_log_keeps_later_entries() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.snapshot_data = SnapshotData::External;
    net.reboot(C);
    net.run_until_idle();
    for text in ["one", "two", "three"] {
        net.replicate(A, text);
    }
    let last = net.raft(C).last_index();
    let base = snapshot_at(net.raft(C), last.previous());
    net.with(C, |raft, _| raft.install_copy((Generation(5), Default::default()), base));
    net.run_until_idle();
    assert_eq!(net.raft(C).last_index(), last);
    assert_eq!(net.host(C).disk().entries.last().unwrap().index, last);
    assert_eq!(net.host(C).disk().copy, Some(Generation(5)));
}

#[test]
fn copy_from_a_later_term_advances_the_term() {
    let mut net = with_lagging_node(C);
    net.isolate(C);
    net.with(A, |raft, now| raft.become_follower(now, Term(9)));
    net.elect(A);
    net.replicate(A, "of a later term");
    net.compact(A);
    let base = net.raft(A).snapshot().clone();
    assert!(net.raft(C).term() < base.term);
    net.with(C, |raft, _| raft.install_copy((Generation(2), Default::default()), base.clone()));
    assert_eq!((net.raft(C).term(), net.raft(C).vote()), (base.term, None));
    while net.persist(C) {}
    assert_eq!(net.host(C).disk().hard_state.term, base.term);
    // The node's term is never below that of its last entry.
    net.timeout(C);
    assert!(net.raft(C).last_index() == base.index && net.raft(C).term() >= base.term);
}

/// A network led by `A` in which every node uses external snapshot data.
fn all_external() -> Net {
    let mut net = Net::of(&[A, B, C]);
    net.snapshot_data = SnapshotData::External;
    for node in [A, B, C] {
        net.reboot(node);
    }
    net.elect(A);
    net.run(100);
    net
}

/// The entry count and commit index of each append in flight from the leader to `node`.
fn appends(net: &Net, node: NodeId) -> Vec<(usize, Index)> {
    let appends = |body: &Body| match body {
        Body::Append { entries, commit, .. } => Some((entries.len(), *commit)),
        _ => None,
    };
    net.wire(A, node).iter().filter_map(appends).collect()
}

#[test]
fn next_entry_carries_the_commit_index() {
    let mut net = all_external();
    let first = net.replicate(A, "one");
    assert_eq!(net.raft(A).commit(), first);
    assert!(net.raft(B).commit() < first, "the commit index gets no message of its own");
    net.propose(A, "two").unwrap();
    assert_eq!(appends(&net, B), [(1, first)]);
    net.run_until_idle();
    assert_eq!(net.raft(B).commit(), first);
}

#[test]
fn commit_index_is_sent_once_after_a_delay_when_idle() {
    let mut net = all_external();
    let index = net.replicate(A, "one");
    assert_eq!(net.raft(A).next_timeout(), net.now + COMMIT_NOTIFY_DELAY);
    net.advance_clock(1);
    net.tick(A);
    assert_eq!(appends(&net, B), []);
    net.advance_clock(1);
    net.tick(A);
    assert_eq!((appends(&net, B), appends(&net, C)), (vec![(0, index)], vec![(0, index)]));
    net.run_until_idle();
    assert_eq!((net.raft(B).commit(), net.raft(C).commit()), (index, index));
    assert!(net.raft(A).next_timeout() > net.now + COMMIT_NOTIFY_DELAY);
    net.advance_clock(2);
    net.tick(A);
    assert_eq!(appends(&net, B), []);
}
