//! Tracks which SQLite version each server runs.
//!
//! Peers exchange all versions they know before a link becomes usable. The version of every
//! reachable server is therefore known, and that of an absent server survives a rolling restart of
//! the others. After a full restart an absent server's version may be unknown. It then does not
//! block DDL: the entry is committed by servers that agree, and they can send it a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use crate::configuration::ShardRef;
use crate::context::{Context, View};
use crate::ids::{LinkId, NodeId};
use crate::wire::{Packet, VERSIONS_MAX, VersionReport};

/// The latest report about each peer.
#[derive(Default, Debug)]
pub(crate) struct SqliteVersions {
    reports: BTreeMap<NodeId, VersionReport>,
}

impl SqliteVersions {
    /// Sends the known versions to a newly accepted peer.
    pub(crate) fn send(&self, cx: &mut Context, link: LinkId) {
        let (version, incarnation) =
            (cx.node_config.sqlite_version, cx.identity.process().incarnation);
        let own = VersionReport { node: cx.id(), incarnation, version };
        let others = self.reports.values().copied().filter(|report| cx.is_server(report.node));
        let reports = std::iter::once(own).chain(others).take(VERSIONS_MAX).collect();
        cx.send_packet(link, &Packet::SqliteVersions(reports));
    }

    /// Records the reports of a peer. Returns whether a known version changed.
    pub(crate) fn on_reports(
        &mut self,
        cx: &View,
        sender: NodeId,
        reports: &[VersionReport],
    ) -> bool {
        if self.reports.len() > VERSIONS_MAX {
            let has_link = |node| cx.links.all.values().any(|link| link.peer == node);
            self.reports.retain(|node, _| cx.is_server(*node) || has_link(*node));
        }
        let mut changed = false;
        for report in reports.iter().filter(|report| report.node != cx.id()) {
            // Only a first-hand or newer report replaces a known one.
            let known = self.reports.get(&report.node);
            if sender == report.node || known.is_none_or(|old| old.incarnation < report.incarnation)
            {
                changed |= self.reports.insert(report.node, *report) != Some(*report);
            }
        }
        changed
    }

    /// The error message for DDL if the shard's servers run different SQLite versions.
    pub(crate) fn ddl_refusal(&self, cx: &View, shard: ShardRef<'_>) -> Option<String> {
        let (me, local) = (cx.id(), cx.node_config.sqlite_version);
        let version_of = |node: NodeId| match node == me {
            true => Some(local),
            false => self.reports.get(&node).map(|report| report.version),
        };
        let nodes = shard.shard.copies.keys().copied().chain([me]);
        let versions = nodes.filter_map(|node| Some((node, version_of(node)?)));
        if versions.clone().all(|(_, version)| version == local) {
            return None;
        }
        let describe = |(node, version)| format!("{}: {version}", shard.config.name_of(node));
        let servers: BTreeSet<String> = versions.map(describe).collect();
        Some(format!(
            "schema changes are refused while the servers of {}/{} run different SQLite versions \
             ({}); the statement was not executed. Finish the upgrade, or use `quorate server \
             remove` for a server that will not return",
            shard.database_name,
            shard.name,
            Vec::from_iter(servers).join(", ")
        ))
    }
}
