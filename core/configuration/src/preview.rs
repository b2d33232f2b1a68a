//! Previews how a configuration change affects shard placement and ownership.

use std::collections::BTreeSet;
use std::fmt;

use super::{
    ConfigCommand, Configuration, ConfigurationQueries as _, Rejection, ShardQueries as _,
    ShardRef, apply,
};
use quorate_raft::ids::{LogId, NodeId};

/// Whether a shard exists before and after a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardPresence {
    /// The shard exists before and after.
    Kept,
    /// The shard is created.
    Added,
    /// The shard is dropped, with its log and copies.
    Dropped,
}

/// The effect of a change on one shard. Servers are listed by name, in placement order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardChange {
    /// The name of the database to which the shard belongs.
    pub database: String,
    /// The name of the shard within that database.
    pub shard: String,
    /// Whether the shard is created, dropped or kept.
    pub presence: ShardPresence,
    /// The servers that gain a copy.
    pub gains: Vec<String>,
    /// The servers that lose their copy.
    pub loses: Vec<String>,
    /// Newly listed servers that are not in the cluster.
    pub awaited: Vec<String>,
    /// The preferred owner before the change.
    pub owner_before: Option<String>,
    /// The preferred owner after the change.
    pub owner_after: Option<String>,
}

impl ShardChange {
    fn is_empty(&self) -> bool {
        self.presence == ShardPresence::Kept
            && self.gains.is_empty()
            && self.loses.is_empty()
            && self.awaited.is_empty()
            && self.owner_before == self.owner_after
    }
}

impl fmt::Display for ShardChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}:", self.database, self.shard)?;
        match self.presence {
            ShardPresence::Kept => {}
            ShardPresence::Added => f.write_str(" is new;")?,
            ShardPresence::Dropped => f.write_str(" is dropped;")?,
        }
        let lists =
            [("on", &self.gains), ("no longer on", &self.loses), ("waiting for", &self.awaited)];
        for (label, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
            write!(f, " {label} {};", names.join(", "))?;
        }
        let name = |owner: &Option<String>| owner.clone().unwrap_or_else(|| "none".to_owned());
        if self.owner_before == self.owner_after {
            write!(f, " owner {}", name(&self.owner_after))
        } else {
            write!(f, " owner {} (was {})", name(&self.owner_after), name(&self.owner_before))
        }
    }
}

/// The shards that differ between two configuration versions. A shard that was dropped and
/// recreated appears as both dropped and added.
#[must_use]
pub fn placement_changes<'a>(
    before: &'a Configuration,
    after: &'a Configuration,
) -> Vec<ShardChange> {
    let exists_in = |shard: ShardRef<'_>, config: &Configuration| {
        let other = config.shard(shard.database_name, shard.name);
        other.is_some_and(|other| other.shard.log == shard.shard.log)
    };
    let changes = after.databases.changes_since(&before.databases);
    let is_local = (&before.servers, &before.owner_slots) == (&after.servers, &after.owner_slots);
    let affected = |config: &'a Configuration| match is_local {
        true => Vec::from_iter(changes.iter().flat_map(|change| config.shards_of(change.name))),
        false => Vec::from_iter(config.shards()),
    };
    let dropped = affected(before).into_iter().filter(|shard| !exists_in(*shard, after));
    let mut all: Vec<(LogId, ShardChange)> =
        dropped.map(|shard| (shard.shard.log, moves(Some(shard), None))).collect();
    for shard in affected(after) {
        let old = before.shard(shard.database_name, shard.name);
        let old = old.filter(|old| old.shard.log == shard.shard.log);
        all.push((shard.shard.log, moves(old, Some(shard))));
    }
    all.retain(|(_, moves)| !moves.is_empty());
    let name = |moves: &ShardChange| (moves.database.clone(), moves.shard.clone());
    all.sort_by_cached_key(|(log, moves)| (name(moves), *log));
    all.into_iter().map(|(_, moves)| moves).collect()
}

/// The shard changes that applying `command` now would cause.
///
/// # Errors
/// The [`Rejection`] of the command.
pub fn preview(
    config: &Configuration,
    command: &ConfigCommand,
) -> Result<Vec<ShardChange>, Rejection> {
    let mut after = Some(config.clone());
    apply(&mut after, command)?;
    Ok(after.map_or_else(Vec::new, |after| placement_changes(config, &after)))
}

fn moves(before: Option<ShardRef<'_>>, after: Option<ShardRef<'_>>) -> ShardChange {
    let (subject, presence) = match (before, after) {
        (Some(_), Some(after)) => (after, ShardPresence::Kept),
        (None, Some(after)) => (after, ShardPresence::Added),
        (Some(before), None) => (before, ShardPresence::Dropped),
        (None, None) => unreachable!("a shard must exist before or after the change"),
    };
    let ids = |shard: Option<ShardRef<'_>>| -> BTreeSet<NodeId> {
        shard.map(|shard| shard.servers().map(|(id, _)| id).collect()).unwrap_or_default()
    };
    let without = |shard: Option<ShardRef<'_>>, others: BTreeSet<NodeId>| -> Vec<String> {
        let servers = shard.into_iter().flat_map(ShardRef::servers);
        servers.filter(|(id, _)| !others.contains(id)).map(|(_, s)| s.name.clone()).collect()
    };
    let known: BTreeSet<&str> = before.into_iter().flat_map(ShardRef::missing_servers).collect();
    let awaited =
        after.into_iter().flat_map(ShardRef::missing_servers).filter(|name| !known.contains(name));
    let owner = |shard: Option<ShardRef<'_>>| {
        let shard = shard?;
        shard.preferred_owner().map(|owner| shard.config.name_of(owner))
    };
    ShardChange {
        database: subject.database_name.to_owned(),
        shard: subject.name.to_owned(),
        presence,
        gains: without(after, ids(before)),
        loses: without(before, ids(after)),
        awaited: awaited.map(str::to_owned).collect(),
        owner_before: owner(before),
        owner_after: owner(after),
    }
}
