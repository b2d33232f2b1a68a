//! The owner's write path: batches transactions, executes them and proposes their effects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::api::WriteOutcome;
use super::apply::PendingEngineCall;
use super::commit_delay::CommitDelay;
use super::log_clock::LogClock;
use super::schema_gate::SchemaGate;
use super::session::DedupResult;
use super::types::SessionRecords;
use super::{CopyState, EngineCallKind, RequestId, Shard, ShardRequest};
use crate::backup::Stamp;
use crate::engine::{ExecuteResult, SqlLimits};
use crate::faults;
use crate::ids::{Index, NodeId};
use crate::marks::sometimes;
use crate::raft::{Membership, ProposeError};
use crate::sql::Op;
use crate::sql::{Failover, Outcome, Position, RequestError, SqlErrorKind};
use crate::time::Time;

/// A write that arrives this soon after another has timed out in the queue continues its wait.
const RETRY_GAP_MAX: Duration = Duration::from_secs(1);
/// A transaction that runs for longer than this in a batch with others is interrupted and run again
/// alone, so that it does not keep them waiting past their deadlines.
const SHARED_BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// An executed request and its outcome.
#[derive(Clone, Debug)]
pub(super) struct ExecutedWrite {
    pub id: RequestId,
    pub deadline: Time,
    pub outcome: WriteOutcome,
}

/// A batch that the engine has executed and that has no entry yet.
#[derive(Debug)]
pub(super) struct ExecutedBatch {
    pub writes: Vec<ShardRequest>,
    /// The outcome of each write.
    pub outcomes: Vec<Outcome>,
    /// The log time at which it ran.
    pub time: u64,
    /// The size of its effects.
    pub bytes: u64,
    /// The requests that have already been answered, because they timed out.
    pub answered: BTreeSet<RequestId>,
}

/// Transactions that were executed together.
#[derive(Debug)]
pub(super) struct WriteBatch {
    /// The batch's log entry, or the copy's position if the batch changed nothing.
    pub at: Position,
    pub results: Vec<ExecutedWrite>,
    /// The size of its effects.
    pub bytes: u64,
    /// Its session updates.
    pub records: SessionRecords,
}

impl WriteBatch {
    /// A batch for a single request that needs no execution.
    pub(super) fn single(at: Position, write: &ShardRequest, outcome: WriteOutcome) -> Self {
        let results = vec![ExecutedWrite { id: write.id, deadline: write.deadline, outcome }];
        Self { at, results, bytes: 0, records: SessionRecords::default() }
    }

    /// Whether the batch changed something, so that the engine has a transaction open for it.
    pub(super) fn is_open(&self) -> bool {
        self.bytes > 0
    }
}

/// A committed batch that has not reached the write quorum yet.
#[derive(Debug)]
pub(super) struct QuorumWait {
    pub batch: WriteBatch,
    /// The membership that governs the entry. Stored here because the entry may be compacted before
    /// the quorum is reached.
    pub membership: Membership,
    /// When the wait began.
    pub since: Time,
}

/// The owner's pending writes, by stage.
#[derive(Debug, Default)]
pub(super) struct Writer {
    /// Not executed yet.
    pub queue: VecDeque<ShardRequest>,
    /// Executed and appended. Any changes stay open in the engine until the entry is committed.
    pub open: Option<WriteBatch>,
    /// Appended and then rolled back locally; the entry may still commit. Keyed by position because
    /// a re-elected owner may have several batches at one index, in different terms.
    pub unresolved: BTreeMap<Position, WriteBatch>,
    /// Committed, but waiting for the write quorum.
    pub awaiting_quorum: BTreeMap<Index, QuorumWait>,
    /// A leadership transfer is waiting, so no new interactive transaction may begin.
    pub transfer_pending: bool,
    pub schema_gate: SchemaGate,
    pub commit_delay: CommitDelay,
    /// The last request that exceeded [`SHARED_BATCH_TIMEOUT`].
    slow: Option<RequestId>,
    clock: LogClock,
    /// When a write last arrived at an idle writer, started or committed. A transaction that only
    /// takes the lock does not count, because a series of them can starve the queue.
    served: Time,
    /// When a write last timed out in the queue.
    last_expiry: Option<Time>,
}

