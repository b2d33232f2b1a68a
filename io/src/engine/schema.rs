//! Statements that change something else than rows: they travel as SQL, or as what they left.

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

/// The names of tables that tell what a pragma does.
const PRAGMA_PREFIX: &str = "pragma_";

/// The tables that ANALYZE fills.
pub(super) const STATISTICS: [&str; 2] = ["sqlite_stat1", "sqlite_stat4"];

impl Executor {
    /// A statement that changes the schema, rebuilds indexes or gathers statistics.
    pub(super) fn schema_statement(
        &mut self,
        statement: &Statement,
        info: &Info,
        limits: &SqlLimits,
        bytes: &mut ResultBytes,
    ) -> Result<Rows, Stop> {
        let (before, listen) = self.unguarded(|executor| {
            // What a virtual table holds back it would write now, when nobody listens.
            if executor.has_virtual_tables {
                executor.flush_virtual_tables()?;
            }
            // What it does to rows, the receiver's own run of it does too. But dropping a table may
            // change rows of other tables, through foreign keys, which is refused.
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
                    "a statement that changes the schema travels as it is written: put the values \
                     into it instead of parameters",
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
        // As it was run. What stands around it SQLite would keep in the schema, or take for a part of a name.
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

    /// A new table travels as the schema has it, and with the rows that `AS SELECT` gave it.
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

    /// Stores whole numbers as the table's schema says. SQLite fills a column that came of a `CAST` in a
    /// compound query as if it had another type than the one that it writes into the schema, `NUM`: there
    /// stands 5.0 where every other copy has 5.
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

    /// All rows of a table, with their rowids if there are any: that is one column more than others may ask for.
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

    /// What ANALYZE finds depends on the form of the file, so its result travels.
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

    /// A pragma that is let through.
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

    /// ALTER can give anything any name.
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

    /// Runs something of ours in the middle of a transaction, by no rules.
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

/// What to say of something in the schema that its name makes impossible, if there is anything.
pub(super) fn misnamed(conn: &Connection) -> rusqlite::Result<Option<String>> {
    for look in [taken_name, refers_to_ours, taken_for_a_part] {
        if let Some(why) = look(conn)? {
            return Ok(Some(why));
        }
    }
    Ok(None)
}

/// What to say of a name that may not be given, if there is one: those of Quorate's own tables and of what is
/// on them, and those that hide the tables in which SQLite tells of the schema.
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
            format!("{kind} {name}: names that begin with {OWN_PREFIX} belong to Quorate")
        } else if is_own(&table) {
            format!("{kind} {name}: it is on {table}, which belongs to Quorate")
        } else {
            format!(
                "{kind} {name}: a name that begins with {PRAGMA_PREFIX} hides a table of SQLite's"
            )
        })
    })
    .optional()
}

/// What to say of a foreign key that refers to a table of Quorate's, if there is one. SQLite asks nobody about
/// that, and would look at it with every commit.
fn refers_to_ours(conn: &Connection) -> rusqlite::Result<Option<String>> {
    conn.prepare_cached(
        "SELECT s.name, f.\"table\" FROM sqlite_schema AS s, pragma_foreign_key_list(s.name) AS f
         WHERE s.type = 'table' AND s.name NOT IN (?2, ?3) AND s.sql LIKE '%' || ?1 || '%'
           AND substr(f.\"table\", 1, length(?1)) = ?1 COLLATE NOCASE LIMIT 1",
    )?
    .query_row((OWN_PREFIX, META, NOTES), |row| {
        let (table, parent): (String, String) = (row.get(0)?, row.get(1)?);
        Ok(format!("a foreign key of table {table} refers to {parent}, which belongs to Quorate"))
    })
    .optional()
}

/// What to say of a table that SQLite takes for the one in which a full-text index keeps its content, if there is one:
/// nobody could write it. That one has other columns.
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
            "table {table}: beside a full-text index {index} SQLite takes it for a part of that, and lets nobody \
             write it: give one of the two another name"
        ))
    })
    .optional()
}

/// A table, and those in which it keeps its content if it is a virtual one: SQLite drops them with it, each
/// by a statement of its own.
fn with_parts(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut tables = vec![table.to_owned()];
    let mut shadows = conn.prepare_cached(
        "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'",
    )?;
    let mut rows = shadows.query([])?;
    while let Some(row) = rows.next()? {
        let name: String = row.get(0)?;
        // SQLite goes by the last underscore, too.
        if name.rsplit_once('_').is_some_and(|(of, _)| of.eq_ignore_ascii_case(table)) {
            tables.push(name);
        }
    }
    Ok(tables)
}

/// More than an entry may have: what is longer is refused, and need not be read to its end.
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

/// What SQLite takes a pragma's argument for.
fn truth(value: &str) -> bool {
    ["on", "yes", "true"].iter().any(|word| value.eq_ignore_ascii_case(word))
        || value.parse::<i64>().is_ok_and(|number| number != 0)
}
