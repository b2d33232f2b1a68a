//! Values with one JSON type per column, and what happens to those that do not fit.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_node::feed::{Change, ColumnType};
use quorate_node::sql::Value;
use serde::Deserialize;
use serde_json::json;

use super::json::{Cell, Placed, added_cell, cells};
use crate::gateway::results::write_json;

/// What a consumer wants for a value that does not fit its column.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum OnMismatch {
    /// Stop before its event
    #[default]
    Error,
    /// Send null, and the value in source.mismatches
    Null,
}

/// An event has a value that does not fit its column.
#[derive(Debug)]
pub struct Mismatch {
    description: Box<str>,
    is_in_key: bool,
}

impl Mismatch {
    /// The error, unless the consumer accepts the event. `option` is how it asks for that.
    pub fn error(&self, wanted: OnMismatch, option: &str) -> Option<String> {
        let advice = match wanted {
            // Rows would become indistinguishable.
            _ if self.is_in_key => "the plain format",
            OnMismatch::Error => option,
            OnMismatch::Null => return None,
        };
        let description = &self.description;
        Some(format!(
            "{description}; continue with {advice}, or correct it and take a new snapshot"
        ))
    }
}

/// The name of a column's type in events, which is also Kafka Connect's.
pub(super) fn encoding(kind: ColumnType) -> &'static str {
    match kind {
        ColumnType::Integer => "int64",
        ColumnType::Real => "double",
        ColumnType::Text | ColumnType::Numeric => "string",
        ColumnType::Blob => "bytes",
        ColumnType::Boolean => "boolean",
    }
}

fn fits(kind: ColumnType, value: &Value) -> bool {
    match (kind, value) {
        (ColumnType::Real | ColumnType::Numeric, Value::Real(number)) => number.is_finite(),
        (_, Value::Null)
        | (ColumnType::Integer | ColumnType::Numeric, Value::Integer(_))
        | (ColumnType::Text | ColumnType::Numeric, Value::Text(_))
        | (ColumnType::Blob, Value::Blob(_))
        | (ColumnType::Boolean, Value::Integer(0 | 1)) => true,
        _ => false,
    }
}

/// Writes `value`, or `null` if it does not fit.
pub(super) fn write_value(out: &mut Vec<u8>, kind: ColumnType, value: &Value) {
    match (kind, if fits(kind, value) { value } else { &Value::Null }) {
        (_, Value::Null) => out.extend_from_slice(b"null"),
        (ColumnType::Boolean, Value::Integer(number)) => write_json(out, &(*number == 1)),
        (ColumnType::Integer, Value::Integer(number)) => write_json(out, number),
        (ColumnType::Real, Value::Real(number)) => write_json(out, number),
        (_, Value::Text(text)) => write_json(out, text),
        _ => write_json(out, &as_text(value).1),
    }
}

/// The type with which a value is stored, and a text from which it can be recovered.
fn as_text(value: &Value) -> (&'static str, String) {
    match value {
        Value::Null => ("null", String::new()),
        Value::Integer(number) => ("integer", number.to_string()),
        Value::Real(f64::INFINITY) => ("real", "Infinity".to_owned()),
        Value::Real(f64::NEG_INFINITY) => ("real", "-Infinity".to_owned()),
        Value::Real(number) => ("real", format!("{number:?}")),
        Value::Text(text) => ("text", text.clone()),
        Value::Blob(bytes) => ("blob", BASE64.encode(bytes)),
        Value::RawText(bytes) => ("invalid-text", BASE64.encode(bytes)),
    }
}

/// Writes `source.mismatches` if there are any, and returns the one that matters most.
pub(super) fn write_mismatches<'a>(
    out: &mut Vec<u8>,
    event: &Placed<'a>,
    mut key: impl Iterator<Item = Cell<'a>>,
) -> Option<Mismatch> {
    let is_misfit = |(_, kind, value): &Cell<'_>| !fits(*kind, value);
    let mut found = Vec::new();
    match event.change {
        Change::Row(row) => {
            for (field, image) in [("before", &row.before), ("after", &row.after)] {
                found.extend(cells(row, image).filter(is_misfit).map(|cell| (field, cell)));
            }
        }
        Change::Schema(schema) => {
            found.extend(added_cell(schema).filter(is_misfit).map(|cell| ("columns", cell)));
        }
    }
    let (first, in_key) = (found.first()?.1, key.find(is_misfit));
    let listed = found.iter().map(|(field, (column, _, value))| {
        let (stored, text) = as_text(value);
        json!({ "field": field, "column": column, "type": stored, "value": text })
    });
    out.extend_from_slice(br#","mismatches":"#);
    write_json(out, &Vec::from_iter(listed));
    let (column, kind, value) = in_key.unwrap_or(first);
    let (table, (stored, text)) = (event.change.table()?, as_text(value));
    let description = format!(
        "the {stored} value '{text:.40}' in {table}.{column} cannot be sent as {}",
        encoding(kind)
    );
    Some(Mismatch { description: description.into(), is_in_key: in_key.is_some() })
}
