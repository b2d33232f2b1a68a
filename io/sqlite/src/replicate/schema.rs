//! Executes and captures DDL, ANALYZE and pragmas, which are replicated as SQL or as their results.

use std::sync::Arc;

use quorate_engine::SqlLimits;
use quorate_engine::feed;
use quorate_sql::{Rows, SqlErrorKind, Statement};
use rusqlite::limits::Limit;
use rusqlite::{Connection, OptionalExtension as _};

use super::capture::CaptureMode;
use super::catalog::Catalog;
use super::effects;
use super::sequences::Sequences;
use super::tables::{TableError, TableInfo, quoted};
use crate::errors::{ExecError, code_and_message, refusal};
use crate::execute::authorizer::{RESERVED_PREFIX, STATISTICS, StatementInfo, is_reserved};
use crate::execute::executor::Executor;
use crate::execute::extensions::vector_index::{MARKER, find_untyped_column};
use crate::execute::pragmas::{DEFAULT_FOREIGN_KEYS, parse_bool};
use crate::execute::settings::Setting;
use crate::execute::statement::{ResultBudget, bind};
use crate::execute::transaction::TransactionFlags;
use crate::ffi::{memory, stack};
use crate::files::open::{COLUMNS_MAX, META, RECORDS};

/// The name prefix of SQLite's table-valued pragma functions.
const PRAGMA_PREFIX: &str = "pragma_";

impl Executor {
    /// Runs a statement that changes the schema, rebuilds indexes or gathers statistics.
    pub(crate) fn schema_statement(
        &mut self,
        statement: &Statement,
        info: &StatementInfo,
        limits: &SqlLimits,
        budget: &mut ResultBudget,
    ) -> Result<Rows, ExecError> {
        let (before, mode) = self.as_internal(|executor| {
            // Flush first. Otherwise the DDL would flush virtual tables while changes are ignored.
            if executor.has_virtual_tables {
                executor.flush_virtual_tables()?;
                // Followers do not use a virtual table for these.
                if !info.analyzes && !info.reindexes && info.created.is_none() {
                    executor.try_sql(Self::reconnect_virtual_tables)?;
                }
            }
            // Followers reproduce the statement's row changes by running it. The exception is a
            // DROP that changes other tables through foreign keys, which is rejected.
            let mode = match &info.dropped {
                Some(table) if !executor.has_virtual_tables => {
                    CaptureMode::Dropping(vec![table.clone()])
                }
                Some(table) => {
                    CaptureMode::Dropping(executor.try_sql(|e| with_shadow_tables(&e.conn, table))?)
                }
                None => CaptureMode::Ignore,
            };
            Ok((executor.schema_version()?, mode))
        })?;
        let catalog = self.as_internal(|executor| executor.catalog(info))?;
        if info.creates_temp {
            self.use_temp_schema();
        }
        self.set_capture_mode(mode);
        let rows = {
            let (mut prepared, _) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
            if prepared.parameter_count() > 0 && info.created.is_none() {
                return Err(refusal(
                    SqlErrorKind::Unsupported,
                    "parameters are not supported in schema changes, which are replicated as SQL \
                     text; write the values into the statement",
                ));
            }
            bind(&mut prepared, statement, limits)?;
            self.counters.track(&self.conn, false, || {
                self.statements.run(&self.conn, &mut prepared, budget)
            })?
        };
        self.set_capture_mode(CaptureMode::Off);
        self.check_capture()?;
        self.check_temp_schema()?;
        let changed = self.as_internal(Self::schema_version)? != before;
        if changed {
            self.schema_changed = true;
            self.statements.clear(&self.conn);
            self.capture().forget_tables();
        }
        if let Some(table) = info.created.as_ref().or(info.altered.as_ref()) {
            self.check_generated_columns(table)?;
        }
        self.as_internal(|executor| {
            executor.capture_schema_change(statement, info, catalog, changed)
        })?;
        Ok(rows)
    }

    /// Refuses VIRTUAL columns that build on each other too deeply to be computed. SQLite would store
    /// them, but followers compute them for their indexes, and a restore does for its check.
    /// Test: `generated_columns_that_are_too_deep_are_refused`.
    pub(crate) fn check_generated_columns(&mut self, table: &str) -> Result<(), ExecError> {
        let query = "SELECT name FROM pragma_table_xinfo(?1, 'main') WHERE hidden = 2";
        let check = |executor: &mut Self| {
            let mut columns = executor.conn.prepare_cached(query)?;
            let columns = columns.query_map([table], |row| memory::unlimited(|| row.get(0)))?;
            // Later columns are usually the deeper ones.
            for column in columns.collect::<Result<Vec<String>, _>>()?.iter().rev() {
                let sql = format!("SELECT {} FROM main.{}", quoted(column), quoted(table));
                let (compiled, is_too_deep) = stack::watching(|| executor.conn.prepare(&sql));
                // SQLite's other errors, such as an unknown function, are reported when the column is read.
                if let Err(error) = compiled
                    && (is_too_deep || code_and_message(&error).0 != rusqlite::ffi::SQLITE_ERROR)
                {
                    return Err(error);
                }
            }
            Ok(())
        };
        self.as_internal(|executor| executor.try_sql(check))
    }

