//! The other clusters of the group as their members report them, and which one survives a merge.
//!
//! Both sides of a merge evaluate the same rule, [`survivor`], each with its own configuration and
//! the other's `PeerInfo`. The rule is symmetric, so they agree once those reports are current.
//! Until then, both may expect to survive, or both to dissolve. The result therefore only decides
//! which requests are worth making. Safety rests on the offers and reservations in the logs.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::LifecycleContext;
use super::search::{has_sought, ignores};
use crate::configuration::{Absorption, Rejection};
use crate::ids::{ClusterId, ConfigVersion, NodeId};
use crate::version::ClusterVersion;
use crate::wire::PeerInfo;

pub(super) type RemoteClusters = BTreeMap<ClusterId, RemoteCluster>;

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
    /// The other cluster's record of this one. A reservation for this one shows as `Offered`.
    pub our_status: Option<Absorption>,
    /// The cluster that remains if the two merge by absorption or by a plain import. `None` if they
    /// cannot, or if this node has no configuration.
    pub survivor: Option<Side>,
    /// Whether this node has looked for it. If not, only an operator moves databases there.
    pub is_sought: bool,
}

/// One of the two clusters in a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Side {
    Local,
    Remote,
}

/// Decides whether this cluster or `other`, whose member sent `info`, survives a merge.
///
/// Reserved databases count as databases: a cluster cannot dissolve before the importing server
/// arrives, which may never happen. If it counted as empty, the other side would make and withdraw
/// offers without end. Test: `cluster_with_only_a_reservation_is_reported_as_a_split`.
fn survivor(cx: &LifecycleContext, other: ClusterId, info: &PeerInfo) -> Option<Side> {
    let config = cx.cluster_config.as_ref()?;
    let survives = match (config.database_count_with_reserved() > 0, info.databases > 0) {
        // Test: `the_cluster_with_a_database_survives_whatever_its_id`.
        (true, false) => true,
        (false, true) => false,
        // Only a single server can import its databases into the other cluster, and only if it has
        // looked for that.
        (true, true) => {
            let is_ignored = ignores(&cx.view(), cx.dialer, other);
            // Before the gate, the other side cannot be told that it would have to move instead.
            if is_ignored && cx.identity.cluster_version < ClusterVersion::SAFE_DEFAULTS {
                return None;
            }
            let can_other_move = info.servers == 1 && !info.ignores_you;
            match (config.servers.len() == 1 && !is_ignored, can_other_move) {
                (false, false) => return None,
                (true, true) => config.cluster < other,
                (_, can_other_move) => can_other_move,
            }
        }
        // A recovered cluster survives its predecessor, whose servers follow it one by one.
        (false, false) if absorption_of(cx, other) == Some(Absorption::Abandoned) => true,
        (false, false) if info.your_cluster == Some(Absorption::Abandoned) => false,
        // The servers of the older cluster may not support the newer cluster version, and could
        // then not join. Test: `of_two_empty_clusters_the_older_one_survives`.
        (false, false) => {
            (cx.identity.cluster_version, config.cluster) < (info.cluster_version, other)
        }
    };
    Some(if survives { Side::Local } else { Side::Remote })
}

/// Databases move only between clusters of the same version.
/// Test: `databases_do_not_move_between_versions`.
pub(super) fn version_conflict(cx: &LifecycleContext, other: &RemoteCluster) -> Option<Rejection> {
    let (own, theirs) = (cx.identity.cluster_version, other.cluster_version);
    let databases = cx.cluster_config.as_ref()?.database_count_with_reserved();
    (databases > 0 && other.databases > 0 && own != theirs)
        .then(|| Rejection::VersionsDiffer { older: own.min(theirs), newer: own.max(theirs) })
}

/// This cluster's record of `cluster`. `Abandoned` means that this one was created from it by
/// a recovery.
pub(super) fn absorption_of(cx: &LifecycleContext, cluster: ClusterId) -> Option<Absorption> {
    cx.cluster_config.as_ref()?.absorbed.get(&cluster).copied()
}

/// The other clusters that this one may merge with.
pub(super) fn remote_clusters(cx: &LifecycleContext) -> RemoteClusters {
    let mut others = clusters_on_links(cx);
    others.retain(|_, other| version_conflict(cx, other).is_none());
    others
}

/// The other clusters that peers report, even with a [`version_conflict`].
pub(super) fn clusters_on_links(cx: &LifecycleContext) -> RemoteClusters {
    let mut others = RemoteClusters::new();
    for (_, info) in cx.links.peers().into_values() {
        // A member that has applied no configuration yet would make its cluster look empty.
        if let Some(cluster) = info.cluster
            && info.cluster != cx.identity.cluster
            && info.version > ConfigVersion::ZERO
            && others.get(&cluster).is_none_or(|known| known.version <= info.version)
        {
            let other = RemoteCluster {
                cluster,
                version: info.version,
                cluster_version: info.cluster_version,
                databases: info.databases,
                servers: info.servers,
                coordinator: info.coordinator,
                our_status: info.your_cluster,
                survivor: survivor(cx, cluster, info),
                is_sought: has_sought(&cx.view(), cx.dialer, cluster),
            };
            others.insert(cluster, other);
        }
    }
    others
}
