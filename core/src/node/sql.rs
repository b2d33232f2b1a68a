//! Routes SQL requests to a copy that can run them, locally or on a peer, and retries them when
//! that is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng as _;

use super::context::{Context, View};
use super::copies::Copies;
use super::restore::Restores;
use super::shards::{Shards, TRY_AGAIN};
use super::shown::Shown;
use super::verify::{Completion, Verifications};
use super::{Output, SqlRequest, State, reach, stuck};
use crate::configuration::{MAIN, ShardRef};
use crate::engine::{Position, SqlLimits, Transaction};
use crate::faults::{self, Fault};
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::protocol::Protocol;
use crate::shard::{
    Consistency, Delivery, Read, Reply, RequestId, ShardError, ShardId, SnapshotAccess, SqlKind,
    Step, TransactionId, Upload, Write, too_many_snapshots,
};
use crate::snapshot_read::{SnapshotId, SnapshotKey, SnapshotRequest};
use crate::time::Time;
use crate::wire::{self, PACKET_BYTES_MAX, Packet};

/// The maximum number of pending SQL requests on this node.
const PENDING_MAX: usize = 16 * 1024;

/// The most read snapshots of all copies on one node. Each holds a SQLite connection.
const SNAPSHOTS_PER_NODE: usize = 256;

/// How long a read waits for the local copy to reach its required position before it falls back.
const PATIENCE: Duration = Duration::from_secs(1);

/// The origin of a SQL request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Asker {
    /// A client of this node. `as_configured` marks a default read, which waits for the watermark
    /// only on a best-effort basis.
    Own { id: CommandId, of: ShardId, as_configured: bool },
    /// A peer that forwarded the request.
    Peer { link: LinkId, id: u64 },
}

/// A SQL request that has no reply yet.
#[derive(Clone, Debug)]
struct Pending {
    asker: Asker,
    log: LogId,
    transaction: Transaction,
    kind: SqlKind,
    deadline: Time,
    /// Where the request is running; `None` while it waits for a retry.
    with: Option<Where>,
    /// The time of the next retry.
    next: Time,
    /// The owner according to the last redirect.
    hint: Option<NodeId>,
    /// Whether an earlier attempt of this exactly-once write had an unknown outcome.
    doubtful: bool,
    /// Since when the shard's quorum has been unreachable.
    lost_since: Option<Time>,
}

impl Pending {
    fn snapshot_request(&self) -> Option<SnapshotRequest> {
        let SqlKind::Read(_) = self.kind else { return None };
        SnapshotRequest::of(&self.transaction.statements)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Where {
    Here,
    There(LinkId),
}

/// The pending SQL requests of this node.
#[derive(Default, Debug)]
pub(super) struct Sql {
    last: u64,
    pending: BTreeMap<RequestId, Pending>,
    /// Retry times and deadlines, in order.
    waiting: BTreeSet<(Time, RequestId)>,
    pub(super) verify: Verifications,
    pub(super) shown: Shown,
}

/// The components that execute a request on this node.
pub(super) struct LocalShards<'a> {
    pub shards: &'a mut Shards,
    pub copies: &'a Copies,
    pub restores: &'a mut Restores,
}

/// Borrows [`LocalShards`] from a node.
macro_rules! local_shards {
    ($node:expr) => {
        &mut $crate::node::sql::LocalShards {
            shards: &mut $node.shards,
            copies: &$node.copies,
            restores: &mut $node.restores,
        }
    };
}

pub(super) use local_shards;

impl Sql {
    pub(super) fn next(&self) -> Option<Time> {
        let first = self.waiting.first().map(|(at, _)| *at);
        first.into_iter().chain(self.verify.next()).min()
    }

