//! Decides what continuous backup uploads, checks and prunes, without knowing the object store.
//!
//! The owner of a shard runs an `Archiver`, which decides what to upload and delete. The driver
//! executes each [`BackupCall`] and always answers it with a [`BackupResult`]. Invariants:
//!
//! * Only committed entries are uploaded, so the uploads of a former owner never contradict those
//!   of its successor. They may overlap.
//! * No snapshot or segment is ever overwritten: its name includes its position and creation time.
//!   The store therefore needs neither conditional writes nor ordered listings.
//! * The store is the only durable record of progress. A new owner lists it and continues there.
//! * Pruning deletes only objects that precede an intact snapshot which is older than the retention
//!   period, both by the wall clocks and by the monotonic ones.
//! * A timeline is deleted only if a [`Manifest`] of its own cluster, older than the retention
//!   period, shows that its shard was dropped, or if a cluster that began after its end has continued
//!   it for that period.
//! * Content is uploaded only to the cluster's [`BackupRecipients`], and never in plain text by a
//!   node that was started with keys. After a change of the keys, each shard gets a new snapshot.
//! * The store is not trusted to keep anything. Other servers [`Audit`] it.
#![forbid(unsafe_code)]

mod archiver;
mod audit;
mod audit_cycle;
mod catalog;
mod clock;
mod manifest;
mod manifest_archiver;
mod message;
mod place;
mod replay;
mod time;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::archiver::{Archiver, SnapshotTicket, UploadStep};
pub use self::audit::{Audit, AuditDepth, Loss, Verdict};
pub use self::audit_cycle::AuditFailure;
pub use self::audit_cycle::{AuditBudget, AuditCycle, AuditOutcome, Lane};
pub use self::catalog::{Catalog, RestorableRange, SegmentName, SnapshotName, Timeline};
pub use self::clock::{AgreedClock, READING_INTERVAL, WrongClock};
pub use self::manifest::{DatabaseManifest, Manifest, ManifestName};
pub use self::manifest_archiver::ManifestArchiver;
pub use self::message::{BackupMessage, SnapshotFailure};
pub use self::place::LogPlace;
pub use self::replay::{ClockDoubt, Replay, ReplayEnd, RestoreTarget};
pub use self::time::Uptime;
use quorate_configuration::{BackupRecipients, RecipientKeys};
use quorate_engine::Fault;
use quorate_raft::Entry;
use quorate_raft::ids::{ClusterId, Generation, Index, LogId, NodeId, Term};
use quorate_raft::time::{Time, WallTime};
pub use quorate_shard::Stamp;
use quorate_sql::Position;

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
    /// How many bytes that are not in the store yet all logs of a node retain together.
    pub backlog_bytes: u64,
    /// The backup counts as failing once the store has left a request unanswered for this long, and as
    /// long again for each MiB of a segment. Snapshots, pruning and audits are exempt, because their size
    /// has no limit.
    pub store_patience: Duration,
    /// A backup that has been failing for this long is critical.
    pub failure_patience: Duration,
    /// The time between two audits of a shard that is being written. The others of a node take turns,
    /// one per interval.
    pub audit_interval: Duration,
    /// The time after which audits read an object again that they have found intact.
    pub reread_interval: Duration,
    /// How many of a node's audits per interval list the segments. The others only probe.
    pub audit_listings: u64,
    /// How many bytes the audits of a node's shards read per interval, on average.
    pub audit_bytes: u64,
    /// Maximum number of audits of a node's shards in flight that probe or list.
    pub presence_audits_max: usize,
    /// Maximum number of audits of a node's shards in flight that read every byte.
    pub content_audits_max: usize,
    /// Clocks that differ by at most this much agree.
    pub clock_tolerance: Duration,
    /// How long a jump of the wall clock stays in doubt if no other server can be asked.
    pub clock_patience: Duration,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            snapshot_interval: Duration::from_secs(6 * 3600),
            retention: Duration::from_secs(7 * 24 * 3600),
            segment_bytes: 8 << 20,
            backlog_bytes: 4 << 30,
            store_patience: Duration::from_secs(20),
            failure_patience: Duration::from_secs(3600),
            audit_interval: Duration::from_secs(30),
            reread_interval: Duration::from_secs(14 * 24 * 3600),
            audit_listings: 30,
            audit_bytes: 8 << 20,
            presence_audits_max: 16,
            content_audits_max: 2,
            clock_tolerance: Duration::from_millis(500),
            clock_patience: Duration::from_secs(15 * 60),
        }
    }
}

