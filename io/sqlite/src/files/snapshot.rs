//! Duplicates a live copy page by page, using SQLite's backup API.

use std::fs::File;
use std::path::Path;

use quorate_engine::Fault;
use quorate_sql::Position;
use rusqlite::OpenFlags;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::config::DbConfig;

use super::open::{self, BEGIN, ConnectionRole, io_fault, read_meta, run, sync_directory};
use super::pins::WalPin;
use crate::checksum::damage::DamageWatch;
use crate::errors::fault;

/// Pages copied per step.
const STEP_PAGES: i32 = 256;

/// The progress of a snapshot, in pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotProgress {
    /// Pages copied so far.
    pub done: u64,
    /// The number of pages in the database that is being copied.
    pub total: u64,
}

/// Writes a consistent snapshot of the copy at `from` to the new file `to`, and returns its
/// position.
///
/// Readers and writers continue, but the WAL cannot be restarted meanwhile. Pages are verified and
/// copied verbatim, so rowids are preserved. `progress` is called after each step (1 MiB) and returns
/// whether to continue. On return the file is durable and self-contained.
///
/// # Errors
/// `to` already exists; or a read or write failed, or `progress` cancelled, and `to` was removed.
pub fn snapshot_to(
    from: &Path,
    to: &Path,
    progress: impl FnMut(SnapshotProgress) -> bool,
) -> Result<Position, Fault> {
    let at = snapshot_unsynced(from, to, progress)?;
    let synced = File::open(to).and_then(|file| file.sync_all());
    let synced = synced.map_err(|error| io_fault(to, &error)).and_then(|()| sync_directory(to));
    if synced.is_err() {
        let _ = std::fs::remove_file(to);
    }
    synced.map(|()| at)
}

/// Like [`snapshot_to`], but does not sync the file. For temporary snapshots.
///
/// # Errors
/// As for [`snapshot_to`].
pub fn snapshot_unsynced(
    from: &Path,
    to: &Path,
    progress: impl FnMut(SnapshotProgress) -> bool,
) -> Result<Position, Fault> {
    // Create the file exclusively, so that an existing one is never overwritten.
    File::create_new(to).map_err(|error| io_fault(to, &error))?;
    let copied = DamageWatch::start().check(copy(from, to, progress));
    if copied.is_err() {
        // Best effort: the original error is the one to report.
        let _ = std::fs::remove_file(to);
    }
    copied
}

fn copy(
    from: &Path,
    to: &Path,
    mut progress: impl FnMut(SnapshotProgress) -> bool,
) -> Result<Position, Fault> {
    let source = open::connect(from, ConnectionRole::Reader)?;
    // Hold one read transaction across all steps, so that concurrent writes do not restart the
    // backup.
    run(&source, BEGIN).map_err(fault)?;
    let at = read_meta(&source).map_err(fault)?.at;
    let pin = WalPin::for_task(from, &source, "file copy");
    let mut target = open::connect_with_checksums(to, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // No journal is needed: the file is not valid until it is complete and synced.
    target.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF").map_err(fault)?;
    target.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).map_err(fault)?;
    let backup = Backup::new(&source, &mut target).map_err(fault)?;
    let pages = |count| u64::try_from(count).unwrap_or(0);
    loop {
        let step = backup.step(STEP_PAGES).map_err(fault);
        let step = pin.check().and(step)?;
        let status = backup.progress();
        let (total, remaining) = (pages(status.pagecount), pages(status.remaining));
        let proceed = progress(SnapshotProgress { done: total.saturating_sub(remaining), total });
        match step {
            StepResult::Done => return Ok(at),
            StepResult::More if proceed => {}
            StepResult::More => return Err(Fault::Io("the snapshot was cancelled".into())),
            _ => return Err(Fault::Io("the snapshot is locked by another process".into())),
        }
    }
}
