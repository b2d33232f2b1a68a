//! Applies the commands that merge clusters and recover a cluster from one survivor.

use std::net::SocketAddr;

use super::cluster::{Absorption, Configuration, Dissolved};
use super::command::{Applied, server_mut};
use super::database::{PlacementEntry, ShardBootstrap};
use super::placement;
use super::rejection::Rejection;
use super::server::{Role, ServerStatus};
use crate::ids::{ClusterId, LogId, NodeId};

pub(super) fn absorb(config: &mut Configuration, cluster: ClusterId) -> Result<Applied, Rejection> {
    if cluster == config.cluster || config.absorbed.contains_key(&cluster) {
        return Ok(Applied::Unchanged);
    }
    let unevictable = config.absorbed.values().filter(|state| **state != Absorption::Done).count();
    if unevictable >= Configuration::ABSORBED_MAX {
        return Err(Rejection::ClusterFull { max: Configuration::ABSORBED_MAX });
    }
    config.absorbed.insert(cluster, Absorption::Offered);
    prune_absorbed(config, cluster);
    Ok(Applied::Changed)
}

/// Enforces the size limit by evicting a completed absorption, never an open offer or an abandoned
/// cluster. An operator must handle any straggler of an evicted cluster.
fn prune_absorbed(config: &mut Configuration, newest: ClusterId) {
    if config.absorbed.len() <= Configuration::ABSORBED_MAX {
        return;
    }
    let evictable = |(id, state): &(&ClusterId, &Absorption)| {
        **state == Absorption::Done && **id != newest && !config.reservations.contains_key(id)
    };
    let victim = config.absorbed.iter().find(evictable).map_or(newest, |(id, _)| *id);
    config.absorbed.remove(&victim);
}

pub(super) fn mark_absorbed(
    config: &mut Configuration,
    cluster: ClusterId,
) -> Result<Applied, Rejection> {
    // An abandoned cluster may still hold databases somewhere, so its record never changes to
    // `Done`.
    if matches!(config.absorbed.get(&cluster), Some(Absorption::Done | Absorption::Abandoned)) {
        return Ok(Applied::Unchanged);
    }
    config.absorbed.insert(cluster, Absorption::Done);
    prune_absorbed(config, cluster);
    Ok(Applied::Changed)
}

pub(super) fn dissolve(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
) -> Result<Applied, Rejection> {
    if !config.databases.is_empty() {
        return Err(Rejection::HoldsDatabases);
    }
    mark_dissolved(config, into, addresses, false)
}

/// Dissolves this cluster, unless it has an open offer or reservation, or has already absorbed
/// `into`. An abandoned `into` is allowed: that cluster may have returned with its databases.
pub(super) fn mark_dissolved(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
    imports_databases: bool,
) -> Result<Applied, Rejection> {
    let offered = config.absorbed.values().any(|state| *state == Absorption::Offered);
    if offered || !config.reservations.is_empty() {
        return Err(Rejection::MergeInProgress);
    }
    if config.absorbed.get(&into) == Some(&Absorption::Done) {
        // The request is outdated: `into` has dissolved since.
        return Err(Rejection::TargetDissolved { into });
    }
    let addresses = addresses.iter().copied().take(16).collect();
    config.dissolved_into = Some(Dissolved { into, addresses, imports_databases });
    Ok(Applied::Changed)
}

pub(super) fn recover(
    config: &mut Configuration,
    cluster: ClusterId,
    survivor: NodeId,
) -> Result<Applied, Rejection> {
    let server = server_mut(config, survivor)?;
    server.status = ServerStatus::Online;
    server.role = Role::Master;
    server.replaces.clear();
    config.servers.retain(|id, _| *id == survivor);
    config.owner_slots = vec![survivor];
    bootstrap_with_survivor(config, survivor);
    placement::reconcile(config);
    // Keep only the records with a reservation, because their sources may have dissolved already.
    // Record the old cluster as abandoned, so that its servers without databases can follow.
    config.absorbed.retain(|cluster, _| config.reservations.contains_key(cluster));
    config.absorbed.insert(config.cluster, Absorption::Abandoned);
    config.cluster = cluster;
    Ok(Applied::Changed)
}

/// Makes the survivor the only initial voter of each log that it has yet to initialize, and ends
/// the bootstrap of all others.
fn bootstrap_with_survivor(config: &mut Configuration, survivor: NodeId) {
    let version = config.version.next();
    placement::change_shards(config, |shard| {
        let bootstrap = shard.bootstrap.as_ref()?;
        let alone =
            bootstrap.pending_voters.contains(&survivor) && shard.copies.contains_key(&survivor);
        let bootstrap = alone.then(|| ShardBootstrap {
            origin: bootstrap.origin,
            ..ShardBootstrap::new([survivor].into(), survivor, version)
        });
        Some(super::Shard { bootstrap, ..shard.clone() })
    });
}

/// Places a shard on the survivor of a recovery if it has no copy on any remaining server.
pub fn take_over(config: &mut Option<Configuration>, log: LogId, survivor: NodeId) {
    let Some(config) = config else { return };
    let name = config.name_of(survivor);
    placement::change_shards(config, |shard| {
        (shard.log == log && shard.copies.is_empty()).then(|| {
            let mut placements = vec![PlacementEntry::Named(name.clone())];
            placements.extend(shard.placements.iter().cloned());
            super::Shard { placements, ..shard.clone() }
        })
    });
    placement::reconcile(config);
}
