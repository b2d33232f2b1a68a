//! Reads a copy's raw database file at one log position while its writer continues.
//!
//! In WAL mode only checkpoints change the database file. A checkpoint never copies frames past the
//! end mark of an open read transaction, copies none while a transaction reads only the database
//! file, and the WAL is not restarted while a transaction needs its frames (see `walCheckpoint`,
//! `walTryBeginRead` and `walRestartLog` in SQLite's `wal.c`). So once the file contains exactly
//! the frames up to a read transaction's end mark, it stays unchanged until that transaction ends.
//!
//! This state is confirmed when a checkpoint that started after the transaction reports that every
//! WAL frame is in the file. The transaction did not hold that checkpoint back, so nothing was
//! committed after the transaction began.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_engine::Fault;
use quorate_sql::Position;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Error, ErrorCode};

use super::open::{self, BEGIN, ConnectionRole, ROLLBACK, io_fault, read_meta, run};
use super::pins::{ReadPurpose, WalPin};
use crate::checksum::PageSize;
use crate::checksum::table::ChecksumTable;
use crate::errors::fault;
use crate::ffi::file;
use quorate_system::lock;

/// How many attempts are made to catch the writer between two commits.
const ATTEMPTS: u32 = 200;
/// The pause between attempts.
const PAUSE: Duration = Duration::from_micros(500);

/// A copy's database file, frozen at one position. The WAL grows with all writes in the meantime;
/// at its limit the file is released, and reads fail.
pub struct PinnedFile {
    /// Holds the read transaction that freezes the file, until `pin` is ended.
    conn: Arc<Mutex<Option<Connection>>>,
    pin: WalPin,
    /// Runs checkpoints and inspects the WAL.
    checkpointer: Connection,
    /// The number of frames in the WAL when SQLite last reported it.
    frames: Cell<u32>,
    at: Position,
    pages: u32,
    page_size: PageSize,
    table: Arc<ChecksumTable>,
    path: PathBuf,
}

impl PinnedFile {
    /// Freezes the file of the copy at `path`. Returns `None` if other readers or continuous writes
    /// prevent a complete checkpoint.
    ///
    /// # Errors
    /// The file is missing, is not a copy, or cannot be read.
    pub fn open(path: &Path) -> Result<Option<Self>, Fault> {
        let conn = open::connect(path, ConnectionRole::Reader)?;
        // Leave checkpointing to the engine when this connection closes.
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(fault)?;
        let checkpointer = open::connect(path, ConnectionRole::Applier)?;
        let table = ChecksumTable::of(path).map_err(|error| io_fault(path, &error))?;
        // Checkpoint most of the WAL first, to shorten the window in which no commit may occur.
        checkpoint_fully(&checkpointer)?;
        for _ in 0..ATTEMPTS {
            let at = run(&conn, BEGIN).and_then(|()| read_meta(&conn));
            let at = at.map_err(fault)?.at;
            if let Some(frames) = checkpoint_fully(&checkpointer)?.map(Cell::new) {
                let (pages, page_bytes) = pages(&conn).map_err(fault)?;
                let conn = Arc::new(Mutex::new(Some(conn)));
                let held = Arc::clone(&conn);
                let pin = WalPin::new(path, move || drop(held.try_lock().map(|mut it| it.take())));
                pin.begin(ReadPurpose::Task("transfer or backup"));
                let (page_size, path) = (PageSize::new(page_bytes, path)?, path.to_owned());
                return Ok(Some(Self {
                    conn,
                    pin,
                    checkpointer,
                    frames,
                    at,
                    pages,
                    page_size,
                    table,
                    path,
                }));
            }
            run(&conn, ROLLBACK).map_err(fault)?;
            std::thread::sleep(PAUSE);
        }
        Ok(None)
    }

    /// The log position of the frozen content.
    #[must_use]
    pub fn position(&self) -> Position {
        self.at
    }

    /// The size of the file.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * self.page_size.bytes()
    }

    /// The size of the file's pages.
    pub fn page_size(&self) -> PageSize {
        self.page_size
    }

    /// Fills `into` from the file at offset `offset`, and verifies the pages.
    ///
    /// # Errors
    /// The read fails or goes past the end of the file, a page is damaged, or the file was released.
    pub fn read(&self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        let conn = lock(&self.conn);
        self.pin.check()?;
        let Some(conn) = conn.as_ref() else { unreachable!("only an ended pin is released") };
        self.page_size.read_verified(
            (&self.path, Some(&self.table)),
            (offset, into),
            |offset, into| {
                file::read(conn, offset, into).map_err(|code| {
                    let error = rusqlite::ffi::Error::new(code);
                    fault(Error::SqliteFailure(error, Some(format!("{error}, at byte {offset}"))))
                })
            },
        )
    }

    /// Whether the WAL is halfway to the size at which the file is released.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.pin.is_urgent()
    }

    /// The size of the WAL's content, which can rarely be restarted while the file is frozen.
    ///
    /// # Errors
    /// SQLite cannot report the size, or the file was released.
    pub fn wal_bytes(&self) -> Result<u64, Fault> {
        self.pin.check()?;
        match file::wal_frames(&self.checkpointer) {
            Ok((frames, _)) => self.frames.set(frames),
            // A commit is just updating the size, so the previous one has to do.
            Err(Error::SqliteFailure(error, _)) if error.code == ErrorCode::DatabaseBusy => {}
            Err(error) => return Err(fault(error)),
        }
        Ok(u64::from(self.frames.get()) * self.page_size.bytes())
    }
}

/// Runs a passive checkpoint. Returns the number of frames in the WAL if it covered them all.
fn checkpoint_fully(checkpointer: &Connection) -> Result<Option<u32>, Fault> {
    let row = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let result: rusqlite::Result<(i32, i32, i32)> =
        checkpointer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], row);
    match result {
        Ok((busy, in_wal, checkpointed)) => {
            let is_complete = busy == 0 && in_wal == checkpointed;
            Ok(if is_complete { u32::try_from(in_wal).ok() } else { None })
        }
        // The engine is running a checkpoint itself.
        Err(Error::SqliteFailure(error, _)) if error.code == ErrorCode::DatabaseBusy => Ok(None),
        Err(error) => Err(fault(error)),
    }
}

/// The page count and page size.
fn pages(conn: &Connection) -> rusqlite::Result<(u32, u32)> {
    let query = |pragma| conn.query_row(pragma, [], |row| row.get(0));
    Ok((query("PRAGMA page_count")?, query("PRAGMA page_size")?))
}
