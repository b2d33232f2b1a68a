//! Shard placement: resolves names and `<NEW_NODE>` markers to servers, and keeps each shard's
//! copies in line with them.
//!
//! After every command, exactly the servers that a shard's list resolves to have an entry in its
//! `copies`. A transition that changes servers or lists restores that with [`reconcile`] or
//! [`reconcile_database`]. All of this runs within `configuration::apply`, so it must be
//! deterministic, and a change of its results needs a cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::catalog::database::{rename_in, rename_owner};
use crate::configuration::{
    Configuration, CopyStatus, Database, PlacementEntry, PlacementRule, ServerStatus, Shard,
};
use crate::ids::{ConfigVersion, NodeId};

/// Server ids by name, so that resolving thousands of shards needs no repeated scans.
type ServerIndex = BTreeMap<String, NodeId>;

/// The server that a placement entry currently refers to, if any.
fn resolve(place: &PlacementEntry, names: &ServerIndex) -> Option<NodeId> {
    match place {
        PlacementEntry::Named(name) => names.get(name).copied(),
        PlacementEntry::Joined(node) => Some(*node),
        PlacementEntry::NewNode => None,
    }
}

/// Adds `node` to a list that lacks it, before the marker if there is one.
pub(crate) fn insert(placements: &mut Vec<PlacementEntry>, node: NodeId) {
    let marker = placements.iter().position(|place| *place == PlacementEntry::NewNode);
    placements.insert(marker.unwrap_or(placements.len()), PlacementEntry::Joined(node));
}

/// Expands `rules` to placement entries. The marker stands for the servers that are not named and
/// that `is_included` accepts: first those in `before`, in that order, then the rest by join time.
pub(crate) fn placements(
    config: &Configuration,
    rules: &[PlacementRule],
    before: &[PlacementEntry],
    is_included: impl Fn(&NodeId) -> bool,
) -> Vec<PlacementEntry> {
    let named = |name: &str| rules.contains(&PlacementRule::Server(name.to_owned()));
    let unnamed = config.servers.iter().filter(|(id, it)| !named(&it.name) && is_included(id));
    let rank = |id: &NodeId| before.iter().position(|place| *place == PlacementEntry::Joined(*id));
    let mut joined: Vec<_> =
        unnamed.map(|(id, server)| (rank(id).unwrap_or(usize::MAX), server.joined, *id)).collect();
    joined.sort_unstable();
    let mut placements = Vec::new();
    for rule in rules {
        match rule {
            PlacementRule::Server(name) => placements.push(PlacementEntry::Named(name.clone())),
            PlacementRule::NewNode => {
                placements.extend(joined.drain(..).map(|(_, _, id)| PlacementEntry::Joined(id)));
                placements.push(PlacementEntry::NewNode);
            }
        }
    }
    // Keep only the first occurrence of each name, and of the marker.
    let mut seen = BTreeSet::new();
    placements.retain(|place| match place {
        PlacementEntry::Named(name) => seen.insert(Some(name.clone())),
        PlacementEntry::NewNode => seen.insert(None),
        PlacementEntry::Joined(_) => true,
    });
    placements
}

/// Places a new server: it takes over its predecessor's entries and is inserted before every
/// `<NEW_NODE>` marker, except in the databases that have a number of copies.
pub(crate) fn add_server(config: &mut Configuration, node: NodeId, replaces: Option<NodeId>) {
    let entries = [PlacementEntry::Joined(node), PlacementEntry::Named(config.name_of(node))];
    let place = |shard: &Shard, takes_every_server: bool| {
        let mut placements = shard.placements.clone();
        for place in &mut placements {
            if replaces.is_some_and(|old| *place == PlacementEntry::Joined(old)) {
                *place = PlacementEntry::Joined(node);
            }
        }
        let listed = entries.iter().any(|entry| placements.contains(entry));
        if takes_every_server && !listed && placements.contains(&PlacementEntry::NewNode) {
            insert(&mut placements, node);
        }
        (placements != shard.placements).then(|| Shard { placements, ..shard.clone() })
    };
    config.databases.update(|database| {
        with_shards_changed(database, &mut |it| place(it, database.settings.copies.is_none()))
    });
    assign_owner_slot(config, node, replaces);
    reconcile(config);
}

/// Renames a server in all placements and settings. Its copies are unaffected.
pub(crate) fn rename(config: &mut Configuration, from: &str, to: &str) {
    rename_in(&mut config.tie_breakers, from, to, |name| name);
    config.databases.update(|database| {
        let mut settings = database.settings.clone();
        settings.rename_server(from, to);
        (settings != database.settings).then(|| Database { settings, ..database.clone() })
    });
    change_shards(config, |shard| {
        let mut renamed = shard.clone();
        rename_in(&mut renamed.placements, from, to, PlacementEntry::Named);
        rename_owner(&mut renamed.owner, from, to);
        (renamed != *shard).then_some(renamed)
    });
    reconcile(config);
}

