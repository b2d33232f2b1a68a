//! Generates the schedule of a run: a list of timed faults and operator requests that can be saved,
//! edited and shrunk.

use quorate_node::configuration::{Registration, Role};
use serde::{Deserialize, Serialize};

use quorate_node::configuration::DatabaseRules;

use super::databases::{DATABASES, SHARDS, rules, shard_rules};
use super::{
    Action, CrashPoint, DatabasePlan, DatabaseRequest, FaultPlan, IsolatedHost, OperatorPlan,
    OperatorRequest, Plan, RestoreSource, SwapStep,
};
use crate::clock::MS;
use crate::clock::millis;
use crate::random::{RngStream, SimRng};

/// An action and the time at which it runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledAction {
    /// The simulated time in nanoseconds.
    pub at: u64,
    /// The fault or operator request to carry out.
    pub action: Action,
}

/// Returns the plan's explicit schedule, or generates one.
pub fn schedule(plan: &Plan) -> Vec<ScheduledAction> {
    if let Some(explicit) = &plan.schedule {
        return explicit.clone();
    }
    let mut generator = ActionGenerator::new(plan);
    if let Some((side, until)) = plan.initial_partition {
        let action = generator.split(side, generator.all_hosts() & !side, until);
        generator.push(0, action);
    }
    let FaultPlan { every_ms, weights } = &plan.faults;
    generator.repeat_weighted(*every_ms, weights, |this, kind| this.fault(FaultPlan::KINDS[kind]));
    generator.reseed(0, RngStream::Workload);
    let OperatorPlan { every_ms, weights } = &plan.workload;
    generator.repeat_weighted(*every_ms, weights, |this, kind| {
        this.operator_request(OperatorPlan::KINDS[kind])
    });
    generator.simultaneous_stops();
    if let Some(databases) = &plan.databases {
        generator.reseed(0xdb, RngStream::Databases).databases(databases);
        generator.isolated_hosts(databases);
        generator.reseed(0x4e57, RngStream::Databases).restores(databases);
        generator.reseed(0x57e9, RngStream::Databases).swap_crashes(databases);
        generator.reseed(0x5749, RngStream::Databases).syncs(databases);
        generator.syncs_after_damage();
    }
    generator.reseed(0x5a9e, RngStream::Faults).shapes();
    generator.reseed(0x7077, RngStream::Faults).log_corruptions();
    generator.reseed(0xb41e, RngStream::Faults).brief_faults();
    generator.reseed(0xa3b5, RngStream::Faults).triggers();
    generator.reseed(0xfa7a, RngStream::Faults).fatal_requests();
    generator.reseed(0x3159, RngStream::Faults).misplacements();
    generator.reseed(0x01dd, RngStream::Faults).directory_snapshots();
    generator.reseed(0x5bac, RngStream::Space).space_takers();
    generator.reseed(1, RngStream::Merges).merges();
    generator.reseed(1, RngStream::Liveness).permanent_faults();
    generator.reseed(0x105e, RngStream::Placement).placement_faults();
    generator.reseed(0x0bad, RngStream::Faults).upgrades();
    generator.reseed(0xe1ec, RngStream::Faults).elections_at_marks();
    generator.actions
}

/// Redirects requests that create a database away from isolated hosts. Otherwise both clusters
/// would have a database of that name.
fn avoid_creates_on_isolated_hosts(databases: &DatabasePlan, actions: &mut [ScheduledAction]) {
    let is_isolated = |at: u64, host: usize| {
        databases.isolated_hosts.iter().any(|isolated| isolated.host == host && at < isolated.until)
    };
    for ScheduledAction { at, action } in actions {
        let Action::Request { host, order } = action else { continue };
        let creates = match order {
            OperatorRequest::Create(_) => true,
            OperatorRequest::Database(_, order) => {
                matches!(**order, DatabaseRequest::Create(_) | DatabaseRequest::Import(..))
            }
            _ => false,
        };
        if creates && is_isolated(*at, *host) {
            *host = (0..).find(|other| !is_isolated(*at, *other)).unwrap_or(*host);
        }
    }
}

/// The request that creates a database. In a plan with restores, three in four are imports, and one
/// of those three fails. `choice` is any number that varies.
fn creation(plan: &DatabasePlan, rules: DatabaseRules, choice: u64) -> DatabaseRequest {
    match (plan.restore_every_ms, choice % 4) {
        (0, _) | (_, 0) => DatabaseRequest::Create(rules),
        (_, 1) => DatabaseRequest::Import(rules, RestoreSource::Garbage),
        _ => DatabaseRequest::Import(rules, RestoreSource::Empty),
    }
}

/// Generates the random actions of a plan.
pub(super) struct ActionGenerator<'a> {
    pub(super) plan: &'a Plan,
    /// The number of hosts, not counting spares.
    pub(super) hosts: usize,
    pub(super) next_partition_id: u32,
    pub(super) rng: SimRng,
    pub(super) actions: Vec<ScheduledAction>,
}

