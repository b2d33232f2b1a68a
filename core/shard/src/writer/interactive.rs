//! The writer's part in interactive transactions: when it admits them, and their engine calls.
//! The [transaction table](crate::transactions) holds their state.

use std::time::Duration;

use super::{Writer, WriterAction, WriterContext};
use crate::api::{EngineCallKind, RequestId, ShardRequest, WriteOutcome};
use crate::batch::{WriteBatch, WriteLock};
use crate::copy::PendingEngineCall;
use crate::environment::write_quorum_error;
use crate::transactions::{Gate, Transactions};
use quorate_engine::{StepResult, Work};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{
    Failover, Loss, Op, Origin, Position, RequestError, StatementKind, TransactionId,
};

/// How long a commit waits for those of later holders of the lock, which may be idle. Without this wait,
/// `bench builds --workloads interactive` gives a quarter less throughput.
const GATHERING_MAX: Duration = Duration::from_millis(5);
const COMMITTED_ELSEWHERE: &str = "another request may have committed the transaction";

/// Why `op` cannot resume its transaction at log time `time`, if it is such a request.
fn resume_refusal(cx: &WriterContext, op: &Op, time: u64) -> Option<String> {
    let Op::Resume(resume) = op else { return None };
    let sessions = cx.copy.sessions();
    let session = match resume.origin {
        Origin::Session(session) if sessions.contains((session, resume.replaces.user), time) => {
            session
        }
        _ => {
            return Some("its database was restored or dropped, or its session expired".to_owned());
        }
    };
    if cx.transactions.may_be_committed_elsewhere(sessions, (resume.replaces, session)) {
        return Some(COMMITTED_ELSEWHERE.to_owned());
    }
    let refusal = cx.env.policy.ddl_refusal.as_ref()?;
    let mut statements = resume.journal.steps().iter().flat_map(|it| it.transaction.statements());
    statements.any(|it| it.kind() == StatementKind::Ddl).then(|| refusal.clone())
}

impl Writer {
    /// The writer's conditions for admitting waiting requests. See [`Gate::is_working`].
    pub(crate) fn gate(&self, cx: &WriterContext, is_working: bool) -> Gate {
        let is_current = cx.raft.is_leader()
            && cx.raft.term_at(cx.copy.applied()) == Some(cx.raft.term())
            && cx.copy.is_open();
        let is_restoring = self.is_restore_ahead(cx.raft, cx.copy.applied());
        let is_interrupted = cx.env.sealed
            || cx.copy.is_disputed()
            || cx.raft.is_transferring()
            || cx.handover.is_transfer_pending()
            || is_restoring;
        let mut started = self.executing_writes().iter().chain(self.outgoing_writes());
        let is_listed = self.queue.iter().all(|it| matches!(it.op, Op::Commit(..)))
            && started.all(ShardRequest::commits_journal);
        let can_write = self.may_start_writes(cx)
            && !is_restoring
            && write_quorum_error(cx.raft, &cx.env.policy, cx.env.now).is_none();
        Gate {
            refusal: self.refusal(cx),
            admits_transactions: is_current && !is_interrupted,
            is_ordered: is_current && is_listed && can_write,
            is_working,
            has_lease: cx.env.now < cx.raft.lease_end(),
            last: Position { index: cx.raft.last_index(), term: cx.raft.term() },
        }
    }

    /// Takes the request at the head of the queue if it waits for the writer to be free, which that is at
    /// log time `time`.
    pub(crate) fn next_turn(&mut self, cx: &mut WriterContext, time: u64) -> Option<RequestId> {
        let request = self.queue.pop_front_if(|request| request.asks_for_writer())?;
        let Some(reason) = resume_refusal(cx, &request.op, time) else { return Some(request.id) };
        self.fail(request.id, RequestError::lost(Loss::aborted(reason)));
        None
    }

    /// Until when the queued commits wait for that of the lock's holder, if they do. They wait only while
    /// more transactions wait for their turn: those keep the lock busy during the round, and wait longer
    /// themselves. A round of replication costs more than a short transaction.
    pub(super) fn gathers_until(&self, transactions: &Transactions) -> Option<Time> {
        let gathers = transactions.has_running_writer()
            && self.queue.len() < transactions.waiters()
            && self.queue.iter().all(ShardRequest::commits_journal);
        gathers.then_some(self.queue.front()?.arrived + GATHERING_MAX)
    }

    /// Begins the locked transaction in the engine.
    pub(crate) fn submit_begin(&mut self, cx: &mut WriterContext, id: TransactionId) {
        assert_eq!(
            self.lock(cx.transactions),
            WriteLock::Transaction,
            "a transaction begins under the lock"
        );
        self.begin_attempt(cx);
        let limits = self.base_sql_limits(cx);
        cx.copy.submit(PendingEngineCall::Begin(id), EngineCallKind::Begin(limits));
    }

