//! Attempts to begin a transaction that the client has given up for another, but that may still succeed.
//!
//! Both attempts have the same key, so one owner begins only one transaction for them. But each owner
//! knows only the keys of its own term. If the shard changes hands again, the first attempt can begin a
//! second transaction, which would hold the write lock until its idle timeout.

use std::collections::BTreeMap;

use super::api::ConnectionId;
use super::pending::ShardKey;
use crate::{TransactionId, TransactionKey};

/// One such attempt.
#[derive(Debug)]
pub(super) struct SupersededBegin {
    pub(super) connection: ConnectionId,
    pub(super) shard: ShardKey,
    pub(super) key: TransactionKey,
    /// The transaction that a later attempt has returned for the key.
    pub(super) adopted: Option<TransactionId>,
}

/// The attempts whose responses are outstanding, by wire ID.
#[derive(Debug, Default)]
pub(super) struct SupersededBegins(BTreeMap<u64, SupersededBegin>);

impl SupersededBegins {
    /// Adds an attempt, and forgets those that can get no response because their connection is not open.
    pub(super) fn add(
        &mut self,
        wire_id: u64,
        attempt: SupersededBegin,
        is_open: impl Fn(ConnectionId) -> bool,
    ) {
        self.0.insert(wire_id, attempt);
        self.0.retain(|_, attempt| is_open(attempt.connection));
    }

    /// Records that the request with `key` has completed with `transaction`.
    pub(super) fn adopt(&mut self, key: TransactionKey, transaction: TransactionId) {
        for attempt in self.0.values_mut().filter(|attempt| attempt.key == key) {
            attempt.adopted = Some(transaction);
        }
    }

    /// Takes the attempt that a response with this wire ID belongs to, if any.
    pub(super) fn take(&mut self, wire_id: u64) -> Option<SupersededBegin> {
        self.0.remove(&wire_id)
    }
}
