//! The health rule: how long a server has been much slower than the others, and its probation.

use std::time::Duration;

use super::outages::{Attendance, Outages};
use super::report::{Delay, OwnDelays, millis};
use super::round_trip::{OVERDUE, Restart};
use crate::Timings;
use crate::configuration::{Ailment, Impairment};
use crate::marks::sometimes;
use crate::time::Time;

/// A slow server's delay is at least this many times the worst of a typical other server.
const OUTLIER_FACTOR: u32 = 4;
/// A server is impaired once it has been slow for this long.
const IMPAIRED_AT: Duration = Duration::from_millis(2_500);
/// Slightly more is remembered, so that a coordinator that is elected meanwhile sees it.
const SCORE_MAX: Duration = Duration::from_millis(2_750);
/// From this score on, a server gets no more work, and its probation starts again.
const SUSPECT_AT: Duration = Duration::from_secs(1);
/// The least score of a server that has stopped answering. It gets no work when it returns, and is
/// impaired if it soon stops again.
const OUTAGE_SCORE: Duration = Duration::from_millis(1_250);
/// Time in which a server is not slow counts this many times less.
const RECOVERY_DIVISOR: u32 = 4;
/// Time counts several times, up to three, for each such wait for storage: nothing else ends a stall.
const STALL_UNIT_MS: u32 = 500;
/// A probation is at most this many times the first.
const PROBATION_FACTOR_MAX: u32 = 128;
/// An impairment that begins later than this after the last is no relapse.
const RELAPSE_WITHIN: Duration = Duration::from_secs(3_600);

/// The delays of one server, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measure {
    process_ms: u32,
    network_ms: u32,
    storage_ms: u32,
    /// The worst recent delay of any kind, whatever explains it.
    pub worst_ms: u32,
}

impl Measure {
    pub(super) fn new(own: OwnDelays, network: Delay) -> Self {
        let OwnDelays { process_ms, storage_ms, worst_ms, .. } = own;
        let worst_ms = worst_ms.max(network.worst_ms);
        Self { process_ms, network_ms: network.ms, storage_ms, worst_ms }
    }

    fn delay_ms(self) -> u32 {
        self.process_ms.max(self.network_ms).max(self.storage_ms)
    }

    /// Whether the delay is noticeable, and far above the `typical` worst delay of the others. It is
    /// not if they are unknown.
    pub(super) fn is_outlier(self, floor_ms: u32, typical: impl FnOnce() -> Option<u32>) -> bool {
        self.delay_ms() >= floor_ms
            && typical().is_some_and(|typical| self.delay_ms() / OUTLIER_FACTOR >= typical)
    }

    /// A starved process also answers late, so that cause is considered first.
    fn ailment(self) -> Ailment {
        match self.delay_ms() / OUTLIER_FACTOR {
            part if self.process_ms >= part => Ailment::Process,
            _ if self.network_ms > self.storage_ms => Ailment::Network,
            _ => Ailment::Storage,
        }
    }
}

/// The recent record of one server.
#[derive(Debug)]
pub(super) struct Score {
    /// For how long it has been slow, less a part of the time for which it has not.
    slow_for: Duration,
    /// The cause of its latest slowness.
    ailment: Ailment,
    updated: Time,
    /// While it is impaired: since when it has been seen to work well.
    well_since: Time,
    /// Its last probation, and when that last applied.
    probation: Option<(Duration, Time)>,
    outages: Outages,
    /// Whether its operator has restarted it since the verdict, presumably after a repair.
    is_reset: bool,
}

impl Score {
    pub(super) fn new(now: Time) -> Self {
        Self {
            slow_for: Duration::ZERO,
            ailment: Ailment::Network,
            updated: now,
            well_since: now,
            probation: None,
            outages: Outages::default(),
            is_reset: false,
        }
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.slow_for >= SUSPECT_AT || self.outages.was_just_replaced(self.updated)
    }

    /// Whether it has not been on time for long enough since its last outage.
    pub(super) fn delays_failback(&self) -> bool {
        self.outages.delays_failback()
    }

    pub(super) fn ailment(&self) -> Ailment {
        self.ailment
    }

    /// Records that it has lost a shard through its silence. It `is_at_fault` unless the others are slow too.
    pub(super) fn on_replaced(&mut self, now: Time, is_at_fault: bool) {
        self.outages.delay_failback(now);
        if is_at_fault && self.outages.on_replaced(now) {
            self.slow_for = SCORE_MAX;
            if self.ailment != Ailment::Process {
                self.ailment = Ailment::Network;
            }
        }
    }

    /// Records that it runs as a new process. Only a graceful restart clears its record.
    pub(super) fn on_restart(&mut self, now: Time, restart: Restart) {
        if restart == Restart::Graceful {
            *self = Self { is_reset: true, ..Self::new(now) };
            return;
        }
        self.outages.delay_failback(now);
        self.well_since = now;
        if self.outages.on_crash(now) {
            (self.slow_for, self.ailment) = (SCORE_MAX, Ailment::Crashes);
        }
    }

    /// Accounts for the time since the last update. `sample` is the server's measure and whether it
    /// is an outlier, or `None` if the server is silent.
    pub(super) fn update(
        &mut self,
        (now, timings): (Time, &Timings),
        sample: Option<(Measure, bool)>,
        impairment: Option<Impairment>,
    ) {
        let elapsed = now.since(std::mem::replace(&mut self.updated, now));
        let elapsed = elapsed.min(timings.keepalive_interval());
        let attendance = match sample {
            None => Attendance::Silent,
            Some((it, _)) if it.worst_ms >= millis(timings.election_min) => Attendance::Late,
            Some(_) => Attendance::OnTime,
        };
        self.outages.update(now, attendance, timings.failback_delay());
        match sample {
            Some((measure, true)) => {
                let weight = measure.storage_ms.clamp(STALL_UNIT_MS, 3 * STALL_UNIT_MS);
                self.slow_for = SCORE_MAX.min(self.slow_for + elapsed * weight / STALL_UNIT_MS);
                if measure.network_ms.max(measure.process_ms) >= millis(OVERDUE) {
                    self.slow_for = self.slow_for.max(OUTAGE_SCORE);
                }
                self.ailment = measure.ailment();
            }
            Some(_) => self.slow_for = self.slow_for.saturating_sub(elapsed / RECOVERY_DIVISOR),
            None => {}
        }
        if impairment.is_none() || sample.is_none() || self.is_suspect() {
            self.well_since = now;
        }
        self.is_reset &= impairment.is_some() && !self.is_suspect();
        if let Some(impairment) = impairment.filter(|_| !self.is_reset) {
            self.probation = Some((impairment.probation, now));
        }
    }

    /// The impairment that should replace the `current` one.
    pub(super) fn verdict(
        &self,
        now: Time,
        current: Option<Impairment>,
        first_probation: Duration,
    ) -> Option<Impairment> {
        if let Some(current) = current.filter(|_| !self.is_reset) {
            return (self.updated.since(self.well_since) < current.probation).then_some(current);
        }
        if self.slow_for < IMPAIRED_AT {
            return None;
        }
        let last = self.probation.filter(|(_, until)| now.since(*until) < RELAPSE_WITHIN);
        sometimes!(last.is_some(), ServerRelapsed);
        let probation = last.map_or(first_probation, |(last, _)| last * 2);
        let probation = probation.min(first_probation * PROBATION_FACTOR_MAX);
        Some(Impairment { ailment: self.ailment, probation })
    }
}
