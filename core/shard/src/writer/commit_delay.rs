//! Delays a batch briefly for the clients that the previous batch has just answered.
//!
//! A shard has one batch in flight. Clients that write in a loop therefore split into groups that
//! take turns, and each write waits for two or three replication rounds. Waiting for the answered
//! clients merges the groups, so that one round serves all of them.
//!
//! The delay ends as soon as the expected number of writes has arrived, so a single client never
//! waits. If they do not arrive in time, further delays are skipped with exponential backoff.

use std::time::Duration;

use quorate_raft::time::Time;

/// A batch waits at most this many times as long as the previous one took to replicate.
const DELAY_FACTOR: u32 = 2;
/// It waits longer than this only if the replication took longer, as between distant sites.
const DELAY_MAX: Duration = Duration::from_millis(10);
/// The most batches that start without a delay after an unsuccessful one.
const BACKOFF_MAX: u32 = 256;

#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    proposed_at: Time,
    /// The queue length that ends the current delay, and its deadline.
    waiting: Option<(usize, Time)>,
    backoff: u32,
    /// The number of batches that will still start without a delay.
    skips: u32,
}

impl CommitDelay {
    pub(super) fn on_proposed(&mut self, now: Time) {
        self.proposed_at = now;
    }

    /// Starts a delay that lasts until `expected` writes are queued.
    pub(super) fn on_committed(&mut self, now: Time, expected: usize) {
        let round = now.since(self.proposed_at);
        let delay = (round * DELAY_FACTOR).min(DELAY_MAX.max(round));
        self.waiting = (self.skips == 0 && expected > 1).then_some((expected, now + delay));
        self.skips = self.skips.saturating_sub(1);
    }

    /// Whether the next batch may start with `queued` writes.
    pub(super) fn is_over(&mut self, now: Time, queued: usize) -> bool {
        match self.waiting {
            // A success takes only a quarter off the backoff, whereas a failure doubles it. Delays
            // therefore stay rare unless most of them succeed.
            Some((expected, _)) if queued >= expected => self.backoff = self.backoff * 3 / 4,
            Some((_, deadline)) if now < deadline => return false,
            Some(_) => {
                self.backoff = (self.backoff * 2 + 1).min(BACKOFF_MAX);
                self.skips = self.backoff;
            }
            None => {}
        }
        self.waiting = None;
        true
    }

    /// When the current delay ends at the latest, if that is after `now`.
    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        self.waiting.map(|(_, deadline)| deadline).filter(|deadline| *deadline > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(1);

    fn commit(delay: &mut CommitDelay, now: &mut Time, expected: usize) {
        delay.on_proposed(*now);
        *now = *now + ROUND;
        delay.on_committed(*now, expected);
    }

    #[test]
    fn delay_ends_when_the_expected_writes_have_arrived() {
        let (mut delay, mut now) = (CommitDelay::default(), Time::ZERO);
        commit(&mut delay, &mut now, 1);
        assert_eq!(delay.deadline(now), None);
        commit(&mut delay, &mut now, 16);
        assert_eq!(delay.deadline(now), Some(now + ROUND * DELAY_FACTOR));
        assert!(!delay.is_over(now + ROUND, 15));
        assert!(delay.is_over(now + ROUND, 16));
    }

    #[test]
    fn delay_grows_with_a_long_round_trip() {
        let (mut delay, now) = (CommitDelay::default(), Time::ZERO + ROUND * 80);
        delay.on_committed(now, 256);
        assert_eq!(delay.deadline(now), Some(now + ROUND * 80));
    }

    #[test]
    fn clients_that_do_not_return_rarely_cause_a_delay() {
        let (mut delay, mut now, mut delays) = (CommitDelay::default(), Time::ZERO, 0);
        for _ in 0..2000 {
            commit(&mut delay, &mut now, 4);
            if !delay.is_over(now, 2) {
                now = delay.deadline(now).unwrap();
                assert!(delay.is_over(now, 2));
                delays += 1;
            }
        }
        assert!((1..20).contains(&delays), "{delays}");
    }
}
