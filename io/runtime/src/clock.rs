//! The node's monotonic clock.

use std::time::Duration;

use quorate_node::Time;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// A clock that keeps running while the machine is suspended, so that an owner does not wake up with
/// its lease. That of [`Instant`] stops.
#[cfg(target_os = "linux")]
const SOURCE: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const SOURCE: ClockId = ClockId::Monotonic;

/// The longest that a timer sleeps at once: one day. A more distant time could overflow an `Instant`.
const SLEEP_MAX: Duration = Duration::from_secs(86_400);

/// The time since the node started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// When it started, on the machine's clock.
    origin: Time,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self { origin: machine_time() }
    }

    pub(super) fn now(self) -> Time {
        Time::ZERO + machine_time().since(self.origin)
    }

    /// Converts `time` to the machine's clock, on which all of its processes agree.
    pub(super) fn on_machine(self, time: Time) -> Time {
        self.origin + time.since(Time::ZERO)
    }

    /// The deadline of a timer that is due at `time`.
    pub(super) fn instant(self, time: Time) -> Instant {
        let left = time.since(self.now());
        Instant::now() + left.min(SLEEP_MAX)
    }
}

fn machine_time() -> Time {
    Time::ZERO + clock_gettime(SOURCE).try_into().unwrap_or_default()
}
