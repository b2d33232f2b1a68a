//! Commits, from the request until the writer has appended or given up the transaction.
//!
//! A committing transaction stays in the table, so that no other request can be told that it was
//! rolled back while the writer may still commit it.

use std::sync::Arc;

use super::commits::{Commit, Commits};
use super::history::End;
use super::locks::{Key, Need};
use super::profiles::shape_of;
use super::table::{Action, Open, Phase, Running, TransactionContext, Transactions};
use crate::api::{RequestId, ShardLimits, ShardRequest};
use crate::environment::Environment;
use crate::session::SessionTable;
use quorate_engine::{Fingerprint, Work};
use quorate_raft::Raft;
use quorate_raft::marks::sometimes;
use quorate_sql::{
    Failover, Loss, Op, Outcome, Position, RequestError, SessionId, SqlError, TransactionId,
};

impl Transactions {
    /// Commits a transaction that is in its workspace.
    pub(super) fn commit_private(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let Some(private) = self.private(id).filter(|private| private.has_written) else {
            self.learn_outcome(cx, id, false);
            self.end(cx, id, End::Unchanged(cx.position));
            return self.actions.push_back(Action::Confirm(request));
        };
        if self.holds_lock(id) {
            return match (cx.quorum_error)() {
                Some(error) => self.respond(request.id, error),
                None => self.submit_commit(cx, id, request),
            };
        }
        let rows = private.written.rows.iter().copied().map(Key::Row);
        let ends = private.written.moved_ends.iter().copied().map(Key::End);
        let needs = rows.chain(ends).chain([Key::Shard]).map(Need::Pass).collect();
        self.close_workspace(id);
        self.wait(cx, id, Running::new(request, Phase::Waiting), needs);
    }

    /// Gives the writer a commit that repeats the transaction's journal in a batch, and releases its keys.
    pub(super) fn submit_commit(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        self.close_workspace(id);
        let Some((open, private)) = self.open.get(&id).and_then(|it| Some((it, it.private()?)))
        else {
            unreachable!("{id} has a workspace");
        };
        assert!(!private.is_incomplete, "a transaction with changes has a complete journal");
        let is_exact = self.holds_lock(id) && !private.needs_writer;
        // Nothing has changed since its snapshot, so its queries need not run again.
        let journal = match is_exact && !private.has_skipped_commits {
            true => Arc::new(private.journal.without_queries()),
            false => Arc::clone(&private.journal),
        };
        let mut transaction = Work::default().on_behalf_of(&request.transaction).after(journal);
        transaction.may_insert = open.may_insert;
        let commit = self.describe_commit(id, open, is_exact);
        self.commits.add(commit, cx.position.index, cx.limits.commits_remembered_max);
        self.enqueued.insert(request.id, id);
        self.actions.push_back(Action::Write(ShardRequest { transaction, ..request }));
        self.set_committing(cx, id);
        self.locks.grant(cx.now, id, &[Need::Take(Key::Commit(id.number))]);
    }

    /// Describes the commit of `id` for later transactions. Unless it `is_exact`, the writer
    /// may change other rows than the workspace has.
    fn describe_commit(&self, id: TransactionId, open: &Open, is_exact: bool) -> Commit {
        let written = open.private().map(|private| private.written.clone()).unwrap_or_default();
        let (mut changes, mut ends) = ([written.changes, written.rows].concat(), written.ends);
        let is_known = !changes.contains(&Fingerprint::ANYTHING);
        let is_held = |key| is_exact || self.locks.holder(Key::End(key)) == Some(id);
        ends.retain(|end| is_known && is_held(end.key) && !changes.contains(&end.key));
        let is_continued = |key: &Fingerprint| ends.iter().any(|end| end.key == *key);
        changes.extend(written.moved_ends.into_iter().filter(|key| !is_continued(key)));
        let held = self.locks.keys_of(id).iter();
        changes
            .extend(held.filter_map(|key| if let Key::Row(row) = key { Some(row) } else { None }));
        changes.extend((!is_exact).then_some(Fingerprint::ANYTHING));
        Commit { id, index: None, changes, ends, is_replayable: open.connection.is_some() }
    }

    /// Ends the transaction in the writer, whose commit the shard has submitted to the engine.
    pub(crate) fn start_commit(&mut self, cx: &TransactionContext) {
        let Some(id) = self.in_writer.take() else { unreachable!("the writer has a transaction") };
        self.set_committing(cx, id);
    }

    fn set_committing(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(mut open) = self.open.remove(&id) else { return };
        self.locks.release(id);
        let waiting = std::mem::take(&mut open.waiting);
        self.committing.insert(id, (open, None));
        self.dismiss(cx, id, waiting.into_iter(), false);
    }

