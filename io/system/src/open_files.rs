//! The process's file descriptors.

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// The limit on open files.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// How many more files can be opened. The whole limit if the system cannot list the open ones.
pub fn free() -> u64 {
    match std::fs::read_dir("/dev/fd") {
        Ok(entries) => limit().saturating_sub(entries.count() as u64),
        Err(error) if is_exhaustion(&error) => 0,
        Err(_) => limit(),
    }
}

/// Whether `error` says that the process or the system has no descriptor left.
pub fn is_exhaustion(error: &std::io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}
