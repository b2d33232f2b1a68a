//! Takes batches from the queue, executes them and proposes their effects.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::{ExecutedBatch, ExecutingBatch, UPKEEP_REQUEST, Writer, WriterAction, WriterContext};
use crate::api::{EngineCallKind, ShardRequest, WriteOutcome};
use crate::batch::{ExecutedWrite, WriteBatch};
use crate::copy::PendingEngineCall;
use crate::entry::{self, Author, Labels};
use crate::environment::{not_owner, write_quorum_error};
use crate::session::DedupResult;
use crate::types::SessionRecords;
use quorate_engine::{ExecuteResult, SqlLimits};
use quorate_raft::ProposeError;
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_sql::{Op, Outcome, Position, RequestError, SqlErrorKind};

/// A transaction that runs for longer than this in a batch with others is interrupted and run again
/// alone, so that it does not keep them waiting past their deadlines.
const SHARED_BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the followers may have to wait for news of a commit, if the entry of another write will
/// bring it. Transactions that take turns commit a few milliseconds apart, and a round of messages
/// for each commit would take a tenth of their throughput.
const NEXT_ENTRY_WAIT: Duration = Duration::from_millis(20);

impl Writer {
    /// Executes queued writes, provided that the engine has been given every entry in the log,
    /// including one from this term. If no batch is at the head of the queue, returns the log time
    /// at which an interactive transaction may have the writer instead.
    pub(crate) fn start_batch(&mut self, cx: &mut WriterContext) -> Option<u64> {
        self.keep_up_feed(cx);
        if !self.prepare_start(cx) {
            return None;
        }
        let time = self.log_time(cx);
        let writes = self.take_next_writes(cx, time);
        if writes.is_empty() {
            return Some(time);
        }
        self.begin_attempt(cx);
        self.on_lock_taken(cx);
        self.served = cx.env.now;
        let batch = self.schema_gate.filter_batch(&writes, cx.env.policy.ddl_refusal.as_deref());
        let call = EngineCallKind::Execute(batch, self.sql_limits(cx, &writes));
        self.execute(cx, writes, time, call);
        None
    }

    /// Submits `call`, which executes or finishes `writes` at log time `time`.
    pub(super) fn execute(
        &mut self,
        cx: &mut WriterContext,
        writes: Vec<ShardRequest>,
        time: u64,
        call: EngineCallKind,
    ) {
        assert!(!self.is_executing() && !self.is_replicating(), "one batch runs at a time");
        self.executing =
            Some(ExecutingBatch { writes, failed: Vec::new(), term: cx.raft.term(), time });
        cx.copy.submit(PendingEngineCall::Execute, call);
    }

    /// Records that a batch or an interactive transaction has taken the write lock.
    pub(crate) fn on_lock_taken(&mut self, cx: &mut WriterContext) {
        // However long the lock is held, it costs a session at most a tenth of its time to live.
        self.clock.lock_taken(cx.env.now, cx.env.limits.session_time_to_live / 10);
    }

    /// The error for all writes that have not started, if none can.
    pub(super) fn refusal(&self, cx: &WriterContext) -> Option<RequestError> {
        if cx.env.sealed || !cx.raft.is_leader() {
            return Some(not_owner(cx.raft));
        }
        // A new leader may not have heard from all reachable voters yet.
        let knows_voters = self.may_start_writes(cx) && !cx.env.is_new_leader(cx.raft);
        let no_quorum =
            || knows_voters.then(|| write_quorum_error(cx.raft, &cx.env.policy, cx.env.now))?;
        let unusable = || cx.handover.unusable_error(cx.raft, cx.env, cx.copy);
        cx.copy.dispute_error().or_else(unusable).or_else(no_quorum)
    }

