//! Generates the schedule of a run: a list of timed faults and operator requests that can be saved,
//! edited and shrunk.

use quorate_core::configuration::{Registration, Role};
use serde::{Deserialize, Serialize};

use super::databases::{DATABASES, SHARDS, rules, shard_rules};
use super::{
    Action, CrashPoint, DatabasePlan, DatabaseRequest, FaultPlan, OperatorPlan, OperatorRequest,
    Plan, RestoreSource, SwapStep,
};
use crate::network::MS;
use crate::random::{RngStream, SimRng};

/// An action and the time at which it runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledAction {
    /// The simulated time in nanoseconds.
    pub at: u64,
    /// The action.
    pub action: Action,
}

/// Returns the plan's explicit schedule, or generates one.
#[must_use]
pub fn schedule(plan: &Plan) -> Vec<ScheduledAction> {
    if let Some(given) = &plan.schedule {
        return given.clone();
    }
    let mut actions = plan.script.clone();
    let starting = plan.starting().count();
    let mut generator = ActionGenerator {
        hosts: starting,
        next_partition_id: 1,
        rng: SimRng::new(plan.seed, RngStream::Faults),
    };
    if let Some((side, until)) = plan.initial_partition {
        let all = generator.all_hosts();
        let action = generator.partition(side, all & !side, true, (true, true), until);
        actions.push(ScheduledAction { at: 0, action });
    }
    if plan.faults.every_ms > 0 && plan.faults.weights.iter().any(|w| *w > 0) {
        let mut at = generator.rng.long_tailed(plan.faults.every_ms * MS);
        while at < plan.faults_until {
            let kind = FaultPlan::KINDS[generator.rng.weighted(&plan.faults.weights)];
            let action = generator.fault(kind, &plan.timings);
            actions.push(ScheduledAction { at, action });
            at += 1 + generator.rng.long_tailed(plan.faults.every_ms * MS);
        }
    }
    generator.rng = SimRng::new(plan.seed, RngStream::Workload);
    if plan.workload.every_ms > 0 && plan.workload.weights.iter().any(|w| *w > 0) {
        let mut at = generator.rng.long_tailed(plan.workload.every_ms * MS);
        while at < plan.faults_until {
            let kind = OperatorPlan::KINDS[generator.rng.weighted(&plan.workload.weights)];
            let action = generator.operator_request(kind);
            actions.push(ScheduledAction { at, action });
            at += 1 + generator.rng.long_tailed(plan.workload.every_ms * MS);
        }
    }
    if let Some(databases) = &plan.databases {
        generator.rng = SimRng::new(plan.seed ^ 0xdb, RngStream::Databases);
        generator.databases(plan, databases, &mut actions);
        generator.isolated_hosts(databases, &mut actions);
        generator.rng = SimRng::new(plan.seed ^ 0x4e57, RngStream::Databases);
        generator.restores(plan, databases, &mut actions);
        generator.rng = SimRng::new(plan.seed ^ 0x57e9, RngStream::Databases);
        generator.swap_crashes(plan, databases, &mut actions);
        generator.rng = SimRng::new(plan.seed ^ 0x5749, RngStream::Databases);
        generator.syncs(plan, databases, &mut actions);
    }
    generator.rng = SimRng::new(plan.seed ^ 0x5a9e, RngStream::Faults);
    generator.shapes(plan, &mut actions);
    generator.rng = SimRng::new(plan.seed ^ 0x7077, RngStream::Faults);
    generator.log_corruptions(plan, &mut actions);
    generator.rng = SimRng::new(plan.seed ^ 0xa3b5, RngStream::Faults);
    generator.triggers(plan, &mut actions);
    generator.rng = SimRng::new(plan.seed ^ 0x3159, RngStream::Faults);
    generator.misplacements(plan, &mut actions);
    super::merges::schedule(plan, &mut actions);
    actions
}

/// Redirects requests that create a database away from isolated hosts. Otherwise both clusters
/// would have a database of that name.
fn avoid_creates_on_isolated_hosts(databases: &DatabasePlan, actions: &mut [ScheduledAction]) {
    let alone = |at: u64, host: usize| {
        databases.isolated_hosts.iter().any(|isolated| isolated.host == host && at < isolated.until)
    };
    for ScheduledAction { at, action } in actions {
        let Action::Request { host, order } = action else { continue };
        let creates = match order {
            OperatorRequest::Create(_) => true,
            OperatorRequest::Database(_, order) => matches!(**order, DatabaseRequest::Create(_)),
            _ => false,
        };
        if creates && alone(*at, *host) {
            *host = (0..).find(|other| !alone(*at, *other)).unwrap_or(*host);
        }
    }
}

/// Generates random actions for a number of hosts.
pub(super) struct ActionGenerator {
    pub(super) hosts: usize,
    pub(super) next_partition_id: u32,
    pub(super) rng: SimRng,
}

