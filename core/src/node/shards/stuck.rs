//! Detects shards that need an operator: no reachable copy can apply the log, or the copies differ
//! and no majority decides.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::registry::ShardRegistry;
use crate::configuration::CopyStatus;
use crate::ids::{Index, LogId, NodeId};
use crate::node::context::View;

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
    /// The last entry that all of [`Self::copies`] have applied.
    pub applied: Index,
    /// How many later committed entries contain writes. Known only on a server whose copy has
    /// stopped at that entry.
    pub unapplied_write_entries: Option<u64>,
    /// The reachable copies that the operator can choose, ordered by name. Nothing shows which of
    /// them is right: one that has rejected an entry may be damaged, and so may one that applied it.
    pub copies: Vec<StuckCopy>,
    /// Unreachable servers with a copy, which may still be healthy.
    pub unreachable: Vec<String>,
}

/// A copy from which a stuck shard can be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckCopy {
    /// The server that holds it.
    pub server: String,
    /// The last entry that it has applied, unless it has applied the whole log.
    pub stopped_after: Option<Index>,
    /// Why it is out of use.
    pub reason: String,
}

impl StuckShard {
    /// Looks up a shard by name.
    #[must_use]
    pub fn find(all: &[Self], database: &str, shard: &str) -> Option<Self> {
        all.iter().find(|stuck| stuck.database == database && stuck.shard == shard).cloned()
    }

    /// Why the copies cannot continue, if all have stopped after the same entry.
    #[must_use]
    pub fn common_failure(&self) -> Option<&str> {
        let is_common = self.copies.iter().all(|copy| copy.stopped_after == Some(self.applied));
        self.copies.first().filter(|_| is_common).map(|copy| copy.reason.as_str())
    }

    /// The problem, without a final period.
    #[must_use]
    pub fn problem(&self) -> String {
        let Self { database, shard, applied, .. } = self;
        let problem = match self.common_failure() {
            Some(reason) => {
                format!("no reachable copy can continue after entry {applied} ({reason})")
            }
            None => "its copies differ, and Quorate cannot tell which is right".to_owned(),
        };
        format!("{database}/{shard} is stuck: {problem}")
    }

    /// The operator's next step, without a final period.
    #[must_use]
    pub fn choices(&self) -> String {
        let name = format!("{}/{}", self.database, self.shard);
        let mut steps = Vec::new();
        if !self.unreachable.is_empty() {
            let names = self.unreachable.join(", ");
            steps.push(format!("First try to bring back {names}: a majority repairs the others"));
        }
        let copies =
            self.copies.iter().map(|StuckCopy { server, stopped_after, .. }| match stopped_after {
                Some(index) => format!("{server} (lacks the writes after entry {index})"),
                None => format!("{server} (has applied the whole log)"),
            });
        let copies = Vec::from_iter(copies).join(", ");
        steps.push(match self.copies.len() {
            1 => format!(
                "To recover, run `quorate backup {name} FILE --allow-stale` on {copies}. The copy \
                 may hold damaged values; check the file, then run `quorate restore {name} FILE`"
            ),
            _ => format!(
                "To recover, run `quorate backup {name} FILE --allow-stale` on each of {copies}. \
                 Any copy may hold damaged values; `sqldiff FILE1 FILE2` lists the rows that \
                 differ. Then run `quorate restore {name} FILE` with the right file"
            ),
        });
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
        (report.is_some() || !cx.is_damaged(node)).then_some(report)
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