    /// Forgets the entries of an earlier term. A step would wait for ever for one that has been lost.
    pub(crate) fn forget_commits(&mut self) {
        self.commits = Commits::default();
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
        self.is_committing(id)
            || sessions.may_have_shared_commit(id, session) && !self.history.has_failed(id)
    }

    /// Why a commit from [`Self::submit_commit`] must not run any more, if it must not.
    pub(crate) fn commit_refusal(&self, raft: &Raft, id: TransactionId) -> Option<Loss> {
        let Some((_, refusal)) = self.committing.get(&id) else {
            unreachable!("a transaction is committing for as long as the writer has its commit");
        };
        let is_over = id.term() != Some(raft.term());
        refusal.clone().or(is_over.then_some(Failover::OwnerChangedAtCommit.into()))
    }

    /// Opens a transaction again, because the writer has answered `commit` without running it.
    pub(crate) fn reopen(&mut self, limits: &ShardLimits, id: TransactionId, commit: RequestId) {
        self.enqueued.remove(&commit);
        self.commits.settle(id, None);
        match self.committing.remove(&id) {
            Some((mut open, None)) => {
                // If it held the lock, it has given that up. Its next commit is checked like any
                // other.
                if let Some(private) = open.private_mut() {
                    (private.is_concurrent, private.wants_lock) = (true, false);
                }
                self.open.insert(id, open);
                self.drop_keys(id);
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
        error: RequestError,
    ) {
        // Such a commit has missed its deadline, but continues.
        if error != RequestError::OutcomeUnknown {
            self.reopen(cx.limits, id, commit);
            self.end_if_lost(cx, id);
            // The next owner could not tell that it has not committed.
            if !self.open.contains_key(&id) {
                return self.actions.push_back(Action::Dismiss(id, commit, Op::Rollback(id)));
            }
        }
        self.respond(commit, error);
    }

    /// Records the outcome of a write that was appended at `at`, or needed no entry.
    pub(crate) fn record_write(
        &mut self,
        env: &Environment,
        commit: &ShardRequest,
        (outcome, at): (&Outcome, Position),
    ) {
        let Op::Commit(id, ..) = commit.op else {
            return self.commits.on_unknown_changes(at.index);
        };
        let conflict = outcome.error().filter(|error| error.is_conflict());
        let private = self.committing.get(&id).and_then(|(open, _)| open.private());
        if private.is_some_and(|private| private.is_concurrent) {
            sometimes!(outcome.result.is_ok(), ConcurrentCommitted);
            sometimes!(conflict.is_some(), ConflictAtCommit);
            self.counters.concurrent_commits += u64::from(outcome.result.is_ok());
        }
        self.record_validation(&env.limits, id, conflict);
        let end = match outcome.error() {
            None => End::Appended(at),
            Some(error) if error.is_conflict() => End::Lost(Loss::Conflict(error.clone())),
            Some(error) => End::Lost(Loss::Aborted(format!("the commit failed: {error}"))),
        };
        self.finish_commit(&env.limits, commit, end);
    }

    /// Records whether the journal of `id` has repeated.
    pub(super) fn record_validation(
        &mut self,
        limits: &ShardLimits,
        id: TransactionId,
        conflict: Option<&SqlError>,
    ) {
        let open = self.open.get(&id).or(self.committing.get(&id).map(|(open, _)| open));
        let Some(private) = open.and_then(Open::private) else { return };
        self.counters.conflicts += u64::from(conflict.is_some());
        let (Some((first, _)), true) = (private.first, private.is_concurrent) else { return };
        if let Some(step) = conflict.and_then(|error| private.journal.steps().get(error.statement))
        {
            let shape = shape_of(&step.transaction);
            self.profiles.update(shape, limits.profiles_max, |it| it.record_wait(true));
        }
        self.profiles
            .update(first, limits.profiles_max, |it| it.record_validation(conflict.is_some()));
    }

    /// Records that a commit was rolled back before it was appended to the log.
    pub(crate) fn record_loss(&mut self, limits: &ShardLimits, commit: &ShardRequest, loss: Loss) {
        self.finish_commit(limits, commit, End::Lost(loss));
    }

    fn finish_commit(&mut self, limits: &ShardLimits, commit: &ShardRequest, end: End) {
        let Op::Commit(id, ..) = commit.op else { return };
        self.enqueued.remove(&commit.id);
        let index = if let End::Appended(at) = end { Some(at.index) } else { None };
        self.commits.settle(id, index);
        if let Some((open, _)) = self.committing.remove(&id) {
            self.retire(limits, id, &open, end);
        }
    }
}
