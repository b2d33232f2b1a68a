//! Sources of seed addresses, and when their state forbids bootstrapping a cluster.
//!
//! Finding no cluster proves nothing while discovery does not work. Joining a cluster that was
//! found anyway, and everything a member does, never depends on the sources.

use serde::{Deserialize, Serialize};

/// A source of addresses at which other nodes may be listening.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SeedSource {
    /// The name shown to operators. Contains no credentials.
    pub name: String,
    /// How the source was configured.
    pub kind: SeedSourceKind,
    /// The outcome of the latest lookup.
    #[serde(flatten)]
    pub state: SeedSourceState,
}

/// How a [`SeedSource`] was configured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeedSourceKind {
    /// Part of a configuration file's member list, which often omits the node itself.
    MemberList,
    /// Part of the list of nodes that this one was told to join.
    Join,
    /// A service that lists all nodes: DNS, EC2 or Kubernetes.
    Provider,
}

/// The outcome of the latest lookup of a [`SeedSource`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum SeedSourceState {
    /// The first lookup has not finished.
    Pending,
    /// The lookup returned this number of `addresses`, which is at least one.
    #[allow(missing_docs)]
    Ok { addresses: usize },
    /// The lookup failed or returned nothing, and will be retried. The `error` gives the cause and
    /// the next step, and contains no credentials.
    #[allow(missing_docs)]
    Failed { error: String },
}

/// Why a node that has found no cluster does not bootstrap one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootstrapBlocker {
    /// A source has failed or has not answered yet.
    SourceUnavailable,
    /// The node was pointed only at other nodes, and none of them is reachable.
    SeedsUnreachable,
}

impl BootstrapBlocker {
    /// `has_peers`: the node is connected to another node. `is_listed`: it is one of its own seeds.
    pub(crate) fn find(sources: &[SeedSource], has_peers: bool, is_listed: bool) -> Option<Self> {
        let blocks = |source: &SeedSource| match source.state {
            SeedSourceState::Pending => true,
            SeedSourceState::Ok { .. } => false,
            // Once nodes have found each other, a listed name that does not resolve is treated
            // like a host that is down: container names resolve only while the container runs.
            SeedSourceState::Failed { .. } => source.kind == SeedSourceKind::Provider || !has_peers,
        };
        if sources.iter().any(blocks) {
            return Some(Self::SourceUnavailable);
        }
        // A node that was pointed only at others is meant to join them, and would split the cluster
        // if it bootstrapped while they are down. A member list often omits the node itself, and so
        // does not show that intent. Test:
        // `an_unlisted_node_bootstraps_alone_only_with_a_member_list`.
        let must_be_listed = sources.iter().any(|source| source.kind != SeedSourceKind::MemberList);
        (must_be_listed && !is_listed && !has_peers).then_some(Self::SeedsUnreachable)
    }
}
