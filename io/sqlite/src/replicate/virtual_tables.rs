//! Keeps the state that virtual tables hold outside of their rows from making copies differ.
//!
//! A connection configures a virtual table on first use and keeps that configuration. An FTS4 table
//! with `content=s` and no columns, for example, takes its columns from `s`, and cannot be opened
//! once `s` is gone. A statement that followers run as text could therefore succeed on one
//! connection and fail on another. Owner and followers both reconnect before such a statement.
//! See `tests/upstream/sqlite-fts4-drop-depends-on-connection.sh`.

use std::sync::Arc;

use rusqlite::Connection;

use super::capture::CaptureMode;
use super::catalog::{BUMP_VERSION, RELOAD};
use crate::execute::executor::Executor;
use quorate_system::lock;

/// Whether `table` is a shadow table of a virtual table.
pub(crate) fn is_shadow_table(conn: &Connection, table: &str) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM pragma_table_list(?1) WHERE schema = 'main' AND type = 'shadow'")?
        .exists([table])
}

impl Executor {
    /// Makes the connection open its virtual tables again, as a new connection would. They must
    /// have been flushed, and the authorizer's checks must be off.
    pub(crate) fn reconnect_virtual_tables(&mut self) -> rusqlite::Result<()> {
        self.set_capture_mode(CaptureMode::Ignore);
        // Reloading makes SQLite forget that the transaction has changed the schema, so a rollback
        // would leave those changes in memory. Another schema change marks the transaction again.
        let result = self.conn.execute_batch(&format!("{RELOAD}; {BUMP_VERSION}"));
        self.set_capture_mode(CaptureMode::Off);
        result
    }

    /// The script with which a follower runs `sql` on reconnected virtual tables.
    pub(crate) fn reconnecting_script(&self, sql: &str) -> String {
        if self.has_virtual_tables { format!("{RELOAD}; {sql}") } else { sql.to_owned() }
    }

    /// Runs a statement that is not a schema change, and captures the table that it may create: the
    /// first `merge` or `automerge` command on an FTS3 table creates its `…_stat` shadow table.
    /// Returns whether that happened.
    pub(crate) fn capturing_stat_tables<T>(&self, run: impl FnOnce() -> T) -> (T, bool) {
        if !self.has_virtual_tables {
            return (run(), false);
        }
        let capture = Arc::clone(&self.capture);
        // SQLite stores this text in the schema, so it is spelled as FTS3 spells it.
        let record = move |table: &str| {
            let name = table.replace('\'', "''");
            let sql =
                format!("CREATE TABLE IF NOT EXISTS '{name}'(id INTEGER PRIMARY KEY, value BLOB)");
            lock(&capture).script(&sql);
        };
        self.statements.authorizer.observe_created_tables(record, run)
    }
}
