//! Checks, takes ownership of and locks the data directory.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use quorate_io::log_store;
use quorate_io::log_store::DataDir;
use rustix::process::geteuid;

use crate::exit::Failure;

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

/// If running as root on another user's directory, as with `sudo quorate start`, re-executes as
/// that user. Otherwise root would create files that the owner cannot write, and would follow
/// symlinks that the owner controls.
///
/// # Errors
/// [`Failure::Refused`] if the owner cannot execute this program.
pub(crate) fn switch_to_owner(data: &Path) -> Result<(), Failure> {
    let owner = match data.metadata() {
        Ok(meta) if geteuid().is_root() && meta.uid() != 0 => meta,
        _ => {
            // After a re-exec through `/proc/self/exe`, the process would be named `exe`.
            let _ = fs::write("/proc/self/comm", "quorate");
            return Ok(());
        }
    };
    let (shown, user) = (data.display(), owner.uid());
    eprintln!("quorate: {shown} is owned by user {user}; switching to that user");
    let mut args = std::env::args_os();
    // The link in /proc also works if the owner cannot enter the executable's directory.
    let program = if cfg!(target_os = "linux") {
        "/proc/self/exe".into()
    } else {
        std::env::current_exe().unwrap_or_else(|_| "quorate".into())
    };
    let mut command = Command::new(program);
    command.arg0(args.next().unwrap_or_else(|| "quorate".into())).args(args);
    // The generated password is in the home directory of the owner, not in that of root.
    command.env_remove("HOME");
    let error = command.uid(user).gid(owner.gid()).exec();
    Err(Failure::Refused(format!(
        "{shown} is owned by user {user}, but switching to that user failed ({error}); run the \
         command as that user"
    )))
}

/// Locks the directory.
///
/// # Errors
/// [`Failure::Storage`] if it is locked or unusable; [`Failure::Usage`] if it contains unrelated
/// files.
pub(super) fn lock(data: &Path) -> Result<DataDir, Failure> {
    refuse_foreign(data)?;
    DataDir::lock(data).map_err(|error| Failure::Storage(error.to_string()))
}

/// Rejects an uninitialized directory that contains unrelated files, since it was probably
/// specified by mistake.
fn refuse_foreign(data: &Path) -> Result<(), Failure> {
    if log_store::is_data_dir(data) {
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
        Some(name) => Err(Failure::Usage(format!(
            "{} is not a Quorate data directory and is not empty (found '{name}'); use a new or \
             empty directory for --data",
            data.display()
        ))),
    }
}
