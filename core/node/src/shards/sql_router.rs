//! Routes SQL requests to a copy that can run them, locally or on a peer, and retries them when
//! that is safe.
//!
//! A client may send any request to any node, but most requests can run in only one place:
//!
//! - A write, a linearizable read or a transaction that may write needs the shard's owner.
//! - A step of a read-only transaction, or a request for a spooled result, needs the *holder*: the
//!   server that has the snapshot or the spool.
//! - Any other read can use any online copy.
//!
//! The router keeps each request in a table until it answers it, and makes one *attempt* at a time:
//! it passes the request to the local shard or forwards it on a link. `dispatch` starts an attempt,
//! `on_response` decides whether its result is the answer, and `expire` handles the deadline. The
//! node's knowledge of the owner may be outdated. That costs only time, because a shard checks for
//! itself whether it may run a request.
//!
//! # Invariants
//!
//! - A request is answered once. `finish` removes it from the table, and a response counts only if
//!   it comes from the place of the current attempt.
//! - A request that may have committed is sent again only with an idempotency key, by which the
//!   owner recognizes it. [`sessions`] provides a key if the client has not.
//! - Once an attempt may have committed, no later failure is reported as "not applied", unless it
//!   is the outcome of all attempts.
//! - Only the node that received a request from its client searches for a server. A peer runs the
//!   request or refuses it, and a relay passes it on once, so requests cannot circulate.
//! - Every request in the table has a timer, and holds memory from the node's budget.

mod activity;
pub(crate) mod contact;
mod crashes;
mod progress;
mod sessions;
mod stuck_reads;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand_core::Rng as _;

use self::contact::Contact;
use self::crashes::Suspicion;
use self::sessions::{Protection, SessionName, Sessions};
use self::targets::Route;
use super::registry::ShardRegistry;
use super::{availability, stuck};
use crate::budget::{Reservation, TINY_BYTES_MAX};
use crate::configuration::{MAIN, ShardQueries as _, ShardRef};
use crate::context::{Context, View};
use crate::engine::{SqlLimits, Work};
use crate::ids::{ClusterId, CommandId, Index, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::shard::{DirectStep, RequestId, ShardRequest, shard_id, too_many_snapshots};
use crate::sql::{
    Applied, Consistency, Failover, Loss, Op, Reply, Request, RequestError, Response,
    ServerProcess, ShardId, Statements,
};
use crate::sync::Copies;
use crate::time::Time;
use crate::transfer::CopyState;
use crate::wire;
use crate::wire::{MESSAGE_BYTES_MAX, PACKET_BYTES_MAX, Packet};
use crate::{ClusterVersion, Output, State};

/// The retry interval for a request that found no server to run it.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How long a read waits for the local copy to reach its required position before it falls back.
const LOCAL_READ_WAIT: Duration = Duration::from_secs(1);

/// How often the router looks again at an expired request whose outcome the local shard has yet to
/// report. The report is handled as soon as it arrives, so this interval delays nothing.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How much of an unknown shard's name an error repeats. A client may send a name of any length.
const ECHOED_NAME_CHARS_MAX: usize = 80;

/// The party that waits for the response to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlRequester {
    /// A client of this node.
    Local { id: CommandId, shard: ShardId },
    /// A peer that forwarded the request. See [`Packet::Sql`].
    Peer { link: LinkId, id: u64, may_relay: bool },
    /// This node, which opens a session for its clients.
    Session(SessionName),
    /// This node, which began to [confirm](SqlRouter::confirm) the position of a log at this time.
    Confirmation(LogId, Time),
}

/// A request that has been admitted and not yet answered.
#[derive(Debug)]
struct PendingSql {
    requester: SqlRequester,
    log: LogId,
    op: Op,
    transaction: Work,
    arrived: Time,
    /// When the current attempt began or last reported progress.
    progressed: Time,
    /// When the request expires. Each report of progress can postpone this.
    deadline: Time,
    /// Where the request is running; `None` while it waits for a retry.
    location: Option<SqlLocation>,
    /// The time of the retry that was scheduled last.
    next: Time,
    /// The server to try next. It is usually the owner according to the last redirect.
    owner_hint: Option<NodeId>,
    /// The servers whose copies have turned out to be unusable.
    unusable: BTreeSet<NodeId>,
    /// Whether the last attempt went through a relay.
    is_relayed: bool,
    protection: Protection,
    /// Whether an earlier attempt of this exactly-once write had an unknown outcome.
    maybe_applied: bool,
    suspicion: Suspicion,
    /// Since when the shard's quorum has been unreachable.
    quorum_lost_since: Option<Time>,
    /// The error for a write that is being cancelled, unless it is applied after all.
    termination: Option<Box<RequestError>>,
    /// The request's share of the memory budget, which is released when it leaves the table.
    _memory: Reservation,
}

/// The place of a request's current attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlLocation {
    Local,
    Remote(LinkId),
}

/// The table of this node's unanswered SQL requests.
#[derive(Default, Debug)]
pub(crate) struct SqlRouter {
    /// The last request id that was used. Ids are not reused, so a late response cannot be mistaken
    /// for that of another request.
    last_id: u64,
    pending: BTreeMap<RequestId, PendingSql>,
    /// Retry times and deadlines, in order. An entry may be outdated, so `drive` looks at the
    /// request before it acts.
    waiting: BTreeSet<(Time, RequestId)>,
    sessions: Sessions,
    stopping: activity::Stopping,
    confirmations: Vec<Confirmation>,
    pub(crate) contact: Contact,
}

/// The result of [`SqlRouter::confirm`]: the log, when it began, and the index unless it failed.
type Confirmation = (LogId, Time, Option<Index>);

/// A request's shard, operation, statements and timeout.
type RoutedRequest = (LogId, Op, Work, Duration);

/// A [`Context`] plus the reports about all copies, which show whether a shard is stuck.
pub(crate) struct SqlContext<'a, 'b> {
    pub cx: &'b mut Context<'a>,
    pub copies: &'b Copies,
}

impl<'a> Deref for SqlContext<'a, '_> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        self.cx
    }
}

impl<'a> DerefMut for SqlContext<'a, '_> {
    fn deref_mut(&mut self) -> &mut Context<'a> {
        self.cx
    }
}

impl<'a> Context<'a> {
    /// Adds what the router needs.
    pub(crate) fn with<'b>(&'b mut self, copies: &'b Copies) -> SqlContext<'a, 'b> {
        SqlContext { cx: self, copies }
    }
}

impl SqlRouter {
    /// The time at which [`Self::drive`] must be called next.
    pub(crate) fn next(&self) -> Option<Time> {
        self.waiting.first().map(|(at, _)| *at)
    }

