//! Continuous backup to a directory or S3, and point-in-time restore from it.
//!
//! [`quorate_core::backup`] decides what to upload; this module executes its calls, and reads
//! backups without a running node. Layout under the configured location:
//!
//! ```text
//! DB/SHARD/CLUSTER-LOG/snapshots/INDEX-TERM-UPTIME-TIME[-EARLIEST-LATEST][.keysN].sqlite.zst[.age]
//! DB/SHARD/CLUSTER-LOG/log/HOUR/FIRST-LAST-TERM-UPTIME-TIME-TIME-TIME[.restore].log.zst
//! quorate.manifests/CLUSTER/VERSION-UPTIME-TIME.json.zst
//! quorate.watermarks/CLUSTER/NODE.json
//! ```
//!
//! `HOUR` counts hours of uptime, so that no wall clock can misplace a segment. The times of a
//! segment are those of its first and last write and of its assembly. `N` is the configuration
//! version that set the keys of an encrypted snapshot.
//!
//! Snapshots and segments are single zstd frames with a checksum, which may then be encrypted.
//! Nothing depends on modification times, on the order of listings or on conditional writes.

mod audit;
mod download;
mod encryption;
mod history;
mod manifests;
mod names;
mod reader;
mod store;
#[cfg(test)]
mod tests;
mod worker;

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_core::WallTime;
use quorate_core::engine::Fault;
use thiserror::Error;

use self::encryption::Recipients;
pub use self::encryption::{Identities, recipient_keys};
pub use self::history::{History, select_history};
pub use self::names::{format_time, parse_time, timeline_id};
pub use self::reader::{BackupReader, RestorePoint};
pub use self::store::BackupStore;
pub(crate) use self::worker::BackupWorker;

/// An error while writing or reading a backup. Messages never contain credentials.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum BackupError {
    /// The location is not a valid URL or path.
    #[error("invalid backup location: {0}")]
    Location(String),
    /// The store cannot be reached, or refused a request.
    #[error("backup store error: {0}")]
    Store(String),
    /// A key is invalid, or none decrypts an object.
    #[error("{0}")]
    Key(String),
    /// The object with this path does not exist.
    #[error("{0} is missing")]
    Missing(String),
    /// An object fails its checks.
    #[error("{object} is damaged: {reason}")]
    Damaged {
        /// The object's path in the store.
        object: String,
        /// A description of the problem.
        reason: String,
    },
    /// An intact object was written by an incompatible release.
    #[error("{object} {mismatch}")]
    Version {
        /// The object's path in the store.
        object: String,
        /// Its version and the readable ones.
        mismatch: quorate_core::VersionMismatch,
    },
    /// The backup has no snapshot from which the target could be reached.
    #[error("{0}")]
    NoSnapshot(String),
    /// Replay ended before the target.
    #[error("{reason}; the last restorable point is {last}")]
    Incomplete {
        /// Why replay could not continue, worded for the operator.
        reason: String,
        /// The point that replay has reached.
        last: RestorePoint,
        /// The backup is intact but ends before the target, so a later attempt may succeed.
        is_behind: bool,
    },
    /// A local database file could not be read or written.
    #[error(transparent)]
    Engine(#[from] Fault),
    /// Another local file or a thread failed.
    #[error("{0}")]
    Local(String),
}

impl From<std::io::Error> for BackupError {
    fn from(error: std::io::Error) -> Self {
        Self::Local(format!("local I/O error: {error}"))
    }
}

/// The current wall-clock time.
#[must_use]
pub fn wall_clock() -> WallTime {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX))
}

/// A runtime for store requests, so that they never run on the node's thread.
fn store_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.thread_stack_size(crate::sqlite::STACK_BYTES);
    builder.worker_threads(1).thread_name("quorate-backup").enable_all().build()
}
