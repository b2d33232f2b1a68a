//! Carries an [`Undo`] out in an open transaction of the live database.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::sql::{Rows, Statement, Value};
use rusqlite::Connection;

use super::table::{COLUMNS, Key, Row, Table, owned, parameters};
use super::{TableUndo, Undo, UndoError};
use crate::sqlite::replicate::tables::quoted;

/// A request ends with the statement that reaches this size.
const REQUEST_BYTES: usize = 512 << 10;
const REQUEST_STATEMENTS_MAX: usize = 1_000;

/// Counts the rows without a parent in the tables `?1`, and in the children of the tables `?2`.
const ORPHANS: &str = "SELECT c.\"table\", c.parent, count(*)
    FROM sqlite_schema AS t CROSS JOIN pragma_foreign_key_check(t.name) AS c
    WHERE t.type = 'table' AND EXISTS (
        SELECT 1 FROM pragma_foreign_key_list(t.name) AS k
        WHERE t.name IN (SELECT value FROM json_each(?1))
           OR k.\"table\" COLLATE NOCASE IN (SELECT value FROM json_each(?2)))
    GROUP BY 1, 2";

const CHANGED: &str = "has been changed or deleted since";
const REUSED: &str = "has a key or a unique value that another row now uses";

/// The reasons why the transaction must be rolled back, each as a subject and the rest of its sentence.
pub type Conflicts = Vec<(String, &'static str)>;

/// Collects statements into requests. Each must change one row.
struct Writes<'a, Execute> {
    execute: &'a mut Execute,
    statements: Vec<Statement>,
    /// For each of those, the conflict if it changes none.
    subjects: Conflicts,
    bytes: usize,
    conflicts: Conflicts,
}

impl<E, Execute: FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>> Writes<'_, Execute> {
    fn add(
        &mut self,
        subject: String,
        problem: &'static str,
        statement: Statement,
    ) -> Result<(), E> {
        self.bytes += statement.sql.len() + statement.args.iter().map(Value::bytes).sum::<usize>();
        self.statements.push(statement);
        self.subjects.push((subject, problem));
        let is_full =
            self.bytes >= REQUEST_BYTES || self.statements.len() >= REQUEST_STATEMENTS_MAX;
        if is_full { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), E> {
        if !self.statements.is_empty() {
            let results = (self.execute)(std::mem::take(&mut self.statements))?;
            let failed =
                self.subjects.drain(..).zip(results).filter(|(_, rows)| rows.affected != 1);
            self.conflicts.extend(failed.map(|(subject, _)| subject));
        }
        self.bytes = 0;
        Ok(())
    }
}

impl Undo {
    /// Writes the rows through `execute`, which must run statements in one transaction with triggers and foreign keys
    /// off. Commit that only if there are no conflicts.
    ///
    /// # Errors
    /// The first error of `execute`, or the restored file cannot be read.
    pub fn run<E: From<UndoError>>(
        &self,
        checks_foreign_keys: bool,
        mut execute: impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
    ) -> Result<Conflicts, E> {
        let mut conflicts = Conflicts::new();
        for undo in &self.tables {
            conflicts.extend(
                self.check_table(undo, &mut execute)?
                    .map(|it| (format!("table {}", undo.table.name), it)),
            );
        }
        if !conflicts.is_empty() {
            return Ok(conflicts);
        }
        let before =
            if checks_foreign_keys { self.orphans(&mut execute)? } else { BTreeMap::new() };
        let (statements, subjects) = Default::default();
        let mut writes =
            Writes { execute: &mut execute, statements, subjects, bytes: 0, conflicts };
        self.tables.iter().try_for_each(|undo| self.write_table(undo, &mut writes))?;
        writes.flush()?;
        // A row that could not be deleted is in the way of its own return too.
        let (mut conflicts, mut named) = (writes.conflicts, BTreeSet::new());
        conflicts.retain(|(subject, _)| named.insert(subject.clone()));
        if conflicts.is_empty() && checks_foreign_keys {
            for (tables, count) in self.orphans(&mut execute)? {
                let (new, (child, parent)) = (count - before.get(&tables).unwrap_or(&0), tables);
                let subject =
                    format!("table {child}, in {new} of its rows that refer to table {parent},");
                conflicts.extend((new > 0).then_some((subject, "would have no parent")));
            }
        }
        for index in self.indexes.iter().map(|it| quoted(it)) {
            if conflicts.is_empty() {
                execute(vec![Statement::new(format!(
                    "INSERT INTO {index} ({index}) VALUES ('rebuild')"
                ))])?;
            }
        }
        Ok(conflicts)
    }

    /// Why nothing can be written to a table.
    fn check_table<E: From<UndoError>>(
        &self,
        TableUndo { table, deleted, .. }: &TableUndo,
        execute: &mut impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
    ) -> Result<Option<&'static str>, E> {
        let mut differs = |query: Statement| {
            let then = self
                .after
                .query_row(&query.sql, parameters(&query.args), |row| row.get_ref(0).map(owned));
            let then = then.map_err(UndoError::from)?;
            let now = execute(vec![query])?.into_iter().flat_map(|it| it.rows).flatten().next();
            Ok::<_, E>(now != Some(then))
        };
        if differs(Statement::with(COLUMNS, [Value::Text(table.name.clone())]))? {
            return Ok(Some("has been altered or dropped since"));
        }
        // Without a key, a second run would insert every row again. Searching for one takes a scan of the table.
        let mut is_back = table.has_hidden_rowid && !deleted.is_empty();
        for key in [deleted.first(), deleted.last()].into_iter().flatten() {
            is_back = is_back && differs(table.count_equal(&row(table, &self.before, key)?))?;
        }
        Ok(is_back.then_some("seems to have its rows back already"))
    }

    fn write_table<E: From<UndoError>>(
        &self,
        TableUndo { table, deleted, updated, displacing, .. }: &TableUndo,
        writes: &mut Writes<'_, impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>>,
    ) -> Result<(), E> {
        for key in displacing {
            let new = row(table, &self.after, key)?;
            writes.add(table.name_of(&new), CHANGED, table.delete(new))?;
        }
        // Rows that may have swapped unique values all leave before any of them returns.
        let mut returning = Vec::from_iter(deleted);
        for (old_key, new_key) in updated {
            let (old, new) =
                (row(table, &self.before, old_key)?, row(table, &self.after, new_key)?);
            let (subject, may_collide) = (table.name_of(&new), table.may_collide(&old, &new));
            returning.extend(may_collide.then_some(old_key));
            writes.add(
                subject,
                CHANGED,
                if may_collide { table.delete(new) } else { table.update(new, old) },
            )?;
        }
        for key in returning {
            let old = row(table, &self.before, key)?;
            writes.add(table.name_of(&old), REUSED, table.insert(old))?;
        }
        Ok(())
    }

    /// The number of rows without a parent that the undo could add to, by child and parent table.
    fn orphans<E>(
        &self,
        execute: &mut impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
    ) -> Result<BTreeMap<(String, String), i64>, E> {
        let names = |filter: fn(&&TableUndo) -> bool| {
            let names = self.tables.iter().filter(filter).map(|it| it.table.name.as_str());
            Value::Text(serde_json::Value::from_iter(names).to_string())
        };
        let children = names(|it| !it.deleted.is_empty() || !it.updated.is_empty());
        let parents = names(|it| !it.displacing.is_empty() || !it.updated.is_empty());
        let rows = execute(vec![Statement::with(ORPHANS, [children, parents])])?
            .into_iter()
            .flat_map(|it| it.rows);
        let counted = |row: Vec<Value>| match <[Value; 3]>::try_from(row).ok()? {
            [Value::Text(child), Value::Text(parent), Value::Integer(count)] => {
                Some(((child, parent), count))
            }
            _ => None,
        };
        Ok(rows.filter_map(counted).collect())
    }
}

/// A row that the effects have shown to exist.
fn row(table: &Table, conn: &Connection, key: &Key) -> Result<Row, UndoError> {
    table.read(conn, key)?.ok_or_else(|| rusqlite::Error::QueryReturnedNoRows.into())
}