    /// Handles a SQL request from a local client.
    pub(super) fn on_sql(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: CommandId,
        request: SqlRequest,
    ) {
        let SqlRequest { database, shard, transaction, kind, timeout } = request;
        let as_configured = kind == SqlKind::Read(Consistency::AsConfigured);
        let of = shard_named(cx, &database, shard.as_deref());
        let resolved = of.and_then(|of| Ok((of, self.resolve(cx, &database, of, kind)?)));
        let (of, kind) = match resolved {
            Ok(resolved) => resolved,
            Err(error) => {
                let reply = match (kind, error) {
                    // A rollback of a transaction that no longer exists succeeds.
                    (SqlKind::Abandon(_), ShardError::TransactionLost { .. }) => {
                        Reply::Done { at: Position::default(), rows: Vec::new() }
                    }
                    (_, error) => Reply::Failed(error),
                };
                cx.out.push_back(Output::SqlReply { id, reply, of: None });
                return;
            }
        };
        let asker = Asker::Own { id, of, as_configured };
        self.enter(cx, local, asker, of.log, (transaction, kind), timeout);
    }

    /// Resolves the consistency level of a read, and validates tokens, sessions and transaction ids
    /// against the shard.
    fn resolve(
        &self,
        cx: &View<'_>,
        database: &str,
        of: ShardId,
        kind: SqlKind,
    ) -> Result<SqlKind, ShardError> {
        // Look the shard up lazily: writes, which are the majority, do not need it.
        let shard = || cx.document.and_then(|document| document.shard_of(of.log));
        let more = || shard().is_some_and(ShardRef::reads_are_linearizable);
        let consistency = match kind {
            SqlKind::Read(Consistency::AsConfigured) => {
                let own = || {
                    shard().is_some_and(ShardRef::read_your_writes)
                        && !faults::active(Fault::ShownIgnored)
                };
                match self.shown.of(of).filter(|_| own()) {
                    _ if more() => Consistency::Linearizable,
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
                if more() { Consistency::Holding(token.at) } else { Consistency::AtLeast(token.at) }
            }
            // Copies fetch the uploaded file from this node.
            SqlKind::Restore(upload) => {
                let node = cx.id();
                return Ok(SqlKind::Restore(Upload { node, ..upload }));
            }
            // The session belongs to a dropped database of the same name, or to another cluster.
            SqlKind::Once(once) | SqlKind::Finish(_, Some(once))
                if once.log != of.log || is_elsewhere(cx, once.cluster) =>
            {
                return Err(ShardError::SessionExpired);
            }
            SqlKind::Step(begun) | SqlKind::Finish(begun, _) | SqlKind::Abandon(begun)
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
    pub(super) fn on_peer_sql(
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
            self.tell(cx, local.shards, Asker::Peer { link, id }, reply);
            return;
        }
        self.enter(cx, local, Asker::Peer { link, id }, log, (transaction, kind), timeout);
    }

    fn enter(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        asker: Asker,
        log: LogId,
        (transaction, kind): (Transaction, SqlKind),
        timeout: Duration,
    ) {
        if self.pending.len() >= PENDING_MAX {
            self.tell(cx, local.shards, asker, Reply::Failed(ShardError::Busy));
            return;
        }
        self.last += 1;
        let id = RequestId(self.last);
        let (deadline, next) = (cx.now + timeout, cx.now);
        let (with, hint, lost_since, doubtful) = (None, None, None, false);
        let pending = Pending {
            asker,
            log,
            transaction,
            kind,
            deadline,
            with,
            next,
            hint,
            doubtful,
            lost_since,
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
        let passed_on = matches!(pending.asker, Asker::Peer { .. });
        let snapshot = pending.snapshot_request();
        let holder = snapshot.and_then(SnapshotRequest::holder);
        let now = cx.now;
        if let Some(reply) = over_for_good(local.shards, log, kind).filter(|_| !passed_on) {
            self.settle_sql(cx, local.shards, id, reply);
            return;
        }
        if let Some(error) = stuck::stuck_error(cx, local.shards, local.copies, log, kind) {
            self.settle_sql(cx, local.shards, id, Reply::Failed(error));
            return;
        }
        // Leave time for a fallback in case the copy does not reach the required position.
        let deadline = match kind {
            SqlKind::Read(Consistency::AtLeast(_)) if !passed_on => {
                deadline.min(now + (deadline.since(now) / 2).min(PATIENCE))
            }
            _ => deadline,
        };
        if passed_on
            || holder.map_or_else(|| can_run_here(cx, local.shards, log, kind), |h| h == cx.id())
        {
            self.place(id, Where::Here);
            if let (Some(request), SqlKind::Read(consistency)) = (snapshot, kind) {
                let read = Read { id, transaction, consistency, snapshot: None, deadline };
                if let Err(error) = serve_snapshot_request(cx, local.shards, log, request, read) {
                    self.settle_sql(cx, local.shards, id, Reply::Failed(error));
                }
                return;
            }
            let Some(shard) = local.shards.touch(log) else {
                let error = ShardError::NotOwner { owner: None };
                self.settle_sql(cx, local.shards, id, Reply::Failed(error));
                return;
            };
            let write = |delivery, transaction| Write { id, transaction, delivery, deadline };
            let nothing = Transaction::default();
            match kind {
                SqlKind::Write => shard.write(now, write(Delivery::Plain, transaction)),
                SqlKind::Once(once) => shard.write(now, write(Delivery::Once(once), transaction)),
                SqlKind::OpenSession => shard.write(now, write(Delivery::Opens, nothing)),
                SqlKind::Begin => shard.write(now, write(Delivery::Begins, nothing)),
                SqlKind::Step(of) => shard.step(now, Step { id, of, transaction, deadline }),
                SqlKind::Finish(of, once) => {
                    shard.write(now, write(Delivery::Finishes(of, once), nothing));
                }
                SqlKind::Abandon(of) => shard.abandon(now, id, of),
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
            .or_else(|| self.whom_to_pass_to(cx, local.shards, id))
            .and_then(|node| cx.links.usable(node));
        let Some(link) = link else {
            let lost =
                |_| transaction_lost("the server that holds its read snapshot is unreachable");
            match holder.map(lost).or_else(|| self.lost_for_good(cx, local.shards, id)) {
                Some(error) => self.settle_sql(cx, local.shards, id, Reply::Failed(error)),
                None => self.try_later(cx.now, id),
            }
            return;
        };
        self.place(id, Where::There(link));
        let left = u32::try_from(deadline.since(now).as_millis()).unwrap_or(u32::MAX);
        // Use a slightly shorter timeout on the peer, so that its reply arrives in time.
        let timeout_ms = left.saturating_sub(left / 16).max(1);
        let packet = Packet::Sql { id: id.0, log, transaction, kind, timeout_ms };
        let bytes = wire::encode_packet(&packet);
        if bytes.len() > PACKET_BYTES_MAX {
            // An oversized packet would close the link, so redirect the client instead.
            let owner = cx.links.all.get(&link).map(|link| link.peer);
            self.settle_sql(cx, local.shards, id, Reply::Failed(ShardError::NotOwner { owner }));
            return;
        }
        cx.out.push_back(Output::Packet { link, bytes: bytes.into() });
    }

    /// Asks a peer to roll back an interactive transaction, without waiting for a reply. If the
    /// message is lost, the idle timeout ends the transaction.
    fn abandon_there(&mut self, cx: &mut Context<'_>, link: LinkId, log: LogId, of: TransactionId) {
        self.last += 1;
        let (id, transaction, kind) = (self.last, Transaction::default(), SqlKind::Abandon(of));
        let timeout_ms = u32::try_from(PATIENCE.as_millis()).unwrap_or(u32::MAX);
        cx.send_packet(link, &Packet::Sql { id, log, transaction, kind, timeout_ms });
    }

    fn place(&mut self, id: RequestId, at: Where) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.with = Some(at);
        }
    }

    fn try_later(&mut self, now: Time, id: RequestId) {
        let at = now + TRY_AGAIN;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.with = None;
            pending.next = at;
            self.waiting.insert((at, id));
        }
    }

    /// The server to forward to: the presumed owner, or any online copy for a read that allows it.
    fn whom_to_pass_to(&self, cx: &View<'_>, shards: &Shards, id: RequestId) -> Option<NodeId> {
        let pending = self.pending.get(&id)?;
        let me = cx.id();
        let leader = shards.all.get(&pending.log).and_then(|shard| shard.log().leader());
        let known = pending.hint.or(leader).filter(|node| *node != me);
        let document = cx.document?;
        let shard = document.shard_of(pending.log)?;
        let reached = |node: &NodeId| *node != me && cx.links.usable(*node).is_some();
        if pending.kind.any_copy_will_do() {
            let needs_snapshot = pending.snapshot_request().is_some();
            let too_old = |node: &NodeId| {
                let link = cx.links.usable(*node).and_then(|link| cx.links.all.get(&link));
                needs_snapshot && !link.is_some_and(|link| link.speaks(Protocol::SNAPSHOT_READS))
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
    fn lost_for_good(
        &mut self,
        cx: &View<'_>,
        shards: &Shards,
        id: RequestId,
    ) -> Option<ShardError> {
        let pending = self.pending.get(&id)?;
        let (log, kind) = (pending.log, pending.kind);
        let lost = !kind.any_copy_will_do() && reach::is_out_of_reach(cx, shards, log);
        let (now, patience) = (cx.now, cx.config.timings.election_max * 2);
        let pending = self.pending.get_mut(&id)?;
        if !lost {
            pending.lost_since = None;
            return None;
        }
        let since = *pending.lost_since.get_or_insert(now);
        (now.since(since) >= patience).then(|| {
            sometimes!(NobodyInReach);
            reach::why_nobody(cx, shards, log)
        })
    }

    /// Handles a reply from a local copy.
    pub(super) fn on_shard_reply(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: RequestId,
        reply: Reply,
    ) {
        if self.pending.get(&id).is_some_and(|p| p.with == Some(Where::Here)) {
            self.on_sql_answer(cx, local, id, reply);
        }
    }

    /// Handles the results of comparisons and restores.
    pub(super) fn complete(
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
    pub(super) fn drive_restores(&mut self, cx: &mut Context<'_>, local: &mut LocalShards<'_>) {
        for log in local.restores.run_restores(cx, local.shards) {
            let done = local.restores.drive_restore(cx, local.shards, local.copies, log);
            self.complete(cx, local, done);
        }
    }

    /// Handles a peer's reply to a forwarded request.
    pub(super) fn on_sql_reply(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        link: LinkId,
        id: u64,
        reply: Reply,
    ) {
        let id = RequestId(id);
        if self.pending.get(&id).is_some_and(|p| p.with == Some(Where::There(link))) {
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
        if self.read_instead(cx, local, id, &reply) {
            return;
        }
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let own = matches!(pending.asker, Asker::Own { .. });
        match reply {
            // Nothing was executed, and there is time left to find the owner.
            Reply::Failed(ShardError::NotOwner { owner }) if own && cx.now < pending.deadline => {
                let told = owner.filter(|node| Some(*node) != pending.hint);
                pending.hint = owner;
                match told {
                    Some(_) => self.try_sql(cx, local, id),
                    None => self.try_later(cx.now, id),
                }
            }
            // Retrying is safe, because the session deduplicates the write.
            Reply::Failed(ShardError::OutcomeUnknown)
                if own && pending.kind.once().is_some() && cx.now < pending.deadline =>
            {
                pending.doubtful = true;
                self.try_later(cx.now, id);
            }
            reply => self.settle_sql(cx, local.shards, id, reply),
        }
    }

    /// Retries a failed read with its fallback consistency level, if it has one. Returns whether it
    /// did.
    fn read_instead(
        &mut self,
        cx: &mut Context<'_>,
        local: &mut LocalShards<'_>,
        id: RequestId,
        reply: &Reply,
    ) -> bool {
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        let Reply::Failed(error) = reply else { return false };
        let Some(consistency) = instead(pending, error).filter(|_| cx.now < pending.deadline)
        else {
            return false;
        };
        if let (
            SqlKind::Read(Consistency::AtLeast(at)),
            Consistency::Local,
            Asker::Own { of, .. },
        ) = (pending.kind, consistency, pending.asker)
        {
            self.shown.gave_up(of, at);
        }
        pending.kind = SqlKind::Read(consistency);
        self.try_sql(cx, local, id);
        true
    }

    fn settle_sql(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        id: RequestId,
        reply: Reply,
    ) {
        let Some(pending) = self.pending.remove(&id) else { return };
        // The failure of this attempt says nothing about an earlier one with an unknown outcome.
        let reply = match reply {
            reply if pending.doubtful && !reply.is_final() => {
                Reply::Failed(ShardError::OutcomeUnknown)
            }
            reply => reply,
        };
        self.waiting.remove(&(pending.deadline, id));
        self.waiting.remove(&(pending.next, id));
        self.tell(cx, shards, pending.asker, reply);
    }

    fn tell(&mut self, cx: &mut Context<'_>, shards: &mut Shards, asker: Asker, reply: Reply) {
        match asker {
            Asker::Own { id, of, .. } => {
                self.shown.answered(of, &reply);
                // Log and database ids are meaningless in another cluster.
                let of = Some(of).filter(|of| serves(cx, of.cluster));
                cx.out.push_back(Output::SqlReply { id, reply, of });
            }
            Asker::Peer { link, id } if cx.links.all.contains_key(&link) => {
                cx.send_packet(link, &Packet::SqlReply { id, reply });
            }
            Asker::Peer { .. } => {
                if let Reply::Began { transaction } = reply {
                    // The requester is gone, and the open transaction would block all other writes.
                    self.undo_unheard(cx.now, shards, transaction);
                }
            }
        }
    }

    /// Rolls back an interactive transaction whose id never reached the client.
    fn undo_unheard(&mut self, now: Time, shards: &mut Shards, of: TransactionId) {
        self.last += 1;
        let (now, id) = (now, RequestId(self.last));
        if let Some(shard) = shards.touch(of.shard.log) {
            shard.abandon(now, id, of);
        }
    }

    /// Retries the requests that are due, and fails those past their deadline.
    pub(super) fn drive_sql(&mut self, cx: &mut Context<'_>, local: &mut LocalShards<'_>) {
        let now = cx.now;
        let done = self.verify.drive_verify(cx, local.shards);
        self.complete(cx, local, done);
        while let Some((at, id)) = self.waiting.first().copied().filter(|(at, _)| *at <= now) {
            self.waiting.remove(&(at, id));
            let Some(pending) = self.pending.get(&id) else { continue };
            if now >= pending.deadline {
                self.give_up_sql(cx, local.shards, id);
            } else if pending.with.is_none() {
                self.try_sql(cx, local, id);
            }
        }
    }

    fn give_up_sql(&mut self, cx: &mut Context<'_>, shards: &mut Shards, id: RequestId) {
        let Some(pending) = self.pending.get(&id) else { return };
        if let Some(until) = runs_on(cx.now, shards, id, pending) {
            self.waiting.insert((until, id));
            return;
        }
        let error = match (pending.with, pending.kind) {
            // The engine may be stuck in this read or an earlier one. A late result is discarded.
            (Some(Where::Here), SqlKind::Read(_)) => ShardError::TimedOut,
            // The local shard enforces the deadline itself and knows whether the write was applied.
            (Some(Where::Here), _) => {
                let at = cx.now + TRY_AGAIN * 5;
                self.waiting.insert((at, id));
                return;
            }
            (
                Some(Where::There(_)),
                SqlKind::Write | SqlKind::Once(_) | SqlKind::Finish(..) | SqlKind::Restore(_),
            ) => ShardError::OutcomeUnknown,
            (
                Some(Where::There(_)),
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Abandon(_),
            ) => ShardError::TimedOut,
            (Some(Where::There(link)), SqlKind::Step(of)) => {
                let log = pending.log;
                self.abandon_there(cx, link, log, of);
                transaction_lost("the server that runs the transaction did not respond in time")
            }
            (None, _) => reach::why_nobody(cx, shards, pending.log),
        };
        self.settle_sql(cx, shards, id, Reply::Failed(error));
    }

    /// Fails the requests that were running on the local copy of a dropped shard.
    pub(super) fn sql_shard_gone(&mut self, cx: &mut Context<'_>, shards: &mut Shards, log: LogId) {
        let here = |p: &Pending| p.log == log && p.with == Some(Where::Here);
        let left: Vec<(RequestId, SqlKind)> = self
            .pending
            .iter()
            .filter(|(_, pending)| here(pending))
            .map(|(id, pending)| (*id, pending.kind))
            .collect();
        for (id, kind) in left {
            let error = match kind {
                SqlKind::Write | SqlKind::Once(_) | SqlKind::Finish(..) | SqlKind::Restore(_) => {
                    ShardError::OutcomeUnknown
                }
                SqlKind::Step(_) => transaction_lost("its database was dropped"),
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Abandon(_) => {
                    ShardError::Unavailable("its database was dropped".to_owned())
                }
            };
            self.settle_sql(cx, shards, id, Reply::Failed(error));
        }
    }

    /// Reroutes requests to a shard's new owner if they are safe to repeat. The previous owner may
    /// be paused and never reply.
    pub(super) fn sql_owned_by(&mut self, cx: &View<'_>, log: LogId, owner: NodeId) {
        let elsewhere = |p: &Pending| match p.with {
            Some(Where::There(link)) if p.log == log && !p.kind.any_copy_will_do() => {
                cx.links.all.get(&link).is_some_and(|held| held.peer != owner)
            }
            _ => false,
        };
        let passed = self.pending.iter().filter(|(_, p)| elsewhere(p)).map(|(id, _)| *id);
        for id in passed.collect::<Vec<RequestId>>() {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            match pending.kind {
                SqlKind::Once(_) | SqlKind::Finish(_, Some(_)) => pending.doubtful = true,
                SqlKind::Read(_) | SqlKind::OpenSession | SqlKind::Begin | SqlKind::Abandon(_) => {}
                // These are not safe to repeat, so keep waiting for the previous owner.
                SqlKind::Write
                | SqlKind::Restore(_)
                | SqlKind::Compare
                | SqlKind::Step(_)
                | SqlKind::Finish(_, None) => continue,
            }
            pending.hint = Some(owner);
            self.try_later(cx.now, id);
        }
    }

    /// Retries or fails the requests that were forwarded on a closed link. A write may have been
    /// applied.
    pub(super) fn sql_link_down(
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
            .filter(|(_, p)| p.with == Some(Where::There(link)))
            .map(|(id, p)| (*id, p.kind))
            .collect();
        for (id, kind) in lost {
            match kind {
                SqlKind::Write | SqlKind::Restore(_) | SqlKind::Finish(_, None) => {
                    let error = ShardError::OutcomeUnknown;
                    self.settle_sql(cx, local.shards, id, Reply::Failed(error));
                }
                // It is unknown which statements of the step ran, so the transaction cannot
                // continue.
                SqlKind::Step(_) => {
                    let error = transaction_lost(
                        "the connection to the server that runs the transaction was lost",
                    );
                    self.settle_sql(cx, local.shards, id, Reply::Failed(error));
                }
                // Retrying is safe, because the session deduplicates the write.
                SqlKind::Once(_) | SqlKind::Finish(_, Some(_)) => {
                    if let Some(pending) = self.pending.get_mut(&id) {
                        pending.doubtful = true;
                    }
                    self.try_later(cx.now, id);
                }
                SqlKind::Read(_)
                | SqlKind::Compare
                | SqlKind::OpenSession
                | SqlKind::Begin
                | SqlKind::Abandon(_) => self.try_later(cx.now, id),
            }
        }
    }
}

/// The consistency level to use after a copy failed to reach a read's position. A default read
/// accepts the local state; a read with a token goes to the owner.
fn instead(pending: &Pending, error: &ShardError) -> Option<Consistency> {
    let SqlKind::Read(Consistency::AtLeast(at)) = pending.kind else { return None };
    match (error, pending.asker) {
        (
            ShardError::TimedOut | ShardError::TokenOfAnotherHistory { .. },
            Asker::Own { as_configured: true, .. },
        ) => Some(Consistency::Local),
        (ShardError::TimedOut, Asker::Own { .. }) => Some(Consistency::Holding(at)),
        _ => None,
    }
}

fn transaction_lost(reason: &str) -> ShardError {
    ShardError::TransactionLost { reason: reason.to_owned() }
}

fn is_online(shard: ShardRef<'_>, node: NodeId) -> bool {
    shard.shard.copies.get(&node) == Some(&crate::configuration::CopyStatus::Online)
}

fn is_elsewhere(cx: &View<'_>, cluster: ClusterId) -> bool {
    !serves(cx, cluster) && !faults::active(Fault::SessionOfAnotherCluster)
}

/// Whether this node serves `cluster`, which it may do before its membership is durable.
fn serves(cx: &View<'_>, cluster: ClusterId) -> bool {
    cx.document.is_some_and(|document| document.cluster == cluster)
}

fn shard_named(cx: &View<'_>, database: &str, shard: Option<&str>) -> Result<ShardId, ShardError> {
    let document = cx.document.filter(|_| cx.takes_requests());
    let Some(document) = document else {
        let reason = match cx.state {
            State::Member | State::Returning => {
                "this node has joined but has not received the cluster configuration yet".to_owned()
            }
            state => format!("this node is not a cluster member (state: {state})"),
        };
        return Err(ShardError::Unavailable(reason));
    };
    let shard = shard.unwrap_or(MAIN);
    match (document.databases.contains_key(database), document.shard(database, shard)) {
        (_, Some(found)) => Ok(ShardId::of(found)),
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
    shards: &mut Shards,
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
fn over_for_good(shards: &Shards, log: LogId, kind: SqlKind) -> Option<Reply> {
    let (SqlKind::Step(of) | SqlKind::Finish(of, None) | SqlKind::Abandon(of)) = kind else {
        return None;
    };
    let shard = shards.all.get(&log).filter(|shard| shard.is_over(of))?;
    Some(match kind {
        SqlKind::Abandon(_) => Reply::Done { at: shard.position(), rows: Vec::new() },
        _ => Reply::Failed(shard.gone(of)),
    })
}

/// Whether the local copy should run a request of this kind.
fn can_run_here(cx: &View<'_>, shards: &Shards, log: LogId, kind: SqlKind) -> bool {
    let Some(shard) = shards.all.get(&log) else { return false };
    let document = cx.document;
    let me = cx.id();
    if !kind.any_copy_will_do() {
        return shard.log().is_leader();
    }
    let listed = document.and_then(|d| d.shard_of(log));
    listed.is_some_and(|s| is_online(s, me)) && shard.broken().is_none()
}

/// The extended deadline of a read that is still executing at its deadline. Restarting it elsewhere
/// would take just as long. A peer reports by itself if a forwarded read is not executing.
fn runs_on(now: Time, shards: &Shards, id: RequestId, pending: &Pending) -> Option<Time> {
    let until = pending.deadline + Duration::from_millis(SqlLimits::default().time_ms);
    let runs = match pending.with {
        Some(Where::Here) => shards.all.get(&pending.log).is_some_and(|shard| shard.is_reading(id)),
        Some(Where::There(_)) => true,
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
        let (mut node, mut sql) = (Fixture::new(), Sql::default());
        let (mut shards, mut restores) = (Shards::default(), Restores::default());
        let copies = &Copies::default();
        let local = &mut LocalShards { shards: &mut shards, copies, restores: &mut restores };
        let of = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let asker = Asker::Own { id: CommandId(1), of, as_configured: false };
        let write = (Transaction::default(), SqlKind::Write);
        sql.enter(&mut node.context(), local, asker, of.log, write, Duration::from_secs(1));
        sql.place(RequestId(1), Where::There(LinkId(5)));
        assert!(node.outputs().is_empty());

        sql.sql_link_down(&mut node.context(), local, LinkId(5));
        let unknown = Reply::Failed(ShardError::OutcomeUnknown);
        assert!(
            matches!(&node.outputs()[..], [Output::SqlReply { reply, .. }] if *reply == unknown)
        );
        assert_eq!(sql.next(), None);
    }
}
