//! Deferred transactions, which give up the write lock while they only read.
//!
//! A deferred transaction takes the write lock when it begins, so that concurrent read-modify-write
//! transactions queue up instead of conflicting. If it has not written, is idle and another writer
//! waits, it is *demoted*: it releases the lock and continues on a snapshot of the state that it has
//! read. A later write queues for the lock again. Invariants:
//!
//! * A demoted transaction has no changes, so it commits without a log entry.
//! * It writes only after all its steps have given the same results again under the lock, or if the
//!   copy has not changed. It is therefore serializable. Otherwise the write fails with
//!   `SQLITE_BUSY_SNAPSHOT` and the transaction stays open for reading, as in SQLite.
//! * Like any interactive transaction, it never outlives its term.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{InteractiveTransaction, QueuedRequest, RunningCall, TransactionEnd, TransactionStep};
use crate::engine::StepResult;
use crate::faults::{self, Fault};
use crate::marks::sometimes;
use crate::shard::api::WriteOutcome;
use crate::shard::apply::PendingEngineCall;
use crate::shard::read_set::{ReadSet, SnapshotState, StepKind};
use crate::shard::writer::WriteBatch;
use crate::shard::{EngineCallKind, Read, RequestId, Shard, SnapshotAccess, Write, WriteKind};
use crate::snapshot_read::{SnapshotId, SnapshotKey};
use crate::sql::{
    Consistency, Reply, RequestError, Rows, SqlError, SqlErrorKind, Statement, Transaction,
    TransactionId,
};
use crate::time::Time;

const MARKER: &str = "BEGIN DEFERRED";
/// The longest that a demotion waits for its snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);
/// For this long after a deferred transaction has read and then written, others are expected to.
const UPGRADE_MEMORY: Duration = Duration::from_secs(10);
const SQLITE_BUSY_SNAPSHOT: i32 = 517;

/// The statement that makes a [`crate::sql::Op::Begin`] deferred. An owner of an earlier
/// release ignores it and never demotes the transaction.
#[must_use]
pub fn deferred_begin() -> Statement {
    Statement::new(MARKER)
}

pub(super) fn is_deferred(begin: &Write) -> bool {
    begin.transaction.statements().first().is_some_and(|first| first.sql == MARKER)
}

/// A transaction that is open without the write lock.
#[derive(Debug)]
struct Demoted {
    begun: Time,
    idle_since: Time,
    reads: ReadSet,
}

/// A read that the shard has issued for a deferred transaction.
#[derive(Debug)]
enum SnapshotQuery {
    Open(SnapshotKey),
    Step(TransactionStep),
}

/// A shard's demoted transactions.
#[derive(Debug, Default)]
pub(in crate::shard) struct DemotedTransactions {
    open: BTreeMap<TransactionId, Demoted>,
    queries: BTreeMap<RequestId, SnapshotQuery>,
    /// Replies to `queries` that have not been handled yet.
    answers: VecDeque<(RequestId, Reply)>,
    snapshots_opened: u64,
    /// When a deferred transaction last wrote after it had read.
    last_upgrade: Option<Time>,
}

impl DemotedTransactions {
    /// Keeps the reply to one of the shard's own reads, and returns any other.
    pub(in crate::shard) fn intercept(&mut self, id: RequestId, reply: Reply) -> Option<Reply> {
        if !self.queries.contains_key(&id) {
            return Some(reply);
        }
        self.answers.push_back((id, reply));
        None
    }

    pub(super) fn contains(&self, id: TransactionId) -> bool {
        self.open.contains_key(&id)
    }
}

impl Shard {
    /// Records a step of the open transaction, which keeps the lock for good once it has written.
    pub(super) fn record_step(&mut self, rows: &[Rows], error: Option<&SqlError>, changed: bool) {
        let Some(open) = &mut self.writer.interactive else { return };
        let (Some(reads), Some(statements)) = (&mut open.reads, open.running_statements.take())
        else {
            return;
        };
        if changed || !reads.record(statements, rows, error, self.limits.read_set_bytes_max) {
            self.keep_lock();
        }
    }

    /// Notes the step that the open transaction is about to run.
    pub(super) fn before_step(&mut self, statements: &Transaction) {
        let Some(open) = self.writer.interactive.as_mut().filter(|open| open.reads.is_some())
        else {
            return;
        };
        match StepKind::of(statements) {
            StepKind::Write => self.keep_lock(),
            StepKind::Query | StepKind::Stateful => {
                open.running_statements = Some(statements.clone())
            }
        }
    }

