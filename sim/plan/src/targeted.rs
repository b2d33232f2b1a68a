//! Generates targeted faults: corrupt log entries, misplaced copies, fatal requests, and actions
//! triggered by rare node states.

use std::collections::BTreeSet;

use quorate_node::configuration::MAIN;
use quorate_node::marks::Mark;

use super::schedule::ActionGenerator;
use super::{
    Action, DatabaseRequest, FatalRequest, OperatorRequest, ScheduledAction, TriggeredAction,
};
use crate::clock::{MS, millis};

/// The kinds of cluster-level operator requests that a trigger can send.
const TRIGGERED_REQUESTS: [&str; 4] = ["remove", "set-role", "set-registration", "stop"];

impl ActionGenerator<'_> {
    /// Schedules log corruptions, some of them on two hosts at once. Half of them are soon followed
    /// by a crash, so that the nodes reread their logs.
    pub(super) fn log_corruptions(&mut self) {
        self.repeat(self.plan.log_corruption_every_ms, |this, at| {
            let (host, which) = (this.host(), this.rng.index(8));
            let back = if this.rng.one_in(2) { this.rng.index(4) } else { this.rng.index(200) };
            let more = if this.rng.one_in(3) { this.rng.index(20) } else { 0 };
            let records = this.rng.one_in(3);
            let second = if this.rng.one_in(5) { this.host() } else { host };
            for host in BTreeSet::from([host, second]) {
                this.push(at, Action::CorruptLog { host, which, back, more, records });
            }
            if this.rng.one_in(2) {
                // After an immediate crash, the last entries are not yet known to be committed.
                let at = at + if this.rng.one_in(2) { 1 } else { this.rng.between(1, 2_000) * MS };
                let (power, down) = (this.rng.one_in(2), this.rng.between(1, 2_000) * MS);
                let action = Action::Crash { hosts: 1 << host | 1 << second, power, down };
                // No crashes in the fault-free phase.
                if at < this.plan.faults_until {
                    this.push(at, action);
                }
            }
        });
    }

    /// Follows half of the damaged values with a full sync, which may fetch the damaged copy.
    pub(super) fn syncs_after_damage(&mut self) {
        let is_value =
            |it: &&ScheduledAction| matches!(it.action, Action::DamageCopy { row: Some(_), .. });
        for at in Vec::from_iter(self.actions.iter().filter(is_value).map(|it| it.at)) {
            let (host, at) = (self.host(), at + self.rng.below(200 * MS));
            if self.rng.one_in(2) && at < self.plan.faults_until {
                self.push(at, DatabaseRequest::Sync(MAIN, true, true).sent_to(host, 0));
            }
        }
    }

    /// Follows a request to stop with the same for other hosts, as when a cluster is shut down: always
    /// in a plan with brief faults, and otherwise one in three.
    pub(super) fn simultaneous_stops(&mut self) {
        let is_stop = |it: &&ScheduledAction| {
            matches!(it.action, Action::Request { order: OperatorRequest::Stop, .. })
        };
        let generated = self.actions.iter().skip(self.plan.script.len());
        for at in Vec::from_iter(generated.filter(is_stop).map(|it| it.at)) {
            let is_followed = self.plan.brief_fault_every_ms > 0 || self.rng.one_in(3);
            let hosts = if is_followed { self.random_hosts() | self.random_hosts() } else { 0 };
            for host in (0..self.hosts).filter(|host| hosts >> host & 1 == 1) {
                let at = (at + self.rng.below(10 * MS)).min(self.plan.faults_until - 1);
                self.push(at, Action::Request { host, order: OperatorRequest::Stop });
            }
        }
    }

    /// Schedules replacements of a copy's file with that of another shard.
    pub(super) fn misplacements(&mut self) {
        self.repeat(self.plan.misplace_every_ms, |this, at| {
            let (host, which, other) = (this.host(), this.rng.index(8), this.rng.index(64));
            let down = this.rng.between(1, 2_000) * MS;
            this.push(at, Action::MisplaceCopy { host, which, other, down });
        });
    }

    /// Schedules backups of a directory that start beside their original some seconds later, half of
    /// them behind a partition.
    pub(super) fn directory_snapshots(&mut self) {
        self.repeat(self.plan.snapshot_every_ms, |this, at| {
            let (host, start) = (this.host(), at + this.rng.between(2_000, 8_000) * MS);
            let side = if this.rng.one_in(2) { this.random_hosts() & !(1 << host) } else { 0 };
            let (id, lasts) = (this.next_partition_id, this.duration());
            this.next_partition_id += 1;
            if start < this.plan.faults_until {
                this.push(at, Action::BackUp { host });
                this.push(start, Action::StartSnapshot { host, id, side, lasts });
            }
        });
    }

    /// Schedules fatal requests in runs with triggers, which are the other aimed crashes.
    pub(super) fn fatal_requests(&mut self) {
        self.repeat(self.plan.trigger_every_ms * 8, |this, at| {
            let is_failover = this.plan.failover.is_some() && !this.rng.one_in(3);
            let down = this.rng.between(1, 2_000) * MS;
            let fault = FatalRequest { is_failover, down, is_only_fault: false };
            this.push(at, Action::FatalRequest(fault));
        });
    }

    /// Schedules triggers on random coverage marks.
    pub(super) fn triggers(&mut self) {
        self.repeat(self.plan.trigger_every_ms, |this, at| {
            let (_, mark) = this.rng.pick(Mark::ALL);
            let skip = if this.rng.one_in(2) { 0 } else { this.rng.below(5) };
            let strike = match this.rng.below(4) {
                0 => TriggeredAction::Crash {
                    power: this.rng.one_in(2),
                    down: this.rng.between(1, 5_000) * MS,
                },
                1 => TriggeredAction::Pause { lasts: this.duration() },
                _ => this.triggered_request(),
            };
            this.push(at, Action::Trigger { mark, skip, strike });
        });
    }

    /// Schedules triggers that force an election just when a rare state holds. A run reaches few of
    /// the marks, so most of these never fire.
    pub(super) fn elections_at_marks(&mut self) {
        let timeout = millis(self.plan.timings.election_max) * MS;
        for _ in 0..self.plan.election_triggers {
            let at = self.rng.below(self.plan.faults_until.max(1));
            let ((_, mark), which) = (self.rng.pick(Mark::ALL), self.rng.index(8));
            let strike = if self.rng.one_in(2) {
                let (power, down) = (self.rng.one_in(2), self.rng.between(1, 1_000) * MS);
                TriggeredAction::CrashLeader { which, power, down }
            } else {
                let id = self.next_partition_id;
                self.next_partition_id += 1;
                let lasts = self.rng.between(timeout, 2 * timeout);
                TriggeredAction::IsolateLeader { id, which, lasts }
            };
            self.push(at, Action::Trigger { mark, skip: 0, strike });
        }
    }

    fn triggered_request(&mut self) -> TriggeredAction {
        let action = match &self.plan.databases {
            Some(databases) if self.rng.one_in(2) => {
                let kind = self.rng.pick(&["configure", "set-owner", "set-offline"]);
                self.database_request(kind, databases)
            }
            _ => {
                let kind = self.rng.pick(&TRIGGERED_REQUESTS);
                self.operator_request(kind)
            }
        };
        match action {
            Action::Request { host, order } => TriggeredAction::Request { host, order },
            _ => unreachable!("both generators return operator requests"),
        }
    }
}
