//! The entries of the table, and how requests enter and leave them.

use std::collections::{BTreeMap, VecDeque};

use super::history::{End, History};
use crate::engine::{SnapshotKey, WriteRights};
use crate::raft::Raft;
use crate::shard::api::{RequestId, ShardLimits, ShardRequest};
use crate::shard::reads::Read;
use crate::sql::{
    Journal, Loss, Op, Outcome, Position, Reply, RequestError, Response, StepCount, Transaction,
    TransactionId, TransactionKey,
};
use crate::time::Time;

/// What the table needs to know about the rest of its shard.
#[derive(Clone, Copy)]
pub(in crate::shard) struct TransactionContext<'a> {
    pub now: Time,
    pub raft: &'a Raft,
    pub limits: &'a ShardLimits,
    /// The copy's position.
    pub position: Position,
    /// The rights with which this leader runs transactions.
    pub rights: WriteRights,
    pub is_copy_open: bool,
    pub is_sealed: bool,
    /// Whether the engine's writer accepts another call.
    pub can_call_engine: bool,
    /// The requests that wait for the write lock.
    pub queue: &'a VecDeque<ShardRequest>,
    /// Whether a leadership transfer or a restore waits for it too.
    pub has_other_waiters: bool,
}

impl TransactionContext<'_> {
    pub(super) fn has_waiters(&self) -> bool {
        !self.queue.is_empty() || self.has_other_waiters
    }

    /// Whether a step of the transaction waits for the write lock.
    pub(super) fn is_queued(&self, id: TransactionId) -> bool {
        self.queue.iter().any(|request| matches!(request.op, Op::Step(own, _) if own == id))
    }
}

/// What the shard must do for the table, in order and before it makes any other engine call.
#[derive(Debug)]
pub(in crate::shard) enum Action {
    Respond(RequestId, Response),
    /// Begin a transaction in the engine's writer.
    Begin(TransactionId),
    /// Run statements there.
    Step(TransactionId, RequestId, Transaction),
    /// Roll it back.
    Rollback,
    /// Commit the locked transaction with [`Transactions::start_commit`], or answer the request.
    Commit(ShardRequest),
    /// Acknowledge a commit without changes, once a quorum confirms that this replica still leads.
    Confirm(ShardRequest),
    /// Add a step to the end of the queue for the write lock.
    Enqueue(ShardRequest),
    /// Return a request to the head of that queue.
    Requeue(ShardRequest),
    /// Run a query on a snapshot, and pass its response to [`Transactions::on_query`].
    Query(Read),
    CloseSnapshot(SnapshotKey),
}

/// The snapshot of the state that a transaction has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Snapshot {
    #[default]
    NotRequested,
    /// A demotion waits for it until this time, and then goes ahead without it.
    Opening(SnapshotKey, Time),
    /// Every result is checked against this position, so the engine may release the snapshot at any
    /// time without a client seeing different data.
    Open(SnapshotKey, Position),
    /// It could not be opened or was lost. Reads take the write lock instead.
    Unavailable,
}

impl Snapshot {
    pub(super) fn key(self) -> Option<SnapshotKey> {
        match self {
            Self::Opening(key, _) | Self::Open(key, _) => Some(key),
            Self::NotRequested | Self::Unavailable => None,
        }
    }
}

/// The steps of a deferred transaction that has not written.
#[derive(Debug, Default)]
pub(super) struct ReadRecord {
    /// The state of the copy on which all steps have the recorded results.
    pub at: Position,
    pub journal: Journal,
    /// A query was too large to record, so the reads are valid only at `at`.
    pub is_incomplete: bool,
}

impl ReadRecord {
    pub(super) fn is_empty(&self) -> bool {
        self.journal.steps().is_empty() && !self.is_incomplete
    }
}

/// The request that a transaction is running.
#[derive(Debug)]
pub(super) struct Running {
    pub request: ShardRequest,
    pub stage: Stage,
}

/// How far a running request has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The engine is beginning the transaction.
    Locking,
    /// The engine is repeating the step of the journal with this index.
    Repeating(usize),
    /// The engine is running the request's own statements.
    Executing,
}

/// An open transaction.
#[derive(Debug)]
pub(super) struct Open {
    /// `None` once a request has shown that the client knows the transaction's id.
    pub unclaimed_key: Option<TransactionKey>,
    pub begun: Time,
    /// When the last request completed.
    pub idle_since: Time,
    pub steps: StepCount,
    pub running: Option<Running>,
    pub waiting: VecDeque<ShardRequest>,
    /// Set while the transaction can be demoted, or is.
    pub reads: Option<ReadRecord>,
    pub snapshot: Snapshot,
}

impl Open {
    pub(super) fn new(now: Time, unclaimed_key: Option<TransactionKey>) -> Self {
        Self {
            unclaimed_key,
            begun: now,
            idle_since: now,
            steps: 0,
            running: None,
            waiting: VecDeque::new(),
            reads: None,
            snapshot: Snapshot::NotRequested,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }
}

/// The write lock, while a transaction holds it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lock {
    pub id: TransactionId,
    pub rights: WriteRights,
}

