//! Tracks messages that await a response, and retries them when their connection fails.
//!
//! A healthy server responds to every request by its timeout, or when the statement running at that
//! time ends. A server that answers pings but misses this deadline is hung, for example on an
//! unresponsive disk. The client fails over as if it had crashed, because another server may own
//! the shard by now.

use std::time::Duration;

use super::Client;
use super::api::{ConnectionId, Output, RequestKind, TicketId, ToServer};
use super::requests::{Requests, ShardKey};
use crate::engine::SqlLimits;
use crate::faults::{self, Fault};
use crate::interruption;
use crate::marks::sometimes;
use crate::shard::PROGRESS_GRACE;
use crate::sql::{Op, Transaction};
use crate::time::Time;

/// The purpose of an in-flight message: an application request, or opening a session.
#[derive(Debug)]
pub(super) enum InFlightKind {
    Request(TicketId),
    Session(ShardKey),
}

/// A message that awaits a response.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) connection: ConnectionId,
    kind: InFlightKind,
    /// The latest time at which a healthy server responds.
    pub(super) deadline: Time,
}

impl Requests {
    /// Extends the response deadline of all messages in flight on `connection`.
    pub(super) fn extend_deadlines(&mut self, connection: ConnectionId, delay: Duration) {
        for sent in self.in_flight.values_mut().filter(|sent| sent.connection == connection) {
            sent.deadline = sent.deadline + delay;
        }
    }
}

impl Client {
    /// Sends a request with the server-side timeout `timeout`, and returns its wire ID.
    pub(super) fn transmit(
        &mut self,
        connection: ConnectionId,
        flight: InFlightKind,
        (database, shard): ShardKey,
        (transaction, kind, timeout): (Transaction, Op, Duration),
    ) -> u64 {
        let id = self.requests.next_wire_id();
        let deadline = self.now + timeout + max_overrun(kind) + self.config.idle_timeout;
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let message = ToServer::Sql { id, database, shard, transaction, kind, timeout_ms };
        self.requests.in_flight.insert(id, InFlight { connection, kind: flight, deadline });
        self.out.push_back(Output::Send(connection, message));
        id
    }

    /// Handles a progress report: extends the request's deadlines, or cancels it if it is no longer
    /// awaited.
    pub(super) fn on_request_progress(&mut self, connection: ConnectionId, id: u64) {
        let until = self.now + PROGRESS_GRACE + self.config.idle_timeout;
        match self.requests.in_flight.get_mut(&id).filter(|sent| sent.connection == connection) {
            Some(sent) => {
                sent.deadline = sent.deadline.max(until);
                if let InFlightKind::Request(ticket) = sent.kind {
                    // Leave time to fail over if the server turns out to be hung.
                    self.requests.extend_deadline(ticket, until + self.config.attempt_timeout());
                }
            }
            None => self.out.push_back(Output::Send(connection, ToServer::Cancel(id))),
        }
    }

    /// Removes and returns the in-flight message with this ID, if it was sent on `connection`.
    pub(super) fn take_in_flight(
        &mut self,
        connection: ConnectionId,
        id: u64,
    ) -> Option<InFlightKind> {
        self.servers.clear_abandoned(connection, id);
        let flights = &mut self.requests.in_flight;
        flights.get(&id).filter(|sent| sent.connection == connection)?;
        flights.remove(&id).map(|sent| sent.kind)
    }

    /// Whether the server has missed a response deadline.
    pub(super) fn is_hung(&self, connection: ConnectionId) -> bool {
        let late = |deadline: Time| self.now >= deadline;
        let mut sent =
            self.requests.in_flight.values().filter(|sent| sent.connection == connection);
        self.servers.abandoned_deadline(connection).is_some_and(late)
            || sent.any(|sent| late(sent.deadline))
    }

    /// Whether any message on `connection` awaits a response.
    pub(super) fn has_in_flight(&self, connection: ConnectionId) -> bool {
        self.requests.in_flight.values().any(|sent| sent.connection == connection)
    }

    /// Moves in-flight messages off a connection that is being retired. Writes, commits, rollbacks
    /// and session requests are safe to send twice and are retried elsewhere. Reads and the other
    /// steps of interactive transactions finish where they are.
    pub(super) fn hand_over(&mut self, connection: ConnectionId) {
        let requests = &self.requests.pending;
        let stays = |flight: &InFlightKind| match flight {
            InFlightKind::Request(ticket) => requests.get(ticket).is_some_and(|pending| {
                use RequestKind::{Begin, Read, Step};
                matches!(pending.request.kind, Read(_) | Begin | Step(_))
            }),
            InFlightKind::Session(_) => false,
        };
        let moves =
            |_: &u64, sent: &mut InFlight| sent.connection == connection && !stays(&sent.kind);
        let unanswered: Vec<_> = self.requests.in_flight.extract_if(.., moves).collect();
        self.retry_unanswered(unanswered);
    }

    /// Handles a closed connection. Requests that were in flight on it may have been applied.
    pub(super) fn requests_lost(&mut self, connection: ConnectionId) {
        self.requests.orphans.retain(|_, (conn, _)| *conn != connection);
        let unanswered =
            self.requests.in_flight.extract_if(.., |_, sent| sent.connection == connection);
        let unanswered = unanswered.collect();
        self.retry_unanswered(unanswered);
    }

    fn retry_unanswered(&mut self, unanswered: Vec<(u64, InFlight)>) {
        for (_, InFlight { kind, .. }) in unanswered {
            match kind {
                InFlightKind::Request(ticket) => self.request_lost(ticket),
                InFlightKind::Session(shard) => {
                    if let Some(session) = self.requests.sessions.get_mut(&shard) {
                        session.opening = false;
                    }
                    self.wake(&shard);
                }
            }
        }
    }

    fn request_lost(&mut self, ticket: TicketId) {
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
        pending.sent_on = None;
        let is_lost = match pending.request.kind {
            RequestKind::Step(_) => true,
            RequestKind::Finish(_) => faults::active(Fault::ReplayInDoubtCommit),
            _ => false,
        };
        if is_lost {
            sometimes!(TransactionLost);
            self.lose_transaction(ticket, interruption::SERVER_DISCONNECTED);
            return;
        }
        sometimes!(pending.request.kind.can_commit(), WriteInDoubt);
        pending.in_doubt |= pending.request.kind.can_commit();
        self.requests.ready.push_back(ticket);
    }
}

/// How long a request may keep running after its server-side timeout without a progress report,
/// which servers of earlier releases do not send.
fn max_overrun(kind: Op) -> Duration {
    match kind {
        Op::OpenSession | Op::Begin | Op::Finish(..) | Op::Rollback(_) => Duration::ZERO,
        _ => Duration::from_millis(SqlLimits::default().time_ms),
    }
}
