//! The donor's data source for a snapshot transfer.
//!
//! A live copy is pinned and read in place, so a transfer needs no second file. Its WAL grows in
//! the meantime. Beyond [`WAL_BYTES_MAX`], the copy is spilled to a separate file, piece by piece
//! between chunks, and then unpinned.

use std::path::PathBuf;

use quorate_core::copies::{ChunkData, ChunkHash};
use quorate_core::engine::{Fault, Position};
use quorate_core::{Generation, LogId};
use tracing::debug;

use super::outgoing::chunk;
use super::{Files, OUTGOING, Outgoing, remove_dir, room};
use crate::engine::Pinned;

/// How much the WAL may grow while the copy is pinned.
const WAL_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Bytes spilled per step. The receiver waits during a step.
const ASIDE_BYTES: usize = 8 * 1024 * 1024;

/// The file served in a transfer: a copy at one position, or an uploaded file.
pub struct Given {
    source: Source,
    /// The WAL size when the copy was pinned. SQLite may restart the WAL on the next write.
    wal_bytes: u64,
    /// How much the WAL may grow before the copy is spilled and unpinned.
    grows_max: u64,
}

enum Source {
    /// An immutable file.
    File(Outgoing),
    /// The pinned live copy.
    Held(Box<Held>),
}

/// Whether archived copies may be evicted to make space for a snapshot file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spares {
    /// Evict the oldest archives as needed.
    Go,
    /// Keep all archives, and fail if there is not enough space.
    Stay,
}

struct Held {
    pinned: Pinned,
    spares: Spares,
    files: Files,
    log: LogId,
    /// The directory for the spill file, should one be needed.
    dir: PathBuf,
    /// The partly written spill file.
    aside: Option<Outgoing>,
}

impl Given {
    /// Pins the live copy, or takes a snapshot if it cannot be pinned. Writes continue meanwhile.
    ///
    /// # Errors
    /// The copy cannot be read, or the snapshot cannot be written.
    pub fn hold(
        files: &Files,
        log: LogId,
        live: Generation,
        export: u64,
        spares: Spares,
        goes_on: impl FnMut() -> bool,
    ) -> Result<Self, Fault> {
        let Some(pinned) = Pinned::open(&files.copy(log, live))? else {
            debug!(log = log.0, "cannot pin the copy; taking a snapshot instead");
            if spares == Spares::Go {
                files.make_room_for(log, &files.shard(log), &files.copy(log, live))?;
            }
            return Outgoing::take(files, log, live, export, goes_on).map(Self::file);
        };
        let dir = files.shard(log).join(format!("{OUTGOING}{export}"));
        remove_dir(&dir)?;
        let wal_bytes = pinned.wal_bytes()?;
        let held = Held { pinned, spares, files: files.clone(), log, dir, aside: None };
        let source = Source::Held(Box::new(held));
        Ok(Self { source, wal_bytes, grows_max: WAL_BYTES_MAX })
    }

    /// Serves an immutable file.
    #[must_use]
    pub fn file(file: Outgoing) -> Self {
        Self { source: Source::File(file), wal_bytes: 0, grows_max: WAL_BYTES_MAX }
    }

    /// The log position of the content.
    #[must_use]
    pub fn position(&self) -> Position {
        match &self.source {
            Source::File(file) => file.position(),
            Source::Held(held) => held.pinned.position(),
        }
    }

    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        match &self.source {
            Source::File(file) => file.bytes(),
            Source::Held(held) => held.pinned.bytes(),
        }
    }

    /// Reads a chunk. Its content is omitted if its hash equals `known`.
    ///
    /// # Errors
    /// The read failed.
    pub fn read(
        &self,
        at: u64,
        len: u32,
        known: Option<ChunkHash>,
        pack: bool,
    ) -> Result<(ChunkHash, ChunkData), Fault> {
        match &self.source {
            Source::File(file) => file.read(at, len, known, pack),
            Source::Held(held) => {
                let mut bytes = vec![0; len as usize];
                held.pinned.read(at, &mut bytes)?;
                Ok(chunk(bytes, known, pack))
            }
        }
    }

    /// Bounds WAL growth by spilling the copy when necessary. Call between chunks, and periodically
    /// while idle. Returns true if it should be called again immediately.
    ///
    /// # Errors
    /// The spill file cannot be written.
    pub fn tend(&mut self) -> Result<bool, Fault> {
        let Source::Held(held) = &mut self.source else { return Ok(false) };
        let Held { pinned, spares, files, log, dir, aside } = held.as_mut();
        let to = dir.parent().unwrap_or(dir);
        let file = match aside {
            Some(file) => file,
            None => {
                let in_wal = pinned.wal_bytes()?;
                if in_wal < self.wal_bytes {
                    self.wal_bytes = 0;
                }
                if in_wal - self.wal_bytes <= self.grows_max {
                    return Ok(false);
                }
                match spares {
                    Spares::Go => files.make_room(*log, to, pinned.bytes())?,
                    Spares::Stay => room::check(to, pinned.bytes())?,
                }
                aside.insert(Outgoing::begin(dir.clone(), pinned.position())?)
            }
        };
        let left = usize::try_from(pinned.bytes() - file.bytes()).unwrap_or(usize::MAX);
        let mut part = vec![0; left.min(ASIDE_BYTES)];
        // Other writers may have used up the space since the first check.
        room::check(to, part.len() as u64)?;
        pinned.read(file.bytes(), &mut part)?;
        file.add(&part)?;
        if file.bytes() < pinned.bytes() {
            return Ok(true);
        }
        if let Some(file) = aside.take() {
            self.source = Source::File(file);
        }
        Ok(false)
    }

    /// Whether the live copy is still pinned.
    #[cfg(test)]
    pub(super) fn holds(&self) -> bool {
        matches!(self.source, Source::Held(_))
    }

    /// Overrides the limit on WAL growth.
    #[cfg(test)]
    pub(super) fn bound_wal(&mut self, bytes: u64) {
        self.grows_max = bytes;
    }
}