    /// Whether every request has been answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Handles a request of a local client.
    ///
    /// The names in the request are resolved here, and its transaction is tied to its user. A peer
    /// to which it is forwarded repeats neither.
    pub(crate) fn on_sql(&mut self, cx: &mut SqlContext, id: CommandId, request: Request<Work>) {
        let Request { database, shard, mut op, mut transaction, timeout } = request;
        // Only transactions have a use for the connection, and release 0.3 has none.
        let has_gate =
            cx.cluster_config.is_some_and(|it| it.cluster_version >= ClusterVersion::SAFE_DEFAULTS);
        if !has_gate || !op.is_essential() && op.begins().is_none() {
            transaction.connection = None;
        }
        if op == Op::Disconnected && transaction.connection.is_none() {
            return cx.out.push_back(Output::SqlReply { id, response: Reply::EMPTY.into() });
        }
        // A node that is shutting down accepts no new work, but lets open transactions finish and
        // spooled results be read.
        let is_draining = cx.state == State::Leaving && op.is_essential();
        let target = shard_named(cx, &database, shard.as_deref(), is_draining);
        let target = target.and_then(|target| {
            confine_to_user(&mut op, &transaction)?;
            let shard = resolve(cx, target, &mut op, &transaction)?;
            self.contact.check(cx, target, &op, &transaction).map(|()| shard)
        });
        match target {
            Ok(shard) => {
                let requester = SqlRequester::Local { id, shard };
                self.enqueue(cx, requester, (shard.log, op, transaction, timeout));
            }
            // A rollback of a transaction that no longer exists succeeds, because the client has
            // what it asked for. Test:
            // `transaction_of_a_dropped_database_is_invalid_in_the_recreated_one`.
            Err(RequestError::TransactionLost { .. }) if matches!(op, Op::Rollback(_)) => {
                cx.out.push_back(Output::SqlReply { id, response: Reply::EMPTY.into() });
            }
            Err(error) => cx.out.push_back(Output::SqlReply { id, response: error.into() }),
        }
    }

    /// Asks the owner for an index that includes every change committed so far, by means of a
    /// linearizable read without statements. The permits for local reads are based on the result.
    pub(crate) fn confirm(&mut self, cx: &mut SqlContext, log: LogId, timeout: Duration) {
        let request = (log, Op::Read(Consistency::Linearizable), Work::default(), timeout);
        self.enqueue(cx, SqlRequester::Confirmation(log, cx.now), request);
    }

    /// Takes the results of the calls to [`Self::confirm`] that have ended.
    pub(crate) fn take_confirmations(&mut self) -> Vec<Confirmation> {
        std::mem::take(&mut self.confirmations)
    }

    /// Handles a forwarded request.
    pub(crate) fn on_peer_sql(
        &mut self,
        cx: &mut SqlContext,
        (link, peer, id): (LinkId, NodeId, u64),
        request: RoutedRequest,
        may_relay: bool,
    ) {
        let requester = SqlRequester::Peer { link, id, may_relay };
        // A node that is shutting down waits for its open transactions, so new ones would prolong
        // the shutdown. They are sent back, and wait for the next owner.
        let is_too_late = cx.state == State::Leaving && request.1.begins().is_some();
        // The sender vouches for the caller, so it must be a server of this cluster. Any node of
        // the group can open a link. Test: `only_cluster_servers_may_forward_requests`.
        if !cx.is_server(peer) || is_too_late {
            let error = RequestError::NotOwner { owner: None };
            return self.respond(cx, requester, error.into());
        }
        self.enqueue(cx, requester, request);
    }

    /// Admits a request and makes its first attempt, or answers that the node is busy.
    fn enqueue(&mut self, cx: &mut SqlContext, requester: SqlRequester, request: RoutedRequest) {
        let Some(memory) = self.admit(cx, requester, request.0, (&request.1, &request.2)) else {
            return self.respond(cx, requester, RequestError::Busy.into());
        };
        self.last_id += 1;
        let id = RequestId(self.last_id);
        self.insert(cx.now, (id, requester), request, memory);
        self.dispatch(cx, id);
    }

    /// Takes over a direct step, which its shard has begun.
    pub(crate) fn adopt(&mut self, cx: &mut Context, command: CommandId, step: DirectStep) {
        let ShardRequest { id, op, transaction, deadline, arrived } = step.request.clone();
        let (now, log) = (cx.now, step.transaction.shard.log);
        let memory = cx.node_config.request_memory.charge(op.bytes_with(&transaction));
        let requester = SqlRequester::Local { id: command, shard: step.transaction.shard };
        self.insert(
            arrived,
            (id, requester),
            (log, op, transaction, deadline.since(arrived)),
            memory,
        );
        self.set_location(now, id, SqlLocation::Local);
        match cx.shards.touch(log) {
            Some(shard) => shard.adopt(now, step),
            None => self.fail(cx, id, RequestError::lost(Failover::OwnerChanged)),
        }
    }

    /// Adds a request that has arrived at `now` to the table.
    fn insert(
        &mut self,
        now: Time,
        (id, requester): (RequestId, SqlRequester),
        (log, op, mut transaction, timeout): RoutedRequest,
        memory: Reservation,
    ) {
        let deadline = now + timeout;
        // The router makes a write safe to resend only if no one else takes care of its retries. A
        // peer does that for the writes that it forwards, and so does a client that keeps suspects.
        let is_own_write = op == Op::Write
            && transaction.suspects.is_none()
            && matches!(requester, SqlRequester::Local { .. });
        let pending = PendingSql {
            requester,
            is_relayed: false,
            protection: if is_own_write { Protection::Wanted } else { Protection::None },
            log,
            op,
            suspicion: Suspicion::take(now, &mut transaction),
            transaction,
            arrived: now,
            progressed: now,
            deadline,
            location: None,
            next: now,
            owner_hint: None,
            unusable: BTreeSet::new(),
            maybe_applied: false,
            quorum_lost_since: None,
            termination: None,
            _memory: memory,
        };
        self.pending.insert(id, pending);
        self.waiting.insert((deadline, id));
    }

    /// Reserves memory for a request until it is answered. Returns `None` if the node is
    /// overloaded, which means that its table or its memory budget is full.
    fn admit(
        &self,
        cx: &View,
        requester: SqlRequester,
        log: LogId,
        (op, work): (&Op, &Work),
    ) -> Option<Reservation> {
        let bytes = op.bytes_with(work);
        let (limits, is_essential) = (&cx.node_config.node_limits, op.is_essential());
        // Each shard may always have one request, if it is tiny. The limits apply to the whole
        // node, so the requests that wait for one unavailable shard could otherwise starve all
        // others. Two nodes that are full of requests for each other's shards would also refuse
        // each other forever. Tests: `shard_is_not_starved_by_memory_that_other_shards_hold`,
        // `node_with_a_full_request_table_admits_one_request_per_shard`.
        //
        // Polls of the feed and confirmations never stop coming, and would occupy that one place
        // all the time. So each of these kinds has a place of its own. Tests:
        // `polls_of_the_feed_do_not_keep_out_a_write`,
        // `confirmations_for_local_reads_do_not_keep_out_a_write`.
        let kind = |op: &Op, work: &Work| {
            (op.polls_feed(), op.is_read_only() && work.statements().is_empty())
        };
        let is_rival =
            |it: &PendingSql| it.log == log && kind(&it.op, &it.transaction) == kind(op, work);
        let is_exempt = || bytes <= TINY_BYTES_MAX && !self.pending.values().any(is_rival);
        // The table may be full of writes that wait for the holder of the write lock. Refusing that
        // holder's steps or its commit would keep them all waiting, so such requests have
        // additional room, here and in the budget. Test:
        // `owner_without_memory_refuses_forwarded_writes_but_not_the_lock_holder`.
        let reserve = usize::from(is_essential) * limits.essential_reserve;
        if self.pending.len() >= limits.sql_requests_max + reserve && !is_exempt() {
            return None;
        }
        let budget = &cx.node_config.request_memory;
        match requester {
            // A listener has already admitted a client's request, so it is not refused here. It is
            // still charged, because the router keeps it even if the client disconnects and the
            // listener releases its own reservation.
            SqlRequester::Local { .. }
            | SqlRequester::Session(_)
            | SqlRequester::Confirmation(..) => Some(budget.charge(bytes)),
            SqlRequester::Peer { .. } => {
                let admitted = budget.admit(bytes, is_essential).ok();
                let admitted = admitted.or_else(|| is_exempt().then(|| budget.charge(bytes)));
                sometimes!(admitted.is_none(), ForwardedRequestRefused);
                admitted
            }
        }
    }

