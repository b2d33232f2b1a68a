//! Copies that were put away, and that go when there is no room for one that comes.
//!
//! They are kept for people who want to look back. But a shard whose copy finds no room has one server less to
//! rely on, for as long as nobody clears the disk.
//!
//! The last that was put away of a shard may be all that there is of it. So it goes only for a copy of that very
//! shard, beside the one in its place, or if the shard was gone from here when it was put away. What the directory
//! held as another node never goes, nor what is just being put away.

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

/// In the directory of a copy: what its shard is called in the backups. Whatever else it holds fits none.
const NAME: &str = "name";
/// In the directory of a copy: it was put away because the shard is gone from here.
pub(super) const GONE: &str = "gone";

/// Whoever makes room is alone: two would count on the same copies. Holds when copies were last removed in vain.
static MAKES_ROOM: Mutex<Option<Instant>> = Mutex::new(None);

/// For so long no more copies are removed after that: the next ones would go for nothing as well.
const IN_VAIN: Duration = Duration::from_secs(600);

/// Where the file system sets no room aside for a file, it is looked for after so many bytes.
const PART: u64 = 16 * 1024 * 1024;

/// One that may go.
pub(super) struct Spare {
    path: PathBuf,
    bytes: u64,
}

/// What a shard is called in the backups.
pub(super) fn backup_name((database, shard): &(String, String)) -> String {
    format!("{}/{}", safe(database), safe(shard))
}

/// Says in the directory of a live copy what its shard is called.
pub(super) fn note_name(copy: &Path, name: &(String, String)) {
    let (path, name) = (copy.join(NAME), backup_name(name));
    if std::fs::read_to_string(&path).is_ok_and(|held| held == name) {
        return;
    }
    // Without it less may go.
    if let Err(error) = std::fs::write(&path, name) {
        warn!(path = %path.display(), %error, "the name of a shard cannot be noted");
    }
}

/// Says in the directory of a copy that is put away next that its shard is gone from here.
pub(super) fn note_gone(copy: &Path) {
    let path = copy.join(GONE);
    // Without it this copy may stay for longer.
    if let Err(error) = std::fs::write(&path, "") {
        warn!(path = %path.display(), %error, "it cannot be noted that a shard is gone");
    }
}

impl Files {
    /// Makes sure that the file system of `dir` has room for `bytes` more of this shard. If it has not, copies that
    /// were put away are removed, one after the other: the oldest first, and those of this shard before others.
    /// None is removed in vain.
    ///
    /// # Errors
    /// [`Fault::Full`], with what is missing. [`Fault::Io`]: something cannot be read or removed.
    pub(super) fn make_room(&self, log: LogId, dir: &Path, bytes: u64) -> Result<(), Fault> {
        make_room(&self.data, self.name_in_place(log)?.as_deref(), dir, bytes)
    }

    /// As [`copy`], for this shard.
    ///
    /// # Errors
    /// See there.
    pub(super) fn copy_file(&self, log: LogId, from: &Path, to: &Path) -> Result<(), Fault> {
        copy(&self.data, self.name_in_place(log)?.as_deref(), from, to)
    }

    /// As [`Files::make_room`], for a copy of the file `of`. That it is not there, whoever copies it finds out.
    ///
    /// # Errors
    /// See there.
    pub(super) fn make_room_for(&self, log: LogId, dir: &Path, of: &Path) -> Result<(), Fault> {
        self.make_room(log, dir, of.metadata().map_or(0, |held| held.len()))
    }

    /// Whether there is room in the data directory, or [`Files::make_room`] would make it.
    ///
    /// # Errors
    /// See there.
    pub(super) fn could_make_room(&self, bytes: u64) -> Result<(), Fault> {
        // They may have a disk of their own.
        let shards = self.shards();
        let to = if exists(&shards)? { &shards } else { &self.data };
        let missing = room::missing(to, bytes)?;
        match missing > 0 && total(&spare(&self.data, None, to)?) < missing {
            true => room::check(to, bytes),
            false => Ok(()),
        }
    }

    /// Removes copies that were put away, the oldest first, while the logs have not the room that is left to them.
    /// Those of dropped databases add up, on all servers alike, and a node that cannot write its log stops.
    ///
    /// # Errors
    /// [`Fault::Io`]: something cannot be read or removed.
    pub(crate) fn leave_room(&self) -> Result<(), Fault> {
        let data = &self.data;
        if room::missing(data, 0)? == 0 {
            return Ok(());
        }
        let mut alone = alone();
        if room::missing(data, 0)? == 0 {
            return Ok(());
        }
        let why = "the disk was almost full, and the logs need room";
        remove(&mut alone, spare(data, None, data)?, (data, 0), why)
    }

    /// What a shard is called in the backups, if one of its copies lies in its place.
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

/// As [`Files::make_room`], for the shard that is called `own` in the backups and has a copy in its place.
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
        remove(in_vain, spare, (dir, bytes), "there was no room for a new one")?;
    }
    room::check(dir, bytes)
}

/// Copies the file `from` into the new file `to`, with [`make_room`] for it. A large one takes minutes, in which others write
/// to the same disk: so it has its room from the beginning, if the file system can do that. It is not made durable.
///
/// # Errors
/// See there; one of them cannot be read or written, or `to` exists.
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
    // The other may be shorter by now.
    target.set_len(copied).map_err(unwritten)
}

/// Removes one after the other until there is room for so many bytes in a directory.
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
    // The system may take a while to count what is free: it is not asked again in between.
    for Spare { path, bytes } in spare {
        if freed >= missing {
            break;
        }
        remove_dir(&path)?;
        freed += bytes;
        #[cfg(test)]
        room::FREE.set(room::FREE.get().map(|free| free + bytes));
        warn!(path = %path.display(), bytes, "an old copy is removed: {why}");
    }
    // Others may have taken some of it meanwhile.
    if freed > 0 && !room::comes(dir, bytes, missing.saturating_sub(freed / 2))? {
        *in_vain = Some(Instant::now());
        let minutes = IN_VAIN.as_secs() / 60;
        warn!(
            "the old copies that were removed have freed no room: a program has them open, or a snapshot of \
             the disk holds them. No other is removed for {minutes} minutes"
        );
    }
    Ok(())
}

fn total(spare: &[Spare]) -> u64 {
    spare.iter().map(|one| one.bytes).sum()
}

/// What may go for a copy of the shard `own` in `dir`, in the order in which it goes.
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
                // On another disk its room is of no use.
                Ok(_) => {}
                // Whoever puts a copy away removes older ones.
                Err(_) if !exists(path)? => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    found.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    Ok(found.into_iter().map(|(.., spare)| spare).collect())
}

/// Whether a name begins with a time as `utc` writes it: what else lies there is somebody's own.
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

/// How much comes back with the directory of a copy. A file that has another name stays.
fn bytes_in(dir: &Path) -> Result<u64, Fault> {
    let mut bytes = 0;
    for path in list(dir)? {
        match path.symlink_metadata() {
            Ok(held) if held.nlink() == 1 => bytes += held.len(),
            Ok(_) => {}
            // Somebody is removing it.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_fault(&path, &error)),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
