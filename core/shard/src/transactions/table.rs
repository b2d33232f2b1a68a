//! The entries of the table, and how requests enter and leave them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use super::claims::Claims;
use super::deadlines::Conditions;
use super::ends::TableEnds;
use super::history::{End, History};
use super::pipeline::Pipeline;
use super::private::Private;
use super::profiles::Profiles;
use super::waits::Attempt;
use crate::activity::{summarize, summary};
use crate::api::{RequestId, ShardLimits, ShardPolicy, ShardRequest};
use crate::copy::LocalCopy;
use crate::reads::Read;
use quorate_configuration::Caller;
use quorate_engine::{SnapshotKey, Work, WriteRights};
use quorate_raft::Raft;
use quorate_raft::ids::Index;
use quorate_raft::time::Time;
use quorate_sql::{
    Loss, Op, Position, Reply, RequestError, Response, StepCount, TransactionId, TransactionKey,
};

/// What the table needs to know about the rest of its shard.
#[derive(Clone, Copy)]
pub(crate) struct TransactionContext<'a> {
    pub now: Time,
    pub raft: &'a Raft,
    pub limits: &'a ShardLimits,
    pub policy: &'a ShardPolicy,
    pub copy: &'a LocalCopy,
    pub is_sealed: bool,
    /// Whether the engine's writer accepts another call.
    pub can_call_engine: bool,
    /// The number of requests that wait for the write lock.
    pub queued: usize,
    /// Whether the first of them belongs to a transaction.
    pub has_queued_transaction: bool,
    /// Whether a leadership transfer or a restore waits for it too.
    pub has_other_waiters: bool,
    /// Whether the writer has any request, queued or started.
    pub has_writes: bool,
}

/// What the shard must do for the table, in order and before it makes any other engine call.
#[derive(Debug)]
pub(crate) enum Action {
    Respond(RequestId, Response),
    /// Begin a transaction in the engine's writer.
    Begin(TransactionId),
    /// Run statements in the writer's transaction.
    Step(TransactionId, RequestId, Work),
    /// Roll the writer's transaction back.
    Rollback,
    /// Commit the locked transaction with [`Transactions::start_commit`], or answer the request.
    Commit(ShardRequest),
    /// Acknowledge a commit without changes, once a quorum confirms that this replica still leads.
    Confirm(ShardRequest),
    /// Add a step or commit to the end of the writer's queue. If the writer refuses it, call
    /// [`Transactions::on_refused`] instead of answering.
    Enqueue(ShardRequest),
    /// Remove a request from that queue without answering it.
    Dequeue(RequestId),
    /// Return a request to the head of that queue.
    Requeue(ShardRequest),
    /// Run a query on a snapshot, and pass its response to [`Transactions::on_query`].
    Query(Read),
    /// Run a step in a workspace. A new one has an index, and opens once the copy has that and
    /// every acknowledged write. Pass the result to [`Transactions::on_private_step`], or the
    /// failure to [`Transactions::on_query`].
    PrivateStep(Option<Index>, Read),
    /// Fail this query if it has not reached the engine.
    Withdraw(RequestId),
    /// Release a snapshot or a workspace.
    CloseSnapshot(SnapshotKey),
}

/// Counts events in the transactions of one copy since its node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransactionCounters {
    /// Transactions that have committed their changes without holding the write lock before.
    pub concurrent_commits: u64,
    /// Times that a transaction got `SQLITE_BUSY_SNAPSHOT`.
    pub conflicts: u64,
    /// Concurrent transactions that took the lock because similar ones kept conflicting.
    pub conflict_escalations: u64,
    /// Concurrent transactions that took the lock for a statement or for their size.
    pub statement_escalations: u64,
    /// Steps and commits that have waited for another concurrent transaction.
    pub waits: u64,
    /// Waits that were skipped because they would have deadlocked.
    pub deadlocks: u64,
    /// Transactions that have taken the write lock before the commit of its last holder was
    /// durable.
    pub lock_handovers: u64,
}

/// The request that a transaction is running.
#[derive(Debug)]
pub(super) struct Running {
    pub request: ShardRequest,
    pub stage: Stage,
    /// An execution of the step whose result has been withheld.
    pub attempt: Option<Box<Attempt>>,
}

impl Running {
    pub(super) fn new(request: ShardRequest, stage: Stage) -> Self {
        Self { request, stage, attempt: None }
    }
}