    /// Starts an attempt: runs a request locally or forwards it. If neither is possible, schedules
    /// a retry or fails the request.
    fn dispatch(&mut self, cx: &mut SqlContext, id: RequestId) {
        if !self.screen(cx, id) {
            return;
        }
        let Some(pending) = self.pending.get(&id) else { return };
        let (log, op) = (pending.log, &pending.op);
        let forwarded = matches!(pending.requester, SqlRequester::Peer { .. });
        // A transaction ends with the term in which it began. If the local log is in a later term,
        // the client can be told at once, without a search for the new owner. Test:
        // `step_at_a_silent_owner_fails_once_its_successor_is_known`.
        if !forwarded && let Some(reply) = closed_transaction_reply(cx.shards, log, op) {
            return self.finish(cx, id, reply.into());
        }
        // If waiting cannot help, give the reason now instead of a timeout later. This is checked
        // on every attempt, because a shard can be dropped or recovered while a request waits.
        // Test: `write_at_a_returning_server_does_not_wait_for_the_former_log`.
        if !op.is_essential()
            && let Some(reason) = lasting_refusal(cx, log)
        {
            return self.fail(cx, id, RequestError::Unavailable(reason));
        }
        // A copy may never reach the position that a read requires. It gets at most half of the
        // remaining time, so that the other half is left for the fallback to the owner.
        let deadline = match fallback(pending) {
            Some((_, wait)) => cx.now + (pending.deadline.since(cx.now) / 2).min(wait),
            None => pending.deadline,
        };
        // This node is the relay of a peer that cannot reach the target. It uses only its own link
        // to the target and does not retry, which limits a route to two hops. Test:
        // `request_reaches_an_unreachable_owner_through_a_third_server`.
        if let Some(target) = pending.relay_target(cx) {
            sometimes!(RequestRelayed);
            return match (Route::direct(cx, target), op) {
                (Some(route), _) => self.forward(cx, id, route, deadline),
                (None, Op::Step(..) | Op::Rollback(_)) if op.holder().is_some() => {
                    self.fail(cx, id, RequestError::lost(Failover::HolderUnreachable))
                }
                (None, _) => self.fail(cx, id, RequestError::NotOwner { owner: None }),
            };
        }
        // A read that any copy may serve normally uses the local one. It does not if that copy has
        // already failed it, if a peer would be faster, or if it has been redirected to a connected
        // server. Without the last rule, a copy that is behind would get back the read that it has
        // just turned away. Test: `a_copy_that_is_behind_sends_default_reads_to_the_owner`.
        let is_avoided = op.can_use_any_copy()
            && (pending.unusable.contains(&cx.id())
                || pending.better_copy(cx).is_some()
                || pending.owner_hint.is_some_and(|owner| cx.links.usable(owner).is_some()));
        let runs_here = || !is_avoided && can_run_locally(cx, log, op);
        // A forwarded request always goes to the local shard, which refuses it if it cannot run it.
        // The sender then chooses the next server.
        if forwarded || op.holder().map_or_else(runs_here, |holder| holder == cx.id()) {
            // A request with suspects runs only on the process that its sender has named; see
            // `crashes`. A peer may have guessed wrongly that this node is the owner. This node
            // then does not offer to run the request, and lets the shard redirect it instead. Test:
            // `request_with_a_suspect_runs_only_on_its_executor`.
            if let Some(announcement) = pending.suspicion.announcement(cx, op)
                && (op.is_read_only() || can_run_locally(cx, log, op))
            {
                return self.fail(cx, id, announcement);
            }
            let (op, transaction) = (op.clone(), pending.transaction.clone());
            self.set_location(cx.now, id, SqlLocation::Local);
            let request = ShardRequest { id, op, transaction, deadline, arrived: cx.now };
            if let Err(error) = run_locally(cx, log, request) {
                self.fail(cx, id, error);
            }
            return;
        }
        let owner = || cx.shards.reports.owner(cx, log).filter(|it| !pending.unusable.contains(it));
        let has_owner = || owner().is_some() || cx.shards.reports.are_behind_relay(cx, log);
        match (pending.route(cx), op) {
            (Some(route), _) => {
                if self.protect(cx, id) {
                    self.forward(cx, id, route, deadline);
                }
            }
            // No other server has the rows, so wait for a broken link to come back. Test:
            // `spool_requests_reach_their_holder_and_no_other_server`.
            (None, Op::Spool(_)) => self.retry_later(cx.now, id),
            // No other server has the snapshot either, but a failover client can replay the
            // transaction on another copy as soon as it learns of the loss. Test:
            // `snapshot_is_lost_with_its_holder`.
            (None, op) if op.holder().is_some() => {
                self.fail(cx, id, RequestError::lost(Failover::HolderUnreachable));
            }
            // This node is connected to no copy that the configuration lists as online, but the
            // shard has an owner, or may have one behind a relay. A linearizable read finds that
            // owner by the shard reports and can be relayed, and it satisfies every weaker level.
            // Test: `only_copy_serves_through_a_relay_without_an_alarm`.
            (None, op) if op.can_use_any_copy() && has_owner() => self.read_at_owner(cx, id),
            (None, _) => self.await_route(cx, id),
        }
    }

    /// Dispatches a read again as a linearizable one, which keeps the position that it must reach.
    /// The level of an [`Op::Resume`] cannot be changed, so that is only retried.
    fn read_at_owner(&mut self, cx: &mut SqlContext, id: RequestId) {
        let pending = self.pending.get_mut(&id);
        match pending.and_then(|pending| pending.op.consistency_mut()) {
            Some(level) => {
                let at_least = level.at_least();
                *level =
                    at_least.map_or(Consistency::Linearizable, Consistency::LinearizableAtLeast);
                self.dispatch(cx, id);
            }
            None => self.retry_later(cx.now, id),
        }
    }

