//! Bodies of the routes that change servers, merge clusters and stop a node.

use quorate_core::configuration::{AllowedOrigins, Credentials, Registration, Role};
use serde::{Deserialize, Serialize};

use super::databases::ChangePlan;

/// The body of `/admin/servers/{server}/drain`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DrainRequest {
    pub(crate) draining: bool,
}

/// The body of `/admin/servers/{server}/role`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RoleRequest {
    pub(crate) role: Role,
}

/// The body of `/admin/servers/{server}/registration`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RegistrationRequest {
    pub(crate) registration: Registration,
}

/// The response to a change of the cluster configuration that was committed, or to a dry run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Change {
    /// The resulting version of the cluster configuration.
    pub(crate) version: u64,
    /// Reachable servers on which the result was not yet usable when the wait timed out.
    pub(crate) pending: Vec<String>,
    /// Effects that may be unintended.
    pub(crate) warnings: Vec<String>,
    /// For a dry run: what would change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) plan: Option<ChangePlan>,
}

impl Change {
    pub(crate) fn with_warnings(mut self, added: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(added);
        self
    }
}

/// The body of `/admin/stop`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StopRequest {
    /// Stop even if that ends a quorum.
    pub(crate) force: bool,
}

/// The response of `/admin/stop`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StopResponse {
    /// Whether the cluster recorded a graceful departure.
    pub(crate) graceful: bool,
    pub(crate) reason: String,
    /// The consequences of the server's absence.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
}

/// The body of `/admin/tie-breakers`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TieBreakerRequest {
    /// The names of masters, best first. Empty for an automatic choice.
    pub(crate) servers: Vec<String>,
}

/// The body of `/admin/allowed-origins`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OriginsRequest {
    pub(crate) origins: AllowedOrigins,
}

/// The body of `/admin/restoration`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestorationRequest {
    /// The id of the cluster that wrote the backup, as 32 hexadecimal digits.
    pub(crate) source: String,
    /// The time that is restored, in Unix microseconds.
    pub(crate) at_micros: Option<u64>,
}

/// The body of `/admin/restoration/finish`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FinishRequest {
    pub(crate) restoration: RestorationRequest,
    /// Those of the backup's newest manifest.
    pub(crate) credentials: Credentials,
}

/// The body of `/admin/merge`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MergeRequest {
    /// The id of the cluster that remains, as 32 hexadecimal digits.
    pub(crate) into: String,
}

/// An element of the response to `GET /admin/archives`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ArchiveView {
    /// `DB`, or `DB/SHARD` for a shard other than the main one.
    pub(crate) database: String,
    /// The path of the SQLite file on the server.
    pub(crate) file: String,
    /// The command that replaces the cluster's content with the archive.
    pub(crate) restore: String,
}
