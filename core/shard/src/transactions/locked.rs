//! The write lock: waiting for it, escalating to it, and running steps under it.

use std::sync::Arc;

use super::history::End;
use super::table::{Action, Hold, Lock, Running, Stage, State, TransactionContext, Transactions};
use crate::api::{RequestId, ShardRequest};
use crate::environment::write_quorum_error;
use quorate_engine::{StepResult, Work};
use quorate_raft::marks::sometimes;
use quorate_sql::{Journal, Loss, Reply, RequestError, Response, ShardId, SqlError, TransactionId};

/// The loss of a resumed transaction whose journal could not be repeated.
pub(super) fn different_results() -> Loss {
    sometimes!(ReplayMismatch);
    Loss::aborted("its statements now give different results")
}

impl Transactions {
    /// Makes a step wait for the write lock.
    pub(super) fn queue_for_lock(&mut self, id: TransactionId, running: Running) {
        self.tentative_waiters += usize::from(running.stage != Stage::Queued);
        self.enqueued.insert(running.request.id, id);
        self.actions.push_back(Action::Enqueue(running.request.clone()));
        self.set_running(id, running);
    }

    /// Whether `id` is that of a request for which [`Self::on_refused`] must be called.
    pub(crate) fn awaits_writer(&self, id: RequestId) -> bool {
        self.enqueued.contains_key(&id)
    }

    /// Handles the writer's error for a request of [`Action::Enqueue`].
    pub(crate) fn on_refused(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        error: RequestError,
    ) {
        let Some(id) = self.enqueued.remove(&request) else { return };
        if self.committing.contains_key(&id) {
            return self.on_commit_refused(cx, id, request, error);
        }
        let stage = self.open.get(&id).and_then(|open| open.stage());
        match self.take_running(id) {
            Some(request) if stage != Some(Stage::Queued) && cx.now < request.deadline => {
                self.run_in_workspace(cx, id, request, None);
            }
            _ => {
                self.open.entry(id).and_modify(|open| open.idle_since = cx.now);
                self.respond(request, error);
            }
        }
    }

    /// Offers the free write lock to the request at the head of the writer's queue. If commits are
    /// pending, that must [be able to take over](Self::can_take_over) their workspace.
    pub(crate) fn lock(&mut self, cx: &TransactionContext, shard: ShardId, request: ShardRequest) {
        assert!(self.lock.is_none(), "one transaction holds the write lock at a time");
        let Some(id) = self.enqueued.remove(&request.id) else {
            if let Some(request) = self.unless_duplicate(cx, request) {
                self.begin(cx, shard, request);
            }
            return;
        };
        let stage = self.open.get(&id).and_then(|open| open.stage());
        let attempt = self.take_with_attempt(id).and_then(|(_, attempt)| attempt);
        if let Some(mut attempt) = attempt {
            self.ends.hold(id, &attempt.step.touched.taken_ends);
            attempt.workspace = self.private_mut(id).and_then(|private| private.workspace.take());
            if self.can_hand_on(cx.limits) || cx.queued == 0 && self.claims.waiters() > 0 {
                self.take_lock(id, Hold::Yielding);
            }
            self.run_in_workspace(cx, id, request, Some(attempt));
        } else if stage != Some(Stage::Queued) {
            self.take_lock(id, Hold::Tentative(cx.now));
            self.run_in_workspace(cx, id, request, None);
        } else if self.is_contended(cx)
            && self.private_mut(id).is_some_and(|private| private.needs_no_snapshot())
        {
            self.take_lock(id, Hold::Workspace(cx.now));
            self.step_private(cx, id, request);
        } else {
            self.enter_writer(id, request);
        }
    }

    /// Moves a private transaction to the engine's writer, where `request` then runs.
    pub(super) fn escalate(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        self.learn_outcome(cx, id, true);
        if self.pipeline.has_predecessors(id) {
            return self.restart(id, request);
        }
        self.lock.take_if(|lock| lock.id == id && lock.hold == Hold::Yielding);
        if self.holds_lock(id) {
            // The writer's queue checked this when it granted the lock, which may be long ago.
            return match write_quorum_error(cx.raft, cx.policy, cx.now) {
                None => self.enter_writer(id, request),
                Some(error) => self.end_during(cx, id, request, Loss::Aborted(error.to_string())),
            };
        }
        if request.op.begins().is_some() {
            return self.end_during(cx, id, request, different_results());
        }
        if self.open.get(&id).and_then(|open| open.private()).is_some_and(|it| it.is_concurrent) {
            sometimes!(ConcurrentEscalated);
            self.counters.statement_escalations += 1;
            // Unlike a deferred transaction, it cannot return to its snapshot after a conflict.
            self.close_workspace(id);
        }
        self.queue_for_lock(id, Running::new(request, Stage::Queued));
    }

