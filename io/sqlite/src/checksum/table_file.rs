//! The file of a [checksum table](super::table).
//!
//! It consists of blocks of 4,096 bytes. The first byte of the first block is 1 while the WAL has
//! commits that the file lacks. Each further block has eight sectors. A sector holds the checksums
//! of 127 consecutive pages, counted from page 0, and then its own, seeded with its number. All are
//! little-endian. A missing or damaged sector says nothing about its pages.

use std::fs::File;
use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};

use crate::files::open::with_suffix;
use quorate_system::storage_meter::MeteredFile as _;

const SECTOR_BYTES: usize = 512;
const SECTOR_PAGES: usize = SECTOR_BYTES / 4 - 1;
const BLOCK_SECTORS: usize = 8;
const BLOCK_BYTES: usize = BLOCK_SECTORS * SECTOR_BYTES;
/// The number of pages whose checksums are read and written together.
pub(crate) const BLOCK_PAGES: usize = BLOCK_SECTORS * SECTOR_PAGES;
/// The entry of a page whose checksum is not known.
pub(crate) const UNKNOWN: u32 = 0;

pub(crate) struct TableFile(File);

impl From<File> for TableFile {
    fn from(file: File) -> Self {
        Self(file)
    }
}

impl TableFile {
    /// Opens the table of the database file at `copy`, if it has one.
    pub(super) fn open(copy: &Path) -> Result<Option<Self>> {
        match File::options().read(true).write(true).open(path(copy)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            file => Ok(Some(Self(file?))),
        }
    }

    /// The directory needs no sync, because a missing table contradicts no page.
    pub(super) fn create(copy: &Path) -> Result<Self> {
        File::options().read(true).write(true).create_new(true).open(path(copy)).map(Self)
    }

    /// Whether the WAL had commits that this file lacks.
    pub(super) fn is_behind(&self) -> bool {
        let mut flag = [0];
        self.0.read_metered(&mut flag, 0).is_ok() && flag != [0]
    }

    pub(super) fn set_behind(&self, is_behind: bool) -> Result<()> {
        self.0.write_metered(&[u8::from(is_behind)], 0)
    }

    /// The entries of a block. Those that cannot be read are [`UNKNOWN`].
    pub(crate) fn read(&self, block: u32) -> [u32; BLOCK_PAGES] {
        let (mut bytes, mut sums) = ([0; BLOCK_BYTES], [UNKNOWN; BLOCK_PAGES]);
        // Whatever is left unread fails its checksum.
        let _ = self.0.read_metered(&mut bytes, offset(block));
        let sectors = bytes.chunks(SECTOR_BYTES).zip(sums.chunks_mut(SECTOR_PAGES));
        for (number, (sector, sums)) in sector_numbers(block).zip(sectors) {
            let (entries, own) = sector.split_at(SECTOR_BYTES - 4);
            if own == crc32c::crc32c_append(number, entries).to_le_bytes() {
                let entries = entries.as_chunks().0.iter();
                sums.iter_mut().zip(entries).for_each(|(sum, it)| *sum = u32::from_le_bytes(*it));
            }
        }
        sums
    }

    pub(super) fn write(&self, block: u32, sums: &[u32; BLOCK_PAGES]) -> Result<()> {
        let mut bytes = [0; BLOCK_BYTES];
        let sectors = bytes.chunks_mut(SECTOR_BYTES).zip(sums.chunks(SECTOR_PAGES));
        for (number, (sector, sums)) in sector_numbers(block).zip(sectors) {
            let (entries, own) = sector.split_at_mut(SECTOR_BYTES - 4);
            let slots = entries.as_chunks_mut().0.iter_mut();
            slots.zip(sums).for_each(|(slot, sum)| *slot = sum.to_le_bytes());
            own.copy_from_slice(&crc32c::crc32c_append(number, entries).to_le_bytes());
        }
        self.0.write_metered(&bytes, offset(block))
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.0.sync_data()
    }

    /// Durably removes all entries.
    pub(super) fn clear(&self) -> Result<()> {
        self.0.set_len(0).and_then(|()| self.0.sync_all())
    }
}

/// Removes the table of the database file at `copy`, if it has one.
pub(super) fn remove(copy: &Path) -> Result<()> {
    match std::fs::remove_file(path(copy)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(crate) fn path(copy: &Path) -> PathBuf {
    with_suffix(copy, "-checksums")
}

fn offset(block: u32) -> u64 {
    (u64::from(block) + 1) * BLOCK_BYTES as u64
}

fn sector_numbers(block: u32) -> impl Iterator<Item = u32> {
    u32::try_from(offset(block) / SECTOR_BYTES as u64).unwrap_or_default()..
}
