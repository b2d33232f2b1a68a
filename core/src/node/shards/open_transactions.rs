//! Tracks the interactive transactions of this node's clients, so that a graceful shutdown can wait
//! for them. They may be open at another server, but a Hrana stream cannot move there.

use std::collections::BTreeMap;

use crate::sql::{Op, Reply, RequestError, TransactionId};
use crate::time::Time;

/// When each open transaction last received a reply from this node.
#[derive(Default, Debug)]
pub(crate) struct OpenTransactions(BTreeMap<TransactionId, Time>);

impl OpenTransactions {
    /// Records the reply to a local client's request. A client may end its transaction through
    /// another node, or never, so the least recently used one beyond `tracked_max` is forgotten.
    pub(super) fn record(&mut self, now: Time, kind: Op, reply: &Reply, tracked_max: usize) {
        match (kind, reply) {
            (Op::Finish(id, _) | Op::Rollback(id), _)
            | (Op::Step(id), Reply::Failed(RequestError::TransactionLost { .. })) => {
                self.0.remove(&id);
            }
            (Op::Step(id), _) | (_, &Reply::Began { transaction: id }) => {
                self.0.insert(id, now);
            }
            _ => {}
        }
        if self.0.len() > tracked_max
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, used)| **used)
        {
            self.0.remove(&oldest);
        }
    }

    /// When an open transaction was last used.
    pub(super) fn last_used(&self) -> Option<Time> {
        self.0.values().copied().max()
    }
}
