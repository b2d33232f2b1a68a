//! Routes SQL requests to a copy that can run them, locally or on a peer, and retries them when
//! that is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng as _;

use super::read_watermark::ReadWatermarks;
use super::registry::{RETRY_INTERVAL, ShardRegistry};
use super::{availability, stuck};
use crate::configuration::{MAIN, ShardRef};
use crate::engine::{Position, SqlLimits, Transaction};
use crate::faults::Fault;
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::node::context::{Context, View};
use crate::node::sync::Copies;
use crate::node::sync::restore::Restores;
use crate::node::sync::verify::{Completion, Verifications};
use crate::node::{Output, SqlRequest, State};
use crate::protocol::Protocol;
use crate::shard::{
    Consistency, Read, Reply, RequestId, ShardError, ShardId, SnapshotAccess, SqlKind,
    TransactionId, TransactionStep, Upload, Write, WriteKind, too_many_snapshots,
};
use crate::snapshot_read::{SnapshotId, SnapshotKey, SnapshotRequest};
use crate::time::Time;
use crate::wire::{PACKET_BYTES_MAX, Packet};
use crate::{faults, wire};

/// The maximum number of pending SQL requests on this node.
const PENDING_MAX: usize = 16 * 1024;

/// The most read snapshots of all copies on one node. Each holds a SQLite connection.
const SNAPSHOTS_PER_NODE: usize = 256;

/// How long a read waits for the local copy to reach its required position before it falls back.
const LOCAL_READ_WAIT: Duration = Duration::from_secs(1);

/// The origin of a SQL request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlRequester {
    /// A client of this node. `as_configured` marks a default read, which waits for the watermark
    /// only on a best-effort basis.
    Local { id: CommandId, shard: ShardId, as_configured: bool },
    /// A peer that forwarded the request.
    Peer { link: LinkId, id: u64 },
}

/// A SQL request that has no reply yet.
#[derive(Clone, Debug)]
struct PendingSql {
    requester: SqlRequester,
    log: LogId,
    transaction: Transaction,
    kind: SqlKind,
    deadline: Time,
    /// Where the request is running; `NotNeeded` while it waits for a retry.
    location: Option<SqlLocation>,
    /// The time of the next retry.
    next: Time,
    /// The owner according to the last redirect.
    owner_hint: Option<NodeId>,
    /// Whether an earlier attempt of this exactly-once write had an unknown outcome.
    maybe_applied: bool,
    /// Since when the shard's quorum has been unreachable.
    quorum_lost_since: Option<Time>,
}

impl PendingSql {
    fn snapshot_request(&self) -> Option<SnapshotRequest> {
        let SqlKind::Read(_) = self.kind else { return None };
        SnapshotRequest::of(&self.transaction.statements)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SqlLocation {
    Local,
    Remote(LinkId),
}

/// The pending SQL requests of this node.
#[derive(Default, Debug)]
pub(crate) struct SqlRouter {
    last: u64,
    pending: BTreeMap<RequestId, PendingSql>,
    /// Retry times and deadlines, in order.
    waiting: BTreeSet<(Time, RequestId)>,
    pub(crate) verify: Verifications,
    pub(crate) watermarks: ReadWatermarks,
}

/// The components that execute a request on this node.
pub(crate) struct LocalShards<'a> {
    pub shards: &'a mut ShardRegistry,
    pub copies: &'a Copies,
    pub restores: &'a mut Restores,
}

/// Borrows [`LocalShards`] from a node.
macro_rules! local_shards {
    ($node:expr) => {
        &mut $crate::node::shards::sql_router::LocalShards {
            shards: &mut $node.shards,
            copies: &$node.copies,
            restores: &mut $node.restores,
        }
    };
}

pub(crate) use local_shards;

impl SqlRouter {
    pub(crate) fn next(&self) -> Option<Time> {
        let first = self.waiting.first().map(|(at, _)| *at);
        first.into_iter().chain(self.verify.next()).min()
    }

