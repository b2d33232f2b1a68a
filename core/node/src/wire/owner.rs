//! The operator commands that a shard's owner executes, as they travel between nodes.

use serde::{Deserialize, Serialize};

use crate::backup::{BackupReport, SnapshotFailure, SnapshotName};
use crate::configuration::Configuration;
use crate::ids::LogId;
use crate::shard::{CopyHash, Upload};
use crate::sql::{Position, RequestError};

/// What the owner of a shard is asked to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OwnerTask {
    /// Compare the copies at one log position.
    Compare,
    /// Replace the content with an uploaded file.
    Restore(Upload),
    /// Store a snapshot in the continuous backup.
    BackupSnapshot,
}

/// The outcome of an [`OwnerTask`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum OwnerOutcome {
    /// The hash of each copy.
    Compared(Vec<CopyHash>),
    /// A write quorum has applied the restore entry at this position of this log.
    Restored(LogId, Position),
    /// The stored snapshot, or why there is none.
    BackupSnapshot(Result<SnapshotName, SnapshotFailure>),
    /// Nothing changed: another restore of the shard is in progress.
    Restoring,
    /// Nothing changed: the restore file did not reach enough copies, for this reason.
    NotStaged(String),
    /// A failure that any request to a shard can meet.
    Failed(RequestError),
}

impl OwnerOutcome {
    /// Whether its lists and texts respect their limits.
    pub(super) fn is_within_bounds(&self) -> bool {
        match self {
            Self::Compared(copies) => copies.len() <= Configuration::SERVERS_MAX,
            Self::BackupSnapshot(Err(SnapshotFailure::Failed(error))) => {
                error.len() <= BackupReport::ERROR_BYTES_MAX
            }
            _ => true,
        }
    }
}

impl From<RequestError> for OwnerOutcome {
    fn from(error: RequestError) -> Self {
        Self::Failed(error)
    }
}
