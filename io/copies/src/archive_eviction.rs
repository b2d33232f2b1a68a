//! Evicts archived copies when there is not enough disk space for a new copy.
//!
//! Archives are kept only for operators to inspect. A shard whose new copy does not fit has reduced
//! redundancy until space is freed, which matters more.
//!
//! A shard's newest archive may be its only remaining data. It is evicted only to make space for
//! the same shard while that has a live copy, or if the shard had been removed from this server.
//! The files of previous node identities and unfinished archives are never evicted.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use quorate_engine::Fault;
use quorate_raft::ids::LogId;
use tracing::warn;

use super::backup::{is_unfinished, sanitize, shard_of};
use super::permanent_archive::is_permanent;
use super::{CopyFiles, FILE, disk_space, exists, list, name_of, remove_dir};
use quorate_sqlite::io_fault;
use quorate_system::lock;

/// A file in a copy's directory that holds the shard's name in the backup directory.
const NAME_FILE: &str = "name";
/// A marker file in a copy's directory: it was archived because the shard was removed from this
/// server.
pub(super) const REMOVED_MARKER: &str = "gone";

/// Serializes evictions, so that two do not count on the same archives.
static EVICTION_LOCK: Mutex<Option<Suspension>> = Mutex::new(None);

/// The longest that a [`Suspension`] lasts.
const SUSPENSION_MAX: Duration = Duration::from_secs(600);

/// How long an eviction waits for the space of the deleted files to become free.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });
/// How often the free space is measured during that wait.
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes copied between free space checks if preallocation is unsupported.
const COPY_STEP_BYTES: u64 = 16 * 1024 * 1024;

/// An archive that may be evicted.
pub(super) struct EvictableArchive {
    path: PathBuf,
    bytes: u64,
}

/// A pause after an eviction that freed no space. If a file system snapshot holds the archives,
/// further evictions would delete them all for nothing. If a process only had them open, their space
/// appears later, and that ends the pause.
struct Suspension {
    since: Instant,
    dir: PathBuf,
    /// The free space of `dir` from which the eviction counts as having worked.
    expected_free_bytes: u64,
}

impl Suspension {
    fn has_space_appeared(&self) -> bool {
        disk_space::measure(&self.dir).is_ok_and(|disk| disk.free_bytes >= self.expected_free_bytes)
    }

    fn is_over(&self) -> bool {
        self.since.elapsed() >= SUSPENSION_MAX || self.has_space_appeared()
    }

    /// Waits for the space, because some file systems free deleted files in the background. Returns
    /// whether it has appeared.
    fn await_space(&self) -> bool {
        while !self.has_space_appeared() {
            if self.since.elapsed() >= FREE_SPACE_TIMEOUT {
                return false;
            }
            thread::sleep(FREE_SPACE_POLL_INTERVAL);
        }
        true
    }
}

/// Ends a suspension of evictions that is over. Call it periodically: by the time of the next
/// eviction, other writers may have used up the space that appeared. Does not wait for an eviction.
pub fn resume_eviction_if_due() {
    if let Ok(mut suspension) = EVICTION_LOCK.try_lock() {
        suspension.take_if(|suspension| suspension.is_over());
    }
}

/// A shard's name in the backup directory.
pub(super) fn backup_name((database, shard): &(String, String)) -> String {
    format!("{}/{}", sanitize(database), sanitize(shard))
}

/// Records the shard's name in the directory of its live copy.
pub(super) fn write_shard_name(copy: &Path, name: &(String, String)) {
    let (path, name) = (copy.join(NAME_FILE), backup_name(name));
    if std::fs::read_to_string(&path).is_ok_and(|existing| existing == name) {
        return;
    }
    // A failure only means that fewer archives can be evicted.
    if let Err(error) = std::fs::write(&path, name) {
        warn!(path = %path.display(), %error, "cannot write the shard name file");
    }
}

/// Marks a copy that is about to be archived as belonging to a removed shard.
pub(super) fn mark_removed(copy: &Path) {
    let path = copy.join(REMOVED_MARKER);
    // A failure only means that this archive may be kept longer.
    if let Err(error) = std::fs::write(&path, "") {
        warn!(path = %path.display(), %error, "cannot write the marker file for a removed shard");
    }
}

impl CopyFiles {
    /// Ensures that the file system of `dir` has space for `bytes` more of this shard, evicting
    /// archives if necessary: this shard's first, then the oldest. Evicts nothing unless that would
    /// free enough.
    ///
    /// # Errors
    /// [`Fault::Full`] with the shortfall, or [`Fault::Io`] if a file cannot be read or removed.
    pub(super) fn ensure_space(&self, log: LogId, dir: &Path, bytes: u64) -> Result<(), Fault> {
        ensure_space(&self.data, self.live_backup_name(log)?.as_deref(), dir, bytes)
    }

