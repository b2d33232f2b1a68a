//! Dense plans: three servers, one busy shard, and a brief fault several times a second.
//!
//! Little of such a run goes to discovery, idle servers or waiting for a fault to end, so it checks
//! many more writes per CPU second than one that draws from all faults. A *repair* plan has fewer
//! writes, and instead replaces or damages copies and logs, stops servers, or interrupts the transactions of
//! failover clients, about once a second.

use std::time::Duration;

use quorate_node::backup::BackupSettings;
use quorate_node::configuration::Registration::{Dynamic, Static};
use quorate_node::configuration::{DatabaseRules, MAIN, PlacementRule};
use quorate_node::shard::ShardLimits;

use super::schedule::ActionGenerator;
use super::{
    Action, AppWorkload, BackupPlan, ClientPlan, ClientWorkload, CrashPoint, DatabasePlan,
    FailoverPlan, FeedPlan, OperatorPlan, Plan, databases,
};
use crate::addresses::address;
use crate::clock::MS;
use crate::random::{MILLION, RngStream, SimRng};

/// The mean interval between the brief faults of a plan with eight clients.
const BRIEF_FAULT_EVERY_MS: u64 = 70;

impl Plan {
    /// Generates the dense plan for `seed`. Three of four have so many clients that writes share their
    /// batches and syncs.
    pub(super) fn dense(seed: u64) -> Self {
        let mut plan = Self::one_busy_shard(seed);
        if seed % 4 == 1 {
            return plan;
        }
        let Some(databases) = &mut plan.databases else { return plan };
        let appenders = databases.clients[..6].to_vec();
        databases.clients.extend(appenders.into_iter().cycle().take(40));
        databases.clients.iter_mut().for_each(|client| client.every_ms = 20);
        (databases.call_min_us, databases.call_max_us) = (100, 1_000);
        (plan.disks.sync_min_us, plan.disks.sync_max_us) = (400, 4_000);
        (plan.faults_until, plan.brief_fault_every_ms) = (10_000 * MS, 24);
        plan
    }

    fn one_busy_shard(seed: u64) -> Self {
        use ClientWorkload::{Appends, Bank, Registers};
        let mut rng = SimRng::new(seed, RngStream::Dense);
        let mut plan = Self::fault_free(seed, 3, 20_000);
        for host in &mut plan.hosts {
            (host.multicast, host.seeds) = (false, (0..3).map(address).collect());
        }

        let client = |workload| ClientPlan {
            workload,
            database: 0,
            shard: MAIN,
            every_ms: 50,
            timeout_ms: rng.pick(&[300, 2_000]),
            sticky: rng.one_in(2),
            home: rng.index(3),
            sessions: None,
        };
        let clients = [Appends, Appends, Appends, Appends, Appends, Appends, Bank, Registers]
            .map(client)
            .to_vec();
        let limits = ShardLimits {
            sync_after: rng.pick(&[5, 20, ShardLimits::default().sync_after]),
            interactive_idle_timeout: Duration::from_millis(150),
            ..ShardLimits::default()
        };
        let (limits, window) = databases::short_logs(&mut rng, limits);
        let databases = DatabasePlan {
            limits: ShardLimits { chunk_bytes: ShardLimits::default().chunk_bytes, ..limits },
            window,
            databases: vec![DatabaseRules::default()],
            clients,
            slow_commits_ppm: rng.pick(&[0, 20_000]),
            ..DatabasePlan::fault_free()
        };
        plan.databases =
            Some(if rng.one_in(3) { databases.with_sessions(&mut rng) } else { databases });
        plan.network.give_up_ms = 1_000;
        plan.excess_ppm = 0;
        plan.brief_fault_every_ms = BRIEF_FAULT_EVERY_MS;
        plan.election_triggers = rng.pick(&[0, 80]);
        plan
    }

