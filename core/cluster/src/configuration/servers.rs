//! Applies the commands that add, change and remove servers.

use std::collections::BTreeMap;

use super::command::{change, server_mut};
use super::merge::mark_absorbed;
use super::{
    Addresses, Applied, ConfigCommand, Configuration, OperatorChange, Rejection, RemoveReason,
    Role, Server, ServerStatus, ShardRef, check_server_name, check_zone_name,
};
use crate::catalog::placement::lists;
use crate::catalog::{import, validation};
use crate::ids::{ClusterId, ConfigVersion, Incarnation, NodeId};

/// Adds a server, or updates the name, addresses and status of an existing one.
pub(crate) fn join(
    config: &mut Configuration,
    node: NodeId,
    name: &str,
    (addresses, incarnation): (Addresses, Option<Incarnation>),
    (dissolved, importer_id): (&[ClusterId], Option<NodeId>),
) -> Result<Applied, Rejection> {
    check_server_name(name)?;
    incarnation.map_or(Ok(()), |it| config.check_release(it.release))?;
    config.check_namesake(node, name)?;
    let holder = config.by_name(name).map(|(id, s)| (id, s.status, s.addresses.node));
    let replaces = match holder {
        Some((id, _, _)) if id == node => None,
        // A wiped server returns under its old name with a new id, and replaces the old entry
        // atomically. An existing server cannot take another's name by renaming itself.
        Some((id, ServerStatus::Away, _)) if !config.servers.contains_key(&node) => Some(id),
        Some((_, _, holder)) => {
            return Err(Rejection::DuplicateName { name: name.to_owned(), holder });
        }
        None => None,
    };
    let own = config.cluster;
    let from = dissolved.last().filter(|other| **other != own).map(|other| (*other, importer_id));
    if !config.servers.contains_key(&node) && replaces.is_none() {
        import::check_server_capacity(config, from)?;
    }
    if let Some((other, Some(_))) = from
        && !config.absorbed.contains_key(&other)
    {
        // The importer reached a cluster other than the one that holds its reservation.
        return Err(Rejection::NotReserved { cluster: other });
    }
    let mut absorbed = match from {
        Some((other, importer_id)) => {
            if importer_id.is_none() {
                // The source dissolved without databases, so its reservation is obsolete.
                config.reservations.remove(&other);
            }
            mark_absorbed(config, other)?
        }
        None => Applied::Unchanged,
    };
    for earlier in dissolved.iter().rev().skip(1).filter(|other| **other != own) {
        absorbed = absorbed.or(mark_absorbed(config, *earlier)?);
    }
    if let Some(known) = config.servers.get_mut(&node) {
        // The server is already a member, so update only what may have changed.
        let before = known.name.clone();
        let renamed = change(&mut known.name, name.to_owned());
        let moved = change(&mut known.addresses, addresses);
        let returned = change(&mut known.status, ServerStatus::Online);
        let returned = returned.or(record_incarnation(known, incarnation));
        if renamed == Applied::Changed {
            lists::rename(config, &before, name);
            config.release_name(&before);
        }
        return Ok(absorbed.or(renamed).or(moved).or(returned));
    }
    config.expelled.remove(&node);
    config.namesakes.remove(&node);
    let before = config.departed.remove(&node).map(|(_, incarnation)| incarnation);
    let incarnation = newer(before, incarnation);
    let (role, registration, earlier) = match replaces.and_then(|old| remove_entry(config, old)) {
        Some(old) => (old.role, old.registration, old.replaces),
        None => (config.defaults.role_of(name), config.defaults.registration_of(name), Vec::new()),
    };
    let predecessors = replaces.into_iter().chain(earlier).filter(|old| *old != node);
    let mut server = Server::new(name, addresses, config.version.next());
    (server.role, server.registration, server.incarnation) = (role, registration, incarnation);
    server.replaces = predecessors.take(Server::PREDECESSORS_MAX).collect();
    config.servers.insert(node, server);
    lists::add_server(config, node, replaces);
    if let Some((other, Some(old_id))) = from {
        import::complete_import(config, other, old_id, node)?;
    }
    Ok(Applied::Changed)
}

