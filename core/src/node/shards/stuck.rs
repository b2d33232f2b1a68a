//! Detects shards that need an operator: no reachable copy can apply the log, or the copies differ
//! and no majority decides.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::registry::ShardRegistry;
use crate::configuration::CopyStatus;
use crate::ids::{Index, LogId, NodeId};
use crate::node::context::View;
use crate::node::status::advice;
use crate::node::sync::Copies;
use crate::shard::{Obstacle, Shard};
use crate::transfer::{CopyReport, CopyState};

/// A shard with no reachable copy that is known to be right and can apply the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckShard {
    /// The database name.
    pub database: String,
    /// The shard name.
    pub shard: String,
    /// The server with the most advanced copy among those that have stopped before an entry, or
    /// among all if none has.
    pub server: String,
    /// The last entry applied on that server.
    pub applied: Index,
    /// Why that server's copy is out of use.
    pub reason: String,
    /// How many later committed entries contain writes. Known only on that server.
    pub unapplied_write_entries: Option<u64>,
    /// Unreachable servers with a copy, which may still be healthy.
    pub unreachable: Vec<String>,
    /// The other reachable copies that the operator can choose, because they have applied the log
    /// but differ from the first.
    pub alternatives: Vec<StuckCopy>,
}

/// A copy from which a stuck shard can be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckCopy {
    /// The server that holds it.
    pub server: String,
    /// The last entry that it has applied.
    pub applied: Index,
}

impl StuckShard {
    /// Looks up a shard by name.
    #[must_use]
    pub fn find(all: &[Self], database: &str, shard: &str) -> Option<Self> {
        all.iter().find(|stuck| stuck.database == database && stuck.shard == shard).cloned()
    }

    /// The problem, without a final period.
    #[must_use]
    pub fn problem(&self) -> String {
        let Self { database, shard, server, applied, reason, .. } = self;
        let problem = match self.alternatives.is_empty() {
            true => format!("no reachable copy can continue after entry {applied}"),
            false => "its copies differ, and none was replaced".to_owned(),
        };
        format!("{database}/{shard} is stuck: {problem} ({server}: {reason})")
    }

    /// The operator's next step, without a final period.
    #[must_use]
    pub fn choices(&self) -> String {
        let Self { database, shard, server, applied, .. } = self;
        let mut steps = Vec::new();
        if !self.unreachable.is_empty() {
            let names = self.unreachable.join(", ");
            steps.push(format!("First try to bring back {names}: a majority repairs the others"));
        }
        steps.push(format!(
            "To recover, run `quorate backup {database}/{shard} FILE` on {server}, then `quorate \
             restore {database}/{shard} FILE`; writes after entry {applied} will be lost"
        ));
        if !self.alternatives.is_empty() {
            let names = Vec::from_iter(self.alternatives.iter().map(|copy| copy.server.as_str()));
            steps.push(format!(
                "Or take the backup on {}, whose copy has every write but may hold damaged values. \
                 `quorate verify {database}/{shard}` shows which copies agree",
                names.join(" or ")
            ));
        }
        steps.join(". ")
    }
}

impl fmt::Display for StuckShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.choices())
    }
}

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
        (report.is_some() || !advice::is_damaged(cx, node)).then_some(report)
    });
    let reports: Vec<(NodeId, CopyReport)> = reports.collect::<Option<_>>()?;
    let has_applied_log = |report: &CopyReport| {
        matches!(report.trust.obstacle, Some(Obstacle::Disputed | Obstacle::Outvoted))
    };
    // A copy that has applied an entry which others reject may be the damaged one.
    let (node, report) = (reports.iter().filter(|(_, report)| report.trust.obstacle.is_some()))
        .max_by_key(|(node, report)| (!has_applied_log(report), report.applied, *node == me))?;
    let CopyState::NeedsSnapshot(reason) = &report.state else { return None };
    let is_deployed = |node: &NodeId| {
        matches!(shard.shard.copies.get(node), Some(CopyStatus::Online | CopyStatus::Synchronizing))
    };
    let stopped_at = report.applied;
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
    let local = shards.shard(log).filter(|_| *node == me);
    let others = reports.iter().filter(|(other, report)| other != node && has_applied_log(report));
    let alternatives = others.map(|(other, report)| StuckCopy {
        server: shard.config.name_of(*other),
        applied: report.applied,
    });
    Some(StuckShard {
        database: shard.database_name.to_owned(),
        shard: shard.name.to_owned(),
        server: shard.config.name_of(*node),
        applied: report.applied,
        reason: reason.clone(),
        alternatives: alternatives.collect(),
        unapplied_write_entries: local.and_then(Shard::unapplied_write_entries),
        unreachable: unreachable.into_iter().map(|node| shard.config.name_of(node)).collect(),
    })
}