    /// The current schema, if the statement is an `ALTER TABLE`.
    fn catalog(&mut self, info: &StatementInfo) -> Result<Option<Catalog>, ExecError> {
        let table = info.altered.as_deref();
        self.try_sql(|executor| table.map(|table| Catalog::read(&executor.conn, table)).transpose())
    }

    fn capture_schema_change(
        &mut self,
        statement: &Statement,
        info: &StatementInfo,
        before: Option<Catalog>,
        changed: bool,
    ) -> Result<(), ExecError> {
        if info.analyzes {
            return self.capture_statistics();
        }
        // Use the text as it was run. SQLite would store surrounding whitespace in the schema, or
        // treat it as part of a name.
        let sql = statement.sql.trim();
        // Each check reads the whole schema, so it runs only if the statement could fail it.
        let lower_case = sql.to_ascii_lowercase();
        let mentions = |word: &str| lower_case.contains(word);
        if info.reindexes {
            // `CREATE INDEX` counts as one too.
            if mentions(MARKER)
                && let Some(reason) =
                    self.try_sql(|executor| find_untyped_column(&executor.conn))?
            {
                return Err(refusal(SqlErrorKind::Unsupported, reason));
            }
            self.capture().script(sql);
        } else if changed {
            match &info.created {
                Some(table) => self.capture_created_table(table)?,
                None => match before.zip(self.catalog(info)?) {
                    Some((before, after)) => self.capture_alter_table(sql, &before, &after),
                    None => self.capture().script(&self.reconnecting_script(sql)),
                },
            }
            let creates_virtual_table = mentions("virtual");
            // The shadow tables of a virtual table begin with its name.
            let may_clash =
                self.has_virtual_tables && (info.altered.is_some() || mentions("_content"));
            if creates_virtual_table || may_clash || mentions(RESERVED_PREFIX) || mentions("pragma")
            {
                self.check_names()?;
            }
            if creates_virtual_table || self.has_virtual_tables && info.created.is_none() {
                self.try_sql(Self::detect_virtual_tables)?;
            }
            if !self.sequences.has_table() && self.try_sql(|e| Sequences::exist(&e.conn))? {
                self.sequences = Arc::new(self.sequences.existing());
            }
        }
        Ok(())
    }

    fn capture_alter_table(&self, sql: &str, before: &Catalog, after: &Catalog) {
        let (mut capture, sql) = (self.capture(), &self.reconnecting_script(sql));
        if let Some(edit) = before.script_to(after) {
            capture.script(&edit);
        } else if self.counters.settings().is_on(Setting::LegacyAlterTable) {
            capture.script("PRAGMA legacy_alter_table = ON");
            capture.script(sql);
            capture.script("PRAGMA legacy_alter_table = OFF");
            // A legacy rename updates references only if foreign keys are on, unlike on followers.
            capture.script(&before.text_changes(after));
        } else {
            capture.script(sql);
        }
    }

    /// Captures a new table as its stored definition, plus any rows from `AS SELECT`.
    fn capture_created_table(&mut self, name: &str) -> Result<(), ExecError> {
        let query = "SELECT name, sql FROM sqlite_schema
                     WHERE type = 'table' AND name = ?1 COLLATE NOCASE ORDER BY rowid DESC";
        let (name, sql): (String, String) =
            self.try_sql(|e| e.conn.query_row(query, [name], |row| row.try_into()))?;
        self.apply_numeric_affinity(&name)?;
        let table = self.load(&name)?;
        self.capture().script(&sql);
        self.try_sql(|executor| executor.capture_rows(&table))?;
        self.check_capture()
    }

