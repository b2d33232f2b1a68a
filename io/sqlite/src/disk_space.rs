//! Disk space checks for copies and transfers.
//!
//! A node's logs are usually on the same disk, and the node stops if it cannot write them.
//! Received, uploaded and duplicated files must therefore leave a reserve free. If a shard needs
//! space for a copy, archived copies are evicted.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorate_capacity::space::DiskSpace;
use quorate_engine::Fault;
use quorate_log_store::LOG;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::retry_on_intr;

use crate::fault_path;
use crate::io_fault;

/// The unit of `st_blocks` in stat(2), whatever the block size of the file system.
const STAT_BLOCK_BYTES: u64 = 512;

/// Measures the file system of `dir`.
pub fn measure(dir: &Path) -> Result<DiskSpace, Fault> {
    let disk = nix::sys::statvfs::statvfs(dir).map_err(|error| io_fault(dir, &error.into()))?;
    #[allow(clippy::useless_conversion, reason = "the types differ between systems")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(disk.fragment_size().into());
    let free_bytes = bytes(disk.blocks_available());
    #[cfg(feature = "testing")]
    let free_bytes = FREE.get().unwrap_or(free_bytes);
    Ok(DiskSpace { free_bytes, total_bytes: bytes(disk.blocks()) })
}

/// Measures the disk of the logs in the data directory `data`. `None` if that fails.
#[must_use]
pub fn of_logs(data: &Path) -> Option<DiskSpace> {
    measure(&data.join(LOG)).ok()
}

/// Whether `dir` is on the same file system as the logs in the data directory `data`.
#[must_use]
pub fn shares_disk_with_logs(data: &Path, dir: &Path) -> bool {
    let disk = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    disk(dir) == disk(&data.join(LOG))
}

/// The free bytes on the file system of `dir`, and the size of its reserve.
fn free_and_reserve(dir: &Path) -> Result<(u64, u64), Fault> {
    measure(dir).map(|space| (space.free_bytes, space.reserve()))
}

/// How many more free bytes the file system of `dir` needs to hold `bytes` plus the reserve.
/// Fails with [`Fault::Io`] if the free space cannot be determined.
pub fn missing(dir: &Path, bytes: u64) -> Result<u64, Fault> {
    let (free, reserve) = free_and_reserve(dir)?;
    Ok(bytes.saturating_add(reserve).saturating_sub(free))
}

/// Whether the file system of `dir` can hold `bytes` of dispensable data. Such data must leave the
/// reserves for the logs and for deletes free.
pub fn has_spare_space(dir: &Path, bytes: u64) -> Result<bool, Fault> {
    let (free, reserve) = free_and_reserve(dir)?;
    // One reserve is for the logs, and one of the same size for deletes.
    Ok(free >= bytes.saturating_add(2 * reserve))
}

/// Checks that the file system of `dir` can hold `bytes` more and keep its reserve.
///
/// # Errors
/// [`Fault::Full`] with the shortfall, or [`Fault::Io`] if the free space cannot be determined.
pub fn check(dir: &Path, bytes: u64) -> Result<(), Fault> {
    let (free, reserve) = free_and_reserve(dir)?;
    let needed = bytes.saturating_add(reserve);
    if free >= needed {
        return Ok(());
    }
    let missing = (needed - free).div_ceil(1_000_000);
    Err(Fault::Full(format!(
        "{}: No space left for the copy: it needs {} MB, and {} MB are free, of which {} MB are \
         reserved for the logs; free {missing} MB",
        fault_path(dir),
        bytes.div_ceil(1_000_000),
        free / 1_000_000,
        reserve.div_ceil(1_000_000),
    )))
}

/// Preallocates `bytes` for an empty file, and returns false if the file system does not support
/// that. Check the free space first: an allocation that fails halfway briefly fills the disk.
///
/// # Errors
/// The file cannot be inspected or truncated.
pub fn preallocate(file: &File, bytes: u64) -> std::io::Result<bool> {
    if bytes > 0 {
        // Check the allocated blocks instead of the result: some file systems only set the length
        // and report success.
        let _ = retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes));
    }
    let allocated = file.metadata()?.blocks().saturating_mul(STAT_BLOCK_BYTES) >= bytes;
    if !allocated {
        file.set_len(0)?;
    }
    Ok(allocated)
}

/// Like [`check`], for a duplicate of the file `source`. A missing file counts as empty.
///
/// # Errors
/// As for [`check`].
pub fn check_for_file(dir: &Path, source: &Path) -> Result<(), Fault> {
    check(dir, source.metadata().map_or(0, |metadata| metadata.len()))
}

#[cfg(feature = "testing")]
thread_local! {
    /// Overrides the free space in tests.
    pub static FREE: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}
