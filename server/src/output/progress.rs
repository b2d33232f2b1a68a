//! A progress line on standard error for commands that read or write many bytes.

use std::cell::OnceCell;
use std::io;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};

use super::terminal::progress_style;

/// Smaller amounts of work show no progress.
const VISIBLE_FROM_BYTES: u64 = 256 * 1024;
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Shows how many bytes have been processed, if standard error is a terminal. The line is cleared
/// on drop.
pub(crate) struct Progress {
    activity: &'static str,
    total: Option<u64>,
    bar: OnceCell<ProgressBar>,
}

impl Progress {
    pub(crate) fn new(activity: &'static str, total: Option<u64>) -> Self {
        Self { activity, total, bar: OnceCell::new() }
    }

    pub(crate) fn set_position(&self, bytes: u64) {
        if bytes >= VISIBLE_FROM_BYTES {
            self.bar.get_or_init(|| self.start()).set_position(bytes);
        }
    }

    /// Names the next stage of the work, if the line is shown.
    pub(crate) fn set_activity(&self, activity: &'static str) {
        if let Some(bar) = self.bar.get() {
            bar.set_message(activity);
        }
    }

    /// Removes the line until the next [`Self::set_position`].
    pub(crate) fn clear(&mut self) {
        self.bar.take();
    }

    /// Hides the line while `work` writes to the terminal.
    pub(crate) fn suspend<T>(&self, work: impl FnOnce() -> T) -> T {
        match self.bar.get() {
            Some(bar) => bar.suspend(work),
            None => work(),
        }
    }

    /// Counts the bytes that are read from `input`. At its end, the activity becomes `next`.
    pub(crate) fn wrap(&self, input: impl io::Read, next: &'static str) -> impl io::Read {
        CountingReader { progress: self, input, bytes: 0, next }
    }

    fn start(&self) -> ProgressBar {
        let (bar, template) = match self.total {
            Some(total) => {
                (ProgressBar::new(total), "{msg} [{bar:24}] {bytes}/{total_bytes} {elapsed}")
            }
            None => (ProgressBar::no_length(), "{msg} {bytes} {bytes_per_sec} {elapsed}"),
        };
        let bar = bar.with_style(progress_style(template)).with_message(self.activity);
        if !bar.is_hidden() {
            bar.enable_steady_tick(REFRESH_INTERVAL);
        }
        bar.with_finish(ProgressFinish::AndClear)
    }
}

struct CountingReader<'p, R> {
    progress: &'p Progress,
    input: R,
    bytes: u64,
    next: &'static str,
}

impl<R: io::Read> io::Read for CountingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.bytes += read as u64;
        self.progress.set_position(self.bytes);
        if read == 0 {
            self.progress.set_activity(self.next);
        }
        Ok(read)
    }
}
