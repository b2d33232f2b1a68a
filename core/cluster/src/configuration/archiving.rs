//! Dissolving a single-server cluster while archiving some of its databases.
//!
//! Archiving and dissolving are one log entry, so a database never leaves service unless its server
//! is also committed to joining the cluster that replaces it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use super::import::ensure_placement;
use super::{
    Absorption, Applied, ConfigCommand, Configuration, ImportedDatabase, Rejection, ShardRef, merge,
};
use crate::ids::{ClusterId, DatabaseId, NodeId};

impl Configuration {
    /// Whether this cluster has only ever had the server that bootstrapped it. False for a cluster
    /// that shrank to one server or was recovered, either of which may hold the only current data.
    #[must_use]
    pub fn never_had_other_members(&self) -> bool {
        // `owner_slots` keeps a slot for every server that joined, except across a recovery.
        self.owner_slots.len() == 1 && self.departed.is_empty() && self.origin == self.cluster
    }

    /// This configuration without the given databases.
    pub(crate) fn without(&self, databases: &BTreeSet<DatabaseId>) -> Self {
        let mut rest = self.clone();
        for (name, _) in self.databases.iter().filter(|(_, it)| databases.contains(&it.id)) {
            rest.databases.remove(name);
        }
        rest
    }

    /// The shards archived by [`ConfigCommand::DissolveArchiving`]. That command records them by
    /// removing their only copy, because the encoding of the configuration cannot gain a field.
    pub fn archived_shards(&self) -> impl Iterator<Item = ShardRef<'_>> {
        self.shards().filter(|shard| self.dissolved_into.is_some() && shard.shard.copies.is_empty())
    }

    /// A command that makes `node` a master of every shard of the first database where it is not.
    pub(crate) fn next_placement_on(&self, node: NodeId) -> Option<ConfigCommand> {
        let shard = self.shards().find(|shard| shard.masters().all(|(id, _)| id != node))?;
        let ImportedDatabase { name, id, mut rules, logs, .. } = self
            .databases_for_import()
            .into_iter()
            .find(|database| database.id == shard.database.id)?;
        // With a number of copies, the cluster may choose other servers unless the list names this one.
        let is_implied = rules.settings.copies.is_none();
        ensure_placement(&mut rules, &logs, &self.name_of(node), is_implied);
        // The import ends this setting in any case, and `node` may be in another zone.
        rules.settings.commits_in_zone = false;
        Some(ConfigCommand::Configure {
            name,
            id,
            rules: Box::new(rules),
            drop: BTreeSet::new(),
            based_on: None,
        })
    }
}

/// Applies [`ConfigCommand::DissolveArchiving`].
pub(super) fn dissolve(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[SocketAddr],
    imported: &[ImportedDatabase],
    archived: &BTreeSet<DatabaseId>,
) -> Result<Applied, Rejection> {
    if config.sole_server().is_none() {
        return Err(Rejection::NotAlone);
    }
    if !config.without(archived).matches_import(imported) {
        return Err(Rejection::ImportMismatch);
    }
    merge::mark_dissolved(config, into, addresses, !imported.is_empty())?;
    config.databases.update(|database| {
        let mut database = archived.contains(&database.id).then(|| database.clone())?;
        database.shards.values_mut().for_each(|shard| Arc::make_mut(shard).copies.clear());
        Some(database)
    });
    Ok(Applied::Changed)
}

/// Applies [`ConfigCommand::Readmit`].
pub(super) fn readmit(config: &mut Configuration, cluster: ClusterId) -> Applied {
    match config.absorbed.get(&cluster) {
        Some(Absorption::Done | Absorption::Abandoned)
            if !config.reservations.contains_key(&cluster) =>
        {
            config.absorbed.remove(&cluster);
            Applied::Changed
        }
        _ => Applied::Unchanged,
    }
}
