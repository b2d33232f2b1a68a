//! Page checksums.
//!
//! The last four bytes of each page of a copy, which SQLite's file format lets an application
//! reserve, hold the CRC-32C of the rest in little-endian order. It is seeded with the page number,
//! so that a page in the wrong place fails too. An old
//! version of a page passes this check, so the checksums are also kept in a [`table`].
//!
//! Connections write and verify checksums through [`super::ffi::checksum_vfs`]. The functions here serve
//! code that reads a file's raw bytes.

pub(crate) mod damage;
mod slots;
pub(crate) mod table;
pub(crate) mod table_file;
pub(crate) mod wal_mark;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use quorate_engine::Fault;

use self::table::ChecksumTable;
use super::files::open::io_fault;
use crate::fault_path;
use quorate_system::storage_meter::MeteredFile as _;

/// The bytes that each page reserves for its checksum.
pub(crate) const RESERVED_BYTES: u8 = 4;
/// The offset in the file header of the number of reserved bytes.
const RESERVED_AT: usize = 20;
/// The offset of the bytes that SQLite locks. It never uses the page that holds them.
const LOCK_OFFSET: u64 = 1 << 30;
/// Bytes read at a time from a whole file. A multiple of every page size.
const CHUNK_BYTES: usize = 1 << 20;
/// The first bytes of every SQLite database.
pub(crate) const MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// Whether the page can hold a checksum. Only the first one tells.
fn has_reserve(number: u32, page: &[u8]) -> bool {
    number != 1 || page.get(RESERVED_AT) == Some(&RESERVED_BYTES)
}

/// Writes the checksum of page `number`. Returns false, and changes nothing, if the file reserves
/// no space for it.
#[must_use]
pub(crate) fn write_checksum(number: u32, page: &mut [u8]) -> bool {
    has_reserve(number, page)
        && page.split_last_chunk_mut().is_some_and(|(content, sum)| {
            *sum = crc32c::crc32c_append(number, content).to_le_bytes();
            true
        })
}

/// Whether `page` is a checksummed page `number`.
pub(crate) fn is_intact(number: u32, page: &[u8]) -> bool {
    has_reserve(number, page)
        && page.split_last_chunk().is_some_and(|(content, sum)| {
            *sum == crc32c::crc32c_append(number, content).to_le_bytes()
        })
}

/// The text of the fault for a page that is not intact, or is not the expected version.
pub(crate) fn describe_damage(path: &Path, number: u32, page: &[u8]) -> String {
    let detail = match number {
        1 if !page.starts_with(MAGIC) => ": the file is not a database, or its header is damaged",
        1 if !has_reserve(1, page) => ": the file is not a Quorate copy, or its header is damaged",
        _ if is_intact(number, page) => ": it is not the version that was written last",
        _ => "",
    };
    format!("page {number} in {} fails its checksum{detail}", fault_path(path))
}

/// The size of a file's pages: a power of two from 512 to 65,536.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageSize(u32);

impl PageSize {
    /// Fails with [`Fault::Corrupt`] unless `bytes` is a valid page size for the file at `path`.
    pub(crate) fn new(bytes: u32, path: &Path) -> Result<Self, Fault> {
        let is_valid = bytes.is_power_of_two() && (512..=65_536).contains(&bytes);
        is_valid.then_some(Self(bytes)).ok_or_else(|| Fault::Corrupt(describe_damage(path, 1, &[])))
    }

    /// Reads the page size from the header of `file`.
    pub fn of(file: &File, path: &Path) -> Result<Self, Fault> {
        let mut field = [0; 2];
        file.read_at(&mut field, 16).map_err(|error| io_fault(path, &error))?;
        let bytes = u32::from(u16::from_be_bytes(field));
        // The field has only 16 bits, so SQLite writes the largest page size as 1.
        Self::new(if bytes == 1 { 65_536 } else { bytes }, path)
    }

    pub(crate) fn bytes(self) -> u64 {
        u64::from(self.0)
    }

    /// Whether SQLite skips page `number`, which therefore has no checksum.
    pub(crate) fn is_lock_page(self, number: u32) -> bool {
        u64::from(number) == LOCK_OFFSET / self.bytes() + 1
    }

