//! Moves a transaction to the engine's writer, and runs its steps there.
//!
//! It first takes the lock, and then waits in the writer's queue for the commits before it.

use std::sync::Arc;

use super::history::End;
use super::locks::{Key, Need};
use super::table::{Action, Phase, Place, Running, TransactionContext, Transactions};
use crate::api::{RequestId, ShardRequest};
use quorate_engine::{StepResult, Work};
use quorate_raft::marks::sometimes;
use quorate_sql::{Journal, Loss, Reply, RequestError, Response, SqlError, TransactionId};

/// The loss of a resumed transaction whose journal could not be repeated.
pub(super) fn different_results() -> Loss {
    sometimes!(ReplayMismatch);
    Loss::aborted("its statements now give different results")
}

impl Transactions {
    /// Moves a transaction from its workspace to the writer, where its request then runs.
    pub(super) fn escalate(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
    ) {
        self.learn_outcome(cx, id, true);
        self.close_snapshot(running.withheld.and_then(|withheld| withheld.workspace));
        let (holds_lock, running) =
            (self.holds_lock(id), Running::new(running.request, Phase::Queued));
        let Some(private) = self.private_mut(id) else { unreachable!("{id} has a workspace") };
        (private.wants_lock, private.needs_writer) = (true, true);
        let is_concurrent = private.is_concurrent;
        // Only a plain reader can return to its snapshot after a conflict. Any other workspace would just
        // pin the WAL, for as long as the step takes.
        if is_concurrent || private.has_written {
            self.close_workspace(id);
        }
        if holds_lock {
            return self.queue_in_writer(id, running);
        }
        if running.request.op.begins().is_some() {
            return self.end_during(cx, id, running, different_results());
        }
        sometimes!(is_concurrent, ConcurrentEscalated);
        self.counters.statement_escalations += u64::from(is_concurrent);
        self.wait(cx, id, running, vec![Need::Take(Key::Shard)]);
    }

    /// Makes a request of the lock's holder wait until the writer has finished all earlier work.
    pub(super) fn queue_in_writer(&mut self, id: TransactionId, running: Running) {
        self.enqueued.insert(running.request.id, id);
        self.actions.push_back(Action::Write(running.request.clone()));
        self.set_running(id, running);
    }

    /// Whether `id` is that of a request for which [`Self::on_refused`] must be called.
    pub(crate) fn awaits_writer(&self, id: RequestId) -> bool {
        self.enqueued.contains_key(&id)
    }

    /// Handles the writer's error for a request of a transaction.
    pub(crate) fn on_refused(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        error: RequestError,
    ) {
        let Some(id) = self.enqueued.remove(&request) else { return };
        if self.is_committing(id) {
            return self.on_commit_refused(cx, id, request, error);
        }
        let running = self.open.get(&id).and_then(|open| open.running.as_ref());
        let is_resuming = running.is_some_and(|it| it.request.op.begins().is_some());
        self.fail_request(cx, id, error);
        if is_resuming {
            self.end(cx, id, End::RolledBack);
        }
    }

    /// Continues the request of [`Self::queue_in_writer`], now that the writer is free.
    pub(crate) fn on_turn(&mut self, cx: &TransactionContext, request: RequestId) {
        let Some(id) = self.enqueued.remove(&request) else { return };
        let Some(running) = self.take_running(id) else { return };
        let Some(private) = self.private(id) else { unreachable!("{id} has a workspace") };
        if running.request.op.begins().is_some() && private.journal.steps().is_empty() {
            return self.respond_began(cx, id, &running.request);
        }
        // A replay that has only read may never write, and a concurrent one needs no lock for that.
        if !private.wants_lock {
            return self.run_in_workspace(cx, id, running);
        }
        assert!(self.holds_lock(id), "only the holder of the lock enters the writer");
        self.in_writer = Some(id);
        self.set_running(id, Running { phase: Phase::Executing, ..running });
        self.actions.push_back(Action::Begin(id));
    }

