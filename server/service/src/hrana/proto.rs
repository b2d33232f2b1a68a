//! JSON request and response types of Hrana 1, 2 and 3 over HTTP. [`super::output`] writes responses.
//!
//! The `libsql-hrana` crate is not used because it rejects escaped strings where it expects
//! integers or base64, does not report which kind of value was invalid, and depends on protocol
//! buffers. Unknown fields are ignored, and `null` is equivalent to an absent field.
//!
//! Tagged objects are parsed through flat structs. Serde's `tag` and `flatten` attributes would
//! first copy each object into a tree of values, once per level of nesting.

use std::time::Duration;

use base64::Engine as _;
use quorate_node::sql::{Rows, SpooledRows, Value};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};

use crate::blob_text::UNPADDED;

/// The body of `POST v2/pipeline` and `v3/pipeline`.
#[derive(Debug, Deserialize)]
pub(super) struct PipelineRequest {
    /// Identifies the stream. `None` opens a new one.
    pub(super) baton: Option<String>,
    pub(super) requests: Vec<StreamRequest>,
}

/// The body of `POST v3/cursor`.
#[derive(Debug, Deserialize)]
pub(super) struct CursorRequest {
    pub(super) baton: Option<String>,
    pub(super) batch: Batch,
}

/// The body of `POST v1/execute`.
#[derive(Debug, Deserialize)]
pub(super) struct ExecuteRequest {
    pub(super) stmt: Stmt,
}

/// The body of `POST v1/batch`.
#[derive(Debug, Deserialize)]
pub(super) struct BatchRequest {
    pub(super) batch: Batch,
}

/// One request of a pipeline.
#[derive(Debug, Deserialize)]
#[serde(try_from = "RequestFields")]
pub(super) enum StreamRequest {
    Close,
    Execute { stmt: Stmt },
    Batch { batch: Batch },
    Sequence(SqlText),
    Describe(SqlText),
    StoreSql { sql_id: i32, sql: String },
    CloseSql { sql_id: i32 },
    GetAutocommit,
}

#[derive(Deserialize)]
#[serde(expecting = "a request object")]
struct RequestFields {
    r#type: RequestType,
    stmt: Option<Stmt>,
    batch: Option<Batch>,
    sql: Option<String>,
    sql_id: Option<i32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RequestType {
    Close,
    Execute,
    Batch,
    Sequence,
    Describe,
    StoreSql,
    CloseSql,
    GetAutocommit,
}

impl TryFrom<RequestFields> for StreamRequest {
    type Error = String;

