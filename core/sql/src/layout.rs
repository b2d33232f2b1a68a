//! The cluster layout: the client's view of servers, shards and owners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use quorate_raft::ids::{ClusterId, ConfigVersion, DatabaseId, LogId, NodeId, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::shards::{CopyStatus, MAIN};
use quorate_raft::version::ClusterVersion;
use serde::{Deserialize, Serialize};

/// A cluster's servers and the placement of its shards, as sent to clients. Contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Layout {
    /// The cluster's ID; `None` until a layout has been received.
    pub cluster: Option<ClusterId>,
    /// Version of the cluster configuration that this layout was derived from.
    pub version: ConfigVersion,
    /// All servers, sorted by name.
    pub servers: Vec<LayoutServer>,
    /// All shards, sorted by database and name.
    pub shards: Vec<LayoutShard>,
    /// Whether the server that has sent this layout is impaired and still slow, or is cut off from its
    /// peers. Its configuration may not show that. Never set in a merged layout.
    pub is_sender_impaired: bool,
    /// The version that all servers understand. `None` stands for the first, whose clients do not get this field.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub cluster_version: Option<ClusterVersion>,
}

/// A server in a [`Layout`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LayoutServer {
    /// The server's node ID.
    pub node: NodeId,
    /// The server's name in the cluster configuration.
    pub name: String,
    /// The server's client address, if it accepts clients.
    pub address: Option<SocketAddr>,
    /// Its HTTP address, if other hosts can reach that.
    pub http: Option<SocketAddr>,
    /// The DNS name against which to verify its TLS certificate, if that has one.
    pub certificate_name: Option<String>,
    /// The data centres that list the server.
    pub data_centers: Vec<String>,
    /// Whether the cluster configuration marks the server as online.
    pub is_online: bool,
    /// Whether the cluster has found it unhealthy. Clients use another server if they can.
    pub is_impaired: bool,
}

/// A shard in a [`Layout`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LayoutShard {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// Database ID, which distinguishes databases that have had the same name.
    pub id: DatabaseId,
    /// The name of the shard within its database.
    pub name: String,
    /// The shard's Raft log.
    pub log: LogId,
    /// The last known owner.
    pub owner: Option<NodeId>,
    /// The Raft term in which `owner` leads.
    pub term: Term,
    /// Whether default reads are linearizable, because `readQuorum` is above 1.
    pub is_linearizable: bool,
    /// The servers that hold a copy, and each copy's status.
    pub copies: Vec<(NodeId, CopyStatus)>,
}

/// The difference between a server's layout and the last one that it sent on the connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LayoutChanges {
    /// The databases that were created, changed or dropped.
    pub databases: BTreeSet<String>,
    /// The new layout, with the shards of only those databases.
    pub layout: Layout,
}

impl Layout {
    /// The changes from `older` to this layout.
    #[must_use]
    pub fn changes_since(&self, older: &Self) -> LayoutChanges {
        let missing_in = |other: &Self, shard: &LayoutShard| {
            other.shard(&shard.database, Some(&shard.name)) != Some(shard)
        };
        let new = self.shards.iter().filter(|shard| missing_in(older, shard));
        let old = older.shards.iter().filter(|shard| missing_in(self, shard));
        let databases: BTreeSet<String> = new.chain(old).map(|it| it.database.clone()).collect();
        let shards = self.shards.iter().filter(|it| databases.contains(&it.database));
        let layout =
            Self { servers: self.servers.clone(), shards: shards.cloned().collect(), ..*self };
        LayoutChanges { databases, layout }
    }

    /// The layout that results from `changes` to this one.
    #[must_use]
    pub fn with_changes(self, changes: LayoutChanges) -> Self {
        let LayoutChanges { databases, mut layout } = changes;
        let unchanged = self.shards.into_iter().filter(|it| !databases.contains(&it.database));
        layout.shards.extend(unchanged);
        // The stable sort merges the two sorted runs in linear time.
        layout.shards.sort_by(|a, b| (&a.database, &a.name).cmp(&(&b.database, &b.name)));
        layout
    }

    /// Merges a layout received from a server, and returns whether anything changed.
    ///
    /// The higher configuration version wins, and for each shard the owner with the higher term. A
    /// late message from a lagging server therefore cannot move the layout backwards.
    pub fn merge(&mut self, mut received: Self) -> bool {
        received.is_sender_impaired = false;
        if received.cluster.is_none() {
            return false;
        }
        if received.cluster != self.cluster {
            *self = received;
            return true;
        }
        let before = self.clone();
        let older = received.version < self.version;
        sometimes!(older, OlderLayout);
        let (mut newest, other) =
            if older { (std::mem::take(self), received) } else { (received, std::mem::take(self)) };
        let by_log: BTreeMap<LogId, &LayoutShard> =
            other.shards.iter().map(|known| (known.log, known)).collect();
        for shard in &mut newest.shards {
            let known = by_log.get(&shard.log);
            if let Some(known) = known.filter(|known| known.term > shard.term) {
                (shard.owner, shard.term) = (known.owner, known.term);
            }
        }
        *self = newest;
        *self != before
    }

    /// Looks up a shard by database and name; `None` selects the main shard.
    #[must_use]
    pub fn shard(&self, database: &str, shard: Option<&str>) -> Option<&LayoutShard> {
        let shard = shard.unwrap_or(MAIN);
        let found =
            self.shards.binary_search_by_key(&(database, shard), |s| (&s.database, &s.name));
        self.shards.get(found.ok()?)
    }

    /// The names of all databases.
    pub(crate) fn databases(&self) -> BTreeSet<&str> {
        self.shards.iter().map(|shard| shard.database.as_str()).collect()
    }

    /// Returns the server's name, or its abbreviated ID if it is no longer a member.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.server(node).map_or_else(|| node.short(), |server| server.name.clone())
    }

    /// The name in the certificate of the server whose client port is at `address`.
    #[must_use]
    pub fn certificate_name_at(&self, address: SocketAddr) -> Option<&str> {
        let mut servers = self.servers.iter();
        servers.find(|server| server.address == Some(address))?.certificate_name.as_deref()
    }

    /// Looks up a server by node ID.
    #[must_use]
    pub fn server(&self, node: NodeId) -> Option<&LayoutServer> {
        self.servers.iter().find(|server| server.node == node)
    }
}
