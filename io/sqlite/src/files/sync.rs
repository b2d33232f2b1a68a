//! Makes committed transactions durable, and checkpoints the WAL.
//!
//! Commits write to the WAL without waiting for the disk. [`Syncer::sync`] syncs only the WAL: one
//! `fdatasync` regardless of database size, which blocks neither the writer nor readers. If the WAL
//! has grown, it then runs a passive checkpoint, which waits for no other connection and syncs both
//! files and the checksum table.
//!
//! A checkpoint of scattered pages can take hundreds of milliseconds. A busy copy therefore does
//! most of it on another thread while writes continue ([`Syncer::checkpoint_in_background`]). Only
//! the last few pages are checkpointed between two transactions, which lets the WAL restart.
//!
//! **After a power loss** the copy is at some commit no older than the last position that `sync`
//! returned. SQLite recovers the WAL up to the last commit with an unbroken checksum chain. The
//! database file receives only frames that are durable in the WAL, and is synced before the WAL
//! restarts.
//!
//! **After a failed sync** the affected data may be lost, and later syncs do not report that. The
//! copy must be reopened, which rewrites the whole WAL (see `wal`). Database pages are rewritten by
//! the next checkpoint, because a complete checkpoint counts only once it is synced. The exception
//! is a checkpoint that readers cut short; then reopening waits until no connection has the copy
//! open ([`crate::SqliteEngine::open_after_fault`]).

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use std::time::{Duration, Instant};

use quorate_engine::Fault;
use quorate_sql::Position;
use rusqlite::Connection;

use super::open::{self, ConnectionRole, io_fault, read_meta, sync_directory, with_suffix};
use super::pins::{EndedReader, WalPins};
use super::temp::{data_disk, data_spare_bytes};
use super::wal_limit::WalContext;
use crate::checksum::damage;
use crate::errors::fault;
use crate::ffi::file;
use crate::task::Task;

/// Checkpoint once this many WAL pages are pending. SQLite's default, 4 MiB.
const CHECKPOINT_PAGES: i64 = 1_000;
/// A background checkpoint starts once this many pages have been added to the WAL.
const BACKGROUND_PAGES: u32 = 2_000;
/// It makes this many passes at most, each over the pages that were added during the previous one.
const BACKGROUND_PASSES: usize = 4;
/// It ends early once fewer pages than this are pending.
const REMAINDER_PAGES: i64 = 64;
/// A larger WAL is truncated when no write transaction is open. The WAL grows under continuous
/// reads, because it can restart only when no reader uses its frames.
pub(crate) const WAL_BYTES_MAX: u64 = 64 << 20;

/// A checkpoint that grows the database file by at most this much may borrow half of the space that
/// is reserved for the logs. Truncating the WAL returns it.
const SMALL_GROWTH_BYTES: u64 = 16 << 20;

/// How long one attempt to truncate the WAL waits for readers while it blocks writes.
const READER_WAIT: Duration = Duration::from_millis(100);
/// When the WAL has exceeded its limit, readers are ended at this age. Younger ones are awaited.
const READER_AGE_MAX: Duration = Duration::from_secs(2);
/// How long writes pause for that at most. Up to three generations of readers are in the way: those
/// of earlier commits, those that share their read marks, and those that precede the checkpoint.
const PAUSE_MAX: Duration = READER_AGE_MAX.saturating_mul(3).saturating_add(Duration::from_secs(1));
/// Truncating the WAL is given up after this many attempts in a row that found no reader in the
/// way. One is not enough, because an attempt also fails because of a reader that has just
/// finished.
const ATTEMPTS_WITHOUT_READERS_MAX: u32 = 3;

/// Makes a copy durable. May run on a different thread than the engine.
pub struct Syncer {
    conn: Connection,
    path: PathBuf,
    wal: PathBuf,
    /// Kept open because the kernel reports a writeback error once to each descriptor that was open
    /// at the time, and other connections sync the WAL too.
    wal_file: File,
    pins: Arc<WalPins>,
    directory_synced: bool,
    /// The size of the WAL when the current transaction began.
    wal_bytes_before: u64,
    background: Option<Task<Result<(), Fault>>>,
    /// The number of frames in the WAL when the last background checkpoint started.
    background_frames: u32,
}

impl Drop for Syncer {
    fn drop(&mut self) {
        // An error leaves the pages in the WAL, and the next opening syncs them.
        let _ = self.join_background();
    }
}

