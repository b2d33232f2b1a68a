//! Bodies of the routes that list databases, and preview and apply changes to them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::UserRole;
use serde::{Deserialize, Serialize};

use super::confirmation::Consequence;
use super::settings::SettingsJson;

/// The body of `PUT /db/{db}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CreateRequest {
    /// The settings that differ from the node's defaults.
    pub settings: SettingsJson,
    /// The database whose settings are the defaults instead.
    pub like: Option<String>,
    /// Only describe the effect.
    pub dry_run: bool,
}

/// The start of the body of `POST /db/{db}/import`, if that has a file for each of several shards.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImportRequest {
    /// As in [`CreateRequest`].
    pub settings: SettingsJson,
    pub like: Option<String>,
    /// The size of each shard's file. The files follow in the order of these names.
    pub files: BTreeMap<String, u64>,
}

/// The body of `POST /db/{db}/clone`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CloneRequest {
    /// The database to copy.
    pub from: String,
    /// The settings that are to differ from its own.
    #[serde(default)]
    pub settings: SettingsJson,
    /// Take this node's copies, whatever they lack.
    #[serde(default)]
    pub allow_stale: bool,
}

/// The body of `PATCH /db/{db}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigureRequest {
    /// The settings to replace. Shards that are no longer named use the `*` entry.
    pub settings: SettingsJson,
    /// Shards to drop, with their data.
    pub drop_shards: BTreeSet<String>,
    /// The `moves` of a dry run. The request is refused if its effect would now differ.
    pub expect: Option<PlannedChanges>,
    /// Only describe the effect.
    pub dry_run: bool,
}

/// The body of `/db/{db}/owner`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OwnerRequest {
    /// The static owner; `None` for automatic ownership.
    pub server: Option<String>,
    /// Only describe the effect.
    pub dry_run: bool,
}

/// The body of `/db/{db}/copies/{server}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyRequest {
    pub offline: bool,
}

/// A database in the responses of `GET /db` and `GET /db/{db}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DatabaseView {
    pub name: String,
    pub id: String,
    /// The shards, by name.
    pub shards: BTreeMap<String, ShardView>,
    /// The server that will import this database from its previous cluster. Until then the database
    /// has no shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited_from: Option<String>,
    /// Whether it is being imported, and so accepts no requests yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loading: bool,
    /// The caller's role on it.
    pub role: Option<UserRole>,
    /// In `GET /db/{db}` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SettingsJson>,
}

/// One shard of a database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardView {
    /// The server that executes the shard's writes, or the preferred one while none is elected.
    pub owner: Option<String>,
    /// The static owner, whether or not it is up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_owner: Option<String>,
    /// The acting leader while the static owner is down. It accepts updates but not inserts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caretaker: Option<String>,
    /// Status of each copy, by server name.
    pub copies: BTreeMap<String, String>,
    /// Servers that the shard is placed on but that are not cluster members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<String>,
}

/// The effect of an acceptable change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChangePlan {
    /// The changes. Send them with the real request, which is rejected if its effect would differ.
    pub moves: PlannedChanges,
    /// A description of the data lost with each dropped shard.
    pub lost: Vec<String>,
    /// The effects that the real request must confirm.
    #[serde(default)]
    pub consequences: Vec<Consequence>,
}

/// Human-readable lists of changes.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct PlannedChanges {
    /// Changed configuration keys, with old and new values.
    pub settings: Vec<String>,
    /// Shards that are created, dropped, moved or get a new owner.
    pub shards: Vec<String>,
}

impl PlannedChanges {
    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.shards.is_empty()
    }
}
