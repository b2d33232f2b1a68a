//! Executes one transition on one node, as a real driver would, and checks the transition
//! invariants.

use std::sync::Arc;

use quorate_raft::storage::{HardState, Recovered, StorageOp};
use quorate_raft::time::Time;
use quorate_raft::{Body, Entry, Index, Membership, NodeId, Payload, Raft, Term};

use crate::history::Committed;
use crate::invariants::{
    Invariant, Mark, Marks, Violation, check_disk_write, check_election, check_memberships,
    check_send,
};
use crate::network::{Envelope, is_obsolete};
use crate::quorums::is_quorum;
use crate::state::{Host, LOG, State};
use crate::world::Disk;

/// The frozen clock, which is later than any timeout.
pub(crate) const NOW: Time = Time::from_millis(3_600_000);

/// A node's state before a transition.
struct Before {
    leader_term: Option<Term>,
    commit: Index,
    last: Index,
    membership: Membership,
}

impl Before {
    fn of(raft: &Raft) -> Self {
        Self {
            leader_term: raft.is_leader().then(|| raft.term()),
            commit: raft.commit(),
            last: raft.last_index(),
            membership: raft.membership().clone(),
        }
    }
}

/// A transition in progress on one node.
pub(crate) struct NodeStep<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) marks: &'a Marks,
    pub(crate) node: NodeId,
    pub(crate) slow_disks: bool,
    /// Whether a new message was added to the network.
    sent: bool,
    /// The messages that the node has sent during this transition.
    sent_envelopes: Vec<Envelope>,
    /// Whether the node's state changed.
    changed: bool,
}

impl<'a> NodeStep<'a> {
    pub(crate) fn new(
        state: &'a mut State,
        marks: &'a Marks,
        node: NodeId,
        slow_disks: bool,
    ) -> Self {
        let sent_envelopes = Vec::new();
        Self { state, marks, node, slow_disks, sent: false, sent_envelopes, changed: false }
    }

    /// Runs `act` on the node and processes its outputs. Returns whether the model's state changed.
    pub(crate) fn with(&mut self, act: impl FnOnce(&mut Raft)) -> Result<bool, Violation> {
        let mut host = Host::clone(self.state.host(self.node));
        let digest = host.digest;
        let mut before = Before::of(&host.raft);
        act(&mut host.raft);
        loop {
            self.drain(&mut host, &before)?;
            self.check_progress(&host, &before)?;
            if self.slow_disks {
                break;
            }
            before = Before::of(&host.raft);
            if !self.sync(&mut host)? {
                break;
            }
        }
        host.rehash();
        self.changed = host.digest != digest;
        if self.changed {
            self.store_host(host);
        }
        Ok(self.changed || self.sent)
    }

    /// The messages sent, if the node itself is unchanged.
    pub(crate) fn responses_if_unchanged(self) -> Option<Vec<Envelope>> {
        (!self.changed).then_some(self.sent_envelopes)
    }

    /// Persists the node's oldest batch.
    pub(crate) fn complete_write(&mut self) -> Result<bool, Violation> {
        let mut host = Host::clone(self.state.host(self.node));
        let before = Before::of(&host.raft);
        if !self.sync(&mut host)? {
            return Ok(false);
        }
        self.drain(&mut host, &before)?;
        self.check_progress(&host, &before)?;
        host.rehash();
        self.store_host(host);
        Ok(true)
    }

    /// Stores the updated node, and drops the messages and votes that have become irrelevant.
    fn store_host(&mut self, host: Host) {
        self.state.network.remove_obsolete(self.node, &host);
        self.state.set_host(self.node, host);
        self.forget_votes();
    }

    /// Crashes the node. The first `kept` of its pending operations reach the disk.
    pub(crate) fn crash(&mut self, kept: usize) -> Result<Host, Violation> {
        let mut host = Host::clone(self.state.host(self.node));
        if kept < host.unsynced() {
            self.marks.set(Mark::CrashBeforeSync);
        }
        let writes = std::mem::take(&mut host.writes);
        for op in writes.iter().flat_map(|(_, ops)| ops).take(kept) {
            self.write(&mut host, op)?;
        }
        Ok(host)
    }

