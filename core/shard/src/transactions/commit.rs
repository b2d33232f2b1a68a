//! Commits, from the request until the writer has appended or given up the transaction.
//!
//! A committing transaction stays in the table, so that no other request can be told that it was
//! rolled back while the writer may still commit it.

use std::sync::Arc;

use super::claims::Purpose;
use super::history::End;
use super::successors::predecessor_failed;
use super::table::{Action, Hold, Running, Stage, TransactionContext, Transactions};
use crate::api::{RequestId, ShardLimits, ShardRequest};
use crate::environment::Environment;
use crate::session::SessionTable;
use quorate_engine::Work;
use quorate_raft::Raft;
use quorate_raft::marks::sometimes;
use quorate_sql::{Failover, Loss, Op, Outcome, Position, RequestError, SessionId, TransactionId};

impl Transactions {
    /// Commits a transaction that is not in the engine's writer.
    pub(super) fn commit_private(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let written = self.private_mut(id).filter(|private| private.has_written);
        let Some(keys) = written.map(|private| private.written()) else {
            self.learn_outcome(cx, id, false);
            if self.pipeline.has_predecessors(id) {
                self.hand_on(id);
                return self.restart(id, request);
            }
            self.end(cx, id, End::Unchanged(cx.copy.position()));
            return self.actions.push_back(Action::Confirm(request));
        };
        let hold = self.hold(id);
        if matches!(hold, Some(Hold::Workspace(_)))
            || hold.is_some() && self.acquire(cx, id, &keys, Purpose::Commit).is_ok()
        {
            self.hand_on(id);
            self.claims.pass_on(id);
            self.ends.release(id);
            self.pipeline.add_commit(id);
            return self.submit_commit(cx, id, request);
        }
        self.lock.take_if(|lock| lock.id == id);
        self.close_workspace(id);
        let until = self.wait_limit(cx, id, &request, true);
        self.set_running(id, Running::new(request, Stage::Claiming(until)));
        let acquired = self.acquire(cx, id, &keys, Purpose::Commit);
        self.counters.waits += u64::from(acquired.is_err());
        self.on_claims(cx, id, acquired);
    }

    /// Gives the writer a commit that repeats the transaction's journal in a batch.
    pub(super) fn submit_commit(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let Some(private) = self.private_mut(id) else { return };
        assert!(!private.is_incomplete, "a transaction with changes has a complete journal");
        let mut transaction = Work::default().after(Arc::clone(&private.journal));
        transaction.caller.clone_from(&request.transaction.caller);
        self.enqueued.insert(request.id, id);
        self.actions.push_back(Action::Enqueue(ShardRequest { transaction, ..request }));
        self.set_committing(cx, id);
    }

    /// Takes the lock from its transaction, whose commit the shard has submitted to the engine.
    pub(crate) fn start_commit(&mut self, cx: &TransactionContext) {
        let lock = self.lock.take();
        let lock = lock.unwrap_or_else(|| unreachable!("only a locked transaction commits"));
        self.set_committing(cx, lock.id);
    }

    fn set_committing(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(mut open) = self.open.remove(&id) else { return };
        let waiting = std::mem::take(&mut open.waiting);
        self.committing.insert(id, (open, None));
        self.dismiss(cx, id, waiting.into_iter(), false);
    }

    /// The position at which a transaction of this term has committed without writing, if it has.
    pub(crate) fn unchanged_at(&self, raft: &Raft, id: TransactionId) -> Option<Position> {
        self.history.unchanged_at(raft, id)
    }

    /// Whether a client other than the one that began `id` may have committed it, or is about to.
    /// The transaction must not be open, and `sessions` must be up to date and contain `session`.
    pub(crate) fn may_be_committed_elsewhere(
        &self,
        sessions: &SessionTable,
        (id, session): (TransactionId, SessionId),
    ) -> bool {
        self.committing.contains_key(&id)
            || sessions.may_have_shared_commit(id, session) && !self.history.has_failed(id)
    }

