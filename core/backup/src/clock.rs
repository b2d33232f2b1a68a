//! Derives the time of day from this server's wall clock, its monotonic clock and the wall clocks
//! of the other servers, so that one wrong clock is outvoted or at least noticed.
//!
//! All offsets are in microseconds, relative to this server's wall clock.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{BackupSettings, Stamp};
use quorate_raft::ids::NodeId;
use quorate_raft::marks::sometimes;
use quorate_raft::time::{Time, WallTime};
use quorate_shard::micros;

/// A wall clock that differs from the time that this server goes by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrongClock {
    /// The server with that clock.
    pub server: NodeId,
    /// How far it is ahead, in milliseconds; negative if it is behind.
    pub ahead_ms: i64,
    /// Whether other servers confirm the time that it differs from. Otherwise it may be right.
    pub is_outvoted: bool,
}

/// The bounds of a peer's offset, from one round trip.
#[derive(Clone, Copy, Debug)]
struct Reading {
    min: i64,
    max: i64,
}

impl Reading {
    fn offset(self) -> i64 {
        self.min.midpoint(self.max)
    }
}

/// The time of day as this server knows it.
#[derive(Default, Debug)]
pub struct AgreedClock {
    /// The two local clocks at the latest input.
    last: Option<(Time, WallTime)>,
    /// The offset of the most plausible time. Zero unless the wall clock is contradicted.
    correction: i64,
    /// Whether another server has confirmed that time since this one started.
    is_confirmed: bool,
    /// When the wall clock left the monotonic clock, until another server decides between them.
    jumped: Option<Time>,
    /// The offset of a peer that contradicts an unconfirmed time, and when it last did.
    dispute: Option<(i64, Time)>,
    /// Counts the jumps, each of which invalidates the round trips in flight.
    epoch: u64,
    /// The servers that answer, each with its latest usable reading.
    peers: BTreeMap<NodeId, Option<Reading>>,
}

fn difference(time: WallTime, earlier: WallTime) -> i64 {
    let overflow = if time > earlier { i64::MAX } else { -i64::MAX };
    time.0.checked_signed_diff(earlier.0).unwrap_or(overflow)
}

fn agree(a: i64, b: i64, settings: &BackupSettings) -> bool {
    a.abs_diff(b) <= micros(settings.clock_tolerance)
}

impl AgreedClock {
    /// Takes the local clocks at an input. Returns whether the wall clock has jumped, in which case
    /// the peers must be asked again.
    pub fn advance(&mut self, now: Time, wall: WallTime, settings: &BackupSettings) -> bool {
        let expected = self.last.replace((now, wall)).map_or(wall, |(then, last_wall)| {
            WallTime(last_wall.0.saturating_add(micros(now.since(then))))
        });
        let is_recent = |since: Time| now.since(since) < settings.clock_patience;
        self.dispute = self.dispute.filter(|(_, since)| is_recent(*since));
        if self.jumped.take_if(|since| !is_recent(*since)).is_some() {
            // No peer disagrees, so the jump was probably a correction.
            (self.correction, self.is_confirmed) = (0, false);
        }
        let step = difference(wall, expected);
        if agree(step, 0, settings) {
            return false;
        }
        sometimes!(WallClockJumped);
        self.epoch += 1;
        self.peers.values_mut().for_each(|reading| *reading = None);
        self.dispute = self.dispute.map(|(offset, since)| (offset.saturating_sub(step), since));
        (self.correction, self.jumped) = match self.correction.saturating_sub(step) {
            correction if agree(correction, 0, settings) => (0, None),
            correction => (correction, Some(now)),
        };
        true
    }

    /// The time of the latest input.
    pub fn stamp(&self) -> Option<Stamp> {
        let (_, wall) = self.last?;
        let at = |offset| WallTime(wall.0.saturating_add_signed(offset));
        let rivals = self.jumped.map(|_| 0).into_iter().chain(self.dispute.map(|(peer, _)| peer));
        Some(rivals.map(at).fold(Stamp::certain(at(self.correction)), |stamp, rival| Stamp {
            time: stamp.time,
            earliest: stamp.earliest.min(rival),
            latest: stamp.latest.max(rival),
        }))
    }

    /// The epoch and the uncorrected wall clock, which a peer echoes with its own.
    pub fn raw(&self) -> Option<(u64, WallTime)> {
        self.last.map(|(_, wall)| (self.epoch, wall))
    }

    /// Takes a peer's wall clock, which it read after this server's was `sent`.
    pub fn on_reading(
        &mut self,
        peer: NodeId,
        (epoch, sent): (u64, WallTime),
        theirs: WallTime,
        settings: &BackupSettings,
    ) {
        let Some((now, wall)) = self.last else { return };
        let known = self.peers.entry(peer).or_default();
        let reading = Reading { min: difference(theirs, wall), max: difference(theirs, sent) };
        // A slow round trip says too little.
        if epoch == self.epoch && sent <= wall && agree(reading.min, reading.max, settings) {
            *known = Some(reading);
            self.vote(now, settings);
        }
    }

