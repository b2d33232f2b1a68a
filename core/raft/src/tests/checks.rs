//! Raft safety invariants, checked on a [`super::net::Net`] after every step.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::super::*;
use super::net::Host;

/// The history that the invariants are checked against.
#[derive(Default)]
pub(super) struct Checks {
    leaders: BTreeMap<Term, NodeId>,
    /// Every entry ever written, with the term of its predecessor.
    entries: BTreeMap<(Index, Term), (Entry, Option<Term>)>,
    /// The state hash after each index, which must be equal on all nodes.
    states: BTreeMap<Index, u64>,
    commits: BTreeMap<NodeId, (Term, Index)>,
}

impl Checks {
    /// Records the initial entry that all disks start with.
    pub(super) fn record_initial_entry(&mut self, entry: &Entry) {
        self.entries.insert((entry.index, entry.term), (entry.clone(), None));
    }

    /// Folds an entry into the state hash, with FNV-1a.
    pub(super) fn fold(state: u64, entry: &Entry) -> u64 {
        let text = format!("{entry:?}");
        text.bytes().fold(state ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    }

    /// Encodes a state hash as snapshot data.
    pub(super) fn snapshot_data(state: u64) -> Bytes {
        Bytes::copy_from_slice(&state.to_be_bytes())
    }

    /// Decodes the state hash from a snapshot.
    pub(super) fn state_of(snapshot: &Snapshot) -> u64 {
        u64::from_be_bytes(snapshot.data.as_ref().try_into().expect("eight bytes"))
    }

    /// Checks log matching: an index and term identify one entry and one history before it.
    pub(super) fn check_written(&mut self, ops: &[StorageOp]) {
        for op in ops {
            let StorageOp::Append { entries, .. } = op else { continue };
            let mut before = None;
            for entry in entries {
                let key = (entry.index, entry.term);
                let (known, known_before) =
                    self.entries.entry(key).or_insert_with(|| (entry.clone(), before));
                assert_eq!(known, entry, "two different entries have the same index and term");
                if let (Some(known), Some(current)) = (&known_before, before) {
                    assert_eq!(*known, current, "two histories before {key:?}");
                }
                *known_before = known_before.or(before);
                before = Some(entry.term);
            }
        }
    }

    /// Checks state machine safety: all nodes have the same state at an index.
    pub(super) fn check_applied(&mut self, index: Index, state: u64) {
        let known = *self.states.entry(index).or_insert(state);
        assert_eq!(known, state, "two states at {index}: a committed entry was lost");
    }

    /// The state hash at an index that some node has applied.
    pub(super) fn state_at(&self, index: Index) -> u64 {
        *self.states.get(&index).expect("only committed entries are compacted")
    }

    /// Whether `state` was the state at some index.
    pub(super) fn was_applied(&self, state: u64) -> bool {
        self.states.values().any(|known| *known == state)
    }

    /// Checks that term, vote and commit index never regress on disk, and that a commit index is
    /// not durable before its entries.
    pub(super) fn check_durable(&self, host: &Host, op: &StorageOp) {
        let StorageOp::HardState { state, .. } = op else { return };
        let known = host.disk().hard_state;
        assert!(state.term >= known.term, "the term decreased on disk");
        if state.term == known.term && known.vote.is_some() {
            assert_eq!(state.vote, known.vote, "the vote changed within a term on disk");
        }
        assert!(state.commit >= known.commit, "the commit index decreased on disk");
        let log = host.disk();
        let last = log.entries.last().map_or(log.snapshot.index, |e| e.index);
        assert!(state.commit <= last, "commit {} is durable before its entries", state.commit);
    }

    /// Checks that the log on disk has no gaps, no decreasing terms and no entry above the durable
    /// term.
    pub(super) fn check_disk(&self, host: &Host) {
        let log = host.disk();
        let mut prev = (log.snapshot.index, log.snapshot.term);
        for entry in &log.entries {
            assert_eq!(entry.index, prev.0.next(), "a gap on disk");
            assert!(entry.term >= prev.1, "entry terms decrease on disk");
            prev = (entry.index, entry.term);
        }
        assert!(prev.1 <= log.hard_state.term, "an entry is durable before its term");
    }

    /// Checks that the state that a message reports is durable before it is sent.
    pub(super) fn check_sent(&self, host: &Host, from: NodeId, to: NodeId, message: &Message) {
        let raft = host.raft.as_ref().expect("the node is running");
        let state = host.disk().hard_state;
        let Message { term, body } = message;
        assert!(state.term >= *term, "{body:?} was sent before term {term} was durable");
        match body {
            Body::Vote { .. } => assert_eq!((state.term, state.vote), (*term, Some(from))),
            Body::VoteReply { granted: true, .. } => {
                let voted = (state.term, state.vote);
                assert_eq!(voted, (*term, Some(to)), "a vote was granted before it was durable");
            }
            Body::Appended { matched } if *matched > raft.snapshot().index => {
                let known = host.durable_term(*matched);
                let expected = raft.term_at(*matched);
                assert!(known.is_some(), "{matched} acknowledged, not durable");
                assert_eq!(known, expected, "{matched} acknowledged, another entry is durable");
            }
            _ => {}
        }
    }

    /// Checks that each term has one leader, and that a leader commits only up to an entry of its
    /// own term that is durable on a quorum.
    pub(super) fn check_leader(&mut self, hosts: &BTreeMap<NodeId, Host>, node: NodeId) {
        let raft = hosts[&node].raft.as_ref().expect("the node is running");
        if !raft.is_leader() {
            return;
        }
        let leader = *self.leaders.entry(raft.term()).or_insert(node);
        assert_eq!(leader, node, "two leaders in term {}", raft.term());
        let (term, commit) = (raft.term(), raft.commit());
        let before = self.commits.insert(node, (term, commit));
        let previous = before.filter(|(t, _)| *t == term).map(|(_, commit)| commit);
        let Some(previous) = previous.filter(|previous| commit > *previous) else { return };
        let entry_term = raft.term_at(commit).expect("a commit index is in the log");
        assert_eq!(entry_term, term, "a leader must commit up to an entry of its own term");
        let holds = |id: NodeId| {
            hosts.get(&id).is_some_and(|h| {
                h.durable_term(commit) == Some(entry_term) || h.disk().snapshot.index > commit
            })
        };
        let governing = raft.membership_at(commit);
        let enough = [governing, raft.membership()].map(|m| Quorum::of(m).is_met(holds));
        assert!(enough.contains(&true), "{previous}..={commit} committed, no quorum holds it");
    }

    /// The number of terms that had a leader.
    pub(super) fn terms_with_leader(&self) -> usize {
        self.leaders.len()
    }
}
