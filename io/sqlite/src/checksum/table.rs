//! The checksum that each page of a copy must have, kept outside the page.
//!
//! When a disk loses a write, the previous version of the page remains, with a valid checksum. All
//! connections to a copy therefore share a table of what was written: to each frame of the WAL, and
//! to each page of the database file. The first is rebuilt from the WAL on opening. The second is
//! derived from it by each checkpoint, and stored in a [file](super::table_file).
//!
//! **Readers** need no lock and no older entries. An entry changes only when a checkpoint copies a
//! frame of its page, and SQLite lets no one read that page from the database file meanwhile.
//!
//! **After a power loss** the file may be wrong only about pages that are in the WAL, like the
//! database file: a checkpoint writes it after syncing the WAL, and syncs it before the WAL can
//! restart. Those pages are read from the WAL until the next checkpoint writes their entries again.
//!
//! **An unknown entry** is taken from the page when that is first read. A new, received or restored
//! file thus needs no table, since its pages have no previous versions.
//!
//! **Another program** that opens the copy may checkpoint it, which leaves the table behind. An open
//! table catches up from its frames. One whose WAL has disappeared while it was closed is cleared.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Result};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use tracing::{info, warn};

use super::is_intact;
use super::slots::Slots;
use super::table_file::{BLOCK_PAGES, TableFile, UNKNOWN};
use crate::files::open::with_suffix;
use crate::files::wal;
use crate::local::board::{Board, TableState};
use quorate_system::lock;

/// The tables in use, by path and inode. A file can be replaced while a reader still has it open.
static TABLES: Mutex<BTreeMap<(PathBuf, u64), Weak<ChecksumTable>>> = Mutex::new(BTreeMap::new());

/// The expected checksums of one database file and its WAL.
pub struct ChecksumTable {
    path: PathBuf,
    /// Created by the first checkpoint, so that a file that is only read gets none.
    file: OnceLock<TableFile>,
    /// The entries for the database file. A block is read when it is first needed.
    blocks: Slots<OnceLock<Box<Block>>>,
    /// A [`frame_entry`] for each frame.
    frames: Slots<AtomicU64>,
    progress: Mutex<Progress>,
}

struct Block {
    sums: [AtomicU32; BLOCK_PAGES],
    /// Whether the file lacks an entry.
    is_dirty: AtomicBool,
}

#[derive(Default)]
struct Progress {
    is_loaded: bool,
    /// The last frame of the last commit.
    committed: u32,
    /// The last frame that the entries for the database file durably include.
    saved: u32,
    /// The value last passed to [`TableFile::set_behind`].
    is_behind: bool,
    file_state: TableState,
    /// Where other processes learn of `committed` and `file_state`.
    board: Option<Arc<Board>>,
}

