//! A growable byte buffer whose older part moves to an unlinked file.
//!
//! The file has no name, so the operating system reclaims it however the process ends. It is never
//! synced: effects count only once they are in the shard's log.

use std::fs::File;
use std::io;
use std::path::Path;

use quorate_system::storage_meter::MeteredFile as _;

/// The capacity that the in-memory part keeps after a large row has passed through it.
const TAIL_CAPACITY_MAX: usize = 1024 * 1024;

/// Bytes that are partly in a file and partly in memory.
#[derive(Default)]
pub(crate) struct Spool {
    file: Option<File>,
    /// The number of leading bytes that are in the file.
    spilled: u64,
    /// The bytes that follow those in the file, and are still in memory.
    pub(crate) tail: Vec<u8>,
}

impl From<Vec<u8>> for Spool {
    fn from(tail: Vec<u8>) -> Self {
        Self { file: None, spilled: 0, tail }
    }
}

impl Spool {
    pub(crate) fn len(&self) -> u64 {
        self.spilled + self.tail.len() as u64
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// Moves the in-memory part to the file, which is created in `dir` if necessary.
    pub(crate) fn spill(&mut self, dir: &Path) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            // The whole error may contain the path, and reaches a client.
            none => none.insert(tempfile::tempfile_in(dir).map_err(|error| error.kind())?),
        };
        file.write_metered(&self.tail, self.spilled)?;
        self.spilled += self.tail.len() as u64;
        self.tail.clear();
        self.tail.shrink_to(TAIL_CAPACITY_MAX);
        Ok(())
    }

    /// Discards the bytes after the first `length`.
    pub(crate) fn truncate(&mut self, length: u64) {
        self.tail.truncate(self.tail_offset(length));
        self.tail.shrink_to(TAIL_CAPACITY_MAX.max(self.tail.len() * 2));
        if length < self.spilled
            && let Some(file) = &self.file
        {
            self.spilled = length;
            // This only returns disk space early. Bytes beyond `spilled` are never read.
            let _ = file.set_len(self.spilled);
        }
    }

    /// Returns `bytes` from `offset`, or fewer at the end.
    pub(crate) fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let end = self.len().min(offset.saturating_add(bytes as u64));
        let in_file = end.min(self.spilled).saturating_sub(offset);
        let mut out = vec![0; usize::try_from(in_file).unwrap_or(bytes)];
        if let Some(file) = &self.file {
            file.read_metered(&mut out, offset)?;
        }
        out.extend_from_slice(&self.tail[self.tail_offset(offset.min(end))..self.tail_offset(end)]);
        Ok(out)
    }

    /// Loads all bytes into memory.
    pub(crate) fn into_vec(self) -> io::Result<Vec<u8>> {
        if self.spilled == 0 { Ok(self.tail) } else { self.read(0, usize::MAX) }
    }

    /// Where `offset` is in the in-memory part; zero if it is in the file.
    fn tail_offset(&self, offset: u64) -> usize {
        usize::try_from(offset.saturating_sub(self.spilled)).unwrap_or(usize::MAX)
    }
}

impl quorate_engine::feed::Buffer for Spool {
    fn size(&self) -> u64 {
        self.len()
    }

    fn tail(&mut self) -> &mut Vec<u8> {
        &mut self.tail
    }

    fn cut(&mut self, size: u64) {
        self.truncate(size);
    }
}

/// The effects of a finished batch.
#[derive(Default)]
pub(crate) struct CapturedEffects {
    pub(crate) spool: Spool,
    /// They exceed one log entry.
    pub(crate) exceeds_entry: bool,
}

impl CapturedEffects {
    pub(crate) fn is_empty(&self) -> bool {
        self.spool.len() == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}
