//! Rate-limits failed authentication attempts by source address.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_net::{Source, evict};

/// Burst size: the number of failures allowed before throttling starts.
const ATTEMPTS_MAX: u32 = 10;
/// After the burst, one more attempt is allowed per interval.
const REFILL: Duration = Duration::from_secs(3);
/// Multiplier for an address's limit across all user names, because many users may share an
/// address.
const PER_ADDRESS_FACTOR: u32 = 10;
/// Maximum number of tracked keys. Beyond it, the key that expires first is evicted.
const KEYS_MAX: usize = 4096;

/// Limits password attempts per address and user name, so that guessing one user's password does
/// not lock out others behind the same address. A higher limit per address slows down password
/// spraying.
#[derive(Default)]
pub(super) struct PasswordLimiter {
    name_hasher: RandomState,
    /// Keyed by address and hash of the user name.
    per_user: FailureLimiter<(Source, u64)>,
    /// Keyed by address alone, so it counts the failures for all user names together.
    per_address: FailureLimiter<Source>,
}

impl PasswordLimiter {
    /// Records a password attempt for `user`. Call [`PasswordLimiter::refund`] if the password is
    /// correct.
    ///
    /// # Errors
    /// The number of seconds to wait, if the limit is exceeded.
    pub(super) fn attempt(&self, ip: IpAddr, user: &str, now: Instant) -> Result<(), u64> {
        let key = (Source::from(ip), self.name_hasher.hash_one(user));
        self.per_user.count(key, REFILL, now)?;
        let result = self.per_address.count(Source::from(ip), REFILL / PER_ADDRESS_FACTOR, now);
        result.inspect_err(|_| self.per_user.refund(key, REFILL))
    }

    /// Refunds an attempt that succeeded or was never checked.
    pub(super) fn refund(&self, ip: IpAddr, user: &str) {
        self.per_user.refund((Source::from(ip), self.name_hasher.hash_one(user)), REFILL);
        self.per_address.refund(Source::from(ip), REFILL / PER_ADDRESS_FACTOR);
    }
}

/// A leaky-bucket rate limiter (GCRA) that stores, per key, the time at which its bucket is empty.
///
/// Each attempt advances that time by one interval. An attempt is rejected if the time would be
/// more than [`ATTEMPTS_MAX`] times [`REFILL`] ahead.
pub(super) struct FailureLimiter<K> {
    empty_at: Mutex<HashMap<K, Instant>>,
}

impl<K> Default for FailureLimiter<K> {
    fn default() -> Self {
        Self { empty_at: Mutex::default() }
    }
}

impl FailureLimiter<Source> {
    /// Records a failed attempt from `ip`.
    ///
    /// # Errors
    /// The number of seconds to wait, if the limit is exceeded.
    pub(super) fn attempt(&self, ip: IpAddr, now: Instant) -> Result<(), u64> {
        self.count(Source::from(ip), REFILL, now)
    }
}

impl<K: Copy + Eq + Hash> FailureLimiter<K> {
    /// Records an event, of which one per `interval` is allowed on average.
    pub(super) fn count(&self, key: K, interval: Duration, now: Instant) -> Result<(), u64> {
        let mut empty_at = self.empty_at.lock().unwrap_or_else(PoisonError::into_inner);
        let ahead =
            empty_at.get(&key).map_or(Duration::ZERO, |at| at.duration_since(now)) + interval;
        let excess = ahead.saturating_sub(REFILL * ATTEMPTS_MAX);
        if excess > Duration::ZERO {
            return Err(excess.as_secs() + 1);
        }
        if !empty_at.contains_key(&key) {
            evict(&mut empty_at, KEYS_MAX, now, |at| *at);
        }
        empty_at.insert(key, now + ahead);
        Ok(())
    }

    fn refund(&self, key: K, interval: Duration) {
        let mut empty_at = self.empty_at.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = empty_at.get_mut(&key) {
            *at = at.checked_sub(interval).unwrap_or(*at);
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
        let (limiter, begin) = (FailureLimiter::default(), Instant::now());
        let guesser = ip("10.0.0.1");
        for _ in 0..10 {
            assert_eq!(limiter.attempt(guesser, begin), Ok(()));
        }
        assert_eq!(limiter.attempt(guesser, begin), Err(4));
        assert_eq!(
            limiter.attempt(ip("10.0.0.2"), begin),
            Ok(()),
            "other addresses are not throttled"
        );
        let later = begin + REFILL;
        assert_eq!(limiter.attempt(guesser, later), Ok(()));
        assert!(limiter.attempt(guesser, later).is_err());
        let much_later = begin + REFILL * 100;
        for _ in 0..10 {
            assert_eq!(limiter.attempt(guesser, much_later), Ok(()));
        }
        assert!(
            limiter.attempt(guesser, much_later).is_err(),
            "idle time does not increase the burst size"
        );
    }

    #[test]
    fn successful_attempts_are_not_counted() {
        let (limiter, now) = (PasswordLimiter::default(), Instant::now());
        for _ in 0..1000 {
            assert_eq!(limiter.attempt(ip("::1"), "ada", now), Ok(()));
            limiter.refund(ip("::1"), "ada");
        }
    }

    #[test]
    fn attempts_are_limited_per_user_and_per_address() {
        let (limiter, now, shared) = (PasswordLimiter::default(), Instant::now(), ip("10.0.0.1"));
        let count =
            |user: &str| (0..50).take_while(|_| limiter.attempt(shared, user, now).is_ok()).count();
        assert_eq!(count("nobody"), 10);
        assert_eq!(limiter.attempt(shared, "ada", now), Ok(()));
        let more: usize = (0..50).map(|number| count(&format!("user{number}"))).sum();
        assert_eq!(more, 100 - 11);
        assert!(limiter.attempt(shared, "ada", now).is_err());
        assert_eq!(limiter.attempt(ip("10.0.0.2"), "ada", now), Ok(()));
    }

    #[test]
    fn ipv6_prefix_shares_one_limit() {
        let (limiter, now) = (FailureLimiter::default(), Instant::now());
        for number in 0..10 {
            assert_eq!(limiter.attempt(ip(&format!("2001:db8::{number}")), now), Ok(()));
        }
        assert!(limiter.attempt(ip("2001:db8::ffff"), now).is_err());
        assert_eq!(limiter.attempt(ip("2001:db8:0:1::"), now), Ok(()));
    }

    #[test]
    fn tracked_addresses_are_bounded() {
        let (limiter, now) = (FailureLimiter::default(), Instant::now());
        for number in 0..10_000_u32 {
            assert_eq!(limiter.attempt(IpAddr::V4(number.into()), now), Ok(()));
        }
        assert!(limiter.empty_at.lock().unwrap().len() <= KEYS_MAX);
    }
}
