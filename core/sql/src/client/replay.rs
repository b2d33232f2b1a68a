//! Replays a transaction that lost its server or its owner, so that the application sees no error.
//!
//! When a request fails with a [`Failover`], the client sends the transaction's journal in a
//! [`Resume`](crate::Resume) request. If the server begins a new transaction from it, the application cannot tell
//! the two apart, and its request is sent again in the new one. Otherwise it gets
//! [`RequestError::TransactionLost`]. The `Resume` takes the place of the application's request,
//! under its ticket and deadline, and is routed and retried like any other. It names the transaction's
//! [`Grant`](crate::Grant), so that the new owner runs the replays of all clients in their former order.
//!
//! # Invariants
//!
//! * The application's requests reach the new transaction only once the whole journal has matched.
//! * At most one of the transactions commits. A commit is resent with its session and sequence
//!   number until its outcome is known. The owner answers such a request with `TransactionLost`
//!   only if its session table has no result for it and the transaction can no longer commit, and
//!   only that answer starts a replay.
//! * That answer covers one sequence number and one incarnation. It reaches the application only
//!   for the first commit of a transaction that this client has seen from its beginning. Otherwise
//!   the application may be repeating a commit that succeeded, and the outcome is unknown.
//! * Only the owner can rule out that another client has committed the transaction. Such a commit
//!   is [marked](crate::IsShared), so that later owners know of it.
//! * A transaction is replayed only in the shard and cluster in which it began, and not across a
//!   restore: see [`Origin`].

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use rand_chacha::ChaCha8Rng;
use rand_core::Rng as _;

use super::api::{ClientConfig, TicketId};
use super::journal::{Journals, Tracked};
use super::pending::{PendingRequest, ShardKey};
use super::session::SessionKey;
use crate::{
    Applied, Digest, Failover, JournalStep, Loss, Op, Origin, Reply, Request, RequestError,
    Response, TransactionId, TransactionKey,
};

const OVERLAPPING: &str = "its requests overlapped or were canceled";
const INCOMPLETE: &str = "some of its statements were sent through another client";

/// An application's pending request in a transaction that has a journal.
#[derive(Debug)]
struct Call {
    /// The transaction as the application knows it.
    id: TransactionId,
    replays: u32,
    /// Whether it is a commit, and the only request that can have committed the transaction.
    is_only_commit: bool,
    /// While a `Resume` is pending: the application's request, and why its transaction was lost.
    interrupted: Option<(Request, Failover)>,
}

/// The state needed to replay a client's open transactions.
#[derive(Debug, Default)]
pub(super) struct Replays {
    journals: Journals,
    calls: BTreeMap<TicketId, Call>,
    /// The latest transactions that this client has ended without committing them, oldest first.
    uncommitted: VecDeque<TransactionId>,
}

/// The next step after a pending request completes.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is returned once and never stored")]
pub(super) enum Continuation {
    /// The application gets this response.
    Complete(Response),
    /// This request takes its place.
    Send(PendingRequest),
}

/// A transaction that no one will use, and that the client should roll back.
type Release = Option<(ShardKey, TransactionId)>;

/// The client's time, settings and source of transaction keys.
type Environment<'a> = (Time, &'a ClientConfig, &'a mut ChaCha8Rng);

impl Replays {
    /// Whether no transaction is open.
    pub(super) fn is_empty(&self) -> bool {
        self.journals.iter().next().is_none()
    }

    /// The total size of all journals.
    pub(super) fn bytes(&self) -> usize {
        self.journals.bytes()
    }

    /// The transactions that may hold the write lock, and whose idle time is in the range `idle`.
    pub(super) fn idle(&self, now: Time, idle: Range<Duration>) -> Vec<(ShardKey, TransactionId)> {
        let is_idle =
            |it: &&Tracked| it.pending.is_none() && idle.contains(&now.since(it.last_used));
        let at_owner = self.journals.iter().filter(|it| it.current.holder().is_none());
        at_owner.filter(is_idle).map(|it| (it.shard.clone(), it.current)).collect()
    }

    /// Whether an open transaction can be replayed only while `session` exists.
    pub(super) fn depends_on(&self, (shard, session): SessionKey) -> bool {
        let origin = Origin::Session(session);
        self.journals.iter().any(|open| open.current.shard == shard && open.origin == origin)
    }

