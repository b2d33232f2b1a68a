//! Describes the open transactions, and ends them for an operator.

use std::net::IpAddr;

use super::history::End;
use super::table::{Phase, Place, TransactionContext, Transactions};
use crate::activity::ActivityState;
use crate::api::{RequestId, ShardRequest};
use quorate_configuration::Caller;
use quorate_raft::time::Time;
use quorate_sql::{Loss, TransactionId};

/// An open transaction, as seen from outside its shard.
pub struct OpenTransaction<'a> {
    /// The id by which its client continues it.
    pub id: TransactionId,
    /// Unique on this copy, and shorter than the number in the id of a read-only transaction.
    pub number: u64,
    /// The user who began it.
    pub caller: Option<&'a Caller>,
    /// The address of its client.
    pub client: Option<IpAddr>,
    /// Its most recent statement.
    pub last_sql: &'a str,
    /// When it began.
    pub begun: Time,
    /// When its last statement ended.
    pub idle_since: Time,
    /// Whether it runs, waits or is idle.
    pub state: ActivityState,
    /// Whether it holds the shard's write lock.
    pub holds_lock: bool,
    /// The request that it is running, or will run next.
    pub request: Option<&'a ShardRequest>,
}

impl Transactions {
    /// The open transactions, without those whose commit has begun.
    pub(crate) fn describe(&self) -> impl Iterator<Item = OpenTransaction<'_>> {
        self.open.iter().map(|(id, open)| OpenTransaction {
            id: *id,
            number: if let Place::Snapshot(key, _) = open.place { key.0 } else { id.number },
            caller: open.caller.as_deref(),
            client: open.client,
            last_sql: &open.last_sql,
            begun: open.begun,
            idle_since: open.idle_since,
            state: match open.phase() {
                None if open.is_idle() => ActivityState::Idle,
                None => ActivityState::Waiting,
                Some(Phase::Waiting | Phase::Queued) => ActivityState::Blocked,
                Some(Phase::Repeating(_) | Phase::Executing) => ActivityState::Running,
            },
            holds_lock: self.holds_lock(*id),
            request: open.running.as_ref().map(|it| &it.request).or(open.waiting.front()),
        })
    }

    /// The requests that wait in the lock table.
    pub(crate) fn waiting_requests(&self) -> impl Iterator<Item = RequestId> {
        self.locks.waiters().map(|waiter| waiter.request.id)
    }

    /// The unanswered query of a transaction, if it has one.
    pub(crate) fn query_of(&self, id: TransactionId) -> Option<RequestId> {
        self.queries.iter().find(|(_, (owner, _))| *owner == id).map(|(query, _)| *query)
    }

    /// The [`OpenTransaction::number`] of a query's transaction, even if that has ended.
    pub(crate) fn number_of_query(&self, query: RequestId) -> Option<u64> {
        let (id, key) = self.queries.get(&query)?;
        Some(if id.holder().is_some() { key.0 } else { id.number })
    }

    /// Rolls back a transaction, if it is open. Its client receives the `reason`.
    pub(crate) fn abort(&mut self, cx: &TransactionContext, id: TransactionId, reason: &str) {
        self.end(cx, id, End::Lost(Loss::aborted(reason)));
    }
}
