//! The settings that a node is started with.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};

use quorate_cluster::ClusterOptions;

use super::limits::NodeLimits;
use super::local_peers::LocalAccess;
use crate::backup::BackupSettings;
use crate::budget::MemoryBudget;
use crate::configuration::RecipientKeys;
use crate::engine::SqliteVersion;
use crate::shard::ShardLimits;

/// The settings that a node is started with. Dereferences to those of its lifecycle.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The settings of the lifecycle.
    pub cluster: ClusterOptions,
    /// Limits on the node's own tables and queues.
    pub node_limits: NodeLimits,
    /// Resource limits for local shard copies. `None` if the adapter has no SQL engine, so the node
    /// holds no copies.
    pub shards: Option<ShardLimits>,
    /// The budget for SQL requests in progress, which the driver may share with its listeners.
    pub request_memory: MemoryBudget,
    /// The SQLite version that its engines use.
    pub sqlite_version: SqliteVersion,
    /// Continuous backup of the shards that this node owns; `None` disables it.
    pub backup: Option<BackupSettings>,
    /// The keys to which this node expects the backup to be encrypted. They count towards the
    /// cluster's first setting, after which the node uses the cluster's keys.
    pub backup_recipients: RecipientKeys,
    /// The databases for which this node publishes a [`LocalPermit`](crate::LocalPermit).
    pub local_reads: BTreeSet<String>,
    /// Shared with members on the same machine, so that local clients can fail over to them.
    pub local_access: Option<LocalAccess>,
}

impl NodeConfig {
    /// A configuration for a node on `127.0.0.1:port` with every default: for tests and examples.
    #[must_use]
    pub fn loopback(group: &str, port: u16) -> Self {
        Self {
            cluster: ClusterOptions::loopback(group, port),
            node_limits: NodeLimits::default(),
            shards: None,
            request_memory: MemoryBudget::default(),
            sqlite_version: SqliteVersion(3_054_001),
            backup: None,
            backup_recipients: RecipientKeys::default(),
            local_reads: BTreeSet::new(),
            local_access: None,
        }
    }
}

impl Deref for NodeConfig {
    type Target = ClusterOptions;

    fn deref(&self) -> &ClusterOptions {
        &self.cluster
    }
}

impl DerefMut for NodeConfig {
    fn deref_mut(&mut self) -> &mut ClusterOptions {
        &mut self.cluster
    }
}
