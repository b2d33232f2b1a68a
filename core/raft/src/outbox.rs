//! The outbox holds back each message until the state that it reports is durable.

use std::collections::VecDeque;

use super::types::{Body, Index, Message, NodeId, Term};
use crate::storage::StorageOp;

/// The state that must be durable before a message is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DurabilityBarrier {
    /// The current term and vote.
    HardState,
    /// The current log, term and vote.
    Log,
    /// Nothing further. A leader may send entries while it is still persisting them, because it
    /// counts itself towards the quorum only afterwards.
    NoWait,
}

/// Identifies a batch of storage operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The batch's number, starting at 1.
    pub sequence: u64,
    /// The term in which the batch was issued. Its completion in a later term releases waiting
    /// messages, but counts neither as a vote nor towards a commit.
    pub term: Term,
}

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
struct PendingBatch {
    ticket: Ticket,
    last: Index,
}

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
struct HeldMessage {
    until: u64,
    to: NodeId,
    message: Message,
}

/// Pending storage operations and outgoing messages.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug, Default)]
pub(super) struct Outbox {
    ops: Vec<StorageOp>,
    /// The sequence number of the batch being assembled.
    next_batch: u64,
    durable: u64,
    state_batch: u64,
    log_batch: u64,
    pending_batches: VecDeque<PendingBatch>,
    held: VecDeque<HeldMessage>,
    /// Once this many messages are held back, duplicates are merged. Below that every response is
    /// kept, because the leader counts responses against its send window.
    dedup_threshold: usize,
    ready: VecDeque<(NodeId, Message)>,
}

impl Outbox {
    pub(super) fn new(in_flight_max: usize) -> Self {
        // The responses to one full send window must never be merged, so the threshold is twice
        // that window.
        Self { next_batch: 1, dedup_threshold: 2 * in_flight_max, ..Self::default() }
    }

    /// Queues a hard state write. If `blocks_messages`, the term or vote has changed and later
    /// messages wait for the write. No message waits for the commit index, which is only a lower
    /// bound.
    pub(super) fn write_state(&mut self, op: StorageOp, blocks_messages: bool) {
        // Order matters: a commit index must not become durable before its entries, nor entries
        // before their term. So only an immediately preceding hard state can be replaced.
        if let Some(StorageOp::HardState { .. }) = self.ops.last() {
            self.ops.pop();
        }
        self.ops.push(op);
        if blocks_messages {
            self.state_batch = self.next_batch;
        }
    }

    pub(super) fn write_log(&mut self, op: StorageOp) {
        if let (
            StorageOp::Append { entries, .. },
            Some(StorageOp::Append { entries: queued, .. }),
        ) = (&op, self.ops.last_mut())
        {
            let follows = queued.last().map(|e| e.index.next()) == entries.first().map(|e| e.index);
            if follows {
                queued.extend(entries.iter().cloned());
                self.log_batch = self.next_batch;
                return;
            }
        }
        self.ops.push(op);
        self.log_batch = self.next_batch;
    }

    /// Records a truncation at `from`, so that batches in flight do not mark later indexes as
    /// durable.
    pub(super) fn truncated(&mut self, from: Index) {
        for batch in &mut self.pending_batches {
            batch.last = batch.last.min(from.previous());
        }
    }

