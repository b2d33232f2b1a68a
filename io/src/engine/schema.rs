//! Executes and captures DDL, ANALYZE and pragmas, which are replicated as SQL or as their results.

use std::sync::Arc;

use quorate_core::engine::{Rows, SqlErrorKind, SqlLimits, Statement};
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _, Row};

use super::authorizer::{Info, OWN_PREFIX, is_own};
use super::capture::Listen;
use super::catalog::Catalog;
use super::effects;
use super::errors::{Stop, refusal};
use super::execute::Seen;
use super::executor::Executor;
use super::open::{COLUMNS_MAX, META, NOTES};
use super::statement::{ResultBytes, bind};
use super::tables::{Table, TableError, quoted};

/// The name prefix of SQLite's table-valued pragma functions.
const PRAGMA_PREFIX: &str = "pragma_";

/// The tables that ANALYZE fills.
pub(super) const STATISTICS: [&str; 2] = ["sqlite_stat1", "sqlite_stat4"];

impl Executor {
    /// Runs a statement that changes the schema, rebuilds indexes or gathers statistics.
    pub(super) fn schema_statement(
        &mut self,
        statement: &Statement,
        info: &Info,
        limits: &SqlLimits,
        bytes: &mut ResultBytes,
    ) -> Result<Rows, Stop> {
        let (before, listen) = self.unguarded(|executor| {
            // Flush first. Otherwise the DDL would flush virtual tables while changes are ignored.
            if executor.has_virtual_tables {
                executor.flush_virtual_tables()?;
            }
            // Followers reproduce the statement's row changes by running it. The exception is a
            // DROP that changes other tables through foreign keys, which is rejected.
            let listen = match &info.dropped {
                Some(table) => Listen::Dropping(executor.sql(|e| with_parts(&e.conn, table))?),
                None => Listen::Nothing,
            };
            Ok((executor.schema_version()?, listen))
        })?;
        let catalog = self.unguarded(|executor| executor.catalog(info))?;
        self.listen(listen);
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
            self.counters.track(&self.conn, false, || self.statements.run(&mut prepared, bytes))?
        };
        self.listen(Listen::Closed);
        self.check_capture()?;
        let changed = self.unguarded(Self::schema_version)? != before;
        if changed {
            self.schema_changed = true;
            self.statements.forget(&self.conn);
            self.capture().forget_tables();
        }
        self.unguarded(|executor| executor.note_schema(statement, info, catalog, changed))?;
        Ok(rows)
    }

    /// The current schema, if the statement is an `ALTER TABLE`.
    fn catalog(&mut self, info: &Info) -> Result<Option<Catalog>, Stop> {
        let table = info.altered.as_deref();
        self.sql(|executor| table.map(|table| Catalog::read(&executor.conn, table)).transpose())
    }

    fn note_schema(
        &mut self,
        statement: &Statement,
        info: &Info,
        before: Option<Catalog>,
        changed: bool,
    ) -> Result<(), Stop> {
        if info.analyzes {
            return self.note_statistics();
        }
        // Use the text as it was run. SQLite would store surrounding whitespace in the schema, or
        // treat it as part of a name.
        let sql = statement.sql.trim();
        if info.reindexes {
            self.capture().script(sql);
        } else if changed {
            match &info.created {
                Some(table) => self.note_created(table)?,
                None => {
                    let catalogs = before.zip(self.catalog(info)?);
                    let edit = catalogs.and_then(|(before, after)| before.script_to(&after));
                    self.capture().script(edit.as_deref().unwrap_or(sql));
                }
            }
            self.check_names()?;
            self.sql(Self::look_for_virtual_tables)?;
            if !self.sequences.exist() {
                let exist = self.sql(|executor| {
                    super::sequences::Sequences::read(&executor.conn).map(|read| read.exist())
                })?;
                if exist {
                    self.sequences = Arc::new(self.sequences.existing());
                }
            }
        }
        Ok(())
    }

    /// Captures a new table as its stored definition, plus any rows from `AS SELECT`.
    fn note_created(&mut self, name: &str) -> Result<(), Stop> {
        let (name, sql): (String, String) = self.sql(|executor| {
            executor.conn.query_row(
                "SELECT name, sql FROM sqlite_schema
                 WHERE type = 'table' AND name = ?1 COLLATE NOCASE",
                [name],
                |row| Ok((row.get(0)?, row.get(1)?)),
            )
        })?;
        self.settle_numbers(&name)?;
        let table = Arc::new(self.load(&name)?);
        self.capture().script(&sql);
        let failed = {
            let mut statement =
                self.all_of(&table).map_err(|error| self.statements.explain(&error))?;
            let mut rows = statement.raw_query();
            loop {
                match rows.next() {
                    Ok(None) => break None,
                    Ok(Some(row)) => {
                        if let Err(error) = self.note_row(&table, row) {
                            break Some(error);
                        }
                        if self.watch.has_given_up() {
                            break None;
                        }
                    }
                    Err(error) => break Some(error),
                }
            }
        };
        match failed {
            Some(error) => Err(self.statements.explain(&error)),
            None => self.check_capture(),
        }
    }

    /// Reapplies column affinity. SQLite declares a column from a `CAST` in a compound query as
    /// `NUM` but fills it with a different affinity, so the owner would store 5.0 where followers
    /// store 5.
    fn settle_numbers(&mut self, name: &str) -> Result<(), Stop> {
        let columns: Vec<String> = self.sql(|executor| {
            let mut columns = executor
                .conn
                .prepare_cached("SELECT name FROM pragma_table_info(?1) WHERE type = 'NUM'")?;
            let names = columns.query_map([name], |row| row.get(0))?;
            names.collect()
        })?;
        self.listen(Listen::Nothing);
        for column in &columns {
            let (table, column) = (quoted(name), quoted(column));
            self.sql(|executor| {
                executor.conn.execute(
                    &format!(
                        "UPDATE main.{table} SET {column} = {column} WHERE typeof({column}) = 'real'"
                    ),
                    [],
                )
            })?;
        }
        self.listen(Listen::Closed);
        Ok(())
    }

    /// Prepares a query for all rows of a table. The rowid may exceed the column limit by one.
    fn all_of(&self, table: &Table) -> rusqlite::Result<rusqlite::Statement<'_>> {
        self.conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX + 1)?;
        let statement = self.conn.prepare(&table.select());
        self.conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
        statement
    }

    fn note_row(&self, table: &Arc<Table>, row: &Row<'_>) -> rusqlite::Result<()> {
        let (rowid, first) = match &table.rowid {
            Some(_) => (Some(row.get(0)?), 1),
            None => (None, 0),
        };
        let values = (0..table.columns.len())
            .map(|place| row.get_ref(first + place))
            .collect::<rusqlite::Result<Vec<ValueRef<'_>>>>()?;
        self.capture().existing_row(table, rowid, &values);
        Ok(())
    }

    /// Captures the statistics tables, since the result of ANALYZE depends on the physical layout.
    fn note_statistics(&mut self) -> Result<(), Stop> {
        self.capture().forget_tables();
        let put = self.sql(|executor| {
            let mut tables: Vec<(&str, usize, usize, Vec<u8>)> = Vec::new();
            for name in STATISTICS {
                let there = executor
                    .conn
                    .query_row("SELECT 1 FROM sqlite_schema WHERE name = ?1", [name], |_| Ok(()))
                    .optional()?
                    .is_some();
                if there {
                    let (rows, columns, bytes) = statistics_of(executor, name)?;
                    tables.push((name, rows, columns, bytes));
                }
            }
            Ok(tables)
        })?;
        if !put.is_empty() {
            self.capture().add(|out| {
                effects::put_statistics(out, put.len());
                for (name, rows, columns, bytes) in &put {
                    effects::put_statistics_table(out, name, *rows, *columns);
                    out.extend_from_slice(bytes);
                }
            });
        }
        Ok(())
    }

    /// Runs a pragma that the authorizer has allowed.
    pub(super) fn pragma(
        &mut self,
        name: &str,
        value: Option<&str>,
        statement: &Statement,
        limits: &SqlLimits,
        bytes: &mut ResultBytes,
        seen: &mut Seen,
    ) -> Result<Rows, Stop> {
        match (name, value) {
            ("foreign_keys", Some(value)) => {
                self.note_foreign_keys(truth(value))?;
                return Ok(Rows::default());
            }
            ("optimize", _) => {
                let info = Info { analyzes: true, ..Info::default() };
                return self.schema_statement(statement, &info, limits, bytes);
            }
            _ => {}
        }
        let rows = {
            let (mut prepared, _) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
            self.statements.run(&mut prepared, bytes)?
        };
        match (name, value) {
            ("defer_foreign_keys", Some(_)) => seen.defers = true,
            ("user_version" | "application_id", Some(_)) => {
                let number: i64 = self.unguarded(|executor| {
                    executor.sql(|executor| {
                        executor.conn.query_row(&format!("PRAGMA {name}"), [], |row| row.get(0))
                    })
                })?;
                self.capture().script(&format!("PRAGMA {name} = {number}"));
            }
            _ => {}
        }
        Ok(rows)
    }

    /// Checks all schema names, because ALTER can introduce names that the authorizer does not see.
    fn check_names(&self) -> Result<(), Stop> {
        let not_allowed = misnamed(&self.conn).map_err(|error| self.statements.explain(&error))?;
        not_allowed.map_or(Ok(()), |why| Err(refusal(SqlErrorKind::Unsupported, why)))
    }

    fn load(&self, name: &str) -> Result<Table, Stop> {
        Table::load_to_tell(&self.conn, name).map_err(|error| match error {
            TableError::Refused(why) => refusal(SqlErrorKind::Unsupported, why),
            TableError::Sql(error) => self.statements.explain(&error),
        })
    }

    fn schema_version(&mut self) -> Result<i64, Stop> {
        self.sql(|executor| {
            executor.conn.prepare_cached("PRAGMA schema_version")?.query_row([], |row| row.get(0))
        })
    }

    /// Runs internal statements within a client transaction, with the authorizer's checks disabled.
    fn unguarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        self.statements.authorizer.guard(false);
        let result = work(self);
        self.statements.authorizer.guard(true);
        result
    }

    fn sql<T>(&mut self, work: impl FnOnce(&mut Self) -> rusqlite::Result<T>) -> Result<T, Stop> {
        work(self).map_err(|error| self.statements.explain(&error))
    }
}

