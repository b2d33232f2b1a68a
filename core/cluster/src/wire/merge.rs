//! Messages for merging two clusters that both hold databases.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::configuration::Configuration;
use crate::ids::{ClusterId, ConfigVersion, DatabaseId, NodeId};

/// The payload of [`super::Packet::Merge`]. Senders retry, so any message may be ignored.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeMessage {
    /// Requests a [`ClusterSummary`] from a member of another cluster.
    Inspect {
        /// Repeated in the response.
        id: u64,
        /// The databases to describe, matched without regard to case.
        names: Vec<String>,
        /// Whether to distinguish [`Content::Rows`] from [`Content::Written`], which reads files.
        check_rows: bool,
    },
    /// The responder's description of its own cluster, for the `Inspect` with this `id`.
    Summary { id: u64, summary: ClusterSummary },
    /// Asks another cluster's coordinator to delete records that prevent a merge: that the sender's
    /// cluster has ended, or that the sender is still one of its servers. `version` is that of the
    /// receiver's configuration, which a delayed message no longer matches.
    Readmit { version: ConfigVersion },
    /// Asks the sender's own coordinator to transfer leadership, so that the sender can run a
    /// merge.
    RequestLeadership,
}

impl MergeMessage {
    pub(super) fn is_within_bounds(&self) -> bool {
        match self {
            Self::Inspect { names, .. } => names.len() <= Configuration::DATABASES_MAX,
            Self::Summary { summary, .. } => {
                summary.databases.len() <= Configuration::DATABASES_MAX
                    && summary.servers.len() <= Configuration::SERVERS_MAX
            }
            Self::Readmit { .. } | Self::RequestLeadership => true,
        }
    }
}

/// The facts about one cluster that decide whether it gives way to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSummary {
    /// The id of the responder's cluster.
    pub cluster: ClusterId,
    /// The configuration version described.
    pub version: ConfigVersion,
    /// Id, name and node address of each server.
    pub servers: Vec<(NodeId, String, SocketAddr)>,
    /// Which databases this cluster may archive in favour of the other's.
    pub(crate) mode: MergeMode,
    /// The databases that the request has named, as far as they exist.
    pub(crate) databases: Vec<DatabaseSummary>,
}

/// Which databases a cluster may archive in order to join one particular other cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MergeMode {
    /// None: automatic archiving is turned off.
    Disabled,
    /// Only databases that were never written.
    Established,
    /// Written ones too: a single server that never had other members met the other cluster during
    /// start-up.
    Starting {
        /// Whether a join target is a server of the other cluster.
        targeted: bool,
    },
    /// Any: an operator has requested the merge.
    Requested,
}

/// One database in a [`ClusterSummary`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DatabaseSummary {
    /// The name, as the responder spells it.
    pub name: String,
    /// The id, which differs if the database is dropped and recreated.
    pub id: DatabaseId,
    /// The content of the responder's copies.
    pub content: Content,
    /// Whether the responder already held the database when its process started.
    pub predates_start: bool,
}

/// How much a shard holds. The content of a database is the maximum over its shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Content {
    /// No write was ever committed.
    NeverWritten,
    /// Entries were committed, such as a session or a setting, but there is no user table.
    NoTables,
    /// A write was committed; user rows were not found or not looked for.
    Written,
    /// The responder has no usable copy.
    Unknown,
    /// A user table has at least one row.
    Rows,
}
