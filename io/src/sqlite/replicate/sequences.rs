//! Replicates `sqlite_sequence`, the table of AUTOINCREMENT counters. SQLite's writes to it bypass
//! the preupdate hook, so it is read before and after each transaction and the difference is
//! captured.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::types::{ToSqlOutput, Value, ValueRef};
use rusqlite::{Connection, OptionalExtension as _, ToSql as _};

use super::effects;
use super::effects::SequenceRow;

/// A name and its rows, as pairs of rowid and value.
type NamedRows = (Value, Vec<(i64, Value)>);

/// The content of `sqlite_sequence`.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Sequences {
    exists: bool,
    /// Keyed by the encoded name. SQLite writes one row per text name, but client statements can
    /// write duplicates and other types.
    names: BTreeMap<Vec<u8>, NamedRows>,
}

impl Sequences {
    pub(crate) fn read(conn: &Connection) -> rusqlite::Result<Self> {
        let exists = conn
            .prepare_cached("SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'")?
            .query_row([], |_| Ok(()))
            .optional()?
            .is_some();
        let mut sequences = Self { exists, names: BTreeMap::new() };
        if exists {
            sequences.fill(conn)?;
        }
        Ok(sequences)
    }

    /// Whether the table exists. It can never be dropped.
    pub(crate) fn exist(&self) -> bool {
        self.exists
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// A clone that is marked as existing.
    pub(crate) fn existing(&self) -> Self {
        Self { exists: true, names: self.names.clone() }
    }

    /// Reads the table again. It must exist.
    pub(crate) fn reread(&self, conn: &Connection) -> rusqlite::Result<Self> {
        let mut sequences = Self { exists: true, names: BTreeMap::new() };
        sequences.fill(conn)?;
        Ok(sequences)
    }

    fn fill(&mut self, conn: &Connection) -> rusqlite::Result<()> {
        let mut statement =
            conn.prepare_cached("SELECT rowid, name, seq FROM sqlite_sequence ORDER BY rowid")?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let name: Value = row.get(1)?;
            let mut key = Vec::new();
            effects::put_value(&mut key, ValueRef::from(&name));
            let entry = self.names.entry(key).or_insert_with(|| (name, Vec::new()));
            entry.1.push((row.get(0)?, row.get(2)?));
        }
        Ok(())
    }

    /// Encodes `after`, in full or only the names whose rows differ. Returns whether it wrote
    /// anything.
    pub(crate) fn put_difference(&self, after: &Self, all: bool, out: &mut Vec<u8>) -> bool {
        let keys: BTreeSet<&Vec<u8>> = self.names.keys().chain(after.names.keys()).collect();
        let mut names = Vec::new();
        for key in keys {
            let (old, new) = (self.names.get(key), after.names.get(key));
            if !all && old == new {
                continue;
            }
            let Some((name, _)) = new.or(old) else { continue };
            let rows = new.map_or_else(Vec::new, |(_, rows)| {
                rows.iter().map(|(rowid, value)| (*rowid, ValueRef::from(value))).collect()
            });
            names.push((ValueRef::from(name), rows));
        }
        if names.is_empty() && !all {
            return false;
        }
        effects::put_sequences(out, all, &names);
        true
    }
}

/// Applies the owner's changes to `sqlite_sequence`.
pub(crate) fn apply(
    conn: &Connection,
    all: bool,
    names: &[(ValueRef<'_>, Vec<SequenceRow<'_>>)],
) -> rusqlite::Result<()> {
    if all {
        conn.prepare_cached("DELETE FROM sqlite_sequence")?.execute([])?;
    } else {
        let mut delete = conn.prepare_cached("DELETE FROM sqlite_sequence WHERE name IS ?1")?;
        for (name, _) in names {
            delete.execute([ToSqlOutput::Borrowed(*name)])?;
        }
    }
    let mut insert =
        conn.prepare_cached("INSERT INTO sqlite_sequence(rowid, name, seq) VALUES(?1, ?2, ?3)")?;
    for (name, rows) in names {
        for (rowid, value) in rows {
            insert.execute([
                rowid.to_sql()?,
                ToSqlOutput::Borrowed(*name),
                ToSqlOutput::Borrowed(*value),
            ])?;
        }
    }
    Ok(())
}