    fn try_from(fields: RequestFields) -> Result<Self, String> {
        let RequestFields { r#type, stmt, batch, sql, sql_id } = fields;
        Ok(match r#type {
            RequestType::Close => Self::Close,
            RequestType::Execute => Self::Execute { stmt: required(stmt, "stmt")? },
            RequestType::Batch => Self::Batch { batch: required(batch, "batch")? },
            RequestType::Sequence => Self::Sequence(SqlText { sql, sql_id }),
            RequestType::Describe => Self::Describe(SqlText { sql, sql_id }),
            RequestType::StoreSql => {
                Self::StoreSql { sql_id: required(sql_id, "sql_id")?, sql: required(sql, "sql")? }
            }
            RequestType::CloseSql => Self::CloseSql { sql_id: required(sql_id, "sql_id")? },
            RequestType::GetAutocommit => Self::GetAutocommit,
        })
    }
}

/// The value of a field that the type of its object requires.
pub(super) fn required<T>(field: Option<T>, name: &str) -> Result<T, String> {
    field.ok_or_else(|| format!("missing field `{name}`"))
}

/// SQL text, or the ID under which it was stored.
#[derive(Debug, Deserialize)]
pub(super) struct SqlText {
    pub(super) sql: Option<String>,
    pub(super) sql_id: Option<i32>,
}

/// A statement as a driver sends it, with its arguments.
#[derive(Debug, Deserialize)]
#[serde(from = "StmtFields")]
pub(super) struct Stmt {
    pub(super) text: SqlText,
    pub(super) args: Option<Vec<RequestValue>>,
    pub(super) named_args: Option<Vec<NamedArg>>,
    pub(super) want_rows: Option<bool>,
}

#[derive(Deserialize)]
#[serde(expecting = "a statement object")]
struct StmtFields {
    sql: Option<String>,
    sql_id: Option<i32>,
    args: Option<Vec<RequestValue>>,
    named_args: Option<Vec<NamedArg>>,
    want_rows: Option<bool>,
}

impl From<StmtFields> for Stmt {
    fn from(StmtFields { sql, sql_id, args, named_args, want_rows }: StmtFields) -> Self {
        Self { text: SqlText { sql, sql_id }, args, named_args, want_rows }
    }
}

/// A value for a named parameter.
#[derive(Debug, Deserialize)]
pub(super) struct NamedArg {
    pub(super) name: String,
    pub(super) value: RequestValue,
}

/// A list of conditional statements.
#[derive(Debug, Deserialize)]
pub(super) struct Batch {
    pub(super) steps: Vec<BatchStep>,
}

/// One step of a batch.
#[derive(Debug, Deserialize)]
pub(super) struct BatchStep {
    pub(super) condition: Option<Condition>,
    pub(super) stmt: Stmt,
}

/// The condition under which a batch step runs.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(try_from = "ConditionFields")]
pub(super) enum Condition {
    Ok { step: usize },
    Error { step: usize },
    Not { cond: Box<Condition> },
    And { conds: Vec<Condition> },
    Or { conds: Vec<Condition> },
    IsAutocommit,
}

#[derive(Deserialize)]
#[serde(expecting = "a condition object")]
struct ConditionFields {
    r#type: ConditionType,
    step: Option<usize>,
    cond: Option<Box<Condition>>,
    conds: Option<Vec<Condition>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ConditionType {
    Ok,
    Error,
    Not,
    And,
    Or,
    IsAutocommit,
}

impl TryFrom<ConditionFields> for Condition {
    type Error = String;

    fn try_from(fields: ConditionFields) -> Result<Self, String> {
        let ConditionFields { r#type, step, cond, conds } = fields;
        Ok(match r#type {
            ConditionType::Ok => Self::Ok { step: required(step, "step")? },
            ConditionType::Error => Self::Error { step: required(step, "step")? },
            ConditionType::Not => Self::Not { cond: required(cond, "cond")? },
            ConditionType::And => Self::And { conds: required(conds, "conds")? },
            ConditionType::Or => Self::Or { conds: required(conds, "conds")? },
            ConditionType::IsAutocommit => Self::IsAutocommit,
        })
    }
}

/// An SQL value in a request.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(try_from = "ValueFields")]
pub(super) struct RequestValue(pub(super) Value);

#[derive(Deserialize)]
#[serde(expecting = "a value object")]
struct ValueFields {
    r#type: ValueType,
    value: Option<Scalar>,
    base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum ValueType {
    Null,
    Integer,
    Float,
    Text,
    Blob,
}

/// A JSON string or number.
enum Scalar {
    Text(String),
    Integer(i64),
    Float(f64),
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ScalarVisitor;

        impl Visitor<'_> for ScalarVisitor {
            type Value = Scalar;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a string or a number")
            }

            fn visit_str<E>(self, text: &str) -> Result<Scalar, E> {
                Ok(Scalar::Text(text.to_owned()))
            }

            fn visit_string<E>(self, text: String) -> Result<Scalar, E> {
                Ok(Scalar::Text(text))
            }

            fn visit_i64<E>(self, number: i64) -> Result<Scalar, E> {
                Ok(Scalar::Integer(number))
            }

            fn visit_u64<E>(self, number: u64) -> Result<Scalar, E> {
                Ok(number.try_into().map_or(Scalar::Float(number as f64), Scalar::Integer))
            }

            fn visit_f64<E>(self, number: f64) -> Result<Scalar, E> {
                Ok(Scalar::Float(number))
            }
        }

        deserializer.deserialize_any(ScalarVisitor)
    }
}

impl TryFrom<ValueFields> for RequestValue {
    type Error = String;