    /// Fails the queued writes that cannot be run. Returns true if the others may start now.
    fn prepare_start(&mut self, cx: &mut WriterContext) -> bool {
        if cx.env.sealed {
            self.fail_queued(&not_owner(cx.raft));
            return false;
        }
        if let Some(error) = cx.copy.dispute_error() {
            self.fail_queued(&error);
            return false;
        }
        if !self.is_engine_free(cx.transactions) {
            return false;
        }
        if !cx.transactions.is_locked() {
            self.clock.lock_released(cx.env.now);
        }
        // A restore waits for the holder of the lock and for commits, which need the writer to finish.
        if self.queue.is_empty() || self.is_restore_waiting() && !cx.transactions.is_writing() {
            return false;
        }
        let idle = !self.is_running_abandoned_call(cx.copy, cx.transactions)
            && !self.has_run(cx.copy)
            && !cx.raft.is_backlogged()
            && cx.copy.accepts_call(cx.env);
        if !idle || !self.may_start_writes(cx) || !cx.copy.has_submitted(cx.raft.last_index()) {
            return false;
        }
        if let Some(error) = write_quorum_error(cx.raft, &cx.env.policy, cx.env.now) {
            // A new leader may not have heard from all reachable voters yet.
            if !cx.env.is_new_leader(cx.raft) {
                self.fail_queued(&error);
            }
            return false;
        }
        if self.overdue.is_some() {
            return false;
        }
        self.refuse_unrecordable_writes(cx);
        // Later writes join the queue of the lock table, and not this batch.
        if cx.transactions.waiters() > 0 {
            return self.gathers_until(cx.transactions).is_none_or(|until| cx.env.now >= until);
        }
        // Only writes that can share a batch gain from waiting.
        let shares = |write: &ShardRequest| {
            matches!(write.op, Op::Write | Op::IdempotentWrite(_)) || write.commits_journal()
        };
        self.queue.front().is_some_and(|first| {
            !shares(first) || self.commit_delay.is_over(cx.env.now, self.queue.len())
        })
    }

    /// Whether this replica owns the shard, and nothing but earlier writes keeps it from starting
    /// another.
    pub(super) fn may_start_writes(&self, cx: &WriterContext) -> bool {
        cx.raft.is_established_leader()
            && !cx.raft.is_transferring()
            && cx.copy.is_open()
            && !cx.env.policy.awaits_start
            && !cx.handover.are_writes_paused(cx.env.now)
            && !cx.copy.holds_writes(cx.raft)
            && !self.defers_writes_for_space(cx)
    }

    /// The limits for a batch.
    fn sql_limits(&self, cx: &WriterContext, writes: &[ShardRequest]) -> SqlLimits {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let base = self.base_sql_limits(cx);
        let time_ms = match writes {
            [_] => base.time_ms,
            _ => base.time_ms.min(ms(SHARED_BATCH_TIMEOUT)),
        };
        // The feed keeps its events until reclaiming space has failed to make room for them.
        let reuse_room_bytes =
            if self.admission.is_last_attempt() { base.reuse_room_bytes } else { u64::MAX };
        SqlLimits { time_ms, batch_ms: ms(cx.env.limits.batch_time), reuse_room_bytes, ..base }
    }

    /// The rights and limits of a transaction that has the engine's writer to itself.
    pub(super) fn base_sql_limits(&self, cx: &WriterContext) -> SqlLimits {
        let measures_footprint = cx.env.disks.needs_footprints();
        let [room_bytes, reuse_room_bytes] =
            [true, false].map(|enlarges| self.room_for_feed(cx.raft, cx.env, enlarges));
        let limits = cx.env.limits.sql_limits(&cx.env.policy, cx.raft.term());
        SqlLimits { measures_footprint, room_bytes, reuse_room_bytes, ..limits }
    }

    /// The leader's log time in milliseconds.
    pub(super) fn log_time(&mut self, cx: &mut WriterContext) -> u64 {
        self.clock.read(cx.env.now, cx.raft.term(), cx.copy.sessions().time())
    }

    /// Takes the next batch from the queue. The batch ends before an interactive transaction, and
    /// an indivisible transaction runs alone because it may be slow. Requests that have already run
    /// are answered from their session. A duplicate within the batch stays queued.
    fn take_next_writes(&mut self, cx: &mut WriterContext, time: u64) -> Vec<ShardRequest> {
        let (mut picked, mut deferred) = (Vec::new(), VecDeque::new());
        let (mut claimed, mut opens) = (BTreeSet::new(), 0);
        let slow = self.slow;
        let alone = |write: &ShardRequest| {
            write.transaction.is_indivisible()
                || slow == Some(write.id)
                || write.id == UPKEEP_REQUEST
        };
        let batch_max = if self.admission.runs_singly() { 1 } else { cx.env.limits.batch_max };
        while picked.len() < batch_max
            && !picked.last().is_some_and(alone)
            && let Some(write) = self.queue.pop_front_if(|write| picked.is_empty() || !alone(write))
        {
            match write.op {
                Op::Write => picked.push(write),
                Op::Lookup(_) => {
                    if self.is_new_request(cx, &write, time) {
                        self.fail(write.id, RequestError::crashed_twice(false));
                    }
                }
                Op::OpenSession if opens > usize::from(u8::MAX) => deferred.push_back(write),
                Op::OpenSession => {
                    opens += 1;
                    picked.push(write);
                }
                // The outcome of the first commit is known once this batch has run.
                Op::Commit(txn, ..)
                    if !write.commits_journal() && cx.transactions.is_committing(txn) =>
                {
                    deferred.push_back(write);
                }
                Op::Commit(txn, ..) if !write.commits_journal() => {
                    self.commit_ended(cx, &write, txn, time);
                }
                Op::IdempotentWrite(_) | Op::Commit(..) => {
                    let is_admitted = match write.op.transaction() {
                        Some(txn) => self.admit_commit(cx, (txn, &write), time),
                        None => self.is_new_request(cx, &write, time),
                    };
                    if !is_admitted {
                        continue;
                    }
                    let key = write.op.idempotency_key();
                    if key.is_none_or(|key| claimed.insert((key.session, key.sequence))) {
                        picked.push(write);
                    } else {
                        sometimes!(DuplicateInBatch);
                        deferred.push_back(write);
                    }
                }
                // The others want the writer for an interactive transaction.
                _ => {
                    self.queue.push_front(write);
                    break;
                }
            }
        }
        deferred.append(&mut self.queue);
        self.queue = deferred;
        picked
    }

