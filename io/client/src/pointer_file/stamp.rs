//! Tells a pointer file from its copies.
//!
//! A program that copies its database's file expects an independent database, and one that copies it back expects
//! the old rows. When a pointer file is first used, a *stamp* is therefore appended to it, as a comment. A copy has
//! the same stamp, but not the disk space that was reserved behind the original's end. Neither has the original once
//! something has been copied over it, even with its times and in place, whereas `touch`, `chown` and `mv` keep it.
//!
//! A stamp counts only for the text and the host for which it was made. A file that was written or edited by hand,
//! or deployed to another host, is thus never taken for a copy.

use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread::yield_now;
use std::time::{Duration, SystemTime};

const PREFIX: &str = "# Quorate tells this file from its copies by this line: ";
/// More than any pointer file takes.
const RESERVED_BYTES: u64 = 2 * super::BYTES_MAX;
/// The unit of [`Metadata::blocks`].
const BLOCK_BYTES: u64 = 512;

/// The files that this process could not stamp: their text, their path, and when they were first opened.
static UNSTAMPED: Mutex<Vec<(String, PathBuf, SystemTime)>> = Mutex::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Problem {
    #[error(
        "it is a copy of a pointer file, which holds no data and would lead to the original's database. To copy \
         the database, use VACUUM INTO, the backup API or `quorate db create --from-db`. If this file is meant \
         as a second pointer, delete its last line"
    )]
    Copy,
    #[error(
        "a copy of it was put in its place. The file holds no data, so the cluster's database has not changed; \
         use `quorate restore` for that. The next attempt to open it will succeed"
    )]
    Replaced,
}

/// Checks the file at `path`, which has just been read as `text`, and stamps it if it has no valid stamp.
pub(super) fn check(path: &Path, text: &str) -> Result<(), Problem> {
    let Ok(file) = path.metadata() else { return Ok(()) };
    if judge(path, text, &file) == Some(Ok(())) {
        return Ok(());
    }
    // Waiting could be for ever in a child of `fork`, which may have inherited the lock.
    let unstamped =
        || (0..1000).find_map(|_| UNSTAMPED.try_lock().inspect_err(|_| yield_now()).ok());
    let known = unstamped().and_then(|all| all.iter().find(|(known, ..)| known == text).cloned());
    let changed =
        Duration::new(file.ctime().cast_unsigned(), file.ctime_nsec().try_into().unwrap_or(0));
    if let Some((_, original, opened)) = &known {
        // Files get their times from a clock that lags by up to one tick of the kernel.
        let is_newer = SystemTime::UNIX_EPOCH + changed + Duration::from_millis(10) > *opened;
        let is_other = original.metadata().is_ok_and(|it| it.ino() != file.ino());
        if is_newer && is_other {
            return Err(Problem::Copy);
        }
    }
    // The permissions count for root too.
    let stamped = if file.permissions().readonly() { None } else { renew(path).ok() };
    if stamped.is_none()
        && known.is_none()
        && let Some(mut all) = unstamped()
    {
        all.push((text.to_owned(), path.to_owned(), SystemTime::now()));
    }
    stamped.unwrap_or(Ok(()))
}

/// Judges the file again while no other process is stamping it, and gives it a new stamp unless it is a copy.
fn renew(path: &Path) -> io::Result<Result<(), Problem>> {
    let (mut file, mut text) = (File::options().read(true).append(true).open(path)?, String::new());
    file.lock()?;
    file.read_to_string(&mut text)?;
    let verdict = judge(path, &text, &file.metadata()?);
    if let Some(verdict @ (Ok(()) | Err(Problem::Copy))) = verdict {
        return Ok(verdict);
    }
    let settings = split(&text).map_or(&*text, |(settings, _)| settings);
    file.set_len(settings.len() as u64)?;
    let end = if settings.ends_with('\n') { "" } else { "\n" };
    // Without a reservation, the inode still shows most copies.
    let inode = if reserve(&file) { 0 } else { file.metadata()?.ino() };
    let (content, place) = (content_hash(&[settings, end].concat()), place_hash(path));
    file.write_all(format!("{end}{PREFIX}{content} {place} {inode}\n").as_bytes())?;
    Ok(verdict.unwrap_or(Ok(())))
}

/// `None` if the file has no valid stamp.
fn judge(path: &Path, text: &str, file: &Metadata) -> Option<Result<(), Problem>> {
    let (settings, stamp) = split(text)?;
    let [content, place, inode] = Vec::from_iter(stamp.split_whitespace())[..] else { return None };
    let is_original = match inode.parse::<u64>().ok()? {
        0 => has_reservation(file),
        inode => inode == file.ino(),
    };
    (content == content_hash(settings)).then(|| match is_original {
        true => Ok(()),
        false if place == place_hash(path) => Err(Problem::Replaced),
        false => Err(Problem::Copy),
    })
}

/// The text before the stamp, and the stamp's values. A stamp is the last line.
fn split(text: &str) -> Option<(&str, &str)> {
    text.rsplit_once(PREFIX).filter(|(_, stamp)| stamp.lines().count() == 1)
}

fn has_reservation(file: &Metadata) -> bool {
    file.blocks() * BLOCK_BYTES >= RESERVED_BYTES
}

#[cfg(target_os = "linux")]
fn reserve(file: &File) -> bool {
    use rustix::fs::{FallocateFlags, fallocate};
    fallocate(file, FallocateFlags::KEEP_SIZE, 0, RESERVED_BYTES).is_ok()
        && file.metadata().is_ok_and(|it| has_reservation(&it))
}

#[cfg(not(target_os = "linux"))]
fn reserve(_: &File) -> bool {
    false
}

fn content_hash(settings: &str) -> String {
    let host = std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
    short_hash(&[&host, settings.as_bytes()].concat())
}

fn place_hash(path: &Path) -> String {
    short_hash(path.canonicalize().unwrap_or_default().as_os_str().as_bytes())
}

fn short_hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex()[..12].to_owned()
}
