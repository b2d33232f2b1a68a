//! Removes what the indexes and statistics of a database still hold of its deleted rows.
//!
//! Unlike free pages, these remnants are content: a backup keeps them, and so does a rebuild of the
//! file. A clone is given to other readers, so it must not.

use std::path::Path;

use quorate_sql::lexer::Token;
use rusqlite::Connection;

use super::adopt::AdoptError;
use super::convert::connect;
use crate::execute::schema_text;
use crate::replicate::tables::quoted;

/// Purges the snapshot at `path`. The remnants move to its free pages, which a rebuild leaves behind.
pub(super) fn purge_deleted_rows(path: &Path) -> Result<(), AdoptError> {
    let conn = connect(path)?;
    conn.query_row("PRAGMA journal_mode = OFF", [], |_| Ok(()))?;
    conn.execute_batch("PRAGMA synchronous = OFF; BEGIN")?;
    let tables = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";
    let tables: Vec<(String, String)> =
        conn.prepare(tables)?.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?;
    for (name, sql) in &tables {
        match schema_text::module_of(sql).map(str::to_ascii_lowercase).as_deref() {
            Some("fts3" | "fts4" | "fts5") => purge_full_text_index(&conn, name, sql)?,
            Some("rtree" | "rtree_i32") => refill(&conn, name, sql, false)?,
            Some("geopoly") => refill(&conn, name, sql, true)?,
            _ => {}
        }
    }
    // The samples are index entries as of the last ANALYZE. `sqlite_stat1` has only counts.
    if conn.table_exists(None, "sqlite_stat4")? {
        conn.execute_batch("DELETE FROM sqlite_stat4")?;
    }
    conn.execute_batch("COMMIT")?;
    Ok(conn.close().map_err(|(_, error)| error)?)
}

/// A deletion only adds a marker to the index, which names the row's terms once more.
fn purge_full_text_index(conn: &Connection, name: &str, sql: &str) -> rusqlite::Result<()> {
    let tokens: Vec<_> = schema_text::significant_tokens(sql).collect();
    let sets_content = |pair: &[Token<'_>]| pair[0].is("content") && pair[1] == Token::Other('=');
    // Without content of its own, the index is all there is, or may differ from its table on purpose.
    let command = if tokens.windows(2).any(sets_content) { "optimize" } else { "rebuild" };
    let table = quoted(name);
    conn.execute(&format!("INSERT INTO {table}({table}) VALUES(?1)"), [command]).map(drop)
}

/// The nodes of an R-Tree keep deleted cells behind their last one.
fn refill(conn: &Connection, name: &str, sql: &str, has_rowid: bool) -> rusqlite::Result<()> {
    let table = format!("main.{}", quoted(name));
    let select = conn.prepare(&format!("SELECT * FROM {table}"))?;
    let rowid = has_rowid.then(|| "_rowid_".to_owned());
    let columns = Vec::from_iter(select.column_names().map(quoted).chain(rowid));
    let columns = columns.join(", ");
    drop(select);
    conn.execute_batch(&format!(
        "CREATE TEMP TABLE _quorate_rows AS SELECT {columns} FROM {table}; DROP TABLE {table}"
    ))?;
    conn.execute(sql, [])?;
    conn.execute_batch(&format!(
        "INSERT INTO {table}({columns}) SELECT * FROM _quorate_rows; DROP TABLE _quorate_rows"
    ))
}