/// How far a running request has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// It waits for the write lock, which it needs. A step with an [`Attempt`] only waits for the
    /// lock to be free; see [`super::ends`].
    Queued,
    /// It has waited for the write lock since this time, and can do without.
    QueuedTentatively(Time),
    /// It waits for other transactions' claims. It goes ahead at this time, unless it
    /// [waits as for the lock](Transactions::busy_at).
    Claiming(Time),
    /// The engine is beginning the transaction.
    Locking,
    /// A reader is repeating the step of the journal with this index.
    Repeating(usize),
    /// The engine is running the request's own statements.
    Executing,
}

/// Where the statements of a transaction run.
#[derive(Debug)]
pub(super) enum State {
    /// On a snapshot, whose position is known once it is open. Every result is checked against that
    /// position, so the engine may release the snapshot without a client seeing different data.
    ReadOnly(SnapshotKey, Option<Position>),
    /// In a private workspace, without the engine's writer.
    Private(Box<Private>),
    /// In the engine's writer.
    Locked,
}

/// A transaction that has begun on this copy and has not ended yet.
#[derive(Debug)]
pub(super) struct Open {
    /// `None` once a request has shown that the client knows the transaction's id.
    pub unclaimed_key: Option<TransactionKey>,
    /// Who began the transaction. `None` if it was sent with a node's admin token.
    pub caller: Option<Arc<Caller>>,
    pub client: Option<IpAddr>,
    /// The start of the last statements that it has sent.
    pub last_sql: String,
    pub begun: Time,
    /// The copy's epoch and the owner's rights at that time.
    pub begun_with: (u64, WriteRights),
    /// When the last request completed.
    pub idle_since: Time,
    /// When the last [`Op::KeepAlive`] arrived.
    pub kept_alive: Time,
    pub steps: StepCount,
    pub running: Option<Running>,
    pub waiting: VecDeque<ShardRequest>,
    pub state: State,
}

impl Open {
    pub(super) fn new(cx: &TransactionContext, begin: &ShardRequest, state: State) -> Self {
        Self {
            // A repeated read-only `Begin` gets a snapshot of its own.
            unclaimed_key: if matches!(state, State::ReadOnly(..)) {
                None
            } else {
                begin.op.begins()
            },
            caller: begin.transaction.caller.clone(),
            client: begin.transaction.client,
            last_sql: summary(&begin.op, &begin.transaction),
            begun: cx.now,
            begun_with: (cx.copy.epoch(), cx.policy.rights()),
            idle_since: cx.now,
            kept_alive: cx.now,
            steps: 0,
            running: None,
            waiting: VecDeque::new(),
            state,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    pub(super) fn stage(&self) -> Option<Stage> {
        self.running.as_ref().map(|running| running.stage)
    }

    /// Whether its step has run before, and the result was withheld.
    pub(super) fn has_attempt(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.attempt.is_some())
    }

    /// Whether it has written or taken the lock, or has a step that is waiting to write.
    pub(super) fn has_written(&self) -> bool {
        let attempt = self.running.as_ref().and_then(|running| running.attempt.as_ref());
        self.private().is_none_or(|private| private.has_written)
            || attempt.is_some_and(|attempt| attempt.step.result.changed)
    }

    pub(super) fn private(&self) -> Option<&Private> {
        if let State::Private(private) = &self.state { Some(private) } else { None }
    }

    pub(super) fn private_mut(&mut self) -> Option<&mut Private> {
        if let State::Private(private) = &mut self.state { Some(private) } else { None }
    }
}

/// The write lock, while a transaction holds it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lock {
    pub id: TransactionId,
    pub hold: Hold,
}

/// How a transaction holds the write lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hold {
    /// Since this time, to read in its workspace. It may never write, so it does not keep others
    /// waiting for long.
    Tentative(Time),
    /// A concurrent transaction holds it only until something else needs it. See
    /// [`super::successors`].
    Yielding,
    /// Since this time, to write in its workspace.
    Workspace(Time),
    /// The transaction is open in the engine's writer.
    Writer,
}