    /// Handles a SQL request from a local client.
    pub(crate) fn on_sql(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: CommandId,
        request: SqlRequest,
    ) {
        let SqlRequest { database, shard, transaction, kind, timeout } = request;
        let as_configured = kind == SqlKind::Read(Consistency::AsConfigured);
        let of = shard_named(cx, &database, shard.as_deref());
        let resolved = of.and_then(|of| Ok((of, self.resolve_kind(cx, &database, of, kind)?)));
        let (of, kind) = match resolved {
            Ok(resolved) => resolved,
            Err(error) => {
                let reply = match (kind, error) {
                    // A rollback of a transaction that no longer exists succeeds.
                    (SqlKind::Rollback(_), ShardError::TransactionLost { .. }) => {
                        Reply::Done { at: Position::default(), rows: Vec::new() }
                    }
                    (_, error) => Reply::Failed(error),
                };
                cx.out.push_back(Output::SqlReply { id, reply, shard: None });
                return;
            }
        };
        let requester = SqlRequester::Local { id, shard: of, as_configured };
        self.enqueue_sql(cx, local, requester, of.log, (transaction, kind), timeout);
    }

    /// Resolves the consistency level of a read, and validates tokens, sessions and transaction ids
    /// against the shard.
    fn resolve_kind(
        &self,
        cx: &View<'_>,
        database: &str,
        of: ShardId,
        kind: SqlKind,
    ) -> Result<SqlKind, ShardError> {
        // Look the shard up lazily: writes, which are the majority, do not need it.
        let shard = || cx.cluster_config.and_then(|config| config.shard_of(of.log));
        let linearizable = || shard().is_some_and(ShardRef::reads_are_linearizable);
        let consistency = match kind {
            SqlKind::Read(Consistency::AsConfigured) => {
                let own = || {
                    shard().is_some_and(ShardRef::read_your_writes)
                        && !faults::active(Fault::ReadWatermarkIgnored)
                };
                match self.watermarks.get(of).filter(|_| own()) {
                    _ if linearizable() => Consistency::Linearizable,
                    Some(at) => Consistency::AtLeast(at),
                    None => Consistency::Local,
                }
            }
            SqlKind::Read(Consistency::Since(token)) => {
                if (token.database, token.log) != (of.database, of.log) {
                    let database = database.chars().take(80).collect();
                    return Err(ShardError::StaleToken { database });
                }
                // A read with a token is never weaker than one without.
                if linearizable() {
                    Consistency::LinearizableAtLeast(token.at)
                } else {
                    Consistency::AtLeast(token.at)
                }
            }
            // Copies fetch the uploaded file from this node.
            SqlKind::Restore(upload) => {
                let node = cx.id();
                return Ok(SqlKind::Restore(Upload { node, ..upload }));
            }
            // The session belongs to a dropped database of the same name, or to another cluster.
            SqlKind::IdempotentWrite(once) | SqlKind::Finish(_, Some(once))
                if once.log != of.log || is_other_cluster(cx, once.cluster) =>
            {
                return Err(ShardError::SessionExpired);
            }
            SqlKind::Step(begun) | SqlKind::Finish(begun, _) | SqlKind::Rollback(begun)
                if begun.shard != of =>
            {
                let reason = "its database was dropped or belongs to another cluster".to_owned();
                return Err(ShardError::TransactionLost { reason });
            }
            other => return Ok(other),
        };
        Ok(SqlKind::Read(consistency))
    }

    /// Handles a forwarded request, which is never forwarded again. Only servers of the cluster may
    /// send one.
    pub(crate) fn on_peer_sql(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        (link, peer, id): (LinkId, NodeId, u64),
        log: LogId,
        (transaction, kind): (Transaction, SqlKind),
        timeout: Duration,
    ) {
        if !cx.is_server(peer) {
            let reply = Reply::Failed(ShardError::NotOwner { owner: None });
            self.send_sql_reply(cx, local.shards, SqlRequester::Peer { link, id }, reply);
            return;
        }
        self.enqueue_sql(
            cx,
            local,
            SqlRequester::Peer { link, id },
            log,
            (transaction, kind),
            timeout,
        );
    }

    fn enqueue_sql(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        requester: SqlRequester,
        log: LogId,
        (transaction, kind): (Transaction, SqlKind),
        timeout: Duration,
    ) {
        if self.pending.len() >= PENDING_MAX {
            self.send_sql_reply(cx, local.shards, requester, Reply::Failed(ShardError::Busy));
            return;
        }
        self.last += 1;
        let id = RequestId(self.last);
        let (deadline, next) = (cx.now + timeout, cx.now);
        let (location, owner_hint, quorum_lost_since, maybe_applied) = (None, None, None, false);
        let pending = PendingSql {
            requester,
            log,
            transaction,
            kind,
            deadline,
            location,
            next,
            owner_hint,
            maybe_applied,
            quorum_lost_since,
        };
        self.pending.insert(id, pending);
        self.waiting.insert((deadline, id));
        self.try_sql(cx, local, id);
    }