    fn vote(&mut self, now: Time, settings: &BackupSettings) {
        let mut peers: Vec<Reading> = self.peers.values().flatten().copied().collect();
        peers.sort_by_key(|reading| reading.offset());
        let near = |offset| peers.iter().filter(move |peer| agree(peer.offset(), offset, settings));
        let is_majority = |clocks: usize| clocks * 2 > peers.len() + 1;
        let median = peers.get(peers.len() / 2);
        let winner = if is_majority(near(0).count() + 1) {
            Some(0)
        } else if let Some(peer) = median.filter(|peer| is_majority(near(peer.offset()).count())) {
            // The monotonic clock is more precise than a round trip, as long as they agree.
            Some(self.correction.clamp(peer.min, peer.max))
        } else {
            // One peer suffices to decide between the wall clock and the monotonic clock.
            let is_seconded = self.correction != 0 && near(self.correction).next().is_some();
            is_seconded.then_some(self.correction)
        };
        if let Some(correction) = winner {
            sometimes!(correction != 0, WallClockOutvoted);
            (self.correction, self.is_confirmed) = (correction, true);
            (self.jumped, self.dispute) = (None, None);
        } else if !self.is_confirmed {
            let offsets = peers.iter().map(|peer| peer.offset());
            let farthest = offsets.max_by_key(|offset| offset.abs_diff(self.correction));
            self.dispute = farthest.map(|offset| (offset, now));
        }
    }

    /// Forgets the peers that can no longer be asked.
    pub fn retain_peers(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.peers.retain(|peer, _| keep(*peer));
    }

    /// The servers that answer. Only those that back up do.
    pub fn peers(&self) -> Vec<NodeId> {
        self.peers.keys().copied().collect()
    }

    /// The clocks that differ from the most plausible time, including that of this server, `me`.
    pub fn wrong_clocks(&self, me: NodeId, settings: &BackupSettings) -> Vec<WrongClock> {
        let peers = self.peers.iter().filter_map(|(peer, reading)| Some((*peer, (*reading)?)));
        let clocks = std::iter::once((me, 0)).chain(peers.map(|(peer, at)| (peer, at.offset())));
        let is_outvoted = self.is_confirmed && self.jumped.is_none();
        let wrong = clocks.filter(|(_, offset)| !agree(*offset, self.correction, settings));
        let ahead = |offset: i64| offset.saturating_sub(self.correction) / 1_000;
        wrong
            .map(|(server, offset)| WrongClock { server, ahead_ms: ahead(offset), is_outvoted })
            .collect()
    }
}

/// The longest time between two questions to a peer about its clock.
pub const READING_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;

    /// A clock, and the true time in seconds.
    #[derive(Default)]
    struct Fixture {
        clock: AgreedClock,
        seconds: u64,
    }

    impl Fixture {
        fn wall(&self, ahead: i64) -> WallTime {
            WallTime((1_000_000 + self.seconds).saturating_add_signed(ahead) * 1_000_000)
        }

        /// Passes a second in which the clocks are this many seconds ahead. Returns the errors of
        /// the earliest, most plausible and latest time.
        fn step(&mut self, own: i64, peers: &[i64]) -> [i64; 3] {
            let settings = BackupSettings::default();
            self.seconds += 1;
            self.clock.advance(Time::from_millis(self.seconds * 1_000), self.wall(own), &settings);
            self.clock.retain_peers(|peer| peer.0 < peers.len() as u128);
            for (peer, ahead) in (0..).zip(peers) {
                let sent = self.clock.raw().unwrap();
                self.clock.on_reading(NodeId(peer), sent, self.wall(*ahead), &settings);
            }
            let Stamp { earliest, time, latest } = self.clock.stamp().unwrap();
            [earliest, time, latest].map(|time| difference(time, self.wall(0)) / 1_000_000)
        }
    }

    #[test]
    fn two_peers_outvote_a_clock_that_is_wrong_from_the_start() {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.step(HOUR, &[0]), [0, HOUR, HOUR], "one against one");
        assert_eq!(fixture.step(HOUR, &[]), [0, HOUR, HOUR], "the doubt outlasts the peer");
        assert_eq!(fixture.step(HOUR, &[0, 0]), [0; 3]);
        assert_eq!(fixture.step(HOUR, &[]), [0; 3]);
        assert_eq!(fixture.step(0, &[]), [0; 3]);
    }

    #[test]
    fn one_peer_decides_between_the_wall_clock_and_the_monotonic_clock() {
        let mut fixture = Fixture::default();
        fixture.step(0, &[0]);
        assert_eq!(fixture.step(0, &[HOUR]), [0; 3], "the peer has jumped");
        assert_eq!(fixture.step(-HOUR, &[0]), [0; 3]);
        fixture.step(0, &[0]);
        assert_eq!(fixture.step(HOUR, &[HOUR]), [HOUR; 3], "the machine was suspended");
    }

    #[test]
    fn lone_server_doubts_a_jump_until_it_is_undone_or_has_lasted() {
        let mut fixture = Fixture::default();
        fixture.step(0, &[]);
        assert_eq!(fixture.step(-HOUR, &[]), [-HOUR, 0, 0]);
        assert_eq!(fixture.step(0, &[]), [0; 3]);
        assert_eq!(fixture.step(HOUR, &[]), [0, 0, HOUR]);
        fixture.seconds += BackupSettings::default().clock_patience.as_secs();
        assert_eq!(fixture.step(HOUR, &[]), [HOUR; 3]);
    }

    #[test]
    fn delayed_answers_do_not_outvote_a_correct_clock() {
        let (mut fixture, settings) = (Fixture::default(), BackupSettings::default());
        fixture.step(0, &[]);
        let (sent, theirs) = (fixture.clock.raw().unwrap(), fixture.wall(0));
        fixture.seconds += 5;
        fixture.step(0, &[]);
        (0..2).for_each(|peer| fixture.clock.on_reading(NodeId(peer), sent, theirs, &settings));
        assert_eq!(fixture.clock.stamp(), Some(Stamp::certain(fixture.wall(0))));
    }
}
