//! Measures the round trip of a full-sized packet to one peer.
//!
//! A probe waits in the same queues as other packets, so it shows an overloaded peer as well as a
//! slow link. It has three uses:
//!
//! * Its excess over the shortest round trip is the link's delay in the health report. As in LEDBAT
//!   (RFC 6817), only the excess counts, so a distant server is as healthy as a near one.
//! * The *expected* round trip stretches the Raft timeouts for the peer.
//! * While a probe is *overdue*, requests take a relay instead of the link.
//!
//! An echo does not say which probe it answers, so at most one may be in flight on a link.

use std::time::Duration;

use super::report::{Delay, RecentMax, millis};
use crate::ids::{LinkId, NodeId};
use crate::time::Time;
use crate::{Link, View};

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

/// How the previous process of a peer ended: after announcing its shutdown, or without that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Restart {
    Graceful,
    Crash,
}

/// The probes of one peer. At most one is in flight.
#[derive(Default, Debug)]
pub(super) struct RoundTrips {
    /// The incarnation number of the peer's process; zero until this process has had a link to it.
    incarnation: u64,
    /// Whether that process has announced its shutdown.
    pub is_stopping: bool,
    pending: Option<Probe>,
    /// When the last probe that has been answered was sent. The peer's process was running later.
    pub running_after: Option<Time>,
    /// The round trip that has ended in this interval.
    answered: Option<Duration>,
    /// The longest of the recent round trips, up to [`SILENCE_MAX`]. It rises at once and falls by
    /// an eighth per probe, because the delays of an overloaded server come in bursts.
    pub expected: Duration,
    shortest: Option<Duration>,
    /// Whether a probe has been unanswered for too long. Only an echo clears it: it outlasts the
    /// link, because a new one may be just as broken.
    pub is_overdue: bool,
    recent: RecentMax,
}

impl RoundTrips {
    /// Starts afresh if `link` leads to a later process than before. Returns how the previous one
    /// ended, if this node has known it.
    pub(super) fn follow_process(&mut self, link: &Link) -> Option<Restart> {
        let incarnation = link.process()?.incarnation;
        if incarnation <= self.incarnation {
            return None;
        }
        // Keep the shortest round trip. If the link is slow now, that would otherwise become its
        // usual time. Test: `slow_links_are_noticed_although_a_peer_has_restarted_since`.
        let new = Self { incarnation, shortest: self.shortest, ..Self::default() };
        let last = std::mem::replace(self, new);
        let restart = if last.is_stopping { Restart::Graceful } else { Restart::Crash };
        (last.incarnation > 0).then_some(restart)
    }

    /// Whether an answer is overdue, or this process has never had a link to the peer.
    pub(super) fn is_silent(&self) -> bool {
        self.is_overdue || self.incarnation == 0
    }

    /// For how long the probe in flight has been unanswered.
    pub(super) fn backlog(&self, now: Time) -> Duration {
        self.pending.map_or(Duration::ZERO, |probe| now.since(probe.sent))
    }

    /// Restarts the clock of the probe in flight, whose echo may have waited for this process.
    pub(super) fn discount_pause(&mut self, now: Time) {
        self.pending.iter_mut().for_each(|probe| (probe.sent, probe.is_exact) = (now, false));
    }

    /// Returns whether to send a probe on `link`. One that is pending on an earlier link is given
    /// up.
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
        // After a pause the time is too short, and would corrupt the shortest round trip. An answer
        // after more than `SILENCE_MAX` ends an outage, and is no sample either.
        if probe.is_exact {
            self.running_after = Some(probe.sent);
            self.shortest = Some(self.shortest.map_or(took, |known| took.min(known + DRIFT)));
            self.answered = Some(took).filter(|took| *took <= SILENCE_MAX);
        }
        std::mem::take(&mut self.is_overdue)
    }

    /// Ends an interval, and returns the delay of the link to `peer`. `None` if there is no link or
    /// the peer is silent. `is_busy` says that work at either end may delay the answer.
    pub(super) fn sample(&mut self, cx: &View, peer: NodeId, is_busy: bool) -> Option<Delay> {
        let (now, answered) = (cx.now, self.answered.take());
        let (id, link) = (cx.links.usable(peer)?, cx.links.primary_link(peer)?);
        let took = match self.pending.filter(|probe| probe.link == id) {
            Some(probe) => {
                let waited = now.since(probe.sent);
                // Allow for the expected round trip. If all links are slow, every server would
                // otherwise consider itself cut off. Test:
                // `no_server_sends_its_clients_away_when_all_round_trips_take_a_second`.
                self.is_overdue |= waited >= OVERDUE + self.expected;
                // A peer whose other packets arrive is not down. Its link loses large packets or
                // works in one direction only, and the wait counts for as long as that lasts.
                let is_heard = now.since(link.last_heard) < cx.options.timings.keepalive_interval();
                (waited <= SILENCE_MAX || is_heard).then_some(waited)?
            }
            None => answered?,
        };
        let excess = took.saturating_sub(self.shortest.unwrap_or_default());
        let ms = if is_busy && took < OVERDUE { 0 } else { millis(excess) };
        Some(Delay { ms, worst_ms: self.recent.add(excess) })
    }
}
