//! Query results and their conversion to Rust values.

use std::sync::Arc;

use quorate_sql::{Column, Rows as Raw, Value};
use thiserror::Error;

/// An error while reading a column of a row.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ColumnError {
    /// The column does not exist.
    #[error("no column '{column}' in the result; available columns: {available}")]
    Missing {
        /// The requested name or zero-based index.
        column: String,
        /// The names of the result's columns, separated by commas.
        available: String,
    },
    /// The value cannot be converted to the requested type.
    #[error("type mismatch in column '{column}': expected {expected}, found {found}")]
    Type {
        /// The name of the column that holds the value.
        column: String,
        /// The SQLite type of the value.
        found: &'static str,
        /// The type that the caller asked for, as described by [`FromValue::WANTED`].
        expected: &'static str,
    },
}

/// A type that a column value can be converted to.
pub trait FromValue: Sized {
    /// A description of the accepted values, for error messages.
    const WANTED: &'static str;

    /// Converts `value`, or returns `None` if it has the wrong type or is out of range.
    fn from_value(value: &Value) -> Option<Self>;
}

macro_rules! integers {
    ($($of:ty),*) => {$(
        impl FromValue for $of {
            const WANTED: &'static str = concat!("an INTEGER that fits ", stringify!($of));

            fn from_value(value: &Value) -> Option<Self> {
                let Value::Integer(integer) = value else { return None };
                Self::try_from(*integer).ok()
            }
        }
    )*};
}

integers!(i8, i16, i32, i64, u8, u16, u32, u64, usize);

impl FromValue for bool {
    const WANTED: &'static str = "an INTEGER (as a boolean)";

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value).map(|integer| integer != 0)
    }
}

impl FromValue for f64 {
    const WANTED: &'static str = "a REAL";

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Real(real) => Some(*real),
            // Integers up to 2^53 convert to `f64` exactly.
            Value::Integer(integer) if integer.unsigned_abs() <= 1 << 53 => Some(*integer as Self),
            _ => None,
        }
    }
}

impl FromValue for String {
    const WANTED: &'static str = "TEXT";

    fn from_value(value: &Value) -> Option<Self> {
        if let Value::Text(text) = value { Some(text.clone()) } else { None }
    }
}

impl FromValue for Vec<u8> {
    const WANTED: &'static str = "a BLOB";

    fn from_value(value: &Value) -> Option<Self> {
        if let Value::Blob(bytes) = value { Some(bytes.clone()) } else { None }
    }
}

impl FromValue for Value {
    const WANTED: &'static str = "anything";

    fn from_value(value: &Value) -> Option<Self> {
        Some(value.clone())
    }
}

impl<T: FromValue> FromValue for Option<T> {
    const WANTED: &'static str = T::WANTED;

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Null => Some(None),
            other => T::from_value(other).map(Some),
        }
    }
}

/// Identifies a column by zero-based index or by name.
pub trait ColumnIndex {
    /// Returns the index of the column in `columns`, if it exists.
    fn find(&self, columns: &[Column]) -> Option<usize>;

    /// Describes the column for error messages.
    fn describe(&self) -> String;
}

impl ColumnIndex for usize {
    fn find(&self, columns: &[Column]) -> Option<usize> {
        Some(*self).filter(|at| *at < columns.len())
    }

    fn describe(&self) -> String {
        self.to_string()
    }
}

impl ColumnIndex for &str {
    fn find(&self, columns: &[Column]) -> Option<usize> {
        let exact_match = columns.iter().position(|column| column.name == *self);
        exact_match.or_else(|| columns.iter().position(|c| c.name.eq_ignore_ascii_case(self)))
    }

    fn describe(&self) -> String {
        (*self).to_owned()
    }
}

/// The result of a statement.
#[derive(Clone, PartialEq, Debug)]
pub struct Rows {
    columns: Arc<[Column]>,
    rows: Vec<Row>,
    rows_affected: u64,
    last_insert_rowid: Option<i64>,
}

impl Rows {
    pub(super) fn from_raw(raw: Raw) -> Self {
        let Raw { columns, rows, affected: rows_affected, last_insert_rowid, .. } = raw;
        let columns: Arc<[Column]> = columns.into();
        let row = |values| Row { columns: Arc::clone(&columns), values };
        let rows = rows.into_iter().map(row).collect();
        Self { columns, rows, rows_affected, last_insert_rowid }
    }

    /// Converts every row to `T`.
    pub(super) fn fetch<T: FromRow>(&self) -> Result<Vec<T>, super::Error> {
        Ok(self.iter().map(T::from_row).collect::<Result<_, _>>()?)
    }

    /// Converts the only row, if there is one. Fails if there are several.
    pub(super) fn fetch_optional<T: FromRow>(&self) -> Result<Option<T>, super::Error> {
        match self.len() {
            0 | 1 => Ok(self.first().map(T::from_row).transpose()?),
            count => Err(super::Error::NotOneRow(count)),
        }
    }

