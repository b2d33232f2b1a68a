//! Compares the layout of every server with the owners that the shards really have.

use std::collections::BTreeMap;

use quorate_node::State;

use super::World;

impl World {
    /// Describes each shard for which a member's layout names another owner or term than the real one.
    /// The layouts may lag, so this only keeps a run from converging.
    pub(super) fn untrue_layouts(&self) -> Vec<String> {
        let mut owners = BTreeMap::new();
        for (_, node) in self.running() {
            for (log, shard) in node.shards().filter(|(_, shard)| shard.log().is_leader()) {
                let owner = owners.entry((node.cluster(), log)).or_insert(None);
                *owner = (*owner).max(Some((shard.log().term(), node.id())));
            }
        }
        let mut problems = Vec::new();
        for (host, node) in self.running().filter(|(_, node)| node.state() == State::Member) {
            for shard in node.layout().into_iter().flat_map(|layout| layout.shards) {
                let named = shard.owner.map(|owner| (shard.term, owner));
                if let Some(real) = owners.get(&(node.cluster(), shard.log))
                    && *real != named
                {
                    problems.push(format!(
                        "the layout of host {host} names {named:?} as the owner of {:?}, not {real:?}",
                        shard.log
                    ));
                }
            }
        }
        problems
    }
}
