//! The statements that read, compare and write whole rows of one table.

use quorate_sql::{Statement, Value};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension as _, params_from_iter};

use super::UndoError;
use crate::execute::statement::borrowed;
use crate::replicate::tables::{TableInfo, conjunction, quoted};

/// A rowid, or the primary key of a table without one.
pub(super) type Key = Vec<Value>;
/// The rowid if there is one, and the columns that are not generated.
pub(super) type Row = Vec<Value>;

/// Lists the columns of the unique indexes of the table `?1`. NULL stands for an expression or a condition.
const UNIQUE_COLUMNS: &str = "SELECT CASE WHEN NOT i.partial THEN x.name END, i.origin = 'pk'
    FROM pragma_index_list(?1) AS i, pragma_index_info(i.name) AS x WHERE i.\"unique\"";
/// A message shows at most this many characters of a key's value.
const SHOWN_CHARS_MAX: usize = 64;

pub(super) fn owned(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(it) => Value::Integer(it),
        ValueRef::Real(it) => Value::Real(it),
        ValueRef::Text(it) => String::from_utf8(it.to_vec())
            .map_or_else(|it| Value::RawText(it.into_bytes()), Value::Text),
        ValueRef::Blob(it) => Value::Blob(it.to_vec()),
    }
}

pub(super) fn parameters(values: &[Value]) -> impl rusqlite::Params {
    params_from_iter(values.iter().map(borrowed))
}

pub(super) struct Table {
    pub(super) name: String,
    is_virtual: bool,
    /// Whether it has a rowid beside its primary key, so that a row may come back with another.
    pub(super) has_spare_rowid: bool,
    pub(super) has_unique_index: bool,
    /// The quoted names of the values of a [`Row`].
    columns: Vec<String>,
    /// Whether each of those is part of a key or of a unique index.
    is_unique: Vec<bool>,
    /// The positions in a row of its key, and of the values by which a user knows it.
    key: Vec<usize>,
    shown: Vec<usize>,
    select: String,
    /// Finds a row by its key, and requires that it equals the parameters.
    guard: String,
}

impl Table {
    pub(super) fn load(conn: &Connection, name: &str, is_virtual: bool) -> Result<Self, UndoError> {
        let info =
            TableInfo::load(conn, name).map_err(|error| UndoError::Refused(error.to_string()))?;
        let stored = info.columns.iter().filter(|it| !it.is_generated).map(|it| it.name.clone());
        let columns = Vec::from_iter(info.rowid.iter().cloned().chain(stored));
        let (key, terms): (Vec<usize>, Vec<String>) = match &info.rowid {
            Some(rowid) => (vec![0], vec![format!("{rowid} = ?1")]),
            None => info
                .key
                .iter()
                .map(|it| (it.index, format!("{} = ?{}", it.term, it.index + 1)))
                .unzip(),
        };
        let mut unique = conn.prepare(UNIQUE_COLUMNS)?;
        let unique = unique.query_map([name], |row| {
            Ok((row.get::<_, Option<String>>(0)?, row.get::<_, bool>(1)?))
        })?;
        let position = |name: Option<String>| {
            columns.iter().position(|it| Some(it) == name.as_deref().map(quoted).as_ref())
        };
        let unique = unique.map(|it| it.map(|(name, is_primary)| (position(name), is_primary)));
        let unique = unique.collect::<rusqlite::Result<Vec<_>>>()?;
        let is_unique =
            |at| key.contains(&at) || unique.iter().any(|(it, _)| it.is_none_or(|it| it == at));
        let primary = Vec::from_iter(unique.iter().filter(|it| it.1).filter_map(|it| it.0));
        Ok(Self {
            select: format!(
                "SELECT {} FROM {} WHERE {}",
                columns.join(", "),
                quoted(name),
                info.row_condition(1)
            ),
            guard: conjunction(&[terms, equal(&columns)].concat()),
            has_spare_rowid: info.rowid.is_some() && !primary.is_empty(),
            has_unique_index: !unique.is_empty(),
            is_unique: (0..columns.len()).map(is_unique).collect(),
            shown: if primary.is_empty() { key.clone() } else { primary },
            name: info.name,
            is_virtual,
            columns,
            key,
        })
    }

    /// The table that has its rows in effects. An R-Tree has none.
    pub(super) fn stored_in(&self) -> String {
        if self.is_virtual { format!("{}_content", self.name) } else { self.name.clone() }
    }

    pub(super) fn width(&self) -> usize {
        self.columns.len()
    }