/// The interactive transactions of one copy. See the [module documentation](super).
#[derive(Debug, Default)]
pub(in crate::shard) struct Transactions {
    pub(super) open: BTreeMap<TransactionId, Open>,
    pub(super) lock: Option<Lock>,
    pub(super) history: History,
    /// The snapshot queries that have not been answered. They may outlive their transactions.
    pub(super) queries: BTreeMap<RequestId, (TransactionId, SnapshotKey)>,
    /// Numbers the owner's transactions and all snapshots.
    pub(super) count: u64,
    /// When a deferred transaction last wrote after it had read.
    pub(super) last_upgrade: Option<Time>,
    pub(super) actions: VecDeque<Action>,
}

impl Transactions {
    pub(in crate::shard) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a transaction holds the write lock.
    pub(in crate::shard) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Whether a transaction is open that would not survive a change of the owner.
    pub(in crate::shard) fn needs_owner(&self) -> bool {
        self.open.keys().any(|id| id.term().is_some())
    }

    /// When the locked transaction began.
    pub(in crate::shard) fn locked_since(&self) -> Option<Time> {
        Some(self.open.get(&self.lock?.id)?.begun)
    }

    /// The request that the engine's writer is running for the locked transaction.
    pub(in crate::shard) fn locked_request(&self) -> Option<RequestId> {
        Some(self.open.get(&self.lock?.id)?.running.as_ref()?.request.id)
    }

    /// Like [`Self::locked_request`], to extend its deadline.
    pub(in crate::shard) fn locked_request_mut(&mut self) -> Option<&mut ShardRequest> {
        Some(&mut self.open.get_mut(&self.lock?.id)?.running.as_mut()?.request)
    }

    pub(super) fn holds_lock(&self, id: TransactionId) -> bool {
        self.lock.is_some_and(|lock| lock.id == id)
    }

    /// The error for `op` in a transaction that is not open.
    pub(in crate::shard) fn ended_error(
        &self,
        raft: &Raft,
        id: TransactionId,
        op: &Op,
    ) -> RequestError {
        self.history.error(raft, id, matches!(op, Op::Commit(_, _, None)))
    }

    pub(super) fn respond(&mut self, id: RequestId, response: impl Into<Response>) {
        self.actions.push_back(Action::Respond(id, response.into()));
    }

    /// Handles a `Begin` or `Resume` at the owner. Returns it if it must queue for the write lock.
    pub(in crate::shard) fn offer_begin(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        if let Op::Resume(resume) = &request.op
            && resume.replaces.term().is_some()
        {
            self.roll_back(cx, resume.replaces);
        }
        let key = request.op.begins();
        let same =
            self.open.iter_mut().find(|(_, open)| key.is_some() && open.unclaimed_key == key);
        let reply = match same {
            // The response to an earlier attempt has not reached the client.
            Some((id, open)) if open.running.is_none() => {
                open.idle_since = cx.now;
                Reply::Began { transaction: *id, at: Position::ZERO, rows: Vec::new() }
            }
            // The earlier attempt has not finished. This makes the sender try again shortly.
            Some(_) => Reply::Failed(RequestError::NotOwner { owner: None }),
            None if key.is_some_and(|key| self.history.is_used(key)) => {
                Reply::Failed(Self::abandoned_error())
            }
            None => return Some(request),
        };
        self.respond(request.id, reply);
        None
    }

    /// The error for a `Begin` that its client no longer awaits.
    pub(in crate::shard) fn abandoned_error() -> RequestError {
        RequestError::lost(Loss::aborted("its client no longer waits for it to begin"))
    }

    /// Queues a step or commit in its transaction. Returns it if that is not open.
    pub(in crate::shard) fn offer(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        self.expire(cx, id);
        self.claim(cx, id);
        let Some(open) = self.open.get_mut(&id) else { return Some(request) };
        if open.waiting.len() < cx.limits.queued_steps_max {
            open.waiting.push_back(request);
        } else {
            self.respond(request.id, RequestError::Busy);
        }
        None
    }

    fn claim(&mut self, cx: &TransactionContext, id: TransactionId) {
        if let Some(key) = self.open.get_mut(&id).and_then(|open| open.unclaimed_key.take()) {
            self.history.use_key(key, cx.limits.ended_transactions_max);
        }
    }

    /// Rolls back a transaction at its client's request, if it is open.
    pub(in crate::shard) fn roll_back(&mut self, cx: &TransactionContext, id: TransactionId) {
        self.claim(cx, id);
        self.end(cx, id, End::RolledBack);
    }

    /// Rolls back a transaction whose id could not be delivered. Its `Begin` may be repeated.
    pub(in crate::shard) fn discard_unclaimed(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
    ) {
        self.end(cx, id, End::RolledBack);
    }

