//! When transactions expire, and when a deferred one gives up the write lock.
//!
//! A deferred transaction takes the write lock when it begins, so that concurrent read-modify-write
//! transactions queue up instead of conflicting. If it has not written, is idle and another writer
//! waits, it is *demoted*: it releases the lock and continues on a snapshot of the state that it has
//! read. It has no changes then, so it commits without a log entry. A later write queues for the
//! lock again.

use std::time::Duration;

use super::history::End;
use super::snapshots::snapshot_expired;
use super::table::{Open, Snapshot, TransactionContext, Transactions};
use crate::marks::sometimes;
use crate::sql::{Failover, Loss, RequestError, TransactionId};
use crate::time::Time;

/// For this long after a deferred transaction has read and then written, others are expected to.
const UPGRADE_MEMORY: Duration = Duration::from_secs(10);

/// A limit on how long a transaction stays open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Limit {
    Age(Duration),
    Idle(Duration),
    /// The deadline of one of its requests.
    Request,
}

impl Transactions {
    /// The next time at which [`Self::drive`] has work.
    pub(in crate::shard) fn next_deadline(&self, cx: &TransactionContext) -> Option<Time> {
        let expiries = self.open.iter().filter_map(|(id, open)| self.expiry(cx, *id, open));
        expiries.map(|(at, _)| at).chain(self.demotion_due(cx)).min()
    }

    /// The first limit that the transaction reaches, and when.
    fn expiry(
        &self,
        cx: &TransactionContext,
        id: TransactionId,
        open: &Open,
    ) -> Option<(Time, Limit)> {
        let (limits, is_locked) = (cx.limits, self.holds_lock(id));
        let age = (open.begun + limits.interactive_timeout, Limit::Age(limits.interactive_timeout));
        let idle_max = match is_locked && cx.has_waiters() && self.demotion_due(cx).is_none() {
            true => limits.interactive_idle_timeout.min(limits.abandoned_timeout),
            false => limits.abandoned_timeout,
        };
        let idle_until = open.idle_since + idle_max;
        let is_idle = open.is_idle() && (is_locked || cx.now < idle_until || !cx.is_queued(id));
        let idle = is_idle.then_some((idle_until, Limit::Idle(idle_max)));
        // A query on a snapshot has its own deadline.
        let running = open.running.iter().filter(|_| is_locked).map(|running| &running.request);
        let requests =
            running.chain(&open.waiting).map(|request| (request.deadline, Limit::Request));
        requests.chain([age]).chain(idle).min()
    }

    /// Ends the transaction if it cannot continue.
    pub(super) fn expire(&mut self, cx: &TransactionContext, id: TransactionId) {
        self.expire_waiting_requests(cx, id);
        if let Some(loss) = self.loss(cx, id) {
            return self.end(cx, id, End::Lost(loss));
        }
        let Some(open) = self.open.get_mut(&id) else { return };
        if !cx.is_copy_open && open.running.is_none() && matches!(open.snapshot, Snapshot::Open(..))
        {
            let lost = std::mem::replace(&mut open.snapshot, Snapshot::Unavailable);
            self.close_snapshot(lost);
        }
    }

    /// A transaction without the lock delays no one, so it outlives a request that times out.
    fn expire_waiting_requests(&mut self, cx: &TransactionContext, id: TransactionId) {
        while !self.holds_lock(id)
            && let Some(open) = self.open.get_mut(&id)
            && let Some(late) = open.waiting.iter().position(|request| cx.now >= request.deadline)
            && let Some(request) = open.waiting.remove(late)
        {
            self.respond(request.id, RequestError::TimedOut);
        }
    }

    /// Why the transaction must end now, if it must.
    fn loss(&self, cx: &TransactionContext, id: TransactionId) -> Option<Loss> {
        let open = self.open.get(&id)?;
        let reached = self.expiry(cx, id, open).filter(|(at, _)| cx.now >= *at);
        let reached = reached.map(|(_, limit)| limit);
        let Some(term) = id.term() else {
            let closed =
                "its read snapshot ended because the copy was restored, resynced or reopened";
            return match reached {
                _ if !cx.is_copy_open && matches!(open.snapshot, Snapshot::Open(..)) => {
                    Some(Loss::aborted(closed))
                }
                Some(Limit::Age(limit)) => Some(snapshot_expired("age", limit)),
                Some(Limit::Idle(limit)) => Some(snapshot_expired("idle", limit)),
                Some(Limit::Request) | None => None,
            };
        };
        // The shard aborts the locked transaction itself when its term ends.
        let lock = self.lock.filter(|lock| lock.id == id);
        if lock.is_none() && (!cx.raft.is_leader() || term < cx.raft.term()) {
            return Some(Failover::OwnerChanged.into());
        }
        if cx.is_sealed {
            return Some(Loss::aborted("the shard is being moved to another cluster"));
        }
        if lock.is_some() && cx.raft.is_transferring() {
            return Some(Failover::OwnerTransferring.into());
        }
        if lock.is_some_and(|lock| lock.rights != cx.rights) {
            return Some(Loss::aborted("the shard's static owner changed"));
        }
        Some(Loss::Aborted(match reached? {
            Limit::Age(limit) => format!("it reached the time limit of {} ms", limit.as_millis()),
            Limit::Idle(limit) => format!("it reached the idle limit of {} ms", limit.as_millis()),
            Limit::Request => "one of its requests timed out".to_owned(),
        }))
    }

    /// When the locked transaction's demotion next advances, if it is to be demoted.
    ///
    /// A demotion makes the transaction fail if it is merely slow and then writes what another has
    /// changed. The delay is therefore longest when that is likely: if transactions have recently
    /// read and then written, or many writers wait. It shrinks with each transaction that is already
    /// demoted, so that a series of idle readers does not make writers time out.
    fn demotion_due(&self, cx: &TransactionContext) -> Option<Time> {
        let open = self.open.get(&self.lock?.id)?;
        if open.reads.is_none() || !open.is_idle() || !cx.has_waiters() {
            return None;
        }
        let demoted = self.open.keys().filter(|id| id.term().is_some()).count() - 1;
        if demoted >= cx.limits.demoted_max {
            return None;
        }
        let expects_write =
            self.last_upgrade.is_some_and(|at| open.idle_since.since(at) < UPGRADE_MEMORY);
        let quarters = if expects_write { 4 } else { cx.queue.len().clamp(1, 4) };
        let delay = cx.limits.demotion_delay.min(cx.limits.interactive_idle_timeout) / 4
            * u32::try_from(quarters).unwrap_or(4);
        let due = open.idle_since + delay / (1 << demoted.min(5));
        Some(match open.snapshot {
            Snapshot::Opening(_, until) => due.max(until),
            _ => due,
        })
    }

    pub(super) fn demote_if_due(&mut self, cx: &TransactionContext) {
        if let Some(lock) = self.lock
            && self.demotion_due(cx).is_some_and(|due| cx.now >= due)
            && !self.request_snapshot(cx, lock.id)
        {
            sometimes!(TransactionDemoted);
            self.demote();
        }
    }
}