    fn try_from(ValueFields { r#type, value, base64 }: ValueFields) -> Result<Self, String> {
        const INTEGER: &str = "invalid integer: expected a decimal string of at most 64 bits";
        Ok(Self(match (r#type, value) {
            (ValueType::Null, _) => Value::Null,
            (ValueType::Blob, _) => Value::Blob(
                UNPADDED
                    .decode(required(base64, "base64")?)
                    .map_err(|error| format!("blob value is not valid base64: {error}"))?,
            ),
            (_, None) => required(None, "value")?,
            (ValueType::Integer, Some(Scalar::Text(text))) => {
                Value::Integer(text.parse().map_err(|_| INTEGER)?)
            }
            // Some drivers send integers as JSON numbers.
            (ValueType::Integer, Some(Scalar::Integer(number))) => Value::Integer(number),
            (ValueType::Integer, _) => return Err(INTEGER.to_owned()),
            (ValueType::Float, Some(Scalar::Float(number))) => Value::Real(number),
            (ValueType::Float, Some(Scalar::Integer(number))) => Value::Real(number as f64),
            (ValueType::Float, _) => return Err("invalid float: expected an f64 number".to_owned()),
            (ValueType::Text, Some(Scalar::Text(text))) => Value::Text(text),
            (ValueType::Text, _) => return Err("invalid text: expected a string".to_owned()),
        }))
    }
}

/// An error in the form in which Hrana sends it to a driver.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Error {
    pub(super) message: String,
    pub(super) code: String,
    /// The index of the failed statement in its request to the backend.
    #[serde(skip)]
    pub(super) statement: Option<usize>,
    /// The name of SQLite's extended result code, if it differs from `code`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) extended_code: Option<String>,
}

/// The response to a pipeline request.
#[derive(Debug)]
pub(super) struct PipelineResponse {
    /// The baton for the next request. `None` if the stream is closed.
    pub(super) baton: Option<String>,
    pub(super) results: Vec<Result<StreamResponse, Error>>,
}

/// The successful response to one request in a pipeline.
#[derive(Debug)]
pub(super) enum StreamResponse {
    Close,
    Execute { result: StmtResult },
    Batch { result: BatchResult },
    Sequence,
    Describe { result: Description },
    StoreSql,
    CloseSql,
    GetAutocommit { is_autocommit: bool },
}

/// A Hrana 1 response.
#[derive(Debug)]
pub(super) struct V1Response<T> {
    pub(super) result: T,
}

/// The result of a statement.
#[derive(Debug, Default)]
pub(super) struct StmtResult {
    pub(super) rows: Rows,
    /// The client set `want_rows` to false.
    pub(super) without_rows: bool,
    /// How long the gateway waited for the result.
    pub(super) duration: Duration,
}

/// The rows to send for a statement.
pub(super) enum WantedRows<'r> {
    Inline(&'r [Vec<Value>]),
    Spooled(SpooledRows),
}

impl StmtResult {
    pub(super) fn wanted_rows(&self) -> WantedRows<'_> {
        match &self.rows.spooled {
            _ if self.without_rows => WantedRows::Inline(&[]),
            Some(handle) => WantedRows::Spooled(**handle),
            None => WantedRows::Inline(&self.rows.rows),
        }
    }
}

/// The result or error of each batch step. A skipped step has neither.
#[derive(Debug, Default)]
pub(super) struct BatchResult {
    pub(super) step_results: Vec<Option<StmtResult>>,
    pub(super) step_errors: Vec<Option<Error>>,
}

/// The result of a `describe` request.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Description {
    pub(super) params: Vec<Parameter>,
    pub(super) cols: Vec<DescribedColumn>,
    pub(super) is_explain: bool,
    pub(super) is_readonly: bool,
}

/// A statement parameter. It has no name if it is `?` or an unused index.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Parameter {
    pub(super) name: Option<String>,
}

