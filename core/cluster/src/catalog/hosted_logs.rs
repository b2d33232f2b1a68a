//! The lifecycle's questions to the catalog. They name logs and servers, never databases.

use std::collections::BTreeSet;

use crate::View;
use crate::configuration::ShardRef;
use crate::ids::{LogId, NodeId};

impl View<'_> {
    /// Whether the latest known configuration has dropped the shard with this log.
    pub(crate) fn is_dropped(&self, log: LogId) -> bool {
        self.latest_config().is_some_and(|config| config.is_dropped(log))
    }

    /// The servers on which the latest known configuration places a copy of `log`.
    pub(crate) fn servers_of(&self, log: LogId) -> impl Iterator<Item = NodeId> {
        self.latest_shard(log).into_iter().flat_map(|shard| shard.shard.copies.keys().copied())
    }

    /// The [holders](ShardRef::holders) of `log` in the latest known configuration.
    pub(crate) fn holders_of(&self, log: LogId) -> impl Iterator<Item = NodeId> {
        self.latest_shard(log).into_iter().flat_map(ShardRef::holders)
    }

    /// The hosted logs that have started, in the applied configuration.
    pub(crate) fn started_logs(&self) -> BTreeSet<LogId> {
        let shards = self.cluster_config.into_iter().flat_map(|config| config.shards());
        shards.filter(|it| !it.awaits_start()).map(|shard| shard.shard.log).collect()
    }

    fn latest_shard(&self, log: LogId) -> Option<ShardRef<'_>> {
        self.latest_config()?.shard_of(log)
    }
}
