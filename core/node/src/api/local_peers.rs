//! Client failover between members that run on the same host.
//!
//! A client that found its node through the data directory has only that node's admin token, and
//! client ports on loopback are not in the cluster configuration. Members on one host therefore
//! exchange their loopback client address and a hash of their admin token. Entries are relayed, so
//! a member that restarts learns about one that is down. They never leave the host and are not
//! persisted.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::configuration::{Configuration, TokenHash};
use crate::ids::NodeId;

/// Above this size, the table drops nodes that the configuration does not know.
const PRUNE_ABOVE: usize = 512;

/// How clients on a node's own host reach it and authenticate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocalAccess {
    /// The client port, if it listens on loopback only.
    pub client: Option<SocketAddr>,
    /// The hash of the admin token.
    pub admin_token: TokenHash,
}

/// The [`LocalAccess`] of each member on this host, including this node.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct LocalPeers {
    /// Each entry has the number of the incarnation that issued it. A later incarnation replaces
    /// it.
    entries: BTreeMap<NodeId, (u64, LocalAccess)>,
}

impl LocalPeers {
    pub(crate) fn new(me: NodeId, incarnation: u64, own: Option<LocalAccess>) -> Self {
        Self { entries: own.map(|access| (me, (incarnation, access))).into_iter().collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The loopback client address of `node`.
    #[must_use]
    pub fn client_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.entries.get(&node)?.1.client
    }

    /// Whether `token` is the current admin token of a member. A dynamic member that has stopped
    /// still counts; one that an operator removed or replaced does not.
    #[must_use]
    pub fn accepts(&self, token: TokenHash, config: &Configuration) -> bool {
        self.entries.iter().any(|(node, (issued_in, access))| {
            access.admin_token == token
                && config.last_incarnation(*node).is_some_and(|last| last.number <= *issued_in)
                && !config.expelled.contains_key(node)
                && config.servers.values().all(|server| !server.replaces.contains(node))
        })
    }

    /// Takes the newer entries of `other`. Returns whether anything changed.
    pub(crate) fn merge(&mut self, other: Self, config: Option<&Configuration>) -> bool {
        let before = self.entries.clone();
        for (node, entry) in other.entries {
            if self.entries.get(&node).is_none_or(|known| known.0 < entry.0) {
                self.entries.insert(node, entry);
            }
        }
        if self.entries.len() > PRUNE_ABOVE {
            self.entries
                .retain(|node, _| config.is_some_and(|c| c.last_incarnation(*node).is_some()));
        }
        self.entries != before
    }
}
