//! The owner's write path: batches transactions, executes them, proposes their effects and decides
//! when they are answered.

mod admission;
mod batches;
mod commit_delay;
mod feed_upkeep;
mod interactive;
mod log_clock;
mod replies;
mod restore;
mod runs;
mod schema_gate;
mod write_wait;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{RequestId, ShardRequest};
use super::batch::{WriteBatch, WriteLock};
use super::copy::{LocalCopy, PendingEngineCall};
use super::environment::{Environment, not_owner};
use super::handover::Handover;
use super::transactions::Transactions;
use crate::activity::ActivityState;
use quorate_raft::ids::{Index, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_raft::{Membership, Raft};
use quorate_sql::{Op, Outcome, Position, RequestError};

pub(super) use feed_upkeep::UPKEEP_REQUEST;
pub use restore::RestoreState;
pub use write_wait::WriteWait;

/// A write that arrives this soon after another has timed out in the queue continues its wait.
const RETRY_GAP_MAX: Duration = Duration::from_secs(1);

/// The shard state that the writer borrows.
pub(super) struct WriterContext<'a> {
    pub raft: &'a mut Raft,
    pub env: &'a Environment,
    pub copy: &'a mut LocalCopy,
    /// The writer records how commits end there, and calls nothing that produces an action.
    pub transactions: &'a mut Transactions,
    pub handover: &'a Handover,
}

/// An action that the shard performs for the writer, in order.
#[derive(Debug)]
pub(super) enum WriterAction {
    Fail(RequestId, RequestError),
    /// Reply to each request in the batch with its outcome.
    Acknowledge(WriteBatch),
    /// Acknowledge a batch without an entry, once a quorum confirms that this replica still leads.
    Confirm(WriteBatch),
}

/// A batch that has been submitted to the engine.
#[derive(Debug)]
struct ExecutingBatch {
    /// Emptied if the requests have been failed in the meantime.
    writes: Vec<ShardRequest>,
    /// The requests that have been failed.
    failed: Vec<RequestId>,
    term: Term,
    /// The log time at which it runs.
    time: u64,
}

/// A batch that the engine has executed and that has no entry yet.
#[derive(Debug)]
struct ExecutedBatch {
    writes: Vec<ShardRequest>,
    /// The outcome of each write.
    outcomes: Vec<Outcome>,
    /// See [`ExecuteResult::ends`](quorate_engine::ExecuteResult::ends).
    ends: Vec<u64>,
    /// The log time at which it ran.
    time: u64,
    /// The size of its effects.
    bytes: u64,
    /// The requests that have already been answered, because they timed out.
    answered: BTreeSet<RequestId>,
}

/// A committed batch that has not reached the write quorum yet.
#[derive(Debug)]
struct QuorumWait {
    batch: WriteBatch,
    /// The membership that governs the entry. Stored here because the entry may be compacted before
    /// the quorum is reached.
    membership: Membership,
    /// When the wait began.
    since: Time,
}

/// The owner's pending writes, by stage.
#[derive(Debug, Default)]
pub(super) struct Writer {
    /// The writes that have not been executed yet.
    queue: VecDeque<ShardRequest>,
    executing: Option<ExecutingBatch>,
    /// Executed, but not completely appended.
    run: Option<runs::OutgoingRun>,
    /// Executed and appended. Any changes stay open in the engine until the entry is committed.
    open: Option<WriteBatch>,
    /// Appended and then rolled back locally; the entry may still commit. Keyed by position because
    /// a re-elected owner may have several batches at one index, in different terms.
    unresolved: BTreeMap<Position, WriteBatch>,
    /// Committed, but waiting for the write quorum.
    awaiting_quorum: BTreeMap<Index, QuorumWait>,
    /// The last entry whose request timed out below the write quorum, until the current voters have
    /// stored it. No write starts meanwhile, because none could be acknowledged any sooner. Otherwise
    /// the retries of clients could add entries faster than a lagging voter stores them, and every write
    /// would fail for good.
    overdue: Option<Index>,
    /// The restore entry that this owner has been asked to propose.
    restore: Option<restore::RestoreRequest>,
    admission: admission::Admission,
    schema_gate: schema_gate::SchemaGate,
    commit_delay: commit_delay::CommitDelay,
    feed: feed_upkeep::FeedUpkeep,
    /// The last request that ran for too long in a batch with others.
    slow: Option<RequestId>,
    clock: log_clock::LogClock,
    /// When a write last arrived at an idle writer, started or committed. A transaction that only
    /// takes the lock does not count, because a series of them can starve the queue.
    served: Time,
    /// When a write last timed out in the queue.
    last_expiry: Option<Time>,
    actions: VecDeque<WriterAction>,
}

impl Writer {
    pub(super) fn next_action(&mut self) -> Option<WriterAction> {
        self.actions.pop_front()
    }

