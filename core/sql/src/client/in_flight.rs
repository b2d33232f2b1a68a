//! Tracks messages that await a response, and retries them when their connection fails.
//!
//! A healthy server responds to every request by its timeout, or when the statement running at that
//! time ends. A server that answers pings but misses this deadline is hung, for example on an
//! unresponsive disk. The client fails over as if it had crashed, because another server may own
//! the shard by now.

use std::time::Duration;

use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;

use super::Client;
use super::api::{ConnectionId, Output, TicketId, ToServer};
use super::pending::{InFlight, InFlightKind};
use super::superseded::SupersededBegin;
use crate::limits::{PROGRESS_GRACE, STATEMENT_TIME_MS};
use crate::{Failover, Op, Reply, Request, ServerProcess};

impl Client {
    /// Sends a request, whose timeout is that for the server, and returns its wire ID.
    pub(super) fn transmit(
        &mut self,
        connection: ConnectionId,
        flight: InFlightKind,
        request: Request,
    ) -> u64 {
        let id = self.requests.next_wire_id();
        let deadline =
            self.now + request.timeout + max_overrun(&request.op) + self.config.idle_timeout;
        let message = ToServer::Sql { id, request };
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
    /// and session requests are safe to send twice and are retried elsewhere. Steps of
    /// interactive transactions finish where they are, as do reads unless the server is impaired.
    pub(super) fn hand_over(&mut self, connection: ConnectionId) {
        let requests = &self.requests.pending;
        let is_impaired =
            self.servers.connections.get(&connection).is_some_and(|it| it.is_impaired());
        let stays = |flight: &InFlightKind| match flight {
            InFlightKind::Request(ticket) => requests.get(ticket).is_some_and(|pending| {
                let op = &pending.request.op;
                matches!(op, Op::Step(..))
                    || !is_impaired && (op.is_read_only() || op.begins().is_some())
            }),
            InFlightKind::Session(_) => false,
        };
        let moves =
            |_: &u64, sent: &mut InFlight| sent.connection == connection && !stays(&sent.kind);
        let unanswered: Vec<_> = self.requests.in_flight.extract_if(.., moves).collect();
        self.retry_unanswered(unanswered, None);
    }

    /// Handles a closed connection. Requests that were in flight on it may have been applied.
    /// `suspect` is its server, unless the client has closed it for no fault.
    pub(super) fn requests_lost(
        &mut self,
        connection: ConnectionId,
        suspect: Option<ServerProcess>,
    ) {
        self.reclaims.must_report = true;
        let unanswered =
            self.requests.in_flight.extract_if(.., |_, sent| sent.connection == connection);
        let unanswered = unanswered.collect();
        self.retry_unanswered(unanswered, suspect);
    }

    pub(super) fn retry_unanswered(
        &mut self,
        unanswered: Vec<(u64, InFlight)>,
        suspect: Option<ServerProcess>,
    ) {
        for (wire_id, InFlight { connection, kind, .. }) in unanswered {
            match kind {
                InFlightKind::Request(ticket) => {
                    self.supersede(ticket, connection, wire_id);
                    self.request_lost(ticket, suspect);
                }
                InFlightKind::Session(shard) => {
                    if let Some(session) = self.requests.sessions.get_mut(&shard) {
                        session.opening = false;
                    }
                    self.wake(&shard);
                }
            }
        }
    }

    /// Keeps track of an attempt that is about to be repeated, if it may still take the write lock.
    fn supersede(&mut self, ticket: TicketId, connection: ConnectionId, wire_id: u64) {
        let Some(request) = self.requests.pending.get(&ticket).map(|it| &it.request) else {
            return;
        };
        let (Some(key), false) = (request.op.begins(), request.op.is_read_only()) else { return };
        let attempt =
            SupersededBegin { connection, shard: request.shard_key(), key, adopted: None };
        let is_open = |id| self.servers.connections.contains_key(&id);
        self.requests.superseded.add(wire_id, attempt, is_open);
    }

    /// Handles a response that no request awaits. Rolls back the transaction that a
    /// [superseded](super::superseded) attempt has begun, unless that is the application's too.
    ///
    /// Test: `late_begin_at_a_former_owner_is_rolled_back_unless_it_is_in_use`.
    pub(super) fn on_late_response(&mut self, wire_id: u64, reply: &Reply) {
        let Some(attempt) = self.requests.superseded.take(wire_id) else { return };
        let &Reply::Began { transaction, .. } = reply else { return };
        // A later attempt that is still pending is about to get the same transaction.
        let mut pending = self.requests.pending.values();
        let is_awaited = pending.any(|it| it.request.op.begins() == Some(attempt.key));
        if !is_awaited && attempt.adopted != Some(transaction) {
            self.notify(&attempt.shard, Op::Rollback(transaction));
        }
    }

    /// Handles an attempt that will get no response.
    pub(super) fn request_lost(&mut self, ticket: TicketId, suspect: Option<ServerProcess>) {
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
        pending.sent_on = None;
        if let Some(suspect) = suspect {
            pending.suspects.add(suspect);
        }
        if matches!(pending.request.op, Op::Step(..)) && !pending.request.op.is_repeatable() {
            sometimes!(TransactionLost);
            self.lose_transaction(ticket, Failover::ServerDisconnected.into());
            return;
        }
        sometimes!(pending.request.op.may_commit(), WriteInDoubt);
        pending.in_doubt |= pending.request.op.may_commit();
        self.requests.ready.push_back(ticket);
    }
}

/// How long a server may go on running statements after their timeout without reporting progress.
fn max_overrun(op: &Op) -> Duration {
    match op {
        Op::Read(_) | Op::Write | Op::IdempotentWrite(_) | Op::Step(..) | Op::Spool(_) => {}
        _ if op.consistency().is_some() => {}
        _ => return Duration::ZERO,
    }
    Duration::from_millis(STATEMENT_TIME_MS)
}
