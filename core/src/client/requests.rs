//! The life cycle of a client request: queueing, sessions, retries, deadlines and results.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{
    Answer, ClientError, ConnectionId, Done, Kind, Output, Reading, Request, TicketId,
};
use super::flights::{Flight, Sent};
use super::layout::Layout;
use super::session::{Name, Seen, Session};
use super::transactions::in_transaction;
use super::{Client, Held, backoff};
use crate::configuration::MAIN;
use crate::engine::{Position, Transaction};
use crate::faults::{self, Fault};
use crate::ids::{LogId, NodeId};
use crate::marks::sometimes;
use crate::shard::{Consistency, Once, Reply, ShardError, ShardId, SqlKind, Token};
use crate::time::Time;

/// Positions of dropped databases are forgotten only when more than this many shards are tracked.
const SEEN_MANY: usize = 64;
/// How long a lost quorum is retried before it is reported. A cluster needs about six seconds to
/// continue without a failed dynamic server.
const SHORT_FOR: Duration = Duration::from_secs(8);

/// A database name and a shard name (`None` for the main shard).
pub(super) type Of = (String, Option<String>);

impl Request {
    pub(super) fn of(&self) -> Of {
        (self.database.clone(), self.shard.clone())
    }
}

/// A request that has no result yet.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) request: Request,
    deadline: Time,
    /// The connection and wire ID, while the request is in flight.
    pub(super) with: Option<(ConnectionId, u64)>,
    /// For a write, the session and sequence number that servers deduplicate it by.
    once: Option<(Name, u64)>,
    /// Whether an earlier attempt may have been applied.
    pub(super) doubtful: bool,
    /// Consecutive failed attempts.
    failures: u32,
    last: Option<ShardError>,
    again: Option<Time>,
    /// The connection on which the last attempt failed.
    but: Option<ConnectionId>,
}

/// The client's pending requests, sessions and observed log positions.
#[derive(Debug, Default)]
pub(super) struct Requests {
    pub(super) all: BTreeMap<TicketId, Pending>,
    /// Requests to send as soon as a server is available.
    pub(super) ready: VecDeque<TicketId>,
    /// Deadlines and retry times.
    due: BTreeSet<(Time, TicketId)>,
    /// When opening each shard's session may be retried.
    sessions_due: BTreeSet<(Time, Of)>,
    /// Messages that await a response, by wire ID.
    pub(super) flights: BTreeMap<u64, Sent>,
    /// `Begin` requests that were cancelled or timed out in flight, by wire ID. If one succeeds,
    /// its transaction is rolled back.
    pub(super) orphans: BTreeMap<u64, (ConnectionId, Of)>,
    pub(super) sessions: BTreeMap<Of, Session>,
    seen: BTreeMap<Of, Seen>,
    /// Shards that were recently reported to have no quorum.
    short: BTreeMap<Of, Short>,
    last: u64,
}

impl Requests {
    /// Allocates a wire ID. IDs are never reused.
    pub(super) fn number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Removes a session entry that is not open and has no waiters. The shard may not even exist,
    /// so such entries would otherwise accumulate.
    pub(super) fn forget_idle(&mut self, of: &Of) {
        if let Some(session) = self.sessions.get(of).filter(|session| session.is_idle()) {
            self.sessions_due.remove(&(session.not_before, of.clone()));
            self.sessions.remove(of);
        }
    }

    /// Looks up a pending request.
    pub(super) fn request(&self, ticket: TicketId) -> Option<&Request> {
        self.all.get(&ticket).map(|pending| &pending.request)
    }
}

/// How to handle an error while the request's deadline has not passed.
enum Means {
    /// Return the error to the application.
    Answer,
    /// Retry, preferably on another server.
    Elsewhere,
    /// Retry after a backoff.
    Later,
}

