//! Stores all Raft logs of a node in one write-ahead log in its data directory, without knowing what
//! the entries mean.
//!
//! [`open`] locks a directory, recovers its contents and starts the writer thread.
//! [`Store::submit`] queues a batch of [`StorageOp`]s, and a [`Completion`] reports, in order, when
//! it is durable. [`Recovered::apply`] defines the meaning of a batch. This module guarantees that
//! the state recovered after a crash is the result of applying a prefix of the batches, and that
//! this prefix includes every completed batch.
//!
//! ```text
//! <data>/                     mode 0700, created by the first start
//!   lock                      locked while a node runs; contains its pid
//!   FORMAT                    format version and node id; written after the log exists
//!   IDENTITY                  a spare copy of a member's identity
//!   log/<number>.seg          segments: a header, then frames, in 4 KiB blocks
//!   log/<number>.seg.unread   an obsolete segment, quarantined because of read errors
//!   backup/clusters/          archived contents of previous nodes; never deleted
//!   clusters/                 the same, if backup/ is on another file system
//!   MOVING                    the destination, while archiving is in progress
//! ```
//!
//! If `log/` or another subdirectory is a mount point, its contents are archived in a `clusters/`
//! directory inside it, and the main archive has a symlink to them.
//!
//! # Group commit
//!
//! Batches queue while a sync is running. When it finishes, the queued batches (up to
//! [`Options::group_bytes_max`]) become *one frame*, which takes one sync. So **at
//! most one frame is unsynced at any time, and it is the last one**. Everything below depends on
//! this invariant.
//!
//! The file is filled with zeros ahead of the frames, because a sync that changes neither the size
//! nor the extents costs half as much. Each frame starts on a new block, so no write touches a
//! block that holds synced data.
//!
//! # Torn writes and corruption
//!
//! An unreadable frame is either *torn* or *corrupt*. A torn frame was not yet synced when the
//! machine stopped. Nothing depends on it, so it is silently discarded. A corrupt frame was once
//! durable, so the node may have acknowledged it. Mistaking corruption for a torn write would lose
//! writes, so the decision depends on *proof that the frame was synced*, never on its position. Any
//! of these is a proof:
//!
//! 1. A later frame. Recovery checks every later block for an intact header with a higher frame
//!    number.
//! 2. A later segment. Its header records its first frame number, and it gets its final name only
//!    after it and all earlier frames are synced.
//! 3. The segment's own header, for its *initial frames* (a checkpoint or a rewritten frame). They
//!    are synced before the segment gets its final name.
//! 4. A **trailer**, which is an empty frame at the position of the next one. It is written to the
//!    page cache after each sync and before the completions, and is synced when the store is
//!    closed. The next frame overwrites it.
//!
//! An unreadable frame without proof is treated as torn. One case is undecidable: the last frame is
//! unreadable, *and* its trailer is unreadable too or was not written back before a power failure. The
//! same applies if the last few frames are lost together with everything after them, as when the
//! newest segment is truncated (truncation below its initial size is detected through its header).
//! Ruling this out would require a second sync for every frame. A frame that has a valid checksum
//! but cannot be decoded is never treated as torn.
//!
//! # What survives corruption
//!
//! A frame's **manifest** holds everything except the data of shards' entries: hard states, the
//! index, term and location of each entry, memberships, snapshots and the configuration log. The
//! next frame or the trailer repeats it, in other blocks and usually within its padding. Segment
//! headers are stored twice too. So one corrupt block destroys at most the data of some entries,
//! and recovery still knows exactly what the node has promised. It reports those entries as
//! [`quorate_raft::storage::RecoveredLog::lost`], and writes a checkpoint that replaces the corrupt segment.
//!
//! If a manifest is lost together with its mirror, or a segment is missing, it is unknown what was
//! lost, and **all logs are damaged**, including those created later. That is reported at every
//! start until [`StorageOp::AcceptLoss`]. Each segment that is started by an open or a checkpoint
//! records it, so the corrupt segments themselves can be reclaimed. If no later identity record
//! exists, the identity is read from its spare copy, and without one opening fails with
//! [`StoreError::IdentityUnreadable`].
//!
//! Each frame records its segment's random salt and its own offset, so neither a stale block nor a
//! copy of the log inside user data is mistaken for a frame. Segments are numbered, each records
//! the salt of its predecessor, and each ends with a trailer saying that it has a successor. This
//! detects a missing, substituted or reordered segment, even the newest.
//!
//! A read error (EIO) may be a bad sector or a transient loss of the path to the disk, so the read
//! is retried for a few seconds. When a segment with read errors becomes obsolete, it is
//! quarantined rather than removed, and its name is logged. A later start removes it once no damage
//! remains.
//!
//! # Recovery
//!
//! Every open starts a new segment. Old segments are never written again, except for the trailer that
//! marks a successor.
//!
//! If the last frame is readable but has no proof, it is **rewritten** into the new segment and
//! synced before it takes effect. It may exist only in the page cache, left there by a killed
//! process or by a failed sync. After a failed sync the kernel marks pages as clean that never
//! reached the disk, and later syncs do not report this. For the same reason, the first failed
//! write or sync poisons the store: nothing more is written, and every later completion carries the
//! error.
//!
//! # Reclaiming space
//!
//! When a segment is full, and at open, segments that are at most a quarter live become candidates
//! for removal. If removing them frees enough space, the next segment starts with a checkpoint. It
//! contains all metadata, the snapshots, the live entries of the removed segments (*carried over*),
//! and the list of older segments that are *retained*. All other entries stay in place. A
//! checkpoint therefore writes at most a quarter of what it frees, and at most
//! [`Options::carry_bytes_max`] of entries. Apart from what these thresholds defer, the segments
//! take at most four times the size of the live data.
//!
//! When the disk is short of space, [`Store::reclaim`] starts a new segment early, and also removes
//! segments that are up to three quarters live.
//!
//! The checkpoint is written and synced under a temporary name and renamed, and the directory is
//! synced. Only then are the obsolete segments removed, in any order. A crash leaves a temporary
//! file or obsolete segments, which the next open removes.
//!
//! Recovery starts with the segments that the newest checkpoint retains, reading each up to its
//! recorded last frame. A missing or substituted one counts as damage. Segments between them may
//! have been removed, along with operations that invalidated entries in a retained segment.
//! Invalidated entries still cannot reappear:
//!
//! - The checkpoint starts with the list of existing logs and the last index of each. Other logs
//!   and later entries are discarded, and the snapshots that follow discard earlier entries.
//!   Everything except entries is restated.
//! - Between the snapshot and the last index, every index has a live entry that is either carried
//!   over or in a retained segment. The live entry is the last one ever written at its index, so it
//!   is also the last one that recovery reads.
//! - Only entries are applied from a retained segment. No other operation in it can remove a live
//!   entry.
//!
//! # Memory use
//!
//! The store keeps the content of the manifests in memory, which takes eight bytes for each entry
//! of a shard. At open it loads the whole configuration log and, for each shard's log, the
//! terms, memberships and newest entries. [`Reader`] reads other entries on demand and verifies
//! each one's checksum.
#![forbid(unsafe_code)]

