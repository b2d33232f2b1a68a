//! Recognizes a later transaction that has put the deleted rows back, as an earlier undo does.
//!
//! The live database cannot show that. Rows that have returned may have changed since, and then look like new rows
//! that reuse their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use rusqlite::types::ValueRef;

use super::table::owned;
use super::{TableUndo, Undo, UndoError};

/// The rows that an [`Undo`] would insert, by the name under which effects change their table.
#[derive(Default)]
pub(super) struct DeletedRows(BTreeMap<String, Deleted>);

struct Deleted {
    table: String,
    /// The part of a row that stays the same when it returns.
    compared: std::ops::Range<usize>,
    hashes: BTreeSet<u64>,
    /// Those that the current transaction has inserted.
    returned: BTreeSet<u64>,
}

fn hash(values: &[quorate_sql::Value]) -> u64 {
    let mut hasher = DefaultHasher::new();
    quorate_codec::encode(&values).hash(&mut hasher);
    hasher.finish()
}

impl DeletedRows {
    pub(super) fn of(undo: &Undo) -> Result<Self, UndoError> {
        let mut all = BTreeMap::new();
        for TableUndo { table, deleted, .. } in &undo.tables {
            let compared = usize::from(table.has_spare_rowid)..table.width();
            let mut hashes = BTreeSet::new();
            for key in deleted {
                let row = table.read(&undo.before, key)?;
                hashes.extend(row.map(|row| hash(&row[compared.clone()])));
            }
            if !hashes.is_empty() {
                let (name, returned) = (table.name.clone(), BTreeSet::new());
                all.insert(table.stored_in(), Deleted { table: name, compared, hashes, returned });
            }
        }
        Ok(Self(all))
    }

    /// Takes a row that the current transaction has inserted.
    pub(super) fn note(&mut self, table: &str, rowid: Option<i64>, values: &[ValueRef<'_>]) {
        let Some(deleted) = self.0.get_mut(table) else { return };
        let row = rowid.map(ValueRef::Integer).into_iter().chain(values.iter().copied());
        let row = Vec::from_iter(row.map(owned));
        let found = row.get(deleted.compared.clone()).map(hash);
        deleted.returned.extend(found.filter(|it| deleted.hashes.contains(it)));
    }

    /// Ends the current transaction. Returns the tables of which it has inserted all deleted rows.
    pub(super) fn take_returned(&mut self) -> Vec<String> {
        let complete = |it: &mut Deleted| {
            (std::mem::take(&mut it.returned).len() == it.hashes.len()).then(|| it.table.clone())
        };
        self.0.values_mut().filter_map(complete).collect()
    }
}
