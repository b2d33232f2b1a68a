//! Replays a transaction that lost its server or its owner, so that the application sees no error.
//!
//! When a request fails with a reason from [`crate::interruption`], the client rolls the old
//! transaction back, begins a new one and repeats the steps in its [`Journal`]. If every result is
//! the same, the application cannot tell the two transactions apart, and its request is sent again
//! in the new one. Otherwise it gets [`RequestError::TransactionLost`].
//!
//! The requests of a replay take the place of the application's request, one at a time, under its
//! ticket and deadline. They are routed and retried like any other.
//!
//! # Invariants
//!
//! * The application's requests reach the new transaction only once the whole journal has matched.
//! * At most one of the transactions commits. A commit is resent with its session and sequence
//!   number until its outcome is known. The owner answers such a request with `TransactionLost`
//!   only if its session table has no result for it and the transaction can no longer commit, and
//!   only that answer starts a replay.
//! * An interactive transaction is not replayed across a restore or a drop. Both discard all
//!   sessions, so the client verifies, while the new transaction holds the write lock, that a
//!   session from before the original one still exists.
//! * An interactive transaction is replayed only in the shard and cluster in which it began. The
//!   session does not prove that: a client that reaches both sides of a split may have opened it in
//!   the other cluster.
//! * A read-only transaction moves only forwards in the log of the same database.

use std::collections::BTreeMap;

use super::Client;
use super::api::{
    ClientError, ClientResponse, ClientResult, ReadConsistency, Request, RequestKind, TicketId,
};
use super::journal::{Action, Handle, Journal, Journals, Origin, ResultHash};
use super::requests::{PendingRequest, ShardKey};
use crate::faults::{self, Fault};
use crate::interruption;
use crate::marks::sometimes;
use crate::snapshot_read::SnapshotRequest;
use crate::sql::{ConsistencyToken, RequestError, Transaction, TransactionId};

const DIFFERENT_RESULTS: &str = "its statements now give different results";
const REPLACED: &str = "its database was restored or dropped, or its session expired";
const OVERLAPPING: &str = "its requests overlapped or were canceled";

/// The request of a replay that is pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Rolls back the old transaction, which may still hold the write lock.
    Rollback,
    Begin,
    /// Asks whether the session of [`Origin::Session`] still exists.
    VerifySession,
    /// Repeats the step with this index. The first step of a read-only transaction opens its
    /// snapshot.
    Step(usize),
}

/// A replay in progress.
#[derive(Debug)]
struct Replay {
    /// The application's request, which is sent again afterwards.
    request: Request,
    /// Why the transaction was lost.
    cause: String,
    stage: Stage,
    /// The new transaction, once it has begun.
    candidate: Option<Handle>,
}

/// An application's pending request in a transaction that has a journal.
#[derive(Debug)]
struct Call {
    /// The transaction as the application knows it.
    handle: Handle,
    action: Action,
    replays: u32,
    replay: Option<Replay>,
}

/// The state needed to replay a client's open transactions.
#[derive(Debug, Default)]
pub(super) struct Replays {
    pub(super) journals: Journals,
    calls: BTreeMap<TicketId, Call>,
}

/// The next step after a pending request completes.
#[derive(Debug)]
pub(super) enum Continuation {
    /// The application gets this result.
    Complete(ClientResult),
    /// This request takes its place.
    Send(Box<PendingRequest>),
}

impl Client {
    /// The id on the servers of the transaction that the application knows as `id`. They differ
    /// once it has been replayed.
    #[must_use]
    pub fn current_transaction(&self, id: TransactionId) -> TransactionId {
        let (handle, Replays { journals, calls }) = (Handle::Transaction(id), &self.replays);
        // A pending request outlives an evicted journal.
        let of_request = || {
            let (ticket, _) = calls.iter().find(|(_, call)| call.handle == handle)?;
            Some(self.requests.pending.get(ticket)?.request.target()?.0)
        };
        match journals.get(handle).map(|journal| journal.current).or_else(of_request) {
            Some(Handle::Transaction(current)) => current,
            Some(Handle::Snapshot(_)) | None => id,
        }
    }

