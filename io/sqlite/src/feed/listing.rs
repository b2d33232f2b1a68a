//! Lists the rows of a table for a snapshot, in the order in which they are stored.

use std::sync::Arc;

use quorate_engine::feed::{Collation, KeyTerm, KeyValue, Listed, ListedTable, RowImage, Table};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::stored::StoreError;
use super::tables::FeedTable;
use crate::replicate::tables::conjunction;

/// A captured table on a reader's connection.
pub(super) struct Listing<'a> {
    conn: &'a Connection,
    sql: &'a str,
    table: FeedTable,
    order: Vec<KeyTerm>,
}

impl<'a> Listing<'a> {
    /// Loads the table that `sql` has created.
    pub(super) fn open(conn: &'a Connection, name: &str, sql: &'a str) -> Result<Self, StoreError> {
        let (table, mut order) = (FeedTable::load(conn, name)?, Vec::new());
        for column in &table.info.key {
            let collation = match column.collation.to_ascii_uppercase().as_str() {
                "BINARY" => Some(Collation::Binary),
                "NOCASE" => Some(Collation::NoCase),
                "RTRIM" => Some(Collation::Rtrim),
                _ => None,
            };
            let Some((part, collation)) = table.key_part(column.index).zip(collation) else {
                let message = format!("a snapshot cannot order '{name}' by {}", column.term);
                return Err(StoreError::new(rusqlite::ffi::SQLITE_ERROR, message));
            };
            order.push(KeyTerm { part, collation, is_descending: column.is_descending });
        }
        Ok(Self { conn, sql, table, order })
    }
}

impl ListedTable for Listing<'_> {
    type Error = StoreError;

    fn definition(&self) -> (String, Table) {
        (self.sql.to_owned(), self.table.described.clone())
    }

    fn of_rows(&self) -> &Arc<Table> {
        self.table.of_rows()
    }

    fn order(&self) -> &[KeyTerm] {
        &self.order
    }

    fn scan_after(
        &self,
        listed: &Listed,
        visit: &mut dyn FnMut(&RowImage<'_>) -> bool,
    ) -> Result<(), StoreError> {
        let info = &self.table.info;
        let key = info.key.iter().map(|column| (&column.term, column.is_descending));
        let terms = Vec::from_iter(info.rowid.iter().map(|rowid| (rowid, false)).chain(key));
        let order_from = |first: usize| {
            let directed = |&(term, is_descending): &(&String, bool)| {
                format!("{term} {}", if is_descending { "DESC" } else { "ASC" })
            };
            format!("ORDER BY {}", Vec::from_iter(terms[first..].iter().map(directed)).join(", "))
        };
        let last = match listed {
            Listed::All => return Ok(()),
            Listed::Nothing => {
                self.table.scan_where(self.conn, &order_from(0), &[], visit)?;
                return Ok(());
            }
            Listed::ThroughRowid(rowid) => vec![ValueRef::Integer(*rowid)],
            Listed::ThroughKey(key) => key.iter().map(|(_, value)| value_ref(value)).collect(),
        };
        // A row value cannot be compared in mixed directions, so each term gets a range of its own.
        for (at, (term, is_descending)) in terms.iter().enumerate().rev() {
            let equal = terms[..at].iter().map(|(term, _)| format!("{term} = ?"));
            let beyond = format!("{term} {} ?", if *is_descending { '<' } else { '>' });
            let condition = conjunction(&Vec::from_iter(equal.chain([beyond])));
            let clauses = format!("WHERE {condition} {}", order_from(at));
            if !self.table.scan_where(self.conn, &clauses, &last[..=at], &mut *visit)? {
                break;
            }
        }
        Ok(())
    }
}

fn value_ref(value: &KeyValue) -> ValueRef<'_> {
    match value {
        KeyValue::Null => ValueRef::Null,
        KeyValue::Integer(number) => ValueRef::Integer(*number),
        KeyValue::Real(bits) => ValueRef::Real(f64::from_bits(*bits)),
        KeyValue::Text(bytes) => ValueRef::Text(bytes),
        KeyValue::Blob(bytes) => ValueRef::Blob(bytes),
    }
}
