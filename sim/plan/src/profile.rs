//! Fault profiles, which focus a run on one category of faults.

use std::fmt;
use std::str::FromStr;

use quorate_node::configuration::{MAIN, Registration};
use quorate_node::shard::ShardLimits;
use serde::{Deserialize, Serialize};

use super::case::disable_random_fault;
use super::placement::PlacementPlan;
use super::{AppWorkload, DatabasePlan, FailoverPlan, FaultPlan, OperatorPlan, Plan};
use crate::random::{RngStream, SimRng};

/// The category of faults in a run. Except in a failover, dense, repair or liveness run, the
/// rest of the seed's plan is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Process crashes, including during writes and copy replacements, and pauses.
    Crash,
    /// Partitions of all shapes, slow links and packet-level faults.
    Partition,
    /// Lost, full, slow, corrupt, rolled-back and cloned disks, plus crashes.
    Disk,
    /// Servers that join, leave and change roles, and changes to databases.
    Churn,
    /// The same, with databases whose copies the cluster places, and the recovery of shards.
    Placement,
    /// Failover clients and the faults that affect them.
    Client,
    /// Contending transactions under crashes, partitions, restores and resyncs.
    Transaction,
    /// One server fails at a time, and no transaction of a failover client may.
    Failover,
    /// Three servers and one busy shard, with several brief faults per second.
    Dense,
    /// Three servers that must repair a copy, a log or a transaction about once a second.
    Repair,
    /// A majority heals, and the other servers stay slow, paused or cut off while clients are judged.
    Liveness,
    /// The faults of `Swarm`, while hosts are upgraded and rolled back, and the upgrade is finalized.
    Upgrade,
    /// Of six seeds, two are dense, one repairs, and three enable a random subset of all faults.
    #[default]
    Swarm,
}