    /// Sends a request along `route`, with the time until `deadline` as its timeout.
    fn forward(&mut self, cx: &mut Context, id: RequestId, route: Route, deadline: Time) {
        let Route { link, is_relayed } = route;
        let Some(pending) = self.pending.get_mut(&id) else { return };
        debug_assert_ne!(pending.protection, Protection::Wanted, "a write gets its key first");
        if let SqlRequester::Peer { may_relay, .. } = pending.requester {
            debug_assert!(may_relay && !is_relayed, "a request passes through at most one relay");
        }
        pending.is_relayed = is_relayed;
        let pending = &self.pending[&id];
        // A link's write queue is bounded, so only one request that exceeds a packet is in flight
        // on each link. The others wait here, where the memory budget covers them.
        let is_large = |p: &PendingSql| p.op.bytes_with(&p.transaction) > PACKET_BYTES_MAX;
        let is_in_the_way = |(other, p): (&RequestId, &PendingSql)| {
            *other != id && p.location == Some(SqlLocation::Remote(link)) && is_large(p)
        };
        if is_large(pending) && self.pending.iter().any(is_in_the_way) {
            return self.retry_later(cx.now, id);
        }
        let (log, op) = (pending.log, pending.op.clone());
        let mut transaction = Statements::clone(&pending.transaction);
        let (caller, client) = (pending.transaction.caller.clone(), pending.transaction.client);
        let connection = pending.transaction.connection;
        transaction.suspects = pending.suspicion.forwarded(is_relayed);
        self.set_location(cx.now, id, SqlLocation::Remote(link));
        let left_ms = u32::try_from(deadline.since(cx.now).as_millis()).unwrap_or(u32::MAX);
        // The peer's timeout is a sixteenth shorter, so that its reply arrives before the deadline
        // here. That reply can state the outcome, whereas this node could only report it as
        // unknown.
        let timeout_ms = left_ms.saturating_sub(left_ms / 16).max(1);

        let packet = Packet::Sql {
            id: id.0,
            log,
            op,
            transaction,
            timeout_ms,
            caller,
            client,
            may_relay: is_relayed,
            connection,
        };
        if let Err(error) = send_sql(cx, link, &packet) {
            self.fail(cx, id, error);
        }
    }

    /// The pending requests that match `filter`, with their operations.
    fn matching(&self, filter: impl Fn(&PendingSql) -> bool) -> Vec<(RequestId, Op)> {
        self.pending.iter().filter(|(_, p)| filter(p)).map(|(id, p)| (*id, p.op.clone())).collect()
    }

    fn set_location(&mut self, now: Time, id: RequestId, place: SqlLocation) {
        if let Some(pending) = self.pending.get_mut(&id) {
            (pending.location, pending.progressed) = (Some(place), now);
        }
    }

    fn retry_later(&mut self, now: Time, id: RequestId) {
        self.retry_at(now + RETRY_INTERVAL, id);
    }