    /// Directs an application's request to the current incarnation of its transaction, if any.
    pub(super) fn track_call(&mut self, ticket: TicketId, request: &mut Request) {
        let Some((handle, action)) = request.target() else { return };
        let Replays { journals, calls } = &mut self.replays;
        let Some(journal) = journals.get_mut(handle) else { return };
        request.retarget(journal.current, action);
        if action == Action::Release {
            journals.remove(handle);
            return;
        }
        if journal.pending.replace(ticket).is_some() {
            // The order in which the server runs them is unknown.
            journals.discard_steps(handle, OVERLAPPING);
        }
        calls.insert(ticket, Call { handle, action, replays: 0, replay: None });
    }

    /// Handles a canceled request, which may or may not have run.
    pub(super) fn cancel_call(&mut self, ticket: TicketId, shard: &ShardKey) {
        let Some(call) = self.replays.calls.remove(&ticket) else { return };
        if let Some(candidate) = call.replay.and_then(|replay| replay.candidate) {
            self.release(shard, candidate);
        }
        self.replays.journals.discard_steps(call.handle, OVERLAPPING);
    }

    /// Decides what follows the `result` of a request that has just been removed.
    pub(super) fn on_result(
        &mut self,
        ticket: TicketId,
        done: PendingRequest,
        result: ClientResult,
    ) -> Continuation {
        let Some(mut call) = self.replays.calls.remove(&ticket) else {
            return self.on_untracked_result(done, result);
        };
        let next = match (failover_reason(&result), call.replay.take()) {
            (Some(cause), replay) => {
                let request = replay.as_ref().map_or(&done.request, |replay| &replay.request);
                let candidate = replay.as_ref().and_then(|replay| replay.candidate);
                self.start_replay(&mut call, request.clone(), cause, candidate, &done)
            }
            (None, Some(replay)) => self.continue_replay(&mut call, replay, &done, &result),
            (None, None) => {
                self.record_result(&call, done.request, &result);
                return Continuation::Complete(result);
            }
        };
        match next {
            Ok(pending) => {
                self.replays.calls.insert(ticket, call);
                Continuation::Send(Box::new(pending))
            }
            Err(reason) => {
                self.end_journal(call.handle);
                let error = RequestError::TransactionLost { reason };
                Continuation::Complete(Err(ClientError::Shard(error)))
            }
        }
    }

    /// Starts a journal if the request opened a transaction.
    fn on_untracked_result(&mut self, done: PendingRequest, result: ClientResult) -> Continuation {
        let Ok(response) = &result else { return Continuation::Complete(result) };
        if let (Some(id), Some(session)) = (response.transaction, done.begun_in) {
            let (handle, shard) = (Handle::Transaction(id), done.request.shard_key());
            let has_time = self.now + done.request.timeout / 2 < done.deadline;
            if has_time && self.is_replay_expected(id) {
                self.release(&shard, handle);
                let mut retry = PendingRequest::new(done.request, done.deadline);
                retry.retry_at = Some(self.now + self.config.backoff_min);
                return Continuation::Send(Box::new(retry));
            }
            self.replays.journals.open(
                self.now,
                handle,
                shard,
                Origin::Session(session),
                &self.config.limits,
            );
        } else if done.request.snapshot_request() == Some(SnapshotRequest::Open) {
            self.open_snapshot_journal(done.request, response);
        }
        Continuation::Complete(result)
    }

    /// Whether the new transaction `begun` should give way to one that is about to be replayed.
    ///
    /// The lost transaction held the write lock. If no other gets the lock first, the replay finds
    /// the same content and generates the same rowids.
    fn is_replay_expected(&self, begun: TransactionId) -> bool {
        let Replays { journals, calls } = &self.replays;
        journals.iter().any(|journal| {
            let Handle::Transaction(id) = journal.current else { return false };
            let call = journal.pending.and_then(|ticket| calls.get(&ticket));
            let is_lost = id.term < begun.term || call.is_some_and(|call| call.replay.is_some());
            let is_in_use =
                call.is_some() || self.now.since(journal.last_used) < self.config.idle_timeout;
            let has_steps = journal.steps().is_ok_and(|steps| !steps.is_empty());
            id.shard == begun.shard && is_lost && is_in_use && has_steps
        })
    }

    fn open_snapshot_journal(&mut self, request: Request, response: &ClientResponse) {
        let opened = ResultHash::of_snapshot_opening(&response.rows);
        let (Some((id, hash)), Some(shard)) = (opened, response.shard) else { return };
        let at = response.position;
        let origin =
            Origin::Position(ConsistencyToken { database: shard.database, log: shard.log, at });
        let (handle, journals) = (Handle::Snapshot(id), &mut self.replays.journals);
        journals.open(self.now, handle, request.shard_key(), origin, &self.config.limits);
        journals.append(handle, (request.transaction, hash), &self.config);
    }

