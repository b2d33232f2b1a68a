//! Wrong credentials, counted by where they come from: whoever guesses is made to wait.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_io::net::{Source, make_room};

/// So many attempts may fail at once.
const ATTEMPTS_MAX: u32 = 10;
/// And then one more each time so much has passed.
const REFILL: Duration = Duration::from_secs(3);
/// Whatever names they are for, an address has so many times as many attempts: many people may be behind it.
const NAMES: u32 = 10;
/// How many parties are watched; beyond, those are forgotten that have been quiet longest.
const PARTIES_MAX: usize = 4096;

/// Attempts at passwords. Whoever guesses at one name keeps out nobody else behind the same address; whoever
/// tries one name after the other is slowed down too.
#[derive(Default)]
pub(super) struct Guesses {
    names: RandomState,
    /// By address and name.
    at_one: Failures<(Source, u64)>,
    /// By address.
    at_all: Failures<Source>,
}

impl Guesses {
    /// Somebody tries a password for `user`. To be taken back by [`Guesses::pardon`] if it was right.
    ///
    /// # Errors
    /// It has tried too often: the seconds until it may again.
    pub(super) fn attempt(&self, ip: IpAddr, user: &str, now: Instant) -> Result<(), u64> {
        let one = (Source::from(ip), self.names.hash_one(user));
        self.at_one.count(one, REFILL, now)?;
        let all = self.at_all.count(Source::from(ip), REFILL / NAMES, now);
        all.inspect_err(|_| self.at_one.take_back(one, REFILL))
    }

    /// The last attempt from there was right, or was never looked at.
    pub(super) fn pardon(&self, ip: IpAddr, user: &str) {
        self.at_one.take_back((Source::from(ip), self.names.hash_one(user)), REFILL);
        self.at_all.take_back(Source::from(ip), REFILL / NAMES);
    }
}

/// When the attempts of each party that failed of late will all be forgotten.
///
/// An attempt moves that by the time after which there is another one; it may not lie further ahead than
/// [`ATTEMPTS_MAX`] times [`REFILL`].
pub(super) struct Failures<P> {
    forgotten: Mutex<HashMap<P, Instant>>,
}

impl<P> Default for Failures<P> {
    fn default() -> Self {
        Self { forgotten: Mutex::default() }
    }
}

impl Failures<Source> {
    /// Something wrong has come from there.
    ///
    /// # Errors
    /// That was too often: the seconds until it may try again.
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
    fn after_ten_failures_there_is_one_attempt_in_three_seconds() {
        let (failures, begin) = (Failures::default(), Instant::now());
        let guesser = ip("10.0.0.1");
        for _ in 0..10 {
            assert_eq!(failures.attempt(guesser, begin), Ok(()));
        }
        assert_eq!(failures.attempt(guesser, begin), Err(4));
        assert_eq!(failures.attempt(ip("10.0.0.2"), begin), Ok(()), "nobody else waits");
        let later = begin + REFILL;
        assert_eq!(failures.attempt(guesser, later), Ok(()));
        assert!(failures.attempt(guesser, later).is_err());
        let much_later = begin + REFILL * 100;
        for _ in 0..10 {
            assert_eq!(failures.attempt(guesser, much_later), Ok(()));
        }
        assert!(failures.attempt(guesser, much_later).is_err(), "patience does not add up");
    }

    #[test]
    fn what_was_right_does_not_count() {
        let (guesses, now) = (Guesses::default(), Instant::now());
        for _ in 0..1000 {
            assert_eq!(guesses.attempt(ip("::1"), "ada", now), Ok(()));
            guesses.pardon(ip("::1"), "ada");
        }
    }

    #[test]
    fn whoever_guesses_at_one_name_keeps_out_nobody_else_and_gets_no_further_by_many_names() {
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
    fn the_addresses_of_one_ipv6_network_are_one_party() {
        let (failures, now) = (Failures::default(), Instant::now());
        for number in 0..10 {
            assert_eq!(failures.attempt(ip(&format!("2001:db8::{number}")), now), Ok(()));
        }
        assert!(failures.attempt(ip("2001:db8::ffff"), now).is_err());
        assert_eq!(failures.attempt(ip("2001:db8:0:1::"), now), Ok(()));
    }

    #[test]
    fn however_many_addresses_there_are_the_room_is_bounded() {
        let (failures, now) = (Failures::default(), Instant::now());
        for number in 0..10_000_u32 {
            assert_eq!(failures.attempt(IpAddr::V4(number.into()), now), Ok(()));
        }
        assert!(failures.forgotten.lock().unwrap().len() <= PARTIES_MAX);
    }
}