    /// The id on the servers of the transaction that the application knows as `id`, if it has a
    /// journal.
    pub(super) fn current(&self, id: TransactionId) -> Option<TransactionId> {
        self.journals.get(id).map(|open| open.current)
    }

    /// The application's pending requests in the transaction that it knows as `id`.
    pub(super) fn tickets_of(&self, id: TransactionId) -> impl Iterator<Item = TicketId> {
        self.calls.iter().filter(move |(_, call)| call.id == id).map(|(ticket, _)| *ticket)
    }

    /// The transactions that hold a lock and that only this client can replay, by the application's id.
    pub(super) fn lock_holders(&mut self) -> impl Iterator<Item = (TransactionId, &mut Tracked)> {
        self.journals
            .iter_mut()
            .filter(|(_, open)| open.grant.is_some() && !open.may_have_committed)
    }

    /// Makes `op` refer to the current incarnation of the transaction that the application knows as `id`.
    pub(super) fn retarget(&self, id: TransactionId, op: &mut Op) {
        if let (
            Op::Step(target, _) | Op::Commit(target, ..) | Op::Rollback(target),
            Some(current),
        ) = (op, self.current(id))
        {
            *target = current;
        }
    }

    /// Makes `transaction`, which has repeated the journal of `id`, its current incarnation. Fails with the
    /// reason if the journal has been given up meanwhile.
    pub(super) fn continue_in(
        &mut self,
        id: TransactionId,
        transaction: TransactionId,
    ) -> Result<(), &'static str> {
        let open = self.journals.get_mut(id).ok_or(OVERLAPPING)?;
        open.journal()?;
        open.current = transaction;
        Ok(())
    }

    /// Whether the request belongs to a transaction that this client has begun and remembers.
    pub(super) fn is_tracking(&self, ticket: TicketId) -> bool {
        self.calls.contains_key(&ticket)
    }

    /// Directs an application's request to the current incarnation of its transaction, if any. A
    /// commit of one that this client has given up only asks whether another has committed it.
    pub(super) fn track(&mut self, config: &ClientConfig, ticket: TicketId, request: &mut Request) {
        let (Op::Step(id, _) | Op::Commit(id, ..) | Op::Rollback(id)) = request.op else { return };
        let is_commit = request.op.may_commit();
        if is_commit && self.journals.get(id).is_none_or(|open| open.may_have_committed) {
            if self.uncommitted.contains(&id) {
                request.op = Op::outcome_of(id);
                let call = Call { id, replays: 0, is_only_commit: true, interrupted: None };
                self.calls.insert(ticket, call);
                return;
            }
            let others = self.calls.values_mut().filter(|call| call.id == id);
            others.for_each(|call| call.is_only_commit = false);
        }
        self.retarget(id, &mut request.op);
        let Some(open) = self.journals.get_mut(id) else { return };
        let (Op::Step(_, steps) | Op::Commit(_, steps, ..)) = request.op else {
            self.end(config, id);
            return;
        };
        // The journal of a read-only transaction starts with the statements of its `Begin`.
        let steps = steps.saturating_add(id.holder().is_some().into());
        let overlaps = open.pending.replace(ticket).is_some();
        let is_shared =
            !overlaps && open.journal().is_ok_and(|journal| (journal.steps().len() as u64) < steps);
        let is_only_commit = is_commit && !is_shared && !open.may_have_committed;
        open.may_have_committed |= is_commit || is_shared;
        if overlaps {
            // The order in which the server runs them is unknown.
            self.journals.discard_steps(id, OVERLAPPING);
        } else if is_shared {
            self.journals.discard_steps(id, INCOMPLETE);
        }
        self.calls.insert(ticket, Call { id, replays: 0, is_only_commit, interrupted: None });
    }

    /// Handles a canceled request, which may or may not have run.
    pub(super) fn cancel(&mut self, ticket: TicketId) {
        if let Some(call) = self.calls.remove(&ticket) {
            self.journals.discard_steps(call.id, OVERLAPPING);
        }
    }

    /// Decides what follows the `response` to a request that has just been removed.
    pub(super) fn on_response(
        &mut self,
        environment: Environment<'_>,
        ticket: TicketId,
        done: PendingRequest,
        response: Response,
    ) -> (Continuation, Release) {
        let (config, call) = (environment.1, self.calls.remove(&ticket));
        let interrupted = call.as_ref().and_then(|call| call.interrupted.as_ref());
        let op = &interrupted.map_or(&done.request, |(request, _)| request).op;
        let is_commit = matches!(op, Op::Commit(..));
        let committing = call.as_ref().filter(|call| call.is_only_commit).map(|call| call.id);
        let (mut next, release) = match call {
            Some(call) => self.on_tracked_response(environment, (ticket, call), done, response),
            None => self.on_untracked_response(environment, done, response),
        };
        if is_commit
            && let Continuation::Complete(Response { reply: Reply::Failed(error), .. }) = &mut next
        {
            match (committing, &*error) {
                (Some(id), _) if error.applied() == Applied::No => self.remember(config, id),
                (None, RequestError::TransactionLost { reason }) if error.conflict().is_none() => {
                    *error = RequestError::Unconfirmed(format!(
                        "the transaction is no longer open ({reason}), but an earlier request may \
                         have committed it"
                    ));
                }
                _ => {}
            }
        }
        (next, release)
    }

    fn on_tracked_response(
        &mut self,
        environment: Environment<'_>,
        (ticket, mut call): (TicketId, Call),
        done: PendingRequest,
        response: Response,
    ) -> (Continuation, Release) {
        let (id, deadline, config) = (call.id, done.deadline, environment.1);
        let failover = match response.reply.error() {
            Some(RequestError::TransactionLost { reason: Loss::Failover(cause) }) => Some(*cause),
            // No session records a commit without changes, so the owner may have forgotten it.
            Some(RequestError::TransactionLost { reason: Loss::Aborted(_) })
                if done.in_doubt && self.has_only_read(id) =>
            {
                Some(Failover::OwnerSilent)
            }
            _ => None,
        };
        let (next, release) = match (failover, call.interrupted.take()) {
            (Some(cause), interrupted) => {
                let request = interrupted.map_or(done.request, |(request, _)| request);
                self.start_replay(environment, &mut call, (request, cause))
            }
            (None, Some(interrupted)) => self.finish_replay(id, interrupted, &response.reply),
            (None, None) => {
                let release = self.record(environment, id, done.request, &response);
                return (Continuation::Complete(response), release);
            }
        };
        match next {
            Ok(request) => {
                self.calls.insert(ticket, call);
                (Continuation::Send(PendingRequest::new(request, deadline)), release)
            }
            Err(loss) => {
                let forgotten = self.forget(config, id);
                (Continuation::Complete(RequestError::lost(loss).into()), release.or(forgotten))
            }
        }
    }

    /// Starts a journal if the request began a transaction.
    fn on_untracked_response(
        &mut self,
        (now, config, _): Environment<'_>,
        done: PendingRequest,
        response: Response,
    ) -> (Continuation, Release) {
        let PendingRequest { request, begun_in, .. } = done;
        if let (&Reply::Began { transaction: id, at, .. }, &Op::Begin(_, mode)) =
            (&response.reply, &request.op)
        {
            if let Some((_, session)) = begun_in {
                self.journals.open(
                    (now, config),
                    id,
                    request.shard_key(),
                    (mode, Origin::Session(session)),
                );
            } else if let Some(digest) = Digest::of_response(&response) {
                self.journals.open(
                    (now, config),
                    id,
                    request.shard_key(),
                    (mode, Origin::Position(at)),
                );
                self.journals.append(
                    id,
                    JournalStep {
                        transaction: request.transaction,
                        digest,
                        inputs: response.inputs.clone(),
                    },
                    config,
                );
            }
        }
        (Continuation::Complete(response), None)
    }

    /// Updates the journal with a response that the application receives.
    fn record(
        &mut self,
        (now, config, _): Environment<'_>,
        id: TransactionId,
        request: Request,
        response: &Response,
    ) -> Release {
        match (request.op, response.reply.error()) {
            (Op::Commit(..), None) => _ = self.journals.remove(id),
            (Op::Commit(..), Some(_)) | (_, Some(RequestError::TransactionLost { .. })) => {
                return self.forget(config, id);
            }
            _ => {
                let open = self.journals.get_mut(id)?;
                (open.pending, open.last_used) = (None, now);
                if response.reply.completes_step() {
                    open.grant = response.grant;
                }
                // Without a digest, the step did not run.
                let digest = open.journal().ok().and_then(|_| Digest::of_response(response))?;
                self.journals.append(
                    id,
                    JournalStep {
                        transaction: request.transaction,
                        digest,
                        inputs: response.inputs.clone(),
                    },
                    config,
                );
            }
        }
        None
    }

    /// Forgets a failed transaction. It is released if the application has no id to do so.
    fn forget(&mut self, config: &ClientConfig, id: TransactionId) -> Release {
        self.end(config, id)
            .filter(|open| open.current != id)
            .map(|open| (open.shard, open.current))
    }

    /// Removes the journal of a transaction that has failed or is being rolled back.
    fn end(&mut self, config: &ClientConfig, id: TransactionId) -> Option<Tracked> {
        let open = self.journals.remove(id)?;
        if !open.may_have_committed && id.holder().is_none() {
            self.remember(config, id);
        }
        Some(open)
    }

    /// Records that this client has not committed a transaction, and never will.
    fn remember(&mut self, config: &ClientConfig, id: TransactionId) {
        self.uncommitted.retain(|known| *known != id);
        if self.uncommitted.len() >= config.limits.journals_max {
            self.uncommitted.pop_front();
        }
        self.uncommitted.push_back(id);
    }

    fn has_only_read(&self, id: TransactionId) -> bool {
        let journal = self.journals.get(id).and_then(|open| open.journal().ok());
        journal.is_some_and(|it| it.steps().iter().all(|step| step.transaction.is_query()))
    }

    /// Returns the `Resume` request for a transaction that was lost during `request`.
    fn start_replay(
        &mut self,
        (_, config, rng): Environment<'_>,
        call: &mut Call,
        (request, cause): (Request, Failover),
    ) -> (Result<Request, Loss>, Release) {
        let Some(open) = self.journals.get(call.id) else { return (Err(cause.into()), None) };
        call.replays += 1;
        let resume = match open.resume(|| TransactionKey(rng.next_u64())) {
            Err(obstacle) => return (Err(not_replayed(cause, obstacle)), None),
            Ok(_) if call.replays > config.limits.replays_max => {
                return (Err(not_replayed(cause, "it failed too often")), None);
            }
            Ok(resume) => resume,
        };
        let (replaces, op) = (resume.replaces, Op::Resume(Arc::new(resume)));
        let resume = Request::to(&open.shard, op, request.timeout);
        call.interrupted = Some((request, cause));
        // A snapshot is not on the server that gets the `Resume`.
        (Ok(resume), replaces.holder().map(|_| (open.shard.clone(), replaces)))
    }

    /// Returns the application's request for the new transaction, if `reply` says that it began.
    fn finish_replay(
        &mut self,
        id: TransactionId,
        (mut request, cause): (Request, Failover),
        reply: &Reply,
    ) -> (Result<Request, Loss>, Release) {
        let &Reply::Began { transaction, .. } = reply else {
            let obstacle = reply.error().map(obstacle).unwrap_or_default();
            return (Err(not_replayed(cause, &obstacle)), None);
        };
        if let Err(obstacle) = self.continue_in(id, transaction) {
            return (Err(not_replayed(cause, obstacle)), Some((request.shard_key(), transaction)));
        }
        sometimes!(matches!(request.op, Op::Step(..)), TransactionReplayed);
        sometimes!(matches!(request.op, Op::Commit(..)), CommitReplayed);
        self.retarget(id, &mut request.op);
        (Ok(request), None)
    }
}

fn not_replayed(cause: Failover, obstacle: &str) -> Loss {
    Loss::Aborted(format!("{cause}, and it could not be replayed: {obstacle}"))
}

/// Describes the error that ended a replay.
fn obstacle(error: &RequestError) -> String {
    match error {
        RequestError::TransactionLost { reason } => reason.to_string(),
        RequestError::GaveUp(last) | RequestError::Unconfirmed(last) => {
            format!("the request timed out ({last})")
        }
        other => other.to_string(),
    }
}