impl ChecksumTable {
    /// The table of the database file at `path`. Call before SQLite opens the file's WAL.
    pub(crate) fn of(path: &Path) -> Result<Arc<Self>> {
        let key = (path.canonicalize()?, path.metadata()?.ino());
        let mut tables = lock(&TABLES);
        let table = tables.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let table = Arc::new(Self {
                path: key.0.clone(),
                file: OnceLock::new(),
                blocks: Slots::new(),
                frames: Slots::new(),
                progress: Mutex::default(),
            });
            tables.retain(|_, table| table.strong_count() > 0);
            tables.insert(key, Arc::downgrade(&table));
            table
        });
        drop(tables);
        table.load()?;
        Ok(table)
    }

    fn load(&self) -> Result<()> {
        let mut progress = lock(&self.progress);
        if progress.is_loaded {
            return Ok(());
        }
        let (committed, wal_bytes) = match File::open(with_suffix(&self.path, "-wal")) {
            Ok(file) => {
                let record = |frame, number, page: &[u8]| self.record_frame(frame, number, page);
                (wal::scan(&file, record)?, Some(file.metadata()?.len()))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => (0, None),
            Err(error) => return Err(error),
        };
        if let Some(file) = TableFile::open(&self.path)? {
            progress.is_behind = file.is_behind();
            // An engine never deletes its WAL, and truncates it only when the table has caught up.
            if wal_bytes.is_none_or(|bytes| bytes == 0 && progress.is_behind) {
                info!(path = %self.path.display(), "WAL removed by another program; checksum table cleared");
                file.clear()?;
            }
            self.file.get_or_init(|| file);
            progress.file_state = TableState::Saved;
        }
        self.set_committed(&mut progress, committed);
        progress.is_loaded = true;
        Ok(())
    }

    /// Keeps `board` up to date from now on, unless it has been retired.
    pub(crate) fn publish_to(&self, board: &Arc<Board>) {
        let mut progress = lock(&self.progress);
        // A board is retired before its successor exists, so it can never displace that.
        if !board.is_retired() {
            progress.board = Some(Arc::clone(board));
            self.publish(&progress);
        }
    }

    fn publish(&self, progress: &Progress) {
        if let Some(board) = &progress.board {
            board.set_table_state(progress.file_state);
            board.set_frames(progress.committed, |frame| self.frames.get(frame).load(Acquire));
        }
    }

    fn set_file_state(&self, state: TableState) {
        let mut progress = lock(&self.progress);
        progress.file_state = state;
        self.publish(&progress);
    }

    /// Whether `page` is intact, and is what was written as page `number` to `frame` of the WAL.
    pub(crate) fn matches_frame(&self, frame: u32, number: u32, page: &[u8]) -> bool {
        is_intact(number, page) && self.frames.get(frame).load(Acquire) == frame_entry(number, page)
    }

    /// Whether `page` is intact, and is what was last written as page `number` of the database file.
    /// The caller must hold a snapshot in which that page is not in the WAL.
    pub(crate) fn matches_page(&self, number: u32, page: &[u8]) -> bool {
        if !is_intact(number, page) {
            return false;
        }
        let ((block, entry), sum) = (self.entry(number), page_entry(page));
        if entry.load(Acquire) == sum {
            return true;
        }
        if entry.compare_exchange(UNKNOWN, sum, AcqRel, Acquire).is_ok() {
            block.is_dirty.store(true, Release);
            return true;
        }
        // After a checkpoint by another program, the page is newer than its entry.
        let (progress, newer) = (lock(&self.progress), frame_entry(number, page));
        let mut unsaved = progress.saved + 1..=progress.committed;
        entry.load(Acquire) == sum || unsaved.any(|at| self.frames.get(at).load(Acquire) == newer)
    }

    /// Whether [`Self::matches_page`] can answer for page `number` without reading the disk.
    pub(crate) fn is_in_memory(&self, number: u32) -> bool {
        self.file.get().is_none() || self.blocks.get(locate(number).0).get().is_some()
    }

    /// Records that the checksummed page `number` is being written to `frame` of the WAL.
    pub(crate) fn record_frame(&self, frame: u32, number: u32, page: &[u8]) {
        self.frames.get(frame).store(frame_entry(number, page), Release);
    }

    /// Records a commit that ends with `frame`.
    pub(crate) fn record_commit(&self, frame: u32) {
        self.set_committed(&mut lock(&self.progress), frame);
    }

    fn set_committed(&self, progress: &mut Progress, frame: u32) {
        progress.committed = frame;
        self.publish(progress);
        let is_behind = frame > progress.saved;
        if std::mem::replace(&mut progress.is_behind, is_behind) != is_behind {
            // Best effort and unsynced, since it matters only if another program intervenes.
            let _ = self.file.get().map(|file| file.set_behind(is_behind));
        }
    }

    /// Durably records that the database file has received the WAL up to `frame`, which is synced.
    /// After an error, the WAL must not restart.
    pub(crate) fn record_checkpoint(&self, frame: u32) -> Result<()> {
        let saved = lock(&self.progress).saved;
        for at in saved + 1..=frame {
            let (number, sum) = split_frame_entry(self.frames.get(at).load(Acquire));
            let (block, entry) = self.entry(number);
            entry.store(sum, Release);
            // Even if the entry is unchanged: what was read from the file may never have been synced.
            block.is_dirty.store(true, Release);
        }
        if let Err(error) = self.save(frame) {
            // A full disk must not stop the checkpoint that frees the WAL's space. The entries that
            // are in memory remain in force, and the next checkpoint stores them again.
            warn!(path = %self.path.display(), %error, "checksum table not saved");
            self.set_file_state(TableState::Unsaved);
            self.loaded_blocks().for_each(|(_, block)| block.is_dirty.store(true, Release));
            self.file.get().map_or(Ok(()), TableFile::clear)?;
        } else {
            self.set_file_state(TableState::Saved);
        }
        lock(&self.progress).saved = frame;
        Ok(())
    }

    /// Records that the WAL is about to be written from its start. After an error, it must not be.
    pub(crate) fn record_restart(&self) -> Result<()> {
        let Progress { committed, saved, .. } = *lock(&self.progress);
        if saved < committed {
            // Another program has checkpointed these frames.
            self.record_checkpoint(committed)?;
        }
        let mut progress = lock(&self.progress);
        (progress.committed, progress.saved) = (0, 0);
        self.publish(&progress);
        Ok(())
    }

    /// Writes and syncs the dirty blocks, which include the WAL up to `frame`.
    fn save(&self, frame: u32) -> Result<()> {
        let file = match self.file.get() {
            Some(file) => file,
            None => TableFile::create(&self.path).map(|file| self.file.get_or_init(|| file))?,
        };
        for (index, block) in self.loaded_blocks() {
            if block.is_dirty.swap(false, AcqRel) {
                file.write(index, &block.sums.each_ref().map(|sum| sum.load(Relaxed)))?;
            }
        }
        let mut progress = lock(&self.progress);
        progress.is_behind = progress.committed > frame;
        file.set_behind(progress.is_behind)?;
        // Commits continue during the sync.
        drop(progress);
        file.sync()
    }

    fn loaded_blocks(&self) -> impl Iterator<Item = (u32, &Block)> {
        self.blocks.iter().filter_map(|(index, block)| Some((index, &**block.get()?)))
    }

    /// The entry for page `number` of the database file, and its block.
    fn entry(&self, number: u32) -> (&Block, &AtomicU32) {
        let (index, offset) = locate(number);
        let block = self.blocks.get(index).get_or_init(|| {
            let sums = self.file.get().map_or([UNKNOWN; BLOCK_PAGES], |file| file.read(index));
            Box::new(Block { sums: sums.map(AtomicU32::new), is_dirty: AtomicBool::new(false) })
        });
        (block, &block.sums[offset])
    }
}

/// The block that has the entry for page `number`, and the entry's place in it.
pub(crate) fn locate(number: u32) -> (u32, usize) {
    let number = number as usize;
    (u32::try_from(number / BLOCK_PAGES).unwrap_or(u32::MAX), number % BLOCK_PAGES)
}

/// The checksum of a checksummed page, except that it is never [`UNKNOWN`].
pub(crate) fn page_entry(page: &[u8]) -> u32 {
    page.last_chunk().map_or(UNKNOWN, |sum| u32::from_le_bytes(*sum)).max(UNKNOWN + 1)
}

/// The page number in the upper half, and the [`page_entry`] in the lower.
fn frame_entry(number: u32, page: &[u8]) -> u64 {
    u64::from(number) << 32 | u64::from(page_entry(page))
}

fn split_frame_entry(entry: u64) -> (u32, u32) {
    let [a, b, c, d, sum @ ..] = entry.to_be_bytes();
    (u32::from_be_bytes([a, b, c, d]), u32::from_be_bytes(sum))
}