    /// Returns true if the request has not run yet according to its session. Otherwise answers it.
    pub(super) fn is_new_request(
        &mut self,
        cx: &mut WriterContext,
        write: &ShardRequest,
        time: u64,
    ) -> bool {
        let Some(key) = write.op.idempotency_key() else { return true };
        match cx.copy.sessions().deduplicate((key, write.transaction.user()), time, &cx.env.limits)
        {
            DedupResult::New => return true,
            DedupResult::Duplicate(at, outcome) => {
                sometimes!(SessionReplayed);
                self.on_batch_committed(cx, WriteBatch::single(at, write, outcome));
            }
            DedupResult::Refused(error) => self.fail(write.id, error),
            DedupResult::Expired => {
                sometimes!(SessionExpired);
                let outcome = WriteOutcome::Refused(RequestError::SessionExpired);
                let batch = WriteBatch::single(cx.copy.position(), write, outcome);
                self.actions.push_back(WriterAction::Confirm(batch));
            }
        }
        false
    }

    /// Proposes the effects of an executed batch, or rolls it back.
    pub(crate) fn on_executed(&mut self, cx: &mut WriterContext, executed: ExecuteResult) {
        cx.copy.complete(PendingEngineCall::Execute);
        let Some(ExecutingBatch { mut writes, term, time, .. }) = self.executing.take() else {
            unreachable!("an execute call belongs to a batch");
        };
        let cancelled = writes.is_empty();
        let ExecuteResult { mut outcomes, effects, ends, spooled, footprint } = executed;
        self.schema_gate.merge_errors(&writes, &mut outcomes);
        let timed_out = |outcome: &mut Outcome| {
            outcome.error().is_some_and(|error| error.kind == SqlErrorKind::Timeout)
        };
        if writes.len() > 1 && outcomes.pop_if(timed_out).is_some() {
            self.slow = writes.get(outcomes.len()).map(|write| write.id);
        }
        let taken = outcomes.len().min(writes.len());
        self.requeue(cx, writes.split_off(taken));
        let deposed = term != cx.raft.term() || !cx.raft.is_leader();
        sometimes!(deposed, DeposedWhileRunning);
        if deposed || cancelled {
            // Nothing was appended, so the current leader can safely run the writes again.
            cx.copy.rollback_if(!effects.is_empty());
            self.requeue(cx, writes);
            return;
        }
        let bytes = effects.len() as u64 + spooled;
        let batch =
            ExecutedBatch { writes, outcomes, ends, time, bytes, answered: BTreeSet::new() };
        self.admit(cx, batch, effects, footprint);
    }

