//! Archives replaced or dropped copies in the backup directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use quorate_engine::Fault;
use quorate_raft::ids::Generation;

use super::permanent_archive::is_permanent;
use super::{
    FILE, archive_eviction, exists, list, make_dir, name_of, remove_dir, remove_on_error, rename,
    sync,
};
use quorate_log_store::utc_timestamp;
use quorate_sqlite::{checkpoint_all, fault_path, io_fault};
use quorate_system::lock;

/// The extension of an archive that is still being copied from another file system.
const UNFINISHED: &str = "unfinished";

/// How many of a shard's newest archived generations are kept.
pub const BACKUPS_MAX: usize = 3;

/// The database and shard names that are currently being archived.
static LOCKED_NAMES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Exclusive access to the archives of one shard name. Without it, a dropped shard and its
/// successor of the same name could mistake each other's unfinished archives for crash leftovers.
struct ArchiveLock(PathBuf);

impl ArchiveLock {
    fn acquire(name: PathBuf) -> Result<Self, Fault> {
        if !lock(&LOCKED_NAMES).insert(name.clone()) {
            let name = name.display();
            return Err(Fault::Io(format!("another copy is already being archived as {name}")));
        }
        Ok(Self(name))
    }
}

impl Drop for ArchiveLock {
    fn drop(&mut self) {
        lock(&LOCKED_NAMES).remove(&self.0);
    }
}

/// Moves a copy's directory to `backup/databases/<database>/<time>-<shard>-<generation>/`, and
/// removes the shard's oldest archives beyond [`BACKUPS_MAX`]. Across file systems the directory is
/// copied, verified and synced before the original is removed.
///
/// # Errors
/// The move failed, and the copy is in its old place or in both places; or another copy is being
/// archived under the same name.
pub fn archive_copy(
    data: &Path,
    dir: &Path,
    name: &(String, String),
    generation: Generation,
) -> Result<(), Fault> {
    // Checkpoint, so that the database file is usable on its own. A broken copy is archived as it
    // is.
    if matches!(checkpoint_all(&dir.join(FILE)), Ok(false)) {
        return Err(Fault::Io(format!("{} is still being read", fault_path(dir))));
    }
    let (database, shard) = name;
    let backup = data.join("backup");
    let databases = backup.join("databases");
    let archive_dir = databases.join(sanitize(database));
    let _lock = ArchiveLock::acquire(archive_dir.join(sanitize(shard)))?;
    make_dir(&archive_dir)?;
    for ancestor in [&databases, &backup, &data.to_owned()] {
        sync(ancestor)?;
    }
    let suffix = format!("-{}-{generation}", sanitize(shard));
    let to = unused_name(&archive_dir, &utc_timestamp(SystemTime::now()), &suffix);
    match std::fs::rename(dir, &to) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {
            remove_unfinished(&archive_dir, &sanitize(shard))?;
            // Free space in the backup directory; until the move succeeds, the copy occupies the
            // data disk.
            let shard_name = archive_eviction::backup_name(name);
            archive_eviction::ensure_space(data, Some(&shard_name), &archive_dir, dir_size(dir)?)?;
            copy_dir(dir, &to, |from, to| {
                archive_eviction::copy(data, Some(&shard_name), from, to)
            })?;
            sync(&archive_dir)?;
            remove_dir(dir)?;
        }
        Err(error) => return Err(io_fault(dir, &error)),
    }
    sync(&archive_dir)?;
    sync(dir.parent().unwrap_or(data))?;
    prune_archives(&archive_dir, &sanitize(shard), &to)
}

fn unused_name(archive_dir: &Path, time: &str, suffix: &str) -> PathBuf {
    let first = archive_dir.join(format!("{time}{suffix}"));
    // Shard names contain no dots, so the suffix keeps the name unambiguous.
    let numbered = (2..).map(|n| archive_dir.join(format!("{time}{suffix}.{n}")));
    let mut names = std::iter::once(first).chain(numbered);
    names.find(|path| !path.exists()).unwrap_or_else(|| archive_dir.join(suffix))
}