    /// Runs statements of the locked transaction in the engine.
    pub(crate) fn submit_step(
        &mut self,
        cx: &mut WriterContext,
        id: TransactionId,
        request: RequestId,
        step: Work,
    ) {
        let step =
            self.schema_gate.filter_step(request, step, cx.env.policy.ddl_refusal.as_deref());
        cx.copy.submit(PendingEngineCall::Step(id, request), EngineCallKind::Step(step));
    }

    /// Completes the engine's result of a step, and returns the transaction that it belongs to.
    pub(crate) fn on_stepped(
        &mut self,
        cx: &mut WriterContext,
        result: &mut StepResult,
    ) -> TransactionId {
        let PendingEngineCall::Step(id, request) = cx.copy.complete_call() else {
            unreachable!("engine responses arrive in call order");
        };
        match (&mut result.outcome.result, self.schema_gate.take_error(request)) {
            (Err(error), _) => self.on_step_error(cx, error),
            (rows, Some(refusal)) => *rows = Err(refusal),
            (Ok(_), None) => {}
        }
        id
    }

    /// Asks the engine for the locked transaction's effects. Returns false if the request has been
    /// answered instead, for example for lack of a write quorum. The transaction then stays open.
    pub(crate) fn start_commit(&mut self, cx: &mut WriterContext, request: ShardRequest) -> bool {
        let time = self.log_time(cx);
        if !self.is_new_request(cx, &request, time) {
            return false;
        }
        if let Some(error) = write_quorum_error(cx.raft, &cx.env.policy, cx.env.now) {
            self.fail(request.id, error);
            return false;
        }
        self.execute(cx, vec![request], time, EngineCallKind::Finish);
        true
    }

    /// Whether the commit of the journal of `id` may join a batch at log time `time`.
    /// Otherwise answers it.
    pub(super) fn admit_commit(
        &mut self,
        cx: &mut WriterContext,
        (id, commit): (TransactionId, &ShardRequest),
        time: u64,
    ) -> bool {
        if let Some(loss) = cx.transactions.commit_refusal(cx.raft, id) {
            cx.transactions.record_loss(&cx.env.limits, commit, loss.clone());
            self.fail(commit.id, RequestError::lost(loss));
            return false;
        }
        let is_new = self.is_new_request(cx, commit, time);
        if !is_new {
            cx.transactions.reopen(&cx.env.limits, id, commit.id);
        }
        is_new
    }

    /// Handles a commit of a transaction that is not open.
    pub(crate) fn queue_ended_commit(
        &mut self,
        cx: &mut WriterContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        if self.lock(cx.transactions) == WriteLock::Transaction {
            // The session table is up to date, or no transaction could have begun.
            let time = self.log_time(cx);
            self.commit_ended(cx, &request, id, time);
        } else if self.queue.len() >= cx.env.limits.queue_max {
            self.fail(request.id, RequestError::Busy);
        } else if cx.transactions.is_committing(id) {
            self.queue.push_back(request);
        } else {
            // It runs no statements, so answer it before another transaction begins.
            self.queue.push_front(request);
        }
    }

    /// Answers a commit of a transaction that is not open, from its session if possible.
    ///
    /// This is safe even on a deposed owner that has not noticed yet. It holds an entry of its own
    /// term, so earlier entries missing from its log can never be committed after that entry.
    pub(super) fn commit_ended(
        &mut self,
        cx: &mut WriterContext,
        request: &ShardRequest,
        id: TransactionId,
        time: u64,
    ) {
        if !self.is_new_request(cx, request, time) {
            return;
        }
        match cx.transactions.unchanged_at(cx.raft, id) {
            Some(at) => {
                let outcome = WriteOutcome::Executed(Ok(Vec::new()).into());
                let batch = WriteBatch::single(at, request, outcome);
                self.actions.push_back(WriterAction::Confirm(batch));
            }
            None => {
                let mut error = cx.transactions.ended_error(cx.raft, id, &request.op);
                let is_unknown = match (&request.op, &error) {
                    (Op::Commit(_, _, Some(key), _), RequestError::TransactionLost { .. }) => cx
                        .transactions
                        .may_be_committed_elsewhere(cx.copy.sessions(), (id, key.session)),
                    // Without a session, its client would retry in vain.
                    (Op::Commit(_, _, None, true), RequestError::OutcomeUnknown) => true,
                    _ => false,
                };
                if is_unknown {
                    sometimes!(SharedCommitSuspected);
                    error = RequestError::Unconfirmed(COMMITTED_ELSEWHERE.to_owned());
                }
                self.fail(request.id, error);
            }
        }
    }

    /// Records that a committing transaction was rolled back before it was appended to the log.
    pub(super) fn record_rolled_back(&mut self, cx: &mut WriterContext, request: &ShardRequest) {
        if let Op::Commit(id, ..) = request.op {
            let is_deposed =
                !cx.raft.is_leader() || id.term().is_some_and(|term| term < cx.raft.term());
            let loss = match is_deposed || cx.raft.is_transferring() {
                true => Failover::OwnerChangedAtCommit.into(),
                false => Loss::aborted("it could not be appended to the shard's log"),
            };
            cx.transactions.record_loss(&cx.env.limits, request, loss);
        }
    }
}
