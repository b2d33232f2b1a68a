//! The versions of SQLite and of builds, as nodes report them to each other and to operators.

use core::fmt;

use serde::{Deserialize, Serialize};

/// The next step for an operator whose data or servers are of an incompatible build.
pub const MIGRATION_ADVICE: &str = "to move a database, run `quorate backup` with the build that \
    wrote it, then `quorate db create --from` or `quorate restore` on a cluster of the other build";

/// A version of SQLite, encoded like `SQLITE_VERSION_NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SqliteVersion(pub u32);

impl fmt::Display for SqliteVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0 / 1_000_000, self.0 / 1_000 % 1_000, self.0 % 1_000)
    }
}
