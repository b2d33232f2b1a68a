//! Segment files: naming, opening, reading with retries, and preallocation.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use super::error::StoreError;
use super::frame::{BLOCK, SegmentHeader};
use super::fs::{FileSystem, StoreFile, read_full, write_all};

/// Maximum size of a segment that is read. The store never writes a larger file.
const SEGMENT_BYTES_MAX: u64 = 1 << 33;
/// Zeros are written in chunks of this size.
const ZERO_CHUNK_BYTES: usize = 256 * 1024;

const SUFFIX: &str = ".seg";
/// The suffix of a segment under construction. Such files are removed at the next start.
pub(super) const UNFINISHED_SUFFIX: &str = ".seg.tmp";
/// The suffix of an obsolete segment that was quarantined because of read errors.
pub(super) const QUARANTINE_SUFFIX: &str = ".seg.unread";

/// Delays between retries after a read error. A transient loss of the path to the disk gives the
/// same error as a bad sector.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// An open segment file, and what the store knows about its contents.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn StoreFile>,
    /// The file size in bytes, including preallocated zeros.
    pub(super) size: u64,
    /// The segment's salt, or 0 if its header is unreadable.
    pub(super) salt: u64,
    /// The frame number that follows its last frame. Valid once a later segment exists.
    pub(super) end: u64,
    /// Whether the recovery scan found corruption in it.
    pub(super) is_corrupt: bool,
    /// Whether the recovery scan had read errors in it. It may be intact once the disk is repaired.
    pub(super) had_read_errors: bool,
}

/// The read retries that remain for one recovery scan. All segments share one budget, because a
/// lost disk path affects them all.
pub(super) struct RetryBudget<'a> {
    fs: &'a dyn FileSystem,
    delays: std::slice::Iter<'static, Duration>,
}

impl<'a> RetryBudget<'a> {
    pub(super) fn new(fs: &'a dyn FileSystem) -> Self {
        Self { fs, delays: RETRY_DELAYS.iter() }
    }

    /// Sleeps before a retry. Returns `false` if the budget is exhausted.
    fn wait(&mut self, path: &Path) -> bool {
        let Some(pause) = self.delays.next() else { return false };
        tracing::warn!(path = %path.display(), delay_ms = pause.as_millis(), "log segment read error; retrying");
        self.fs.pause(*pause);
        true
    }
}

pub(super) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{SUFFIX}"))
}

pub(super) fn unfinished_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}{UNFINISHED_SUFFIX}"))
}

/// Returns the path under which a segment is quarantined.
pub(super) fn quarantine_path_of(segment: &Path) -> PathBuf {
    segment.with_extension(&QUARANTINE_SUFFIX[1..])
}

/// Parses a segment's number from its file name. Returns `None` for other files.
pub(super) fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    // The number is a `u64`, padded to its full 16 hexadecimal digits.
    let is_valid = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    is_valid.then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}

/// Opens an existing segment.
pub(super) fn open(
    fs: &dyn FileSystem,
    dir: &Path,
    number: u64,
    write: bool,
) -> Result<Segment, StoreError> {
    let path = segment_path(dir, number);
    let file = fs.open(&path, write).map_err(StoreError::io("open", &path))?;
    let size = file.size().map_err(StoreError::io("read the size of", &path))?;
    Ok(Segment { path, file, size, salt: 0, end: 0, is_corrupt: false, had_read_errors: false })
}

/// The contents of a segment.
pub(super) struct SegmentData {
    /// The bytes, with zeros in place of unreadable blocks.
    pub(super) bytes: Vec<u8>,
    /// The offsets of the blocks that had read errors.
    pub(super) bad_blocks: BTreeSet<u64>,
}