    /// The user of the engine's writer.
    pub(super) fn lock(&self, transactions: &Transactions) -> WriteLock {
        let has_batch = self.is_executing() || self.open.is_some();
        match (has_batch, transactions.uses_writer(), self.is_sending()) {
            (false, false, false) => WriteLock::Free,
            (true, false, false) => WriteLock::Batch,
            (false, true, false) => WriteLock::Transaction,
            (false, false, true) => WriteLock::Run,
            _ => unreachable!("the engine's writer has one user"),
        }
    }

    /// Whether the engine's writer has neither a batch nor a transaction.
    fn is_engine_free(&self, transactions: &Transactions) -> bool {
        !(self.is_executing() || self.is_replicating() || transactions.uses_writer())
    }

    /// The length of the queue.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Removes a request from the queue without answering it.
    pub(super) fn dequeue(&mut self, id: RequestId) {
        self.queue.retain(|request| request.id != id);
    }

    fn is_executing(&self) -> bool {
        self.executing.is_some()
    }

    /// The entry of the open batch.
    pub(super) fn open_entry(&self) -> Option<Position> {
        self.open.as_ref().map(|batch| batch.at)
    }

    /// Whether any write is queued or has been started.
    pub(super) fn has_pending(&self) -> bool {
        !self.queue.is_empty() || self.has_started()
    }

    /// Whether any write has been started and is not settled yet.
    pub(super) fn has_started(&self) -> bool {
        self.is_executing()
            || self.is_replicating()
            || !self.unresolved.is_empty()
            || !self.awaiting_quorum.is_empty()
    }

    /// Whether an executed batch waits for its effects to be committed.
    pub(super) fn is_replicating(&self) -> bool {
        self.open.is_some() || self.is_sending()
    }

    /// Whether a leadership transfer should wait for the executing batch: it commits an interactive
    /// transaction, or contains a long statement that the next owner would have to restart.
    pub(super) fn blocks_transfer(&self) -> bool {
        let blocks = |write: &ShardRequest| {
            matches!(write.op, Op::Commit(..)) || write.transaction.is_indivisible()
        };
        self.executing_writes().iter().any(blocks)
    }

    /// When the queued writes stop waiting for others to join their batch.
    pub(super) fn delay_deadline(
        &self,
        env: &Environment,
        transactions: &Transactions,
    ) -> Option<Time> {
        self.queue.front()?;
        match transactions.waiters() {
            0 => self.commit_delay.deadline(env.now),
            _ => self.gathers_until(transactions).filter(|until| *until > env.now),
        }
    }

    /// The writes that the engine is executing as a batch.
    pub(super) fn executing_writes(&self) -> &[ShardRequest] {
        self.executing.as_ref().map_or(&[], |batch| &batch.writes)
    }

    /// The requests that have been executed and wait for their effects to be committed.
    pub(super) fn replicating_requests(&self) -> Vec<RequestId> {
        let open = self.open.iter().flat_map(|batch| &batch.results).map(|result| result.id);
        open.chain(self.outgoing_writes().iter().map(|write| write.id)).collect()
    }

    /// Passes the deadline of each executing or replicating request to `extend`.
    pub(super) fn extend_deadlines(&mut self, extend: impl Fn(RequestId, &mut Time)) {
        let executing = self.executing.iter_mut().flat_map(|batch| &mut batch.writes);
        for write in executing.chain(self.run.iter_mut().flat_map(|run| &mut run.batch.writes)) {
            extend(write.id, &mut write.deadline);
        }
        for result in self.open.iter_mut().flat_map(|batch| &mut batch.results) {
            extend(result.id, &mut result.deadline);
        }
    }

    /// The state of each request, and whether it holds the write lock.
    pub(super) fn request_states(
        &self,
    ) -> impl Iterator<Item = (RequestId, (ActivityState, bool))> {
        use ActivityState::{Blocked, Committing, Running};
        let queued = self.queue.iter().map(|write| (write.id, (Blocked, false)));
        let running = self.executing_writes().iter().chain(self.outgoing_writes());
        let closed = self.awaiting_quorum.values().map(|wait| &wait.batch);
        let closed = closed.chain(self.unresolved.values()).map(|batch| (batch, false));
        let appended = self.open.iter().map(|batch| (batch, true)).chain(closed);
        let appended = appended.flat_map(|(batch, holds_lock)| {
            batch.results.iter().map(move |write| (write.id, (Committing, holds_lock)))
        });
        queued.chain(running.map(|write| (write.id, (Running, true)))).chain(appended)
    }

    /// Fails the request if it is queued or runs alone, is not a commit, and can still be rolled
    /// back.
    pub(super) fn cancel(&mut self, cx: &mut WriterContext, id: RequestId) {
        if self.queue.iter().any(|write| write.id == id && write.op.transaction().is_none()) {
            self.dequeue(id);
            return self.fail(id, RequestError::TimedOut);
        }
        let unproposed = match cx.copy.pending_calls().front() {
            Some(PendingEngineCall::Execute) => self.executing_writes(),
            _ => self.outgoing_writes(),
        };
        if let [write] = unproposed
            && write.id == id
            && !matches!(write.op, Op::Commit(..))
            && !self.run.as_ref().is_some_and(|run| run.has_expired(id))
        {
            self.fail_executing(cx, &RequestError::TimedOut);
        }
    }

