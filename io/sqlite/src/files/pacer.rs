//! Throttles and cancels a scrub.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::open::with_suffix;
use super::pins::WalPins;
use super::sync::WAL_BYTES_MAX;

/// A throttled scrub pauses once it has worked for this long.
const SLICE: Duration = Duration::from_millis(2);
/// It pauses this many times as long as it has worked. That includes waiting for the disk, so it
/// takes a sixteenth of a core and of the disk's time.
const PAUSE_FACTOR: u32 = 15;
/// The longest pause. A longer slice means that the thread was not scheduled.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A pause checks this often whether it should end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A scrub keeps the WAL from restarting, so it stops pausing once the WAL has grown beyond this.
const HURRY_WAL_BYTES: u64 = WAL_BYTES_MAX / 4;

/// Lets other threads speed up or cancel a scrub.
#[derive(Debug, Default)]
pub(super) struct ScrubControl {
    is_throttled: AtomicBool,
    is_cancelled: AtomicBool,
}

impl ScrubControl {
    pub(super) fn set_throttled(&self, is_throttled: bool) {
        self.is_throttled.store(is_throttled, Ordering::Relaxed);
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Inserts the pauses of one scrub.
#[derive(Clone)]
pub(super) struct Pacer {
    control: Arc<ScrubControl>,
    /// Tells when the WAL nears its limit, which is lower on a disk with little space.
    pins: Arc<WalPins>,
    wal: PathBuf,
    /// A restarted WAL keeps its length, so only growth beyond the initial one counts.
    wal_bytes_max: u64,
    slice_start: Option<Instant>,
}

impl Pacer {
    /// A pacer for a scrub of the copy at `path`.
    pub(super) fn new(path: &Path, control: Arc<ScrubControl>) -> Self {
        let wal = with_suffix(path, "-wal");
        let wal_bytes_max = length(&wal).max(HURRY_WAL_BYTES);
        Self { control, pins: WalPins::of(path), wal_bytes_max, wal, slice_start: None }
    }

    /// Pauses if that is due, and returns whether the scrub should continue. Call frequently.
    pub(super) fn proceed(&mut self) -> bool {
        let worked = self.slice_start.get_or_insert_with(Instant::now).elapsed();
        if worked >= SLICE {
            let end = Instant::now() + (worked * PAUSE_FACTOR).min(PAUSE_MAX);
            while self.should_pause()
                && let Some(left) = end.checked_duration_since(Instant::now())
            {
                std::thread::sleep(left.min(POLL_INTERVAL));
            }
            self.slice_start = Some(Instant::now());
        }
        !self.control.is_cancelled()
    }

    fn should_pause(&self) -> bool {
        self.control.is_throttled.load(Ordering::Relaxed)
            && !self.control.is_cancelled()
            && length(&self.wal) <= self.wal_bytes_max
            && !self.pins.limit().is_urgent()
    }
}

fn length(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_end_on_request_and_when_the_wal_grows() {
        let dir = tempfile::TempDir::new().unwrap();
        let wal = std::fs::File::create(dir.path().join("db-wal")).unwrap();
        let ends: [&dyn Fn(&ScrubControl); 3] =
            [&|control| control.cancel(), &|control| control.set_throttled(false), &|_| {
                wal.set_len(HURRY_WAL_BYTES + 1).unwrap()
            }];
        for end in ends {
            let pacer = Pacer::new(&dir.path().join("db"), Arc::default());
            pacer.control.set_throttled(true);
            assert!(pacer.should_pause());
            end(&pacer.control);
            assert!(!pacer.should_pause());
        }
    }
}