/// Sanitizes a database or shard name for use as a single path component.
pub(super) fn sanitize(name: &str) -> String {
    let plain = |c: char| if c.is_alphanumeric() || "_-".contains(c) { c } else { '_' };
    name.chars().take(100).map(plain).collect()
}

/// Copies a directory file by file, and removes the partial result on failure.
fn copy_dir(
    from: &Path,
    to: &Path,
    copy: impl Fn(&Path, &Path) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let unfinished = to.with_extension(UNFINISHED);
    make_dir(&unfinished)?;
    remove_on_error(
        &unfinished,
        copy_files(from, &unfinished, copy).and_then(|()| rename(&unfinished, to)),
    )
}

/// The total size of the files in a directory.
fn dir_size(dir: &Path) -> Result<u64, Fault> {
    let files = list(dir)?;
    let lengths = files.iter().map(|path| path.metadata().map(|metadata| metadata.len()));
    lengths.sum::<std::io::Result<u64>>().map_err(|error| io_fault(dir, &error))
}

fn copy_files(
    from: &Path,
    unfinished: &Path,
    copy: impl Fn(&Path, &Path) -> Result<(), Fault>,
) -> Result<(), Fault> {
    for path in list(from)? {
        let target = unfinished.join(name_of(&path));
        copy(&path, &target)?;
        sync(&target)?;
        if hash(&path)? != hash(&target)? {
            let path = fault_path(&path);
            let message = format!("the archived copy of {path} does not match the original");
            return Err(Fault::Io(message));
        }
    }
    sync(unfinished)
}

pub(super) fn is_unfinished(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == UNFINISHED)
}

/// Removes the shard's unfinished archives, left by a killed process. The caller holds its lock.
fn remove_unfinished(archive_dir: &Path, shard: &str) -> Result<(), Fault> {
    let all = list(archive_dir)?;
    let leftovers = all.iter().filter(|path| is_unfinished(path));
    leftovers
        .filter(|path| shard_of(name_of(path)) == Some(shard))
        .try_for_each(|path| remove_dir(path))
}

fn hash(path: &Path) -> Result<blake3::Hash, Fault> {
    let mut hasher = blake3::Hasher::new();
    let file = std::fs::File::open(path).map_err(|error| io_fault(path, &error))?;
    hasher.update_reader(file).map_err(|error| io_fault(path, &error))?;
    Ok(hasher.finalize())
}

/// Extracts the shard from `<time>-<shard>-<generation>`. Shard names may contain hyphens.
pub(super) fn shard_of(name: &str) -> Option<&str> {
    let (_time, copy) = name.split_once('-')?;
    copy.rsplit_once('-').map(|(shard, _generation)| shard)
}

/// Removes a shard's oldest archives. Names sort by time, but `newest` is always kept in case the
/// clock was once ahead. Unfinished archives do not count towards the limit.
fn prune_archives(archive_dir: &Path, shard: &str, newest: &Path) -> Result<(), Fault> {
    let all = list(archive_dir)?;
    let complete =
        all.iter().filter(|path| !is_unfinished(path) && !is_permanent(path) && *path != newest);
    let of_shard = complete.filter(|path| shard_of(name_of(path)) == Some(shard));
    let mut prunable: Vec<&PathBuf> = of_shard.collect();
    // Keep the last dropped copy: the drop may have been a mistake, and a new database of the same
    // name must not displace it.
    let is_dropped = |path: &&PathBuf| exists(&path.join(archive_eviction::REMOVED_MARKER));
    if let Some(dropped) = prunable.iter().rposition(|path| is_dropped(path).unwrap_or(true)) {
        prunable.remove(dropped);
    }
    for oldest in prunable.iter().take((prunable.len() + 1).saturating_sub(BACKUPS_MAX)) {
        remove_dir(oldest)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
