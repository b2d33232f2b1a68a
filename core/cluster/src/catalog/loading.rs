//! Databases that are created with content.
//!
//! Such a database is *loading* from the entry that creates it until the one that finishes it. The
//! host serves no request for it in between, so the content cannot replace an acknowledged write.
//! Every other end of a load drops the database, and none can drop one that has been finished.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::catalog::changes;
use crate::catalog::placement::lists;
use crate::catalog::validation::Validation;
use crate::configuration::{Applied, Configuration, DatabaseMap, DatabaseRules, Rejection};
use crate::ids::{DatabaseId, LogId, NodeId};

/// The databases that are loading, and the remains of those that were never finished.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Loads {
    /// The server that supplies the content of each database.
    loaders: BTreeMap<String, NodeId>,
    /// The logs of the latest abandoned loads.
    discarded: BTreeSet<LogId>,
}

impl Loads {
    /// A server that misses the end of more logs than this archives the files of the oldest.
    const DISCARDED_MAX: usize = 4 * Configuration::SHARDS_MAX;

    /// Whether no database is loading.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.loaders.is_empty()
    }

    /// Whether the database of this name is loading.
    #[must_use]
    pub fn contains(&self, database: &str) -> bool {
        self.loaders.contains_key(database)
    }

    /// The names of the databases that are loading.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.loaders.keys()
    }

    /// The names of the databases that `loader` is loading.
    pub fn of(&self, loader: NodeId) -> impl Iterator<Item = &String> {
        self.loaders.iter().filter(move |(_, it)| **it == loader).map(|(name, _)| name)
    }

    /// Whether `log` was dropped before any client could use it, so that its files need no archive.
    #[must_use]
    pub fn is_discarded(&self, log: LogId) -> bool {
        self.discarded.contains(&log)
    }

    /// Rejects a change that needs every database to be complete.
    pub(crate) fn check_none(&self) -> Result<(), Rejection> {
        self.names().next().map_or(Ok(()), |name| self.check_loaded(name))
    }

    /// Rejects a change to a database that is loading.
    ///
    /// # Errors
    /// [`Rejection::Loading`].
    pub fn check_loaded(&self, name: &str) -> Result<(), Rejection> {
        if self.contains(name) { Err(Rejection::Loading { name: name.to_owned() }) } else { Ok(()) }
    }
}

pub(crate) fn begin(
    config: &mut Configuration,
    (name, id, rules): (&str, DatabaseId, &DatabaseRules),
    loader: NodeId,
) -> Result<Applied, Rejection> {
    if !lists::is_online(config, loader) {
        return Err(Rejection::ServerAway { server: config.name_of(loader) });
    }
    changes::create(config, name, id, rules, Validation::Strict)?;
    config.loads.loaders.insert(name.to_owned(), loader);
    Ok(Applied::Changed)
}

pub(crate) fn finish(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
) -> Result<Applied, Rejection> {
    if !exists(config, name, id) {
        return Err(Rejection::LoadAbandoned { name: name.to_owned() });
    }
    Ok(config.loads.loaders.remove(name).map_or(Applied::Unchanged, |_| Applied::Changed))
}

pub(crate) fn abandon(config: &mut Configuration, name: &str, id: DatabaseId) -> Applied {
    if exists(config, name, id) { discard(config, name) } else { Applied::Unchanged }
}

/// Drops the database `name` if it is loading.
pub(crate) fn discard(config: &mut Configuration, name: &str) -> Applied {
    if config.loads.loaders.remove(name).is_none() {
        return Applied::Unchanged;
    }
    let discarded = &mut config.loads.discarded;
    discarded.extend(config.databases[name].shards.values().map(|shard| shard.log));
    while discarded.len() > Loads::DISCARDED_MAX {
        discarded.pop_first();
    }
    config.databases.remove(name);
    Applied::Changed
}

/// Ends the loads whose server is away or has been removed, because nothing would finish them.
pub(crate) fn discard_orphans(config: &mut Configuration) {
    for (name, loader) in config.loads.loaders.clone() {
        if !lists::is_online(config, loader) {
            discard(config, &name);
        }
    }
}

/// Ends the loads of which a shard has been recovered since `before`. It may have lost its content.
pub(crate) fn discard_recovered(config: &mut Configuration, before: &DatabaseMap) {
    let after = config.databases.clone();
    for change in after.changes_since(before) {
        if change.dropped_logs().next().is_some() {
            discard(config, change.name);
        }
    }
}

/// Ends all loads when the cluster is recovered. The entry that finished one may be among the lost
/// ones, and clients may have written since, so the files are archived.
pub(crate) fn drop_all(config: &mut Configuration) {
    for name in std::mem::take(&mut config.loads.loaders).keys() {
        config.databases.remove(name);
    }
}

fn exists(config: &Configuration, name: &str, id: DatabaseId) -> bool {
    config.databases.get(name).is_some_and(|database| database.id == id)
}