/// Gives a joining server an owner slot: the slot that it had before, that of its predecessor or of
/// a former server, or else a new slot. Preferred owners rotate over the slots, so reusing a slot
/// moves no shard of another server.
fn assign_owner_slot(config: &mut Configuration, node: NodeId, replaces: Option<NodeId>) {
    if config.owner_slots.contains(&node) {
        return;
    }
    let inherited = config.owner_slots.iter().position(|id| Some(*id) == replaces);
    let free = || config.owner_slots.iter().position(|id| !config.servers.contains_key(id));
    match inherited.or_else(free) {
        Some(slot) => config.owner_slots[slot] = node,
        None => config.owner_slots.push(node),
    }
    let max = Configuration::SERVERS_MAX;
    assert!(config.owner_slots.len() <= max, "there must be at most one owner slot per server");
}

/// Marks the copies of a server that went away as unavailable, in the same configuration version.
pub(crate) fn mark_copies_unavailable(config: &mut Configuration, node: NodeId) {
    let version = config.version.next();
    change_shards(config, |shard| {
        let status = shard.copies.get(&node)?;
        if matches!(status, CopyStatus::NotAvailable | CopyStatus::Offline) {
            return None;
        }
        let mut changed = shard.clone();
        changed.copies.insert(node, CopyStatus::NotAvailable);
        changed.revised = version;
        Some(changed)
    });
}

/// Brings every shard in line with its placement: exactly the placed servers have a copy.
pub(crate) fn reconcile(config: &mut Configuration) {
    change_shards(config, reconciler(config));
}

/// The same for a database that is about to be stored.
pub(crate) fn reconcile_database(config: &Configuration, database: Database) -> Database {
    with_shards_changed(&database, &mut reconciler(config)).unwrap_or(database)
}

/// Returns a function that brings a shard in line with its placement, or gives `None` if nothing
/// has to change. The function does not borrow `config`, so that the caller can change the
/// configuration.
fn reconciler(config: &Configuration) -> impl FnMut(&Shard) -> Option<Shard> + use<> {
    let names: ServerIndex = config.servers.iter().map(|(id, it)| (it.name.clone(), *id)).collect();
    let servers: BTreeSet<NodeId> = config.servers.keys().copied().collect();
    let version = config.version.next();
    move |shard| reconciled(shard, &names, &servers, version)
}

fn reconciled(
    shard: &Shard,
    names: &ServerIndex,
    servers: &BTreeSet<NodeId>,
    version: ConfigVersion,
) -> Option<Shard> {
    let named = |node: &NodeId| {
        let mut all = shard.placements.iter().filter(|p| matches!(p, PlacementEntry::Named(_)));
        all.any(|place| resolve(place, names) == Some(*node))
    };
    // A name stays in the list while no server has it. An entry by id goes with its server, or once
    // the list also names that server.
    let stays = |place: &PlacementEntry| match place {
        PlacementEntry::Joined(node) => servers.contains(node) && !named(node),
        PlacementEntry::Named(_) | PlacementEntry::NewNode => true,
    };
    // Nearly all shards are in line already, which can be established without allocating.
    let resolved = || shard.placements.iter().filter_map(|place| resolve(place, names));
    if shard.placements.iter().all(stays)
        && resolved().all(|node| shard.copies.contains_key(&node))
        && shard.copies.keys().all(|node| resolved().any(|placed| placed == *node))
    {
        return None;
    }
    let mut placements = shard.placements.clone();
    placements.retain(stays);
    let placed: BTreeSet<NodeId> = placements.iter().filter_map(|p| resolve(p, names)).collect();
    let same_copies = shard.copies.keys().eq(placed.iter());
    let mut shard = Shard { placements, ..shard.clone() };
    if !same_copies {
        // Whoever takes a copy from a server, the operator or the placer, begins a move.
        let dropped = shard.copies.extract_if(.., |node, _| !placed.contains(node));
        shard.outgoing.extend(dropped.map(|(node, _)| node).filter(|node| servers.contains(node)));
        shard.is_moving |= !shard.outgoing.is_empty();
        for node in placed {
            shard.copies.entry(node).or_insert(CopyStatus::NotAvailable);
        }
        shard.revised = version;
    }
    Some(shard)
}

/// Replaces each shard for which `change` returns a new value. Untouched databases stay shared with
/// the previous version.
pub(crate) fn change_shards(
    config: &mut Configuration,
    mut change: impl FnMut(&Shard) -> Option<Shard>,
) {
    config.databases.update(|database| with_shards_changed(database, &mut change));
}

/// `database` with each shard replaced for which `change` returns a new value; `None` if none is.
fn with_shards_changed(
    database: &Database,
    change: &mut impl FnMut(&Shard) -> Option<Shard>,
) -> Option<Database> {
    let mut changed: Option<Database> = None;
    for (name, shard) in &database.shards {
        if let Some(shard) = change(shard) {
            let changed = changed.get_or_insert_with(|| database.clone());
            changed.shards.insert(name.clone(), Arc::new(shard));
        }
    }
    changed
}

/// Whether a server is recorded as online.
pub(crate) fn is_online(config: &Configuration, node: NodeId) -> bool {
    config.servers.get(&node).is_some_and(|server| server.status == ServerStatus::Online)
}
