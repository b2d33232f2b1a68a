//! The memory budget for requests that are being received, are queued or are running.
//!
//! A process has one budget, which its listeners and its node share. The counters are atomic
//! because the listeners may run on other threads. In the simulator only the node changes them, so
//! runs stay deterministic.
//!
//! Each size class has its own share, so that a flood of large requests cannot starve small ones. A
//! request is admitted while the *other* requests of its class use less than that share. A request
//! of any size can therefore run, and admission exceeds the share by at most one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use thiserror::Error;

pub use quorate_sql::limits::TINY_BYTES_MAX;

/// The size of the largest request in the middle class.
pub const SMALL_BYTES_MAX: usize = 256 * 1024;

/// The share of each size class, in eighths of the budget.
const SHARES: [usize; 3] = [1, 1, 6];

/// Whether one user may hold `held` of a resource, of which `used` out of `limit` would then be in
/// use. It may hold three times what stays free: three quarters if it is alone, and less as others
/// take their part, so that some is always left for a newcomer.
#[must_use]
pub fn is_within_share(held: u64, used: u64, limit: u64) -> bool {
    limit.checked_sub(used).is_some_and(|free| held <= free.saturating_mul(3))
}

/// A request does not fit in the budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error(
    "the server is overloaded: its memory for requests (--request-memory) is used up; retry later. \
     No changes were made"
)]
pub struct Overloaded;

/// A handle to a budget. See the module documentation.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    classes: [Arc<SizeClass>; SHARES.len()],
}

#[derive(Debug)]
struct SizeClass {
    share: usize,
    used: AtomicUsize,
    /// How often a reservation could not grow.
    refusals: AtomicU64,
}

impl MemoryBudget {
    /// The default size of a budget, in megabytes.
    pub const DEFAULT_MEGABYTES: u16 = 256;

    /// Creates a budget of `bytes` bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let class = |eighths: usize| {
            let share = (bytes / 8 * eighths).max(1);
            Arc::new(SizeClass { share, used: 0.into(), refusals: 0.into() })
        };
        Self { classes: SHARES.map(class) }
    }

    /// An empty reservation in the class of a request of `bytes` bytes.
    #[must_use]
    pub fn reservation_for(&self, bytes: usize) -> Reservation {
        let class = usize::from(bytes > TINY_BYTES_MAX) + usize::from(bytes > SMALL_BYTES_MAX);
        Reservation { class: Arc::clone(&self.classes[class]), bytes: 0 }
    }

    /// Reserves memory for a request of `bytes` bytes. A tiny request that `is_essential` is always
    /// admitted.
    ///
    /// # Errors
    /// [`Overloaded`] if the share of its class is used up.
    pub fn admit(&self, bytes: usize, is_essential: bool) -> Result<Reservation, Overloaded> {
        if is_essential && bytes <= TINY_BYTES_MAX {
            return Ok(self.charge(bytes));
        }
        let mut reservation = self.reservation_for(bytes);
        reservation.grow_to(bytes).map(|()| reservation)
    }

    /// Accounts for memory that cannot be refused, even if that exceeds the budget.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Reservation {
        let mut reservation = self.reservation_for(bytes);
        reservation.class.used.fetch_add(bytes, Ordering::Relaxed);
        reservation.bytes = bytes;
        reservation
    }

    /// The size of the budget, in bytes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.classes.iter().map(|class| class.share).sum()
    }

    /// The bytes that are reserved.
    #[must_use]
    pub fn used(&self) -> usize {
        self.classes.iter().map(|class| class.used.load(Ordering::Relaxed)).sum()
    }

    /// How often memory has been refused.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.classes.iter().map(|class| class.refusals.load(Ordering::Relaxed)).sum()
    }
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(usize::from(Self::DEFAULT_MEGABYTES) * 1_000_000)
    }
}

/// A part of a [`MemoryBudget`], which is released on drop.
#[derive(Debug)]
pub struct Reservation {
    class: Arc<SizeClass>,
    bytes: usize,
}

impl Reservation {
    /// Makes the reservation cover at least `bytes` bytes. It stays in its class.
    ///
    /// # Errors
    /// [`Overloaded`] if other reservations use up the share of the class. Nothing changes.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Overloaded> {
        let SizeClass { share, used, refusals } = &*self.class;
        if bytes <= self.bytes {
            return Ok(());
        }
        let grow = |used: usize| (used - self.bytes < *share).then(|| used - self.bytes + bytes);
        if used.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).is_err() {
            refusals.fetch_add(1, Ordering::Relaxed);
            return Err(Overloaded);
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let used = self.class.used.fetch_sub(self.bytes, Ordering::Relaxed);
        assert!(used >= self.bytes, "more memory is released than was reserved");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1_000_000;

    #[test]
    fn full_class_refuses_its_own_requests_only_until_memory_is_released() {
        let budget = MemoryBudget::new(8 * MB);
        let first = budget.admit(3 * MB, false).unwrap();
        let mut second = budget.admit(3 * MB, false).unwrap();
        assert_eq!(budget.admit(MB, true).unwrap_err(), Overloaded);
        budget.admit(SMALL_BYTES_MAX, false).unwrap();
        second.grow_to(100 * MB).expect("one request may exceed the share");
        assert_eq!((budget.used(), budget.refusals()), (103 * MB, 1));
        drop(second);
        budget.admit(MB, false).unwrap();
        drop(first);
        assert_eq!((budget.used(), budget.limit()), (0, 8 * MB));
    }

    #[test]
    fn essential_tiny_requests_are_always_admitted() {
        let budget = MemoryBudget::new(0);
        let _first = budget.admit(10, false).unwrap();
        assert_eq!(budget.admit(10, false).unwrap_err(), Overloaded);
        let _second = budget.admit(TINY_BYTES_MAX, true).unwrap();
        assert_eq!(budget.used(), 10 + TINY_BYTES_MAX);
    }
}