mod blocking;
mod checkpoint;
mod directory;
mod entry_index;
mod error;
mod finding;
mod frame;
mod fs;
mod identity;
mod item;
mod log;
mod scan;
mod segment;
mod shared;
mod state;
mod writer;

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use quorate_raft::ids::{LogId, NodeId, PersistId};
use quorate_raft::storage::{Recovered, StorageOp, Window};
use quorate_raft::{Entry, Index};

pub use blocking::BlockingStore;
pub use directory::{
    DataDir, OfflineView, Predecessor, find_archive, is_data_dir, lock_holder, read_only,
};
pub use directory::{LOG, TEMP, utc_timestamp};
pub use error::StoreError;
pub use finding::{CorruptionFinding, Loss};
pub use writer::Completion;
pub use writer::StoreWaker;

use log::SegmentedLog;
use segment::Segment;
use shared::DurableState;
use state::ItemLocation;
use writer::Writer;

/// Sizes and limits of the log store. The defaults are for production; tests use small values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The size in bytes at which a segment is full. A larger frame gets a segment of its own.
    pub segment_bytes: u64,
    /// Segments are extended with zeros in steps of this many bytes.
    pub allocation_bytes: u64,
    /// Maximum bytes of batches in one frame. A single larger batch is written as a frame of its
    /// own.
    pub group_bytes_max: usize,
    /// A checkpoint is written only if it frees at least this many bytes.
    pub checkpoint_bytes_min: u64,
    /// Maximum bytes of entries that one checkpoint carries over.
    pub carry_bytes_max: u64,
    /// How much of each shard's log is loaded at open. The configuration log is always loaded
    /// completely.
    pub window: Window,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            allocation_bytes: 1 << 20,
            group_bytes_max: 8 << 20,
            checkpoint_bytes_min: 8 << 20,
            carry_bytes_max: 32 << 20,
            window: Window::default(),
        }
    }
}

