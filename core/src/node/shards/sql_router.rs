//! Routes SQL requests to a copy that can run them, locally or on a peer, and retries them when
//! that is safe.

mod progress;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use bytes::Bytes;
use rand_core::Rng as _;

use super::open_transactions::OpenTransactions;
use super::read_watermark::ReadWatermarks;
use super::registry::ShardRegistry;
use super::{availability, stuck};
use crate::budget::{Reservation, TINY_BYTES_MAX};
use crate::configuration::{MAIN, ShardRef};
use crate::engine::SqlLimits;
use crate::faults::Fault;
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::node::context::{Context, View};
use crate::node::sync::Copies;
use crate::node::{Output, State};
use crate::shard::{
    Read, RequestId, SnapshotAccess, TransactionStep, Write, WriteKind, too_many_snapshots,
};
use crate::snapshot_read::{SnapshotId, SnapshotKey, SnapshotRequest};
use crate::spool::SpoolRequest;
use crate::sql::{
    Consistency, Op, Position, Reply, RequestError, ShardId, SqlRequest, Transaction,
};
use crate::time::Time;
use crate::transfer::CopyState;
use crate::wire::{MESSAGE_BYTES_MAX, PACKET_BYTES_MAX, Packet};
use crate::{faults, interruption, wire};

/// The retry interval for a request that found no server to run it.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How long a read waits for the local copy to reach its required position before it falls back.
const LOCAL_READ_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlRequester {
    /// A client of this node. `as_configured` marks a default read, which waits for the watermark
    /// only on a best-effort basis.
    Local { id: CommandId, shard: ShardId, as_configured: bool },
    /// A peer that forwarded the request.
    Peer { link: LinkId, id: u64 },
}

#[derive(Debug)]
struct PendingSql {
    requester: SqlRequester,
    log: LogId,
    transaction: Transaction,
    kind: Op,
    deadline: Time,
    /// Where the request is running; `None` while it waits for a retry.
    location: Option<SqlLocation>,
    next: Time,
    /// The owner according to the last redirect.
    owner_hint: Option<NodeId>,
    /// The servers whose copies have turned out to be unusable.
    unusable: BTreeSet<NodeId>,
    /// Whether an earlier attempt of this exactly-once write had an unknown outcome.
    maybe_applied: bool,
    /// Since when the shard's quorum has been unreachable.
    quorum_lost_since: Option<Time>,
    _memory: Reservation,
}

impl PendingSql {
    fn snapshot_request(&self) -> Option<SnapshotRequest> {
        let Op::Read(_) = self.kind else { return None };
        SnapshotRequest::of(self.transaction.statements())
    }