    /// Runs a request locally, forwards it, or schedules a retry.
    fn try_sql(&mut self, cx: &mut Context<'_>, local: &mut LocalShards<'_>, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        let (log, kind, deadline) = (pending.log, pending.kind, pending.deadline);
        let transaction = pending.transaction.clone();
        let forwarded = matches!(pending.requester, SqlRequester::Peer { .. });
        let snapshot = pending.snapshot_request();
        let holder = snapshot.and_then(SnapshotRequest::holder);
        let now = cx.now;
        if let Some(reply) =
            closed_transaction_reply(local.shards, log, kind).filter(|_| !forwarded)
        {
            self.finish_sql(cx, local.shards, id, reply);
            return;
        }
        if let Some(error) = stuck::stuck_error(cx, local.shards, local.copies, log, kind) {
            self.finish_sql(cx, local.shards, id, Reply::Failed(error));
            return;
        }
        // Leave time for a fallback in case the copy does not reach the required position.
        let deadline = match kind {
            SqlKind::Read(Consistency::AtLeast(_)) if !forwarded => {
                deadline.min(now + (deadline.since(now) / 2).min(LOCAL_READ_WAIT))
            }
            _ => deadline,
        };
        if forwarded
            || holder.map_or_else(|| can_run_locally(cx, local.shards, log, kind), |h| h == cx.id())
        {
            self.set_sql_location(id, SqlLocation::Local);
            if let (Some(request), SqlKind::Read(consistency)) = (snapshot, kind) {
                let read = Read { id, transaction, consistency, snapshot: None, deadline };
                if let Err(error) = serve_snapshot_request(cx, local.shards, log, request, read) {
                    self.finish_sql(cx, local.shards, id, Reply::Failed(error));
                }
                return;
            }
            let Some(shard) = local.shards.touch(log) else {
                let error = ShardError::NotOwner { owner: None };
                self.finish_sql(cx, local.shards, id, Reply::Failed(error));
                return;
            };
            let write = |delivery, transaction| Write { id, transaction, kind: delivery, deadline };
            let nothing = Transaction::default();
            match kind {
                SqlKind::Write => shard.write(now, write(WriteKind::Plain, transaction)),
                SqlKind::IdempotentWrite(once) => {
                    shard.write(now, write(WriteKind::Idempotent(once), transaction))
                }
                SqlKind::OpenSession => shard.write(now, write(WriteKind::OpenSession, nothing)),
                SqlKind::Begin => shard.write(now, write(WriteKind::Begin, nothing)),
                SqlKind::Step(transaction_id) => {
                    shard.step(now, TransactionStep { id, transaction_id, transaction, deadline })
                }
                SqlKind::Finish(of, once) => {
                    shard.write(now, write(WriteKind::Finish(of, once), nothing));
                }
                SqlKind::Rollback(of) => shard.rollback_interactive(now, id, of),
                SqlKind::Read(consistency) => {
                    let read = Read { id, transaction, consistency, snapshot: None, deadline };
                    shard.read(now, read);
                }
                SqlKind::Compare => {
                    if let Err(error) =
                        self.verify.compare_copies(cx, local.shards, id, log, deadline)
                    {
                        self.on_shard_reply(cx, local, id, Reply::Failed(error));
                    }
                }
                SqlKind::Restore(upload) => {
                    match local.restores.restore(cx.now, local.shards, id, log, upload, deadline) {
                        Ok(()) => self.drive_restores(cx, local),
                        Err(error) => self.on_shard_reply(cx, local, id, Reply::Failed(error)),
                    }
                }
            }
            return;
        }
        let link = holder
            .or_else(|| self.forward_target(cx, local.shards, id))
            .and_then(|node| cx.links.usable(node));
        let Some(link) = link else {
            let lost =
                |_| transaction_lost("the server that holds its read snapshot is unreachable");
            match holder.map(lost).or_else(|| self.check_quorum_timeout(cx, local.shards, id)) {
                Some(error) => self.finish_sql(cx, local.shards, id, Reply::Failed(error)),
                None => self.retry_sql_later(cx.now, id),
            }
            return;
        };
        self.set_sql_location(id, SqlLocation::Remote(link));
        let left = u32::try_from(deadline.since(now).as_millis()).unwrap_or(u32::MAX);
        // Use a slightly shorter timeout on the peer, so that its reply arrives in time.
        let timeout_ms = left.saturating_sub(left / 16).max(1);
        let packet = Packet::Sql { id: id.0, log, transaction, kind, timeout_ms };
        let bytes = wire::encode_packet(&packet);
        if bytes.len() > PACKET_BYTES_MAX {
            // An oversized packet would close the link, so redirect the client instead.
            let owner = cx.links.all.get(&link).map(|link| link.peer);
            self.finish_sql(cx, local.shards, id, Reply::Failed(ShardError::NotOwner { owner }));
            return;
        }
        cx.out.push_back(Output::Packet { link, bytes: bytes.into() });
    }

