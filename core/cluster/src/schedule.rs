//! The node's own timers, and the flag that lets it skip cluster work on most inputs.

use std::time::Duration;

use crate::time::Time;

/// Tracks when periodic work is due, and whether cluster work can be skipped.
#[derive(Debug)]
pub(super) struct Schedule {
    next_dial: Time,
    next_keepalive: Time,
    /// Periodic work due up to this time runs with the current input. A timer input looks slightly
    /// ahead, so that nearby timers share one wakeup.
    timer_horizon: Time,
    /// The deadline for the next input. A much later input means that the process was paused.
    due: Option<Time>,
    /// Whether something happened that may affect cluster-level state, and not only shards.
    cluster_dirty: bool,
    /// Cluster-level work can be skipped until this time, unless `cluster_dirty` is set.
    cluster_idle_until: Option<Time>,
    cluster_due: Time,
}

impl Schedule {
    pub(super) fn new(now: Time) -> Self {
        Self {
            next_dial: now,
            next_keepalive: now,
            timer_horizon: now,
            due: None,
            cluster_dirty: true,
            cluster_idle_until: None,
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

    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }

    pub(super) fn set_due(&mut self, due: Option<Time>) {
        self.due = due;
    }

    pub(super) fn mark_dirty(&mut self) {
        self.cluster_dirty = true;
    }

    pub(super) fn clear_dirty(&mut self) {
        self.cluster_dirty = false;
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.cluster_dirty
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.cluster_dirty
            && self.cluster_idle_until.is_some_and(|until| self.timer_horizon < until)
    }

    pub(super) fn cluster_due(&self) -> Time {
        self.cluster_due
    }

    /// Sets the next deadline of cluster work. If `idle`, that work can be skipped until then.
    pub(super) fn set_cluster_due(&mut self, at: Time, idle: bool) {
        self.cluster_due = at;
        self.cluster_idle_until = idle.then_some(at);
    }

    pub(super) fn dial_at(&mut self, at: Time) {
        self.next_dial = at;
    }

    pub(super) fn dial_is_due(&self) -> bool {
        self.is_due(self.next_dial)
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
        schedule.set_cluster_due(Time(100), true);
        assert!(!schedule.is_idle());
        schedule.clear_dirty();
        assert!(schedule.is_idle());
        schedule.begin_input(Time(90), Duration::from_nanos(10));
        assert!(!schedule.is_idle());
    }
}
