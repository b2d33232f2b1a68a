//! The life cycle of a client request: queueing, sessions, retries, deadlines and results.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{
    ClientError, ClientResponse, ClientResult, ConnectionId, Output, ReadConsistency, Request,
    RequestKind, TicketId,
};
use super::in_flight::{InFlight, InFlightKind};
use super::journal::Origin;
use super::layout::Layout;
use super::replay::Continuation;
use super::session::{SeenPosition, Session, SessionKey};
use super::transactions::transaction_result;
use super::{Client, ClientUsage, backoff};
use crate::configuration::MAIN;
use crate::faults::{self, Fault};
use crate::ids::{LogId, NodeId};
use crate::interruption;
use crate::marks::sometimes;
use crate::sql::{
    Consistency, ConsistencyToken, IdempotencyKey, Op, Position, Reply, RequestError, ShardId,
    Transaction,
};
use crate::time::Time;

/// How long a lost quorum is retried before it is reported. A cluster needs about six seconds to
/// continue without a failed dynamic server.
const NO_QUORUM_GRACE: Duration = Duration::from_secs(8);

/// A database name and a shard name (`None` for the main shard).
pub(super) type ShardKey = (String, Option<String>);

impl Request {
    pub(super) fn shard_key(&self) -> ShardKey {
        (self.database.clone(), self.shard.clone())
    }
}

/// A request that has no result yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) request: Request,
    pub(super) deadline: Time,
    /// The connection and wire ID, while the request is in flight.
    pub(super) sent_on: Option<(ConnectionId, u64)>,
    /// For a write, the session and sequence number that servers deduplicate it by.
    pub(super) sequence: Option<(SessionKey, u64)>,
    /// For a `Begin`, the session that was open when it was sent.
    pub(super) begun_in: Option<SessionKey>,
    /// Whether an earlier attempt may have been applied.
    pub(super) in_doubt: bool,
    /// Consecutive failed attempts.
    failures: u32,
    last_error: Option<RequestError>,
    pub(super) retry_at: Option<Time>,
    /// The connection on which the last attempt failed.
    avoid: Option<ConnectionId>,
}

impl PendingRequest {
    /// How long before its deadline a request stops waiting for the write lock. The server's reply
    /// must arrive in time, or the outcome would be unknown.
    fn reply_margin(&self) -> Duration {
        (self.request.timeout / 8).min(Duration::from_secs(1))
    }

    pub(super) fn new(request: Request, deadline: Time) -> Self {
        Self {
            request,
            deadline,
            sent_on: None,
            sequence: None,
            begun_in: None,
            in_doubt: false,
            failures: 0,
            last_error: None,
            retry_at: None,
            avoid: None,
        }
    }
}

/// The client's pending requests, sessions and observed log positions.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) pending: BTreeMap<TicketId, PendingRequest>,
    /// Requests to send as soon as a server is available.
    pub(super) ready: VecDeque<TicketId>,
    /// Deadlines and retry times.
    due: BTreeSet<(Time, TicketId)>,
    /// When opening each shard's session may be retried.
    sessions_due: BTreeSet<(Time, ShardKey)>,
    /// Messages that await a response, by wire ID.
    pub(super) in_flight: BTreeMap<u64, InFlight>,
    /// `Begin` requests that were cancelled or timed out in flight, by wire ID. If one succeeds,
    /// its transaction is rolled back.
    pub(super) orphans: BTreeMap<u64, (ConnectionId, ShardKey)>,
    pub(super) sessions: BTreeMap<ShardKey, Session>,
    seen: BTreeMap<ShardKey, SeenPosition>,
    /// Shards that were recently reported to have no quorum.
    no_quorum: BTreeMap<ShardKey, NoQuorumReports>,
    last_wire_id: u64,
}

impl Requests {
    /// Allocates a wire ID. IDs are never reused.
    pub(super) fn next_wire_id(&mut self) -> u64 {
        self.last_wire_id += 1;
        self.last_wire_id
    }

    /// Postpones a request's deadline to `until`, unless it is later already.
    pub(super) fn extend_deadline(&mut self, ticket: TicketId, until: Time) {
        if let Some(pending) = self.pending.get_mut(&ticket).filter(|p| p.deadline < until) {
            self.due.remove(&(std::mem::replace(&mut pending.deadline, until), ticket));
            self.due.insert((until, ticket));
        }
    }

