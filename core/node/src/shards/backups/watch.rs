//! Follows the reports of all owners over time: when the backup last grew, and since when it has been failing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::backup::{BackupReport, Watermark};
use crate::ids::{Index, LogId, Term};
use crate::time::Time;

#[derive(Default, Debug)]
pub(super) struct Watch {
    /// When the backup of any shard last grew or got a new owner.
    last_change: Time,
    failing_since: BTreeMap<LogId, Time>,
    /// Whether the last failure has ended since [`Self::take_recovery`] was called.
    has_recovered: bool,
}

/// The part of a report whose change counts as activity.
pub(super) fn progress(report: &BackupReport) -> (Term, Index) {
    (report.term, report.archived)
}

impl Watch {
    /// Takes the `report` of a shard, whose [`progress`] has been `before`.
    pub(super) fn observe(
        &mut self,
        now: Time,
        log: LogId,
        before: (Term, Index),
        report: &BackupReport,
    ) {
        if progress(report) != before {
            self.last_change = now;
        }
        if report.error.is_some() || report.audit.is_some() || report.is_interrupted {
            self.failing_since.entry(log).or_insert(now);
        } else if self.failing_since.remove(&log).is_some() {
            self.has_recovered |= self.failing_since.is_empty();
        }
    }

    pub(super) fn retain_shards(&mut self, exists: impl Fn(&LogId) -> bool) {
        self.failing_since.retain(|log, _| exists(log));
    }

    pub(super) fn take_recovery(&mut self) -> bool {
        std::mem::take(&mut self.has_recovered)
    }

    /// For how long the backup of a shard has been failing. A restart or a new owner starts this node's count
    /// again, but the lag in the `report` outlasts both.
    pub(super) fn failing_for(
        &self,
        now: Time,
        log: LogId,
        report: &BackupReport,
    ) -> Option<Duration> {
        let lag = report.current_until.map(|until| report.time.since(until)).unwrap_or_default();
        self.failing_since.get(&log).map(|since| now.since(*since).max(lag))
    }

    /// When the watermarks that were `stored` are next due. They only extend the time for which nothing is known
    /// to have happened, so the pause grows with that time. A write to any shard ends it, because a restore of the
    /// cluster needs all shards to cover one time.
    pub(super) fn watermarks_due(&self, stored: Time) -> Time {
        stored + (stored.since(self.last_change) * 2).min(Watermark::PAUSE_MAX)
    }
}
