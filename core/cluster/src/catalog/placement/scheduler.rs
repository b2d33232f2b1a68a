//! Runs the [placer](crate::configuration::plan_placement) on the coordinator.
//!
//! The placer is a pure function. This module gathers what only the coordinator knows (which
//! servers are lost or have room, and which copies have stalled), and limits how often it runs,
//! because one *pass* visits every shard. None of its state is needed for safety: a new coordinator
//! starts without it, and merely takes longer to give up a stalled copy.

use std::collections::{BTreeMap, BTreeSet};

use super::arrivals::{Arrivals, Progress};
use crate::configuration::{
    ConfigCommand, Configuration, Prospects, ServerStatus, ShardRef, plan_placement,
};
use crate::ids::{ConfigVersion, LogId, NodeId};
use crate::marks::sometimes;
use crate::time::Time;
use crate::{Replicas, View};

/// A pass visits every shard, so each time this many shards add one heartbeat interval to the time
/// between passes.
const SHARDS_PER_HEARTBEAT: usize = 1_000;
/// The most steps in one entry.
const STEPS_MAX: usize = 1_024;
/// Sizes and free space change with every write. They alone cause a pass only after this many
/// intervals.
const SETTLED_INTERVALS: u32 = 64;
/// However low `replace_after` is set, a copy may make no progress for this many times
/// `max_no_heartbeat`. That leaves time to notice the loss of a donor, and to try another.
const STALL_TIMEOUT_MIN: u32 = 4;

/// The inputs of a pass, apart from sizes: the configuration version, the lost servers, and those
/// that can take copies.
type Inputs = (ConfigVersion, BTreeSet<NodeId>, Vec<NodeId>);

/// Decides when the placer has to run.
#[derive(Default, Debug)]
pub(crate) struct PlacementScheduler {
    last_pass: Time,
    /// The inputs of the last pass, if it found nothing to do or to wait for.
    settled: Option<Inputs>,
    /// Whether the last pass found no step to take, and no arriving copy.
    pub is_at_rest: bool,
    pub arrivals: Arrivals,
}

impl PlacementScheduler {
    /// The next change of placement, if one is due. `lost` is as in [`Prospects`].
    pub(crate) fn next_command(
        &mut self,
        cx: &View,
        replicas: &dyn Replicas,
        lost: BTreeSet<NodeId>,
    ) -> Option<ConfigCommand> {
        // An entry that has not been applied may hold the steps that a pass would find.
        let raft = cx.raft.filter(|raft| raft.applied() == raft.last_index())?;
        let config = cx.cluster_config?;
        let skipped_passes = config.databases.shard_count() / SHARDS_PER_HEARTBEAT;
        let interval = cx.options.timings.heartbeat * u32::try_from(1 + skipped_passes).ok()?;
        let elapsed = cx.now.since(self.last_pass);
        if elapsed < interval {
            return None;
        }
        let mut receptive = BTreeMap::new();
        for (&node, server) in &config.servers {
            if server.status == ServerStatus::Online && raft.is_caught_up(cx.now, node) {
                let room = replicas.room(node);
                // New shards are placed by `configuration::apply`, which sees only the
                // configuration, so a lack of space has to be recorded there.
                if room.is_none() != server.is_short_of_space && cx.peer(node).is_connected {
                    return Some(ConfigCommand::SetShortOfSpace { node, is_short: room.is_none() });
                }
                if let (Some(room), None) = (room, server.impairment) {
                    receptive.insert(node, room);
                }
            }
        }
        let inputs = (config.version, lost.clone(), receptive.keys().copied().collect());
        if self.settled.as_ref() == Some(&inputs) && elapsed < interval * SETTLED_INTERVALS {
            return None;
        }
        self.last_pass = cx.now;
        let timings = &cx.options.timings;
        let timeout = timings.replace_after.max(timings.max_no_heartbeat * STALL_TIMEOUT_MIN);
        // Time in which no pass ran is not held against a copy, beyond one late pass.
        self.arrivals.observe(
            &arrival_progress(config, replicas),
            elapsed.min(interval * 2),
            timeout,
        );
        let prospects = Prospects {
            lost,
            receptive,
            stalled: self.arrivals.stalled().collect(),
            with_former_copy: with_former_copy(config, replicas),
            skipped_passes,
        };
        let command = restarts(config).or_else(|| {
            let (size_of, limits) = (|log| replicas.copy_bytes(log), &cx.options.cluster_limits);
            let mut steps = plan_placement(config, &prospects, &size_of, limits.arrivals_max);
            steps.truncate(STEPS_MAX);
            sometimes!(!steps.is_empty() && !prospects.lost.is_empty(), LostCopyReplaced);
            (!steps.is_empty()).then_some(ConfigCommand::Place(steps))
        });
        self.is_at_rest = command.is_none() && !self.arrivals.is_any_expected();
        self.settled = (command.is_none() && self.arrivals.is_empty()).then_some(inputs);
        command
    }
}

/// The reported progress of the incomplete copies that can be expected to arrive.
fn arrival_progress(config: &Configuration, replicas: &dyn Replicas) -> Progress {
    let copies =
        config.shards().flat_map(|it| it.expected_arrivals().map(move |node| (it.shard.log, node)));
    copies.filter_map(|(log, node)| Some(((log, node), replicas.arrival(log, node)?))).collect()
}

/// See [`Prospects::with_former_copy`]. It goes by what the servers report, because the
/// configuration forgets the copies of a removed server, which may join again and still have their
/// votes. Test: `shard_is_repaired_from_a_removed_server_that_has_joined_again_with_its_vote`.
fn with_former_copy(config: &Configuration, replicas: &dyn Replicas) -> BTreeSet<LogId> {
    let has_former_copy = |shard: &ShardRef<'_>| {
        config.servers.iter().any(|(node, server)| {
            server.status == ServerStatus::Online
                && !shard.shard.copies.contains_key(node)
                && replicas.has_copy(shard.shard.log, *node)
        })
    };
    let lacks_master = |shard: &ShardRef<'_>| {
        shard.wanted_copies().is_some()
            && (shard.masters().next().is_none()
                || shard.masters().any(|(node, _)| !shard.is_complete_on(node)))
    };
    config.shards().filter(lacks_master).filter(has_former_copy).map(|it| it.shard.log).collect()
}

/// Starts the new shards again whose initial voters lack a quorum. They have accepted no write, so
/// nothing is lost. Test: `new_shard_starts_again_if_its_tie_breaker_had_just_lost_its_disk`.
fn restarts(config: &Configuration) -> Option<ConfigCommand> {
    let shards = config.shards().filter(|shard| shard.restarted().is_some());
    let logs = Vec::from_iter(shards.map(|shard| shard.shard.log).take(STEPS_MAX));
    sometimes!(!logs.is_empty(), ShardRestarted);
    (!logs.is_empty()).then_some(ConfigCommand::RestartShards(logs))
}