    /// Ends the current attempt, if there is one, and schedules the next.
    fn retry_at(&mut self, at: Time, id: RequestId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.location = None;
            pending.next = at;
            self.waiting.insert((at, id));
        }
    }

    /// Retries a request that has no server to go to, unless it needs a quorum that is lost.
    ///
    /// An election ends soon, so it is worth waiting for. Without a quorum there will be none, and
    /// the client learns which servers are missing long before its timeout. Test:
    /// `write_without_a_reachable_quorum_fails_early`.
    fn await_route(&mut self, cx: &mut Context, id: RequestId) {
        let Some(PendingSql { log, op, quorum_lost_since, .. }) = self.pending.get_mut(&id) else {
            return;
        };
        let needs_quorum = !op.can_use_any_copy() || follows_owner(op);
        if !needs_quorum || !availability::has_lost_quorum(cx, *log, quorum_lost_since) {
            return self.retry_later(cx.now, id);
        }
        sometimes!(QuorumUnreachable);
        let error = availability::unavailability_error(cx, *log);
        self.fail(cx, id, error);
    }

    /// Handles a response of a local shard or spool. The request may have been answered or
    /// restarted elsewhere in the meantime.
    pub(crate) fn on_shard_response(
        &mut self,
        cx: &mut SqlContext,
        id: RequestId,
        response: Response,
    ) {
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Local)) {
            self.on_response(cx, id, response);
        } else {
            discard(cx, &response);
        }
    }

    /// Handles a response that has arrived on `link`. It is ignored unless the current attempt went
    /// out on that link.
    pub(crate) fn on_peer_response(
        &mut self,
        cx: &mut SqlContext,
        (link, id): (LinkId, u64),
        response: Response,
    ) {
        let id = RequestId(id);
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Remote(link))) {
            self.on_response(cx, id, response);
        }
    }

    /// Handles the response to the current attempt: makes another attempt, or answers the request.
    fn on_response(&mut self, cx: &mut SqlContext, id: RequestId, response: Response) {
        // The client did not ask for this node's session, so an error that the session has caused
        // should not reach it.
        let is_wanted = |it: &PendingSql| it.termination.is_none() && cx.now < it.deadline;
        if let Some(error) = response.reply.error()
            && self.pending.get(&id).is_some_and(is_wanted)
            && self.leave_session(cx, id, error)
        {
            return;
        }
        let Some(pending) = self.pending.get_mut(&id) else { return };
        // The write was being cancelled. The cancellation is reported only if the shard confirms
        // that the write was not applied, and has no result of its own for it.
        if let Some(termination) = pending.termination.take() {
            let has_not_run = |it: &RequestError| it.applied() == Applied::No && !it.is_final();
            let has_not_run = response.reply.error().is_some_and(has_not_run);
            return self.finish(cx, id, if has_not_run { (*termination).into() } else { response });
        }
        // A peer's request is retried by that peer, which knows about its earlier attempts.
        let is_local = !matches!(pending.requester, SqlRequester::Peer { .. });
        let can_retry = is_local && cx.now < pending.deadline;
        match (response.reply.error(), fallback(pending)) {
            // The copy has not reached the read's position in its share of the time. The owner
            // either has that entry, or can tell that the position belongs to another history.
            (Some(RequestError::TimedOut), Some((stronger, _))) if can_retry => {
                if let Some(consistency) = pending.op.consistency_mut() {
                    *consistency = stronger;
                }
                self.dispatch(cx, id);
            }
            // Nothing was executed, and there is time left to find the owner.
            (Some(&RequestError::NotOwner { owner }), fallback) if can_retry => {
                let new_owner = owner.filter(|node| Some(*node) != pending.owner_hint);
                pending.owner_hint = owner;
                let shard =
                    if follows_owner(&pending.op) { cx.listed_shard(pending.log) } else { None };
                // A redirect to another server than last time is followed at once. A repeated one
                // means that the servers disagree about the owner, and following it at once would
                // only spin.
                match new_owner {
                    // The read goes to the owner either way. As it is, it would get only half of its
                    // time there, which may not suffice to ask a quorum. Test:
                    // `redirected_read_with_a_token_outlasts_the_quorum_round_of_a_distant_owner`.
                    Some(_) if fallback.is_some() => self.read_at_owner(cx, id),
                    // An owner that has lost its placement serves only linearizable reads.
                    Some(owner) if shard.is_some_and(|shard| !is_online(shard, owner)) => {
                        self.read_at_owner(cx, id);
                    }
                    Some(_) => self.dispatch(cx, id),
                    None if owner.is_some() => self.retry_later(cx.now, id),
                    // The copy knows no owner, so the read has to find one as a write would. Test:
                    // `default_read_without_a_quorum_fails_early`.
                    None if follows_owner(&pending.op) => self.read_at_owner(cx, id),
                    None => self.await_route(cx, id),
                }
            }
            // The process has not run the request, and asks to be named as its executor. This
            // router does that if it keeps the suspects, and otherwise leaves it to the sender.
            (Some(&RequestError::WouldRunOn(process)), _) => {
                match pending.suspicion.accept_executor(process) {
                    true => self.dispatch(cx, id),
                    false => self.finish(cx, id, response),
                }
            }
            // The server does not know what became of the request. With an idempotency key, another
            // attempt either finds the result in the session or runs the request for the first
            // time. Opening a session twice only leaves an unused one, which expires.
            (Some(RequestError::OutcomeUnknown), _)
                if can_retry
                    && (pending.op.idempotency_key().is_some()
                        || pending.op == Op::OpenSession) =>
            {
                self.repeat(cx.now, id);
            }
            // A relay has lost its link to the server that had the request.
            (Some(&RequestError::Interrupted(process)), _) => {
                self.on_attempt_lost(cx, id, Some(process))
            }
            // The owner reaches too few voters, and has not run the request. If this node reaches a
            // quorum, it is the owner that is cut off, and it is about to be replaced.
            //
            // Waiting helps only if the successor can meet the write quorum without the present
            // owner. So that quorum must be at most a majority, and there must be at least three
            // voters, because a majority of two includes both.
            (Some(&RequestError::NoQuorum { needed, voters, .. }), _)
                if can_retry
                    && voters > 2
                    && needed <= voters / 2 + 1
                    && availability::reaches_quorum(cx, pending.log) =>
            {
                pending.owner_hint = None;
                self.retry_later(cx.now, id);
            }
            (Some(RequestError::CopyUnusable(reason)), _) if is_local => {
                self.try_another_copy(cx, id, reason.clone());
            }
            _ => self.finish(cx, id, response),
        }
    }

    /// Retries a request although its last attempt may have run. The request must be unable to
    /// commit twice.
    fn repeat(&mut self, now: Time, id: RequestId) {
        if let Some(pending) = self.pending.get_mut(&id) {
            debug_assert!(
                !pending.op.may_commit() || pending.op.idempotency_key().is_some(),
                "a request without an idempotency key could commit twice"
            );
            pending.maybe_applied |= pending.op.may_commit();
        }
        self.retry_later(now, id);
    }

    /// Retries a request that met an unusable copy, if another copy may be able to run it. A
    /// request for the owner waits until another server has taken the shard over.
    ///
    /// Test: `a_request_that_meets_a_bad_page_is_answered_from_an_intact_copy`.
    fn try_another_copy(&mut self, cx: &mut SqlContext, id: RequestId, reason: String) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        if pending.op.holder().is_some() {
            return self.fail(cx, id, RequestError::lost(Failover::CopyFailed));
        }
        pending.unusable.extend(match pending.location {
            Some(SqlLocation::Remote(link)) => cx.links.all.get(&link).map(|link| link.peer),
            Some(SqlLocation::Local) | None => Some(cx.id()),
        });
        // A copy that needs a snapshot cannot help. The exception is one with an obstacle: its file
        // is readable, and it returns to service if it wins the comparison of the copies.
        let may_serve = |node: NodeId| {
            cx.copies.report_of(cx, cx.shards, pending.log, node).is_some_and(|report| {
                report.trust.obstacle.is_some()
                    || !matches!(report.state, CopyState::NeedsSnapshot(_))
            })
        };
        let mut others =
            cx.placed_on(pending.log).into_iter().filter(|n| !pending.unusable.contains(n));
        // A retry at the deadline would replace the copy's reason with a plain timeout.
        let has_time = cx.now + RETRY_INTERVAL < pending.deadline;
        if has_time && others.any(|node| cx.peer(node).is_connected && may_serve(node)) {
            sometimes!(RetriedAtIntactCopy);
            pending.owner_hint = None;
            return self.retry_later(cx.now, id);
        }
        self.fail(cx, id, RequestError::Unavailable(reason));
    }

    fn fail(&mut self, cx: &mut Context, id: RequestId, error: RequestError) {
        self.finish(cx, id, error.into());
    }

    /// Removes a request from the table and answers it. Does nothing if it has been answered.
    fn finish(&mut self, cx: &mut Context, id: RequestId, response: Response) {
        let Some(pending) = self.pending.remove(&id) else { return };
        if response.reply.error().is_some() {
            self.stopping.observe_failure(cx.shards, id, &pending);
        }
        // The failure of this attempt says nothing about an earlier one with an unknown outcome. A
        // client that was told "not applied" would send the write again, and might apply it twice.
        // A final reply covers all attempts, and `Interrupted` already means that the outcome is
        // unknown.
        let unknown = pending.maybe_applied
            && !response.reply.is_final()
            && !matches!(response.reply.error(), Some(RequestError::Interrupted(_)));
        let response = if unknown { RequestError::OutcomeUnknown.into() } else { response };
        self.waiting.remove(&(pending.deadline, id));
        self.waiting.remove(&(pending.next, id));
        self.end_protection(cx, (id, &pending), &response.reply);
        self.respond(cx, pending.requester, response);
    }

    fn respond(&mut self, cx: &mut Context, requester: SqlRequester, mut response: Response) {
        match requester {
            SqlRequester::Local { id, shard } => {
                // The client builds its consistency token from this id. Log and database ids are
                // meaningless in another cluster, so it gets none if this node has changed clusters
                // since the request arrived.
                response.shard = Some(shard).filter(|shard| serves_cluster(cx, shard.cluster));
                cx.out.push_back(Output::SqlReply { id, response });
            }
            SqlRequester::Peer { link, id, .. } if cx.links.all.contains_key(&link) => {
                let applied_at = response.reply.applied_at();
                // If the response is too large to send, the peer still learns whether the request
                // was committed.
                if send_sql(cx, link, &Packet::SqlReply { id, response }).is_err() {
                    let done = |at| RequestError::AlreadyDone { at };
                    let response = applied_at.map_or(RequestError::OutcomeUnknown, done).into();
                    cx.send_packet(link, &Packet::SqlReply { id, response });
                }
            }
            // The link has closed. Test: `orphaned_transaction_does_not_block_writes`.
            SqlRequester::Peer { .. } => discard(cx, &response),
            SqlRequester::Session(name) => self.on_session_reply(cx, name, &response.reply),
            SqlRequester::Confirmation(log, began) => {
                let index = match response.reply {
                    Reply::Done { at, .. } => Some(at.index),
                    _ => None,
                };
                self.confirmations.push((log, began, index));
            }
        }
    }

    /// Retries the requests that are due, and fails those past their deadline.
    pub(crate) fn drive(&mut self, cx: &mut SqlContext) {
        while let Some((at, id)) = self.waiting.first().copied().filter(|(at, _)| *at <= cx.now) {
            self.waiting.remove(&(at, id));
            let Some(pending) = self.pending.get(&id) else { continue };
            if cx.now >= pending.deadline {
                self.expire(cx, id);
            } else if pending.location.is_none() {
                self.dispatch(cx, id);
            }
        }
        debug_assert!(self.waiting.len() >= self.pending.len(), "every request has a timer");
    }

    /// Handles a request that has reached its deadline. Unless a longer wait can help, the request
    /// fails with an error that states the outcome.
    fn expire(&mut self, cx: &mut Context, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        if let Some(until) = extended_read_deadline(cx, id, pending) {
            self.waiting.insert((until, id));
            return;
        }
        let error = match (pending.location, &pending.op) {
            // The engine may be stuck in this read or an earlier one, so the shard may never
            // answer. A read changes nothing, and a late result can be discarded. Test:
            // `reads_time_out_when_the_engine_hangs`.
            (Some(_), op) if op.is_read_only() => RequestError::TimedOut,
            // The local shard enforces the deadline itself and knows whether the write was applied.
            // The router could only report an unknown outcome, so it waits for the shard.
            (Some(SqlLocation::Local), _) => {
                self.waiting.insert((cx.now + OVERDUE_CHECK_INTERVAL, id));
                return;
            }
            // The step may or may not have run, so the transaction cannot continue. It is safe to
            // report it as aborted, because a step commits nothing.
            (Some(SqlLocation::Remote(link)), &Op::Step(transaction, _)) => {
                // Roll back without waiting for a reply. If the packet is lost, the idle timeout
                // ends the transaction.
                self.last_id += 1;
                let (id, log, op) = (self.last_id, pending.log, Op::Rollback(transaction));
                let timeout_ms = u32::try_from(LOCAL_READ_WAIT.as_millis()).unwrap_or(u32::MAX);
                let (transaction, caller, client, connection) = Default::default();
                let may_relay = pending.is_relayed;
                let packet = Packet::Sql {
                    id,
                    log,
                    op,
                    transaction,
                    timeout_ms,
                    caller,
                    client,
                    may_relay,
                    connection,
                };
                cx.send_packet(link, &packet);
                aborted("the server that runs the transaction did not respond in time")
            }
            (Some(_), op) if op.may_commit() => RequestError::OutcomeUnknown,
            (Some(_), _) => RequestError::TimedOut,
            (None, Op::Spool(_)) => {
                let reason = "the server that holds the result is unreachable";
                RequestError::Unavailable(reason.to_owned())
            }
            // The write waited behind others in this node's session, not for the shard.
            (None, _) if self.awaits_sequence(pending) => RequestError::Busy,
            (None, _) => availability::unavailability_error(cx, pending.log),
        };
        self.fail(cx, id, error);
    }

    /// Fails the requests that were running on the local copy of a dropped shard, which will never
    /// answer them. A write may have been committed just before.
    ///
    /// Test: `pending_requests_fail_when_the_database_is_dropped`.
    pub(crate) fn on_shard_dropped(&mut self, cx: &mut Context, log: LogId) {
        let here = |p: &PendingSql| p.log == log && p.location == Some(SqlLocation::Local);
        for (id, op) in self.matching(here) {
            let error = match op {
                op if op.may_commit() => RequestError::OutcomeUnknown,
                Op::Step(..) if op.is_read_only() => RequestError::lost(Failover::HolderRemoved),
                Op::Step(..) => aborted("its database was dropped"),
                _ => RequestError::Unavailable("its database was dropped".to_owned()),
            };
            self.fail(cx, id, error);
        }
    }

    /// Reroutes requests to a shard's new owner if they are safe to repeat.
    ///
    /// The previous owner may be paused or cut off with its links still open. Its requests would
    /// then wait until a link times out, which takes much longer than the election. A request that
    /// is not safe to repeat does wait, because only that server can still report its outcome.
    /// Test: `requests_forwarded_to_a_paused_owner_are_rerouted_after_the_election`.
    pub(crate) fn on_owner_changed(&mut self, cx: &mut Context, log: LogId, owner: NodeId) {
        let needs_owner =
            |op: &Op| follows_owner(op) || !op.can_use_any_copy() && op.holder().is_none();
        let elsewhere = |p: &PendingSql| match p.location {
            Some(SqlLocation::Remote(link)) if p.log == log && needs_owner(&p.op) => {
                cx.links.all.get(&link).is_some_and(|link_state| link_state.peer != owner)
            }
            _ => false,
        };
        for (id, op) in self.matching(elsewhere) {
            // A step is never run twice. But if its transaction's term is over, the retry does not
            // run it: `dispatch` reports that the transaction is lost.
            let is_lost = matches!(op, Op::Step(transaction, _)
                if cx.shards.shard(log).is_some_and(|shard| shard.is_term_over(transaction)));
            // The previous owner may have crashed because of this request. A relay has only passed
            // the request on, and is not suspected.
            let direct = self.pending.get(&id).filter(|pending| !pending.is_relayed);
            let suspect = match direct.and_then(|pending| pending.location) {
                Some(SqlLocation::Remote(link)) => {
                    cx.links.all.get(&link).and_then(|it| it.suspect())
                }
                _ => None,
            };
            if (is_lost || op.is_repeatable())
                && let Some(pending) = self.pending.get_mut(&id)
            {
                // A read that any copy may serve gets no hint, which would keep it from using the
                // local copy.
                pending.owner_hint = if op.can_use_any_copy() { None } else { Some(owner) };
                if self.on_unanswered(cx, id, suspect) {
                    self.repeat(cx.now, id);
                }
            }
        }
    }

    /// Stores a peer's reports. They are how a server without a copy learns of a new owner.
    pub(crate) fn on_reports(
        &mut self,
        cx: &mut Context,
        link: LinkId,
        reports: Vec<(LogId, Option<wire::ShardReport>)>,
    ) {
        for (log, report) in reports {
            let before = cx.shards.reports.owner(cx, log);
            cx.shards.reports.receive(link, log, report);
            let new = cx.shards.reports.owner(cx, log).filter(|owner| Some(*owner) != before);
            // A server with a replica learns of the new owner from its own log instead. Test:
            // `server_without_a_copy_resends_a_write_as_soon_as_another_owner_is_reported`.
            if let (Some(owner), None) = (new, cx.shards.shard(log)) {
                self.on_owner_changed(cx, log, owner);
            }
        }
    }

    /// Retries or fails the requests that were forwarded on a closed link. They may have run.
    /// `suspect` is the process at the other end, unless it was stopping on purpose.
    pub(crate) fn link_down(
        &mut self,
        cx: &mut SqlContext,
        link: LinkId,
        suspect: Option<ServerProcess>,
    ) {
        for (id, _) in self.matching(|p| p.location == Some(SqlLocation::Remote(link))) {
            // A relay has only passed the request on, so the request cannot have crashed it.
            let is_direct = self.pending.get(&id).is_some_and(|pending| !pending.is_relayed);
            self.on_attempt_lost(cx, id, if is_direct { suspect } else { None });
        }
    }

    /// Retries or fails a request whose attempt will get no response.
    fn on_attempt_lost(&mut self, cx: &mut Context, id: RequestId, suspect: Option<ServerProcess>) {
        if !self.on_unanswered(cx, id, suspect) {
            return;
        }
        match self.pending.get(&id).map(|pending| &pending.op) {
            Some(op) if op.is_repeatable() => self.repeat(cx.now, id),
            // Test:
            // `a_forwarded_write_without_a_session_has_an_unknown_outcome_when_its_link_closes`.
            Some(op) if op.may_commit() => self.fail(cx, id, RequestError::OutcomeUnknown),
            // What remains is a step of a transaction that may write. Whether it has run is
            // unknown, so the transaction cannot continue. Test:
            // `step_in_flight_on_a_broken_link_loses_the_transaction`.
            _ => self.fail(cx, id, RequestError::lost(Failover::OwnerDisconnected)),
        }
    }
}

