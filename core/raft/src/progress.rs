//! The leader's replication state for each member.

use std::time::Duration;

use super::latency::LatencyTracker;
use super::types::{Index, ReadId};
use crate::time::Time;

/// How the leader currently replicates to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProgressState {
    /// One message at a time, until the match index is found.
    Probe {
        /// When the unanswered probe was sent, if any.
        sent: Option<Time>,
    },
    /// Pipelined, up to the in-flight limit.
    Replicate,
    /// Like `Replicate`, but paused while the next entries are read from disk.
    Read {
        /// The ID of the disk read whose result the leader awaits.
        id: ReadId,
    },
    /// Paused until the member acknowledges a snapshot.
    Install {
        /// The last index that the snapshot covers.
        until: Index,
    },
}

/// The leader's view of one member's log.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The highest index that is known to be durable on the member.
    pub matched: Index,
    /// The next entry to send.
    pub next: Index,
    /// How the leader currently sends entries to the member.
    pub state: ProgressState,
    /// Unacknowledged append messages sent in `Replicate`.
    pub in_flight: usize,
    /// When the member last responded.
    pub last_active: Time,
    /// Whether the member has responded in this term. Until then, `last_active` is only a grace
    /// period.
    pub has_responded: bool,
    /// Whether the member sleeps with the leader, and so counts as active without any response.
    pub is_asleep: bool,
    /// The highest heartbeat round acknowledged.
    pub round: u64,
    /// The end of the lease that the member has granted.
    pub lease_end: Time,
    /// Since when the member has answered heartbeats but not appends.
    pub stalled_since: Option<Time>,
    /// Acknowledgement latency, for statistics only.
    pub latency: LatencyTracker,
    /// The current catch-up round: the commit index to reach, and when the round began.
    pub catch_up_target: (Index, Time),
    /// The start of the last completed round. The member has all entries committed by then.
    pub caught_up_at: Option<Time>,
}

/// If a member answers heartbeats but not appends for this many heartbeat intervals, the appends
/// are considered lost. A receiver can drop messages without the link breaking.
const STALLED_HEARTBEATS_MAX: u32 = 20;

impl Progress {
    pub(super) fn new(last: Index, now: Time) -> Self {
        let state = ProgressState::Probe { sent: None };
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state,
            in_flight: 0,
            last_active: now,
            has_responded: false,
            is_asleep: false,
            round: 0,
            lease_end: Time::ZERO,
            stalled_since: None,
            latency: LatencyTracker::default(),
            // The first round's target is the whole log.
            catch_up_target: (last, now),
            caught_up_at: None,
        }
    }

    /// Updates the catch-up round. Under continuous writes a member always lags slightly, so it
    /// only has to reach the commit index from the start of the round (Ongaro's thesis, section
    /// 4.2.1).
    pub(super) fn update_catch_up(&mut self, now: Time, commit: Index) {
        if self.matched >= self.catch_up_target.0 {
            self.caught_up_at = Some(self.catch_up_target.1);
            self.catch_up_target = (commit, now);
        }
    }

    /// Handles an acknowledgement of the log up to `matched`.
    pub(super) fn on_appended(&mut self, now: Time, matched: Index) {
        self.latency.acknowledged(now, matched);
        self.stalled_since = None;
        self.in_flight = self.in_flight.saturating_sub(1);
        self.matched = self.matched.max(matched);
        self.next = self.next.max(self.matched.next());
        match self.state {
            ProgressState::Probe { .. } => self.replicate(),
            ProgressState::Install { until } if self.matched >= until => self.replicate(),
            ProgressState::Install { .. }
            | ProgressState::Replicate
            | ProgressState::Read { .. } => {}
        }
    }

    /// Records an append of `count` entries starting at `next`. `max` is the in-flight limit.
    pub(super) fn on_send(&mut self, now: Time, count: usize, max: usize) {
        assert!(matches!(self.state, ProgressState::Replicate), "only replication is pipelined");
        assert!(self.matched < self.next, "acknowledged entries are not sent again");
        self.in_flight += 1;
        if count > 0 {
            self.next = Index(self.next.0 + count as u64);
            self.latency.sent(now, self.next.previous(), max);
        }
    }

    fn replicate(&mut self) {
        self.state = ProgressState::Replicate;
        self.in_flight = 0;
        self.latency.discard_in_flight();
        self.next = self.matched.next();
    }

    /// Handles the rejection of an append after index `prev`. `hint` is the highest index at which
    /// the logs may match. Returns `false` if the rejection is stale.
    pub(super) fn on_rejected(&mut self, prev: Index, hint: Index) -> bool {
        let is_stale = match self.state {
            ProgressState::Replicate | ProgressState::Read { .. } => prev <= self.matched,
            ProgressState::Probe { .. } | ProgressState::Install { .. } => prev.next() != self.next,
        };
        if is_stale {
            return false;
        }
        self.next = hint.min(prev.previous()).max(self.matched).next();
        self.state = ProgressState::Probe { sent: None };
        self.in_flight = 0;
        self.latency.discard_in_flight();
        true
    }

    /// Records a response from the member.
    pub(super) fn mark_active(&mut self, now: Time) {
        self.last_active = now;
        self.has_responded = true;
    }

    /// Handles a heartbeat reply, and detects lost probes and appends. It measures time rather than
    /// counting replies, because reads trigger extra heartbeats.
    pub(super) fn on_heartbeat_reply(&mut self, now: Time, heartbeat: Duration) {
        if let ProgressState::Probe { sent } = &mut self.state {
            *sent = sent.filter(|sent| now.since(*sent) < heartbeat);
        } else if self.in_flight > 0 || self.next > self.matched.next() {
            // Appends that carry only a commit index count too, or lost ones would fill the window.
            let since = *self.stalled_since.get_or_insert(now);
            if now.since(since) >= heartbeat * STALLED_HEARTBEATS_MAX {
                self.probe();
            }
        }
    }

    /// Forgets the match index of a member that has restarted, because it may have lost entries.
    pub(super) fn restart(&mut self) {
        self.probe();
        self.matched = Index::ZERO;
    }

    /// Returns to probing, because messages in flight may be lost. A probe in progress keeps its
    /// position. A snapshot is assumed to have arrived; if it has not, the next rejection shows
    /// that.
    pub(super) fn probe(&mut self) {
        if matches!(self.state, ProgressState::Replicate | ProgressState::Read { .. }) {
            self.next = self.matched.next();
        }
        self.state = ProgressState::Probe { sent: None };
        self.in_flight = 0;
        self.stalled_since = None;
        self.latency.discard_in_flight();
    }
}
