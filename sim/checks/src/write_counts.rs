//! Checks the write counts and marks by which nodes recognize an outdated data directory.
//!
//! A missing count or mark does harm only if a directory is then restored, and its node takes part in
//! just the wrong election. These checks report the omission itself.

use std::collections::BTreeMap;

use quorate_node::raft::{Body, Message};
use quorate_node::wire::{ClusterPacket, Packet};
use quorate_node::{NodeId, PeerRecord, StorageOp};

use crate::disk::Directory;
use crate::outcome::{CheckResult, ensure};

fn write_count_in(op: &StorageOp) -> Option<u64> {
    if let StorageOp::WriteCount(count) = op { Some(*count) } else { None }
}

/// Checks a batch before `directory` has seen any of it. Reports `promise-not-counted` if it stores
/// a new vote or entries without raising the write count.
pub fn check_batch(directory: &Directory, ops: &[StorageOp]) -> CheckResult {
    let is_promise = |op: &&StorageOp| match op {
        StorageOp::HardState { log, state } => {
            let before = directory.written(*log).map(|log| (log.hard.term, log.hard.vote));
            state.vote.is_some() && before != Some((state.term, state.vote))
        }
        StorageOp::Snapshot { reset, .. } => *reset,
        op => matches!(op, StorageOp::Append { .. }),
    };
    let Some(promise) = ops.iter().find(is_promise) else { return Ok(()) };
    let before = directory.pending_ops().find_map(write_count_in);
    let before = before.unwrap_or(directory.durable.write_count);
    let after = ops.iter().rev().find_map(write_count_in);
    ensure(after > Some(before), "promise-not-counted", || {
        format!("{:?} stores {promise:?}, but its write count stays {before}", directory.node)
    })
}

/// Checks a packet of `node`, which has been told that the write count `synced` is durable. Reports
/// `promise-without-count` if it has a vote or an acknowledgement, but a lower count.
pub fn check_packet(node: NodeId, synced: u64, packet: &Packet) -> CheckResult {
    let is_promise = |message: &Message| {
        matches!(message.body, Body::VoteReply { granted: true, .. } | Body::Appended { .. })
    };
    let (writes, has_promise) = match packet {
        Packet::Cluster(ClusterPacket::Raft { writes, message, .. }) => {
            (*writes, is_promise(message))
        }
        Packet::Cluster(ClusterPacket::Logs { writes, messages, .. }) => {
            (*writes, messages.iter().any(|(_, message)| is_promise(message)))
        }
        _ => return Ok(()),
    };
    ensure(!has_promise || writes >= synced, "promise-without-count", || {
        format!("{node:?} has synced write {synced}, but sends {packet:?}")
    })
}

/// The highest write count that a process has heard of each other node, and has yet to store.
#[derive(Default, Debug)]
pub struct HeardCounts(BTreeMap<NodeId, u64>);

impl HeardCounts {
    /// Notes that the directory of `node` has reached the count `writes`.
    pub fn hear(&mut self, node: NodeId, writes: u64) {
        let known = self.0.entry(node).or_default();
        *known = writes.max(*known);
    }

    /// Checks the process on `directory` after it has sent its keepalives. Reports `mark-not-stored`
    /// unless it has submitted all that it has heard, or still waits for such a write.
    pub fn check_stored(&mut self, directory: &Directory) -> CheckResult {
        if directory.pending_ops().any(|op| matches!(op, StorageOp::Peer { .. })) {
            return Ok(());
        }
        std::mem::take(&mut self.0).into_iter().try_for_each(|(node, writes)| {
            let record = directory.durable.peers.get(&node);
            let covers = |it: &PeerRecord| it.marks.iter().any(|mark| mark.writes >= writes);
            ensure(record.is_some_and(covers), "mark-not-stored", || {
                format!(
                    "{:?} has heard of write {writes} of {node:?}, but has stored {record:?}",
                    directory.node
                )
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::{HardState, Incarnation, LogId, PersistId, Recovered, Term, WriteMark};

    use super::*;
    use crate::disk::Batch;
    use crate::outcome::assert_violates;

    fn directory() -> Directory {
        Directory::new(Recovered { write_count: 7, ..Recovered::fresh(NodeId(1)) })
    }

    #[test]
    fn detects_a_vote_that_does_not_raise_the_write_count() {
        let state = HardState { term: Term(2), vote: Some(NodeId(2)), ..HardState::default() };
        let vote = StorageOp::HardState { log: LogId::CONFIGURATION, state };
        let check =
            |count| check_batch(&directory(), &[vote.clone(), StorageOp::WriteCount(count)]);
        check(8).expect("the count rises");
        assert_violates(check(7), "promise-not-counted");
        assert_violates(check_batch(&directory(), &[vote]), "promise-not-counted");
    }

    #[test]
    fn detects_a_mark_that_is_neither_stored_nor_being_written() {
        let marks = vec![WriteMark { incarnation: Incarnation::new(1, 1), writes: 5 }];
        let op = StorageOp::Peer {
            peer: NodeId(2),
            record: PeerRecord { marks, ..PeerRecord::default() },
        };
        let (mut directory, mut heard) = (directory(), HeardCounts::default());
        heard.hear(NodeId(2), 5);
        directory.enqueue(Batch { id: PersistId(1), ops: vec![op] });
        heard.check_stored(&directory).expect("the write is in flight");
        directory.sync();
        heard.check_stored(&directory).expect("the mark is durable");
        heard.hear(NodeId(2), 6);
        assert_violates(heard.check_stored(&directory), "mark-not-stored");
    }
}
