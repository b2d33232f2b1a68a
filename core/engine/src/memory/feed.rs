//! The change feed of the in-memory engine. It reports rows, and no changes of the schema.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use super::{Change, MemoryEngine, Tables, apply_change};
use crate::SqlLimits;
use crate::feed::{
    ColumnType, Definition, FeedOrder, FeedQuery, FeedRows, FeedRowsMut, FeedWriter, KeyTerm,
    Listed, ListedTable, Recorder, RowImage, StoredRow, TABLE, Table, TableColumn, encode_answer,
    read_chunk, read_head, read_page, skip_missing,
};
use quorate_sql::{Position, Rows, SqlError, Value};

/// Small enough that a transfer between two accounts takes two records.
const RECORD_BYTES: u64 = 32;
/// This engine has no clock. Its time advances by this much with each entry.
const ENTRY_MS: u64 = 10;

/// The feed's table. Each value is a header and a body.
struct Stored<'a> {
    tables: &'a mut Tables,
    changes: &'a mut Vec<Change>,
    /// The number of rows that fit in the free pages.
    free_rows: u64,
}

fn stored_row<'a>((key, value): (&i64, &'a Value)) -> StoredRow<'a> {
    let Value::Blob(bytes) = value else { unreachable!("only this module writes the table") };
    let (header, body) = quorate_codec::decode(bytes).unwrap_or_default();
    StoredRow { key: *key, header, body }
}

impl Stored<'_> {
    fn apply(&mut self, change: Change) -> Result<(), SqlError> {
        let applied = apply_change(self.tables, Position::ZERO, &change);
        assert_eq!(applied, Ok(()), "the feed changes its table as it finds it");
        self.changes.push(change);
        Ok(())
    }
}

impl FeedRows for Stored<'_> {
    type Error = SqlError;

    fn exists(&mut self) -> Result<bool, SqlError> {
        Ok(self.tables.contains_key(TABLE))
    }

    fn header(&mut self, key: Option<i64>) -> Result<Option<(i64, Vec<u8>)>, SqlError> {
        let rows = &self.tables[TABLE];
        let row = key.map_or_else(|| rows.last_key_value(), |key| rows.range(key..).next());
        Ok(row.map(stored_row).map(|row| (row.key, row.header.to_vec())))
    }

    fn scan(
        &mut self,
        key: i64,
        visit: &mut dyn FnMut(StoredRow<'_>) -> bool,
    ) -> Result<(), SqlError> {
        // Short pages make consumers resume in the middle of transactions.
        self.tables[TABLE].range(key..).take(7).map(stored_row).all(visit);
        Ok(())
    }
}

impl FeedRowsMut for Stored<'_> {
    fn create(&mut self) -> Result<(), SqlError> {
        self.apply(Change::Create(TABLE.to_owned()))
    }

    fn destroy(&mut self) -> Result<(), SqlError> {
        self.delete(i64::MIN..i64::MAX)?;
        self.apply(Change::Drop(TABLE.to_owned()))
    }

    fn insert(&mut self, StoredRow { key, header, body }: StoredRow<'_>) -> Result<(), SqlError> {
        self.free_rows = self.free_rows.saturating_sub(1);
        let after = Some(Value::Blob(quorate_codec::encode(&(header, body))));
        self.apply(Change::Row { table: TABLE.to_owned(), key, before: None, after })
    }

    fn delete(&mut self, keys: Range<i64>) -> Result<(), SqlError> {
        let rows = self.tables[TABLE].range(keys).map(|(key, value)| (*key, value.clone()));
        Vec::from_iter(rows).into_iter().try_for_each(|(key, value)| {
            self.free_rows += 1;
            self.apply(Change::Row {
                table: TABLE.to_owned(),
                key,
                before: Some(value),
                after: None,
            })
        })
    }

    fn has_room(&mut self, bytes: u64) -> Result<bool, SqlError> {
        Ok(bytes.div_ceil(2 * RECORD_BYTES) <= self.free_rows)
    }
}

fn definition_of(table: &str) -> Arc<Table> {
    let columns = [("k", ColumnType::Integer), ("v", ColumnType::Text)]
        .map(|(name, kind)| TableColumn { name: name.into(), decltype: String::new(), kind });
    let (name, rowid) = (table.to_owned(), Some("k".to_owned()));
    Arc::new(Table { name, columns: columns.into(), key: vec![0], rowid })
}

fn image(key: i64, value: &Value) -> RowImage<'_> {
    RowImage { rowid: key, values: vec![crate::feed::Field::Integer(key), value.into()] }
}

