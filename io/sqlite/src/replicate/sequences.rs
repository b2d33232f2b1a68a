//! Replicates `sqlite_sequence`, the table of AUTOINCREMENT counters. SQLite's writes to it bypass
//! the preupdate hook, so it is read before and after each transaction and the difference is
//! captured.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;
use rusqlite::types::{Value, ValueRef};

use super::effects::{self, SequenceRow};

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
        if Self::exist(conn)? { Self::read_existing(conn) } else { Ok(Self::default()) }
    }

    /// Whether the database has the table.
    pub(crate) fn exist(conn: &Connection) -> rusqlite::Result<bool> {
        // Running a statement reloads an outdated schema, which the lookup does not.
        conn.prepare_cached("SELECT 1 FROM sqlite_schema")?.exists([])?;
        conn.table_exists(Some("main"), "sqlite_sequence")
    }

    /// Whether the table exists. It can never be dropped.
    pub(crate) fn has_table(&self) -> bool {
        self.exists
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// A clone that is marked as existing.
    pub(crate) fn existing(&self) -> Self {
        Self { exists: true, names: self.names.clone() }
    }

    /// Reads the table, which must exist.
    pub(crate) fn read_existing(conn: &Connection) -> rusqlite::Result<Self> {
        let mut names = BTreeMap::new();
        let mut statement = conn
            .prepare_cached("SELECT rowid, name, seq FROM main.sqlite_sequence ORDER BY rowid")?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let name: Value = row.get(1)?;
            let mut key = Vec::new();
            effects::put_value(&mut key, ValueRef::from(&name));
            let entry = names.entry(key).or_insert_with(|| (name, Vec::new()));
            entry.1.push((row.get(0)?, row.get(2)?));
        }
        Ok(Self { exists: true, names })
    }

    /// Encodes `after`, in full or only the names whose rows differ.
    pub(crate) fn put_difference(&self, after: &Self, all: bool, out: &mut Vec<u8>) {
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
        if all || !names.is_empty() {
            effects::put_sequences(out, all, &names);
        }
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
            delete.execute([name])?;
        }
    }
    let mut insert =
        conn.prepare_cached("INSERT INTO sqlite_sequence(rowid, name, seq) VALUES(?1, ?2, ?3)")?;
    for (name, rows) in names {
        for (rowid, value) in rows {
            insert.execute((rowid, name, value))?;
        }
    }
    Ok(())
}
