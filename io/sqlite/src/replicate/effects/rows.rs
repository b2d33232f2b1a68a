//! Lists the changes in effects, for checks that keep their own model of a database.

use quorate_engine::{Effect, Fault};
use rusqlite::types::ValueRef;

use super::{DecodeError, Decoder, RowKey, Segment};

/// A change to the schema, or to a row of the named table with the given rowid.
#[derive(Clone, PartialEq, Debug)]
pub enum EffectChange<'a> {
    /// SQL that changes the schema or a field in the file header.
    Script(&'a str),
    /// A new row, with the values of its stored columns.
    Insert(&'a str, i64, Vec<ValueRef<'a>>),
    /// The new values of a row, by column number. The rowid is the old one.
    Update(&'a str, i64, Vec<(usize, ValueRef<'a>)>),
    /// A deleted row, identified by its table and rowid.
    Delete(&'a str, i64),
}

impl<'a> EffectChange<'a> {
    /// The changes of an entry, in order. Omits tables without rowids, sequences and statistics.
    ///
    /// # Errors
    /// [`Fault::Unreadable`] if the effects are malformed.
    pub fn list(entry: &'a Effect) -> Result<Vec<Self>, Fault> {
        let (mut changes, mut tables) = (Vec::new(), Vec::new());
        if entry.effects.is_empty() {
            return Ok(changes);
        }
        let at = entry.at;
        let unreadable = |error: DecodeError| Fault::Unreadable { at, reason: error.to_string() };
        let mut decoder = Decoder::new(&entry.effects).map_err(unreadable)?;
        while let Some(segment) = decoder.next().map_err(unreadable)? {
            match segment {
                Segment::Table { name, .. } => tables.push(name),
                Segment::Script(sql) => {
                    tables.clear();
                    changes.push(Self::Script(sql));
                }
                Segment::Insert { table, rowid: Some(rowid), values } => {
                    changes.push(Self::Insert(tables[table], rowid, values));
                }
                Segment::Update { table, key: RowKey::Rowid(rowid), values, .. } => {
                    changes.push(Self::Update(tables[table], rowid, values));
                }
                Segment::Delete { table, key: RowKey::Rowid(rowid), .. } => {
                    changes.push(Self::Delete(tables[table], rowid));
                }
                _ => {}
            }
        }
        Ok(changes)
    }
}
