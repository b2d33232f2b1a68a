//! The cluster configuration: the replicated state that lists servers and databases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{
    DatabaseMap, HostValue, ImportReservation, Loads, Namesake, Registration, Role, Server,
};
use crate::ids::{ClusterId, ClusterSecret, ConfigVersion, DatabaseId, Incarnation, LogId, NodeId};
use crate::version::ClusterVersion;

/// When an unreachable dynamic server is removed (`autoRemoveOfflineServers`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum AutoRemove {
    /// As soon as it is considered unreachable (0, the default).
    #[default]
    Immediately,
    /// Once the current coordinator has considered it unreachable for this many milliseconds. It is
    /// `AWAY` meanwhile. A new coordinator starts counting again.
    AfterMs(u64),
    /// Never (−1), like a static server.
    Never,
}

/// Cluster-wide defaults, from the database configuration file of the server that bootstrapped the
/// cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Defaults {
    /// `newNodeStrategy`: the registration of a joining server that is not listed in `roles`.
    pub new_node_strategy: Registration,
    /// `servers`: roles by server name; `*` is for all others. A server named here is static.
    pub roles: BTreeMap<String, Role>,
    /// `distributed.autoRemoveOfflineServers`: when an unreachable dynamic server is removed.
    pub auto_remove: AutoRemove,
    /// No database can be created until the cluster has had this many servers at once. In a node's
    /// options, zero stands for a majority of its listed servers.
    pub expect: u32,
}

impl Default for Defaults {
    fn default() -> Self {
        Self {
            new_node_strategy: Registration::Static,
            roles: BTreeMap::from([("*".to_owned(), Role::Master)]),
            auto_remove: AutoRemove::Immediately,
            expect: 0,
        }
    }
}

impl Defaults {
    /// The role of a server that joins under `name`.
    pub(crate) fn role_of(&self, name: &str) -> Role {
        let listed = self.roles.get(name).or_else(|| self.roles.get("*"));
        listed.copied().unwrap_or(Role::Master)
    }

    /// The registration of a server that joins under `name`.
    pub(crate) fn registration_of(&self, name: &str) -> Registration {
        if name != "*" && self.roles.contains_key(name) {
            return Registration::Static;
        }
        self.new_node_strategy
    }
}

/// The state of a merge with another cluster of the same group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Absorption {
    /// This cluster has offered to absorb the other, and cannot dissolve itself meanwhile.
    Offered,
    /// The other cluster has committed its dissolution. The record lets its stragglers follow.
    Done,
    /// This cluster was created from the other by a recovery. The other's servers follow if they
    /// hold no database, and otherwise stop.
    Abandoned,
}

/// The cluster configuration. It changes only through [`crate::configuration::ConfigCommand`]s,
/// applied in log order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Configuration {
    /// The id of the cluster, which a recovery replaces.
    pub cluster: ClusterId,
    /// The id that the cluster had when it was bootstrapped, before any recovery. Shard copies are
    /// stamped with it.
    pub origin: ClusterId,
    /// A random value that only the members know. The host may derive keys from it.
    pub secret: ClusterSecret,
    /// The name of the group to which all of its nodes belong.
    pub group: String,
    /// Increases by one with every change.
    pub version: ConfigVersion,
    /// Says what servers may send and store, and how commands are applied.
    pub cluster_version: ClusterVersion,
    /// Every server, by node id.
    pub servers: BTreeMap<NodeId, Server>,
    /// The defaults for joining servers.
    pub defaults: Defaults,
    /// Whether [`Defaults::expect`] has ever been met; stays true.
    pub expect_met: bool,
    /// The slots used to spread shard ownership: one for each current or former server. A new
    /// server reuses the slot of a removed one. At most [`Configuration::SERVERS_MAX`].
    pub owner_slots: Vec<NodeId>,
    /// The databases, by name; at most `Configuration::DATABASES_MAX`.
    pub databases: DatabaseMap,
    /// The highest log id assigned to a shard. Ids are never reused.
    pub last_log: LogId,
    /// Clusters that dissolve, or have dissolved, into this one; at most
    /// `Configuration::ABSORBED_MAX`.
    pub absorbed: BTreeMap<ClusterId, Absorption>,
    /// Servers that an operator removed, with the version of the removal, until they rejoin. The
    /// newest `Configuration::EXPELLED_MAX` are kept.
    pub expelled: BTreeMap<NodeId, ConfigVersion>,
    /// The removal version and last incarnation of each former server, until it rejoins. This lets
    /// any member detect an outdated copy of that server's data directory, which may lack
    /// acknowledged entries. The newest `Configuration::DEPARTED_MAX` are kept.
    pub departed: BTreeMap<NodeId, (ConfigVersion, Incarnation)>,
    /// Import reservations by source cluster, until the importer joins. Every key is also in
    /// `absorbed`.
    pub reservations: BTreeMap<ClusterId, ImportReservation>,
    /// Set once this cluster has dissolved. No further command is accepted.
    pub dissolved_into: Option<Dissolved>,
    /// The names of the servers that an operator prefers as the tie-breaker of every log, best
    /// first. A name stays while its server is not a member.
    pub tie_breakers: Vec<String>,
    /// The cluster that this one has replaced in a recovery.
    pub predecessor: Option<Predecessor>,
    /// The host's own part, such as its users. `None` until its [rules](super::HostRules) set it.
    pub host_state: Option<HostValue>,
    /// The nodes that have run beside a server of their name, and so may not replace it. Empty before
    /// [`ClusterVersion::SAFE_DEFAULTS`].
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub namesakes: BTreeMap<NodeId, Namesake>,
    /// The databases that have no content yet. Empty before [`ClusterVersion::SAFE_DEFAULTS`].
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub loads: Loads,
}

