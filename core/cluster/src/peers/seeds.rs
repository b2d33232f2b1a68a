//! Sources of seed addresses, and when their state forbids bootstrapping a cluster.
//!
//! Finding no cluster proves nothing while discovery does not work. Joining a cluster that was
//! found anyway, and everything a member does, never depends on the sources.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::dialer::Dialer;
use crate::View;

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
    /// The node reaches no majority of the listed servers, so the others may bootstrap a cluster too.
    MajorityUnreachable,
}

/// How many of the [listed servers](crate::ClusterOptions::listed_servers) a new node reaches.
///
/// Unless an operator has said how many servers to expect, a cluster needs a majority of these before
/// it gets a database. Of servers that list each other, only one group can be that.
/// Test: `listed_servers_bootstrap_only_with_a_majority`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RollCall {
    /// The distinct nodes that have answered, and this one whether or not it is listed.
    present: usize,
    absent: usize,
}

impl RollCall {
    /// `None` if there is no list, or an explicit number of servers to expect.
    pub(crate) fn take(cx: &View, dialer: &Dialer) -> Option<Self> {
        if cx.options.defaults.expect > 0 || cx.options.listed_servers.is_empty() {
            return None;
        }
        let peers = cx.links.peers();
        let (mut present, mut absent) = (BTreeSet::from([cx.id()]), 0);
        for addresses in &cx.options.listed_servers {
            if addresses.iter().any(|address| dialer.leads_to_self(cx, *address)) {
                continue;
            }
            let is_at = |node| move |address: &SocketAddr| dialer.leads_to(cx, *address, node);
            match peers.keys().find(|node| addresses.iter().any(is_at(**node))) {
                Some(node) => _ = present.insert(*node),
                None => absent += 1,
            }
        }
        Some(Self { present: present.len(), absent })
    }

    pub(crate) fn has_majority(self) -> bool {
        self.present > self.absent
    }

    /// The number of servers that are a majority.
    pub(crate) fn majority(self) -> u32 {
        u32::try_from((self.present + self.absent) / 2 + 1).unwrap_or(u32::MAX)
    }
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
