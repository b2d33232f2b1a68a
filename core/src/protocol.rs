//! The versions that nodes exchange.
//!
//! There is one protocol. The handshake refuses a peer of any other version, so nothing else in a
//! node depends on it. Each incarnation records its version, from which a later release can tell
//! when all servers understand a new packet or entry.
//!
//! A server that meets an unknown log entry stops: skipping the entry would make its state diverge
//! from the others'.

use core::fmt;

use serde::{Deserialize, Serialize};

/// The next step for an operator whose data or servers are of an incompatible build.
pub const MIGRATION_ADVICE: &str = "to move a database, run `quorate backup` with the build that \
    wrote it, then `quorate db create --from` or `quorate restore` on a cluster of the other build";

/// A version of the node-to-node protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Protocol(pub u16);

impl Protocol {
    /// The version of this build.
    pub const CURRENT: Self = Self(11);
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A version of SQLite, encoded like `SQLITE_VERSION_NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SqliteVersion(pub u32);

impl fmt::Display for SqliteVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0 / 1_000_000, self.0 / 1_000 % 1_000, self.0 % 1_000)
    }
}
