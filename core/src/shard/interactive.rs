//! Interactive transactions, whose statements arrive in several requests.
//!
//! An interactive transaction is a batch of its own. It stays open in the owner's engine, and its
//! changes become one log entry when it is finished. Invariants:
//!
//! * No other write transaction runs while it is open. Its duration and idle time are therefore
//!   limited, and queued writes run before the next interactive transaction begins.
//! * It never outlives its Raft term or a reopening of the copy. An abort rolls it back entirely,
//!   and its next request receives the reason.
//! * A transaction that has ended is never run again. If it was finished within a session, any
//!   owner answers retries from the session table.
//! * A leadership transfer to the preferred owner and a restore wait for it, and block new ones.
//!   Shutdown, sealing and a change of the owner's rights abort it immediately.
//!
//! A finish that reaches the engine always ends the transaction: if a deferred foreign key fails,
//! everything is rolled back. This differs from SQLite, where a failed COMMIT leaves the
//! transaction open. Here a finish may be delivered twice, and the duplicate could commit while the
//! client is still repairing the violation.

use std::collections::VecDeque;

use super::follow::Order;
use super::types::TransactionId;
use super::{CallKind, Delivery, Reply, RequestId, Shard, ShardError, Write};
use crate::engine::{Outcome, Position, Rights, Stepped, Transaction};
use crate::faults::{self, Fault};
use crate::time::Time;

/// Maximum number of queued requests per interactive transaction.
const WAITING_MAX: usize = 16;
/// How many ended transactions are remembered, with their outcome.
const ENDED_MAX: usize = 64;

/// The next statements of an interactive transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct Step {
    /// The id under which the reply is returned.
    pub id: RequestId,
    /// The transaction to continue.
    pub of: TransactionId,
    /// The statements.
    pub transaction: Transaction,
    /// When the request times out.
    pub deadline: Time,
}

/// A request queued behind the transaction's current engine call.
#[derive(Debug)]
enum Asked {
    Step(Step),
    Finish(Write),
}

impl Asked {
    fn deadline(&self) -> Time {
        match self {
            Self::Step(step) => step.deadline,
            Self::Finish(write) => write.deadline,
        }
    }
}

/// The transaction's engine call in flight.
#[derive(Debug)]
enum Running {
    Begin(Write),
    /// A step and its deadline.
    Step(RequestId, Time),
}

impl Running {
    fn deadline(&self) -> Time {
        match self {
            Self::Begin(write) => write.deadline,
            Self::Step(_, deadline) => *deadline,
        }
    }
}

/// The interactive transaction that is open or being begun.
#[derive(Debug)]
pub(super) struct Interactive {
    id: TransactionId,
    rights: Rights,
    begun: Time,
    /// When the last request completed. Meaningful only while the transaction is idle.
    idle_since: Time,
    running: Option<Running>,
    waiting: VecDeque<Asked>,
}

impl Interactive {
    fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    /// The earliest deadline among its running and queued requests.
    fn first_deadline(&self) -> Option<Time> {
        let running = self.running.iter().map(Running::deadline);
        running.chain(self.waiting.iter().map(Asked::deadline)).min()
    }
}

/// The outcome of a transaction that is no longer open.
#[derive(Clone, Debug)]
enum Ended {
    /// Rolled back for this reason.
    Lost(String),
    /// Appended at this position but possibly uncommitted, or finished without changes.
    Finished(Position),
    /// The engine is finishing it.
    Finishing,
}

/// Recently ended transactions, and the counter for transaction numbers.
#[derive(Debug, Default)]
pub(super) struct Past {
    count: u64,
    ended: VecDeque<(TransactionId, Ended)>,
}

impl Past {
    fn note(&mut self, of: TransactionId, ended: Ended) {
        self.ended.retain(|(known, _)| *known != of);
        self.ended.push_back((of, ended));
        if self.ended.len() > ENDED_MAX {
            self.ended.pop_front();
        }
    }
}

impl Shard {
    /// Runs the next statements of an interactive transaction. See [`Shard::next_reply`] for the
    /// reply.
    pub fn step(&mut self, now: Time, step: Step) {
        self.now = now;
        if self.is_led_elsewhere(step.of) {
            let error = self.not_owner();
            self.fail(step.id, error);
        } else if let Some(open) = self.writer.interactive.as_mut().filter(|o| o.id == step.of) {
            if open.waiting.len() < WAITING_MAX {
                open.waiting.push_back(Asked::Step(step));
            } else {
                self.fail(step.id, ShardError::Busy);
            }
        } else {
            let error = self.gone(step.of);
            self.fail(step.id, error);
        }
        self.drive();
    }

    /// Rolls back an interactive transaction. Succeeds even if it has already ended.
    pub fn abandon(&mut self, now: Time, id: RequestId, of: TransactionId) {
        self.now = now;
        if self.is_led_elsewhere(of) {
            let error = self.not_owner();
            self.fail(id, error);
        } else {
            if self.writer.interactive.as_ref().is_some_and(|open| open.id == of) {
                self.end_interactive("the client rolled it back");
            }
            self.reply(id, Reply::Done { at: self.follow.position, rows: Vec::new() });
        }
        self.drive();
    }

