//! Tests of entries that are unreadable when a node starts.

use super::super::*;
use super::net::*;
use crate::marks::reaches;

/// `A` leads. `B` has stored two entries that no other node has received or knows to be committed,
/// and has restarted without the first of them, whose index is returned. `C` is cut off.
fn with_lost_entry() -> (Net, Index) {
    let mut net = Net::of(&[A, B, C]);
    net.snapshot_data = SnapshotData::External;
    net.restart_all();
    net.elect(A);
    net.isolate(C);
    let lost = net.propose(A, "lost").unwrap();
    net.propose(A, "intact").unwrap();
    net.deliver_all(A, B);
    while net.persist(A) || net.persist(B) {}
    net.crash(B, 0);
    net.lose_everything();
    net.hosts.get_mut(&B).unwrap().disk.logs.get_mut(&LOG).unwrap().lost.insert(lost);
    net.restart(B);
    net.with(A, |raft, _| raft.restarted(B));
    assert_eq!((net.raft(B).first_lost(), net.raft(B).last_index()), (Some(lost), lost.next()));
    (net, lost)
}

#[test]
fn lost_entry_is_fetched_again_before_it_is_acknowledged() {
    reaches!(EntryRefetched);
    let (mut net, lost) = with_lost_entry();
    let term = net.raft(A).term();
    let probe =
        Body::Append { prev_index: lost.next(), prev_term: term, entries: vec![], commit: lost };
    net.inject(A, B, Message { term, body: probe });
    let hint_index = lost.previous();
    let refusal = Body::AppendRefused { prev_index: lost.next(), hint_index, hint_term: term };
    assert_eq!(net.wire(B, A), [refusal]);
    net.run(1000);
    assert_eq!(net.raft(B).commit(), lost.next());
    assert!(net.host(B).disk().lost.is_empty());
    assert_eq!(net.host(B).state, net.host(A).state);
}

#[test]
fn node_with_a_lost_entry_neither_leads_nor_elects_a_node_that_lacks_it() {
    let (mut net, lost) = with_lost_entry();
    net.crash(A, 0);
    net.heal();
    net.run(5000);
    assert_eq!((net.leader(), net.raft(B).campaigns()), (None, 0));
    // Its vote lets a node that has the entry lead, and supply it.
    net.crash(C, 0);
    net.restart(A);
    net.run(5000);
    assert_eq!(net.leader(), Some(A));
    assert!(net.raft(B).commit() > lost && net.host(B).disk().lost.is_empty());
}

#[test]
fn lost_entry_that_the_copy_has_is_not_needed() {
    let (mut net, lost) = with_lost_entry();
    let (term, raft) = (net.raft(A).term(), net.hosts.get_mut(&B).unwrap().raft.as_mut().unwrap());
    raft.learn_committed(lost, term);
    assert_eq!((raft.first_lost(), raft.entry(lost)), (None, None));
    assert!(raft.entry(lost.next()).is_some());
}
