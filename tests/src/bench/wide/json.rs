//! Drivers for the two interfaces that speak JSON: the HTTP API and Hrana.

use std::fmt;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::Simd;
use base64::engine::general_purpose::NO_PAD_INDIFFERENT;
use bytes::Bytes;
use quorate_client::{Statement, Value};
use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};

use super::drivers::{Driver, Table};
use super::work::Mode;
use crate::writers::{Error, Http};

static BASE64: LazyLock<Simd> = LazyLock::new(|| Simd::standard(NO_PAD_INDIFFERENT));

/// A value in either format. A detour through `serde_json::Value` would take longer than the server.
struct Cell(Value);

impl<'de> Deserialize<'de> for Cell {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CellVisitor).map(Self)
    }
}

struct CellVisitor;

impl<'de> Visitor<'de> for CellVisitor {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("null, an integer, a text or a blob")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Value, E> {
        number.try_into().map(Value::Integer).map_err(E::custom)
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let (mut kind, mut value) = ("", Value::Null);
        while let Some((key, text)) = map.next_entry::<&str, &str>()? {
            match key {
                "type" => kind = text,
                "base64" => value = Value::Blob(BASE64.decode(text).map_err(de::Error::custom)?),
                _ if kind == "integer" => {
                    value = Value::Integer(text.parse().map_err(de::Error::custom)?)
                }
                _ => value = Value::Text(text.to_owned()),
            }
        }
        Ok(value)
    }
}

#[derive(Deserialize)]
struct Rows {
    rows: Vec<Vec<Cell>>,
}

fn into_table(results: impl IntoIterator<Item = Rows>) -> impl Iterator<Item = Vec<Value>> {
    let rows = results.into_iter().flat_map(|result| result.rows);
    rows.map(|row| row.into_iter().map(|cell| cell.0).collect())
}

/// A statement as JSON, with Hrana's values if `is_typed`.
pub(super) fn encode(Statement { sql, args, .. }: &Statement, is_typed: bool) -> String {
    let text = |text: &str| serde_json::to_string(text).expect("a string");
    let args = Vec::from_iter(args.iter().map(|value| match (value, is_typed) {
        (Value::Integer(it), false) => it.to_string(),
        (Value::Text(it), false) => text(it),
        (Value::Blob(it), false) => format!(r#"{{"base64":"{}"}}"#, BASE64.encode(it)),
        (Value::Integer(it), true) => format!(r#"{{"type":"integer","value":"{it}"}}"#),
        (Value::Text(it), true) => format!(r#"{{"type":"text","value":{}}}"#, text(it)),
        (Value::Blob(it), true) => format!(r#"{{"type":"blob","base64":"{}"}}"#, BASE64.encode(it)),
        (other, _) => unreachable!("no work has the parameter {other:?}"),
    }));
    format!(r#"{{"sql":{},"args":[{}]}}"#, text(sql), args.join(","))
}

async fn post(http: &mut Http, path: &str, json: String) -> Result<Bytes, Error> {
    match http.post(path, json).await? {
        (status, body) if status.is_success() => Ok(body),
        (status, body) => Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into()),
    }
}

pub(super) struct HttpDriver(pub(super) Http);

impl Driver for HttpDriver {
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error> {
        #[derive(Deserialize)]
        struct Response {
            results: Vec<Rows>,
        }
        let mut table = Table::new();
        for part in statements.chunks(if mode == Mode::Autocommit { 1 } else { usize::MAX }) {
            let route = if part[0].sql.starts_with("SELECT") { "query" } else { "execute" };
            let list = Vec::from_iter(part.iter().map(|it| encode(it, false))).join(",");
            let json = format!(r#"{{"statements":[{list}]}}"#);
            let body = post(&mut self.0, &format!("/db/{database}/{route}"), json).await?;
            table.extend(into_table(serde_json::from_slice::<Response>(&body)?.results));
        }
        Ok(table)
    }
}

/// Sends the requests of `@libsql/client`, on one stream for each database.
pub(super) struct HranaDriver {
    http: Http,
    /// The database of the stream, and its baton.
    stream: Option<(String, String)>,
}

#[derive(Deserialize)]
struct Pipeline {
    baton: Option<String>,
    results: [Outcome; 1],
}

#[derive(Deserialize)]
struct Outcome {
    response: Option<Response>,
    error: Option<serde_json::Value>,
}

#[derive(Deserialize)]
struct Response {
    result: StepResults,
}

/// The result of `execute`, or that of `batch`.
#[derive(Deserialize)]
struct StepResults {
    rows: Option<Vec<Vec<Cell>>>,
    #[serde(default)]
    step_errors: Vec<Option<serde_json::Value>>,
}

impl HranaDriver {
    pub(super) fn new(http: Http) -> Self {
        Self { http, stream: None }
    }

    async fn send(&mut self, database: &str, request: &str) -> Result<Option<Rows>, Error> {
        let baton = self.stream.take().filter(|(name, _)| name == database).map(|(_, baton)| baton);
        let json =
            format!(r#"{{"baton":{},"requests":[{request}]}}"#, serde_json::to_string(&baton)?);
        let body = post(&mut self.http, &format!("/db/{database}/v2/pipeline"), json).await?;
        let Pipeline { baton, results: [Outcome { response, error }] } =
            serde_json::from_slice(&body)?;
        self.stream = baton.map(|baton| (database.to_owned(), baton));
        let StepResults { rows, step_errors } =
            response.ok_or_else(|| format!("{error:?}"))?.result;
        match step_errors.into_iter().flatten().next() {
            Some(error) => Err(error.to_string().into()),
            None => Ok(rows.map(|rows| Rows { rows })),
        }
    }
}

impl Driver for HranaDriver {
    async fn run(
        &mut self,
        database: &str,
        mode: Mode,
        statements: &[Statement],
    ) -> Result<Table, Error> {
        let (begin, commit) = (Statement::new("BEGIN IMMEDIATE"), Statement::new("COMMIT"));
        let control = |statement| (mode != Mode::Autocommit).then_some(statement);
        let all = control(&begin).into_iter().chain(statements).chain(control(&commit));
        let mut table = Table::new();
        if mode != Mode::Bulk {
            for statement in all {
                let request = format!(r#"{{"type":"execute","stmt":{}}}"#, encode(statement, true));
                table.extend(into_table(self.send(database, &request).await?));
            }
            return Ok(table);
        }
        let step = |(at, statement): (usize, _)| {
            let condition =
                at.checked_sub(1).map(|it| format!(r#""condition":{{"type":"ok","step":{it}}},"#));
            format!(r#"{{{}"stmt":{}}}"#, condition.unwrap_or_default(), encode(statement, true))
        };
        let mut steps = Vec::from_iter(all.enumerate().map(step));
        let failed =
            format!(r#"{{"type":"not","cond":{{"type":"ok","step":{}}}}}"#, steps.len() - 1);
        steps.push(format!(r#"{{"condition":{failed},"stmt":{{"sql":"ROLLBACK"}}}}"#));
        let request = format!(r#"{{"type":"batch","batch":{{"steps":[{}]}}}}"#, steps.join(","));
        self.send(database, &request).await.map(|_| table)
    }
}
