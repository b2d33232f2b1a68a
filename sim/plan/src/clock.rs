//! A host's simulated clock, which has an arbitrary offset, drifts, and may jump forward.

use std::time::Duration;

use quorate_node::Time;

use crate::random::SimRng;

/// One millisecond in nanoseconds, the simulator's unit of time.
pub const MS: u64 = 1_000_000;

/// The value 1 in fixed point with 32 fractional bits.
const ONE: u64 = 1 << 32;

/// Local time as a monotonic, piecewise linear function of global simulated time ("world time").
#[derive(Clone, Debug)]
pub struct Clock {
    /// World time at the start of the current linear segment, in nanoseconds.
    base_world: u64,
    /// Local time at the start of the current segment.
    base_local: u64,
    /// Local nanoseconds per world nanosecond, in units of 2^-32.
    rate: u64,
    /// The inverse of `rate`, rounded down.
    inverse: u64,
    /// The largest `inverse` so far, and at least 1.
    slowest: u64,
}

/// A duration in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl Clock {
    /// Draws a clock with an arbitrary offset and a drift of up to `drift_ppm` in either direction.
    pub fn draw(rng: &mut SimRng, drift_ppm: u32) -> Self {
        let ppm = i32::try_from(rng.below(2 * u64::from(drift_ppm) + 1)).unwrap_or(0);
        Self::new(rng.below(1 << 50), ppm - i32::try_from(drift_ppm).unwrap_or(0))
    }

    /// Creates a clock that reads `offset` at world time 0 and drifts by `ppm` parts per million.
    pub fn new(offset: u64, ppm: i32) -> Self {
        let mut clock =
            Self { base_world: 0, base_local: offset, rate: ONE, inverse: ONE, slowest: ONE };
        clock.set_rate(0, ppm);
        clock
    }

    /// The local time at world time `now`.
    pub fn local(&self, now: u64) -> Time {
        let passed = (u128::from(now - self.base_world) * u128::from(self.rate)) >> 32;
        Time(self.base_local + u64::try_from(passed).unwrap_or(u64::MAX / 2))
    }

    /// The earliest world time at which the clock reads at least `local`.
    pub fn world(&self, local: Time) -> u64 {
        let ahead = local.0.saturating_sub(self.base_local);
        let guess = (u128::from(ahead) * u128::from(self.inverse)) >> 32;
        let mut world =
            self.base_world.saturating_add(u64::try_from(guess).unwrap_or(u64::MAX / 2));
        if ahead > u64::MAX / 4 {
            return u64::MAX; // A timer this far ahead never fires.
        }
        // The inverse is rounded down, so the guess may be slightly early but never late.
        loop {
            let reading = self.local(world);
            if reading >= local {
                return world;
            }
            world += (local.0 - reading.0).div_ceil(2).max(1);
        }
    }

    /// Sets the drift to `ppm` parts per million from `now` on.
    pub fn set_rate(&mut self, now: u64, ppm: i32) {
        self.base_local = self.local(now).0;
        self.base_world = now;
        let parts = u64::try_from(1_000_000 + i64::from(ppm.max(-900_000))).unwrap_or(1_000_000);
        self.rate = u64::try_from(u128::from(parts) * u128::from(ONE) / 1_000_000).unwrap_or(ONE);
        self.inverse =
            u64::try_from(u128::from(ONE) * u128::from(ONE) / u128::from(self.rate)).unwrap_or(ONE);
        self.slowest = self.slowest.max(self.inverse);
    }

    /// The most world time that may have passed up to `now` while this clock advanced by `span`
    /// nanoseconds. It is at least `span`.
    pub fn stretch(&self, now: u64, span: u64) -> u64 {
        let is_steady = self.local(now).0 - self.base_local >= span;
        let inverse = if is_steady { self.inverse.max(ONE) } else { self.slowest };
        u64::try_from((u128::from(span) * u128::from(inverse)) >> 32).unwrap_or(u64::MAX)
    }

    /// Moves the clock forward by `ahead` nanoseconds, as after a system suspend.
    pub fn jump(&mut self, now: u64, ahead: u64) {
        self.base_local = self.local(now).0 + ahead;
        self.base_world = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn world_time_is_the_earliest_to_reach_a_local_time() {
        for ppm in [-500_000, -200, 0, 1, 37, 200, 250_000] {
            let clock = Clock::new(123_456_789, ppm);
            for ahead in [0, 1, 999, 100_000_000, 7_777_777_777, 3_600_000_000_000] {
                let target = Time(clock.local(5_000).0 + ahead);
                let world = clock.world(target);
                assert!(clock.local(world) >= target);
                let early = world.saturating_sub(4);
                assert!(world < 5_004 || clock.local(early) <= target, "ppm {ppm} ahead {ahead}");
            }
        }
    }

    #[test]
    fn local_time_is_monotonic() {
        let mut clock = Clock::new(0, 0);
        let mut last = Time::ZERO;
        for step in 0..1_000_u64 {
            let now = step * 1_000_003;
            match step % 7 {
                0 => clock.set_rate(now, -300),
                3 => clock.set_rate(now, 100_000),
                5 => clock.jump(now, step),
                _ => {}
            }
            assert!(clock.local(now) >= last);
            last = clock.local(now);
        }
    }

    #[test]
    fn only_a_recently_slow_clock_stretches_a_span() {
        let mut clock = Clock::new(7, -500_000);
        assert_eq!(clock.stretch(1_000, 100), 200);
        clock.set_rate(1_000, 200_000);
        assert_eq!(clock.stretch(1_010, 100), 200);
        assert_eq!(clock.stretch(2_000, 100), 100);
    }
}
