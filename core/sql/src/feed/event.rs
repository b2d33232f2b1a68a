//! The events of a feed, and their stored form.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{FeedPosition, MalformedFeed};
use crate::Value;

/// One committed change, with its place in the feed.
#[derive(Clone, PartialEq, Debug)]
pub struct Event {
    /// The position just after this event.
    pub position: FeedPosition,
    /// Orders the events of a shard, and is the same at every node. It grows with each event, and
    /// is below 2^53. Each feed counts on from the Unix time in microseconds at which it began, so
    /// its numbers exceed those of the feeds that it replaces. Unrelated to log indexes.
    pub lsn: u64,
    /// When the owner finished the transaction, in milliseconds since the Unix epoch by its clock.
    pub time_ms: u64,
    /// Identifies the transaction within the feed.
    pub transaction: u64,
    /// The number of this event in its transaction, from 1.
    pub order: u64,
    /// Whether it ends its transaction.
    pub is_last: bool,
    /// The change to a row or to the schema.
    pub change: Change,
}

/// A change to a row or to the schema.
#[derive(Clone, PartialEq, Debug)]
pub enum Change {
    /// A row has changed, or is listed.
    Row(RowChange),
    /// A statement has changed the schema.
    Schema(Box<SchemaChange>),
}

impl Change {
    /// The name of the table. `None` for a change to an index, a view or the like.
    #[must_use]
    pub fn table(&self) -> Option<&str> {
        match self {
            Self::Row(row) => Some(&row.table.name),
            Self::Schema(schema) => schema.table.as_ref().map(|table| table.name.as_str()),
        }
    }
}

/// The operation on a row. An update that changes the key or the rowid is a delete and an insert.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RowOp {
    /// The row was inserted, so it has no earlier content.
    Insert,
    /// The row was updated, and has kept its key and rowid.
    Update,
    /// The row was deleted, so it has no later content.
    Delete,
    /// It exists, and is part of a snapshot or of a [reloaded](SchemaChange::reload) table.
    Read,
}

/// A change to one row.
#[derive(Clone, PartialEq, Debug)]
pub struct RowChange {
    /// The table, as it was defined at the time.
    pub table: Arc<Table>,
    /// The kind of change.
    pub op: RowOp,
    /// The row before an update or a delete.
    pub before: Option<Row>,
    /// The row afterwards, unless it was deleted.
    pub after: Option<Row>,
}

impl RowChange {
    /// The row afterwards, or the deleted one.
    pub(super) fn row(&self) -> Option<&Row> {
        self.after.as_ref().or(self.before.as_ref())
    }

    /// The names and values that identify the row: its primary key, or else its rowid. The rowid also
    /// stands in for a key that contains NULL, which SQLite allows in several rows.
    #[must_use]
    pub fn key(&self) -> Vec<(&str, Value)> {
        let Some(Row { rowid, values }) = self.row() else {
            return Vec::new();
        };
        let Table { columns, key, .. } = &*self.table;
        match self.table.rowid_key(|column| values[column] == Value::Null) {
            Some(name) => vec![(name, Value::Integer(*rowid))],
            None => key.iter().map(|&at| (columns[at].name.as_str(), values[at].clone())).collect(),
        }
    }
}

/// The content of a row.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// The rowid; 0 in a `WITHOUT ROWID` table.
    pub rowid: i64,
    /// The value of each of [`Table::columns`]. Invalid UTF-8 is [`Value::RawText`].
    pub values: Vec<Value>,
}

/// The definition of a table, without its generated columns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Table {
    /// Its name as written in the schema.
    pub name: String,
    /// Its columns, in order.
    pub columns: Vec<TableColumn>,
    /// The indexes in `columns` of its primary key, if it declares one.
    pub key: Vec<usize>,
    /// A name under which SQL finds the rowid. `None` for a `WITHOUT ROWID` table.
    pub rowid: Option<String>,
}

impl Table {
    /// The name of the rowid, if that identifies a row with these NULL columns.
    fn rowid_key(&self, is_null: impl Fn(usize) -> bool) -> Option<&str> {
        let lacks_key = self.key.is_empty() || self.key.iter().any(|column| is_null(*column));
        if lacks_key { self.rowid.as_deref() } else { None }
    }

    /// Whether two rows have the same [key](RowChange::key) and rowid.
    #[must_use]
    pub fn is_same_key(&self, a: &RowImage<'_>, b: &RowImage<'_>) -> bool {
        let lacks_key =
            |row: &RowImage<'_>| self.rowid_key(|at| row.values[at] == Field::Null).is_some();
        let has_same_values = self.key.iter().all(|at| a.values[*at] == b.values[*at]);
        a.rowid == b.rowid && (has_same_values || lacks_key(a) && lacks_key(b))
    }
}

/// A column of a [`Table`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableColumn {
    /// The name of the column in its table's definition.
    pub name: String,
    /// Its declared type. Empty if it has none, and always in a [`RowChange`].
    pub decltype: String,
    /// What the declared type says about its values.
    pub kind: ColumnType,
}

/// The values that a column is declared to have. SQLite lets it have others too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ColumnType {
    /// Signed integers of up to 64 bits.
    Integer,
    /// Floating-point numbers of 64 bits.
    Real,
    /// Text. Also a column without a type.
    Text,
    /// Byte strings, stored as BLOBs.
    Blob,
    /// Truth values, stored as the integers 0 and 1.
    Boolean,
    /// Numbers, or text that is not a number, as in a `DECIMAL`, `DATETIME` or `JSON` column.
    Numeric,
}

