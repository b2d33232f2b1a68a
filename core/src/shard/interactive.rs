//! Interactive transactions, whose statements arrive in several requests.
//!
//! An interactive transaction is a batch of its own. It stays open in the owner's engine, and its
//! changes become one log entry when it is finished. Invariants:
//!
//! * No other write transaction runs while it is open. Other writers wait in order of arrival, and
//!   while one waits the transaction may be idle only briefly.
//! * A deferred one releases the write lock instead, if it has not written: see [`deferred`].
//! * It never outlives its Raft term or a reopening of the copy. An abort rolls it back entirely,
//!   and its next request receives the reason.
//! * A transaction that has ended is never run again. If it was finished within a session, any
//!   owner answers retries from the session table.
//! * A leadership transfer to the preferred owner and a restore wait for it, and block new ones.
//!   A shutdown waits for a limited time. Sealing and a change of the owner's rights abort it.
//!
//! A finish that reaches the engine always ends the transaction: if a deferred foreign key fails,
//! everything is rolled back. This differs from SQLite, where a failed COMMIT leaves the
//! transaction open. Here a finish may be delivered twice, and the duplicate could commit while the
//! client is still repairing the violation.

mod deferred;

use std::collections::VecDeque;
use std::time::Duration;

pub(super) use self::deferred::DemotedTransactions;
pub use self::deferred::deferred_begin;
use super::apply::PendingEngineCall;
use super::read_set::ReadSet;
use super::{EngineCallKind, RequestId, Shard, ShardLimits, Write, WriteKind};
use crate::engine::{SqlLimits, StepResult, WriteRights};
use crate::faults::{self, Fault};
use crate::interruption;
use crate::sql::{
    Outcome, Position, Reply, RequestError, SqlError, SqlErrorKind, Transaction, TransactionId,
};
use crate::time::Time;

/// The next statements of an interactive transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct TransactionStep {
    /// The id under which the reply is returned.
    pub id: RequestId,
    /// The transaction to continue.
    pub transaction_id: TransactionId,
    /// The statements.
    pub transaction: Transaction,
    /// When the request times out.
    pub deadline: Time,
}

/// A request queued behind the transaction's current engine call.
#[derive(Debug)]
enum QueuedRequest {
    Step(TransactionStep),
    Finish(Write),
}

impl QueuedRequest {
    fn deadline(&self) -> Time {
        match self {
            Self::Step(step) => step.deadline,
            Self::Finish(write) => write.deadline,
        }
    }
}

/// The transaction's engine call in flight.
#[derive(Debug)]
enum RunningCall {
    /// Takes the write lock, for a new transaction or for a step of a demoted one.
    Begin(Write),
    /// A step and its deadline.
    Step(RequestId, Time),
}

impl RunningCall {
    fn deadline(&self) -> Time {
        match self {
            Self::Begin(write) => write.deadline,
            Self::Step(_, deadline) => *deadline,
        }
    }
}

/// The interactive transaction that is open or being begun.
#[derive(Debug)]
pub(super) struct InteractiveTransaction {
    id: TransactionId,
    rights: WriteRights,
    begun: Time,
    /// When the last request completed. Meaningful only while the transaction is idle.
    idle_since: Time,
    running: Option<RunningCall>,
    waiting: VecDeque<QueuedRequest>,
    /// Set while the transaction is deferred and has not written.
    reads: Option<ReadSet>,
    /// The running step, if it is to be recorded in `reads`.
    running_statements: Option<Transaction>,
    /// The index in `reads` of the step that the engine is repeating.
    validating: Option<usize>,
}

impl InteractiveTransaction {
    pub(super) fn begun(&self) -> Time {
        self.begun
    }

    fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    /// The request that the engine is running, and its deadline.
    pub(super) fn running_mut(&mut self) -> Option<(RequestId, &mut Time)> {
        Some(match self.running.as_mut()? {
            RunningCall::Begin(write) => (write.id, &mut write.deadline),
            RunningCall::Step(id, deadline) => (*id, deadline),
        })
    }

    /// The earliest deadline among its running and queued requests.
    fn first_deadline(&self) -> Option<Time> {
        let running = self.running.iter().map(RunningCall::deadline);
        running.chain(self.waiting.iter().map(QueuedRequest::deadline)).min()
    }
}

