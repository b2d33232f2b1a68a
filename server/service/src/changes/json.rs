//! The JSON form of a feed's events: Debezium's envelope for rows, and objects with the key `event`
//! for everything else.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_node::feed::{
    Bookmark, Change, ColumnOrigin, ColumnType, Event, Row, RowChange, RowOp, SchemaChange,
    SnapshotItem, TableColumn,
};
use quorate_node::sql::Value;
use serde::Deserialize;
use serde_json::json;

use super::connect;
use super::typed::{self, Mismatch};
use crate::gateway::results::write_json;

/// JavaScript and many JSON parsers round integers beyond this magnitude.
const EXACT_INTEGER_MAX: u64 = (1 << 53) - 1;

/// The JSON form of events.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Each value has the type with which it is stored
    #[default]
    Plain,
    /// Each value has the type of its column
    Typed,
    /// Typed, as the key and value of a Kafka Connect record with their schemas
    Connect,
}

/// The name and type of a column, and a value in it.
pub(super) type Cell<'a> = (&'a str, ColumnType, &'a Value);

/// A change of the feed or of a snapshot.
pub struct Placed<'a> {
    pub change: &'a Change,
    pub position: Bookmark,
    /// See [`Event::is_last`]. A snapshot has no transactions.
    pub is_last: bool,
    /// Whether this is a row that a snapshot lists, and not a later change. See
    /// [`SnapshotItem::is_listed`].
    pub is_listed: bool,
    time_ms: u64,
    /// The transaction, and the order in it.
    transaction: Option<(u64, u64)>,
}

impl<'a> From<&'a Event> for Placed<'a> {
    fn from(event: &'a Event) -> Self {
        let Event { position, time_ms, transaction, order, is_last, ref change, .. } = *event;
        let (position, transaction) = (position.into(), Some((transaction, order)));
        Self { change, position, is_last, is_listed: false, time_ms, transaction }
    }
}

impl<'a> From<&'a SnapshotItem> for Placed<'a> {
    fn from(item: &'a SnapshotItem) -> Self {
        let SnapshotItem { time_ms, is_listed, ref change, .. } = *item;
        let position = item.position.clone();
        Self { change, position, is_last: false, is_listed, time_ms, transaction: None }
    }
}

/// Encodes the events of one shard.
#[derive(Debug)]
pub struct Encoder {
    database: String,
    /// The start of each event's `source`, up to the value of `table`.
    source: String,
    format: Format,
}

