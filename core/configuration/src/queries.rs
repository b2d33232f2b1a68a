//! The questions that Quorate asks of the configuration beyond those of the lifecycle: who may own
//! a shard, how fresh its reads must be, and what to tell clients and operators.

use std::collections::BTreeSet;

use super::{ConfigCommand, Configuration, ShardRef};
use quorate_raft::ids::{DatabaseId, NodeId};
use quorate_raft::version::ClusterVersion;

/// Ownership and read consistency of a [`ShardRef`].
pub trait ShardQueries {
    /// The server that should own the shard and execute its writes. `None` while the static owner
    /// is unavailable or no copy is `ONLINE`.
    fn preferred_owner(self) -> Option<NodeId>;

    /// The server that should lead the shard's log: the owner, or a caretaker while the static
    /// owner is unavailable. A caretaker handles membership, copies, reads and updates, but rejects
    /// inserts.
    fn preferred_leader(self) -> Option<NodeId>;

    /// Whether `node` would be the owner if it led the log, and not a caretaker.
    fn may_own(self, node: NodeId) -> bool;

    /// Whether the read quorum requires reads to be confirmed by the owner.
    fn reads_are_linearizable(self) -> bool;

    /// The effective `readYourWrites` setting.
    fn read_your_writes(self) -> bool;

    /// Whether the operator has chosen stale reads: a default read uses any copy as it is.
    fn has_stale_reads(self) -> bool;
}

impl ShardQueries for ShardRef<'_> {
    fn preferred_owner(self) -> Option<NodeId> {
        self.preferred_leader().filter(|node| self.may_own(*node))
    }

    fn preferred_leader(self) -> Option<NodeId> {
        self.candidates().first().copied()
    }

    fn may_own(self, node: NodeId) -> bool {
        self.shard.owner.is_none() || self.is_static_owner(node)
    }

    fn reads_are_linearizable(self) -> bool {
        self.read_quorum().copies(self.masters().count()) > 1
    }

    fn read_your_writes(self) -> bool {
        self.shard.read_your_writes.unwrap_or(self.database.settings.read_your_writes)
    }

    fn has_stale_reads(self) -> bool {
        !self.read_your_writes() && !self.reads_are_linearizable()
    }
}

/// Lookups in a [`Configuration`] for clients and operators.
pub trait ConfigurationQueries {
    /// The shards of one database, sorted by name. Empty if it does not exist.
    fn shards_of<'a>(
        &'a self,
        database: &str,
    ) -> impl Iterator<Item = ShardRef<'a>> + use<'a, Self>;

    /// The zone of the server with this name, and the data centres in which any database lists it.
    fn data_centers_of(&self, server: &str) -> Vec<String>;

    /// The version to which an upgrade has begun: some server supports it, but the cluster lacks
    /// it.
    fn pending_version(&self) -> Option<ClusterVersion>;
}

impl ConfigurationQueries for Configuration {
    fn shards_of<'a>(&'a self, database: &str) -> impl Iterator<Item = ShardRef<'a>> + use<'a> {
        self.databases.get_key_value(database).into_iter().flat_map(
            move |(database_name, database)| {
                let shards = database.shards.iter();
                shards.map(move |(name, shard)| ShardRef {
                    config: self,
                    database_name,
                    database,
                    name,
                    shard,
                })
            },
        )
    }

    fn data_centers_of(&self, server: &str) -> Vec<String> {
        let zone = self.by_name(server).and_then(|(_, server)| server.zone.as_ref());
        let all = self.databases.values().flat_map(|database| &database.settings.data_centers);
        let listing = all.filter(|(_, names)| names.iter().any(|name| name == server));
        let centers: BTreeSet<&String> = listing.map(|(center, _)| center).chain(zone).collect();
        centers.into_iter().cloned().collect()
    }

    fn pending_version(&self) -> Option<ClusterVersion> {
        let newest =
            self.servers.values().filter_map(|it| Some(it.incarnation?.release.versions.newest));
        newest.max().filter(|newest| *newest > self.cluster_version)
    }
}

/// The command that creates a database with the default rules: one shard, placed on every server.
#[must_use]
pub fn create_default_database(name: impl Into<String>, id: DatabaseId) -> ConfigCommand {
    ConfigCommand::CreateDatabase { name: name.into(), id, rules: Box::default() }
}
