//! Limits on unauthenticated connections: the number of concurrent handshakes and the rate of
//! password guesses.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use super::config::NetLimits;
use quorate_system::lock;

/// Maximum number of sources whose failures are tracked.
const FAILURES_MAX: usize = 1_024;
/// A source's failures expire after this long without a new one.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// The unit of rate limiting: an IPv4 address, or an IPv6 /64, because one party usually controls
/// the whole /64.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Source(IpAddr);

impl From<IpAddr> for Source {
    fn from(ip: IpAddr) -> Self {
        match ip.to_canonical() {
            IpAddr::V6(v6) => {
                let prefix = u128::from(v6) & !u128::from(u64::MAX);
                Self(IpAddr::V6(Ipv6Addr::from(prefix)))
            }
            v4 => Self(v4),
        }
    }
}

#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    expiry: Instant,
}

#[derive(Default)]
struct State {
    open: usize,
    /// Handshakes in progress per address. Has at most `open` entries.
    by_address: HashMap<IpAddr, usize>,
    /// Handshakes in progress per source. Has at most `open` entries.
    by_source: HashMap<Source, usize>,
    /// Recent failures per source. Has at most [`FAILURES_MAX`] entries.
    failures: HashMap<Source, Failures>,
}

/// Limits concurrent incoming handshakes and computes the delay after a failed one.
pub(crate) struct HandshakeLimiter {
    limits: NetLimits,
    state: Mutex<State>,
}

/// A slot for one handshake, released on drop.
pub(crate) struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    address: IpAddr,
}

