//! The binary format of effects: the changes of one batch, which other copies apply.
//!
//! Effects are a version byte followed by segments in execution order. A row is identified by its
//! rowid, or by its primary key in a WITHOUT ROWID table, and carries its new values. Followers
//! thus make the same changes in the same order, regardless of what caused them. Old values are
//! represented only by a checksum, which detects a diverged copy.
//!
//! Table numbers restart after every [`Segment::Script`], because a script may change the schema.
//! Integers are LEB128 (zigzag if signed) and lengths are in bytes. The decoder never allocates for
//! a length that exceeds the remaining input.

mod decode;
mod rows;
mod stream;

use rusqlite::types::ValueRef;

use crate::auto_vacuum::AutoVacuum;

pub(crate) use decode::{DecodeError, Decoder};
pub use rows::EffectChange;
pub(crate) use stream::SegmentStream;

/// The only format version that is written or read.
pub(crate) const VERSION: u8 = 1;
/// SQLite's hard upper bound on the columns of a table. The default limit is 2,000.
const COLUMNS_MAX: usize = 32_767;

const TABLE: u8 = 1;
const INSERT: u8 = 2;
const DELETE: u8 = 3;
const UPDATE: u8 = 4;
const SCRIPT: u8 = 5;
const SEQUENCES: u8 = 6;
const FOREIGN_KEYS: u8 = 7;
const STATISTICS: u8 = 8;
const VACUUM: u8 = 10;
const RELEASE_PAGES: u8 = 11;

/// Identifies a row within its table.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum RowKey<'a> {
    /// Its rowid, in a table that has one.
    Rowid(i64),
    /// Its primary key values, in a WITHOUT ROWID table.
    Columns(Vec<ValueRef<'a>>),
}