impl ActionGenerator {
    pub(super) fn all_hosts(&self) -> u32 {
        (1 << self.hosts) - 1
    }

    pub(super) fn random_hosts(&mut self) -> u32 {
        u32::try_from(self.rng.bits() & u64::from(self.all_hosts())).unwrap_or(0)
    }

    pub(super) fn host(&mut self) -> usize {
        self.rng.index(self.hosts)
    }

    pub(super) fn partition(
        &mut self,
        from: u32,
        to: u32,
        both: bool,
        blocks: (bool, bool),
        lasts: u64,
    ) -> Action {
        let id = self.next_partition_id;
        self.next_partition_id += 1;
        Action::Partition { id, from, to, both, datagrams: blocks.0, streams: blocks.1, lasts }
    }

    /// Draws the duration of a fault. Half are brief, and half are long enough to exceed timeouts.
    pub(super) fn duration(&mut self) -> u64 {
        if self.rng.one_in(2) {
            self.rng.between(50, 2_000) * MS
        } else {
            self.rng.between(2_000, 20_000) * MS
        }
    }

    fn downtime(&mut self) -> u64 {
        match self.rng.below(4) {
            0 => self.rng.between(1, 100) * MS,
            1 | 2 => self.rng.between(100, 5_000) * MS,
            _ => self.rng.between(5_000, 40_000) * MS,
        }
    }

    fn fault(&mut self, kind: &str, timings: &quorate_core::Timings) -> Action {
        let all = self.all_hosts();
        let host = self.host();
        match kind {
            "partition" => {
                let (side, lasts) = (self.random_hosts(), self.duration());
                self.partition(side, all & !side, true, (true, true), lasts)
            }
            "one-way" => {
                let (from, to, lasts) = (self.random_hosts(), self.random_hosts(), self.duration());
                self.partition(from, to, false, (true, true), lasts)
            }
            "isolate" => {
                let lasts = self.duration();
                self.partition(1 << host, all, true, (true, true), lasts)
            }
            "datagrams-only" => {
                let (from, lasts) = (self.random_hosts(), self.duration());
                self.partition(from, all, self.hosts.is_multiple_of(2), (true, false), lasts)
            }
            "streams-only" => {
                let (from, to, lasts) = (self.random_hosts(), self.random_hosts(), self.duration());
                let both = self.rng.one_in(2);
                self.partition(from, to, both, (false, true), lasts)
            }
            "pause" => Action::Pause { host, lasts: self.rng.between(5, 600) * MS },
            "long-pause" => {
                let longest =
                    u64::try_from(timings.max_no_heartbeat.as_millis()).unwrap_or(5_000) * 3;
                Action::Pause { host, lasts: self.rng.between(600, longest) * MS }
            }
            "crash" => {
                let (power, down) = (self.rng.one_in(2), self.downtime());
                Action::Crash { hosts: 1 << host, power, down }
            }
            "crash-at-write" => {
                let moment =
                    self.rng.pick(&[CrashPoint::Write, CrashPoint::Send, CrashPoint::Durable]);
                let skip = u32::try_from(self.rng.below(6)).unwrap_or(0);
                Action::CrashAt { host, moment, skip, down: self.downtime() }
            }
            "crash-many" => {
                let hosts = if self.rng.one_in(3) { all } else { self.random_hosts() };
                let (power, down) = (self.rng.one_in(2), self.downtime());
                Action::Crash { hosts, power, down }
            }
            "wipe" => {
                let down = self.downtime();
                Action::Wipe { host, down, ruthless: self.rng.one_in(10) }
            }
            "restore" if self.rng.one_in(2) => Action::BackUp { host },
            "restore" => Action::Restore { host, copy: self.rng.index(3) },
            "clone" => Action::Clone { host },
            "disk-failure" => Action::FailDisk { host, down: self.downtime() },
            "slow-disk" => {
                let extra = self.rng.between(10, 1_500) * MS;
                Action::SlowDisk { host, extra, lasts: self.duration() }
            }
            "clock" if self.rng.one_in(2) => {
                Action::Jump { host, ahead: self.rng.between(10, 10_000) * MS }
            }
            "clock" => {
                let ppm = i32::try_from(self.rng.below(400_000)).unwrap_or(0) - 200_000;
                Action::Drift { host, ppm }
            }
            "slow-links" => {
                let extra = self.rng.between(5, 400) * MS;
                Action::SlowLinks { host, extra, lasts: self.duration() }
            }
            _ => Action::Reset { host, one_in: self.rng.between(1, 3) },
        }
    }

