//! Continuous backup: copies each shard's snapshots and committed log entries to an object store.
//!
//! The owner of a shard runs an `Archiver`, which decides what to upload and delete. The driver
//! executes each [`BackupCall`] and always answers it with a [`BackupResult`]. Invariants:
//!
//! * Only committed entries are uploaded, so the uploads of a former owner never contradict those
//!   of its successor. They may overlap.
//! * No snapshot or segment is ever overwritten: its name includes its position and creation time.
//!   The store therefore needs neither conditional writes nor ordered listings.
//! * The store is the only durable record of progress. A new owner lists it and continues there.
//! * Pruning deletes only objects that precede a snapshot which is older than the retention period.

mod archiver;
mod catalog;
mod replay;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::archiver::{Archiver, UploadStep};
pub use self::catalog::{Catalog, RestorableRange, SegmentName, SnapshotName, Timeline};
pub use self::replay::{Replay, ReplayEnd, RestoreTarget};
use crate::engine::{Fault, Position};
use crate::ids::{ClusterId, Generation, Index, LogId, NodeId, Term};
use crate::raft::Entry;
use crate::time::{Time, WallTime};

/// The settings of continuous backup on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupSettings {
    /// The time between two segments of a shard that is being written.
    pub interval: Duration,
    /// The time between two snapshots of a shard that has changed.
    pub snapshot_interval: Duration,
    /// How far into the past every point stays restorable.
    pub retention: Duration,
    /// A segment ends with the entry that reaches this size.
    pub segment_bytes: usize,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            snapshot_interval: Duration::from_secs(6 * 3600),
            retention: Duration::from_secs(7 * 24 * 3600),
            segment_bytes: 8 << 20,
        }
    }
}

/// Consecutive committed entries of a shard's log. Its encoding is stored in backups and is frozen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The position that precedes the first entry.
    pub after: Position,
    /// When the owner assembled the segment.
    pub sealed: WallTime,
    /// The entries. Only the last one may be a restore entry.
    pub entries: Vec<Entry>,
}

/// States that no entry after `index` was committed in `log` by `time`, and that the entries up to
/// `index` are in the store. It shows that the backup of an idle shard is still complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Watermark {
    /// The shard's log.
    pub log: LogId,
    /// The commit index at `time`.
    pub index: Index,
    /// A time at which the owner was confirmed to lead.
    pub time: WallTime,
}

/// An operation on the backup store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupOp {
    /// List a timeline. Segments may be omitted if a later listed one precedes the newest snapshot.
    List(Timeline),
    /// Store a segment under [`Segment::name`].
    PutSegment(Timeline, Segment),
    /// Store a snapshot of this generation of the local copy.
    PutSnapshot(Timeline, Generation),
    /// Delete the objects that [`Catalog::before`] returns for this index, snapshots first.
    Prune(Timeline, Index),
    /// Replace this node's watermarks. One object covers all shards that the node owns.
    PutWatermarks(ClusterId, NodeId, Vec<Watermark>),
}

/// A request to the backup store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupCall {
    /// Echoed in the [`BackupResult`].
    pub id: u64,
    /// The operation.
    pub op: BackupOp,
}

/// The value that a [`BackupOp`] returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupOutput {
    /// The result of [`BackupOp::List`].
    Listed(Catalog),
    /// The result of [`BackupOp::PutSnapshot`].
    Snapshot(SnapshotName),
    /// [`BackupOp::PutSnapshot`] stored nothing because this generation of the copy is corrupt.
    CorruptCopy(Generation, Fault),
    /// The result of any other operation.
    Done,
}

/// The response to a [`BackupCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupResult {
    /// The id of the call.
    pub id: u64,
    /// The output, or an error message. A failed operation may still take effect, even later.
    pub outcome: Result<BackupOutput, String>,
}

/// The state of one shard's backup, which its owner sends to all servers.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupReport {
    /// The owner's term.
    pub term: Term,
    /// When the owner made the report.
    pub time: WallTime,
    /// The last index in the store. All copies retain the later entries.
    pub archived: Index,
    /// Every write that was acknowledged by this time is in the store.
    pub current_until: Option<WallTime>,
    /// When the newest snapshot was taken.
    pub snapshot: Option<WallTime>,
    /// Why the backup is failing; at most [`BackupReport::ERROR_BYTES_MAX`] long.
    pub error: Option<String>,
}

impl BackupReport {
    /// Maximum length of an error message, in bytes.
    pub const ERROR_BYTES_MAX: usize = 400;
}

/// A node's view of continuous backup.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct BackupStatus {
    /// Whether this node is configured to back up the shards that it owns.
    pub enabled: bool,
    /// The number of store operations that have failed since the node started.
    pub errors: u64,
    /// The latest report about each shard, whichever server owns it.
    pub shards: Vec<(LogId, BackupReport)>,
}

/// The state of a sequence of store operations, of which one at a time is in flight.
#[derive(Default, Debug)]
pub(crate) struct Attempts {
    in_flight: bool,
    failures: u32,
    retry_at: Time,
    error: Option<String>,
}

impl Attempts {
    /// The backoff doubles this many times.
    const DOUBLINGS_MAX: u32 = 4;

    pub(crate) fn is_ready(&self, now: Time) -> bool {
        !self.in_flight && now >= self.retry_at
    }

    pub(crate) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    pub(crate) fn begin(&mut self) {
        self.in_flight = true;
    }

    pub(crate) fn succeed(&mut self) {
        *self = Self::default();
    }

    /// Records a failure. The first retry comes after `backoff`.
    pub(crate) fn fail(&mut self, now: Time, backoff: Duration, mut error: String) {
        error.truncate(error.floor_char_boundary(BackupReport::ERROR_BYTES_MAX));
        self.retry_at = now + backoff * (1 << self.failures.min(Self::DOUBLINGS_MAX));
        self.failures = self.failures.saturating_add(1);
        (self.in_flight, self.error) = (false, Some(error));
    }
}
