//! Makes concurrent transactions wait for each other's [claims](super::claims).
//!
//! The rows that a step reads and changes are known only once it has run. If it needs claims that are taken,
//! or that another transaction has committed under since the snapshot, its result is withheld. Once
//! it has the claims, the journal and the step are repeated on a new snapshot.
//!
//! Between two transactions that have written, a claim acts as the write lock does: its holder may idle
//! as long, and the waiter fails with `Busy` when its time is up, instead of causing a conflict. A
//! transaction that has not written may never do so, and neither waits nor delays others for long.

use std::hash::Hash as _;

use super::claims::{Blocked, Purpose};
use super::profiles::{Prediction, shape_of};
use super::table::{Hold, Running, Stage, TransactionContext, Transactions};
use crate::api::{ShardLimits, ShardRequest};
use quorate_engine::{Fingerprint, PrivateStep, SnapshotKey};
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{Op, Position, RequestError, Statements, TransactionId, Value};

/// A step is repeated at most this often. Each repetition may change other rows.
const REPETITIONS_MAX: u8 = 3;
/// A larger query gets no claim, because hashing it would delay the node.
const QUERY_BYTES_MAX: usize = 16 * 1024;
/// A transaction that holds this many claims takes none for further rows that it reads.
const CLAIMS_MAX: usize = 8 * Fingerprint::ROWS_MAX;

/// An execution of a step whose result has been withheld.
#[derive(Debug)]
pub(super) struct Attempt {
    pub at: Position,
    pub step: PrivateStep,
    /// The claims that it needs.
    keys: Vec<Fingerprint>,
    /// The index that the next snapshot must include.
    pub needed: Index,
    /// During the repetition: the workspace of this execution, if it has no changes. The transaction
    /// returns to it if its journal does not repeat, because it may never write.
    pub workspace: Option<SnapshotKey>,
    repetitions_left: u8,
}

/// Identifies a query by its text and arguments.
fn query_key(step: &Statements) -> Fingerprint {
    Fingerprint::build(|hasher| {
        for statement in step.statements() {
            statement.sql.hash(hasher);
            for value in statement.args.iter().chain(statement.named.iter().map(|(_, it)| it)) {
                match value {
                    Value::Null => 0_u8.hash(hasher),
                    Value::Integer(integer) => integer.hash(hasher),
                    Value::Real(real) => real.to_bits().hash(hasher),
                    Value::Text(text) => text.hash(hasher),
                    Value::Blob(blob) | Value::RawText(blob) => blob.hash(hasher),
                }
            }
        }
    })
}

impl Transactions {
    /// Answers a step that has run in the workspace, unless it has to wait and run again.
    pub(super) fn accept_or_wait(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        (request, earlier): (ShardRequest, Option<Box<Attempt>>),
        (at, step): (Position, PrivateStep),
    ) {
        if let Some(earlier) = earlier.as_ref().filter(|earlier| earlier.needed > earlier.at.index)
        {
            let (shape, has_helped) =
                (shape_of(&request.transaction), earlier.step.digest != step.digest);
            self.profiles.record_wait(shape, has_helped, cx.limits.profiles_max);
        }
        let repetitions_left = earlier.map_or(REPETITIONS_MAX, |it| it.repetitions_left);
        let keys = self.keys_of(id, &request.transaction, &step);
        if keys.is_empty() || repetitions_left == 0 {
            return self.accept(cx, id, request, (at, step));
        }
        let acquired = self.acquire(cx, id, &keys, Purpose::Observe);
        if self.hold(id) == Some(Hold::Yielding) {
            // Its workspace has every change so far, including those of the pending commits.
            let has_claims = acquired.is_ok() || self.claims.awaits_only_commits(id);
            self.claims.stop_waiting(id);
            if has_claims {
                self.ends.hold(id, &step.touched.taken_ends);
                return self.accept(cx, id, request, (at, step));
            }
            // The holder of those claims may need the lock to commit.
            self.lock = None;
            return self.restart(id, request);
        }
        if acquired.is_ok_and(|changed| changed <= at.index)
            && self.try_to_hold_ends(cx, id, (&step.touched.taken_ends, at))
        {
            return self.accept(cx, id, request, (at, step));
        }
        let is_writer = self.private_mut(id).is_some_and(|private| private.is_writer());
        let until = self.wait_limit(cx, id, &request, is_writer || step.result.changed);
        if step.result.changed {
            self.close_workspace(id);
        }
        let attempt =
            Attempt { at, step, keys, needed: Index::ZERO, workspace: None, repetitions_left };
        let (stage, attempt) = (Stage::Claiming(until), Some(Box::new(attempt)));
        self.set_running(id, Running { request, stage, attempt });
        self.counters.waits += u64::from(acquired.is_err());
        self.on_claims(cx, id, acquired);
    }