    fn spool_request(&self) -> Option<SpoolRequest> {
        let Op::Read(_) = self.kind else { return None };
        SpoolRequest::of(self.transaction.statements())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlLocation {
    Local,
    Remote(LinkId),
}

#[derive(Default, Debug)]
pub(crate) struct SqlRouter {
    last_id: u64,
    pending: BTreeMap<RequestId, PendingSql>,
    /// Retry times and deadlines, in order.
    waiting: BTreeSet<(Time, RequestId)>,
    pub(crate) watermarks: ReadWatermarks,
    transactions: OpenTransactions,
}

/// A request's shard, statements, kind and timeout.
type RoutedRequest = (LogId, Transaction, Op, Duration);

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

/// Borrows a [`SqlContext`] from a node.
macro_rules! sql_context {
    ($node:expr) => {
        &mut $crate::node::shards::sql_router::SqlContext {
            cx: $crate::node::context::context!($node),
            copies: &$node.copies,
        }
    };
}
pub(crate) use sql_context;

impl SqlRouter {
    pub(crate) fn next(&self) -> Option<Time> {
        self.waiting.first().map(|(at, _)| *at)
    }

    /// Whether a client has a request pending in an interactive transaction, or has used one that
    /// is still open within the last `period`.
    pub(crate) fn has_open_transactions(&self, now: Time, period: Duration) -> bool {
        let in_transaction =
            |pending: &PendingSql| matches!(pending.kind, Op::Begin | Op::Step(_) | Op::Finish(..));
        self.transactions.last_used().is_some_and(|used| now.since(used) < period)
            || self.pending.values().any(in_transaction)
    }

    pub(crate) fn on_sql(&mut self, cx: &mut SqlContext, id: CommandId, request: SqlRequest) {
        let SqlRequest { database, shard, transaction, kind, timeout } = request;
        let as_configured = kind == Op::Read(Consistency::AsConfigured);
        let is_draining = cx.state == State::Leaving && continues_transaction(kind, &transaction);
        let target = shard_named(cx, &database, shard.as_deref(), is_draining);
        let resolved =
            target.and_then(|target| Ok((target, self.resolve_kind(cx, &database, target, kind)?)));
        let (target, kind) = match resolved {
            Ok(resolved) => resolved,
            Err(error) => {
                let reply = match (kind, error) {
                    // A rollback of a transaction that no longer exists succeeds.
                    (Op::Rollback(_), RequestError::TransactionLost { .. }) => {
                        Reply::Done { at: Position::default(), rows: Vec::new() }
                    }
                    (_, error) => Reply::Failed(error),
                };
                cx.out.push_back(Output::SqlReply { id, reply, shard: None });
                return;
            }
        };
        let requester = SqlRequester::Local { id, shard: target, as_configured };
        self.enqueue(cx, requester, (target.log, transaction, kind, timeout));
    }

    /// Resolves the consistency level of a read, and validates tokens, sessions and transaction ids
    /// against the shard.
    fn resolve_kind(
        &self,
        cx: &View,
        database: &str,
        target: ShardId,
        kind: Op,
    ) -> Result<Op, RequestError> {
        // Look the shard up lazily: writes, which are the majority, do not need it.
        let shard = LazyCell::new(|| cx.listed_shard(target.log));
        let linearizable = || shard.is_some_and(ShardRef::reads_are_linearizable);
        let consistency = match kind {
            Op::Read(Consistency::AsConfigured) => {
                let read_own_writes = || {
                    shard.is_some_and(ShardRef::read_your_writes)
                        && !faults::active(Fault::ReadWatermarkIgnored)
                };
                match self.watermarks.get(target).filter(|_| read_own_writes()) {
                    _ if linearizable() => Consistency::Linearizable,
                    Some(at) => Consistency::AtLeast(at),
                    None => Consistency::Local,
                }
            }
            Op::Read(Consistency::Since(token)) => {
                if (token.database, token.log) != (target.database, target.log) {
                    let database = database.chars().take(80).collect();
                    return Err(RequestError::StaleToken { database });
                }
                // A read with a token is never weaker than one without.
                if linearizable() {
                    Consistency::LinearizableAtLeast(token.at)
                } else {
                    Consistency::AtLeast(token.at)
                }
            }
            // The session belongs to a dropped database of the same name, or to another cluster.
            Op::IdempotentWrite(key) | Op::Finish(_, Some(key))
                if key.log != target.log || is_other_cluster(cx, key.cluster) =>
            {
                return Err(RequestError::SessionExpired);
            }
            Op::Step(txn) | Op::Finish(txn, _) | Op::Rollback(txn) if txn.shard != target => {
                let reason = "its database was dropped or belongs to another cluster".to_owned();
                return Err(RequestError::TransactionLost { reason });
            }
            other => return Ok(other),
        };
        Ok(Op::Read(consistency))
    }

    /// Handles a forwarded request, which is never forwarded again. Only servers of the cluster may
    /// send one.
    pub(crate) fn on_peer_sql(
        &mut self,
        cx: &mut SqlContext,
        (link, peer, id): (LinkId, NodeId, u64),
        request: RoutedRequest,
    ) {
        // While this node shuts down, new transactions wait for the next owner.
        let is_too_late = cx.state == State::Leaving && request.2 == Op::Begin;
        if !cx.is_server(peer) || is_too_late {
            let reply = Reply::Failed(RequestError::NotOwner { owner: None });
            self.send_reply(cx, SqlRequester::Peer { link, id }, reply);
            return;
        }
        self.enqueue(cx, SqlRequester::Peer { link, id }, request);
    }

    fn enqueue(&mut self, cx: &mut SqlContext, requester: SqlRequester, request: RoutedRequest) {
        let (log, transaction, kind, timeout) = request;
        let Some(memory) = self.admit(cx, requester, (log, kind), &transaction) else {
            return self.send_reply(cx, requester, Reply::Failed(RequestError::Busy));
        };
        self.last_id += 1;
        let (id, deadline) = (RequestId(self.last_id), cx.now + timeout);
        let pending = PendingSql {
            requester,
            log,
            transaction,
            kind,
            deadline,
            location: None,
            next: cx.now,
            owner_hint: None,
            unusable: BTreeSet::new(),
            maybe_applied: false,
            quorum_lost_since: None,
            _memory: memory,
        };
        self.pending.insert(id, pending);
        self.waiting.insert((deadline, id));
        self.dispatch(cx, id);
    }

    /// Reserves memory for a request until it is answered. Returns `None` if the node is overloaded.
    fn admit(
        &self,
        cx: &View,
        requester: SqlRequester,
        (log, kind): (LogId, Op),
        transaction: &Transaction,
    ) -> Option<Reservation> {
        let is_essential = kind.is_essential(transaction);
        let limits = &cx.config.node_limits;
        // Each shard may always have one request, if it is tiny. Otherwise the requests that wait
        // for one shard could starve all others, and two full nodes could wait for each other.
        let is_exempt = || {
            transaction.bytes() <= TINY_BYTES_MAX
                && self.pending.values().all(|pending| pending.log != log)
        };
        let reserve = usize::from(is_essential) * limits.essential_reserve;
        if self.pending.len() >= limits.sql_requests_max + reserve && !is_exempt() {
            return None;
        }
        let (budget, bytes) = (&cx.config.request_memory, transaction.bytes());
        match requester {
            // A listener has admitted it, but this copy stays even if the client disconnects.
            SqlRequester::Local { .. } => Some(budget.charge(bytes)),
            SqlRequester::Peer { .. } => {
                let admitted = budget.admit(bytes, is_essential).ok();
                let admitted = admitted.or_else(|| is_exempt().then(|| budget.charge(bytes)));
                sometimes!(admitted.is_none(), ForwardedRequestRefused);
                admitted
            }
        }
    }

    /// Runs a request locally, forwards it, or schedules a retry.
    fn dispatch(&mut self, cx: &mut SqlContext, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        if let Some(request) = pending.spool_request() {
            return self.dispatch_to_spool(cx, id, request);
        }
        let (log, kind, deadline) = (pending.log, pending.kind, pending.deadline);
        let forwarded = matches!(pending.requester, SqlRequester::Peer { .. });
        let snapshot = pending.snapshot_request();
        let holder = snapshot.and_then(SnapshotRequest::holder);
        let now = cx.now;
        if let Some(reply) = closed_transaction_reply(cx.shards, log, kind).filter(|_| !forwarded) {
            return self.finish(cx, id, reply);
        }
        // A new read or write on a stuck shard would otherwise time out.
        let writes = matches!(kind, Op::Write | Op::IdempotentWrite(_));
        if (writes || matches!(kind, Op::Read(_) | Op::OpenSession | Op::Begin))
            && let Some(stuck) = stuck::stuck_shard(cx, cx.shards, cx.copies, log)
        {
            return self.fail(cx, id, RequestError::Unavailable(stuck.to_string()));
        }
        // Leave time for a fallback in case the copy does not reach the required position.
        let deadline = match kind {
            Op::Read(Consistency::AtLeast(_)) if !forwarded => {
                deadline.min(now + (deadline.since(now) / 2).min(LOCAL_READ_WAIT))
            }
            _ => deadline,
        };
        let is_avoided = kind.can_use_any_copy() && pending.unusable.contains(&cx.id());
        let runs_here = || !is_avoided && can_run_locally(cx, log, kind);
        if forwarded || holder.map_or_else(runs_here, |h| h == cx.id()) {
            let transaction = pending.transaction.clone();
            self.set_location(id, SqlLocation::Local);
            if let (Some(request), Op::Read(consistency)) = (snapshot, kind) {
                let read = Read { id, transaction, consistency, snapshot: None, deadline };
                if let Err(error) = serve_snapshot_request(cx, log, request, read) {
                    self.fail(cx, id, error);
                }
                return;
            }
            let Some(shard) = cx.shards.touch(log) else {
                return self.fail(cx, id, RequestError::NotOwner { owner: None });
            };
            let write = |kind, transaction| Write { id, transaction, kind, deadline };
            let empty = Transaction::default();
            match kind {
                Op::Write => shard.write(now, write(WriteKind::Plain, transaction)),
                Op::IdempotentWrite(key) => {
                    shard.write(now, write(WriteKind::Idempotent(key), transaction))
                }
                Op::OpenSession => shard.write(now, write(WriteKind::OpenSession, empty)),
                Op::Begin => shard.write(now, write(WriteKind::Begin, transaction)),
                Op::Step(transaction_id) => {
                    shard.step(now, TransactionStep { id, transaction_id, transaction, deadline })
                }
                Op::Finish(txn, key) => {
                    shard.write(now, write(WriteKind::Finish(txn, key), empty));
                }
                Op::Rollback(txn) => shard.rollback_interactive(now, id, txn),
                Op::Read(consistency) => {
                    let read = Read { id, transaction, consistency, snapshot: None, deadline };
                    shard.read(now, read);
                }
            }
            return;
        }
        let link =
            holder.or_else(|| self.forward_target(cx, id)).and_then(|node| cx.links.usable(node));
        let Some(link) = link else {
            let lost = |_| transaction_lost(interruption::HOLDER_UNREACHABLE);
            match holder.map(lost).or_else(|| self.check_quorum_timeout(cx, id)) {
                Some(error) => self.fail(cx, id, error),
                None => self.retry_later(cx.now, id),
            }
            return;
        };
        // Forward one large request at a time, because a link's write queue is bounded.
        let is_large = |transaction: &Transaction| transaction.bytes() > PACKET_BYTES_MAX;
        let on_link = |p: &PendingSql| p.location == Some(SqlLocation::Remote(link));
        if is_large(&pending.transaction)
            && self
                .pending
                .iter()
                .any(|(other, p)| *other != id && on_link(p) && is_large(&p.transaction))
        {
            return self.retry_later(now, id);
        }
        let transaction = pending.transaction.clone();
        self.set_location(id, SqlLocation::Remote(link));
        let left_ms = u32::try_from(deadline.since(now).as_millis()).unwrap_or(u32::MAX);
        // Use a slightly shorter timeout on the peer, so that its reply arrives in time.
        let timeout_ms = left_ms.saturating_sub(left_ms / 16).max(1);
        let packet = Packet::Sql { id: id.0, log, transaction, kind, timeout_ms };
        if let Err(error) = send_sql(cx, link, &packet) {
            self.fail(cx, id, error);
        }
    }

    /// Passes a request for a spooled result to its holder. The state of the shard is irrelevant.
    fn dispatch_to_spool(&mut self, cx: &mut Context, id: RequestId, request: SpoolRequest) {
        let Some(pending) = self.pending.get(&id) else { return };
        let forwarded = matches!(pending.requester, SqlRequester::Peer { .. });
        if forwarded || request.id.holder == cx.id() {
            self.set_location(id, SqlLocation::Local);
            return cx.out.push_back(Output::Spool { id, request });
        }
        // No other server has the rows, so wait for a broken link to come back.
        let Some(link) = cx.links.usable(request.id.holder) else {
            return self.retry_later(cx.now, id);
        };
        let (log, kind, transaction) = (pending.log, pending.kind, pending.transaction.clone());
        let timeout_ms = pending.deadline.since(cx.now).as_millis();
        let timeout_ms = u32::try_from(timeout_ms).unwrap_or(u32::MAX).max(1);
        self.set_location(id, SqlLocation::Remote(link));
        cx.send_packet(link, &Packet::Sql { id: id.0, log, transaction, kind, timeout_ms });
    }

    /// The pending requests that match `filter`, with their kinds.
    fn matching(&self, filter: impl Fn(&PendingSql) -> bool) -> Vec<(RequestId, Op)> {
        self.pending.iter().filter(|(_, p)| filter(p)).map(|(id, p)| (*id, p.kind)).collect()
    }

    fn set_location(&mut self, id: RequestId, place: SqlLocation) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.location = Some(place);
        }
    }

