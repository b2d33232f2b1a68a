//! The owners that this node names in its layout, whether or not it has a copy of their shards.
//!
//! They come from the shard reports, which are sent only when they change, so idle shards cost nothing.
//! An owner is replaced only by that of a later term. It stays when the reports end, as it does for
//! clients, which merge the layouts of several servers by term.

use std::collections::BTreeMap;

use crate::Event;
use crate::configuration::{Configuration, ConfigurationQueries as _};
use crate::context::Context;
use crate::ids::{LogId, NodeId, Term};

/// The latest owner of each shard in the applied configuration that has had one.
#[derive(Default, Debug)]
pub(crate) struct KnownOwners(BTreeMap<LogId, (NodeId, Term)>);

impl KnownOwners {
    /// The owner of the shard with this log, and the term in which it leads.
    pub(crate) fn get(&self, log: LogId) -> Option<(NodeId, Term)> {
        self.0.get(&log).copied()
    }

    /// Adopts the owner that is reported for `log`, if its term is later than the known one.
    pub(crate) fn refresh(&mut self, cx: &mut Context, log: LogId) {
        let Some((term, node)) = cx.shards.reports.latest_owner(log) else { return };
        let is_later = self.get(log).is_none_or(|(_, known)| term > known);
        if is_later && cx.listed_shard(log).is_some() {
            self.0.insert(log, (node, term));
            cx.emit(Event::KnownOwner { log, node, term });
        }
    }

    /// Forgets the dropped shards, and looks up the new ones, because a report can arrive before the
    /// configuration that lists its shard, and is not repeated.
    ///
    /// Test: `server_that_joins_names_the_owners_of_idle_shards`.
    pub(crate) fn on_config_changed(&mut self, cx: &mut Context, before: Option<&Configuration>) {
        let Some(config) = cx.view.cluster.cluster_config else { return };
        let Some(before) = before else {
            self.0.clear();
            return config.shards().for_each(|it| self.refresh(cx, it.shard.log));
        };
        for change in config.databases.changes_since(&before.databases) {
            change.dropped_logs().for_each(|log| _ = self.0.remove(&log));
            config.shards_of(change.name).for_each(|it| self.refresh(cx, it.shard.log));
        }
    }
}
