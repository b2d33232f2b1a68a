//! Measures the round trip of a full-sized packet to one peer.
//!
//! Only the excess over the shortest round trip counts, as in LEDBAT (RFC 6817), so a distant server
//! is as healthy as a near one.

use std::time::Duration;

use super::report::{Delay, Recent, millis};
use crate::Link;
use crate::ids::LinkId;
use crate::time::Time;

/// After this time without an answer, requests avoid the link, and no work explains the delay.
pub(super) const OVERDUE: Duration = Duration::from_millis(900);
/// A probe of a silent peer counts for this long. One outage is left to the failure detector, and
/// does not suffice for a verdict.
const SILENCE_MAX: Duration = Duration::from_millis(1_600);
/// The shortest round trip rises by this much per probe, so that a longer route becomes normal.
const DRIFT: Duration = Duration::from_micros(100);

#[derive(Clone, Copy, Debug)]
struct Probe {
    link: LinkId,
    sent: Time,
    /// False if `sent` was moved to the end of a pause of this process.
    is_exact: bool,
}

/// Whether a process has announced its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Restart {
    Graceful,
    Crash,
}

/// The probes of one peer. At most one is in flight.
#[derive(Default, Debug)]
pub(super) struct RoundTrips {
    incarnation: u64,
    is_stopping: bool,
    pending: Option<Probe>,
    /// The round trip that has ended in this interval.
    answered: Option<Duration>,
    /// The longest of the recent ones. It rises at once and falls slowly, because the
    /// delays of an overloaded server come in bursts.
    expected: Duration,
    shortest: Option<Duration>,
    /// Outlasts the link, because a new one may be just as broken.
    is_overdue: bool,
    recent: Recent,
}

impl RoundTrips {
    /// Starts afresh if `link` leads to another process than before. Returns how the last one ended, if
    /// this node has known it.
    pub(super) fn follow_process(&mut self, link: &Link) -> Option<Restart> {
        let incarnation = link.process()?.incarnation;
        if incarnation <= self.incarnation {
            return None;
        }
        // The new process may never have seen the link at its best.
        let new = Self { incarnation, shortest: self.shortest, ..Self::default() };
        let last = std::mem::replace(self, new);
        let restart = if last.is_stopping { Restart::Graceful } else { Restart::Crash };
        (last.incarnation > 0).then_some(restart)
    }

    /// Records that the process has announced its shutdown.
    pub(super) fn on_stopping(&mut self) {
        self.is_stopping = true;
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Whether an answer is overdue, or this process has never had a link to the peer.
    pub(super) fn is_silent(&self) -> bool {
        self.is_overdue || self.incarnation == 0
    }

    pub(super) fn expected(&self) -> Duration {
        self.expected
    }

    pub(super) fn discount_pause(&mut self, now: Time) {
        self.pending.iter_mut().for_each(|probe| (probe.sent, probe.is_exact) = (now, false));
    }

    /// Returns whether to send a probe on `link`.
    pub(super) fn begin_probe(&mut self, now: Time, link: LinkId) -> bool {
        let is_due = self.pending.is_none_or(|probe| probe.link != link);
        if is_due {
            self.pending = Some(Probe { link, sent: now, is_exact: true });
        }
        is_due
    }

    /// Returns whether the answer was overdue.
    pub(super) fn on_echo(&mut self, now: Time, link: LinkId) -> bool {
        let Some(probe) = self.pending.take_if(|probe| probe.link == link) else { return false };
        let took = now.since(probe.sent);
        self.expected = took.min(SILENCE_MAX).max(self.expected * 7 / 8);
        if probe.is_exact {
            self.shortest = Some(self.shortest.map_or(took, |known| took.min(known + DRIFT)));
            self.answered = Some(took).filter(|took| *took <= SILENCE_MAX);
        }
        std::mem::take(&mut self.is_overdue)
    }

    /// Ends an interval. `is_busy` says that work at either end may delay the answer.
    pub(super) fn sample(
        &mut self,
        now: Time,
        interval: Duration,
        link: Option<(LinkId, &Link)>,
        is_busy: bool,
    ) -> Option<Delay> {
        let (answered, (id, link)) = (self.answered.take(), link?);
        let took = match self.pending.filter(|probe| probe.link == id) {
            Some(probe) => {
                let waited = now.since(probe.sent);
                self.is_overdue |= waited >= OVERDUE + self.expected;
                let is_heard = now.since(link.last_heard) < interval;
                (waited <= SILENCE_MAX || is_heard).then_some(waited)?
            }
            None => answered?,
        };
        let excess = took.saturating_sub(self.shortest.unwrap_or_default());
        let ms = if is_busy && took < OVERDUE { 0 } else { millis(excess) };
        Some(Delay { ms, worst_ms: self.recent.add(excess) })
    }
}
