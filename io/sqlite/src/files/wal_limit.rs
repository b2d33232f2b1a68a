//! Decides when a WAL is so large that its readers must give way.

use std::time::{Duration, Instant};

/// The limit on a disk with enough free space.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// The limit on a full disk.
const WAL_BYTES_MIN: u64 = 4 << 20;
/// Clients may let the WAL take this fraction (1/n) of the space that is available to it.
const CLIENT_SPACE_DIVISOR: u64 = 4;
/// The same for tasks.
const TASK_SPACE_DIVISOR: u64 = 2;
/// How often the limit of a WAL that does not grow is compared with the free space.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A WAL that could not be truncated is left alone until it has grown by this fraction (1/n) of its
/// limit.
const RETRY_DIVISOR: u64 = 8;

/// The inputs that determine the limit of a WAL.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalContext {
    /// The size of the pages that the last transaction wrote. The file may have grown by less,
    /// because a restarted WAL is overwritten from its start.
    pub(super) written_bytes: u64,
    /// The free bytes beyond the reserve for the logs, if known.
    pub(super) spare_bytes: Option<u64>,
    /// The size of the database file, if a task is reading it.
    pub(super) task_bytes: Option<u64>,
}

/// The size limit of one WAL.
#[derive(Default, Debug)]
pub(super) struct WalLimit {
    /// The size of the WAL after the last transaction.
    bytes: u64,
    /// The size of the largest transaction that would have exceeded the limit without any reader.
    exempt_bytes: u64,
    checked_at: Option<Instant>,
    /// The size at which the WAL could not be truncated.
    failed_bytes: Option<u64>,
    is_urgent: bool,
}

impl WalLimit {
    /// Records the size of the WAL after a transaction, and returns whether it must be truncated.
    pub(super) fn is_exceeded(
        &mut self,
        now: Instant,
        bytes: u64,
        context: impl FnOnce() -> WalContext,
    ) -> bool {
        if bytes < self.bytes {
            *self = Self::default();
        }
        let growth = bytes - std::mem::replace(&mut self.bytes, bytes);
        let is_checked = self.checked_at.is_some_and(|at| now - at < RECHECK_INTERVAL);
        if bytes <= WAL_BYTES_MIN || growth == 0 && is_checked {
            return false;
        }
        self.checked_at = Some(now);
        let WalContext { written_bytes, spare_bytes, task_bytes } = context();
        let spare = spare_bytes.unwrap_or(u64::MAX);
        let available = spare.saturating_add(bytes);
        let limit = (available / CLIENT_SPACE_DIVISOR).clamp(WAL_BYTES_MIN, WAL_BYTES_MAX);
        let written = written_bytes.clamp(growth, bytes);
        // A transaction that fills three quarters of the limit on its own is exempt: the WAL is
        // then large because of its size, and not because of readers.
        if written >= limit - limit / 4 {
            self.exempt_bytes = self.exempt_bytes.max(written);
        }
        // With a fixed limit, a large and busy copy could never be transferred or verified.
        let for_task = |size: u64| size.max(WAL_BYTES_MAX).min(available / TASK_SPACE_DIVISOR);
        let limit = task_bytes.map_or(0, for_task).max(limit);
        let pinned = bytes - self.exempt_bytes.min(spare);
        self.is_urgent = pinned > limit / 2;
        pinned > limit
            && self.failed_bytes.is_none_or(|failed| bytes > failed + limit / RETRY_DIVISOR)
    }

    /// Records the outcome of an attempt to truncate the WAL.
    pub(super) fn record_attempt(&mut self, is_truncated: bool) {
        if is_truncated {
            *self = Self::default();
        } else {
            self.failed_bytes = Some(self.bytes);
        }
    }

    /// Whether the WAL is more than halfway to its limit.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size in MiB at which a WAL exceeds its limit, if it starts with a transaction of `first`
    /// MiB and then grows by 1 MiB at a time.
    fn limit_mib(first: u64, disk: u64, task: Option<u64>) -> Option<u64> {
        let (mut limit, now) = (WalLimit::default(), Instant::now());
        (first..=disk).find(|mib| {
            let (spare_bytes, task_bytes) = (Some((disk - mib) << 20), task.map(|mib| mib << 20));
            let context = WalContext { written_bytes: 1 << 20, spare_bytes, task_bytes };
            limit.is_exceeded(now, mib << 20, || context)
        })
    }

    #[test]
    fn limit_shrinks_with_the_free_space() {
        assert_eq!(limit_mib(1, 100_000, None), Some(257));
        assert_eq!(limit_mib(1, 200, None), Some(51));
        assert_eq!(limit_mib(1, 8, None), Some(5));
    }

    #[test]
    fn oversized_transaction_does_not_count_while_the_disk_has_room() {
        assert_eq!(limit_mib(1000, 100_000, None), Some(1257));
        assert_eq!(limit_mib(100, 100_000, None), Some(257));
        assert_eq!(limit_mib(1000, 1100, None), Some(1000));
    }

    #[test]
    fn oversized_transaction_is_recognized_in_a_restarted_wal() {
        let (mut limit, now) = (WalLimit::default(), Instant::now());
        let mut is_exceeded = |mib: u64, written: u64| {
            let (written_bytes, spare_bytes) = (written << 20, Some((140 - mib) << 20));
            let context = WalContext { written_bytes, spare_bytes, task_bytes: None };
            limit.is_exceeded(now, mib << 20, || context)
        };
        assert!((1..=30).all(|mib| !is_exceeded(mib, 1)));
        assert!(!is_exceeded(50, 50));
        assert_eq!((51..140).find(|&mib| is_exceeded(mib, 1)), Some(86));
    }

    #[test]
    fn task_may_pin_as_much_as_it_has_to_read() {
        assert_eq!(limit_mib(1, 100_000, Some(10)), Some(257));
        assert_eq!(limit_mib(1, 100_000, Some(5000)), Some(5001));
        assert_eq!(limit_mib(1, 200, Some(5000)), Some(101));
    }
}