/// Records a server's status and addresses. The copies of a server that goes away become
/// unavailable.
pub(crate) fn set_status(
    config: &mut Configuration,
    node: NodeId,
    (status, addresses): (ServerStatus, Option<Addresses>),
    incarnation: Option<Incarnation>,
) -> Result<Applied, Rejection> {
    let server = server_mut(config, node)?;
    let to = addresses.unwrap_or_else(|| server.addresses.clone());
    let started = record_incarnation(server, incarnation);
    let changed = change(&mut server.status, status);
    let moved = change(&mut server.addresses, to);
    if changed == Applied::Changed && status == ServerStatus::Away {
        lists::mark_copies_unavailable(config, node);
    }
    Ok(changed.or(moved).or(started))
}

fn record_incarnation(server: &mut Server, incarnation: Option<Incarnation>) -> Applied {
    let newer = newer(server.incarnation, incarnation);
    change(&mut server.incarnation, newer)
}

/// The recorded incarnation only increases: a lower one comes from an outdated data directory.
fn newer(known: Option<Incarnation>, reported: Option<Incarnation>) -> Option<Incarnation> {
    reported.filter(|reported| known.is_none_or(|known| reported.number > known.number)).or(known)
}

/// Applies an operator's change, after checking that the server still has the given name.
pub(crate) fn apply_operator_change(
    config: &mut Configuration,
    node: NodeId,
    name: Option<&str>,
    requested: OperatorChange,
) -> Result<Applied, Rejection> {
    if let (Some(server), Some(expected_name)) = (config.servers.get(&node), name)
        && server.name != expected_name
    {
        return Err(Rejection::UnknownServer { server: expected_name.to_owned() });
    }
    match requested {
        OperatorChange::Remove => remove(config, node, RemoveReason::Operator),
        OperatorChange::Drain(true) => begin_drain(config, node),
        OperatorChange::Drain(false) => {
            Ok(change(&mut server_mut(config, node)?.is_draining, false))
        }
        OperatorChange::Role(role) => set_role(config, node, role),
        OperatorChange::Registration(registration) => {
            Ok(change(&mut server_mut(config, node)?.registration, registration))
        }
    }
}

/// Marks a server as draining, if the others can take its copies and it can then be removed.
fn begin_drain(config: &mut Configuration, node: NodeId) -> Result<Applied, Rejection> {
    check_master_remains(config, node)?;
    let applied = change(&mut server_mut(config, node)?.is_draining, true);
    for shard in config.shards().filter(|shard| shard.shard.copies.contains_key(&node)) {
        match shard.wanted_copies() {
            Some(_) => validation::check_copies(shard)?,
            None => check_master_copy_remains_in(shard, node)?,
        }
        let may_vote = shard.database.role_of(&config.servers[&node]) == Role::Master;
        if shard.database.settings.commits_in_zone && may_vote {
            validation::check_zone(shard)?;
        }
        if shard.wanted_copies().is_some() && !shard.has_zones_to_move_to() {
            let (server, (database, shard)) = (config.name_of(node), shard.names());
            return Err(Rejection::ZoneNeeded { server, database, shard });
        }
    }
    Ok(applied)
}

/// Sets a server's zone, unless a shard that commits in its old zone would lose its last master.
pub(crate) fn set_zone(
    config: &mut Configuration,
    node: NodeId,
    zone: Option<&str>,
) -> Result<Applied, Rejection> {
    zone.map_or(Ok(()), check_zone_name)?;
    let zone = zone.map(str::to_owned);
    let moved = Server { zone, ..server_mut(config, node)?.clone() };
    let mut demoting = config.shards().filter(|it| it.database.role_of(&moved) == Role::Replica);
    demoting.try_for_each(|shard| check_master_copy_remains_in(shard, node))?;
    drop(demoting);
    Ok(change(server_mut(config, node)?, moved))
}

