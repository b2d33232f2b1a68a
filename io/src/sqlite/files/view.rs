//! Hashes a consistent view of a copy while its writer continues.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

use quorate_core::engine::{ContentHash, Fault};
use rusqlite::Connection;

use super::open::{self, BEGIN, ConnectionRole, read_meta, run};
use super::pins::WalPin;
use crate::sqlite::errors::{fault, panic_to_fault};
use crate::sqlite::replicate::hash;

/// The number of SQLite VM instructions between checks for cancellation.
const STEPS: i32 = 10_000;

/// An open read transaction on a copy. The WAL grows while it exists, up to its limit.
pub struct ReadView {
    conn: Connection,
    pin: WalPin,
    stop: Arc<AtomicBool>,
}

impl ReadView {
    /// Opens a view of the currently committed state of the copy at `path`.
    ///
    /// # Errors
    /// The file is missing or is not a copy.
    pub(crate) fn open(path: &Path) -> Result<Self, Fault> {
        let mut conn = open::connect(path, ConnectionRole::Reader)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        conn.progress_handler(STEPS, Some(move || stopped.load(Ordering::Relaxed)))
            .and_then(|()| run(&conn, BEGIN))
            // The first read fixes the transaction's snapshot.
            .and_then(|()| read_meta(&conn))
            .map_err(fault)?;
        let pin = WalPin::for_task(path, &conn, "verification");
        Ok(Self { conn, pin, stop })
    }

    /// Hashes the view's content.
    ///
    /// # Errors
    /// A [`Fault`].
    pub fn content_hash(&self) -> Result<ContentHash, Fault> {
        let hash = hash::hash_in_transaction(&self.conn);
        self.pin.check().and(hash)
    }
}

/// A background thread that hashes a view. Dropping it cancels the hash.
pub struct HashTask {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl HashTask {
    /// Hashes `view` on a new thread and calls `done` there with the result.
    ///
    /// # Errors
    /// The thread could not be spawned. `done` is not called.
    pub fn start(
        view: ReadView,
        name: String,
        done: impl FnOnce(Result<ContentHash, Fault>) + Send + 'static,
    ) -> Result<Self, Fault> {
        let stop = Arc::clone(&view.stop);
        let thread =
            Builder::new().name(name).spawn(move || done(panic_to_fault(|| view.content_hash())));
        let thread =
            thread.map_err(|error| Fault::Io(format!("cannot spawn the hash thread: {error}")))?;
        Ok(Self { stop, thread: Some(thread) })
    }

    /// Whether the thread has finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for HashTask {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The only possible error is a panic, which cannot be reported from here.
            let _ = thread.join();
        }
    }
}