    fn keep_lock(&mut self) {
        let reads = self.writer.interactive.as_mut().and_then(|open| open.reads.take());
        if let Some(reads) = reads.filter(|reads| !reads.is_empty()) {
            self.writer.demoted.last_upgrade = Some(self.now);
            self.release_snapshot(reads.snapshot);
        }
    }

    pub(super) fn release_snapshot(&mut self, snapshot: SnapshotState) {
        if let SnapshotState::Open(key) = snapshot {
            self.reads.release_snapshot(key);
            self.expire_snapshots();
        }
    }

    /// When the open transaction's demotion next advances, if it is to be demoted.
    ///
    /// A demotion makes the transaction fail if it is merely slow and then writes what another has
    /// changed. The delay is therefore longest when that is likely: if transactions have recently
    /// read and then written, or many writers wait. It shrinks with each transaction that is already
    /// demoted, so that a series of idle readers does not make writers time out.
    pub(super) fn demotion_due(&self) -> Option<Time> {
        let (open, demoted) = (self.writer.interactive.as_ref()?, &self.writer.demoted);
        let reads = open.reads.as_ref()?;
        if !open.is_idle() || !self.has_waiters() || demoted.open.len() >= self.limits.demoted_max {
            return None;
        }
        let expects_write =
            demoted.last_upgrade.is_some_and(|at| open.idle_since.since(at) < UPGRADE_MEMORY);
        let quarters = if expects_write { 4 } else { self.writer.queue.len().clamp(1, 4) };
        let delay = self.limits.demotion_delay.min(self.limits.interactive_idle_timeout) / 4
            * u32::try_from(quarters).unwrap_or(4);
        let due = open.idle_since + delay / (1 << demoted.open.len().min(5));
        Some(match reads.snapshot {
            SnapshotState::Opening(_, until) => due.max(until),
            _ => due,
        })
    }

    /// The next deadline of a demoted transaction.
    pub(in crate::shard) fn demoted_deadline(&self) -> Option<Time> {
        let demoted = &self.writer.demoted;
        let answered = (!demoted.answers.is_empty()).then_some(self.now);
        demoted.open.iter().map(|(id, open)| self.demoted_expiry(*id, open).0).chain(answered).min()
    }

    /// When a demoted transaction expires, and the name and value of the limit.
    fn demoted_expiry(&self, id: TransactionId, open: &Demoted) -> (Time, &'static str, Duration) {
        let (age_max, idle_max) = (self.limits.interactive_timeout, self.limits.abandoned_timeout);
        let (old, idle) = (open.begun + age_max, open.idle_since + idle_max);
        if old <= idle || self.now >= idle && self.is_demoted_busy(id) {
            (old, "time", age_max)
        } else {
            (idle, "idle", idle_max)
        }
    }

    /// Whether a step of the demoted transaction is reading or waiting for the lock.
    fn is_demoted_busy(&self, id: TransactionId) -> bool {
        let reads = |query: &SnapshotQuery| matches!(query, SnapshotQuery::Step(step) if step.transaction_id == id);
        self.writer.demoted.queries.values().any(reads)
            || self.writer.queue.iter().any(|write| write.kind == WriteKind::Resume(id))
    }

    /// Handles finished snapshot reads, ends expired transactions and demotes the open one.
    pub(super) fn drive_deferred(&mut self) {
        while let Some((id, reply)) = self.writer.demoted.answers.pop_front() {
            match self.writer.demoted.queries.remove(&id) {
                Some(SnapshotQuery::Open(key)) => self.on_snapshot_opened(key, &reply),
                Some(SnapshotQuery::Step(step)) => self.on_snapshot_read(step, reply),
                None => {}
            }
        }
        let ids: Vec<TransactionId> = self.writer.demoted.open.keys().copied().collect();
        for id in ids {
            let (due, name, limit) = self.demoted_expiry(id, &self.writer.demoted.open[&id]);
            if !self.raft.is_leader() || self.is_term_over(id) {
                self.end_demoted(id, crate::interruption::OWNER_CHANGED);
            } else if self.sealed {
                self.end_demoted(id, "the shard is being moved to another cluster");
            } else if self.now >= due {
                self.end_demoted(
                    id,
                    &format!("it reached the {name} limit of {} ms", limit.as_millis()),
                );
            }
        }
        if self.demotion_due().is_some_and(|due| self.now >= due) && !self.request_snapshot() {
            sometimes!(TransactionDemoted);
            self.demote();
        }
    }

