//! Holds Raft messages for a new shard until this node has initialized its log.
//!
//! The preferred owner of a new shard campaigns as soon as its own log exists, which may be
//! earlier than on its peers. Dropping its requests would delay the shard by an election timeout.
//! Raft tolerates any delay, so holding a message is always safe.

use crate::ids::{LogId, NodeId};
use crate::raft::{Body, Message, Payload};

/// The most entries in a held message.
const ENTRIES_MAX: usize = 1;

/// Small messages for logs that do not exist here yet, in order of arrival.
#[derive(Default, Debug)]
pub(crate) struct EarlyMessages(Vec<(LogId, NodeId, Message)>);

impl EarlyMessages {
    /// Returns whether the message was kept.
    pub(crate) fn hold(
        &mut self,
        log: LogId,
        from: NodeId,
        message: Message,
        held_max: usize,
    ) -> bool {
        let starts_term = match &message.body {
            Body::PreVote { .. } | Body::Vote { .. } => true,
            Body::Append { entries, .. } => {
                entries.len() <= ENTRIES_MAX
                    && entries.iter().all(|entry| matches!(entry.payload, Payload::Empty))
            }
            _ => false,
        };
        let is_kept = starts_term && self.0.len() < held_max;
        if is_kept {
            self.0.push((log, from, message));
        }
        is_kept
    }

    /// Removes and returns the messages for `log`, with their senders.
    pub(super) fn take(&mut self, log: LogId) -> Vec<(NodeId, Message)> {
        let taken = self.0.extract_if(.., |(held, ..)| *held == log);
        taken.map(|(_, from, message)| (from, message)).collect()
    }

    pub(super) fn retain_logs(&mut self, is_expected: impl Fn(LogId) -> bool) {
        self.0.retain(|(log, ..)| is_expected(*log));
    }

    /// Drops the messages of a peer that has disconnected or restarted.
    pub(crate) fn forget_peer(&mut self, peer: NodeId) {
        self.0.retain(|(_, from, _)| *from != peer);
    }
}
