//! The owner's write path: batches transactions, executes them and proposes their effects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::Told;
use super::follow::Order;
use super::interactive::{Interactive, Past};
use super::schema_gate::SchemaGate;
use super::session::Judgement;
use super::types::Records;
use super::{CallKind, CopyState, Delivery, RequestId, Shard, ShardError, Write, entry};
use crate::engine::{Executed, Outcome, Position, SqlErrorKind, SqlLimits};
use crate::faults;
use crate::ids::{Index, NodeId, Term};
use crate::marks::sometimes;
use crate::raft::{Membership, ProposeError};
use crate::time::Time;

/// An executed request and its outcome.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub id: RequestId,
    pub deadline: Time,
    pub told: Told,
}

/// Transactions that were executed together.
#[derive(Debug)]
pub(super) struct Batch {
    /// The batch's log entry, or the copy's position if the batch changed nothing.
    pub at: Position,
    pub runs: Vec<Run>,
    /// The size of its effects.
    pub bytes: u64,
    /// Its session updates.
    pub records: Records,
}

impl Batch {
    /// A batch for a single request that needs no execution.
    fn of(at: Position, write: &Write, told: Told) -> Self {
        let runs = vec![Run { id: write.id, deadline: write.deadline, told }];
        Self { at, runs, bytes: 0, records: Records::default() }
    }

    /// Whether the batch changed something, so that the engine has a transaction open for it.
    pub(super) fn is_open(&self) -> bool {
        self.bytes > 0
    }
}

/// A committed batch that has not reached the write quorum yet.
#[derive(Debug)]
pub(super) struct Awaiting {
    pub batch: Batch,
    /// The membership that governs the entry. Stored here because the entry may be compacted before
    /// the quorum is reached.
    pub membership: Membership,
}

/// The owner's pending writes, by stage.
#[derive(Debug, Default)]
pub(super) struct Writer {
    /// Not executed yet.
    pub queue: VecDeque<Write>,
    /// Executed and appended. Any changes stay open in the engine until the entry is committed.
    pub open: Option<Batch>,
    /// Appended and then rolled back locally; the entry may still commit. Keyed by position because
    /// a re-elected owner may have several batches at one index, in different terms.
    pub unresolved: BTreeMap<Position, Batch>,
    /// Committed, but waiting for the write quorum.
    pub awaiting: BTreeMap<Index, Awaiting>,
    /// The open interactive transaction. It excludes all other writes.
    pub interactive: Option<Interactive>,
    /// Recently ended interactive transactions.
    pub past: Past,
    /// A leadership transfer is waiting, so no new interactive transaction may begin.
    pub hands_over: bool,
    pub schema_gate: SchemaGate,
    /// A term, with the log time and the local time at which its log clock started.
    clock: Option<(Term, u64, Time)>,
}

impl Shard {
    /// Runs a transaction that may write. [`Shard::next_reply`] returns the reply by its deadline.
    pub fn write(&mut self, now: Time, write: Write) {
        self.now = now;
        let elsewhere =
            matches!(write.delivery, Delivery::Finishes(of, _) if self.is_led_elsewhere(of));
        if elsewhere || !self.raft.is_leader() {
            let error = self.not_owner();
            self.fail(write.id, error);
        } else if let Some(write) = self.finish_now(write) {
            if self.writer.queue.len() >= self.limits.queue_max {
                self.fail(write.id, ShardError::Busy);
            } else if let Delivery::Finishes(..) = write.delivery {
                // It runs no statements, so answer it before another interactive transaction
                // begins.
                self.writer.queue.push_front(write);
            } else {
                self.writer.queue.push_back(write);
            }
        }
        self.drive();
    }

    /// Executes queued writes, provided that the engine has been given every entry in the log,
    /// including one from this term.
    pub(super) fn start_batch(&mut self) {
        if self.sealed {
            let error = self.not_owner();
            for write in std::mem::take(&mut self.writer.queue) {
                self.fail(write.id, error.clone());
            }
            return;
        }
        let idle = self.copy == CopyState::Open
            && !self.is_resting(self.now)
            && !self.restore.waits()
            && self.writer.open.is_none()
            && self.writer.interactive.is_none()
            && !self.follow.executes()
            && self.follow.orders.len() < self.limits.calls_max;
        let complete = self.raft.is_settled_leader() && self.follow.next > self.raft.last_index()
            || self.raft.is_leader() && faults::active(faults::Fault::ExecuteBeforeOwnTerm);
        if self.writer.queue.is_empty() || !idle || !complete || self.raft.is_transferring() {
            return;
        }
        if let Some(error) = self.out_of_reach() {
            // A new leader may not have heard from all reachable voters yet.
            if self.now.since(self.office_since) < self.limits.patience {
                return;
            }
            for write in std::mem::take(&mut self.writer.queue) {
                self.fail(write.id, error.clone());
            }
            return;
        }
        let time = self.log_time();
        let writes = self.pick(time);
        if writes.is_empty() {
            self.begin_next();
            return;
        }
        let batch =
            self.writer.schema_gate.filter_batch(&writes, self.terms.ddl_refusal.as_deref());
        let (term, limits) = (self.raft.term(), self.sql_limits(&writes));
        self.follow.orders.push_back(Order::Execute { writes, term, time });
        self.call(CallKind::Execute(batch, limits));
    }