    fn retry_later(&mut self, now: Time, id: RequestId) {
        let at = now + RETRY_INTERVAL;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.location = None;
            pending.next = at;
            self.waiting.insert((at, id));
        }
    }

    /// The server to forward to: the presumed owner, or any online copy for a read that allows it.
    fn forward_target(&self, cx: &Context, id: RequestId) -> Option<NodeId> {
        let pending = self.pending.get(&id)?;
        let leader = cx.shards.leader(pending.log);
        let owner = pending.owner_hint.or(leader).filter(|node| *node != cx.id());
        let shard = cx.listed_shard(pending.log)?;
        let connected = |node: &NodeId| *node != cx.id() && cx.links.usable(*node).is_some();
        if pending.kind.can_use_any_copy() {
            let servers = shard.servers().map(|(node, _)| node);
            let mut servers = servers.filter(|node| !pending.unusable.contains(node));
            return servers.find(|node| is_online(shard, *node) && connected(node));
        }
        let candidate = || shard.candidates().into_iter().find(connected);
        // A master with an unusable copy may still be the leader, and can report the problem.
        let any_master = || shard.masters().map(|(node, _)| node).find(connected);
        owner.filter(connected).or_else(candidate).or_else(any_master)
    }

    /// Fails a request that needs the owner once the shard's quorum has been unreachable for longer
    /// than an election takes.
    fn check_quorum_timeout(&mut self, cx: &Context, id: RequestId) -> Option<RequestError> {
        let pending = self.pending.get_mut(&id)?;
        let (log, kind) = (pending.log, pending.kind);
        let lost =
            !kind.can_use_any_copy() && availability::is_quorum_unreachable(cx, cx.shards, log);
        let (now, grace) = (cx.now, cx.config.timings.election_max * 2);
        if !lost {
            pending.quorum_lost_since = None;
            return None;
        }
        let since = *pending.quorum_lost_since.get_or_insert(now);
        (now.since(since) >= grace).then(|| {
            sometimes!(QuorumUnreachable);
            availability::unavailability_error(cx, cx.shards, log)
        })
    }

    pub(crate) fn on_shard_reply(&mut self, cx: &mut SqlContext, id: RequestId, reply: Reply) {
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Local)) {
            self.on_reply(cx, id, reply);
        }
    }

    pub(crate) fn on_peer_reply(
        &mut self,
        cx: &mut SqlContext,
        link: LinkId,
        id: u64,
        reply: Reply,
    ) {
        let id = RequestId(id);
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Remote(link))) {
            self.on_reply(cx, id, reply);
        }
    }

    fn on_reply(&mut self, cx: &mut SqlContext, id: RequestId, reply: Reply) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        if let Reply::Failed(error) = &reply
            && let Some(consistency) = fallback_consistency(pending, error)
            && cx.now < pending.deadline
        {
            if let Op::Read(Consistency::AtLeast(at)) = pending.kind
                && let SqlRequester::Local { shard, .. } = pending.requester
                && consistency == Consistency::Local
            {
                self.watermarks.discard(shard, at);
            }
            pending.kind = Op::Read(consistency);
            return self.dispatch(cx, id);
        }
        let is_local = matches!(pending.requester, SqlRequester::Local { .. });
        match reply {
            // Nothing was executed, and there is time left to find the owner.
            Reply::Failed(RequestError::NotOwner { owner })
                if is_local && cx.now < pending.deadline =>
            {
                let new_owner = owner.filter(|node| Some(*node) != pending.owner_hint);
                pending.owner_hint = owner;
                match new_owner {
                    Some(_) => self.dispatch(cx, id),
                    None => self.retry_later(cx.now, id),
                }
            }
            // Retrying is safe, because the session deduplicates the write.
            Reply::Failed(RequestError::OutcomeUnknown)
                if is_local
                    && pending.kind.idempotency_key().is_some()
                    && cx.now < pending.deadline =>
            {
                pending.maybe_applied = true;
                self.retry_later(cx.now, id);
            }
            Reply::Failed(RequestError::CopyUnusable(reason)) if is_local => {
                self.try_another_copy(cx, id, reason);
            }
            reply => self.finish(cx, id, reply),
        }
    }

    /// Retries a request that met an unusable copy, if another copy may be able to run it. A request
    /// for the owner waits until the shard has moved.
    fn try_another_copy(&mut self, cx: &mut SqlContext, id: RequestId, reason: String) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        if pending.snapshot_request().and_then(SnapshotRequest::holder).is_some() {
            return self.fail(cx, id, transaction_lost(interruption::COPY_FAILED));
        }
        pending.unusable.extend(match pending.location {
            Some(SqlLocation::Remote(link)) => cx.links.all.get(&link).map(|link| link.peer),
            Some(SqlLocation::Local) | None => Some(cx.id()),
        });
        // A copy with an obstacle may still win a comparison.
        let may_serve = |node: NodeId| {
            cx.copies.report_of(cx, cx.shards, pending.log, node).is_some_and(|report| {
                report.trust.obstacle.is_some()
                    || !matches!(report.state, CopyState::NeedsSnapshot(_))
            })
        };
        let mut others =
            cx.placed_on(pending.log).into_iter().filter(|n| !pending.unusable.contains(n));
        let has_time = cx.now + RETRY_INTERVAL < pending.deadline;
        if has_time && others.any(|node| cx.is_connected(node) && may_serve(node)) {
            sometimes!(RetriedAtIntactCopy);
            pending.owner_hint = None;
            return self.retry_later(cx.now, id);
        }
        self.fail(cx, id, RequestError::Unavailable(reason));
    }

    fn fail(&mut self, cx: &mut Context, id: RequestId, error: RequestError) {
        self.finish(cx, id, Reply::Failed(error));
    }

    fn finish(&mut self, cx: &mut Context, id: RequestId, reply: Reply) {
        let Some(pending) = self.pending.remove(&id) else { return };
        // The failure of this attempt says nothing about an earlier one with an unknown outcome.
        let unknown = pending.maybe_applied && !reply.is_final();
        let reply = if unknown { Reply::Failed(RequestError::OutcomeUnknown) } else { reply };
        self.waiting.remove(&(pending.deadline, id));
        self.waiting.remove(&(pending.next, id));
        if let SqlRequester::Local { .. } = pending.requester {
            let tracked_max = cx.config.node_limits.tracked_transactions_max;
            self.transactions.record(cx.now, pending.kind, &reply, tracked_max);
        }
        self.send_reply(cx, pending.requester, reply);
    }

    fn send_reply(&mut self, cx: &mut Context, requester: SqlRequester, reply: Reply) {
        match requester {
            SqlRequester::Local { id, shard, .. } => {
                self.watermarks.record(shard, &reply);
                // Log and database ids are meaningless in another cluster.
                let shard = Some(shard).filter(|s| serves_cluster(cx, s.cluster));
                cx.out.push_back(Output::SqlReply { id, reply, shard });
            }
            SqlRequester::Peer { link, id } if cx.links.all.contains_key(&link) => {
                let applied_at = reply.applied_at();
                if send_sql(cx, link, &Packet::SqlReply { id, reply }).is_err() {
                    let reply = Reply::Failed(match applied_at {
                        Some(at) => RequestError::AlreadyDone { at },
                        None => RequestError::OutcomeUnknown,
                    });
                    cx.send_packet(link, &Packet::SqlReply { id, reply });
                }
            }
            SqlRequester::Peer { .. } => {
                if let Reply::Began { transaction } = reply {
                    // The requester is gone, and the open transaction would block all other writes.
                    self.last_id += 1;
                    if let Some(shard) = cx.shards.touch(transaction.shard.log) {
                        shard.rollback_interactive(
                            cx.view.now,
                            RequestId(self.last_id),
                            transaction,
                        );
                    }
                }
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
    }

    fn expire(&mut self, cx: &mut Context, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        if let Some(until) = extended_read_deadline(cx, id, pending) {
            self.waiting.insert((until, id));
            return;
        }
        let error = match (pending.location, pending.kind) {
            // The engine may be stuck in this read or an earlier one. A late result is discarded.
            (Some(SqlLocation::Local), Op::Read(_)) => RequestError::TimedOut,
            // The local shard enforces the deadline itself and knows whether the write was applied.
            (Some(SqlLocation::Local), _) => {
                self.waiting.insert((cx.now + RETRY_INTERVAL * 5, id));
                return;
            }
            (Some(SqlLocation::Remote(link)), Op::Step(transaction)) => {
                // Roll back without waiting for a reply. If the packet is lost, the idle timeout
                // ends the transaction.
                self.last_id += 1;
                let (id, log, kind) = (self.last_id, pending.log, Op::Rollback(transaction));
                let timeout_ms = u32::try_from(LOCAL_READ_WAIT.as_millis()).unwrap_or(u32::MAX);
                let transaction = Transaction::default();
                cx.send_packet(link, &Packet::Sql { id, log, transaction, kind, timeout_ms });
                transaction_lost("the server that runs the transaction did not respond in time")
            }
            (Some(_), kind) if may_commit(kind) => RequestError::OutcomeUnknown,
            (Some(_), _) => RequestError::TimedOut,
            (None, _) if pending.spool_request().is_some() => {
                let reason = "the server that holds the result is unreachable";
                RequestError::Unavailable(reason.to_owned())
            }
            (None, _) => availability::unavailability_error(cx, cx.shards, pending.log),
        };
        self.fail(cx, id, error);
    }

    /// Fails the requests that were running on the local copy of a dropped shard.
    pub(crate) fn on_shard_dropped(&mut self, cx: &mut Context, log: LogId) {
        let here = |p: &PendingSql| p.log == log && p.location == Some(SqlLocation::Local);
        for (id, kind) in self.matching(here) {
            let error = match kind {
                kind if may_commit(kind) => RequestError::OutcomeUnknown,
                Op::Step(_) => transaction_lost("its database was dropped"),
                _ => RequestError::Unavailable("its database was dropped".to_owned()),
            };
            self.fail(cx, id, error);
        }
    }

    /// Reroutes requests to a shard's new owner if they are safe to repeat. The previous owner may
    /// be paused and never reply.
    pub(crate) fn on_owner_changed(&mut self, cx: &mut Context, log: LogId, owner: NodeId) {
        let elsewhere = |p: &PendingSql| match p.location {
            Some(SqlLocation::Remote(link)) if p.log == log && !p.kind.can_use_any_copy() => {
                cx.links.all.get(&link).is_some_and(|link_state| link_state.peer != owner)
            }
            _ => false,
        };
        for (id, _) in self.matching(elsewhere) {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match pending.kind {
                Op::IdempotentWrite(_) | Op::Finish(_, Some(_)) => pending.maybe_applied = true,
                Op::Read(_) | Op::OpenSession | Op::Begin | Op::Rollback(_) => {}
                // The retry reports that the transaction is lost.
                Op::Step(txn) if cx.shards.shard(log).is_some_and(|s| s.is_term_over(txn)) => {}
                // These are not safe to repeat, so keep waiting for the previous owner.
                Op::Write | Op::Step(_) | Op::Finish(_, None) => {
                    continue;
                }
            }
            pending.owner_hint = Some(owner);
            self.retry_later(cx.now, id);
        }
    }

    /// Retries or fails the requests that were forwarded on a closed link. A write may have been
    /// applied.
    pub(crate) fn link_down(&mut self, cx: &mut SqlContext, link: LinkId) {
        for (id, kind) in self.matching(|p| p.location == Some(SqlLocation::Remote(link))) {
            match kind {
                Op::Write | Op::Finish(_, None) => {
                    self.fail(cx, id, RequestError::OutcomeUnknown);
                }
                // It is unknown which statements of the step ran, so the transaction cannot
                // continue.
                Op::Step(_) => {
                    self.fail(cx, id, transaction_lost(interruption::OWNER_DISCONNECTED));
                }
                // Retrying is safe, because the session deduplicates the write.
                Op::IdempotentWrite(_) | Op::Finish(_, Some(_)) => {
                    if let Some(pending) = self.pending.get_mut(&id) {
                        pending.maybe_applied = true;
                    }
                    self.retry_later(cx.now, id);
                }
                Op::Read(_) | Op::OpenSession | Op::Begin | Op::Rollback(_) => {
                    self.retry_later(cx.now, id)
                }
            }
        }
    }
}

/// Sends a request or reply, in fragments if it exceeds the packet size.
///
/// # Errors
/// The message is too large for the peer. Nothing was sent.
fn send_sql(cx: &mut Context, link: LinkId, packet: &Packet) -> Result<(), RequestError> {
    let bytes = Bytes::from(wire::encode_packet(packet));
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(RequestError::request_too_large(MESSAGE_BYTES_MAX, "split it"));
    }
    let limits = &cx.config.node_limits;
    if bytes.len() <= limits.unfragmented_bytes_max {
        cx.out.push_back(Output::Packet { link, bytes });
    } else {
        let fragments = wire::fragments::split(bytes, limits.fragment_bytes);
        cx.out.extend(fragments.map(|bytes| Output::Packet { link, bytes }));
    }
    Ok(())
}

