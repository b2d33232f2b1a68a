//! Errors of the data directory and the log store.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_raft::ids::{LogId, NodeId, PersistId};
use quorate_raft::version::VersionMismatch;
use thiserror::Error;

/// An error that makes a data directory unusable.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// Another process has locked the directory.
    #[error(
        "the data directory {} is in use by {}; stop that node first, or choose another \
         directory with --data",
        dir.display(),
        match holder { Some(pid) => format!("process {pid}"), None => "another process".to_owned() }
    )]
    Locked {
        /// The data directory whose lock could not be taken.
        dir: PathBuf,
        /// The id of the process that holds the lock, if it is known.
        holder: Option<u32>,
    },
    /// The directory holds no node. Only offline operations such as [`super::read_only`] and
    /// [`super::append_offline`] return this.
    #[error("{} is not a Quorate data directory: it contains no log store", dir.display())]
    NoNode {
        /// The path that was given as a data directory.
        dir: PathBuf,
    },
    /// The directory was written by an incompatible release.
    #[error("the data directory {} {mismatch}. Nothing was changed", dir.display())]
    Version {
        /// The data directory that this release cannot use.
        dir: PathBuf,
        /// Its version and the supported ones.
        mismatch: VersionMismatch,
    },
    /// A marker file cannot be parsed.
    #[error(
        "{} has the unknown format {found:?}. Nothing was changed. Restore the file if you can",
        dir.display()
    )]
    Format {
        /// The data directory if its FORMAT file is at fault, and otherwise the marker file itself.
        dir: PathBuf,
        /// The format recorded in its FORMAT file.
        found: String,
    },
    /// The log is missing or belongs to a different node than the FORMAT file.
    #[error(
        "the data directory {} belongs to node {expected}, but its log {}; files were lost or \
         mixed with another node's. Restore the `log` directory if you can",
        dir.display(),
        match found { Some(other) => format!("belongs to node {other}"), None => "is missing".to_owned() }
    )]
    WrongLog {
        /// The data directory whose log and FORMAT file disagree.
        dir: PathBuf,
        /// The node id in the FORMAT file.
        expected: NodeId,
        /// The node id in the log, or `None` if there is no log.
        found: Option<NodeId>,
    },
    /// A record that may hold the node's identity is corrupt. Nothing was changed.
    #[error(
        "cannot read the node identity in {}: {reason}. Nothing was changed. Repair the disk or \
         restore the file if you can",
        dir.display()
    )]
    IdentityUnreadable {
        /// The directory in which the identity was looked for.
        dir: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// A record has a valid checksum but an unknown format, so a newer release wrote it. Nothing
    /// was changed.
    #[error(
        "{} contains a record at byte {offset} that was written by a newer Quorate release; run \
         that release instead. Nothing was changed",
        path.display()
    )]
    NewerRelease {
        /// The segment file that contains the record.
        path: PathBuf,
        /// The offset of the record's frame.
        offset: u64,
    },
    /// A file system operation failed. After a failed write or sync, the store accepts no further
    /// batches.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error from the file system, shared so that this error can be cloned.
        source: Arc<io::Error>,
    },
    /// A durable entry is corrupt.
    #[error("entry {index} of log {} in {} is corrupt: checksum mismatch", log.0, path.display())]
    EntryUnreadable {
        /// The Raft log that the entry belongs to.
        log: LogId,
        /// The index of the entry in that log.
        index: u64,
        /// The segment file that contains it.
        path: PathBuf,
    },
    /// A batch violates the contract of [`quorate_raft::storage::StorageOp`]. This is a bug in the caller.
    #[error("internal error: invalid log store batch {}: {reason}", id.0)]
    BadBatch {
        /// The id with which the batch was submitted.
        id: PersistId,
        /// The rule that it violates.
        reason: &'static str,
    },
    /// An earlier failure has poisoned the store, so nothing more is written.
    #[error("the log store rejects writes after an earlier failure: {0}")]
    Poisoned(Arc<StoreError>),
    /// The store has been closed.
    #[error("the log store is closed")]
    Closed,
}

impl StoreError {
    /// Returns a `map_err` adapter that wraps an I/O error for `action` on `path`.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source: Arc::new(source) }
    }
}

/// Checks that the log belongs to the node named in FORMAT.
pub(super) fn check_format(
    dir: &Path,
    format: Option<NodeId>,
    found: Option<NodeId>,
) -> Result<(), StoreError> {
    match format {
        Some(expected) if found != format => {
            Err(StoreError::WrongLog { dir: dir.to_owned(), expected, found })
        }
        _ => Ok(()),
    }
}
