//! Bodies of the routes that sync, verify and restore a database's copies.

use std::collections::BTreeMap;

use quorate_node::StuckShard;
use quorate_node::SyncMethod;
use serde::{Deserialize, Serialize};

/// The body of `/sync`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncBody {
    /// Do a full sync even if replaying the log would be enough.
    #[serde(default)]
    pub full: bool,
    /// With `full`: replace the copy even if it is online and up to date.
    #[serde(default)]
    pub force: bool,
}

/// How the sync of one shard was started.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SyncStarted {
    pub shard: String,
    /// The kind of sync, or the reason there is none.
    #[serde(flatten)]
    pub start: SyncMethod,
}

/// The optional body of `/verify`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyBody {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// The result of comparing a shard's copies.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Comparison {
    pub shard: String,
    /// Whether every copy responded with the same hash.
    pub equal: bool,
    /// The copies, by server name.
    pub copies: BTreeMap<String, CopyView>,
}

/// The result for one copy.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CopyView {
    /// The server's role in this database: `master` or `replica`.
    pub role: String,
    /// The copy's status in the cluster configuration.
    pub status: String,
    /// The log index at which the copy was hashed.
    pub lsn: Option<u64>,
    /// The content hash in hexadecimal.
    pub hash: Option<String>,
    /// `equal`, `DIFFERENT`, or `no answer` followed by the reason.
    pub verdict: String,
    /// The other servers whose copies have the same content at the same position.
    pub agrees_with: Vec<String>,
    /// Whether the copy is being archived and replaced as a result of this comparison.
    pub outvoted: bool,
    /// Whether the copy is out of use because no majority decides between the copies.
    pub disputed: bool,
}

/// The response to a successful restore.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RestoreResponse {
    pub shard: String,
    /// Index of the log entry at which the restore took effect.
    pub lsn: u64,
    /// Size of the uploaded file.
    pub bytes: u64,
    /// Set if the shard was stuck: the entries between its `applied` and `lsn` were discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<StuckShard>,
    /// Reachable servers on which the result was not yet usable when the wait timed out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<String>,
    /// For an import: effects of its settings that may be unintended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