/// The consistency level to use after a copy failed to reach a read's position. A default read
/// accepts the local state; a read with a token goes to the owner.
fn fallback_consistency(pending: &PendingSql, error: &RequestError) -> Option<Consistency> {
    let Op::Read(Consistency::AtLeast(at)) = pending.kind else { return None };
    match (error, pending.requester) {
        (
            RequestError::TimedOut | RequestError::TokenOfAnotherHistory { .. },
            SqlRequester::Local { as_configured: true, .. },
        ) => Some(Consistency::Local),
        (RequestError::TimedOut, SqlRequester::Local { .. }) => {
            Some(Consistency::LinearizableAtLeast(at))
        }
        _ => None,
    }
}

/// Whether a request of this kind may commit a change, so that its outcome can be unknown.
fn may_commit(kind: Op) -> bool {
    use Op::*;
    match kind {
        Write | IdempotentWrite(_) | Finish(..) => true,
        Read(_) | OpenSession | Begin | Step(_) | Rollback(_) => false,
    }
}

fn transaction_lost(reason: &str) -> RequestError {
    RequestError::TransactionLost { reason: reason.to_owned() }
}

fn is_online(shard: ShardRef<'_>, node: NodeId) -> bool {
    shard.shard.copies.get(&node) == Some(&crate::configuration::CopyStatus::Online)
}

