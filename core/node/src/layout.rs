//! Derives the [`Layout`] that a node sends to its clients.

use crate::client::{Layout, LayoutServer, LayoutShard};
use crate::configuration::{
    Configuration, ConfigurationQueries as _, ServerStatus, ShardQueries as _, ShardRef,
};
use crate::ids::{LogId, NodeId, Term};

/// Builds the layout from the node's applied cluster configuration and the known owner of each
/// shard, with the term in which it leads.
#[must_use]
pub fn from_config(
    config: &Configuration,
    owner_of: impl Fn(LogId) -> Option<(NodeId, Term)>,
) -> Layout {
    let shards = config.shards().map(|it| shard(it, owner_of(it.shard.log))).collect();
    Layout { shards, ..without_shards(config) }
}

/// The rest of the layout.
#[must_use]
pub fn without_shards(config: &Configuration) -> Layout {
    let server = |node: NodeId| {
        let server = &config.servers[&node];
        LayoutServer {
            node,
            name: server.name.clone(),
            address: server.addresses.client,
            http: server.addresses.http,
            certificate_name: server.addresses.certificate_name.clone(),
            data_centers: config.data_centers_of(&server.name),
            is_online: server.status == ServerStatus::Online,
            is_impaired: server.impairment.is_some(),
        }
    };
    let mut servers: Vec<LayoutServer> = config.servers.keys().copied().map(server).collect();
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    Layout { cluster: Some(config.cluster), version: config.version, servers, ..Layout::default() }
}

/// The entry of one shard, whose `owner` leads in the given term.
#[must_use]
pub fn shard(shard: ShardRef<'_>, owner: Option<(NodeId, Term)>) -> LayoutShard {
    LayoutShard {
        database: shard.database_name.to_owned(),
        id: shard.database.id,
        name: shard.name.to_owned(),
        log: shard.shard.log,
        owner: owner.map(|(node, _)| node),
        term: owner.map(|(_, term)| term).unwrap_or_default(),
        is_linearizable: shard.reads_are_linearizable(),
        copies: shard.shard.copies.iter().map(|(node, status)| (*node, *status)).collect(),
    }
}