    /// Removes a session entry that is not open and has no waiters. The shard may not even exist,
    /// so such entries would otherwise accumulate.
    pub(super) fn remove_idle_session(&mut self, shard: &ShardKey) {
        if let Some(session) = self.sessions.get(shard).filter(|session| session.is_idle()) {
            self.sessions_due.remove(&(session.not_before, shard.clone()));
            self.sessions.remove(shard);
        }
    }
}

/// How to handle an error while the request's deadline has not passed.
enum RetryDecision {
    /// Return the error to the application.
    Fail,
    /// Retry, preferably on another server.
    RetryElsewhere,
    /// Retry after a backoff.
    RetryLater,
}

fn retry_decision(error: &RequestError, is_quorum_lost: bool, behind: bool) -> RetryDecision {
    match error {
        // The server has an outdated configuration, so it may be wrong about which objects exist.
        RequestError::UnknownDatabase { .. }
        | RequestError::UnknownShard { .. }
        | RequestError::StaleToken { .. }
        | RequestError::TransactionLost { .. }
        | RequestError::SessionExpired
            if behind =>
        {
            RetryDecision::RetryElsewhere
        }
        RequestError::Sql(_)
        | RequestError::OwnerAway { .. }
        | RequestError::CommittedBelowQuorum { .. }
        | RequestError::UnknownDatabase { .. }
        | RequestError::UnknownShard { .. }
        | RequestError::StaleToken { .. }
        | RequestError::TokenOfAnotherHistory { .. }
        | RequestError::TransactionLost { .. }
        | RequestError::AlreadyDone { .. }
        | RequestError::Superseded => RetryDecision::Fail,
        // A server that is partitioned from a working majority reports this too, so it is final
        // only once confirmed.
        RequestError::NoQuorum { .. } if is_quorum_lost => RetryDecision::Fail,
        RequestError::NoQuorum { .. }
        | RequestError::NotOwner { .. }
        | RequestError::Unavailable(_)
        | RequestError::CopyUnusable(_)
        | RequestError::OutcomeUnknown
        | RequestError::TimedOut => RetryDecision::RetryElsewhere,
        RequestError::Busy | RequestError::SessionExpired => RetryDecision::RetryLater,
    }
}

/// Recent reports that a shard has no quorum.
#[derive(Debug)]
struct NoQuorumReports {
    /// Times of the first and the latest report.
    reported_at: (Time, Time),
    reporters: BTreeSet<NodeId>,
}

impl NoQuorumReports {
    /// Whether the latest report is so old that the shard may have recovered in the meantime.
    fn is_expired(&self, now: Time) -> bool {
        now.since(self.reported_at.1) >= NO_QUORUM_GRACE
    }
}

impl Client {
    pub(super) fn on_request(&mut self, ticket: TicketId, mut request: Request) {
        // Normalize the main shard's name, so that both spellings share a session and a read
        // position.
        request.shard.take_if(|shard| shard == MAIN);
        let refused = self.refused.clone().map(ClientError::Refused);
        // In-flight messages also include session requests whose waiters have gone, hence the
        // second limit.
        let max_requests = self.config.requests_max;
        let busy = self.requests.pending.len() >= max_requests
            || self.requests.in_flight.len() >= max_requests * 2;
        if let Some(error) = refused.or(busy.then_some(ClientError::Busy)) {
            self.out.push_back(Output::Completed(ticket, Err(error)));
            return;
        }
        let deadline = self.now + request.timeout;
        self.track_call(ticket, &mut request);
        self.enqueue(ticket, PendingRequest::new(request, deadline));
    }

    fn enqueue(&mut self, ticket: TicketId, pending: PendingRequest) {
        self.requests.due.insert((pending.deadline, ticket));
        match pending.retry_at {
            Some(at) => _ = self.requests.due.insert((at, ticket)),
            None => self.requests.ready.push_back(ticket),
        }
        self.requests.pending.insert(ticket, pending);
    }