fn is_other_cluster(cx: &View, cluster: ClusterId) -> bool {
    !serves_cluster(cx, cluster) && !faults::active(Fault::SessionOfAnotherCluster)
}

/// Whether this node serves `cluster`, which it may do before its membership is durable.
fn serves_cluster(cx: &View, cluster: ClusterId) -> bool {
    cx.cluster_config.is_some_and(|config| config.cluster == cluster)
}

/// Whether a request belongs to a transaction that is already open. A node that is shutting down
/// still accepts these.
fn continues_transaction(kind: Op, transaction: &Transaction) -> bool {
    let snapshot = || SnapshotRequest::of(transaction.statements());
    match kind {
        Op::Step(_) | Op::Finish(..) | Op::Rollback(_) => true,
        Op::Read(_) => snapshot().and_then(SnapshotRequest::holder).is_some(),
        _ => false,
    }
}

pub(super) fn shard_named(
    cx: &View,
    database: &str,
    shard: Option<&str>,
    is_draining: bool,
) -> Result<ShardId, RequestError> {
    let config = cx.cluster_config.filter(|_| cx.accepts_requests() || is_draining);
    let Some(config) = config else {
        let reason = match cx.state {
            State::Member | State::Returning => {
                "this node has joined but has not received the cluster configuration yet".to_owned()
            }
            state => format!("this node is not a cluster member (state: {state})"),
        };
        return Err(RequestError::Unavailable(reason));
    };
    let shard = shard.unwrap_or(MAIN);
    match (config.databases.contains_key(database), config.shard(database, shard)) {
        (_, Some(found)) => Ok(ShardId::of(found)),
        // Its configuration stays as it is until it has rejoined.
        _ if cx.raft.is_some_and(|raft| raft.abstains()) => Err(RequestError::Unavailable(
            "this node's log is damaged, so it does not know recent databases".to_owned(),
        )),
        (true, None) => Err(RequestError::UnknownShard {
            database: database.to_owned(),
            shard: shard.chars().take(80).collect(),
        }),
        (false, None) => {
            Err(RequestError::UnknownDatabase { name: database.chars().take(80).collect() })
        }
    }
}

