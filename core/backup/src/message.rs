//! The messages that servers exchange about continuous backup.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Audit, AuditFailure, BackupReport, Verdict};
use quorate_cluster::wire::LOGS_MAX;
use quorate_configuration::{BackupRecipients, RecipientKeys};
use quorate_raft::ids::LogId;
use quorate_raft::time::WallTime;

/// The content of a `Packet::Backups`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BackupMessage {
    /// The state of the shards that the sender owns; at most [`LOGS_MAX`].
    Reports(Vec<(LogId, BackupReport)>),
    /// Asks for the receiver's wall clock. Only a server that backs up answers.
    ReadClock {
        /// The number of jumps of the sender's wall clock, and its reading.
        sent: (u64, WallTime),
    },
    /// The response to [`BackupMessage::ReadClock`].
    Clock {
        /// The value in the request.
        sent: (u64, WallTime),
        /// The sender's wall clock, uncorrected.
        wall: WallTime,
    },
    /// Asks the receiver to check a shard's objects in its own view of the store.
    Audit {
        /// Echoed in the response.
        id: u64,
        /// The log of the shard whose objects are to be checked.
        log: LogId,
        /// The depth of the audit.
        audit: Audit,
    },
    /// The response to [`BackupMessage::Audit`].
    Audited {
        /// The ID of the audit request that this answers.
        id: u64,
        /// The verdict or the store's error. `None` if the sender does not know the shard yet.
        outcome: Option<Result<Verdict, String>>,
    },
    /// The keys that the sender was started with. Sent until the cluster has set its own.
    Recipients(RecipientKeys),
}

/// Why a requested snapshot was not stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum SnapshotFailure {
    /// The shard's owner does not back up.
    #[error(
        "the owner of the shard has no continuous backup; start every node with --backup-to, or \
         use `quorate backup` to write a file"
    )]
    Disabled,
    /// No server that was asked owns the shard.
    #[error("the shard has no reachable owner; check `quorate status` and try again")]
    NoOwner,
    /// Too many requests are waiting.
    #[error("too many snapshots have been requested; try again later")]
    Busy,
    /// The upload has not finished in time.
    #[error(
        "the snapshot was not stored in time, but the owner continues with it; check `quorate \
         backups list` later"
    )]
    TimedOut,
    /// Reading the copy or writing to the store has failed.
    #[error("the snapshot was not stored: {0}")]
    Failed(String),
}

impl BackupMessage {
    /// Whether its lists and texts respect their limits.
    pub fn is_within_bounds(&self) -> bool {
        let fits = |text: &String| text.len() <= BackupReport::ERROR_BYTES_MAX;
        let is_valid = |report: &BackupReport| {
            report.error.iter().all(fits)
                && !matches!(&report.audit, Some(AuditFailure::Unreadable { reason, .. }) if !fits(reason))
        };
        match self {
            Self::Reports(reports) => {
                reports.len() <= LOGS_MAX && reports.iter().all(|(_, report)| is_valid(report))
            }
            Self::Audited { outcome: Some(Err(error)), .. } => fits(error),
            Self::Recipients(keys) => BackupRecipients::admits(keys),
            _ => true,
        }
    }
}
