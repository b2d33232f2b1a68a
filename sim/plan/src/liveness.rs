//! Liveness plans: a majority of the servers heals, and every fault of the others stays.
//!
//! The idea is TigerBeetle's (<https://tigerbeetle.com/blog/2023-07-06-simulation-testing-for-liveness>).
//! If all faults ended, a cluster that only waits for them to end would pass. One plan in eight
//! instead makes all servers equally slow.

use quorate_node::configuration::{DatabaseRules, MAIN};

use super::schedule::ActionGenerator;
use super::{Action, AppWorkload, ClientPlan, ClientWorkload, Plan};
use crate::addresses::address;
use crate::clock::MS;
use crate::random::{RngStream, SimRng};

/// Faults begin once the databases exist.
const FAULTS_BEGIN: u64 = 7_000 * MS;
/// How long the cluster has to adapt after the majority has healed.
const SETTLING_TIME: u64 = 10_000 * MS;
/// How long the service is then judged.
const JUDGED_TIME: u64 = 20_000 * MS;

/// The service that a run must give while its permanent faults last. Times are in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct LivenessPlan {
    /// The bit mask of the hosts that keep their faults.
    pub minority: u32,
    /// When the last fault of the other hosts has ended.
    pub healed_at: u64,
    /// Requests are judged from this time until the faults end.
    pub judged_from: u64,
    /// A request that takes longer has failed.
    pub latency_max: u64,
    /// Changes of owner are counted from this time.
    pub settled_at: u64,
    /// The maximum number of such changes per shard.
    pub owner_changes_max: u32,
    /// The fault that all hosts have alike, if there is no minority.
    shared_fault: Option<SharedFault>,
}

/// A delay that every host has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SharedFault {
    Disks,
    Engines,
    Links,
}

impl LivenessPlan {
    /// Whether `host` is part of the majority that heals.
    pub fn heals(&self, host: usize) -> bool {
        self.minority & (1 << host) == 0
    }
}

impl Plan {
    /// Generates the liveness plan for `seed`.
    pub(super) fn liveness(seed: u64) -> Self {
        use SharedFault::{Disks, Engines, Links};
        let mut rng = SimRng::new(seed, RngStream::Liveness);
        let hosts = rng.pick(&[3, 3, 3, 5]);
        let shared_fault = rng.one_in(8).then(|| rng.pick(&[Disks, Engines, Links]));
        let mut minority = 0;
        if shared_fault.is_none() {
            for _ in 0..hosts / 2 {
                minority |= 1 << rng.index(hosts);
            }
        }
        let healed_at = FAULTS_BEGIN + rng.between(1_000, 8_000) * MS;
        let judged_from = healed_at + SETTLING_TIME;
        let (latency_max, settled_at, owner_changes_max) = match shared_fault {
            None => (250 * MS, judged_from, 2),
            // The sudden delay interrupts the heartbeats.
            Some(Links) => (10_000 * MS, judged_from, 0),
            Some(Disks | Engines) => (10_000 * MS, FAULTS_BEGIN, 0),
        };

        let duration_ms = (judged_from + JUDGED_TIME) / MS;
        let mut plan = Self::fault_free(seed, hosts, duration_ms).with_database().with_failover();
        plan.excess_ppm = 0;
        plan.liveness = Some(LivenessPlan {
            minority,
            healed_at,
            judged_from,
            latency_max,
            settled_at,
            owner_changes_max,
            shared_fault,
        });
        for host in &mut plan.hosts {
            (host.multicast, host.seeds) = (false, (0..hosts).map(address).collect());
        }
        // Each server owns one of the databases.
        let count = u8::try_from(hosts).unwrap_or(1);
        if let Some(databases) = &mut plan.databases {
            let client = |database: u8| ClientPlan {
                workload: rng.pick(&[ClientWorkload::Appends, ClientWorkload::Registers]),
                database,
                shard: MAIN,
                every_ms: 150,
                timeout_ms: 10_000,
                sticky: false,
                home: 0,
                sessions: None,
            };
            databases.databases = vec![DatabaseRules::default(); hosts];
            databases.clients = (0..count).map(client).collect();
        }
        if let Some(failover) = &mut plan.failover {
            // An open transaction may block the others for longer than the bound.
            failover.apps.retain(|app| app.workload != AppWorkload::Bank);
            failover.apps.truncate(3);
            for (app, database) in failover.apps.iter_mut().zip(0..count) {
                (app.database, app.every_ms) = (database, 150);
            }
        }
        plan
    }
}

