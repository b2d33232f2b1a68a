//! The loads that this process runs, and the end of those that it has given up.
//!
//! The configuration drops a loading database once its server is away. A server that stays online,
//! or restarts quickly, must do that itself. It compares the configuration with the loads that it
//! still runs, so it also ends one that began after its command had timed out.

use std::collections::BTreeSet;

use crate::configuration::{ConfigCommand, Configuration, MAIN, ShardRef};
use crate::context::View;
use crate::ids::{DatabaseId, LogId};
use crate::sql::RequestError;
use crate::time::Time;

/// The databases that this process is loading.
#[derive(Default, Debug)]
pub(crate) struct RunningLoads {
    ids: BTreeSet<DatabaseId>,
    next_attempt: Time,
}

impl RunningLoads {
    pub(crate) fn begin(&mut self, id: DatabaseId) {
        self.ids.insert(id);
    }

    pub(crate) fn end(&mut self, id: DatabaseId) {
        self.ids.remove(&id);
    }

    /// The shard with these names, if this process is loading its database.
    pub(crate) fn shard<'a>(
        &self,
        cx: &View<'a>,
        database: &str,
        shard: Option<&str>,
    ) -> Option<ShardRef<'a>> {
        let shard = cx.cluster_config?.shard(database, shard.unwrap_or(MAIN))?;
        (cx.accepts_requests() && self.ids.contains(&shard.database.id)).then_some(shard)
    }

    pub(crate) fn next(&self, cx: &View) -> Option<Time> {
        self.orphans(cx).next().map(|_| self.next_attempt)
    }

    /// The commands that are due to drop what this node no longer loads.
    pub(crate) fn drive(&mut self, cx: &View) -> Vec<ConfigCommand> {
        if cx.now < self.next_attempt {
            return Vec::new();
        }
        let abandon =
            |(name, id): (&String, _)| ConfigCommand::AbandonLoad { name: name.clone(), id };
        let commands = Vec::from_iter(self.orphans(cx).map(abandon));
        if !commands.is_empty() {
            self.next_attempt = cx.now + cx.options.timings.retry;
        }
        commands
    }

    fn orphans<'a>(&self, cx: &View<'a>) -> impl Iterator<Item = (&'a String, DatabaseId)> {
        let me = cx.id();
        let own = cx.cluster_config.into_iter().flat_map(move |config| {
            config.loads.of(me).map(|name| (name, config.databases[name.as_str()].id))
        });
        own.filter(|(_, id)| !self.ids.contains(id))
    }
}

/// Refuses a request for a database that is loading, whose content would replace a write and is
/// missing from a read. Test: `loading_database_accepts_no_request`.
pub(super) fn check_loaded(config: &Configuration, database: &str) -> Result<(), RequestError> {
    config.loads.check_loaded(database).map_err(|it| RequestError::Unavailable(it.to_string()))
}

impl View<'_> {
    /// Whether `log` belongs to a database that is loading.
    pub(crate) fn is_loading(&self, log: LogId) -> bool {
        // This runs for every awake shard in every turn, and loads are rare.
        let config = self.cluster_config.filter(|config| !config.loads.is_idle());
        let shard = config.and_then(|config| config.shard_of(log));
        shard.is_some_and(|shard| shard.config.loads.contains(shard.database_name))
    }
}