impl<'a> ActionGenerator<'a> {
    pub(super) fn new(plan: &'a Plan) -> Self {
        let (hosts, rng) = (plan.starting().count(), SimRng::new(plan.seed, RngStream::Faults));
        Self { plan, hosts, next_partition_id: 1, rng, actions: plan.script.clone() }
    }

    /// Switches to another random stream, so that each kind of action is drawn independently.
    fn reseed(&mut self, salt: u64, stream: RngStream) -> &mut Self {
        self.rng = SimRng::new(self.plan.seed ^ salt, stream);
        self
    }

    pub(super) fn push(&mut self, at: u64, action: Action) {
        self.actions.push(ScheduledAction { at, action });
    }

    /// Calls `act` with random times from `at` until faults end, on average `every_ms` apart. Does
    /// nothing if `every_ms` is 0.
    pub(super) fn repeat_from(&mut self, mut at: u64, every_ms: u64, act: impl Fn(&mut Self, u64)) {
        while every_ms > 0 && at < self.plan.faults_until {
            act(self, at);
            at += 1 + self.rng.long_tailed(every_ms * MS);
        }
    }

    /// Like [`Self::repeat_from`], with a random first time.
    pub(super) fn repeat(&mut self, every_ms: u64, act: impl Fn(&mut Self, u64)) {
        let first = self.rng.long_tailed(every_ms * MS);
        self.repeat_from(first, every_ms, act);
    }

    /// Repeatedly draws an index into `weights` and schedules the action that `draw` makes of it.
    fn repeat_weighted(
        &mut self,
        every_ms: u64,
        weights: &[u32],
        draw: impl Fn(&mut Self, usize) -> Action,
    ) {
        if weights.iter().any(|weight| *weight > 0) {
            self.repeat(every_ms, |this, at| {
                let kind = this.rng.weighted(weights);
                let action = draw(this, kind);
                this.push(at, action);
            });
        }
    }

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

