//! Finds a shard in the configuration by its log id, without searching all databases.

use std::collections::BTreeMap;

use crate::configuration::{Configuration, ShardRef};
use crate::ids::LogId;

/// The database and shard name of each log in the applied configuration.
#[derive(Default, Debug)]
pub struct ShardIndex(BTreeMap<LogId, (String, String)>);

impl ShardIndex {
    /// Follows the applied configuration from `before` to `after`.
    pub(crate) fn update(&mut self, before: Option<&Configuration>, after: Option<&Configuration>) {
        let entry = |shard: ShardRef<'_>| {
            (shard.shard.log, (shard.database_name.to_owned(), shard.name.to_owned()))
        };
        let Some((before, after)) = before.zip(after) else {
            self.0 = after.into_iter().flat_map(Configuration::shards).map(entry).collect();
            return;
        };
        for change in after.database_changes(before) {
            change.dropped_logs().for_each(|log| _ = self.0.remove(&log));
            self.0.extend(after.shards_of(change.name).map(entry));
        }
    }

    /// Same as [`Configuration::shard_of`]. That search is still needed for a log that is not in
    /// the index, because `config` may be a relayed version.
    pub fn find<'a>(&self, config: &'a Configuration, log: LogId) -> Option<ShardRef<'a>> {
        let indexed = self.0.get(&log).and_then(|(database, shard)| config.shard(database, shard));
        indexed.filter(|found| found.shard.log == log).or_else(|| config.shard_of(log))
    }
}