    /// Converts the only row. Fails unless there is exactly one.
    pub(super) fn fetch_one<T: FromRow>(&self) -> Result<T, super::Error> {
        self.fetch_optional()?.ok_or(super::Error::NotOneRow(0))
    }

    /// Returns the column names.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|column| column.name.as_str())
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Iterates over the rows.
    pub fn iter(&self) -> std::slice::Iter<'_, Row> {
        self.rows.iter()
    }

    /// Returns the first row, if any.
    #[must_use]
    pub fn first(&self) -> Option<&Row> {
        self.rows.first()
    }

    /// The number of rows that the statement inserted, updated or deleted, excluding changes by
    /// triggers.
    #[must_use]
    pub fn rows_affected(&self) -> u64 {
        self.rows_affected
    }

    /// The rowid of the last row that the statement inserted.
    #[must_use]
    pub fn last_insert_rowid(&self) -> Option<i64> {
        self.last_insert_rowid
    }
}

impl IntoIterator for Rows {
    type Item = Row;
    type IntoIter = std::vec::IntoIter<Row>;

    fn into_iter(self) -> Self::IntoIter {
        self.rows.into_iter()
    }
}

impl<'a> IntoIterator for &'a Rows {
    type Item = &'a Row;
    type IntoIter = std::slice::Iter<'a, Row>;

    fn into_iter(self) -> Self::IntoIter {
        self.rows.iter()
    }
}

/// One row of a result.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    columns: Arc<[Column]>,
    values: Vec<Value>,
}

impl Row {
    pub(super) fn new(columns: Arc<[Column]>, values: Vec<Value>) -> Self {
        Self { columns, values }
    }

    /// Reads a column by zero-based index or by name.
    ///
    /// # Errors
    /// [`ColumnError`] if the column does not exist or its value cannot be converted to `T`.
    pub fn get<T: FromValue>(&self, column: impl ColumnIndex) -> Result<T, ColumnError> {
        let missing = || ColumnError::Missing {
            column: column.describe(),
            available: self.columns.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(", "),
        };
        let index = column.find(&self.columns).ok_or_else(missing)?;
        let value = self.values.get(index).ok_or_else(missing)?;
        T::from_value(value).ok_or_else(|| ColumnError::Type {
            column: self.columns[index].name.clone(),
            found: match value {
                Value::Null => "NULL",
                Value::Integer(_) => "an INTEGER",
                Value::Real(_) => "a REAL",
                Value::Text(_) => "TEXT",
                Value::Blob(_) => "a BLOB",
                Value::RawText(_) => "TEXT that is not UTF-8",
            },
            expected: T::WANTED,
        })
    }

    /// Returns all values in column order.
    #[must_use]
    pub fn values(&self) -> &[Value] {
        &self.values
    }
}

/// A type that a row can be converted to. Implemented for tuples, which take the leading columns in
/// order.
pub trait FromRow: Sized {
    /// Converts `row`.
    ///
    /// # Errors
    /// [`ColumnError`] if there are too few columns or a value cannot be converted.
    fn from_row(row: &Row) -> Result<Self, ColumnError>;
}

impl FromRow for Row {
    fn from_row(row: &Row) -> Result<Self, ColumnError> {
        Ok(row.clone())
    }
}

macro_rules! tuples {
    ($(($($of:ident $at:tt),+))*) => {$(
        impl<$($of: FromValue),+> FromRow for ($($of,)+) {
            fn from_row(row: &Row) -> Result<Self, ColumnError> {
                Ok(($(row.get::<$of>($at)?,)+))
            }
        }
    )*};
}

for_tuples!(tuples);

#[cfg(test)]
mod tests {
    use super::*;

    fn row() -> Row {
        let column = |name: &str| Column { name: name.to_owned(), decltype: None };
        let columns = vec![column("id"), column("Name"), column("score"), column("none")];
        let values =
            vec![Value::Integer(300), Value::Text("ada".to_owned()), Value::Real(1.5), Value::Null];
        Row { columns: columns.into(), values }
    }

    #[test]
    fn columns_are_read_by_index_and_by_name() {
        let row = row();
        assert_eq!(row.get::<i64>("id"), Ok(300));
        assert_eq!(row.get::<f64>(0), Ok(300.0));
        assert_eq!(row.get::<String>("name").as_deref(), Ok("ada"));
        assert_eq!(row.get::<Option<i64>>("none"), Ok(None));
        assert_eq!(row.get::<Option<String>>("Name"), Ok(Some("ada".to_owned())));
    }

    #[test]
    fn column_errors_name_the_column_and_type() {
        let row = row();
        let error = row.get::<u8>("id").unwrap_err().to_string();
        assert!(error.contains("'id'") && error.contains("u8"), "{error}");
        let error = row.get::<i64>("none").unwrap_err().to_string();
        assert!(error.contains("NULL"), "{error}");
        let error = row.get::<i64>("age").unwrap_err().to_string();
        assert!(error.contains("'age'") && error.contains("id, Name, score, none"), "{error}");
        assert!(row.get::<i64>(4).is_err());
    }
}
