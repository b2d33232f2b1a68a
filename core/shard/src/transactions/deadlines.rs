//! When transactions expire.
//!
//! They are checked when the earliest of their deadlines has come, or when the shard's [`Conditions`]
//! change. The limits that apply only while a request waits are in [`super::waits`].

use std::time::Duration;

use super::history::End;
use super::snapshots::snapshot_expired;
use super::table::{Open, Phase, Place, TransactionContext, Transactions};
use super::waits::idle_loss;
use quorate_engine::WriteRights;
use quorate_raft::ids::Term;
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
pub(crate) struct Conditions {
    /// The term in which this replica leads.
    pub term: Option<Term>,
    /// The epoch in which the copy is open.
    pub epoch: Option<u64>,
    pub rights: WriteRights,
    pub is_sealed: bool,
    pub is_transferring: bool,
    /// Whether a leadership transfer or a restore waits for the open transactions.
    pub is_draining: bool,
}

impl Transactions {
    /// The next time at which [`Self::drive`] has work.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let scan = self.next_scan.and_then(|(at, _)| (!self.open.is_empty()).then_some(at));
        scan.into_iter().chain(self.next_check).min()
    }

    /// Whether a planned change of the owner, which has waited `since` this time, should wait for a
    /// transaction. It waits as any writer does for the holder of the lock, and for up to `limit` for the
    /// others.
    pub(crate) fn delays_handover(&self, now: Time, since: Time, limit: Duration) -> bool {
        let is_active = |(id, open): (&TransactionId, &Open)| {
            id.term().is_some() && (!open.is_idle() || now < open.idle_since + limit)
        };
        self.is_writing() || now < since + limit && self.open.iter().any(is_active)
    }

    pub(super) fn scan_if_due(&mut self, cx: &TransactionContext) {
        let conditions = cx.conditions;
        if self.next_scan.is_some_and(|(at, assumed)| cx.now < at && assumed == conditions) {
            return;
        }
        self.next_scan = Some((cx.now + cx.limits.abandoned_timeout, conditions));
        for id in Vec::from_iter(self.open.keys().copied()) {
            self.end_if_lost(cx, id);
            let Some(open) = self.open.get_mut(&id) else { continue };
            open.may_insert |= conditions.rights == WriteRights::Owner;
            if workspace_expiry(cx, open).is_some_and(|at| cx.now >= at) {
                self.close_workspace(id);
            }
            self.changed.push_back(id);
        }
    }

    /// Makes sure that the transaction is checked at its next deadline.
    pub(super) fn schedule(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(open) = self.open.get(&id) else { return };
        let (expiry, _) = self.expiry(cx, id, open);
        if let Some((at, _)) = &mut self.next_scan {
            *at = workspace_expiry(cx, open).unwrap_or(expiry).min(expiry).min(*at);
        }
    }

    /// The first limit that the transaction reaches, and when.
    fn expiry(&self, cx: &TransactionContext, id: TransactionId, open: &Open) -> (Time, Limit) {
        let limits = cx.limits;
        let age = (open.begun + limits.interactive_timeout, Limit::Age(limits.interactive_timeout));
        // A handover or a restore does not wait any longer for signs of life.
        let idle_max = match cx.conditions.is_draining && self.holds_lock(id) {
            true => limits.interactive_idle_timeout.min(limits.abandoned_timeout),
            false => limits.abandoned_timeout,
        };
        let idle = open.is_idle().then_some((open.idle_since + idle_max, Limit::Idle(idle_max)));
        // Any other request delays no writer for long, and its deadline is enforced where it runs or waits.
        let blocks = self.holds_lock(id) && open.is_firm();
        let running = open.running.iter().filter(|it| blocks && it.phase == Phase::Executing);
        let running = running.map(|running| &running.request);
        let requests =
            running.chain(&open.waiting).map(|request| (request.deadline, Limit::Request));
        requests.chain(idle).fold(age, Ord::min)
    }

    /// Ends the transaction if it cannot continue.
    pub(super) fn end_if_lost(&mut self, cx: &TransactionContext, id: TransactionId) {
        // A transaction that is not in the writer delays no one, so it outlives a late request.
        while self.in_writer != Some(id)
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
                _ if cx.conditions.epoch.is_none()
                    && matches!(open.place, Place::Snapshot(_, Some(_))) =>
                {
                    Some(Loss::aborted(closed))
                }
                Some(Limit::Age(limit)) => Some(snapshot_expired("age", limit)),
                Some(Limit::Idle(limit)) => Some(snapshot_expired("idle", limit)),
                Some(Limit::Request) | None => None,
            };
        };
        let conditions = cx.conditions;
        if conditions.term != Some(term) {
            return Some(Failover::OwnerChanged.into());
        }
        if conditions.epoch != open.epoch {
            return Some(Failover::CopyFailed.into());
        }
        if conditions.is_sealed {
            return Some(Loss::aborted("the shard is being moved to another cluster"));
        }
        if self.holds_lock(id) && conditions.is_transferring {
            return Some(Failover::OwnerTransferring.into());
        }
        Some(match reached? {
            Limit::Age(limit) => {
                Loss::Aborted(format!("it reached the time limit of {} ms", limit.as_millis()))
            }
            Limit::Idle(limit) => idle_loss(limit),
            Limit::Request => Loss::aborted("one of its requests timed out"),
        })
    }
}

/// When an unused workspace with changes is closed, so that it takes no memory and pins no WAL.
fn workspace_expiry(cx: &TransactionContext, open: &Open) -> Option<Time> {
    let private = open.private()?;
    let is_unused = private.workspace.is_some() && open.phase() != Some(Phase::Executing);
    (is_unused && open.has_changes()).then(|| private.ran_at + cx.limits.writer_patience())
}
