//! Rate-limits log lines about rejected peers. A misconfigured node reconnects every second from a
//! new port, so the limit is per IP address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between log lines about one host.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of hosts tracked. While the table is full, further hosts are not logged.
const HOSTS_MAX: usize = 64;

/// Tracks when each host was last logged and how many rejections were suppressed since.
#[derive(Debug, Default)]
pub(super) struct LogThrottle {
    hosts: BTreeMap<IpAddr, (Instant, u32)>,
}

impl LogThrottle {
    /// Records a rejection of `host`. Returns the number of suppressed rejections if this one
    /// should be logged, and `None` otherwise.
    pub(super) fn should_log(&mut self, host: IpAddr, now: Instant) -> Option<u32> {
        let recent = |logged_at: Instant| now.duration_since(logged_at) < LOG_INTERVAL;
        let not_logged = match self.hosts.get_mut(&host) {
            Some((logged_at, suppressed)) if recent(*logged_at) => {
                *suppressed = suppressed.saturating_add(1);
                return None;
            }
            Some((_, suppressed)) => *suppressed,
            None => 0,
        };
        if self.hosts.len() >= HOSTS_MAX {
            self.hosts.retain(|_, (logged_at, _)| recent(*logged_at));
        }
        if self.hosts.len() >= HOSTS_MAX {
            return None;
        }
        self.hosts.insert(host, (now, 0));
        Some(not_logged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_rejections_are_logged_once_a_minute_with_a_count() {
        let (mut throttle, start) = (LogThrottle::default(), Instant::now());
        let host = IpAddr::from([10, 0, 0, 7]);
        let logged: Vec<(u64, u32)> = (0..180)
            .filter_map(|s| Some((s, throttle.should_log(host, start + Duration::from_secs(s))?)))
            .collect();
        assert_eq!(logged, [(0, 0), (60, 59), (120, 59)]);
        let other = IpAddr::from([10, 0, 0, 8]);
        assert_eq!(throttle.should_log(other, start), Some(0), "other hosts are still logged");
    }

    #[test]
    fn tracked_hosts_are_bounded_and_expire() {
        let (mut throttle, start) = (LogThrottle::default(), Instant::now());
        let host = |n: u32| IpAddr::from(n.to_be_bytes());
        let logged = (0..10_000).filter(|n| throttle.should_log(host(*n), start).is_some()).count();
        assert_eq!((logged, throttle.hosts.len()), (HOSTS_MAX, HOSTS_MAX));
        assert_eq!(throttle.should_log(host(20_000), start + LOG_INTERVAL), Some(0));
        assert_eq!(throttle.hosts.len(), 1);
    }
}