/// The outcome of a transaction that is no longer open.
#[derive(Clone, Debug)]
enum TransactionEnd {
    /// Rolled back for this reason.
    Lost(String),
    /// Appended at this position but possibly uncommitted, or finished without changes.
    Finished(Position),
    /// The engine is finishing it.
    Finishing,
}

/// Recently ended transactions, and the counter for transaction numbers.
#[derive(Debug, Default)]
pub(super) struct TransactionHistory {
    count: u64,
    ended: VecDeque<(TransactionId, TransactionEnd)>,
}

impl TransactionHistory {
    fn record(&mut self, transaction_id: TransactionId, ended: TransactionEnd, ended_max: usize) {
        self.ended.retain(|(known, _)| *known != transaction_id);
        self.ended.push_back((transaction_id, ended));
        if self.ended.len() > ended_max {
            self.ended.pop_front();
        }
    }
}

/// Starts the reason for a transaction that a statement's error rolled back. The error's code and
/// message follow. Part of the protocol.
const IMPLICIT_ROLLBACK: &str = "SQLite rolled it back with error ";

fn implicit_rollback_reason(error: &SqlError) -> String {
    format!("{IMPLICIT_ROLLBACK}{}: {error}", error.code)
}

impl RequestError {
    /// The error of the statement that rolled back the transaction, if running it again would not
    /// help: `ON CONFLICT ROLLBACK`, `RAISE(ROLLBACK, …)` or a full disk.
    #[must_use]
    pub fn rolled_back_by_statement(&self) -> Option<SqlError> {
        const SQLITE_CONSTRAINT: i32 = 19;
        let Self::TransactionLost { reason } = self else { return None };
        let (code, message) = reason.strip_prefix(IMPLICIT_ROLLBACK)?.split_once(": ")?;
        let code: i32 = code.parse().ok()?;
        let kind = match code & 0xff {
            SQLITE_CONSTRAINT => SqlErrorKind::Constraint,
            SqlError::SQLITE_FULL => SqlErrorKind::Engine,
            _ => return None,
        };
        Some(SqlError { kind, code, message: message.to_owned(), statement: 0 })
    }
}

impl Shard {
    /// Runs the next statements of an interactive transaction. See [`Shard::next_reply`] for the
    /// reply.
    pub fn step(&mut self, now: Time, step: TransactionStep) {
        self.now = now;
        if self.belongs_to_other_leader(step.transaction_id) {
            let error = self.not_owner();
            self.fail(step.id, error);
        } else if let Some(open) =
            self.writer.interactive.as_mut().filter(|o| o.id == step.transaction_id)
        {
            if open.waiting.len() < self.limits.queued_steps_max {
                open.waiting.push_back(QueuedRequest::Step(step));
            } else {
                self.fail(step.id, RequestError::Busy);
            }
        } else if self.writer.demoted.contains(step.transaction_id) {
            self.step_demoted(step);
        } else {
            let error = self.ended_transaction_error(step.transaction_id);
            self.fail(step.id, error);
        }
        self.drive();
    }

    /// Rolls back an interactive transaction. Succeeds even if it has already ended.
    pub fn rollback_interactive(
        &mut self,
        now: Time,
        id: RequestId,
        transaction_id: TransactionId,
    ) {
        self.now = now;
        if self.belongs_to_other_leader(transaction_id) {
            let error = self.not_owner();
            self.fail(id, error);
        } else {
            if self.writer.interactive.as_ref().is_some_and(|open| open.id == transaction_id) {
                self.abort_interactive("the client rolled it back");
            }
            self.end_demoted(transaction_id, "the client rolled it back");
            self.reply(id, Reply::Done { at: self.apply_state.position, rows: Vec::new() });
        }
        self.drive();
    }

    /// Whether the transaction's term has ended, in which case no node can still commit it.
    #[must_use]
    pub fn is_term_over(&self, transaction_id: TransactionId) -> bool {
        transaction_id.term < self.raft.term()
    }

    /// Whether requests for the transaction must go to another node. A transaction from a later
    /// term implies a newer leader, even if this replica still considers itself the leader.
    pub(super) fn belongs_to_other_leader(&self, transaction_id: TransactionId) -> bool {
        transaction_id.term > self.raft.term()
            || (!self.raft.is_leader() && !self.is_term_over(transaction_id))
    }