    /// Fails expired requests, and sends those that are ready.
    pub(super) fn drive_requests(&mut self) {
        let now = self.now;
        while let Some((at, ticket)) = self.requests.due.first().copied().filter(|d| d.0 <= now) {
            self.requests.due.remove(&(at, ticket));
            let Some(pending) = self.requests.pending.get_mut(&ticket) else { continue };
            if now >= pending.deadline {
                self.give_up(ticket);
            } else if pending.retry_at.take_if(|retry_at| *retry_at <= now).is_some() {
                self.requests.ready.push_back(ticket);
            }
        }
        while let Some((at, shard)) = self.requests.sessions_due.first().cloned() {
            if at > now {
                break;
            }
            self.requests.sessions_due.remove(&(at, shard.clone()));
            self.wake(&shard);
        }
        // Stop as soon as no server is available. Requests that need a session wait in its queue
        // instead.
        for _ in 0..self.requests.ready.len() {
            let Some(ticket) = self.requests.ready.pop_front() else { break };
            if !self.send(ticket) {
                self.requests.ready.push_front(ticket);
                break;
            }
        }
    }

    /// Requeues the requests that wait for the shard's session.
    pub(super) fn wake(&mut self, shard: &ShardKey) {
        let Some(session) = self.requests.sessions.get_mut(shard) else { return };
        if session.waiting.is_empty() {
            self.requests.remove_idle_session(shard);
        } else {
            self.requests.ready.extend(std::mem::take(&mut session.waiting));
        }
    }

    /// Sends a request or queues it on its session. Returns `false` if no server is available.
    fn send(&mut self, ticket: TicketId) -> bool {
        let Some(pending) = self.requests.pending.get(&ticket).filter(|p| p.sent_on.is_none())
        else {
            return true;
        };
        let (avoid, kind) = (pending.avoid, pending.request.kind);
        let Some(connection) = self.choose(avoid) else { return false };
        let kind = match kind {
            RequestKind::Write => match self.idempotency_key(ticket, connection) {
                Some(key) => Op::IdempotentWrite(key),
                None => return true,
            },
            RequestKind::Read(level) => Op::Read(self.consistency(ticket, level)),
            RequestKind::Begin if self.has_session(ticket, connection) => Op::Begin,
            RequestKind::Begin => return true,
            RequestKind::Step(txn) => Op::Step(txn),
            RequestKind::Finish(txn) => match self.idempotency_key(ticket, connection) {
                Some(key) => Op::Finish(txn, Some(key)),
                None => return true,
            },
            RequestKind::Abandon(txn) => Op::Rollback(txn),
        };
        let Some(pending) = self.requests.pending.get(&ticket) else { return true };
        let Request { database, shard, transaction, .. } = pending.request.clone();
        let (timeout, attempt) = (pending.deadline.since(self.now), self.config.attempt_timeout());
        let until_margin = timeout.saturating_sub(pending.reply_margin()).max(timeout / 2);
        let timeout = match kind {
            // The owner is reachable, so wait in its queue for as long as possible.
            _ if pending.last_error == Some(RequestError::Busy) => until_margin,
            // A step of a transaction cannot be retried on another server, so it gets all of the
            // remaining time.
            Op::Step(_) => timeout,
            // So does a statement that cannot be split, such as `CREATE INDEX`.
            _ if transaction.is_indivisible() => until_margin,
            // `Begin` waits in the owner's queue, and a retry would lose its place. Allow half of
            // the remaining time, and keep the rest for another server in case this one is
            // partitioned or hung.
            Op::Begin => timeout.min(attempt.max(timeout / 2)),
            _ => timeout.min(attempt),
        };
        let payload = (transaction, kind, timeout);
        let wire_id =
            self.transmit(connection, InFlightKind::Request(ticket), (database, shard), payload);
        if let Some(pending) = self.requests.pending.get_mut(&ticket) {
            pending.sent_on = Some((connection, wire_id));
        }
        true
    }

