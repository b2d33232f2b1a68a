//! Transactions that run in a workspace: deferred ones until they write, and concurrent ones.
//!
//! The first statement decides how a transaction starts; see [`super::profiles`]. One that needs the
//! lock to write, and may do so, takes it *tentatively* before it reads, so that what it reads cannot
//! change. It still reads in its workspace, so giving up the lock costs it nothing but that guarantee.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::locked::different_results;
use super::profiles::{Prediction, shape_of};
use super::successors::suits_workspace;
use super::table::{Action, Hold, Running, Stage, TransactionContext, Transactions};
use super::waits::Attempt;
use crate::api::{RequestId, ShardRequest};
use crate::reads::{Read, SnapshotAccess};
use quorate_engine::{
    Fingerprint, PrivateOptions, PrivateResult, PrivateStep, SnapshotKey, SqlLimits, Work,
};
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_sql::{
    Consistency, Failover, Journal, JournalStep, Loss, Position, RequestError, SqlError, Statement,
    StatementKind, Statements, TransactionId,
};

/// The state of a transaction that runs in a workspace.
#[derive(Debug)]
pub(super) struct Private {
    /// Whether it may write without the lock.
    pub is_concurrent: bool,
    pub journal: Arc<Journal>,
    /// A query did not fit in the journal, so the results are known to hold only at `at`.
    pub is_incomplete: bool,
    /// The state of the copy on which the last step ran.
    pub at: Option<Position>,
    pub workspace: Option<SnapshotKey>,
    /// Whether another transaction can [continue](super::successors) in that workspace.
    pub can_hand_on: bool,
    pub has_written: bool,
    /// The shape of the first step that used data.
    pub first: Option<Fingerprint>,
    /// Whether that step has returned rows, once it has run.
    pub has_rows: Option<bool>,
    /// Whether its result has yet to be accepted.
    pub is_at_first: bool,
    pub prediction: Prediction,
    /// Whether the profile of `first` has been told if the transaction writes.
    pub is_profiled: bool,
    /// The rows that it has updated or deleted.
    pub rows: Vec<Fingerprint>,
    /// The ends of the tables in which it has inserted or deleted rows.
    pub moved_ends: BTreeSet<Fingerprint>,
}

impl Private {
    pub(super) fn new(is_concurrent: bool, journal: Journal) -> Self {
        let mut steps = journal.steps().iter().map(|step| &step.transaction);
        Self {
            is_concurrent,
            first: steps.find(|step| uses_data(step)).map(shape_of),
            journal: Arc::new(journal),
            is_incomplete: false,
            at: None,
            workspace: None,
            can_hand_on: false,
            has_written: false,
            has_rows: None,
            is_at_first: false,
            prediction: Prediction::Unknown,
            is_profiled: false,
            rows: Vec::new(),
            moved_ends: BTreeSet::new(),
        }
    }

    /// The changes of its commit that others can claim.
    pub(super) fn written(&self) -> Vec<Fingerprint> {
        self.rows.iter().chain(&self.moved_ends).copied().collect()
    }

    /// Whether it waits for the lock with its first step that uses data, so that any state will do
    /// for it.
    pub(super) fn needs_no_snapshot(&self) -> bool {
        self.is_at_first && !self.is_concurrent
    }

    /// Whether the transaction has written or is expected to.
    pub(super) fn is_writer(&self) -> bool {
        self.has_written || self.prediction == Prediction::Writer
    }
}

/// Whether a step does more than describe statements or manage savepoints.
fn uses_data(step: &Statements) -> bool {
    let uses_data = |it: &Statement| !it.describe && it.kind() != StatementKind::Savepoint;
    step.statements().iter().any(uses_data)
}

impl Transactions {
    pub(super) fn private_mut(&mut self, id: TransactionId) -> Option<&mut Private> {
        self.open.get_mut(&id)?.private_mut()
    }

    /// The size up to which the journal of `private` may grow.
    fn journal_limit(&self, cx: &TransactionContext, private: &Private) -> usize {
        let spare = cx.limits.all_journals_bytes_max.saturating_sub(self.journal_bytes);
        cx.limits.journal_bytes_max.min(private.journal.bytes() + spare)
    }

    /// Whether the journal of `id` must have even its queries. Their results cannot be checked by
    /// the position of their snapshot if the workspace has more than that, or if the journal is all
    /// that commits.
    fn needs_journal(&self, id: TransactionId) -> bool {
        self.holds_lock_in_workspace(id) || self.pipeline.is_successor(id)
    }