fn means(error: &ShardError, is_short: bool, behind: bool) -> Means {
    match error {
        // The server has an outdated configuration, so it may be wrong about which objects exist.
        ShardError::UnknownDatabase { .. }
        | ShardError::UnknownShard { .. }
        | ShardError::StaleToken { .. }
        | ShardError::TransactionLost { .. }
        | ShardError::SessionExpired
            if behind =>
        {
            Means::Elsewhere
        }
        ShardError::Sql(_)
        | ShardError::OwnerAway { .. }
        | ShardError::CommittedBelowQuorum { .. }
        | ShardError::UnknownDatabase { .. }
        | ShardError::UnknownShard { .. }
        | ShardError::StaleToken { .. }
        | ShardError::TokenOfAnotherHistory { .. }
        | ShardError::Restoring
        | ShardError::NotStaged(_)
        | ShardError::TransactionLost { .. }
        | ShardError::AlreadyDone { .. }
        | ShardError::Superseded => Means::Answer,
        // A server that is partitioned from a working majority reports this too, so it is final
        // only once confirmed.
        ShardError::NoQuorum { .. } if is_short => Means::Answer,
        ShardError::NoQuorum { .. }
        | ShardError::NotOwner { .. }
        | ShardError::Unavailable(_)
        | ShardError::OutcomeUnknown
        | ShardError::TimedOut => Means::Elsewhere,
        ShardError::Busy | ShardError::SessionExpired => Means::Later,
    }
}

/// Recent reports that a shard has no quorum.
#[derive(Debug)]
struct Short {
    /// Times of the first and the latest report.
    heard: (Time, Time),
    by: BTreeSet<NodeId>,
}

impl Short {
    /// Whether the latest report is so old that the shard may have recovered in the meantime.
    fn is_over(&self, now: Time) -> bool {
        now.since(self.heard.1) >= SHORT_FOR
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
        let most = self.config.requests_max;
        let busy = self.requests.all.len() >= most || self.requests.flights.len() >= most * 2;
        if let Some(error) = refused.or(busy.then_some(ClientError::Busy)) {
            self.out.push_back(Output::Answer(ticket, Err(error)));
            return;
        }
        let deadline = self.now + request.timeout;
        let pending = Pending {
            request,
            deadline,
            with: None,
            once: None,
            doubtful: false,
            failures: 0,
            last: None,
            again: None,
            but: None,
        };
        self.requests.all.insert(ticket, pending);
        self.requests.due.insert((deadline, ticket));
        self.requests.ready.push_back(ticket);
    }

