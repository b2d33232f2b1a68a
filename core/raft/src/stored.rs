//! Finds out which nodes have stored a committed entry, for write quorums that exceed Raft's.
//!
//! A leader knows that of its members. It has to ask those that have been removed, and a former leader
//! has to ask everyone. Committed entries never change, so an answer holds in every term.

use std::collections::BTreeMap;

use super::outbox::DurabilityBarrier;
use super::{Body, Index, NodeId, Raft, RoleState, Term};
use crate::marks::sometimes;
use crate::time::Time;

/// The committed entries on other nodes, beyond those that this node tracks as their leader.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct Stored {
    known: BTreeMap<NodeId, Index>,
    /// The index in the last question to each node, and when that was sent.
    asked: BTreeMap<NodeId, (Index, Time)>,
}

impl Raft {
    /// The index up to which `node` is known to have stored the committed entries. It may be this node
    /// or a former member. See [`Raft::ask_stored`].
    #[must_use]
    pub fn durable_at(&self, node: NodeId) -> Index {
        if node == self.settings.node {
            return self.durable_index;
        }
        self.matched(node).max(self.stored.known.get(&node).copied()).unwrap_or_default()
    }

    /// Asks `node` whether it has stored the committed entry at `index`, unless replication will show
    /// that. Call it until [`Raft::durable_at`] has reached `index`: a question is repeated once per
    /// heartbeat interval.
    pub fn ask_stored(&mut self, now: Time, node: NodeId, index: Index) {
        let is_due = |&(asked, at): &(Index, Time)| {
            asked < index || now.since(at) >= self.settings.heartbeat
        };
        if node == self.settings.node
            || self.progress_of(node).is_some()
            || index > self.commit
            || !self.stored.asked.get(&node).is_none_or(is_due)
        {
            return;
        }
        self.stored.asked.retain(|node, _| self.log.knows_member(*node));
        self.stored.asked.insert(node, (index, now));
        let body = Body::AskStored { index, term: self.log.term_at(index) };
        self.send(node, body, DurabilityBarrier::NoWait);
    }

    pub(super) fn on_ask_stored(&mut self, from: NodeId, index: Index, term: Option<Term>) {
        if index <= self.commit || term.is_some() && self.log.term_at(index) == term {
            self.send(from, Body::Stored { index }, DurabilityBarrier::Log);
        }
    }

    pub(super) fn on_stored(&mut self, from: NodeId, index: Index) {
        sometimes!(StoredEntryConfirmed);
        self.record_stored(from, index);
    }

    /// Keeps the acknowledgements so far, because a member that is removed may stop at any time.
    pub(super) fn remember_progress(&mut self) {
        let RoleState::Leader(leading) = &self.role_state else { return };
        let matches = Vec::from_iter(leading.progress.iter().map(|(node, it)| (*node, it.matched)));
        matches.into_iter().for_each(|(node, matched)| self.record_stored(node, matched));
    }

    fn record_stored(&mut self, node: NodeId, index: Index) {
        let known = self.stored.known.entry(node).or_default();
        *known = index.min(self.commit).max(*known);
        self.stored.known.retain(|node, _| self.log.knows_member(*node));
    }
}
