//! The donor's data source for a snapshot transfer.
//!
//! A live copy is pinned and read in place, so a transfer needs no second file. Its WAL grows in
//! the meantime. Beyond [`WAL_BYTES_MAX`], the copy is spilled to a separate file, piece by piece
//! between chunks, and then unpinned.

use std::path::PathBuf;

use quorate_engine::Fault;
use quorate_raft::ids::{Generation, LogId};
use quorate_sql::Position;
use quorate_transfer::{ChunkData, ChunkHash};
use tracing::debug;

use super::outgoing::encode_chunk;
use super::{CopyFiles, OUTGOING, OutgoingFile, disk_space, remove_dir};
use quorate_sqlite::PinnedFile;

/// How much the WAL may grow while the copy is pinned.
const WAL_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Bytes spilled per step. The receiver waits during a step.
const SPILL_BYTES: usize = 8 * 1024 * 1024;

/// The file served in a transfer: a copy at one position, or an uploaded file.
pub struct SnapshotSource {
    kind: SourceKind,
    /// The WAL size when the copy was pinned. SQLite may restart the WAL on the next write.
    wal_bytes: u64,
    /// How much the WAL may grow before the copy is spilled and unpinned.
    wal_growth_max: u64,
}

enum SourceKind {
    /// A snapshot file, which does not change while it is sent.
    File(OutgoingFile),
    /// The pinned live copy.
    Live(Box<PinnedCopy>),
}

/// Whether archived copies may be evicted to make space for a snapshot file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EvictionPolicy {
    /// Evict the oldest archives as needed.
    Evict,
    /// Keep all archives, and fail if there is not enough space.
    Keep,
}

struct PinnedCopy {
    pinned: PinnedFile,
    eviction: EvictionPolicy,
    files: CopyFiles,
    log: LogId,
    /// The directory for the spill file, should one be needed.
    dir: PathBuf,
    /// The partly written spill file.
    spill: Option<OutgoingFile>,
}

impl SnapshotSource {
    /// Pins the live copy, or takes a snapshot if it cannot be pinned. Writes continue meanwhile.
    ///
    /// # Errors
    /// The copy cannot be read, or the snapshot cannot be written.
    pub fn pin(
        files: &CopyFiles,
        log: LogId,
        live: Generation,
        export: u64,
        eviction: EvictionPolicy,
        should_continue: impl FnMut() -> bool,
    ) -> Result<Self, Fault> {
        let Some(pinned) = PinnedFile::open(&files.copy(log, live))? else {
            debug!(log = log.0, "cannot pin the copy; taking a snapshot instead");
            if eviction == EvictionPolicy::Evict {
                files.ensure_space_for(log, &files.shard(log), &files.copy(log, live))?;
            }
            return OutgoingFile::take(files, log, live, export, should_continue).map(Self::file);
        };
        let dir = files.shard(log).join(format!("{OUTGOING}{export}"));
        remove_dir(&dir)?;
        let wal_bytes = pinned.wal_bytes()?;
        let live_copy =
            PinnedCopy { pinned, eviction, files: files.clone(), log, dir, spill: None };
        let kind = SourceKind::Live(Box::new(live_copy));
        Ok(Self { kind, wal_bytes, wal_growth_max: WAL_BYTES_MAX })
    }

    /// Serves an immutable file.
    #[must_use]
    pub fn file(file: OutgoingFile) -> Self {
        Self { kind: SourceKind::File(file), wal_bytes: 0, wal_growth_max: WAL_BYTES_MAX }
    }

    /// The log position of the content.
    #[must_use]
    pub fn position(&self) -> Position {
        match &self.kind {
            SourceKind::File(file) => file.position(),
            SourceKind::Live(live_copy) => live_copy.pinned.position(),
        }
    }

    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        match &self.kind {
            SourceKind::File(file) => file.bytes(),
            SourceKind::Live(live_copy) => live_copy.pinned.bytes(),
        }
    }

    /// Reads a chunk. Its content is omitted if its hash equals `known`.
    ///
    /// # Errors
    /// The read failed, or a page is damaged.
    pub fn read(
        &self,
        offset: u64,
        len: u32,
        known: Option<ChunkHash>,
        compress: bool,
    ) -> Result<(ChunkHash, ChunkData), Fault> {
        match &self.kind {
            SourceKind::File(file) => file.read(offset, len, known, compress),
            SourceKind::Live(live_copy) => {
                let mut bytes = vec![0; len as usize];
                live_copy.pinned.read(offset, &mut bytes)?;
                Ok(encode_chunk(bytes, known, compress))
            }
        }
    }

    /// Bounds WAL growth by spilling the copy when necessary. Call between chunks, and periodically
    /// while idle. Returns true if it should be called again immediately.
    ///
    /// # Errors
    /// The spill file cannot be written.
    pub fn limit_wal_growth(&mut self) -> Result<bool, Fault> {
        let SourceKind::Live(live_copy) = &mut self.kind else { return Ok(false) };
        let PinnedCopy { pinned, eviction, files, log, dir, spill } = live_copy.as_mut();
        let shard_dir = dir.parent().unwrap_or(dir);
        let file = match spill {
            Some(file) => file,
            None => {
                let in_wal = pinned.wal_bytes()?;
                if in_wal < self.wal_bytes {
                    self.wal_bytes = 0;
                }
                // On a small disk the copy would be released before the WAL has grown that much.
                let is_urgent =
                    pinned.is_urgent() && disk_space::check(shard_dir, pinned.bytes()).is_ok();
                if in_wal - self.wal_bytes <= self.wal_growth_max && !is_urgent {
                    return Ok(false);
                }
                match eviction {
                    EvictionPolicy::Evict => files.ensure_space(*log, shard_dir, pinned.bytes())?,
                    EvictionPolicy::Keep => disk_space::check(shard_dir, pinned.bytes())?,
                }
                spill.insert(OutgoingFile::begin(
                    dir.clone(),
                    pinned.position(),
                    pinned.page_size(),
                )?)
            }
        };
        let remaining = usize::try_from(pinned.bytes() - file.bytes()).unwrap_or(usize::MAX);
        let mut part = vec![0; remaining.min(SPILL_BYTES)];
        // Other writers may have used up the space since the first check.
        disk_space::check(shard_dir, part.len() as u64)?;
        pinned.read(file.bytes(), &mut part)?;
        file.append(&part)?;
        if file.bytes() < pinned.bytes() {
            return Ok(true);
        }
        if let Some(file) = spill.take() {
            self.kind = SourceKind::File(file);
        }
        Ok(false)
    }

    /// Whether the live copy is still pinned.
    #[cfg(test)]
    pub(super) fn is_pinned(&self) -> bool {
        matches!(self.kind, SourceKind::Live(_))
    }

    /// Overrides the limit on WAL growth.
    #[cfg(test)]
    pub(super) fn set_wal_growth_max(&mut self, bytes: u64) {
        self.wal_growth_max = bytes;
    }
}
