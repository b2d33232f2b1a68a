//! Connects the [transaction table](super::transactions) to the writer, the engine and the readers.

use super::api::{EngineCallKind, RequestId, ShardRequest, WriteOutcome};
use super::apply::PendingEngineCall;
use super::transactions::{Action, TransactionContext, Transactions};
use super::writer::WriteBatch;
use super::{CopyState, Shard};
use crate::engine::{SqlLimits, StepResult};
use crate::sql::{
    Failover, Home, Loss, Op, Origin, Reply, RequestError, ShardId, TransactionId, TransactionKey,
};
use crate::time::Time;

/// Borrows a [`TransactionContext`] from the other fields of a shard.
macro_rules! context {
    ($shard:expr) => {
        &TransactionContext {
            now: $shard.now,
            raft: &$shard.raft,
            limits: &$shard.limits,
            position: $shard.apply_state.position,
            rights: $shard.policy.rights(),
            is_copy_open: $shard.copy == CopyState::Open,
            is_sealed: $shard.sealed,
            can_call_engine: $shard.apply_state.pending_calls.len() < $shard.limits.calls_max,
            queue: &$shard.writer.queue,
            has_other_waiters: $shard.writer.transfer_pending || $shard.restore.is_waiting(),
        }
    };
}

impl Shard {
    /// Calls the table, and then carries out its actions.
    pub(super) fn with_transactions<T>(
        &mut self,
        call: impl FnOnce(&mut Transactions, &TransactionContext) -> T,
    ) -> T {
        let result = call(&mut self.transactions, context!(self));
        self.run_transaction_actions();
        result
    }

    /// Returns whether there were any.
    fn run_transaction_actions(&mut self) -> bool {
        let mut any = false;
        while let Some(action) = self.transactions.next_action() {
            any = true;
            match action {
                Action::Respond(id, response) => self.respond(id, response),
                Action::Begin(id) => {
                    let timeout = self.limits.statement_timeout;
                    let time_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                    let limits = SqlLimits { time_ms, ..self.base_sql_limits() };
                    self.submit(PendingEngineCall::Begin(id), EngineCallKind::Begin(limits));
                }
                Action::Step(id, request, step) => {
                    let refusal = self.policy.ddl_refusal.as_deref();
                    let step = self.writer.schema_gate.filter_step(request, step, refusal);
                    self.submit(PendingEngineCall::Step(id, request), EngineCallKind::Step(step));
                }
                Action::Rollback => self.rollback_if(true),
                Action::Commit(request) => self.start_commit(request),
                Action::Confirm(request) => {
                    let outcome = WriteOutcome::Executed(Ok(Vec::new()).into());
                    let at = self.apply_state.position;
                    self.confirm_leadership_for(WriteBatch::single(at, &request, outcome));
                }
                Action::Enqueue(request) => self.enqueue_write(request),
                Action::Requeue(request) if self.raft.is_leader() => {
                    self.writer.queue.push_front(request);
                }
                Action::Requeue(request) => self.fail(request.id, self.not_owner()),
                Action::Query(read) => self.queue_read(read),
                Action::CloseSnapshot(key) => self.call(EngineCallKind::CloseSnapshot(key)),
            }
        }
        any
    }

    pub(super) fn drive_transactions(&mut self) {
        while !self.transactions.is_empty() {
            self.transactions.drive(context!(self));
            if !self.run_transaction_actions() {
                break;
            }
        }
    }

    pub(super) fn transaction_deadline(&self) -> Option<Time> {
        if self.transactions.is_empty() {
            None
        } else {
            self.transactions.next_deadline(context!(self))
        }
    }

    /// Begins or resumes a read-only transaction. Its id gets the random `number`.
    pub fn begin_read_only(
        &mut self,
        now: Time,
        request: ShardRequest,
        (shard, number): (ShardId, u64),
    ) {
        self.now = now;
        let id = TransactionId { shard, home: Home::Holder(self.raft.node()), number };
        self.with_transactions(|table, cx| table.begin_read_only(cx, id, request));
        self.drive();
    }

    /// Rolls back a transaction whose [`Reply::Began`] could not be delivered.
    pub fn discard_unclaimed(&mut self, now: Time, id: TransactionId) {
        self.now = now;
        self.with_transactions(|table, cx| table.discard_unclaimed(cx, id));
        self.drive();
    }

