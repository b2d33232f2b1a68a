//! Lets a transaction rebuild a parent table, and checks foreign keys when a transaction ends.
//!
//! Migration tools change a table by dropping it and putting a copy in its place. SQLite would run
//! the `ON DELETE` actions of its children, so such a `DROP TABLE` runs without foreign keys.
//!
//! SQLite's count of deferred violations is meaningless from then on: it lacks the orphans, but falls
//! when they get their parents back, which can hide a violation in any other table. The transaction
//! therefore ends with a check of all tables, which renaming them cannot evade either.

use quorate_sql::{SqlError, SqlErrorKind};
use rusqlite::OptionalExtension as _;
use rusqlite::config::DbConfig;

use super::executor::Executor;
use super::transaction::TransactionFlags;
use crate::errors::{ExecError, fault, refusal};
use crate::ffi::{has_deferred_violations, memory};
use crate::replicate::tables::quoted;

impl Executor {
    /// Runs `PRAGMA foreign_keys = on` for the rest of the transaction.
    pub(crate) fn choose_foreign_keys(
        &mut self,
        on: bool,
        flags: &mut TransactionFlags,
    ) -> Result<(), ExecError> {
        // Its sender expects a lasting effect, and must not be told that it has had one.
        if flags.is_single_statement && on != self.enforces_foreign_keys() {
            let message = "PRAGMA foreign_keys lasts only for its request, which has no other \
                           statement; send it together with the statements that need it. An admin \
                           can change the setting for all clients with PRAGMA default_foreign_keys";
            return Err(refusal(SqlErrorKind::Unsupported, message));
        }
        flags.foreign_keys = Some(on);
        Ok(self.override_foreign_keys(Some(on)).map_err(fault)?)
    }

    /// Runs a schema statement. If it drops a parent table within a transaction, the children stay
    /// as they are.
    pub(super) fn keeping_children<T>(
        &mut self,
        dropped: Option<&str>,
        flags: &mut TransactionFlags,
        run: impl FnOnce(&mut Self) -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        if flags.is_single_statement || !self.enforces_foreign_keys() {
            return run(self);
        }
        let Some(table) = dropped else { return run(self) };
        if !self.as_internal(|executor| executor.try_sql(|it| it.has_children(table)))? {
            return run(self);
        }
        flags.dropped_parent = true;
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false).map_err(fault)?;
        let result = run(self);
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true).map_err(fault)?;
        result
    }

    /// Fails if the ending transaction violates a foreign key. The authorizer must be off.
    pub(super) fn check_foreign_keys(&mut self, flags: &TransactionFlags) -> Result<(), ExecError> {
        if flags.dropped_parent {
            if let Some((child, parent)) = self.try_sql(|it| it.find_orphan())? {
                return Err(violation(&format!(
                    ": a row of table {child} has no parent in table {parent}; no changes were \
                     made. After DROP TABLE of a parent, PRAGMA foreign_key_check must find \
                     nothing. Recreate the table with its keys, or DELETE its rows before the DROP"
                )));
            }
        } else if has_deferred_violations(&self.conn) {
            return Err(violation(""));
        }
        if flags.defers || flags.dropped_parent {
            // This also clears the count. Both would otherwise last until the whole batch commits.
            self.try_sql(|it| it.conn.execute_batch("PRAGMA defer_foreign_keys = OFF"))?;
        }
        Ok(())
    }

    /// Whether a row of another table refers to a table with this name.
    fn has_children(&self, parent: &str) -> rusqlite::Result<bool> {
        for schema in self.schemas() {
            let mut columns = self.conn.prepare(&format!(
                "SELECT t.name, k.\"from\"
                 FROM {schema}.sqlite_schema AS t, pragma_foreign_key_list(t.name, '{schema}') AS k
                 WHERE t.type = 'table' AND t.name <> ?1 COLLATE NOCASE AND instr(lower(t.sql), 'references')
                   AND k.\"table\" = ?1 COLLATE NOCASE"
            ))?;
            for found in columns.query_map([parent], |row| names(row, 1))? {
                let (child, column) = found.map(|(child, key)| (quoted(&child), quoted(&key)))?;
                let sql = format!("SELECT 1 FROM {schema}.{child} WHERE {column} NOT NULL");
                if self.conn.prepare(&sql)?.exists([])? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The child and the parent table of a violated foreign key.
    fn find_orphan(&self) -> rusqlite::Result<Option<(String, String)>> {
        let check = |schema| {
            let sql = format!("PRAGMA {schema}.foreign_key_check");
            self.conn.query_row(&sql, [], |row| names(row, 2)).optional()
        };
        self.schemas().iter().find_map(|schema| check(schema).transpose()).transpose()
    }

    fn schemas(&self) -> &'static [&'static str] {
        if self.temp.in_use { &["main", "temp"] } else { &["main"] }
    }
}

/// The texts in the first column of `row` and in another.
fn names(row: &rusqlite::Row<'_>, other: usize) -> rusqlite::Result<(String, String)> {
    // rusqlite panics if SQLite cannot allocate a text that it reads.
    memory::unlimited(|| Ok((row.get(0)?, row.get(other)?)))
}

fn violation(detail: &str) -> ExecError {
    let message = format!("FOREIGN KEY constraint failed at the end of the transaction{detail}");
    let code = rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY;
    ExecError::Sql(SqlError::new(SqlErrorKind::Constraint, code, message))
}
