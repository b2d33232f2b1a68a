//! Follows each row through the changes of a transaction.
//!
//! Comparing the states before and after it would not do. SQLite gives a new row the rowid of a deleted one, and an
//! update can change a key.

use std::collections::BTreeMap;

use quorate_sql::Value;
use rusqlite::types::ValueRef;

use super::table::{Key, owned};
use crate::replicate::effects::{RowKey, Segment, put_checksum_value};
use crate::replicate::tables::TableInfo;

/// The fate of the rows of one table.
#[derive(Default)]
pub(super) struct Lineage {
    /// The keys of the rows that existed before the transaction, and are gone.
    pub(super) deleted: Vec<Key>,
    /// The rows that the transaction has written and that still exist, by their encoded key. Each
    /// value is the row's key before the transaction (`None` for a new row) and its key now.
    written: BTreeMap<Vec<u8>, (Option<Key>, Key)>,
}

fn encoded(key: &[ValueRef<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.iter().for_each(|value| put_checksum_value(&mut bytes, *value));
    bytes
}

fn values_of(key: RowKey<'_>) -> Vec<ValueRef<'_>> {
    match key {
        RowKey::Rowid(rowid) => vec![ValueRef::Integer(rowid)],
        RowKey::Columns(values) => values,
    }
}

fn to_key(values: &[ValueRef<'_>]) -> Vec<Value> {
    values.iter().copied().map(owned).collect()
}

impl Lineage {
    /// Takes the next change of a row of `table`.
    pub(super) fn add(&mut self, table: &TableInfo, segment: Segment<'_>) {
        let (origin, key) = match segment {
            Segment::Insert { rowid: Some(rowid), .. } => (None, vec![ValueRef::Integer(rowid)]),
            Segment::Insert { values, .. } => {
                (None, table.key.iter().map(|it| values[it.index]).collect())
            }
            Segment::Delete { key, .. } => {
                let origin = self.take_origin(&values_of(key));
                return self.deleted.extend(origin);
            }
            Segment::Update { key, rowid, values, .. } => {
                let mut key = values_of(key);
                let origin = self.take_origin(&key);
                key.splice(..usize::from(rowid.is_some()), rowid.map(ValueRef::Integer));
                for (part, column) in key.iter_mut().zip(&table.key) {
                    *part = values.iter().find(|it| it.0 == column.index).map_or(*part, |it| it.1);
                }
                (origin, key)
            }
            _ => return,
        };
        self.written.insert(encoded(&key), (origin, to_key(&key)));
    }

    /// The key before the transaction of the row that now has `key`, unless it is new.
    fn take_origin(&mut self, key: &[ValueRef<'_>]) -> Option<Key> {
        self.written.remove(&encoded(key)).map_or_else(|| Some(to_key(key)), |(origin, _)| origin)
    }

    /// The old and the new key of each updated row, and the keys of the new rows.
    pub(super) fn written(self) -> (Vec<(Key, Key)>, Vec<Key>) {
        let (mut updated, mut inserted) = (Vec::new(), Vec::new());
        for (origin, key) in self.written.into_values() {
            match origin {
                Some(origin) => updated.push((origin, key)),
                None => inserted.push(key),
            }
        }
        (updated, inserted)
    }
}
