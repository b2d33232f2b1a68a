//! Checks and locks the data directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorate_log_store::DataDir;

use crate::Error;

/// Entries allowed in an uninitialized data directory. They are left by an interrupted first start,
/// a backup or a fresh file system.
const ALLOWED_ENTRIES: [&str; 17] = [
    "lock",
    "log",
    "shards",
    "backup",
    "clusters",
    "MOVING",
    "FORMAT.tmp",
    "FOLLOWS",
    "FOLLOWS.tmp",
    "node.json",
    "node.json.new",
    "ports.json",
    "ports.json.new",
    "admin.token",
    "admin.token.new",
    "lost+found",
    "tmp",
];

/// Locks the directory.
///
/// # Errors
/// [`Error::Storage`] if it is locked or unusable; [`Error::Settings`] if it contains unrelated
/// files, or if root would write to another user's directory.
pub(super) fn lock(data: &Path) -> Result<DataDir, Error> {
    refuse_other_owner(data)?;
    refuse_foreign(data)?;
    DataDir::lock(data).map_err(|error| Error::Storage(error.to_string()))
}

/// Root would create files that the owner cannot open, and would follow symlinks that the owner
/// controls. `quorate start` has switched to the owner by now, which a library must not do.
fn refuse_other_owner(data: &Path) -> Result<(), Error> {
    match data.metadata().map(|metadata| metadata.uid()) {
        Ok(owner) if owner != 0 && rustix::process::geteuid().is_root() => {
            let data = data.display();
            Err(Error::Settings(format!(
                "{data} is owned by user {owner}; run the program as that user, not as root"
            )))
        }
        _ => Ok(()),
    }
}

/// Rejects an uninitialized directory that contains unrelated files, since it was probably
/// specified by mistake.
fn refuse_foreign(data: &Path) -> Result<(), Error> {
    if quorate_log_store::is_data_dir(data) {
        return Ok(());
    }
    let Ok(entries) = fs::read_dir(data) else {
        // The directory is missing or unreadable; locking it will create it or report the error.
        return Ok(());
    };
    let foreign = entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .find(|name| !ALLOWED_ENTRIES.contains(&name.as_str()));
    match foreign {
        None => Ok(()),
        Some(name) => Err(Error::Settings(format!(
            "{} is not a Quorate data directory and is not empty (found '{name}'); use a new or \
             empty directory for --data",
            data.display()
        ))),
    }
}
