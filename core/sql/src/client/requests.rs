//! The life cycle of a client request: queueing, sessions, retries, deadlines and results.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_raft::ids::LogId;
use quorate_raft::marks::sometimes;
use quorate_raft::shards::MAIN;
use quorate_raft::time::Time;

use super::api::{ConnectionId, Output, TicketId, ToServer};
use super::pending::{InFlightKind, NO_QUORUM_GRACE, NoQuorumReports, PendingRequest, ShardKey};
use super::replay::Continuation;
use super::session::{SeenPosition, SessionKey};
use super::{Client, ClientUsage, backoff};
use crate::layout::Layout;
use crate::{
    Consistency, ConsistencyToken, Failover, Loss, Op, Reply, Request, RequestError, Response,
    ShardId,
};

/// Server-side timeout of a request that no application awaits.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(2);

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
        | RequestError::OutOfOrder
        | RequestError::TooLarge { .. }
        | RequestError::Denied(_)
        | RequestError::Cancelled
        | RequestError::Unauthenticated(_)
        | RequestError::GaveUp(_)
        | RequestError::Unconfirmed(_)
        | RequestError::Superseded => RetryDecision::Fail,
        // A server that is partitioned from a working majority reports this too, so it is final
        // only once confirmed.
        RequestError::NoQuorum { .. } if is_quorum_lost => RetryDecision::Fail,
        RequestError::NoQuorum { .. }
        | RequestError::NotOwner { .. }
        | RequestError::Unavailable(_)
        | RequestError::CopyUnusable(_)
        | RequestError::OutcomeUnknown
        | RequestError::Interrupted(_)
        | RequestError::WouldRunOn(_)
        | RequestError::TimedOut => RetryDecision::RetryElsewhere,
        RequestError::Busy | RequestError::SessionExpired => RetryDecision::RetryLater,
    }
}

impl Client {
    pub(super) fn on_request(&mut self, ticket: TicketId, mut request: Request) {
        // Normalize the main shard's name, so that both spellings share a session and a read
        // position.
        request.shard.take_if(|shard| shard == MAIN);
        let refused = self.refused.clone().map(RequestError::Unauthenticated);
        // In-flight messages also include session requests whose waiters have gone, hence the
        // second limit.
        let max_requests = self.config.requests_max;
        let busy = self.requests.pending.len() >= max_requests
            || self.requests.in_flight.len() >= max_requests * 2;
        if let Some(error) = refused.or(busy.then_some(RequestError::Busy)) {
            self.out.push_back(Output::Completed(ticket, error.into()));
            return;
        }
        let deadline = self.now + request.timeout;
        // A read-only transaction has nothing to commit.
        if let (Op::Commit(id, ..), true) = (&request.op, request.op.is_read_only()) {
            request.op = Op::Rollback(*id);
        }
        self.replays.track(&self.config, ticket, &mut request);
        self.requests.enqueue(ticket, PendingRequest::new(request, deadline));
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
        let pending = self.requests.pending.get(&ticket);
        let Some(pending) = pending.filter(|p| p.sent_on.is_none() && !self.is_parked(ticket))
        else {
            return true;
        };
        let (destination, avoid) = (self.destination(&pending.request), pending.avoid);
        let Some(connection) = self.route(destination, avoid) else { return false };
        self.send_on(ticket, connection);
        true
    }