    /// The limits for a batch. An indivisible transaction runs alone and may use all the time until
    /// its deadline; otherwise an index on a large table could never be built.
    fn sql_limits(&self, writes: &[Write]) -> SqlLimits {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let usual = SqlLimits::default();
        let time_ms = match writes {
            [write] if write.transaction.is_indivisible() => {
                usual.time_ms.max(ms(write.deadline.since(self.now)))
            }
            _ => usual.time_ms,
        };
        let batch_ms = ms(self.limits.batch_time);
        SqlLimits { rights: self.rights(), time_ms, batch_ms, ..usual }
    }

    /// The leader's log time in milliseconds. It continues from its value at the start of the term
    /// and advances with this node's clock.
    pub(super) fn log_time(&mut self) -> u64 {
        let (term, now, stands) = (self.raft.term(), self.now, self.sessions.time());
        let clock = self.writer.clock.filter(|(of, ..)| *of == term);
        let (_, began_at, began) = *self.writer.clock.insert(clock.unwrap_or((term, stands, now)));
        let went = u64::try_from(now.since(began).as_millis()).unwrap_or(u64::MAX);
        began_at.saturating_add(went).max(stands)
    }

    /// Takes the next batch from the queue. The batch ends before an interactive transaction, and
    /// an indivisible transaction runs alone because it may be slow. Requests that have already run
    /// are answered from their session. A duplicate within the batch stays queued.
    fn pick(&mut self, time: u64) -> Vec<Write> {
        let (mut picked, mut later) = (Vec::new(), VecDeque::new());
        let (mut claimed, mut opens) = (BTreeSet::new(), 0);
        let alone = |write: &Write| write.transaction.is_indivisible();
        while picked.len() < self.limits.batch_max
            && !picked.last().is_some_and(alone)
            && let Some(write) =
                self.writer.queue.pop_front_if(|write| picked.is_empty() || !alone(write))
        {
            match write.delivery {
                Delivery::Plain => picked.push(write),
                Delivery::Opens
                    if !self.sessions.has_room(time, opens, self.limits.sessions_max) =>
                {
                    self.fail(write.id, ShardError::Busy);
                }
                Delivery::Opens if opens > usize::from(u8::MAX) => later.push_back(write),
                Delivery::Opens => {
                    opens += 1;
                    picked.push(write);
                }
                Delivery::Once(once) => {
                    if self.is_new(&write, time) {
                        let first = claimed.insert((once.session, once.sequence));
                        if first || faults::active(faults::Fault::OpenDuplicateExecuted) {
                            picked.push(write);
                        } else {
                            sometimes!(DuplicateInBatch);
                            later.push_back(write);
                        }
                    }
                }
                Delivery::Finishes(of, _) => self.finish_gone(write, of, time),
                Delivery::Begins => {
                    self.writer.queue.push_front(write);
                    break;
                }
            }
        }
        later.append(&mut self.writer.queue);
        self.writer.queue = later;
        picked
    }

    /// Returns true if the request has not run yet according to its session. Otherwise answers it.
    pub(super) fn is_new(&mut self, write: &Write, time: u64) -> bool {
        let Some(once) = write.delivery.once() else { return true };
        match self.sessions.judge(once, time) {
            Judgement::New => return true,
            Judgement::Known(at, told) => {
                sometimes!(SessionReplayed);
                self.committed(Batch::of(at, write, told));
            }
            Judgement::Refused(error) => self.fail(write.id, error),
            Judgement::Expired => {
                sometimes!(SessionExpired);
                let told = Told::Refused(ShardError::SessionExpired);
                self.confirm(Batch::of(self.follow.position, write, told));
            }
        }
        false
    }

    /// Fails waiting requests if this leader's copy is unusable and no peer could take over.
    pub(super) fn refuse_if_broken(&mut self) {
        let reason = self.broken().or(self.ails());
        let Some(reason) = reason.map(ToString::to_string) else { return };
        let given_up = self.lame.is_some_and(|since| {
            self.now.since(since) >= self.limits.patience * 2 && !self.raft.is_transferring()
        });
        if given_up {
            let writes = std::mem::take(&mut self.writer.queue);
            let ids: Vec<RequestId> =
                writes.iter().map(|write| write.id).chain(self.reads.take_waiting()).collect();
            let error = ShardError::Unavailable(reason);
            ids.into_iter().for_each(|id| self.fail(id, error.clone()));
            if self.follow.silent {
                self.send_away_running(&error);
            }
        }
    }