    /// Returns the write's idempotency key, allocating one if needed. Returns `None` if the request
    /// now waits for its session or has failed.
    fn idempotency_key(
        &mut self,
        ticket: TicketId,
        connection: ConnectionId,
    ) -> Option<IdempotencyKey> {
        let pending = self.requests.pending.get_mut(&ticket)?;
        let shard = pending.request.shard_key();
        let session = self.requests.sessions.entry(shard.clone()).or_default();
        if faults::active(Fault::RetryWithNewSequence) && session.key().is_some() {
            pending.sequence = None;
        }
        if let Some((id, sequence)) = pending.sequence {
            if let Some(key) = session.idempotency_key(id, sequence) {
                return Some(key);
            }
            // The session has expired. The write may move to a new one only if it was certainly not
            // applied.
            if pending.in_doubt {
                self.give_up(ticket);
                return None;
            }
            pending.sequence = None;
        }
        let is_commit = matches!(pending.request.kind, RequestKind::Finish(_));
        if is_commit && session.key().is_none() {
            // Opening a session is a write, and the open transaction would block it.
            self.lose_transaction(ticket, "its session expired before the commit");
            return None;
        }
        if let Some((id, sequence)) = session.next_sequence(is_commit, &self.config.limits) {
            pending.sequence = Some((id, sequence));
            return session.idempotency_key(id, sequence);
        }
        session.waiting.push_back(ticket);
        if session.key().is_none() {
            self.open_session(shard, connection);
        }
        None
    }

    /// Whether the shard has a session that will still be open when a transaction that begins now
    /// commits. If not, queues the request and opens one.
    fn has_session(&mut self, ticket: TicketId, connection: ConnectionId) -> bool {
        let Some(shard) = self.requests.pending.get(&ticket).map(|p| p.request.shard_key()) else {
            return false;
        };
        let will_last = self.session_will_last(&shard);
        let session = self.requests.sessions.entry(shard.clone()).or_default();
        if will_last && let Some(pending) = self.requests.pending.get_mut(&ticket) {
            pending.begun_in = session.key();
            return true;
        }
        session.waiting.push_back(ticket);
        self.open_session(shard, connection);
        false
    }

    /// See [`Session::will_last`].
    fn session_will_last(&self, shard: &ShardKey) -> bool {
        let has_transaction = |key: SessionKey| {
            let mut origins = self.replays.journals.iter().map(|journal| journal.origin);
            origins.any(|origin| matches!(origin, Origin::Session(known) if known == key))
                || self.requests.pending.values().any(|pending| pending.begun_in == Some(key))
        };
        let session = self.requests.sessions.get(shard);
        session.is_some_and(|session| session.will_last(self.now, has_transaction))
    }

    fn open_session(&mut self, shard: ShardKey, connection: ConnectionId) {
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
        if session.opening || self.now < session.not_before {
            return;
        }
        session.opening = true;
        let timeout = self.config.attempt_timeout();
        let payload = (Transaction::default(), Op::OpenSession, timeout);
        self.transmit(connection, InFlightKind::Session(shard.clone()), shard, payload);
    }

    /// Translates the application's consistency level into the one sent to the server.
    fn consistency(&self, ticket: TicketId, level: ReadConsistency) -> Consistency {
        let shard = self.requests.pending.get(&ticket).map(|pending| pending.request.shard_key());
        let seen = shard.and_then(|shard| self.requests.seen.get(&shard)).map(|seen| {
            ConsistencyToken { database: seen.shard.database, log: seen.shard.log, at: seen.at }
        });
        match level {
            ReadConsistency::Local => Consistency::Local,
            ReadConsistency::Linearizable => Consistency::Linearizable,
            // The server adds any stricter configured level itself, because the client's layout may
            // be stale.
            ReadConsistency::Session => seen.map_or(Consistency::AsConfigured, Consistency::Since),
            // If the tokens belong to different histories, only the server knows which is current,
            // so send the caller's.
            ReadConsistency::Since(token) => {
                let newer = |seen: &ConsistencyToken| {
                    (seen.database, seen.log) == (token.database, token.log)
                        && seen.at.index > token.at.index
                };
                Consistency::Since(seen.filter(newer).unwrap_or(token))
            }
        }
    }

    /// Handles a server's response.
    pub(super) fn on_reply(
        &mut self,
        connection: ConnectionId,
        wire_id: u64,
        reply: Reply,
        shard_id: Option<ShardId>,
    ) {
        let (connection, wire_id) = match self.requests.in_flight.first_key_value() {
            Some((first, sent))
                if faults::active(Fault::ReplyOfEarlierConnection)
                    && !self.servers.connections.contains_key(&connection) =>
            {
                (sent.connection, *first)
            }
            _ => (connection, wire_id),
        };
        match self.take_in_flight(connection, wire_id) {
            Some(InFlightKind::Request(ticket)) => {
                self.on_request_reply(ticket, connection, reply, shard_id)
            }
            Some(InFlightKind::Session(shard)) => {
                self.on_session_reply(shard, connection, reply, shard_id)
            }
            None => self.on_orphan(connection, wire_id, &reply),
        }
    }

