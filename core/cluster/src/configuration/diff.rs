//! Finds the databases that differ between two versions of the configuration.
//!
//! A command usually changes one database of up to a thousand. Versions share the others, so
//! comparing pointers finds the change much faster than visiting every shard.

use std::sync::Arc;

use super::cluster::Configuration;
use super::database::Database;
use super::ownership::ShardRef;
use crate::ids::LogId;

/// A database that was created, dropped or possibly changed.
#[derive(Clone, Copy, Debug)]
pub struct DatabaseChange<'a> {
    /// The database name.
    pub name: &'a str,
    /// The database in the older version, if it existed.
    pub before: Option<&'a Database>,
    /// The database in the newer version, if it exists.
    pub after: Option<&'a Database>,
}

impl DatabaseChange<'_> {
    /// The logs of the shards that the change dropped.
    pub fn dropped_logs(self) -> impl Iterator<Item = LogId> {
        let before = self.before.into_iter().flat_map(|database| &database.shards);
        before.filter_map(move |(name, shard)| {
            let after = self.after.and_then(|database| database.shards.get(name));
            after.is_none_or(|after| after.log != shard.log).then_some(shard.log)
        })
    }
}

impl Configuration {
    /// The databases that this version does not share with `older`, sorted by name. Versions that
    /// were decoded separately share none, so an unchanged database may be included.
    #[must_use]
    pub fn database_changes<'a>(&'a self, older: &'a Self) -> Vec<DatabaseChange<'a>> {
        let (mut old, mut new) =
            (older.databases.iter().peekable(), self.databases.iter().peekable());
        let mut changes = Vec::new();
        loop {
            let name = match (old.peek().copied(), new.peek().copied()) {
                (Some((_, before)), Some((_, after))) if Arc::ptr_eq(before, after) => {
                    old.next();
                    new.next();
                    continue;
                }
                (Some((before, _)), Some((after, _))) => before.min(after),
                (Some((name, _)), None) | (None, Some((name, _))) => name,
                (None, None) => return changes,
            };
            let before = old.next_if(|(next, _)| *next == name).map(|(_, database)| &**database);
            let after = new.next_if(|(next, _)| *next == name).map(|(_, database)| &**database);
            changes.push(DatabaseChange { name, before, after });
        }
    }

    /// The shards of one database, sorted by name. Empty if it does not exist.
    pub fn shards_of<'a>(&'a self, database: &str) -> impl Iterator<Item = ShardRef<'a>> + use<'a> {
        let found = self.databases.get_key_value(database);
        found.into_iter().flat_map(move |(database_name, database)| {
            database.shards.iter().map(move |(name, shard)| ShardRef {
                config: self,
                database_name,
                database,
                name,
                shard,
            })
        })
    }
}