/// Sets a server's role. A promotion also overrides replica roles in the databases' settings.
pub(crate) fn set_role(
    config: &mut Configuration,
    node: NodeId,
    role: Role,
) -> Result<Applied, Rejection> {
    if role == Role::Replica {
        check_master_remains(config, node)?;
        check_master_copy_remains(config, node)?;
        // A fixed write or read quorum may need this master.
        let mut voted_in = config.shards().filter(|it| it.masters().any(|(id, _)| id == node));
        voted_in.try_for_each(|shard| validation::check_quorums(shard, 1))?;
    }
    let server = server_mut(config, node)?;
    let changed = change(&mut server.role, role);
    let server = server.clone();
    if role == Role::Replica {
        return Ok(changed);
    }
    let mut promoted = Applied::Unchanged;
    config.databases.update(|database| {
        let mut database =
            (database.configured_role(&server) == Role::Replica).then(|| database.clone())?;
        database.settings.roles.insert(server.name.clone(), Role::Master);
        promoted = Applied::Changed;
        Some(database)
    });
    Ok(changed.or(promoted))
}

pub(crate) fn set_tie_breakers(
    config: &mut Configuration,
    names: &[String],
) -> Result<Applied, Rejection> {
    let mut distinct = Vec::new();
    for name in names {
        let unknown = || Rejection::UnknownServer { server: name.chars().take(80).collect() };
        if config.by_name(name).ok_or_else(unknown)?.1.role == Role::Replica {
            return Err(Rejection::TieBreakerIsReplica { name: name.clone() });
        }
        if !distinct.contains(name) {
            distinct.push(name.clone());
        }
    }
    Ok(change(&mut config.tie_breakers, distinct))
}

fn check_master_remains(config: &Configuration, node: NodeId) -> Result<(), Rejection> {
    let unknown = || Rejection::UnknownServer { server: node.short() };
    let name = config.servers.get(&node).ok_or_else(unknown)?.name.clone();
    if config.masters().all(|(id, _)| id == node) {
        return Err(Rejection::LastMaster { name });
    }
    Ok(())
}

impl Configuration {
    /// Whether a dynamic server may be removed automatically: another master remains, and each of
    /// its shards has a complete copy elsewhere. Only the copies on servers for which `is_up` holds
    /// count.
    ///
    /// A shard that is moving away from the server is still one of its shards, because the dropped copy
    /// keeps its vote. The removal does not wait for the end of that move, which never comes if no
    /// server is left to take the vote. Test:
    /// `dynamic_server_is_removed_although_its_vote_has_nowhere_to_move`.
    pub fn is_auto_removable(&self, node: NodeId, is_up: impl Fn(NodeId) -> bool) -> bool {
        let mut shards = self
            .shards()
            .filter(|it| it.shard.copies.contains_key(&node) || it.shard.outgoing.contains(&node));
        check_master_remains(self, node).is_ok()
            && shards.all(|shard| has_complete_copy_elsewhere(shard, node, &is_up))
    }

    /// Rejects an operator command that would remove the only server known to hold a shard's data,
    /// or take its only online copy offline. A copy that is new or was just away may hold all data
    /// without being recorded as complete yet.
    ///
    /// This check runs before proposing and is not part of `apply`, whose rejections must be
    /// identical in all releases.
    ///
    /// # Errors
    /// [`Rejection::LastCopy`].
    pub(crate) fn check_last_copy(&self, command: &ConfigCommand) -> Result<(), Rejection> {
        match command {
            ConfigCommand::Operator { node, change: OperatorChange::Remove, .. } => {
                let alone = |shard: &ShardRef<'_>| {
                    shard.shard.copies.contains_key(node) && shard.holders().all(|id| id == *node)
                };
                // A shard that awaits its start has no data, and any other first voter can start it again.
                let can_restart = |shard: &ShardRef<'_>| {
                    let mut others = shard.masters().filter(|(id, _)| id != node);
                    shard.awaits_start()
                        && others.any(|(id, _)| shard.shard.first_entry(id).is_some())
                };
                self.shards()
                    .find(|it| alone(it) && !can_restart(it))
                    .map_or(Ok(()), |shard| Err(last_copy(shard, *node)))
            }
            ConfigCommand::SetOffline { log, node, offline: true } => {
                let shard = self.shard_of(*log).filter(|shard| shard.is_last_online_master(*node));
                shard.map_or(Ok(()), |shard| Err(last_copy(shard, *node)))
            }
            _ => Ok(()),
        }
    }
}