    /// The numbered pages in `bytes`, which start at the page boundary `offset`.
    fn pages(self, offset: u64, bytes: &mut [u8]) -> impl Iterator<Item = (u32, &mut [u8])> {
        let numbers = (offset / self.bytes() + 1..).map(|n| u32::try_from(n).unwrap_or(u32::MAX));
        let pages = numbers.zip(bytes.chunks_mut(self.0 as usize));
        pages.filter(move |(number, _)| !self.is_lock_page(*number))
    }

    /// Fills `into` from `offset` of the file at `path` through `read`, and verifies every page
    /// that the range touches, also against the file's `table` if it has one.
    pub fn read_verified(
        self,
        (path, table): (&Path, Option<&ChecksumTable>),
        (offset, into): (u64, &mut [u8]),
        read: impl FnOnce(u64, &mut [u8]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let is_valid = |number, page: &[u8]| match table {
            Some(table) => table.matches_page(number, page),
            None => is_intact(number, page),
        };
        let read_pages = |offset, pages: &mut [u8]| {
            read(offset, pages)?;
            match self.pages(offset, pages).find(|(number, page)| !is_valid(*number, page)) {
                Some((number, page)) => Err(Fault::Corrupt(describe_damage(path, number, page))),
                None => Ok(()),
            }
        };
        let skipped = usize::try_from(offset % self.bytes()).unwrap_or_default();
        let length = (skipped + into.len()).next_multiple_of(self.0 as usize);
        if length == into.len() {
            return read_pages(offset, into);
        }
        let mut pages = vec![0; length];
        read_pages(offset - skipped as u64, &mut pages)?;
        into.copy_from_slice(&pages[skipped..skipped + into.len()]);
        Ok(())
    }
}

/// Verifies every page of a file that has no WAL and is not open in this process.
///
/// # Errors
/// [`Fault::Corrupt`] if a page is damaged, or another fault if the file cannot be read.
pub fn verify_file(path: &Path) -> Result<(), Fault> {
    let to_fault = |error| io_fault(path, &error);
    let file = File::open(path).map_err(to_fault)?;
    let table = ChecksumTable::of(path).map_err(to_fault)?;
    for_each_chunk(&file, path, |size, offset, chunk| {
        let read = |offset, into: &mut [u8]| file.read_metered(into, offset).map_err(to_fault);
        size.read_verified((path, Some(&table)), (offset, chunk), read)
    })
}

/// Checksums every page of a file that has no WAL and is not open in this process, and removes its
/// checksum table. Does not sync it.
///
/// # Errors
/// The file reserves no space for checksums and is unchanged, or it cannot be read or written.
pub(crate) fn checksum_file(path: &Path) -> Result<(), Fault> {
    let to_fault = |error| io_fault(path, &error);
    let file = File::options().read(true).write(true).open(path).map_err(to_fault)?;
    table_file::remove(path).map_err(to_fault)?;
    for_each_chunk(&file, path, |size, offset, chunk| {
        file.read_metered(chunk, offset).map_err(to_fault)?;
        let mut is_changed = false;
        for (number, page) in size.pages(offset, chunk).filter(|(n, page)| !is_intact(*n, page)) {
            if !write_checksum(number, page) {
                return Err(Fault::Corrupt(describe_damage(path, number, page)));
            }
            is_changed = true;
        }
        if is_changed { file.write_metered(chunk, offset).map_err(to_fault) } else { Ok(()) }
    })
}

/// Calls `visit` with the offset of each part of `file`, and a buffer of that part's size.
fn for_each_chunk(
    file: &File,
    path: &Path,
    mut visit: impl FnMut(PageSize, u64, &mut [u8]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let size = PageSize::of(file, path)?;
    let length = file.metadata().map_err(|error| io_fault(path, &error))?.len();
    if !length.is_multiple_of(size.bytes()) {
        return Err(Fault::Corrupt(format!("{} ends in the middle of a page", fault_path(path))));
    }
    let mut buffer = vec![0; CHUNK_BYTES];
    (0..length).step_by(CHUNK_BYTES).try_for_each(|offset| {
        let rest = usize::try_from(length - offset).unwrap_or(CHUNK_BYTES);
        visit(size, offset, &mut buffer[..rest.min(CHUNK_BYTES)])
    })
}
