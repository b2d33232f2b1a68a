//! Determines whether a shard's quorum is reachable, and which voters are missing.

use std::collections::BTreeSet;

use super::registry::ShardRegistry;
use crate::configuration::{ServerStatus, ShardRef};
use crate::ids::{LogId, NodeId};
use crate::node::context::View;
use crate::node::sync::Copies;
use crate::raft::Quorum;
use crate::sql::RequestError;

/// Whether the reachable nodes are known not to form a quorum of the shard's log.
pub(crate) fn is_quorum_unreachable(cx: &View, shards: &ShardRegistry, log: LogId) -> bool {
    let reachable = |node| cx.is_connected(node);
    if let Some(local) = shards.shard(log).filter(|local| local.log().last_index().0 > 0) {
        return !Quorum::of(local.log().membership()).is_met(reachable);
    }
    let shard = cx.listed_shard(log);
    let masters: Vec<NodeId> =
        shard.into_iter().flat_map(ShardRef::masters).map(|(node, _)| node).collect();
    // Half may be enough with the tie-breaker, which only members of the log know.
    masters.iter().filter(|node| reachable(**node)).count() * 2 < masters.len()
}

/// Whether the shard is moving away from its owner, which is reachable. That server keeps the shard
/// until one of the new masters can take over.
pub(crate) fn has_outgoing_owner(cx: &View, shards: &ShardRegistry, shard: ShardRef<'_>) -> bool {
    let is_outgoing = |owner| !shard.shard.copies.contains_key(&owner) && cx.is_connected(owner);
    shards.leader(shard.shard.log).is_some_and(is_outgoing)
}

/// For a node that knows no owner of a moving shard and reaches none of its masters: the best of the
/// former copies, unless that is its own. They may still have a quorum.
pub(crate) fn former_copy(
    cx: &View,
    shards: &ShardRegistry,
    copies: &Copies,
    shard: ShardRef<'_>,
) -> Option<NodeId> {
    let log = shard.shard.log;
    let has_master = || shard.masters().any(|(node, _)| cx.is_connected(node));
    if !shard.shard.is_moving || shards.leader(log).is_some() || has_master() {
        return None;
    }
    let servers = shard.config.servers.keys().copied();
    let former = servers.filter(|it| !shard.shard.copies.contains_key(it) && cx.is_connected(*it));
    let applied =
        former.filter_map(|it| Some((copies.report_of(cx, shards, log, it)?.applied, it)));
    applied.max().map(|(_, node)| node).filter(|node| *node != cx.id())
}

/// The error for a request that found no server to run it.
pub(crate) fn unavailability_error(cx: &View, shards: &ShardRegistry, log: LogId) -> RequestError {
    let Some(config) = cx.cluster_config else { return RequestError::TimedOut };
    let Some(shard) = config.shard_of(log) else { return RequestError::TimedOut };
    let local = shards.shard(log).map(|local| local.log().membership());
    let voters: BTreeSet<NodeId> = match local {
        Some(membership) => membership.voters(),
        None => shard.masters().map(|(node, _)| node).collect(),
    };
    let reachable = |node: &NodeId| {
        let listed = config.servers.get(node);
        *node == cx.id()
            || listed.is_some_and(|s| s.status == ServerStatus::Online)
                && cx.links.usable(*node).is_some()
    };
    let missing: Vec<NodeId> = voters.iter().filter(|v| !reachable(v)).copied().collect();
    if missing.is_empty() {
        return RequestError::TimedOut;
    }
    RequestError::NoQuorum { missing, needed: voters.len() / 2 + 1, voters: voters.len() }
}
