//! Tracks messages that await a response, and retries them when their connection fails.
//!
//! A healthy server responds to every request by its timeout, or when the statement running at that
//! time ends. A server that answers pings but misses this deadline is hung, for example on an
//! unresponsive disk. The client fails over as if it had crashed, because another server may own
//! the shard by now.

use std::time::Duration;

use super::Client;
use super::api::{ConnectionId, Kind, Output, TicketId, ToServer};
use super::requests::{Of, Requests};
use crate::engine::{SqlLimits, Transaction};
use crate::marks::sometimes;
use crate::shard::SqlKind;
use crate::time::Time;

/// The purpose of an in-flight message: an application request, or opening a session.
#[derive(Debug)]
pub(super) enum Flight {
    Request(TicketId),
    Session(Of),
}

/// A message that awaits a response.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) over: ConnectionId,
    flight: Flight,
    /// The latest time at which a healthy server responds.
    pub(super) by: Time,
}

impl Requests {
    /// Extends the response deadline of all messages in flight on `connection`.
    pub(super) fn come_later(&mut self, connection: ConnectionId, by: Duration) {
        for sent in self.flights.values_mut().filter(|sent| sent.over == connection) {
            sent.by = sent.by + by;
        }
    }
}

impl Client {
    /// Sends a request with the server-side timeout `left`, and returns its wire ID.
    pub(super) fn transmit(
        &mut self,
        connection: ConnectionId,
        flight: Flight,
        (database, shard): Of,
        (transaction, kind, left): (Transaction, SqlKind, Duration),
    ) -> u64 {
        let id = self.requests.number();
        let by = self.now + left + longest_run(kind) + self.config.silence;
        let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
        let message = ToServer::Sql { id, database, shard, transaction, kind, timeout_ms };
        self.requests.flights.insert(id, Sent { over: connection, flight, by });
        self.out.push_back(Output::Send(connection, message));
        id
    }

    /// Removes and returns the in-flight message with this ID, if it was sent on `connection`.
    pub(super) fn landed(&mut self, connection: ConnectionId, number: u64) -> Option<Flight> {
        self.servers.has_answered(connection, number);
        let flights = &mut self.requests.flights;
        flights.get(&number).filter(|sent| sent.over == connection)?;
        flights.remove(&number).map(|sent| sent.flight)
    }

    /// Whether the server has missed a response deadline.
    pub(super) fn hangs(&self, connection: ConnectionId) -> bool {
        let late = |by: Time| self.now >= by;
        self.servers.owes(connection).is_some_and(late)
            || self.requests.flights.values().any(|sent| sent.over == connection && late(sent.by))
    }

    /// Whether any message on `connection` awaits a response.
    pub(super) fn is_waited_for(&self, connection: ConnectionId) -> bool {
        self.requests.flights.values().any(|sent| sent.over == connection)
    }

    /// Moves in-flight messages off a connection that is being retired. Writes, commits, rollbacks
    /// and session requests are safe to send twice and are retried elsewhere. Reads and the other
    /// steps of interactive transactions finish where they are.
    pub(super) fn hand_over(&mut self, connection: ConnectionId) {
        let all = &self.requests.all;
        let stays = |flight: &Flight| match flight {
            Flight::Request(ticket) => all.get(ticket).is_some_and(|pending| {
                matches!(pending.request.kind, Kind::Read(_) | Kind::Begin | Kind::Step(_))
            }),
            Flight::Session(_) => false,
        };
        let goes = |_: &u64, sent: &mut Sent| sent.over == connection && !stays(&sent.flight);
        let gone: Vec<_> = self.requests.flights.extract_if(.., goes).collect();
        self.sent_in_vain(gone);
    }

    /// Handles a closed connection. Requests that were in flight on it may have been applied.
    pub(super) fn requests_lost(&mut self, connection: ConnectionId) {
        self.requests.orphans.retain(|_, (of, _)| *of != connection);
        let gone = self.requests.flights.extract_if(.., |_, sent| sent.over == connection);
        let gone = gone.collect();
        self.sent_in_vain(gone);
    }

    fn sent_in_vain(&mut self, gone: Vec<(u64, Sent)>) {
        for (_, Sent { flight, .. }) in gone {
            match flight {
                Flight::Request(ticket) => self.request_lost(ticket),
                Flight::Session(shard) => {
                    if let Some(session) = self.requests.sessions.get_mut(&shard) {
                        session.opening = false;
                    }
                    self.wake(&shard);
                }
            }
        }
    }

    fn request_lost(&mut self, ticket: TicketId) {
        let Some(pending) = self.requests.all.get_mut(&ticket) else { return };
        pending.with = None;
        if let Kind::Step(_) = pending.request.kind {
            sometimes!(TransactionLost);
            let why = "the connection to the server was lost while a statement was running";
            self.lose_transaction(ticket, why);
            return;
        }
        sometimes!(pending.request.kind.is_for_good(), WriteInDoubt);
        pending.doubtful |= pending.request.kind.is_for_good();
        self.requests.ready.push_back(ticket);
    }
}

/// How long a request may keep running after its server-side timeout: the default time limit of a
/// statement. Statements that are allowed to run longer are interrupted at the timeout itself.
fn longest_run(kind: SqlKind) -> Duration {
    match kind {
        SqlKind::OpenSession | SqlKind::Begin | SqlKind::Finish(..) | SqlKind::Abandon(_) => {
            Duration::ZERO
        }
        _ => Duration::from_millis(SqlLimits::default().time_ms),
    }
}