/// A column of the result.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct DescribedColumn {
    pub(super) name: String,
    pub(super) decltype: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::hrana::output::Json as _;

    fn parse(value: serde_json::Value) -> Result<Value, String> {
        // Parse from text, as for a real request.
        serde_json::from_str::<RequestValue>(&value.to_string())
            .map(|v| v.0)
            .map_err(|e| e.to_string())
    }

    #[test]
    fn floats_are_parsed_exactly() {
        for text in ["216.67000000000002", "0.9452706955539223"] {
            let sent = format!(r#"{{"type": "float", "value": {text}}}"#);
            let parsed = serde_json::from_str::<RequestValue>(&sent).unwrap().0;
            assert_eq!(parsed, Value::Real(text.parse().unwrap()));
        }
    }

    #[test]
    fn values_round_trip_with_their_type() {
        let cases = [
            (json!({ "type": "null" }), Value::Null),
            (json!({ "type": "integer", "value": "1" }), Value::Integer(1)),
            (
                json!({ "type": "integer", "value": "-9223372036854775808" }),
                Value::Integer(i64::MIN),
            ),
            (json!({ "type": "float", "value": 1.5 }), Value::Real(1.5)),
            (json!({ "type": "text", "value": "a\"\\é\n" }), Value::Text("a\"\\é\n".to_owned())),
            (json!({ "type": "blob", "base64": "AP8" }), Value::Blob(vec![0, 255])),
            (json!({ "type": "blob", "base64": "" }), Value::Blob(Vec::new())),
        ];
        for (text, value) in cases {
            assert_eq!(parse(text.clone()), Ok(value.clone()), "{text}");
            assert_eq!(
                serde_json::from_slice::<serde_json::Value>(&value.to_json()).unwrap(),
                text
            );
        }
    }

    #[test]
    fn driver_specific_encodings_are_accepted() {
        // JavaScript sends every number as a float, and writes 1.0 as 1.
        assert_eq!(parse(json!({ "type": "float", "value": 1 })), Ok(Value::Real(1.0)));
        assert_eq!(parse(json!({ "type": "integer", "value": 7 })), Ok(Value::Integer(7)));
        let padded = json!({ "type": "blob", "base64": "AP8=" });
        assert_eq!(parse(padded), Ok(Value::Blob(vec![0, 255])));
        // Strings with escapes must be accepted.
        let escaped = r#"{"type":"blob","base64":"\u002f\/8="}"#;
        let parsed = serde_json::from_str::<RequestValue>(escaped).unwrap();
        assert_eq!(parsed, RequestValue(Value::Blob(vec![0xff, 0xff])));
        let escaped = r#"{"type":"integer","value":"\u0034"}"#;
        let parsed = serde_json::from_str::<RequestValue>(escaped).unwrap();
        assert_eq!(parsed, RequestValue(Value::Integer(4)));
    }

    #[test]
    fn invalid_values_give_specific_errors() {
        for (wrong, part) in [
            (json!({ "type": "integer", "value": "9223372036854775808" }), "64 bits"),
            (json!({ "type": "integer", "value": 1.5 }), "64 bits"),
            (json!({ "type": "float", "value": "1" }), "f64"),
            (json!({ "type": "blob", "base64": "?" }), "base64"),
            (json!({ "type": "bool", "value": true }), "unknown variant `bool`"),
            (json!({ "value": 1 }), "type"),
            (json!(1), "type"),
        ] {
            let error = parse(wrong.clone()).unwrap_err();
            assert!(error.contains(part), "{wrong}: {error}");
        }
    }

    #[test]
    fn null_and_unknown_fields_are_ignored() {
        let text = r#"{"baton": null, "requests": [
            {"type": "execute", "stmt": {"sql": "SELECT 1", "sql_id": null, "args": null,
             "named_args": [], "want_rows": null, "replication_index": null}},
            {"type": "close", "more": 1},
            {"type": "batch", "batch": {"steps": [{"condition": null, "stmt": {"sql_id": 3}}]}},
            {"type": "get_autocommit"}
        ]}"#;
        let parsed: PipelineRequest = serde_json::from_str(text).unwrap();
        assert_eq!(parsed.requests.len(), 4);
        let StreamRequest::Batch { batch } = &parsed.requests[2] else {
            panic!("expected a batch")
        };
        assert_eq!(batch.steps[0].stmt.text.sql_id, Some(3));
    }

    #[test]
    fn condition_nesting_depth_is_limited() {
        let nested = |depth: usize| {
            let (open, close) = (r#"{"type":"not","cond":"#, "}");
            let inner = r#"{"type":"is_autocommit"}"#;
            format!("{}{inner}{}", open.repeat(depth), close.repeat(depth))
        };
        assert!(serde_json::from_str::<Condition>(&nested(20)).is_ok());
        assert!(serde_json::from_str::<Condition>(&nested(100_000)).is_err());
    }
}