    /// Handles a permission error. It is not retried, because every server would deny the request.
    pub(super) fn on_denied(&mut self, connection: ConnectionId, wire_id: u64, reason: &str) {
        match self.take_in_flight(connection, wire_id) {
            None => {}
            Some(InFlightKind::Request(ticket)) => {
                self.reject_request(ticket, reason, ClientError::Denied)
            }
            Some(InFlightKind::Session(shard)) => {
                let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
                session.opening = false;
                // None of the waiting requests is in flight, so they can be reported as denied.
                for ticket in std::mem::take(&mut session.waiting) {
                    self.complete(ticket, Err(ClientError::Denied(reason.to_owned())));
                }
                self.requests.remove_idle_session(&shard);
            }
        }
    }

    /// Fails a request that was denied or refused. If an earlier attempt may have been applied, the
    /// result is `OutcomeUnknown` instead.
    fn reject_request(&mut self, ticket: TicketId, reason: &str, error: fn(String) -> ClientError) {
        let in_doubt = self.requests.pending.get(&ticket).is_some_and(|pending| pending.in_doubt);
        let last = reason.to_owned();
        let error = if in_doubt { ClientError::OutcomeUnknown { last } } else { error(last) };
        self.complete(ticket, Err(error));
    }

    fn on_session_reply(
        &mut self,
        shard: ShardKey,
        connection: ConnectionId,
        reply: Reply,
        shard_id: Option<ShardId>,
    ) {
        let is_quorum_lost = self.is_quorum_lost(&shard, connection, &reply);
        let behind = self.is_behind(connection, shard_id);
        let will_last = self.session_will_last(&shard);
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
        session.opening = false;
        if let (Reply::Session { session: id }, Some(shard_id)) = (&reply, shard_id) {
            // If the previous session came back into use while this one was being opened, keep it:
            // writes in flight are identified by it.
            if !will_last {
                session.opened(shard_id, *id, self.now);
            }
            self.set_healthy(connection, true);
            self.wake(&shard);
            return;
        }
        let (error, decision) = match reply {
            // Only the session was committed, and the error does not carry its ID. The waiting
            // requests were never sent, so they must not be reported as committed.
            Reply::Failed(RequestError::CommittedBelowQuorum { .. }) => {
                let reason =
                    "the session was committed on fewer copies than the write quorum requires";
                (RequestError::Unavailable(reason.to_owned()), RetryDecision::RetryLater)
            }
            Reply::Failed(error) => {
                let decision = retry_decision(&error, is_quorum_lost, behind);
                (error, decision)
            }
            _ => (RequestError::TimedOut, RetryDecision::RetryElsewhere),
        };
        match decision {
            // Reset the backoff, so that this error does not delay later requests.
            RetryDecision::Fail => {
                session.failures = 0;
                for ticket in std::mem::take(&mut session.waiting) {
                    self.complete(ticket, Err(ClientError::Shard(error.clone())));
                }
            }
            RetryDecision::RetryElsewhere | RetryDecision::RetryLater => {
                for ticket in &session.waiting {
                    if let Some(pending) = self.requests.pending.get_mut(ticket) {
                        pending.last_error = Some(error.clone());
                    }
                }
                if matches!(decision, RetryDecision::RetryElsewhere) {
                    self.set_healthy(connection, false);
                }
                self.postpone_session(shard.clone());
            }
        }
        self.requests.remove_idle_session(&shard);
    }

    /// Removes the sessions of shards that no longer exist, unless they have pending requests.
    pub(super) fn prune_sessions(&mut self) {
        let cluster = self.layout.cluster;
        let logs: BTreeSet<LogId> = self.layout.shards.iter().map(|shard| shard.log).collect();
        let exists = |id: ShardId| Some(id.cluster) == cluster && logs.contains(&id.log);
        self.requests.sessions.retain(|_, session| {
            session.key().is_none_or(|(id, _)| exists(id)) || !session.is_drained()
        });
    }

