//! The rules of the [lock table](super::locks): who is admitted, how long a request waits, and when a
//! holder loses its keys.
//!
//! A transaction is *firm* once it writes or has asked for the lock. It waits until its busy timeout, and
//! keeps its keys while it is active. Any other may never write, so it neither waits nor delays others for
//! long. It goes ahead without its keys instead, which can only cause a conflict.

use std::collections::BTreeSet;
use std::time::Duration;

use super::history::End;
use super::locks::{Admission, Exit, Key, Need, Waiter};
use super::table::{Action, Open, Phase, Running, TransactionContext, Transactions};
use crate::api::{RequestId, ShardLimits, ShardRequest};
use quorate_engine::Fingerprint;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{
    Failover, Grant, Loss, Op, Position, RequestError, TransactionId, resized_table,
};

/// How often the waiters and their blockers are checked against their time limits.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How long a transaction keeps its keys after its client's connection has closed. A client that is alive
/// reports on another connection meanwhile.
const RECONNECT_TIME: Duration = Duration::from_millis(350);

/// The shard's conditions for admitting waiting requests.
pub(crate) struct Gate {
    /// The error for writes, if the shard refuses them.
    pub refusal: Option<RequestError>,
    /// Whether a transaction may begin: the copy has every entry of earlier owners, and no handover or
    /// restore waits for the open transactions.
    pub admits_transactions: bool,
    /// Whether writes can start, and all earlier ones have an entry or are [listed](super::commits).
    pub is_ordered: bool,
    /// Whether a long batch is running, which counts as holding the lock.
    pub is_working: bool,
    pub has_lease: bool,
    /// The last index of the log, with the current term.
    pub last: Position,
}

impl Transactions {
    /// Takes a request for the writer that belongs to no transaction. Returns it if it need not wait.
    pub(crate) fn offer_write(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        let is_free = self.locks.writers().next().is_none() && self.locks.waiters().len() == 0;
        if is_free && cx.now >= cx.grace_end {
            return Some(request);
        }
        let statements = request.transaction.statements().iter();
        let ends = statements.filter_map(|it| resized_table(&it.sql)).map(Fingerprint::end_of);
        let mut needs = Vec::from_iter(ends.map(|end| Need::Pass(Key::End(end))));
        needs.dedup();
        sometimes!(!self.locks.are_free(None, &needs), WriterAwaitsTableEnd);
        needs.push(Need::Pass(Key::Shard));
        self.enqueue(cx, request, needs);
        None
    }

    /// Adds a request to the queue of the lock table, unless that is full.
    pub(super) fn enqueue(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
        needs: Vec<Need>,
    ) {
        // Those of open transactions are bounded by their number.
        if request.op.transaction().is_none() && self.locks.waiters().len() >= cx.limits.queue_max {
            return self.respond(request.id, RequestError::Busy);
        }
        self.next_check.get_or_insert(cx.now + CHECK_INTERVAL);
        self.locks.enqueue(cx.now, request, needs);
    }

    /// Makes the request of an open transaction wait until it has `needs`.
    pub(super) fn wait(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
        needs: Vec<Need>,
    ) {
        if needs.contains(&Need::Take(Key::Shard)) {
            // The lock covers them, and a waiter without keys is in no deadlock.
            self.locks.release(id);
        } else if self.private(id).is_some_and(|private| private.is_concurrent) {
            let mut holders =
                needs.iter().filter_map(|it| self.locks.holder_against(*it, Some(id)));
            self.counters.waits += u64::from(holders.any(|holder| self.open.contains_key(&holder)));
        }
        self.enqueue(cx, running.request.clone(), needs);
        self.set_running(id, Running { phase: Phase::Waiting, ..running });
    }

    /// The number of requests in the queue of the lock table.
    pub(crate) fn waiters(&self) -> usize {
        self.locks.waiters().len()
    }

    /// Whether [`Self::admit`] may have work.
    pub(crate) fn needs_gate(&self, now: Time) -> bool {
        self.locks.is_unsettled() || self.next_check.is_some_and(|at| now >= at)
    }

    /// Fails the request with this `id` if it waits and belongs to no open transaction.
    pub(crate) fn cancel(&mut self, id: RequestId) {
        let is_cancelled = |it: &Waiter| it.request.id == id && it.transaction().is_none();
        if self.locks.withdraw(is_cancelled).is_some() {
            self.respond(id, RequestError::TimedOut);
        }
    }

