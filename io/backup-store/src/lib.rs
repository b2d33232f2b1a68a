//! Writes and reads backups in a directory or S3, without deciding what a running node uploads.
//!
//! [`quorate_backup`] decides what to upload; this module executes its calls, and reads
//! backups without a running node. Layout under the configured location:
//!
//! ```text
//! DB/SHARD/CLUSTER-LOG/snapshots/INDEX-TERM-UPTIME-TIME[-EARLIEST-LATEST][.keysN].sqlite.zst[.age]
//! DB/SHARD/CLUSTER-LOG/log/HOUR/FIRST-LAST-TERM-UPTIME-TIME-TIME-TIME[.restore].log.zst
//! quorate.manifests/CLUSTER/VERSION-UPTIME-TIME.json.zst
//! quorate.manifests/CLUSTER/FORMER-TIME.origin
//! quorate.watermarks/CLUSTER/NODE.json
//! quorate.checks/NODE
//! ```
//!
//! `HOUR` counts hours of uptime, so that no wall clock can misplace a segment. The times of a
//! segment are those of its first and last write and of its assembly. `N` is the configuration
//! version that set the keys of an encrypted snapshot.
//!
//! Snapshots and segments are single zstd frames with a checksum, which may then be encrypted.
//! No restore depends on modification times, on the order of listings or on conditional writes.
#![forbid(unsafe_code)]

mod audit;
mod download;
mod encryption;
mod error;
mod history;
mod manifests;
mod names;
mod reader;
mod retention;
mod s3;
mod store;
#[cfg(test)]
mod tests;
mod times;
mod transactions;
mod worker;

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_raft::time::WallTime;

use self::encryption::Recipients;
pub use self::encryption::{Identities, recipient_keys};
pub use self::error::BackupError;
pub use self::history::{History, select_history};
pub use self::names::{format_time, timeline_id};
pub use self::reader::{BackupReader, RestorePoint};
pub use self::s3::{Observer, StoreEvent};
pub use self::store::BackupStore;
pub use self::times::read_time;
pub use self::transactions::{Committed, Transactions};
pub use self::worker::BackupWorker;

/// The current wall-clock time.
#[must_use]
pub fn wall_clock() -> WallTime {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX))
}

/// A runtime for store requests, so that they never run on the node's thread.
fn store_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.thread_stack_size(quorate_sqlite::STACK_BYTES);
    builder.worker_threads(1).thread_name("quorate-backup").enable_all().build()
}
