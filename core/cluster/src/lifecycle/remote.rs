//! The other clusters of the group as their members report them, and which one survives a merge.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::View;
use crate::configuration::{Absorption, Rejection};
use crate::ids::{ClusterId, ConfigVersion, LinkId, NodeId};
use crate::peers::admission;
use crate::version::ClusterVersion;
use crate::wire::PeerInfo;

/// Another cluster of the same group, as reported by its most up-to-date connected member.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemoteCluster {
    pub cluster: ClusterId,
    pub version: ConfigVersion,
    pub cluster_version: ClusterVersion,
    /// The number of databases, including reserved ones.
    pub databases: u32,
    pub servers: u32,
    pub coordinator: Option<(NodeId, SocketAddr)>,
    /// The other cluster's record of this one.
    pub our_status: Option<Absorption>,
}

/// Whether this cluster survives a merge with `other`.
///
/// - If only one has databases, that one survives.
/// - If both have, the one with several servers survives, because a single server can import
///   its databases. `None` if both have several servers.
/// - If neither has, a recovered cluster survives its predecessor, whose servers follow
///   individually.
/// - Otherwise the smaller id survives, or among empty clusters first the lower cluster version, which
///   the servers of both support.
///
/// Reserved databases count: a cluster cannot dissolve before the importing server arrives,
/// which may never happen.
pub(super) fn survives(cx: &View, other: &RemoteCluster) -> Option<bool> {
    let config = cx.cluster_config?;
    match (config.database_count_with_reserved() == 0, other.databases == 0) {
        (false, false) => match (config.servers.len() == 1, other.servers == 1) {
            (false, false) => None,
            (false, true) => Some(true),
            (true, false) => Some(false),
            (true, true) => Some(config.cluster < other.cluster),
        },
        (false, true) => Some(true),
        (true, false) => Some(false),
        (true, true) if was_recovered_from(cx, other.cluster) => Some(true),
        (true, true) if other.our_status == Some(Absorption::Abandoned) => Some(false),
        (true, true) => Some(
            (cx.identity.cluster_version, config.cluster) < (other.cluster_version, other.cluster),
        ),
    }
}

/// Databases move only between clusters of the same version.
pub(super) fn version_conflict(cx: &View, other: &RemoteCluster) -> Option<Rejection> {
    let (own, theirs) = (cx.identity.cluster_version, other.cluster_version);
    let both_hold_data =
        cx.cluster_config?.database_count_with_reserved() > 0 && other.databases > 0;
    (both_hold_data && own != theirs)
        .then(|| Rejection::VersionsDiffer { older: own.min(theirs), newer: own.max(theirs) })
}

pub(super) fn absorption_of(cx: &View, cluster: ClusterId) -> Option<Absorption> {
    cx.cluster_config?.absorbed.get(&cluster).copied()
}

/// Whether this cluster was created from `cluster` by `recover --unsafe`.
pub(super) fn was_recovered_from(cx: &View, cluster: ClusterId) -> bool {
    absorption_of(cx, cluster) == Some(Absorption::Abandoned)
}

/// The other clusters that this one may merge with.
pub(super) fn remote_clusters(cx: &View) -> BTreeMap<ClusterId, RemoteCluster> {
    let mut others = trusted_clusters(cx);
    others.retain(|_, other| version_conflict(cx, other).is_none());
    others
}

/// The same, including those with a [`version_conflict`].
pub(super) fn trusted_clusters(cx: &View) -> BTreeMap<ClusterId, RemoteCluster> {
    clusters_on_links(cx, |link| !admission::is_untrusted(cx, link))
}

pub(super) fn clusters_on_links(
    cx: &View,
    include: impl Fn(LinkId) -> bool,
) -> BTreeMap<ClusterId, RemoteCluster> {
    let mut others = BTreeMap::<ClusterId, RemoteCluster>::new();
    for (_, info) in cx.links.peers().values().filter(|(link, _)| include(*link)) {
        let Some(cluster) = info.cluster.filter(|c| Some(*c) != cx.identity.cluster) else {
            continue;
        };
        let known = others.get(&cluster).map(|other| other.version).unwrap_or_default();
        if info.version < known || info.version == Default::default() {
            continue;
        }
        let PeerInfo { version, databases, servers, coordinator, your_cluster, .. } = **info;
        let (our_status, cluster_version) = (your_cluster, info.cluster_version);
        let other = RemoteCluster {
            cluster,
            version,
            cluster_version,
            databases,
            servers,
            coordinator,
            our_status,
        };
        others.insert(cluster, other);
    }
    others
}
