//! Measures the process's own calls to its storage, for the health rule.
//!
//! The operating system's figures do not suffice. It does not say that a thread is stuck in a read, and
//! it charges no bytes to a process for writes to a FUSE file system.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::lock;

static WRITTEN_BYTES: AtomicU64 = AtomicU64::new(0);
static READERS: Mutex<Vec<Reader>> = Mutex::new(Vec::new());

thread_local! {
    /// Incremented before and after each of this thread's reads, so it is odd during one. That is
    /// cheaper than reading the clock.
    static SEQUENCE: Arc<AtomicU64> = {
        let (sequence, mut readers) = (Arc::default(), lock(&READERS));
        readers.retain(|reader| reader.sequence.strong_count() > 0);
        readers.push(Reader { sequence: Arc::downgrade(&sequence), ..Reader::default() });
        sequence
    };
}

/// A thread that has read from storage.
#[derive(Default)]
struct Reader {
    sequence: Weak<AtomicU64>,
    /// The sequence at the last sample, and for how long it has had that value.
    sampled: (u64, Duration),
}

/// The metered forms of `read_exact_at` and `write_all_at`.
pub trait MeteredFile {
    /// Fills `into` from `offset`.
    fn read_metered(&self, into: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_metered(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl MeteredFile for File {
    fn read_metered(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        read(|| self.read_exact_at(into, offset))
    }

    fn write_metered(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        count_write(bytes.len());
        self.write_all_at(bytes, offset)
    }
}

/// Runs one `call` that reads from storage. Its size must be bounded, because its whole duration counts
/// as a wait. Leaves `errno` as `call` has set it.
pub fn read<T>(call: impl FnOnce() -> T) -> T {
    let step = || _ = SEQUENCE.try_with(|sequence| sequence.fetch_add(1, Ordering::Relaxed));
    step();
    let result = call();
    step();
    result
}

/// Counts `bytes` that are about to be written to storage.
pub fn count_write(bytes: usize) {
    WRITTEN_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// The sum of all calls of [`count_write`].
pub fn written_bytes() -> u64 {
    WRITTEN_BYTES.load(Ordering::Relaxed)
}

/// For how long the oldest read in progress has lasted. One thread calls this once per `interval`.
/// Counting its calls, instead of the time, leaves out a pause of the whole process.
pub fn sample_read_wait(interval: Duration) -> Duration {
    let sample = |reader: &mut Reader| {
        let sequence = reader.sequence.upgrade()?.load(Ordering::Relaxed);
        // An odd sequence number means that a read is in progress, and an unchanged one that it is
        // the same read as in the last sample.
        let is_waiting = sequence % 2 == 1 && sequence == reader.sampled.0;
        let waited = if is_waiting { reader.sampled.1 + interval } else { Duration::ZERO };
        reader.sampled = (sequence, waited);
        Some(waited)
    };
    lock(&READERS).iter_mut().filter_map(sample).max().unwrap_or_default()
}