    /// Handles a finish request immediately if an interactive transaction is open: either it is
    /// that transaction, or the session table is up to date and can answer. Otherwise returns
    /// `write`.
    pub(super) fn try_finish_immediately(&mut self, write: Write) -> Option<Write> {
        if let WriteKind::Finish(id, _) = write.kind
            && self.writer.demoted.contains(id)
            && !self.is_term_over(id)
        {
            self.finish_demoted(&write, id);
            return None;
        }
        let (WriteKind::Finish(transaction_id, _), Some(open)) =
            (write.kind, &mut self.writer.interactive)
        else {
            return Some(write);
        };
        if open.id != transaction_id {
            let time = self.log_time();
            self.finish_ended(write, transaction_id, time);
        } else if open.waiting.len() < self.limits.queued_steps_max {
            open.waiting.push_back(QueuedRequest::Finish(write));
        } else {
            self.fail(write.id, RequestError::Busy);
        }
        None
    }

    /// Answers a finish request for a transaction that is not open, from its session if possible.
    ///
    /// This is safe even on a deposed owner that has not noticed yet. It holds an entry of its own
    /// term, so earlier entries missing from its log can never be committed after that entry.
    pub(super) fn finish_ended(&mut self, write: Write, transaction_id: TransactionId, time: u64) {
        if self.is_new_request(&write, time) {
            let error = self.ended_transaction_error(transaction_id);
            self.fail(write.id, error);
        }
    }

    /// The error for a request to a transaction that is not open.
    #[must_use]
    pub fn ended_transaction_error(&self, transaction_id: TransactionId) -> RequestError {
        let known = self.writer.history.ended.iter().find(|(id, _)| *id == transaction_id);
        let reason = match known.map(|(_, ended)| ended) {
            Some(TransactionEnd::Finished(at)) => match self.committed_term(at.index) {
                Some(term) if term == at.term => return RequestError::AlreadyDone { at: *at },
                Some(_) => interruption::OWNER_CHANGED_AT_COMMIT,
                None => return RequestError::OutcomeUnknown,
            },
            Some(TransactionEnd::Finishing) => return RequestError::OutcomeUnknown,
            Some(TransactionEnd::Lost(reason)) => reason,
            None if self.is_term_over(transaction_id) => interruption::OWNER_CHANGED,
            None => "the shard's owner does not know this transaction",
        };
        RequestError::TransactionLost { reason: reason.to_owned() }
    }

    /// Begins an interactive transaction if one is at the head of the queue.
    pub(super) fn begin_next(&mut self) {
        let begins = |write: &Write| matches!(write.kind, WriteKind::Begin | WriteKind::Resume(_));
        if self.writer.transfer_pending || !self.writer.queue.front().is_some_and(begins) {
            return;
        }
        let Some(shard) = self.policy.shard else { return };
        let Some(write) = self.writer.queue.pop_front() else { return };
        let (id, begun, reads) = if let WriteKind::Resume(id) = write.kind {
            let Some((begun, reads)) = self.take_demoted(id) else {
                return self.fail(write.id, self.ended_transaction_error(id));
            };
            (id, begun, Some(reads))
        } else {
            self.writer.history.count += 1;
            let (term, number) = (self.raft.term(), self.writer.history.count);
            let reads = deferred::is_deferred(&write).then(ReadSet::default);
            (TransactionId { shard, term, number }, self.now, reads)
        };
        let (rights, idle_since) = (self.rights(), self.now);
        let (running, waiting) = (Some(RunningCall::Begin(write)), VecDeque::new());
        let open = InteractiveTransaction {
            id,
            rights,
            begun,
            idle_since,
            running,
            waiting,
            reads,
            running_statements: None,
            validating: None,
        };
        self.writer.interactive = Some(open);
        let time_ms = u64::try_from(self.limits.statement_timeout.as_millis()).unwrap_or(u64::MAX);
        let call = EngineCallKind::Begin(SqlLimits { time_ms, ..self.base_sql_limits() });
        self.submit(PendingEngineCall::Begin(id), call);
    }

    pub(super) fn on_begun(&mut self) {
        let Some(PendingEngineCall::Begin(id)) = self.apply_state.pending_calls.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        let now = self.now;
        let open = self.writer.interactive.as_mut().filter(|open| open.id == id);
        let Some(open) = open else { return };
        if let Some(RunningCall::Begin(Write { kind: WriteKind::Resume(_), .. })) = open.running {
            self.validate_from(0);
        } else if let Some(RunningCall::Begin(write)) = open.running.take() {
            open.idle_since = now;
            if let Some(reads) = &mut open.reads {
                reads.at = self.apply_state.position;
            }
            self.reply(write.id, Reply::Began { transaction: id });
        }
    }