impl Encoder {
    pub fn new(database: &str, shard: &str, format: Format) -> Self {
        let (db, shard) = (json!(database), json!(shard));
        let source = format!(r#","source":{{"db":{db},"shard":{shard},"table":"#);
        Self { database: database.to_owned(), source, format }
    }

    /// Writes `event` up to the value of `source.last`, which depends on the consumer's filter.
    /// [`Self::end_event`] writes the rest. Reports if a value has been written as `null` because it
    /// does not fit its column.
    #[must_use]
    pub fn begin_event(&self, out: &mut Vec<u8>, event: &Placed<'_>) -> Option<Mismatch> {
        let Placed { change, position, time_ms, transaction, .. } = event;
        let key = if let Change::Row(row) = change { row.key() } else { Vec::new() };
        let key = key.iter().map(|(name, value)| (*name, key_type(change, name), value));
        if self.format == Format::Connect {
            let write_key = |out: &mut Vec<u8>| self.write_object(out, key.clone());
            connect::begin_record(out, &self.database, change, key.clone(), write_key);
        }
        match change {
            Change::Row(row) => self.write_row(out, row),
            Change::Schema(schema) => self.write_schema(out, schema),
        }
        let _ = write!(out, r#","ts_ms":{time_ms},"transaction":"#);
        let _ = match transaction {
            Some((id, order)) => write!(out, r#"{{"id":"{id}","total_order":{order}}}"#),
            None => write!(out, "null"),
        };
        out.extend_from_slice(self.source.as_bytes());
        write_json(out, &change.table());
        if let Change::Row(row) = change {
            out.extend_from_slice(br#","key":"#);
            self.write_object(out, key.clone());
            if self.format == Format::Plain {
                write_disguised_types(out, row, key.clone());
            }
        }
        let mismatch = match self.format {
            Format::Plain => None,
            Format::Typed | Format::Connect => typed::write_mismatches(out, event, key),
        };
        let _ = write!(out, r#","lsn":{},"position":"{position}","last":"#, position.at().lsn());
        mismatch
    }

    /// Completes the text that [`Self::begin_event`] has written, from the value of `source.last`
    /// on.
    pub fn end_event(&self, out: &mut Vec<u8>, is_last: bool) {
        out.extend_from_slice(if is_last { b"true}}" } else { b"false}}" });
        if self.format == Format::Connect {
            out.extend_from_slice(connect::RECORD_END);
        }
    }

    fn write_row(&self, out: &mut Vec<u8>, row: &RowChange) {
        let op = match row.op {
            RowOp::Insert => b'c',
            RowOp::Update => b'u',
            RowOp::Delete => b'd',
            RowOp::Read => b'r',
        };
        out.extend_from_slice(br#"{"op":""#);
        out.extend([op, b'"']);
        for (key, image) in [(r#","before":"#, &row.before), (r#","after":"#, &row.after)] {
            out.extend_from_slice(key.as_bytes());
            match image {
                Some(_) => self.write_object(out, cells(row, image)),
                None => out.extend_from_slice(b"null"),
            }
        }
    }

    fn write_schema(&self, out: &mut Vec<u8>, schema: &SchemaChange) {
        let SchemaChange { sql, table, reload, origins, .. } = schema;
        let sql = json!(sql);
        let _ = write!(out, r#"{{"event":"schema","sql":{sql},"reload":{reload},"columns":"#);
        let Some(table) = table.as_ref().filter(|table| !table.columns.is_empty()) else {
            return out.extend_from_slice(br#"null,"key":null"#);
        };
        for (index, column) in table.columns.iter().enumerate() {
            out.push(if index == 0 { b'[' } else { b',' });
            let origin = origins.iter().find(|(at, _)| *at == index);
            self.write_column(out, column, origin.map(|(_, origin)| origin));
        }
        let key = table.key.iter().map(|column| &table.columns[*column].name);
        let rowid = if table.key.is_empty() { table.rowid.as_ref() } else { None };
        let key = key.chain(rowid);
        let _ = write!(out, r#"],"key":{}"#, json!(Vec::from_iter(key)));
    }

    fn write_column(&self, out: &mut Vec<u8>, column: &TableColumn, origin: Option<&ColumnOrigin>) {
        let _ = write!(out, r#"{{"name":{},"type":{}"#, json!(column.name), json!(column.decltype));
        if self.format != Format::Plain {
            let _ = write!(out, r#","encoding":"{}""#, typed::encoding(column.kind));
        }
        match origin {
            Some(ColumnOrigin::Renamed(name)) => _ = write!(out, r#","was":{}"#, json!(name)),
            Some(ColumnOrigin::Added(value)) => {
                out.extend_from_slice(br#","value":"#);
                self.write_value(out, column.kind, value);
                if let (Format::Plain, Some(name)) = (self.format, disguised_type(value)) {
                    let _ = write!(out, r#","value_type":"{name}""#);
                }
            }
            None => {}
        }
        out.push(b'}');
    }

    fn write_object<'a>(&self, out: &mut Vec<u8>, cells: impl Iterator<Item = Cell<'a>>) {
        out.push(b'{');
        for (index, (name, kind, value)) in cells.enumerate() {
            out.extend((index > 0).then_some(b','));
            write_json(out, name);
            out.push(b':');
            self.write_value(out, kind, value);
        }
        out.push(b'}');
    }

    fn write_value(&self, out: &mut Vec<u8>, kind: ColumnType, value: &Value) {
        match self.format {
            Format::Plain => write_plain(out, value),
            Format::Typed | Format::Connect => typed::write_value(out, kind, value),
        }
    }
}

/// An event that has only a name, and possibly a position.
pub fn control(name: &str, position: Option<&Bookmark>) -> String {
    let position = position.map(|it| format!(r#","position":"{it}","lsn":{}"#, it.at().lsn()));
    format!(r#"{{"event":"{name}"{}}}"#, position.unwrap_or_default())
}

/// The type of a column of the key, or else of the rowid.
fn key_type(change: &Change, name: &str) -> ColumnType {
    let Change::Row(RowChange { table, .. }) = change else { return ColumnType::Integer };
    let column = table.key.iter().map(|at| &table.columns[*at]).find(|it| it.name == name);
    column.map_or(ColumnType::Integer, |column| column.kind)
}

/// The column that `schema` adds, with its value in the existing rows.
pub(super) fn added_cell(schema: &SchemaChange) -> Option<Cell<'_>> {
    schema.origins.iter().find_map(|(at, origin)| {
        let column = schema.table.as_ref()?.columns.get(*at)?;
        let ColumnOrigin::Added(value) = origin else { return None };
        Some((column.name.as_str(), column.kind, value))
    })
}

/// The values of one of `change`'s rows.
pub fn cells<'a>(change: &'a RowChange, row: &'a Option<Row>) -> impl Iterator<Item = Cell<'a>> {
    let pairs = change.table.columns.iter().zip(row.iter().flat_map(|row| &row.values));
    pairs.map(|(column, value)| (column.name.as_str(), column.kind, value))
}

fn write_disguised_types<'a>(
    out: &mut Vec<u8>,
    row: &'a RowChange,
    key: impl Iterator<Item = Cell<'a>> + Clone,
) {
    fn types<'a>(cells: impl Iterator<Item = Cell<'a>>) -> serde_json::Value {
        cells.filter_map(|(name, _, value)| Some((name, disguised_type(value)?))).collect()
    }
    let (before, after) = (|| cells(row, &row.before), || cells(row, &row.after));
    if before().chain(after()).chain(key.clone()).any(|(.., it)| disguised_type(it).is_some()) {
        let types =
            json!({ "before": types(before()), "after": types(after()), "key": types(key) });
        out.extend_from_slice(br#","types":"#);
        write_json(out, &types);
    }
}

/// The type of a value that is sent as a string although it is not text.
fn disguised_type(value: &Value) -> Option<&'static str> {
    match value {
        Value::Integer(number) if number.unsigned_abs() > EXACT_INTEGER_MAX => Some("integer"),
        Value::Real(number) if number.is_infinite() => Some("real"),
        Value::Blob(_) => Some("blob"),
        _ => None,
    }
}

fn write_plain(out: &mut Vec<u8>, value: &Value) {
    match (value, disguised_type(value)) {
        (Value::Null, _) => out.extend_from_slice(b"null"),
        (Value::Integer(number), None) => write_json(out, number),
        (Value::Integer(number), Some(_)) => write_json(out, &number.to_string()),
        (Value::Real(number), None) => write_json(out, number),
        (Value::Real(number), Some(_)) => {
            write_json(out, if *number > 0.0 { "Infinity" } else { "-Infinity" });
        }
        (Value::Text(text), _) => write_json(out, text),
        (Value::RawText(bytes), _) => write_json(out, &String::from_utf8_lossy(bytes)),
        (Value::Blob(bytes), _) => write_json(out, &BASE64.encode(bytes)),
    }
}
