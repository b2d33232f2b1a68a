//! The hosts' wall clocks, of which one may be wrong, and the check that nodes are not misled.

use quorate_node::WallTime;

use super::World;
use crate::outcome::{CheckResult, ensure};
use crate::plan::Action;
use crate::plan::clock::MS;

/// The true time at the start of a run, which leaves room for clocks that are behind.
const EPOCH_MICROS: u64 = 1_800_000_000_000_000;
/// How far a time that is derived from other servers' clocks may be off.
const SLACK_MICROS: u64 = 1_000_000;

/// The evidence about the time that is available to the node with the wrong clock.
#[derive(Debug, Default)]
pub(super) struct WrongClockState {
    /// The last process on that host that has been certain of the true time.
    informed_boot: Option<u32>,
    /// Whether it has led a shard while nothing could contradict its clock.
    has_misled: bool,
}

impl World {
    /// The true time of day.
    pub(crate) fn true_time(&self) -> WallTime {
        WallTime(EPOCH_MICROS + self.now / 1_000)
    }

    /// The wall clock of a host.
    pub(crate) fn wall_clock(&self, host: usize) -> WallTime {
        let plan = self.plan.backup.and_then(|plan| plan.wrong_clock);
        let ahead = plan.filter(|plan| plan.host == host).map_or(0, |plan| {
            // The last offset stays, even after the other faults have ended.
            let period = self.now.min(self.plan.faults_until) / MS / plan.period_ms;
            plan.ahead_seconds[usize::try_from(period).unwrap_or(0) % plan.ahead_seconds.len()]
        });
        WallTime(self.true_time().0.saturating_add_signed(ahead * 1_000_000))
    }

    /// Whether a wall clock has jumped so recently that a node without a peer to ask still distrusts
    /// it, even if it is now right.
    pub(crate) fn has_wall_clock_jumped(&self) -> bool {
        let Some(plan) = self.plan.backup else { return false };
        let patience = u64::try_from(plan.settings.clock_patience.as_millis()).unwrap_or(u64::MAX);
        let (now, end) = (self.now / MS, self.now.min(self.plan.faults_until) / MS);
        plan.wrong_clock.is_some_and(|clock| {
            let last_jump = end - end % clock.period_ms;
            last_jump > 0 && now - last_jump < patience
        })
    }

    /// How far the times in the backup may be off, in microseconds.
    pub(super) fn clock_slack(&self) -> u64 {
        self.plan.backup.and_then(|plan| plan.wrong_clock).map_or(0, |_| SLACK_MICROS)
    }

    /// Whether the backup may have wrong times that no node could have noticed.
    pub(super) fn has_unnoticed_times(&self) -> bool {
        self.store.wrong_clock.has_misled
    }

    /// Whether the schedule disturbs the monotonic clock of a host that `filter` accepts.
    pub(crate) fn disturbs_monotonic_clock(&self, filter: impl Fn(usize) -> bool) -> bool {
        self.schedule.iter().any(|due| match due.action {
            Action::Drift { host, .. } | Action::Jump { host, .. } => filter(host),
            _ => false,
        })
    }

    /// Reports `wrong-time-of-day` if a node excludes the true time although it could know better.
    pub(super) fn check_time_of_day(&mut self, host: usize) -> CheckResult {
        let (Some(plan), Some(node)) = (self.plan.backup, &self.hosts[host].node) else {
            return Ok(());
        };
        let Some(stamp) = node.time_of_day() else { return Ok(()) };
        let (time, slack, boot) = (self.true_time(), self.clock_slack(), self.hosts[host].boot);
        let has_wrong_clock = plan.wrong_clock.is_some_and(|clock| clock.host == host);
        if (stamp.earliest.0 - slack..=stamp.latest.0 + slack).contains(&time.0) {
            if has_wrong_clock && stamp.is_certain() {
                self.store.wrong_clock.informed_boot = Some(boot);
            }
            return Ok(());
        }
        let cannot_know = self.store.wrong_clock.informed_boot != Some(boot)
            || plan.settings.clock_patience.as_nanos() < self.now.into()
            || self.disturbs_monotonic_clock(|disturbed| disturbed == host);
        self.store.wrong_clock.has_misled |=
            node.shards().any(|(_, shard)| shard.log().is_leader());
        ensure(has_wrong_clock && cannot_know, "wrong-time-of-day", || {
            format!("host {host} goes by {stamp:?} at {time:?}")
        })
    }
}
