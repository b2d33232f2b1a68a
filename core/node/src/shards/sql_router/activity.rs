//! Lists the work that runs on this node, and ends some of it: on an operator's command, when its
//! caller loses access, or when its caller has more than its share of the snapshots.
//!
//! The list combines the router's requests, the open transactions of the local shards, and the
//! requests that have failed but still occupy the engine. A forwarded request is listed and ended
//! by the peer that runs it, so it appears only once in the cluster.
//!
//! Ending work never misstates its outcome. A read fails at once, but a running write fails only
//! when its shard confirms that it was not applied.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::progress::cancel_locally;
use super::{PendingSql, SqlLocation, SqlRouter};
use crate::activity::{Activity, ActivityId, ActivityState, summary};
use crate::configuration::{Caller, Configuration, UserRole};
use crate::context::Context;
use crate::ids::LogId;
use crate::shard::{OpenTransaction, RequestId, SnapshotShares};
use crate::shards::registry::ShardRegistry;
use crate::sql::{Op, RequestError, TransactionId, UserId};
use crate::time::Time;

/// The requests that were answered while the engine was executing them, each with the time at which
/// it arrived. SQLite cannot be interrupted within a function, so they may go on for a long time,
/// and an operator would otherwise see a busy engine without any work.
///
/// Test: `cancelled_work_is_listed_until_the_engine_has_stopped_it`.
#[derive(Default, Debug)]
pub(super) struct Stopping(BTreeMap<RequestId, (Time, Activity)>);

fn is_executing(shards: &ShardRegistry, log: LogId, id: RequestId) -> bool {
    shards.shard(log).is_some_and(|shard| shard.is_executing(id))
}

impl Stopping {
    /// Keeps a request that has failed, if the engine still has it.
    pub(super) fn observe_failure(
        &mut self,
        shards: &ShardRegistry,
        id: RequestId,
        pending: &PendingSql,
    ) {
        let PendingSql { log, op, transaction, arrived, .. } = pending;
        let Some(shard) = shards.shard(*log).filter(|shard| shard.is_executing(id)) else { return };
        // Forget the requests that have stopped since. That scans the whole table, so it is done
        // only when the size is a power of two. Many failures at once would otherwise take
        // quadratic time.
        if self.0.len().is_power_of_two() {
            self.0.retain(|id, (_, activity)| is_executing(shards, activity.log, *id));
        }
        let number = shard.transaction_number(id).or(op.transaction().map(|it| it.number));
        let activity = Activity {
            id: number.map_or(ActivityId::Request(id.0), |it| ActivityId::Transaction(*log, it)),
            log: *log,
            user: transaction.caller.as_deref().map(|caller| caller.name().to_owned()),
            client: transaction.client,
            age: Duration::ZERO,
            state: ActivityState::Stopping,
            holds_lock: !op.is_read_only() && shard.transaction_number(id).is_none(),
            sql: summary(op, transaction),
        };
        self.0.insert(id, (*arrived, activity));
    }

    fn list(&self, now: Time, shards: &ShardRegistry) -> impl Iterator<Item = Activity> {
        let current = self.0.iter().filter(|(id, (_, it))| is_executing(shards, it.log, **id));
        current.map(move |(_, (arrived, it))| Activity { age: now.since(*arrived), ..it.clone() })
    }
}

impl SqlRouter {
    /// The requests and transactions of this node: lock holders first, and then the oldest.
    pub(crate) fn activity(&self, now: Time, shards: &ShardRegistry) -> Vec<Activity> {
        let user = |caller: Option<&Caller>| caller.map(|caller| caller.name().to_owned());
        // Polls of the feed are left out, because they are always there and mostly wait.
        let requests = self.own_requests().filter(|(_, it)| !it.op.polls_feed());
        let mut requests: BTreeMap<_, _> = requests.collect();
        let mut all = Vec::new();
        for (log, open) in open_transactions(shards) {
            // A running step is shown as part of its transaction.
            if let Some(request) = open.request {
                requests.remove(&request.id);
            }
            all.push(Activity {
                id: ActivityId::Transaction(log, open.number),
                log,
                user: user(open.caller),
                client: open.client,
                age: now.since(open.begun),
                state: open.state,
                holds_lock: open.holds_lock,
                sql: open.request.map_or_else(
                    || open.last_sql.to_owned(),
                    |it| summary(&it.op, &it.transaction),
                ),
            });
        }
        let states: BTreeMap<_, _> =
            shards.iter().flat_map(|(_, it)| it.request_states()).collect();
        for (id, pending) in requests {
            let (state, holds_lock) = *states.get(&id).unwrap_or(&(ActivityState::Waiting, false));
            all.push(Activity {
                id: ActivityId::Request(id.0),
                log: pending.log,
                user: user(pending.transaction.caller.as_deref()),
                client: pending.transaction.client,
                age: now.since(pending.arrived),
                state,
                holds_lock,
                sql: summary(&pending.op, &pending.transaction),
            });
        }
        // A transaction can outlive a step that has timed out, and must not be listed twice.
        let mut listed = BTreeSet::from_iter(all.iter().map(|activity| activity.id));
        all.extend(self.stopping.list(now, shards).filter(|it| listed.insert(it.id)));
        all.sort_by_key(|activity| (Reverse((activity.holds_lock, activity.age)), activity.id));
        all.truncate(Activity::COUNT_MAX);
        all
    }

