//! The client as a pure state machine. It discovers servers, sends requests and fails over
//! transparently, without applying a write twice.
//!
//! It is driven like a node, through [`Client::handle`], [`Client::poll_output`] and
//! [`Client::next_timeout`].
//!
//! # Invariants
//!
//! * Each request gets exactly one result, by its deadline.
//! * A write keeps its session and sequence number across retries and servers until its outcome is
//!   known. It is reported as not applied only if it was never sent or a server confirmed that.
//!   Otherwise the result is [`RequestError::Unconfirmed`](crate::RequestError).
//! * An expired session is replaced, but a request that may have run in it is never resent in the
//!   new one.
//! * A read at the default level reflects this client's earlier reads and writes, on any server.
//! * A transaction that loses its server or owner is replayed, and continues only if all its
//!   results are the same. At most one of its incarnations commits.
//! * A commit reports that its transaction is lost only if no other request can have committed it.
//! * A request carries the [`Suspects`](crate::Suspects) of all its attempts and replays, so
//!   that servers stop running one that crashes them.
//! * No request waits for a connection to an owner while the current server is connected.
//! * All state is bounded: requests, connections, journals and unacknowledged sequence numbers.
//!
//! This module also contains the server side of a client connection ([`Service`]) and the
//! [`Layout`] that servers send.

mod api;
mod connections;
mod direct;
mod in_flight;
mod journal;
mod limits;
mod pending;
mod reclaim;
mod replay;
mod requests;
mod serve;
mod servers;
mod session;
mod superseded;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::time::Time;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use crate::TransactionId;
use crate::copy_report::CopyReport;

pub use crate::layout::{Layout, LayoutChanges, LayoutServer, LayoutShard};
pub use api::{
    ClientConfig, ConnectionId, Event, Input, Output, Strategy, TicketId, ToClient, ToServer,
};
pub use limits::{ClientLimits, ServiceLimits};
pub use serve::{DuplicateRequestId, Service, ServiceAction, TIMEOUT_MAX, greeting};
pub use session::{Session, SessionKey};

/// The most times that a retry delay doubles. It keeps the shift from overflowing, and the factor
/// of about a million takes any practical delay to its maximum.
const DOUBLINGS_MAX: u32 = 20;

/// The sizes of a client's collections, all of which are bounded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClientUsage {
    /// Pending requests; at most [`ClientConfig::requests_max`].
    pub requests: usize,
    /// Those of them that replay an idle transaction. The application has made the others.
    pub reclaims: usize,
    /// Messages that await a response; at most twice the request limit.
    pub in_flight: usize,
    /// Pending requests that will be sent as soon as a server is available.
    pub ready: usize,
    /// Connections, including those still being established.
    pub connections: usize,
    /// Addresses with recorded dial state.
    pub addresses: usize,
    /// Session entries: one per existing shard with an open session, plus those that are being
    /// opened or were requested recently. The latter number at most three times the request limit.
    pub sessions: usize,
    /// Shards of existing databases for which a log position is remembered.
    pub seen: usize,
    /// Bytes of statements kept for replays; at most 16 times [`ClientConfig::replay_bytes_max`].
    pub journal_bytes: usize,
}

/// The client state machine. See the module documentation.
#[derive(Debug)]
pub struct Client {
    config: ClientConfig,
    now: Time,
    rng: ChaCha8Rng,
    layout: Layout,
    /// The most recent report of copies that are not healthy.
    copies: Vec<(LogId, NodeId, CopyReport)>,
    servers: connections::Servers,
    direct: direct::DirectConnections,
    requests: pending::Requests,
    replays: replay::Replays,
    reclaims: reclaim::Reclaims,
    /// The reason, if all servers rejected this client on the last attempt.
    refused: Option<String>,
    out: VecDeque<Output>,
}

impl Client {
    /// Creates a client, which starts connecting immediately. `seed` determines all of its random
    /// choices.
    #[must_use]
    pub fn new(config: ClientConfig, seed: [u8; 32], now: Time) -> Self {
        let mut client = Self {
            config,
            now,
            rng: ChaCha8Rng::from_seed(seed),
            layout: Layout::default(),
            copies: Vec::new(),
            servers: connections::Servers::default(),
            direct: direct::DirectConnections::default(),
            requests: pending::Requests::default(),
            replays: replay::Replays::default(),
            reclaims: reclaim::Reclaims::default(),
            refused: None,
            out: VecDeque::new(),
        };
        client.advance();
        client
    }

