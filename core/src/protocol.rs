//! Protocol versions and the rules for rolling upgrades.
//!
//! During a rolling upgrade, two releases exchange packets and read each other's log entries.
//! Therefore:
//!
//! * A released encoding is frozen: no field is added, removed or changed. A new feature is a new
//!   variant at the end of its enum, and requires the next [`Protocol`].
//! * A peer is sent only packets that it understands. It announces its protocol version in its
//!   [`crate::Incarnation`].
//! * A new kind of entry may be appended only when all servers in the configuration understand it.
//!   A server that still meets an unknown entry, after a downgrade, stops: skipping the entry would
//!   make its configuration diverge from the others'.

use core::fmt;

use serde::{Deserialize, Serialize};

/// A version of the node-to-node protocol. Each version includes all earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Protocol(pub u16);

impl Protocol {
    /// The initial version.
    pub const FIRST: Self = Self(1);
    /// The configuration is relayed to removed servers that shards still need:
    /// [`crate::wire::Packet::RelayedConfig`].
    pub const CONFIG_RELAY: Self = Self(2);
    /// A reconnecting node is sent the log positions that it has acknowledged:
    /// [`crate::wire::Packet::AckWatermarks`].
    pub const ACK_WATERMARKS: Self = Self(3);
    /// Adds [`crate::configuration::Rejection::DefaultPassword`] and
    /// [`crate::wire::Packet::LocalPeers`].
    pub const SAFE_DEFAULTS: Self = Self(4);
    /// The server holds read snapshots: [`crate::snapshot_read`].
    pub const SNAPSHOT_READS: Self = Self(4);
    /// Peers report their SQLite versions: [`crate::wire::Packet::SqliteVersions`].
    pub const SQLITE_VERSIONS: Self = Self(4);
    /// Commands wait for their effect on other servers: [`crate::wire::Packet::Barrier`].
    pub const BARRIER: Self = Self(4);
    /// Clusters with conflicting databases can merge: [`crate::wire::Packet::Merge`].
    pub const MERGE: Self = Self(4);
    /// SQL messages may exceed the packet size: [`crate::wire::Packet::Fragment`].
    pub const FRAGMENTS: Self = Self(5);
    /// The schema may use FTS3, FTS4, Geopoly, `REGEXP`, and the percentile and vector functions.
    pub const SQL_EXTENSIONS: Self = Self(5);
    /// Forwarded requests report progress and can be cancelled:
    /// [`crate::wire::Packet::SqlProgress`].
    pub const SQL_PROGRESS: Self = Self(5);
    /// The server spools large results and routes requests for them: [`crate::spool`].
    pub const SPOOLED_RESULTS: Self = Self(5);
    /// A transaction may span several shard log entries ([`crate::shard::LogDecoder`]), and peers
    /// report their disk space: [`crate::wire::Packet::DiskSpace`].
    pub const LARGE_TRANSACTIONS: Self = Self(5);
    /// Followers rebuild their files when the owner runs `VACUUM`.
    pub const VACUUM: Self = Self(5);
    /// Entries carry their commit time, and owners report on their backups:
    /// [`crate::wire::Packet::Backups`].
    pub const BACKUP: Self = Self(5);
    /// An entry may evict sessions: [`crate::shard::SessionRecords::evicted`].
    pub const SESSION_EVICTION: Self = Self(5);
    /// The version of this release.
    pub const NEWEST: Self = Self(5);
}

impl Default for Protocol {
    fn default() -> Self {
        Self::NEWEST
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A version of SQLite, encoded like `SQLITE_VERSION_NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SqliteVersion(pub u32);

impl SqliteVersion {
    /// The version bundled with releases before [`Protocol::SQLITE_VERSIONS`].
    pub const UNREPORTED: Self = Self(3_054_001);
}

impl fmt::Display for SqliteVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0 / 1_000_000, self.0 / 1_000 % 1_000, self.0 % 1_000)
    }
}
