//! Applies the commands that merge clusters and recover a cluster from its survivors.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::command::server_mut;
use super::{
    Absorption, Applied, Configuration, CopyStatus, Dissolved, Rejection, Role, ServerStatus, Shard,
};
use crate::catalog::placement::lists;
use crate::ids::{ClusterId, DatabaseId, LogId, NodeId};
use crate::version::ClusterVersion;

/// How many records of earlier recoveries a recovery keeps. They cannot be evicted, so this leaves
/// room for offers.
const ABANDONED_MAX: usize = Configuration::ABSORBED_MAX / 2;

pub(crate) fn absorb(config: &mut Configuration, cluster: ClusterId) -> Result<Applied, Rejection> {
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

pub(crate) fn withdraw(config: &mut Configuration, cluster: ClusterId) -> Applied {
    // An offer with a reservation is released only by the source cluster or an operator.
    if config.absorbed.get(&cluster) != Some(&Absorption::Offered)
        || config.reservations.contains_key(&cluster)
    {
        return Applied::Unchanged;
    }
    config.absorbed.remove(&cluster);
    Applied::Changed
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

pub(crate) fn mark_absorbed(
    config: &mut Configuration,
    cluster: ClusterId,
) -> Result<Applied, Rejection> {
    // An abandoned cluster may still hold databases somewhere, so its record never changes to
    // `Done`.
    if config.has_ended(cluster) {
        return Ok(Applied::Unchanged);
    }
    config.absorbed.insert(cluster, Absorption::Done);
    prune_absorbed(config, cluster);
    Ok(Applied::Changed)
}

pub(crate) fn dissolve(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
) -> Result<Applied, Rejection> {
    if !config.databases.is_empty() {
        return Err(Rejection::HoldsDatabases);
    }
    mark_dissolved(config, into, addresses, false, BTreeSet::new())
}

/// Dissolves this cluster, unless it has an open offer or reservation, or has already absorbed
/// `into`. An abandoned `into` is allowed: that cluster may have returned with its databases.
pub(crate) fn mark_dissolved(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
    imports_databases: bool,
    archived: BTreeSet<DatabaseId>,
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
    config.dissolved_into = Some(Dissolved { into, addresses, imports_databases, archived });
    Ok(Applied::Changed)
}

pub(crate) fn recover(
    config: &mut Configuration,
    cluster: ClusterId,
    survivors: &BTreeSet<NodeId>,
) -> Result<Applied, Rejection> {
    let first = *survivors.first().ok_or(Rejection::InvalidBootstrapState)?;
    survivors.iter().try_for_each(|node| server_mut(config, *node).map(drop))?;
    for (_, lost) in Vec::from_iter(config.servers.extract_if(.., |it, _| !survivors.contains(it)))
    {
        config.release_name(&lost.name);
    }
    for server in config.servers.values_mut() {
        (server.status, server.is_draining) = (ServerStatus::Online, false);
        server.replaces.clear();
    }
    if config.masters().next().is_none() {
        server_mut(config, first)?.role = Role::Master;
    }
    config.owner_slots.retain(|node| survivors.contains(node));
    lists::reconcile(config);
    resume_last_copies(config);
    // Keep only the records with a reservation, because their sources may have dissolved already.
    // Record the old cluster as abandoned, so that its servers stop or follow. The same goes for those
    // of earlier recoveries. Test: `server_stops_beside_the_successor_of_its_successor`.
    let has_gate = config.cluster_version >= ClusterVersion::SAFE_DEFAULTS;
    let earlier =
        config.absorbed.iter().filter(|(_, it)| has_gate && **it == Absorption::Abandoned);
    let earlier = BTreeSet::from_iter(earlier.map(|(id, _)| *id).take(ABANDONED_MAX));
    config.absorbed.retain(|id, _| config.reservations.contains_key(id) || earlier.contains(id));
    config.absorbed.insert(config.cluster, Absorption::Abandoned);
    config.cluster = cluster;
    Ok(Applied::Changed)
}

/// Returns the copies of a shard to service if all that have survived are offline. The operator could take
/// them offline only while another copy served the shard. Without that one, nothing would serve its reads.
fn resume_last_copies(config: &mut Configuration) {
    let revised = config.version.next();
    lists::change_shards(config, |shard| {
        let is_offline = |status: &CopyStatus| *status == CopyStatus::Offline;
        (!shard.copies.is_empty() && shard.copies.values().all(is_offline)).then(|| {
            let copies = shard.copies.keys().map(|node| (*node, CopyStatus::NotAvailable));
            Shard { copies: copies.collect(), revised, ..shard.clone() }
        })
    });
}

/// Also places a shard on `holders`, before a recovery removes all of its present servers.
pub fn take_over(config: &mut Configuration, log: LogId, holders: &BTreeSet<NodeId>) {
    let Some(old) = config.shard_of(log) else { return };
    let ((name, shard_name), mut database) = (old.names(), old.database.clone());
    let mut shard = old.shard.clone();
    holders.iter().for_each(|node| lists::insert(&mut shard.placements, *node));
    database.shards.insert(shard_name, shard.into());
    let database = lists::reconcile_database(config, database);
    config.databases.insert(&name, database);
}
