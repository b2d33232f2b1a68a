//! Recovers one shard that has lost its quorum, from one of its copies.
//!
//! The shard gets a new log, which starts from the survivor's content as an imported one does. The old
//! log counts as dropped, so a server that returns archives its copy, and none of its messages can
//! reach the new log. If the old voters still had a quorum, they would keep acknowledging writes until
//! they learned of the recovery. Only an operator can rule that out.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::cluster::Configuration;
use super::command::Applied;
use super::database::{ImportOrigin, PlacementEntry, Shard};
use super::placement;
use super::rejection::Rejection;
use super::server::Role;
use crate::ids::{LogId, NodeId};

impl Configuration {
    /// The servers that are away and have a copy of `log`. An operator must confirm that they are
    /// stopped before the shard is recovered.
    #[must_use]
    pub fn absent_holders(&self, log: LogId) -> BTreeSet<NodeId> {
        let holders = self.shard_of(log).into_iter().flat_map(|it| it.shard.copies.keys());
        holders.copied().filter(|node| !placement::is_online(self, *node)).collect()
    }
}

/// Applies [`ConfigCommand::RecoverShard`](super::ConfigCommand::RecoverShard).
pub(super) fn recover(
    config: &mut Configuration,
    log: LogId,
    survivor: NodeId,
    stopped: &BTreeSet<NodeId>,
) -> Result<Applied, Rejection> {
    let old = config.shard_of(log).ok_or(Rejection::UnknownLog { log })?;
    let ((name, shard_name), server) = (old.names(), config.name_of(survivor));
    let Some(entry) =
        config.servers.get(&survivor).filter(|_| placement::is_online(config, survivor))
    else {
        return Err(Rejection::ServerAway { server });
    };
    if old.database.configured_role(entry) == Role::Replica {
        return Err(Rejection::SurvivorIsReplica { server, database: name, shard: shard_name });
    }
    let absent = config.absent_holders(log);
    if !absent.is_subset(stopped) {
        let servers = absent.into_iter().map(|node| config.name_of(node)).collect();
        return Err(Rejection::CopiesNotStopped { database: name, shard: shard_name, servers });
    }
    let mut database = old.database.clone();
    if database.role_of(entry) == Role::Replica {
        // The zone that had the votes is lost.
        (database.settings.commits_in_zone, database.settings.zone) = (false, None);
    }
    let mut shard = Shard { log: config.last_log.next(), ..old.shard.clone() };
    if old.wanted_copies().is_some() {
        // Their copies are of no use now, so there is nothing to wait for.
        let is_absent = |place: &PlacementEntry| matches!(place, PlacementEntry::Joined(node) if absent.contains(node));
        shard.placements.retain(|place| !is_absent(place));
    }
    let origin = ImportOrigin { cluster: config.cluster, node: survivor, log };
    shard.start_from(survivor, origin, config.version.next());
    config.last_log = shard.log;
    database.shards.insert(shard_name, Arc::new(shard));
    let database = placement::reconcile_database(config, database);
    config.databases.insert(&name, database);
    Ok(Applied::Changed)
}