    /// Runs a step in the transaction's workspace, or takes the lock for it.
    pub(super) fn step_private(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let is_first = self.predict(cx, id, &request.transaction);
        let Some(private) = self.open.get(&id).and_then(|open| open.private()) else { return };
        let step = &request.transaction;
        let bytes = private.journal.bytes() + JournalStep::bytes_of(step);
        let fits = !private.is_incomplete && bytes <= self.journal_limit(cx, private);
        let wants_lock = !private.is_concurrent && private.prediction != Prediction::Reader;
        let may_be_unrecorded = step.is_query() && !private.has_written && !self.needs_journal(id);
        let is_contended = self.is_contended(cx) || self.pipeline.has_predecessors(id);
        let stays_private = match self.hold(id) {
            Some(Hold::Tentative(_)) if step.writes() => {
                let stays = is_contended && fits && !private.is_concurrent && suits_workspace(step);
                if stays {
                    self.lock.iter_mut().for_each(|lock| lock.hold = Hold::Workspace(cx.now));
                }
                stays
            }
            Some(Hold::Workspace(since)) => {
                cx.now.since(since) < cx.limits.lock_in_workspace_time && suits_workspace(step)
            }
            _ => private.is_concurrent || !step.writes(),
        };
        if !stays_private || !fits && !may_be_unrecorded {
            self.escalate(cx, id, request);
        } else if is_first && wants_lock && !self.holds_lock(id) {
            self.queue_for_lock(id, Running::new(request, Stage::QueuedTentatively(cx.now)));
        } else {
            self.run_in_workspace(cx, id, request, None);
        }
    }

    /// Consults the profile of `step` if that is the transaction's first. Returns whether it is.
    fn predict(&mut self, cx: &TransactionContext, id: TransactionId, step: &Statements) -> bool {
        let Some(private) = self.open.get_mut(&id).and_then(|open| open.private_mut()) else {
            return false;
        };
        if private.first.is_some() || !uses_data(step) {
            return false;
        }
        let shape = *private.first.insert(shape_of(step));
        (private.prediction, private.is_at_first) = (self.profiles.predict(shape, None), true);
        if private.is_concurrent && self.profiles.keeps_conflicting(shape, cx.now) {
            sometimes!(ConflictingTransactionLocked);
            private.is_concurrent = false;
            self.counters.conflict_escalations += 1;
        }
        // As in SQLite, the snapshot dates from the first read.
        if !self.holds_lock(id) {
            self.close_workspace(id);
        }
        true
    }

    /// Consults the profile again if `step` is the transaction's first, now that it has run. Returns
    /// whether the transaction should have taken the tentative lock for it.
    fn revise_prediction(&mut self, id: TransactionId, step: &PrivateStep) -> bool {
        let Some(private) = self.open.get_mut(&id).and_then(|open| open.private_mut()) else {
            return false;
        };
        if !private.is_at_first {
            return false;
        }
        let Some(first) = private.first else { return false };
        let mut results = step.result.outcome.result.iter().flatten();
        private.has_rows = Some(results.any(|result| !result.rows.is_empty()));
        let revised = self.profiles.predict(first, private.has_rows);
        let earlier = std::mem::replace(&mut private.prediction, revised);
        earlier == Prediction::Reader && revised != Prediction::Reader && !private.is_concurrent
    }

    /// Tells the profile of the transaction's first statement whether it writes, once.
    pub(super) fn learn_outcome(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        writes: bool,
    ) {
        if let Some(private) = self.private_mut(id)
            && let Some(first) = private.first
            && !std::mem::replace(&mut private.is_profiled, true)
        {
            let first = (first, private.has_rows);
            self.profiles.record_outcome(first, writes.then_some(cx.now), cx.limits.profiles_max);
        }
    }