    /// Asks a peer to roll back an interactive transaction, without waiting for a reply. If the
    /// message is lost, the idle timeout ends the transaction.
    fn abandon_remotely(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        log: LogId,
        of: TransactionId,
    ) {
        self.last += 1;
        let (id, transaction, kind) = (self.last, Transaction::default(), SqlKind::Rollback(of));
        let timeout_ms = u32::try_from(LOCAL_READ_WAIT.as_millis()).unwrap_or(u32::MAX);
        cx.send_packet(link, &Packet::Sql { id, log, transaction, kind, timeout_ms });
    }

    fn set_sql_location(&mut self, id: RequestId, at: SqlLocation) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.location = Some(at);
        }
    }

    fn retry_sql_later(&mut self, now: Time, id: RequestId) {
        let at = now + RETRY_INTERVAL;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.location = None;
            pending.next = at;
            self.waiting.insert((at, id));
        }
    }

    /// The server to forward to: the presumed owner, or any online copy for a read that allows it.
    fn forward_target(
        &self,
        cx: &View<'_>,
        shards: &ShardRegistry,
        id: RequestId,
    ) -> Option<NodeId> {
        let pending = self.pending.get(&id)?;
        let me = cx.id();
        let leader = shards.all.get(&pending.log).and_then(|shard| shard.log().leader());
        let known = pending.owner_hint.or(leader).filter(|node| *node != me);
        let config = cx.cluster_config?;
        let shard = config.shard_of(pending.log)?;
        let reached = |node: &NodeId| *node != me && cx.links.usable(*node).is_some();
        if pending.kind.can_use_any_copy() {
            let needs_snapshot = pending.snapshot_request().is_some();
            let too_old = |node: &NodeId| {
                let link = cx.links.usable(*node).and_then(|link| cx.links.all.get(&link));
                needs_snapshot && !link.is_some_and(|link| link.supports(Protocol::SNAPSHOT_READS))
            };
            let servers = shard.servers().map(|(node, _)| node);
            let serving = servers.filter(|node| is_online(shard, *node) && reached(node));
            return serving.min_by_key(too_old);
        }
        let fit = || shard.candidates().into_iter().find(reached);
        // A master with an unusable copy may still be the leader, and can report the problem.
        let any = || shard.masters().map(|(node, _)| node).find(reached);
        known.filter(reached).or_else(fit).or_else(any)
    }

    /// Fails a request that needs the owner once the shard's quorum has been unreachable for longer
    /// than an election takes.
    fn check_quorum_timeout(
        &mut self,
        cx: &View<'_>,
        shards: &ShardRegistry,
        id: RequestId,
    ) -> Option<ShardError> {
        let pending = self.pending.get(&id)?;
        let (log, kind) = (pending.log, pending.kind);
        let lost = !kind.can_use_any_copy() && availability::is_quorum_unreachable(cx, shards, log);
        let (now, patience) = (cx.now, cx.config.timings.election_max * 2);
        let pending = self.pending.get_mut(&id)?;
        if !lost {
            pending.quorum_lost_since = None;
            return None;
        }
        let since = *pending.quorum_lost_since.get_or_insert(now);
        (now.since(since) >= patience).then(|| {
            sometimes!(QuorumUnreachable);
            availability::unavailability_error(cx, shards, log)
        })
    }

    /// Handles a reply from a local copy.
    pub(crate) fn on_shard_reply(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: RequestId,
        reply: Reply,
    ) {
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Local)) {
            self.on_sql_answer(cx, local, id, reply);
        }
    }

    /// Handles the results of comparisons and restores.
    pub(crate) fn complete(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        done: impl IntoIterator<Item = Completion>,
    ) {
        for (id, reply) in done {
            self.on_shard_reply(cx, local, id, reply);
        }
    }

    /// Advances the restores that are due, and replies to those that have ended.
    pub(crate) fn drive_restores(&mut self, cx: &mut Context<'_>, local: &mut LocalShards<'_>) {
        for log in local.restores.run_restores(cx, local.shards) {
            let done = local.restores.drive_restore(cx, local.shards, local.copies, log);
            self.complete(cx, local, done);
        }
    }

    /// Handles a peer's reply to a forwarded request.
    pub(crate) fn on_sql_reply(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        link: LinkId,
        id: u64,
        reply: Reply,
    ) {
        let id = RequestId(id);
        if self.pending.get(&id).is_some_and(|p| p.location == Some(SqlLocation::Remote(link))) {
            self.on_sql_answer(cx, local, id, reply);
        }
    }

    fn on_sql_answer(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: RequestId,
        reply: Reply,
    ) {
        if self.retry_read_with_fallback(cx, local, id, &reply) {
            return;
        }
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let own = matches!(pending.requester, SqlRequester::Local { .. });
        match reply {
            // Nothing was executed, and there is time left to find the owner.
            Reply::Failed(ShardError::NotOwner { owner }) if own && cx.now < pending.deadline => {
                let new_owner = owner.filter(|node| Some(*node) != pending.owner_hint);
                pending.owner_hint = owner;
                match new_owner {
                    Some(_) => self.try_sql(cx, local, id),
                    None => self.retry_sql_later(cx.now, id),
                }
            }
            // Retrying is safe, because the session deduplicates the write.
            Reply::Failed(ShardError::OutcomeUnknown)
                if own && pending.kind.idempotency_key().is_some() && cx.now < pending.deadline =>
            {
                pending.maybe_applied = true;
                self.retry_sql_later(cx.now, id);
            }
            reply => self.finish_sql(cx, local.shards, id, reply),
        }
    }

    /// Retries a failed read with its fallback consistency level, if it has one. Returns whether it
    /// did.
    fn retry_read_with_fallback(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: RequestId,
        reply: &Reply,
    ) -> bool {
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        let Reply::Failed(error) = reply else { return false };
        let Some(consistency) =
            fallback_consistency(pending, error).filter(|_| cx.now < pending.deadline)
        else {
            return false;
        };
        if let (
            SqlKind::Read(Consistency::AtLeast(at)),
            Consistency::Local,
            SqlRequester::Local { shard, .. },
        ) = (pending.kind, consistency, pending.requester)
        {
            self.watermarks.discard(shard, at);
        }
        pending.kind = SqlKind::Read(consistency);
        self.try_sql(cx, local, id);
        true
    }

    fn finish_sql(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        id: RequestId,
        reply: Reply,
    ) {
        let Some(pending) = self.pending.remove(&id) else { return };
        // The failure of this attempt says nothing about an earlier one with an unknown outcome.
        let reply = match reply {
            reply if pending.maybe_applied && !reply.is_final() => {
                Reply::Failed(ShardError::OutcomeUnknown)
            }
            reply => reply,
        };
        self.waiting.remove(&(pending.deadline, id));
        self.waiting.remove(&(pending.next, id));
        self.send_sql_reply(cx, shards, pending.requester, reply);
    }

    fn send_sql_reply(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        requester: SqlRequester,
        reply: Reply,
    ) {
        match requester {
            SqlRequester::Local { id, shard, .. } => {
                self.watermarks.record(shard, &reply);
                // Log and database ids are meaningless in another cluster.
                let shard = Some(shard).filter(|of| serves_cluster(cx, of.cluster));
                cx.out.push_back(Output::SqlReply { id, reply, shard });
            }
            SqlRequester::Peer { link, id } if cx.links.all.contains_key(&link) => {
                cx.send_packet(link, &Packet::SqlReply { id, reply });
            }
            SqlRequester::Peer { .. } => {
                if let Reply::Began { transaction } = reply {
                    // The requester is gone, and the open transaction would block all other writes.
                    self.roll_back_orphan(cx.now, shards, transaction);
                }
            }
        }
    }

    /// Rolls back an interactive transaction whose id never reached the client.
    fn roll_back_orphan(&mut self, now: Time, shards: &mut ShardRegistry, of: TransactionId) {
        self.last += 1;
        let (now, id) = (now, RequestId(self.last));
        if let Some(shard) = shards.touch(of.shard.log) {
            shard.rollback_interactive(now, id, of);
        }
    }

    /// Retries the requests that are due, and fails those past their deadline.
    pub(crate) fn drive_sql(&mut self, cx: &mut Context<'_>, local: &mut LocalShards<'_>) {
        let now = cx.now;
        let done = self.verify.drive_verify(cx, local.shards);
        self.complete(cx, local, done);
        while let Some((at, id)) = self.waiting.first().copied().filter(|(at, _)| *at <= now) {
            self.waiting.remove(&(at, id));
            let Some(pending) = self.pending.get(&id) else { continue };
            if now >= pending.deadline {
                self.expire_sql(cx, local.shards, id);
            } else if pending.location.is_none() {
                self.try_sql(cx, local, id);
            }
        }
    }

    fn expire_sql(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        if let Some(until) = extended_read_deadline(cx.now, shards, id, pending) {
            self.waiting.insert((until, id));
            return;
        }
        let error = match (pending.location, pending.kind) {
            // The engine may be stuck in this read or an earlier one. A late result is discarded.
            (Some(SqlLocation::Local), SqlKind::Read(_)) => ShardError::TimedOut,
            // The local shard enforces the deadline itself and knows whether the write was applied.
            (Some(SqlLocation::Local), _) => {
                let at = cx.now + RETRY_INTERVAL * 5;
                self.waiting.insert((at, id));
                return;
            }
            (
                Some(SqlLocation::Remote(_)),
                SqlKind::Write
                | SqlKind::IdempotentWrite(_)
                | SqlKind::Finish(..)
                | SqlKind::Restore(_),
            ) => ShardError::OutcomeUnknown,
            (
                Some(SqlLocation::Remote(_)),
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Rollback(_),
            ) => ShardError::TimedOut,
            (Some(SqlLocation::Remote(link)), SqlKind::Step(of)) => {
                let log = pending.log;
                self.abandon_remotely(cx, link, log, of);
                transaction_lost("the server that runs the transaction did not respond in time")
            }
            (None, _) => availability::unavailability_error(cx, shards, pending.log),
        };
        self.finish_sql(cx, shards, id, Reply::Failed(error));
    }

    /// Fails the requests that were running on the local copy of a dropped shard.
    pub(crate) fn sql_shard_dropped(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
    ) {
        let here = |p: &PendingSql| p.log == log && p.location == Some(SqlLocation::Local);
        let left: Vec<(RequestId, SqlKind)> = self
            .pending
            .iter()
            .filter(|(_, pending)| here(pending))
            .map(|(id, pending)| (*id, pending.kind))
            .collect();
        for (id, kind) in left {
            let error = match kind {
                SqlKind::Write
                | SqlKind::IdempotentWrite(_)
                | SqlKind::Finish(..)
                | SqlKind::Restore(_) => ShardError::OutcomeUnknown,
                SqlKind::Step(_) => transaction_lost("its database was dropped"),
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Rollback(_) => {
                    ShardError::Unavailable("its database was dropped".to_owned())
                }
            };
            self.finish_sql(cx, shards, id, Reply::Failed(error));
        }
    }

    /// Reroutes requests to a shard's new owner if they are safe to repeat. The previous owner may
    /// be paused and never reply.
    pub(crate) fn sql_owner_changed(&mut self, cx: &View<'_>, log: LogId, owner: NodeId) {
        let elsewhere = |p: &PendingSql| match p.location {
            Some(SqlLocation::Remote(link)) if p.log == log && !p.kind.can_use_any_copy() => {
                cx.links.all.get(&link).is_some_and(|link_state| link_state.peer != owner)
            }
            _ => false,
        };
        let passed = self.pending.iter().filter(|(_, p)| elsewhere(p)).map(|(id, _)| *id);
        for id in passed.collect::<Vec<RequestId>>() {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match pending.kind {
                SqlKind::IdempotentWrite(_) | SqlKind::Finish(_, Some(_)) => {
                    pending.maybe_applied = true
                }
                SqlKind::Read(_) | SqlKind::OpenSession | SqlKind::Begin | SqlKind::Rollback(_) => {
                }
                // These are not safe to repeat, so keep waiting for the previous owner.
                SqlKind::Write
                | SqlKind::Restore(_)
                | SqlKind::Compare
                | SqlKind::Step(_)
                | SqlKind::Finish(_, None) => continue,
            }
            pending.owner_hint = Some(owner);
            self.retry_sql_later(cx.now, id);
        }
    }

    /// Retries or fails the requests that were forwarded on a closed link. A write may have been
    /// applied.
    pub(crate) fn sql_link_down(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        link: LinkId,
    ) {
        let done = self.verify.verify_link_down(link);
        self.complete(cx, local, done);
        let lost: Vec<(RequestId, SqlKind)> = self
            .pending
            .iter()
            .filter(|(_, p)| p.location == Some(SqlLocation::Remote(link)))
            .map(|(id, p)| (*id, p.kind))
            .collect();
        for (id, kind) in lost {
            match kind {
                SqlKind::Write | SqlKind::Restore(_) | SqlKind::Finish(_, None) => {
                    let error = ShardError::OutcomeUnknown;
                    self.finish_sql(cx, local.shards, id, Reply::Failed(error));
                }
                // It is unknown which statements of the step ran, so the transaction cannot
                // continue.
                SqlKind::Step(_) => {
                    let error = transaction_lost(
                        "the connection to the server that runs the transaction was lost",
                    );
                    self.finish_sql(cx, local.shards, id, Reply::Failed(error));
                }
                // Retrying is safe, because the session deduplicates the write.
                SqlKind::IdempotentWrite(_) | SqlKind::Finish(_, Some(_)) => {
                    if let Some(pending) = self.pending.get_mut(&id) {
                        pending.maybe_applied = true;
                    }
                    self.retry_sql_later(cx.now, id);
                }
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Rollback(_) => self.retry_sql_later(cx.now, id),
            }
        }
    }
}

