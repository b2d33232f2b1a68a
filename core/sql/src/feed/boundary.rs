//! The line between the rows that a snapshot has listed and those that it has not.
//!
//! Tables are listed by name, and rows in the order in which SQLite stores them. The comparisons
//! here must agree with [SQLite's](https://sqlite.org/datatype3.html#sort_order).

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::event::{Change, Field, RowChange};

/// The end of what has been listed: all tables with a lower name, and a part of this one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Boundary {
    /// The last table whose definition has been listed.
    pub table: String,
    /// The rows of that table that have been listed.
    pub rows: Listed,
}

/// The first rows of a table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Listed {
    /// None of the table's rows.
    Nothing,
    /// Those up to and including this rowid.
    ThroughRowid(i64),
    /// Those up to and including this key of a `WITHOUT ROWID` table.
    ThroughKey(Vec<(KeyTerm, KeyValue)>),
    /// All of the table's rows.
    All,
}

/// One term of the order of a `WITHOUT ROWID` table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyTerm {
    /// An index in [`Table::key`](super::Table::key), which other columns do not affect.
    pub part: usize,
    /// The order of text.
    pub collation: Collation,
    /// Whether larger values come first.
    pub is_descending: bool,
}

/// An order of text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are SQLite's collations")]
pub enum Collation {
    Binary,
    NoCase,
    Rtrim,
}

/// A value in a key, exactly as it is stored. A real number is given by its bits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are SQLite's storage classes")]
pub enum KeyValue {
    Null,
    Integer(i64),
    Real(u64),
    Text(#[serde(with = "serde_bytes")] Vec<u8>),
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl KeyValue {
    fn of(field: Field<'_>) -> Self {
        match field {
            Field::Null => Self::Null,
            Field::Integer(number) => Self::Integer(number),
            Field::Real(number) => Self::Real(number.to_bits()),
            Field::Text(bytes) => Self::Text(bytes.to_vec()),
            Field::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }

    fn field(&self) -> Field<'_> {
        match self {
            Self::Null => Field::Null,
            Self::Integer(number) => Field::Integer(*number),
            Self::Real(bits) => Field::Real(f64::from_bits(*bits)),
            Self::Text(bytes) => Field::Text(bytes),
            Self::Blob(bytes) => Field::Blob(bytes),
        }
    }
}

impl Boundary {
    /// The boundary just after a listed table or row. `order` is empty for a table with a rowid.
    pub(super) fn after(change: &Change, order: &[KeyTerm]) -> Option<Self> {
        let rows = match change {
            Change::Schema(_) => Listed::Nothing,
            Change::Row(row) if order.is_empty() => Listed::ThroughRowid(row.row()?.rowid),
            Change::Row(row) => {
                let value = |term: &KeyTerm| Some((*term, KeyValue::of(term.value_in(row)?)));
                Listed::ThroughKey(order.iter().map(value).collect::<Option<_>>()?)
            }
        };
        Some(Self { table: change.table()?.to_owned(), rows })
    }

    /// Whether `change` is to a table or a row on the listed side. No update crosses a boundary,
    /// because one that moves a row is a delete and an insert.
    pub(super) fn covers(&self, change: &Change) -> bool {
        match change {
            Change::Row(row) if row.table.name == self.table => self.rows.covers(row),
            _ => change.table().is_some_and(|table| *table <= *self.table),
        }
    }

    /// Approximate size in bytes.
    pub(super) fn bytes(&self) -> usize {
        let key = if let Listed::ThroughKey(key) = &self.rows { &key[..] } else { &[] };
        let size = |(_, value): &(_, KeyValue)| match value {
            KeyValue::Text(bytes) | KeyValue::Blob(bytes) => 8 + bytes.len(),
            _ => 16,
        };
        self.table.len() + key.iter().map(size).sum::<usize>()
    }
}

impl Listed {
    /// Whether this can describe a table with this order.
    #[must_use]
    pub fn fits(&self, order: &[KeyTerm]) -> bool {
        match self {
            Self::Nothing | Self::All => true,
            Self::ThroughRowid(_) => order.is_empty(),
            Self::ThroughKey(key) => !key.is_empty() && key.iter().map(|(term, _)| term).eq(order),
        }
    }

    fn covers(&self, change: &RowChange) -> bool {
        match self {
            Self::Nothing => false,
            Self::All => true,
            Self::ThroughRowid(last) => change.row().is_some_and(|row| row.rowid <= *last),
            Self::ThroughKey(last) => {
                let mut orders = last.iter().map(|(term, last)| {
                    let value = term.value_in(change).unwrap_or(Field::Null);
                    let order = compare(value, last.field(), term.collation);
                    if term.is_descending { order.reverse() } else { order }
                });
                orders.find(|order| order.is_ne()) != Some(Ordering::Greater)
            }
        }
    }
}

impl KeyTerm {
    fn value_in(self, change: &RowChange) -> Option<Field<'_>> {
        change.row()?.values.get(*change.table.key.get(self.part)?).map(Field::from)
    }
}

fn compare(a: Field<'_>, b: Field<'_>, collation: Collation) -> Ordering {
    let class = |field| match field {
        Field::Null => 0,
        Field::Integer(_) | Field::Real(_) => 1,
        Field::Text(_) => 2,
        Field::Blob(_) => 3,
    };
    match (a, b) {
        (Field::Integer(a), Field::Integer(b)) => a.cmp(&b),
        (Field::Real(a), Field::Real(b)) => a.partial_cmp(&b).unwrap_or(Ordering::Equal),
        (Field::Integer(a), Field::Real(b)) => {
            #[expect(clippy::cast_possible_truncation, reason = "it saturates beyond any i64")]
            let floor = b.floor() as i128;
            (i128::from(a), false).cmp(&(floor, b > b.floor()))
        }
        (Field::Real(_), Field::Integer(_)) => compare(b, a, collation).reverse(),
        (Field::Text(a), Field::Text(b)) => collation.compare(a, b),
        (Field::Blob(a), Field::Blob(b)) => a.cmp(b),
        _ => class(a).cmp(&class(b)),
    }
}

impl Collation {
    fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Self::Binary => a.cmp(b),
            Self::NoCase => {
                // After a NUL, only the lengths count.
                let [x, y] = [a, b].map(|text| {
                    text.iter().take_while(|byte| **byte != 0).map(u8::to_ascii_lowercase)
                });
                x.cmp(y).then(a.len().cmp(&b.len()))
            }
            Self::Rtrim => {
                let end =
                    |text: &[u8]| text.iter().rposition(|it| *it != b' ').map_or(0, |at| at + 1);
                a[..end(a)].cmp(&b[..end(b)])
            }
        }
    }
}
