//! Bodies of `/admin/usage` and `/db/{db}/usage`.

use quorate_node::load::Load;
use serde::{Deserialize, Serialize};

/// The size and the load of databases.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UsageReport {
    /// The one that has taken most time first.
    pub shards: Vec<ShardUsage>,
    /// The costliest first. Empty unless the report is about one database.
    pub statements: Vec<StatementUsage>,
    /// The servers that did not respond, and whose requests are therefore missing.
    pub unanswered: Vec<String>,
}

/// The size and the load of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardUsage {
    pub database: String,
    pub shard: String,
    /// The size that counts against the quota. `None` if no copy could be read in time.
    pub used_bytes: Option<u64>,
    pub quota_bytes: Option<u64>,
    #[serde(flatten)]
    pub load: Load,
}

/// The load of all requests that differ only in their literals and parameters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatementUsage {
    pub sql: String,
    #[serde(flatten)]
    pub load: Load,
}
