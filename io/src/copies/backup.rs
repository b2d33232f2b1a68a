//! Putting away what was live once.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use quorate_core::Generation;
use quorate_core::engine::Fault;

use super::archive::is_permanent;
use super::{FILE, exists, list, make_dir, name_of, remove_dir, rename, spare, sync};
use crate::engine::{io_fault, settle};
use crate::store::utc;

/// What is being copied from another file system is called so.
const UNFINISHED: &str = "unfinished";

/// So many generations of one shard are kept, the newest; the last is never removed.
pub const BACKUPS_MAX: usize = 3;

/// Under which names copies are being put away.
static BUSY: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Nobody else puts copies away under this name as long as it is held: a shard that was dropped, and the one that has come
/// under its name since, would take each other's for what is left of a crash.
struct Alone(PathBuf);

impl Alone {
    fn under(name: PathBuf) -> Result<Self, Fault> {
        let mut busy = BUSY.lock().unwrap_or_else(PoisonError::into_inner);
        match busy.insert(name.clone()) {
            true => Ok(Self(name)),
            false => {
                Err(Fault::Io(format!("another copy is being put away as {}", name.display())))
            }
        }
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        BUSY.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
    }
}

/// Moves the directory of a copy to `backup/databases/<database>/<time>-<shard>-<generation>/`, the
/// whole of it, and removes the oldest of that shard beyond [`BACKUPS_MAX`]. On another file system it
/// is copied, compared, made durable, and only then removed.
///
/// # Errors
/// It cannot be moved: it is where it was, or in both places. Another one is being put away under that name.
pub fn retire(
    data: &Path,
    dir: &Path,
    name: &(String, String),
    generation: Generation,
) -> Result<(), Fault> {
    // So that the file alone is the copy, for whoever wants it back. A broken one stays as it is.
    if matches!(settle(&dir.join(FILE)), Ok(false)) {
        return Err(Fault::Io(format!("{} is still being read", dir.display())));
    }
    let (database, shard) = name;
    let backup = data.join("backup");
    let databases = backup.join("databases");
    let of = databases.join(safe(database));
    let _alone = Alone::under(of.join(safe(shard)))?;
    make_dir(&of)?;
    for above in [&databases, &backup, &data.to_owned()] {
        sync(above)?;
    }
    let mark = format!("-{}-{generation}", safe(shard));
    let to = free_name(&of, &utc(SystemTime::now()), &mark);
    match std::fs::rename(dir, &to) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {
            remove_unfinished(&of, &safe(shard))?;
            // What cannot be put away keeps its room here.
            let own = spare::backup_name(name);
            spare::make_room(data, Some(&own), &of, length(dir)?)?;
            copy_whole(dir, &to, |from, to| spare::copy(data, Some(&own), from, to))?;
            sync(&of)?;
            remove_dir(dir)?;
        }
        Err(error) => return Err(io_fault(dir, &error)),
    }
    sync(&of)?;
    sync(dir.parent().unwrap_or(data))?;
    thin_out(&of, &safe(shard), &to)
}

fn free_name(of: &Path, time: &str, mark: &str) -> PathBuf {
    let first = of.join(format!("{time}{mark}"));
    // No name of a shard holds a dot: it is always plain whose copy it is.
    let more = (2..).map(|n| of.join(format!("{time}{mark}.{n}")));
    let mut names = std::iter::once(first).chain(more);
    names.find(|path| !path.exists()).unwrap_or_else(|| of.join(mark))
}

/// A name of the document as the name of a file: none can lead elsewhere.
pub(super) fn safe(name: &str) -> String {
    let plain = |c: char| if c.is_alphanumeric() || "_-".contains(c) { c } else { '_' };
    name.chars().take(100).map(plain).collect()
}

/// Copies a directory, file by file. What has come of it goes again if that fails.
fn copy_whole(
    from: &Path,
    to: &Path,
    copy: impl Fn(&Path, &Path) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let unfinished = to.with_extension(UNFINISHED);
    make_dir(&unfinished)?;
    let copied = copy_files(from, &unfinished, copy).and_then(|()| rename(&unfinished, to));
    if copied.is_err() {
        // The fault is what counts; what stays is removed by the next attempt.
        let _ = remove_dir(&unfinished);
    }
    copied
}

/// How long the files in a directory are together.
fn length(dir: &Path) -> Result<u64, Fault> {
    let files = list(dir)?;
    let lengths = files.iter().map(|path| path.metadata().map(|held| held.len()));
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
            return Err(Fault::Io(format!("{} was not copied as it is", path.display())));
        }
    }
    sync(unfinished)
}

pub(super) fn is_unfinished(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == UNFINISHED)
}

/// What a process that was killed has left of copies of that shard. Nobody else puts any away under its name now.
fn remove_unfinished(of: &Path, shard: &str) -> Result<(), Fault> {
    let all = list(of)?;
    let left = all.iter().filter(|path| is_unfinished(path));
    left.filter(|path| shard_of(name_of(path)) == Some(shard)).try_for_each(|path| remove_dir(path))
}

fn hash(path: &Path) -> Result<blake3::Hash, Fault> {
    let mut hasher = blake3::Hasher::new();
    let file = std::fs::File::open(path).map_err(|error| io_fault(path, &error))?;
    hasher.update_reader(file).map_err(|error| io_fault(path, &error))?;
    Ok(hasher.finalize())
}

/// Whose copy lies there, by `<time>-<shard>-<generation>`: other shards' names may begin or end the same.
pub(super) fn shard_of(name: &str) -> Option<&str> {
    let (_time, copy) = name.split_once('-')?;
    copy.rsplit_once('-').map(|(shard, _generation)| shard)
}

/// Names sort by time; that of the newest may not, if a clock was ahead once. What is not whole takes the place of
/// none that is.
fn thin_out(of: &Path, shard: &str, newest: &Path) -> Result<(), Fault> {
    let all = list(of)?;
    let whole =
        all.iter().filter(|path| !is_unfinished(path) && !is_permanent(path) && *path != newest);
    let of_shard = whole.filter(|path| shard_of(name_of(path)) == Some(shard));
    let mut kept: Vec<&PathBuf> = of_shard.collect();
    // What was dropped, perhaps by mistake, is not to go for what has come under its name since.
    let dropped = kept.iter().rposition(|path| exists(&path.join(spare::GONE)).unwrap_or(true));
    if let Some(dropped) = dropped {
        kept.remove(dropped);
    }
    for oldest in kept.iter().take((kept.len() + 1).saturating_sub(BACKUPS_MAX)) {
        remove_dir(oldest)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