/// Consecutive committed entries of a shard's log. Its encoding is stored in backups and is frozen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// The position that precedes the first entry.
    pub after: Position,
    /// When the owner assembled the segment.
    #[serde(rename = "sealed")] // Its name in the recorded schemas.
    pub closed: WallTime,
    /// The same moment in the timeline's uptime.
    pub uptime: Uptime,
    /// The entries. Only the last one may be a restore entry.
    pub entries: Vec<Entry>,
}

/// States that no entry after `index` was committed in `log` by `time`, and that the entries up to
/// `index` are in the store. It shows that the backup of an idle shard is still complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Watermark {
    /// The log of the shard that the statement is about.
    pub log: LogId,
    /// The commit index at `time`.
    pub index: Index,
    /// A time at which the owner was confirmed to lead.
    pub time: WallTime,
}

impl Watermark {
    /// The longest time between two watermarks of a cluster in which nothing is written.
    pub const PAUSE_MAX: Duration = Duration::from_secs(90);
}

/// An operation on the backup store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupOp {
    /// List a timeline. Segments may be omitted if a later listed one precedes the newest snapshot.
    List(Timeline),
    /// Store a segment under [`Segment::name`].
    PutSegment(Timeline, Segment),
    /// Store a snapshot of this generation of the local copy. Its name has these times of the
    /// current input, plus the monotonic time that passes until its content is fixed.
    /// The flag is [`SnapshotName::is_confirmed`].
    PutSnapshot(Timeline, Generation, Stamp, Uptime, bool),
    /// Read this snapshot and, if it is intact, delete the objects that [`Catalog::before`] returns
    /// for it, snapshots first.
    Prune(Timeline, SnapshotName),
    /// Check a claim about a timeline.
    Audit(Timeline, Audit),
    /// Replace this node's watermarks. One object covers all shards that the node owns.
    PutWatermarks(ClusterId, NodeId, Vec<Watermark>),
    /// List the manifests of a cluster.
    ListManifests(ClusterId),
    /// Find the clusters besides this one whose newest manifest has a database.
    ListOtherClusters(ClusterId),
    /// Store a manifest, unless the store has it intact.
    PutManifest(ManifestName, Arc<Manifest>),
    /// If the named manifest is intact, delete the timelines that earlier ones have, and that
    /// neither it nor the given current one has. Then delete those earlier manifests.
    PruneManifests(ManifestName, Arc<Manifest>),
    /// Find out whether the store has a manifest, without reading it.
    FindManifest(ClusterId, ManifestName),
    /// Record that the cluster of this first manifest continues the given one, since the given time.
    PutOrigin(Arc<Manifest>, ClusterId, WallTime),
    /// Delete the objects that no shard's owner is responsible for.
    Sweep(Sweep),
    /// Try each kind of request that the backup needs, on an object of this node.
    Check(NodeId),
}

/// The arguments of [`BackupOp::Sweep`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sweep {
    /// The current manifest of the cluster that sweeps.
    pub current: Arc<Manifest>,
    /// Unfinished uploads are deleted if they have not grown since this time.
    pub unfinished_before: WallTime,
    /// The backup of a former cluster is deleted if its [origin](BackupOp::PutOrigin) is no later than this,
    /// and it has not been written since.
    pub continued_before: WallTime,
}

