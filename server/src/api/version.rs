//! The JSON bodies of `/admin/version`, which reports the progress of an upgrade.

use quorate_core::configuration::{Configuration, ConfigurationQueries as _, ServerStatus};
use quorate_core::{ClusterVersion, NodeId, Versions};
use serde::{Deserialize, Serialize};

/// The cluster version, and the progress of an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VersionView {
    pub(crate) cluster_version: ClusterVersion,
    /// A later version that some server supports.
    pub(crate) pending: Option<ClusterVersion>,
    /// The servers that do not support it.
    pub(crate) remaining: Vec<String>,
    /// The release of each server, sorted by the server's name.
    pub(crate) servers: Vec<ReleaseView>,
}

/// What a server was last known to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReleaseView {
    pub(crate) name: String,
    /// Whether the cluster has recorded it as down, or the answering node cannot reach it.
    pub(crate) away: bool,
    pub(crate) release: Option<String>,
    pub(crate) versions: Option<Versions>,
}

/// The request that finalizes an upgrade.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VersionRequest {
    pub(crate) cluster_version: ClusterVersion,
}

impl VersionView {
    pub(crate) fn of(config: &Configuration, is_unreachable: impl Fn(&NodeId) -> bool) -> Self {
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
