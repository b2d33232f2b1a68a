//! Writes Hrana responses as compact JSON.
//!
//! Most of a response is fixed text, such as `{"type":"integer","value":`. Serde would scan each of
//! these keys and tags for characters to escape, which takes longer than SQLite needs to produce the
//! rows. So fixed text is copied, and serde writes only the strings and numbers in between.

use quorate_node::sql::{Column, Value};
use serde_json::value::RawValue;

use super::proto::{
    BatchResult, Description, Error, PipelineResponse, StmtResult, StreamResponse, V1Response,
    WantedRows,
};
use crate::blob_text::{self, UNPADDED};
use crate::gateway::results::{ROW_COUNT_PLACEHOLDER, RowFormat, placeholder, write_json};

/// The format of spooled rows, which equals that of inline rows.
pub(super) const ROW_FORMAT: RowFormat = RowFormat {
    content_type: "application/json",
    row: ("[", "]"),
    separator: ",",
    write_scalar: |out, value| value.write(out),
    text: (r#"{"type":"text","value":""#, r#""}"#),
    blob: (r#"{"type":"blob","base64":""#, r#""}"#),
    base64: &UNPADDED,
    error_entry: None,
};

/// A part of a response.
pub(super) trait Json {
    fn write(&self, out: &mut Vec<u8>);

    fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(512);
        self.write(&mut out);
        out
    }
}

/// Appends each part to `out`. A byte string literal is copied, and anything else is a JSON value.
macro_rules! append {
    ($out:expr, $($part:expr),+) => {{ $($part.write($out);)+ }};
}
pub(super) use append;

impl<const N: usize> Json for [u8; N] {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
}

macro_rules! written_by_serde {
    ($($type:ty),+) => {$(
        impl Json for $type {
            fn write(&self, out: &mut Vec<u8>) {
                write_json(out, self);
            }
        }
    )+};
}
written_by_serde!(bool, i32, i64, u64, usize, f64, String, RawValue, Error, Description);

impl<T: Json> Json for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Some(value) => value.write(out),
            None => b"null".write(out),
        }
    }
}

impl<T: Json> Json for [T] {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, item) in self.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            item.write(out);
        }
        out.push(b']');
    }
}

impl<T: Json> Json for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        self.as_slice().write(out);
    }
}

/// An integer as a string, because JavaScript's numbers have only 53 bits.
struct Decimal(i64);

impl Json for Decimal {
    fn write(&self, out: &mut Vec<u8>) {
        append!(out, b"\"", self.0, b"\"");
    }
}

/// JSON has no infinity, so use a number that overflows to infinity when parsed.
pub(super) fn infinity(positive: bool) -> &'static RawValue {
    let text = if positive { "1e999" } else { "-1e999" };
    serde_json::from_str(text).unwrap_or(RawValue::NULL)
}

