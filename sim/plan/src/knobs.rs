//! Small limits, after FoundationDB's knobs. Half of the runs make a random subset of core's size
//! and count limits so small that a short run reaches them.
//!
//! The limits that most runs should vary, such as batch sizes and log retention, are drawn with the
//! rest of the plan instead. A test checks that every limit is varied in one of the two ways.

use std::collections::BTreeMap;

use quorate_node::ClusterLimits;
use quorate_node::NodeLimits;
use quorate_node::client::{ClientLimits, ServiceLimits};
use quorate_node::shard::ShardLimits;
use quorate_node::{Limits, Window};

use super::Plan;
use crate::hash::mix;
use crate::random::{RngStream, SimRng};

/// The values of the limits that a run makes small, by name.
pub type SmallLimits = BTreeMap<String, u64>;

/// A limit that can be made small.
struct Knob {
    name: &'static str,
    /// The values to draw from, ascending. With less than the first, a cluster may not work at all.
    values: &'static [u64],
    set: fn(&mut Plan, u64),
}

/// Lists the knobs as `group.field: values`, where `group` is a function that finds the struct.
/// `group.field in other` names another function.
macro_rules! knobs {
    (@first $find:ident $($rest:ident)?) => { $find };
    ($($group:ident.$field:ident $(in $other:ident)?: $values:expr,)*) => {
        &[$(Knob {
            name: concat!(stringify!($group), ".", stringify!($field)),
            values: &$values,
            set: |plan, value| {
                let limits = knobs!(@first $($other)? $group)(plan);
                assign(limits.map(|limits| &mut limits.$field), value)
            },
        }),*]
    };
}

// An entry or a request has a few hundred bytes, and a row or a cached response about twenty.
const KNOBS: &[Knob] = knobs! {
    raft.append_bytes_max: [1, 300, 2_000],
    raft.fetched_in_flight_max: [1, 2],
    raft.uncommitted_max: [1, 2, 8],
    node.arrivals_max in cluster: [1],
    raft.batches_max: [1, 2, 8],
    raft.reads_max: [1],
    raft.past_memberships_max: [0, 1, 2],
    window.bytes_max: [0, 300, 2_000],
    // One link to each of up to 17 peers.
    node.links_max in cluster: [18],
    // Two nodes may dial each other at once.
    node.links_per_peer_max in cluster: [2],
    node.duplicate_links_max in cluster: [2],
    node.peer_incarnations_max in cluster: [1, 3],
    node.seed_dials_max in cluster: [1, 2],
    node.announced_dials_max in cluster: [1, 2],
    node.refused_peers_max in cluster: [1],
    node.sightings_max in cluster: [1, 3],
    node.packet_logs_max: [1, 2],
    node.unfragmented_bytes_max: [0, 100],
    node.fragment_bytes: [16, 64],
    node.commands_max in cluster: [1, 2],
    node.awaited_entries_max in cluster: [1, 2],
    node.sql_requests_max: [1, 2, 8],
    node.essential_reserve: [0, 1],
    node.snapshots_max: [0, 1, 2],
    node.early_messages_max: [0, 1, 2],
    node.outgoing_transfers_max: [1],
    node.outgoing_uploads_max: [1],
    node.incoming_transfers_max: [1],
    node.catch_up_rounds_max: [0, 1],
    node.woken_shards_max: [1, 2],
    node.stats_collections_max: [1, 2],
    node.stats_waiters_max: [1, 2],
    node.backup_uploads_max: [1, 2],
    node.backup_maintenance_max: [1],
    node.backup_audits_max: [2, 4],
    node.backup_watermarks_max: [2],
    shard.hash_calls_max: [1, 2],
    shard.run_chunks_in_flight_max: [1, 2],
    shard.transaction_bytes_max: [200, 400],
    shard.apply_bytes_max: [1, 100],
    shard.delayed_entries_max: [1, 2],
    shard.queries_max: [1, 2],
    shard.snapshots_max: [0, 1, 2],
    shard.sync_after_bytes: [1, 200],
    shard.holds_max: [1, 2],
    shard.session_responses_max: [1, 2, 8],
    shard.all_sessions_bytes_max: [0, 50, 200],
    shard.entry_response_bytes_max: [0, 30],
    shard.queued_steps_max: [1],
    shard.ended_transactions_max: [0, 1, 2],
    shard.transactions_max: [1, 4],
    shard.workspaces_max: [0, 1, 2],
    shard.workspace_bytes_max: [0, 30],
    shard.journal_bytes_max: [0, 400, 800],
    shard.all_journals_bytes_max: [0, 1_000],
    shard.commits_remembered_max: [0, 2],
    shard.profiles_max: [1, 2],
    shard.transfer_window_max: [1, 2],
    shard.copy_rate_max: [10_000, 100_000],
    client.dials_max: [1],
    client.direct_connections_max: [0, 1],
    client.unacknowledged_max: [1, 2],
    client.journals_max: [1, 2],
    client.journal_bytes_factor: [1],
    client.replays_max: [0, 1],
    client.seen_prune_threshold: [0],
    service.in_flight_max: [1, 2],
    service.in_flight_bytes_max: [0, 400],
};