    fn send_on(&mut self, ticket: TicketId, connection: ConnectionId) {
        let Some(pending) = self.requests.pending.get(&ticket) else { return };
        let mut op = pending.request.op.clone();
        if op.may_commit() && op.idempotency_key().is_none() {
            let Some(keyed) = self.with_idempotency_key(ticket, connection, op) else { return };
            op = keyed;
        } else if let Some(consistency) = op.consistency_mut() {
            *consistency = self.consistency(ticket, *consistency);
        } else if op.begins().is_some()
            && !op.is_read_only()
            && !self.has_session(ticket, connection)
        {
            return;
        }
        let Some(pending) = self.requests.pending.get(&ticket) else { return };
        let is_indivisible = pending.request.transaction.is_indivisible();
        let (timeout, attempt) = (pending.deadline.since(self.now), self.config.attempt_timeout());
        // If the whole cluster is slow, attempts of equal length would all end too early. Each
        // timeout therefore adds half of the first length.
        let attempt = attempt + attempt / 2 * pending.timeouts;
        // Close to the deadline, the margin takes at most half of the remaining time.
        let until_margin = timeout.saturating_sub(pending.reply_margin()).max(timeout / 2);
        let timeout = match op {
            _ if op.is_read_only() && pending.last_error != Some(RequestError::Busy) => {
                timeout.min(attempt)
            }
            // The owner is reachable, so wait in its queue for as long as possible.
            _ if pending.last_error == Some(RequestError::Busy) => until_margin,
            // A step of a transaction cannot be retried on another server, so it gets the remaining
            // time. If it waits for the lock, `Busy` must arrive before the client gives up.
            Op::Step(..) => until_margin,
            // So does a statement that cannot be split, such as `CREATE INDEX`.
            _ if is_indivisible => until_margin,
            // These wait in the owner's queue. Allow half of the remaining time, and keep the rest
            // for another server in case this one is partitioned or hung.
            Op::Begin(..) | Op::Resume(_) => until_margin.min(attempt.max(timeout / 2)),
            _ => until_margin.min(attempt),
        };
        assert!(
            !op.may_commit() || op.is_repeatable() || matches!(op, Op::Commit(.., true)),
            "a write must be safe to retry"
        );
        let begins = op.begins().is_some() && !op.is_read_only();
        let mut request = Request { op, timeout, ..pending.request.clone() };
        request.transaction.suspects = Some(pending.suspects.clone());
        request.transaction.busy_timeout = pending.busy_timeout(self.now);
        let wire_id = self.transmit(connection, InFlightKind::Request(ticket), request);
        if let Some(pending) = self.requests.pending.get_mut(&ticket) {
            pending.may_have_begun = begins;
            pending.sent_on = Some((connection, wire_id));
        }
    }