    /// Begins the transaction in the engine's writer. It is private until its journal has been
    /// repeated there.
    pub(super) fn enter_writer(&mut self, id: TransactionId, request: ShardRequest) {
        // Only a reader can return to its snapshot. Any other workspace would just pin the WAL, for as
        // long as the step takes.
        if self.private_mut(id).is_some_and(|private| private.has_written) {
            self.close_workspace(id);
        }
        self.lock = Some(Lock { id, hold: Hold::Writer });
        self.set_running(id, Running::new(request, Stage::Locking));
        self.actions.push_back(Action::Begin(id));
    }

    /// Handles the engine's response to [`Action::Begin`].
    pub(crate) fn on_begun(&mut self, cx: &TransactionContext, id: TransactionId) {
        if self.in_writer() != Some(id) {
            return;
        }
        let Some(open) = self.open.get_mut(&id) else { return };
        let (State::Private(private), Some(running)) = (&open.state, &mut open.running) else {
            return;
        };
        let is_unchanged = private.at == Some(cx.copy.position());
        if private.is_incomplete && !is_unchanged {
            self.actions.push_back(Action::Rollback);
            return self.fail_escalation(cx, id, SqlError::unrecorded_conflict());
        }
        let journal = match is_unchanged {
            true => {
                let steps = private.journal.steps().iter();
                let steps =
                    steps.filter(|step| !step.transaction.is_query() || private.has_written);
                Arc::new(Journal::from(Vec::from_iter(steps.cloned())))
            }
            false => Arc::clone(&private.journal),
        };
        if running.request.op.begins().is_some() && journal.steps().is_empty() {
            self.become_locked(id);
            if let Some(request) = self.take_running(id) {
                self.respond_began(cx, id, &request);
            }
            return;
        }
        sometimes!(!journal.steps().is_empty() && !is_unchanged, JournalRepeatedUnderLock);
        running.stage = Stage::Executing;
        let step = match running.request.op.begins() {
            Some(_) => Work::default().on_behalf_of(&running.request.transaction),
            None => running.request.transaction.clone(),
        };
        self.actions.push_back(Action::Step(id, running.request.id, step.after(journal)));
    }

    fn become_locked(&mut self, id: TransactionId) {
        let Some(open) = self.open.get_mut(&id) else { return };
        if let State::Private(private) = std::mem::replace(&mut open.state, State::Locked) {
            self.journal_bytes -= private.journal.bytes();
            self.close_snapshot(private.workspace);
        }
    }

    /// Runs a step of the locked transaction.
    pub(super) fn step_locked(&mut self, id: TransactionId, request: ShardRequest) {
        self.actions.push_back(Action::Step(id, request.id, request.transaction.clone()));
        self.set_running(id, Running::new(request, Stage::Executing));
    }

    /// Handles the engine's response to [`Action::Step`].
    pub(crate) fn on_stepped(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        result: StepResult,
    ) {
        // If the transaction was aborted meanwhile, the request has already been answered.
        if self.in_writer() != Some(id) {
            return;
        }
        if let Some(error) = result.outcome.error().filter(|error| error.is_conflict()) {
            debug_assert!(result.lost, "the engine rolls back a journal that does not repeat");
            return self.fail_escalation(cx, id, error.clone());
        }
        self.become_locked(id);
        if let Some(request) = self.take_running(id) {
            self.complete_step(cx, id, request, result);
        }
    }

    /// Answers a request that has run, in the writer or in a workspace.
    pub(super) fn complete_step(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        StepResult { outcome, lost, inputs, .. }: StepResult,
    ) {
        if lost && let Some(error) = outcome.error() {
            let loss = Loss::Statement(error.clone());
            let response =
                Response { state: outcome.state, ..RequestError::lost(loss.clone()).into() };
            self.end(cx, id, End::Lost(loss));
            return self.respond(request.id, response);
        }
        if request.op.begins().is_some() {
            return self.respond_began(cx, id, &request);
        }
        if let Some(open) = self.open.get_mut(&id) {
            (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        }
        let response = outcome.respond(|rows| Reply::Stepped { rows });
        let predecessors = self.pending_predecessors(id);
        self.respond(request.id, Response { inputs, predecessors, ..response });
    }

    /// Releases the lock, whose engine transaction is over, because the journal did not repeat. As in
    /// SQLite, a deferred transaction stays open for reading.
    fn fail_escalation(&mut self, cx: &TransactionContext, id: TransactionId, error: SqlError) {
        self.lock = None;
        let Some(request) = self.take_running(id) else { return };
        let Some(open) = self.open.get_mut(&id) else { return };
        let is_reader = open.private().is_some_and(|it| !it.is_concurrent && !it.has_written);
        if request.op.begins().is_some() || !is_reader {
            return self.end_in_conflict(cx, id, request, error);
        }
        sometimes!(DeferredWriteConflicted);
        (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        self.counters.conflicts += 1;
        let message =
            format!("{error}. The write was not run; roll back and retry, or use BEGIN IMMEDIATE");
        self.respond(request.id, RequestError::Sql(SqlError { message, statement: 0, ..error }));
    }

    /// Ends a transaction, and answers the request that it was running.
    pub(super) fn end_during(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        loss: Loss,
    ) {
        self.set_running(id, Running::new(request, Stage::Executing));
        self.end(cx, id, End::Lost(loss));
    }
}