    /// Whether enough positions are tracked to prune those of dropped databases. They are kept
    /// while they are few, because they expose a lagging server that still serves reads from a
    /// dropped database.
    pub(super) fn should_prune_seen(&self) -> bool {
        self.requests.seen.len() > self.config.limits.seen_prune_threshold
    }

    /// Forgets the positions of databases that are in `before` but not in the current layout. A
    /// database in neither may have just been created. A layout of another cluster prunes nothing,
    /// because the client may return to the first.
    pub(super) fn prune_seen(&mut self, before: &Layout) {
        if before.cluster == self.layout.cluster {
            let [before, after] = [before, &self.layout].map(Layout::databases);
            let is_gone = |name: &str| before.contains(name) && !after.contains(name);
            self.requests.seen.retain(|(database, _), _| !is_gone(database));
        }
    }

    /// Backs off before opening the shard's session again. Its waiters are requeued when the delay
    /// ends.
    fn postpone_session(&mut self, shard: ShardKey) {
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
        session.failures = session.failures.saturating_add(1);
        let retry = (self.config.backoff_min, self.config.backoff_max);
        session.not_before = self.now + backoff(retry, session.failures, &mut self.rng);
        self.requests.sessions_due.insert((session.not_before, shard));
    }

    fn on_request_reply(
        &mut self,
        ticket: TicketId,
        connection: ConnectionId,
        reply: Reply,
        shard_id: Option<ShardId>,
    ) {
        let Some(request) = self.requests.pending.get(&ticket).map(|p| &p.request) else { return };
        let shard = request.shard_key();
        // A lagging server still reads a dropped database, whose position may have been forgotten.
        let is_dropped = |id: ShardId| {
            self.is_behind(connection, None) && !self.layout.shards.iter().any(|s| s.log == id.log)
        };
        let (reply, shard_id) = match (request.kind, reply) {
            (RequestKind::Read(_), Reply::Done { .. }) if shard_id.is_some_and(is_dropped) => {
                (Reply::Failed(RequestError::UnknownDatabase { name: shard.0.clone() }), None)
            }
            (_, reply) => (reply, shard_id),
        };
        let behind = self.is_behind(connection, shard_id);
        let is_quorum_lost = self.is_quorum_lost(&shard, connection, &reply);
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
        pending.sent_on = None;
        let error = match reply {
            Reply::Done { at: position, rows } => {
                // A retried write may have run long ago, so only a first execution refreshes the
                // session.
                let first_run = pending.sequence.filter(|_| !pending.in_doubt);
                if let (Some((key, _)), Some(session)) =
                    (first_run, self.requests.sessions.get_mut(&shard))
                {
                    session.touch(key, self.now);
                }
                if pending.request.kind.can_commit() {
                    self.requests.no_quorum.remove(&shard);
                }
                self.record_position(shard, shard_id, position);
                self.set_healthy(connection, true);
                let response =
                    ClientResponse { position, shard: shard_id, rows, transaction: None };
                return self.complete(ticket, Ok(response));
            }
            Reply::Began { .. } | Reply::Stepped { .. } => {
                self.set_healthy(connection, true);
                return self.complete(ticket, transaction_result(reply));
            }
            Reply::Failed(error) => error,
            Reply::Session { .. } => RequestError::OutcomeUnknown,
        };
        let kind = pending.request.kind;
        let token_at = match kind {
            RequestKind::Read(ReadConsistency::Since(token_at)) => Some(token_at.at),
            _ => None,
        };
        if let (RequestKind::Step(_), RequestError::OutcomeUnknown) = (kind, &error) {
            self.lose_transaction(ticket, interruption::OWNER_SILENT);
            return;
        }
        if let RequestError::TokenOfAnotherHistory { at } = error
            && token_at.is_some_and(|token_at| token_at != at)
        {
            // The client's own position belongs to a discarded history. Retry with the caller's
            // token, which may still be valid.
            self.requests.seen.remove(&shard);
            self.requests.ready.push_back(ticket);
            return;
        }
        pending.failures = pending.failures.saturating_add(1);
        let is_final = !pending.in_doubt || error.is_final();
        let is_last_attempt = self.now + pending.reply_margin() * 2 >= pending.deadline;
        let decision = match error {
            RequestError::Busy if is_last_attempt => RetryDecision::Fail,
            _ => retry_decision(&error, is_quorum_lost, behind),
        };
        match decision {
            RetryDecision::Fail if is_final => {
                if let Some(at) = error.applied_at() {
                    self.record_position(shard.clone(), shard_id, at);
                }
                // If the caller supplied a token, its rejection says nothing about the client's own
                // position.
                use RequestError::{StaleToken, TokenOfAnotherHistory};
                if token_at.is_none()
                    && matches!(error, StaleToken { .. } | TokenOfAnotherHistory { .. })
                {
                    self.requests.seen.remove(&shard);
                }
                self.complete(ticket, Err(ClientError::Shard(error)));
            }
            RetryDecision::RetryLater if matches!(error, RequestError::SessionExpired) => {
                self.session_expired(ticket, &shard);
            }
            decision => {
                let unknown = matches!(error, RequestError::OutcomeUnknown);
                sometimes!(kind.can_commit() && unknown, OutcomeInDoubt);
                pending.in_doubt |= kind.can_commit() && unknown;
                pending.avoid = Some(connection);
                pending.last_error = Some(error);
                let retry = (self.config.backoff_min, self.config.backoff_max);
                let at = self.now + backoff(retry, pending.failures, &mut self.rng);
                pending.retry_at = Some(at);
                self.requests.due.insert((at, ticket));
                if matches!(decision, RetryDecision::RetryElsewhere) {
                    self.set_healthy(connection, false);
                }
            }
        }
    }

