//! The JSON form of a feed's events: Debezium's envelope for rows, and objects with the key `event`
//! for everything else.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_core::feed::{
    Change, ColumnOrigin, Event, FeedHead, FeedPosition, Row, RowChange, RowOp, SchemaChange,
};
use quorate_core::sql::Value;
use serde_json::json;

use crate::gateway::results::write_json;

/// JavaScript and many JSON parsers round integers beyond this magnitude.
const EXACT_INTEGER_MAX: u64 = (1 << 53) - 1;

/// Encodes the events of one shard.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// The start of each event's `source`, up to the value of `table`.
    source: String,
}

impl Encoder {
    pub(crate) fn new(database: &str, shard: &str) -> Self {
        let (database, shard) = (json!(database), json!(shard));
        Self { source: format!(r#","source":{{"db":{database},"shard":{shard},"table":"#) }
    }

    /// Writes `event` up to the value of `source.last`, which depends on the consumer's filter.
    /// [`end_event`] writes the rest.
    pub(crate) fn begin_event(&self, out: &mut Vec<u8>, event: &Event) {
        write_change(out, &event.change);
        let Event { time_ms, transaction, order, position, lsn, .. } = event;
        let _ = write!(
            out,
            r#","ts_ms":{time_ms},"transaction":{{"id":"{transaction}","total_order":{order}}}"#
        );
        self.begin_source(out, &event.change);
        let _ = write!(out, r#","lsn":{lsn},"position":"{position}","last":"#);
    }

    /// Writes a table or a row of a snapshot. It has no position, because a consumer must not resume
    /// from the middle of a snapshot.
    pub(crate) fn snapshot_item(&self, out: &mut Vec<u8>, head: FeedHead, change: &Change) {
        write_change(out, change);
        let _ = write!(out, r#","ts_ms":{},"transaction":null"#, head.time_ms);
        self.begin_source(out, change);
        let _ = write!(out, r#","lsn":{},"position":null,"last":false}}}}"#, head.lsn);
    }

    fn begin_source(&self, out: &mut Vec<u8>, change: &Change) {
        out.extend_from_slice(self.source.as_bytes());
        write_json(out, &change.table());
        let Change::Row(row) = change else { return };
        let key = row.key();
        let key = || key.iter().map(|(name, value)| (*name, value));
        out.extend_from_slice(br#","key":"#);
        write_object(out, key());
        let (before, after) = (|| named(row, &row.before), || named(row, &row.after));
        if before().chain(after()).chain(key()).any(|(_, value)| disguised_type(value).is_some()) {
            let types =
                json!({ "before": types(before()), "after": types(after()), "key": types(key()) });
            out.extend_from_slice(br#","types":"#);
            write_json(out, &types);
        }
    }
}

/// See [`Encoder::begin_event`].
pub(crate) fn end_event(out: &mut Vec<u8>, is_last: bool) {
    out.extend_from_slice(if is_last { b"true}}" } else { b"false}}" });
}

/// An event that has only a name, and possibly a position.
pub(crate) fn control(name: &str, position: Option<FeedPosition>) -> String {
    let position = position.map(|position| format!(r#","position":"{position}""#));
    format!(r#"{{"event":"{name}"{}}}"#, position.unwrap_or_default())
}

/// Opens an event's object, and writes the keys that describe the change.
fn write_change(out: &mut Vec<u8>, change: &Change) {
    let row = match change {
        Change::Row(row) => row,
        Change::Schema(schema) => return write_schema(out, schema),
    };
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
            Some(_) => write_object(out, named(row, image)),
            None => out.extend_from_slice(b"null"),
        }
    }
}

fn write_schema(
    out: &mut Vec<u8>,
    SchemaChange { sql, table, reload, origins, .. }: &SchemaChange,
) {
    let _ = write!(out, r#"{{"event":"schema","sql":{},"reload":{reload},"columns":"#, json!(sql));
    let Some(table) = table.as_ref().filter(|table| !table.columns.is_empty()) else {
        return out.extend_from_slice(br#"null,"key":null"#);
    };
    for (index, column) in table.columns.iter().enumerate() {
        let (start, name) = (if index == 0 { '[' } else { ',' }, json!(column.name));
        let _ = write!(out, r#"{start}{{"name":{name},"type":{}"#, json!(column.decltype));
        match origins.iter().find(|(at, _)| *at == index) {
            Some((_, ColumnOrigin::Renamed(name))) => _ = write!(out, r#","was":{}"#, json!(name)),
            Some((_, ColumnOrigin::Added(value))) => {
                out.extend_from_slice(br#","value":"#);
                write_value(out, value);
                if let Some(name) = disguised_type(value) {
                    let _ = write!(out, r#","value_type":"{name}""#);
                }
            }
            None => {}
        }
        out.push(b'}');
    }
    let key = table.key.iter().map(|column| &table.columns[*column].name);
    let key = key.chain(table.rowid.iter().filter(|_| table.key.is_empty()));
    let _ = write!(out, r#"],"key":{}"#, json!(Vec::from_iter(key)));
}

/// The values of one of `change`'s rows, with the names of their columns.
pub(crate) fn named<'a>(
    change: &'a RowChange,
    row: &'a Option<Row>,
) -> impl Iterator<Item = (&'a str, &'a Value)> {
    let names = change.table.columns.iter().map(|column| column.name.as_str());
    names.zip(row.iter().flat_map(|row| &row.values))
}

fn types<'a>(values: impl Iterator<Item = (&'a str, &'a Value)>) -> serde_json::Value {
    values.filter_map(|(name, value)| Some((name, disguised_type(value)?))).collect()
}

fn write_object<'a>(out: &mut Vec<u8>, fields: impl Iterator<Item = (&'a str, &'a Value)>) {
    out.push(b'{');
    for (index, (name, value)) in fields.enumerate() {
        out.extend((index > 0).then_some(b','));
        write_json(out, name);
        out.push(b':');
        write_value(out, value);
    }
    out.push(b'}');
}

/// The type of a value that is sent as a string although it is not text.
fn disguised_type(value: &Value) -> Option<&'static str> {
    match value {
        Value::Integer(number) if number.unsigned_abs() > EXACT_INTEGER_MAX => Some("integer"),
        Value::Real(number) if number.is_infinite() => Some("real"),
        Value::Blob(_) | Value::RawText(_) => Some("blob"),
        _ => None,
    }
}

fn write_value(out: &mut Vec<u8>, value: &Value) {
    match (value, disguised_type(value)) {
        (Value::Null, _) => out.extend_from_slice(b"null"),
        (Value::Integer(number), None) => write_json(out, number),
        (Value::Integer(number), Some(_)) => write_json(out, &number.to_string()),
        (Value::Real(number), None) => write_json(out, number),
        (Value::Real(number), Some(_)) => {
            write_json(out, if *number > 0.0 { "Infinity" } else { "-Infinity" });
        }
        (Value::Text(text), _) => write_json(out, text),
        (Value::Blob(bytes) | Value::RawText(bytes), _) => write_json(out, &BASE64.encode(bytes)),
    }
}