    /// Opens a snapshot for the open transaction. Returns false if none is needed any more.
    fn request_snapshot(&mut self) -> bool {
        let Some(reads) = self.writer.interactive.as_mut().and_then(|open| open.reads.as_mut())
        else {
            return false;
        };
        if reads.is_empty() || reads.snapshot != SnapshotState::NotRequested {
            return false;
        }
        // Request ids count up from zero, so these are unused.
        self.writer.demoted.snapshots_opened += 1;
        let number = u64::MAX - self.writer.demoted.snapshots_opened;
        let (id, key, deadline) =
            (RequestId(number), SnapshotKey(number), self.now + SNAPSHOT_TIMEOUT);
        reads.snapshot =
            SnapshotState::Opening(key, deadline.min(self.now + self.limits.demotion_delay));
        self.writer.demoted.queries.insert(id, SnapshotQuery::Open(key));
        let snapshot = Some(SnapshotAccess::Open(SnapshotId { holder: self.raft.node(), key }));
        let (transaction, consistency) = (Transaction::default(), Consistency::Local);
        self.queue_read(Read { id, transaction, consistency, snapshot, deadline });
        true
    }

    /// Accepts a snapshot if it has the state that its transaction has read. One that was opened
    /// only after the demotion may already contain another writer's changes.
    fn on_snapshot_opened(&mut self, key: SnapshotKey, reply: &Reply) {
        let locked = self.writer.interactive.as_mut().and_then(|open| open.reads.as_mut());
        let demoted = self.writer.demoted.open.values_mut().map(|open| &mut open.reads);
        let awaits = |reads: &&mut ReadSet| matches!(reads.snapshot, SnapshotState::Opening(k, _) if k == key);
        if let Some(reads) = locked.into_iter().chain(demoted).find(awaits) {
            let accepts_any = faults::active(Fault::DemotedToLaterSnapshot);
            if matches!(reply, Reply::Done { at, .. } if *at == reads.at || accepts_any) {
                reads.snapshot = SnapshotState::Open(key);
                return;
            }
            reads.snapshot = SnapshotState::Unavailable;
        }
        self.release_snapshot(SnapshotState::Open(key));
    }

    /// Releases the write lock of the open transaction, which has not written.
    fn demote(&mut self) {
        let Some(open) = self.writer.interactive.take() else { return };
        let InteractiveTransaction { id, begun, idle_since, reads, waiting, .. } = open;
        let reads = reads.unwrap_or_default();
        self.writer.demoted.open.insert(id, Demoted { begun, idle_since, reads });
        self.rollback_if(true);
        for request in waiting {
            let (QueuedRequest::Step(TransactionStep { id, .. })
            | QueuedRequest::Finish(Write { id, .. })) = request;
            self.fail(id, RequestError::Busy);
        }
    }

    /// Rolls back a demoted transaction, if it exists.
    pub(super) fn end_demoted(&mut self, id: TransactionId, reason: &str) {
        if let Some(open) = self.writer.demoted.open.remove(&id) {
            self.record_end(id, TransactionEnd::Lost(reason.to_owned()));
            self.release_snapshot(open.reads.snapshot);
        }
    }

    /// Runs a step of a demoted transaction on its snapshot, or queues it for the write lock.
    pub(super) fn step_demoted(&mut self, step: TransactionStep) {
        if self.is_demoted_busy(step.transaction_id) {
            return self.fail(step.id, RequestError::Busy);
        }
        let Some(open) = self.writer.demoted.open.get_mut(&step.transaction_id) else { return };
        open.idle_since = self.now;
        match open.reads.snapshot {
            SnapshotState::Open(key) if StepKind::of(&step.transaction) == StepKind::Query => {
                let (id, transaction, deadline) =
                    (step.id, step.transaction.clone(), step.deadline);
                let (consistency, snapshot) =
                    (Consistency::Local, Some(SnapshotAccess::Existing(key)));
                self.writer.demoted.queries.insert(id, SnapshotQuery::Step(step));
                self.queue_read(Read { id, transaction, consistency, snapshot, deadline });
            }
            _ => self.queue_for_lock(step),
        }
    }

    fn queue_for_lock(&mut self, step: TransactionStep) {
        let TransactionStep { id, transaction_id, transaction, deadline } = step;
        if self.writer.queue.len() >= self.limits.queue_max {
            return self.fail(id, RequestError::Busy);
        }
        let kind = WriteKind::Resume(transaction_id);
        self.writer.enqueue(self.now, Write { id, transaction, kind, deadline });
    }