/// Whether `error` is EIO, as returned for a bad sector.
fn is_eio(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

impl Segment {
    /// Reads the whole segment. Blocks that still fail after the retries are reported as such, so
    /// that they are not mistaken for unused space.
    pub(super) fn read(&self, retries: &mut RetryBudget<'_>) -> Result<SegmentData, StoreError> {
        if self.size > SEGMENT_BYTES_MAX {
            return Err(StoreError::io("read", &self.path)(io::ErrorKind::FileTooLarge.into()));
        }
        let mut bytes = vec![0; usize::try_from(self.size).unwrap_or(usize::MAX)];
        let Some(read) = self.read_retrying(&mut bytes, 0, retries)? else {
            return self.read_by_block(bytes);
        };
        bytes.truncate(read);
        Ok(SegmentData { bytes, bad_blocks: BTreeSet::new() })
    }

    /// Fills `buf` from `offset`. Returns `None` if EIO persists after the retries.
    fn read_retrying(
        &self,
        buf: &mut [u8],
        offset: u64,
        retries: &mut RetryBudget<'_>,
    ) -> Result<Option<usize>, StoreError> {
        loop {
            match read_full(&*self.file, buf, offset) {
                Err(error) if is_eio(&error) && retries.wait(&self.path) => {}
                Err(error) if is_eio(&error) => return Ok(None),
                read => return read.map(Some).map_err(StoreError::io("read", &self.path)),
            }
        }
    }

    /// Reads block by block to salvage everything that is readable.
    fn read_by_block(&self, mut bytes: Vec<u8>) -> Result<SegmentData, StoreError> {
        let mut bad_blocks = BTreeSet::new();
        let blocks = bytes.chunks_mut(usize::try_from(BLOCK).unwrap_or(usize::MAX));
        for (offset, block) in (0..).step_by(usize::try_from(BLOCK).unwrap_or(1)).zip(blocks) {
            match read_full(&*self.file, block, offset) {
                Ok(_) => {}
                Err(error) if is_eio(&error) => {
                    block.fill(0);
                    bad_blocks.insert(offset);
                }
                Err(error) => return Err(StoreError::io("read", &self.path)(error)),
            }
        }
        Ok(SegmentData { bytes, bad_blocks })
    }

    /// Reads the first intact copy of the header of segment `number`, if there is one.
    pub(super) fn header(
        &mut self,
        number: u64,
        retries: &mut RetryBudget<'_>,
    ) -> Result<Option<SegmentHeader>, StoreError> {
        let mut block = vec![0; usize::try_from(BLOCK).unwrap_or(0)];
        for offset in [0, BLOCK] {
            let read = self.read_retrying(&mut block, offset, retries)?;
            self.had_read_errors |= read.is_none();
            let header = read.and_then(|read| SegmentHeader::decode(&block[..read]));
            if header.is_some_and(|header| header.number == number) {
                return Ok(header);
            }
        }
        Ok(None)
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    pub(super) fn read_at(&self, offset: u64, len: u32) -> Result<Vec<u8>, StoreError> {
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        let read = read_full(&*self.file, &mut bytes, offset);
        let read = read.map_err(StoreError::io("read", &self.path))?;
        bytes.truncate(read);
        Ok(bytes)
    }

    pub(super) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), StoreError> {
        write_all(&*self.file, bytes, offset).map_err(StoreError::io("write", &self.path))
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.file.sync().map_err(StoreError::io("sync", &self.path))
    }

    /// Extends the file with zeros up to `size`, so that later syncs need not update its metadata.
    /// The next sync makes this durable.
    pub(super) fn extend(&mut self, size: u64) -> Result<(), StoreError> {
        static ZERO_CHUNK: [u8; ZERO_CHUNK_BYTES] = [0; ZERO_CHUNK_BYTES];
        while self.size < size {
            let step = (size - self.size).min(ZERO_CHUNK_BYTES as u64);
            let zeros = &ZERO_CHUNK[..usize::try_from(step).unwrap_or(ZERO_CHUNK_BYTES)];
            self.write(zeros, self.size)?;
            self.size += step;
        }
        Ok(())
    }
}