/// One operation in the encoded effects of a batch.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Segment<'a> {
    /// Declares a table and assigns it the next table number.
    Table { name: &'a str, columns: usize, key_columns: usize },
    /// Inserts a row. If it has no rowid, its key is among the values.
    Insert { table: usize, rowid: Option<i64>, values: Vec<ValueRef<'a>> },
    /// Deletes a row. The checksum covers its old values.
    Delete { table: usize, key: RowKey<'a>, checksum: u32 },
    /// Changes some columns of a row, or its rowid.
    Update {
        table: usize,
        key: RowKey<'a>,
        checksum: u32,
        rowid: Option<i64>,
        values: Vec<(usize, ValueRef<'a>)>,
    },
    /// SQL that changes the schema or a field in the file header.
    Script(&'a str),
    /// The new content of `sqlite_sequence`, either in full or for the given names.
    Sequences { all: bool, names: Vec<(ValueRef<'a>, Vec<SequenceRow<'a>>)> },
    /// Turns foreign key enforcement on or off.
    ForeignKeys(bool),
    /// The full content of the statistics tables after ANALYZE.
    Statistics(Vec<Statistics<'a>>),
    /// Rebuilds the file with this mode, after the commit.
    Vacuum(AutoVacuum),
    /// Releases at most this many free pages, or all of them if it is 0.
    ReleasePages(u32),
}

/// The rowid and value of a `sqlite_sequence` row.
pub(crate) type SequenceRow<'a> = (i64, ValueRef<'a>);

/// A statistics table and its rows.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Statistics<'a> {
    pub(crate) table: &'a str,
    /// The rowid and the column values of each row.
    pub(crate) rows: Vec<(i64, Vec<ValueRef<'a>>)>,
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.push((number & 0x7f) as u8);
}

pub(crate) fn put_zigzag(out: &mut Vec<u8>, number: i64) {
    put_varint(out, ((number << 1) ^ (number >> 63)).cast_unsigned());
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Encodes a value as its type tag followed by its content.
pub(crate) fn put_value(out: &mut Vec<u8>, value: ValueRef<'_>) {
    match value {
        ValueRef::Null => out.push(0),
        ValueRef::Integer(number) => {
            out.push(1);
            put_zigzag(out, number);
        }
        ValueRef::Real(number) => {
            out.push(2);
            out.extend_from_slice(&number.to_bits().to_le_bytes());
        }
        ValueRef::Text(bytes) => {
            out.push(3);
            put_bytes(out, bytes);
        }
        ValueRef::Blob(bytes) => {
            out.push(4);
            put_bytes(out, bytes);
        }
    }
}

/// Encodes a value for a checksum. SQLite may store an integral REAL as an integer and reports
/// either type depending on the API, so this always uses the integer.
pub(crate) fn put_checksum_value(out: &mut Vec<u8>, value: ValueRef<'_>) {
    const EXACT: f64 = 9_007_199_254_740_992.0;
    match value {
        #[expect(clippy::cast_possible_truncation, reason = "integral and within 2^53")]
        ValueRef::Real(real) if real.trunc() == real && real.abs() <= EXACT => {
            put_value(out, ValueRef::Integer(real as i64));
        }
        _ => put_value(out, value),
    }
}

pub(crate) fn put_table(out: &mut Vec<u8>, name: &str, columns: usize, key_columns: usize) {
    out.push(TABLE);
    put_bytes(out, name.as_bytes());
    put_varint(out, columns as u64);
    put_varint(out, key_columns as u64);
}

/// Starts an insert. The caller appends the values.
pub(crate) fn put_insert(out: &mut Vec<u8>, table: usize, rowid: Option<i64>) {
    out.push(INSERT);
    put_varint(out, table as u64);
    if let Some(rowid) = rowid {
        put_zigzag(out, rowid);
    }
}

pub(crate) fn put_delete(out: &mut Vec<u8>, table: usize, key: &RowKey<'_>, checksum: u32) {
    out.push(DELETE);
    put_varint(out, table as u64);
    put_key(out, key);
    out.extend_from_slice(&checksum.to_le_bytes());
}

/// Starts an update. The caller appends `changed` pairs of column number and value.
pub(crate) fn put_update(
    out: &mut Vec<u8>,
    table: usize,
    key: &RowKey<'_>,
    checksum: u32,
    rowid: Option<i64>,
    changed: usize,
) {
    out.push(UPDATE);
    put_varint(out, table as u64);
    put_key(out, key);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.push(u8::from(rowid.is_some()));
    if let Some(rowid) = rowid {
        put_zigzag(out, rowid);
    }
    put_varint(out, changed as u64);
}

fn put_key(out: &mut Vec<u8>, key: &RowKey<'_>) {
    match key {
        RowKey::Rowid(rowid) => put_zigzag(out, *rowid),
        RowKey::Columns(values) => values.iter().for_each(|value| put_value(out, *value)),
    }
}

pub(crate) fn put_script(out: &mut Vec<u8>, sql: &str) {
    out.push(SCRIPT);
    put_bytes(out, sql.as_bytes());
}

pub(crate) fn put_foreign_keys(out: &mut Vec<u8>, on: bool) {
    out.extend([FOREIGN_KEYS, u8::from(on)]);
}

pub(crate) fn put_vacuum(out: &mut Vec<u8>, mode: AutoVacuum) {
    out.extend([VACUUM, mode as u8]);
}

pub(crate) fn put_release_pages(out: &mut Vec<u8>, pages: u32) {
    out.push(RELEASE_PAGES);
    put_varint(out, pages.into());
}

pub(crate) fn put_sequences(
    out: &mut Vec<u8>,
    all: bool,
    names: &[(ValueRef<'_>, Vec<SequenceRow<'_>>)],
) {
    out.extend([SEQUENCES, u8::from(all)]);
    put_varint(out, names.len() as u64);
    for (name, rows) in names {
        put_value(out, *name);
        put_varint(out, rows.len() as u64);
        for (rowid, value) in rows {
            put_zigzag(out, *rowid);
            put_value(out, *value);
        }
    }
}

/// Starts a statistics segment. Add each table with [`put_statistics_table`].
pub(crate) fn put_statistics(out: &mut Vec<u8>, tables: usize) {
    out.push(STATISTICS);
    put_varint(out, tables as u64);
}

pub(crate) fn put_statistics_table(out: &mut Vec<u8>, name: &str, rows: usize, columns: usize) {
    put_bytes(out, name.as_bytes());
    put_varint(out, rows as u64);
    put_varint(out, columns as u64);
}