/// Keeps `op` from reaching the transaction of any user but the sender of `request`, whether by its
/// id or by its key. Both are easy to guess.
///
/// An id names its user, and is refused if that is someone else. A key is chosen by the client, so
/// it is replaced by one that also depends on the user. Tests:
/// `another_user_can_neither_continue_nor_end_a_transaction`,
/// `key_of_a_transaction_means_nothing_to_another_user`.
fn confine_to_user(op: &mut Op, request: &Work) -> Result<(), RequestError> {
    let named = match op {
        Op::Begin(key, _) | Op::Abandon(key) => {
            *key = key.of_user(request.user());
            None
        }
        Op::Resume(resume) => {
            let resume = Arc::make_mut(resume);
            resume.key = resume.key.of_user(request.user());
            Some(resume.replaces)
        }
        _ => op.transaction(),
    };
    if named.is_some_and(|id| id.user != request.user()) {
        sometimes!(ForeignTransactionRefused);
        return Err(RequestError::of_another_user("transaction"));
    }
    Ok(())
}

/// Resolves the consistency level of `op`, and validates its token, session and transaction against
/// the shard. Returns the shard's id.
fn resolve(
    cx: &View,
    shard: ShardRef<'_>,
    op: &mut Op,
    statements: &Statements,
) -> Result<ShardId, RequestError> {
    let target = shard_id(shard);
    if let Some(consistency) = op.consistency_mut() {
        *consistency = resolve_consistency(shard, *consistency, statements)?;
    }
    // A session id is unique only within one log of one cluster. If the session belongs to a
    // dropped database of the same name, or to another cluster, this shard may have another one
    // with that id. The write could then be acknowledged with the cached response of a different
    // request, without having run. Test: `session_of_another_cluster_is_rejected`.
    if op
        .idempotency_key()
        .is_some_and(|key| key.log != target.log || !serves_cluster(cx, key.cluster))
    {
        return Err(RequestError::SessionExpired);
    }
    let transaction =
        if let Op::Resume(resume) = op { Some(resume.replaces) } else { op.transaction() };
    // Likewise, a transaction of the former database must not continue in one of this shard that
    // has the same number. It is reported as aborted only if it cannot have been committed. Test:
    // `transaction_of_a_dropped_database_is_invalid_in_the_recreated_one`.
    if transaction.is_some_and(|transaction| transaction.shard != target) {
        let reason = "its database was dropped or belongs to another cluster";
        return Err(match op {
            // A failover client resends this commit, so an earlier attempt may have reached that
            // database.
            Op::Commit(_, _, None, true) => RequestError::Unconfirmed(reason.to_owned()),
            // That cluster may have committed it for another client, and still has the data. Test:
            // `commit_that_reaches_another_cluster_has_an_unknown_outcome`.
            Op::Commit(id, ..) if id.shard.cluster != target.cluster => {
                RequestError::Unconfirmed(reason.to_owned())
            }
            _ => aborted(reason),
        });
    }
    Ok(target)
}

