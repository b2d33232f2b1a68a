//! Makes the writes that this node forwards safe to resend, as a failover client does for its own.
//!
//! If the owner fails before it has answered a plain write, the write may or may not be committed.
//! Resending it could apply it twice, and not resending it would show every failover to the client
//! as an unknown outcome. So the node keeps one [`Session`] per shard and user, and turns the write
//! into an [`Op::IdempotentWrite`] before it first forwards it. The next owner then finds it in the
//! replicated session table if it was committed. Test:
//! `forwarded_write_runs_once_whenever_its_owner_dies`.
//!
//! A write that runs on this node needs no session, because the local log shows what becomes of it.
//!
//! # Invariants
//!
//! - A write keeps its sequence number for as long as an attempt with it may have been applied.
//! - Every sequence number is released when its write is answered or leaves the session. A session
//!   acknowledges only consecutive numbers, so one that was not would eventually block it.
//! - At most one request to open each session is in flight.

use std::collections::BTreeMap;

use super::{PendingSql, SqlContext, SqlRequester, SqlRouter};
use crate::client::{ClientLimits, Session, SessionKey, TicketId};
use crate::context::{Context, View};
use crate::engine::Work;
use crate::marks::sometimes;
use crate::shard::RequestId;
use crate::sql::{Op, Reply, RequestError, ShardId, Statements, UserId};
use crate::time::Time;

/// The shard and the user of a session.
pub(super) type SessionName = (ShardId, UserId);

/// How a request is kept from running twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protection {
    /// That is up to its sender, or the shard has refused a session.
    None,
    /// It gets a sequence number when it is first forwarded.
    Wanted,
    /// It has this number in a session of this node, and keeps it until it is answered or [leaves
    /// the session](SqlRouter::leave_session).
    Sequence(SessionKey, u64),
}

/// The sessions of this node.
#[derive(Default, Debug)]
pub(super) struct Sessions(BTreeMap<SessionName, Session>);

impl Sessions {
    /// The session of that name, which is created unopened if there is none.
    fn entry(&mut self, now: Time, name: SessionName) -> &mut Session {
        // Forget the sessions that are unused and would have to be reopened anyway. That scans the
        // whole table, so it is done only when the size is a power of two. Opening many sessions
        // would otherwise take quadratic time.
        if self.0.len().is_power_of_two() && !self.0.contains_key(&name) {
            self.0.retain(|_, it| it.opening || !it.is_drained() || will_last(it, now));
        }
        self.0.entry(name).or_default()
    }
}

/// Whether the shard will still know the session when a write is resent in it.
fn will_last(session: &Session, now: Time) -> bool {
    session.will_last(now, |_| true)
}

/// The limits for this node's sessions. At most half as many writes are unacknowledged as an owner
/// keeps responses for, which leaves a margin before it has to refuse one.
fn limits(cx: &View) -> ClientLimits {
    let responses_max = cx.node_config.shards.unwrap_or_default().session_responses_max;
    ClientLimits { unacknowledged_max: responses_max.div_ceil(2), ..ClientLimits::default() }
}

impl PendingSql {
    /// The session of a request that wants or has one.
    fn session_name(&self) -> Option<SessionName> {
        match self.requester {
            SqlRequester::Local { shard, .. } if self.protection != Protection::None => {
                Some((shard, self.transaction.user()))
            }
            _ => None,
        }
    }
}

impl SqlRouter {
    /// Gives a write an idempotency key if the write needs that protection. Returns whether the
    /// request can be forwarded now. Otherwise the request is dispatched again when the session has
    /// opened and has a free sequence number.
    pub(super) fn protect(&mut self, cx: &mut SqlContext, id: RequestId) -> bool {
        let pending = self.pending.get_mut(&id).filter(|it| it.protection == Protection::Wanted);
        let Some((name, pending)) = pending.and_then(|it| Some((it.session_name()?, it))) else {
            return true;
        };
        debug_assert!(
            pending.op == Op::Write && !pending.maybe_applied,
            "only a plain write that has not been applied gets a new key"
        );
        let session = self.sessions.entry(cx.now, name);
        // A session that has been idle for long may have been evicted. It is replaced before it is
        // used, because a write that finds its session gone after a failover has an unknown
        // outcome.
        if will_last(session, cx.now)
            && !session.opening
            && let Some((open, sequence)) = session.next_sequence(false, &limits(cx))
            && let Some(key) = session.idempotency_key(open, sequence)
        {
            pending.protection = Protection::Sequence(open, sequence);
            pending.op = Op::IdempotentWrite(key);
            return true;
        }
        pending.location = None;
        session.waiting.push_back(TicketId(id.0));
        if !will_last(session, cx.now) && !std::mem::replace(&mut session.opening, true) {
            let caller = pending.transaction.caller.clone();
            let work = Work::of(&Op::OpenSession, Statements::default(), caller);
            let request = (pending.log, Op::OpenSession, work, pending.deadline.since(cx.now));
            self.enqueue(cx, SqlRequester::Session(name), request);
        }
        false
    }