    /// Calls [`copy`] for this shard.
    ///
    /// # Errors
    /// As for [`copy`].
    pub(super) fn copy_file(&self, log: LogId, from: &Path, to: &Path) -> Result<(), Fault> {
        copy(&self.data, self.live_backup_name(log)?.as_deref(), from, to)
    }

    /// Like [`CopyFiles::ensure_space`], for a duplicate of the file `from`. A missing file counts
    /// as empty.
    pub(super) fn ensure_space_for(
        &self,
        log: LogId,
        dir: &Path,
        from: &Path,
    ) -> Result<(), Fault> {
        self.ensure_space(log, dir, from.metadata().map_or(0, |metadata| metadata.len()))
    }

    /// Checks that `bytes` fit in the data directory, or would fit after eviction. Evicts nothing.
    ///
    /// # Errors
    /// As for [`CopyFiles::ensure_space`].
    pub(super) fn check_space_after_eviction(&self, bytes: u64) -> Result<(), Fault> {
        // The shards directory may be on a separate disk.
        let shards = self.shards();
        let to = if exists(&shards)? { &shards } else { &self.data };
        let missing = disk_space::missing(to, bytes)?;
        match missing > 0 && total(&evictable_archives(&self.data, None, to)?) < missing {
            true => disk_space::check(to, bytes),
            false => Ok(()),
        }
    }

    /// Evicts the oldest archives until the logs' disk space reserve is restored. Archives of
    /// dropped databases accumulate on all servers alike, and a node that cannot write its log
    /// stops.
    pub fn reserve_log_space(&self) {
        self.evict_archives(0);
    }

    /// Evicts the oldest archives until the disk has `spare_bytes` beyond the logs' reserve.
    pub fn evict_archives(&self, spare_bytes: u64) {
        if let Err(fault) = self.try_evict_archives(spare_bytes) {
            warn!(%fault, "cannot evict archived copies to free disk space for the logs");
        }
    }

    fn try_evict_archives(&self, spare_bytes: u64) -> Result<(), Fault> {
        let data = &self.data;
        if disk_space::missing(data, spare_bytes)? == 0 {
            return Ok(());
        }
        let mut guard = lock_eviction();
        if disk_space::missing(data, spare_bytes)? == 0 {
            return Ok(());
        }
        let reason = "the disk is almost full and the logs need space";
        evict(&mut guard, evictable_archives(data, None, data)?, (data, spare_bytes), reason)
    }