/// A request to the backup store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupCall {
    /// Echoed in the [`BackupResult`].
    pub id: u64,
    /// The operation that the store is to perform.
    pub op: BackupOp,
    /// The keys to which a snapshot, segment or manifest is encrypted.
    pub recipients: BackupRecipients,
    /// The version with which a segment is marked.
    pub cluster_version: quorate_raft::version::ClusterVersion,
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
    /// The result of [`BackupOp::Audit`], or of a [`BackupOp::Prune`] that deleted nothing because
    /// its snapshot is lost.
    Audited(Verdict),
    /// The result of [`BackupOp::ListManifests`] or [`BackupOp::FindManifest`].
    Manifests(BTreeSet<ManifestName>),
    /// The result of [`BackupOp::ListOtherClusters`], each with the time of its newest manifest.
    Clusters(Vec<(WallTime, ClusterId)>),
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
    /// The term in which the reporting owner leads the shard.
    pub term: Term,
    /// When the owner made the report.
    pub time: WallTime,
    /// Whether the shard was idle then, so that the next report may take [`Self::REST_MAX`] longer.
    pub is_resting: bool,
    /// The last index in the store. All copies retain the later entries.
    pub archived: Index,
    /// Whether entries were compacted before they were stored, and no snapshot has followed.
    pub is_interrupted: bool,
    /// Every write that was acknowledged by this time is in the store.
    pub current_until: Option<WallTime>,
    /// When the newest snapshot was taken.
    pub snapshot: Option<WallTime>,
    /// When the oldest snapshot was taken. No earlier point can be restored.
    pub first_snapshot: Option<WallTime>,
    /// The timeline's uptime, from which the next owner continues.
    pub uptime: Uptime,
    /// Why uploading fails; at most [`BackupReport::ERROR_BYTES_MAX`] long.
    pub error: Option<String>,
    /// Why the objects in the store cannot be relied on.
    pub audit: Option<AuditFailure>,
}

impl BackupReport {
    /// Maximum length of an error message, in bytes.
    pub const ERROR_BYTES_MAX: usize = 400;
    /// The report of an idle shard is renewed at least this often.
    pub const REST_MAX: Duration = Duration::from_secs(5);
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
    /// The most plausible time of day, if this node backs up.
    pub time: Option<WallTime>,
    /// The keys of the cluster's backup, or those that it is about to take from its servers' flags.
    pub recipients: RecipientKeys,
}

/// Truncates an error message to the length that packets may carry.
pub fn shortened(mut error: String) -> String {
    error.truncate(error.floor_char_boundary(BackupReport::ERROR_BYTES_MAX));
    error
}

/// The state of a sequence of store operations, of which one at a time is in flight.
#[derive(Default, Debug)]
pub struct Retry {
    in_flight: bool,
    failures: u32,
    retry_at: Time,
    error: Option<String>,
}

impl Retry {
    /// The backoff doubles this many times.
    const DOUBLINGS_MAX: u32 = 4;
    /// Work that can wait is tried at least this often per retention period: every 50 minutes by default.
    const POSTPONEMENTS_PER_RETENTION: u32 = 200;

    /// Whether an attempt may begin.
    pub fn is_ready(&self, now: Time) -> bool {
        !self.in_flight && now >= self.retry_at
    }

    /// Why the last attempt failed.
    pub fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }

    /// Records that an attempt has begun.
    pub fn begin(&mut self) {
        self.in_flight = true;
    }

    /// Records that the attempt has succeeded.
    pub fn succeed(&mut self) {
        *self = Self::default();
    }

    /// Forgets a failure whose call is no longer needed, because no retry would clear it.
    pub fn cancel_retry(&mut self) {
        if !self.in_flight {
            *self = Self::default();
        }
    }

    /// Records a failure. The first retry comes after `backoff`.
    pub fn fail(&mut self, now: Time, backoff: Duration, error: String) {
        self.retry_after(now, backoff * (1 << self.failures.min(Self::DOUBLINGS_MAX)), error);
    }

    /// Records the failure of work that can wait. A store may refuse it for good, and charges for each attempt.
    pub fn postpone(&mut self, now: Time, settings: &BackupSettings, error: String) {
        let longest = settings.retention / Self::POSTPONEMENTS_PER_RETENTION;
        let longest = longest.max(settings.interval * (1 << Self::DOUBLINGS_MAX));
        let delay = settings.interval.saturating_mul(2_u32.saturating_pow(self.failures));
        self.retry_after(now, delay.min(longest), error);
    }

    /// Allows the next attempt at once.
    pub fn expedite(&mut self) {
        self.retry_at = Time::ZERO;
    }

    fn retry_after(&mut self, now: Time, delay: Duration, error: String) {
        self.retry_at = now + delay;
        self.failures = self.failures.saturating_add(1);
        (self.in_flight, self.error) = (false, Some(shortened(error)));
    }
}
