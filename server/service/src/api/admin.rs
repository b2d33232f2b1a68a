//! Bodies of the routes that change servers, merge clusters and stop a node.

use quorate_node::configuration::{AllowedOrigins, Credentials, Registration, Role};
use serde::{Deserialize, Serialize};

use super::databases::ChangePlan;

/// The body of `/admin/servers/{server}/drain`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    pub draining: bool,
}

/// The body of `/admin/servers/{server}/role`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleRequest {
    pub role: Role,
}

/// The body of `/admin/servers/{server}/registration`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegistrationRequest {
    pub registration: Registration,
}

/// The response to a change of the cluster configuration that was committed, or to a dry run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Change {
    /// The resulting version of the cluster configuration.
    pub version: u64,
    /// Reachable servers on which the result was not yet usable when the wait timed out.
    pub pending: Vec<String>,
    /// Effects that may be unintended.
    pub warnings: Vec<String>,
    /// For a dry run: what would change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<ChangePlan>,
}

impl Change {
    pub fn with_warnings(mut self, added: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(added);
        self
    }
}

/// The body of `/admin/stop`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StopRequest {
    /// Stop even if that ends a quorum.
    pub force: bool,
}

/// The response of `/admin/stop`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StopResponse {
    /// Whether the cluster recorded a graceful departure.
    pub graceful: bool,
    pub reason: String,
    /// The consequences of the server's absence.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The body of `/admin/tie-breakers`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TieBreakerRequest {
    /// The names of masters, best first. Empty for an automatic choice.
    pub servers: Vec<String>,
}

/// The body of `/admin/allowed-origins`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OriginsRequest {
    pub origins: AllowedOrigins,
}

/// The body of `/admin/restoration`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorationRequest {
    /// The id of the cluster that wrote the backup, as 32 hexadecimal digits.
    pub source: String,
    /// The time that is restored, in Unix microseconds.
    pub at_micros: Option<u64>,
}

/// The body of `/admin/restoration/finish`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FinishRequest {
    pub restoration: RestorationRequest,
    /// Those of the backup's newest manifest.
    pub credentials: Credentials,
}

/// The body of `/admin/merge`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MergeRequest {
    /// The id of the cluster that remains, as 32 hexadecimal digits.
    pub into: String,
}

/// An element of the response to `GET /admin/archives`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ArchiveView {
    /// `DB`, or `DB/SHARD` for a shard other than the main one.
    pub database: String,
    /// The path of the SQLite file on the server.
    pub file: String,
    /// The command that replaces the cluster's content with the archive.
    pub restore: String,
}
