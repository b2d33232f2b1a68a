//! Carries an [`Undo`] out in an open transaction of the live database.

use std::collections::{BTreeMap, BTreeSet};

use quorate_sql::{Rows, Statement, Value};
use rusqlite::{Connection, OptionalExtension as _};

use super::table::{Key, Row, Table, owned, parameters};
use super::{TableUndo, Undo, UndoError};
use crate::replicate::tables::quoted;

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

const DEFINITION: &str = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?1";
/// Raises the `AUTOINCREMENT` counter of the table `?1` to `?2`.
const RAISE_COUNTER: [&str; 2] = [
    "INSERT INTO sqlite_sequence SELECT ?1, ?2 WHERE ?1 NOT IN (SELECT name FROM sqlite_sequence)",
    "UPDATE sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq < ?2",
];

const CHANGED: &str = "has been changed or deleted since";
const REUSED: &str = "has a key or a unique value that another row now uses";
const RESTORED: &str = "already has its old values, as if the transaction had been undone before";

/// The reasons why the transaction must be rolled back, each as a subject and the rest of its sentence.
pub type Conflicts = Vec<(String, &'static str)>;

/// The result of [`Undo::run`].
#[derive(Default, Debug)]
pub struct Outcome {
    /// If there are any, the transaction must be rolled back.
    pub conflicts: Conflicts,
    /// For each table, the number of rows that have their old primary key but another rowid, because theirs is in use.
    pub renumbered: BTreeMap<String, usize>,
}

/// Runs a statement for each of `items`, many in a request. Returns the items for which it has changed no row.
fn write_each<T, E: From<UndoError>>(
    execute: &mut impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
    items: impl IntoIterator<Item = T>,
    mut statement_for: impl FnMut(&T) -> Result<Statement, UndoError>,
) -> Result<Vec<T>, E> {
    let (mut items, mut failed) = (items.into_iter().peekable(), Vec::new());
    while items.peek().is_some() {
        let (mut sent, mut statements, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < REQUEST_BYTES
            && sent.len() < REQUEST_STATEMENTS_MAX
            && let Some(item) = items.next()
        {
            let statement = statement_for(&item)?;
            bytes += statement.sql.len() + statement.args.iter().map(Value::bytes).sum::<usize>();
            statements.push(statement);
            sent.push(item);
        }
        let results = sent.into_iter().zip(execute(statements)?);
        failed.extend(results.filter(|(_, rows)| rows.affected != 1).map(|(item, _)| item));
    }
    Ok(failed)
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
    ) -> Result<Outcome, E> {
        let mut outcome = Outcome::default();
        for TableUndo { table, .. } in &self.tables {
            let query = Statement::with(DEFINITION, [Value::Text(table.name.clone())]);
            let then = value(&self.after, &query)?;
            if execute(vec![query])?.into_iter().flat_map(|it| it.rows).flatten().next() != then {
                let subject = format!("table {}", table.name);
                outcome.conflicts.push((subject, "has been altered or dropped since"));
            }
        }
        if !outcome.conflicts.is_empty() {
            return Ok(outcome);
        }
        let before =
            if checks_foreign_keys { self.orphans(&mut execute)? } else { BTreeMap::new() };
        for undo in &self.tables {
            self.write_table(undo, &mut execute, &mut outcome)?;
        }
        // A row that could not be deleted is in the way of its own return too.
        let (conflicts, mut named) = (&mut outcome.conflicts, BTreeSet::new());
        conflicts.retain(|(subject, _)| named.insert(subject.clone()));
        if conflicts.is_empty() && checks_foreign_keys {
            for (tables, count) in self.orphans(&mut execute)? {
                let (new, (child, parent)) = (count - before.get(&tables).unwrap_or(&0), tables);
                let subject =
                    format!("table {child}, in {new} of its rows that refer to table {parent},");
                conflicts.extend((new > 0).then_some((subject, "would have no parent")));
            }
        }
        if conflicts.is_empty() {
            for statement in self.last_statements()? {
                execute(vec![statement])?;
            }
        }
        Ok(outcome)
    }

    /// Rebuilds the full-text indexes, and raises the `AUTOINCREMENT` counters that the transaction has lowered.
    fn last_statements(&self) -> Result<Vec<Statement>, UndoError> {
        let rebuild = |it| Statement::new(format!("INSERT INTO {it} ({it}) VALUES ('rebuild')"));
        let mut all = Vec::from_iter(self.indexes.iter().map(|it| rebuild(quoted(it))));
        if !self.before.table_exists(None, "sqlite_sequence")? {
            return Ok(all);
        }
        for name in self.tables.iter().map(|it| Value::Text(it.table.name.clone())) {
            let query = "SELECT seq FROM sqlite_sequence WHERE name = ?1";
            let query = Statement::with(query, [name.clone()]);
            if let Some(old) = value(&self.before, &query)?
                && value(&self.after, &query)?.as_ref() != Some(&old)
            {
                all.extend(
                    RAISE_COUNTER.map(|sql| Statement::with(sql, [name.clone(), old.clone()])),
                );
            }
        }
        Ok(all)
    }

    fn write_table<E: From<UndoError>>(
        &self,
        TableUndo { table, deleted, updated, removed, .. }: &TableUndo,
        execute: &mut impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
        outcome: &mut Outcome,
    ) -> Result<(), E> {
        let (old, new) = (|key| row(table, &self.before, key), |key| row(table, &self.after, key));
        let mut returning = Vec::from_iter(deleted);
        let written = removed.iter().map(|key| (None, key));
        let written = written.chain(updated.iter().map(|(old, new)| (Some(old), new)));
        let changed = write_each(execute, written, |&(old_key, new_key)| {
            let (old_row, new_row) = (old_key.map(old).transpose()?, new(new_key)?);
            // Rows that may have swapped unique values all leave before any of them returns.
            Ok(match old_row.filter(|it| !table.may_collide(it, &new_row)) {
                Some(old_row) => table.update(new_row, old_row),
                None => {
                    returning.extend(old_key);
                    table.delete(new_row)
                }
            })
        })?;
        let restored = self.are_restored(table, execute, changed.iter().map(|it| it.0))?;
        for ((_, key), is_restored) in changed.into_iter().zip(restored) {
            let problem = if is_restored { RESTORED } else { CHANGED };
            outcome.conflicts.push((table.name_of(&new(key)?), problem));
        }
        let mut reused = write_each(execute, returning, |key| Ok(table.insert(old(key)?)))?;
        // Only now, so that no row takes the rowid of another that returns.
        if table.has_spare_rowid {
            let count = reused.len();
            reused = write_each(execute, reused, |key| Ok(table.insert_renumbered(old(key)?)))?;
            if count > reused.len() {
                outcome.renumbered.insert(table.name.clone(), count - reused.len());
            }
        }
        let restored = self.are_restored(table, execute, reused.iter().copied().map(Some))?;
        for (key, is_restored) in reused.into_iter().zip(restored) {
            let problem = if is_restored { RESTORED } else { REUSED };
            outcome.conflicts.push((table.name_of(&old(key)?), problem));
        }
        Ok(())
    }

    /// For each conflicting row, given by its old key, whether the live table has it with its old values.
    /// A user who gave such a row another key would duplicate it. The test deletes the row, which is
    /// rolled back because of the conflict.
    fn are_restored<'a, E: From<UndoError>>(
        &self,
        table: &Table,
        execute: &mut impl FnMut(Vec<Statement>) -> Result<Vec<Rows>, E>,
        old_keys: impl Iterator<Item = Option<&'a Key>>,
    ) -> Result<Vec<bool>, E> {
        let old_keys = Vec::from_iter(old_keys);
        let mut restored = Vec::from_iter(old_keys.iter().map(Option::is_some));
        let existed = old_keys.into_iter().enumerate().filter_map(|(at, key)| Some((at, key?)));
        let delete =
            |(_, key): &(usize, &Key)| Ok(table.delete_renumbered(row(table, &self.before, key)?));
        for (different, _) in write_each(execute, existed, delete)? {
            restored[different] = false;
        }
        Ok(restored)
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
        let parents = names(|it| !it.removed.is_empty() || !it.updated.is_empty());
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

/// The first value that `query` finds.
fn value(conn: &Connection, query: &Statement) -> Result<Option<Value>, UndoError> {
    let found = conn.query_row(&query.sql, parameters(&query.args), |it| it.get_ref(0).map(owned));
    Ok(found.optional()?)
}

/// A row that the effects have shown to exist.
fn row(table: &Table, conn: &Connection, key: &Key) -> Result<Row, UndoError> {
    table.read(conn, key)?.ok_or_else(|| rusqlite::Error::QueryReturnedNoRows.into())
}