    /// The shard's name in the backup directory, if it has a copy in the shards directory.
    fn live_backup_name(&self, log: LogId) -> Result<Option<String>, Fault> {
        for path in list(&self.shard(log))? {
            if name_of(&path).parse::<u64>().is_ok()
                && exists(&path.join(FILE))?
                && let Ok(name) = std::fs::read_to_string(path.join(NAME_FILE))
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

/// Like [`CopyFiles::ensure_space`], for the shard with a live copy whose backup name is `shard_name`.
pub(super) fn ensure_space(
    data: &Path,
    shard_name: Option<&str>,
    dir: &Path,
    bytes: u64,
) -> Result<(), Fault> {
    if disk_space::missing(dir, bytes)? == 0 {
        return Ok(());
    }
    ensure_space_locked(&mut lock_eviction(), (data, shard_name), dir, bytes)
}

fn lock_eviction() -> MutexGuard<'static, Option<Suspension>> {
    lock(&EVICTION_LOCK)
}

fn ensure_space_locked(
    suspension: &mut Option<Suspension>,
    (data, shard_name): (&Path, Option<&str>),
    dir: &Path,
    bytes: u64,
) -> Result<(), Fault> {
    let missing = disk_space::missing(dir, bytes)?;
    if missing == 0 {
        return Ok(());
    }
    let archives = evictable_archives(data, shard_name, dir)?;
    if total(&archives) >= missing {
        evict(suspension, archives, (dir, bytes), "not enough disk space for a new copy")?;
    }
    disk_space::check(dir, bytes)
}

/// Copies `from` to the new file `to`, evicting archives as in [`ensure_space`]. The space is
/// preallocated if possible, because other writers share the disk during a long copy. Does not sync
/// the file.
///
/// # Errors
/// As for [`ensure_space`]; or a read or write failed, or `to` exists.
pub(super) fn copy(
    data: &Path,
    shard_name: Option<&str>,
    from: &Path,
    to: &Path,
) -> Result<(), Fault> {
    let read_fault = |error| io_fault(from, &error);
    let write_fault = |error| io_fault(to, &error);
    let dir = to.parent().unwrap_or(to);
    let mut source = File::open(from).map_err(read_fault)?;
    let bytes = source.metadata().map_err(read_fault)?.len();
    let mut target = File::create_new(to).map_err(write_fault)?;
    let preallocated = {
        let mut guard = lock_eviction();
        ensure_space_locked(&mut guard, (data, shard_name), dir, bytes)?;
        disk_space::preallocate(&target, bytes).map_err(write_fault)?
    };
    let mut copied = 0;
    loop {
        if !preallocated {
            disk_space::check(dir, bytes.saturating_sub(copied).min(COPY_STEP_BYTES))?;
        }
        match std::io::copy(&mut source.by_ref().take(COPY_STEP_BYTES), &mut target)
            .map_err(write_fault)?
        {
            0 => break,
            part => copied += part,
        }
    }
    // The source may have shrunk since the space was preallocated.
    target.set_len(copied).map_err(write_fault)
}

/// Deletes archives in order until `dir` has space for `bytes`.
fn evict(
    suspension: &mut Option<Suspension>,
    archives: Vec<EvictableArchive>,
    (dir, bytes): (&Path, u64),
    reason: &str,
) -> Result<(), Fault> {
    suspension.take_if(|suspension| suspension.is_over());
    if suspension.is_some() {
        return Ok(());
    }
    let free_bytes = disk_space::measure(dir)?.free_bytes;
    let missing = disk_space::missing(dir, bytes)?;
    let mut freed = 0;
    // Track the freed bytes here, since the file system may be slow to report them.
    for EvictableArchive { path, bytes } in archives {
        if freed >= missing {
            break;
        }
        remove_dir(&path)?;
        freed += bytes;
        #[cfg(test)]
        disk_space::FREE.set(disk_space::FREE.get().map(|free| free + bytes));
        warn!(path = %path.display(), bytes, reason, "evicted an archived copy");
    }
    // Expect only half of the freed space, since other writers may have used some.
    let expected_free_bytes = free_bytes + missing.min(freed / 2);
    let pause = Suspension { since: Instant::now(), dir: dir.to_owned(), expected_free_bytes };
    if freed > 0 && !pause.await_space() {
        *suspension = Some(pause);
        let minutes = SUSPENSION_MAX.as_secs() / 60;
        warn!(
            "evicting archived copies freed no disk space (a process has them open, or a file \
             system snapshot holds them); eviction is suspended until the space appears, for at \
             most {minutes} minutes"
        );
    }
    Ok(())
}

fn total(archives: &[EvictableArchive]) -> u64 {
    archives.iter().map(|archive| archive.bytes).sum()
}

/// The archives that may be evicted for a copy of shard `shard_name` in `dir`, in eviction order.
pub(super) fn evictable_archives(
    data: &Path,
    shard_name: Option<&str>,
    dir: &Path,
) -> Result<Vec<EvictableArchive>, Fault> {
    let disk = device(dir)?;
    let mut candidates = Vec::new();
    for database in list(&data.join("backup").join("databases"))? {
        if !database.is_dir() {
            continue;
        }
        let mut complete = list(&database)?;
        complete.retain(|path| is_dated(name_of(path)) && !is_unfinished(path) && path.is_dir());
        complete.retain(|path| !is_permanent(path));
        for (i, path) in complete.iter().enumerate() {
            let Some(shard) = shard_of(name_of(path)) else { continue };
            let same_shard = shard_name == Some(&*format!("{}/{shard}", name_of(&database)));
            // Names sort by time.
            let is_newest = !complete[i + 1..].iter().any(|p| shard_of(name_of(p)) == Some(shard));
            let evictable = !is_newest || same_shard || exists(&path.join(REMOVED_MARKER))?;
            if !evictable {
                continue;
            }
            match device(path) {
                Ok(dev) if dev == disk => {
                    let entry = EvictableArchive { path: path.clone(), bytes: bytes_in(path)? };
                    candidates.push((!same_shard, name_of(path).to_owned(), entry));
                }
                // An archive on another disk would not free useful space.
                Ok(_) => {}
                // A concurrent archiving has pruned it.
                Err(_) if !exists(path)? => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    candidates.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    Ok(candidates.into_iter().map(|(.., archive)| archive).collect())
}

/// Whether a name starts with a timestamp in the format of `utc`. Other entries belong to the
/// operator.
fn is_dated(name: &str) -> bool {
    let time = name.split_once('-').map_or("", |(time, _)| time).as_bytes();
    // The format is `YYYYMMDDTHHMMSSZ`: 16 bytes, with the two letters at offsets 8 and 15.
    let fits = |(i, byte): (usize, &u8)| match i {
        8 => *byte == b'T',
        15 => *byte == b'Z',
        _ => byte.is_ascii_digit(),
    };
    time.len() == 16 && time.iter().enumerate().all(fits)
}

fn device(path: &Path) -> Result<u64, Fault> {
    path.metadata().map(|metadata| metadata.dev()).map_err(|error| io_fault(path, &error))
}

/// The bytes that deleting a directory would free. Files with other hard links do not count.
fn bytes_in(dir: &Path) -> Result<u64, Fault> {
    let mut bytes = 0;
    for path in list(dir)? {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.nlink() == 1 => bytes += metadata.len(),
            Ok(_) => {}
            // It is being deleted concurrently.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_fault(&path, &error)),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
