//! Runs the [placer](crate::configuration::plan_placement) on the coordinator.

use std::collections::BTreeSet;

use crate::configuration::{
    ConfigCommand, Prospects, RemoveReason, Server, ServerStatus, plan_placement,
};
use crate::context::View;
use crate::ids::{ConfigVersion, NodeId};
use crate::marks::sometimes;
use crate::replicas::Replicas;
use crate::time::Time;

/// A pass visits every shard, so passes are a further heartbeat interval apart for this many shards.
const SHARDS_PER_HEARTBEAT: usize = 1_000;
/// The most steps in one entry.
const STEPS_MAX: usize = 1_024;

/// Decides when the placer has to run.
#[derive(Default, Debug)]
pub(crate) struct Placing {
    next: Time,
    /// The inputs of the last pass, if it found nothing to do.
    settled: Option<(ConfigVersion, Prospects)>,
}

impl Placing {
    /// The next change of placement, if one is due. `lost` is as in [`Prospects`].
    pub(super) fn next_command(
        &mut self,
        cx: &View,
        replicas: &dyn Replicas,
        lost: BTreeSet<NodeId>,
    ) -> Option<ConfigCommand> {
        // An entry that has not been applied may hold the steps that a pass would find.
        let raft = cx.raft.filter(|raft| raft.applied() == raft.last_index())?;
        let config = cx.cluster_config.filter(|_| cx.now >= self.next)?;
        let is_receptive = |(node, server): &(&NodeId, &Server)| {
            server.status == ServerStatus::Online
                && server.impairment.is_none()
                && raft.is_caught_up(cx.now, **node)
                && replicas.has_room(**node)
        };
        let receptive = config.servers.iter().filter(is_receptive).map(|(node, _)| *node).collect();
        let inputs = (config.version, Prospects { lost, receptive });
        if self.settled.as_ref() == Some(&inputs) {
            return None;
        }
        let heartbeats = 1 + config.databases.shard_count() / SHARDS_PER_HEARTBEAT;
        self.next = cx.now + cx.config.timings.heartbeat * u32::try_from(heartbeats).ok()?;
        let mut steps = plan_placement(config, &inputs.1, cx.config.cluster_limits.arrivals_max);
        steps.truncate(STEPS_MAX);
        if !steps.is_empty() {
            sometimes!(!inputs.1.lost.is_empty(), LostCopyReplaced);
            return Some(ConfigCommand::Place(steps));
        }
        let mut leaving = config.servers.iter().filter(|(_, server)| server.is_leaving);
        let emptied = leaving.find(|(node, _)| config.movable_copies(**node) == 0);
        sometimes!(emptied.is_some(), ServerEmptied);
        // Whether the removal is accepted depends on more than these inputs.
        self.settled = emptied.is_none().then_some(inputs);
        emptied
            .map(|(node, _)| ConfigCommand::Remove { node: *node, reason: RemoveReason::Operator })
    }
}