impl Writer {
    /// Queues `write` behind the others. `is_locked` says whether a transaction holds the lock.
    fn enqueue(&mut self, now: Time, write: ShardRequest, is_locked: bool) {
        let is_idle = self.queue.is_empty() && self.open.is_none() && !is_locked;
        if is_idle && self.last_expiry.is_none_or(|at| now.since(at) > RETRY_GAP_MAX) {
            self.served = now;
        }
        self.queue.push_back(write);
    }

    /// Removes the queued writes whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Time) -> Vec<ShardRequest> {
        let queue = std::mem::take(&mut self.queue);
        let (expired, kept): (Vec<ShardRequest>, Vec<ShardRequest>) =
            queue.into_iter().partition(|write| now >= write.deadline);
        self.queue = kept.into();
        if !expired.is_empty() {
            self.last_expiry = Some(now);
        }
        expired
    }

    /// Records that a write has been started or committed.
    pub(super) fn record_progress(&mut self, now: Time) {
        self.served = now;
    }

    /// How long writes have been pending without any progress.
    pub(super) fn unserved_for(&self, now: Time) -> Duration {
        now.since(self.served)
    }
}

impl Shard {
    /// Queues a request for the write lock.
    pub(super) fn enqueue_write(&mut self, write: ShardRequest) {
        if !self.raft.is_leader() {
            self.fail(write.id, self.not_owner());
        } else if self.writer.queue.len() >= self.limits.queue_max {
            self.fail(write.id, RequestError::Busy);
        } else {
            self.writer.enqueue(self.now, write, self.transactions.is_locked());
        }
    }

    /// Executes queued writes, provided that the engine has been given every entry in the log,
    /// including one from this term.
    pub(super) fn start_batch(&mut self) {
        if self.sealed {
            return self.fail_queued(&self.not_owner());
        }
        if let Some(error) = self.dispute_error() {
            return self.fail_queued(&error);
        }
        let is_unlocked = self.writer.open.is_none()
            && !self.transactions.is_locked()
            && !self.apply_state.is_executing()
            && !self.runs.is_sending();
        if is_unlocked {
            self.writer.clock.lock_released(self.now);
        }
        let idle = self.copy == CopyState::Open
            && !self.are_writes_paused(self.now)
            && !self.trust.holds_writes()
            && !self.restore.is_waiting()
            && !self.defers_writes_for_space()
            && is_unlocked
            && !self.is_running_abandoned_call()
            && !self.runs.is_active()
            && self.apply_state.pending_calls.len() < self.limits.calls_max;
        let complete = self.raft.is_established_leader()
            && self.apply_state.next > self.raft.last_index()
            || self.raft.is_leader() && faults::active(faults::Fault::ExecuteBeforeOwnTerm);
        if self.writer.queue.is_empty() || !idle || !complete || self.raft.is_transferring() {
            return;
        }
        if let Some(error) = self.write_quorum_error() {
            // A new leader may not have heard from all reachable voters yet.
            if self.now.since(self.role_since) < self.limits.grace_period {
                return;
            }
            return self.fail_queued(&error);
        }
        self.refuse_unrecordable_writes();
        if self.writer.queue.is_empty() {
            return;
        }
        // Only writes that can share a batch gain from waiting.
        let shares = |write: &ShardRequest| matches!(write.op, Op::Write | Op::IdempotentWrite(_));
        if self.writer.queue.front().is_some_and(shares)
            && !self.writer.commit_delay.is_over(self.now, self.writer.queue.len())
        {
            return;
        }
        let time = self.log_time();
        let writes = self.take_next_writes(time);
        if writes.is_empty() {
            self.lock_next(time);
        }
        if !writes.is_empty() || self.transactions.is_locked() {
            self.begin_attempt();
            self.writer.clock.lock_taken(self.now, self.limits.session_time_to_live / 10);
        }
        if writes.is_empty() {
            return;
        }
        self.writer.record_progress(self.now);
        let batch =
            self.writer.schema_gate.filter_batch(&writes, self.policy.ddl_refusal.as_deref());
        let (term, limits) = (self.raft.term(), self.sql_limits(&writes));
        let pending = PendingEngineCall::Execute { writes, term, time };
        self.submit(pending, EngineCallKind::Execute(batch, limits));
    }