    /// Applies the time limits if they are due, and continues the first request that can have its keys.
    /// The `gate` is then outdated. Returns whether there was one.
    pub(crate) fn admit(&mut self, cx: &TransactionContext, gate: &Gate) -> bool {
        if self.next_check.is_some_and(|at| cx.now >= at) {
            self.check_waiters(cx, gate);
            self.next_check = (self.waiters() > 0).then_some(cx.now + CHECK_INTERVAL);
        }
        let is_refused = |waiter: &Waiter| {
            let is_lazy = waiter.needs.is_empty() && gate.admits_transactions;
            // Without a lease, this owner may have been replaced. A reader that went ahead would then
            // miss its turn at the next one.
            let is_reader = |id| self.open.get(&id).is_some_and(|open| !open.is_firm());
            match waiter.transaction() {
                Some(id) => waiter.writes() && (gate.has_lease || !is_reader(id)),
                None => !is_lazy,
            }
        };
        if let Some(error) = &gate.refusal
            && let Some(waiter) = self.locks.withdraw(is_refused)
        {
            self.give_up(cx, &waiter, error.clone());
            return true;
        }
        let admission = |waiter: &Waiter| {
            let is_ordered = gate.is_ordered || !waiter.needs.iter().any(|need| need.needs_order());
            match waiter.request.op {
                Op::Begin(..) if !gate.admits_transactions => Admission::Aside,
                _ if waiter.writes() && cx.now < cx.grace_end || !is_ordered => Admission::InTurn,
                _ => Admission::Now,
            }
        };
        let Some((waiter, exit)) = self.locks.next_exit(cx.now, admission) else { return false };
        match (exit, waiter.transaction()) {
            (Exit::Granted, Some(id)) => {
                self.take_keys(cx, id, &waiter.needs);
                self.resume_request(cx, id, false);
            }
            (Exit::Granted, None) if waiter.request.op.begins().is_some() => {
                self.begin(cx, waiter, gate.last)
            }
            (Exit::Granted, None) => self.actions.push_back(Action::Write(waiter.request)),
            // If the transactions really depend on each other, exactly one of them then has a conflict.
            (Exit::Deadlock, id) => {
                sometimes!(ClaimDeadlock);
                self.counters.deadlocks += 1;
                id.into_iter().for_each(|id| self.resume_request(cx, id, true));
            }
        }
        true
    }

    /// Gives free keys to an open transaction.
    pub(super) fn take_keys(&mut self, cx: &TransactionContext, id: TransactionId, needs: &[Need]) {
        self.locks.grant(cx.now, id, needs);
        let Some(open) = self.open.get_mut(&id) else { unreachable!("{id} is open") };
        if needs.iter().any(|need| need.needs_order()) {
            self.count += 1;
            open.grant = Some(Grant { term: id.term().unwrap_or_default(), number: self.count });
        }
        // Batches may have changed anything while it has waited.
        if needs.iter().any(|need| matches!(need, Need::Take(_))) {
            open.private_mut().into_iter().for_each(|it| it.needed = self.commits.horizon());
        }
        if needs.contains(&Need::Take(Key::Shard)) {
            let is_early = self.commits.has_any_after(cx.submitted);
            sometimes!(is_early, LockHandedOn);
            self.counters.lock_handovers += u64::from(is_early);
            self.actions.push_back(Action::LockTaken);
        }
    }

    /// Takes all keys from a transaction that continues without them.
    pub(super) fn drop_keys(&mut self, id: TransactionId) {
        self.locks.release(id);
        if let Some(open) = self.open.get_mut(&id) {
            open.grant = None;
            open.private_mut().into_iter().for_each(|it| it.needs_writer |= it.has_read);
        }
    }

    /// Continues the request that has left the queue, with its keys or [without](Running::goes_ahead).
    fn resume_request(&mut self, cx: &TransactionContext, id: TransactionId, goes_ahead: bool) {
        let Some(mut running) = self.open.get_mut(&id).and_then(|open| open.running.take()) else {
            unreachable!("a waiter is the running request of its transaction");
        };
        running.goes_ahead |= goes_ahead;
        self.changed.push_back(id);
        match running.request.op {
            Op::Commit(..) if goes_ahead => {
                self.wait(cx, id, running, vec![Need::Pass(Key::Shard)])
            }
            Op::Commit(..) => self.submit_commit(cx, id, running.request),
            _ if running.withheld.is_some() => self.settle(cx, id, running),
            _ => self.run_step(cx, id, running),
        }
    }

    /// Ends a wait without the keys. A request that needs them fails with `error`, and its transaction stays
    /// open.
    fn give_up(&mut self, cx: &TransactionContext, waiter: &Waiter, error: RequestError) {
        match waiter.transaction() {
            Some(id) if self.open.get(&id).is_some_and(|open| !open.is_firm()) => {
                sometimes!(TentativeWaitEnded);
                if self.holds_lock(id) {
                    self.drop_keys(id);
                }
                self.resume_request(cx, id, true);
            }
            Some(id) => self.fail_request(cx, id, error),
            None => self.respond(waiter.request.id, error),
        }
    }

