//! Checks whether a copy holds any user data.

use std::path::Path;

use quorate_core::engine::Fault;
use quorate_core::wire::Content;
use rusqlite::Connection;

use super::open::{self, BEGIN, ConnectionRole, run};
use crate::sqlite::errors::fault;

/// Shadow tables are excluded because an empty full-text index already has rows in them.
const USER_TABLES: &str = "SELECT name FROM pragma_table_list \
    WHERE schema = 'main' AND type IN ('table', 'virtual') \
    AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_quorate*' ORDER BY type";

/// Whether the copy at `path` has user tables and rows. Reads at most one row per table.
pub(crate) fn user_content(path: &Path) -> Result<Content, Fault> {
    inspect(&open::connect(path, ConnectionRole::Reader)?).map_err(fault)
}

fn inspect(conn: &Connection) -> rusqlite::Result<Content> {
    run(conn, BEGIN)?;
    let mut tables = conn.prepare(USER_TABLES)?;
    let mut content = Content::NoTables;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let query = format!("SELECT 1 FROM \"{}\" LIMIT 1", table?.replace('"', "\"\""));
        if conn.prepare(&query)?.exists([])? {
            return Ok(Content::Rows);
        }
        content = Content::Written;
    }
    Ok(content)
}