    /// Whether a write waits for a sequence number because too many others are in flight.
    pub(super) fn awaits_sequence(&self, pending: &PendingSql) -> bool {
        if pending.protection != Protection::Wanted {
            return false;
        }
        let session = pending.session_name().and_then(|name| self.sessions.0.get(&name));
        session.is_some_and(|session| !session.opening && !session.waiting.is_empty())
    }

    /// Handles the reply to the request that opens a session.
    pub(super) fn on_session_reply(&mut self, cx: &mut Context, name: SessionName, reply: &Reply) {
        let session = self.sessions.entry(cx.now, name);
        debug_assert!(session.opening, "each request to open a session is answered once");
        session.opening = false;
        if let Reply::Session { session: id } = reply {
            session.opened(name.0, *id, cx.now);
        }
        for id in std::mem::take(&mut session.waiting).into_iter().map(|it| RequestId(it.0)) {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match reply.error() {
                // The session is open, or the write will try to open it again. The attempt had the
                // deadline of the first write, and the others may have time left.
                None | Some(RequestError::TimedOut | RequestError::OutcomeUnknown) => {}
                // Opening a session needs the same quorum as the write itself.
                Some(error @ RequestError::NoQuorum { .. }) => {
                    self.fail(cx, id, error.clone());
                    continue;
                }
                // The shard refuses the session, but the write may succeed all the same, as a
                // `DELETE` on a full disk does. It is sent without a key, and so is not repeated.
                Some(_) => pending.protection = Protection::None,
            }
            self.retry_at(cx.now, id);
        }
    }

    /// Takes a write out of its session if that may be the reason for `error`, and retries it.
    /// Returns whether it has done so.
    ///
    /// Test: `write_moves_to_a_new_session_if_the_owner_has_evicted_its_own`.
    pub(super) fn leave_session(&mut self, cx: &View, id: RequestId, error: &RequestError) -> bool {
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        let (Some(name), Protection::Sequence(key, sequence)) =
            (pending.session_name(), pending.protection)
        else {
            return false;
        };
        let session = self.sessions.entry(cx.now, name);
        let protection = match error {
            // Normally the write moves to a new session. But if the session has expired before any
            // write completed in it, the next one may do the same, and sessions would be opened
            // again and again. The write then goes without one.
            RequestError::SessionExpired if !session.expired(key) => Protection::Wanted,
            RequestError::SessionExpired | RequestError::Unavailable(_) => Protection::None,
            _ => return false,
        };
        // Only the old key identifies an earlier attempt, so the write could be applied twice under
        // any other. A lookup has dropped its statements, and must not run in any case.
        if pending.maybe_applied || matches!(pending.op, Op::Lookup(_)) {
            return false;
        }
        sometimes!(WriteLeftSession);
        debug_assert!(matches!(pending.op, Op::IdempotentWrite(_)), "only writes have a number");
        (pending.op, pending.protection) = (Op::Write, protection);
        self.release_sequence(cx, name, (key, sequence), false);
        self.retry_at(cx.now, id);
        true
    }

    /// Removes a request that has been answered from its session.
    pub(super) fn end_protection(
        &mut self,
        cx: &View,
        (id, pending): (RequestId, &PendingSql),
        reply: &Reply,
    ) {
        let Some(name) = pending.session_name() else { return };
        if let Protection::Sequence(key, sequence) = pending.protection {
            let has_run = reply.is_final() && !pending.maybe_applied;
            self.release_sequence(cx, name, (key, sequence), has_run);
        } else if pending.location.is_none()
            && let Some(session) = self.sessions.0.get_mut(&name)
        {
            session.waiting.retain(|waiting| waiting.0 != id.0);
        }
        self.wake_waiters(cx, name);
    }

    /// Lets the session acknowledge a sequence number. `has_run` says that the shard is known to
    /// have used the session just now, which postpones its expiry there.
    fn release_sequence(
        &mut self,
        cx: &View,
        name: SessionName,
        (key, sequence): (SessionKey, u64),
        has_run: bool,
    ) {
        let Some(session) = self.sessions.0.get_mut(&name) else { return };
        session.completed(key, sequence);
        if has_run {
            session.touch(key, cx.now);
        }
    }

    /// Retries as many of the session's waiting writes as can proceed.
    fn wake_waiters(&mut self, cx: &View, name: SessionName) {
        let session = self.sessions.0.get_mut(&name);
        let Some(session) = session.filter(|it| !it.opening && !it.waiting.is_empty()) else {
            return;
        };
        for ticket in session.take_runnable(cx.now, &limits(cx)) {
            self.retry_at(cx.now, RequestId(ticket.0));
        }
    }
}
