//! Finds the rows that undoing a transaction changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quorate_engine::{Effect, Engine as _};
use quorate_sql::lexer::{Token, lexemes};
use quorate_sql::{Statement, Value};
use rusqlite::{Connection, OptionalExtension as _};

use super::lineage::Lineage;
use super::summary::{is_internal, schema_changes};
use super::table::{Key, Table, parameters};
use super::{Removal, TableUndo, Undo, UndoError};
use crate::SqliteEngine;
use crate::files::open::{ConnectionRole, connect, io_fault};
use crate::replicate::effects::{Segment, SegmentStream};
use crate::replicate::tables::TableInfo;

const RESTORE_INSTEAD: &str =
    "Restore the state before it beside the database, with `quorate restore --before ID --as NAME`";

/// The kind of a virtual table, by the place of its content.
enum Content {
    /// A shadow table with this name has a row under each of its rowids.
    Own(String),
    /// It indexes another table.
    External,
    /// It cannot be read back.
    Lost,
}

impl Undo {
    /// Plans to undo the effects of `entry` from the offset `start` on, in the tables `only` or else in all. The
    /// `file` has the state before the entry, and is changed.
    pub fn plan(
        file: &Path,
        (entry, start): (&Effect, usize),
        only: &[String],
        removal: Removal,
    ) -> Result<Self, UndoError> {
        let later = file.with_extension("after");
        std::fs::copy(file, &later).map_err(|error| io_fault(&later, &error))?;
        let open = |file, end| {
            let part = Effect { at: entry.at, effects: entry.effects.slice(..end) };
            SqliteEngine::open(file)?.apply(&[part], &[])?;
            connect(file, ConnectionRole::Applier)
        };
        let (before, after) = (open(file, start)?, open(&later, entry.effects.len())?);
        let mut undo = Self { before, after, tables: Vec::new(), indexes: Vec::new() };
        let lineages = undo.trace(entry, start)?;
        let is_chosen =
            |name: &str| only.is_empty() || only.iter().any(|it| it.eq_ignore_ascii_case(name));
        let mut virtual_tables = BTreeSet::new();
        for (name, lineage) in lineages {
            let table = match undo.owner_of_shadow(&name)? {
                None => Table::load(&undo.before, &name, false)?,
                Some((owner, content)) => match content {
                    Content::Own(shadow) if shadow == name && is_chosen(&owner) => {
                        undo.load_virtual(&owner, &shadow)?
                    }
                    Content::Lost if is_chosen(&owner) => return Err(inexact(&owner)),
                    Content::External => {
                        virtual_tables.insert(owner);
                        continue;
                    }
                    Content::Own(_) | Content::Lost => continue,
                },
            };
            if is_chosen(&table.name) {
                let table = undo.plan_table(table, lineage, removal)?;
                undo.tables.push(table);
            }
        }
        if let Some(name) = only
            .iter()
            .find(|it| !undo.tables.iter().any(|found| found.table.name.eq_ignore_ascii_case(it)))
        {
            return Err(UndoError::Refused(format!(
                "the transaction has changed no table '{name}'"
            )));
        }
        undo.check_kept_rows(removal, only.is_empty())?;
        undo.indexes = virtual_tables.into_iter().collect();
        Ok(undo)
    }