    /// Adds the idempotency key to a write, allocating one if needed. Returns `None` if the request
    /// now waits for its session or has failed.
    fn with_idempotency_key(
        &mut self,
        ticket: TicketId,
        connection: ConnectionId,
        op: Op,
    ) -> Option<Op> {
        let is_tracked = self.replays.is_tracking(ticket);
        let keyed = |key| match op {
            Op::Commit(id, steps, ..) => Op::Commit(id, steps, Some(key), !is_tracked),
            _ => Op::IdempotentWrite(key),
        };
        let pending = self.requests.pending.get_mut(&ticket)?;
        let shard = pending.request.shard_key();
        let session = self.requests.sessions.entry(shard.clone()).or_default();
        if let Some((id, sequence)) = pending.sequence {
            if let Some(key) = session.idempotency_key(id, sequence) {
                return Some(keyed(key));
            }
            // The session has expired. The write may move to a new one only if it was certainly not
            // applied.
            if pending.in_doubt {
                self.give_up(ticket);
                return None;
            }
            pending.sequence = None;
        }
        if let (&Op::Commit(id, steps, ..), None) = (&op, session.key()) {
            // Opening a session is a write, and the open transaction would block it.
            sometimes!(CommitWithoutSession);
            self.requests.remove_idle_session(&shard);
            return Some(Op::Commit(id, steps, None, true));
        }
        let is_commit = matches!(op, Op::Commit(..));
        if let Some((id, sequence)) = session.next_sequence(is_commit, &self.config.limits) {
            pending.sequence = Some((id, sequence));
            return session.idempotency_key(id, sequence).map(keyed);
        }
        session.waiting.push_back(ticket);
        if session.key().is_none() {
            self.open_session(ticket, shard, connection);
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
        self.open_session(ticket, shard, connection);
        false
    }

    /// Whether the session for `shard` is open and unlikely to end soon. See
    /// [`Session::will_last`](super::session::Session::will_last).
    fn session_will_last(&self, shard: &ShardKey) -> bool {
        let has_transaction = |key: SessionKey| {
            self.replays.depends_on(key)
                || self.requests.pending.values().any(|pending| pending.begun_in == Some(key))
        };
        let session = self.requests.sessions.get(shard);
        session.is_some_and(|session| session.will_last(self.now, has_transaction))
    }

    fn open_session(&mut self, ticket: TicketId, shard: ShardKey, connection: ConnectionId) {
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
        if session.opening || self.now < session.not_before {
            return;
        }
        session.opening = true;
        let timeout = self.config.attempt_timeout();
        let mut request = Request::to(&shard, Op::OpenSession, timeout);
        // Opening a session takes the write lock, so it waits as the request that needs it would.
        if let Some(pending) = self.requests.pending.get(&ticket) {
            request.transaction.busy_timeout = pending.busy_timeout(self.now);
            request.transaction.waited_ms = pending.request.transaction.waited_ms;
        }
        self.transmit(connection, InFlightKind::Session(shard), request);
    }

    /// Adds the position that this client has seen to a default consistency level.
    fn consistency(&self, ticket: TicketId, level: Consistency) -> Consistency {
        let shard = self.requests.pending.get(&ticket).map(|pending| pending.request.shard_key());
        let seen = shard.and_then(|shard| self.requests.seen.get(&shard)).map(|seen| {
            ConsistencyToken { database: seen.shard.database, log: seen.shard.log, at: seen.at }
        });
        match level {
            // The server adds any stricter configured level itself, because the client's layout may
            // be stale.
            Consistency::AsConfigured => seen.map_or(Consistency::AsConfigured, Consistency::Since),
            // If the tokens belong to different histories, only the server knows which is current,
            // so send the caller's.
            Consistency::Since(token) => {
                let newer = |seen: &ConsistencyToken| {
                    (seen.database, seen.log) == (token.database, token.log)
                        && seen.at.index > token.at.index
                };
                Consistency::Since(seen.filter(newer).unwrap_or(token))
            }
            explicit => explicit,
        }
    }

    /// Handles a server's response.
    pub(super) fn on_response(
        &mut self,
        connection: ConnectionId,
        wire_id: u64,
        response: Response,
    ) {
        match self.take_in_flight(connection, wire_id) {
            Some(InFlightKind::Request(ticket)) => {
                self.on_request_response(ticket, connection, response)
            }
            Some(InFlightKind::Session(shard)) => {
                self.on_session_reply(shard, connection, response.reply, response.shard)
            }
            None => self.on_late_response(wire_id, &response.reply),
        }
    }

    /// Fails a request that must not be sent again. If an earlier attempt may have been applied, the
    /// outcome is unknown instead.
    fn reject_request(&mut self, ticket: TicketId, error: RequestError) {
        let in_doubt = self.requests.pending.get(&ticket).is_some_and(|pending| pending.in_doubt);
        let error = if in_doubt { RequestError::Unconfirmed(error.to_string()) } else { error };
        self.complete(ticket, error.into());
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
        let is_out_of_time = |ticket: &TicketId| {
            let left = self.requests.pending.get(ticket).and_then(|it| it.busy_timeout(self.now));
            error == RequestError::Busy && left == Some(Duration::ZERO)
        };
        let locked_out = Vec::from_iter(session.waiting.iter().copied().filter(is_out_of_time));
        match decision {
            _ if !locked_out.is_empty() => {
                locked_out
                    .into_iter()
                    .for_each(|ticket| self.reject_request(ticket, error.clone()));
                self.wake(&shard);
            }
            // Reset the backoff, so that this error does not delay later requests.
            RetryDecision::Fail => {
                session.failures = 0;
                for ticket in std::mem::take(&mut session.waiting) {
                    self.reject_request(ticket, error.clone());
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

    fn on_request_response(
        &mut self,
        ticket: TicketId,
        connection: ConnectionId,
        mut response: Response,
    ) {
        let Some(request) = self.requests.pending.get(&ticket).map(|p| &p.request) else { return };
        let (shard, op) = (request.shard_key(), request.op.clone());
        // A lagging server still reads a dropped database, whose position may have been forgotten.
        let is_dropped = |id: ShardId| {
            self.is_behind(connection, None) && !self.layout.shards.iter().any(|s| s.log == id.log)
        };
        let has_read = op.consistency().is_some() && response.reply.error().is_none();
        if has_read && response.shard.is_some_and(is_dropped) {
            response = RequestError::UnknownDatabase { name: shard.0.clone() }.into();
        }
        let behind = self.is_behind(connection, response.shard);
        let is_quorum_lost = self.is_quorum_lost(&shard, connection, &response.reply);
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
        pending.sent_on = None;
        let Some(error) = response.reply.error().cloned() else {
            pending.may_have_begun = false;
            // A retried write may have run long ago, so only a first execution refreshes the session.
            if !pending.in_doubt
                && let Some((key, _)) = pending.sequence
                && let Some(session) = self.requests.sessions.get_mut(&shard)
            {
                session.touch(key, self.now);
            }
            if op.may_commit() {
                self.requests.no_quorum.remove(&shard);
            }
            self.record_position(shard, &response);
            self.set_healthy(connection, true);
            return self.complete(ticket, response);
        };
        let token_at = op.consistency().and_then(Consistency::at_least);
        match (&op, &error) {
            (_, RequestError::Interrupted(by)) => {
                // The fault may be in this server's links, and not in the one that it names.
                self.set_healthy(connection, false);
                return self.request_lost(ticket, Some(*by));
            }
            (_, RequestError::WouldRunOn(process)) => {
                pending.suspects.set_executor(*process);
                // The timer may be late, in which case the request is about to expire.
                if self.now < pending.deadline {
                    // Another server might run a read itself.
                    self.send_on(ticket, connection);
                }
                return;
            }
            // A snapshot can be read again, through a server other than this one, which is stopping.
            (Op::Step(..), RequestError::OutcomeUnknown) if !op.is_repeatable() => {
                return self.lose_transaction(ticket, Failover::OwnerSilent.into());
            }
            (Op::Step(..), RequestError::Sql(_)) => self.set_healthy(connection, true),
            (_, RequestError::Denied(_) | RequestError::Cancelled) => {
                return self.reject_request(ticket, error);
            }
            _ => {}
        }
        let Some(pending) = self.requests.pending.get_mut(&ticket) else { return };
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
        // A server reports `Unconfirmed` once it will not run the request again.
        let is_final =
            !pending.in_doubt || error.is_final() || matches!(error, RequestError::Unconfirmed(_));
        // An attempt that waits for the lock ends one margin before the deadline. With less than
        // two margins left, another one could wait for less than one margin.
        let is_last_attempt = self.now + pending.reply_margin() * 2 >= pending.deadline
            || pending.busy_timeout(self.now) == Some(Duration::ZERO);
        let decision = match error {
            RequestError::Busy if is_last_attempt => RetryDecision::Fail,
            RequestError::NoQuorum { .. } if pending.request.transaction.refuses_stale => {
                RetryDecision::RetryElsewhere
            }
            _ => retry_decision(&error, is_quorum_lost, behind),
        };
        match decision {
            RetryDecision::Fail if is_final => {
                self.record_position(shard.clone(), &response);
                // If the caller supplied a token, its rejection says nothing about the client's own
                // position.
                use RequestError::{StaleToken, TokenOfAnotherHistory};
                if token_at.is_none()
                    && matches!(error, StaleToken { .. } | TokenOfAnotherHistory { .. })
                {
                    self.requests.seen.remove(&shard);
                }
                self.complete(ticket, response);
            }
            RetryDecision::RetryLater if matches!(error, RequestError::SessionExpired) => {
                self.session_expired(ticket, &shard);
            }
            decision => {
                let unknown = matches!(error, RequestError::OutcomeUnknown);
                sometimes!(op.may_commit() && unknown, OutcomeInDoubt);
                pending.in_doubt |= op.may_commit() && unknown;
                pending.timeouts += u32::from(unknown || error == RequestError::TimedOut);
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

    fn record_position(&mut self, shard: ShardKey, response: &Response) {
        let (Some(id), Some(at)) = (response.shard, response.reply.applied_at()) else { return };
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
        let op = &pending.request.op;
        if matches!(op, Op::Step(..)) && !op.is_repeatable() && pending.sent_on.is_some() {
            return self.lose_transaction(ticket, Loss::aborted("its last statements timed out"));
        }
        let sent = pending.sent_on.is_some() && op.may_commit();
        // Report a normally final error from a lagging server if no other server has contradicted
        // it.
        let is_final =
            |error: &&_| matches!(retry_decision(error, false, false), RetryDecision::Fail);
        let error = match pending.last_error.as_ref().filter(is_final) {
            _ if sent || pending.in_doubt => {
                // This error's own message begins with the same words.
                RequestError::Unconfirmed(last.trim_start_matches("outcome unknown: ").to_owned())
            }
            Some(error) => error.clone(),
            None if pending.last_error == Some(RequestError::Busy) => RequestError::Busy,
            None => RequestError::GaveUp(last),
        };
        self.complete(ticket, error.into());
    }

    pub(super) fn refuse_all(&mut self, reason: &str) {
        let all: Vec<TicketId> = self.requests.pending.keys().copied().collect();
        for ticket in all {
            self.reject_request(ticket, RequestError::Unauthenticated(reason.to_owned()));
        }
    }

    /// Returns a response to the application, unless a replay continues under its ticket.
    fn complete(&mut self, ticket: TicketId, response: Response) {
        let Some(mut done) = self.remove_request(ticket) else { return };
        self.abandon(&done);
        if let (Some(key), Reply::Began { transaction, .. }) =
            (done.request.op.begins(), &response.reply)
        {
            self.requests.superseded.adopt(key, *transaction);
        }
        if self.finish_reclaim(ticket, &done.request, &response.reply) {
            return;
        }
        let suspects = std::mem::take(&mut done.suspects);
        let (next, release) = self.replays.on_response(
            (self.now, &self.config, &mut self.rng),
            ticket,
            done,
            response,
        );
        if let Some((shard, id)) = release {
            self.notify(&shard, Op::Rollback(id));
        }
        match next {
            Continuation::Complete(response) => {
                self.out.push_back(Output::Completed(ticket, response))
            }
            Continuation::Send(next) => {
                self.requests.enqueue(ticket, PendingRequest { suspects, ..next })
            }
        }
    }

    /// Fails a step or commit whose outcome is unknown, and replays its transaction or rolls it back.
    pub(super) fn lose_transaction(&mut self, ticket: TicketId, loss: Loss) {
        let Some(PendingRequest { request, .. }) = self.requests.pending.get(&ticket) else {
            return;
        };
        if let Some(id) = request.op.transaction() {
            let shard = request.shard_key();
            self.complete(ticket, RequestError::lost(loss).into());
            // A replay takes over the lock, which a rollback would pass to another writer.
            // Test: `replay_at_the_same_owner_keeps_the_lock`.
            if !self.requests.pending.contains_key(&ticket) {
                self.notify(&shard, Op::Rollback(id));
            }
        }
    }

    /// Rolls back the transaction that a removed request may have begun without anyone knowing.
    pub(super) fn abandon(&mut self, removed: &PendingRequest) {
        if removed.may_have_begun
            && let Some(key) = removed.request.op.begins()
        {
            sometimes!(BeginAbandoned);
            self.notify(&removed.request.shard_key(), Op::Abandon(key));
        }
    }

    /// Sends a rollback or a keep-alive if a server is reachable, without waiting for the response. Otherwise
    /// the transaction ends after its idle timeout.
    pub(super) fn notify(&mut self, shard: &ShardKey, op: Op) {
        let request = Request::to(shard, op, NOTIFICATION_TIMEOUT);
        let Some(connection) = self.route(self.destination(&request), None) else { return };
        let id = self.requests.next_wire_id();
        self.out.push_back(Output::Send(connection, ToServer::Sql { id, request }));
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
            reclaims: self.reclaims.pending.len(),
            in_flight: self.requests.in_flight.len(),
            ready: self.requests.ready.len(),
            connections: self.servers.connections.len(),
            addresses: self.servers.addresses(),
            sessions: self.requests.sessions.len(),
            seen: self.requests.seen.len(),
            journal_bytes: self.replays.bytes(),
        }
    }

    pub(super) fn requests_due(&self) -> Option<Time> {
        let first = self.requests.due.first().map(|(at, _)| *at);
        let session = self.requests.sessions_due.first().map(|(at, _)| *at);
        first.into_iter().chain(session).min()
    }
}
