//! A server's entry in the cluster configuration.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{ConfigVersion, Incarnation, NodeId};

/// Whether a server votes, or only holds copies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Votes, and can be the coordinator or a shard's owner.
    Master,
    /// Replicates data, but never votes or owns a shard.
    Replica,
}

/// Whether a server stays in the cluster while it is down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Registration {
    /// The server stays as `AWAY` and still counts toward quorums.
    Static,
    /// The server is removed when it is unreachable, and quorums shrink.
    Dynamic,
}

/// Whether a server is recorded as running.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ServerStatus {
    /// In contact with the coordinator.
    Online,
    /// Unreachable or stopped, but expected to return.
    Away,
}

/// The reason why a server is unhealthy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ailment {
    /// Its process is paused, or gets too little processor time.
    Process,
    /// It answers its peers late, or loses large packets.
    Network,
    /// Its disk is slow or hangs.
    Storage,
    /// Its process has ended twice within a minute without a shutdown.
    Crashes,
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Process => "its process is paused or starved of CPU",
            Self::Network => "it answers its peers late or not at all",
            Self::Storage => "its disk is slow or hangs",
            Self::Crashes => "its process keeps crashing",
        })
    }
}

/// The verdict that a server is unhealthy. It keeps its votes, but leads only if no other can.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Impairment {
    /// The ailment that was found when the verdict was reached.
    pub ailment: Ailment,
    /// For how long the server must work well before the verdict is lifted.
    pub probation: Duration,
}

/// The network addresses of a server.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// The address for other nodes (default port 2434).
    pub node: SocketAddr,
    /// The address for native clients (default port 2424), if the server listens for them.
    pub client: Option<SocketAddr>,
    /// The HTTP address (default port 2480), unless HTTP is disabled.
    pub http: Option<SocketAddr>,
    /// The DNS name against which clients verify the TLS certificate of those two ports, if it has
    /// one. At most [`Self::NAME_BYTES_MAX`] long, and it need not resolve.
    pub certificate_name: Option<String>,
}

impl Addresses {
    /// The length of the longest DNS name (RFC 1035, section 2.3.4).
    pub const NAME_BYTES_MAX: usize = 253;

    /// The addresses of a server that has no ports for clients.
    #[must_use]
    pub const fn of_node(node: SocketAddr) -> Self {
        Self { node, client: None, http: None, certificate_name: None }
    }

    /// The addresses with the longest encoding.
    #[must_use]
    pub fn longest() -> Self {
        let node = SocketAddr::from(([u16::MAX; 8], u16::MAX));
        let certificate_name = Some("x".repeat(Self::NAME_BYTES_MAX));
        Self { node, client: Some(node), http: Some(node), certificate_name }
    }
}

/// A node's entry in the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Server {
    /// The name, unique in the cluster.
    pub name: String,
    /// Whether the server is a master or a replica.
    pub role: Role,
    /// Whether the server is static or dynamic.
    pub registration: Registration,
    /// Whether the coordinator has last recorded the server as running.
    pub status: ServerStatus,
    /// Set while the server is unhealthy or on probation.
    pub impairment: Option<Impairment>,
    /// The group of servers that may fail together, such as a data centre, as the server was
    /// started with it. For one database, a list in its settings takes precedence: see
    /// `Settings::zone_of`.
    pub zone: Option<String>,
    /// Set by an operator who wants to remove the server. The copies that the cluster has placed on it
    /// move elsewhere, and it gets no others. It remains a member, and serves requests as before.
    pub is_draining: bool,
    /// Set while its disk has no room for further copies, so that new shards avoid it.
    pub is_short_of_space: bool,
    /// The server's network addresses.
    pub addresses: Addresses,
    /// The configuration version in which the server joined.
    pub joined: ConfigVersion,
    /// The last incarnation known to the cluster. It lets a peer that has never met this server
    /// detect an outdated copy of its data directory.
    pub incarnation: Option<Incarnation>,
    /// The servers whose name this one took over, the latest first. Each keeps its votes until another
    /// server takes them over, which may not have happened when a disk is lost for the second time.
    pub replaces: Vec<NodeId>,
}

impl Server {
    /// The most entries in [`Self::replaces`].
    pub(crate) const PREDECESSORS_MAX: usize = 16;

    /// An online, static master that has `joined` in this version, and of which nothing else is
    /// known.
    pub(crate) fn new(name: &str, addresses: Addresses, joined: ConfigVersion) -> Self {
        Self {
            name: name.to_owned(),
            role: Role::Master,
            registration: Registration::Static,
            status: ServerStatus::Online,
            impairment: None,
            zone: None,
            is_draining: false,
            is_short_of_space: false,
            addresses,
            joined,
            incarnation: None,
            replaces: Vec::new(),
        }
    }
}
