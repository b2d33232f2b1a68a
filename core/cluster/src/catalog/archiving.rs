//! Dissolving a single-server cluster while archiving some of its databases.
//!
//! Archiving and dissolving are one log entry, so a database never leaves service unless its server
//! is also committed to joining the cluster that replaces it.

use std::collections::BTreeSet;

use crate::catalog::import::ensure_placement;
use crate::configuration::{Applied, ConfigCommand, Configuration, ImportedDatabase, ShardRef};
use crate::ids::{ClusterId, DatabaseId, NodeId};

impl Configuration {
    /// Whether this cluster has only ever had the server that bootstrapped it. False for a cluster
    /// that shrank to one server or was recovered, either of which may hold the only current data.
    pub(crate) fn never_had_other_members(&self) -> bool {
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

    /// The shards that the dissolution of this cluster archives.
    pub(crate) fn archived_shards(&self) -> impl Iterator<Item = ShardRef<'_>> {
        let archived = self.dissolved_into.as_ref().map(|dissolved| &dissolved.archived);
        self.shards().filter(move |it| archived.is_some_and(|ids| ids.contains(&it.database.id)))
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
        let (rules, drop) = (Box::new(rules), BTreeSet::new());
        Some(ConfigCommand::Configure { name, id, rules, drop, based_on: None })
    }
}

/// Forgets that `cluster` has ended, unless its importer is still expected.
pub(crate) fn readmit(config: &mut Configuration, cluster: ClusterId) -> Applied {
    if !config.has_ended(cluster) || config.reservations.contains_key(&cluster) {
        return Applied::Unchanged;
    }
    config.absorbed.remove(&cluster);
    Applied::Changed
}
