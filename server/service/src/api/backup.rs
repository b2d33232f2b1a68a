//! The state of continuous backup in `/status`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_backup_store::{format_time, timeline_id};
use quorate_node::backup::{AuditFailure, BackupReport, Timeline};
use quorate_node::{Status, WallTime};
use serde::{Deserialize, Serialize};

/// An owner's report is taken as current for this long. After that, its age counts as lag.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// Continuous backup across the cluster, as reported by the owners of the shards.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct BackupView {
    /// Whether the responding node was started with `--backup-to`.
    pub enabled: bool,
    /// Store operations of the responding node that have failed since it started.
    pub errors: u64,
    pub shards: Vec<ShardBackupView>,
}

/// The backup of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ShardBackupView {
    pub database: String,
    pub shard: String,
    /// The ID of its timeline. Empty from a server of release 0.3.
    #[serde(default)]
    pub timeline: String,
    /// The last log entry in the backup.
    pub lsn: u64,
    /// The time of the oldest snapshot. No earlier point can be restored.
    pub since: Option<String>,
    /// Every write acknowledged by this time is in the backup. `None` until that is first known.
    pub current_until: Option<String>,
    /// How far `current_until` is behind.
    pub lag_ms: Option<u64>,
    pub snapshot_age_ms: Option<u64>,
    /// Why the backup is failing.
    pub error: Option<String>,
}

/// The body of `/admin/backup-recipients`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipientsRequest {
    /// Public keys of age. Empty for no encryption.
    pub recipients: Vec<String>,
}

/// The body of `POST /db/{db}/snapshot`.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotBody {
    pub timeout_ms: Option<u64>,
}

/// The response to `POST /db/{db}/snapshot`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotView {
    pub shard: String,
    /// The last log entry in the snapshot.
    pub lsn: u64,
    pub time: String,
}

impl BackupView {
    /// `None` if no server backs up, as far as this node knows.
    pub fn new(status: &Status, now: WallTime) -> Option<Self> {
        let backup = &status.backup;
        let now = backup.time.unwrap_or(now);
        if !backup.enabled && backup.shards.is_empty() {
            return None;
        }
        let reports: BTreeMap<_, _> =
            backup.shards.iter().map(|(log, report)| (log, report)).collect();
        let unreported = BackupReport::default();
        let shards = status.configuration.iter().flat_map(|config| config.shards()).map(|shard| {
            let report = reports.get(&shard.shard.log).copied().unwrap_or(&unreported);
            let lifetime = REPORT_LIFETIME + BackupReport::REST_MAX * u32::from(report.is_resting);
            let as_of = if now.since(report.time) < lifetime { report.time } else { now };
            let age_ms = |time| u64::try_from(as_of.since(time).as_millis()).unwrap_or(u64::MAX);
            let (database, name) = (shard.database_name.to_owned(), shard.name.to_owned());
            let timeline = Timeline {
                database,
                shard: name,
                cluster: shard.config.cluster,
                log: shard.shard.log,
            };
            ShardBackupView {
                timeline: timeline_id(&timeline),
                database: timeline.database,
                shard: timeline.shard,
                lsn: report.archived.0,
                since: report.first_snapshot.map(format_time),
                current_until: report.current_until.map(format_time),
                lag_ms: report.current_until.map(age_ms),
                snapshot_age_ms: report.snapshot.map(age_ms),
                error: report.error.clone().or_else(|| match report.audit.as_ref()? {
                    AuditFailure::Lost(loss) => Some(loss.to_string()),
                    AuditFailure::Unreadable { server, reason } => {
                        let server = shard.config.name_of(*server);
                        Some(format!("{server} cannot read the backup: {reason}"))
                    }
                }),
            }
        });
        Some(Self { enabled: backup.enabled, errors: backup.errors, shards: shards.collect() })
    }

    /// The largest lag of any shard that has a backup.
    pub fn lag_ms(&self) -> Option<u64> {
        self.shards.iter().filter_map(|shard| shard.lag_ms).max()
    }

    /// The shards whose backup reports an error.
    pub fn failing(&self) -> impl Iterator<Item = &ShardBackupView> {
        self.shards.iter().filter(|shard| shard.error.is_some())
    }

    /// The number of shards that are not known to have a backup.
    pub fn pending(&self) -> usize {
        self.shards.iter().filter(|shard| shard.current_until.is_none()).count()
    }
}
