//! The model's network: the set of sent messages, each of which may arrive at any time and
//! repeatedly.

use std::sync::Arc;

use quorate_core::raft::{Body, Message, NodeId, Role};

use crate::state::{Host, digest};

/// A message with its sender and receiver.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Letter {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}

impl Letter {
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
    letters: Arc<Vec<(u64, Arc<Letter>)>>,
}

impl Network {
    /// Adds a message. Returns `false` if it was already present.
    pub fn send(&mut self, letter: &Letter) -> bool {
        let key = digest(letter);
        let place = self.letters.binary_search_by_key(&key, |(digest, _)| *digest);
        let Err(place) = place else { return false };
        Arc::make_mut(&mut self.letters).insert(place, (key, Arc::new(letter.clone())));
        true
    }

    /// Removes and returns the first message.
    pub(crate) fn take_first(&mut self) -> Option<Arc<Letter>> {
        if self.letters.is_empty() {
            return None;
        }
        Some(Arc::make_mut(&mut self.letters).remove(0).1)
    }

    /// Whether the message is present.
    #[must_use]
    pub fn has(&self, letter: &Letter) -> bool {
        let key = digest(letter);
        self.letters.binary_search_by_key(&key, |(digest, _)| *digest).is_ok()
    }

    /// Removes the messages that `node` will always ignore.
    pub fn forget_dead(&mut self, node: NodeId, host: &Host) {
        let dead = |letter: &Letter| letter.to == node && is_dead(&letter.message, host);
        if self.letters().any(|letter| dead(letter)) {
            Arc::make_mut(&mut self.letters).retain(|(_, letter)| !dead(letter));
        }
    }

    /// All deliverable messages.
    pub fn letters(&self) -> impl Iterator<Item = &Arc<Letter>> {
        self.letters.iter().map(|(_, letter)| letter)
    }

    /// The hashes of all deliverable messages, in order.
    pub(crate) fn digests(&self) -> impl Iterator<Item = u64> {
        self.letters.iter().map(|(digest, _)| *digest)
    }
}

/// Whether `host` will always ignore this message. This holds for:
///
/// * a pre-vote reply for a term that the host has already persisted;
/// * a response or `TimeoutNow` from a term before the persisted one;
/// * a response to a candidate or leader of the persisted term, if the host no longer has that
///   role. It never campaigns in a persisted term again.
#[must_use]
pub fn is_dead(message: &Message, host: &Host) -> bool {
    let term = host.durable().hard_state.term;
    let open = |roles: &[Role]| {
        message.term > term
            || (message.term == term
                && (host.raft.term() < term || roles.contains(&host.raft.role())))
    };
    match &message.body {
        Body::PreVoteReply { next, .. } => message.term <= term && *next <= term,
        Body::VoteReply { .. } => !open(&[Role::Candidate]),
        Body::Appended { .. } | Body::AppendRefused { .. } | Body::HeartbeatReply { .. } => {
            !open(&[Role::Candidate, Role::Leader])
        }
        Body::TimeoutNow => message.term < term,
        _ => false,
    }
}