    fn sync(&mut self, host: &mut Host) -> Result<bool, Violation> {
        let Some((ticket, ops)) = host.writes.pop_front() else { return Ok(false) };
        for op in &ops {
            self.write(host, op)?;
        }
        host.raft.persisted(NOW, ticket);
        Ok(true)
    }

    fn write(&mut self, host: &mut Host, op: &StorageOp) -> Result<(), Violation> {
        fail_on(check_disk_write(host.durable(), op))?;
        host.disk.apply(op);
        if let StorageOp::HardState { state, .. } = op
            && let Some(candidate) = state.vote
        {
            let key = (state.term, self.node);
            if let Some(known) = self.state.history.votes.get(&key) {
                if *known != candidate {
                    let detail = format!("{:?} votes for {known:?} and {candidate:?}", self.node);
                    return Err(Invariant::DiskNeverRegresses.violated(detail));
                }
            } else {
                Arc::make_mut(&mut self.state.history).votes.insert(key, candidate);
            }
        }
        Ok(())
    }

    fn drain(&mut self, host: &mut Host, before: &Before) -> Result<(), Violation> {
        host.raft.flush(NOW);
        if let Some((ticket, ops)) = host.raft.take_batch() {
            for op in &ops {
                let StorageOp::Append { entries, .. } = op else { continue };
                fail_on(check_memberships(host, entries))?;
                if entries.first().is_some_and(|entry| entry.index <= before.last) {
                    self.marks.set(Mark::Truncated);
                    if before.membership.is_joint() && !host.raft.membership().is_joint() {
                        self.marks.set(Mark::ChangeTruncated);
                    }
                }
            }
            host.writes.push_back((ticket, ops));
        }
        while let Some((to, message)) = host.raft.next_message() {
            fail_on(check_send(host, self.node, to, &message))?;
            let receiver = self.state.hosts.iter().find(|(id, _)| *id == to);
            let envelope = Envelope { from: self.node, to, message }.without_round();
            if receiver.is_some_and(|(_, peer)| !is_obsolete(&envelope.message, peer)) {
                self.sent |= self.state.network.send(&envelope);
            }
            self.sent_envelopes.push(envelope);
        }
        // Commits are checked through the commit index. The model has no state machine to apply
        // them to.
        host.raft.take_restored();
        host.raft.skip_committed();
        Ok(())
    }

    /// Checks and records a new leadership or an advanced commit index.
    fn check_progress(&mut self, host: &Host, before: &Before) -> Result<(), Violation> {
        let raft = &host.raft;
        let leader_term = raft.is_leader().then(|| raft.term());
        if let Some(term) = leader_term
            && before.leader_term != leader_term
        {
            fail_on(check_election(self.state, host, self.node))?;
            self.marks.set(Mark::Elected);
            if raft.membership().is_joint() {
                self.marks.set(Mark::JointLeader);
            }
            if self.was_transfer_target(term) {
                self.marks.set(Mark::LeadershipTransferred);
            }
            Arc::make_mut(&mut self.state.history).leaders.insert(term, self.node);
        }
        for index in before.commit.0 + 1..=raft.commit().0 {
            self.check_commit(host, before, Index(index))?;
        }
        let commit = raft.commit();
        if leader_term.is_some() && commit > before.commit && raft.term_at(commit) != leader_term {
            let detail = format!(
                "{:?} commits entry {commit} from an earlier term by counting acknowledgements",
                self.node
            );
            return Err(Invariant::CommittedByQuorum.violated(detail));
        }
        Ok(())
    }

