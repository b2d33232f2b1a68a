//! Atomic words in a file that several processes map.

use std::fs::File;
use std::io::{ErrorKind, Result};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use memmap2::{MmapOptions, MmapRaw};

pub(crate) struct SharedWords {
    map: MmapRaw,
    is_writable: bool,
}

impl SharedWords {
    /// Maps the first `count` words of `file`. If that shrinks afterwards, an access raises `SIGBUS`.
    pub(crate) fn map(file: &File, count: usize, is_writable: bool) -> Result<Self> {
        if file.metadata()?.len() < count as u64 * 8 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut options = MmapOptions::new();
        options.len(count * 8);
        let map = if is_writable { options.map_raw(file) } else { options.map_raw_read_only(file) };
        Ok(Self { map: map?, is_writable })
    }

    /// Reads a word, after all earlier reads and before all later ones.
    pub(crate) fn load(&self, index: usize) -> u64 {
        fence(Ordering::Acquire);
        // Rust defines no stronger ordering for read-only memory.
        let value = self.words()[index].load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        value
    }

    /// A word of a writable mapping.
    pub(crate) fn word(&self, index: usize) -> &AtomicU64 {
        assert!(self.is_writable, "the mapping is read-only");
        &self.words()[index]
    }

    fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping begins on a page and lives as long as `self`. Any bits are a valid word,
        // and all access is atomic.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().cast(), self.map.len() / 8) }
    }
}