    pub(super) fn read(&self, conn: &Connection, key: &Key) -> rusqlite::Result<Option<Row>> {
        let row = |row: &rusqlite::Row<'_>| {
            (0..self.width()).map(|at| row.get_ref(at).map(owned)).collect()
        };
        conn.prepare_cached(&self.select)?.query_row(parameters(key), row).optional()
    }

    /// Whether an update from one row to the other could collide with a third, if only for a moment.
    pub(super) fn may_collide(&self, old: &Row, new: &Row) -> bool {
        self.is_virtual
            || old.iter().zip(new).zip(&self.is_unique).any(|((old, new), it)| *it && old != new)
    }

    /// Deletes `row`, unless it has changed.
    pub(super) fn delete(&self, row: Row) -> Statement {
        Statement::with(format!("DELETE FROM {} WHERE {}", quoted(&self.name), self.guard), row)
    }

    /// Like [`Self::delete`], but also if `row` has come back with another spare rowid.
    pub(super) fn delete_renumbered(&self, row: Row) -> Statement {
        if !self.has_spare_rowid {
            return self.delete(row);
        }
        let key = self.shown.iter().map(|at| format!("{} = ?{}", self.columns[*at], at + 1));
        let terms = Vec::from_iter(key.chain(equal(&self.columns).into_iter().skip(1)));
        let (table, condition) = (quoted(&self.name), conjunction(&terms));
        Statement::with(format!("DELETE FROM {table} WHERE {condition}"), row)
    }

    /// Turns `row` into `old`, unless it has changed.
    pub(super) fn update(&self, mut row: Row, old: Row) -> Statement {
        let mut assignments = Vec::new();
        for (at, value) in old.into_iter().enumerate() {
            if value != row[at] {
                row.push(value);
                assignments.push(format!("{} = ?{}", self.columns[at], row.len()));
            }
        }
        let (table, assignments) = (quoted(&self.name), assignments.join(", "));
        Statement::with(
            format!("UPDATE OR ABORT {table} SET {assignments} WHERE {}", self.guard),
            row,
        )
    }

    /// Inserts `row`, unless its key or a unique value is in use.
    pub(super) fn insert(&self, row: Row) -> Statement {
        let (table, columns) = (quoted(&self.name), self.columns.join(", "));
        let is_free = format!("NOT EXISTS (SELECT 1 FROM {table} WHERE {} = ?1)", self.columns[0]);
        let values = Vec::from_iter((1..=row.len()).map(|number| format!("?{number}")));
        let source = match (self.is_virtual, values.join(", ")) {
            (true, values) => format!("SELECT {values} WHERE {is_free}"),
            (false, values) => format!("VALUES ({values}) ON CONFLICT DO NOTHING"),
        };
        Statement::with(format!("INSERT OR ABORT INTO {table} ({columns}) {source}"), row)
    }

    /// Like [`Self::insert`], with a new rowid if the primary key tells `row` from all others.
    pub(super) fn insert_renumbered(&self, mut row: Row) -> Statement {
        if self.shown.iter().all(|at| row[*at] != Value::Null) {
            row[0] = Value::Null;
        }
        self.insert(row)
    }

    /// Inserts `row` in place of all rows with which it collides.
    pub(super) fn replace(&self, row: Row) -> Statement {
        let (table, columns) = (quoted(&self.name), self.columns.join(", "));
        Statement::with(
            format!(
                "REPLACE INTO {table} ({columns}) VALUES ({})",
                vec!["?"; row.len()].join(", ")
            ),
            row,
        )
    }

    pub(super) fn key_of(&self, row: &Row) -> Key {
        self.key.iter().map(|at| row[*at].clone()).collect()
    }

    /// Names a row for the operator, such as `orders (id = 5)`.
    pub(super) fn name_of(&self, row: &Row) -> String {
        let term = |at: &usize| {
            let value = match &row[*at] {
                Value::Null => "NULL".to_owned(),
                Value::Integer(it) => it.to_string(),
                Value::Real(it) => it.to_string(),
                Value::Text(it) => format!("'{it:.SHOWN_CHARS_MAX$}'"),
                Value::Blob(it) | Value::RawText(it) => {
                    format!("x'{:.SHOWN_CHARS_MAX$}'", hex::encode(it))
                }
            };
            format!("{} = {value}", self.columns[*at].trim_matches('"'))
        };
        format!("{} ({})", self.name, Vec::from_iter(self.shown.iter().map(term)).join(", "))
    }
}

/// Compares each of `columns` with the parameter of its position, whatever its collation.
fn equal(columns: &[String]) -> Vec<String> {
    (1..)
        .zip(columns)
        .map(|(number, column)| format!("{column} IS ?{number} COLLATE BINARY"))
        .collect()
}