impl Options {
    /// Returns the file size to allocate so that the data up to `end` fits.
    fn allocation(&self, end: u64) -> u64 {
        end.next_multiple_of(self.allocation_bytes.max(frame::BLOCK))
    }
}

/// A node's open log store. Dropping it writes the queued batches and closes it cleanly.
pub struct Store {
    // Declared before `dir`, so that the writer is dropped before the lock is released.
    writer: Writer,
    shared: Arc<RwLock<DurableState>>,
    dir: DataDir,
}

/// Opens the log store in `dir`, creating it if necessary. Combines [`DataDir::lock`] and
/// [`DataDir::open`].
///
/// # Errors
/// As those two functions.
pub fn open(
    dir: &Path,
    options: Options,
    complete: impl FnMut(Completion) + Send + 'static,
) -> Result<(Store, Recovered), StoreError> {
    DataDir::lock(dir)?.open(options, complete)
}

/// Locks a stopped node's directory and calls [`DataDir::append_offline`].
///
/// # Errors
/// As that function and [`DataDir::lock`].
pub fn append_offline(dir: &Path, ops: &[StorageOp]) -> Result<(), StoreError> {
    lock_existing(dir)?.append_offline(ops)
}

/// Locks a stopped node's directory and calls [`DataDir::new_identity`].
///
/// # Errors
/// As that function and [`DataDir::lock`].
pub fn new_identity(dir: &Path) -> Result<(NodeId, Option<PathBuf>), StoreError> {
    lock_existing(dir)?.new_identity()
}

fn lock_existing(dir: &Path) -> Result<DataDir, StoreError> {
    if !dir.is_dir() {
        return Err(StoreError::NoNode { dir: dir.to_owned() });
    }
    DataDir::lock(dir)
}

impl Store {
    fn start(
        dir: DataDir,
        log: SegmentedLog,
        findings: Vec<CorruptionFinding>,
        options: Options,
        complete: impl FnMut(Completion) + Send + 'static,
    ) -> Result<Self, StoreError> {
        for finding in &findings {
            tracing::error!(%finding, "log store corruption detected");
        }
        let shared = log.shared();
        let writer = Writer::start(log, options, complete)
            .map_err(StoreError::io("start the writer thread for", dir.path()))?;
        Ok(Self { writer, shared, dir })
    }

    /// Queues a batch to be made durable after all earlier ones. Its [`Completion`] follows.
    ///
    /// This never waits for the disk, so a node with a slow disk stays responsive to its peers. The
    /// queue is bounded by Raft's flow control: a leader limits how much unacknowledged data it
    /// sends for each log.
    ///
    /// # Errors
    /// [`StoreError::Closed`] if the writer thread has exited. All other errors, including an
    /// invalid batch, are reported in the completion.
    pub fn submit(&self, id: PersistId, ops: &[StorageOp]) -> Result<(), StoreError> {
        self.writer.submit(id, ops)
    }

    /// Like [`Store::submit`], but the batch may wait until [`Store::waker`] is used.
    pub fn enqueue(&self, id: PersistId, ops: &[StorageOp]) -> Result<(), StoreError> {
        self.writer.enqueue(id, ops)
    }

    /// A handle that wakes the writer thread.
    pub fn waker(&self) -> StoreWaker {
        self.writer.waker()
    }

