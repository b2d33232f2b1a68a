//! The client side of interactive transactions, including the cleanup of abandoned ones.
//!
//! An open transaction lives on the shard's owner and blocks all other writes. The client therefore
//! rolls back each transaction that it gives up on, if a server is reachable; otherwise the owner
//! aborts it after an idle timeout.
//!
//! Statements are sent only once: if a response is lost, so is the transaction. The commit can be
//! retried, because it runs in a session that was opened before the transaction began.

use super::api::{Answer, ClientError, ConnectionId, Done, Kind, TicketId, ToServer};
use super::requests::{Of, Requests};
use super::{Client, Output};
use crate::engine::{Position, Transaction};
use crate::marks::sometimes;
use crate::shard::{Reply, ShardError, SqlKind, TransactionId};

/// Maximum number of abandoned `Begin` requests to track. The owner times out any others.
const ORPHANS_MAX: usize = 64;
/// Server-side timeout of a rollback, in milliseconds.
const ABANDON_MS: u32 = 2_000;

/// Converts a `Began` or `Stepped` reply into the application's result.
pub(super) fn in_transaction(reply: Reply) -> Answer {
    let at = Position::default();
    match reply {
        Reply::Began { transaction } => {
            Ok(Done { at, of: None, rows: Vec::new(), transaction: Some(transaction) })
        }
        Reply::Stepped { rows, error: None } => Ok(Done { at, of: None, rows, transaction: None }),
        Reply::Stepped { error: Some(error), .. } => {
            Err(ClientError::Shard(ShardError::Sql(error)))
        }
        other => unreachable!("expected a reply from an open transaction, got {other:?}"),
    }
}

impl Requests {
    /// Tracks a `Begin` request that was abandoned in flight.
    pub(super) fn orphan(&mut self, number: u64, connection: ConnectionId, of: &Of) {
        self.orphans.insert(number, (connection, of.clone()));
        if self.orphans.len() > ORPHANS_MAX {
            self.orphans.pop_first();
        }
    }
}

impl Client {
    /// Fails a transaction request whose outcome is unknown, and rolls the transaction back.
    pub(super) fn lose_transaction(&mut self, ticket: TicketId, reason: &str) {
        if let Some((of, transaction)) = self.transaction_of(ticket) {
            let reason = reason.to_owned();
            let error = ClientError::Shard(ShardError::TransactionLost { reason });
            self.answer(ticket, Err(error));
            self.abandon(of, transaction);
        }
    }

    /// Handles the reply to an abandoned request. If it began a transaction, rolls that back.
    pub(super) fn on_orphan(&mut self, connection: ConnectionId, number: u64, reply: &Reply) {
        let known = self.requests.orphans.get(&number);
        if known.is_none_or(|(over, _)| *over != connection) {
            return;
        }
        let of = self.requests.orphans.remove(&number).map(|(_, of)| of);
        if let (Some(of), Reply::Began { transaction }) = (of, reply) {
            sometimes!(OrphanUndone);
            self.abandon(of, *transaction);
        }
    }

    /// Sends a rollback if a server is reachable, without waiting for the response.
    fn abandon(&mut self, (database, shard): Of, of: TransactionId) {
        let Some(connection) = self.choose(None) else { return };
        let message = ToServer::Sql {
            id: self.requests.number(),
            database,
            shard,
            transaction: Transaction::default(),
            kind: SqlKind::Abandon(of),
            timeout_ms: ABANDON_MS,
        };
        self.out.push_back(Output::Send(connection, message));
    }

    fn transaction_of(&self, ticket: TicketId) -> Option<(Of, TransactionId)> {
        let request = self.requests.request(ticket)?;
        let of = request.of();
        match request.kind {
            Kind::Step(id) | Kind::Finish(id) | Kind::Abandon(id) => Some((of, id)),
            Kind::Write | Kind::Read(_) | Kind::Begin => None,
        }
    }
}