    /// Proposes the entry that `encode` builds for an executed batch, or rolls the batch back.
    pub(super) fn propose_batch(
        &mut self,
        cx: &mut WriterContext,
        batch: ExecutedBatch,
        encode: impl FnOnce(Labels, &SessionRecords) -> Bytes,
    ) {
        assert!(self.is_engine_free(cx.transactions), "nothing runs between a batch and its entry");
        let bytes = batch.bytes;
        let ran: Vec<(&ShardRequest, &Outcome)> =
            batch.writes.iter().zip(&batch.outcomes).collect();
        let mut records = cx.copy.sessions().records(batch.time, &cx.env.limits, &ran);
        records.evicted = cx.copy.sessions().evictions(&records, cx.env.limits.sessions_max);
        sometimes!(!records.evicted.is_empty(), SessionEvicted);
        let has_changes = bytes > 0 || !records.is_empty();
        let mut labels = Labels::from(cx.env.wall);
        if labels.time.is_some() && cx.env.policy.has_authors && bytes > 0 {
            labels.authors = batch.authors();
        }
        let proposed = has_changes.then(|| cx.raft.propose(encode(labels, &records)));
        let at = match proposed {
            None => cx.copy.position(),
            Some(Ok((index, term))) => Position { index, term },
            Some(Err(ProposeError::NotLeader | ProposeError::Transferring)) => {
                cx.copy.rollback_if(bytes > 0);
                let writes = self.unanswered_writes(cx, batch);
                self.requeue(cx, writes);
                return;
            }
            Some(Err(ProposeError::Busy | ProposeError::TooLarge)) => {
                cx.copy.rollback_if(bytes > 0);
                for write in self.unanswered_writes(cx, batch) {
                    self.record_rolled_back(cx, &write);
                    let error = match write.op {
                        Op::Commit(txn, ..) => cx.transactions.ended_error(cx.raft, txn, &write.op),
                        _ => RequestError::Busy,
                    };
                    self.fail(write.id, error);
                }
                return;
            }
        };
        let ExecutedBatch { writes, outcomes, answered, .. } = batch;
        for (write, outcome) in writes.iter().zip(&outcomes) {
            cx.transactions.record_write(cx.env, write, (outcome, at));
        }
        let mut results = results(&writes, outcomes, || self.owner_only_error(cx.raft, cx.env));
        results.retain(|result| !answered.contains(&result.id));
        let batch = WriteBatch { at, results, bytes, records };
        if !has_changes {
            self.actions.push_back(WriterAction::Confirm(batch));
            return;
        }
        self.commit_delay.on_proposed(cx.env.now);
        self.open = Some(batch);
    }

    /// Commits the open batch in SQLite and acknowledges it. The Raft commit is what counts: if the
    /// SQLite commit fails, the copy is reopened and applies the entry from the log.
    pub(crate) fn commit_open(&mut self, cx: &mut WriterContext) {
        let Some(batch) = self.open.take() else { unreachable!("only an open batch commits") };
        assert!(batch.at.index <= cx.raft.commit(), "the log commits before the copy does");
        self.served = cx.env.now;
        cx.copy.commit_own(&batch);
        if !self.queue.is_empty() || cx.transactions.waiters() > 0 {
            cx.raft.postpone_commit_announcement(cx.env.now + NEXT_ENTRY_WAIT);
        }
        let expected = (batch.results.len() + self.queue.len()).min(cx.env.limits.batch_max);
        self.commit_delay.on_committed(cx.env.now, expected);
        self.on_batch_committed(cx, batch);
    }

    /// The writes of a rolled-back batch that still need a reply.
    pub(super) fn unanswered_writes(
        &mut self,
        cx: &mut WriterContext,
        batch: ExecutedBatch,
    ) -> Vec<ShardRequest> {
        let (answered, unanswered): (Vec<ShardRequest>, Vec<ShardRequest>) =
            batch.writes.into_iter().partition(|write| batch.answered.contains(&write.id));
        answered.iter().for_each(|write| self.record_rolled_back(cx, write));
        unanswered
    }

    /// Advances the copy's position to at least `index` by proposing an empty batch, if necessary.
    ///
    /// A peer that cannot get the entries up to `index` from any log needs a copy at that position.
    /// If the last of those entries have no content (membership changes, for example), no copy
    /// reaches the position until something else is written.
    pub(crate) fn advance_copy_position(&mut self, cx: &mut WriterContext, index: Index) {
        let (applied, copy_index) = (cx.copy.applied(), cx.copy.position().index);
        let idle = self.open.is_none() && !cx.transactions.is_locked() && !self.is_sending();
        let caught_up = applied == cx.raft.last_index() && cx.copy.is_open() && idle;
        if caught_up && copy_index < index && index <= applied && cx.raft.is_established_leader() {
            sometimes!(UnreadableEntrySkipped);
            let empty_batch = entry::encode(cx.env.wall, &SessionRecords::default(), &[]);
            // If the proposal fails, the peer will ask again.
            let _proposed = cx.raft.propose(empty_batch);
        }
    }
}

impl ExecutedBatch {
    /// The transactions that have effects. Empty if the engine has not told them apart.
    fn authors(&self) -> Vec<Author> {
        let whole = [self.bytes];
        let ends = if self.writes.len() == 1 { &whole[..] } else { &self.ends };
        let mut start = 0;
        let author = |(write, end): (&ShardRequest, &u64)| {
            let user = || write.transaction.caller.as_ref().map(|it| it.name().to_owned());
            (std::mem::replace(&mut start, *end) < *end).then(|| Author { end: *end, user: user() })
        };
        self.writes.iter().zip(ends).filter_map(author).collect()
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