    /// The number of transactions that wait for claims.
    pub(crate) fn claim_waiters(&self) -> usize {
        self.claims.waiters()
    }

    /// The claims that protect the result of a step.
    fn keys_of(&self, id: TransactionId, step: &Statements, ran: &PrivateStep) -> Vec<Fingerprint> {
        let Some(private) = self.open.get(&id).and_then(|open| open.private()) else {
            return Vec::new();
        };
        let mut results = ran.result.outcome.result.iter().flatten();
        let observes = results.any(|rows| !rows.columns.is_empty() && rows.description.is_none());
        let may_write = ran.result.changed || private.prediction != Prediction::Reader;
        let may_wait = private.is_concurrent
            && !private.is_incomplete
            && self.hold(id).is_none_or(|hold| hold == Hold::Yielding);
        if !may_wait {
            return Vec::new();
        }
        let mut keys = [&ran.touched.taken_ends[..], &ran.touched.inserted].concat();
        if observes && may_write && !self.profiles.waits_in_vain(step) {
            let is_small_query = step.is_query() && step.bytes() <= QUERY_BYTES_MAX;
            keys.extend(private.rows.iter().chain(&ran.touched.rows));
            keys.extend(is_small_query.then(|| query_key(step)));
            // Claims are exclusive, so transactions that mostly read would wait for each other whenever
            // their queries overlap. Test: `transactions_that_mostly_read_claim_no_rows`.
            if (ran.result.changed || self.often_writes(id)) && self.claims.count(id) < CLAIMS_MAX {
                keys.extend(&ran.touched.read);
            }
        }
        keys
    }

    /// Whether transactions like `id` often write, judging by its first statement.
    fn often_writes(&self, id: TransactionId) -> bool {
        let Some(private) = self.open.get(&id).and_then(|open| open.private()) else {
            return false;
        };
        private.first.is_some_and(|first| self.profiles.often_writes(first, private.has_rows))
    }

    /// When a request that begins to wait for claims now goes ahead without them.
    pub(super) fn wait_limit(
        &self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
        is_writer: bool,
    ) -> Time {
        // The other half of the remaining time is left for running the request.
        let half = request.deadline.since(cx.now) / 2;
        let patience = match is_writer {
            true => half,
            false if self.often_writes(id) => cx.limits.writer_patience(),
            false => cx.limits.reader_patience(),
        };
        cx.now + half.min(patience)
    }

    /// When the claims of `holder` lapse unless it sends a request. `None` while it runs one.
    pub(super) fn claims_lapse_at(
        &self,
        limits: &ShardLimits,
        holder: TransactionId,
    ) -> Option<Time> {
        let open = self.open.get(&holder).filter(|open| open.is_idle())?;
        Some(match open.has_written() {
            true => open.idle_since + Self::writer_idle_max(limits, open),
            false => open.idle_since + limits.reader_patience(),
        })
    }

    /// When the request with which `id` waits for claims fails, if it waits as for the lock.
    pub(super) fn busy_at(&self, id: TransactionId) -> Option<Time> {
        let waiter = self.open.get(&id)?;
        // Any other obstacle is a commit.
        let holder = self.claims.awaited_by(id).and_then(|holder| self.open.get(&holder));
        if !waiter.has_written() || holder.is_some_and(|holder| !holder.has_written()) {
            return None;
        }
        let ShardRequest { transaction, arrived, deadline, .. } = &waiter.running.as_ref()?.request;
        let time_max = deadline.since(*arrived);
        Some(*arrived + transaction.busy_timeout.map_or(time_max, |busy| busy.min(time_max)))
    }

