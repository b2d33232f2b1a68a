//! Describes the open transactions, and ends them for an operator.

use std::net::IpAddr;

use super::history::End;
use super::table::{Stage, State, TransactionContext, Transactions};
use crate::activity::ActivityState;
use crate::configuration::Caller;
use crate::shard::api::{RequestId, ShardRequest};
use crate::sql::{Loss, TransactionId};
use crate::time::Time;

/// An open transaction, as seen from outside its shard.
pub(crate) struct OpenTransaction<'a> {
    pub id: TransactionId,
    /// Unique on this copy, and shorter than the number in the id of a read-only transaction.
    pub number: u64,
    pub caller: Option<&'a Caller>,
    pub client: Option<IpAddr>,
    pub last_sql: &'a str,
    pub begun: Time,
    pub idle_since: Time,
    pub state: ActivityState,
    pub holds_lock: bool,
    /// The request that it is running, or will run next.
    pub request: Option<&'a ShardRequest>,
}

impl Transactions {
    /// The open transactions, without those whose commit has begun.
    pub(in crate::shard) fn describe(&self) -> impl Iterator<Item = OpenTransaction<'_>> {
        self.open.iter().map(|(id, open)| OpenTransaction {
            id: *id,
            number: if let State::ReadOnly(key, _) = open.state { key.0 } else { id.number },
            caller: open.caller.as_deref(),
            client: open.client,
            last_sql: &open.last_sql,
            begun: open.begun,
            idle_since: open.idle_since,
            state: match open.stage() {
                None if open.is_idle() => ActivityState::Idle,
                None => ActivityState::Waiting,
                Some(Stage::Queued | Stage::QueuedTentatively(_) | Stage::Claiming(_)) => {
                    ActivityState::Blocked
                }
                Some(Stage::Locking | Stage::Repeating(_) | Stage::Executing) => {
                    ActivityState::Running
                }
            },
            holds_lock: self.holds_lock(*id),
            request: open.running.as_ref().map(|it| &it.request).or(open.waiting.front()),
        })
    }

    /// The unanswered query of a transaction, if it has one.
    pub(in crate::shard) fn query_of(&self, id: TransactionId) -> Option<RequestId> {
        self.queries.iter().find(|(_, (owner, _))| *owner == id).map(|(query, _)| *query)
    }

    /// The [`OpenTransaction::number`] of a query's transaction, even if that has ended.
    pub(in crate::shard) fn number_of_query(&self, query: RequestId) -> Option<u64> {
        let (id, key) = self.queries.get(&query)?;
        Some(if id.holder().is_some() { key.0 } else { id.number })
    }

    /// Rolls back a transaction, if it is open. Its client receives the `reason`.
    pub(in crate::shard) fn abort(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        reason: &str,
    ) {
        self.end(cx, id, End::Lost(Loss::aborted(reason)));
    }
}
