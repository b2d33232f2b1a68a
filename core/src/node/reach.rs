//! Determines whether a shard's quorum is reachable, and which voters are missing.

use std::collections::BTreeSet;

use super::context::View;
use super::shards::Shards;
use crate::configuration::{ServerStatus, ShardRef};
use crate::ids::{LogId, NodeId};
use crate::raft::Quorum;
use crate::shard::ShardError;

/// Whether the reachable nodes are known not to form a quorum of the shard's log.
pub(super) fn is_out_of_reach(cx: &View<'_>, shards: &Shards, log: LogId) -> bool {
    let me = cx.id();
    let here = |node: NodeId| node == me || cx.links.usable(node).is_some();
    if let Some(held) = shards.all.get(&log).filter(|held| held.log().last_index().0 > 0) {
        return !Quorum::of(held.log().membership()).is_met(here);
    }
    let shard = cx.document.and_then(|document| document.shard_of(log));
    let masters: Vec<NodeId> =
        shard.into_iter().flat_map(ShardRef::masters).map(|(node, _)| node).collect();
    // Half may be enough with the tie-breaker, which only members of the log know.
    masters.iter().filter(|node| here(**node)).count() * 2 < masters.len()
}

/// The error for a request that found no server to run it.
pub(super) fn why_nobody(cx: &View<'_>, shards: &Shards, log: LogId) -> ShardError {
    let Some(document) = cx.document else { return ShardError::TimedOut };
    let Some(shard) = document.shard_of(log) else { return ShardError::TimedOut };
    let held = shards.all.get(&log).map(|held| held.log().membership());
    let voters: BTreeSet<NodeId> = match held {
        Some(membership) => membership.voters(),
        None => shard.masters().map(|(node, _)| node).collect(),
    };
    let here = |node: &NodeId| {
        let listed = document.servers.get(node);
        *node == cx.id()
            || listed.is_some_and(|s| s.status == ServerStatus::Online)
                && cx.links.usable(*node).is_some()
    };
    let missing: Vec<NodeId> = voters.iter().filter(|v| !here(v)).copied().collect();
    let needed = voters.len() / 2 + 1;
    if missing.is_empty() {
        return ShardError::TimedOut;
    }
    ShardError::NoQuorum { missing, needed, voters: voters.len() }
}
