//! Events as records of Kafka Connect: a key and a value, each in the form that its `JsonConverter`
//! reads. The schemas have Debezium's names, by which its transformations and sinks recognize them.

use std::io::Write as _;
use std::sync::LazyLock;

use quorate_node::feed::{Change, ColumnType};
use serde_json::json;

use super::json::{Cell, added_cell};
use super::typed::encoding;

/// What follows the value's payload.
pub(super) const RECORD_END: &[u8] = b"}}";

/// The fields that every event has.
static COMMON: LazyLock<String> = LazyLock::new(|| {
    let texts = ["field", "column", "type", "value"].map(|name| scalar(name, "string"));
    let source = [
        scalar("db", "string"),
        scalar("shard", "string"),
        scalar("table", "string"),
        field("mismatches", &array(&structure("quorate.Mismatch", &texts))),
        scalar("lsn", "int64"),
        scalar("position", "string"),
        scalar("last", "boolean"),
    ];
    let transaction = [scalar("id", "string"), scalar("total_order", "int64")];
    let transaction = field("transaction", &structure("quorate.Transaction", &transaction));
    let source = field("source", &structure("quorate.Source", &source));
    [scalar("ts_ms", "int64"), transaction, source].join(",")
});

/// Writes a record up to the payload of its value. A change of the schema has no key.
pub(super) fn begin_record<'a>(
    out: &mut Vec<u8>,
    database: &str,
    change: &Change,
    key: impl Iterator<Item = Cell<'a>>,
    write_key: impl FnOnce(&mut Vec<u8>),
) {
    let schema = match change {
        Change::Row(row) => {
            let name = |suffix| format!("{database}.{}.{suffix}", row.table.name);
            let key = key.map(|(name, kind, _)| {
                format!(r#"{{"field":{},"type":"{}"}}"#, json!(name), encoding(kind))
            });
            let key = structure(&name("Key"), &Vec::from_iter(key));
            let _ = write!(out, r#"{{"key":{{"schema":{{{key}}},"payload":"#);
            write_key(out);
            out.push(b'}');
            let columns = row.table.columns.iter().map(|it| scalar(&it.name, encoding(it.kind)));
            let image = structure(&name("Value"), &Vec::from_iter(columns));
            let (before, after) = (field("before", &image), field("after", &image));
            structure(&name("Envelope"), &[scalar("op", "string"), before, after, COMMON.clone()])
        }
        Change::Schema(schema) => {
            out.extend_from_slice(br#"{"key":null"#);
            schema_change(added_cell(schema).map_or(ColumnType::Text, |(_, kind, _)| kind))
        }
    };
    let _ = write!(out, r#","value":{{"schema":{{{schema}}},"payload":"#);
}

/// The type of a schema event whose new column, if any, has the type `added`.
fn schema_change(added: ColumnType) -> String {
    let mut column = Vec::from(["name", "type", "encoding", "was"].map(|it| scalar(it, "string")));
    column.push(scalar("value", encoding(added)));
    let fields = [
        scalar("event", "string"),
        scalar("sql", "string"),
        scalar("reload", "boolean"),
        field("columns", &array(&structure("quorate.Column", &column))),
        field("key", &array(r#""type":"string""#)),
        COMMON.clone(),
    ];
    structure("quorate.SchemaChange", &fields)
}

/// An optional field. Here and below, a type is given by the members of its JSON object.
fn field(name: &str, of_type: &str) -> String {
    format!(r#"{{"field":{},"optional":true,{of_type}}}"#, json!(name))
}

fn scalar(name: &str, type_name: &str) -> String {
    field(name, &format!(r#""type":"{type_name}""#))
}

fn structure(name: &str, fields: &[String]) -> String {
    format!(r#""type":"struct","name":{},"fields":[{}]"#, json!(name), fields.join(","))
}

fn array(of_type: &str) -> String {
    format!(r#""type":"array","items":{{{of_type}}}"#)
}
