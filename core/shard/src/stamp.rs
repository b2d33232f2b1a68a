//! The wall-clock time that labels a commit.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_raft::time::WallTime;

/// A wall-clock time, with the range of the clocks that contradict it and could not be outvoted.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Stamp {
    /// The most plausible time.
    pub time: WallTime,
    /// The earliest time that any of those clocks shows. It is at most `time`.
    pub earliest: WallTime,
    /// The latest time that any of those clocks shows. It is at least `time`.
    pub latest: WallTime,
}

impl Stamp {
    /// A time that no clock contradicts.
    #[must_use]
    pub const fn certain(time: WallTime) -> Self {
        Self { time, earliest: time, latest: time }
    }

    /// Whether no clock contradicts the time.
    #[must_use]
    pub fn is_certain(self) -> bool {
        self.earliest == self.latest
    }
}

impl std::ops::Add<Duration> for Stamp {
    type Output = Self;

    fn add(self, elapsed: Duration) -> Self {
        let add = |time: WallTime| WallTime(time.0.saturating_add(micros(elapsed)));
        Self { time: add(self.time), earliest: add(self.earliest), latest: add(self.latest) }
    }
}

/// The whole microseconds of `duration`, at most `u64::MAX`.
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
