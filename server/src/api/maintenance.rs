//! Bodies of the routes that sync, verify and restore a database's copies.

use std::collections::BTreeMap;

use quorate_core::SyncMethod;
use quorate_core::node::StuckShard;
use serde::{Deserialize, Serialize};

/// The body of `/sync`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SyncBody {
    /// Do a full sync even if replaying the log would be enough.
    #[serde(default)]
    pub(crate) full: bool,
    /// With `full`: replace the copy even if it is online and up to date.
    #[serde(default)]
    pub(crate) force: bool,
}

/// How the sync of one shard was started.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct SyncStarted {
    pub(crate) shard: String,
    /// The kind of sync, or the reason there is none.
    #[serde(flatten)]
    pub(crate) start: SyncMethod,
}

/// The optional body of `/verify`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyBody {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) timeout_ms: Option<u64>,
}

/// The result of comparing a shard's copies.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub(crate) shard: String,
    /// Whether every copy responded with the same hash.
    pub(crate) equal: bool,
    /// The copies, by server name.
    pub(crate) copies: BTreeMap<String, CopyView>,
}

/// The result for one copy.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct CopyView {
    /// The server's role in this database: `master` or `replica`.
    pub(crate) role: String,
    /// The copy's status in the cluster configuration.
    pub(crate) status: String,
    /// The log index at which the copy was hashed.
    pub(crate) lsn: Option<u64>,
    /// The content hash in hexadecimal.
    pub(crate) hash: Option<String>,
    /// `equal`, `DIFFERENT`, or `no answer` followed by the reason.
    pub(crate) verdict: String,
    /// The other servers whose copies have the same content at the same position.
    pub(crate) agrees_with: Vec<String>,
    /// Whether the copy is being archived and replaced as a result of this comparison.
    pub(crate) outvoted: bool,
    /// Whether the copy is out of use because no majority decides between the copies.
    pub(crate) disputed: bool,
}

/// The response to a successful restore.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreResponse {
    pub(crate) shard: String,
    /// Index of the log entry at which the restore took effect.
    pub(crate) lsn: u64,
    /// Size of the uploaded file.
    pub(crate) bytes: u64,
    /// Set if the shard was stuck: the entries between its `applied` and `lsn` were discarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovered_from: Option<StuckShard>,
    /// Reachable servers on which the result was not yet usable when the wait timed out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pending: Vec<String>,
    /// For an import: effects of its settings that may be unintended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}
