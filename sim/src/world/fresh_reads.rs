//! Checks that a default read at any node sees the writes that were acknowledged before it began.
//!
//! The guarantee has two exceptions: a copy without a working owner serves what it has, and a deposed
//! owner that has not noticed yet knows nothing of its successor's writes.

use quorate_core::configuration::MAIN;
use quorate_core::marks::{self, Mark};
use quorate_core::sql::{Consistency, Reply, Request};
use quorate_core::{Index, Node};

use super::World;
use super::outputs::DeferredCheck;
use crate::checks::ShardKey;
use crate::counts::Count;

/// What a default read must see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshRead {
    shard: ShardKey,
    /// The last write that was acknowledged before the read began.
    acknowledged: Index,
    /// How many reads had stopped waiting for an owner by then.
    waits_ended: u64,
}

impl World {
    /// What a request that `host` is about to receive must see, if the guarantee applies to it.
    pub(super) fn fresh_read(&self, host: usize, request: &Request) -> Option<FreshRead> {
        let (Consistency::AsConfigured | Consistency::Since(_)) = request.op.consistency()? else {
            return None;
        };
        let config = self.node(host)?.configuration()?;
        let shard = config.shard(&request.database, request.shard.as_deref().unwrap_or(MAIN))?;
        let (cluster, log) = (config.cluster, shard.shard.log);
        let acknowledged = self.checks.shard_progress(cluster, log).acknowledged;
        let term = self.checks.shard(cluster, log)?.committed_term(acknowledged)?;
        let may_lead_earlier_term = |node: &Node| {
            let raft = node.shard(log).map(|shard| shard.log());
            node.cluster() == Some(cluster)
                && raft.is_some_and(|raft| {
                    raft.term() < term && raft.leader().is_none_or(|leader| leader == node.id())
                })
        };
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        (shard.read_your_writes() && !nodes.any(may_lead_earlier_term)).then(|| FreshRead {
            shard: (cluster, log),
            acknowledged,
            waits_ended: marks::reached(Mark::ReadWithoutOwner),
        })
    }

    /// Queues the check of a read's position, unless a read has stopped waiting in the meantime.
    pub(super) fn expect_fresh(&mut self, read: Option<FreshRead>, reply: &Reply) {
        if let (Some(read), Reply::Done { at, .. } | Reply::Began { at, .. }) = (read, reply)
            && read.waits_ended == marks::reached(Mark::ReadWithoutOwner)
        {
            self.counts.add(Count::FreshReads);
            self.defer(DeferredCheck::FreshRead(read.shard, at.index, read.acknowledged));
        }
    }
}