/// Applies the shard's settings to a default level, and validates its token.
pub(super) fn resolve_consistency(
    shard: ShardRef<'_>,
    consistency: Consistency,
    statements: &Statements,
) -> Result<Consistency, RequestError> {
    let id = shard_id(shard);
    let token = match consistency {
        Consistency::AsConfigured => None,
        Consistency::Since(token) if (token.database, token.log) == (id.database, id.log) => {
            Some(token.at)
        }
        Consistency::Since(_) => {
            return Err(RequestError::StaleToken { database: shard.database_name.to_owned() });
        }
        explicit => return Ok(explicit),
    };
    // A token only adds a requirement to the database's default level, and never replaces it. Test:
    // `read_with_a_token_is_never_weaker_than_the_default`.
    Ok(if shard.reads_are_linearizable() {
        token.map_or(Consistency::Linearizable, Consistency::LinearizableAtLeast)
    } else if shard.read_your_writes() || statements.refuses_stale {
        consistency
    } else {
        token.map_or(Consistency::Local, Consistency::AtLeast)
    })
}

/// Passes a request to the local copy, or to the driver if it concerns a spool.
fn run_locally(cx: &mut Context, log: LogId, request: ShardRequest) -> Result<(), RequestError> {
    if let Op::Spool(spool) = request.op {
        let user = request.transaction.user();
        cx.out.push_back(Output::Spool { id: request.id, request: spool, log, user });
        return Ok(());
    }
    let missing = match request.op.holder() {
        Some(_) => RequestError::lost(Failover::HolderRemoved),
        None => RequestError::NotOwner { owner: None },
    };
    let now = cx.now;
    if request.op.begins().is_none() || !request.op.is_read_only() {
        cx.shards.touch(log).ok_or(missing)?.request(now, request);
        return Ok(());
    }
    // The request opens a snapshot. A shard limits only its own, so the limit for the whole node is
    // enforced here.
    let snapshots_max = cx.node_config.node_limits.snapshots_max;
    if cx.shards.awake_shards().map(|(_, shard)| shard.snapshot_count()).sum::<usize>()
        >= snapshots_max
        && !activity::reclaim_snapshot(cx, request.transaction.user())
    {
        return Err(too_many_snapshots(snapshots_max, "node"));
    }
    let (id, number) = (cx.listed_shard(log).map(shard_id), cx.rng.next_u64());
    let (shard, id) = cx.shards.touch(log).zip(id).ok_or(missing)?;
    shard.begin_read_only(now, request, (id, number));
    Ok(())
}

/// Drops a local response that no one awaits. If it has begun a transaction, no client will learn
/// its id, so the router notifies the shard. The transaction would otherwise block all other
/// writes, or pin the WAL, until it timed out.
fn discard(cx: &mut Context, response: &Response) {
    let now = cx.now;
    if let Reply::Began { transaction, .. } = response.reply
        && let Some(shard) = cx.shards.touch(transaction.shard.log)
    {
        shard.discard_unclaimed(now, transaction);
    }
}

/// Sends a request or response, in fragments if it exceeds the packet size.
///
/// # Errors
/// The message is too large. Nothing was sent.
fn send_sql(cx: &mut Context, link: LinkId, packet: &Packet) -> Result<(), RequestError> {
    let bytes = Bytes::from(wire::encode_packet(packet));
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(RequestError::TooLarge { max: MESSAGE_BYTES_MAX });
    }
    let limits = &cx.node_config.node_limits;
    if bytes.len() <= limits.unfragmented_bytes_max {
        cx.out.push_back(Output::Packet { link, bytes });
    } else {
        let fragments = wire::fragments::split(bytes, limits.fragment_bytes);
        cx.out.extend(fragments.map(|bytes| Output::Packet { link, bytes }));
    }
    Ok(())
}

