//! Finds the data that a change of the configuration would drop, and the quorums that it would end.

use quorate_node::configuration::{
    self, ConfigCommand, Configuration, ConfigurationQueries as _, Database, ServerStatus,
    ShardPresence, ShardRef, SqlSettings,
};

use crate::api::confirmation::{Consequence, Hazard};

/// The consequences of `command`, if it is a valid change of a database's settings.
pub(super) fn of_settings(config: &Configuration, command: &ConfigCommand) -> Vec<Consequence> {
    let ConfigCommand::Configure { name, .. } = command else { return Vec::new() };
    let mut after = Some(config.clone());
    let Some(after) = configuration::apply(&mut after, command).ok().and(after) else {
        return Vec::new();
    };
    let mut dropped = Vec::new();
    for change in configuration::placement_changes(config, &after) {
        let shard = format!("{}/{}", change.database, change.shard);
        if change.presence == ShardPresence::Dropped {
            dropped.push(format!("{shard} is dropped with its data"));
        } else if !change.loses.is_empty() {
            dropped
                .push(format!("the copies of {shard} on {} are deleted", change.loses.join(", ")));
        }
    }
    dropped.extend(lost_feed(name, &config.databases[name], &after.databases[name]));
    let mut stopped = Vec::new();
    for new in after.shards_of(name) {
        let Some(old) = config.shard(name, new.name) else { continue };
        // The cluster chooses these copies later.
        if let Some(wanted) = new.wanted_copies()
            && old.wanted_copies() != Some(wanted)
            && let surplus @ 1.. = new.shard.copies.len().saturating_sub(wanted)
        {
            dropped.push(format!("{surplus} of the copies of {name}/{} are deleted", new.name));
        }
        let ((had, required), (has, needed)) = (votes(old), votes(new));
        if had >= required && has < needed {
            stopped.push(format!(
                "{name}/{} stops accepting writes: it needs {needed} voting copies, and has {has} on \
                 servers that are up",
                new.name
            ));
        }
    }
    let of = |kind| move |message| Consequence { kind, message };
    let dropped = dropped.into_iter().map(of(Hazard::DropsData));
    dropped.chain(stopped.into_iter().map(of(Hazard::EndsQuorum))).collect()
}

/// The voters of a shard whose servers are up, and how many a write needs.
fn votes(shard: ShardRef<'_>) -> (usize, usize) {
    let voters = shard.masters().count();
    let up = shard.masters().filter(|(_, server)| server.status == ServerStatus::Online).count();
    // The cluster adds the voters that a number of copies lacks.
    let coming = shard.wanted_voters() - voters;
    let needed = shard.write_quorum().copies(voters + coming).max(voters.div_ceil(2));
    (up + coming, needed)
}

/// Describes the events of the change feed that new settings delete.
fn lost_feed(name: &str, before: &Database, after: &Database) -> Option<String> {
    let old = SqlSettings::of(&before.settings).change_feed.as_ref()?;
    let new = SqlSettings::of(&after.settings).change_feed.as_ref();
    match new.filter(|new| new.tables == old.tables) {
        None => Some(format!("the change feed of {name} is deleted, with the events not yet read")),
        Some(new) if new.max_age_seconds < old.max_age_seconds || new.max_bytes < old.max_bytes => {
            Some(format!(
                "the events beyond the new limits of the change feed of {name} are deleted"
            ))
        }
        Some(_) => None,
    }
}

/// The shards whose only known data is on `server`, if that is away. The cluster refuses to remove
/// such a server while it runs.
pub(super) fn of_removal(config: &Configuration, server: &str) -> Vec<Consequence> {
    let is_away =
        |node: &_| config.servers.get(node).is_some_and(|it| it.status == ServerStatus::Away);
    let Some(node) = config.identify(server).filter(is_away) else { return Vec::new() };
    let change = configuration::OperatorChange::Remove;
    if configuration::preview(config, &ConfigCommand::Operator { node, name: None, change })
        .is_err()
    {
        return Vec::new();
    }
    let is_last = |shard: &ShardRef<'_>| {
        shard.shard.copies.contains_key(&node)
            && !shard.awaits_start()
            && shard.holders().all(|holder| holder == node)
    };
    let describe = |shard: ShardRef<'_>| Consequence {
        kind: Hazard::DropsData,
        message: format!(
            "no other server has a complete copy of {}/{}",
            shard.database_name, shard.name
        ),
    };
    config.shards().filter(is_last).map(describe).collect()
}
