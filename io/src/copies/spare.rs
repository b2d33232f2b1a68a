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
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_core::LogId;
use quorate_core::engine::Fault;
use tracing::warn;

use super::archive::is_permanent;
use super::backup::{is_unfinished, safe, shard_of};
use super::{FILE, Files, exists, list, name_of, remove_dir, room};
use crate::engine::io_fault;

/// A file in a copy's directory that holds the shard's name in the backup directory.
const NAME: &str = "name";
/// A marker file in a copy's directory: it was archived because the shard was removed from this
/// server.
pub(super) const GONE: &str = "gone";

/// Serializes evictions, so that two do not count on the same archives. Holds the time of the last
/// eviction that freed no space.
static MAKES_ROOM: Mutex<Option<Instant>> = Mutex::new(None);

/// How long eviction is suspended after it freed no space, since further evictions would not
/// either.
const IN_VAIN: Duration = Duration::from_secs(600);

/// Bytes copied between free space checks if preallocation is unsupported.
const PART: u64 = 16 * 1024 * 1024;

/// An archive that may be evicted.
pub(super) struct Spare {
    path: PathBuf,
    bytes: u64,
}

/// A shard's name in the backup directory.
pub(super) fn backup_name((database, shard): &(String, String)) -> String {
    format!("{}/{}", safe(database), safe(shard))
}

/// Records the shard's name in the directory of its live copy.
pub(super) fn note_name(copy: &Path, name: &(String, String)) {
    let (path, name) = (copy.join(NAME), backup_name(name));
    if std::fs::read_to_string(&path).is_ok_and(|held| held == name) {
        return;
    }
    // A failure only means that fewer archives can be evicted.
    if let Err(error) = std::fs::write(&path, name) {
        warn!(path = %path.display(), %error, "cannot write the shard name file");
    }
}

/// Marks a copy that is about to be archived as belonging to a removed shard.
pub(super) fn note_gone(copy: &Path) {
    let path = copy.join(GONE);
    // A failure only means that this archive may be kept longer.
    if let Err(error) = std::fs::write(&path, "") {
        warn!(path = %path.display(), %error, "cannot write the marker file for a removed shard");
    }
}

impl Files {
    /// Ensures that the file system of `dir` has space for `bytes` more of this shard, evicting
    /// archives if necessary: this shard's first, then the oldest. Evicts nothing unless that would
    /// free enough.
    ///
    /// # Errors
    /// [`Fault::Full`] with the shortfall, or [`Fault::Io`] if a file cannot be read or removed.
    pub(super) fn make_room(&self, log: LogId, dir: &Path, bytes: u64) -> Result<(), Fault> {
        make_room(&self.data, self.name_in_place(log)?.as_deref(), dir, bytes)
    }

    /// Calls [`copy`] for this shard.
    ///
    /// # Errors
    /// As for [`copy`].
    pub(super) fn copy_file(&self, log: LogId, from: &Path, to: &Path) -> Result<(), Fault> {
        copy(&self.data, self.name_in_place(log)?.as_deref(), from, to)
    }

    /// Like [`Files::make_room`], for a duplicate of the file `of`. A missing file counts as empty.
    ///
    /// # Errors
    /// As for [`Files::make_room`].
    pub(super) fn make_room_for(&self, log: LogId, dir: &Path, of: &Path) -> Result<(), Fault> {
        self.make_room(log, dir, of.metadata().map_or(0, |held| held.len()))
    }

    /// Checks that `bytes` fit in the data directory, or would fit after eviction. Evicts nothing.
    ///
    /// # Errors
    /// As for [`Files::make_room`].
    pub(super) fn could_make_room(&self, bytes: u64) -> Result<(), Fault> {
        // The shards directory may be on a separate disk.
        let shards = self.shards();
        let to = if exists(&shards)? { &shards } else { &self.data };
        let missing = room::missing(to, bytes)?;
        match missing > 0 && total(&spare(&self.data, None, to)?) < missing {
            true => room::check(to, bytes),
            false => Ok(()),
        }
    }

    /// Evicts the oldest archives until the logs' disk space reserve is restored. Archives of
    /// dropped databases accumulate on all servers alike, and a node that cannot write its log
    /// stops.
    ///
    /// # Errors
    /// [`Fault::Io`] if a file cannot be read or removed.
    pub(crate) fn leave_room(&self) -> Result<(), Fault> {
        let data = &self.data;
        if room::missing(data, 0)? == 0 {
            return Ok(());
        }
        let mut alone = alone();
        if room::missing(data, 0)? == 0 {
            return Ok(());
        }
        let why = "the disk is almost full and the logs need space";
        remove(&mut alone, spare(data, None, data)?, (data, 0), why)
    }

