//! Summarizes this cluster for a comparison with another, on either side of a conflict.
//!
//! The configuration does not say whether a database holds data, so a summary describes the copies
//! on one node. Their log positions show whether they were ever written. Whether they have rows
//! requires reading the files, which the host does asynchronously. An *inspection* is a summary
//! that waits for those reads.

use std::collections::{BTreeMap, BTreeSet};

use super::Resolver;
use crate::Output;
use crate::configuration::{Configuration, ServerStatus};
use crate::context::LocalNode;
use crate::ids::{ClusterId, LinkId, LogId};
use crate::lifecycle::LifecycleContext;
use crate::wire::{ClusterSummary, Content, DatabaseSummary, MergeMessage, MergeMode, Packet};

#[derive(Debug)]
struct Inspection {
    request: u64,
    summary: ClusterSummary,
    /// The shards being checked, each with the index of its database in the summary.
    pending: BTreeMap<LogId, usize>,
}

/// Inspections in progress. There is at most one per link, which bounds the reads that a peer can
/// cause.
#[derive(Debug, Default)]
pub(crate) struct Inspections(BTreeMap<LinkId, Inspection>);

impl Inspections {
    /// Responds with `summary`, after checking its databases for rows if `check_rows` is set.
    pub(super) fn begin(
        &mut self,
        cx: &mut LifecycleContext,
        link: LinkId,
        request: u64,
        mut summary: ClusterSummary,
        check_rows: bool,
    ) {
        let Some(config) = cx.cluster_config.clone() else { return };
        // Without a coordinator, this node's configuration may be arbitrarily old.
        if cx.view().known_coordinator().is_none() || self.0.contains_key(&link) {
            return;
        }
        let mut pending = BTreeMap::new();
        for (index, database) in summary.databases.iter_mut().enumerate() {
            let listed = config.databases.get(&database.name);
            for log in listed.iter().flat_map(|db| db.shards.values()).map(|shard| shard.log) {
                if check_rows
                    && content_of(cx, log) == Content::Written
                    && let Some(live) = cx.replicas.replica(log).and_then(|it| it.generation)
                {
                    pending.insert(log, index);
                    cx.out.push_back(Output::CheckContent { link, log, live });
                    // `record` only raises the content, and the shard may have no tables.
                    if database.content == Content::Written {
                        database.content = Content::NoTables;
                    }
                }
            }
        }
        self.0.insert(link, Inspection { request, summary, pending });
        self.respond_if_complete(cx, link);
    }

    /// Records what the host has found in the copy of `log`.
    pub(crate) fn record(&mut self, cx: &mut LocalNode, link: LinkId, log: LogId, found: Content) {
        let Some(inspection) = self.0.get_mut(&link) else { return };
        let Some(index) = inspection.pending.remove(&log) else { return };
        let database = &mut inspection.summary.databases[index];
        database.content = database.content.max(found);
        self.respond_if_complete(cx, link);
    }

    fn respond_if_complete(&mut self, cx: &mut LocalNode, link: LinkId) {
        if self.0.get(&link).is_some_and(|inspection| inspection.pending.is_empty())
            && let Some(Inspection { request, summary, .. }) = self.0.remove(&link)
            && cx.links.all.contains_key(&link)
        {
            cx.send_packet(link, &Packet::Merge(MergeMessage::Summary { id: request, summary }));
        }
    }
}

impl Resolver {
    /// Describes this cluster for a comparison with `other`.
    pub(super) fn summarize(
        &self,
        cx: &LifecycleContext,
        config: &Configuration,
        other: ClusterId,
    ) -> ClusterSummary {
        let all_online = config.servers.values().all(|s| s.status == ServerStatus::Online);
        let mode = if self.requested(cx.now) == Some(other) {
            MergeMode::Requested
        } else if !cx.options.join.auto_archive || (config.servers.len() > 1 && !all_online) {
            // Shrinking would remove a server that is away, which is left to an operator.
            MergeMode::Disabled
        } else if config.never_had_other_members() && self.met_during_startup(cx.now, other) {
            // The last server of a larger cluster holds that cluster's data, and does not qualify.
            // Test: `a_cluster_that_shrank_or_was_recovered_to_one_server_keeps_its_data`.
            MergeMode::Starting { targeted: self.is_join_target(cx, other) }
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
        }
    }

    /// Whether a join target leads to a server of `cluster`: one that it lists or that a
    /// connected member advertises, or one at which dialing has reached a member.
    fn is_join_target(&self, cx: &LifecycleContext, cluster: ClusterId) -> bool {
        let listed = self.summary(cluster).map_or(&[][..], |summary| &summary.servers);
        cx.options.join.targets.iter().any(|&target| {
            let is_at_target = |peer| {
                cx.links.address(peer) == Some(target) || cx.dialer.node_at(target) == Some(peer)
            };
            listed.iter().any(|(.., at)| *at == target) || cx.peers_in(cluster).any(is_at_target)
        })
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
fn content_of(cx: &LifecycleContext, log: LogId) -> Content {
    match cx.replicas.replica(log).filter(|copy| copy.is_open && copy.is_online) {
        Some(copy) if copy.is_written => Content::Written,
        Some(copy) if copy.log.leader().is_some() && copy.applied == copy.log.last_index() => {
            Content::NeverWritten
        }
        _ => Content::Unknown,
    }
}