    /// The number of open read snapshots.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.transactions.snapshot_count()
    }

    /// Whether the transaction's term has ended, in which case no node can still commit it.
    #[must_use]
    pub fn is_term_over(&self, id: TransactionId) -> bool {
        id.term().is_some_and(|term| term < self.raft.term())
    }

    /// The error for `op` in a transaction that is not open.
    #[must_use]
    pub fn ended_transaction_error(&self, id: TransactionId, op: &Op) -> RequestError {
        self.transactions.ended_error(&self.raft, id, op)
    }

    /// Whether requests for the transaction must go to another node. A transaction from a later
    /// term implies a newer leader, even if this replica still considers itself the leader.
    fn belongs_to_other_leader(&self, id: TransactionId) -> bool {
        let current = self.raft.term();
        id.term().is_some_and(|term| term > current || term == current && !self.raft.is_leader())
    }

    /// Handles a step, commit or rollback.
    pub(super) fn continue_transaction(&mut self, id: TransactionId, request: ShardRequest) {
        let commits = request.op.may_commit();
        if self.belongs_to_other_leader(id) || commits && !self.raft.is_leader() {
            return self.fail(request.id, self.not_owner());
        }
        if !commits && !matches!(request.op, Op::Step(..)) {
            self.with_transactions(|table, cx| table.roll_back(cx, id));
            return self.respond(request.id, Reply::EMPTY.into());
        }
        let Some(request) = self.with_transactions(|table, cx| table.offer(cx, id, request)) else {
            return;
        };
        if !commits {
            self.fail(request.id, self.ended_transaction_error(id, &request.op));
        } else if self.transactions.is_locked() {
            // The session table is up to date, or no transaction could have begun.
            let time = self.log_time();
            self.commit_ended(&request, id, time);
        } else if self.writer.queue.len() >= self.limits.queue_max {
            self.fail(request.id, RequestError::Busy);
        } else {
            // It runs no statements, so answer it before another transaction begins.
            self.writer.queue.push_front(request);
        }
    }

    /// Answers a commit of a transaction that is not open, from its session if possible.
    ///
    /// This is safe even on a deposed owner that has not noticed yet. It holds an entry of its own
    /// term, so earlier entries missing from its log can never be committed after that entry.
    pub(super) fn commit_ended(&mut self, request: &ShardRequest, id: TransactionId, time: u64) {
        if self.is_new_request(request, time) {
            self.fail(request.id, self.ended_transaction_error(id, &request.op));
        }
    }

    /// Queues a `Begin` or `Resume` for the write lock.
    pub(super) fn queue_begin(&mut self, key: TransactionKey, request: ShardRequest) {
        let is_outdated = matches!(&request.op, Op::Resume(resume) if self.belongs_to_other_leader(resume.replaces));
        if !self.raft.is_leader() || is_outdated {
            return self.fail(request.id, self.not_owner());
        }
        let Some(request) = self.with_transactions(|table, cx| table.offer_begin(cx, request))
        else {
            return;
        };
        // A retry takes the place of the earlier attempt, whose sender tries again if it still waits.
        match self.writer.queue.iter_mut().find(|queued| queued.op.begins() == Some(key)) {
            Some(queued) => {
                let earlier = std::mem::replace(queued, request);
                self.fail(earlier.id, self.not_owner());
            }
            None => self.enqueue_write(request),
        }
    }

    /// Handles an [`Op::Abandon`].
    pub(super) fn abandon_transaction(&mut self, id: RequestId, key: TransactionKey) {
        if !self.raft.is_leader() {
            return self.fail(id, self.not_owner());
        }
        self.with_transactions(|table, cx| table.abandon(cx, key));
        let queued = self.writer.queue.iter().position(|queued| queued.op.begins() == Some(key));
        if let Some(begin) = queued.and_then(|index| self.writer.queue.remove(index)) {
            self.fail(begin.id, Transactions::abandoned_error());
        }
        self.respond(id, Reply::EMPTY.into());
    }

    /// Gives the write lock to the transaction at the head of the queue, at log time `time`.
    pub(super) fn lock_next(&mut self, time: u64) {
        let locks = |request: &mut ShardRequest| {
            matches!(request.op, Op::Begin(..) | Op::Resume(_) | Op::Step(..))
        };
        while let Some(shard) = self.policy.shard
            && !self.writer.transfer_pending
            && !self.transactions.is_locked()
            && let Some(request) = self.writer.queue.pop_front_if(locks)
        {
            if let Op::Resume(resume) = &request.op
                && !matches!(resume.origin, Origin::Session(session) if self.sessions.contains(session, time))
            {
                let reason = "its database was restored or dropped, or its session expired";
                self.fail(request.id, RequestError::lost(Loss::aborted(reason)));
            } else {
                self.with_transactions(|table, cx| table.lock(cx, shard, request));
            }
        }
    }

    pub(super) fn on_begun(&mut self) {
        let Some(PendingEngineCall::Begin(id)) = self.apply_state.pending_calls.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        self.with_transactions(|table, cx| table.on_begun(cx, id));
    }

    pub(super) fn on_stepped(&mut self, mut result: StepResult) {
        let Some(PendingEngineCall::Step(id, request)) = self.apply_state.pending_calls.pop_front()
        else {
            unreachable!("engine responses arrive in call order");
        };
        match (&mut result.outcome.result, self.writer.schema_gate.take_error(request)) {
            (Err(error), _) => self.on_step_error(error),
            (rows, Some(refusal)) => *rows = Err(refusal),
            (Ok(_), None) => {}
        }
        self.with_transactions(|table, cx| table.on_stepped(cx, id, result));
    }

    /// Asks the engine for the locked transaction's effects. Without a write quorum it stays open.
    fn start_commit(&mut self, request: ShardRequest) {
        let time = self.log_time();
        if !self.is_new_request(&request, time) {
            return;
        }
        if let Some(error) = self.write_quorum_error() {
            return self.fail(request.id, error);
        }
        let (writes, term) = (vec![request], self.raft.term());
        self.submit(PendingEngineCall::Execute { writes, term, time }, EngineCallKind::Finish);
        self.transactions.start_commit(context!(self));
    }

    /// Records that a committing transaction was rolled back before it was appended to the log.
    pub(super) fn record_rolled_back(&mut self, request: &ShardRequest) {
        if let Op::Commit(id, ..) = request.op {
            let is_deposed = !self.raft.is_leader() || self.is_term_over(id);
            let loss = match is_deposed || self.raft.is_transferring() {
                true => Failover::OwnerChangedAtCommit.into(),
                false => Loss::aborted("it could not be appended to the shard's log"),
            };
            self.transactions.record_loss(&self.limits, id, loss);
        }
    }

    /// Rolls back the locked transaction, if any, and fails its requests.
    pub(super) fn abort_locked(&mut self, loss: impl Into<Loss>) {
        self.with_transactions(|table, cx| table.abort_locked(cx, loss.into()));
    }
}
