//! Injects a committed entry that no copy can apply.

use quorate_node::engine::Fault;
use quorate_node::shard::EngineCallKind;
use quorate_node::sql::Position;
use quorate_node::{Index, LogId};

use super::World;

/// Makes the first entry with content after a given index fail in every engine.
#[derive(Debug)]
pub(super) struct Poison {
    log: LogId,
    after: Index,
    /// Set when the first engine reaches the entry.
    entry: Option<Position>,
}

impl Poison {
    /// The fault for an engine call that includes the poisoned entry.
    pub(super) fn fault(&mut self, log: LogId, call: &EngineCallKind) -> Option<Fault> {
        let mut is_poisoned = |at: &Position| {
            log == self.log && at.index > self.after && *self.entry.get_or_insert(*at) == *at
        };
        let reason = "poisoned entry".to_owned();
        match call {
            // The owner loses its open transaction and must replay the entry like a follower.
            EngineCallKind::Commit(at, _) => is_poisoned(at).then_some(Fault::Io(reason)),
            EngineCallKind::Apply(entries, _) => {
                let at = entries.iter().map(|entry| entry.at).find(is_poisoned)?;
                Some(Fault::Conflict { at, reason })
            }
            _ => None,
        }
    }
}

impl World {
    pub(super) fn poison_entry(&mut self, host: usize) {
        self.poison = self.shard_at(host, "db0", "main").and_then(|(_, log)| {
            let after = self.hosts[host].node.as_ref()?.shard(log)?.log().last_index();
            Some(Poison { log, after, entry: None })
        });
        if let Some(Poison { log, .. }) = self.poison {
            self.exceed_budget(log, "an entry that no copy can apply");
        }
    }
}
