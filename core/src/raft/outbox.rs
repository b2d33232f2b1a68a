//! The outbox holds back each message until the state that it reports is durable.

use std::collections::VecDeque;

use super::types::{Body, Index, Message, NodeId, Term};
use crate::faults::{self, Fault};
use crate::storage::StorageOp;
use crate::time::Time;

/// The state that must be durable before a message is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rests {
    /// The current term and vote.
    State,
    /// The current log, term and vote.
    Log,
    /// Nothing further. A leader may send entries while it is still persisting them, because it
    /// counts itself towards the quorum only afterwards.
    Office,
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

/// Once this many messages are held back, duplicates are merged. Below that every response is kept,
/// because the leader counts responses against its send window.
pub(super) const HELD_MANY: usize = 2 * super::IN_FLIGHT_MAX;

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
struct Flight {
    ticket: Ticket,
    last: Index,
    since: Time,
}

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
struct Held {
    until: u64,
    to: NodeId,
    message: Message,
}

/// Pending storage operations and outgoing messages.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
pub(super) struct Outbox {
    ops: Vec<StorageOp>,
    /// The sequence number of the batch being assembled.
    open: u64,
    durable: u64,
    state_in: u64,
    log_in: u64,
    flights: VecDeque<Flight>,
    held: VecDeque<Held>,
    ready: VecDeque<(NodeId, Message)>,
}

impl Outbox {
    pub(super) fn new() -> Self {
        Self {
            ops: Vec::new(),
            open: 1,
            durable: 0,
            state_in: 0,
            log_in: 0,
            flights: VecDeque::new(),
            held: VecDeque::new(),
            ready: VecDeque::new(),
        }
    }

    /// Queues a hard state write. If `binds`, the term or vote has changed and later messages wait
    /// for the write. No message waits for the commit index, which is only a lower bound.
    pub(super) fn write_state(&mut self, op: StorageOp, binds: bool) {
        // Order matters: a commit index must not become durable before its entries, nor entries
        // before their term. So only an immediately preceding hard state can be replaced.
        if let Some(StorageOp::HardState { .. }) = self.ops.last() {
            self.ops.pop();
        }
        self.ops.push(op);
        if binds {
            self.state_in = self.open;
        }
    }

    pub(super) fn write_log(&mut self, op: StorageOp) {
        if let (StorageOp::Append { entries, .. }, Some(StorageOp::Append { entries: held, .. })) =
            (&op, self.ops.last_mut())
        {
            let follows = held.last().map(|e| e.index.next()) == entries.first().map(|e| e.index);
            if follows {
                held.extend(entries.iter().cloned());
                self.log_in = self.open;
                return;
            }
        }
        self.ops.push(op);
        self.log_in = self.open;
    }

    /// Records a truncation at `from`, so that batches in flight do not mark later indexes as
    /// durable.
    pub(super) fn truncated(&mut self, from: Index) {
        for flight in &mut self.flights {
            flight.last = flight.last.min(from.previous());
        }
    }

    pub(super) fn has_ops(&self) -> bool {
        !self.ops.is_empty()
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message, rests: Rests) {
        let until = match rests {
            Rests::State => self.state_in,
            Rests::Log => self.log_in.max(self.state_in),
            Rests::Office => 0,
        };
        if until <= self.durable || faults::active(Fault::SendBeforePersist) {
            self.ready.push_back((to, message));
        } else if let Some(held) = self.repeated(to, &message, until) {
            *held = message;
        } else {
            self.held.push_back(Held { until, to, message });
        }
    }

    /// Finds a held message that `message` can replace: one for the same peer and batch that is
    /// also a heartbeat reply, or that is identical once [`HELD_MANY`] are held. This bounds memory
    /// when a disk hangs while heartbeats, retransmissions and elections continue.
    fn repeated(&mut self, to: NodeId, message: &Message, until: u64) -> Option<&mut Message> {
        let answers = |message: &Message| matches!(message.body, Body::HeartbeatReply { .. });
        let many = self.held.len() >= HELD_MANY;
        let same = |held: &&mut Held| {
            let alike = many && held.message == *message;
            (alike || answers(&held.message) && answers(message))
                && held.to == to
                && held.until == until
        };
        self.held.iter_mut().rfind(same).map(|held| &mut held.message)
    }

    /// Drops the held messages, which belong to a term that has ended.
    pub(super) fn forget_held(&mut self) {
        self.held.clear();
    }

    pub(super) fn take_batch(
        &mut self,
        now: Time,
        term: Term,
        last: Index,
    ) -> Option<(Ticket, Vec<StorageOp>)> {
        if self.ops.is_empty() {
            return None;
        }
        let ticket = Ticket { sequence: self.open, term };
        self.open += 1;
        self.flights.push_back(Flight { ticket, last, since: now });
        Some((ticket, std::mem::take(&mut self.ops)))
    }

    /// Marks a batch as durable and releases the messages that waited for it. Returns the last log
    /// index that the batch covers.
    pub(super) fn complete(&mut self, ticket: Ticket) -> Index {
        let flight = self.flights.pop_front();
        let flight =
            flight.unwrap_or_else(|| unreachable!("a completion must match a batch in flight"));
        assert_eq!(flight.ticket, ticket, "batches must complete in order");
        self.durable = ticket.sequence;
        while self.held.front().is_some_and(|held| held.until <= self.durable) {
            let Some(held) = self.held.pop_front() else { break };
            self.ready.push_back((held.to, held.message));
        }
        flight.last
    }

    /// The number of batches being persisted.
    pub(super) fn in_flight(&self) -> usize {
        self.flights.len()
    }

    /// When the oldest batch in flight was issued.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.flights.front().map(|flight| flight.since)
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
        let behind = |sequence: u64| sequence.saturating_sub(self.durable);
        (&self.ops, behind(self.open), behind(self.state_in), behind(self.log_in)).hash(hasher);
        for flight in &self.flights {
            (flight.ticket.term, flight.last).hash(hasher);
        }
        let held = self.held.iter().map(|held| {
            let mut hasher = std::hash::DefaultHasher::new();
            (behind(held.until), held.to, &held.message).hash(&mut hasher);
            std::hash::Hasher::finish(&hasher)
        });
        held.collect::<std::collections::BTreeSet<u64>>().hash(hasher);
        self.ready.hash(hasher);
    }

    pub(super) fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.ready.pop_front()
    }
}