/// Passes a read that ends with the marker of `request` to the local copy.
fn serve_snapshot_request(
    cx: &mut Context,
    log: LogId,
    request: SnapshotRequest,
    mut read: Read,
) -> Result<(), RequestError> {
    let snapshots_max = cx.config.node_limits.snapshots_max;
    let counts = cx.shards.all.values().map(|shard| shard.snapshot_count());
    if request == SnapshotRequest::Open && counts.sum::<usize>() >= snapshots_max {
        return Err(too_many_snapshots(snapshots_max, "node"));
    }
    let (now, holder) = (cx.now, cx.id());
    let shard = cx.shards.touch(log).ok_or_else(|| match request {
        SnapshotRequest::Open => RequestError::NotOwner { owner: None },
        _ => transaction_lost(interruption::HOLDER_REMOVED),
    })?;
    read.transaction.statements_mut().pop();
    read.snapshot = Some(match request {
        SnapshotRequest::Open => {
            SnapshotAccess::Open(SnapshotId { holder, key: SnapshotKey(cx.rng.next_u64()) })
        }
        SnapshotRequest::Read(snapshot) => SnapshotAccess::Existing(snapshot.key),
        SnapshotRequest::Close(snapshot) => {
            shard.close_snapshot(now, read.id, snapshot.key);
            return Ok(());
        }
    });
    shard.read(now, read);
    Ok(())
}