impl Syncer {
    /// Opens a syncer for the copy at `path`.
    ///
    /// # Errors
    /// The file is missing or is not a copy.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let conn = open::connect(path, ConnectionRole::Applier)?;
        open::check_format(&conn)?;
        conn.busy_timeout(READER_WAIT).map_err(fault)?;
        let wal = with_suffix(path, "-wal");
        let wal_file = File::open(&wal).map_err(|error| io_fault(&wal, &error))?;
        Ok(Self {
            conn,
            path: path.to_owned(),
            wal,
            wal_file,
            pins: WalPins::of(path),
            directory_synced: false,
            wal_bytes_before: 0,
            background: None,
            background_frames: 0,
        })
    }

    /// Makes all commits durable and returns the durable position.
    ///
    /// # Errors
    /// A [`Fault`]. Durability is then unknown until the copy is reopened.
    pub fn sync(&mut self) -> Result<Position, Fault> {
        let at = read_meta(&self.conn).map_err(fault)?.at;
        self.wal_file.sync_data().map_err(|error| io_fault(&self.wal, &error))?;
        if !self.directory_synced {
            sync_directory(&self.path)?;
            self.directory_synced = true;
        }
        if self.background.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(at);
        }
        self.join_background()?;
        // The file size cannot tell what is pending, because a restarted WAL keeps its length.
        let (in_wal, checkpointed) = self.checkpoint("NOOP")?;
        if in_wal - checkpointed >= CHECKPOINT_PAGES {
            // Frames that readers still need, or that are added meanwhile, remain for the next
            // checkpoint.
            self.checkpoint("PASSIVE")?;
        }
        Ok(at)
    }

    /// Starts or completes a background checkpoint if one is due. Call between transactions.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Syncer::sync`].
    pub(crate) fn checkpoint_in_background(&mut self) -> Result<(), Fault> {
        if self.background.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }
        // This fails only while another connection holds a lock. The next commit tries again.
        let Ok((frames, checkpointed)) = file::wal_frames(&self.conn) else { return Ok(()) };
        if self.background.is_some() {
            self.join_background()?;
            if i64::from(frames.saturating_sub(checkpointed)) < CHECKPOINT_PAGES {
                return self.checkpoint("PASSIVE").map(drop);
            }
            // A reader has held it up, and would hold up the next one too.
            self.pins.ask_to_yield();
        }
        if frames < self.background_frames {
            self.background_frames = 0;
        }
        // An oversized WAL is left to the next sync, which makes the writer wait.
        if frames - self.background_frames >= BACKGROUND_PAGES && self.wal_bytes() <= WAL_BYTES_MAX
        {
            let path = self.path.clone();
            self.background =
                Task::start("sql-checkpoint", move || Self::open(&path)?.catch_up()).ok();
            self.background_frames = frames;
        }
        Ok(())
    }

    /// Checkpoints and syncs until few pages are pending, while the writer adds more.
    fn catch_up(&mut self) -> Result<(), Fault> {
        for _ in 0..BACKGROUND_PASSES {
            let mode = if self.has_space_to_checkpoint()? { "PASSIVE" } else { "NOOP" };
            let (in_wal, checkpointed) = self.run_checkpoint(mode)?;
            // SQLite syncs the file only after a complete checkpoint.
            file::sync(&self.conn).map_err(fault)?;
            let is_blocked_by_readers = in_wal - checkpointed >= CHECKPOINT_PAGES;
            if is_blocked_by_readers || self.checkpoint("NOOP")?.0 - checkpointed < REMAINDER_PAGES
            {
                break;
            }
        }
        Ok(())
    }

    fn join_background(&mut self) -> Result<(), Fault> {
        let joined = self.background.take().map_or(Ok(Ok(())), Task::join);
        if let Ok(Err(Fault::Corrupt(description))) = &joined {
            // No statement has caused this, so the running call must not be blamed for it.
            damage::record(description.clone());
        }
        joined.unwrap_or_else(|_| Err(Fault::Io("the background checkpoint panicked".to_owned())))
    }

    /// Truncates the WAL if it exceeds [`WAL_BYTES_MAX`] or the database has shrunk, waiting
    /// briefly for readers. Call while the writer has no open transaction.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Syncer::sync`].
    pub(crate) fn bound_wal(&mut self) -> Result<(), Fault> {
        if self.wal_bytes() > WAL_BYTES_MAX || self.shrink_file()? {
            self.checkpoint("TRUNCATE")?;
        }
        Ok(())
    }

    /// Tries to shrink a file that is larger than the database, as after a vacuum. That takes a
    /// complete checkpoint. Returns whether there was one.
    fn shrink_file(&mut self) -> Result<bool, Fault> {
        let sql = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
        let size = |conn: &Connection| conn.prepare_cached(sql)?.query_row([], |row| row.get(0));
        let bytes: i64 = size(&self.conn).map_err(fault)?;
        if self.path.metadata().is_ok_and(|file| file.len() > bytes.unsigned_abs()) {
            let (in_wal, checkpointed) = self.checkpoint("PASSIVE")?;
            return Ok(in_wal == checkpointed);
        }
        Ok(false)
    }

    /// Truncates the WAL if it has exceeded its limit. Call while the writer has no open
    /// transaction, with the number of pages that it has written since the last call. `on_pause` is
    /// told the latest end of the wait for readers.
    ///
    /// Only the writer pauses. Once the WAL is fully checkpointed, new readers use the database
    /// file alone and are not in the way, so even overlapping readers cannot prevent this.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Syncer::sync`].
    pub(crate) fn enforce_wal_limit(
        &mut self,
        written_pages: u64,
        on_pause: &dyn Fn(Instant),
        on_end: &mut dyn FnMut(EndedReader),
    ) -> Result<(), Fault> {
        let (start, bytes) = (Instant::now(), self.wal_bytes());
        let page_bytes = || self.conn.pragma_query_value(None, "page_size", |row| row.get(0));
        let context = || WalContext {
            written_bytes: written_pages * page_bytes().map_or(0, |bytes: u32| u64::from(bytes)),
            spare_bytes: data_spare_bytes(),
            task_bytes: match self.path.metadata() {
                Ok(file) if self.pins.has_task() => Some(file.len()),
                _ => None,
            },
        };
        let is_exceeded = self.pins.limit().is_exceeded(start, bytes, context);
        if !is_exceeded || !self.has_space_to_checkpoint()? {
            return Ok(());
        }
        on_pause(start + PAUSE_MAX);
        let mut attempts_without_readers = 0;
        while self.wal_bytes() > 0
            && start.elapsed() < PAUSE_MAX
            && attempts_without_readers < ATTEMPTS_WITHOUT_READERS_MAX
        {
            let is_pinned = self.pins.end_readers(READER_AGE_MAX, bytes, on_end);
            attempts_without_readers = if is_pinned { 0 } else { attempts_without_readers + 1 };
            let attempt = Instant::now();
            self.checkpoint("TRUNCATE")?;
            if self.wal_bytes() > 0 {
                // SQLite does not wait for another connection's checkpoint.
                std::thread::sleep(READER_WAIT.saturating_sub(attempt.elapsed()));
            }
        }
        self.pins.limit().record_attempt(self.wal_bytes() == 0);
        Ok(())
    }

    /// Truncates the WAL of an idle copy. It would otherwise occupy disk space and be rewritten on
    /// the next opening.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Syncer::sync`].
    pub(crate) fn truncate_idle_wal(&mut self) -> Result<(), Fault> {
        if self.wal_bytes() > 0 {
            self.sync()?;
            // An active reader prevents this; it is retried when the copy is next idle.
            self.checkpoint("TRUNCATE")?;
        }
        Ok(())
    }

    /// Records the size of the WAL at the start of a transaction.
    pub(crate) fn note_wal_size(&mut self) {
        self.wal_bytes_before = self.wal_bytes();
    }

    /// Returns the disk space of a rolled-back transaction that spilled into the WAL.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Syncer::sync`].
    pub(crate) fn reclaim_wal(&mut self) -> Result<(), Fault> {
        if self.wal_bytes() > self.wal_bytes_before { self.truncate_idle_wal() } else { Ok(()) }
    }

    /// Whether the database file can take the new pages of a large transaction without using the
    /// space reserved for the logs. Until it can, they stay in the WAL.
    fn has_space_to_checkpoint(&self) -> Result<bool, Fault> {
        let Some(disk) = data_disk().filter(|disk| disk.spare() < self.wal_bytes()) else {
            return Ok(true);
        };
        let sql = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
        let bytes: i64 = self.conn.query_row(sql, [], |row| row.get(0)).map_err(fault)?;
        let file_bytes = self.path.metadata().map_or(0, |file| file.len());
        let growth = bytes.cast_unsigned().saturating_sub(file_bytes);
        // A small growth may use the reserve for the logs, but must leave half of it free.
        let borrowed = disk.free_bytes.saturating_sub(disk.reserve() / 2).min(SMALL_GROWTH_BYTES);
        Ok(growth <= disk.spare().max(borrowed))
    }

    pub(crate) fn wal_bytes(&self) -> u64 {
        // This runs twice per transaction, and a seek is cheaper than a `stat`.
        (&self.wal_file).seek(SeekFrom::End(0)).unwrap_or(0)
    }

    /// Runs a checkpoint, and returns the number of pages in the WAL and how many are checkpointed.
    fn checkpoint(&mut self, mode: &str) -> Result<(i64, i64), Fault> {
        if mode != "NOOP" {
            self.join_background()?;
        }
        let mode = if mode == "NOOP" || self.has_space_to_checkpoint()? { mode } else { "NOOP" };
        if mode == "NOOP" {
            return self.run_checkpoint(mode);
        }
        // The snapshots of concurrent transactions overlap, so the WAL would never restart. Those
        // that begin during the checkpoint use the WAL too, and those after it no longer do.
        self.pins.ask_to_yield();
        let pages = self.run_checkpoint(mode);
        self.pins.ask_to_yield();
        pages
    }

    /// Like [`Self::checkpoint`], without regard to space or to other threads. Both numbers are -1 if the
    /// checkpoint is busy, which even `NOOP` can be while another connection commits.
    fn run_checkpoint(&self, mode: &str) -> Result<(i64, i64), Fault> {
        let sql = format!("PRAGMA wal_checkpoint({mode})");
        self.conn.query_row(&sql, [], |row| Ok((row.get(1)?, row.get(2)?))).map_err(fault)
    }
}