    /// Updates the journal with a result that the application receives.
    fn record_result(&mut self, call: &Call, request: Request, result: &ClientResult) {
        let is_lost =
            matches!(result, Err(ClientError::Shard(RequestError::TransactionLost { .. })));
        let journals = &mut self.replays.journals;
        match (call.action, result) {
            (Action::Commit, Ok(_)) => _ = journals.remove(call.handle),
            (Action::Step, _) if !is_lost => {
                let Some(journal) = journals.get_mut(call.handle) else { return };
                (journal.pending, journal.last_used) = (None, self.now);
                // Without a hash, the step did not run.
                if let Some(hash) = journal.steps().ok().and_then(|_| ResultHash::of(result)) {
                    let step = (request.transaction, hash);
                    journals.append(call.handle, step, &self.config);
                }
            }
            _ => self.end_journal(call.handle),
        }
    }

    /// Forgets a failed transaction. It is released if the application has no handle to do so.
    fn end_journal(&mut self, handle: Handle) {
        let journal = self.replays.journals.remove(handle);
        if let Some(journal) = journal.filter(|journal| journal.current != handle) {
            self.release(&journal.shard, journal.current);
        }
    }

    /// Returns the first request of a replay. `candidate` is the new transaction of an earlier
    /// replay that was itself interrupted.
    fn start_replay(
        &mut self,
        call: &mut Call,
        request: Request,
        cause: &str,
        candidate: Option<Handle>,
        done: &PendingRequest,
    ) -> Result<PendingRequest, String> {
        let Some(journal) = self.replays.journals.get(call.handle) else {
            return Err(cause.to_owned());
        };
        let old = candidate.unwrap_or(journal.current);
        let mut replay =
            Replay { request, cause: cause.to_owned(), stage: Stage::Rollback, candidate };
        call.replays += 1;
        let obstacle = journal.steps().err();
        if let Some(why) = obstacle
            .or((call.replays > self.config.limits.replays_max).then_some("it failed too often"))
        {
            return Err(self.fail_replay(&replay, why));
        }
        replay.candidate = None;
        match old {
            Handle::Transaction(id) => {
                let rollback = replay.pending(RequestKind::Abandon(id), done);
                call.replay = Some(replay);
                Ok(rollback)
            }
            Handle::Snapshot(_) => {
                self.release(&replay.request.shard_key(), old);
                self.replay_step(call, replay, 0, done)
            }
        }
    }

    /// Checks the result of a replay's request and returns the next request.
    fn continue_replay(
        &mut self,
        call: &mut Call,
        mut replay: Replay,
        done: &PendingRequest,
        result: &ClientResult,
    ) -> Result<PendingRequest, String> {
        let mut hash = ResultHash::of(result);
        if let (Ok(response), None) = (result, replay.candidate) {
            replay.candidate = response.transaction.map(Handle::Transaction);
            if replay.stage == Stage::Step(0) {
                let opened = ResultHash::of_snapshot_opening(&response.rows);
                (replay.candidate, hash) = opened.map(|(id, h)| (Handle::Snapshot(id), h)).unzip();
            }
        }
        let journal = self.replays.journals.get(call.handle);
        let (origin, steps) = match journal.map(|journal| (journal.origin, journal.steps())) {
            Some((origin, Ok(steps))) => (origin, steps),
            Some((_, Err(why))) => return Err(self.fail_replay(&replay, why)),
            None => return Err(self.fail_replay(&replay, OVERLAPPING)),
        };
        let next = match (replay.stage, result, replay.candidate, origin) {
            (Stage::Rollback, Ok(_), ..) => {
                replay.stage = Stage::Begin;
                replay.pending(RequestKind::Begin, done)
            }
            (Stage::Begin, Ok(_), Some(Handle::Transaction(id)), Origin::Session(session)) if matches!(call.handle, Handle::Transaction(first) if first.shard == id.shard) =>
            {
                // A commit that can never run: no transaction has the number 0, and the sequence
                // number 0 is superseded in every session that exists.
                replay.stage = Stage::VerifySession;
                let nonexistent = TransactionId { number: 0, ..id };
                let mut probe = replay.pending(RequestKind::Finish(nonexistent), done);
                probe.sequence = Some((session, 0));
                probe
            }
            (Stage::VerifySession, Err(ClientError::Shard(RequestError::Superseded)), ..) => {
                return self.replay_step(call, replay, 0, done);
            }
            (Stage::Step(index), ..) if hash.is_some() => {
                let matches = steps.get(index).map(|(_, expected)| *expected) == hash;
                if matches || faults::active(Fault::ReplayNotCompared) {
                    return self.replay_step(call, replay, index + 1, done);
                }
                sometimes!(ReplayMismatch);
                return Err(self.fail_replay(&replay, DIFFERENT_RESULTS));
            }
            (_, Err(error), ..)
                if replay.stage != Stage::VerifySession || self.now >= done.deadline =>
            {
                return Err(self.fail_replay(&replay, &obstacle(error)));
            }
            _ => return Err(self.fail_replay(&replay, REPLACED)),
        };
        call.replay = Some(replay);
        Ok(next)
    }