    /// Whether this node campaigned for `term` because of a leadership transfer.
    fn was_transfer_target(&self, term: Term) -> bool {
        self.state.network.envelopes().any(|envelope| {
            let is_transfer_vote =
                matches!(envelope.message.body, Body::Vote { transfer: true, .. });
            is_transfer_vote && envelope.from == self.node && envelope.message.term == term
        })
    }

    fn check_commit(
        &mut self,
        host: &Host,
        before: &Before,
        index: Index,
    ) -> Result<(), Violation> {
        let raft = &host.raft;
        let Some(entry) = raft.entry(index).cloned() else {
            let detail = format!("{:?} commits entry {index}, which is not in its log", self.node);
            return Err(Invariant::CommittedOnce.violated(detail));
        };
        if let Some(known) = self.state.history.committed.get(&index) {
            let detail = || {
                format!(
                    "{:?} is already committed, but {:?} commits {entry:?}",
                    known.entry, self.node
                )
            };
            return fail_on(
                (known.entry != entry).then(|| Invariant::CommittedOnce.violated(detail())),
            );
        }
        let memberships = [before.membership.clone(), raft.membership().clone()];
        let term = entry.term;
        let holds = |node: NodeId| match node {
            node if node == self.node => host.holds(index, term),
            node => {
                let peer = self.state.hosts.iter().find(|(id, _)| *id == node);
                peer.is_some_and(|(_, peer)| peer.holds(index, term))
            }
        };
        if !raft.is_leader() || !memberships.iter().any(|m| is_quorum(m, holds)) {
            let detail =
                format!("{:?} commits {entry:?}, which is not durable on a quorum", self.node);
            return Err(Invariant::CommittedByQuorum.violated(detail));
        }
        self.mark_committed(&entry.payload, raft.term());
        let committed = Committed { entry, leader_term: raft.term(), memberships };
        Arc::make_mut(&mut self.state.history).committed.insert(index, committed);
        Ok(())
    }

    fn mark_committed(&self, payload: &Payload, leader_term: Term) {
        match payload {
            Payload::Data(_) => {
                self.marks.set(Mark::Committed);
                if self.state.history.leaders.keys().any(|term| *term < leader_term) {
                    self.marks.set(Mark::CommittedAfterChange);
                }
            }
            Payload::Membership(membership) if !membership.is_joint() => {
                self.marks.set(Mark::ChangeDone);
            }
            Payload::Membership(_) | Payload::Empty => {}
        }
    }

    /// Drops the votes of terms below every node's durable term, in which no node can be a
    /// candidate.
    fn forget_votes(&mut self) {
        let terms = self.state.hosts.iter().map(|(_, host)| host.durable().hard_state.term);
        let min_term = terms.min().unwrap_or_default();
        if self.state.history.votes.keys().any(|(term, _)| *term < min_term) {
            Arc::make_mut(&mut self.state.history).votes.retain(|(term, _), _| *term >= min_term);
        }
    }
}

fn fail_on(violation: Option<Violation>) -> Result<(), Violation> {
    violation.map_or(Ok(()), Err)
}

/// An initial disk with the first entry, plus the state that `preset` specifies.
pub(crate) fn initial_disk(
    node: NodeId,
    membership: Membership,
    preset: Option<&Disk>,
) -> Recovered {
    let first = Entry { index: Index(1), term: Term(1), payload: Payload::Membership(membership) };
    let (term, vote) = preset.map_or((1, None), |preset| (preset.term, Some(NodeId(preset.vote))));
    let state = HardState { term: Term(term), vote, commit: Index(1) };
    let later = preset.map_or(&[][..], |preset| preset.entries).iter().zip(2..);
    let later = later.map(|(term, index)| Entry {
        index: Index(index),
        term: Term(*term),
        payload: Payload::Empty,
    });
    let entries = std::iter::once(first).chain(later).collect();
    let mut disk = Recovered::fresh(node);
    disk.apply(&StorageOp::HardState { log: LOG, state });
    disk.apply(&StorageOp::Append { log: LOG, entries });
    disk
}
