//! Beginning and resuming the owner's transactions.

use super::history::End;
use super::private::Private;
use super::table::{Hold, Open, State, TransactionContext, Transactions};
use crate::api::ShardRequest;
use quorate_sql::{
    Home, Journal, Loss, Op, Position, Reply, RequestError, Response, ShardId, TransactionId,
    TransactionKey, TransactionMode,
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

fn began(cx: &TransactionContext, transaction: TransactionId) -> Reply {
    Reply::Began { transaction, at: cx.copy.position(), rows: Vec::new() }
}

impl Transactions {
    /// Handles a `Begin` or `Resume` at the owner. Returns it if it must queue for the write lock.
    pub(crate) fn offer_begin(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        if let Op::Resume(resume) = &request.op {
            if resume.replaces.term().is_some() {
                self.claim_key(cx, resume.replaces);
                self.end(cx, resume.replaces, End::RolledBack);
                self.history.supersede(resume.replaces);
            }
            if !resume.journal.is_signed(cx.policy.secret) {
                let loss = Loss::aborted("its journal does not come from this cluster");
                self.respond(request.id, RequestError::lost(loss));
                return None;
            }
        }
        let is_lazy = matches!(request.op, Op::Begin(..))
            && effective_mode(cx, &request.op) != TransactionMode::Exclusive;
        // Otherwise the writer's queue waits for these conditions, or reports why they fail.
        let is_ready = || {
            cx.raft.term_at(cx.copy.applied()) == Some(cx.raft.term())
                && cx.copy.is_open()
                && !(cx.copy.is_disputed() || cx.is_sealed)
                && !(cx.raft.is_transferring() || cx.has_other_waiters)
        };
        let request = self.unless_duplicate(cx, request)?;
        match cx.policy.shard {
            Some(shard) if is_lazy && is_ready() => self.begin(cx, shard, request),
            _ => return Some(request),
        }
        None
    }

    /// Answers a request whose key has been used before. Returns any other.
    pub(super) fn unless_duplicate(
        &mut self,
        cx: &TransactionContext,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        let key = request.op.begins();
        let same =
            self.open.iter_mut().find(|(_, open)| key.is_some() && open.unclaimed_key == key);
        let reply = match same {
            // The response to an earlier attempt has not reached the client.
            Some((id, open)) if open.running.is_none() => {
                open.idle_since = cx.now;
                began(cx, *id)
            }
            // The earlier attempt has not finished. This makes the sender try again shortly.
            Some(_) => Reply::Failed(RequestError::NotOwner { owner: None }),
            None if key.is_some_and(|key| self.history.is_used(key)) => {
                Reply::Failed(Self::abandoned_error())
            }
            None => return Some(request),
        };
        self.respond(request.id, reply);
        None
    }

    /// The error for a `Begin` that its client no longer awaits.
    pub(crate) fn abandoned_error() -> RequestError {
        RequestError::lost(Loss::aborted("its client no longer waits for it to begin"))
    }

    /// Opens the transaction of a `Begin` or `Resume`. The write lock must be free, unless this is
    /// a `Begin` that does not need it.
    pub(super) fn begin(&mut self, cx: &TransactionContext, shard: ShardId, request: ShardRequest) {
        let mode = effective_mode(cx, &request.op);
        let journal = match &request.op {
            Op::Resume(resume) => resume.journal.clone(),
            _ => Journal::default(),
        };
        let needs_lock = mode == TransactionMode::Exclusive
            || journal.steps().iter().any(|step| step.transaction.writes());
        let user = request.transaction.user();
        if !needs_lock && !self.has_room_for(user, cx.limits.transactions_max) {
            return self.respond(request.id, RequestError::Busy);
        }
        self.count += 1;
        let last = Position { index: cx.raft.last_index(), term: cx.raft.term() };
        let id = TransactionId { shard, home: Home::Owner(last), number: self.count, user };
        let steps = journal.steps().len() as u64;
        self.journal_bytes += journal.bytes();
        let private = Private::new(mode == TransactionMode::Concurrent, journal);
        let open = Open::new(cx, &request, State::Private(Box::new(private)));
        self.open.insert(id, Open { steps, ..open });
        self.changed.push_back(id);
        if needs_lock && matches!(request.op, Op::Begin(..)) && self.is_contended(cx) {
            self.take_lock(id, Hold::Workspace(cx.now));
            self.respond_began(cx, id, &request);
        } else if needs_lock {
            self.enter_writer(id, request);
        } else if steps > 0 {
            // It may be about to write what it has read.
            self.take_lock(id, Hold::Tentative(cx.now));
            self.run_in_workspace(cx, id, request, None);
        } else {
            self.respond_began(cx, id, &request);
        }
    }

    pub(super) fn respond_began(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
    ) {
        if let Some(open) = self.open.get_mut(&id) {
            open.idle_since = cx.now;
        }
        let predecessors = self.pending_predecessors(id);
        self.respond(request.id, Response { predecessors, ..began(cx, id).into() });
    }

    /// Records that the client knows the transaction's id.
    pub(super) fn claim_key(&mut self, cx: &TransactionContext, id: TransactionId) {
        if let Some(key) = self.open.get_mut(&id).and_then(|open| open.unclaimed_key.take()) {
            self.history.use_key(key, cx.limits.ended_transactions_max);
        }
    }

    /// Rolls back a transaction whose id could not be delivered. Its `Begin` may be repeated.
    pub(crate) fn discard_unclaimed(&mut self, cx: &TransactionContext, id: TransactionId) {
        self.end(cx, id, End::RolledBack);
    }

    /// Rolls back the transaction that began with `key`, and keeps any other from doing so.
    pub(crate) fn abandon(&mut self, cx: &TransactionContext, key: TransactionKey) {
        self.history.use_key(key, cx.limits.ended_transactions_max);
        let begun = self.open.iter().find(|(_, open)| open.unclaimed_key == Some(key));
        if let Some((&id, _)) = begun {
            self.end(cx, id, End::RolledBack);
        }
    }
}
