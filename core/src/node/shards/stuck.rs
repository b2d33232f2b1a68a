//! Detects shards that need an operator: no reachable copy can apply the log, or the copies differ
//! and no majority decides.

use std::collections::BTreeSet;

use super::registry::ShardRegistry;
use crate::configuration::CopyStatus;
use crate::ids::{Index, LogId, NodeId};
use crate::node::context::View;
use crate::node::{StuckCopy, StuckShard};

use crate::node::sync::Copies;
use crate::shard::{Obstacle, Shard};
use crate::transfer::{CopyReport, CopyState};

/// Describes the shard if it is stuck, judging by the latest report of each reachable copy.
pub(in crate::node) fn stuck_shard(
    cx: &View,
    shards: &ShardRegistry,
    copies: &Copies,
    log: LogId,
) -> Option<StuckShard> {
    // Runs for every request, so rule out healthy shards before searching the configuration.
    let is_stopped = |local: &Shard| local.broken().is_some() || local.copy().is_disputed();
    let suspect = match shards.shard(log).filter(|local| is_stopped(local) || local.is_online()) {
        Some(local) => is_stopped(local),
        None => copies.reports.reports_for(log).any(|(_, report)| report.trust.obstacle.is_some()),
    };
    let shard = cx.cluster_config.filter(|_| suspect)?.shard_of(log)?;
    let me = cx.id();
    // A server that has moved to another cluster is still connected, but sends no reports.
    let is_member = |node: NodeId| {
        let cluster = cx.links.info(node).and_then(|info| info.cluster);
        cx.links.usable(node).is_some() && cluster == Some(shard.config.cluster)
    };
    // Voters that have lost their placement stay until the new copies are complete.
    let voters = shards.shard(log).into_iter().flat_map(|local| local.log().membership().voters());
    let mut holders: BTreeSet<NodeId> = voters.filter(|node| cx.is_server(*node)).collect();
    holders.extend(shard.shard.copies.keys());
    let (reachable, unreachable): (Vec<NodeId>, Vec<NodeId>) =
        holders.into_iter().partition(|node| *node == me || is_member(*node));
    let reports = reachable.into_iter().filter_map(|node| {
        let report = copies.report_of(cx, shards, log, node).map(|report| (node, report));
        // A server with a damaged log creates no copies, so its report may never come.
        (report.is_some() || !cx.peer(node).is_damaged).then_some(report)
    });
    let reports: Vec<(NodeId, CopyReport)> = reports.collect::<Option<_>>()?;
    let has_applied_log = |report: &CopyReport| {
        matches!(report.trust.obstacle, Some(Obstacle::Disputed | Obstacle::Outvoted))
    };
    let offered = || reports.iter().filter(|(_, report)| report.trust.obstacle.is_some());
    let (_, furthest) =
        offered().max_by_key(|(_, report)| (!has_applied_log(report), report.applied))?;
    let is_deployed = |node: &NodeId| {
        matches!(shard.shard.copies.get(node), Some(CopyStatus::Online | CopyStatus::Synchronizing))
    };
    let stopped_at = furthest.applied;
    let may_advance = |(node, report): &(NodeId, CopyReport)| match report.state {
        CopyState::NeedsSnapshot(_) => false,
        // An empty or outdated copy may never be deployed, and cannot repair the others.
        CopyState::Healthy => {
            report.applied > Index::ZERO && (is_deployed(node) || report.applied >= stopped_at)
        }
        CopyState::Opening => true,
        // Until it knows the size, it may be asking a donor that will refuse.
        CopyState::Receiving(progress) => progress.total > 0,
    };
    if reports.iter().any(may_advance) {
        return None;
    }
    let applied = offered().map(|(_, report)| report.applied).min()?;
    let local = shards.shard(log).filter(|local| local.applied() == applied);
    let copies = offered().filter_map(|(node, report)| {
        let CopyState::NeedsSnapshot(reason) = &report.state else { return None };
        let stopped_after = (!has_applied_log(report)).then_some(report.applied);
        Some(StuckCopy {
            server: shard.config.name_of(*node),
            stopped_after,
            reason: reason.clone(),
        })
    });
    let mut copies = Vec::from_iter(copies);
    copies.sort_by(|one, other| one.server.cmp(&other.server));
    (!copies.is_empty()).then(|| StuckShard {
        database: shard.database_name.to_owned(),
        shard: shard.name.to_owned(),
        applied,
        unapplied_write_entries: local.and_then(Shard::unapplied_write_entries),
        copies,
        unreachable: unreachable.into_iter().map(|node| shard.config.name_of(node)).collect(),
    })
}