/// The consistency level to use after a copy failed to reach a read's position. A default read
/// accepts the local state; a read with a token goes to the owner.
fn fallback_consistency(pending: &PendingSql, error: &ShardError) -> Option<Consistency> {
    let SqlKind::Read(Consistency::AtLeast(at)) = pending.kind else { return None };
    match (error, pending.requester) {
        (
            ShardError::TimedOut | ShardError::TokenOfAnotherHistory { .. },
            SqlRequester::Local { as_configured: true, .. },
        ) => Some(Consistency::Local),
        (ShardError::TimedOut, SqlRequester::Local { .. }) => {
            Some(Consistency::LinearizableAtLeast(at))
        }
        _ => None,
    }
}

fn transaction_lost(reason: &str) -> ShardError {
    ShardError::TransactionLost { reason: reason.to_owned() }
}

fn is_online(shard: ShardRef<'_>, node: NodeId) -> bool {
    shard.shard.copies.get(&node) == Some(&crate::configuration::CopyStatus::Online)
}

fn is_other_cluster(cx: &View<'_>, cluster: ClusterId) -> bool {
    !serves_cluster(cx, cluster) && !faults::active(Fault::SessionOfAnotherCluster)
}

/// Whether this node serves `cluster`, which it may do before its membership is durable.
fn serves_cluster(cx: &View<'_>, cluster: ClusterId) -> bool {
    cx.cluster_config.is_some_and(|config| config.cluster == cluster)
}