    /// Fails expired requests, and sends those that are ready.
    pub(super) fn drive_requests(&mut self) {
        let now = self.now;
        while let Some((at, ticket)) = self.requests.due.first().copied().filter(|d| d.0 <= now) {
            self.requests.due.remove(&(at, ticket));
            let Some(pending) = self.requests.all.get_mut(&ticket) else { continue };
            if now >= pending.deadline {
                self.give_up(ticket);
            } else if pending.again.take_if(|again| *again <= now).is_some() {
                self.requests.ready.push_back(ticket);
            }
        }
        while let Some((at, of)) = self.requests.sessions_due.first().cloned() {
            if at > now {
                break;
            }
            self.requests.sessions_due.remove(&(at, of.clone()));
            self.wake(&of);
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
    pub(super) fn wake(&mut self, of: &Of) {
        let Some(session) = self.requests.sessions.get_mut(of) else { return };
        if session.waiting.is_empty() {
            self.requests.forget_idle(of);
        } else {
            self.requests.ready.extend(std::mem::take(&mut session.waiting));
        }
    }

    /// Sends a request or queues it on its session. Returns `false` if no server is available.
    fn send(&mut self, ticket: TicketId) -> bool {
        let Some(pending) = self.requests.all.get(&ticket).filter(|p| p.with.is_none()) else {
            return true;
        };
        let (but, kind) = (pending.but, pending.request.kind);
        let Some(connection) = self.choose(but) else { return false };
        let kind = match kind {
            Kind::Write => match self.once(ticket, connection) {
                Some(once) => SqlKind::Once(once),
                None => return true,
            },
            Kind::Read(reading) => SqlKind::Read(self.consistency(ticket, reading)),
            Kind::Begin if self.has_session(ticket, connection) => SqlKind::Begin,
            Kind::Begin => return true,
            Kind::Step(of) => SqlKind::Step(of),
            Kind::Finish(of) => match self.once(ticket, connection) {
                Some(once) => SqlKind::Finish(of, Some(once)),
                None => return true,
            },
            Kind::Abandon(of) => SqlKind::Abandon(of),
        };
        let Some(pending) = self.requests.all.get(&ticket) else { return true };
        let Request { database, shard, transaction, .. } = pending.request.clone();
        let (left, attempt) = (pending.deadline.since(self.now), self.config.attempt());
        let left = match kind {
            // A step of a transaction cannot be retried on another server, so it gets all of the
            // remaining time.
            SqlKind::Step(_) => left,
            // So does a statement that cannot be split, such as `CREATE INDEX`.
            _ if transaction.is_indivisible() => left,
            // `Begin` waits in the owner's queue, and a retry would lose its place. Allow half of
            // the remaining time, and keep the rest for another server in case this one is
            // partitioned or hung.
            SqlKind::Begin => left.min(attempt.max(left / 2)),
            _ => left.min(attempt),
        };
        let what = (transaction, kind, left);
        let number = self.transmit(connection, Flight::Request(ticket), (database, shard), what);
        if let Some(pending) = self.requests.all.get_mut(&ticket) {
            pending.with = Some((connection, number));
        }
        true
    }

    /// Returns the write's idempotency key, allocating one if needed. Returns `None` if the request
    /// now waits for its session or has failed.
    fn once(&mut self, ticket: TicketId, connection: ConnectionId) -> Option<Once> {
        let pending = self.requests.all.get_mut(&ticket)?;
        let of = pending.request.of();
        let session = self.requests.sessions.entry(of.clone()).or_default();
        if faults::active(Fault::RetryWithNewSequence) && session.is().is_some() {
            pending.once = None;
        }
        if let Some((id, sequence)) = pending.once {
            if let Some(once) = session.once(id, sequence) {
                return Some(once);
            }
            // The session has expired. The write may move to a new one only if it was certainly not
            // applied.
            if pending.doubtful {
                self.give_up(ticket);
                return None;
            }
            pending.once = None;
        }
        let finishes = matches!(pending.request.kind, Kind::Finish(_));
        if finishes && session.is().is_none() {
            // Opening a session is a write, and the open transaction would block it.
            self.lose_transaction(ticket, "its session expired before the commit");
            return None;
        }
        if let Some((id, sequence)) = session.sequence(finishes) {
            pending.once = Some((id, sequence));
            return session.once(id, sequence);
        }
        session.waiting.push_back(ticket);
        if session.is().is_none() {
            self.open_session(of, connection);
        }
        None
    }

    /// Whether the shard has a session that will still be open when a transaction that begins now
    /// commits. If not, queues the request and opens one.
    fn has_session(&mut self, ticket: TicketId, connection: ConnectionId) -> bool {
        let Some(pending) = self.requests.all.get(&ticket) else { return false };
        let of = pending.request.of();
        let session = self.requests.sessions.entry(of.clone()).or_default();
        if session.will_last(self.now) {
            return true;
        }
        session.waiting.push_back(ticket);
        self.open_session(of, connection);
        false
    }

    fn open_session(&mut self, of: Of, connection: ConnectionId) {
        let Some(session) = self.requests.sessions.get_mut(&of) else { return };
        if session.opening || self.now < session.not_before {
            return;
        }
        session.opening = true;
        let left = self.config.attempt();
        let what = (Transaction::default(), SqlKind::OpenSession, left);
        self.transmit(connection, Flight::Session(of.clone()), of, what);
    }

    /// Translates the application's consistency level into the one sent to the server.
    fn consistency(&self, ticket: TicketId, reading: Reading) -> Consistency {
        let Some(pending) = self.requests.all.get(&ticket) else {
            return Consistency::AsConfigured;
        };
        let Request { database, shard, .. } = &pending.request;
        match reading {
            Reading::Local => Consistency::Local,
            Reading::Linearizable => Consistency::Linearizable,
            // The server adds any stricter configured level itself, because the client's layout may
            // be stale.
            Reading::Session => match self.seen(database, shard) {
                Some(seen) => Consistency::Since(seen),
                None => Consistency::AsConfigured,
            },
            // If the tokens belong to different histories, only the server knows which is current,
            // so send the caller's.
            Reading::Since(given) => {
                let newer = |seen: &Token| {
                    (seen.database, seen.log) == (given.database, given.log)
                        && seen.at.index > given.at.index
                };
                Consistency::Since(self.seen(database, shard).filter(newer).unwrap_or(given))
            }
        }
    }

    /// The highest position of the shard that this client has observed, as a token.
    fn seen(&self, database: &str, shard: &Option<String>) -> Option<Token> {
        let seen = self.requests.seen.get(&(database.to_owned(), shard.clone()))?;
        let Seen { of: ShardId { database, log, .. }, at } = *seen;
        Some(Token { database, log, at })
    }

    /// Handles a server's response.
    pub(super) fn on_reply(
        &mut self,
        connection: ConnectionId,
        number: u64,
        reply: Reply,
        of: Option<ShardId>,
    ) {
        let (connection, number) = match self.requests.flights.first_key_value() {
            Some((first, sent))
                if faults::active(Fault::ReplyOfEarlierConnection)
                    && !self.servers.all.contains_key(&connection) =>
            {
                (sent.over, *first)
            }
            _ => (connection, number),
        };
        match self.landed(connection, number) {
            Some(Flight::Request(ticket)) => self.on_answer(ticket, connection, reply, of),
            Some(Flight::Session(shard)) => self.on_session(shard, connection, reply, of),
            None => self.on_orphan(connection, number, &reply),
        }
    }

    /// Handles a permission error. It is not retried, because every server would deny the request.
    pub(super) fn on_denied(&mut self, connection: ConnectionId, number: u64, reason: &str) {
        match self.landed(connection, number) {
            None => {}
            Some(Flight::Request(ticket)) => self.not_let(ticket, reason, ClientError::Denied),
            Some(Flight::Session(shard)) => {
                let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
                session.opening = false;
                // None of the waiting requests is in flight, so they can be reported as denied.
                for ticket in std::mem::take(&mut session.waiting) {
                    self.answer(ticket, Err(ClientError::Denied(reason.to_owned())));
                }
                self.requests.forget_idle(&shard);
            }
        }
    }

    /// Fails a request that was denied or refused. If an earlier attempt may have been applied, the
    /// result is `OutcomeUnknown` instead.
    fn not_let(&mut self, ticket: TicketId, reason: &str, error: fn(String) -> ClientError) {
        let doubtful = self.requests.all.get(&ticket).is_some_and(|pending| pending.doubtful);
        let last = reason.to_owned();
        let error = if doubtful { ClientError::OutcomeUnknown { last } } else { error(last) };
        self.answer(ticket, Err(error));
    }

    fn on_session(
        &mut self,
        shard: Of,
        connection: ConnectionId,
        reply: Reply,
        of: Option<ShardId>,
    ) {
        let is_short = self.is_short(&shard, connection, &reply);
        let behind = self.is_behind(connection, of);
        let Some(session) = self.requests.sessions.get_mut(&shard) else { return };
        session.opening = false;
        if let (Reply::Session { session: id }, Some(of)) = (&reply, of) {
            // If the previous session came back into use while this one was being opened, keep it:
            // writes in flight are identified by it.
            if !session.will_last(self.now) {
                session.opened(of, *id, self.now);
            }
            self.fit(connection, true);
            self.wake(&shard);
            return;
        }
        let (error, meaning) = match reply {
            // Only the session was committed, and the error does not carry its ID. The waiting
            // requests were never sent, so they must not be reported as committed.
            Reply::Failed(ShardError::CommittedBelowQuorum { .. }) => {
                let few =
                    "the session was committed on fewer copies than the write quorum requires";
                (ShardError::Unavailable(few.to_owned()), Means::Later)
            }
            Reply::Failed(error) => {
                let meaning = means(&error, is_short, behind);
                (error, meaning)
            }
            _ => (ShardError::TimedOut, Means::Elsewhere),
        };
        match meaning {
            // Reset the backoff, so that this error does not delay later requests.
            Means::Answer => {
                session.failures = 0;
                for ticket in std::mem::take(&mut session.waiting) {
                    self.answer(ticket, Err(ClientError::Shard(error.clone())));
                }
            }
            Means::Elsewhere | Means::Later => {
                for ticket in &session.waiting {
                    if let Some(pending) = self.requests.all.get_mut(ticket) {
                        pending.last = Some(error.clone());
                    }
                }
                if matches!(meaning, Means::Elsewhere) {
                    self.fit(connection, false);
                }
                self.postpone_session(shard.clone());
            }
        }
        self.requests.forget_idle(&shard);
    }

    /// Removes the sessions of shards that no longer exist, unless they have pending requests.
    pub(super) fn forget_gone(&mut self) {
        let cluster = self.layout.cluster;
        let logs: BTreeSet<LogId> = self.layout.shards.iter().map(|shard| shard.log).collect();
        let is_there = |of: ShardId| Some(of.cluster) == cluster && logs.contains(&of.log);
        self.requests.sessions.retain(|_, session| {
            session.is().is_none_or(|(of, _)| is_there(of)) || !session.is_answered()
        });
    }

    /// Whether enough positions are tracked to prune those of dropped databases. They are kept
    /// while they are few, because they expose a lagging server that still serves reads from a
    /// dropped database.
    pub(super) fn has_seen_much(&self) -> bool {
        self.requests.seen.len() > SEEN_MANY
    }

    /// Forgets the positions of databases that are in `before` but not in the current layout. A
    /// database in neither may have just been created. A layout of another cluster prunes nothing,
    /// because the client may return to the first.
    pub(super) fn forget_dropped(&mut self, before: &Layout) {
        if before.cluster == self.layout.cluster {
            let [before, now] = [before, &self.layout].map(Layout::databases);
            let is_gone = |name: &str| before.contains(name) && !now.contains(name);
            self.requests.seen.retain(|(database, _), _| !is_gone(database));
        }
    }

    /// Backs off before opening the shard's session again. Its waiters are requeued when the delay
    /// ends.
    fn postpone_session(&mut self, of: Of) {
        let Some(session) = self.requests.sessions.get_mut(&of) else { return };
        session.failures = session.failures.saturating_add(1);
        let retry = (self.config.retry, self.config.retry_max);
        session.not_before = self.now + backoff(retry, session.failures, &mut self.rng);
        self.requests.sessions_due.insert((session.not_before, of));
    }

    fn on_answer(
        &mut self,
        ticket: TicketId,
        connection: ConnectionId,
        reply: Reply,
        of: Option<ShardId>,
    ) {
        let behind = self.is_behind(connection, of);
        let Some(shard) = self.requests.all.get(&ticket).map(|p| p.request.of()) else { return };
        let is_short = self.is_short(&shard, connection, &reply);
        let Some(pending) = self.requests.all.get_mut(&ticket) else { return };
        pending.with = None;
        let error = match reply {
            Reply::Done { at, rows } => {
                // A retried write may have run long ago, so only a first execution refreshes the
                // session.
                let ran = pending.once.filter(|_| !pending.doubtful);
                if let (Some((name, _)), Some(session)) =
                    (ran, self.requests.sessions.get_mut(&shard))
                {
                    session.ran(name, self.now);
                }
                if pending.request.kind.is_for_good() {
                    self.requests.short.remove(&shard);
                }
                self.saw(shard, of, at);
                self.fit(connection, true);
                self.answer(ticket, Ok(Done { at, of, rows, transaction: None }));
                return;
            }
            Reply::Began { .. } | Reply::Stepped { .. } => {
                self.fit(connection, true);
                self.answer(ticket, in_transaction(reply));
                return;
            }
            Reply::Failed(error) => error,
            Reply::Compared { .. } | Reply::Session { .. } => ShardError::OutcomeUnknown,
        };
        let kind = pending.request.kind;
        let given = match kind {
            Kind::Read(Reading::Since(given)) => Some(given.at),
            _ => None,
        };
        if let (Kind::Step(_), ShardError::OutcomeUnknown) = (kind, &error) {
            self.lose_transaction(ticket, "the server that holds the transaction did not respond");
            return;
        }
        if let ShardError::TokenOfAnotherHistory { at } = error
            && given.is_some_and(|given| given != at)
        {
            // The client's own position belongs to a discarded history. Retry with the caller's
            // token, which may still be valid.
            self.requests.seen.remove(&shard);
            self.requests.ready.push_back(ticket);
            return;
        }
        pending.failures = pending.failures.saturating_add(1);
        let final_ = !pending.doubtful || error.is_final();
        match means(&error, is_short, behind) {
            Means::Answer if final_ => {
                if let Some(at) = error.done_at() {
                    self.saw(shard.clone(), of, at);
                }
                // If the caller supplied a token, its rejection says nothing about the client's own
                // position.
                if given.is_none()
                    && matches!(
                        error,
                        ShardError::StaleToken { .. } | ShardError::TokenOfAnotherHistory { .. }
                    )
                {
                    self.requests.seen.remove(&shard);
                }
                self.answer(ticket, Err(ClientError::Shard(error)));
            }
            Means::Later if matches!(error, ShardError::SessionExpired) => {
                self.session_expired(ticket, &shard);
            }
            meaning => {
                let unknown = matches!(error, ShardError::OutcomeUnknown);
                sometimes!(kind.is_for_good() && unknown, OutcomeInDoubt);
                pending.doubtful |= kind.is_for_good() && unknown;
                pending.but = Some(connection);
                pending.last = Some(error);
                let retry = (self.config.retry, self.config.retry_max);
                let at = self.now + backoff(retry, pending.failures, &mut self.rng);
                pending.again = Some(at);
                self.requests.due.insert((at, ticket));
                if matches!(meaning, Means::Elsewhere) {
                    self.fit(connection, false);
                }
            }
        }
    }

    /// Records a `NoQuorum` reply and returns whether the loss is confirmed: either every server
    /// has reported it, or it has lasted longer than the cluster needs to continue without failed
    /// servers.
    fn is_short(&mut self, shard: &Of, connection: ConnectionId, reply: &Reply) -> bool {
        if !matches!(reply, Reply::Failed(ShardError::NoQuorum { .. })) {
            return false;
        }
        let now = self.now;
        self.requests.short.retain(|_, short| !short.is_over(now));
        let first = || Short { heard: (now, now), by: BTreeSet::new() };
        let short = self.requests.short.entry(shard.clone()).or_insert_with(first);
        short.heard.1 = now;
        short.by.extend(self.servers.all.get(&connection).and_then(|held| held.node));
        let all = self.layout.servers.iter().all(|server| short.by.contains(&server.node));
        all || now.since(short.heard.0) >= SHORT_FOR
    }

    /// Handles a reply that the request's session has expired.
    fn session_expired(&mut self, ticket: TicketId, shard: &Of) {
        let Some(pending) = self.requests.all.get(&ticket) else { return };
        if let (Some((id, _)), Some(session)) =
            (pending.once, self.requests.sessions.get_mut(shard))
            && session.expired(id)
        {
            // The session expired before any request completed in it. Back off, to avoid reopening
            // it in a loop.
            sometimes!(SessionReplaced);
            self.postpone_session(shard.clone());
        }
        let Some(pending) = self.requests.all.get_mut(&ticket) else { return };
        pending.last = Some(ShardError::SessionExpired);
        if pending.doubtful {
            self.give_up(ticket);
        } else {
            self.requests.ready.push_back(ticket);
        }
    }

    fn saw(&mut self, shard: Of, of: Option<ShardId>, at: Position) {
        let Some(of) = of.filter(|_| at != Position::default()) else { return };
        let seen = self.requests.seen.entry(shard).or_insert(Seen { of, at });
        if seen.of != of || at.index > seen.at.index {
            *seen = Seen { of, at };
        }
    }

    /// Fails a request whose deadline has passed or whose outcome can no longer be determined.
    fn give_up(&mut self, ticket: TicketId) {
        let Some(pending) = self.requests.all.get(&ticket) else { return };
        let nobody = || match self.servers.all.is_empty() {
            true => "no server is reachable".to_owned(),
            false => "no server responded".to_owned(),
        };
        let last = pending.last.as_ref().map_or_else(nobody, ToString::to_string);
        let kind = pending.request.kind;
        if let (Kind::Step(_), true) = (kind, pending.with.is_some()) {
            self.lose_transaction(ticket, "its last statements timed out");
            return;
        }
        let sent = pending.with.is_some() && kind.is_for_good();
        // Report a normally final error from a lagging server if no other server has contradicted
        // it.
        let answer = |error: &&ShardError| matches!(means(error, false, false), Means::Answer);
        let error = match pending.last.as_ref().filter(answer) {
            _ if sent || pending.doubtful => ClientError::OutcomeUnknown { last },
            Some(error) => ClientError::Shard(error.clone()),
            None => ClientError::TimedOut { last },
        };
        self.answer(ticket, Err(error));
    }

    /// Called when the current server changes.
    pub(super) fn switched(&mut self) {
        if faults::active(Fault::TokenIgnoredAfterSwitch) {
            self.requests.seen.clear();
        }
    }

    pub(super) fn refuse_all(&mut self, reason: &str) {
        let all: Vec<TicketId> = self.requests.all.keys().copied().collect();
        for ticket in all {
            self.not_let(ticket, reason, ClientError::Refused);
        }
    }

    pub(super) fn answer(&mut self, ticket: TicketId, answer: Answer) {
        if self.end(ticket) {
            self.out.push_back(Output::Answer(ticket, answer));
        }
    }

    /// Removes a request so that it is never resent. Returns whether it was pending.
    pub(super) fn end(&mut self, ticket: TicketId) -> bool {
        let Some(pending) = self.requests.all.remove(&ticket) else { return false };
        self.requests.due.remove(&(pending.deadline, ticket));
        if let Some(again) = pending.again {
            self.requests.due.remove(&(again, ticket));
        }
        let of = pending.request.of();
        if let Some((connection, number)) = pending.with {
            // Keep the response deadline, which still shows whether the server is hung.
            if let Some(sent) = self.requests.flights.remove(&number) {
                self.servers.still_owes(connection, (number, sent.by));
            }
            if pending.request.kind == Kind::Begin {
                self.requests.orphan(number, connection, &of);
            }
        } else {
            // Nothing drains the queue while no server is available, so it would grow without
            // bound.
            self.requests.ready.retain(|ready| *ready != ticket);
        }
        let Some(session) = self.requests.sessions.get_mut(&of) else { return true };
        session.waiting.retain(|waiting| *waiting != ticket);
        if let Some((id, sequence)) = pending.once {
            session.answered(id, sequence);
        }
        let next = session.next(self.now);
        if next.is_empty() {
            self.requests.forget_idle(&of);
        }
        self.requests.ready.extend(next);
        true
    }

    pub(super) fn count_held(&self) -> Held {
        Held {
            requests: self.requests.all.len(),
            flights: self.requests.flights.len(),
            ready: self.requests.ready.len(),
            connections: self.servers.all.len(),
            addresses: self.servers.addresses(),
            sessions: self.requests.sessions.len(),
            seen: self.requests.seen.len(),
        }
    }

    pub(super) fn requests_due(&self) -> Option<Time> {
        let first = self.requests.due.first().map(|(at, _)| *at);
        let session = self.requests.sessions_due.first().map(|(at, _)| *at);
        first.into_iter().chain(session).min()
    }
}
