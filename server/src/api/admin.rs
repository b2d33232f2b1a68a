//! Bodies of the routes that change servers, merge clusters and stop a node.

use quorate_core::configuration::Credentials;
use serde::{Deserialize, Serialize};

/// The body of `/admin/server`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChangeRequest {
    /// Server name or ID.
    pub(crate) server: String,
    pub(crate) todo: ServerAction,
}

/// An action on a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ServerAction {
    /// Remove it from the cluster.
    Remove,
    /// Move its copies elsewhere, and then remove it.
    Leave,
    SetMaster,
    SetReplica,
    /// Keep it as a member while it is down.
    SetStatic,
    /// Remove it when it goes down.
    SetDynamic,
}

/// The outcome of a configuration change. Always sent with status 200.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub(crate) enum ChangeResponse {
    /// Committed.
    Done {
        /// The new version of the cluster configuration.
        version: u64,
        /// Reachable servers on which the result was not yet usable when the wait timed out.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pending: Vec<String>,
        /// Parts of the request that were ignored, and effects that may be unintended.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<String>,
    },
    /// The change was rejected.
    Refused { error: String },
    /// No quorum is available. Nothing was changed.
    NoQuorum {
        /// The error message, which names the missing servers.
        error: String,
    },
    /// The change may or may not have been committed.
    OutcomeUnknown { error: String },
}

impl ChangeResponse {
    /// A committed change without warnings.
    pub(crate) fn done(version: u64, pending: Vec<String>) -> Self {
        Self::Done { version, pending, warnings: Vec::new() }
    }

    /// Adds warnings if the change was committed.
    pub(crate) fn with_warnings(mut self, added: impl IntoIterator<Item = String>) -> Self {
        if let Self::Done { warnings, .. } = &mut self {
            warnings.extend(added);
        }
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
    pub(crate) in_good_order: bool,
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

/// The body of `/admin/restoration`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestorationRequest {
    /// The id of the cluster that wrote the backup, as 32 hexadecimal digits.
    pub(crate) source: String,
    /// The time that is restored, in Unix microseconds.
    pub(crate) at_micros: Option<u64>,
    /// If present, the restoration is finished with these. Otherwise it begins.
    pub(crate) finish: Option<Credentials>,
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