    /// Schedules the creation of the initial databases, repeated because the cluster may not be
    /// ready, then database changes and engine faults.
    fn databases(
        &mut self,
        plan: &Plan,
        databases: &DatabasePlan,
        actions: &mut Vec<ScheduledAction>,
    ) {
        for round in 0..8 {
            for (number, rules) in (0..).zip(&databases.databases) {
                let at = (1_500 + round * 2_500) * MS + self.rng.below(1_000 * MS);
                let order = OperatorRequest::Database(
                    number,
                    Box::new(DatabaseRequest::Create(rules.clone())),
                );
                actions.push(ScheduledAction {
                    at,
                    action: Action::Request { host: self.host(), order },
                });
            }
        }
        let mut every = |generator: &mut Self, every_ms: u64, act: &dyn Fn(&mut Self) -> Action| {
            let mut at = generator.rng.long_tailed(every_ms * MS);
            while every_ms > 0 && at < plan.faults_until {
                let action = act(generator);
                actions.push(ScheduledAction { at, action });
                at += 1 + generator.rng.long_tailed(every_ms * MS);
            }
        };
        if databases.request_weights.iter().any(|weight| *weight > 0) {
            every(self, databases.request_every_ms, &|generator| {
                let kind =
                    DatabasePlan::REQUESTS[generator.rng.weighted(&databases.request_weights)];
                generator.database_request(kind, plan, databases)
            });
        }
        if databases.fault_weights.iter().any(|weight| *weight > 0) {
            every(self, databases.fault_every_ms, &|generator| generator.engine_fault(databases));
        }
        actions.retain(|scheduled| scheduled.at < plan.faults_until);
    }

    /// Schedules the initial partition of each isolated host and the creation of its database.
    fn isolated_hosts(&mut self, databases: &DatabasePlan, actions: &mut Vec<ScheduledAction>) {
        avoid_creates_on_isolated_hosts(databases, actions);
        for isolated in &databases.isolated_hosts {
            let (host, until) = (isolated.host, isolated.until);
            let action = self.partition(
                1 << host,
                self.all_hosts() & !(1 << host),
                true,
                (true, true),
                until,
            );
            actions.push(ScheduledAction { at: 0, action });
            let create = OperatorRequest::Database(
                isolated.database,
                Box::new(DatabaseRequest::Create(isolated.rules.clone())),
            );
            let (first, every) = (until.saturating_sub(2_500 * MS), 500 * MS);
            for round in 0..5 {
                let at = first + round * every;
                actions.push(ScheduledAction {
                    at,
                    action: Action::Request { host, order: create.clone() },
                });
            }
            if let Some(at) = isolated.drop_at {
                let order =
                    OperatorRequest::Database(isolated.database, Box::new(DatabaseRequest::Drop));
                actions.push(ScheduledAction { at, action: Action::Request { host, order } });
            }
        }
    }

    /// Schedules backups of shards, and restores into the same or other shards.
    fn restores(
        &mut self,
        plan: &Plan,
        databases: &DatabasePlan,
        actions: &mut Vec<ScheduledAction>,
    ) {
        let every = databases.restore_every_ms * MS;
        let mut at = 3_000 * MS;
        while every > 0 && at < plan.faults_until {
            let order = match self.rng.below(8) {
                0..4 => DatabaseRequest::BackUp(self.rng.pick(&SHARDS)),
                4..7 => {
                    let content = RestoreSource::Backup(self.rng.index(3));
                    DatabaseRequest::Restore(self.rng.pick(&SHARDS), content)
                }
                _ => {
                    let content = self.rng.pick(&[RestoreSource::Empty, RestoreSource::Garbage]);
                    DatabaseRequest::Restore(self.rng.pick(&SHARDS), content)
                }
            };
            let number = self.rng.index(databases.databases.len() + databases.isolated_hosts.len());
            let isolated =
                databases.isolated_hosts.get(number.wrapping_sub(databases.databases.len()));
            let (number, home) = match isolated {
                Some(isolated) => (isolated.database, Some(isolated.host)),
                None => (u8::try_from(number).unwrap_or(0), None),
            };
            let host = home.filter(|_| self.rng.one_in(2)).unwrap_or_else(|| self.host());
            let order = OperatorRequest::Database(number, Box::new(order));
            actions.push(ScheduledAction { at, action: Action::Request { host, order } });
            at += 1 + self.rng.long_tailed(every);
        }
    }

    /// Schedules crashes at random steps of replacing a copy.
    fn swap_crashes(
        &mut self,
        plan: &Plan,
        databases: &DatabasePlan,
        actions: &mut Vec<ScheduledAction>,
    ) {
        let every = databases.swap_crash_every_ms * MS;
        let mut at = 2_000 * MS;
        while every > 0 && at < plan.faults_until {
            let (host, moment) = (self.host(), CrashPoint::Swap(self.rng.pick(&SwapStep::ALL)));
            let action = Action::CrashAt { host, moment, skip: 0, down: self.downtime() / 4 };
            actions.push(ScheduledAction { at, action });
            at += 1 + self.rng.long_tailed(every);
        }
    }