    /// Captures every row of a table as an insert.
    fn capture_rows(&self, table: &TableInfo) -> rusqlite::Result<()> {
        // The rowid may exceed the column limit by one.
        self.conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX + 1)?;
        let statement = self.conn.prepare(&table.select());
        self.conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
        let mut statement = statement?;
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next()? {
            let rowid = table.rowid.as_ref().map(|_| row.get(0)).transpose()?;
            let first = usize::from(rowid.is_some());
            let values = (0..table.columns.len()).map(|column| row.get_ref(first + column));
            // rusqlite panics if SQLite cannot allocate a text that it reads.
            let values = memory::unlimited(|| values.collect::<Result<Vec<_>, _>>())?;
            self.capture().existing_row(table, rowid, &values);
            if self.watch.is_too_large() {
                break;
            }
        }
        Ok(())
    }

    /// Reapplies column affinity. SQLite declares a column from a `CAST` in a compound query as
    /// `NUM` but fills it with a different affinity, so the owner would store 5.0 where followers
    /// store 5.
    fn apply_numeric_affinity(&mut self, name: &str) -> Result<(), ExecError> {
        let query = "SELECT name FROM pragma_table_info(?1, 'main') WHERE type = 'NUM'";
        let columns: Vec<String> = self.try_sql(|executor| {
            executor.conn.prepare_cached(query)?.query_map([name], |row| row.get(0))?.collect()
        })?;
        self.set_capture_mode(CaptureMode::Ignore);
        for column in &columns {
            let (table, column) = (quoted(name), quoted(column));
            let sql = format!(
                "UPDATE main.{table} SET {column} = {column} WHERE typeof({column}) = 'real'"
            );
            self.try_sql(|executor| executor.conn.execute(&sql, []))?;
        }
        self.set_capture_mode(CaptureMode::Off);
        Ok(())
    }

    /// Captures the statistics tables, since the result of ANALYZE depends on the physical layout.
    fn capture_statistics(&mut self) -> Result<(), ExecError> {
        self.capture().forget_tables();
        let encoded = self.try_sql(|executor| {
            let mut tables: Vec<(&str, usize, usize, Vec<u8>)> = Vec::new();
            for name in STATISTICS {
                let query = "SELECT 1 FROM sqlite_schema WHERE name = ?1";
                if executor.conn.prepare(query)?.exists([name])? {
                    let (rows, columns, bytes) = encode_statistics(executor, name)?;
                    tables.push((name, rows, columns, bytes));
                }
            }
            Ok(tables)
        })?;
        if !encoded.is_empty() {
            self.capture().add(|out| {
                effects::put_statistics(out, encoded.len());
                for (name, rows, columns, bytes) in &encoded {
                    effects::put_statistics_table(out, name, *rows, *columns);
                    out.extend_from_slice(bytes);
                }
            });
        }
        Ok(())
    }

    /// Runs a pragma that the authorizer has allowed.
    pub(crate) fn pragma(
        &mut self,
        name: &str,
        value: Option<&str>,
        statement: &Statement,
        limits: &SqlLimits,
        budget: &mut ResultBudget,
        flags: &mut TransactionFlags,
    ) -> Result<Rows, ExecError> {
        match (name, value) {
            ("foreign_keys", Some(value)) => {
                self.choose_foreign_keys(parse_bool(value), flags)?;
                return Ok(Rows::default());
            }
            (DEFAULT_FOREIGN_KEYS, Some(value)) => {
                self.capture_foreign_keys(parse_bool(value))?;
                return Ok(Rows::default());
            }
            ("optimize", _) => {
                let info = StatementInfo { analyzes: true, ..StatementInfo::default() };
                return self.schema_statement(statement, &info, limits, budget);
            }
            _ => {}
        }
        let rows = {
            let (mut prepared, _) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
            self.statements.run(&self.conn, &mut prepared, budget)?
        };
        match (name, value) {
            ("defer_foreign_keys", Some(_)) => flags.defers = true,
            ("user_version" | "application_id", Some(_)) => {
                let sql = format!("PRAGMA {name}");
                let read = |e: &mut Self| e.conn.query_row(&sql, [], |row| row.get(0));
                let number: i64 = self.as_internal(|executor| executor.try_sql(read))?;
                self.capture().script(&format!("PRAGMA {name} = {number}"));
            }
            _ => {}
        }
        Ok(rows)
    }

    /// Checks all schema names, because ALTER can introduce names that the authorizer does not see.
    pub(super) fn check_names(&self) -> Result<(), ExecError> {
        let forbidden =
            find_forbidden_name(&self.conn).map_err(|error| self.statements.map_error(&error))?;
        forbidden.map_or(Ok(()), |reason| Err(refusal(SqlErrorKind::Unsupported, reason)))
    }

    fn load(&self, name: &str) -> Result<TableInfo, ExecError> {
        TableInfo::load_checked(&self.conn, name).map_err(|error| match error {
            TableError::Unsupported(reason) => refusal(SqlErrorKind::Unsupported, reason),
            TableError::Sql(error) => self.statements.map_error(&error),
        })
    }

    fn schema_version(&mut self) -> Result<i64, ExecError> {
        self.try_sql(|executor| {
            executor.conn.prepare_cached("PRAGMA schema_version")?.query_row([], |row| row.get(0))
        })
    }

    /// Runs internal statements within a client transaction, with the authorizer's checks disabled.
    pub(crate) fn as_internal<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        self.statements.authorizer.set_enforcing(false);
        let result = work(self);
        self.statements.authorizer.set_enforcing(true);
        result
    }

    pub(crate) fn try_sql<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> rusqlite::Result<T>,
    ) -> Result<T, ExecError> {
        work(self).map_err(|error| self.statements.map_error(&error))
    }
}