    /// The limits for a batch.
    fn sql_limits(&self, writes: &[ShardRequest]) -> SqlLimits {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let defaults = self.base_sql_limits();
        let time_ms = ms(match writes {
            [_] => self.limits.statement_timeout,
            _ => self.limits.statement_timeout.min(SHARED_BATCH_TIMEOUT),
        });
        let batch_ms = ms(self.limits.batch_time);
        SqlLimits { time_ms, batch_ms, ..defaults }
    }

    /// The rights and size limits of every transaction.
    pub(super) fn base_sql_limits(&self) -> SqlLimits {
        let (defaults, cap) = (SqlLimits::default(), self.limits.transaction_bytes_max);
        let entry_bytes = self.limits.entry_bytes_max;
        let effect_bytes = usize::try_from(cap).map_or(entry_bytes, |cap| cap.min(entry_bytes));
        SqlLimits {
            rights: self.policy.rights(),
            effect_bytes,
            spool_bytes: cap,
            measures_footprint: self.admission.needs_footprints(),
            ..defaults
        }
    }

    /// The leader's log time in milliseconds.
    pub(super) fn log_time(&mut self) -> u64 {
        self.writer.clock.read(self.now, self.raft.term(), self.sessions.time())
    }

    /// Takes the next batch from the queue. The batch ends before an interactive transaction, and
    /// an indivisible transaction runs alone because it may be slow. Requests that have already run
    /// are answered from their session. A duplicate within the batch stays queued.
    fn take_next_writes(&mut self, time: u64) -> Vec<ShardRequest> {
        let (mut picked, mut deferred) = (Vec::new(), VecDeque::new());
        let (mut claimed, mut opens) = (BTreeSet::new(), 0);
        let slow = self.writer.slow;
        let alone =
            |write: &ShardRequest| write.transaction.is_indivisible() || slow == Some(write.id);
        let batch_max = if self.admission.runs_singly() { 1 } else { self.limits.batch_max };
        while picked.len() < batch_max
            && !picked.last().is_some_and(alone)
            && let Some(write) =
                self.writer.queue.pop_front_if(|write| picked.is_empty() || !alone(write))
        {
            match write.op {
                Op::Write => picked.push(write),
                Op::OpenSession if opens > usize::from(u8::MAX) => deferred.push_back(write),
                Op::OpenSession => {
                    opens += 1;
                    picked.push(write);
                }
                Op::IdempotentWrite(key) => {
                    if self.is_new_request(&write, time) {
                        let first = claimed.insert((key.session, key.sequence));
                        if first || faults::active(faults::Fault::OpenDuplicateExecuted) {
                            picked.push(write);
                        } else {
                            sometimes!(DuplicateInBatch);
                            deferred.push_back(write);
                        }
                    }
                }
                Op::Commit(txn, ..) => self.commit_ended(&write, txn, time),
                // The others take the lock for an interactive transaction.
                _ => {
                    self.writer.queue.push_front(write);
                    break;
                }
            }
        }
        deferred.append(&mut self.writer.queue);
        self.writer.queue = deferred;
        picked
    }

    /// Returns true if the request has not run yet according to its session. Otherwise answers it.
    pub(super) fn is_new_request(&mut self, write: &ShardRequest, time: u64) -> bool {
        let Some(key) = write.op.idempotency_key() else { return true };
        match self.sessions.deduplicate(key, time, &self.limits) {
            DedupResult::New => return true,
            DedupResult::Duplicate(at, outcome) => {
                sometimes!(SessionReplayed);
                self.on_batch_committed(WriteBatch::single(at, write, outcome));
            }
            DedupResult::Refused(error) => self.fail(write.id, error),
            DedupResult::Expired => {
                sometimes!(SessionExpired);
                let outcome = WriteOutcome::Refused(RequestError::SessionExpired);
                let batch = WriteBatch::single(self.apply_state.position, write, outcome);
                self.confirm_leadership_for(batch);
            }
        }
        false
    }

