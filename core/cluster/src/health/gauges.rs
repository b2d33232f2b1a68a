//! Measures how long this server waits for its processor and its disk.
//!
//! The wait for the processor is the lateness of the node's timers. The wait for storage is the
//! longest of four: a write to the log, a probe, a read on any thread, and a stalled call to the
//! storage of a replica. An operation that is still pending counts with the time that it has taken
//! so far, because on a hung disk it never completes.
//!
//! A server that works hard is slow too, but its work would follow its shards to another server. So
//! the delays of a resource do not count against the server while it keeps that resource busy
//! itself. They do enter [`OwnDelays::worst_ms`], with which the other servers are compared.

use std::time::Duration;

use super::report::{OwnDelays, RecentMax, millis};
use crate::time::Time;

/// A process is busy if it gets more than this fraction (1/n) of a core.
const BUSY_CORE_DIVISOR: u32 = 10;
/// The links are busy if they deliver more bytes per second.
const BUSY_LINK_RATE: u64 = 1_000_000;
/// The disk is busy if the process reads and writes more bytes per second.
const BUSY_DISK_RATE: u64 = 5_000_000;
/// How long a resource counts as busy after it was seen to be. Exceeds the interval between
/// samples.
const BUSY_FOR: Duration = Duration::from_millis(750);
/// The operating system writes dirty pages later. It is assumed to reach this many bytes per
/// second.
const WRITEBACK_RATE: u64 = 100_000_000;
/// The longest time for which writing back dirty pages is assumed to keep the disk busy.
const WRITEBACK_MAX: Duration = Duration::from_secs(30);
/// A read does not wait for all earlier writes as a sync does, so they explain at most this much.
const READ_WAIT_EXPLAINED_MAX: Duration = Duration::from_secs(2);
/// A pause recurs if the process has run for less than this since the last.
const RECURS_WITHIN: Duration = Duration::from_secs(60);
/// The interval between storage probes of an idle server.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The resources that the process has used since it started, and its current wait for them.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Usage {
    /// The processor time of all its threads.
    pub processor: Duration,
    /// The bytes that it has read from disks or written to them.
    pub disk_bytes: u64,
    /// The longest that any thread has waited for one read from storage, since the last
    /// measurement.
    pub read_wait: Duration,
}

/// For how long a call to the storage of a replica has done no work.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Stall {
    /// The whole time since the call last did any work.
    pub total: Duration,
    /// The part of that time that the size of its data does not explain.
    pub unexplained: Duration,
}

/// The measurements of the current interval.
#[derive(Default, Debug)]
pub(crate) struct Gauges {
    began: Time,
    /// The total lateness of the timers in this interval.
    lateness: Duration,
    /// When the last pause of the process ended. No wait counts from before.
    resumed: Time,
    /// The time of the fastest write to the log in this interval. The others may have been large,
    /// or have waited for a large one, which says nothing about the disk.
    log_write: Option<Duration>,
    last_probe: Time,
    is_probing: bool,
    /// The time of the storage probe that has completed in this interval.
    probe: Option<Duration>,
    received_bytes: u64,
    usage: Option<(Time, Usage)>,
    /// Until when the server's own work explains late timers and answers.
    busy_until: Time,
    /// Until when its own work explains a slow disk.
    disk_busy_until: Time,
    /// When the operating system is estimated to have written its dirty pages.
    writeback_until: Time,
    recent: RecentMax,
}

impl Gauges {
    pub(crate) fn on_late_timer(&mut self, late: Duration) {
        self.lateness += late;
    }

    /// Records a pause of the process, which must not count as a wait for storage.
    ///
    /// One pause is an outage, which is left to the failure detector. If it soon recurs, it counts
    /// as lateness. A server that is paused for most of each second would otherwise report no delay
    /// at all. Test: `long_pause_counts_only_if_it_soon_recurs`.
    pub(super) fn discount_pause(&mut self, now: Time, pause: Duration) {
        let before = std::mem::replace(&mut self.resumed, now);
        if before > Time::ZERO && now.since(before) < pause + RECURS_WITHIN {
            self.lateness += pause;
        }
    }

    pub(crate) fn on_received(&mut self, bytes: usize) {
        self.received_bytes += bytes as u64;
    }

