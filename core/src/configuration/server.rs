//! A server's entry in the cluster configuration.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::ids::{ConfigVersion, NodeId, Start};

/// What a server does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Votes, may coordinate and own.
    Master,
    /// Receives everything, counts in no quorum, owns nothing.
    Replica,
}

/// Whether a server is awaited when it is gone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Registration {
    /// Kept in the configuration as `AWAY`, still counted, awaited.
    Static,
    /// Removed from the configuration when unreachable; the quorum shrinks.
    Dynamic,
}

/// Whether a server is believed to be there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ServerStatus {
    /// In contact with the coordinator.
    Online,
    /// Unreachable or stopped, and awaited.
    Away,
}

/// Where a server is reached.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// By other nodes (default port 2434).
    pub node: SocketAddr,
    /// By clients (default port 2424), once it listens for them.
    pub client: Option<SocketAddr>,
    /// By HTTP (default port 2480), unless switched off.
    pub http: Option<SocketAddr>,
}

/// A node's entry in the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Server {
    /// Unique in the cluster.
    pub name: String,
    /// Master or replica.
    pub role: Role,
    /// Static or dynamic.
    pub registration: Registration,
    /// There or awaited.
    pub status: ServerStatus,
    /// Where it is.
    pub addresses: Addresses,
    /// The configuration version that it joined with: the smaller, the longer a member.
    pub joined: ConfigVersion,
    /// Its last start that the cluster knows of. Whoever learns the configuration knows it too, so
    /// that a server which has never met this one finds out an old copy of its directory.
    pub start: Option<Start>,
    /// The server whose name it took over, until the membership of the log has followed.
    pub replaces: Option<NodeId>,
}
