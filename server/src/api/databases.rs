//! Bodies of the routes that list databases, and preview and apply changes to them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::db_config_json::DbConfigJson;

/// The body of `/admin/db` and of `/admin/db/preview`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "todo", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum DatabaseRequest {
    Create {
        name: String,
        /// Configuration in OrientDB's JSON format. Defaults to the node's `--db-config`, or else
        /// to a copy on every server and a majority write quorum.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        config: Option<String>,
        /// The database whose configuration is the default instead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        like: Option<String>,
        /// Overrides parts of that configuration.
        #[serde(default, skip_serializing_if = "Placement::is_empty")]
        placement: Placement,
    },
    /// Reconfigure a running database.
    Configure {
        name: String,
        /// The new configuration; omit it to keep the current one. Shards that it does not name use
        /// the `*` entry.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        config: Option<String>,
        /// Shards to drop, with their data.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        drop: BTreeSet<String>,
        /// The changes that `/admin/db/preview` returned. The request is rejected if its effect
        /// would now differ.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shown: Option<PlannedChanges>,
    },
    /// Set or clear a shard's static owner.
    SetOwner {
        name: String,
        /// Shard name. Defaults to `main`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shard: Option<String>,
        /// The static owner; omit it for automatic ownership.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<String>,
    },
    /// Take a copy offline or bring it back online.
    SetOffline {
        name: String,
        /// Shard name. Defaults to `main`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shard: Option<String>,
        /// Name or ID of the server that holds the copy.
        server: String,
        /// `true` for offline, `false` for online.
        offline: bool,
    },
    /// Drop a database on all servers, which archive its files.
    Drop { name: String },
}

/// The settings that decide where a database's copies are, as flags and in a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, clap::Args)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Placement {
    /// Number of copies of each shard, which the cluster places and rebuilds; 0 for one on every
    /// server
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=64))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) copies: Option<u8>,
    /// Zone whose servers own the shards; "" for none
    #[arg(long, value_name = "ZONE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<String>,
}

impl Placement {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Overwrites the settings that it has a value for.
    pub(crate) fn apply_to(&self, copies: &mut Option<u8>, zone: &mut Option<String>) {
        *copies = self.copies.or(*copies).filter(|copies| *copies > 0);
        *zone = self.zone.clone().or(zone.take()).filter(|zone| !zone.is_empty());
    }
}

/// The body of `/admin/db/recover`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecoverRequest {
    pub(crate) name: String,
    /// Shard name. Defaults to `main`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shard: Option<String>,
    /// The server whose copy is kept. Defaults to the one that has applied most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<String>,
    /// The servers that the operator has confirmed to be stopped.
    #[serde(default)]
    pub(crate) stopped: Vec<String>,
}

/// A database in the responses of `GET /db` and `GET /db/{db}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DatabaseView {
    pub(crate) name: String,
    pub(crate) id: String,
    /// The shards, by name.
    pub(crate) shards: BTreeMap<String, ShardView>,
    /// The server that will import this database from its previous cluster. Until then the database
    /// has no shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) awaited_from: Option<String>,
    /// The configuration in OrientDB's JSON format (`GET /db/{db}` only).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) config: Option<DbConfigJson>,
}

/// One shard of a database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ShardView {
    /// The preferred owner, which executes the shard's writes, or the server to which it has yielded
    /// for lack of disk space.
    pub(crate) owner: Option<String>,
    /// The static owner, whether or not it is up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) static_owner: Option<String>,
    /// The acting leader while the static owner is down. It accepts updates but not inserts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) caretaker: Option<String>,
    /// Status of each copy, by server name.
    pub(crate) copies: BTreeMap<String, String>,
    /// Servers that the shard is placed on but that are not cluster members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) awaited: Vec<String>,
}

/// The result of a preview.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub(crate) enum Preview {
    /// The change would be accepted.
    WouldDo(ChangePlan),
    /// The change would be rejected.
    Refused {
        /// Every reason for the rejection.
        errors: Vec<String>,
    },
}

/// The effect of an acceptable change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ChangePlan {
    /// The changes. Send them with the real request, which is rejected if its effect would differ.
    pub(crate) moves: PlannedChanges,
    /// A description of the data lost with each dropped shard.
    pub(crate) lost: Vec<String>,
    /// Other warnings for the operator.
    pub(crate) notes: Vec<String>,
}

/// Human-readable lists of changes.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct PlannedChanges {
    /// Changed configuration keys, with old and new values.
    pub(crate) settings: Vec<String>,
    /// Shards that are created, dropped, moved or get a new owner.
    pub(crate) shards: Vec<String>,
}

impl PlannedChanges {
    /// Whether there are no changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.shards.is_empty()
    }
}
