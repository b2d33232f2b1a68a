//! The databases of a configuration, in a map that its versions share.
//!
//! Cloning it takes constant time. A lookup or a change takes logarithmic time, and comparing two
//! versions takes time in proportion to their difference.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Index;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use quorate_codec::{encode, encoded_len};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::configuration::Database;
use crate::ids::{LogId, NodeId};

/// The databases, sorted by name. It is encoded as a map from names to databases.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct DatabaseMap {
    by_name: OrdMap<String, Arc<Database>>,
    /// The database and shard name of each log.
    by_log: OrdMap<LogId, Arc<(String, String)>>,
    /// The names, by their lowercase form.
    by_lowercase: OrdMap<String, Arc<str>>,
    /// The number of copies on each server that has any.
    copies: OrdMap<NodeId, usize>,
    /// The encoded size of all entries.
    bytes: usize,
    /// The sum of the CRC-32C of each encoded entry.
    checksum: u32,
}

/// A database that was created, dropped or changed.
#[derive(Clone, Copy, Debug)]
pub struct DatabaseChange<'a> {
    /// The name, which is the same in both versions.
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

/// Reads go straight to the map by name. Changes do not, because they also update the indexes.
impl std::ops::Deref for DatabaseMap {
    type Target = OrdMap<String, Arc<Database>>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl DatabaseMap {
    /// The number of shards in all databases.
    #[must_use]
    pub fn shard_count(&self) -> usize {
        self.by_log.len()
    }

    /// The number of copies that are placed on `node`.
    #[must_use]
    pub fn copies_on(&self, node: NodeId) -> usize {
        self.copies.get(&node).copied().unwrap_or(0)
    }

    /// The logs of the shards from `first` on, in ascending order.
    pub fn logs_from(&self, first: LogId) -> impl Iterator<Item = LogId> {
        self.by_log.range(first..).map(|(log, _)| *log)
    }

    /// The databases that differ from those in `older`, sorted by name.
    #[must_use]
    pub fn changes_since<'a>(&'a self, older: &'a Self) -> Vec<DatabaseChange<'a>> {
        let change = |item: DiffItem<'a, 'a, String, Arc<Database>>| {
            let (name, before, after) = match item {
                DiffItem::Add(name, after) => (name, None, Some(after)),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
                DiffItem::Remove(name, before) => (name, Some(before), None),
            };
            DatabaseChange { name, before: before.map(Arc::as_ref), after: after.map(Arc::as_ref) }
        };
        older.by_name.diff(&self.by_name).map(change).collect()
    }

    /// The database and shard name of a log.
    pub(crate) fn names_of(&self, log: LogId) -> Option<&(String, String)> {
        self.by_log.get(&log).map(Arc::as_ref)
    }

    /// The existing name that equals `name` if the case of ASCII letters is ignored.
    pub(crate) fn similar_name(&self, name: &str) -> Option<&str> {
        self.by_lowercase.get(&name.to_ascii_lowercase()).map(Arc::as_ref)
    }

    /// By how many bytes its encoding exceeds that of an empty map.
    pub(crate) fn encoded_growth(&self) -> usize {
        self.bytes + encoded_len(&self.len()) - encoded_len(&0_usize)
    }

    pub(crate) fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Adds or replaces a database.
    pub(crate) fn insert(&mut self, name: &str, database: Database) {
        let database = Arc::new(database);
        let encoded = encode(&(name, &*database));
        self.bytes += encoded.len();
        self.checksum = self.checksum.wrapping_add(crc32c::crc32c(&encoded));
        holders(&database).for_each(|node| *self.copies.entry(node).or_default() += 1);
        match self.by_name.insert(name.to_owned(), Arc::clone(&database)) {
            Some(before) => self.forget(name, &before, Some(&database)),
            None => _ = self.by_lowercase.insert(name.to_ascii_lowercase(), name.into()),
        }
        for (shard_name, shard) in &database.shards {
            if !self.by_log.contains_key(&shard.log) {
                self.by_log.insert(shard.log, Arc::new((name.to_owned(), shard_name.clone())));
            }
        }
    }

    /// Removes a database. Returns whether it existed.
    pub(crate) fn remove(&mut self, name: &str) -> bool {
        let Some(before) = self.by_name.remove(name) else { return false };
        self.by_lowercase.remove(&name.to_ascii_lowercase());
        self.forget(name, &before, None);
        true
    }

    /// Replaces each database for which `change` returns a new value.
    pub(crate) fn update(&mut self, mut change: impl FnMut(&Database) -> Option<Database>) {
        for (name, database) in &self.by_name.clone() {
            change(database).into_iter().for_each(|changed| self.insert(name, changed));
        }
    }

    fn forget(&mut self, name: &str, before: &Database, after: Option<&Database>) {
        let encoded = encode(&(name, before));
        self.bytes -= encoded.len();
        self.checksum = self.checksum.wrapping_sub(crc32c::crc32c(&encoded));
        for node in holders(before) {
            match self.copies_on(node) {
                1 => self.copies.remove(&node),
                count => self.copies.insert(node, count - 1),
            };
        }
        let change = DatabaseChange { name, before: Some(before), after };
        change.dropped_logs().for_each(|log| _ = self.by_log.remove(&log));
    }
}

/// The server of each copy in `database`.
fn holders(database: &Database) -> impl Iterator<Item = NodeId> {
    database.shards.values().flat_map(|shard| shard.copies.keys().copied())
}

impl<S: AsRef<str> + ?Sized> Index<&S> for DatabaseMap {
    type Output = Arc<Database>;

    fn index(&self, name: &S) -> &Arc<Database> {
        &self.by_name[name.as_ref()]
    }
}

impl fmt::Debug for DatabaseMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for DatabaseMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(&self.by_name)
    }
}

impl<'de> Deserialize<'de> for DatabaseMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut map = Self::default();
        for (name, database) in BTreeMap::<String, Database>::deserialize(deserializer)? {
            map.insert(&name, database);
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::configuration::{ConfigCommand, Configuration};
    use crate::fixture::commands::{after, cluster, create_database};
    use crate::ids::DatabaseId;

    /// Creates the database with this number, or drops it if it exists.
    fn toggle(config: &Configuration, number: u128) -> Configuration {
        let name = format!("Db{number}");
        match config.databases.contains_key(&name) {
            true => after(config, &ConfigCommand::DropDatabase { name }),
            false => after(config, &create_database(name, DatabaseId(number))),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn indexes_size_and_changes_agree_with_the_content(
            steps in prop::collection::vec(prop::collection::vec(0..600_u128, 0..120), 1..8),
        ) {
            let mut config = cluster(&["a"]);
            for numbers in steps {
                let before = config.clone();
                config = numbers.into_iter().fold(config, |config, number| toggle(&config, number));
                let bytes = quorate_codec::encode(&config);
                prop_assert_eq!(config.encoded_bytes(), bytes.len());
                prop_assert_eq!(&quorate_codec::decode::<Configuration>(&bytes).unwrap(), &config);

                let (old, new) = (&before.databases, &config.databases);
                let mut differing = Vec::from_iter(old.keys().chain(new.keys()).map(String::as_str));
                differing.retain(|name| old.get(*name) != new.get(*name));
                differing.sort_unstable();
                differing.dedup();
                let changed = new.changes_since(old).into_iter().map(|change| change.name);
                prop_assert_eq!(Vec::from_iter(changed), differing);
            }
        }
    }
}
