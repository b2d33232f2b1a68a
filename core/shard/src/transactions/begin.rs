//! Beginning and resuming the owner's transactions.

use std::sync::Arc;

use super::history::End;
use super::locks::{Key, Need, Waiter};
use super::steps::Private;
use super::table::{Open, Phase, Place, Running, TransactionContext, Transactions};
use crate::api::ShardRequest;
use quorate_sql::{
    Home, Loss, Op, Position, Reply, RequestError, Response, TransactionId, TransactionKey,
    TransactionMode,
};

/// The mode in which a transaction runs in this database. Never [`TransactionMode::Immediate`].
fn effective_mode(cx: &TransactionContext, op: &Op) -> TransactionMode {
    use TransactionMode::{Concurrent, Deferred, Exclusive, Immediate};
    let mode = match op {
        Op::Begin(_, mode) => *mode,
        Op::Resume(resume) => resume.mode,
        _ => unreachable!("the request begins a transaction"),
    };
    match mode {
        Deferred | Immediate if cx.policy.concurrent_transactions => Concurrent,
        Deferred | Concurrent => mode,
        _ => Exclusive,
    }
}

impl Transactions {
    /// Handles a `Begin` or `Resume` at the owner.
    pub(crate) fn offer_begin(&mut self, cx: &TransactionContext, request: ShardRequest) {
        if let Op::Resume(resume) = &request.op {
            if resume.replaces.term().is_some() {
                self.claim_key(cx, resume.replaces);
                self.end(cx, resume.replaces, End::RolledBack);
                self.history.supersede(resume.replaces);
            }
            if !resume.journal.is_signed(cx.policy.secret) {
                let loss = Loss::aborted("its journal does not come from this cluster");
                return self.respond(request.id, RequestError::lost(loss));
            }
        }
        let Some(request) = self.unless_duplicate(cx, request) else { return };
        // A retry takes the place of the earlier attempt, whose sender tries again if it still waits.
        let key = request.op.begins();
        match self.locks.replace(request, |waiter| waiter.request.op.begins() == key) {
            Ok(earlier) => self.respond(earlier.id, RequestError::NotOwner { owner: None }),
            Err(request) => {
                // A replay is checked against all earlier writes, and may be about to write itself.
                let needs_lock = matches!(request.op, Op::Resume(_))
                    || effective_mode(cx, &request.op) == TransactionMode::Exclusive;
                let needs = Vec::from_iter(needs_lock.then_some(Need::Take(Key::Shard)));
                self.enqueue(cx, *request, needs);
            }
        }
    }

    /// Answers a request whose key has been used before. Returns any other.
    fn unless_duplicate(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        let key = request.op.begins();
        let same = self.open.iter().find(|(_, open)| open.unclaimed_key == key);
        match same.map(|(id, open)| (*id, open.running.is_none())) {
            // The response to an earlier attempt has not reached the client.
            Some((id, true)) => {
                self.open.entry(id).and_modify(|open| open.note_request(&request));
                self.respond_began(cx, id, &request);
            }
            // The earlier attempt has not finished. This makes the sender try again shortly.
            Some(_) => self.respond(request.id, RequestError::NotOwner { owner: None }),
            None if key.is_some_and(|key| self.history.is_used(key)) => {
                self.respond(request.id, Self::abandoned_error());
            }
            None => return Some(request),
        }
        None
    }

    /// The error for a `Begin` that its client no longer awaits.
    fn abandoned_error() -> RequestError {
        RequestError::lost(Loss::aborted("its client no longer waits for it to begin"))
    }

    /// Opens the transaction of a `Begin` or `Resume` that can have its keys. The log ends at `last`.
    pub(super) fn begin(&mut self, cx: &TransactionContext, waiter: Waiter, last: Position) {
        let Waiter { request, needs, .. } = waiter;
        let (mode, user) = (effective_mode(cx, &request.op), request.transaction.user());
        let resume =
            if let Op::Resume(resume) = &request.op { Some(Arc::clone(resume)) } else { None };
        let journal = resume.as_ref().map(|it| it.journal.clone()).unwrap_or_default();
        let has_written = journal.steps().iter().any(|step| step.transaction.writes());
        let grant = resume.as_ref().and_then(|it| it.grant);
        // Later replays may continue from the rowids of a concurrent transaction that has a grant.
        let wants_lock = mode == TransactionMode::Exclusive
            || has_written && (mode != TransactionMode::Concurrent || grant.is_some());
        let has_room = wants_lock || self.has_room_for(user, cx.limits.transactions_max);
        let (Some(shard), true) = (cx.policy.shard, has_room) else {
            return self.respond(request.id, RequestError::Busy);
        };
        self.count += 1;
        let id = TransactionId { shard, home: Home::Owner(last), number: self.count, user };
        let steps = journal.steps().len() as u64;
        self.journal_bytes += journal.bytes();
        let mut private = Box::<Private>::default();
        (private.is_concurrent, private.wants_lock) =
            (mode == TransactionMode::Concurrent, wants_lock);
        (private.has_read, private.needs_writer) = (steps > 0, steps > 0);
        private.has_written = has_written && !wants_lock;
        (private.journal, private.expects_write) = (Arc::new(journal), grant.is_some());
        self.open.insert(id, Open { steps, ..Open::new(cx, &request, Place::Workspace(private)) });
        self.changed.push_back(id);
        self.take_keys(cx, id, &needs);
        if resume.is_none() {
            return self.respond_began(cx, id, &request);
        }
        // If this owner fails too, the transaction still precedes those that have not been replayed.
        self.open.entry(id).and_modify(|open| open.grant = grant.or(open.grant));
        self.queue_in_writer(id, Running::new(request, Phase::Queued));
    }

    pub(super) fn respond_began(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
    ) {
        // Such a replay has needed the lock only to be checked.
        if self.private(id).is_some_and(|it| !it.wants_lock && (it.is_concurrent || !it.has_read)) {
            self.drop_keys(id);
        }
        let Some(open) = self.open.get_mut(&id) else { return };
        open.idle_since = cx.now;
        let began = Reply::Began { transaction: id, at: cx.position, rows: Vec::new() };
        let response = Response { grant: open.client_grant(), ..began.into() };
        self.respond(request.id, response);
    }

    /// Records that the client knows the transaction's id.
    pub(super) fn claim_key(&mut self, cx: &TransactionContext, id: TransactionId) {
        if let Some(key) = self.open.get_mut(&id).and_then(|open| open.unclaimed_key.take()) {
            self.history.use_key(cx.now, key);
        }
    }

    /// Rolls back a transaction whose id could not be delivered. Its `Begin` may be repeated.
    pub(crate) fn discard_unclaimed(&mut self, cx: &TransactionContext, id: TransactionId) {
        self.end(cx, id, End::RolledBack);
    }

    /// Rolls back the transaction that began with `key`, and keeps any other from doing so.
    pub(crate) fn abandon(&mut self, cx: &TransactionContext, key: TransactionKey) {
        self.history.use_key(cx.now, key);
        if let Some(waiter) = self.locks.withdraw(|it| it.request.op.begins() == Some(key)) {
            self.respond(waiter.request.id, Self::abandoned_error());
        }
        let begun = self.open.iter().find(|(_, open)| open.unclaimed_key == Some(key));
        if let Some((&id, _)) = begun {
            self.end(cx, id, End::RolledBack);
        }
    }
}
