//! The state of a client's pending requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_raft::ids::NodeId;
use quorate_raft::time::Time;

use super::api::{ConnectionId, TicketId};
use super::session::{SeenPosition, Session, SessionKey};
use super::superseded::SupersededBegins;
use crate::{Op, Request, RequestError, Statements, Suspects};

/// How long a lost quorum is retried before it is reported. A cluster needs about six seconds to
/// continue without a failed dynamic server.
pub(super) const NO_QUORUM_GRACE: Duration = Duration::from_secs(8);
/// A request keeps this fraction of its timeout, an eighth, for the server's reply to arrive.
const REPLY_MARGIN_DIVISOR: u32 = 8;
/// The most time that is kept for the reply, however long the timeout is.
const REPLY_MARGIN_MAX: Duration = Duration::from_secs(1);

/// A database name and a shard name (`None` for the main shard).
pub(super) type ShardKey = (String, Option<String>);

impl Request {
    /// A request without statements.
    pub(super) fn to((database, shard): &ShardKey, op: Op, timeout: Duration) -> Self {
        let (database, shard) = (database.clone(), shard.clone());
        Self { database, shard, op, transaction: Statements::default(), timeout }
    }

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
    /// Whether a `Begin` or `Resume` may have reached the owner without its id coming back.
    pub(super) may_have_begun: bool,
    /// Whether an earlier attempt may have been applied.
    pub(super) in_doubt: bool,
    /// The servers that have left an earlier attempt unanswered.
    pub(super) suspects: Suspects,
    /// The number of consecutive attempts that have failed.
    pub(super) failures: u32,
    /// The attempts that a server could not finish in time.
    pub(super) timeouts: u32,
    pub(super) last_error: Option<RequestError>,
    pub(super) retry_at: Option<Time>,
    /// The connection on which the last attempt failed.
    pub(super) avoid: Option<ConnectionId>,
}

impl PendingRequest {
    /// How long before its deadline a request stops waiting for the write lock. The server's reply
    /// must arrive in time, or the outcome would be unknown.
    pub(super) fn reply_margin(&self) -> Duration {
        (self.request.timeout / REPLY_MARGIN_DIVISOR).min(REPLY_MARGIN_MAX)
    }

    /// The remainder of the request's busy timeout. It does not apply to a commit, whose failure would
    /// lose the transaction, or while the outcome of an earlier attempt has to be found out.
    pub(super) fn busy_timeout(&self, now: Time) -> Option<Duration> {
        let Request { op, transaction, timeout, .. } = &self.request;
        let elapsed = timeout.saturating_sub(self.deadline.since(now));
        let applies = !self.in_doubt && !matches!(op, Op::Commit(..));
        let busy_timeout = transaction.busy_timeout?;
        applies.then(|| busy_timeout.saturating_sub(elapsed))
    }

    pub(super) fn new(request: Request, deadline: Time) -> Self {
        Self {
            request,
            deadline,
            sent_on: None,
            sequence: None,
            begun_in: None,
            may_have_begun: false,
            in_doubt: false,
            suspects: Suspects::default(),
            failures: 0,
            timeouts: 0,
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
    pub(super) due: BTreeSet<(Time, TicketId)>,
    /// When opening each shard's session may be retried.
    pub(super) sessions_due: BTreeSet<(Time, ShardKey)>,
    /// Messages that await a response, by wire ID.
    pub(super) in_flight: BTreeMap<u64, InFlight>,
    pub(super) superseded: SupersededBegins,
    pub(super) sessions: BTreeMap<ShardKey, Session>,
    pub(super) seen: BTreeMap<ShardKey, SeenPosition>,
    /// Shards that were recently reported to have no quorum.
    pub(super) no_quorum: BTreeMap<ShardKey, NoQuorumReports>,
    /// When idle transactions are next kept alive.
    pub(super) keep_alive_due: Time,
    last_wire_id: u64,
}

impl Requests {
    pub(super) fn enqueue(&mut self, ticket: TicketId, pending: PendingRequest) {
        self.due.insert((pending.deadline, ticket));
        self.ready.push_back(ticket);
        self.pending.insert(ticket, pending);
    }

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

/// The purpose of an in-flight message: an application request, or opening a session.
#[derive(Debug)]
pub(super) enum InFlightKind {
    Request(TicketId),
    Session(ShardKey),
}

/// A message that awaits a response.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) connection: ConnectionId,
    pub(super) kind: InFlightKind,
    /// The latest time at which a healthy server responds.
    pub(super) deadline: Time,
}

impl Requests {
    /// Extends the response deadline of all messages in flight on `connection`.
    pub(super) fn extend_deadlines(&mut self, connection: ConnectionId, delay: Duration) {
        for sent in self.in_flight.values_mut().filter(|sent| sent.connection == connection) {
            sent.deadline = sent.deadline + delay;
        }
    }
}

/// Recent reports that a shard has no quorum.
#[derive(Debug)]
pub(super) struct NoQuorumReports {
    /// Times of the first and the latest report.
    pub(super) reported_at: (Time, Time),
    pub(super) reporters: BTreeSet<NodeId>,
}

impl NoQuorumReports {
    /// Whether the latest report is so old that the shard may have recovered in the meantime.
    pub(super) fn is_expired(&self, now: Time) -> bool {
        now.since(self.reported_at.1) >= NO_QUORUM_GRACE
    }
}