    fn on_snapshot_read(&mut self, step: TransactionStep, reply: Reply) {
        let Some(open) = self.writer.demoted.open.get_mut(&step.transaction_id) else {
            return self.fail(step.id, self.ended_transaction_error(step.transaction_id));
        };
        open.idle_since = self.now;
        let (rows, error) = match reply {
            Reply::Done { rows, .. } => (rows, None),
            // Only the writer can run the step, or can return the rows before the error.
            Reply::Failed(RequestError::Sql(error))
                if error.statement > 0
                    || matches!(error.kind, SqlErrorKind::ReadOnly | SqlErrorKind::Unsupported) =>
            {
                return self.queue_for_lock(step);
            }
            Reply::Failed(RequestError::Sql(error)) => (Vec::new(), Some(error)),
            _ => {
                let lost = std::mem::replace(&mut open.reads.snapshot, SnapshotState::Unavailable);
                self.release_snapshot(lost);
                return self.queue_for_lock(step);
            }
        };
        sometimes!(DemotedTransactionRead);
        open.reads.record(step.transaction, &rows, error.as_ref(), self.limits.read_set_bytes_max);
        self.reply(step.id, Reply::Stepped { rows, error });
    }

    /// Commits a demoted transaction, once a quorum confirms that its reads were the owner's.
    pub(super) fn finish_demoted(&mut self, write: &Write, id: TransactionId) {
        if self.is_demoted_busy(id) {
            return self.fail(write.id, RequestError::Busy);
        }
        let Some(open) = self.writer.demoted.open.remove(&id) else { return };
        self.release_snapshot(open.reads.snapshot);
        let at = self.apply_state.position;
        self.record_end(id, TransactionEnd::Finished(at));
        self.confirm_leadership_for(WriteBatch::single(at, write, WriteOutcome::Rows(Vec::new())));
    }

    /// Removes a demoted transaction that is about to take the lock. Returns when it began, and its
    /// reads.
    pub(super) fn take_demoted(&mut self, id: TransactionId) -> Option<(Time, ReadSet)> {
        self.writer.demoted.open.remove(&id).map(|open| (open.begun, open.reads))
    }

    /// Continues validating the open transaction, which has taken the lock again, at the recorded
    /// step `from`. When none is left, queues the step that needed the lock.
    pub(super) fn validate_from(&mut self, from: usize) {
        let position = self.apply_state.position;
        let Some(open) = &mut self.writer.interactive else { return };
        let (Some(reads), Some(RunningCall::Begin(write))) = (&mut open.reads, &open.running)
        else {
            return;
        };
        if !reads.can_validate_at(position) {
            return self.fail_validation();
        }
        if let Some((index, step)) = reads.next_to_repeat(from, position) {
            let pending = PendingEngineCall::Step(open.id, write.id);
            let call = EngineCallKind::Step(step.statements.clone());
            open.validating = Some(index);
            return self.submit(pending, call);
        }
        sometimes!(!reads.is_empty() && reads.at != position, DemotedTransactionValidated);
        reads.at = position;
        let snapshot = std::mem::take(&mut reads.snapshot);
        if let Some(RunningCall::Begin(Write { id, transaction, deadline, .. })) =
            open.running.take()
        {
            let step = TransactionStep { id, transaction_id: open.id, transaction, deadline };
            open.waiting.push_front(QueuedRequest::Step(step));
        }
        self.release_snapshot(snapshot);
    }

    /// Compares the result of the repeated step `index` with the recorded one.
    pub(super) fn on_step_repeated(&mut self, index: usize, result: &StepResult) {
        let reads = self.writer.interactive.as_ref().and_then(|open| open.reads.as_ref());
        let recorded = reads.and_then(|reads| reads.step(index));
        let is_same = recorded
            .is_some_and(|step| step.matches(&result.rows, result.error.as_ref()))
            || faults::active(Fault::DemotedReadsNotValidated);
        if is_same && !result.lost && !result.changed {
            self.validate_from(index + 1);
        } else {
            self.fail_validation();
        }
    }

    fn fail_validation(&mut self) {
        sometimes!(DemotedTransactionConflicted);
        let Some(open) = &mut self.writer.interactive else { return };
        let Some(RunningCall::Begin(write)) = open.running.take() else { return };
        open.idle_since = self.now;
        self.writer.demoted.last_upgrade = Some(self.now);
        self.demote();
        let message = "database is locked: another transaction changed data that this one has read \
            while it was idle. The statement was not run; roll back and retry, or use BEGIN IMMEDIATE";
        let (kind, code) = (SqlErrorKind::Engine, SQLITE_BUSY_SNAPSHOT);
        let error = Some(SqlError { kind, code, message: message.to_owned(), statement: 0 });
        self.reply(write.id, Reply::Stepped { rows: Vec::new(), error });
    }
}