/// The error message for the first schema object with a forbidden name or definition, if any.
pub(crate) fn find_forbidden_name(conn: &Connection) -> rusqlite::Result<Option<String>> {
    for find in [
        find_reserved_name,
        find_internal_foreign_key,
        find_shadow_table_clash,
        find_untyped_column,
    ] {
        if let Some(reason) = find(conn)? {
            return Ok(Some(reason));
        }
    }
    Ok(None)
}

/// The error message for an object that has a reserved name, is attached to an internal table, or
/// shadows a table-valued pragma function.
fn find_reserved_name(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT type, name, tbl_name FROM sqlite_schema
         WHERE (substr(name, 1, length(?1)) = ?1 COLLATE NOCASE AND name NOT IN (?2, ?3, ?5))
            OR (type IN ('index', 'trigger') AND tbl_name IN (?2, ?3, ?5))
            OR (type IN ('table', 'view') AND substr(name, 1, length(?4)) = ?4 COLLATE NOCASE)
         LIMIT 1",
    )?
    .query_row((RESERVED_PREFIX, META, RECORDS, PRAGMA_PREFIX, feed::TABLE), |row| {
        let (kind, name, table): (String, String, String) = (row.get(0)?, row.get(1)?, row.get(2)?);
        Ok(if is_reserved(&name) {
            format!(
                "{kind} {name}: names that begin with {RESERVED_PREFIX} are reserved for Quorate"
            )
        } else if is_reserved(&table) {
            format!("{kind} {name} is defined on {table}, which is reserved for Quorate")
        } else {
            format!(
                "{kind} {name}: names that begin with {PRAGMA_PREFIX} are reserved because they \
                 hide SQLite's built-in tables"
            )
        })
    })
    .optional()
}

/// The error message for a foreign key that refers to an internal table. The authorizer does not
/// see such references, and SQLite would check them on every commit.
fn find_internal_foreign_key(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT s.name, f.\"table\" FROM sqlite_schema AS s, pragma_foreign_key_list(s.name, 'main') AS f
         WHERE s.type = 'table' AND s.name NOT IN (?2, ?3) AND instr(lower(s.sql), ?1)
           AND substr(f.\"table\", 1, length(?1)) = ?1 COLLATE NOCASE LIMIT 1",
    )?
    .query_row((RESERVED_PREFIX, META, RECORDS), |row| {
        let (table, parent): (String, String) = (row.get(0)?, row.get(1)?);
        Ok(format!(
            "a foreign key of table {table} refers to {parent}, which is reserved for Quorate"
        ))
    })
    .optional()
}

/// The error message for a user table that SQLite mistakes for the content table of a full-text
/// index, which would make it read-only. A real content table has different columns.
fn find_shadow_table_clash(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT t.name FROM pragma_table_list AS t, pragma_table_info(t.name, 'main') AS c
         WHERE t.schema = 'main' AND t.type = 'shadow' AND t.name GLOB '*_content'
           AND c.name NOT IN ('id', 'docid', 'langid') AND c.name NOT GLOB '[cl][0-9]*' LIMIT 1",
    )?
    .query_row([], |row| {
        let table: String = row.get(0)?;
        let index = table.rsplit_once('_').map_or("", |(index, _)| index);
        Ok(format!(
            "table {table} would be read-only because SQLite treats it as a shadow table of the \
             full-text index {index}; rename one of the two"
        ))
    })
    .optional()
}

/// A table and its shadow tables, which SQLite drops with it in separate internal statements.
fn with_shadow_tables(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut tables = vec![table.to_owned()];
    let mut shadows = conn.prepare_cached(
        "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'",
    )?;
    let mut rows = shadows.query([])?;
    while let Some(row) = rows.next()? {
        let name: String = row.get(0)?;
        // SQLite also splits the name at the last underscore.
        if name.rsplit_once('_').is_some_and(|(base, _)| base.eq_ignore_ascii_case(table)) {
            tables.push(name);
        }
    }
    Ok(tables)
}

fn encode_statistics(
    executor: &Executor,
    table: &str,
) -> rusqlite::Result<(usize, usize, Vec<u8>)> {
    let sql = format!("SELECT rowid, * FROM main.{} ORDER BY rowid", quoted(table));
    let mut statement = executor.conn.prepare(&sql)?;
    let columns = statement.column_count() - 1;
    let mut bytes = Vec::new();
    let mut count = 0;
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next()? {
        effects::put_zigzag(&mut bytes, row.get(0)?);
        for column in 0..columns {
            effects::put_value(&mut bytes, row.get_ref(column + 1)?);
        }
        count += 1;
    }
    Ok((count, columns, bytes))
}