    pub(super) fn acquire(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        keys: &[Fingerprint],
        purpose: Purpose,
    ) -> Result<Index, Blocked> {
        let mut claims = std::mem::take(&mut self.claims);
        let is_active =
            |holder| self.claims_lapse_at(cx.limits, holder).is_none_or(|at| cx.now < at);
        let acquired = claims.acquire(id, keys, purpose, is_active);
        self.claims = claims;
        acquired
    }

    /// Lets the waiting transactions try again, oldest first, if claims have been released.
    pub(super) fn retry_claims(&mut self, cx: &TransactionContext) {
        for id in self.claims.take_waiters_to_retry() {
            self.retry_claim(cx, id);
        }
    }

    /// Continues a transaction that waits for claims, if it can have them or has waited long enough.
    pub(super) fn retry_claim(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(open) = self.open.get(&id) else { return };
        let (Some(Running { stage: Stage::Claiming(_), attempt, .. }), Some(private)) =
            (&open.running, open.private())
        else {
            return;
        };
        let (keys, purpose) = match attempt {
            Some(attempt) => (attempt.keys.clone(), Purpose::Observe),
            None => (private.written(), Purpose::Commit),
        };
        let acquired = self.acquire(cx, id, &keys, purpose);
        self.on_claims(cx, id, acquired);
    }

    /// Acts on an attempt to acquire the claims of the running request.
    pub(super) fn on_claims(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        acquired: Result<Index, Blocked>,
    ) {
        let Some(open) = self.open.get(&id) else { return };
        let Some(Stage::Claiming(until)) = open.stage() else { return };
        // A step that needs the end of a table goes through the writer's queue, and so follows
        // those commits anyway. If it gets there now, it can take over their workspace.
        let attempt = open.running.as_ref().and_then(|running| running.attempt.as_ref());
        let follows_commits = self.can_hand_on(cx.limits)
            && self.claims.awaits_only_commits(id)
            && attempt.is_some_and(|it| !self.ends.are_held_by(id, &it.step.touched.taken_ends));
        let acquired = match acquired {
            Err(Blocked::Waiting) if follows_commits => Ok(Index::ZERO),
            other => other,
        };
        match acquired {
            Ok(_) => {}
            // Claims are advisory, so one of the transactions can simply go ahead. If they really
            // depend on each other, exactly one of them then has a conflict.
            Err(Blocked::Deadlock) => {
                sometimes!(ClaimDeadlock);
                self.counters.deadlocks += 1;
            }
            Err(Blocked::Waiting) => match self.busy_at(id) {
                at if cx.now < at.unwrap_or(until) => return self.changed.push_back(id),
                Some(_) => return self.refuse_waiter(cx, id),
                None => {}
            },
        }
        let Some((request, attempt)) = self.take_with_attempt(id) else { return };
        let Some(mut attempt) = attempt else {
            debug_assert!(matches!(request.op, Op::Commit(..)));
            return self.submit_commit(cx, id, request);
        };
        sometimes!(acquired.is_ok(), StepRepeatedUnderClaims);
        attempt.needed = acquired.unwrap_or(Index::ZERO);
        attempt.repetitions_left = if acquired.is_ok() { attempt.repetitions_left - 1 } else { 0 };
        if acquired.is_err() || self.ends.are_held_by(id, &attempt.step.touched.taken_ends) {
            return self.repeat_step(cx, id, request, attempt);
        }
        sometimes!(StepQueuedForTableEnd);
        self.queue_for_lock(id, Running { request, stage: Stage::Queued, attempt: Some(attempt) });
    }

    /// Fails the request with which `id` waits for claims. The transaction stays open.
    fn refuse_waiter(&mut self, cx: &TransactionContext, id: TransactionId) {
        let Some(request) = self.take_running(id) else { return };
        self.open.entry(id).and_modify(|open| open.idle_since = cx.now);
        self.respond(request.id, RequestError::Busy);
    }

    /// Runs a step whose result was withheld again, on a new snapshot.
    fn repeat_step(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
        mut attempt: Box<Attempt>,
    ) {
        attempt.workspace = self.private_mut(id).and_then(|private| private.workspace.take());
        self.run_in_workspace(cx, id, request, Some(attempt));
    }
}
