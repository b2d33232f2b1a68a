//! libSQL's `ALTER TABLE t ALTER COLUMN c TO c definition`, which SQLite does not have.
//!
//! libSQL only replaces the column's text in the schema. Rows and indexes that no longer fit it
//! would behave differently depending on their physical form, which varies between copies. The
//! statement therefore becomes a script that also rewrites them. The owner runs that script with a
//! follower's settings and replicates it.

mod syntax;

use std::path::Path;

use quorate_sql::Rows;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Error, OptionalExtension as _, ffi};

use super::capture::CaptureMode;
use super::catalog::{BUMP_VERSION, RELOAD, replace_table_sql};
use super::tables::quoted;
use crate::errors::{ExecError, fault};
use crate::execute::authorizer::is_reserved;
use crate::execute::executor::Executor;
use crate::ffi::memory;
use crate::files::open::{self, ConnectionRole};
use quorate_sql::lexer::Tokens;
pub(crate) use syntax::AlterColumn;

/// The indexes that implement a table's `PRIMARY KEY` and `UNIQUE` constraints, as comparable text.
/// `REINDEX` can change a collation, except in the key of a `WITHOUT ROWID` table.
const KEYS: &str = "
    SELECT coalesce(group_concat(concat_ws(' ', i.name, i.origin, x.cid, x.desc,
                                           iif(t.wr AND i.origin = 'pk', upper(x.coll), ''))
                                 ORDER BY i.name, x.seqno), '')
    FROM pragma_table_list(?1) t, pragma_index_list(?1) i, pragma_index_xinfo(i.name) x
    WHERE x.key";

/// The properties of a table and one of its columns, as SQLite derives them from the definition.
struct Shape {
    keys: String,
    without_rowid: bool,
    autoincrement: bool,
    /// The column's 1-based position in the primary key, or 0.
    key_position: i64,
    /// 0 for an ordinary column; otherwise the kind of generated column.
    hidden: i64,
    decltype: String,
    default: Option<String>,
    not_null: bool,
    has_generated_columns: bool,
    /// The column itself unless it is generated, in which case any ordinary column.
    assignable: String,
}

impl Shape {
    /// Creates the table in an empty database, where a bad definition can do no harm.
    fn of(create_table: &str, table: &str, column: &str) -> rusqlite::Result<Self> {
        let conn = open::connect(Path::new(":memory:"), ConnectionRole::Applier)
            .map_err(|fault| failure(ffi::SQLITE_NOMEM, fault.to_string()))?;
        // Drop the error's excerpt, which quotes a statement that the client did not send.
        conn.execute(create_table, []).map_err(|error| match error {
            Error::SqlInputError { error, msg, .. } => Error::SqliteFailure(error, Some(msg)),
            other => other,
        })?;
        let keys: String = conn.query_row(KEYS, [table], |row| row.get(0))?;
        let query = "
            SELECT (SELECT wr FROM pragma_table_list(?1)), pk, hidden, upper(type), dflt_value,
                   \"notnull\", (SELECT max(hidden) > 0 FROM pragma_table_xinfo(?1)),
                   iif(hidden, (SELECT name FROM pragma_table_info(?1)), name)
            FROM pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE";
        conn.query_row(query, [table, column], |row| {
            Ok(Self {
                keys,
                without_rowid: row.get(0)?,
                autoincrement: has_keyword(create_table, "autoincrement"),
                key_position: row.get(1)?,
                hidden: row.get(2)?,
                decltype: row.get(3)?,
                default: row.get(4)?,
                not_null: row.get(5)?,
                has_generated_columns: row.get(6)?,
                assignable: row.get(7)?,
            })
        })
    }

    /// The constraint, if any, in which `new` differs although the table's storage depends on it.
    fn fixed_constraint(&self, new: &Self) -> Option<&'static str> {
        let is_row_key = self.without_rowid && self.key_position > 0;
        if self.key_position != new.key_position
            || self.autoincrement != new.autoincrement
            || self.key_position > 0 && self.keys != new.keys
            || is_row_key && self.decltype != new.decltype
        {
            Some("PRIMARY KEY")
        } else if self.keys != new.keys {
            Some("UNIQUE")
        } else {
            (self.hidden != new.hidden).then_some("GENERATED")
        }
    }
}

/// How a column is changed on every copy.
struct Plan {
    table: String,
    script: String,
    /// Whether existing rows may violate the new type or `NOT NULL` constraint.
    needs_validation: bool,
}

