//! The node's own timers, and the flag that lets it skip cluster work on most inputs.
//!
//! Most inputs concern only a shard. After them, the work of the cluster is skipped unless
//! something has marked it dirty or its next deadline has come. A missing [`Schedule::mark_dirty`]
//! therefore delays a reaction until that deadline; `advance.rs` checks for that in debug builds.

use std::time::Duration;

use crate::time::Time;

/// Tracks when periodic work is due, and whether cluster work can be skipped.
#[derive(Debug)]
pub(super) struct Schedule {
    pub next_dial: Time,
    next_keepalive: Time,
    /// Periodic work due up to this time runs with the current input. A timer input looks slightly
    /// ahead, so that nearby timers share one wakeup.
    timer_horizon: Time,
    /// The deadline for the next input. A much later input means that the process was paused.
    pub due: Option<Time>,
    /// Whether something happened that may affect cluster-level state, and not only shards.
    pub is_dirty: bool,
    /// The next deadline of cluster-level work.
    pub cluster_due: Time,
    /// Whether that work can be skipped until `cluster_due`, unless `is_dirty` is set.
    pub may_idle: bool,
}

impl Schedule {
    pub(super) fn new(now: Time) -> Self {
        Self {
            next_dial: now,
            next_keepalive: now,
            timer_horizon: now,
            due: None,
            is_dirty: true,
            may_idle: false,
            cluster_due: now,
        }
    }

    /// Starts an input. Periodic work that is due within `slack` runs with it.
    pub(super) fn begin_input(&mut self, now: Time, slack: Duration) {
        self.timer_horizon = now + slack;
    }

    /// Whether periodic work scheduled for `at` runs with the current input.
    pub(super) fn is_due(&self, at: Time) -> bool {
        self.timer_horizon >= at
    }

    pub(super) fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.may_idle && !self.is_dirty && !self.is_due(self.cluster_due)
    }

    pub(super) fn dial_at(&mut self, at: Time) {
        self.next_dial = at;
    }

    /// Returns whether a keepalive is due, and if so schedules the following one for `next`.
    pub(super) fn take_keepalive(&mut self, next: Time) -> bool {
        let due = self.is_due(self.next_keepalive);
        if due {
            self.next_keepalive = next;
        }
        due
    }

    /// The earlier of the dial and keepalive timers.
    pub(super) fn next_periodic(&self) -> Time {
        self.next_dial.min(self.next_keepalive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_work_is_skipped_until_a_change_or_the_deadline() {
        let mut schedule = Schedule::new(Time(0));
        (schedule.cluster_due, schedule.may_idle) = (Time(100), true);
        assert!(!schedule.is_idle());
        schedule.is_dirty = false;
        assert!(schedule.is_idle());
        schedule.begin_input(Time(90), Duration::from_nanos(10));
        assert!(!schedule.is_idle());
    }
}
