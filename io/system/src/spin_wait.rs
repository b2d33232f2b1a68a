//! Adaptive spin-wait. If its recent waits were short, an idle thread polls for 100 µs before it
//! parks.
//!
//! A write passes between threads about ten times, and each does little work. Parking and waking a
//! thread costs more than that work, especially in a virtual machine, where an idle CPU is returned
//! to the hypervisor. The thread yields between polls. If its waits are long, as on an idle node,
//! it parks immediately.

use std::time::{Duration, Instant};

/// Waits below this duration count as short.
const SHORT_WAIT: Duration = Duration::from_millis(1);
/// How long to spin. This covers a response from another thread, but not disk I/O.
const SPIN_DURATION: Duration = Duration::from_micros(100);
/// The number of consecutive short waits after which the thread spins.
const SHORT_WAITS_TO_SPIN: u8 = 3;

/// The recent wait history of one thread.
#[derive(Debug, Default)]
pub struct SpinWait {
    /// How many of the latest waits in a row were short, up to `SHORT_WAITS_TO_SPIN`.
    consecutive_short_waits: u8,
}

impl SpinWait {
    /// Returns how long to spin before parking, or `None` to park immediately.
    pub(crate) fn spin_duration(&self) -> Option<Duration> {
        (self.consecutive_short_waits >= SHORT_WAITS_TO_SPIN).then_some(SPIN_DURATION)
    }

    /// Polls until a value is available or the spin time, measured from `started`, is used up.
    /// Returns `None` without polling if recent waits were long.
    pub fn spin<T>(&self, started: Instant, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
        let spin_duration = self.spin_duration()?;
        loop {
            if let Some(found) = poll() {
                return Some(found);
            }
            if started.elapsed() >= spin_duration {
                return None;
            }
            std::thread::yield_now();
        }
    }

    /// Records the end of the wait that started at `started`.
    pub fn finish_wait(&mut self, started: Instant) {
        self.record_wait(started.elapsed());
    }

    fn record_wait(&mut self, waited: Duration) {
        let counted = (self.consecutive_short_waits + 1).min(SHORT_WAITS_TO_SPIN);
        self.consecutive_short_waits = if waited < SHORT_WAIT { counted } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spins_only_after_consecutive_short_waits() {
        let mut spin_wait = SpinWait::default();
        for _ in 0..2 {
            for _ in 0..SHORT_WAITS_TO_SPIN {
                assert_eq!(spin_wait.spin_duration(), None);
                let mut polls = 0;
                let found = spin_wait.spin(Instant::now(), || {
                    polls += 1;
                    Some(())
                });
                assert_eq!((found, polls), (None, 0), "must not spin yet");
                spin_wait.record_wait(SHORT_WAIT / 2);
            }
            assert_eq!(spin_wait.spin_duration(), Some(SPIN_DURATION));
            spin_wait.record_wait(SHORT_WAIT);
        }
    }

    #[test]
    fn spinning_stops_on_a_value_or_a_timeout() {
        let spin_wait = SpinWait { consecutive_short_waits: SHORT_WAITS_TO_SPIN };
        let mut polls = 0;
        let third = spin_wait.spin(Instant::now(), || {
            polls += 1;
            (polls == 3).then_some(polls)
        });
        // On a busy machine the spin time may expire first.
        assert!(third == Some(3) || polls < 3);
        let started = Instant::now();
        assert_eq!(spin_wait.spin(started, || None::<()>), None);
        assert!(started.elapsed() >= SPIN_DURATION);
    }
}
