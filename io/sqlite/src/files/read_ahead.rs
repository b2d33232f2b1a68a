//! Reads the pages of a scan in larger blocks, because a system call costs more than copying a page.
//!
//! A block lasts no longer than the snapshot in which it was read. Meanwhile a checkpoint changes
//! only pages that this snapshot takes from the WAL. Pages are verified as usual when SQLite gets
//! them.

/// The largest read that SQLite's VFS expects.
const BLOCK_BYTES: usize = 64 * 1024;
/// The number of consecutive reads that make a scan. It bounds the share of wasted bytes.
const SCAN_READS: u32 = 16;

/// The state of one snapshot's reads from the database file.
#[derive(Default)]
pub(crate) struct ReadAhead {
    /// Where the last read ended.
    end: i64,
    consecutive: u32,
    block: Vec<u8>,
    block_offset: i64,
}

impl ReadAhead {
    /// Fills `page` from `offset` if it is part of a scan. Otherwise returns false, and the caller
    /// must read it. `read` returns whether it has filled a buffer from `offset`.
    pub(crate) fn fill(
        &mut self,
        offset: i64,
        page: &mut [u8],
        read: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        // A scan skips the interior pages that lie between its leaves.
        let continues = usize::try_from(offset - self.end).is_ok_and(|gap| gap <= page.len());
        self.consecutive = if continues { self.consecutive.saturating_add(1) } else { 0 };
        self.end = offset.saturating_add_unsigned(page.len() as u64);
        let is_scan = self.consecutive >= SCAN_READS && page.len() < BLOCK_BYTES;
        if is_scan && self.buffered(offset, page.len()).is_none() {
            self.block.resize(BLOCK_BYTES, 0);
            self.block_offset = offset;
            if !read(&mut self.block) {
                // The error, or the end of the file, may lie beyond this page.
                *self = Self::default();
            }
        }
        self.buffered(offset, page.len()).map(|bytes| page.copy_from_slice(bytes)).is_some()
    }

    fn buffered(&self, offset: i64, length: usize) -> Option<&[u8]> {
        self.block.get(usize::try_from(offset - self.block_offset).ok()?..)?.get(..length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of system calls for these pages of a file with 200.
    fn calls(pages: impl Iterator<Item = u8>) -> u32 {
        let file: Vec<u8> = (0..200).flat_map(|number| [number; 4096]).collect();
        let (mut ahead, mut calls, mut page) = (ReadAhead::default(), 0, [0; 4096]);
        for number in pages {
            let mut read = |into: &mut [u8]| {
                calls += 1;
                let bytes = file[usize::from(number) * 4096..].get(..into.len());
                bytes.map(|bytes| into.copy_from_slice(bytes)).is_some()
            };
            assert!(ahead.fill(i64::from(number) * 4096, &mut page, &mut read) || read(&mut page));
            assert_eq!(page, [number; 4096]);
        }
        calls
    }

    #[test]
    fn only_scans_are_read_in_blocks() {
        assert!(calls(0..200) < 40);
        assert_eq!(calls((0..200).step_by(4)), 50);
    }
}