    /// A partition that blocks all traffic between two sets of hosts.
    pub(super) fn split(&mut self, one: u32, other: u32, lasts: u64) -> Action {
        self.partition(one, other, true, (true, true), lasts)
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

    fn fault(&mut self, kind: &str) -> Action {
        let all = self.all_hosts();
        let host = self.host();
        match kind {
            "partition" => {
                let (side, lasts) = (self.random_hosts(), self.duration());
                self.split(side, all & !side, lasts)
            }
            "one-way" => {
                let (from, to, lasts) = (self.random_hosts(), self.random_hosts(), self.duration());
                self.partition(from, to, false, (true, true), lasts)
            }
            "isolate" => {
                let lasts = self.duration();
                self.split(1 << host, all, lasts)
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
                let longest = 3 * millis(self.plan.timings.max_no_heartbeat);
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
            "wipe" => Action::Wipe { host, down: self.downtime() },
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
    fn databases(&mut self, databases: &DatabasePlan) {
        for round in 0..8 {
            for (number, rules) in (0..).zip(&databases.databases) {
                let at = (1_500 + round * 2_500) * MS + self.rng.below(1_000 * MS);
                let host = self.host();
                let request = match round {
                    0 | 1 => creation(databases, rules.clone(), at),
                    _ => DatabaseRequest::Create(rules.clone()),
                };
                self.push(at, request.sent_to(host, number));
            }
        }
        let (every_ms, weights) = (databases.request_every_ms, &databases.request_weights);
        self.repeat_weighted(every_ms, weights, |this, kind| {
            this.database_request(DatabasePlan::REQUESTS[kind], databases)
        });
        // `engine_fault` draws the host before the kind, so it cannot use `repeat_weighted`.
        if databases.fault_weights.iter().any(|weight| *weight > 0) {
            self.repeat(databases.fault_every_ms, |this, at| {
                let action = this.engine_fault(databases);
                this.push(at, action);
            });
        }
        self.actions.retain(|scheduled| scheduled.at < self.plan.faults_until);
    }

    /// Schedules the initial partition of each isolated host and the creation of its database.
    fn isolated_hosts(&mut self, databases: &DatabasePlan) {
        avoid_creates_on_isolated_hosts(databases, &mut self.actions);
        for &IsolatedHost { host, until, database, ref rules, drop_at } in &databases.isolated_hosts
        {
            let action = self.split(1 << host, self.all_hosts() & !(1 << host), until);
            self.push(0, action);
            for round in 0..5 {
                let at = until.saturating_sub(2_500 * MS) + round * 500 * MS;
                self.push(at, DatabaseRequest::Create(rules.clone()).sent_to(host, database));
            }
            if let Some(at) = drop_at {
                self.push(at, DatabaseRequest::Drop.sent_to(host, database));
            }
        }
    }

    /// Schedules backups of shards, and restores into the same or other shards.
    fn restores(&mut self, plan: &DatabasePlan) {
        self.repeat_from(3_000 * MS, plan.restore_every_ms, |this, at| {
            let source = match this.rng.below(8) {
                0..4 => None,
                4..7 => Some(RestoreSource::Backup(this.rng.index(3))),
                _ => Some(this.rng.pick(&[RestoreSource::Empty, RestoreSource::Garbage])),
            };
            let shard = this.rng.pick(&SHARDS);
            let request = match source {
                Some(source) => DatabaseRequest::Restore(shard, source),
                None => DatabaseRequest::BackUp(shard),
            };
            let number = this.rng.index(plan.databases.len() + plan.isolated_hosts.len());
            let isolated = plan.isolated_hosts.get(number.wrapping_sub(plan.databases.len()));
            let (number, home) = match isolated {
                Some(isolated) => (isolated.database, Some(isolated.host)),
                None => (u8::try_from(number).unwrap_or(0), None),
            };
            let host = match home {
                Some(home) if this.rng.one_in(2) => home,
                _ => this.host(),
            };
            this.push(at, request.sent_to(host, number));
            if this.plan.brief_fault_every_ms > 0 && source.is_some() && shard == SHARDS[0] {
                // The next owner may have to commit the entry.
                let (at, lasts) =
                    (at + this.rng.below(15 * MS), this.rng.pick(&[MS, MS, 700 * MS]));
                this.isolate_leader(at.min(this.plan.faults_until - 1), lasts);
            }
        });
    }

    /// Schedules crashes at random steps of replacing a copy.
    fn swap_crashes(&mut self, databases: &DatabasePlan) {
        self.repeat_from(2_000 * MS, databases.swap_crash_every_ms, |this, at| {
            let (host, moment) = (this.host(), CrashPoint::Swap(this.rng.pick(&SwapStep::ALL)));
            let down = this.downtime() / 4;
            this.push(at, Action::CrashAt { host, moment, skip: 0, down });
        });
    }

    fn syncs(&mut self, databases: &DatabasePlan) {
        self.repeat_from(3_000 * MS, databases.sync_every_ms, |this, at| {
            let (host, number) = (this.host(), this.rng.index(databases.databases.len()));
            let (full, force) = (!this.rng.one_in(4), !this.rng.one_in(4));
            let request = DatabaseRequest::Sync(this.rng.pick(&SHARDS), full, force);
            this.push(at, request.sent_to(host, u8::try_from(number).unwrap_or(0)));
        });
    }

    pub(super) fn database_request(&mut self, kind: &str, databases: &DatabasePlan) -> Action {
        let shard = self.rng.pick(&SHARDS);
        let (host, target) = (self.host(), self.host());
        let hosts = &self.plan.hosts;
        let request = match kind {
            "create" => creation(databases, rules(&mut self.rng, hosts), (host + target) as u64),
            "drop" => DatabaseRequest::Drop,
            "configure" => {
                let drop = self.rng.one_in(4);
                DatabaseRequest::Configure(rules(&mut self.rng, hosts), drop)
            }
            "add-shard" => DatabaseRequest::AddShard(shard, shard_rules(&mut self.rng, hosts)),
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
        request.sent_to(host, u8::try_from(number).unwrap_or(0))
    }

    /// Makes other programs take space on finite disks, in two of three runs that have them.
    fn space_takers(&mut self) {
        let is_finite = self.plan.databases.as_ref().is_some_and(|plan| plan.disk_bytes.is_some());
        if is_finite && self.plan.script.is_empty() {
            let every_ms = self.rng.pick(&[0, 2_000, 8_000]);
            self.repeat(every_ms, |this, at| {
                let (host, leaves) = (this.host(), this.rng.pick(&[15, 18, 24, 30, 40]));
                let lasts = this.rng.between(500, 20_000) * MS;
                this.push(at, Action::TakeSpace { host, leaves, lasts });
            });
        }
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
                let lasts = self.rng.between(5_000, 40_000) * MS;
                match self.rng.one_in(3) {
                    true => Action::HangReads { host, lasts },
                    false => Action::HangEngines { host, lasts },
                }
            }
            // Damage that no request meets is found only by a scrub.
            kind @ ("bad-page" | "bad-value") if databases.limits.scrub_interval.as_secs() < 60 => {
                let row = (kind == "bad-value").then(|| self.rng.index(8));
                Action::DamageCopy { host, which: self.rng.index(8), row }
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
        let kinds = "Partition Pause Crash CrashAt Wipe BackUp Restore Clone FailDisk SlowDisk \
                     Drift Jump SlowLinks Reset Request FillDisk TakeSpace SlowEngines HangEngines \
                     CorruptCopy DamageCopy CorruptLog Trigger Configure AddShard DropShard SetOwner \
                     HangReads SetOffline StartSnapshot Lose BackUp( Restore( Sync(";
        for kind in kinds.split(' ') {
            assert!(all.contains(kind), "{kind} is never drawn");
        }
    }
}