impl ActionGenerator<'_> {
    /// Schedules the faults of a liveness plan.
    pub(super) fn permanent_faults(&mut self) {
        let Some(liveness) = self.plan.liveness else { return };
        let (healed_at, end) = (liveness.healed_at, self.plan.faults_until);
        if let Some(fault) = liveness.shared_fault {
            let (extra, lasts) = (self.rng.between(50, 250) * MS, end - healed_at);
            for host in 0..self.hosts {
                let action = match fault {
                    SharedFault::Disks => Action::SlowDisk { host, extra: extra * 3, lasts },
                    SharedFault::Engines => Action::SlowEngines { host, extra, lasts },
                    SharedFault::Links => Action::SlowLinks { host, extra, lasts },
                };
                self.push(healed_at, action);
            }
            return;
        }
        for host in 0..self.hosts {
            let (count, until) = match liveness.heals(host) {
                true => (self.rng.below(3), healed_at),
                false => (self.rng.pick(&[1, 1, 2, 3]), end),
            };
            for _ in 0..count {
                let at = self.rng.between(FAULTS_BEGIN, healed_at - 500 * MS);
                self.fault_until(host, at, until);
            }
        }
    }

    /// Schedules one fault of `host` that begins `at` and ends by `until`.
    fn fault_until(&mut self, host: usize, at: u64, until: u64) {
        let (lasts, own) = (until - at, 1 << host);
        let action = match self.rng.below(14) {
            0 => {
                let extra = self.rng.pick(&[150, 200, 700, 1_500, 20_000]) * MS;
                // A sync that begins just before `until` still takes this long.
                let extra =
                    if until < self.plan.faults_until { extra.min(700 * MS) } else { extra };
                Action::SlowDisk { host, extra, lasts }
            }
            1 | 2 => Action::SlowEngines { host, extra: self.rng.between(150, 1_500) * MS, lasts },
            3 => Action::HangEngines { host, lasts },
            4 => Action::SlowLinks { host, extra: self.rng.between(80, 400) * MS, lasts },
            5 => {
                let bytes_per_second = self.rng.pick(&[2_000, 5_000, 10_000]);
                Action::NarrowLinks { host, bytes_per_second, lasts }
            }
            6 => {
                let (outbound, inbound) =
                    self.rng.pick(&[(true, false), (false, true), (true, true)]);
                let bytes_max = self.rng.pick(&[400, 1_400]);
                Action::DropLargePackets { host, bytes_max, outbound, inbound, lasts }
            }
            7 => {
                let (paused, running) = self.rng.pick(&[(220, 5), (280, 20), (900, 100)]);
                let (paused, period) = (paused * MS, (paused + running) * MS);
                for round in 0..lasts / period {
                    self.push(at + round * period, Action::Pause { host, lasts: paused });
                }
                return;
            }
            8 if self.rng.one_in(2) => Action::Pause { host, lasts },
            8 => Action::Crash { hosts: own, power: self.rng.one_in(2), down: lasts },
            12 => Action::HangReads { host, lasts },
            13 => {
                let period = self.rng.pick(&[2_000, 5_000]) * MS;
                for round in 0..lasts / period {
                    let crash = Action::Crash { hosts: own, power: false, down: period / 5 };
                    self.push(at + round * period, crash);
                }
                return;
            }
            kind => {
                let others = match kind {
                    9 => self.all_hosts() & !own,
                    _ => 1 << ((host + 1 + self.rng.index(self.hosts - 1)) % self.hosts),
                };
                let (from, to) = self.rng.pick(&[(own, others), (others, own)]);
                let both = self.rng.one_in(2);
                self.partition(from, to, both, (true, true), lasts)
            }
        };
        self.push(at, action);
    }
}
