//! Scrubs a consistent view of a copy while its writer continues: verifies every page, checks the
//! structure, and hashes the content.

use std::path::Path;
use std::sync::Arc;

use quorate_engine::{ContentHash, Fault, Pace};
use quorate_sql::Position;
use rusqlite::Connection;

use super::integrity::check_integrity;
use super::open::{self, BEGIN, ConnectionRole, read_meta, run};
use super::pacer::{Pacer, ScrubControl};
use super::pins::WalPin;
use crate::checksum::PageSize;
use crate::checksum::damage::DamageWatch;
use crate::errors::{fault, panic_to_fault};
use crate::ffi::checksum_vfs;
use crate::replicate::hash;
use crate::task::Task;

/// The number of SQLite VM instructions between calls of the pacer.
const STEPS: i32 = 500;

/// An open read transaction on a copy. The WAL grows while it exists, up to its limit.
pub struct ReadView {
    /// A connection of its own, so that no page comes from an older cache.
    conn: Connection,
    pin: WalPin,
    at: Position,
    control: Arc<ScrubControl>,
    pacer: Pacer,
}

impl ReadView {
    /// Opens a view of the currently committed state of the copy at `path`.
    ///
    /// # Errors
    /// The file is missing or is not a copy.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let mut conn = open::connect(path, ConnectionRole::Reader)?;
        let control = Arc::<ScrubControl>::default();
        let pacer = Pacer::new(path, Arc::clone(&control));
        let mut in_statements = pacer.clone();
        let meta = conn
            .progress_handler(STEPS, Some(move || !in_statements.proceed()))
            .and_then(|()| run(&conn, BEGIN))
            // The first read fixes the transaction's snapshot.
            .and_then(|()| read_meta(&conn))
            .map_err(fault)?;
        let pin = WalPin::for_task(path, &conn, "verification");
        Ok(Self { conn, pin, at: meta.at, control, pacer })
    }

    /// The log position of the view's content.
    #[must_use]
    pub fn position(&self) -> Position {
        self.at
    }

    /// Checks the view and hashes its content.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if a check fails, or another fault if the scrub could not be completed.
    pub fn scrub(&self) -> Result<ContentHash, Fault> {
        let damage = DamageWatch::start();
        let result = self
            .verify_pages()
            .and_then(|()| check_integrity(&self.conn))
            .and_then(|()| hash::hash_in_transaction(&self.conn));
        let result = if self.control.is_cancelled() { result.or(Err(cancelled())) } else { result };
        damage.check(self.pin.check().and(result))
    }

    fn verify_pages(&self) -> Result<(), Fault> {
        let mut pacer = self.pacer.clone();
        let query = |pragma| self.conn.query_row(pragma, [], |row| row.get(0)).map_err(fault);
        let path = Path::new(self.conn.path().unwrap_or_default());
        let size = PageSize::new(query("PRAGMA page_size")?, path)?;
        for number in (1..=query("PRAGMA page_count")?).filter(|page| !size.is_lock_page(*page)) {
            if !pacer.proceed() {
                return Err(cancelled());
            }
            self.pin.check()?;
            checksum_vfs::read_page(&self.conn, number).map_err(fault)?;
        }
        Ok(())
    }
}

fn cancelled() -> Fault {
    Fault::Io("the check of the copy was cancelled".into())
}

/// A background thread that scrubs a view. Dropping it cancels the scrub and waits for the thread.
pub struct HashTask {
    control: Arc<ScrubControl>,
    thread: Option<Task<()>>,
}

impl HashTask {
    /// Scrubs `view` on a new thread, closes it, and calls `done` there with the result.
    ///
    /// # Errors
    /// The thread could not be spawned. `done` is not called.
    pub fn start(
        view: ReadView,
        pace: Pace,
        name: String,
        done: impl FnOnce(Result<ContentHash, Fault>) + Send + 'static,
    ) -> Result<Self, Fault> {
        let control = Arc::clone(&view.control);
        control.set_throttled(pace == Pace::Background);
        let thread = Task::start(name, move || done(panic_to_fault(move || view.scrub())));
        let thread =
            thread.map_err(|error| Fault::Io(format!("cannot spawn the hash thread: {error}")))?;
        Ok(Self { control, thread: Some(thread) })
    }

    /// Ends the throttling, so that the rest of the task runs at full speed.
    pub fn hurry(&self) {
        self.control.set_throttled(false);
    }

    /// Makes the scrub fail soon, without waiting for that.
    pub fn cancel(&self) {
        self.control.cancel();
    }

    /// Whether the thread has finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(Task::is_finished)
    }
}

impl Drop for HashTask {
    fn drop(&mut self) {
        self.cancel();
        if let Some(thread) = self.thread.take() {
            // The only possible error is a panic, which cannot be reported from here.
            let _ = thread.join();
        }
    }
}
