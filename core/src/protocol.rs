//! Which release understands what.
//!
//! Servers are replaced by a newer release one after the other. Meanwhile two releases speak with each
//! other, and read what the other has written to their logs. So:
//!
//! * What a release has sent or written stays as it is: no field of it comes, goes or changes. What is new
//!   is a new variant, at the end of its enum, and has the next [`Protocol`].
//! * A peer is sent only what it understands; it says which protocol it speaks with its [`crate::Start`].
//! * An entry that one server would not understand may be appended only once all of the configuration do.
//!   A server that meets such an entry all the same, because an older release was put back, stops: to pass it
//!   over would be to disagree with the others about what the configuration is.

use core::fmt;

use serde::{Deserialize, Serialize};

/// What a release speaks: whoever speaks a later one understands all the earlier ones too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Protocol(pub u16);

impl Protocol {
    /// The first one.
    pub const FIRST: Self = Self(1);
    /// Who is out of the configuration and still needed is told of it: [`crate::wire::Packet::Document`].
    pub const DOCUMENT: Self = Self(2);
    /// Whoever comes back is told what it has promised to hold: [`crate::wire::Packet::Promised`].
    pub const PROMISED: Self = Self(3);
    /// Adds [`crate::configuration::Rejection::DefaultPassword`] and
    /// [`crate::wire::Packet::LocalPeers`].
    pub const SAFE_DEFAULTS: Self = Self(4);
    /// The server holds read snapshots: [`crate::snapshot_read`].
    pub const SNAPSHOT_READS: Self = Self(4);
    /// Content hashes cover STORED generated columns: [`crate::engine::HashScope::Full`].
    pub const STORED_HASH: Self = Self(4);
    /// Peers report their SQLite versions: [`crate::wire::Packet::SqliteVersions`].
    pub const SQLITE_VERSIONS: Self = Self(4);
    /// Commands wait for their effect on other servers: [`crate::wire::Packet::Barrier`].
    pub const BARRIER: Self = Self(4);
    /// Clusters with conflicting databases can merge: [`crate::wire::Packet::Merge`].
    pub const MERGE: Self = Self(4);
    /// That of this release.
    pub const NEWEST: Self = Self(4);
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
