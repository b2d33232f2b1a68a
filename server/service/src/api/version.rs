//! The JSON bodies of `/admin/version`, which reports the progress of an upgrade.

use quorate_node::configuration::{Configuration, ConfigurationQueries as _, ServerStatus};
use quorate_node::{ClusterVersion, NodeId, Versions};
use serde::{Deserialize, Serialize};

/// The cluster version, and the progress of an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub struct VersionView {
    pub cluster_version: ClusterVersion,
    /// A later version that some server supports.
    pub pending: Option<ClusterVersion>,
    /// The servers that do not support it.
    pub remaining: Vec<String>,
    /// The release of each server, sorted by the server's name.
    pub servers: Vec<ReleaseView>,
}

/// What a server was last known to run.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReleaseView {
    pub name: String,
    /// Whether the cluster has recorded it as down, or the answering node cannot reach it.
    pub away: bool,
    pub release: Option<String>,
    pub versions: Option<Versions>,
}

/// The request that finalizes an upgrade.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRequest {
    pub cluster_version: ClusterVersion,
}

impl VersionView {
    pub fn of(config: &Configuration, is_unreachable: impl Fn(&NodeId) -> bool) -> Self {
        let mut servers = Vec::from_iter(config.servers.iter().map(|(id, server)| ReleaseView {
            name: server.name.clone(),
            // A cluster without a quorum cannot record that its servers are down.
            away: server.status == ServerStatus::Away || is_unreachable(id),
            release: server.incarnation.map(|it| it.release.to_string()),
            versions: server.incarnation.map(|it| it.release.versions),
        }));
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        let pending = config.pending_version();
        let remaining = pending.map(|version| config.servers_without(version)).unwrap_or_default();
        Self { cluster_version: config.cluster_version, pending, remaining, servers }
    }
}
