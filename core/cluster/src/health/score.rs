//! The rule that turns the samples of one server into a verdict, and ends its probation.
//!
//! The score is a leaky bucket of time. It fills while the server is slow, and drains at a quarter
//! of that rate while it is not. A single slow interval therefore decides nothing, whereas a server
//! that is slow for more than a fifth of the time is impaired in the end.
//!
//! | Score | Meaning |
//! |---|---|
//! | [`DOUBTED_AT`] | Its peers pass it no more work, and its probation starts again |
//! | [`OUTAGE_SCORE`] | The least score just after one outage |
//! | [`IMPAIRED_AT`] | The coordinator commits an [`Impairment`] |
//! | [`SCORE_MAX`] | The limit, which a repeated outage reaches at once |
//!
//! A falling score does not lift the verdict; only the end of the probation does. That hysteresis
//! keeps shards from moving back and forth with an intermittent fault.

use std::time::Duration;

use super::outages::Outages;
use super::report::{Delay, OwnDelays, millis};
use super::round_trip::{OVERDUE, Restart};
use crate::View;
use crate::configuration::{Ailment, Impairment};
use crate::ids::NodeId;
use crate::marks::sometimes;
use crate::time::Time;

/// A slow server's delay is at least this many times the worst of a typical other server.
const OUTLIER_FACTOR: u32 = 4;
/// A server is impaired once it has been slow for this long.
const IMPAIRED_AT: Duration = Duration::from_millis(2_500);
/// The limit of the score, which bounds the time that a recovery takes to show. It is slightly
/// above [`IMPAIRED_AT`], so that a coordinator that is elected meanwhile still finds it there.
const SCORE_MAX: Duration = Duration::from_millis(2_750);
/// From this score on, a server gets no more work, and its probation starts again.
const DOUBTED_AT: Duration = Duration::from_secs(1);
/// The least score of a server that has stopped answering. It gets no work when it returns, and is
/// impaired if it soon stops again.
const OUTAGE_SCORE: Duration = Duration::from_millis(1_250);
/// The score falls this many times more slowly than it rises.
const RECOVERY_DIVISOR: u32 = 4;
/// A wait for storage of *n* times this length makes the score rise *n* times as fast.
const STALL_UNIT_MS: u32 = 500;
/// The longest wait that still adds weight, at which the score rises three times as fast.
const STALL_MAX_MS: u32 = 3 * STALL_UNIT_MS;
/// A probation is at most this many times the first: 640 s with the default timings.
const PROBATION_FACTOR_MAX: u32 = 128;
/// An impairment that begins later than this after the last is no relapse.
const RELAPSE_WITHIN: Duration = Duration::from_secs(3_600);

// One outage makes a server doubted, but does not impair it.
const _: () = assert!(DOUBTED_AT.as_millis() <= OUTAGE_SCORE.as_millis());
const _: () = assert!(OUTAGE_SCORE.as_millis() < IMPAIRED_AT.as_millis());

/// The delays of one server in one interval, in milliseconds. The first three leave out what the
/// server's own work explains, and can accuse it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    process_ms: u32,
    network_ms: u32,
    storage_ms: u32,
    /// The worst recent delay of any kind, whatever explains it. Other servers are compared with
    /// this, so it must cover every kind of delay above.
    pub worst_ms: u32,
}

impl Sample {
    pub(super) fn new(own: OwnDelays, network: Delay) -> Self {
        let OwnDelays { process_ms, storage_ms, worst_ms, .. } = own;
        let worst_ms = worst_ms.max(network.worst_ms);
        Self { process_ms, network_ms: network.ms, storage_ms, worst_ms }
    }

    /// The delay by which the server is judged.
    fn delay_ms(self) -> u32 {
        self.process_ms.max(self.network_ms).max(self.storage_ms)
    }

    /// Whether the server is slow: its delay is noticeable, and far above the `typical` worst delay
    /// of the others. It is not if they are unknown, so the only server of a cluster is never slow.
    pub(super) fn is_outlier(self, floor_ms: u32, typical: impl FnOnce() -> Option<u32>) -> bool {
        self.delay_ms() >= floor_ms
            && typical().is_some_and(|typical| self.delay_ms() / OUTLIER_FACTOR >= typical)
    }

    /// The cause to name in a verdict. A starved process also sees its links and its disk answer
    /// late, so it is blamed as soon as it accounts for a quarter of the delay.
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
    /// The score: for how long it has been slow, less a part of the time for which it has not. At
    /// most [`SCORE_MAX`].
    slow_for: Duration,
    /// The cause of its latest slowness.
    pub ailment: Ailment,
    updated: Time,
    /// While it is impaired: since when it has been seen to work well.
    well_since: Time,
    /// The length of its last probation, and when this node last saw it in force. The configuration
    /// forgets that when the verdict is lifted, but a relapse doubles it.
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

