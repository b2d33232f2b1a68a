//! Limits on the bandwidth and the packet size of a host's streams.

use super::{HOSTS_MAX, MS};

/// One direction of a host's network interface. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Bottleneck {
    bytes_per_second: u64,
    narrow_until: u64,
    /// When the last queued packet has passed.
    busy_until: u64,
    bytes_max: usize,
    drops_until: u64,
}

/// The outbound and the inbound bottleneck of every host.
#[derive(Debug, Default)]
pub(crate) struct Bottlenecks([[Bottleneck; 2]; HOSTS_MAX]);

impl Bottlenecks {
    pub(crate) fn narrow(&mut self, host: usize, bytes_per_second: u64, until: u64) {
        for it in &mut self.0[host] {
            (it.bytes_per_second, it.narrow_until) = (bytes_per_second.max(1), until);
        }
    }

    /// Drops large packets in those of the two `directions` that are true.
    pub(crate) fn limit_size(
        &mut self,
        host: usize,
        directions: [bool; 2],
        bytes_max: usize,
        until: u64,
    ) {
        for (it, _) in self.0[host].iter_mut().zip(directions).filter(|(_, applies)| *applies) {
            (it.bytes_max, it.drops_until) = (bytes_max, until);
        }
    }

    /// Whether `host` has any limit.
    pub(crate) fn affects(&self, host: usize, now: u64) -> bool {
        self.0[host].iter().any(|it| now < it.narrow_until.max(it.drops_until))
    }

    pub(super) fn drops(&self, (from, to): (usize, usize), bytes: usize, now: u64) -> bool {
        [self.0[from][0], self.0[to][1]]
            .iter()
            .any(|it| now < it.drops_until && bytes > it.bytes_max)
    }

    /// Queues a packet at both ends, and returns when it has passed them.
    pub(super) fn pass(&mut self, (from, to): (usize, usize), bytes: usize, now: u64) -> u64 {
        [(from, 0), (to, 1)].into_iter().fold(now, |at, (host, direction)| {
            let it = &mut self.0[host][direction];
            if at >= it.narrow_until {
                return at;
            }
            let takes = bytes as u64 * 1_000 * MS / it.bytes_per_second;
            it.busy_until = (it.busy_until.max(at) + takes).min(it.narrow_until);
            it.busy_until
        })
    }
}