    /// Fails waiting requests if this leader's copy is unusable and no peer could take over.
    pub(super) fn fail_requests_if_broken(&mut self) {
        let reason = self.broken().or(self.write_fault());
        let Some(reason) = reason.map(ToString::to_string) else { return };
        let given_up = self.unwritable_since.is_some_and(|since| {
            self.now.since(since) >= self.limits.grace_period * 2 && !self.raft.is_transferring()
        });
        if given_up {
            let error = match self.broken() {
                Some(_) => RequestError::CopyUnusable(reason),
                None => RequestError::Unavailable(reason),
            };
            self.fail_queued(&error);
            self.reads.take_waiting().into_iter().for_each(|id| self.fail_read(id, error.clone()));
            if self.apply_state.stalled {
                self.fail_executing(&error);
            }
        }
    }

    /// Returns an error if too few voters are reachable for the write quorum. Writes that could not
    /// be acknowledged are not run.
    pub(super) fn write_quorum_error(&self) -> Option<RequestError> {
        let membership = self.raft.membership();
        let voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        let active = |node: &NodeId| self.raft.is_active(self.now, *node);
        for voter_set in voter_sets {
            let mut voters = voter_set.voters.len();
            if faults::active(faults::Fault::WriteQuorumOfLiveVoters) {
                voters = voter_set.voters.iter().filter(|v| active(v)).count();
            }
            let needed = self.policy.write_quorum.copies(voters);
            if voter_set.voters.iter().filter(|v| active(v)).count() < needed {
                let missing = voter_set.voters.iter().filter(|v| !active(v)).copied().collect();
                return Some(RequestError::NoQuorum { missing, needed, voters });
            }
        }
        None
    }

    /// Proposes the effects of an executed batch, or rolls it back.
    pub(super) fn on_executed(&mut self, executed: ExecuteResult) {
        let Some(PendingEngineCall::Execute { mut writes, term, time }) =
            self.apply_state.pending_calls.pop_front()
        else {
            unreachable!("engine responses arrive in call order");
        };
        let cancelled = writes.is_empty();
        let ExecuteResult { mut outcomes, effects, spooled, footprint } = executed;
        self.writer.schema_gate.merge_errors(&writes, &mut outcomes);
        let timed_out = |outcome: &mut Outcome| {
            outcome.error().is_some_and(|error| error.kind == SqlErrorKind::Timeout)
        };
        if writes.len() > 1 && outcomes.pop_if(timed_out).is_some() {
            self.writer.slow = writes.get(outcomes.len()).map(|write| write.id);
        }
        let taken = outcomes.len().min(writes.len());
        self.requeue(writes.split_off(taken));
        let deposed = term != self.raft.term() || !self.raft.is_leader();
        sometimes!(deposed, DeposedWhileRunning);
        if deposed || cancelled {
            // Nothing was appended, so the current leader can safely run the writes again.
            self.rollback_if(!effects.is_empty());
            self.requeue(writes);
            if !self.raft.is_leader() {
                self.fail_waiting_requests();
            }
            return;
        }
        let bytes = effects.len() as u64 + spooled;
        let batch = ExecutedBatch { writes, outcomes, time, bytes, answered: BTreeSet::new() };
        self.admit(batch, effects, footprint);
    }

    /// Proposes the entry that `encode` builds for an executed batch, or rolls the batch back.
    pub(super) fn propose_batch(
        &mut self,
        batch: ExecutedBatch,
        encode: impl FnOnce(Option<Stamp>, &SessionRecords) -> Bytes,
    ) {
        let bytes = batch.bytes;
        let ran: Vec<(&ShardRequest, &Outcome)> =
            batch.writes.iter().zip(&batch.outcomes).collect();
        let mut records = self.sessions.records(batch.time, &self.limits, &ran);
        records.evicted = self.sessions.evictions(&records, self.limits.sessions_max);
        sometimes!(!records.evicted.is_empty(), SessionEvicted);
        let has_changes = bytes > 0 || !records.is_empty();
        let proposed = has_changes.then(|| self.raft.propose(encode(self.commit_time(), &records)));
        let at = match proposed {
            None => self.apply_state.position,
            Some(Ok((index, term))) => Position { index, term },
            Some(Err(ProposeError::NotLeader | ProposeError::Transferring)) => {
                self.rollback_if(bytes > 0);
                let writes = self.unanswered_writes(batch);
                self.requeue(writes);
                return;
            }
            Some(Err(ProposeError::Busy | ProposeError::TooLarge)) => {
                self.rollback_if(bytes > 0);
                for write in self.unanswered_writes(batch) {
                    self.record_rolled_back(&write);
                    let error = match write.op {
                        Op::Commit(txn, ..) => self.ended_transaction_error(txn, &write.op),
                        _ => RequestError::Busy,
                    };
                    self.fail(write.id, error);
                }
                return;
            }
        };
        let ExecutedBatch { writes, outcomes, answered, .. } = batch;
        for (write, outcome) in writes.iter().zip(&outcomes) {
            if let Op::Commit(id, ..) = write.op {
                self.transactions.record_commit(&self.limits, id, (outcome, at));
            }
        }
        let mut results = results(&writes, outcomes, || self.owner_only_error());
        results.retain(|result| !answered.contains(&result.id));
        let mut batch = WriteBatch { at, results, bytes, records };
        if !has_changes {
            self.confirm_leadership_for(batch);
            return;
        }
        if faults::active(faults::Fault::ReplyBeforeCommit) {
            let results = std::mem::take(&mut batch.results);
            self.acknowledge(at, results);
        }
        self.writer.commit_delay.on_proposed(self.now);
        self.writer.open = Some(batch);
    }

