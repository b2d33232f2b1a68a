//! The shard types that the cluster configuration and a client's layout share.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The shard that every database has.
pub const MAIN: &str = "main";
/// The name `*`. As a shard name it sets the defaults for all shards, including [`MAIN`].
pub const WILDCARD: &str = "*";
/// Names of OrientDB's internal clusters. Configuration files may list them, but they never become
/// shards.
pub const IGNORED_SHARD_NAMES: [&str; 2] = ["internal", "index"];

/// The status of one server's copy of a shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CopyStatus {
    /// The copy cannot serve: its server is away, it is not initialized, or it has failed.
    NotAvailable,
    /// The copy is catching up or receiving a snapshot.
    Synchronizing,
    /// The copy serves requests. The shard's leader grants this once the copy has caught up.
    Online,
    /// The copy is being backed up. It replicates the log, but neither serves nor owns the shard.
    Backup,
    /// An operator took the copy out of service. Only an operator ends this; it survives restarts.
    Offline,
}

impl fmt::Display for CopyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotAvailable => "NOT_AVAILABLE",
            Self::Synchronizing => "SYNCHRONIZING",
            Self::Online => "ONLINE",
            Self::Backup => "BACKUP",
            Self::Offline => "OFFLINE",
        })
    }
}

impl CopyStatus {
    /// Whether the shard's leader may change a copy from this status to `to`.
    ///
    /// `Backup` can be entered only from `Online`, and any active copy may become `NotAvailable`.
    /// Only an operator moves a copy into or out of `Offline`.
    #[must_use]
    pub fn may_become(self, to: Self) -> bool {
        use CopyStatus::{Backup, NotAvailable, Offline, Online, Synchronizing};
        match (self, to) {
            (Offline, _) | (_, Offline) => false,
            (NotAvailable, Synchronizing | Online) => true,
            (Synchronizing, Online | NotAvailable) => true,
            (Online, Synchronizing | Backup | NotAvailable) => true,
            (Backup, Online | NotAvailable) => true,
            (NotAvailable, _) | (Synchronizing, _) | (Online, _) | (Backup, _) => false,
        }
    }

    /// Whether the copy is known to hold all committed entries, apart from those in flight.
    #[must_use]
    pub fn is_complete(self) -> bool {
        matches!(self, Self::Online | Self::Backup)
    }
}