/// The interactive transactions of one copy. See the [module documentation](super).
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    pub(super) open: BTreeMap<TransactionId, Open>,
    /// The transactions whose commit the writer has, and why one must not run it any more.
    pub(super) committing: BTreeMap<TransactionId, (Open, Option<Loss>)>,
    pub(super) lock: Option<Lock>,
    pub(super) history: History,
    pub(super) claims: Claims,
    pub(super) ends: TableEnds,
    pub(super) profiles: Profiles,
    pub(super) pipeline: Pipeline,
    /// The requests that [`Action::Enqueue`] has given to the writer.
    pub(super) enqueued: BTreeMap<RequestId, TransactionId>,
    /// How many of them are [`Stage::QueuedTentatively`].
    pub(super) tentative_waiters: usize,
    /// The queries and private steps that have not been answered. They may outlive their
    /// transactions.
    pub(super) queries: BTreeMap<RequestId, (TransactionId, SnapshotKey)>,
    /// Requests that start again once their query has been answered. A second query with the same id
    /// could receive the result of the first.
    retries: BTreeMap<RequestId, ShardRequest>,
    /// The workspaces that have completed a step and are not closed.
    pub(super) workspaces: BTreeSet<SnapshotKey>,
    /// The total size of the journals of private transactions.
    pub(super) journal_bytes: usize,
    /// Numbers the owner's transactions, and all snapshots and workspaces.
    pub(super) count: u64,
    /// The transactions that have changed since the last [`Self::drive`].
    pub(super) changed: VecDeque<TransactionId>,
    /// No transaction without the lock has a deadline before this time, under these conditions.
    pub(super) next_scan: Option<(Time, Conditions)>,
    pub(super) counters: TransactionCounters,
    pub(super) actions: VecDeque<Action>,
}