    pub(super) fn on_stepped(&mut self, mut stepped: StepResult) {
        let Some(PendingEngineCall::Step(transaction_id, id)) =
            self.apply_state.pending_calls.pop_front()
        else {
            unreachable!("engine responses arrive in call order");
        };
        if let Some(error) = &mut stepped.error {
            self.on_step_error(error);
        }
        let now = self.now;
        // If the transaction was aborted meanwhile, the request has already been answered.
        let Some(open) = self.writer.interactive.as_mut().filter(|open| open.id == transaction_id)
        else {
            return;
        };
        if let Some(index) = open.validating.take() {
            return self.on_step_repeated(index, &stepped);
        }
        let StepResult { rows, error, lost, changed } = stepped;
        let error = error.or(self.writer.schema_gate.take_error(id));
        match error {
            Some(error) if lost => self.abort_interactive(&implicit_rollback_reason(&error)),
            error => {
                (open.running, open.idle_since) = (None, now);
                self.record_step(&rows, error.as_ref(), changed);
                self.reply(id, Reply::Stepped { rows, error });
            }
        }
    }

    /// Aborts the open transaction if necessary, or submits its next request to the engine.
    pub(super) fn drive_interactive(&mut self) {
        self.drive_deferred();
        if let Some(reason) = self.abort_reason() {
            self.abort_interactive(&reason);
        }
        while let Some(open) = &mut self.writer.interactive
            && open.running.is_none()
            && self.apply_state.pending_calls.len() < self.limits.calls_max
        {
            match open.waiting.pop_front() {
                None => return,
                Some(QueuedRequest::Step(step)) => {
                    let TransactionStep { id, transaction_id, transaction, deadline } = step;
                    open.running = Some(RunningCall::Step(id, deadline));
                    self.before_step(&transaction);
                    let refusal = self.policy.ddl_refusal.as_deref();
                    let statements = self.writer.schema_gate.filter_step(id, transaction, refusal);
                    let pending = PendingEngineCall::Step(transaction_id, id);
                    self.submit(pending, EngineCallKind::Step(statements));
                }
                Some(QueuedRequest::Finish(write)) => self.start_finish(write),
            }
        }
    }

    /// Asks the engine for the transaction's effects. Without a write quorum it stays open.
    fn start_finish(&mut self, write: Write) {
        let now = self.now;
        if let Some(open) = &mut self.writer.interactive {
            open.idle_since = now;
        }
        let time = self.log_time();
        if !self.is_new_request(&write, time) {
            return;
        }
        if let Some(error) = self.write_quorum_error() {
            self.fail(write.id, error);
            return;
        }
        let Some(open) = self.writer.interactive.take() else { return };
        let (writes, term) = (vec![write], self.raft.term());
        self.submit(PendingEngineCall::Execute { writes, term, time }, EngineCallKind::Finish);
        self.record_end(open.id, TransactionEnd::Finishing);
        self.drain_queued_requests(open);
    }

    /// Records the outcome of interactive transactions that the engine finished at position `at`.
    pub(super) fn record_finished(&mut self, writes: &[Write], outcomes: &[Outcome], at: Position) {
        for (write, outcome) in writes.iter().zip(outcomes) {
            if let WriteKind::Finish(transaction_id, _) = write.kind {
                let ended = match outcome {
                    Ok(_) => TransactionEnd::Finished(at),
                    Err(error) => TransactionEnd::Lost(format!("the commit failed: {error}")),
                };
                self.record_end(transaction_id, ended);
            }
        }
    }

    /// Records that a finishing transaction was rolled back before it was appended to the log.
    pub(super) fn record_rolled_back(&mut self, write: &Write) {
        if let WriteKind::Finish(transaction_id, _) = write.kind {
            let deposed = !self.raft.is_leader() || self.is_term_over(transaction_id);
            let reason = match deposed || self.raft.is_transferring() {
                true => interruption::OWNER_CHANGED_AT_COMMIT,
                false => "it could not be appended to the shard's log",
            };
            self.record_end(transaction_id, TransactionEnd::Lost(reason.to_owned()));
        }
    }

    /// The request of the open transaction that the engine is running.
    pub(super) fn running_interactive_request(&self) -> Option<RequestId> {
        Some(match self.writer.interactive.as_ref()?.running.as_ref()? {
            RunningCall::Begin(write) => write.id,
            RunningCall::Step(id, _) => *id,
        })
    }