    /// Rolls back the transaction that began with `key`, and keeps any other from doing so.
    pub(in crate::shard) fn abandon(&mut self, cx: &TransactionContext, key: TransactionKey) {
        self.history.use_key(key, cx.limits.ended_transactions_max);
        let begun = self.open.iter().find(|(_, open)| open.unclaimed_key == Some(key));
        if let Some((&id, _)) = begun {
            self.end(cx, id, End::RolledBack);
        }
    }

    /// Rolls back the locked transaction, if any.
    pub(in crate::shard) fn abort_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(lock) = self.lock {
            self.end(cx, lock.id, End::Lost(loss));
        }
    }

    /// Ends the locked transaction, if any, because the engine has already lost it.
    pub(in crate::shard) fn forget_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(lock) = self.lock.take() {
            self.end(cx, lock.id, End::Lost(loss));
        }
    }

    /// Removes the locked transaction, whose commit the shard is about to submit to the engine.
    pub(in crate::shard) fn start_commit(&mut self, cx: &TransactionContext) {
        let lock = self.lock.take();
        let lock = lock.unwrap_or_else(|| unreachable!("only a locked transaction commits"));
        self.end(cx, lock.id, End::Committing);
    }

    /// Records the outcome of a commit that was appended at `at`, or needed no entry.
    pub(in crate::shard) fn record_commit(
        &mut self,
        limits: &ShardLimits,
        id: TransactionId,
        (outcome, at): (&Outcome, Position),
    ) {
        let end = match outcome.error() {
            None => End::Appended(at),
            Some(error) => End::Lost(Loss::Aborted(format!("the commit failed: {error}"))),
        };
        self.history.record(id, end, limits.ended_transactions_max);
    }

    /// Records that a committing transaction was rolled back before it was appended to the log.
    pub(in crate::shard) fn record_loss(
        &mut self,
        limits: &ShardLimits,
        id: TransactionId,
        loss: Loss,
    ) {
        debug_assert!(!self.open.contains_key(&id), "only a commit can lose an ended transaction");
        self.history.record(id, End::Lost(loss), limits.ended_transactions_max);
    }

    /// Removes an open transaction, releases what it holds and answers its requests.
    pub(super) fn end(&mut self, cx: &TransactionContext, id: TransactionId, end: End) {
        let Some(open) = self.open.remove(&id) else { return };
        if self.lock.take_if(|lock| lock.id == id).is_some() {
            self.actions.push_back(Action::Rollback);
        }
        self.close_snapshot(open.snapshot);
        let is_failover = matches!(end, End::Lost(Loss::Failover(_)));
        // Closed snapshots are frequent, and no client asks about them.
        if id.term().is_some() || matches!(end, End::Lost(_)) {
            self.history.record(id, end, cx.limits.ended_transactions_max);
        }
        for request in open.running.map(|running| running.request).into_iter().chain(open.waiting) {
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
            } else if is_repeatable {
                self.actions.push_back(Action::Requeue(request));
            } else {
                self.respond(request.id, self.ended_error(cx.raft, id, &request.op));
            }
        }
    }

    /// Releases a snapshot, unless a query may still open it. It is then released after that query.
    pub(super) fn close_snapshot(&mut self, snapshot: Snapshot) {
        if let Some(key) = snapshot.key()
            && self.queries.values().all(|(_, used)| *used != key)
        {
            self.actions.push_back(Action::CloseSnapshot(key));
        }
    }

    /// Ends what has expired, starts the next requests, and demotes the locked transaction if due.
    pub(in crate::shard) fn drive(&mut self, cx: &TransactionContext) {
        let ids: Vec<TransactionId> = self.open.keys().copied().collect();
        for id in ids {
            if self.holds_lock(id) {
                self.demote_if_due(cx);
            }
            self.expire(cx, id);
            self.start_next_request(cx, id);
        }
        debug_assert!(self.lock.is_none_or(|lock| self.open.contains_key(&lock.id)));
    }

    fn start_next_request(&mut self, cx: &TransactionContext, id: TransactionId) {
        let is_locked = self.holds_lock(id);
        let Some(open) = self.open.get_mut(&id) else { return };
        let is_ready = open.running.is_none()
            && !open.waiting.is_empty()
            && if is_locked { cx.can_call_engine } else { !cx.is_queued(id) };
        let Some(request) = open.waiting.pop_front_if(|_| is_ready) else { return };
        let (Op::Step(_, steps) | Op::Commit(_, steps, _)) = request.op else {
            unreachable!("only steps and commits wait in a transaction");
        };
        // The order of reads from one snapshot does not matter.
        if steps != open.steps && id.term().is_some() {
            return self.respond(request.id, RequestError::OutOfOrder);
        }
        open.idle_since = cx.now;
        match (matches!(request.op, Op::Commit(..)), is_locked) {
            (false, true) => self.step_locked(cx, id, request),
            (false, false) => self.step_on_snapshot(id, request),
            (true, true) => self.actions.push_back(Action::Commit(request)),
            (true, false) => {
                self.end(cx, id, End::Appended(cx.position));
                self.actions.push_back(Action::Confirm(request));
            }
        }
    }
}
