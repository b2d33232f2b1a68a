//! Transactions under the write lock: taking it, repeating a journal, and running steps.

use super::history::End;
use super::table::{
    Action, Lock, Open, ReadRecord, Running, Stage, TransactionContext, Transactions,
};
use crate::engine::StepResult;
use crate::marks::sometimes;
use crate::shard::api::ShardRequest;
use crate::sql::{
    Digest, Home, JournalStep, Loss, Op, Outcome, Position, Reply, RequestError, Response, Rows,
    ShardId, SqlError, SqlErrorKind, Transaction, TransactionId, TransactionMode,
};

const SQLITE_BUSY_SNAPSHOT: i32 = 517;

/// Whether a step leaves nothing behind in its transaction, judging by its keywords.
pub(super) fn is_query(step: &Transaction) -> bool {
    let mut kinds = step.statements().iter().map(|statement| statement.kind());
    kinds.all(|kind| !kind.writes() && !kind.is_stateful())
}

/// The loss of a transaction whose journal could not be repeated.
pub(super) fn different_results() -> Loss {
    sometimes!(ReplayMismatch);
    Loss::aborted("its statements now give different results")
}

impl ReadRecord {
    /// Records a step. Returns false if the transaction can no longer be restored from the record.
    pub(super) fn record(
        &mut self,
        step: Transaction,
        outcome: &Outcome,
        bytes_max: usize,
    ) -> bool {
        let is_query = is_query(&step);
        // Hashing a large result would delay the node.
        let is_small = outcome.result.iter().flatten().map(Rows::bytes).sum::<usize>() <= bytes_max;
        let step = || JournalStep { transaction: step, digest: Digest::of_outcome(outcome) };
        let is_recorded = is_small && self.journal.append(step(), bytes_max);
        self.is_incomplete |= !is_recorded;
        is_recorded || is_query
    }
}

impl Transactions {
    /// Gives the free write lock to a `Begin`, a `Resume`, or a step of a demoted transaction.
    pub(in crate::shard) fn lock(
        &mut self,
        cx: &TransactionContext,
        shard: ShardId,
        request: ShardRequest,
    ) {
        assert!(self.lock.is_none(), "one transaction holds the write lock at a time");
        let id = match (request.op.transaction(), request.op.begins()) {
            (Some(id), _) => id,
            (None, Some(key)) if self.history.is_used(key) => {
                return self.respond(request.id, Self::abandoned_error());
            }
            (None, key) => {
                self.count += 1;
                let last = Position { index: cx.raft.last_index(), term: cx.raft.term() };
                let id = TransactionId { shard, home: Home::Owner(last), number: self.count };
                let is_deferred = matches!(request.op, Op::Begin(_, TransactionMode::Deferred));
                let reads = is_deferred.then(ReadRecord::default);
                self.open.insert(id, Open { reads, ..Open::new(cx.now, key) });
                id
            }
        };
        let Some(open) = self.open.get_mut(&id) else {
            return self.respond(request.id, self.ended_error(cx.raft, id, &request.op));
        };
        debug_assert!(open.running.is_none(), "a transaction runs one request at a time");
        open.running = Some(Running { request, stage: Stage::Locking });
        self.lock = Some(Lock { id, rights: cx.rights });
        self.actions.push_back(Action::Begin(id));
    }

    /// Handles the engine's response to [`Action::Begin`].
    pub(in crate::shard) fn on_begun(&mut self, cx: &TransactionContext, id: TransactionId) {
        if self.holds_lock(id) {
            self.repeat_from(cx, id, 0);
        }
    }

    /// Repeats the next step of the journal from index `from` on. When none is left, continues with
    /// the request that took the lock.
    fn repeat_from(&mut self, cx: &TransactionContext, id: TransactionId, from: usize) {
        let Some(open) = self.open.get_mut(&id) else { return };
        let Some(running) = &mut open.running else { return };
        let (steps, is_unchanged) = match (&running.request.op, &open.reads) {
            (Op::Resume(resume), _) => (resume.journal.steps(), false),
            (Op::Step(..), Some(reads)) => {
                let is_unchanged = reads.at == cx.position;
                if reads.is_incomplete && !is_unchanged {
                    return self.fail_validation(cx, id);
                }
                (reads.journal.steps(), is_unchanged)
            }
            _ => (&[][..], true),
        };
        let mut remaining = steps.iter().enumerate().skip(from);
        let next = remaining.find(|(_, step)| !is_unchanged || !is_query(&step.transaction));
        if let Some((index, step)) = next {
            let step = Action::Step(id, running.request.id, step.transaction.clone());
            running.stage = Stage::Repeating(index);
            return self.actions.push_back(step);
        }
        let count = steps.len() as u64;
        let Some(Running { request, .. }) = open.running.take() else { return };
        let snapshot = std::mem::take(&mut open.snapshot);
        open.idle_since = cx.now;
        if let Some(reads) = &mut open.reads {
            sometimes!(!reads.is_empty() && !is_unchanged, DemotedTransactionValidated);
            reads.at = cx.position;
        }
        if request.op.begins().is_some() {
            open.steps = count;
            let reply = Reply::Began { transaction: id, at: Position::ZERO, rows: Vec::new() };
            self.respond(request.id, reply);
        } else {
            open.waiting.push_front(request);
        }
        self.close_snapshot(snapshot);
    }