    /// Processes one input. Drain [`Client::poll_output`] before the next call.
    pub fn handle(&mut self, now: Time, input: Input) {
        self.now = now;
        match input {
            Input::Timer => {}
            Input::Request(ticket, request) => self.on_request(ticket, request),
            Input::Cancel(ticket) => {
                if let Some(canceled) = self.remove_request(ticket) {
                    self.abandon(&canceled);
                    self.replays.cancel(ticket);
                }
            }
            Input::Received(id, message) => self.on_received(id, message),
            Input::Accepted(id) => self.on_accepted(id),
            Input::Progress(id) => self.on_progress(id),
            Input::Closed(id) => self.on_connection_lost(id),
            Input::Barred(id) => self.on_barred(id),
            Input::Seeds(seeds) => self.config.seeds = seeds,
        }
        self.advance();
    }

    /// Returns the next action for the driver to perform.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When [`Input::Timer`] is due.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Time> {
        let due = [self.connections_due(), self.requests_due()];
        let due = due.into_iter().flatten().min()?;
        // Work that is due but blocked is retried after 1 ms, to avoid a busy loop.
        Some(due.max(self.now + Duration::from_millis(1)))
    }

    /// The latest known cluster layout.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The copies that are not healthy, by log and server, according to the current server (or the
    /// previous one while disconnected).
    #[must_use]
    pub fn copies(&self) -> &[(LogId, NodeId, CopyReport)] {
        &self.copies
    }

    /// Whether a transaction that began through this client has not been seen to end.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        !self.replays.is_empty()
    }

    /// The id on the servers of the transaction that the application knows as `id`. They differ
    /// once it has been replayed.
    #[must_use]
    pub fn current_transaction(&self, id: TransactionId) -> TransactionId {
        // A pending request outlives an evicted journal.
        let of_request = || {
            self.requests
                .pending
                .get(&self.replays.tickets_of(id).next()?)?
                .request
                .op
                .transaction()
        };
        self.replays.current(id).or_else(of_request).unwrap_or(id)
    }

    fn on_received(&mut self, id: ConnectionId, message: ToClient) {
        if !self.record_activity(id) {
            return;
        }
        match message {
            ToClient::Welcome { server } => self.on_welcome(id, server),
            ToClient::Refused { reason, permanent } => self.on_refused(id, reason, permanent),
            ToClient::Layout(layout) => self.on_layout(id, layout),
            ToClient::LayoutChanges(changes) => self.on_layout_changes(id, changes),
            ToClient::Copies(copies) => self.on_copy_reports(id, copies),
            ToClient::Reply { id: wire_id, response } => self.on_response(id, wire_id, response),
            ToClient::Progress(wire_id) => self.on_request_progress(id, wire_id),
            ToClient::Pong(sent_ms) => self.on_pong(id, sent_ms),
        }
    }

    fn advance(&mut self) {
        self.maintain_connections();
        self.reclaim_transactions();
        self.drive_requests();
        self.keep_transactions_alive();
    }

    fn random_below(&mut self, n: usize) -> usize {
        let n = u64::try_from(n).unwrap_or(u64::MAX).max(1);
        usize::try_from(self.rng.next_u64() % n).unwrap_or(0)
    }
}

/// Returns the retry delay after `failures` consecutive failures: exponential backoff, with jitter
/// over the upper half so that clients do not retry in lockstep.
fn backoff((first, max): (Duration, Duration), failures: u32, rng: &mut ChaCha8Rng) -> Duration {
    let doubled = first.saturating_mul(1 << failures.saturating_sub(1).min(DOUBLINGS_MAX));
    // At least two microseconds, so that half of the delay is not zero.
    let delay_micros = u64::try_from(doubled.min(max).as_micros()).unwrap_or(u64::MAX).max(2);
    Duration::from_micros(delay_micros / 2 + rng.next_u64() % (delay_micros / 2 + 1))
}
