//! A view of one shard within the configuration: its servers, voters, owner and quorums.

use std::collections::BTreeSet;

use crate::configuration::{
    Configuration, CopyStatus, Database, PlacementEntry, QuorumRule, Server, ServerStatus, Shard,
    rotation,
};
use crate::ids::{LogId, NodeId};

/// A shard, together with the database and configuration that contain it.
#[derive(Clone, Copy, Debug)]
pub struct ShardRef<'a> {
    /// The version of the configuration in which the shard was looked up.
    pub config: &'a Configuration,
    /// The name of the database to which the shard belongs.
    pub database_name: &'a str,
    /// That database, whose settings the shard inherits.
    pub database: &'a Database,
    /// The shard's name within its database.
    pub name: &'a str,
    /// The shard's log, placement and copies.
    pub shard: &'a Shard,
}

impl Configuration {
    /// All shards, sorted by database and name.
    pub fn shards(&self) -> impl Iterator<Item = ShardRef<'_>> {
        self.databases.iter().flat_map(move |(database_name, database)| {
            let shards = database.shards.iter();
            shards.map(move |(name, shard)| ShardRef {
                config: self,
                database_name,
                database,
                name,
                shard,
            })
        })
    }

    /// Looks up a shard by name.
    #[must_use]
    pub fn shard<'a>(&'a self, database: &str, shard: &str) -> Option<ShardRef<'a>> {
        let (database_name, database) = self.databases.get_key_value(database)?;
        let (name, shard) = database.shards.get_key_value(shard)?;
        Some(ShardRef { config: self, database_name, database, name, shard })
    }

    /// Looks up a shard by log id.
    #[must_use]
    pub fn shard_of(&self, log: LogId) -> Option<ShardRef<'_>> {
        let (database, shard) = self.databases.names_of(log)?;
        self.shard(database, shard)
    }

    /// Whether the log belonged to a shard that was dropped. A log id not assigned yet belongs to a
    /// later version.
    #[must_use]
    pub fn is_dropped(&self, log: LogId) -> bool {
        log <= self.last_log && self.databases.names_of(log).is_none()
    }
}

impl<'a> ShardRef<'a> {
    /// The database and shard names, for a [`crate::configuration::Rejection`].
    pub(crate) fn names(self) -> (String, String) {
        (self.database_name.to_owned(), self.name.to_owned())
    }

    /// The servers on which the shard is placed, in placement order.
    pub fn servers(self) -> impl Iterator<Item = (NodeId, &'a Server)> + Clone {
        let config = self.config;
        self.shard.placements.iter().filter_map(move |place| match place {
            PlacementEntry::Named(name) => config.by_name(name),
            PlacementEntry::Joined(node) => config.servers.get(node).map(|server| (*node, server)),
            PlacementEntry::NewNode => None,
        })
    }

    /// The [`ShardRef::masters`] that are away, and would receive or update a copy by themselves if
    /// they returned.
    pub fn away_masters(self) -> impl Iterator<Item = NodeId> {
        let is_awaited = move |(node, server): &(NodeId, &Server)| {
            server.status == ServerStatus::Away
                && self.database.settings.auto_deploy
                && self.shard.copies.get(node) != Some(&CopyStatus::Offline)
        };
        self.masters().filter(is_awaited).map(|(node, _)| node)
    }

    /// The servers whose copies are recorded as holding the data, including offline ones.
    pub fn holders(self) -> impl Iterator<Item = NodeId> {
        let holds = |status: CopyStatus| status.is_complete() || status == CopyStatus::Offline;
        self.shard.copies.iter().filter(move |(_, status)| holds(**status)).map(|(node, _)| *node)
    }

    /// Whether `node` has an `ONLINE` copy and no other master does. Taking it offline would leave
    /// the shard without an owner.
    pub(crate) fn is_last_online_master(self, node: NodeId) -> bool {
        let online = |id: NodeId| self.shard.copies.get(&id) == Some(&CopyStatus::Online);
        online(node) && !self.masters().any(|(other, _)| other != node && online(other))
    }

    /// The names in the placement that match no server in the cluster.
    pub fn missing_servers(self) -> impl Iterator<Item = &'a str> {
        self.shard.placements.iter().filter_map(move |place| match place {
            PlacementEntry::Named(name) if self.config.by_name(name).is_none() => {
                Some(name.as_str())
            }
            PlacementEntry::Named(_) | PlacementEntry::Joined(_) | PlacementEntry::NewNode => None,
        })
    }

    /// The effective write quorum.
    #[must_use]
    pub fn write_quorum(self) -> QuorumRule {
        self.shard.write_quorum.unwrap_or(self.database.settings.write_quorum)
    }

    /// The effective read quorum.
    #[must_use]
    pub fn read_quorum(self) -> QuorumRule {
        self.shard.read_quorum.unwrap_or(self.database.settings.read_quorum)
    }

    /// The online masters with an `ONLINE` copy, in order of preference as leader. The static owner
    /// comes first, then the first placement if it is named, then the rest in a rotation that
    /// differs per log. Servers outside the database's zone come after the others, and impaired ones
    /// last, except the static owner.
    ///
    /// The order is stable: when a server goes away only its own shards move, and it gets exactly
    /// those back. The rotation uses [`Configuration::owner_slots`], which keeps the slots of
    /// former servers.
    #[must_use]
    pub fn candidates(self) -> Vec<NodeId> {
        let online = |id: &NodeId| self.shard.copies.get(id) == Some(&CopyStatus::Online);
        let eligible =
            |(id, server): &(NodeId, &Server)| server.status == ServerStatus::Online && online(id);
        let mut eligible: BTreeSet<NodeId> =
            self.masters().filter(eligible).map(|(id, _)| id).collect();
        let by_name = |name: &str| self.config.by_name(name).map(|(id, _)| id);
        let first = match self.shard.placements.first() {
            Some(PlacementEntry::Named(name)) => by_name(name),
            Some(PlacementEntry::Joined(_) | PlacementEntry::NewNode) | None => None,
        };
        let preferred = self.shard.owner.as_deref().and_then(by_name).into_iter().chain(first);
        let slots = &self.config.owner_slots;
        let rotated = rotation::order(self.shard.log.previous().0, slots.len());
        let rotated = rotated.into_iter().filter_map(|slot| slots.get(slot).copied());
        let mut order: Vec<NodeId> =
            preferred.chain(rotated).filter(|id| eligible.remove(id)).collect();
        assert!(eligible.is_empty(), "every server must have an owner slot");
        order.sort_by_key(|id| {
            let server = &self.config.servers[id];
            let is_elsewhere = !self.database.settings.is_at_home(server);
            (!self.is_static_owner(*id)).then_some((server.impairment.is_some(), is_elsewhere))
        });
        order
    }

    /// Whether `node` is the only server that may own the shard.
    #[must_use]
    pub fn is_static_owner(self, node: NodeId) -> bool {
        let owner = self.shard.owner.as_deref().and_then(|name| self.config.by_name(name));
        owner.is_some_and(|(id, _)| id == node)
    }
}