    pub(crate) fn on_log_write(&mut self, now: Time, issued: Time) {
        let took = self.waited(now, issued);
        self.log_write = Some(self.log_write.map_or(took, |fastest| fastest.min(took)));
    }

    pub(crate) fn on_storage_probed(&mut self, now: Time) {
        (self.is_probing, self.probe) = (false, Some(self.waited(now, self.last_probe)));
    }

    /// Decides from the growth of `usage` whether the processor and the disk are busy.
    pub(crate) fn on_usage(&mut self, now: Time, usage: Usage) {
        let Some((then, before)) = self.usage.replace((now, usage)) else { return };
        let elapsed = now.since(then);
        let bytes = usage.disk_bytes.saturating_sub(before.disk_bytes);
        if usage.processor.saturating_sub(before.processor) > elapsed / BUSY_CORE_DIVISOR {
            self.busy_until = now + BUSY_FOR;
        }
        if time_for(bytes, BUSY_DISK_RATE) > elapsed {
            let writeback = self.writeback_until.max(then) + time_for(bytes, WRITEBACK_RATE);
            self.writeback_until = writeback.min(now + WRITEBACK_MAX);
            self.disk_busy_until = self.writeback_until.max(now) + BUSY_FOR;
        }
    }

    /// The longest wait for a read, as the driver has last reported it.
    pub(crate) fn read_wait(&self) -> Duration {
        self.usage.map_or(Duration::ZERO, |(_, usage)| usage.read_wait)
    }

    /// Ends the interval. `log` is when the oldest pending write to the log was issued.
    pub(super) fn sample(&mut self, now: Time, log: Option<Time>, engines: Stall) -> OwnDelays {
        let elapsed = now.since(std::mem::replace(&mut self.began, now));
        if time_for(std::mem::take(&mut self.received_bytes), BUSY_LINK_RATE) > elapsed {
            self.busy_until = now + BUSY_FOR;
        }
        let is_busy = now < self.busy_until;
        let lateness = std::mem::take(&mut self.lateness);
        let log = self.log_write.or(log.map(|issued| self.waited(now, issued)));
        let pending_probe = self.is_probing.then(|| self.waited(now, self.last_probe));
        let read = self.read_wait();
        let disk = log.max(self.probe.take()).max(pending_probe).unwrap_or_default().max(read);
        // The server's own writes explain any wait of another write, but not a hung read. Tests:
        // `disk_that_the_server_keeps_busy_is_not_ill_health`,
        // `hung_read_impairs_its_server_and_runs_on_another_copy`.
        let unexplained = match now < self.disk_busy_until {
            true => read.saturating_sub(READ_WAIT_EXPLAINED_MAX),
            false => disk,
        };
        let stall = engines.unexplained.min(now.since(self.resumed));
        OwnDelays {
            process_ms: if is_busy { 0 } else { millis(lateness) },
            // A late process also notices late that its disk has answered.
            storage_ms: millis(unexplained.max(stall).saturating_sub(lateness)),
            worst_ms: self.recent.add(lateness.max(disk).max(engines.total)),
            is_busy,
        }
    }

    /// Begins the next interval. Returns whether to probe the storage, which an idle server rarely
    /// does unless that `is_needed`.
    pub(super) fn begin_probe(&mut self, now: Time, is_needed: bool) -> bool {
        let has_written = self.log_write.take().is_some();
        let is_due = is_needed || has_written || now.since(self.last_probe) >= IDLE_PROBE_INTERVAL;
        if self.is_probing || !is_due {
            return false;
        }
        (self.is_probing, self.last_probe) = (true, now);
        true
    }

    /// The time from `since` to `now`, not counting anything before the end of the last pause.
    fn waited(&self, now: Time, since: Time) -> Duration {
        now.since(since.max(self.resumed))
    }
}

fn time_for(bytes: u64, bytes_per_second: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / bytes_per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_counts_only_if_it_soon_recurs() {
        let mut gauges = Gauges::default();
        for (ends_at, counted) in [(1_000, 0), (2_000, 900), (9_000, 900), (90_000, 0)] {
            let now = Time::from_millis(ends_at);
            gauges.discount_pause(now, Duration::from_millis(900));
            assert_eq!(gauges.sample(now, None, Stall::default()).process_ms, counted);
        }
    }
}