    /// Records a `NoQuorum` reply and returns whether the loss is confirmed: either every server
    /// has reported it, or it has lasted longer than the cluster needs to continue without failed
    /// servers.
    fn is_quorum_lost(
        &mut self,
        shard: &ShardKey,
        connection: ConnectionId,
        reply: &Reply,
    ) -> bool {
        if !matches!(reply, Reply::Failed(RequestError::NoQuorum { .. })) {
            return false;
        }
        let now = self.now;
        self.requests.no_quorum.retain(|_, reports| !reports.is_expired(now));
        let first = || NoQuorumReports { reported_at: (now, now), reporters: BTreeSet::new() };
        let reports = self.requests.no_quorum.entry(shard.clone()).or_insert_with(first);
        reports.reported_at.1 = now;
        reports.reporters.extend(self.servers.connections.get(&connection).and_then(|c| c.node));
        let all = self.layout.servers.iter().all(|server| reports.reporters.contains(&server.node));
        all || now.since(reports.reported_at.0) >= NO_QUORUM_GRACE
    }

    /// Handles a reply that the request's session has expired.
    fn session_expired(&mut self, ticket: TicketId, shard: &ShardKey) {
        let Some(pending) = self.requests.pending.get(&ticket) else { return };
        if let (Some((id, _)), Some(session)) =
            (pending.sequence, self.requests.sessions.get_mut(shard))
            && session.expired(id)
        {
            // The session expired before any request completed in it. Back off, to avoid reopening
            // it in a loop.
            sometimes!(SessionReplaced);
            self.postpone_session(shard.clone());
        }
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
        pending.last_error = Some(RequestError::SessionExpired);
        if pending.in_doubt {
            self.give_up(ticket);
        } else {
            self.requests.ready.push_back(ticket);
        }
    }

    fn record_position(&mut self, shard: ShardKey, id: Option<ShardId>, at: Position) {
        let Some(id) = id.filter(|_| at != Position::default()) else { return };
        let seen = self.requests.seen.entry(shard).or_insert(SeenPosition { shard: id, at });
        if seen.shard != id || at.index > seen.at.index {
            *seen = SeenPosition { shard: id, at };
        }
    }

