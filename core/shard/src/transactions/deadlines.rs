//! When transactions expire, and when they stop waiting for or holding a lock that they may not need.
//!
//! Only the holder of the write lock is checked on every input. The others are checked when the
//! earliest of their deadlines has come, or when the shard's [`Conditions`] change.

use std::time::Duration;

use super::history::End;
use super::private::Private;
use super::profiles::Prediction;
use super::snapshots::snapshot_expired;
use super::successors::predecessor_failed;
use super::table::{Action, Hold, Open, Stage, State, TransactionContext, Transactions};
use crate::api::ShardLimits;
use quorate_engine::WriteRights;
use quorate_raft::ids::Term;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{Failover, Loss, RequestError, TransactionId};

/// A limit on how long a transaction stays open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Limit {
    Age(Duration),
    Idle(Duration),
    /// The deadline of one of its requests.
    Request,
}

/// The facts about a shard whose change can end transactions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Conditions {
    /// The term in which this replica leads.
    term: Option<Term>,
    /// The epoch in which the copy is open.
    epoch: Option<u64>,
    rights: WriteRights,
    is_sealed: bool,
}

impl Conditions {
    fn of(cx: &TransactionContext) -> Self {
        Self {
            term: cx.raft.is_leader().then(|| cx.raft.term()),
            epoch: cx.copy.is_open().then(|| cx.copy.epoch()),
            rights: cx.policy.rights(),
            is_sealed: cx.is_sealed,
        }
    }
}

impl Transactions {
    /// The next time at which [`Self::drive`] has work.
    pub(crate) fn next_deadline(&self, cx: &TransactionContext) -> Option<Time> {
        if self.has_work() {
            return Some(cx.now);
        }
        let holder = self.lock_holder().and_then(|id| self.deadline(cx, id));
        let scan = self.next_scan.map(|(at, _)| at);
        [holder, scan, self.pipeline.next_deadline(cx.now)].into_iter().flatten().min()
    }

    /// Whether a transaction of the owner is about to commit, judging by its activity.
    pub(crate) fn has_active(&self, cx: &TransactionContext) -> bool {
        let is_active = |(id, open): (&TransactionId, &Open)| {
            id.term().is_some() && cx.now.since(open.begun) < cx.limits.writer_patience()
        };
        !self.committing.is_empty() || self.open.iter().any(is_active)
    }

    pub(super) fn scan_if_due(&mut self, cx: &TransactionContext) {
        let conditions = Conditions::of(cx);
        if self.next_scan.is_some_and(|(at, assumed)| cx.now < at && assumed == conditions) {
            return;
        }
        self.next_scan = Some((cx.now + cx.limits.abandoned_timeout, conditions));
        for id in Vec::from_iter(self.open.keys().copied()) {
            self.expire(cx, id);
            self.changed.push_back(id);
        }
    }

    /// Makes sure that the transaction is checked at its next deadline.
    pub(super) fn schedule(&mut self, cx: &TransactionContext, id: TransactionId) {
        if !self.holds_lock(id)
            && let Some(deadline) = self.deadline(cx, id)
            && let Some((at, _)) = &mut self.next_scan
        {
            *at = deadline.min(*at);
        }
    }

    /// When [`Self::expire`] next has work for the transaction.
    fn deadline(&self, cx: &TransactionContext, id: TransactionId) -> Option<Time> {
        let open = self.open.get(&id)?;
        let wait = match open.stage() {
            Some(Stage::Claiming(until)) => {
                let until = self.busy_at(id).unwrap_or(until);
                // A holder that is running a request cannot lapse any sooner than this.
                let holder = self.claims.awaited_by(id);
                let lapse = holder.map(|holder| self.claims_lapse_at(cx.limits, holder));
                let lapse = lapse.map(|at| at.unwrap_or(cx.now + cx.limits.reader_patience()));
                Some(lapse.map_or(until, |lapse| lapse.min(until)))
            }
            _ => self.tentative_until(cx, id, open),
        };
        let deadlines =
            [Some(self.expiry(cx, id, open).0), wait, self.workspace_expiry(cx, id, open)];
        deadlines.into_iter().flatten().min()
    }

    /// When the transaction gives up a lock that it holds or waits for, and can do without.
    ///
    /// A waiter's time restarts whenever a transaction like it writes, since it is then queued
    /// behind its own kind and is likely to write too.
    fn tentative_until(
        &self,
        cx: &TransactionContext,
        id: TransactionId,
        open: &Open,
    ) -> Option<Time> {
        let has_waiters = cx.queued > 0 || cx.has_other_waiters;
        let &Private { first, has_rows, .. } = open.private()?;
        let since = match (open.stage(), self.hold(id)) {
            (Some(Stage::QueuedTentatively(since)), _) => {
                first.and_then(|first| self.profiles.last_write(first)).unwrap_or(since).max(since)
            }
            (_, Some(Hold::Tentative(since))) if has_waiters => since,
            (_, Some(Hold::Yielding)) if has_waiters => return Some(cx.now),
            _ => return None,
        };
        Some(
            since
                + match first.map(|first| self.profiles.predict(first, has_rows)) {
                    Some(Prediction::Writer) => cx.limits.writer_patience(),
                    _ => cx.limits.reader_patience(),
                },
        )
    }

    /// When an unused workspace with changes is closed, so that it takes no memory and pins no WAL.
    fn workspace_expiry(
        &self,
        cx: &TransactionContext,
        id: TransactionId,
        open: &Open,
    ) -> Option<Time> {
        let private = open.private()?;
        let may_have_changes = private.has_written || self.holds_lock_in_workspace(id);
        let is_unused = may_have_changes && private.workspace.is_some() && open.is_idle();
        is_unused.then(|| open.idle_since + cx.limits.writer_patience())
    }