fn shard_named(cx: &View<'_>, database: &str, shard: Option<&str>) -> Result<ShardId, ShardError> {
    let config = cx.cluster_config.filter(|_| cx.accepts_requests());
    let Some(config) = config else {
        let reason = match cx.state {
            State::Member | State::Returning => {
                "this node has joined but has not received the cluster configuration yet".to_owned()
            }
            state => format!("this node is not a cluster member (state: {state})"),
        };
        return Err(ShardError::Unavailable(reason));
    };
    let shard = shard.unwrap_or(MAIN);
    match (config.databases.contains_key(database), config.shard(database, shard)) {
        (_, Some(found)) => Ok(ShardId::transaction_id(found)),
        (true, None) => Err(ShardError::UnknownShard {
            database: database.to_owned(),
            shard: shard.chars().take(80).collect(),
        }),
        (false, None) => {
            Err(ShardError::UnknownDatabase { name: database.chars().take(80).collect() })
        }
    }
}

/// Passes a read that ends with the marker of `request` to the local copy.
fn serve_snapshot_request(
    cx: &mut Context<'_>,
    shards: &mut ShardRegistry,
    log: LogId,
    request: SnapshotRequest,
    mut read: Read,
) -> Result<(), ShardError> {
    let counts = shards.all.values().map(|shard| shard.snapshot_count());
    if request == SnapshotRequest::Open && counts.sum::<usize>() >= SNAPSHOTS_PER_NODE {
        return Err(too_many_snapshots(SNAPSHOTS_PER_NODE, "node"));
    }
    let holder = cx.id();
    let shard = shards.touch(log).ok_or_else(|| match request {
        SnapshotRequest::Open => ShardError::NotOwner { owner: None },
        _ => transaction_lost("the copy that held its read snapshot was removed"),
    })?;
    read.transaction.statements.pop();
    read.snapshot = Some(match request {
        SnapshotRequest::Open => {
            SnapshotAccess::Open(SnapshotId { holder, key: SnapshotKey(cx.rng.next_u64()) })
        }
        SnapshotRequest::Read(snapshot) => SnapshotAccess::Existing(snapshot.key),
        SnapshotRequest::Close(snapshot) => {
            shard.close_snapshot(cx.now, read.id, snapshot.key);
            return Ok(());
        }
    });
    shard.read(cx.now, read);
    Ok(())
}

