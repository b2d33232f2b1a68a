//! Creates, transfers and archives the files of shard copies, without deciding when.
//!
//! ```text
//! <data>/shards/<log>/<generation>/copy.sqlite   a copy; the log store records the live one
//!                     <generation>/name          the shard's name in the backup directory
//!                     incoming/copy.sqlite       a partly received copy; survives restarts
//!                     outgoing-<n>/copy.sqlite   a snapshot being served; removed on startup
//!                     upload-<n>/copy.sqlite     an uploaded restore file; removed on startup
//!                     staging-<stage>/           a partly staged file; removed on startup
//!                     staged-<stage>/copy.sqlite a staged file awaiting its restore entry
//! <data>/backup/databases/<database>/<time>-<shard>-<generation>/
//!                                                an archived copy; evicted if space runs out
//! <data>/backup/clusters/<time>-<node>/          the files of a previous node identity
//! ```
//!
//! A copy's path is durable before anything refers to it. The file is synced, then its directory,
//! then the directory is renamed to its generation and the parent is synced. Only then does the
//! caller write the log record, and the old copy is archived only once that record is durable.
#![forbid(unsafe_code)]

mod archive_eviction;
mod backup;
mod import;
mod incoming;
mod outgoing;
mod permanent_archive;
mod source;
mod staged;
#[cfg(test)]
mod tests;

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use quorate_capacity::space::DiskSpace;
use quorate_engine::Fault;
use quorate_raft::ids::{Generation, LogId};

pub use archive_eviction::resume_eviction_if_due;
pub use backup::{BACKUPS_MAX, archive_copy};
pub use import::PreviousNodeCache;
pub use incoming::IncomingFile;
pub use outgoing::OutgoingFile;
pub use permanent_archive::Archive;
pub use source::{EvictionPolicy, SnapshotSource};
pub use staged::{UPLOAD_BYTES_MAX, UploadFile};

use quorate_sqlite::{SqliteEngine, disk_space, fault_path, io_fault};

/// The name of the database file in a copy's directory.
const FILE: &str = "copy.sqlite";
const INCOMING: &str = "incoming";
const OUTGOING: &str = "outgoing-";

/// Access to the files of all copies in a data directory.
#[derive(Clone, Debug)]
pub struct CopyFiles {
    data: PathBuf,
}

impl CopyFiles {
    /// Uses the data directory `data`.
    #[must_use]
    pub fn new(data: &Path) -> Self {
        Self { data: data.to_owned() }
    }

    /// The directory that holds all copies.
    pub fn shards(&self) -> PathBuf {
        self.data.join("shards")
    }