/// The error message for the first schema object with a forbidden name, if any.
pub(super) fn misnamed(conn: &Connection) -> rusqlite::Result<Option<String>> {
    for look in [taken_name, refers_to_ours, taken_for_a_part] {
        if let Some(why) = look(conn)? {
            return Ok(Some(why));
        }
    }
    Ok(None)
}

/// The error message for an object that has a reserved name, is attached to an internal table, or
/// shadows a table-valued pragma function.
fn taken_name(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT type, name, tbl_name FROM sqlite_schema
         WHERE (substr(name, 1, length(?1)) = ?1 COLLATE NOCASE AND name NOT IN (?2, ?3))
            OR (type IN ('index', 'trigger') AND tbl_name IN (?2, ?3))
            OR (type IN ('table', 'view') AND substr(name, 1, length(?4)) = ?4 COLLATE NOCASE)
         LIMIT 1",
    )?
    .query_row((OWN_PREFIX, META, NOTES, PRAGMA_PREFIX), |row| {
        let (kind, name, table): (String, String, String) = (row.get(0)?, row.get(1)?, row.get(2)?);
        Ok(if is_own(&name) {
            format!("{kind} {name}: names that begin with {OWN_PREFIX} are reserved for Quorate")
        } else if is_own(&table) {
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
fn refers_to_ours(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT s.name, f.\"table\" FROM sqlite_schema AS s, pragma_foreign_key_list(s.name) AS f
         WHERE s.type = 'table' AND s.name NOT IN (?2, ?3) AND s.sql LIKE '%' || ?1 || '%'
           AND substr(f.\"table\", 1, length(?1)) = ?1 COLLATE NOCASE LIMIT 1",
    )?
    .query_row((OWN_PREFIX, META, NOTES), |row| {
        let (table, parent): (String, String) = (row.get(0)?, row.get(1)?);
        Ok(format!(
            "a foreign key of table {table} refers to {parent}, which is reserved for Quorate"
        ))
    })
    .optional()
}

/// The error message for a user table that SQLite mistakes for the content table of a full-text
/// index, which would make it read-only. A real content table has different columns.
fn taken_for_a_part(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT t.name FROM pragma_table_list AS t, pragma_table_info(t.name) AS c
         WHERE t.schema = 'main' AND t.type = 'shadow' AND t.name GLOB '*_content'
           AND c.name <> 'id' AND c.name NOT GLOB '[cl][0-9]*' LIMIT 1",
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
fn with_parts(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut tables = vec![table.to_owned()];
    let mut shadows = conn.prepare_cached(
        "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'",
    )?;
    let mut rows = shadows.query([])?;
    while let Some(row) = rows.next()? {
        let name: String = row.get(0)?;
        // SQLite also splits the name at the last underscore.
        if name.rsplit_once('_').is_some_and(|(of, _)| of.eq_ignore_ascii_case(table)) {
            tables.push(name);
        }
    }
    Ok(tables)
}

/// Larger than any entry. Statistics beyond this size are rejected anyway, so reading stops here.
const STATISTICS_BYTES_MAX: usize = 16 << 20;

fn statistics_of(executor: &Executor, table: &str) -> rusqlite::Result<(usize, usize, Vec<u8>)> {
    let sql = format!("SELECT rowid, * FROM main.{} ORDER BY rowid", quoted(table));
    let mut statement = executor.conn.prepare(&sql)?;
    let columns = statement.column_count() - 1;
    let mut bytes = Vec::new();
    let mut count = 0;
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next()? {
        effects::put_rowid(&mut bytes, row.get(0)?);
        for column in 0..columns {
            effects::put_value(&mut bytes, row.get_ref(column + 1)?);
        }
        count += 1;
        if bytes.len() > STATISTICS_BYTES_MAX {
            break;
        }
    }
    Ok((count, columns, bytes))
}

/// Parses a boolean pragma argument.
fn truth(value: &str) -> bool {
    ["on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word))
        || value.parse::<i64>().is_ok_and(|number| number != 0)
}