impl MemoryEngine {
    /// Ends a transaction that has made `changes`: carries out its `order`, or appends to the feed.
    pub(super) fn write_feed(
        &mut self,
        order: Option<&FeedOrder>,
        limits: &SqlLimits,
        changes: &mut Vec<Change>,
    ) -> Result<Vec<Rows>, SqlError> {
        if order.is_none() && !self.tables.contains_key(TABLE) {
            return Ok(Vec::new());
        }
        let free_rows = self.file_bytes.saturating_sub(self.used_bytes()) / super::ROW_BYTES;
        let now_ms = self.at.index.0 * ENTRY_MS;
        let changed = super::encode(changes).len() as u64;
        let mut rows = Stored { tables: &mut self.tables, changes, free_rows };
        if let Some(order) = order {
            return FeedWriter::new(rows, now_ms, limits, changed).follow(order, self.at);
        }
        let Some(definition) = Definition::read(&mut rows)? else { return Ok(Vec::new()) };
        // A consumer may resume between the records of a transaction, or within one.
        let records = if self.at.index.0.is_multiple_of(2) { 1 } else { 4 };
        let mut recorder = Recorder::<Vec<u8>>::with_group_bytes(records * RECORD_BYTES);
        recorder.reset(definition.bytes_max(limits.room_bytes));
        let mut known = BTreeMap::new();
        for change in rows.changes.iter() {
            if let Change::Row { table, key, before, after } = change
                && definition.settings.captures(table)
            {
                let [before, after] = [before, after].map(|it| Some(image(*key, it.as_ref()?)));
                let table = known.entry(table).or_insert_with(|| definition_of(table));
                recorder.change(table, before.as_ref(), after.as_ref());
            }
        }
        if recorder.is_empty() {
            return Ok(Vec::new());
        }
        let index = |offset| usize::try_from(offset).unwrap_or(usize::MAX);
        FeedWriter::new(rows, now_ms, limits, changed).append(
            &definition,
            &mut recorder,
            |bytes, range| Ok(bytes[index(range.start)..index(range.end)].to_vec()),
        )?;
        Ok(Vec::new())
    }

    /// Returns this copy without its feed, as a restore installs it.
    #[must_use]
    pub fn without_feed(mut self) -> Self {
        let mut changes = Vec::new();
        let mut rows = Stored { tables: &mut self.tables, changes: &mut changes, free_rows: 0 };
        if rows.exists() == Ok(true) && rows.destroy().is_ok() {
            self.add_to_checksum(&changes);
        }
        self
    }
}

/// Answers a query of the feed.
pub(super) fn query(tables: &mut Tables, query: &FeedQuery) -> Result<Rows, SqlError> {
    let mut stored = Stored { tables, changes: &mut Vec::new(), free_rows: 0 };
    let answer = match (query, Definition::read(&mut stored)?) {
        (FeedQuery::Page(after), _) => encode_answer(read_page(&mut stored, *after)?),
        (_, None) => encode_answer(None::<()>),
        (FeedQuery::Skip(query), Some(_)) => encode_answer(skip_missing(&mut stored, query)?),
        (FeedQuery::Snapshot(query), Some(Definition { settings, .. })) => {
            let head = read_head(&mut stored)?;
            let names = tables.keys().filter(|name| *name != TABLE && settings.captures(name));
            let open = |name| Ok(Listing { tables, table: definition_of(name) });
            encode_answer(Some(read_chunk(query, head, names, open)?))
        }
    };
    Ok(Rows { rows: vec![vec![Value::Blob(answer)]], ..Rows::default() })
}

struct Listing<'a> {
    tables: &'a Tables,
    table: Arc<Table>,
}

impl ListedTable for Listing<'_> {
    type Error = SqlError;

    fn definition(&self) -> (String, Table) {
        let sql = format!("CREATE TABLE {} (k INTEGER PRIMARY KEY, v)", self.table.name);
        (sql, Table::clone(&self.table))
    }

    fn of_rows(&self) -> &Arc<Table> {
        &self.table
    }

    fn order(&self) -> &[KeyTerm] {
        &[]
    }

    fn scan_after(
        &self,
        listed: &Listed,
        visit: &mut dyn FnMut(&RowImage<'_>) -> bool,
    ) -> Result<(), SqlError> {
        let start = match listed {
            Listed::Nothing => Bound::Unbounded,
            Listed::ThroughRowid(last) => Bound::Excluded(*last),
            Listed::ThroughKey(_) | Listed::All => return Ok(()),
        };
        let mut rows = self.tables[&self.table.name].range((start, Bound::Unbounded));
        rows.all(|(key, value)| visit(&image(*key, value)));
        Ok(())
    }
}