fn assign<T: TryFrom<u64>>(field: Option<&mut T>, value: u64) {
    if let (Some(field), Ok(value)) = (field, value.try_into()) {
        *field = value;
    }
}

fn raft(plan: &mut Plan) -> Option<&mut Limits> {
    Some(&mut plan.limits)
}

fn node(plan: &mut Plan) -> Option<&mut NodeLimits> {
    Some(&mut plan.node_limits)
}

fn cluster(plan: &mut Plan) -> Option<&mut ClusterLimits> {
    Some(&mut plan.cluster_limits)
}

fn window(plan: &mut Plan) -> Option<&mut Window> {
    Some(&mut plan.databases.as_mut()?.window)
}

fn shard(plan: &mut Plan) -> Option<&mut ShardLimits> {
    Some(&mut plan.databases.as_mut()?.limits)
}

fn client(plan: &mut Plan) -> Option<&mut ClientLimits> {
    Some(&mut plan.failover.as_mut()?.client_limits)
}

fn service(plan: &mut Plan) -> Option<&mut ServiceLimits> {
    Some(&mut plan.failover.as_mut()?.service_limits)
}

/// Draws no, a few or many small limits. One that throttles requests can hide the others.
pub(super) fn draw(seed: u64) -> SmallLimits {
    let ppm = SimRng::new(seed, RngStream::Knobs).pick(&[0, 0, 0, 100_000, 250_000, 500_000]);
    let small = |knob: &Knob| {
        // Each knob has its own stream, so that adding one does not change the others.
        let salted = knob.name.bytes().map(u64::from).fold(seed, mix);
        let mut rng = SimRng::new(salted, RngStream::Knobs);
        rng.chance(ppm).then(|| (knob.name.to_owned(), rng.pick(knob.values)))
    };
    KNOBS.iter().filter_map(small).collect()
}

/// Draws a small value for the limit with this name.
pub(super) fn draw_one(rng: &mut SimRng, name: &str) -> Option<(String, u64)> {
    let knob = KNOBS.iter().find(|knob| knob.name == name)?;
    Some((name.to_owned(), rng.pick(knob.values)))
}

/// Checks the small limits of a case file.
pub(super) fn validate(limits: &SmallLimits) -> Result<(), String> {
    for (name, value) in limits {
        let Some(knob) = KNOBS.iter().find(|knob| knob.name == name) else {
            let known: Vec<&str> = KNOBS.iter().map(|knob| knob.name).collect();
            return Err(format!("unknown limit '{name}'; expected one of {}", known.join(", ")));
        };
        if *value < knob.values[0] {
            return Err(format!("{name} is {value}, but must be at least {}", knob.values[0]));
        }
    }
    Ok(())
}

impl Plan {
    /// Overwrites the limits that [`Plan::small_limits`] names.
    pub fn with_small_limits_applied(mut self) -> Self {
        for knob in KNOBS {
            if let Some(value) = self.small_limits.get(knob.name).copied() {
                (knob.set)(&mut self, value);
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Finds the fields through `Debug`, so that a new limit cannot be forgotten.
    #[test]
    fn every_size_and_count_limit_varies_between_seeds() {
        let mut seen = BTreeMap::<String, BTreeSet<String>>::new();
        for seed in 0..400 {
            let plan = Plan::from_seed(seed).with_small_limits_applied();
            let (Some(databases), Some(failover)) = (&plan.databases, &plan.failover) else {
                continue;
            };
            let groups = [
                ("raft", format!("{:#?}", Limits { window: databases.window, ..plan.limits })),
                ("node", format!("{:#?}", plan.node_limits)),
                ("node", format!("{:#?}", plan.cluster_limits)),
                ("shard", format!("{:#?}", databases.limits)),
                ("client", format!("{:#?}", failover.client_limits)),
                ("service", format!("{:#?}", failover.service_limits)),
            ];
            for (group, text) in &groups {
                for (field, value) in text.lines().filter_map(|line| line.trim().split_once(": ")) {
                    seen.entry(format!("{group}.{field}")).or_default().insert(value.to_owned());
                }
            }
        }
        assert!(seen.len() >= KNOBS.len());
        let is_number = |value: &String| value.trim_end_matches(',').parse::<u64>().is_ok();
        seen.retain(|_, values| values.len() == 1 && values.iter().all(is_number));
        assert!(seen.is_empty(), "add small values for these limits to KNOBS: {seen:?}");
    }
}