    /// The shard's name in the backup directory, if it has a copy in the shards directory.
    fn name_in_place(&self, log: LogId) -> Result<Option<String>, Fault> {
        for path in list(&self.shard(log))? {
            if name_of(&path).parse::<u64>().is_ok()
                && exists(&path.join(FILE))?
                && let Ok(name) = std::fs::read_to_string(path.join(NAME))
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

/// Like [`Files::make_room`], for the shard with a live copy whose backup name is `own`.
pub(super) fn make_room(
    data: &Path,
    own: Option<&str>,
    dir: &Path,
    bytes: u64,
) -> Result<(), Fault> {
    if room::missing(dir, bytes)? == 0 {
        return Ok(());
    }
    make_room_alone(&mut alone(), (data, own), dir, bytes)
}

fn alone() -> MutexGuard<'static, Option<Instant>> {
    MAKES_ROOM.lock().unwrap_or_else(PoisonError::into_inner)
}

fn make_room_alone(
    in_vain: &mut Option<Instant>,
    (data, own): (&Path, Option<&str>),
    dir: &Path,
    bytes: u64,
) -> Result<(), Fault> {
    let missing = room::missing(dir, bytes)?;
    if missing == 0 {
        return Ok(());
    }
    let spare = spare(data, own, dir)?;
    if total(&spare) >= missing {
        remove(in_vain, spare, (dir, bytes), "not enough disk space for a new copy")?;
    }
    room::check(dir, bytes)
}

/// Copies `from` to the new file `to`, evicting archives as in [`make_room`]. The space is
/// preallocated if possible, because other writers share the disk during a long copy. Does not sync
/// the file.
///
/// # Errors
/// As for [`make_room`]; or a read or write failed, or `to` exists.
pub(super) fn copy(data: &Path, own: Option<&str>, from: &Path, to: &Path) -> Result<(), Fault> {
    let unread = |error| io_fault(from, &error);
    let unwritten = |error| io_fault(to, &error);
    let dir = to.parent().unwrap_or(to);
    let mut source = File::open(from).map_err(unread)?;
    let bytes = source.metadata().map_err(unread)?.len();
    let mut target = File::create_new(to).map_err(unwritten)?;
    let has_room = {
        let mut alone = alone();
        make_room_alone(&mut alone, (data, own), dir, bytes)?;
        room::set_aside(&target, bytes).map_err(unwritten)?
    };
    let mut copied = 0;
    loop {
        if !has_room {
            room::check(dir, bytes.saturating_sub(copied).min(PART))?;
        }
        match std::io::copy(&mut source.by_ref().take(PART), &mut target).map_err(unwritten)? {
            0 => break,
            part => copied += part,
        }
    }
    // The source may have shrunk since the space was preallocated.
    target.set_len(copied).map_err(unwritten)
}

/// Deletes archives in order until `dir` has space for `bytes`.
fn remove(
    in_vain: &mut Option<Instant>,
    spare: Vec<Spare>,
    (dir, bytes): (&Path, u64),
    why: &str,
) -> Result<(), Fault> {
    if in_vain.is_some_and(|at| at.elapsed() < IN_VAIN) {
        return Ok(());
    }
    let missing = room::missing(dir, bytes)?;
    let mut freed = 0;
    // Track the freed bytes here, since the file system may be slow to report them.
    for Spare { path, bytes } in spare {
        if freed >= missing {
            break;
        }
        remove_dir(&path)?;
        freed += bytes;
        #[cfg(test)]
        room::FREE.set(room::FREE.get().map(|free| free + bytes));
        warn!(path = %path.display(), bytes, reason = why, "evicted an archived copy");
    }
    // Expect only half of the freed space, since other writers may have used some.
    if freed > 0 && !room::comes(dir, bytes, missing.saturating_sub(freed / 2))? {
        *in_vain = Some(Instant::now());
        let minutes = IN_VAIN.as_secs() / 60;
        warn!(
            "evicting archived copies freed no disk space (a process has them open, or a file \
             system snapshot holds them); eviction is suspended for {minutes} minutes"
        );
    }
    Ok(())
}

fn total(spare: &[Spare]) -> u64 {
    spare.iter().map(|one| one.bytes).sum()
}

/// The archives that may be evicted for a copy of shard `own` in `dir`, in eviction order.
pub(super) fn spare(data: &Path, own: Option<&str>, dir: &Path) -> Result<Vec<Spare>, Fault> {
    let disk = device(dir)?;
    let mut found = Vec::new();
    for database in list(&data.join("backup").join("databases"))? {
        if !database.is_dir() {
            continue;
        }
        let mut whole = list(&database)?;
        whole.retain(|path| is_dated(name_of(path)) && !is_unfinished(path) && path.is_dir());
        whole.retain(|path| !is_permanent(path));
        for (at, path) in whole.iter().enumerate() {
            let Some(shard) = shard_of(name_of(path)) else { continue };
            let is_own = own == Some(&*format!("{}/{shard}", name_of(&database)));
            // Names sort by time.
            let is_last = !whole[at + 1..].iter().any(|p| shard_of(name_of(p)) == Some(shard));
            let may_go = !is_last || is_own || exists(&path.join(GONE))?;
            if !may_go {
                continue;
            }
            match device(path) {
                Ok(on) if on == disk => {
                    let one = Spare { path: path.clone(), bytes: bytes_in(path)? };
                    found.push((!is_own, name_of(path).to_owned(), one));
                }
                // An archive on another disk would not free useful space.
                Ok(_) => {}
                // A concurrent archiving has pruned it.
                Err(_) if !exists(path)? => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    found.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    Ok(found.into_iter().map(|(.., spare)| spare).collect())
}

/// Whether a name starts with a timestamp in the format of `utc`. Other entries belong to the
/// operator.
fn is_dated(name: &str) -> bool {
    let time = name.split_once('-').map_or("", |(time, _)| time).as_bytes();
    let fits = |(at, byte): (usize, &u8)| match at {
        8 => *byte == b'T',
        15 => *byte == b'Z',
        _ => byte.is_ascii_digit(),
    };
    time.len() == 16 && time.iter().enumerate().all(fits)
}

fn device(path: &Path) -> Result<u64, Fault> {
    path.metadata().map(|held| held.dev()).map_err(|error| io_fault(path, &error))
}

/// The bytes that deleting a directory would free. Files with other hard links do not count.
fn bytes_in(dir: &Path) -> Result<u64, Fault> {
    let mut bytes = 0;
    for path in list(dir)? {
        match path.symlink_metadata() {
            Ok(held) if held.nlink() == 1 => bytes += held.len(),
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