    /// Runs a step of the locked transaction.
    pub(super) fn step_locked(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        if request.transaction.statements().iter().any(|statement| statement.kind().writes()) {
            self.keep_lock(cx, id);
        }
        self.actions.push_back(Action::Step(id, request.id, request.transaction.clone()));
        if let Some(open) = self.open.get_mut(&id) {
            open.running = Some(Running { request, stage: Stage::Executing });
        }
    }

    /// Makes a deferred transaction keep the lock until it ends.
    fn keep_lock(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(open) = self.open.get_mut(&id) else { return };
        if open.reads.take().is_some_and(|reads| !reads.is_empty()) {
            let snapshot = std::mem::take(&mut open.snapshot);
            self.last_upgrade = Some(cx.now);
            self.close_snapshot(snapshot);
        }
    }

    /// Handles the engine's response to [`Action::Step`].
    pub(in crate::shard) fn on_stepped(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        result: StepResult,
    ) {
        // If the transaction was aborted meanwhile, the request has already been answered.
        let is_locked = self.holds_lock(id);
        let Some(open) = self.open.get_mut(&id).filter(|_| is_locked) else { return };
        if let Some(Running { stage: Stage::Repeating(index), .. }) = open.running {
            return self.on_repeated(cx, id, index, &result);
        }
        let Some(Running { request, .. }) = open.running.take() else { return };
        let StepResult { outcome, lost, changed } = result;
        if let Some(error) = outcome.error().filter(|_| lost) {
            let loss = Loss::Statement(error.clone());
            let response =
                Response { state: outcome.state, ..RequestError::lost(loss.clone()).into() };
            self.end(cx, id, End::Lost(loss));
            return self.respond(request.id, response);
        }
        (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        let bytes_max = cx.limits.read_set_bytes_max;
        let record =
            |reads: &mut ReadRecord| reads.record(request.transaction, &outcome, bytes_max);
        if changed || !open.reads.as_mut().is_none_or(record) {
            self.keep_lock(cx, id);
        }
        self.respond(request.id, outcome.respond(|rows| Reply::Stepped { rows }));
    }

    /// Compares the result of the repeated step `index` with the recorded one.
    fn on_repeated(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        index: usize,
        result: &StepResult,
    ) {
        let Some(Open { running: Some(running), reads, .. }) = self.open.get(&id) else { return };
        let is_same =
            |steps: &[JournalStep]| steps[index].digest == Digest::of_outcome(&result.outcome);
        if let Op::Resume(resume) = &running.request.op {
            if !is_same(resume.journal.steps()) || result.lost {
                return self.end(cx, id, End::Lost(different_results()));
            }
        } else {
            let is_same = reads.as_ref().is_some_and(|reads| is_same(reads.journal.steps()));
            if !is_same || result.lost || result.changed {
                return self.fail_validation(cx, id);
            }
        }
        self.repeat_from(cx, id, index + 1);
    }

    /// Fails the step that took the lock. As in SQLite, the transaction stays open for reading.
    fn fail_validation(&mut self, cx: &TransactionContext, id: TransactionId) {
        sometimes!(DemotedTransactionConflicted);
        let Some(open) = self.open.get_mut(&id) else { return };
        let Some(Running { request, .. }) = open.running.take() else { return };
        (open.idle_since, open.steps) = (cx.now, open.steps + 1);
        self.last_upgrade = Some(cx.now);
        self.demote();
        let message = "database is locked: another transaction changed data that this one has read \
            while it was idle. The statement was not run; roll back and retry, or use BEGIN IMMEDIATE";
        let (kind, code) = (SqlErrorKind::Engine, SQLITE_BUSY_SNAPSHOT);
        let error = SqlError { kind, code, message: message.to_owned(), statement: 0 };
        self.respond(request.id, RequestError::Sql(error));
    }

    /// Releases the write lock. The transaction stays open under the same id.
    pub(super) fn demote(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        let has_not_written = self.open.get(&lock.id).is_some_and(|open| open.reads.is_some());
        assert!(has_not_written, "a transaction with changes keeps the lock");
        self.actions.push_back(Action::Rollback);
    }
}
