//! Checks that a default read at any node sees the writes that were acknowledged before it began.
//!
//! The guarantee has two exceptions: a copy without a working owner serves what it has, and a deposed
//! owner that has not noticed yet knows nothing of its successor's writes. The latter does not apply
//! if the shard's default reads are linearizable, and the former not to a read that refuses it.

use std::time::Duration;

use quorate_core::configuration::{MAIN, ShardRef};
use quorate_core::marks::{self, Mark};
use quorate_core::sql::{Consistency, Op, Reply, Request, Statements};
use quorate_core::{Index, Node};

use super::World;
use super::outputs::DeferredCheck;
use super::workload::statement;
use crate::checks::ShardKey;
use crate::checks::quorum::copies_needed;
use crate::checks::workloads::{APPENDS, Operation, ShardProgress};
use crate::counts::Count;
use crate::outcome::CheckResult;

/// What a default read must see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshRead {
    shard: ShardKey,
    /// The last write that was acknowledged before the read began.
    acknowledged: Index,
    /// How many reads had stopped waiting for an owner by then, unless this one may not.
    waits_ended: Option<u64>,
}

/// Whether a shard's settings make its default reads linearizable.
pub(super) fn has_linearizable_reads(shard: ShardRef<'_>) -> bool {
    copies_needed(shard.read_quorum(), shard.masters().count()) > 1
}

impl World {
    /// Has a client read its last insertion through any node, before followers can know of the commit.
    pub(super) fn read_back(&mut self, client: usize, key: i64) -> CheckResult {
        let plan = self.clients.plan(client).clone();
        let database = format!("db{}", plan.database);
        let host = self.rng.client.index(self.hosts.len());
        let Some(shard) = self.shard_at(host, &database, plan.shard) else { return Ok(()) };
        let sql = format!("SELECT v FROM {APPENDS} WHERE k = ?");
        let mut request = Request {
            database,
            shard: Some(plan.shard.to_owned()),
            op: Op::Read(Consistency::AsConfigured),
            transaction: Statements::new(vec![statement(sql, &[key])]),
            timeout: Duration::from_millis(plan.timeout_ms),
        };
        request.transaction.refuses_stale = key % 2 == 0;
        let op = (Some(request.op.clone()), request.timeout);
        let mut pending =
            self.pending_request((host, Some(client)), shard, Operation::ReadKey(key), op);
        (pending.fresh, pending.is_extra) = (self.fresh_read(host, &request), true);
        self.deliver_request(host, pending, request).map(drop)
    }

    /// What a request that `host` is about to receive must see, if the guarantee applies to it.
    pub(super) fn fresh_read(&self, host: usize, request: &Request) -> Option<FreshRead> {
        let (Consistency::AsConfigured | Consistency::Since(_)) = request.op.consistency()? else {
            return None;
        };
        let config = self.node(host)?.configuration()?;
        let shard = config.shard(&request.database, request.shard.as_deref().unwrap_or(MAIN))?;
        let (cluster, log) = (config.cluster, shard.shard.log);
        let ShardProgress { acknowledged, committed } = self.checks.shard_progress(cluster, log);
        // A successor also acknowledges the entries that it has inherited.
        let term = self.checks.shard(cluster, log)?.committed_term(committed)?;
        let may_lead_earlier_term = |node: &Node| {
            let raft = node.shard(log).map(|shard| shard.log());
            node.cluster() == Some(cluster)
                && raft.is_some_and(|raft| {
                    raft.term() < term
                        && raft.commit() < acknowledged
                        && raft.leader().is_none_or(|leader| leader == node.id())
                })
        };
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let refuses_stale = request.transaction.refuses_stale;
        let is_fresh = has_linearizable_reads(shard)
            || (shard.read_your_writes() || refuses_stale) && !nodes.any(may_lead_earlier_term);
        is_fresh.then(|| FreshRead {
            shard: (cluster, log),
            acknowledged,
            waits_ended: (!refuses_stale).then(|| marks::reached(Mark::ReadWithoutOwner)),
        })
    }

    /// Queues the check of a read's position, unless a read has stopped waiting in the meantime.
    pub(super) fn expect_fresh(&mut self, read: Option<FreshRead>, reply: &Reply) {
        if let (Some(read), Reply::Done { at, .. } | Reply::Began { at, .. }) = (read, reply)
            && read.waits_ended.is_none_or(|it| it == marks::reached(Mark::ReadWithoutOwner))
        {
            self.counts.add(Count::FreshReads);
            self.defer(DeferredCheck::FreshRead(read.shard, at.index, read.acknowledged));
        }
    }
}