    /// Handles the engine's response to [`Action::Begin`]: repeats the journal, and runs the request.
    pub(crate) fn on_begun(&mut self, cx: &TransactionContext, id: TransactionId) {
        let (Some(open), true) = (self.open.get(&id), self.in_writer == Some(id)) else { return };
        let (Some(private), Some(Running { request, .. })) = (open.private(), &open.running) else {
            return;
        };
        let is_unchanged = private.at == Some(cx.position);
        if private.is_incomplete && !is_unchanged {
            self.actions.push_back(Action::Rollback);
            return self.fail_escalation(cx, id, SqlError::unrecorded_conflict());
        }
        let journal = match is_unchanged {
            true => Arc::new(private.journal.without_queries()),
            false => Arc::<Journal>::clone(&private.journal),
        };
        sometimes!(!journal.steps().is_empty() && !is_unchanged, JournalRepeatedUnderLock);
        let mut step = match request.op.begins() {
            Some(_) => Work::default().on_behalf_of(&request.transaction),
            None => request.transaction.clone(),
        };
        step.may_insert = open.may_insert;
        self.actions.push_back(Action::Step(id, request.id, step.after(journal)));
    }

    /// Runs a step of the transaction that is in the writer.
    pub(super) fn step_in_writer(&mut self, id: TransactionId, request: ShardRequest) {
        let mut step = request.transaction.clone();
        step.may_insert = self.open.get(&id).is_some_and(|open| open.may_insert);
        self.actions.push_back(Action::Step(id, request.id, step));
        self.set_running(id, Running::new(request, Phase::Executing));
    }

    /// Handles the engine's response to [`Action::Step`].
    pub(crate) fn on_stepped(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        result: StepResult,
    ) {
        // If the transaction was aborted meanwhile, the request has already been answered.
        let (Some(open), true) = (self.open.get_mut(&id), self.in_writer == Some(id)) else {
            return;
        };
        if let Some(error) = result.outcome.error().filter(|error| error.is_conflict()) {
            debug_assert!(result.lost, "the engine rolls back a journal that does not repeat");
            return self.fail_escalation(cx, id, error.clone());
        }
        if let Place::Workspace(private) = std::mem::replace(&mut open.place, Place::Writer) {
            self.journal_bytes -= private.journal.bytes();
            self.close_snapshot(private.workspace);
        }
        if let Some(running) = self.take_running(id) {
            self.complete_step(cx, id, &running.request, result);
        }
    }

    /// Answers a request that has run, in the writer or in a workspace.
    pub(super) fn complete_step(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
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
            return self.respond_began(cx, id, request);
        }
        let Some(open) = self.open.get_mut(&id) else { return };
        (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        let (response, grant) =
            (outcome.respond(|rows| Reply::Stepped { rows }), open.client_grant());
        self.respond(request.id, Response { inputs, grant, ..response });
    }

    /// Releases the lock, whose engine transaction is over, because the journal did not repeat. As in
    /// SQLite, a deferred transaction stays open for reading.
    fn fail_escalation(&mut self, cx: &TransactionContext, id: TransactionId, error: SqlError) {
        self.in_writer = None;
        self.drop_keys(id);
        let Some(running) = self.take_running(id) else { return };
        let Some(open) = self.open.get_mut(&id) else { return };
        let is_step = running.request.op.begins().is_none();
        let is_reader =
            |it: &&mut super::steps::Private| is_step && !it.is_concurrent && !it.has_written;
        let Some(private) = open.private_mut().filter(is_reader) else {
            return self.end_in_conflict(cx, id, running, error);
        };
        sometimes!(DeferredWriteConflicted);
        private.wants_lock = false;
        (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        self.counters.conflicts += 1;
        let message =
            format!("{error}. The write was not run; roll back and retry, or use BEGIN IMMEDIATE");
        let error = RequestError::Sql(SqlError { message, statement: 0, ..error });
        self.respond(running.request.id, error);
    }

    /// Ends a transaction whose journal did not repeat, with the `error` of that attempt.
    pub(super) fn end_in_conflict(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
        error: SqlError,
    ) {
        let loss = match error.is_conflict() {
            true if running.request.op.begins().is_some() => different_results(),
            true => {
                sometimes!(ConflictBeforeCommit);
                self.record_validation(cx.limits, id, Some(&error));
                Loss::Conflict(error)
            }
            false => Loss::Statement(error),
        };
        self.end_during(cx, id, running, loss);
    }

    /// Ends a transaction, and answers the request that it was running.
    pub(super) fn end_during(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
        loss: Loss,
    ) {
        self.set_running(id, running);
        self.end(cx, id, End::Lost(loss));
    }
}
