//! Summarizes this cluster for a comparison with another, on either side of a conflict.
//!
//! The configuration does not say whether a database holds data, so a summary describes the copies
//! on one node. Their log positions show whether they were ever written.

use std::collections::BTreeSet;

use super::Resolver;
use crate::configuration::{Configuration, ServerStatus};
use crate::ids::{ClusterId, Index, LogId};
use crate::lifecycle::LifecycleContext;
use crate::merging::search::has_sought;
use crate::wire::{ClusterSummary, Content, DatabaseSummary, MergeMode};

impl Resolver {
    /// Describes this cluster for a comparison with `other`.
    pub(super) fn summarize(
        &self,
        cx: &LifecycleContext,
        config: &Configuration,
        other: ClusterId,
    ) -> ClusterSummary {
        let all_online = config.servers.values().all(|s| s.status == ServerStatus::Online);
        let commits_in_zone = || config.databases.values().any(|it| it.settings.commits_in_zone);
        let mode = if self.requested(cx.now) == Some(other) {
            MergeMode::Requested
        } else if !cx.options.join.auto_archive
            || !has_sought(&cx.view(), cx.dialer, other)
            || config.servers.len() > 1 && (!all_online || commits_in_zone())
        {
            // Shrinking would remove a server that is away, or end `commitInZone`. That is left to an
            // operator.
            MergeMode::Disabled
        } else if config.never_had_other_members() && self.met_during_startup(cx.now, other) {
            // The last server of a larger cluster holds that cluster's data, and does not qualify.
            // Test: `a_cluster_that_shrank_or_was_recovered_to_one_server_keeps_its_data`.
            MergeMode::Starting { targeted: true }
        } else {
            MergeMode::Established
        };
        let databases = config.databases.iter().map(|(name, database)| {
            let logs = || database.shards.values().map(|shard| shard.log);
            let content = logs().map(|log| content_of(cx, log)).max().unwrap_or(Content::Unknown);
            let predates_start = logs().any(|log| self.logs_at_start.contains(&log));
            DatabaseSummary { name: name.clone(), id: database.id, content, predates_start }
        });
        let servers = config.servers.iter().map(|(id, s)| (*id, s.name.clone(), s.addresses.node));
        let (servers, databases) = (servers.collect(), databases.collect());
        ClusterSummary {
            cluster: config.cluster,
            version: config.version,
            servers,
            mode,
            databases,
            comparisons: Vec::new(),
        }
    }
}

/// Keeps only the databases with one of `names`. Names conflict without regard to case.
pub(super) fn keep_databases(summary: &mut ClusterSummary, names: &[String]) {
    let names: BTreeSet<_> = names.iter().map(|name| name.to_ascii_lowercase()).collect();
    summary.databases.retain(|db| names.contains(&db.name.to_ascii_lowercase()));
}

/// The content of the local copy of a shard, as far as its log position shows.
///
/// `NeverWritten` permits archiving, so it needs evidence that the copy is current: it is online,
/// its log has a leader, and it has applied every entry.
pub(super) fn content_of(cx: &LifecycleContext, log: LogId) -> Content {
    match cx.replicas.replica(log).filter(|copy| copy.is_open && copy.is_online) {
        Some(copy) if copy.written > Index::ZERO => Content::Written,
        Some(copy) if copy.log.leader().is_some() && copy.applied == copy.log.last_index() => {
            Content::NeverWritten
        }
        _ => Content::Unknown,
    }
}