impl Profile {
    /// All profiles with their names.
    pub const ALL: [(Self, &'static str); 13] = [
        (Self::Crash, "crash"),
        (Self::Partition, "partition"),
        (Self::Disk, "disk"),
        (Self::Churn, "churn"),
        (Self::Placement, "placement"),
        (Self::Client, "client"),
        (Self::Transaction, "transaction"),
        (Self::Failover, "failover"),
        (Self::Dense, "dense"),
        (Self::Repair, "repair"),
        (Self::Liveness, "liveness"),
        (Self::Upgrade, "upgrade"),
        (Self::Swarm, "swarm"),
    ];

    /// Generates the plan for `seed` under this profile.
    pub fn plan(self, seed: u64) -> Plan {
        let mut plan = self.draw(seed);
        if let Some(databases) = &mut plan.databases {
            databases.has_local_reads = seed % 5 == 4;
        }
        plan
    }

    fn draw(self, seed: u64) -> Plan {
        let mut plan = Plan::from_seed(seed);
        let faults = match self {
            Self::Swarm if matches!(seed % 6, 1 | 2 | 5) => return plan,
            Self::Swarm if seed % 6 == 4 => return Plan::repair(seed),
            Self::Swarm | Self::Dense => return Plan::dense(seed),
            Self::Upgrade => {
                return Plan { upgrade: Some(Default::default()), ..Self::Swarm.draw(seed) };
            }
            Self::Failover => return Plan::single_failures(seed),
            Self::Repair => return Plan::repair(seed),
            Self::Liveness => return Plan::liveness(seed),
            Self::Placement => {
                plan = Self::Churn.plan(seed);
                plan.placement =
                    plan.databases.as_ref().map(|_| PlacementPlan::draw(seed, plan.hosts.len()));
                let mut space = SimRng::new(!seed, RngStream::Space);
                if let (Some(placement), Some(databases)) =
                    (&mut plan.placement, &mut plan.databases)
                    && space.one_in(3)
                {
                    (databases.disk_bytes, placement.large_disks) = (Some(48_000), space.bits());
                }
                // A dynamic server that is lost is removed before its copies are due for replacement.
                if space.one_in(2) {
                    plan.defaults.new_node_strategy = Registration::Static;
                }
                return plan;
            }
            Self::Crash => "pause long-pause crash crash-at-write crash-many",
            Self::Partition => {
                "partition one-way isolate datagrams-only streams-only slow-links reset"
            }
            Self::Disk => "crash crash-at-write wipe restore clone disk-failure slow-disk",
            Self::Churn => "crash pause",
            Self::Client => "isolate crash long-pause reset clock",
            Self::Transaction => "isolate crash pause reset",
        };
        let faults: Vec<&str> = faults.split(' ').collect();
        let engine_faults: &[&str] = if self == Self::Disk { &DatabasePlan::FAULTS } else { &[] };
        restrict_to(&FaultPlan::KINDS, &mut plan.faults.weights, &faults);
        let is = |profiles: &[Self]| profiles.contains(&self);
        // These faults are always enabled in their own profile and never in another.
        let only_in = |profile: Self, drawn_ms: u64, default_ms: u64| match drawn_ms {
            _ if self != profile => 0,
            0 => default_ms,
            _ => drawn_ms,
        };
        plan.shape_every_ms = only_in(Self::Partition, plan.shape_every_ms, 5_000);
        plan.log_corruption_every_ms = only_in(Self::Disk, plan.log_corruption_every_ms, 10_000);
        plan.misplace_every_ms = only_in(Self::Disk, plan.misplace_every_ms, 10_000);
        plan.snapshot_every_ms = only_in(Self::Disk, plan.snapshot_every_ms, 5_000);
        if let Some(placement) = &mut plan.placement {
            placement.has_faults = is(&[Self::Churn, Self::Disk]);
        }
        if !is(&[Self::Churn, Self::Client, Self::Transaction]) {
            plan.election_triggers = 0;
        }
        if !is(&[Self::Churn]) {
            plan.trigger_every_ms = 0;
            plan.merges.request_every_ms = 0;
            plan.workload.every_ms = 0;
        } else {
            plan.workload.every_ms = plan.workload.every_ms.max(200);
            restrict_to(&OperatorPlan::KINDS, &mut plan.workload.weights, &OperatorPlan::KINDS);
        }
        if is(&[Self::Client, Self::Transaction]) {
            plan = if plan.databases.is_none() { plan.with_database() } else { plan };
            if let (None, Some(databases)) = (&plan.failover, &mut plan.databases) {
                let mut rng = SimRng::new(seed ^ 0xc11e, RngStream::Failover);
                let failover = FailoverPlan::draw(&mut rng, databases, &plan.hosts);
                databases.fit_session_table(&failover.apps);
                plan.failover = Some(failover);
            }
        }
        if is(&[Self::Transaction]) {
            focus_on_transactions(&mut plan);
        }
        if let Some(databases) = &mut plan.databases {
            restrict_to(&DatabasePlan::FAULTS, &mut databases.fault_weights, engine_faults);
            if !is(&[Self::Churn]) {
                databases.request_every_ms = 0;
                databases.isolated_hosts.clear();
            }
            if !is(&[Self::Churn, Self::Disk, Self::Transaction]) {
                (databases.restore_every_ms, databases.sync_every_ms) = (0, 0);
            }
            if !is(&[Self::Disk]) {
                databases.disk_bytes = None;
            }
            if !is(&[Self::Crash, Self::Disk]) {
                databases.swap_crash_every_ms = 0;
            }
        }
        let disabled: &[&str] = match self {
            Self::Partition => &["disk-hiccups", "sudden-deaths", "engine-faults"],
            Self::Client | Self::Transaction => &["sudden-deaths", "engine-faults"],
            Self::Upgrade
            | Self::Swarm
            | Self::Dense
            | Self::Repair
            | Self::Liveness
            | Self::Failover
            | Self::Crash
            | Self::Churn
            | Self::Placement
            | Self::Disk => {
                &["loss", "doubles", "reordering", "mangling", "replays", "client-faults"]
            }
        };
        disabled.iter().for_each(|name| disable_random_fault(&mut plan, name));
        plan
    }
}

/// Makes most clients contend for one table, and removes the limits that would refuse their requests.
fn focus_on_transactions(plan: &mut Plan) {
    let (Some(databases), Some(failover)) = (&mut plan.databases, &mut plan.failover) else {
        return;
    };
    let mut rng = SimRng::new(plan.seed ^ 0x7a45, RngStream::Contention);
    plan.small_limits.retain(|name, _| name.starts_with("shard."));
    databases.request_memory = None;
    databases.clients.retain(|client| client.database == 0 && client.shard == MAIN);
    if !databases.has_long_readers {
        databases.add_contention(&mut rng, &mut plan.small_limits);
    }
    databases.clients.extend(DatabasePlan::fault_free().clients);
    if !rng.one_in(4) {
        let defaults = ShardLimits::default();
        databases.limits.entry_bytes_max = defaults.entry_bytes_max;
        databases.limits.run_chunk_bytes = defaults.run_chunk_bytes;
    }
    for app in failover.apps.iter_mut().filter(|app| app.database == 0 && app.shard == MAIN) {
        app.workload = AppWorkload::Bank;
    }
    if rng.one_in(3) {
        databases.add_lock_queue(&mut rng, &mut plan.small_limits);
        failover.apps.iter_mut().for_each(|app| app.every_ms = app.every_ms.max(200));
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::ALL.iter().find(|(profile, _)| profile == self).map(|(_, name)| *name);
        f.write_str(name.unwrap_or_default())
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::ALL.iter().find(|(_, name)| *name == text);
        known.map(|(profile, _)| *profile).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|(_, name)| *name).collect();
            format!("unknown profile '{text}'; expected one of {}", names.join(", "))
        })
    }
}