    /// Whether no write or message is queued or in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
            && self.pending_batches.is_empty()
            && self.held.is_empty()
            && self.ready.is_empty()
    }

    pub(super) fn has_ops(&self) -> bool {
        !self.ops.is_empty()
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message, barrier: DurabilityBarrier) {
        let until = match barrier {
            DurabilityBarrier::HardState => self.state_batch,
            DurabilityBarrier::Log => self.log_batch.max(self.state_batch),
            DurabilityBarrier::NoWait => 0,
        };
        assert!(until < self.next_batch || self.has_ops(), "a message waits for an empty batch");
        if until <= self.durable {
            self.ready.push_back((to, message));
        } else if let Some(held) = self.find_replaceable(to, &message, until) {
            *held = message;
        } else {
            self.held.push_back(HeldMessage { until, to, message });
        }
    }

    /// Finds a held message that `message` can replace: one for the same peer and batch that is
    /// also a heartbeat reply, or that is identical once `dedup_threshold` are held. This
    /// bounds memory when a disk hangs while heartbeats, retransmissions and elections continue.
    fn find_replaceable(
        &mut self,
        to: NodeId,
        message: &Message,
        until: u64,
    ) -> Option<&mut Message> {
        let is_heartbeat_reply =
            |message: &Message| matches!(message.body, Body::HeartbeatReply { .. });
        let dedup = self.held.len() >= self.dedup_threshold;
        let replaceable = |held: &&mut HeldMessage| {
            let duplicate = dedup && held.message == *message;
            (duplicate || is_heartbeat_reply(&held.message) && is_heartbeat_reply(message))
                && held.to == to
                && held.until == until
        };
        self.held.iter_mut().rfind(replaceable).map(|held| &mut held.message)
    }

    /// Drops the held messages, which belong to a term that has ended.
    pub(super) fn drop_held(&mut self) {
        self.held.clear();
    }

    pub(super) fn take_batch(
        &mut self,
        term: Term,
        last: Index,
    ) -> Option<(Ticket, Vec<StorageOp>)> {
        if self.ops.is_empty() {
            return None;
        }
        let ticket = Ticket { sequence: self.next_batch, term };
        self.next_batch += 1;
        self.pending_batches.push_back(PendingBatch { ticket, last });
        Some((ticket, std::mem::take(&mut self.ops)))
    }

    /// Marks a batch as durable and releases the messages that waited for it. Returns the last log
    /// index that the batch covers.
    pub(super) fn complete(&mut self, ticket: Ticket) -> Index {
        let batch = self.pending_batches.pop_front();
        let batch =
            batch.unwrap_or_else(|| unreachable!("a completion must match a batch in flight"));
        assert_eq!(batch.ticket, ticket, "batches must complete in order");
        self.durable = ticket.sequence;
        while let Some(held) = self.held.pop_front_if(|held| held.until <= self.durable) {
            self.ready.push_back((held.to, held.message));
        }
        let is_idle = self.pending_batches.is_empty() && !self.has_ops();
        assert!(!is_idle || self.held.is_empty(), "a message is held although all is durable");
        batch.last
    }

    /// The number of batches being persisted.
    pub(super) fn in_flight(&self) -> usize {
        self.pending_batches.len()
    }

    /// The held messages, each with its recipient and the batch that it waits for.
    #[cfg(test)]
    pub(super) fn held(&self) -> impl Iterator<Item = (NodeId, &Message, u64)> {
        self.held.iter().map(|held| (held.to, &held.message, held.until))
    }

    /// Hashes the outbox for the model checker. Batch numbers are relative to the last durable one.
    /// Held messages are hashed as a set, because the network may duplicate and reorder them
    /// anyway.
    #[cfg(feature = "model")]
    pub(super) fn hash_state<H: std::hash::Hasher>(&self, hasher: &mut H) {
        use std::hash::Hash as _;
        let relative = |sequence: u64| sequence.saturating_sub(self.durable);
        (
            &self.ops,
            relative(self.next_batch),
            relative(self.state_batch),
            relative(self.log_batch),
        )
            .hash(hasher);
        for batch in &self.pending_batches {
            (batch.ticket.term, batch.last).hash(hasher);
        }
        let held = self.held.iter().map(|held| {
            let mut hasher = std::hash::DefaultHasher::new();
            (relative(held.until), held.to, &held.message).hash(&mut hasher);
            std::hash::Hasher::finish(&hasher)
        });
        held.collect::<std::collections::BTreeSet<u64>>().hash(hasher);
        self.ready.hash(hasher);
    }

    pub(super) fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.ready.pop_front()
    }
}
