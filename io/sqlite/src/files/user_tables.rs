//! Checks whether a copy has any user table.

use std::path::Path;

use quorate_engine::Fault;

use super::open::{self, ConnectionRole};
use crate::errors::fault;

const USER_TABLES: &str = "SELECT 1 FROM sqlite_schema \
    WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate*'";

/// Whether the copy at `path` has one.
pub fn has_user_tables(path: &Path) -> Result<bool, Fault> {
    let conn = open::connect(path, ConnectionRole::Reader)?;
    conn.prepare(USER_TABLES).and_then(|mut tables| tables.exists([])).map_err(fault)
}
