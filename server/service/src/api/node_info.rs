//! `node.json`, through which local commands find the node running on a data directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// The process ID and addresses that a running node publishes in its data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeInfo {
    pub pid: u32,
    /// The address on which the node listens for other nodes.
    pub address: SocketAddr,
    pub http: Option<SocketAddr>,
    /// The address on which it listens for native clients, or `None` if that port is off.
    pub client: Option<SocketAddr>,
    /// The address on which it listens for PostgreSQL's drivers, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<SocketAddr>,
    /// Whether the ports for clients use TLS.
    pub tls: bool,
}

/// The path of `node.json` in `data`.
pub fn path(data: &Path) -> PathBuf {
    data.join("node.json")
}

/// Atomically replaces `file` by writing `file.new` and renaming it.
pub fn replace(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(".new");
    fs::write(&temporary, content)?;
    fs::rename(temporary, file)
}

/// This process's `node.json`. It is removed at most once, because after the directory lock is
/// released the file may belong to the next node, which in a container can even have the same PID.
#[derive(Debug)]
pub struct NodeInfoFile {
    data: PathBuf,
    written: AtomicBool,
}

impl NodeInfoFile {
    /// Creates the handle without writing the file.
    pub fn new(data: &Path) -> Self {
        Self { data: data.to_owned(), written: AtomicBool::new(false) }
    }

    /// Writes the file atomically.
    pub fn write(&self, info: &NodeInfo) -> io::Result<()> {
        replace(&path(&self.data), &serde_json::to_vec_pretty(info)?)?;
        self.written.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the file if this process wrote it. Must be called before the directory lock is
    /// released.
    pub fn remove(&self) {
        if self.written.swap(false, Ordering::Relaxed) {
            // Readers detect a stale file through the directory lock.
            let _ = fs::remove_file(path(&self.data));
        }
    }
}

impl NodeInfo {
    /// Reads the file, or returns `None` if it does not exist.
    pub fn read(data: &Path) -> io::Result<Option<Self>> {
        match fs::read(path(data)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether this process still holds the lock on `data`. Checking that the PID exists is not
    /// enough: the PID and the port may have been reused by a process that would then receive the
    /// admin token.
    pub fn is_running(&self, data: &Path) -> bool {
        quorate_log_store::lock_holder(data).is_ok_and(|holder| holder == Some(self.pid))
    }
}

#[cfg(test)]
mod tests {
    use quorate_log_store::DataDir;

    use super::*;

    #[test]
    fn liveness_follows_directory_lock_not_pid() {
        let data = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:1".parse().unwrap();
        let pid = std::process::id();
        let info = NodeInfo { pid, address, http: None, client: None, postgres: None, tls: false };
        assert!(!info.is_running(data.path()), "the directory was never locked");
        let lock = DataDir::lock(data.path()).unwrap();
        assert!(info.is_running(data.path()));
        let earlier = NodeInfo { pid: pid + 1, ..info.clone() };
        assert!(!earlier.is_running(data.path()), "the file is from a previous process");
        drop(lock);
        assert!(!info.is_running(data.path()), "the lock is released although the PID exists");
    }
}