    /// Frees the space of the entries that completed batches have compacted, and then calls `done`
    /// on the writer thread. Live entries are moved only if they amount to at most `bytes_max()`.
    pub fn reclaim(
        &self,
        bytes_max: impl FnOnce() -> u64 + Send + 'static,
        done: impl FnOnce() + Send + 'static,
    ) {
        self.writer.reclaim((Box::new(bytes_max), Box::new(done)));
    }

    /// Returns a reader that can be used from any thread.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader { shared: Arc::clone(&self.shared) }
    }

    /// Returns the size of the log on disk in bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        read_shared(&self.shared).segments.values().map(|segment| segment.size).sum()
    }

    /// Writes the queued batches, closes the store cleanly, and returns the directory, still
    /// locked.
    #[must_use = "dropping the directory releases its lock"]
    pub fn close(mut self) -> DataDir {
        self.writer.close();
        self.dir
    }
}

/// Maximum number of adjacent entries fetched with one read.
const COALESCED_READS_MAX: usize = 256;

/// Reads entries from a store. It remains usable after the store is closed and then sees its final
/// state.
#[derive(Clone)]
pub struct Reader {
    shared: Arc<RwLock<DurableState>>,
}

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl Reader {
    /// The segment file that holds a durable entry, and the entry's bytes in it.
    #[must_use]
    pub fn locate(&self, log: LogId, index: Index) -> Option<(PathBuf, Range<u64>)> {
        let locations = read_shared(&self.shared).locations(log, index..index.next(), 0);
        let (_, ItemLocation { offset, len, .. }, segment) = locations.into_iter().next()?;
        Some((segment.path, offset..offset + u64::from(len)))
    }

    /// Reads the existing, durable entries of `log` in `range`, in order. Stops before the total
    /// exceeds `bytes_max`, but always returns the first entry. Also stops before an unreadable
    /// entry.
    ///
    /// # Errors
    /// [`StoreError::EntryUnreadable`] or [`StoreError::Io`] if the first entry cannot be read.
    pub fn read(
        &self,
        log: LogId,
        range: Range<Index>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let locations = read_shared(&self.shared).locations(log, range, bytes_max);
        let mut entries = Vec::with_capacity(locations.len());
        let runs = locations.chunk_by(|(_, a, _), (_, b, _)| a.is_followed_by(*b));
        for adjacent in runs.flat_map(|run| run.chunks(COALESCED_READS_MAX)) {
            let Some((_, first, segment)) = adjacent.first() else { continue };
            let len = adjacent.iter().map(|(_, location, _)| location.len).sum();
            let bytes = match segment.read_at(first.offset, len) {
                // Retry one by one, so that a bad sector affects only the entries stored on it.
                Err(_) if adjacent.len() > 1 => read_individually(segment, adjacent),
                Err(_) if !entries.is_empty() => return Ok(entries),
                read => read?,
            };
            let mut rest = &bytes[..];
            for (index, location, _) in adjacent {
                let len = usize::try_from(location.len).unwrap_or(usize::MAX).min(rest.len());
                let (item, remaining) = rest.split_at(len);
                rest = remaining;
                let restated = || read_shared(&self.shared).restated(log, *index);
                match item::decode_entry(item, log, *index).or_else(restated) {
                    Some(entry) => entries.push(entry),
                    // Return the intact entries that precede it.
                    _ if !entries.is_empty() => return Ok(entries),
                    _ => {
                        let path = segment.path.clone();
                        return Err(StoreError::EntryUnreadable { log, index: index.0, path });
                    }
                }
            }
        }
        Ok(entries)
    }
}

/// Reads adjacent items one by one, substituting zeros for those that cannot be read.
fn read_individually(segment: &Segment, adjacent: &[(Index, ItemLocation, Segment)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (_, location, _) in adjacent {
        let end = bytes.len() + usize::try_from(location.len).unwrap_or(0);
        bytes.extend(segment.read_at(location.offset, location.len).unwrap_or_default());
        bytes.resize(end, 0);
    }
    bytes
}

/// Ignores lock poisoning, because the writer thread keeps the state consistent at every step.
fn read_shared(shared: &RwLock<DurableState>) -> RwLockReadGuard<'_, DurableState> {
    shared.read().unwrap_or_else(PoisonError::into_inner)
}
