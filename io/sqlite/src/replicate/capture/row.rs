//! Encodes a single row change as an effects segment.

use rusqlite::types::ValueRef;

use crate::ffi::preupdate::{RowChange, ValueUnavailable};
use crate::replicate::effects::{self, RowKey};
use crate::replicate::tables::{Column, TableInfo};

pub(super) fn put_insert(
    out: &mut Vec<u8>,
    number: usize,
    row: &RowChange<'_>,
    table: &TableInfo,
) -> Result<(), ValueUnavailable> {
    effects::put_insert(out, number, table.rowid.as_ref().map(|_| row.new_rowid));
    for column in &table.columns {
        effects::put_value(out, row.new_value(column.number)?);
    }
    Ok(())
}

pub(super) fn put_delete(
    out: &mut Vec<u8>,
    scratch: &mut Vec<u8>,
    number: usize,
    row: &RowChange<'_>,
    table: &TableInfo,
) -> Result<(), ValueUnavailable> {
    scratch.clear();
    for column in &table.columns {
        effects::put_checksum_value(scratch, old_value(row, column)?);
    }
    effects::put_delete(out, number, &key(row, table)?, crc32c::crc32c(scratch));
    scratch.clear();
    Ok(())
}

pub(super) fn put_update(
    out: &mut Vec<u8>,
    number: usize,
    row: &RowChange<'_>,
    table: &TableInfo,
) -> Result<(), ValueUnavailable> {
    let mut old_row = Vec::with_capacity(64);
    let mut changed = Vec::new();
    for (index, column) in table.columns.iter().enumerate() {
        let (old, new) = (old_value(row, column)?, row.new_value(column.number)?);
        effects::put_checksum_value(&mut old_row, old);
        if !same(old, new) {
            changed.push((index, new));
        }
    }
    let sets_rowid = row.old_rowid != row.new_rowid;
    let rowid = (table.rowid.is_some() && sets_rowid).then_some(row.new_rowid);
    if changed.is_empty() && rowid.is_none() {
        return Ok(());
    }
    let checksum = crc32c::crc32c(&old_row);
    effects::put_update(out, number, &key(row, table)?, checksum, rowid, changed.len());
    for (index, value) in changed {
        effects::put_varint(out, index as u64);
        effects::put_value(out, value);
    }
    Ok(())
}

/// Whether an update changes a STORED generated value although none of its inputs change. This
/// happens when the old value depended on a subtype, or came with a restored file. SQLite then
/// leaves the indexes on that value unchanged.
pub(super) fn replaces_stale_value(
    row: &RowChange<'_>,
    table: &TableInfo,
) -> Result<bool, ValueUnavailable> {
    let changes =
        |column: &Column| Ok(!same(old_value(row, column)?, row.new_value(column.number)?));
    for stored in table.columns.iter().rev().take_while(|column| column.is_generated) {
        let mut stale = changes(stored)?;
        for input in table.columns.iter().filter(|column| !column.is_generated) {
            if stale && table.expressions.depends_on(stored.number, input.number) {
                stale = !changes(input)?;
            }
        }
        if stale {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A column's value before the change. For a row that predates the column, SQLite reports the
/// default as written in the schema, so an integer default must be converted for a REAL column.
pub(super) fn old_value<'a>(
    row: &RowChange<'a>,
    column: &Column,
) -> Result<ValueRef<'a>, ValueUnavailable> {
    Ok(with_affinity(row.old_value(column.number)?, column))
}

/// A column's value after the change, as a query would return it. SQLite reports an inserted value
/// as it is stored, which may be as an integer in a REAL column.
pub(super) fn new_value<'a>(
    row: &RowChange<'a>,
    column: &Column,
) -> Result<ValueRef<'a>, ValueUnavailable> {
    Ok(with_affinity(row.new_value(column.number)?, column))
}

fn with_affinity<'a>(value: ValueRef<'a>, column: &Column) -> ValueRef<'a> {
    match value {
        #[expect(clippy::cast_precision_loss, reason = "matches SQLite's conversion")]
        ValueRef::Integer(number) if column.is_real => ValueRef::Real(number as f64),
        value => value,
    }
}

fn key<'a>(row: &RowChange<'a>, table: &TableInfo) -> Result<RowKey<'a>, ValueUnavailable> {
    if table.rowid.is_some() {
        return Ok(RowKey::Rowid(row.old_rowid));
    }
    let values = table.key.iter().map(|key| row.old_value(table.columns[key.index].number));
    Ok(RowKey::Columns(values.collect::<Result<_, _>>()?))
}

pub(super) fn encoded(value: ValueRef<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    effects::put_value(&mut bytes, value);
    bytes
}

/// Whether two values are bitwise identical.
fn same(a: ValueRef<'_>, b: ValueRef<'_>) -> bool {
    match (a, b) {
        (ValueRef::Real(a), ValueRef::Real(b)) => a.to_bits() == b.to_bits(),
        _ => a == b,
    }
}