    fn syncs(&mut self, plan: &Plan, databases: &DatabasePlan, actions: &mut Vec<ScheduledAction>) {
        let every = databases.sync_every_ms * MS;
        let mut at = 3_000 * MS;
        while every > 0 && at < plan.faults_until {
            let (host, number) = (self.host(), self.rng.index(databases.databases.len()));
            let (full, force) = (!self.rng.one_in(4), !self.rng.one_in(4));
            let order = DatabaseRequest::Sync(self.rng.pick(&SHARDS), full, force);
            let number = u8::try_from(number).unwrap_or(0);
            let order = OperatorRequest::Database(number, Box::new(order));
            actions.push(ScheduledAction { at, action: Action::Request { host, order } });
            at += 1 + self.rng.long_tailed(every);
        }
    }

    pub(super) fn database_request(
        &mut self,
        kind: &str,
        plan: &Plan,
        databases: &DatabasePlan,
    ) -> Action {
        let shard = self.rng.pick(&SHARDS);
        let (host, target) = (self.host(), self.host());
        let names = &plan.hosts;
        let order = match kind {
            "create" => DatabaseRequest::Create(rules(&mut self.rng, names)),
            "drop" => DatabaseRequest::Drop,
            "configure" => {
                let drop = self.rng.one_in(4);
                DatabaseRequest::Configure(rules(&mut self.rng, names), drop)
            }
            "add-shard" => DatabaseRequest::AddShard(shard, shard_rules(&mut self.rng, names)),
            "drop-shard" => DatabaseRequest::DropShard(shard),
            "set-owner" => {
                let owner = (!self.rng.one_in(3)).then_some(target);
                DatabaseRequest::SetOwner(shard, owner)
            }
            _ => DatabaseRequest::SetOffline(shard, target, self.rng.one_in(2)),
        };
        let number = match kind {
            "create" => self.rng.index(DATABASES.into()),
            _ => self.rng.index(databases.databases.len()),
        };
        let number = u8::try_from(number).unwrap_or(0);
        Action::Request { host, order: OperatorRequest::Database(number, Box::new(order)) }
    }

    fn engine_fault(&mut self, databases: &DatabasePlan) -> Action {
        let host = self.host();
        match DatabasePlan::FAULTS[self.rng.weighted(&databases.fault_weights)] {
            "full" => Action::FillDisk { host, lasts: self.duration() },
            "slow-engine" => {
                let extra = self.rng.between(5, 1_500) * MS;
                Action::SlowEngines { host, extra, lasts: self.duration() }
            }
            // An owner with a hung engine transfers leadership after 20 s.
            "hung-engine" => {
                Action::HangEngines { host, lasts: self.rng.between(5_000, 40_000) * MS }
            }
            _ => Action::CorruptCopy { host, which: self.rng.index(8) },
        }
    }

    pub(super) fn operator_request(&mut self, kind: &str) -> Action {
        let (host, target) = (self.host(), self.host());
        let order = match kind {
            "remove" => OperatorRequest::Remove(target),
            "set-role" => OperatorRequest::SetRole(
                target,
                self.rng.pick(&[Role::Master, Role::Master, Role::Replica]),
            ),
            "set-registration" => {
                let registration = self.rng.pick(&[Registration::Static, Registration::Dynamic]);
                OperatorRequest::SetRegistration(target, registration)
            }
            "create-database" => {
                OperatorRequest::Create(u8::try_from(self.rng.below(4)).unwrap_or(0))
            }
            "drop-database" => OperatorRequest::Drop(u8::try_from(self.rng.below(4)).unwrap_or(0)),
            _ => OperatorRequest::Stop,
        };
        Action::Request { host, order }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_deterministic_and_cover_every_action() {
        let text = |seed| format!("{:?}", schedule(&Plan::from_seed(seed)));
        assert_eq!(text(5), text(5));
        let all: String = (0..200).map(text).collect();
        for kind in [
            "Partition",
            "Pause",
            "Crash",
            "CrashAt",
            "Wipe",
            "BackUp",
            "Restore",
            "Clone",
            "FailDisk",
            "SlowDisk",
            "Drift",
            "Jump",
            "SlowLinks",
            "Reset",
            "Request",
            "FillDisk",
            "SlowEngines",
            "HangEngines",
            "CorruptCopy",
            "CorruptLog",
            "Trigger",
            "Configure",
            "AddShard",
            "DropShard",
            "SetOwner",
            "SetOffline",
            "BackUp(",
            "Restore(",
            "Sync(",
        ] {
            assert!(all.contains(kind), "{kind} is never drawn");
        }
    }
}