/// Rejects automatically removing a server that may hold the only complete copy of a shard. Once
/// removed, it could return only as a new server without data, so it is recorded as away instead.
fn check_complete_copy_remains(config: &Configuration, node: NodeId) -> Result<(), Rejection> {
    let is_last = |shard: &ShardRef<'_>| {
        shard.shard.copies.contains_key(&node)
            && !has_complete_copy_elsewhere(*shard, node, |_| true)
    };
    config.shards().find(is_last).map_or(Ok(()), |shard| Err(last_copy(shard, node)))
}

fn has_complete_copy_elsewhere(
    shard: ShardRef<'_>,
    node: NodeId,
    is_up: impl Fn(NodeId) -> bool,
) -> bool {
    shard.shard.copies.keys().any(|id| *id != node && is_up(*id) && shard.is_complete_on(*id))
}

/// Rejects a change that would leave a shard without a master that has a complete copy.
fn check_master_copy_remains(config: &Configuration, node: NodeId) -> Result<(), Rejection> {
    config.shards().try_for_each(|shard| check_master_copy_remains_in(shard, node))
}

fn check_master_copy_remains_in(shard: ShardRef<'_>, node: NodeId) -> Result<(), Rejection> {
    if import::is_pending_importer(shard.shard, node) {
        return Err(last_copy(shard, node));
    }
    let Some(status) = shard.shard.copies.get(&node) else { return Ok(()) };
    let is_master = shard.masters().any(|(id, _)| id == node);
    let mut others = shard.masters().filter(|(id, _)| *id != node).peekable();
    let alone = others.peek().is_none();
    let complete = |id: &NodeId| shard.shard.copies.get(id).is_some_and(|c| c.is_complete());
    if is_master && (status.is_complete() || alone) && !others.any(|(id, _)| complete(&id)) {
        return Err(last_copy(shard, node));
    }
    Ok(())
}

fn last_copy(shard: ShardRef<'_>, node: NodeId) -> Rejection {
    let (server, (database, shard)) = (shard.config.name_of(node), shard.names());
    Rejection::LastCopy { server, database, shard }
}

/// Removes a server from the cluster.
pub(crate) fn remove(
    config: &mut Configuration,
    node: NodeId,
    reason: RemoveReason,
) -> Result<Applied, Rejection> {
    if !config.servers.contains_key(&node) {
        return Ok(Applied::Unchanged);
    }
    check_master_remains(config, node)?;
    match reason {
        RemoveReason::Operator => check_master_copy_remains(config, node)?,
        RemoveReason::Unreachable | RemoveReason::Left => {
            check_complete_copy_remains(config, node)?
        }
    }
    let name = config.name_of(node);
    remove_entry(config, node);
    if reason == RemoveReason::Operator {
        config.release_name(&name);
        config.expelled.insert(node, config.version.next());
        forget_oldest(&mut config.expelled, Configuration::EXPELLED_MAX, |at| *at);
    }
    for server in config.servers.values_mut() {
        server.replaces.retain(|old| *old != node);
    }
    lists::reconcile(config);
    Ok(Applied::Changed)
}

/// Deletes a server's entry and remembers its last incarnation.
fn remove_entry(config: &mut Configuration, node: NodeId) -> Option<Server> {
    let server = config.servers.remove(&node)?;
    if let Some(incarnation) = server.incarnation {
        config.departed.insert(node, (config.version.next(), incarnation));
        forget_oldest(&mut config.departed, Configuration::DEPARTED_MAX, |(at, _)| *at);
    }
    Some(server)
}

pub(crate) fn forget_oldest<T>(
    map: &mut BTreeMap<NodeId, T>,
    max: usize,
    key: impl Fn(&T) -> ConfigVersion,
) {
    if map.len() > max
        && let Some((_, oldest)) = map.iter().map(|(id, value)| (key(value), *id)).min()
    {
        map.remove(&oldest);
    }
}
