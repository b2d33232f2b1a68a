//! Rate-limits failed authentication attempts by source address.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_io::net::{Source, make_room};

/// Burst size: the number of failures allowed before throttling starts.
const ATTEMPTS_MAX: u32 = 10;
/// After the burst, one more attempt is allowed per interval.
const REFILL: Duration = Duration::from_secs(3);
/// Multiplier for an address's limit across all user names, because many users may share an
/// address.
const NAMES: u32 = 10;
/// Maximum number of tracked keys. Beyond it, the key that expires first is evicted.
const PARTIES_MAX: usize = 4096;

/// Limits password attempts per address and user name, so that guessing one user's password does
/// not lock out others behind the same address. A higher limit per address slows down password
/// spraying.
#[derive(Default)]
pub(super) struct Guesses {
    names: RandomState,
    /// Keyed by address and hash of the user name.
    at_one: Failures<(Source, u64)>,
    /// Keyed by address.
    at_all: Failures<Source>,
}

impl Guesses {
    /// Records a password attempt for `user`. Call [`Guesses::pardon`] if the password is correct.
    ///
    /// # Errors
    /// The number of seconds to wait, if the limit is exceeded.
    pub(super) fn attempt(&self, ip: IpAddr, user: &str, now: Instant) -> Result<(), u64> {
        let one = (Source::from(ip), self.names.hash_one(user));
        self.at_one.count(one, REFILL, now)?;
        let all = self.at_all.count(Source::from(ip), REFILL / NAMES, now);
        all.inspect_err(|_| self.at_one.take_back(one, REFILL))
    }

    /// Refunds an attempt that succeeded or was never checked.
    pub(super) fn pardon(&self, ip: IpAddr, user: &str) {
        self.at_one.take_back((Source::from(ip), self.names.hash_one(user)), REFILL);
        self.at_all.take_back(Source::from(ip), REFILL / NAMES);
    }
}

/// A leaky-bucket rate limiter (GCRA) that stores, per key, the time at which its bucket is empty.
///
/// Each attempt advances that time by one interval. An attempt is rejected if the time would be
/// more than [`ATTEMPTS_MAX`] times [`REFILL`] ahead.
pub(super) struct Failures<P> {
    forgotten: Mutex<HashMap<P, Instant>>,
}

impl<P> Default for Failures<P> {
    fn default() -> Self {
        Self { forgotten: Mutex::default() }
    }
}

impl Failures<Source> {
    /// Records a failed attempt from `ip`.
    ///
    /// # Errors
    /// The number of seconds to wait, if the limit is exceeded.
    pub(super) fn attempt(&self, ip: IpAddr, now: Instant) -> Result<(), u64> {
        self.count(Source::from(ip), REFILL, now)
    }
}

impl<P: Copy + Eq + Hash> Failures<P> {
    fn count(&self, party: P, each: Duration, now: Instant) -> Result<(), u64> {
        let mut forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        let ahead = forgotten.get(&party).map_or(Duration::ZERO, |at| at.duration_since(now));
        let ahead = ahead + each;
        let over = ahead.saturating_sub(REFILL * ATTEMPTS_MAX);
        if over > Duration::ZERO {
            return Err(over.as_secs() + 1);
        }
        if !forgotten.contains_key(&party) {
            make_room(&mut forgotten, PARTIES_MAX, now, |at| *at);
        }
        forgotten.insert(party, now + ahead);
        Ok(())
    }

    fn take_back(&self, party: P, each: Duration) {
        let mut forgotten = self.forgotten.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = forgotten.get_mut(&party) {
            *at = at.checked_sub(each).unwrap_or(*at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn burst_of_ten_then_one_attempt_every_three_seconds() {
        let (failures, begin) = (Failures::default(), Instant::now());
        let guesser = ip("10.0.0.1");
        for _ in 0..10 {
            assert_eq!(failures.attempt(guesser, begin), Ok(()));
        }
        assert_eq!(failures.attempt(guesser, begin), Err(4));
        assert_eq!(
            failures.attempt(ip("10.0.0.2"), begin),
            Ok(()),
            "other addresses are not throttled"
        );
        let later = begin + REFILL;
        assert_eq!(failures.attempt(guesser, later), Ok(()));
        assert!(failures.attempt(guesser, later).is_err());
        let much_later = begin + REFILL * 100;
        for _ in 0..10 {
            assert_eq!(failures.attempt(guesser, much_later), Ok(()));
        }
        assert!(
            failures.attempt(guesser, much_later).is_err(),
            "idle time does not increase the burst size"
        );
    }

    #[test]
    fn successful_attempts_are_not_counted() {
        let (guesses, now) = (Guesses::default(), Instant::now());
        for _ in 0..1000 {
            assert_eq!(guesses.attempt(ip("::1"), "ada", now), Ok(()));
            guesses.pardon(ip("::1"), "ada");
        }
    }

    #[test]
    fn attempts_are_limited_per_user_and_per_address() {
        let (guesses, now, shared) = (Guesses::default(), Instant::now(), ip("10.0.0.1"));
        let count =
            |user: &str| (0..50).take_while(|_| guesses.attempt(shared, user, now).is_ok()).count();
        assert_eq!(count("nobody"), 10);
        assert_eq!(guesses.attempt(shared, "ada", now), Ok(()));
        let more: usize = (0..50).map(|number| count(&format!("user{number}"))).sum();
        assert_eq!(more, 100 - 11);
        assert!(guesses.attempt(shared, "ada", now).is_err());
        assert_eq!(guesses.attempt(ip("10.0.0.2"), "ada", now), Ok(()));
    }

    #[test]
    fn ipv6_prefix_shares_one_limit() {
        let (failures, now) = (Failures::default(), Instant::now());
        for number in 0..10 {
            assert_eq!(failures.attempt(ip(&format!("2001:db8::{number}")), now), Ok(()));
        }
        assert!(failures.attempt(ip("2001:db8::ffff"), now).is_err());
        assert_eq!(failures.attempt(ip("2001:db8:0:1::"), now), Ok(()));
    }

    #[test]
    fn tracked_addresses_are_bounded() {
        let (failures, now) = (Failures::default(), Instant::now());
        for number in 0..10_000_u32 {
            assert_eq!(failures.attempt(IpAddr::V4(number.into()), now), Ok(()));
        }
        assert!(failures.forgotten.lock().unwrap().len() <= PARTIES_MAX);
    }
}