    /// Returns an error if too few voters are reachable for the write quorum. Writes that could not
    /// be acknowledged are not run.
    pub(super) fn out_of_reach(&self) -> Option<ShardError> {
        let membership = self.raft.membership();
        let halves = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        let active = |node: &NodeId| self.raft.is_active(self.now, *node);
        for half in halves {
            let mut voters = half.voters.len();
            if faults::active(faults::Fault::WriteQuorumOfTheLiving) {
                voters = half.voters.iter().filter(|v| active(v)).count();
            }
            let needed = self.terms.write_quorum.copies(voters);
            if half.voters.iter().filter(|v| active(v)).count() < needed {
                let missing = half.voters.iter().filter(|v| !active(v)).copied().collect();
                return Some(ShardError::NoQuorum { missing, needed, voters });
            }
        }
        None
    }

    /// Proposes the effects of an executed batch, or rolls it back.
    pub(super) fn on_executed(&mut self, executed: Executed) {
        let Some(Order::Execute { mut writes, term, time }) = self.follow.orders.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        let given_up = writes.is_empty();
        let Executed { mut outcomes, effects } = executed;
        self.writer.schema_gate.merge_errors(&writes, &mut outcomes);
        let taken = outcomes.len().min(writes.len());
        self.requeue(writes.split_off(taken));
        let deposed = term != self.raft.term() || !self.raft.is_leader();
        sometimes!(deposed, DeposedWhileRunning);
        if deposed || given_up {
            // Nothing was appended, so the current leader can safely run the writes again.
            self.undo(!effects.is_empty());
            self.requeue(writes);
            self.send_away_if_deposed();
            return;
        }
        let bytes = effects.len() as u64;
        let ran: Vec<(&Write, &Outcome)> = writes.iter().zip(&outcomes).collect();
        let records = self.sessions.records(time, &self.limits, &ran);
        let changes = !effects.is_empty() || !records.is_empty();
        let proposed = changes.then(|| self.raft.propose(entry::encode(&records, &effects)));
        let at = match proposed {
            None => self.follow.position,
            Some(Ok((index, term))) => Position { index, term },
            Some(Err(ProposeError::NotLeader | ProposeError::Transferring)) => {
                self.undo(bytes > 0);
                self.requeue(writes);
                return;
            }
            Some(Err(ProposeError::Busy | ProposeError::TooLarge)) => {
                self.undo(bytes > 0);
                for write in writes {
                    self.note_undone(&write);
                    let error = match write.delivery {
                        Delivery::Finishes(of, _) => self.gone(of),
                        _ => ShardError::Busy,
                    };
                    self.fail(write.id, error);
                }
                return;
            }
        };
        self.note_finished(&writes, &outcomes, at);
        let runs = runs(&writes, outcomes, || self.owner_only());
        let mut batch = Batch { at, runs, bytes, records };
        if !changes {
            self.confirm(batch);
            return;
        }
        if faults::active(faults::Fault::AnswerBeforeCommit) {
            let runs = std::mem::take(&mut batch.runs);
            self.acknowledge(at, runs);
        }
        self.writer.open = Some(batch);
    }

    /// Returns writes that were not appended to the head of the queue.
    pub(super) fn requeue(&mut self, writes: Vec<Write>) {
        for write in writes.into_iter().rev() {
            self.note_undone(&write);
            self.writer.queue.push_front(write);
        }
    }

    pub(super) fn undo(&mut self, open: bool) {
        if open {
            self.follow.orders.push_back(Order::Rollback);
            self.call(CallKind::Rollback);
        }
    }

    /// Rolls back the open transaction because its entry may not commit. If the entry commits after
    /// all, it is applied from the log like any other.
    pub(super) fn undo_open(&mut self) {
        if !faults::active(faults::Fault::InteractiveOverATerm) {
            sometimes!(self.writer.interactive.is_some(), InteractiveCut);
            self.end_interactive("the shard's owner changed after the transaction began");
        }
        if faults::active(faults::Fault::OpenOverATerm) {
            return;
        }
        if let Some(batch) = self.writer.open.take() {
            sometimes!(OpenUndone);
            self.undo(batch.is_open());
            self.leave_open(batch);
        }
    }

    /// Keeps a batch whose entry is in the log until that entry is committed or overwritten.
    pub(super) fn leave_open(&mut self, batch: Batch) {
        self.writer.unresolved.insert(batch.at, batch);
    }

    fn send_away_if_deposed(&mut self) {
        if !self.raft.is_leader() {
            self.send_away_waiting();
        }
    }
}

/// Pairs each write with its outcome. Owner-only errors are replaced by `away`, which is not final
/// because the static owner may still run the request.
fn runs(writes: &[Write], outcomes: Vec<Outcome>, away: impl Fn() -> ShardError) -> Vec<Run> {
    let mut opened = 0..=u8::MAX;
    let run = |(write, outcome): (&Write, Outcome)| {
        let told = match (outcome, write.delivery) {
            // `pick` admits at most 256 session openings per batch.
            (Ok(_), Delivery::Opens) => Told::Session(opened.next().unwrap_or_default()),
            (Ok(rows), _) => Told::Rows(rows),
            (Err(error), _) if error.kind == SqlErrorKind::OwnerOnly => Told::Refused(away()),
            (Err(error), _) => Told::Sql(error),
        };
        Run { id: write.id, deadline: write.deadline, told }
    };
    writes.iter().zip(outcomes).map(run).collect()
}