    /// Generates the repair plan for `seed`.
    pub(super) fn repair(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Repair);
        let mut plan = Self::one_busy_shard(seed);
        plan.brief_fault_every_ms = rng.pick(&[200, 1_000]);
        plan.excess_ppm = rng.pick(&[0, 0, 500_000]);
        let Some(databases) = &mut plan.databases else { return plan };
        databases.clients.drain(..5);
        databases.clients.iter_mut().for_each(|client| client.every_ms = 150);
        (databases.call_min_us, databases.call_max_us) = rng.pick(&[(20, 200), (500, 50_000)]);
        databases.feed = rng.one_in(2).then(|| FeedPlan::draw(&mut rng, databases.clients.len()));
        match rng.below(6) {
            0 => databases.restore_every_ms = rng.pick(&[100, 400]),
            1 => {
                databases.limits.scrub_interval = Duration::from_secs(rng.pick(&[2, 8]));
                databases.fault_weights = DatabasePlan::FAULTS.map(|kind| match kind {
                    "bad-value" => 8,
                    kind => u32::from(matches!(kind, "bad-page" | "rot")),
                });
                (databases.fault_every_ms, databases.sync_every_ms) = (1_500, 1_000);
                if rng.one_in(2) {
                    // With short logs, a damaged value may end in a dispute.
                    let defaults = ShardLimits::default();
                    databases.limits.retain_bytes = defaults.retain_bytes;
                    databases.limits.retain_bytes_max = defaults.retain_bytes_max;
                }
            }
            2 => {
                // A shard with fewer copies than the cluster has servers can depend on a damaged one.
                let names = plan.hosts.iter().filter_map(|host| host.name.clone());
                let placed = names.take(rng.pick(&[1, 1, 2, 3])).map(PlacementRule::Server);
                databases.databases[0].settings.placements = placed.collect();
                (plan.log_corruption_every_ms, plan.excess_ppm) =
                    (2_000, rng.pick(&[0, MILLION, MILLION]));
            }
            3 => {
                let weights = OperatorPlan::KINDS.map(|kind| u32::from(kind == "stop"));
                plan.workload = OperatorPlan { every_ms: 1_500, weights };
                plan.defaults.new_node_strategy = rng.pick(&[Static, Dynamic, Dynamic]);
            }
            4 => {
                // Shards without clients sleep, and queue to wake when their owner is lost.
                databases.databases.resize(5, DatabaseRules::default());
                (plan.node_limits.woken_shards_max, plan.brief_fault_every_ms) = (1, 400);
                plan.backup = Some(BackupPlan::reliable(BackupSettings::default()));
            }
            _ => {
                let mut failover = FailoverPlan::draw(&mut rng, databases, &plan.hosts);
                failover.apps.iter_mut().for_each(|app| app.workload = AppWorkload::Bank);
                // Both enable the faults that are aimed at open transactions.
                (failover.fault_every_ms, plan.trigger_every_ms) = (5_000, 5_000);
                plan.failover = Some(failover);
            }
        }
        plan
    }
}

impl ActionGenerator<'_> {
    /// Schedules faults that end within a second, once the database exists.
    pub(super) fn brief_faults(&mut self) {
        self.repeat_from(2_500 * MS, self.plan.brief_fault_every_ms, |this, at| {
            // Few outlast an election timeout, because no write is acknowledged in the meantime.
            // More frequent faults are shorter for the same reason.
            let interval = this.plan.brief_fault_every_ms.min(BRIEF_FAULT_EVERY_MS);
            let lasts_max = if this.rng.one_in(1_120 / interval) { 700 } else { interval * 6 / 7 };
            let (host, lasts) = (this.host(), this.rng.between(1, lasts_max) * MS);
            let (power, down) = (this.rng.one_in(3), lasts / 4);
            let action = match this.rng.below(32) {
                0 => Action::Crash { hosts: this.random_hosts(), power, down },
                1..5 => Action::Crash { hosts: 1 << host, power, down },
                5..9 => {
                    let moment =
                        this.rng.pick(&[CrashPoint::Write, CrashPoint::Send, CrashPoint::Durable]);
                    Action::CrashAt { host, moment, skip: 0, down }
                }
                9..12 => return this.isolate_leader(at, lasts),
                12..27 => {
                    let (other, both) = ((host + 1 + this.rng.index(2)) % 3, this.rng.one_in(2));
                    this.partition(1 << host, 1 << other, both, (true, true), lasts)
                }
                27..30 => Action::Pause { host, lasts },
                _ => Action::Reset { host, one_in: 2 },
            };
            this.push(at, action);
        });
    }
}
