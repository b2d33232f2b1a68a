//! The time by which a backup measures its retention.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_shard::micros;

/// For how many microseconds a timeline has been backed up, by the monotonic clocks of its owners.
///
/// Each owner continues from the last value that it finds, so time without a running owner does
/// not count, and no wall clock has any influence.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Uptime(pub u64);

impl Uptime {
    /// The time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl std::ops::Add<Duration> for Uptime {
    type Output = Self;

    fn add(self, elapsed: Duration) -> Self {
        Self(self.0.saturating_add(micros(elapsed)))
    }
}
