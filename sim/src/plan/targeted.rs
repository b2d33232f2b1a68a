//! Generates targeted faults: corrupt log entries, misplaced copies, and actions triggered by rare
//! node states.

use quorate_core::marks::Mark;

use super::schedule::ActionGenerator;
use super::{Action, Plan, ScheduledAction, TriggeredAction};
use crate::network::MS;

/// The kinds of cluster-level operator requests that a trigger can send.
const TRIGGERED_REQUESTS: [&str; 4] = ["remove", "set-role", "set-registration", "stop"];

impl ActionGenerator {
    /// Schedules log corruptions. Half of them are soon followed by a crash, so that the node
    /// rereads its log.
    pub(super) fn log_corruptions(&mut self, plan: &Plan, actions: &mut Vec<ScheduledAction>) {
        let every = plan.log_corruption_every_ms * MS;
        let mut at = self.rng.long_tailed(every.max(1));
        while every > 0 && at < plan.faults_until {
            let (host, which) = (self.host(), self.rng.index(8));
            let back = if self.rng.one_in(2) { self.rng.index(4) } else { self.rng.index(200) };
            let more = if self.rng.one_in(3) { self.rng.index(20) } else { 0 };
            actions.push(ScheduledAction {
                at,
                action: Action::CorruptLog { host, which, back, more },
            });
            if self.rng.one_in(2) {
                let at = at + self.rng.between(1, 2_000) * MS;
                let (power, down) = (self.rng.one_in(2), self.rng.between(1, 2_000) * MS);
                let action = Action::Crash { hosts: 1 << host, power, down };
                // No crashes in the fault-free phase.
                actions.extend((at < plan.faults_until).then_some(ScheduledAction { at, action }));
            }
            at += 1 + self.rng.long_tailed(every);
        }
    }

    /// Schedules replacements of a copy's file with that of another shard.
    pub(super) fn misplacements(&mut self, plan: &Plan, actions: &mut Vec<ScheduledAction>) {
        let every = plan.misplace_every_ms * MS;
        let mut at = self.rng.long_tailed(every.max(1));
        while every > 0 && at < plan.faults_until {
            let (host, which, other) = (self.host(), self.rng.index(8), self.rng.index(64));
            let down = self.rng.between(1, 2_000) * MS;
            actions.push(ScheduledAction {
                at,
                action: Action::MisplaceCopy { host, which, other, down },
            });
            at += 1 + self.rng.long_tailed(every);
        }
    }

    /// Schedules triggers on random coverage marks.
    pub(super) fn triggers(&mut self, plan: &Plan, actions: &mut Vec<ScheduledAction>) {
        let every = plan.trigger_every_ms * MS;
        let mut at = self.rng.long_tailed(every.max(1));
        while every > 0 && at < plan.faults_until {
            let (_, mark) = self.rng.pick(Mark::ALL);
            let skip = if self.rng.one_in(2) { 0 } else { self.rng.below(5) };
            let strike = match self.rng.below(4) {
                0 => TriggeredAction::Crash {
                    power: self.rng.one_in(2),
                    down: self.rng.between(1, 5_000) * MS,
                },
                1 => TriggeredAction::Pause { lasts: self.duration() },
                _ => self.triggered_request(plan),
            };
            actions.push(ScheduledAction { at, action: Action::Trigger { mark, skip, strike } });
            at += 1 + self.rng.long_tailed(every);
        }
    }

    fn triggered_request(&mut self, plan: &Plan) -> TriggeredAction {
        let action = match &plan.databases {
            Some(databases) if self.rng.one_in(2) => {
                let kind = self.rng.pick(&["configure", "set-owner", "set-offline"]);
                self.database_request(kind, plan, databases)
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