impl HandshakeLimiter {
    pub(crate) fn new(limits: NetLimits) -> Arc<Self> {
        Arc::new(Self { limits, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Acquires a handshake slot. Returns `None` if the total, per-address or per-network limit is
    /// reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, from: IpAddr) -> Option<HandshakePermit> {
        let (address, source) = (from.to_canonical(), Source::from(from));
        let limits = &self.limits;
        let mut state = self.state();
        let address_count = state.by_address.get(&address).copied().unwrap_or(0);
        let source_count = state.by_source.get(&source).copied().unwrap_or(0);
        let network_full = address.is_ipv6() && source_count >= limits.half_open_per_network_max;
        let full = state.open >= limits.half_open_max;
        if full || network_full || address_count >= limits.half_open_per_source_max {
            return None;
        }
        state.open += 1;
        state.by_address.insert(address, address_count + 1);
        state.by_source.insert(source, source_count + 1);
        quorate_system::dev_assert!(state.by_address.len() <= state.open);
        Some(HandshakePermit { limiter: self.clone(), address })
    }

    /// Records a failed authentication and returns how long to delay the rejection.
    ///
    /// The caller keeps its slot during the delay. Within `penalty_max`, one address can therefore
    /// try at most `half_open_per_source_max` passwords, and one IPv6 /64 at most
    /// `half_open_per_network_max`. A peer with the correct password is never delayed, even if it
    /// shares an address with an attacker.
    pub(crate) fn record_failure(&self, from: IpAddr, now: Instant) -> Duration {
        let source = Source::from(from);
        let mut state = self.state();
        let known = state.failures.get(&source).copied().filter(|f| f.expiry > now);
        if known.is_none() {
            evict(&mut state.failures, FAILURES_MAX, now, |f| f.expiry);
        }
        let count = known.map_or(0, |f| f.count).saturating_add(1);
        state.failures.insert(source, Failures { count, expiry: now + FAILURE_TTL });
        quorate_system::dev_assert!(state.failures.len() <= FAILURES_MAX);
        let factor = 1_u32.checked_shl(count - 1).unwrap_or(u32::MAX);
        self.limits.penalty_initial.saturating_mul(factor).min(self.limits.penalty_max)
    }

    /// Returns the number of handshakes in progress.
    pub(crate) fn half_open(&self) -> usize {
        self.state().open
    }
}

/// Frees a slot in a rate limiter's `table` if it holds `capacity` entries: drops the expired
/// entries or, if there are none, the entry that expires first.
pub fn evict<K: Copy + Eq + Hash, V, T: Ord>(
    table: &mut HashMap<K, V>,
    capacity: usize,
    now: T,
    expiry: impl Fn(&V) -> T,
) {
    if table.len() >= capacity {
        table.retain(|_, entry| expiry(entry) > now);
    }
    if table.len() >= capacity
        && let Some((&first, _)) = table.iter().min_by_key(|(_, entry)| expiry(entry))
    {
        table.remove(&first);
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut state = self.limiter.state();
        quorate_system::dev_assert!(state.open > 0);
        state.open = state.open.saturating_sub(1);
        decrement(&mut state.by_address, self.address);
        decrement(&mut state.by_source, Source::from(self.address));
    }
}

fn decrement<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: K) {
    match counts.get_mut(&key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => {
            counts.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(n: u32) -> IpAddr {
        IpAddr::V4(n.into())
    }

    #[tokio::test]
    async fn handshakes_are_limited_in_total_and_per_address() {
        let limits =
            NetLimits { half_open_max: 5, half_open_per_source_max: 2, ..Default::default() };
        let limiter = HandshakeLimiter::new(limits);
        let mut permits =
            vec![limiter.try_acquire(ip(1)).unwrap(), limiter.try_acquire(ip(1)).unwrap()];
        assert!(limiter.try_acquire(ip(1)).is_none());
        permits.extend([2, 3, 4].map(|n| limiter.try_acquire(ip(n)).unwrap()));
        assert!(limiter.try_acquire(ip(5)).is_none());
        permits.remove(0);
        assert!(limiter.try_acquire(ip(1)).is_some());
        drop(permits);
        assert_eq!(limiter.half_open(), 0);
        assert!(limiter.state().by_source.is_empty());
        assert!(limiter.state().by_address.is_empty());
    }

    #[tokio::test]
    async fn idle_connections_do_not_lock_out_their_ipv6_network() {
        let limiter = HandshakeLimiter::new(NetLimits::default());
        let address =
            |network: u16, host: u16| IpAddr::from([0x2001, 0xdb8, 0, network, 0, 0, 0, host]);
        let acquire_all =
            |ip: IpAddr| std::iter::from_fn(|| limiter.try_acquire(ip)).collect::<Vec<_>>();
        let mut idle = acquire_all(address(0, 1));
        idle.extend(acquire_all(address(0, 2)));
        assert_eq!(idle.len(), 128);
        let member = limiter.try_acquire(address(0, 3));
        assert!(member.is_some(), "another host in the same network is admitted");
        // An attacker with the whole /64 still leaves slots for other networks.
        let strangers: Vec<_> =
            (4..1_000).filter_map(|host| limiter.try_acquire(address(0, host))).collect();
        assert_eq!(idle.len() + strangers.len() + 1, 192);
        assert!(limiter.try_acquire(address(1, 1)).is_some());
        assert!(limiter.try_acquire(ip(1)).is_some());
    }

    #[tokio::test]
    async fn penalty_doubles_up_to_the_maximum() {
        let limiter = HandshakeLimiter::new(NetLimits::default());
        let now = Instant::now();
        let delays: Vec<u128> =
            (0..70).map(|_| limiter.record_failure(ip(1), now).as_millis()).collect();
        assert_eq!(delays[..5], [100, 200, 400, 800, 1_000]);
        assert_eq!(delays[69], 1_000);
        let other = limiter.record_failure(ip(2), now);
        assert_eq!(other.as_millis(), 100, "another source starts at the initial penalty");
        let later = now + FAILURE_TTL;
        assert_eq!(limiter.record_failure(ip(1), later).as_millis(), 100, "failures expire");
    }

    #[tokio::test]
    async fn failure_table_is_bounded_and_evicts_the_oldest() {
        let limiter = HandshakeLimiter::new(NetLimits::default());
        let now = Instant::now();
        for n in 0..5_000 {
            limiter.record_failure(ip(n), now + Duration::from_millis(n.into()));
        }
        let at = now + Duration::from_secs(5);
        assert_eq!(limiter.state().failures.len(), FAILURES_MAX);
        assert_eq!(limiter.record_failure(ip(4_999), at).as_millis(), 200, "the latest is kept");
        assert_eq!(limiter.record_failure(ip(0), at).as_millis(), 100, "the oldest is not");
    }

    #[tokio::test]
    async fn ipv6_network_counts_as_one_source() {
        let limiter = HandshakeLimiter::new(NetLimits::default());
        let now = Instant::now();
        let fail = |ip: &str| limiter.record_failure(ip.parse().unwrap(), now).as_millis();
        fail("2001:db8::1");
        assert_eq!((fail("2001:db8::2"), fail("2001:db8:0:1::2")), (200, 100));
    }
}
