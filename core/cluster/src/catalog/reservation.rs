//! The databases that a single-server cluster has reserved for import. See the `import` module.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::configuration::{DatabaseRules, HostValue};
use crate::ids::{DatabaseId, LogId, NodeId};

/// Orders the reservation requests of one cluster: the coordinator's term, then its request id.
pub(crate) type ReservationOrder = (u64, u64);

/// A database to be imported.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImportedDatabase {
    /// The name, which is the same in both clusters.
    pub name: String,
    /// The id in the source cluster.
    pub source_id: DatabaseId,
    /// The new id in the target cluster.
    pub id: DatabaseId,
    /// The settings and shard rules.
    pub rules: DatabaseRules,
    /// The log of each shard in the source cluster.
    pub logs: BTreeMap<String, LogId>,
}

/// The database names and capacity that a cluster reserves for an importing server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImportReservation {
    /// The importer's id in the source cluster.
    pub importer: NodeId,
    /// The importer's server name.
    pub name: String,
    /// The request that made this reservation.
    pub attempt: ReservationOrder,
    /// The databases, sorted by name, without any that an operator has dropped since.
    pub databases: Vec<ImportedDatabase>,
    /// The host's [restrictions](crate::configuration::HostRules::restrictions) in the source cluster.
    pub restrictions: Option<HostValue>,
}

impl ImportReservation {
    /// Whether a database of this name is reserved, ignoring case.
    pub(crate) fn contains_database(&self, name: &str) -> bool {
        self.databases.iter().any(|database| database.name.eq_ignore_ascii_case(name))
    }

    pub(crate) fn log_count(&self) -> usize {
        self.databases.iter().map(|database| database.logs.len()).sum()
    }
}