impl ColumnType {
    /// Classifies a declared type much like SQLite's
    /// [affinity](https://sqlite.org/datatype3.html#determination_of_column_affinity).
    #[must_use]
    pub fn of(decltype: &str) -> Self {
        let name = decltype.to_ascii_uppercase();
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        match name.as_str() {
            "" | "ANY" => Self::Text,
            "BOOL" | "BOOLEAN" => Self::Boolean,
            _ if has(&["INT"]) => Self::Integer,
            _ if has(&["CHAR", "CLOB", "TEXT"]) => Self::Text,
            _ if has(&["BLOB", "BINARY"]) => Self::Blob,
            _ if has(&["REAL", "FLOA", "DOUB"]) => Self::Real,
            _ => Self::Numeric,
        }
    }
}

/// The effect of a statement on one table, or on something else in the schema.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SchemaChange {
    /// The statement. In a snapshot, the table's `CREATE TABLE`.
    pub sql: String,
    /// The table afterwards, without columns if it no longer exists under this name. `None` if the
    /// statement has changed no table.
    pub table: Option<Table>,
    /// Whether the table's earlier rows are void. Any rows that it has now follow in the same
    /// transaction.
    pub reload: bool,
    /// Otherwise, how the earlier rows get a column that has been added or renamed, by its index.
    pub origins: Vec<(usize, ColumnOrigin)>,
    /// Whether the statement removes or changes the table's earlier rows, for which there are no row
    /// events. A consumer that ignores this event then has wrong rows. False for a new table, and
    /// for a new column that is NULL in all rows.
    pub changes_rows: bool,
}

/// The source of a new column's values in the existing rows.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ColumnOrigin {
    /// The column had this name.
    Renamed(String),
    /// The column was added, and every row has this value.
    Added(Value),
}

/// A value that borrows from the engine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are SQLite's storage classes")]
pub enum Field<'a> {
    Null,
    Integer(i64),
    Real(f64),
    Text(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    Blob(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
}

impl PartialEq for Field<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Integer(a), Self::Integer(b)) => a == b,
            // A consumer can tell -0.0 from 0.0.
            (Self::Real(a), Self::Real(b)) => a.to_bits() == b.to_bits(),
            (Self::Text(a), Self::Text(b)) | (Self::Blob(a), Self::Blob(b)) => a == b,
            _ => false,
        }
    }
}

impl<'a> From<&'a Value> for Field<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Integer(number) => Self::Integer(*number),
            Value::Real(number) => Self::Real(*number),
            Value::Text(text) => Self::Text(text.as_bytes()),
            Value::Blob(bytes) => Self::Blob(bytes),
            Value::RawText(bytes) => Self::Text(bytes),
        }
    }
}

impl From<Field<'_>> for Value {
    fn from(field: Field<'_>) -> Self {
        match field {
            Field::Null => Self::Null,
            Field::Integer(number) => Self::Integer(number),
            Field::Real(number) => Self::Real(number),
            Field::Text(bytes) => String::from_utf8(bytes.to_vec())
                .map_or_else(|error| Self::RawText(error.into_bytes()), Self::Text),
            Field::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }
}

/// A [`Row`] that borrows from the engine.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RowImage<'a> {
    /// The rowid, or 0 in a `WITHOUT ROWID` table, as in [`Row::rowid`].
    pub rowid: i64,
    /// The value of each column, as in [`Row::values`].
    #[serde(borrow)]
    pub values: Vec<Field<'a>>,
}

/// One item in the body of a record. The parameters are references when it is encoded.
#[derive(Serialize, Deserialize)]
pub enum Item<T, R, S> {
    /// Gives a table the number by which later rows refer to it. Not an event.
    Table(usize, T),
    /// A change to one row, which is decoded as a [`RowChange`].
    Row {
        /// The number that an earlier [`Item::Table`] has given the row's table.
        table: usize,
        /// The kind of change.
        op: RowOp,
        /// The row before an update or a delete, as in [`RowChange::before`].
        before: Option<R>,
        /// The row afterwards unless it was deleted, as in [`RowChange::after`].
        after: Option<R>,
    },
    /// A change to the schema, which is decoded as a [`SchemaChange`].
    Schema(S),
}

/// Decodes a sequence of [`Item`]s.
///
/// # Errors
/// `bytes` come from elsewhere.
pub fn decode_changes(mut bytes: &[u8]) -> Result<Vec<Change>, MalformedFeed> {
    let (mut tables, mut changes) = (Vec::<Arc<Table>>::new(), Vec::new());
    while !bytes.is_empty() {
        let item: Item<Table, RowImage<'_>, Box<SchemaChange>>;
        (item, bytes) = quorate_codec::take(bytes)?;
        match item {
            Item::Table(number, table) => {
                tables.truncate(number);
                tables.push(Arc::new(checked(table)?));
            }
            Item::Row { table, op, before, after } => {
                let table = Arc::clone(tables.get(table).ok_or(MalformedFeed)?);
                let row = |RowImage { rowid, values }| {
                    let values = Vec::from_iter(values.into_iter().map(Value::from));
                    let is_complete = values.len() == table.columns.len();
                    is_complete.then_some(Row { rowid, values }).ok_or(MalformedFeed)
                };
                let (before, after) = (before.map(row).transpose()?, after.map(row).transpose()?);
                changes.push(Change::Row(RowChange { table, op, before, after }));
            }
            Item::Schema(mut schema) => {
                schema.table = schema.table.map(checked).transpose()?;
                changes.push(Change::Schema(schema));
            }
        }
    }
    Ok(changes)
}

fn checked(table: Table) -> Result<Table, MalformedFeed> {
    let is_valid = table.key.iter().all(|column| *column < table.columns.len());
    is_valid.then_some(table).ok_or(MalformedFeed)
}
