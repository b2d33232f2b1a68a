//! Detects shards where no reachable copy can apply the log, so that an operator must intervene.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::registry::ShardRegistry;
use crate::engine::Fault;
use crate::ids::{Generation, Index, LogId, NodeId};
use crate::node::Node;
use crate::node::context::{View, view};
use crate::node::sync::Copies;
use crate::shard::Shard;
use crate::transfer::{CopyReport, CopyState};

/// A shard with a committed entry that no reachable copy can apply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckShard {
    /// The database name.
    pub database: String,
    /// The shard name.
    pub shard: String,
    /// The server with the most advanced copy.
    pub server: String,
    /// The last entry applied on that server.
    pub applied: Index,
    /// Why that server cannot apply the next entry.
    pub reason: String,
    /// How many later committed entries contain writes. Known only on that server.
    pub unapplied_write_entries: Option<u64>,
    /// Unreachable servers with a copy, which may still be healthy.
    pub unreachable: Vec<String>,
}

impl StuckShard {
    /// Looks up a shard by name.
    #[must_use]
    pub fn find(all: &[Self], database: &str, shard: &str) -> Option<Self> {
        all.iter().find(|stuck| stuck.database == database && stuck.shard == shard).cloned()
    }
}

impl fmt::Display for StuckShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { database, shard, server, applied, reason, .. } = self;
        write!(
            f,
            "{database}/{shard} is stuck: no reachable copy can apply the log after entry \
             {applied} ({reason}). "
        )?;
        if !self.unreachable.is_empty() {
            let names = self.unreachable.join(", ");
            write!(f, "First try to bring back {names}: a healthy copy repairs the others. ")?;
        }
        write!(
            f,
            "To recover, run `quorate backup {database}/{shard} FILE` on {server}, then `quorate \
             restore {database}/{shard} FILE`; writes after entry {applied} will be lost"
        )
    }
}

/// The reason in a copy's report, if the copy failed on a log entry.
fn entry_failure(report: &CopyReport) -> Option<&str> {
    match &report.state {
        CopyState::NeedsSnapshot(reason) if Fault::describes_entry(reason) => Some(reason),
        _ => None,
    }
}

impl Node {
    /// The local copy to read for a backup. A copy that failed on a log entry qualifies only while
    /// the shard is stuck; otherwise another server has a better one.
    #[must_use]
    pub fn backup_source(&self, log: LogId) -> Option<Generation> {
        let local = self.shard(log)?;
        let intact =
            matches!(local.broken(), Some(Fault::Conflict { .. } | Fault::Unreadable { .. }));
        local
            .generation()
            .filter(|_| local.is_open() || (intact && self.stuck_shard(log).is_some()))
    }

    pub(crate) fn stuck_shard(&self, log: LogId) -> Option<StuckShard> {
        stuck_shard(view!(self), &self.shards, &self.copies, log)
    }
}

/// Describes the shard if it is stuck, judging by the latest report of each reachable copy.
pub(super) fn stuck_shard(
    cx: &View,
    shards: &ShardRegistry,
    copies: &Copies,
    log: LogId,
) -> Option<StuckShard> {
    // Runs for every request, so rule out healthy shards before searching the configuration.
    let suspect = match shards
        .shard(log)
        .filter(|local| local.broken().is_some() || local.is_online())
    {
        Some(local) => local.broken().is_some(),
        None => copies.reports.reports_for(log).any(|(_, report)| entry_failure(report).is_some()),
    };
    let shard = cx.cluster_config.filter(|_| suspect)?.shard_of(log)?;
    let me = cx.id();
    let (reachable, unreachable): (Vec<NodeId>, Vec<NodeId>) = (shard.shard.copies.keys())
        .partition(|node| **node == me || cx.links.usable(**node).is_some());
    let reports =
        reachable.into_iter().map(|node| Some((node, copies.report_of(cx, shards, log, node)?)));
    let reports: Vec<(NodeId, CopyReport)> = reports.collect::<Option<_>>()?;
    let (node, applied, reason) = reports
        .iter()
        .filter_map(|(node, report)| Some((*node, report.applied, entry_failure(report)?)))
        .max_by_key(|(node, applied, _)| (*applied, *node == me))?;
    let may_advance = |(_, report): &(NodeId, CopyReport)| match report.state {
        CopyState::NeedsSnapshot(_) => false,
        // An empty copy may never be deployed, and cannot repair the others.
        CopyState::Healthy => report.applied > Index::ZERO,
        CopyState::Opening | CopyState::Receiving(_) => true,
    };
    if reports.iter().any(may_advance) {
        return None;
    }
    let local = shards.shard(log).filter(|_| node == me);
    Some(StuckShard {
        database: shard.database_name.to_owned(),
        shard: shard.name.to_owned(),
        server: shard.config.name_of(node),
        applied,
        reason: reason.to_owned(),
        unapplied_write_entries: local.and_then(Shard::unapplied_write_entries),
        unreachable: unreachable.into_iter().map(|node| shard.config.name_of(node)).collect(),
    })
}