    /// Measures the disk of the node's logs. `None` if that fails.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        disk_space::of_logs(&self.data)
    }

    /// The directory of a shard.
    #[must_use]
    pub fn shard(&self, log: LogId) -> PathBuf {
        self.shards().join(log.0.to_string())
    }

    /// The database file of one copy of a shard.
    #[must_use]
    pub fn copy(&self, log: LogId, generation: Generation) -> PathBuf {
        self.shard(log).join(generation.to_string()).join(FILE)
    }

    /// Creates an empty copy and syncs its whole path. Any existing files are replaced: they are
    /// incomplete, or the generation would have been recorded.
    ///
    /// # Errors
    /// The copy cannot be written.
    pub fn create(&self, log: LogId, generation: Generation) -> Result<SqliteEngine, Fault> {
        let path = self.copy(log, generation);
        let dir = self.shard(log).join(generation.to_string());
        fresh_dir(&dir)?;
        let engine = SqliteEngine::create(&path)?;
        self.sync_shard_path(log)?;
        Ok(engine)
    }

    /// Syncs the shard's directory and its ancestors within the data directory.
    fn sync_shard_path(&self, log: LogId) -> Result<(), Fault> {
        [&self.shard(log), &self.shards(), &self.data].into_iter().try_for_each(|dir| sync(dir))
    }

    /// Opens the live copy.
    ///
    /// # Errors
    /// [`Fault::Missing`] if it does not exist, or another fault if it is unreadable or corrupt.
    pub fn open(&self, log: LogId, generation: Generation) -> Result<SqliteEngine, Fault> {
        SqliteEngine::open(&self.existing_copy(log, generation)?)
    }

    /// The path of a copy that is expected to exist.
    pub fn existing_copy(&self, log: LogId, generation: Generation) -> Result<PathBuf, Fault> {
        let path = self.copy(log, generation);
        if exists(&path)? { Ok(path) } else { Err(Fault::Missing(fault_path(&path).to_string())) }
    }

    /// Removes the temporary files of a previous run, such as outgoing snapshots and uploads.
    ///
    /// # Errors
    /// A directory cannot be listed or removed.
    pub fn remove_temporary_files(&self) -> Result<(), Fault> {
        // A dedicated disk may contain other directories, such as `lost+found`.
        let is_shard = |path: &PathBuf| name_of(path).parse::<u64>().is_ok();
        for shard in list(&self.shards())?.into_iter().filter(is_shard) {
            for path in list(&shard)? {
                let temporary = [OUTGOING, staged::UPLOAD, staged::STAGING, staged::PLACING];
                if temporary.iter().any(|prefix| name_of(&path).starts_with(prefix)) {
                    remove_dir(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes all files of a shard that has moved away.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn discard(&self, log: LogId) -> Result<(), Fault> {
        remove_dir(&self.shard(log))
    }

    /// Archives all of a shard's generations except `live` under `name` (database and shard), and
    /// deletes any partly received copy unless `receiving`. If `live` is `None`, the shard's
    /// directory is removed.
    ///
    /// # Errors
    /// A directory cannot be moved. It stays in place.
    pub fn archive_old_generations(
        &self,
        log: LogId,
        live: Option<Generation>,
        receiving: bool,
        name: &(String, String),
    ) -> Result<(), Fault> {
        let shard = self.shard(log);
        for path in list(&shard)? {
            match name_of(&path).parse::<u64>() {
                Ok(generation) if Some(Generation(generation)) == live => {}
                Ok(generation) => {
                    if live.is_none() {
                        archive_eviction::mark_removed(&path);
                    }
                    archive_copy(&self.data, &path, name, Generation(generation))?;
                }
                Err(_) if name_of(&path) == INCOMING && !receiving => remove_dir(&path)?,
                Err(_) => {}
            }
        }
        if let Some(live) = live {
            archive_eviction::write_shard_name(&shard.join(live.to_string()), name);
        } else if exists(&self.shards())? {
            remove_dir(&shard)?;
            // The log is deleted next, so a directory that reappeared after a power loss would be
            // orphaned.
            sync(&self.shards())?;
        }
        Ok(())
    }
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The sorted entries of a directory. Empty if it does not exist.
fn list(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(io_fault(dir, &error)),
    };
    let paths: Result<Vec<PathBuf>, _> = entries.map(|entry| entry.map(|e| e.path())).collect();
    let mut paths = paths.map_err(|error| io_fault(dir, &error))?;
    paths.sort();
    Ok(paths)
}

fn exists(path: &Path) -> Result<bool, Fault> {
    path.try_exists().map_err(|error| io_fault(path, &error))
}

/// Creates a directory that only the node's user can access, since the parent may be
/// world-readable.
fn make_dir(dir: &Path) -> Result<(), Fault> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| io_fault(dir, &error))
}

fn remove_dir(dir: &Path) -> Result<(), Fault> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io_fault(dir, &error)),
        _ => Ok(()),
    }
}

/// Creates an empty directory, replacing any existing one.
fn fresh_dir(dir: &Path) -> Result<(), Fault> {
    remove_dir(dir).and_then(|()| make_dir(dir))
}

/// Returns `result`, after trying to remove `dir` if it is a fault. The next attempt or the next
/// startup removes any leftovers.
fn remove_on_error<T>(dir: &Path, result: Result<T, Fault>) -> Result<T, Fault> {
    result.inspect_err(|_| _ = remove_dir(dir))
}

fn rename(from: &Path, to: &Path) -> Result<(), Fault> {
    std::fs::rename(from, to).map_err(|error| io_fault(from, &error))
}

#[cfg(test)]
thread_local! {
    /// The paths that this thread has synced. Only a power loss would show a missing sync otherwise.
    static SYNCED: std::cell::RefCell<Vec<PathBuf>> = const { std::cell::RefCell::new(Vec::new()) };
}

/// Syncs a file or directory.
fn sync(path: &Path) -> Result<(), Fault> {
    #[cfg(test)]
    SYNCED.with_borrow_mut(|synced| synced.push(path.to_owned()));
    File::open(path).and_then(|file| file.sync_all()).map_err(|error| io_fault(path, &error))
}