    /// Why a commit from [`Self::submit_commit`] must not run any more, if it must not.
    pub(crate) fn commit_refusal(&self, raft: &Raft, id: TransactionId) -> Option<Loss> {
        let Some((_, refusal)) = self.committing.get(&id) else {
            unreachable!("a transaction is committing for as long as the writer has its commit");
        };
        let is_over = id.term() != Some(raft.term());
        let refusal = refusal.clone().or(is_over.then_some(Failover::OwnerChangedAtCommit.into()));
        refusal.or_else(|| self.pipeline.has_failed_predecessor(id).then(predecessor_failed))
    }

    /// Opens a transaction again, because the writer has answered `commit` without running it.
    pub(crate) fn reopen(&mut self, limits: &ShardLimits, id: TransactionId, commit: RequestId) {
        self.enqueued.remove(&commit);
        self.on_commit_failed(id);
        match self.committing.remove(&id) {
            Some((mut open, None)) => {
                // If it held the lock, it has given that up. Its next commit is checked like any
                // other.
                open.private_mut().into_iter().for_each(|private| private.is_concurrent = true);
                self.claims.release(id, None, limits.claims_remembered_max);
                self.open.insert(id, open);
                self.next_scan = None;
                self.changed.push_back(id);
            }
            Some((open, Some(loss))) => self.retire(limits, id, &open, End::Lost(loss)),
            None => {}
        }
    }

    /// Handles the writer's error for a commit from [`Self::submit_commit`].
    pub(super) fn on_commit_refused(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        commit: RequestId,
        mut error: RequestError,
    ) {
        // Such a commit has missed its deadline, but continues.
        if error != RequestError::OutcomeUnknown {
            self.reopen(cx.limits, id, commit);
            self.end_if_lost(cx, id);
            // The next owner could not tell that it has not committed.
            if !self.open.contains_key(&id) {
                error = self.history.error(cx.raft, id, false);
            }
        }
        self.respond(commit, error);
    }

    /// Records the outcome of a commit that was appended at `at`, or needed no entry.
    pub(crate) fn record_commit(
        &mut self,
        env: &Environment,
        commit: &ShardRequest,
        (outcome, at): (&Outcome, Position),
    ) {
        let Op::Commit(id, ..) = commit.op else { return };
        let conflict = outcome.error().filter(|error| error.is_conflict());
        let private = self.committing.get(&id).and_then(|(open, _)| open.private());
        self.counters.conflicts += u64::from(private.is_some() && conflict.is_some());
        if let Some(private) = private.filter(|private| private.is_concurrent) {
            sometimes!(outcome.result.is_ok(), ConcurrentCommitted);
            sometimes!(conflict.is_some(), ConflictAtCommit);
            self.profiles.record_validation(private, conflict, (env.now, &env.limits));
            self.counters.concurrent_commits += u64::from(outcome.result.is_ok());
        }
        let end = match outcome.error() {
            None => End::Appended(at),
            Some(error) if error.is_conflict() => End::Lost(Loss::Conflict(error.clone())),
            Some(error) => End::Lost(Loss::Aborted(format!("the commit failed: {error}"))),
        };
        self.finish_commit(&env.limits, commit, end);
    }

    /// Records that a commit was rolled back before it was appended to the log.
    pub(crate) fn record_loss(&mut self, limits: &ShardLimits, commit: &ShardRequest, loss: Loss) {
        self.finish_commit(limits, commit, End::Lost(loss));
    }

    fn finish_commit(&mut self, limits: &ShardLimits, commit: &ShardRequest, end: End) {
        let Op::Commit(id, ..) = commit.op else { return };
        self.enqueued.remove(&commit.id);
        match end {
            End::Appended(at) => self.pipeline.on_appended(id, at.index),
            _ => self.on_commit_failed(id),
        }
        if let Some((open, _)) = self.committing.remove(&id) {
            self.retire(limits, id, &open, end);
        }
    }
}