    /// Submits a step to the transaction's workspace. `attempt` is an earlier execution of it.
    pub(super) fn run_in_workspace(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        attempt: Option<Box<Attempt>>,
    ) {
        assert!(self.may_run(id), "only the holder of the lock sees pending commits");
        let is_tentative = matches!(self.hold(id), Some(Hold::Tentative(_)));
        let is_locked = self.holds_lock_in_workspace(id);
        let Some(private) = self.open.get_mut(&id).and_then(|open| open.private_mut()) else {
            unreachable!("{id} is private");
        };
        let needed = attempt.as_ref().map_or(Index::ZERO, |attempt| attempt.needed);
        let index = private.workspace.is_none().then(|| needed.max(cx.copy.submitted_index()));
        let key = *private.workspace.get_or_insert_with(|| {
            self.count += 1;
            SnapshotKey(self.count)
        });
        let limits = cx.limits.sql_limits(cx.policy, cx.raft.term());
        let effect_bytes = limits.effect_bytes.min(cx.limits.workspace_bytes_max);
        let time_ms = match u64::try_from(cx.limits.lock_in_workspace_time.as_millis()) {
            Ok(time_ms) if is_locked => limits.time_ms.min(time_ms),
            _ => limits.time_ms,
        };
        let options = PrivateOptions {
            transaction: id.number,
            limits: SqlLimits { effect_bytes, spool_bytes: 0, time_ms, ..limits },
            may_write: is_locked
                || private.is_concurrent && !is_tentative && !private.is_incomplete,
            is_writer: is_locked || private.is_concurrent && private.is_writer(),
            must_repeat: is_locked || self.pipeline.is_successor(id),
            has_predecessors: self.pipeline.has_predecessors(id),
            inputs: attempt.as_ref().and_then(|attempt| attempt.step.result.inputs.clone()),
        };
        let step = match request.op.begins() {
            Some(_) => Work::default().on_behalf_of(&request.transaction),
            None => request.transaction.clone(),
        };
        let read = Read {
            id: request.id,
            transaction: step.after(Arc::clone(&private.journal)),
            consistency: Consistency::Local,
            snapshot: Some(SnapshotAccess::Workspace(key, Box::new(options))),
            deadline: request.deadline,
        };
        self.queries.insert(request.id, (id, key));
        self.actions.push_back(Action::PrivateStep(index, read));
        self.set_running(id, Running { request, stage: Stage::Executing, attempt });
    }

    /// Takes the request that a call to the workspace `key` has answered, if it is still awaited.
    fn take_answered(
        &mut self,
        id: TransactionId,
        key: SnapshotKey,
    ) -> Option<(ShardRequest, Option<Box<Attempt>>)> {
        let open = self.open.get_mut(&id);
        let open = open.filter(|open| open.private().is_some_and(|it| it.workspace == Some(key)));
        let Some(Running { request, attempt, .. }) = open.and_then(|open| open.running.take())
        else {
            self.close_snapshot(Some(key));
            return None;
        };
        self.changed.push_back(id);
        Some((request, attempt))
    }

    /// Handles the result of [`Action::PrivateStep`], which ran on the state at `at`.
    pub(crate) fn on_private_step(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        (at, result): (Position, PrivateResult),
    ) {
        let Some((id, key)) = self.finish_query(request) else { return };
        let Some((request, mut attempt)) = self.take_answered(id, key) else { return };
        self.workspaces.insert(key);
        if self.must_discard(id, &result) {
            self.close_snapshot(attempt.and_then(|attempt| attempt.workspace));
            return self.restart(id, request);
        }
        // The writer has higher limits, and its errors do not have to repeat.
        if self.holds_lock_in_workspace(id) && !result.is_success() {
            self.close_workspace(id);
            return self.escalate(cx, id, request);
        }
        let Some(private) = self.private_mut(id) else { return };
        let error = match result {
            _ if private.is_incomplete && private.at != Some(at) => SqlError::unrecorded_conflict(),
            PrivateResult::Diverged(error) => error,
            PrivateResult::Ran(step) => {
                sometimes!(private.at.is_some_and(|before| before != at), JournalRebased);
                self.close_snapshot(attempt.as_mut().and_then(|it| it.workspace.take()));
                if self.revise_prediction(id, &step) && !self.holds_lock(id) {
                    sometimes!(FirstReadRepeatedUnderLock);
                    self.close_workspace(id);
                    let stage = Stage::QueuedTentatively(cx.now);
                    return self.queue_for_lock(id, Running::new(request, stage));
                }
                return self.accept_or_wait(cx, id, (request, attempt), (at, step));
            }
            PrivateResult::Missing => unreachable!("this result is discarded"),
            PrivateResult::NeedsLock => {
                self.close_snapshot(attempt.and_then(|attempt| attempt.workspace));
                return self.escalate(cx, id, request);
            }
        };
        if let Some(request) = self.fall_back(cx, id, request, attempt) {
            self.end_in_conflict(cx, id, request, error);
        }
    }