/// Zeroes the weights of all kinds not in `allowed`. If that leaves none enabled, weights those kinds
/// equally.
fn restrict_to(kinds: &[&str], weights: &mut [u32], allowed: &[&str]) {
    for (kind, weight) in kinds.iter().zip(weights.iter_mut()) {
        *weight = if allowed.contains(kind) { *weight } else { 0 };
    }
    if weights.iter().all(|weight| *weight == 0) {
        for (kind, weight) in kinds.iter().zip(weights.iter_mut()) {
            *weight = u32::from(allowed.contains(kind));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Action, schedule};

    #[test]
    fn profile_schedules_only_its_own_faults() {
        for seed in 0..200 {
            let actions = |profile: Profile| {
                schedule(&profile.plan(seed))
                    .into_iter()
                    .map(|scheduled| scheduled.action)
                    .collect::<Vec<_>>()
            };
            let is_partition = |action: &Action| matches!(action, Action::Partition { .. });
            assert!(actions(Profile::Partition).iter().all(|action| matches!(
                action,
                Action::Partition { .. }
                    | Action::IsolateLeader { .. }
                    | Action::SlowLinks { .. }
                    | Action::Reset { .. }
                    | Action::Request { .. }
            )));
            let crash = actions(Profile::Crash);
            assert!(crash.iter().skip_while(|action| is_partition(action)).all(|action| matches!(
                action,
                Action::Pause { .. }
                    | Action::Crash { .. }
                    | Action::CrashAt { .. }
                    | Action::Request { .. }
            )));
            assert!(Profile::Client.plan(seed).failover.is_some());
            assert!(Profile::Churn.plan(seed).workload.every_ms > 0);
        }
    }

    #[test]
    fn swarm_profile_leaves_the_plan_unchanged() {
        assert_eq!(format!("{:?}", Profile::Swarm.plan(7)), format!("{:?}", Plan::from_seed(7)));
        assert_eq!("disk".parse(), Ok(Profile::Disk));
        assert!("dsik".parse::<Profile>().is_err_and(|message| message.contains("partition")));
    }
}
