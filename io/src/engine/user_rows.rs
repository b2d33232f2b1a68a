//! Checks whether a copy holds any user data.

use std::path::Path;

use quorate_core::engine::Fault;
use rusqlite::Connection;

use super::errors::fault;
use super::open::{self, BEGIN, Role, run};

/// Shadow tables are excluded because an empty full-text index already has rows in them.
const USER_TABLES: &str = "SELECT name FROM pragma_table_list \
    WHERE schema = 'main' AND type IN ('table', 'virtual') \
    AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate*' ORDER BY type";

/// Whether any user table in the copy at `path` has a row. Reads at most one row per table.
pub(crate) fn has_user_rows(path: &Path) -> Result<bool, Fault> {
    any_row(&open::connect(path, Role::Reader)?).map_err(|error| fault(&error))
}

fn any_row(conn: &Connection) -> rusqlite::Result<bool> {
    run(conn, BEGIN)?;
    let mut tables = conn.prepare(USER_TABLES)?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let query = format!("SELECT 1 FROM \"{}\" LIMIT 1", table?.replace('"', "\"\""));
        if conn.prepare(&query)?.exists([])? {
            return Ok(true);
        }
    }
    Ok(false)
}
