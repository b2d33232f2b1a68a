//! Writes a new file under a temporary name, so that it appears only once it is complete.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tempfile::NamedTempFile;

use crate::exit::Failure;

/// A partial file is named `FILE.`, then [`PARTIAL_RANDOM_CHARS`] random characters, then this
/// suffix.
const PARTIAL_SUFFIX: &str = ".unfinished";

const PARTIAL_RANDOM_CHARS: usize = 6;

/// A partial file that has not been modified for this long is considered abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(300);

/// Creates a unique temporary file next to `file`, which is deleted on drop. First removes partial
/// files left by killed commands.
pub(super) fn create(file: &Path) -> io::Result<NamedTempFile> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let prefix = format!("{name}.");
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_partial = entry.file_name().to_str().is_some_and(|name| {
            let random =
                name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(PARTIAL_SUFFIX));
            random.is_some_and(|random| random.len() == PARTIAL_RANDOM_CHARS)
        });
        if is_partial && is_abandoned(&entry.path()).unwrap_or(false) {
            // A leftover file only wastes disk space.
            let _ = fs::remove_file(entry.path());
        }
    }
    let partial = tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(PARTIAL_RANDOM_CHARS)
        .suffix(PARTIAL_SUFFIX)
        // As private as the data directory.
        .permissions(fs::Permissions::from_mode(0o600))
        .tempfile_in(dir)?;
    // Without file locks, only the file's age shows that it is in use.
    let _ = partial.as_file().try_lock();
    Ok(partial)
}

/// Whether a partial file is old and not locked by a running command.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    let file = fs::File::open(path)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    Ok(age > ABANDONED_AFTER && file.try_lock().is_ok())
}

/// Syncs `partial` and renames it to `file`, unless that exists.
pub(super) fn complete(partial: NamedTempFile, file: &Path) -> Result<(), Failure> {
    let synced = partial.as_file().sync_all();
    match synced.and_then(|()| Ok(partial.persist_noclobber(file)?)) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(already_exists(file)),
        Err(error) => Err(Failure::Refused(format!("cannot write {}: {error}", file.display()))),
    }
}

pub(super) fn already_exists(file: &Path) -> Failure {
    Failure::Usage(format!("{} already exists: choose another file name", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_command_removes_abandoned_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("demo.sqlite");
        let in_progress = create(&file).unwrap();
        let abandoned = dir.path().join("demo.sqlite.AbCdEf.unfinished");
        let unrelated = dir.path().join("demo.sqlite.notes.unfinished.txt");
        let young = dir.path().join("demo.sqlite.123456.unfinished");
        for path in [&abandoned, &unrelated, &young] {
            fs::write(path, "half").unwrap();
        }
        let old = std::time::SystemTime::now() - 2 * ABANDONED_AFTER;
        for path in [&abandoned, &unrelated, in_progress.path()] {
            fs::File::options().write(true).open(path).unwrap().set_modified(old).unwrap();
        }
        let next = create(&file).unwrap();
        assert!(!abandoned.exists());
        assert!(
            [&unrelated, &young, in_progress.path(), next.path()].iter().all(|path| path.exists())
        );
    }
}
