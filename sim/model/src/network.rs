//! The model's network: the set of sent messages, each of which may arrive at any time and
//! repeatedly.

use std::sync::Arc;

use quorate_raft::{Body, Message, NodeId, Role};

use crate::state::{Host, digest};

/// A message with its sender and receiver.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Envelope {
    /// The node that has sent the message.
    pub from: NodeId,
    /// The node that the message is addressed to.
    pub to: NodeId,
    /// The Raft message in transit.
    pub message: Message,
}

impl Envelope {
    /// Zeroes the heartbeat round, so that equal heartbeats merge. Rounds matter only for reads,
    /// which are not modelled.
    pub(crate) fn without_round(mut self) -> Self {
        if let Body::Heartbeat { round, .. } | Body::HeartbeatReply { round } =
            &mut self.message.body
        {
            *round = 0;
        }
        self
    }
}

/// All sent messages that can still have an effect.
#[derive(Clone, Default, Debug)]
pub struct Network {
    /// Sorted by hash, so that the order is independent of the send order.
    envelopes: Arc<Vec<(u64, Arc<Envelope>)>>,
}

impl Network {
    /// Adds a message. Returns `false` if it was already present.
    pub fn send(&mut self, envelope: &Envelope) -> bool {
        let key = digest(envelope);
        let position = self.envelopes.binary_search_by_key(&key, |(digest, _)| *digest);
        let Err(position) = position else { return false };
        Arc::make_mut(&mut self.envelopes).insert(position, (key, Arc::new(envelope.clone())));
        true
    }

    /// Removes and returns the first message.
    pub(crate) fn take_first(&mut self) -> Option<Arc<Envelope>> {
        if self.envelopes.is_empty() {
            return None;
        }
        Some(Arc::make_mut(&mut self.envelopes).remove(0).1)
    }

    /// Whether the message is present.
    pub fn has(&self, envelope: &Envelope) -> bool {
        let key = digest(envelope);
        self.envelopes.binary_search_by_key(&key, |(digest, _)| *digest).is_ok()
    }

    /// Removes the messages that `node` will always ignore.
    pub fn remove_obsolete(&mut self, node: NodeId, host: &Host) {
        let obsolete =
            |envelope: &Envelope| envelope.to == node && is_obsolete(&envelope.message, host);
        if self.envelopes().any(|envelope| obsolete(envelope)) {
            Arc::make_mut(&mut self.envelopes).retain(|(_, envelope)| !obsolete(envelope));
        }
    }

    /// The messages that can be delivered in this state.
    pub fn envelopes(&self) -> impl Iterator<Item = &Arc<Envelope>> {
        self.envelopes.iter().map(|(_, envelope)| envelope)
    }

    /// The hashes of all deliverable messages, in order.
    pub(crate) fn digests(&self) -> impl Iterator<Item = u64> {
        self.envelopes.iter().map(|(digest, _)| *digest)
    }
}

/// Whether `host` will always ignore this message. This holds for:
///
/// * a pre-vote reply for a term that the host has already persisted;
/// * a response or `TimeoutNow` from a term before the persisted one;
/// * a response to a candidate or leader of the persisted term, if the host no longer has that
///   role. It never campaigns in a persisted term again.
pub fn is_obsolete(message: &Message, host: &Host) -> bool {
    let term = host.durable().hard_state.term;
    let may_count = |roles: &[Role]| {
        message.term > term
            || (message.term == term
                && (host.raft.term() < term || roles.contains(&host.raft.role())))
    };
    match &message.body {
        Body::PreVoteReply { next, .. } => message.term <= term && *next <= term,
        Body::VoteReply { .. } => !may_count(&[Role::Candidate]),
        Body::Appended { .. } | Body::AppendRefused { .. } | Body::HeartbeatReply { .. } => {
            !may_count(&[Role::Candidate, Role::Leader])
        }
        Body::TimeoutNow => message.term < term,
        _ => false,
    }
}