    /// Takes their keys from the holders that have kept a request waiting for too long, and ends the waits
    /// that have reached their limit.
    fn check_waiters(&mut self, cx: &TransactionContext, gate: &Gate) {
        // A slow disk is no reason to go ahead, but a long batch is.
        for blocker in BTreeSet::from_iter(self.locks.waiters().filter_map(|it| it.blocker)) {
            if !gate.is_working && self.awaits_commit(cx, blocker) {
                self.locks.restart_clocks(cx.now, blocker);
            }
        }
        let open = |waiter: &Waiter| self.open.get(&waiter.transaction()?);
        let (mut lapsed, mut late) = (Vec::new(), Vec::new());
        for waiter in self.locks.waiters() {
            let tentative = open(waiter).filter(|open| !open.is_firm());
            let lapse = waiter.blocker.and_then(|it| self.lapse(cx, it, tentative.is_none()));
            let ShardRequest { id, arrived, deadline, transaction, .. } = &waiter.request;
            // The grace period is part of the failover, and no time spent on a lock.
            let began = (*arrived).max(cx.grace_end).min(*deadline);
            let is_busy = gate.is_working
                || waiter.blocker.is_some_and(|it| self.open.contains_key(&it))
                || waiter.writes() && self.locks.writers().next().is_some();
            let limit = match (tentative, transaction.busy_timeout) {
                // The other half of its time is left for running the request.
                (Some(open), _) => (waiter.since.max(began) + open.patience(cx.limits))
                    .min(*arrived + deadline.since(*arrived) / 2),
                (None, Some(timeout)) if is_busy => (began + timeout).min(*deadline),
                (None, _) => *deadline,
            };
            match lapse.filter(|(at, _)| cx.now >= *at) {
                Some((_, loss)) => lapsed.extend(waiter.blocker.zip(Some(loss))),
                None if cx.now >= limit => late.push((*id, is_busy)),
                None => {}
            }
        }
        for (holder, loss) in lapsed {
            let is_firm = self.open.get(&holder).is_some_and(Open::is_firm);
            if is_firm && self.holds_lock(holder) {
                sometimes!(matches!(loss, Loss::Failover(_)), HolderDisconnected);
                self.end(cx, holder, End::Lost(loss));
            } else {
                sometimes!(self.holds_lock(holder), TentativeLockReleased);
                self.drop_keys(holder);
            }
        }
        for (id, is_busy) in late {
            let Some(waiter) = self.locks.withdraw(|it| it.request.id == id) else { continue };
            self.last_timeout = Some(cx.now);
            // A client waits for a live transaction, but fails over after other timeouts.
            let error = if is_busy { RequestError::Busy } else { RequestError::TimedOut };
            self.give_up(cx, &waiter, error);
        }
    }

    /// Whether `id` only waits for its own commit or an earlier one to become durable.
    fn awaits_commit(&self, cx: &TransactionContext, id: TransactionId) -> bool {
        let blocker = self.locks.waiter_of(id).and_then(|waiter| waiter.blocker);
        self.is_committing(blocker.unwrap_or(id))
            || self.private(id).is_some_and(|private| private.needed > cx.submitted)
    }

    /// The idle rule: when `holder` loses the keys for which a request waits, and why. `is_needed` says
    /// that the request cannot do without them.
    fn lapse(
        &self,
        cx: &TransactionContext,
        holder: TransactionId,
        is_needed: bool,
    ) -> Option<(Time, Loss)> {
        let open = self.open.get(&holder)?;
        if let Some(closed) = open.disconnected {
            return Some((closed + RECONNECT_TIME, Failover::ServerDisconnected.into()));
        }
        let (since, limit) = match open.is_firm() {
            true if is_needed && open.is_idle() => (open.idle_since, open.idle_max(cx.limits)),
            true => return None,
            false => (self.locks.held_since(holder)?, open.patience(cx.limits)),
        };
        Some((since + limit, idle_loss(limit)))
    }
}

/// The loss of a transaction that has been idle for `limit`.
pub(super) fn idle_loss(limit: Duration) -> Loss {
    Loss::Aborted(format!("it reached the idle limit of {} ms", limit.as_millis()))
}

impl Open {
    /// How long a firm transaction may idle while another writer needs its keys.
    ///
    /// On a file, a process keeps its lock until it dies, and the waiters' own timeouts run. Here the short
    /// limit stands in for noticing that death, so it starts again with each sign of life.
    fn idle_max(&self, limits: &ShardLimits) -> Duration {
        let silent_max = limits.interactive_idle_timeout;
        (self.kept_alive.since(self.idle_since) + silent_max)
            .min(limits.live_idle_timeout)
            .max(silent_max)
    }

    /// How long any other transaction waits for one holder, or keeps others waiting.
    fn patience(&self, limits: &ShardLimits) -> Duration {
        match self.private().is_some_and(|private| private.expects_write) {
            // If a server in between fails, a failover client takes up to 3 s to go around it.
            true if self.connection.is_some() => limits.interactive_idle_timeout * 7 / 10,
            true => limits.writer_patience(),
            false => limits.reader_patience(),
        }
    }
}