/// The reply for an interactive transaction that is known to be closed. A commit with an
/// idempotency key is excluded, because only the owner knows its outcome.
fn closed_transaction_reply(shards: &ShardRegistry, log: LogId, kind: Op) -> Option<Reply> {
    let (Op::Step(txn) | Op::Finish(txn, None) | Op::Rollback(txn)) = kind else {
        return None;
    };
    let shard = shards.all.get(&log).filter(|shard| shard.is_term_over(txn))?;
    Some(match kind {
        Op::Rollback(_) => Reply::Done { at: shard.position(), rows: Vec::new() },
        _ => Reply::Failed(shard.ended_transaction_error(txn)),
    })
}

fn can_run_locally(cx: &Context, log: LogId, kind: Op) -> bool {
    let Some(shard) = cx.shards.all.get(&log) else { return false };
    if !kind.can_use_any_copy() {
        return shard.log().is_leader();
    }
    cx.listed_shard(log).is_some_and(|listed| is_online(listed, cx.id()))
        && shard.broken().is_none()
}

/// The extended deadline of a read that is still executing at its deadline. Restarting it elsewhere
/// would take just as long. A peer reports by itself if a forwarded read is not executing.
fn extended_read_deadline(cx: &Context, id: RequestId, pending: &PendingSql) -> Option<Time> {
    let until = pending.deadline + Duration::from_millis(SqlLimits::default().time_ms);
    let runs = match pending.location {
        Some(SqlLocation::Local) => cx.shards.shard(pending.log).is_some_and(|s| s.is_reading(id)),
        Some(SqlLocation::Remote(_)) => true,
        None => false,
    };
    let reads = matches!(pending.kind, Op::Read(_));
    (reads && runs && cx.now < until).then_some(until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DatabaseId;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_forwarded_write_has_an_unknown_outcome_when_its_link_closes() {
        let (mut node, mut sql) = (Fixture::new(), SqlRouter::default());
        let copies = &Copies::default();
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let requester = SqlRequester::Local { id: CommandId(1), shard, as_configured: false };
        let write = (shard.log, Transaction::default(), Op::Write, Duration::from_secs(1));
        sql.enqueue(&mut SqlContext { cx: &mut node.context(), copies }, requester, write);
        sql.set_location(RequestId(1), SqlLocation::Remote(LinkId(5)));
        assert!(node.outputs().is_empty());

        sql.link_down(&mut SqlContext { cx: &mut node.context(), copies }, LinkId(5));
        let unknown = Reply::Failed(RequestError::OutcomeUnknown);
        assert!(
            matches!(&node.outputs()[..], [Output::SqlReply { reply, .. }] if *reply == unknown)
        );
        assert_eq!(sql.next(), None);
    }
}