    /// Whether the transaction's term has ended, in which case no node can still commit it.
    #[must_use]
    pub fn is_over(&self, of: TransactionId) -> bool {
        of.term < self.raft.term()
    }

    /// Whether requests for the transaction must go to another node. A transaction from a later
    /// term implies a newer leader, even if this replica still considers itself the leader.
    pub(super) fn is_led_elsewhere(&self, of: TransactionId) -> bool {
        of.term > self.raft.term() || (!self.raft.is_leader() && !self.is_over(of))
    }

    /// Handles a finish request immediately if an interactive transaction is open: either it is
    /// that transaction, or the session table is up to date and can answer. Otherwise returns
    /// `write`.
    pub(super) fn finish_now(&mut self, write: Write) -> Option<Write> {
        let (Delivery::Finishes(of, _), Some(open)) =
            (write.delivery, &mut self.writer.interactive)
        else {
            return Some(write);
        };
        if open.id != of {
            let time = self.log_time();
            self.finish_gone(write, of, time);
        } else if open.waiting.len() < WAITING_MAX {
            open.waiting.push_back(Asked::Finish(write));
        } else {
            self.fail(write.id, ShardError::Busy);
        }
        None
    }

    /// Answers a finish request for a transaction that is not open, from its session if possible.
    ///
    /// This is safe even on a deposed owner that has not noticed yet. It holds an entry of its own
    /// term, so earlier entries missing from its log can never be committed after that entry.
    pub(super) fn finish_gone(&mut self, write: Write, of: TransactionId, time: u64) {
        if self.is_new(&write, time) {
            let error = self.gone(of);
            self.fail(write.id, error);
        }
    }

    /// The error for a request to a transaction that is not open.
    #[must_use]
    pub fn gone(&self, of: TransactionId) -> ShardError {
        let known = self.writer.past.ended.iter().find(|(id, _)| *id == of);
        let reason = match known.map(|(_, ended)| ended) {
            Some(Ended::Finished(at)) => match self.term_of(at.index) {
                Some(term) if term == at.term => return ShardError::AlreadyDone { at: *at },
                Some(_) => "the shard's owner changed before the transaction committed",
                None => return ShardError::OutcomeUnknown,
            },
            Some(Ended::Finishing) => return ShardError::OutcomeUnknown,
            Some(Ended::Lost(reason)) => reason,
            None if self.is_over(of) => "the shard's owner changed after the transaction began",
            None => "the shard's owner does not know this transaction",
        };
        ShardError::TransactionLost { reason: reason.to_owned() }
    }

    /// Begins an interactive transaction if one is at the head of the queue.
    pub(super) fn begin_next(&mut self) {
        let begins = |write: &Write| write.delivery == Delivery::Begins;
        if self.writer.hands_over || !self.writer.queue.front().is_some_and(begins) {
            return;
        }
        let Some(shard) = self.terms.shard else { return };
        let Some(write) = self.writer.queue.pop_front() else { return };
        self.writer.past.count += 1;
        let term = self.raft.term();
        let id = TransactionId { shard, term, number: self.writer.past.count };
        let rights = self.rights();
        let (begun, idle_since) = (self.now, self.now);
        let (running, waiting) = (Some(Running::Begin(write)), VecDeque::new());
        let open = Interactive { id, rights, begun, idle_since, running, waiting };
        self.writer.interactive = Some(open);
        self.follow.orders.push_back(Order::Begin(id));
        self.call(CallKind::Begin(rights, self.limits.interactive_time));
    }

    pub(super) fn on_begun(&mut self) {
        let Some(Order::Begin(id)) = self.follow.orders.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        let now = self.now;
        let open = self.writer.interactive.as_mut().filter(|open| open.id == id);
        if let Some(open) = open
            && let Some(Running::Begin(write)) = open.running.take()
        {
            open.idle_since = now;
            self.reply(write.id, Reply::Began { transaction: id });
        }
    }

    pub(super) fn on_stepped(&mut self, stepped: Stepped) {
        let Some(Order::Step(of, id)) = self.follow.orders.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        let now = self.now;
        // If the transaction was aborted meanwhile, the request has already been answered.
        let Some(open) = self.writer.interactive.as_mut().filter(|open| open.id == of) else {
            return;
        };
        let Stepped { rows, error, lost } = stepped;
        let error = error.or(self.writer.schema_gate.take_error(id));
        match error {
            Some(error) if lost => self.end_interactive(&format!("SQLite rolled it back: {error}")),
            error => {
                (open.running, open.idle_since) = (None, now);
                self.reply(id, Reply::Stepped { rows, error });
            }
        }
    }