/// The reply for an interactive transaction that is known to be closed. A commit with an
/// idempotency key is excluded, because only the owner knows its outcome.
fn closed_transaction_reply(shards: &ShardRegistry, log: LogId, kind: SqlKind) -> Option<Reply> {
    let (SqlKind::Step(of) | SqlKind::Finish(of, None) | SqlKind::Rollback(of)) = kind else {
        return None;
    };
    let shard = shards.all.get(&log).filter(|shard| shard.is_term_over(of))?;
    Some(match kind {
        SqlKind::Rollback(_) => Reply::Done { at: shard.position(), rows: Vec::new() },
        _ => Reply::Failed(shard.ended_transaction_error(of)),
    })
}

/// Whether the local copy should run a request of this kind.
fn can_run_locally(cx: &View<'_>, shards: &ShardRegistry, log: LogId, kind: SqlKind) -> bool {
    let Some(shard) = shards.all.get(&log) else { return false };
    let config = cx.cluster_config;
    let me = cx.id();
    if !kind.can_use_any_copy() {
        return shard.log().is_leader();
    }
    let listed = config.and_then(|d| d.shard_of(log));
    listed.is_some_and(|s| is_online(s, me)) && shard.broken().is_none()
}

/// The extended deadline of a read that is still executing at its deadline. Restarting it elsewhere
/// would take just as long. A peer reports by itself if a forwarded read is not executing.
fn extended_read_deadline(
    now: Time,
    shards: &ShardRegistry,
    id: RequestId,
    pending: &PendingSql,
) -> Option<Time> {
    let until = pending.deadline + Duration::from_millis(SqlLimits::default().time_ms);
    let runs = match pending.location {
        Some(SqlLocation::Local) => {
            shards.all.get(&pending.log).is_some_and(|shard| shard.is_reading(id))
        }
        Some(SqlLocation::Remote(_)) => true,
        None => false,
    };
    let reads = matches!(pending.kind, SqlKind::Read(_));
    (reads && runs && now < until).then_some(until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::DatabaseId;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_forwarded_write_has_an_unknown_outcome_when_its_link_closes() {
        let (mut node, mut sql) = (Fixture::new(), SqlRouter::default());
        let (mut shards, mut restores) = (ShardRegistry::default(), Restores::default());
        let copies = &Copies::default();
        let local = &mut LocalShards { shards: &mut shards, copies, restores: &mut restores };
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let requester = SqlRequester::Local { id: CommandId(1), shard, as_configured: false };
        let write = (Transaction::default(), SqlKind::Write);
        sql.enqueue_sql(
            &mut node.context(),
            local,
            requester,
            shard.log,
            write,
            Duration::from_secs(1),
        );
        sql.set_sql_location(RequestId(1), SqlLocation::Remote(LinkId(5)));
        assert!(node.outputs().is_empty());

        sql.sql_link_down(&mut node.context(), local, LinkId(5));
        let unknown = Reply::Failed(ShardError::OutcomeUnknown);
        assert!(
            matches!(&node.outputs()[..], [Output::SqlReply { reply, .. }] if *reply == unknown)
        );
        assert_eq!(sql.next(), None);
    }
}