impl Transactions {
    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Whether [`Self::drive`] has nothing to watch. Transactions may still be committing.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.pipeline.is_idle()
    }

    pub(crate) fn counters(&self) -> TransactionCounters {
        self.counters
    }

    /// The transaction that holds the write lock.
    pub(crate) fn lock_holder(&self) -> Option<TransactionId> {
        self.lock.map(|lock| lock.id)
    }

    /// Whether a transaction holds the write lock.
    pub(crate) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Whether a transaction is open that would not survive a change of the owner.
    pub(crate) fn needs_owner(&self) -> bool {
        !self.committing.is_empty() || self.open.keys().any(|id| id.term().is_some())
    }

    /// When the locked transaction began.
    pub(crate) fn locked_since(&self) -> Option<Time> {
        Some(self.open.get(&self.lock?.id)?.begun)
    }

    /// The transaction that is open in the engine's writer.
    pub(super) fn in_writer(&self) -> Option<TransactionId> {
        self.lock.filter(|lock| lock.hold == Hold::Writer).map(|lock| lock.id)
    }

    /// Whether the engine's writer has a transaction open for the table.
    pub(crate) fn uses_writer(&self) -> bool {
        self.in_writer().is_some()
    }

    /// The request that the engine's writer is running for the locked transaction.
    pub(crate) fn locked_request(&self) -> Option<RequestId> {
        Some(self.open.get(&self.in_writer()?)?.running.as_ref()?.request.id)
    }

    /// Like [`Self::locked_request`], to extend its deadline.
    pub(crate) fn locked_request_mut(&mut self) -> Option<&mut ShardRequest> {
        let id = self.in_writer()?;
        Some(&mut self.open.get_mut(&id)?.running.as_mut()?.request)
    }

    pub(super) fn holds_lock(&self, id: TransactionId) -> bool {
        self.lock_holder() == Some(id)
    }

    /// How `id` holds the write lock, if it does.
    pub(super) fn hold(&self, id: TransactionId) -> Option<Hold> {
        self.lock.filter(|lock| lock.id == id).map(|lock| lock.hold)
    }

    /// Whether `id` holds the write lock until it ends, and runs in a workspace.
    pub(super) fn holds_lock_in_workspace(&self, id: TransactionId) -> bool {
        matches!(self.hold(id), Some(Hold::Workspace(_)))
    }

    /// The error for `op` in a transaction that is not open.
    pub(crate) fn ended_error(&self, raft: &Raft, id: TransactionId, op: &Op) -> RequestError {
        if self.committing.contains_key(&id) {
            return RequestError::OutcomeUnknown;
        }
        self.history.error(raft, id, matches!(op, Op::Commit(_, _, None, _)))
    }

    pub(super) fn respond(&mut self, id: RequestId, response: impl Into<Response>) {
        self.actions.push_back(Action::Respond(id, response.into()));
    }

    /// Queues a step or commit in its transaction. Returns it if that is not open.
    pub(crate) fn offer(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        self.end_if_lost(cx, id);
        self.claim_key(cx, id);
        let Some(open) = self.open.get_mut(&id) else { return Some(request) };
        if open.waiting.len() < cx.limits.queued_steps_max {
            if !request.transaction.statements().is_empty() {
                summarize(&mut open.last_sql, &request.op, &request.transaction);
            }
            open.waiting.push_back(request);
            self.changed.push_back(id);
        } else {
            self.respond(request.id, RequestError::Busy);
        }
        None
    }

    /// Handles an [`Op::KeepAlive`]: notes that the transaction's client is still running.
    pub(crate) fn keep_alive(&mut self, now: Time, id: TransactionId) {
        self.open.entry(id).and_modify(|open| open.kept_alive = now);
    }

    /// Rolls back a transaction at its client's `request`, if it is open, and answers that.
    pub(crate) fn roll_back(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
    ) {
        self.claim_key(cx, id);
        self.learn_outcome(cx, id, false);
        let is_deferred = self.open.contains_key(&id)
            && self.pipeline.defer_rollback(id, request.id, request.deadline);
        self.end(cx, id, End::RolledBack);
        if !is_deferred {
            self.respond(request.id, Reply::EMPTY);
        }
    }

    /// Rolls back the transaction that holds the write lock, if any.
    pub(crate) fn abort_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(lock) = self.lock {
            self.end(cx, lock.id, End::Lost(loss));
        }
    }

    /// Ends the transaction that holds the write lock, if any, because the engine has lost it.
    pub(crate) fn forget_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(lock) = self.lock.take() {
            self.end(cx, lock.id, End::Lost(loss));
        }
    }

    /// Rolls back all transactions of the owner, including those whose commit has not run yet.
    pub(crate) fn abort_all(&mut self, cx: &TransactionContext, loss: &Loss) {
        for (_, refusal) in self.committing.values_mut() {
            refusal.get_or_insert_with(|| loss.clone());
        }
        for id in Vec::from_iter(self.open.keys().copied().filter(|id| id.term().is_some())) {
            self.end(cx, id, End::Lost(loss.clone()));
        }
    }

    /// Removes an open transaction, releases what it holds and answers its requests.
    pub(super) fn end(&mut self, cx: &TransactionContext, id: TransactionId, end: End) {
        let running = self.take_running(id);
        let Some(mut open) = self.open.remove(&id) else { return };
        if self.lock.take_if(|lock| lock.id == id).is_some_and(|it| it.hold == Hold::Writer) {
            self.actions.push_back(Action::Rollback);
        }
        match &mut open.state {
            State::ReadOnly(key, _) => self.close_snapshot(Some(*key)),
            State::Private(private) => self.close_snapshot(private.workspace.take()),
            State::Locked => {}
        }
        let is_failover = matches!(end, End::Lost(Loss::Failover(_)));
        self.retire(cx.limits, id, &open, end);
        self.dismiss(cx, id, running.into_iter().chain(open.waiting), is_failover);
    }

    /// Forgets a transaction that has left the table, apart from its end.
    pub(super) fn retire(
        &mut self,
        limits: &ShardLimits,
        id: TransactionId,
        open: &Open,
        end: End,
    ) {
        self.journal_bytes -= open.private().map_or(0, |private| private.journal.bytes());
        self.ends.release(id);
        self.pipeline.forget(id);
        let changed = match end {
            End::Appended(at) if open.has_written() => Some(at.index),
            _ => None,
        };
        self.claims.release(id, changed, limits.claims_remembered_max);
        // Closed snapshots are frequent, and no client asks about them.
        if id.term().is_some() || matches!(end, End::Lost(_)) {
            self.history.record(id, end, limits.ended_transactions_max);
        }
    }

    /// Answers or reroutes the requests of a transaction that is no longer open.
    pub(super) fn dismiss(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        requests: impl Iterator<Item = ShardRequest>,
        is_failover: bool,
    ) {
        for request in requests {
            let is_repeatable = match &request.op {
                // The client has seen nothing of this transaction.
                Op::Begin(..) => id.term().is_some(),
                Op::Resume(_) => id.term().is_some() && is_failover,
                // Its session may have a cached response.
                Op::Commit(..) => true,
                _ => false,
            };
            if request.op.begins().is_some() && cx.now >= request.deadline {
                self.respond(request.id, RequestError::TimedOut);
            } else if is_repeatable && self.awaits_query(request.id) {
                self.retries.insert(request.id, request);
            } else if is_repeatable {
                self.actions.push_back(Action::Requeue(request));
            } else {
                self.respond(request.id, self.ended_error(cx.raft, id, &request.op));
            }
        }
    }

    /// Takes the request that a transaction is running out of whatever it waits for.
    pub(super) fn take_running(&mut self, id: TransactionId) -> Option<ShardRequest> {
        let Running { request, stage, attempt } = self.open.get_mut(&id)?.running.take()?;
        self.changed.push_back(id);
        if self.enqueued.remove(&request.id).is_some() {
            self.actions.push_back(Action::Dequeue(request.id));
        }
        match stage {
            Stage::QueuedTentatively(_) => self.tentative_waiters -= 1,
            Stage::Claiming(_) => self.claims.stop_waiting(id),
            _ => {}
        }
        self.close_snapshot(attempt.and_then(|attempt| attempt.workspace));
        Some(request)
    }

    /// Like [`Self::take_running`], but also returns the request's earlier attempt.
    pub(super) fn take_with_attempt(
        &mut self,
        id: TransactionId,
    ) -> Option<(ShardRequest, Option<Box<Attempt>>)> {
        let attempt = self.open.get_mut(&id)?.running.as_mut()?.attempt.take();
        Some((self.take_running(id)?, attempt))
    }

    pub(super) fn set_running(&mut self, id: TransactionId, running: Running) {
        let Some(open) = self.open.get_mut(&id) else { unreachable!("{id} is open") };
        assert!(open.running.is_none(), "a transaction runs one request at a time");
        open.running = Some(running);
        self.changed.push_back(id);
    }

    /// Forgets a query that has been answered. Returns its transaction and its snapshot.
    pub(super) fn finish_query(&mut self, id: RequestId) -> Option<(TransactionId, SnapshotKey)> {
        self.actions.extend(self.retries.remove(&id).map(Action::Requeue));
        self.queries.remove(&id)
    }

    /// Releases a snapshot or workspace, unless a query may still open it. It is then released once
    /// that query has been withdrawn or answered.
    pub(super) fn close_snapshot(&mut self, key: Option<SnapshotKey>) {
        let Some(key) = key else { return };
        self.workspaces.remove(&key);
        let query = self.queries.iter().find(|(_, (_, used))| *used == key);
        let action = query.map_or(Action::CloseSnapshot(key), |(id, _)| Action::Withdraw(*id));
        self.actions.push_back(action);
    }

    /// Whether [`Self::drive`] has work that is due at once.
    pub(crate) fn has_work(&self) -> bool {
        !self.open.is_empty() && (!self.changed.is_empty() || self.claims.has_changed())
    }

    /// Ends what has expired, and starts the requests that can run. Takes constant time if no
    /// transaction has changed or reached a deadline.
    pub(crate) fn drive(&mut self, cx: &TransactionContext) {
        self.settle_predecessors(cx);
        self.scan_if_due(cx);
        if let Some(id) = self.lock_holder() {
            self.expire(cx, id);
            self.start_next_request(cx, id);
        }
        self.retry_claims(cx);
        while let Some(id) = self.changed.pop_front() {
            self.start_next_request(cx, id);
            self.schedule(cx, id);
        }
        self.evict_workspaces(cx);
        debug_assert!(self.lock.is_none_or(|lock| self.open.contains_key(&lock.id)));
    }

    fn start_next_request(&mut self, cx: &TransactionContext, id: TransactionId) {
        // The lock holder's next request waits until the shard has taken or refused its commit.
        let is_committing = || self.actions.iter().any(|it| matches!(it, Action::Commit(_)));
        let can_start =
            (!self.holds_lock(id) || cx.can_call_engine && !is_committing()) && self.may_run(id);
        let Some(open) = self.open.get_mut(&id) else { return };
        let is_ready = open.running.is_none() && can_start;
        let Some(request) = open.waiting.pop_front_if(|_| is_ready) else { return };
        self.changed.push_back(id);
        let (Op::Step(_, steps) | Op::Commit(_, steps, ..)) = request.op else {
            unreachable!("only steps and commits wait in a transaction");
        };
        // The order of reads from one snapshot does not matter.
        if steps != open.steps && id.term().is_some() {
            return self.respond(request.id, RequestError::OutOfOrder);
        }
        open.idle_since = cx.now;
        match (matches!(request.op, Op::Commit(..)), &open.state) {
            (false, State::Locked) => self.step_locked(id, request),
            (false, State::Private(_)) => self.step_private(cx, id, request),
            (false, &State::ReadOnly(key, _)) => self.step_read_only(id, key, request),
            (true, State::Locked) => self.actions.push_back(Action::Commit(request)),
            (true, _) => self.commit_private(cx, id, request),
        }
    }
}
