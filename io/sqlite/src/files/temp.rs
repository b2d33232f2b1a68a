//! Chooses and limits the directory for SQLite's temporary files, such as statement journals and
//! sorts.

use std::env;
use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, PoisonError, RwLock};

use quorate_capacity::space::DiskSpace;
use quorate_engine::Fault;
use rustix::fs::{Access, access};
use tracing::warn;

use crate::disk_space::check as check_disk_space;
use crate::ffi::temp;
use quorate_log_store::TEMP;

const ADVICE: &str =
    "the disk of this server is nearly full. Split the transaction, or add disk space";
const TEMP_ADVICE: &str = "the server's temporary directory is nearly full, although its data \
    directory may have room. Enlarge it, or start the server with another TMPDIR";

static TEMPORARY: OnceLock<PathBuf> = OnceLock::new();
/// The data directories of this process's nodes, which are assumed to share a disk.
static DATA: RwLock<Vec<PathBuf>> = RwLock::new(Vec::new());

/// Ensures that a temporary directory exists. Call before SQLite is used.
///
/// A container with a read-only root may have none, and large updates would then fail. Otherwise
/// the system's directory is preferred, because filling it does not block this node's logs. Statements
/// leave a reserve there, for the logs if both are on one disk, and otherwise for other programs.
pub fn ensure(data: &Path) {
    let mut known = DATA.write().unwrap_or_else(PoisonError::into_inner);
    // A standalone node removes its directory when it stops.
    known.retain(|directory| directory.exists());
    if !known.iter().any(|directory| directory == data) {
        known.push(data.to_owned());
    }
    drop(known);
    TEMPORARY.get_or_init(|| {
        // Search in the same order as SQLite.
        let from_env = ["SQLITE_TMPDIR", "TMPDIR"].into_iter().filter_map(env::var_os);
        let defaults = ["/var/tmp", "/usr/tmp", "/tmp", "."].map(PathBuf::from);
        let found = from_env.map(PathBuf::from).chain(defaults).find(|dir| is_usable(dir));
        let dir = found.unwrap_or_else(|| create_fallback_dir(data.join(TEMP)));
        if let Err(error) = temp::limit_writes(space_shortage) {
            warn!(error, "cannot limit SQLite temporary files; large statements may fill the disk");
        }
        dir
    });
}

fn create_fallback_dir(dir: PathBuf) -> PathBuf {
    if let Err(error) = std::fs::create_dir_all(&dir) {
        warn!(path = %dir.display(), %error, "cannot create a directory for temporary files; large statements will fail");
    } else if let Ok(path) = CString::new(dir.as_os_str().as_bytes()) {
        temp::set_directory(path);
    }
    dir
}

/// The free bytes in the data directory beyond the reserve for the node's logs, if known.
pub(super) fn data_spare_bytes() -> Option<u64> {
    data_disk().map(DiskSpace::spare)
}

/// Returns a reason if writing `bytes` to the data directory would use the space reserved for the
/// node's logs.
pub(crate) fn data_space_shortage(bytes: u64) -> Option<String> {
    data_disk().filter(|space| space.spare() < bytes)?;
    Some(format!("not enough disk space for the transaction: {ADVICE}"))
}

/// Measures the disk of the data directory. `None` if no node runs in this process.
pub(crate) fn data_disk() -> Option<DiskSpace> {
    let known = DATA.read().unwrap_or_else(PoisonError::into_inner);
    known.iter().find_map(|data| crate::disk_space::of_logs(data))
}

/// Returns a reason if further writes of this kind would use the space reserved for the node's logs.
/// A commit may use half of it, because its entry is in the log already.
fn space_shortage(kind: temp::WriteKind) -> Option<String> {
    match kind {
        temp::WriteKind::Spill => data_space_shortage(1),
        temp::WriteKind::Commit => {
            data_disk().filter(|space| space.free_bytes < space.reserve() / 2)?;
            Some(format!("not enough disk space for the transaction: {ADVICE}"))
        }
        temp::WriteKind::Temporary => {
            let dir = TEMPORARY.get()?;
            check_disk_space(dir, 1).err().filter(|fault| matches!(fault, Fault::Full(_)))?;
            let data = DATA.read().unwrap_or_else(PoisonError::into_inner);
            let is_shared =
                data.iter().any(|data| crate::disk_space::shares_disk_with_logs(data, dir));
            let advice = if is_shared { ADVICE } else { TEMP_ADVICE };
            Some(format!("not enough disk space for the statement's temporary files: {advice}"))
        }
    }
}

fn is_usable(dir: &Path) -> bool {
    dir.is_dir() && access(dir, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}