    /// Fails a request whose deadline has passed or whose outcome can no longer be determined.
    fn give_up(&mut self, ticket: TicketId) {
        let Some(pending) = self.requests.pending.get(&ticket) else { return };
        let timeout = pending.request.timeout;
        let is_alive = |(connection, _): (ConnectionId, u64)| {
            self.servers.last_heard(connection).filter(|(_, at)| *at + timeout > pending.deadline)
        };
        let no_response = || match pending.sent_on.and_then(is_alive) {
            Some((node, _)) => format!(
                "it was still running or waiting on server '{}' after its timeout of {} ms",
                self.layout.name_of(node),
                timeout.as_millis()
            ),
            None if self.servers.connections.is_empty() => "no server is reachable".to_owned(),
            None => "no server responded".to_owned(),
        };
        let last = pending.last_error.as_ref().map_or_else(no_response, ToString::to_string);
        let kind = pending.request.kind;
        if let (RequestKind::Step(_), true) = (kind, pending.sent_on.is_some()) {
            self.lose_transaction(ticket, "its last statements timed out");
            return;
        }
        let sent = pending.sent_on.is_some() && kind.can_commit();
        // Report a normally final error from a lagging server if no other server has contradicted
        // it.
        let is_final =
            |error: &&_| matches!(retry_decision(error, false, false), RetryDecision::Fail);
        let error = match pending.last_error.as_ref().filter(is_final) {
            _ if sent || pending.in_doubt => ClientError::OutcomeUnknown { last },
            Some(error) => ClientError::Shard(error.clone()),
            None if pending.last_error == Some(RequestError::Busy) => {
                ClientError::Shard(RequestError::Busy)
            }
            None => ClientError::TimedOut { last },
        };
        self.complete(ticket, Err(error));
    }

    /// Called when the current server changes.
    pub(super) fn on_server_changed(&mut self) {
        if faults::active(Fault::TokenIgnoredAfterSwitch) {
            self.requests.seen.clear();
        }
    }

    pub(super) fn refuse_all(&mut self, reason: &str) {
        let all: Vec<TicketId> = self.requests.pending.keys().copied().collect();
        for ticket in all {
            self.reject_request(ticket, reason, ClientError::Refused);
        }
    }

    /// Returns a request's result to the application, unless a replay continues under its ticket.
    pub(super) fn complete(&mut self, ticket: TicketId, result: ClientResult) {
        let Some(done) = self.remove_request(ticket) else { return };
        match self.on_result(ticket, done, result) {
            Continuation::Complete(result) => self.out.push_back(Output::Completed(ticket, result)),
            Continuation::Send(next) => self.enqueue(ticket, *next),
        }
    }

    /// Removes a request so that it is never resent. Returns it if it was pending.
    pub(super) fn remove_request(&mut self, ticket: TicketId) -> Option<PendingRequest> {
        let pending = self.requests.pending.remove(&ticket)?;
        self.requests.due.remove(&(pending.deadline, ticket));
        if let Some(retry_at) = pending.retry_at {
            self.requests.due.remove(&(retry_at, ticket));
        }
        let shard = pending.request.shard_key();
        if let Some((connection, wire_id)) = pending.sent_on {
            // Keep the response deadline, which still shows whether the server is hung.
            if let Some(sent) = self.requests.in_flight.remove(&wire_id) {
                self.servers.track_abandoned(connection, (wire_id, sent.deadline));
            }
            if pending.request.kind == RequestKind::Begin {
                self.requests.track_orphan(
                    wire_id,
                    connection,
                    &shard,
                    self.config.limits.orphans_max,
                );
            }
        } else {
            // Nothing drains the queue while no server is available, so it would grow without
            // bound.
            self.requests.ready.retain(|ready| *ready != ticket);
        }
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return Some(pending) };
        session.waiting.retain(|waiting| *waiting != ticket);
        if let Some((id, sequence)) = pending.sequence {
            session.completed(id, sequence);
        }
        let next = session.take_runnable(self.now, &self.config.limits);
        if next.is_empty() {
            self.requests.remove_idle_session(&shard);
        }
        self.requests.ready.extend(next);
        Some(pending)
    }

    /// The current sizes of the client's collections.
    #[must_use]
    pub fn usage(&self) -> ClientUsage {
        ClientUsage {
            requests: self.requests.pending.len(),
            in_flight: self.requests.in_flight.len(),
            ready: self.requests.ready.len(),
            connections: self.servers.connections.len(),
            addresses: self.servers.addresses(),
            sessions: self.requests.sessions.len(),
            seen: self.requests.seen.len(),
            journal_bytes: self.replays.journals.bytes(),
        }
    }

    pub(super) fn requests_due(&self) -> Option<Time> {
        let first = self.requests.due.first().map(|(at, _)| *at);
        let session = self.requests.sessions_due.first().map(|(at, _)| *at);
        first.into_iter().chain(session).min()
    }
}
