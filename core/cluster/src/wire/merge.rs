//! Messages for merging two clusters that both hold databases.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::configuration::Configuration;
use crate::ids::{ClusterId, ConfigVersion, DatabaseId, Index, LogId, NodeId};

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
        /// Set only by release 0.3, which gives up its own data for any database with a table or a
        /// row. It is never told that there is one.
        check_rows: bool,
        /// The sender's copies to compare. Needs `ClusterVersion::SAFE_DEFAULTS` on both sides.
        #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
        outlines: Vec<ShardOutline>,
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
            Self::Inspect { names, outlines, .. } => {
                names.len() <= Configuration::DATABASES_MAX
                    && outlines.len() <= Configuration::LOGS_MAX
            }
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
    /// The results for the outlines in the request, as far as they are known yet.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub(crate) comparisons: Vec<Comparison>,
}

/// A description of a copy's content, from which the host can tell whether another copy has all of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Outline {
    /// The last entry that the content includes.
    pub at: Index,
    /// The description, which only the host can read.
    pub digest: Bytes,
}

/// The outline of one of the sender's shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardOutline {
    pub(crate) database: String,
    pub(crate) shard: String,
    pub(crate) log: LogId,
    pub(crate) outline: Outline,
}

/// The answer to a [`ShardOutline`] of `log` up to the entry `at`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub log: LogId,
    pub at: Index,
    /// Whether the responder's shard of that name has all of the outlined content.
    pub is_included: bool,
}

/// Which databases a cluster may archive in order to join one particular other cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MergeMode {
    /// None: automatic archiving is turned off, or this cluster has not looked for the other.
    Disabled,
    /// Only databases that were never written.
    Established,
    /// Also those whose content the other cluster has: a single server that never had other members
    /// met that cluster during start-up.
    Starting {
        /// Whether it has looked for the other cluster. Only release 0.3 has this mode otherwise.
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