impl Plan {
    fn new(conn: &Connection, alter: &AlterColumn<'_>) -> rusqlite::Result<Self> {
        let (table, old_sql) = find_table(conn, alter)?;
        // Temporary triggers cannot be turned off, and would fire when the rows are rewritten.
        let query = "SELECT 1 FROM sqlite_temp_schema WHERE tbl_name = ?1 COLLATE NOCASE
                     AND type = 'trigger'";
        if conn.prepare(query)?.exists([&table])? {
            return Err(invalid(format!(
                "drop the temporary triggers on {table} to alter a column"
            )));
        }
        let AlterColumn { column, new_name, definition, .. } = alter;
        let query = "SELECT cid FROM pragma_table_xinfo(?1, 'main') WHERE name = ?2 COLLATE NOCASE";
        let number: Option<u16> =
            conn.query_row(query, [&table, column], |r| r.get(0)).optional()?;
        let span = number
            .and_then(|number| syntax::column_span(&old_sql, number.into()))
            .ok_or_else(|| invalid(format!("no such column: \"{column}\"")))?;
        if !new_name.eq_ignore_ascii_case(column) {
            return Err(invalid(format!(
                "ALTER COLUMN cannot rename \"{column}\" to \"{new_name}\"; use RENAME COLUMN"
            )));
        }
        let new_sql = [&old_sql[..span.start], definition, &old_sql[span.end..]].concat();
        let old = Shape::of(&old_sql, &table, column)?;
        let new = Shape::of(&new_sql, &table, column)?;
        if let Some(constraint) = old.fixed_constraint(&new) {
            return Err(invalid(format!(
                "cannot change {table}.{column} to {definition}: {constraint} constraint cannot be \
                 altered; create a new table and copy the rows"
            )));
        }
        let collates = has_keyword(&old_sql[span], "collate") || has_keyword(definition, "collate");
        let converts = old.decltype != new.decltype || collates || new.hidden != 0;
        let (target, assignable) = (quoted(&table), quoted(&new.assignable));
        let rewrite = format!("UPDATE OR ABORT main.{target} SET {assignable} = {assignable};");
        let reindex = format!("REINDEX main.{target};");
        let mut script = String::new();
        let rewrites = converts || old.default != new.default;
        if rewrites {
            // A row that is older than the column has no value for it and reads as the default.
            script += &rewrite;
        }
        script += &replace_table_sql(&table, &new_sql);
        if converts {
            // The update finds the old index entries only if they follow the new definition.
            script.extend([reindex.as_str(), rewrite.as_str()]);
        }
        if rewrites && new.has_generated_columns {
            // The update recomputes all STORED columns, but not every index on them.
            script += &reindex;
        }
        Ok(Self { table, script, needs_validation: converts || new.not_null && !old.not_null })
    }

    fn run(&self, conn: &Connection) -> rusqlite::Result<()> {
        conn.execute_batch(&self.script)?;
        // The script's reload made SQLite forget that a rollback must discard the parsed schema.
        conn.execute_batch(BUMP_VERSION)?;
        if !self.needs_validation {
            return Ok(());
        }
        let check = format!("PRAGMA main.quick_check({})", quoted(&self.table));
        let finding: String = conn.query_row(&check, [], |row| row.get(0))?;
        match finding.strip_prefix("NULL value in ") {
            Some(column) => Err(failure(
                ffi::SQLITE_CONSTRAINT_NOTNULL,
                format!("NOT NULL constraint failed: {column}; update the existing rows first"),
            )),
            None if finding == "ok" => Ok(()),
            None => Err(failure(ffi::SQLITE_CONSTRAINT, finding)),
        }
    }
}

/// The name and the definition of the table to alter.
fn find_table(conn: &Connection, alter: &AlterColumn<'_>) -> rusqlite::Result<(String, String)> {
    let query = "
        SELECT t.name, iif(t.schema = 'temp', 'temporary', t.type), s.sql
        FROM pragma_table_list(?1) t LEFT JOIN main.sqlite_schema s
          ON s.name = t.name AND s.type = 'table'
        WHERE t.schema = coalesce(lower(?2), t.schema) ORDER BY t.schema DESC";
    let found: Option<(String, String, Option<String>)> =
        conn.query_row(query, (&alter.table, &alter.schema), |row| row.try_into()).optional()?;
    match found.filter(|(name, ..)| !is_reserved(name)) {
        None => Err(invalid(format!("no such table: {}", alter.table))),
        Some((name, kind, Some(sql))) if kind == "table" && !name.starts_with("sqlite_") => {
            Ok((name, sql))
        }
        Some((name, ..)) => Err(invalid(format!(
            "cannot alter a column of {name}: it is a view, or a temporary, virtual or system table"
        ))),
    }
}

impl Executor {
    /// Changes a column's definition and captures the script that does so.
    pub(crate) fn alter_column(&mut self, alter: &AlterColumn<'_>) -> Result<Rows, ExecError> {
        self.statements.authorizer.reset();
        self.as_internal(|executor| {
            if executor.has_virtual_tables {
                executor.flush_virtual_tables()?;
            }
            let plan = executor.try_sql(|executor| Plan::new(&executor.conn, alter))?;
            executor.schema_changed = true;
            executor.statements.clear(&executor.conn);
            executor.run_as_follower(&plan)?;
            executor.capture().script(&plan.script);
            // Normalization must not validate the existing rows either.
            executor.ignored_checks = true;
            executor.check_names()?;
            executor.check_capture()?;
            Ok(Rows::default())
        })
    }

    /// Runs the plan with triggers, foreign keys and `CHECK` constraints off. After an error the
    /// caller rolls the statement back.
    fn run_as_follower(&mut self, plan: &Plan) -> Result<(), ExecError> {
        let configure = |conn: &Connection, for_clients: bool, foreign_keys: bool| {
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, for_clients)?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, for_clients)?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, foreign_keys)?;
            conn.pragma_update(None, "ignore_check_constraints", !for_clients)
        };
        self.set_capture_mode(CaptureMode::Ignore);
        let result = configure(&self.conn, false, false).and_then(|()| plan.run(&self.conn));
        self.set_capture_mode(CaptureMode::Off);
        let result = result.map_err(|error| self.statements.map_error(&error));
        let restore = || {
            if result.is_err() {
                self.conn.execute_batch(RELOAD)?;
            }
            configure(&self.conn, true, self.enforces_foreign_keys())
        };
        self.watch.suspended(|| memory::unlimited(restore)).map_err(fault)?;
        result
    }
}

fn has_keyword(sql: &str, keyword: &str) -> bool {
    Tokens(sql).any(|token| token.is(keyword))
}

fn failure(code: i32, message: String) -> Error {
    Error::SqliteFailure(ffi::Error::new(code), Some(message))
}

fn invalid(message: String) -> Error {
    failure(ffi::SQLITE_ERROR, message)
}