    /// Aborts the open transaction if necessary, or submits its next request to the engine.
    pub(super) fn drive_interactive(&mut self) {
        if let Some(reason) = self.why_over() {
            self.end_interactive(&reason);
        }
        while let Some(open) = &mut self.writer.interactive
            && open.running.is_none()
            && self.follow.orders.len() < self.limits.calls_max
        {
            match open.waiting.pop_front() {
                None => return,
                Some(Asked::Step(Step { id, of, transaction, deadline })) => {
                    open.running = Some(Running::Step(id, deadline));
                    self.follow.orders.push_back(Order::Step(of, id));
                    let refusal = self.terms.ddl_refusal.as_deref();
                    let transaction = self.writer.schema_gate.filter_step(id, transaction, refusal);
                    self.call(CallKind::Step(transaction));
                }
                Some(Asked::Finish(write)) => self.start_finish(write),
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
        if !self.is_new(&write, time) {
            return;
        }
        if let Some(error) = self.out_of_reach() {
            self.fail(write.id, error);
            return;
        }
        let Some(open) = self.writer.interactive.take() else { return };
        let term = self.raft.term();
        self.follow.orders.push_back(Order::Execute { writes: vec![write], term, time });
        self.call(CallKind::Finish);
        self.writer.past.note(open.id, Ended::Finishing);
        self.let_go(open);
    }

    /// Records the outcome of interactive transactions that the engine finished at position `at`.
    pub(super) fn note_finished(&mut self, writes: &[Write], outcomes: &[Outcome], at: Position) {
        for (write, outcome) in writes.iter().zip(outcomes) {
            if let Delivery::Finishes(of, _) = write.delivery {
                let ended = match outcome {
                    Ok(_) => Ended::Finished(at),
                    Err(error) => Ended::Lost(format!("the commit failed: {error}")),
                };
                self.writer.past.note(of, ended);
            }
        }
    }

    /// Records that a finishing transaction was rolled back before it was appended to the log.
    pub(super) fn note_undone(&mut self, write: &Write) {
        if let Delivery::Finishes(of, _) = write.delivery {
            let reason = "it could not be appended to the shard's log".to_owned();
            self.writer.past.note(of, Ended::Lost(reason));
        }
    }

    /// The next deadline of the open transaction.
    pub(super) fn interactive_due(&self) -> Option<Time> {
        let open = self.writer.interactive.as_ref()?;
        let idle = open.is_idle().then(|| open.idle_since + self.limits.interactive_idle);
        let whole = open.begun + self.limits.interactive_time;
        [idle, open.first_deadline()].into_iter().flatten().chain([whole]).min()
    }

    /// Why the open transaction must be aborted now, if it must.
    fn why_over(&self) -> Option<String> {
        let (open, limits) = (self.writer.interactive.as_ref()?, &self.limits);
        if self.sealed {
            return Some("the shard is being moved to another cluster".to_owned());
        }
        if self.raft.is_transferring() {
            return Some(
                "ownership of the shard is being transferred to another server".to_owned(),
            );
        }
        if open.rights != self.rights() {
            return Some("the shard's static owner changed".to_owned());
        }
        if self.now >= open.begun + limits.interactive_time
            && !faults::active(Fault::InteractiveWithoutLimit)
        {
            let ms = limits.interactive_time.as_millis();
            return Some(format!("it reached the time limit of {ms} ms"));
        }
        if open.is_idle() && self.now >= open.idle_since + limits.interactive_idle {
            let ms = limits.interactive_idle.as_millis();
            return Some(format!("it reached the idle limit of {ms} ms"));
        }
        let late = open.first_deadline().is_some_and(|deadline| self.now >= deadline);
        late.then(|| "one of its requests timed out".to_owned())
    }

    /// Rolls back the open transaction, if any, and fails its requests.
    pub(super) fn end_interactive(&mut self, reason: &str) {
        if self.writer.interactive.is_some() {
            self.undo(true);
            self.forget_interactive(reason);
        }
    }

    /// Drops the open transaction, if any. The engine has rolled it back or is about to.
    pub(super) fn forget_interactive(&mut self, reason: &str) {
        let Some(mut open) = self.writer.interactive.take() else { return };
        self.writer.past.note(open.id, Ended::Lost(reason.to_owned()));
        match open.running.take() {
            Some(Running::Begin(write)) if self.now >= write.deadline => {
                self.fail(write.id, ShardError::TimedOut);
            }
            // No statement has run, so the begin can be retried.
            Some(Running::Begin(write)) => self.writer.queue.push_front(write),
            Some(Running::Step(id, _)) => {
                let error = self.gone(open.id);
                self.fail(id, error);
            }
            None => {}
        }
        self.let_go(open);
    }

    /// Fails or requeues the transaction's queued requests, and moves other writes ahead of new
    /// interactive transactions.
    fn let_go(&mut self, open: Interactive) {
        for asked in open.waiting {
            match asked {
                Asked::Step(step) => {
                    let error = self.gone(open.id);
                    self.fail(step.id, error);
                }
                // Its session may have a cached response.
                Asked::Finish(write) => self.writer.queue.push_front(write),
            }
        }
        let queue = self.writer.queue.make_contiguous();
        queue.sort_by_key(|write| write.delivery == Delivery::Begins);
    }

    /// The rights with which this leader runs transactions.
    pub(super) fn rights(&self) -> Rights {
        match self.terms.static_owner {
            Some(_) => Rights::Caretaker,
            None => Rights::Owner,
        }
    }
}