    /// Returns the request that repeats step `index`, or the application's request if all steps
    /// have matched.
    fn replay_step(
        &mut self,
        call: &mut Call,
        mut replay: Replay,
        index: usize,
        done: &PendingRequest,
    ) -> Result<PendingRequest, String> {
        let Some(journal) = self.replays.journals.get_mut(call.handle) else {
            return Err(self.fail_replay(&replay, OVERLAPPING));
        };
        match (repeat_step(journal, &replay, index, done), replay.candidate) {
            (Some(step), _) => {
                replay.stage = Stage::Step(index);
                call.replay = Some(replay);
                Ok(step)
            }
            (None, Some(candidate)) => {
                sometimes!(call.action == Action::Step, TransactionReplayed);
                sometimes!(call.action == Action::Commit, CommitReplayed);
                journal.current = candidate;
                replay.request.retarget(candidate, call.action);
                Ok(PendingRequest::new(replay.request, done.deadline))
            }
            (None, None) => Err(replay.cause),
        }
    }

    /// Releases the new transaction, and returns the reason to give to the application.
    fn fail_replay(&mut self, replay: &Replay, why: &str) -> String {
        if let Some(candidate) = replay.candidate {
            self.release(&replay.request.shard_key(), candidate);
        }
        format!("{}, and it could not be replayed: {why}", replay.cause)
    }
}

impl Replay {
    /// A request without statements that follows `done`.
    fn pending(&self, kind: RequestKind, done: &PendingRequest) -> PendingRequest {
        let ((database, shard), timeout) = (self.request.shard_key(), self.request.timeout);
        let request =
            Request { database, shard, transaction: Transaction::default(), kind, timeout };
        PendingRequest::new(request, done.deadline)
    }
}

/// The request that repeats step `index` of `journal`, if it has that many.
fn repeat_step(
    journal: &Journal,
    replay: &Replay,
    index: usize,
    done: &PendingRequest,
) -> Option<PendingRequest> {
    let (statements, _) = journal.steps().ok()?.get(index)?;
    let mut step = replay.pending(RequestKind::Read(ReadConsistency::Local), done);
    step.request.transaction = statements.clone();
    match (replay.candidate, journal.origin) {
        (Some(candidate), _) => step.request.retarget(candidate, Action::Step),
        // The first step ends with the marker that opens a snapshot.
        (None, Origin::Position(token)) => {
            step.request.kind = RequestKind::Read(ReadConsistency::Since(token));
        }
        (None, Origin::Session(_)) => return None,
    }
    Some(step)
}

/// The reason, if `result` says that the transaction was lost in a failover.
fn failover_reason(result: &ClientResult) -> Option<&str> {
    let Err(ClientError::Shard(RequestError::TransactionLost { reason })) = result else {
        return None;
    };
    interruption::is_failover(reason).then_some(reason)
}

/// Describes the error that ended a replay.
fn obstacle(error: &ClientError) -> String {
    match error {
        ClientError::Shard(RequestError::TransactionLost { reason }) => reason.clone(),
        ClientError::Shard(RequestError::StaleToken { .. }) => REPLACED.to_owned(),
        ClientError::TimedOut { last } | ClientError::OutcomeUnknown { last } => {
            format!("the request timed out ({last})")
        }
        other => other.to_string(),
    }
}