    /// Ends a request or a transaction on an operator's command, unless it is committing.
    pub(crate) fn cancel_activity(&mut self, cx: &mut Context, id: ActivityId) {
        match id {
            ActivityId::Request(id) => self.terminate(cx, RequestId(id), RequestError::Cancelled),
            ActivityId::Transaction(log, number) => {
                let mut open = cx.shards.shard(log).into_iter().flat_map(|it| it.transactions());
                let found = open.find(|open| open.number == number).map(|open| open.id);
                drop(open);
                abort(cx, found, "an administrator cancelled it");
            }
        }
    }

    /// Ends the work that was allowed `before` and that the current configuration forbids. Rights
    /// are checked when a request arrives, so a long request or an open transaction would otherwise
    /// outlast a revocation.
    ///
    /// Work that neither configuration allows continues. The node that admitted it has a newer one,
    /// which grants the right. Test: `revocation_ends_only_the_work_that_is_no_longer_allowed`.
    pub(crate) fn end_revoked(&mut self, cx: &mut Context, before: &Configuration) {
        let view = cx.view;
        let Some(after) = view.cluster_config else { return };
        let is_revoked = |caller: Option<&Caller>, log: LogId, is_read_only: bool| {
            let Some((caller, shard)) = caller.zip(view.listed_shard(log)) else { return false };
            let needed = if is_read_only { UserRole::Reader } else { UserRole::Writer };
            let role = |config| caller.rights(config)?.role_on(shard.database_name);
            role(before) >= Some(needed) && role(after) < Some(needed)
        };
        let transactions: Vec<TransactionId> = open_transactions(cx.shards)
            .filter(|(log, open)| {
                // A step may come with another token of the same user.
                let of_step = open.request.and_then(|it| it.transaction.caller.as_deref());
                let is_read_only = open.id.holder().is_some();
                [open.caller, of_step].into_iter().any(|it| is_revoked(it, *log, is_read_only))
            })
            .map(|(_, open)| open.id)
            .collect();
        abort(cx, transactions, "its access was revoked");
        let requests: Vec<RequestId> = (self.own_requests())
            .filter(|(_, it)| {
                is_revoked(it.transaction.caller.as_deref(), it.log, it.op.is_read_only())
            })
            .map(|(id, _)| id)
            .collect();
        for id in requests {
            self.terminate(cx, id, RequestError::access_revoked());
        }
    }

    /// The requests with statements, except those that a peer is running.
    fn own_requests(&self) -> impl Iterator<Item = (RequestId, &PendingSql)> {
        let is_own = |pending: &PendingSql| {
            !matches!(pending.location, Some(SqlLocation::Remote(_)))
                && !matches!(
                    pending.op,
                    Op::OpenSession
                        | Op::Rollback(_)
                        | Op::Abandon(_)
                        | Op::KeepAlive(_)
                        | Op::Disconnected
                        | Op::Spool(_)
                )
        };
        self.pending.iter().filter(move |(_, it)| is_own(it)).map(|(id, it)| (*id, it))
    }

    /// Fails a request with `error` as soon as it is certain not to be applied. A step or a commit
    /// ends only with its transaction.
    fn terminate(&mut self, cx: &mut Context, id: RequestId, error: RequestError) {
        let Some(pending) = self.pending.get_mut(&id).filter(|it| !it.op.is_essential()) else {
            return;
        };
        let log = pending.log;
        match pending.location {
            None => self.fail(cx, id, error),
            Some(SqlLocation::Local) if pending.op.is_read_only() => {
                self.fail(cx, id, error);
                cancel_locally(cx, log, id);
            }
            // Only the shard knows whether the write can still be rolled back.
            Some(SqlLocation::Local) => {
                pending.termination = Some(Box::new(error));
                cancel_locally(cx, log, id);
            }
            // The peer that runs it lists it, and applies revocations itself.
            Some(SqlLocation::Remote(_)) => {}
        }
    }
}

/// Makes room for a snapshot of `user` on a node that is at its limit, by aborting one of another
/// user. Returns false if no other user has more than its share.
///
/// One user could otherwise take all snapshots and keep the others out. Test:
/// `snapshots_of_a_full_node_are_shared_evenly_between_users`.
pub(super) fn reclaim_snapshot(cx: &mut Context, user: UserId) -> bool {
    let open = open_transactions(cx.shards).map(|(_, open)| (open.idle_since, open.id));
    let victim = SnapshotShares::new(open).excess_for(user);
    abort(cx, victim, SnapshotShares::EXCEEDED);
    victim.is_some()
}

fn open_transactions(shards: &ShardRegistry) -> impl Iterator<Item = (LogId, OpenTransaction<'_>)> {
    shards.awake_shards().flat_map(|(log, shard)| shard.transactions().map(move |open| (log, open)))
}

fn abort(cx: &mut Context, transactions: impl IntoIterator<Item = TransactionId>, reason: &str) {
    let now = cx.now;
    for id in transactions {
        if let Some(shard) = cx.shards.touch(id.shard.log) {
            shard.abort_transaction(now, id, reason);
        }
    }
}