    /// Whether anything waits for the write lock that cannot do without it.
    fn is_lock_needed(&self, cx: &TransactionContext) -> bool {
        // These requests have stopped waiting, but are still in the writer's queue.
        let leaving = self.actions.iter().filter(|it| matches!(it, Action::Dequeue(_))).count();
        cx.queued > self.tentative_waiters + leaving || cx.has_other_waiters
    }

    /// How long a writer may idle with the lock or with claims, while another writer needs them.
    ///
    /// On a file, a process keeps its lock until it dies, and the waiters' own timeouts run. Here the short
    /// limit stands in for noticing that death, so it starts again with each sign of life.
    pub(super) fn writer_idle_max(limits: &ShardLimits, open: &Open) -> Duration {
        let silent_max = limits.interactive_idle_timeout;
        (open.kept_alive.since(open.idle_since) + silent_max)
            .min(limits.live_idle_timeout)
            .max(silent_max)
    }

    /// The first limit that the transaction reaches, and when.
    fn expiry(&self, cx: &TransactionContext, id: TransactionId, open: &Open) -> (Time, Limit) {
        let (limits, is_in_writer) = (cx.limits, self.in_writer() == Some(id));
        let is_locked = is_in_writer || self.holds_lock_in_workspace(id);
        let age = (open.begun + limits.interactive_timeout, Limit::Age(limits.interactive_timeout));
        let idle_max = match is_locked && self.is_lock_needed(cx) {
            // A handover or a restore does not wait any longer for signs of life.
            true if cx.has_other_waiters => limits.interactive_idle_timeout,
            true => Self::writer_idle_max(limits, open),
            false => limits.abandoned_timeout,
        };
        let idle_max = idle_max.min(limits.abandoned_timeout);
        let idle = open.is_idle().then_some((open.idle_since + idle_max, Limit::Idle(idle_max)));
        // Wherever else a request runs or waits, its deadline is enforced there.
        let running = if is_in_writer { open.running.as_ref() } else { None };
        let running = running.into_iter().map(|running| &running.request);
        let requests =
            running.chain(&open.waiting).map(|request| (request.deadline, Limit::Request));
        requests.chain(idle).fold(age, Ord::min)
    }

    /// Does whatever is due for the transaction.
    pub(super) fn expire(&mut self, cx: &TransactionContext, id: TransactionId) {
        self.end_if_lost(cx, id);
        let Some(open) = self.open.get(&id) else { return };
        let is_due = |at: Option<Time>| at.is_some_and(|at| cx.now >= at);
        if is_due(self.workspace_expiry(cx, id, open)) {
            self.close_workspace(id);
        } else if !is_due(self.tentative_until(cx, id, open)) {
            self.retry_claim(cx, id);
        } else if self.lock.take_if(|lock| lock.id == id).is_some() {
            sometimes!(TentativeLockReleased);
            self.changed.push_back(id);
        } else if let Some(request) = self.take_running(id) {
            sometimes!(TentativeWaitEnded);
            self.run_in_workspace(cx, id, request, None);
        }
    }

    /// Ends the transaction if it cannot continue.
    pub(super) fn end_if_lost(&mut self, cx: &TransactionContext, id: TransactionId) {
        // A transaction that is not in the writer delays no one, so it outlives a late request.
        while self.in_writer() != Some(id)
            && let Some(open) = self.open.get_mut(&id)
            && let Some(late) = open.waiting.iter().position(|request| cx.now >= request.deadline)
            && let Some(request) = open.waiting.remove(late)
        {
            self.respond(request.id, RequestError::TimedOut);
        }
        if let Some(loss) = self.loss(cx, id) {
            self.end(cx, id, End::Lost(loss));
        }
    }

    /// Why the transaction must end now, if it must.
    fn loss(&self, cx: &TransactionContext, id: TransactionId) -> Option<Loss> {
        let open = self.open.get(&id)?;
        let (at, limit) = self.expiry(cx, id, open);
        let reached = (cx.now >= at).then_some(limit);
        let Some(term) = id.term() else {
            let closed =
                "its read snapshot ended because the copy was restored, resynced or reopened";
            return match reached {
                _ if !cx.copy.is_open() && matches!(open.state, State::ReadOnly(_, Some(_))) => {
                    Some(Loss::aborted(closed))
                }
                Some(Limit::Age(limit)) => Some(snapshot_expired("age", limit)),
                Some(Limit::Idle(limit)) => Some(snapshot_expired("idle", limit)),
                Some(Limit::Request) | None => None,
            };
        };
        let (conditions, (epoch, rights)) = (Conditions::of(cx), open.begun_with);
        if conditions.term != Some(term) {
            return Some(Failover::OwnerChanged.into());
        }
        if conditions.epoch != Some(epoch) {
            return Some(Failover::CopyFailed.into());
        }
        if cx.is_sealed {
            return Some(Loss::aborted("the shard is being moved to another cluster"));
        }
        if self.holds_lock(id) && cx.raft.is_transferring() {
            return Some(Failover::OwnerTransferring.into());
        }
        if rights != conditions.rights {
            return Some(Loss::aborted("the shard's static owner changed"));
        }
        if self.pipeline.has_failed_predecessor(id) {
            return Some(predecessor_failed());
        }
        Some(Loss::Aborted(match reached? {
            Limit::Age(limit) => format!("it reached the time limit of {} ms", limit.as_millis()),
            Limit::Idle(limit) => format!("it reached the idle limit of {} ms", limit.as_millis()),
            Limit::Request => "one of its requests timed out".to_owned(),
        }))
    }
}
