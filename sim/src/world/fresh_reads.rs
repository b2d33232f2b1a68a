//! Checks that a default read at any node sees the writes that were acknowledged before it began. No
//! fault excuses a stale one.

use std::time::Duration;

use quorate_node::Index;
use quorate_node::configuration::{MAIN, ShardQueries as _, ShardRef};
use quorate_node::sql::{Consistency, Op, Reply, Request, Statements};

use super::World;
use super::outputs::DeferredCheck;
use super::workload::statement;
use crate::checks::ShardKey;
use crate::checks::quorum::copies_needed;
use crate::checks::workloads::{APPENDS, Operation};
use crate::counts::Count;
use crate::outcome::CheckResult;

/// What a default read must see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshRead {
    shard: ShardKey,
    /// The last write that was acknowledged before the read began.
    acknowledged: Index,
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
        request.op.consistency().filter(|level| level.follows_owner())?;
        let config = self.config_at(host)?;
        let listed = config.shard(&request.database, request.shard.as_deref().unwrap_or(MAIN))?;
        let shard = (config.cluster, listed.shard.log);
        let acknowledged = self.checks.shard_progress(shard.0, shard.1).acknowledged;
        let is_promised = has_linearizable_reads(listed)
            || request.transaction.refuses_stale
            || listed.read_your_writes();
        is_promised.then_some(FreshRead { shard, acknowledged })
    }

    /// Queues the check of a read's position.
    pub(super) fn expect_fresh(&mut self, read: Option<FreshRead>, reply: &Reply) {
        if let (Some(read), Reply::Done { at, .. } | Reply::Began { at, .. }) = (read, reply) {
            self.counts.add(Count::FreshReads);
            self.defer(DeferredCheck::FreshRead(read, at.index));
        }
    }

    /// Reports `acknowledged-write-not-read` if a read that saw index `at` is stale.
    pub(super) fn check_freshness(&self, read: &FreshRead, at: Index) -> CheckResult {
        self.checks.check_fresh_read(read.shard, at, read.acknowledged)
    }
}