/// The point at which a recovery has replaced a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Predecessor {
    /// The id that this cluster had before.
    pub cluster: ClusterId,
    /// The last version that means the same in both clusters.
    pub version: ConfigVersion,
    /// The last log id that means the same in both clusters.
    pub last_log: LogId,
    /// The survivors that had lost records. They may vote again, because all their logs were closed.
    pub damaged: BTreeSet<NodeId>,
}

/// The cluster that the members of a dissolved cluster join.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dissolved {
    /// The cluster to join.
    pub into: ClusterId,
    /// The addresses of up to 16 of its servers, at the time of the dissolution.
    pub addresses: Vec<SocketAddr>,
    /// Whether this cluster's only server imports its databases there.
    pub imports_databases: bool,
    /// The databases that this server archives instead, because the other cluster's replace them.
    pub archived: BTreeSet<DatabaseId>,
}

impl Configuration {
    /// The last recorded incarnation of a current or former server.
    #[must_use]
    pub fn last_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        match self.servers.get(&node) {
            Some(server) => server.incarnation,
            None => self.departed.get(&node).map(|(_, incarnation)| *incarnation),
        }
    }

    /// How many absorbed clusters are remembered.
    pub(crate) const ABSORBED_MAX: usize = 64;
    /// How many servers removed by an operator are remembered.
    pub(crate) const EXPELLED_MAX: usize = 64;
    /// How many incarnations of former servers are remembered.
    pub(crate) const DEPARTED_MAX: usize = 256;
    /// The maximum number of servers. The full mesh and the quorums are designed for this size.
    pub const SERVERS_MAX: usize = 64;
    /// The maximum number of databases.
    pub const DATABASES_MAX: usize = 10_000;
    /// The maximum number of shards per database.
    pub const SHARDS_MAX: usize = 256;
    /// The maximum number of shards in the cluster. Each is a Raft log on every server that holds
    /// it.
    pub const LOGS_MAX: usize = 16_384;
    /// The maximum encoded size, in bytes, to which commands may grow the configuration. It is sent
    /// as a Raft snapshot in a single packet ([`crate::wire::PACKET_BYTES_MAX`]). The margin covers
    /// the rest of the packet and the small growth from commands that are not checked.
    pub const BYTES_MAX: usize = 6 * 1024 * 1024;

    /// The encoded size on the wire and on disk, in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let rest = Self { databases: DatabaseMap::default(), ..self.clone() };
        quorate_codec::encoded_len(&rest) + self.databases.encoded_growth()
    }

    /// A checksum of the content, which is the same in every release. The time that it takes does not
    /// depend on the number of databases.
    pub(crate) fn checksum(&self) -> u32 {
        let rest = Self { databases: DatabaseMap::default(), ..self.clone() };
        crc32c::crc32c(&quorate_codec::encode(&rest)).wrapping_add(self.databases.checksum())
    }

    /// Looks up a server by name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<(NodeId, &Server)> {
        self.servers.iter().find(|(_, s)| s.name == name).map(|(id, s)| (*id, s))
    }

    /// The server that an operator means by `text`: a name, the [short id](NodeId::short) of exactly one
    /// server, or a full id. The last need not be that of a member.
    #[must_use]
    pub fn identify(&self, text: &str) -> Option<NodeId> {
        let mut by_short_id = self.servers.keys().copied().filter(|id| id.short() == text);
        match (self.by_name(text), by_short_id.next(), by_short_id.next()) {
            (Some((id, _)), ..) | (None, Some(id), None) => Some(id),
            _ => NodeId::parse(text),
        }
    }

    /// The servers that vote in the configuration log.
    pub fn masters(&self) -> impl Iterator<Item = (NodeId, &Server)> {
        self.servers.iter().filter(|(_, s)| s.role == Role::Master).map(|(id, s)| (*id, s))
    }

    /// The server's name, or its short id if it is not in the configuration.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        self.servers.get(&node).map_or_else(|| node.short(), |s| s.name.clone())
    }
}