/// For a local client's read with a token: the consistency level that sends it to the owner, and
/// how long a copy has to reach the token before that is used.
fn fallback(pending: &PendingSql) -> Option<(Consistency, Duration)> {
    if matches!(pending.requester, SqlRequester::Peer { .. }) || matches!(pending.op, Op::Resume(_))
    {
        return None;
    }
    match pending.op.consistency()? {
        Consistency::AtLeast(at) => Some((Consistency::LinearizableAtLeast(at), LOCAL_READ_WAIT)),
        // The copy may first wait for the owner's answer and then for the token, so it gets the
        // time for both.
        Consistency::Since(token) => {
            Some((Consistency::LinearizableAtLeast(token.at), LOCAL_READ_WAIT * 2))
        }
        _ => None,
    }
}

fn follows_owner(op: &Op) -> bool {
    op.consistency().is_some_and(Consistency::follows_owner)
}

fn aborted(reason: &str) -> RequestError {
    RequestError::lost(Loss::aborted(reason))
}

fn is_online(shard: ShardRef<'_>, node: NodeId) -> bool {
    shard.shard.copies.get(&node) == Some(&crate::configuration::CopyStatus::Online)
}

/// Whether this node serves `cluster`, which it may do before its membership is durable.
fn serves_cluster(cx: &View, cluster: ClusterId) -> bool {
    cx.cluster_config.is_some_and(|config| config.cluster == cluster)
}

/// Looks up the shard that a client names, which is the main shard by default. With `is_draining`,
/// a node that is shutting down still does so.
///
/// # Errors
/// The node is not serving, or it does not know the shard. An application takes "unknown" to mean
/// that the database does not exist, so a node that has reason to doubt its configuration reports
/// only that it is unavailable.
pub(crate) fn shard_named<'a>(
    cx: &View<'a>,
    database: &str,
    shard: Option<&str>,
    is_draining: bool,
) -> Result<ShardRef<'a>, RequestError> {
    let config = if cx.accepts_requests() || is_draining { cx.cluster_config } else { None };
    let Some(config) = config else {
        let reason = match cx.state {
            State::Member | State::Returning => {
                "this node has joined but has not received the cluster configuration yet".to_owned()
            }
            state => format!("this node is not a cluster member (state: {state})"),
        };
        return Err(RequestError::Unavailable(reason));
    };
    super::loads::check_loaded(config, database)?;
    let shard = shard.unwrap_or(MAIN);
    match (config.databases.contains_key(database), config.shard(database, shard)) {
        (_, Some(found)) => Ok(found),
        // A node with a damaged log applies no changes until it has rejoined, so the database may
        // have been created since. Test: `damaged_node_does_not_deny_a_newer_database`.
        _ if cx.raft.is_some_and(|raft| raft.abstains()) => Err(RequestError::Unavailable(
            "this node's log is damaged, so it does not know recent databases".to_owned(),
        )),
        // This node may be about to join the cluster that has the database.
        _ if !config.expect_met => Err(RequestError::Unavailable(format!(
            "this node's cluster does not have the {} servers of --expect yet",
            config.defaults.expect
        ))),
        (true, None) => Err(RequestError::UnknownShard {
            database: database.to_owned(),
            shard: shard.chars().take(ECHOED_NAME_CHARS_MAX).collect(),
        }),
        (false, None) => Err(RequestError::unknown_database(database)),
    }
}

/// The reply for a transaction whose term is known to be over, if this node can tell it. Only the
/// owner knows the outcome of a commit with an idempotency key.
fn closed_transaction_reply(shards: &ShardRegistry, log: LogId, op: &Op) -> Option<Reply> {
    if op.idempotency_key().is_some() {
        return None;
    }
    let transaction = op.transaction()?;
    let shard = shards.shard(log).filter(|shard| shard.is_term_over(transaction))?;
    match (op, shard.ended_transaction_error(transaction, op)) {
        (Op::Rollback(_), _) => Some(Reply::EMPTY),
        // The local log does not show yet whether the commit has survived the change of owner. The
        // new owner may know.
        (Op::Commit(..), RequestError::OutcomeUnknown) => None,
        (_, error) => Some(Reply::Failed(error)),
    }
}

/// Whether the local copy is suited to a request that has no holder.
fn can_run_locally(cx: &Context, log: LogId, op: &Op) -> bool {
    let Some(shard) = cx.shards.shard(log) else { return false };
    if !op.can_use_any_copy() {
        return shard.log().is_leader();
    }
    cx.listed_shard(log).is_some_and(|listed| is_online(listed, cx.id()))
        && shard.broken().is_none()
}

/// The extended deadline of a read that is still executing at its deadline, or `None` if it has to
/// fail. The extension is the default time limit of a transaction.
///
/// Restarting such a read elsewhere would take just as long, so a client that retried it would
/// never get a result. A forwarded read is assumed to be executing, because the peer reports a
/// timeout by itself if it is not. Test: `read_executing_at_its_deadline_is_allowed_to_finish`.
fn extended_read_deadline(cx: &Context, id: RequestId, pending: &PendingSql) -> Option<Time> {
    let until = pending.deadline + Duration::from_millis(SqlLimits::default().time_ms);
    let runs = match pending.location {
        Some(SqlLocation::Local) => cx.shards.shard(pending.log).is_some_and(|s| s.is_reading(id)),
        Some(SqlLocation::Remote(_)) => true,
        None => false,
    };
    (pending.op.is_read_only() && runs && cx.now < until).then_some(until)
}

/// The reason why waiting will not get a request for `log` served, if that is so.
fn lasting_refusal(cx: &SqlContext, log: LogId) -> Option<String> {
    // This runs for every request, and a log with a local copy needs no search of the
    // configuration.
    if cx.shards.shard(log).is_none() {
        if cx.latest_config().is_some_and(|config| config.is_dropped(log)) {
            return Some("its database was dropped or recovered".to_owned());
        }
        if let Some(shard) = cx.listed_shard(log).filter(|it| it.shard.awaits_content()) {
            return Some(format!(
                "{}/{} has had no content since its recovery; see `quorate status`",
                shard.database_name, shard.name
            ));
        }
    }
    stuck::stuck_shard(cx, cx.shards, cx.copies, log).map(|stuck| stuck.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;
    use crate::ids::DatabaseId;

    #[test]
    fn a_forwarded_write_without_a_session_has_an_unknown_outcome_when_its_link_closes() {
        let (mut node, mut sql) = (Fixture::new(), SqlRouter::default());
        let copies = &Copies::default();
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let requester = SqlRequester::Local { id: CommandId(1), shard };
        let write = (shard.log, Op::Write, Work::default(), Duration::from_secs(1));
        sql.enqueue(&mut SqlContext { cx: &mut node.context(), copies }, requester, write);
        sql.set_location(node.now, RequestId(1), SqlLocation::Remote(LinkId(5)));
        assert!(node.outputs().is_empty());

        sql.link_down(&mut SqlContext { cx: &mut node.context(), copies }, LinkId(5), None);
        let unknown = Reply::Failed(RequestError::OutcomeUnknown);
        assert!(
            matches!(&node.outputs()[..], [Output::SqlReply { response, .. }] if response.reply == unknown)
        );
        assert_eq!(sql.next(), None);
    }
}
