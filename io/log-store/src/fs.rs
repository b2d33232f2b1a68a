//! The file system interface of the store, which lets tests inject faults.
//!
//! The store relies only on these guarantees:
//!
//! - File contents are durable once [`StoreFile::sync`] succeeds, and directory entries once
//!   [`FileSystem::sync_dir`] succeeds. Before that, any part of them may or may not survive a
//!   crash.
//! - A rename within a directory is atomic.
//! - After a failed sync the contents on disk are unknown, even if a later sync succeeds.

use std::fs::{DirBuilder, File, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, chown, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use quorate_system::storage_meter;

/// A file with positional reads and writes.
pub(super) trait StoreFile: Send + Sync {
    /// Reads up to `buf.len()` bytes. Returns 0 at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes up to `buf.len()` bytes.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize>;
    /// Makes the contents durable, with the metadata needed to read them (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// The size in bytes.
    fn size(&self) -> io::Result<u64>;
}

/// The directory operations that the store needs.
pub(super) trait FileSystem: Send + Sync {
    /// Creates a new file. Fails if it exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn StoreFile>>;
    /// Opens a file for reading, and also for writing if `write` is set.
    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn StoreFile>>;
    /// Creates a directory with mode 0700. Succeeds if it exists.
    fn make_dir(&self, path: &Path) -> io::Result<()>;
    /// Lists a directory in sorted order, omitting names that are not UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Renames a file or directory, replacing the destination.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Creates a symlink at `at` to the directory `to`. Succeeds without change if `at` exists.
    fn link(&self, to: &Path, at: &Path) -> io::Result<()>;
    /// Removes a file. The removal is durable only after [`Self::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Sleeps before a retry.
    fn pause(&self, time: Duration);
}

/// Writes all of `buf`, continuing after short writes.
pub(super) fn write_all(file: &dyn StoreFile, mut buf: &[u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.write_at(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                buf = &buf[n.min(buf.len())..];
                offset += n as u64;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Reads until `buf` is full or the file ends. Returns the number of bytes read.
pub(super) fn read_full(file: &dyn StoreFile, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buf.len() {
        match file.read_at(&mut buf[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

/// Gives a file created by root the owner of its directory, so that a command run with `sudo` does
/// not lock the node out of its own files.
fn inherit_owner(path: &Path) -> io::Result<()> {
    let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) else { return Ok(()) };
    let (file, parent) = (path.metadata()?, dir.metadata()?);
    if file.uid() == parent.uid() || file.uid() != 0 {
        return Ok(());
    }
    chown(path, Some(parent.uid()), Some(parent.gid()))
}

/// The operating system's file system.
#[derive(Debug, Clone, Copy)]
pub(super) struct RealFs;

impl StoreFile for File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        storage_meter::read(|| FileExt::read_at(self, buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        storage_meter::count_write(buf.len());
        FileExt::write_at(self, buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        let start = std::time::Instant::now();
        let result = self.sync_data();
        quorate_system::metrics::FSYNC_SECONDS.observe(start.elapsed().as_secs_f64());
        result
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

impl FileSystem for RealFs {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn StoreFile>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(path)?;
        inherit_owner(path)?;
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn StoreFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(write).open(path)?))
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
            Err(e) => Err(e),
            Ok(()) => inherit_owner(path),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
        let mut names: Vec<_> = entries.iter().flat_map(|e| e.file_name().into_string()).collect();
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, to: &Path, at: &Path) -> io::Result<()> {
        match symlink(to, at) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}