    /// Refuses an undo that would do nothing, or that `is_whole` and would keep rows without the work of their triggers.
    fn check_kept_rows(&self, removal: Removal, is_whole: bool) -> Result<(), UndoError> {
        let refuse = |problem: String| {
            Err(UndoError::Refused(match removal {
                Removal::Displacing => {
                    format!("{problem}. With --remove-inserted, its inserted rows are deleted")
                }
                Removal::Nothing | Removal::All => problem,
            }))
        };
        let is_idle = |it: &TableUndo| {
            it.deleted.is_empty() && it.updated.is_empty() && it.removed.is_empty()
        };
        if self.tables.iter().all(is_idle) {
            return refuse("the transaction has neither deleted nor overwritten a row".to_owned());
        }
        let mut triggers = self.before.prepare(
            "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE",
        )?;
        for TableUndo { table, .. } in self.tables.iter().filter(|it| is_whole && it.kept > 0) {
            for sql in triggers.query_map([&table.name], |row| row.get::<_, String>(0))? {
                let (sql, events) = (sql?, ["insert", "update", "delete"]);
                let event = (lexemes(&sql).iter())
                    .find_map(|word| events.into_iter().find(|it| word.token.is(it)));
                if event == Some("insert") {
                    return refuse(format!(
                        "the rows that it inserted into {} would stay, but the work of their triggers would be \
                         undone. With --table, only the named tables are changed",
                        table.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Follows the rows of each table through the effects from `start` on.
    fn trace(&self, entry: &Effect, start: usize) -> Result<BTreeMap<String, Lineage>, UndoError> {
        let (mut stream, mut declared) = (SegmentStream::default(), Vec::new());
        let mut found = BTreeMap::<String, (TableInfo, Lineage)>::new();
        for (part, is_own) in [(&entry.effects[..start], false), (&entry.effects[start..], true)] {
            stream.feed(part, |segment| {
                match segment {
                    Segment::Table { name, .. } => declared.push(name.to_owned()),
                    Segment::Script(sql) => match schema_changes(sql).next() {
                        Some((action, name)) if is_own => {
                            let change = format!("{action} {name}");
                            let problem = format!(
                                "the transaction has changed the schema ({})",
                                change.trim()
                            );
                            return Err(UndoError::Refused(format!(
                                "{problem}. {RESTORE_INSTEAD}"
                            )));
                        }
                        _ => declared.clear(),
                    },
                    Segment::Insert { table, .. }
                    | Segment::Update { table, .. }
                    | Segment::Delete { table, .. }
                        if is_own && !is_internal(&declared[table]) =>
                    {
                        let name = &declared[table];
                        if !found.contains_key(name) {
                            let info = TableInfo::load(&self.before, name)
                                .map_err(|it| UndoError::Refused(it.to_string()))?;
                            found.insert(name.clone(), (info, Lineage::default()));
                        }
                        found
                            .get_mut(name)
                            .into_iter()
                            .zip([segment])
                            .for_each(|((info, lineage), it)| lineage.add(info, it));
                    }
                    _ => {}
                }
                Ok(())
            })?;
        }
        Ok(found.into_iter().map(|(name, (_, lineage))| (name, lineage)).collect())
    }

    /// The virtual table of which `table` is a shadow table, if it is one.
    fn owner_of_shadow(&self, table: &str) -> Result<Option<(String, Content)>, UndoError> {
        let mut is_shadow =
            self.before.prepare("SELECT 1 FROM pragma_table_list(?1) WHERE type = 'shadow'")?;
        let (true, Some((owner, _))) = (is_shadow.exists([table])?, table.rsplit_once('_')) else {
            return Ok(None);
        };
        for shadow in ["content", "rowid"].map(|suffix| format!("{owner}_{suffix}")) {
            if is_shadow.exists([&shadow])? {
                return Ok(Some((owner.to_owned(), Content::Own(shadow))));
            }
        }
        let definition = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?1";
        let sql: String = self
            .before
            .query_row(definition, [owner], |row| row.get(0))
            .optional()?
            .unwrap_or_default();
        let is_external = lexemes(&sql).windows(3).any(|it| {
            it[0].token.is("content")
                && it[1].token == Token::Other('=')
                && it[2].is_name()
                && !it[2].name().is_empty()
        });
        Ok(Some((owner.to_owned(), if is_external { Content::External } else { Content::Lost })))
    }

    fn load_virtual(&self, name: &str, shadow: &str) -> Result<Table, UndoError> {
        let table = Table::load(&self.before, name, true)?;
        // Otherwise its rows have a language or a locale, or it stores only some columns.
        let is_complete = shadow.ends_with("_rowid")
            || Table::load(&self.before, shadow, false)?.width() == table.width();
        if is_complete { Ok(table) } else { Err(inexact(name)) }
    }

    fn plan_table(
        &self,
        table: Table,
        mut lineage: Lineage,
        removal: Removal,
    ) -> Result<TableUndo, UndoError> {
        let deleted = std::mem::take(&mut lineage.deleted);
        let (updated, inserted) = lineage.written();
        let mut undo = TableUndo {
            table,
            deleted: Vec::new(),
            updated: Vec::new(),
            removed: Vec::new(),
            kept: 0,
        };
        let table = &undo.table;
        let mut inserted =
            BTreeMap::from_iter(inserted.into_iter().map(|key| (quorate_codec::encode(&key), key)));
        // A row that has been written again as it was needs nothing.
        for (old, new) in updated {
            if table.read(&self.before, &old)? != table.read(&self.after, &new)? {
                undo.updated.push((old, new));
            }
        }
        for key in deleted {
            let encoded = quorate_codec::encode(&key);
            match inserted.contains_key(&encoded)
                && table.read(&self.before, &key)? == table.read(&self.after, &key)?
            {
                true => _ = inserted.remove(&encoded),
                false => undo.deleted.push(key),
            }
        }
        if removal == Removal::All {
            undo.removed = std::mem::take(&mut inserted).into_values().collect();
        } else if removal == Removal::Displacing && !inserted.is_empty() {
            let restored = undo.deleted.iter().chain(undo.updated.iter().map(|(old, _)| old));
            let same_keys = restored.filter_map(|key| match table.has_spare_rowid {
                true => None,
                false => inserted.remove(&quorate_codec::encode(key)),
            });
            undo.removed = same_keys.collect();
            if table.has_unique_index {
                let colliding = self.colliding(&undo, inserted.values())?;
                colliding.iter().for_each(|key| _ = inserted.remove(&quorate_codec::encode(key)));
                undo.removed.extend(colliding);
            }
        }
        Ok(TableUndo { kept: inserted.len(), ..undo })
    }

    /// The `inserted` rows that share a unique value with a row that is put back. SQLite finds them in a trial.
    fn colliding<'a>(
        &self,
        undo: &TableUndo,
        inserted: impl Iterator<Item = &'a Key>,
    ) -> Result<Vec<Key>, UndoError> {
        let (table, trial) = (&undo.table, self.after.unchecked_transaction()?);
        let restored = undo.deleted.iter().chain(undo.updated.iter().map(|(old, _)| old));
        for (unused_rowid, key) in (i64::MIN..).zip(restored) {
            let Some(mut row) = table.read(&self.before, key)? else { continue };
            if table.has_spare_rowid {
                row[0] = Value::Integer(unused_rowid);
            }
            execute(&trial, &table.replace(row))?;
        }
        let mut colliding = Vec::new();
        for key in inserted {
            // Under a collation, a key may find the row that has replaced its own.
            if table.read(&trial, key)?.is_none_or(|row| table.key_of(&row) != *key) {
                colliding.push(key.clone());
            }
        }
        Ok(colliding)
    }
}

fn execute(conn: &Connection, statement: &Statement) -> rusqlite::Result<usize> {
    conn.prepare_cached(&statement.sql)?.execute(parameters(&statement.args))
}

fn inexact(table: &str) -> UndoError {
    UndoError::Refused(format!(
        "the rows of the virtual table {table} cannot be read back. Name the other tables with --table, and index \
         their rows again afterwards"
    ))
}
