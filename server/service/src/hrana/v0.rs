//! sqld's first HTTP API, which predates Hrana: a list of statements posted to the database's URL.
//! It is described in `docs/http_api.md` of libSQL, and DBeaver's JDBC driver uses it.
//!
//! A request becomes a Hrana batch on a temporary stream. The response has one entry per statement:
//! its results, its error, or `null` if it was skipped after an error.

use axum::response::Response;
use base64::Engine as _;
use quorate_node::sql::{StatementKind, Value};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};

use super::batch::{self, StepOutcome};
use super::errors::HranaRejection;
use super::output;
use super::proto::{
    Batch, BatchStep, Condition, NamedArg, RequestValue, SqlText, Stmt, StmtResult, WantedRows,
};
use super::stream::StreamExecutor;
use super::{JsonRequest, RequestContext};
use crate::api::sql;
use crate::api::sql::SqlArgs;
use crate::blob_text::UNPADDED;
use crate::gateway::results::{RowFormat, array_placeholder, write_json};

/// The response to `GET version`. Like sqld's, it has a name, a version number and details.
pub(super) const VERSION: &str = concat!("quorate ", env!("CARGO_PKG_VERSION"), " (SQLite)\n");

/// The format of spooled rows, which equals that of [`PlainValue`].
const ROW_FORMAT: RowFormat = RowFormat {
    write_scalar: |out, value| write_json(out, &PlainValue(&value)),
    text: ("\"", "\""),
    blob: (r#"{"base64":""#, r#""}"#),
    ..output::ROW_FORMAT
};

#[derive(Deserialize)]
struct RequestBody {
    statements: Vec<Query>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a statement must be a string, or an object with `q` and `params`")]
enum Query {
    Plain(String),
    WithParams { q: String, params: Option<SqlArgs> },
}

impl Query {
    fn sql(&self) -> &str {
        let (Self::Plain(sql) | Self::WithParams { q: sql, .. }) = self;
        sql
    }

    fn into_stmt(self) -> Result<Stmt, String> {
        let (sql, params) = match self {
            Self::Plain(sql) => (sql, None),
            Self::WithParams { q, params } => (q, params),
        };
        let value = |json| sql::value(json).map(RequestValue);
        let named = |(name, json)| value(json).map(|value| NamedArg { name, value });
        let mut stmt = stmt(sql);
        match params {
            None => {}
            Some(SqlArgs::List(list)) => {
                stmt.args = Some(list.into_iter().map(value).collect::<Result<_, _>>()?);
            }
            Some(SqlArgs::Named(map)) => {
                stmt.named_args = Some(map.into_iter().map(named).collect::<Result<_, _>>()?);
            }
        }
        Ok(stmt)
    }
}

fn stmt(sql: impl Into<String>) -> Stmt {
    let text = SqlText { sql: Some(sql.into()), sql_id: None };
    Stmt { text, args: None, named_args: None, want_rows: None }
}

/// Runs a request. Several statements form one transaction, unless they have transaction control
/// of their own. A single one runs alone, so that it can be `VACUUM`.
pub(super) async fn run(
    context: RequestContext,
    body: JsonRequest<'_>,
) -> Result<Response, HranaRejection> {
    let RequestBody { statements } = body.parse().await?;
    let count = statements.len();
    let is_wrapped = count > 1
        && !statements.iter().any(|query| StatementKind::of(query.sql()).controls_transaction());
    let stmts: Result<Vec<_>, _> = statements.into_iter().map(Query::into_stmt).collect();
    let stmts = stmts
        .map_err(|problem| HranaRejection::malformed(format!("{problem}; no changes were made")))?;

    let mut stream = context.stream(None)?;
    let mut executor = StreamExecutor::new(&context.backend, &mut stream);
    let batch = if is_wrapped { transaction(stmts) } else { chain(stmts) };
    let steps = batch::run(&mut executor, batch).await;
    let is_left_open = !executor.connection.is_autocommit();
    executor.roll_back().await;

    let steps = steps.map_err(HranaRejection::from_error)?;
    let first = usize::from(is_wrapped);
    let own = first..first + count;
    let failure = steps.iter().enumerate().find_map(|(at, step)| match step {
        StepOutcome::Failed(error) => Some((at, error)),
        StepOutcome::Done(_) | StepOutcome::Skipped => None,
    });
    match failure {
        // The added `BEGIN` or `COMMIT` has no entry in the response.
        Some((at, error)) if !own.contains(&at) => Err(HranaRejection::from_error(error.clone())),
        None if is_left_open => Err(HranaRejection::malformed(
            "the request left a transaction open, which was rolled back; send BEGIN and COMMIT in \
             one request, or use a Hrana driver",
        )),
        _ => {
            let entries: Vec<_> = steps.iter().skip(first).take(count).map(Entry::of).collect();
            Ok(executor.finish().respond(&entries, &ROW_FORMAT))
        }
    }
}

/// A batch that stops at its first error.
fn chain(stmts: impl IntoIterator<Item = Stmt>) -> Batch {
    let step = |(at, stmt): (usize, Stmt)| BatchStep {
        condition: at.checked_sub(1).map(|step| Condition::Ok { step }),
        stmt,
    };
    Batch { steps: stmts.into_iter().enumerate().map(step).collect() }
}

/// An atomic batch, in the form that drivers send.
fn transaction(stmts: Vec<Stmt>) -> Batch {
    let commit = stmts.len() + 1;
    let mut batch = chain([stmt("BEGIN")].into_iter().chain(stmts).chain([stmt("COMMIT")]));
    let not_committed = Condition::Not { cond: Box::new(Condition::Ok { step: commit }) };
    batch.steps.push(BatchStep { condition: Some(not_committed), stmt: stmt("ROLLBACK") });
    batch
}

/// The outcome of a statement that ran.
#[derive(Serialize)]
#[serde(untagged)]
enum Entry<'r> {
    Done { results: Results<'r> },
    Failed { error: &'r str, code: &'r str },
}

impl<'r> Entry<'r> {
    fn of(step: &'r StepOutcome) -> Option<Self> {
        match step {
            StepOutcome::Skipped => None,
            StepOutcome::Done(result) => Some(Self::Done { results: Results(result) }),
            StepOutcome::Failed(error) => {
                Some(Self::Failed { error: &error.message, code: &error.code })
            }
        }
    }
}

struct Results<'r>(&'r StmtResult);

impl Serialize for Results<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let columns: Vec<_> = self.0.rows.columns.iter().map(|column| &column.name).collect();
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("columns", &columns)?;
        match self.0.wanted_rows() {
            WantedRows::Spooled(handle) => {
                map.serialize_entry("rows", &array_placeholder(handle))?;
            }
            WantedRows::Inline(rows) => {
                let rows: Vec<Vec<_>> =
                    rows.iter().map(|row| row.iter().map(PlainValue).collect()).collect();
                map.serialize_entry("rows", &rows)?;
            }
        }
        // JDBC's update count.
        map.serialize_entry("rows_written", &self.0.rows.affected)?;
        map.end()
    }
}

/// An SQL value as a JSON value. A BLOB is `{"base64": "…"}`.
struct PlainValue<'v>(&'v Value);

impl Serialize for PlainValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Null => serializer.serialize_none(),
            Value::Integer(integer) => integer.serialize(serializer),
            Value::Real(real) if real.is_infinite() => {
                output::infinity(*real > 0.0).serialize(serializer)
            }
            Value::Real(real) => real.serialize(serializer),
            Value::Text(text) => text.serialize(serializer),
            Value::Blob(bytes) | Value::RawText(bytes) => {
                serializer.collect_map([("base64", UNPADDED.encode(bytes))])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::results::tests::{render_sample, sample_rows};

    #[test]
    fn spooled_rows_have_the_format_of_inline_rows() {
        let rows = sample_rows();
        let rows: Vec<Vec<_>> =
            rows.iter().map(|row| row.iter().map(PlainValue).collect()).collect();
        let inline = serde_json::to_string(&rows).unwrap();
        assert!(format!("[{}]", render_sample(&ROW_FORMAT)) == inline);
    }
}