    /// Whether anything waits for the write lock.
    fn has_waiters(&self) -> bool {
        !self.writer.queue.is_empty() || self.writer.transfer_pending || self.restore.is_waiting()
    }

    /// How long the open transaction may be idle, which depends on whether anything waits for it.
    fn idle_limit(&self) -> Duration {
        let ShardLimits { interactive_idle_timeout, abandoned_timeout, .. } = self.limits;
        let blocks = self.has_waiters() && self.demotion_due().is_none();
        if blocks { interactive_idle_timeout.min(abandoned_timeout) } else { abandoned_timeout }
    }

    /// The next deadline of the open transaction.
    pub(super) fn interactive_deadline(&self) -> Option<Time> {
        let open = self.writer.interactive.as_ref()?;
        let idle = open.is_idle().then(|| open.idle_since + self.idle_limit());
        let limit = open.begun + self.limits.interactive_timeout;
        [idle, open.first_deadline(), self.demotion_due()]
            .into_iter()
            .flatten()
            .chain([limit])
            .min()
    }

    /// Why the open transaction must be aborted now, if it must.
    fn abort_reason(&self) -> Option<String> {
        let (open, limits) = (self.writer.interactive.as_ref()?, &self.limits);
        if self.sealed {
            return Some("the shard is being moved to another cluster".to_owned());
        }
        if self.raft.is_transferring() {
            return Some(interruption::OWNER_TRANSFERRING.to_owned());
        }
        if open.rights != self.rights() {
            return Some("the shard's static owner changed".to_owned());
        }
        if self.now >= open.begun + limits.interactive_timeout
            && !faults::active(Fault::InteractiveWithoutLimit)
        {
            let ms = limits.interactive_timeout.as_millis();
            return Some(format!("it reached the time limit of {ms} ms"));
        }
        if open.is_idle() && self.now >= open.idle_since + self.idle_limit() {
            let ms = self.idle_limit().as_millis();
            return Some(format!("it reached the idle limit of {ms} ms"));
        }
        let late = open.first_deadline().is_some_and(|deadline| self.now >= deadline);
        late.then(|| "one of its requests timed out".to_owned())
    }

    /// Rolls back the open transaction, if any, and fails its requests.
    pub(super) fn abort_interactive(&mut self, reason: &str) {
        if self.writer.interactive.is_some() {
            self.rollback_if(true);
            self.forget_interactive(reason);
        }
    }

    fn record_end(&mut self, id: TransactionId, ended: TransactionEnd) {
        self.writer.history.record(id, ended, self.limits.ended_transactions_max);
    }

    /// Drops the open transaction, if any. The engine has rolled it back or is about to.
    pub(super) fn forget_interactive(&mut self, reason: &str) {
        let Some(mut open) = self.writer.interactive.take() else { return };
        self.record_end(open.id, TransactionEnd::Lost(reason.to_owned()));
        match open.running.take() {
            Some(RunningCall::Begin(write)) if self.now >= write.deadline => {
                self.fail(write.id, RequestError::TimedOut);
            }
            // No statement has run, so the begin can be retried.
            Some(RunningCall::Begin(write)) => self.writer.queue.push_front(write),
            Some(RunningCall::Step(id, _)) => {
                let error = self.ended_transaction_error(open.id);
                self.fail(id, error);
            }
            None => {}
        }
        self.drain_queued_requests(open);
    }

    /// Fails or requeues the transaction's queued requests.
    fn drain_queued_requests(&mut self, open: InteractiveTransaction) {
        if let Some(reads) = &open.reads {
            self.release_snapshot(reads.snapshot);
        }
        for request in open.waiting {
            match request {
                QueuedRequest::Step(step) => {
                    let error = self.ended_transaction_error(open.id);
                    self.fail(step.id, error);
                }
                // Its session may have a cached response.
                QueuedRequest::Finish(write) => self.writer.queue.push_front(write),
            }
        }
    }

    /// The rights with which this leader runs transactions.
    pub(super) fn rights(&self) -> WriteRights {
        match self.policy.static_owner {
            Some(_) if faults::active(Fault::CaretakerActsAsOwner) => WriteRights::Owner,
            Some(_) => WriteRights::Caretaker,
            None => WriteRights::Owner,
        }
    }
}