impl Json for Value {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => append!(out, br#"{"type":"null""#),
            Self::Integer(value) => append!(out, br#"{"type":"integer","value":"#, Decimal(*value)),
            Self::Real(value) if value.is_infinite() => {
                append!(out, br#"{"type":"float","value":"#, infinity(*value > 0.0));
            }
            Self::Real(value) => append!(out, br#"{"type":"float","value":"#, value),
            Self::Text(text) => append!(out, br#"{"type":"text","value":"#, text),
            Self::Blob(bytes) | Self::RawText(bytes) => {
                append!(out, br#"{"type":"blob","base64":""#);
                blob_text::append(out, &UNPADDED, bytes);
                out.push(b'"');
            }
        }
        out.push(b'}');
    }
}

impl Json for Column {
    fn write(&self, out: &mut Vec<u8>) {
        append!(out, br#"{"name":"#, self.name, br#","decltype":"#, self.decltype, b"}");
    }
}

impl StmtResult {
    /// Writes the fields that a result shares with a cursor's `step_end`.
    pub(super) fn write_counters(&self, out: &mut Vec<u8>) {
        append!(out, br#","affected_row_count":"#, self.rows.affected);
        append!(out, br#","last_insert_rowid":"#, self.rows.last_insert_rowid.map(Decimal));
    }
}

impl Json for StmtResult {
    fn write(&self, out: &mut Vec<u8>) {
        append!(out, br#"{"cols":"#, self.rows.columns, br#","rows":"#);
        match self.wanted_rows() {
            WantedRows::Inline(rows) => append!(out, rows, br#","rows_read":"#, rows.len()),
            WantedRows::Spooled(rows) => {
                let rows = placeholder(rows);
                out.extend(format!(r#"[{rows}],"rows_read":{ROW_COUNT_PLACEHOLDER}"#).bytes());
            }
        }
        self.write_counters(out);
        let milliseconds = self.duration.as_micros() as f64 / 1000.0;
        append!(out, br#","rows_written":"#, self.rows.affected);
        append!(out, br#","query_duration_ms":"#, milliseconds, b"}");
    }
}

impl Json for BatchResult {
    fn write(&self, out: &mut Vec<u8>) {
        append!(out, br#"{"step_results":"#, self.step_results);
        append!(out, br#","step_errors":"#, self.step_errors, b"}");
    }
}

impl Json for StreamResponse {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Close => append!(out, br#"{"type":"close""#),
            Self::Execute { result } => append!(out, br#"{"type":"execute","result":"#, result),
            Self::Batch { result } => append!(out, br#"{"type":"batch","result":"#, result),
            Self::Sequence => append!(out, br#"{"type":"sequence""#),
            Self::Describe { result } => append!(out, br#"{"type":"describe","result":"#, result),
            Self::StoreSql => append!(out, br#"{"type":"store_sql""#),
            Self::CloseSql => append!(out, br#"{"type":"close_sql""#),
            Self::GetAutocommit { is_autocommit } => {
                append!(out, br#"{"type":"get_autocommit","is_autocommit":"#, is_autocommit);
            }
        }
        out.push(b'}');
    }
}

impl Json for Result<StreamResponse, Error> {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Ok(response) => append!(out, br#"{"type":"ok","response":"#, response, b"}"),
            Err(error) => append!(out, br#"{"type":"error","error":"#, error, b"}"),
        }
    }
}

impl Json for PipelineResponse {
    fn write(&self, out: &mut Vec<u8>) {
        // There is no base URL: the client keeps using the same one.
        match &self.baton {
            // It may be long, and base64 needs no escapes.
            Some(baton) => [r#"{"baton":""#, baton, "\""]
                .iter()
                .for_each(|it| out.extend_from_slice(it.as_bytes())),
            None => append!(out, br#"{"baton":null"#),
        }
        append!(out, br#","base_url":null,"results":"#, self.results, b"}");
    }
}

impl<T: Json> Json for V1Response<T> {
    fn write(&self, out: &mut Vec<u8>) {
        append!(out, br#"{"result":"#, self.result, b"}");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn infinity_is_written_as_an_overflowing_number() {
        let text = |real| Value::Real(real).to_json();
        assert_eq!(text(f64::NEG_INFINITY), br#"{"type":"float","value":-1e999}"#);
        assert_eq!(text(f64::INFINITY), br#"{"type":"float","value":1e999}"#);
    }

    #[test]
    fn every_kind_of_response_is_valid_json() {
        let error = Error::new("BUSY", "a \"quoted\"\ttext");
        let error_json = json!({ "message": "a \"quoted\"\ttext", "code": "BUSY" });
        let mut result = StmtResult::default();
        result.rows.columns = vec![Column { name: "\"\t".to_owned(), decltype: None }];
        (result.rows.rows, result.rows.last_insert_rowid) = (vec![vec![Value::Null]; 2], Some(-1));
        result.duration = std::time::Duration::from_micros(1500);
        let result_json = json!({
            "cols": [{ "name": "\"\t", "decltype": null }],
            "rows": [[{ "type": "null" }], [{ "type": "null" }]],
            "affected_row_count": 0,
            "last_insert_rowid": "-1",
            "rows_read": 2,
            "rows_written": 0,
            "query_duration_ms": 1.5,
        });
        let batch = BatchResult {
            step_results: vec![Some(result), None],
            step_errors: vec![None, Some(error.clone())],
        };
        let responses = [
            (StreamResponse::Close, "close"),
            (StreamResponse::Execute { result: StmtResult::default() }, "execute"),
            (StreamResponse::Batch { result: batch }, "batch"),
            (StreamResponse::Sequence, "sequence"),
            (StreamResponse::Describe { result: Description::default() }, "describe"),
            (StreamResponse::StoreSql, "store_sql"),
            (StreamResponse::CloseSql, "close_sql"),
            (StreamResponse::GetAutocommit { is_autocommit: true }, "get_autocommit"),
        ];
        let (responses, types): (Vec<_>, Vec<_>) = responses.into_iter().unzip();
        let results = responses.into_iter().map(Ok).chain([Err(error)]).collect();
        let text = PipelineResponse { baton: None, results }.to_json();
        let parsed: serde_json::Value = serde_json::from_slice(&text).unwrap();
        let results = &parsed["results"];
        for (index, name) in types.into_iter().enumerate() {
            assert_eq!(results[index]["response"]["type"], name);
        }
        let steps =
            json!({ "step_results": [result_json, null], "step_errors": [null, error_json] });
        assert_eq!(results[2]["response"]["result"], steps);
        assert_eq!(results[8], json!({ "type": "error", "error": error_json }));
    }
}
