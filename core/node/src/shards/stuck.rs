//! Detects shards that need an operator: no reachable copy can apply the log, or the copies differ
//! and no majority decides.
//!
//! A copy that stops is normally replaced by a full sync from another. A shard is *stuck* if at
//! least one copy has stopped with an [`Obstacle`], and no reachable copy can get any further. The
//! router then refuses new requests with the reason instead of letting them time out, and status
//! reports the shard.
//!
//! Both mistakes are costly. A false alarm refuses requests that would have succeeded, so every
//! reachable copy must have reported first. A missed one leaves an outage unexplained, so a copy
//! that will never report or never help must not count.

use std::collections::BTreeSet;

use super::registry::ShardRegistry;
use crate::configuration::CopyStatus;
use crate::context::View;
use crate::ids::{Index, LogId, NodeId};
use crate::{StuckCopy, StuckShard};

use crate::shard::{Obstacle, Shard};
use crate::sync::Copies;
use crate::transfer::{CopyReport, CopyState};

/// Describes the shard if it is stuck, judging by the latest report of each reachable copy.
pub(crate) fn stuck_shard(
    cx: &View,
    shards: &ShardRegistry,
    copies: &Copies,
    log: LogId,
) -> Option<StuckShard> {
    // This runs for every request, so rule out healthy shards before searching the configuration. A
    // local copy that is online or has stopped answers the question. Otherwise a peer must have
    // reported an obstacle.
    let is_stopped = |local: &Shard| local.broken().is_some() || local.copy().is_disputed();
    let suspect = match shards.shard(log).filter(|local| is_stopped(local) || local.is_online()) {
        Some(local) => is_stopped(local),
        None => copies.reports.reports_for(log).any(|(_, report)| report.trust.obstacle.is_some()),
    };
    if !suspect {
        return None;
    }
    let shard = cx.cluster_config?.shard_of(log)?;
    let me = cx.id();
    // A server that has moved to another cluster is still connected, but sends no reports. It
    // counts as unreachable. Test: `a_server_in_another_cluster_does_not_hide_a_stuck_shard`.
    let is_member = |node: NodeId| {
        let cluster = cx.links.info(node).and_then(|info| info.cluster);
        cx.links.usable(node).is_some() && cluster == Some(shard.config.cluster)
    };
    // Voters that have lost their placement stay until the new copies are complete, and may hold
    // the only data. Test: `a_shard_is_reported_as_stuck_while_it_moves_to_other_servers`.
    let voters = shards.shard(log).into_iter().flat_map(|local| local.log().membership().voters());
    let mut holders: BTreeSet<NodeId> = voters.filter(|node| cx.is_server(*node)).collect();
    holders.extend(shard.shard.copies.keys());
    let (reachable, unreachable): (Vec<NodeId>, Vec<NodeId>) =
        holders.into_iter().partition(|node| *node == me || is_member(*node));
    let reports = reachable.into_iter().filter_map(|node| {
        let report = copies.report_of(cx, shards, log, node).map(|report| (node, report));
        // A server with a damaged log creates no copies, so its report may never come. Test:
        // `a_stuck_shard_is_reported_without_word_from_a_damaged_server`.
        (report.is_some() || !cx.peer(node).is_damaged).then_some(report)
    });
    // Any other report that is missing could be that of a healthy copy.
    let reports: Vec<(NodeId, CopyReport)> = reports.collect::<Option<_>>()?;
    // A disputed or outvoted copy is out of use because of its content. With any other obstacle,
    // the copy has stopped at an entry that it cannot apply.
    let has_applied_log = |report: &CopyReport| {
        matches!(report.trust.obstacle, Some(Obstacle::Disputed | Obstacle::Outvoted))
    };
    let offered = || reports.iter().filter(|(_, report)| report.trust.obstacle.is_some());
    // Find the position that a copy has to reach to be of help: that of the furthest copy that has
    // stopped at an entry or, if none has, of the furthest with an obstacle.
    let (_, furthest) =
        offered().max_by_key(|(_, report)| (!has_applied_log(report), report.applied))?;
    let is_deployed = |node: &NodeId| {
        matches!(shard.shard.copies.get(node), Some(CopyStatus::Online | CopyStatus::Synchronizing))
    };
    let stopped_at = furthest.applied;
    let may_advance = |(node, report): &(NodeId, CopyReport)| match report.state {
        CopyState::NeedsSnapshot(_) => false,
        // An empty copy cannot repair the others. Nor can an outdated one, unless it is deployed
        // and so will catch up. Test:
        // `an_outdated_copy_that_is_not_deployed_does_not_hide_a_stuck_shard`.
        CopyState::Healthy => {
            report.applied > Index::ZERO && (is_deployed(node) || report.applied >= stopped_at)
        }
        CopyState::Opening => true,
        // Until the receiver knows the size of the file, it may be asking a donor that will refuse.
        // Test: `a_transfer_that_no_donor_has_accepted_does_not_hide_a_stuck_shard`.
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
