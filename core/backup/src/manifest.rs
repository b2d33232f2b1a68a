//! The part of the cluster configuration that is needed to rebuild a cluster from its backup.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Timeline, Uptime};
use quorate_configuration::{
    AllowedOrigins, Configuration, Credentials, DatabaseRules, HostState, RecipientKeys, Role,
};
use quorate_raft::ids::{ClusterId, ConfigVersion, LogId};
use quorate_raft::time::WallTime;
use quorate_raft::version::ClusterVersion;

/// Identifies a manifest within the backup of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ManifestName {
    /// A version of the cluster configuration that has this content.
    pub version: ConfigVersion,
    /// When the coordinator saw that version, in the uptime of the cluster's backup.
    pub uptime: Uptime,
    /// The same moment by the wall clocks.
    pub time: WallTime,
}

impl ManifestName {
    /// The manifest among `names` that was current at `time`, or the newest one without a time.
    #[must_use]
    pub fn current_at(names: &BTreeSet<Self>, time: Option<WallTime>) -> Option<Self> {
        names.iter().rfind(|name| time.is_none_or(|time| name.time <= time)).copied()
    }
}

/// The databases, servers and credentials of a cluster at one time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The ID of the cluster that the manifest describes.
    pub cluster: ClusterId,
    /// The cluster version that was in effect.
    pub cluster_version: ClusterVersion,
    /// The name of the group that the cluster's nodes belong to.
    pub group: String,
    /// The cluster from whose backup this one was last rebuilt. See
    /// [`HostState::restored_from`].
    pub restored_from: Option<ClusterId>,
    /// The role of each server, by name.
    pub servers: BTreeMap<String, Role>,
    /// The servers that an operator prefers as the tie-breaker, best first. See
    /// [`Configuration::tie_breakers`].
    pub tie_breakers: Vec<String>,
    /// The databases, by name.
    pub databases: BTreeMap<String, DatabaseManifest>,
    /// The users and the keys of signed tokens.
    pub credentials: Credentials,
    /// The keys to which the backup is encrypted.
    pub recipients: RecipientKeys,
    /// The web pages that may use the HTTP API. See [`HostState::allowed_origins`].
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub allowed_origins: AllowedOrigins,
}

/// A database in a [`Manifest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DatabaseManifest {
    /// Its settings and the placement of its shards.
    pub rules: DatabaseRules,
    /// The log of each shard, by name.
    pub logs: BTreeMap<String, LogId>,
}

impl Manifest {
    /// The manifest of `config`.
    #[must_use]
    pub fn of(config: &Configuration) -> Self {
        let loaded = config.databases.iter().filter(|(name, _)| !config.loads.contains(name));
        let databases = loaded.map(|(name, database)| {
            let logs = database.shards.iter().map(|(name, shard)| (name.clone(), shard.log));
            let rules = DatabaseRules::of(database);
            (name.clone(), DatabaseManifest { rules, logs: logs.collect() })
        });
        let servers = config.servers.values().map(|server| (server.name.clone(), server.role));
        Self {
            cluster: config.cluster,
            cluster_version: config.cluster_version,
            group: config.group.clone(),
            restored_from: HostState::of(config).restored_from,
            servers: servers.collect(),
            tie_breakers: config.tie_breakers.clone(),
            databases: databases.collect(),
            credentials: Credentials::of(config),
            recipients: HostState::of(config).backup_recipients.keys.clone(),
            allowed_origins: HostState::of(config).allowed_origins.clone(),
        }
    }

    /// The timelines of all shards, sorted by database and shard.
    pub fn timelines(&self) -> impl Iterator<Item = Timeline> {
        self.databases.iter().flat_map(|(database, manifest)| {
            manifest.logs.iter().map(|(shard, log)| Timeline {
                database: database.clone(),
                shard: shard.clone(),
                cluster: self.cluster,
                log: *log,
            })
        })
    }
}