    /// Whether it has been slow lately, or has just lost a shard through its silence.
    pub(super) fn is_doubted(&self) -> bool {
        self.slow_for >= DOUBTED_AT || self.outages.was_just_replaced(self.updated)
    }

    /// Whether it has not been on time for long enough since its last outage.
    pub(super) fn delays_failback(&self) -> bool {
        self.outages.delays_failback()
    }

    /// Keeps shards from returning to it for the failback delay, without counting an outage.
    pub(super) fn delay_failback(&mut self, now: Time) {
        self.outages.delay_failback(now);
    }

    /// Records that it has lost a shard through its silence. It `is_at_fault` unless the others are
    /// slow too. Either way the shard does not return at once, but only a repeated fault impairs
    /// it.
    pub(super) fn on_replaced(&mut self, now: Time, is_at_fault: bool) {
        self.outages.delay_failback(now);
        if is_at_fault && self.outages.on_replaced(now) {
            self.slow_for = SCORE_MAX;
            // Silence comes from the network, unless the server has reported pauses. Any further
            // ailment that can silence a server has to be exempted here too.
            if self.ailment != Ailment::Process {
                self.ailment = Ailment::Network;
            }
        }
    }

    /// Records that it runs as a new process.
    ///
    /// A graceful restart clears its record, so that an operator who has repaired it need not wait
    /// for a long probation. A crash must not, or a failing server would keep clearing its own.
    /// Test: `probation_survives_a_crash_and_ends_with_a_graceful_restart`.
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

    /// Accounts for the time since the last update. `sample` is `None` if `node` is silent, and
    /// `slow` says whether it is an [outlier](Sample::is_outlier).
    pub(super) fn update(&mut self, cx: &View, node: NodeId, sample: Option<Sample>, slow: bool) {
        let (now, timings, impairment) = (cx.now, &cx.options.timings, cx.impairment(node));
        // A sample describes one interval, however long ago the last update was.
        let elapsed = now.since(self.updated).min(timings.keepalive_interval());
        self.updated = now;
        self.outages.update(now, timings, sample.map(|it| it.worst_ms));
        match sample {
            Some(sample) if slow => {
                // An election soon replaces an owner that is paused or cut off. One whose storage
                // hangs keeps sending heartbeats, so its writes wait until the verdict. Long waits
                // for storage therefore weigh more, which brings the verdict after about 1.5 s.
                // Test: `owner_whose_storage_hangs_loses_its_shard_within_three_seconds`.
                let weight = sample.storage_ms.clamp(STALL_UNIT_MS, STALL_MAX_MS);
                self.slow_for = SCORE_MAX.min(self.slow_for + elapsed * weight / STALL_UNIT_MS);
                // An outage yields few samples, because a silent server has none.
                if sample.network_ms.max(sample.process_ms) >= millis(OVERDUE) {
                    self.slow_for = self.slow_for.max(OUTAGE_SCORE);
                }
                self.ailment = sample.ailment();
            }
            Some(_) => self.slow_for = self.slow_for.saturating_sub(elapsed / RECOVERY_DIVISOR),
            // Silence shows neither slowness nor recovery.
            None => debug_assert!(!slow, "a silent server is left to the failure detector"),
        }
        debug_assert!(self.slow_for <= SCORE_MAX);
        // The probation runs only while there is a verdict and the server is seen to work well.
        if impairment.is_none() || sample.is_none() || self.is_doubted() {
            self.well_since = now;
        }
        // A restart excuses only the verdict that preceded it, and only unless the fault is back.
        self.is_reset &= impairment.is_some() && !self.is_doubted();
        if !self.is_reset
            && let Some(impairment) = impairment
        {
            self.probation = Some((impairment.probation, now));
        }
    }

    /// The impairment that should replace the `current` one.
    pub(super) fn verdict(&self, cx: &View, current: Option<Impairment>) -> Option<Impairment> {
        // A verdict stays unchanged until its probation ends, even if the cause changes. The
        // probation is measured up to the last sample, so that only observed time counts.
        if !self.is_reset
            && let Some(current) = current
        {
            return (self.updated.since(self.well_since) < current.probation).then_some(current);
        }
        if self.slow_for < IMPAIRED_AT {
            return None;
        }
        // Some faults show only under load, and so return with the shards. Doubling the probation
        // makes those handovers ever rarer. Test:
        // `owner_with_a_slow_disk_hands_over_and_returns_after_a_probation_that_doubles`.
        let last = self.probation.filter(|(_, until)| cx.now.since(*until) < RELAPSE_WITHIN);
        sometimes!(last.is_some(), ServerRelapsed);
        let first = cx.options.timings.max_no_heartbeat;
        let probation = last.map_or(first, |(last, _)| last * 2).min(first * PROBATION_FACTOR_MAX);
        Some(Impairment { ailment: self.ailment, probation })
    }
}
