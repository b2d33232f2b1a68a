//! Applies the commands that merge clusters and recover a cluster from one survivor.

use std::net::SocketAddr;

use super::command::{Applied, server_mut};
use super::database::{Founding, Place};
use super::document::{Absorption, Configuration, Dissolved};
use super::placement;
use super::rejection::Rejection;
use super::server::{Role, ServerStatus};
use crate::ids::{ClusterId, LogId, NodeId};

pub(super) fn absorb(held: &mut Configuration, cluster: ClusterId) -> Result<Applied, Rejection> {
    if cluster == held.cluster || held.absorbed.contains_key(&cluster) {
        return Ok(Applied::Unchanged);
    }
    let kept = held.absorbed.values().filter(|state| **state != Absorption::Done).count();
    if kept >= Configuration::ABSORBED_MAX {
        return Err(Rejection::Full { max: Configuration::ABSORBED_MAX });
    }
    held.absorbed.insert(cluster, Absorption::Offered);
    forget_absorbed(held, cluster);
    Ok(Applied::Changed)
}

/// Enforces the size limit by evicting a completed absorption, never an open offer or an abandoned
/// cluster. An operator must handle any straggler of an evicted cluster.
fn forget_absorbed(held: &mut Configuration, entered: ClusterId) {
    if held.absorbed.len() <= Configuration::ABSORBED_MAX {
        return;
    }
    let over = |(id, state): &(&ClusterId, &Absorption)| {
        **state == Absorption::Done && **id != entered && !held.bringing.contains_key(id)
    };
    let victim = held.absorbed.iter().find(over).map_or(entered, |(id, _)| *id);
    held.absorbed.remove(&victim);
}

pub(super) fn absorbed(held: &mut Configuration, cluster: ClusterId) -> Result<Applied, Rejection> {
    // An abandoned cluster may still hold databases somewhere, so its record never changes to
    // `Done`.
    if matches!(held.absorbed.get(&cluster), Some(Absorption::Done | Absorption::Abandoned)) {
        return Ok(Applied::Unchanged);
    }
    held.absorbed.insert(cluster, Absorption::Done);
    forget_absorbed(held, cluster);
    Ok(Applied::Changed)
}

pub(super) fn dissolve(
    held: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
) -> Result<Applied, Rejection> {
    if !held.databases.is_empty() {
        return Err(Rejection::HoldsDatabases);
    }
    end(held, into, addresses, false)
}

/// Dissolves this cluster, unless it has an open offer or reservation, or has already absorbed
/// `into`. An abandoned `into` is allowed: that cluster may have returned with its databases.
pub(super) fn end(
    held: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
    brings: bool,
) -> Result<Applied, Rejection> {
    let offered = held.absorbed.values().any(|state| *state == Absorption::Offered);
    if offered || !held.bringing.is_empty() {
        return Err(Rejection::Absorbing);
    }
    if held.absorbed.get(&into) == Some(&Absorption::Done) {
        // The request is outdated: `into` has dissolved since.
        return Err(Rejection::IntoEnded { into });
    }
    let addresses = addresses.iter().copied().take(16).collect();
    held.dissolved_into = Some(Dissolved { into, addresses, brings });
    Ok(Applied::Changed)
}

pub(super) fn recover(
    held: &mut Configuration,
    cluster: ClusterId,
    survivor: NodeId,
) -> Result<Applied, Rejection> {
    let server = server_mut(held, survivor)?;
    server.status = ServerStatus::Online;
    server.role = Role::Master;
    server.replaces = None;
    held.servers.retain(|id, _| *id == survivor);
    held.turns = vec![survivor];
    found_alone(held, survivor);
    placement::adapt(held);
    // Keep only the records with a reservation, because their sources may have dissolved already.
    // Record the old cluster as abandoned, so that its servers without databases can follow.
    held.absorbed.retain(|cluster, _| held.bringing.contains_key(cluster));
    held.absorbed.insert(held.cluster, Absorption::Abandoned);
    held.cluster = cluster;
    Ok(Applied::Changed)
}

/// Makes the survivor the only initial voter of each log that it has yet to initialize, and ends
/// the bootstrap of all others.
fn found_alone(held: &mut Configuration, survivor: NodeId) {
    let version = held.version.next();
    placement::change_shards(held, |shard| {
        let founding = shard.founding.as_ref()?;
        let alone = founding.unborn.contains(&survivor) && shard.copies.contains_key(&survivor);
        let founding = alone.then(|| Founding {
            origin: founding.origin,
            ..Founding::new([survivor].into(), survivor, version)
        });
        Some(super::Shard { founding, ..shard.clone() })
    });
}

/// Places a shard on the survivor of a recovery if it has no copy on any remaining server.
pub(crate) fn take_over(held: &mut Option<Configuration>, log: LogId, survivor: NodeId) {
    let Some(held) = held else { return };
    let name = held.name_of(survivor);
    placement::change_shards(held, |shard| {
        (shard.log == log && shard.copies.is_empty()).then(|| {
            let mut places = vec![Place::Named(name.clone())];
            places.extend(shard.places.iter().cloned());
            super::Shard { places, ..shard.clone() }
        })
    });
    placement::adapt(held);
}
