//! Adaptive spin-wait. If its recent waits were short, an idle thread polls for 100 µs before it
//! parks.
//!
//! A write passes between threads about ten times, and each does little work. Parking and waking a
//! thread costs more than that work, especially in a virtual machine, where an idle CPU is returned
//! to the hypervisor. The thread yields between polls. If its waits are long, as on an idle node,
//! it parks immediately.

use std::time::{Duration, Instant};

/// Waits below this duration count as short.
const SHORT: Duration = Duration::from_millis(1);
/// How long to spin. This covers a response from another thread, but not disk I/O.
const LOOKED_FOR: Duration = Duration::from_micros(100);
/// The number of consecutive short waits after which the thread spins.
const SHORT_IN_A_ROW: u8 = 3;

/// The recent wait history of one thread.
#[derive(Debug, Default)]
pub(crate) struct Lull {
    /// Saturates at `SHORT_IN_A_ROW`.
    short_in_a_row: u8,
}

impl Lull {
    /// Returns how long to spin before parking, or `None` to park immediately.
    pub(crate) fn patience(&self) -> Option<Duration> {
        (self.short_in_a_row >= SHORT_IN_A_ROW).then_some(LOOKED_FOR)
    }

    /// Polls until a value is available or the spin time, measured from `began`, is used up.
    /// Returns `None` without polling if recent waits were long.
    pub(crate) fn look<T>(&self, began: Instant, mut look: impl FnMut() -> Option<T>) -> Option<T> {
        let patience = self.patience()?;
        loop {
            if let Some(found) = look() {
                return Some(found);
            }
            if began.elapsed() >= patience {
                return None;
            }
            std::thread::yield_now();
        }
    }

    /// Records the end of the wait that started at `began`.
    pub(crate) fn ended(&mut self, began: Instant) {
        self.note(began.elapsed());
    }

    fn note(&mut self, waited: Duration) {
        let counted = (self.short_in_a_row + 1).min(SHORT_IN_A_ROW);
        self.short_in_a_row = if waited < SHORT { counted } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spins_only_after_consecutive_short_waits() {
        let mut lull = Lull::default();
        for _ in 0..2 {
            for _ in 0..SHORT_IN_A_ROW {
                assert_eq!(lull.patience(), None);
                let mut looks = 0;
                let found = lull.look(Instant::now(), || {
                    looks += 1;
                    Some(())
                });
                assert_eq!((found, looks), (None, 0), "must not spin yet");
                lull.note(SHORT / 2);
            }
            assert_eq!(lull.patience(), Some(LOOKED_FOR));
            lull.note(SHORT);
        }
    }

    #[test]
    fn spinning_stops_on_a_value_or_a_timeout() {
        let lull = Lull { short_in_a_row: SHORT_IN_A_ROW };
        let mut looks = 0;
        let third = lull.look(Instant::now(), || {
            looks += 1;
            (looks == 3).then_some(looks)
        });
        // On a busy machine the spin time may expire first.
        assert!(third == Some(3) || looks < 3);
        let began = Instant::now();
        assert_eq!(lull.look(began, || None::<()>), None);
        assert!(began.elapsed() >= LOOKED_FOR);
    }
}
