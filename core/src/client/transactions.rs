//! The client side of interactive transactions, including the cleanup of abandoned ones.
//!
//! An open transaction lives on the shard's owner and blocks all other writes. The client therefore
//! rolls back each transaction that it gives up on, if a server is reachable; otherwise the owner
//! aborts it after an idle timeout.
//!
//! Statements are sent only once: if a response is lost, so is the transaction, which
//! [`super::replay`] may then repeat from its start. The commit can be retried, because it runs in
//! a session that was opened before the transaction began.

use super::api::{
    ClientError, ClientResponse, ClientResult, ConnectionId, RequestKind, TicketId, ToServer,
};
use super::journal::Handle;
use super::requests::{PendingRequest, Requests, ShardKey};
use super::{Client, Output};
use crate::marks::sometimes;
use crate::snapshot_read::SnapshotRequest;
use crate::sql::{Consistency, Op, Position, Reply, RequestError, Transaction};

/// Server-side timeout of a rollback, in milliseconds.
const ROLLBACK_TIMEOUT_MS: u32 = 2_000;

/// Converts a `Began` or `Stepped` reply into the application's result.
pub(super) fn transaction_result(reply: Reply) -> ClientResult {
    let (rows, transaction) = match reply {
        Reply::Began { transaction } => (Vec::new(), Some(transaction)),
        Reply::Stepped { rows, error: None } => (rows, None),
        Reply::Stepped { error: Some(error), .. } => {
            return Err(ClientError::Shard(RequestError::Sql(error)));
        }
        other => unreachable!("expected a reply from an open transaction, got {other:?}"),
    };
    Ok(ClientResponse { position: Position::default(), shard: None, rows, transaction })
}

impl Requests {
    /// Tracks a `Begin` request that was abandoned in flight.
    pub(super) fn track_orphan(
        &mut self,
        wire_id: u64,
        connection: ConnectionId,
        shard: &ShardKey,
        orphans_max: usize,
    ) {
        self.orphans.insert(wire_id, (connection, shard.clone()));
        if self.orphans.len() > orphans_max {
            self.orphans.pop_first();
        }
    }
}

impl Client {
    /// Fails a transaction request whose outcome is unknown, and rolls the transaction back.
    pub(super) fn lose_transaction(&mut self, ticket: TicketId, reason: &str) {
        let Some(PendingRequest { request, .. }) = self.requests.pending.get(&ticket) else {
            return;
        };
        if let RequestKind::Step(id) | RequestKind::Finish(id) | RequestKind::Abandon(id) =
            request.kind
        {
            let (shard, reason) = (request.shard_key(), reason.to_owned());
            self.complete(
                ticket,
                Err(ClientError::Shard(RequestError::TransactionLost { reason })),
            );
            self.release(&shard, Handle::Transaction(id));
        }
    }

    /// Handles the reply to an abandoned request. If it began a transaction, rolls that back.
    pub(super) fn on_orphan(&mut self, connection: ConnectionId, wire_id: u64, reply: &Reply) {
        let known = self.requests.orphans.get(&wire_id);
        if known.is_none_or(|(conn, _)| *conn != connection) {
            return;
        }
        let shard = self.requests.orphans.remove(&wire_id).map(|(_, shard)| shard);
        if let (Some(shard), Reply::Began { transaction }) = (shard, reply) {
            sometimes!(OrphanRolledBack);
            self.release(&shard, Handle::Transaction(*transaction));
        }
    }

    /// Rolls back a transaction or closes a snapshot if a server is reachable, without waiting for
    /// the response.
    pub(super) fn release(&mut self, shard: &ShardKey, handle: Handle) {
        let Some(connection) = self.choose(None) else { return };
        let (database, shard) = shard.clone();
        let (kind, statements) = match handle {
            Handle::Transaction(id) => (Op::Rollback(id), Vec::new()),
            Handle::Snapshot(id) => {
                (Op::Read(Consistency::Local), vec![SnapshotRequest::Close(id).marker()])
            }
        };
        let message = ToServer::Sql {
            id: self.requests.next_wire_id(),
            database,
            shard,
            transaction: Transaction::new(statements),
            kind,
            timeout_ms: ROLLBACK_TIMEOUT_MS,
        };
        self.out.push_back(Output::Send(connection, message));
    }
}