    /// Handles an [`Action::PrivateStep`] that has not run.
    pub(super) fn on_private_failure(
        &mut self,
        cx: &TransactionContext,
        (id, key): (TransactionId, SnapshotKey),
        error: RequestError,
    ) {
        let Some((request, attempt)) = self.take_answered(id, key) else { return };
        let Some(request) = self.fall_back(cx, id, request, attempt) else { return };
        match error {
            RequestError::TimedOut | RequestError::Busy if request.op.begins().is_none() => {
                self.open.entry(id).and_modify(|open| open.idle_since = cx.now);
                self.respond(request.id, error);
            }
            RequestError::TransactionLost { reason } => self.end_during(cx, id, request, reason),
            RequestError::CopyUnusable(_) => {
                self.end_during(cx, id, request, Failover::CopyFailed.into());
            }
            other => self.end_during(cx, id, request, Loss::Aborted(other.to_string())),
        }
    }

    /// Returns a reader to the snapshot of its earlier `attempt`, and answers with that. Returns the
    /// request if there is no such snapshot.
    fn fall_back(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        attempt: Option<Box<Attempt>>,
    ) -> Option<ShardRequest> {
        let Some(attempt) = attempt.filter(|attempt| attempt.workspace.is_some()) else {
            return Some(request);
        };
        sometimes!(ReaderKeptItsSnapshot);
        let newer = std::mem::replace(&mut self.private_mut(id)?.workspace, attempt.workspace);
        self.close_snapshot(newer);
        self.accept(cx, id, request, (attempt.at, attempt.step));
        None
    }

    /// Records a step that has run in the workspace, and answers it.
    pub(super) fn accept(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        (at, PrivateStep { result, digest, touched, can_hand_on }): (Position, PrivateStep),
    ) {
        let Some(private) = self.open.get(&id).and_then(|open| open.private()) else { return };
        let is_query = request.transaction.is_query() && !result.changed;
        // Any other step was admitted by its size, and only its inputs can exceed the limit.
        let may_be_unrecorded = is_query && !self.needs_journal(id);
        let limit = if may_be_unrecorded { self.journal_limit(cx, private) } else { usize::MAX };
        // Such a query has revealed nothing, and would not fail in the same way again.
        let is_void = request.transaction.is_query()
            && result.outcome.error().is_some_and(SqlError::is_transient);
        if result.changed {
            self.learn_outcome(cx, id, true);
        }
        let Some(private) = self.open.get_mut(&id).and_then(|open| open.private_mut()) else {
            return;
        };
        (private.at, private.has_written) = (Some(at), private.has_written || result.changed);
        (private.is_at_first, private.can_hand_on) = (false, can_hand_on);
        let room = Fingerprint::ROWS_MAX - private.rows.len();
        private.rows.extend(touched.rows.into_iter().take(room));
        private.moved_ends.extend(touched.moved_ends);
        if request.op.begins().is_none() && !is_void {
            let transaction = Statements::clone(&request.transaction);
            let inputs = result.inputs.clone();
            let (step, before) =
                (JournalStep { transaction, digest, inputs }, private.journal.bytes());
            private.is_incomplete |= !Arc::make_mut(&mut private.journal).append(step, limit);
            self.journal_bytes += private.journal.bytes() - before;
        }
        self.complete_step(cx, id, request, result);
    }

    /// Ends a transaction whose journal did not repeat, with the `error` of that attempt.
    pub(super) fn end_in_conflict(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        error: SqlError,
    ) {
        let loss = match error.is_conflict() {
            true if request.op.begins().is_some() => different_results(),
            true => {
                sometimes!(ConflictBeforeCommit);
                self.counters.conflicts += 1;
                if let Some(private) = self.open.get(&id).and_then(|open| open.private()) {
                    self.profiles.record_validation(private, Some(&error), (cx.now, cx.limits));
                }
                Loss::Conflict(error)
            }
            false => Loss::Statement(error),
        };
        self.end_during(cx, id, request, loss);
    }

    /// Closes the least valuable workspaces while there are too many. Their transactions continue.
    pub(super) fn evict_workspaces(&mut self, cx: &TransactionContext) {
        while self.workspaces.len() > cx.limits.workspaces_max {
            let unused =
                self.open.iter().filter(|(_, open)| open.stage() != Some(Stage::Executing));
            let candidates = unused.filter_map(|(id, open)| {
                let private = open.private()?;
                private.workspace.map(|_| (!private.is_writer(), open.idle_since, *id))
            });
            let Some((.., id)) = candidates.min() else { return };
            sometimes!(WorkspaceEvicted);
            self.close_workspace(id);
        }
    }

    pub(super) fn close_workspace(&mut self, id: TransactionId) {
        let key = self.private_mut(id).and_then(|private| private.workspace.take());
        self.close_snapshot(key);
    }
}