    /// The writes of a rolled-back batch that still need a reply.
    pub(super) fn unanswered_writes(&mut self, batch: ExecutedBatch) -> Vec<ShardRequest> {
        let (answered, unanswered): (Vec<ShardRequest>, Vec<ShardRequest>) =
            batch.writes.into_iter().partition(|write| batch.answered.contains(&write.id));
        answered.iter().for_each(|write| self.record_rolled_back(write));
        unanswered
    }

    /// Returns writes that were not appended to the head of the queue.
    pub(super) fn requeue(&mut self, writes: Vec<ShardRequest>) {
        for write in writes.into_iter().rev() {
            self.record_rolled_back(&write);
            self.writer.queue.push_front(write);
        }
    }

    pub(super) fn rollback_if(&mut self, open: bool) {
        if open {
            self.submit(PendingEngineCall::Rollback, EngineCallKind::Rollback);
        }
    }

    /// Rolls back the open transaction because its entry may not commit. If the entry commits after
    /// all, it is applied from the log like any other.
    pub(super) fn rollback_open(&mut self) {
        if !faults::active(faults::Fault::InteractiveSurvivesTerm) {
            sometimes!(self.transactions.is_locked(), InteractiveAbortedByTerm);
            self.abort_locked(Failover::OwnerChanged);
        }
        let aborted = self.abort_outgoing_run();
        self.rollback_if(aborted.is_some());
        self.requeue(aborted.unwrap_or_default());
        if faults::active(faults::Fault::OpenBatchSurvivesTerm) {
            return;
        }
        if let Some(batch) = self.writer.open.take() {
            sometimes!(OpenBatchRolledBack);
            self.rollback_if(batch.is_open());
            self.replay_own_run();
            self.mark_unresolved(batch);
        }
    }

    /// Keeps a batch whose entry is in the log until that entry is committed or overwritten.
    pub(super) fn mark_unresolved(&mut self, batch: WriteBatch) {
        self.writer.unresolved.insert(batch.at, batch);
    }
}

/// Pairs each write with its outcome. Owner-only errors are replaced by `owner_only_error`, which
/// is not final because the static owner may still run the request.
fn results(
    writes: &[ShardRequest],
    outcomes: Vec<Outcome>,
    owner_only_error: impl Fn() -> RequestError,
) -> Vec<ExecutedWrite> {
    let mut opened = 0..=u8::MAX;
    let pair = |(write, outcome): (&ShardRequest, Outcome)| {
        let result = match outcome.error() {
            // `take_next_writes` admits at most 256 session openings per batch.
            None if write.op == Op::OpenSession => {
                WriteOutcome::Session(opened.next().unwrap_or_default())
            }
            Some(error) if error.kind == SqlErrorKind::OwnerOnly => {
                WriteOutcome::Refused(owner_only_error())
            }
            _ => WriteOutcome::Executed(outcome),
        };
        ExecutedWrite { id: write.id, deadline: write.deadline, outcome: result }
    };
    writes.iter().zip(outcomes).map(pair).collect()
}