    /// Whether the engine is still executing a write that has been failed.
    pub(super) fn is_executing_failed(&self, id: RequestId) -> bool {
        self.executing.as_ref().is_some_and(|batch| batch.failed.contains(&id))
    }

    /// Whether the engine is running statements whose result will be discarded. No further
    /// statements are submitted until it has finished, so an interrupt cannot hit another request.
    pub(super) fn is_running_abandoned_call(
        &self,
        copy: &LocalCopy,
        transactions: &Transactions,
    ) -> bool {
        copy.pending_calls().iter().any(|call| match call {
            PendingEngineCall::Execute => self.executing_writes().is_empty(),
            PendingEngineCall::Step(..) => !transactions.uses_writer(),
            _ => false,
        })
    }

    /// Notes the arrival of a request that may have to wait for the write lock.
    pub(super) fn note_arrival(&mut self, now: Time, transactions: &Transactions) {
        let is_idle = self.queue.is_empty() && self.open.is_none();
        let last_expiry = self.last_expiry.max(transactions.last_timeout());
        if is_idle
            && !transactions.is_locked()
            && transactions.waiters() == 0
            && last_expiry.is_none_or(|at| now.since(at) > RETRY_GAP_MAX)
        {
            self.served = now;
        }
    }

    /// Queues a request that the lock table has admitted.
    pub(super) fn enqueue_write(&mut self, cx: &mut WriterContext, write: ShardRequest) {
        // The requests of transactions are bounded by their number.
        let is_bounded = write.op.transaction().is_some() || write.asks_for_writer();
        if !cx.raft.is_leader() {
            self.fail(write.id, not_owner(cx.raft));
        } else if self.queue.len() >= cx.env.limits.queue_max && !is_bounded {
            self.fail(write.id, RequestError::Busy);
        } else {
            self.queue.push_back(write);
        }
    }

    /// Returns writes that were not appended to the head of the queue.
    fn requeue(&mut self, cx: &mut WriterContext, writes: Vec<ShardRequest>) {
        for write in writes.into_iter().rev() {
            if !write.commits_journal() {
                self.record_rolled_back(cx, &write);
            }
            self.queue.push_front(write);
        }
    }

    /// Rolls back the open batch or run because its entry may not commit. If the entry commits
    /// after all, it is applied from the log like any other.
    pub(super) fn rollback_open(&mut self, cx: &mut WriterContext) {
        let aborted = self.abort_outgoing_run(cx);
        cx.copy.rollback_if(aborted.is_some());
        self.requeue(cx, aborted.unwrap_or_default());
        if let Some(batch) = self.open.take() {
            sometimes!(OpenBatchRolledBack);
            cx.copy.rollback_if(batch.is_open());
            cx.copy.replay_own_run();
            self.mark_unresolved(batch);
        }
    }

    /// Handles the loss of the engine's calls and of its open transaction. Appended batches wait
    /// for their entries to be resolved, and writes that were not appended are requeued.
    pub(super) fn on_calls_abandoned(&mut self, cx: &mut WriterContext) {
        if let Some(batch) = self.executing.take() {
            self.requeue(cx, batch.writes);
        }
        if let Some(writes) = self.abort_outgoing_run(cx) {
            self.requeue(cx, writes);
        }
        if let Some(batch) = self.open.take() {
            self.mark_unresolved(batch);
        }
    }

    /// Keeps a batch whose entry is in the log until that entry is committed or overwritten.
    fn mark_unresolved(&mut self, batch: WriteBatch) {
        self.unresolved.insert(batch.at, batch);
    }

    /// Fails the requests that the engine is executing. They are not in the log, and are rolled
    /// back when the engine responds.
    pub(super) fn fail_executing(&mut self, cx: &mut WriterContext, error: &RequestError) {
        let aborted = self.abort_outgoing_run(cx);
        cx.copy.rollback_if(aborted.is_some());
        let mut running = aborted.unwrap_or_default();
        if let Some(executing) = &mut self.executing {
            executing.failed.extend(executing.writes.iter().map(|write| write.id));
            running.append(&mut executing.writes);
        }
        for write in running {
            self.record_rolled_back(cx, &write);
            self.fail(write.id, error.clone());
        }
    }

    /// Fails all writes that have not been executed yet.
    pub(super) fn fail_queued(&mut self, error: &RequestError) {
        for write in std::mem::take(&mut self.queue) {
            self.fail(write.id, error.clone());
        }
    }

    fn fail(&mut self, id: RequestId, error: RequestError) {
        self.actions.push_back(WriterAction::Fail(id, error));
    }
}
