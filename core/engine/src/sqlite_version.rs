//! The version of SQLite, as nodes report it to each other and to operators.

use core::fmt;

use serde::{Deserialize, Serialize};

/// A version of SQLite, encoded like `SQLITE_VERSION_NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SqliteVersion(pub u32);

impl fmt::Display for SqliteVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0 / 1_000_000, self.0 / 1_000 % 1_000, self.0 % 1_000)
    }
}
