//! `POST /db/{db}/execute` and `/query`: runs transactions sent as JSON.

use crate::api::sql::{STATEMENTS_MAX, value};
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::ClusterError;
use quorate_node::CommandError;
use quorate_node::configuration::UserRole;
use quorate_node::spool::INLINE_BYTES;
use quorate_node::sql::{
    Applied, Consistency, ConsistencyToken, Op, Position, Request, RequestError, Rows, ShardId,
    Statement, Statements, Value,
};
use quorate_node::{DatabaseId, Index, LogId, Term};
use serde::Deserialize;
use serde_json::json;

use crate::admission::RETRY_AFTER_SECONDS;
use crate::api::sql::{ConsistencyBody, FeedPlace, SqlArgs, SqlBody, StatementBody};
use crate::auth::{Need, Principal};
use crate::blob_text::PADDED;
use crate::gateway::results::{HeldResults, RowFormat, placeholder, write_json, write_rows};
use crate::gateway::{Backend, describe_node_error, errors};
use crate::http::App;
use crate::web::error_response;
use crate::web::request_body::LargeJson;

/// The longest timeout that a request can ask for.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

static ROW_FORMAT: RowFormat = RowFormat {
    content_type: "application/json",
    row: ("[", "]"),
    separator: ",",
    write_scalar,
    text: ("\"", "\""),
    blob: (r#"{"base64":""#, r#""}"#),
    base64: &PADDED,
    error_entry: None,
};

/// The `?shard=` query parameter.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ShardParam {
    pub(crate) shard: Option<String>,
}

/// Whether a transaction may write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SqlAccess {
    /// It may write, as a request to `/execute` does.
    Write,
    /// It may only read, as a request to `/query` does.
    Read,
}

impl SqlAccess {
    /// The access that the route requires.
    pub(crate) fn need(self, database: &str) -> Need<'_> {
        match self {
            Self::Write => Need::Database(database, UserRole::Writer),
            Self::Read => Need::Database(database, UserRole::Reader),
        }
    }
}

pub(crate) async fn execute(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    LargeJson(body, _memory): LargeJson<SqlBody>,
) -> Response {
    run(&Backend::Node(app.node.clone(), principal), database, params.shard, body, SqlAccess::Write)
        .await
}

pub(crate) async fn query(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    LargeJson(body, _memory): LargeJson<SqlBody>,
) -> Response {
    run(&Backend::Node(app.node.clone(), principal), database, params.shard, body, SqlAccess::Read)
        .await
}

/// Runs a transaction and builds the response.
pub(crate) async fn run(
    backend: &Backend,
    database: String,
    shard: Option<String>,
    body: SqlBody,
    access: SqlAccess,
) -> Response {
    if body.once.is_some() && matches!(backend, Backend::Cluster(_)) {
        let message = "\"once\" is not allowed on a proxy, which already applies each write exactly once; \
             no changes were made";
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    let timeout = body.timeout_ms.map(|ms| Duration::from_millis(ms).min(TIMEOUT_MAX));
    let timeout = timeout.unwrap_or_else(|| backend.request_timeout());
    let parsed = kind_of(&body, access).and_then(|kind| Ok((kind, transaction(body)?)));
    let (op, mut transaction) = match parsed {
        Ok(parsed) => parsed,
        Err(problem) => return error_response(StatusCode::BAD_REQUEST, &problem),
    };
    transaction.inline_bytes = Some(INLINE_BYTES);
    let request =
        Request { database: database.clone(), shard: shard.clone(), op, transaction, timeout };
    let response = backend.sql(request).await;
    let mut held = HeldResults::default();
    held.hold(backend, (&database, shard.as_deref()), &response.reply);
    let at = response.reply.applied_at().unwrap_or_default();
    let rows = match response.reply.into_rows() {
        Ok(rows) => rows,
        Err(error) => return backend_error_response(backend, &error),
    };
    // The cached response to a retried write may refer to a spool that is gone.
    if let Err(lost) = held.check().await {
        let error = match access {
            SqlAccess::Write => RequestError::AlreadyDone { at },
            SqlAccess::Read => RequestError::Unavailable(lost.to_string()),
        };
        return backend_error_response(backend, &error);
    }
    let token = response.shard.map(|shard| token(shard, at));
    let feed = rows.last().and_then(|rows| rows.feed_position.as_deref());
    let feed = feed.map(|at| FeedPlace { position: at.to_string(), lsn: at.lsn() });
    held.respond_with(response_text(at.index.0, token, feed, &rows), &ROW_FORMAT)
}

fn kind_of(body: &SqlBody, access: SqlAccess) -> Result<Op, String> {
    if access == SqlAccess::Write {
        return match (body.consistency.is_some() || body.token.is_some(), &body.once) {
            (true, _) => Err("\"consistency\" and \"token\" are valid only for /query".into()),
            (false, Some(once)) => Ok(Op::IdempotentWrite(once.parse()?)),
            (false, None) => Ok(Op::Write),
        };
    }
    if body.once.is_some() {
        return Err("\"once\" is valid only for /execute; queries are always safe to retry".into());
    }
    Ok(Op::Read(match (&body.token, body.consistency) {
        (Some(_), Some(_)) => {
            return Err("specify \"token\" or \"consistency\", not both".into());
        }
        (Some(token), None) => Consistency::Since(parse_token(token)?),
        (None, Some(ConsistencyBody::Linearizable)) => Consistency::Linearizable,
        (None, Some(ConsistencyBody::Local)) => Consistency::Local,
        (None, None) => Consistency::AsConfigured,
    }))
}

/// Formats a consistency token as `database.log.index.term`.
fn token(ShardId { database, log, .. }: ShardId, at: Position) -> String {
    format!("{:032x}.{}.{}.{}", database.0, log.0, at.index.0, at.term.0)
}

fn parse_token(text: &str) -> Result<ConsistencyToken, String> {
    let parts: Vec<&str> = text.split('.').collect();
    let parse = || {
        let [database, log, index, term] = parts.as_slice() else { return None };
        let database = DatabaseId(u128::from_str_radix(database, 16).ok()?);
        let at = Position { index: Index(index.parse().ok()?), term: Term(term.parse().ok()?) };
        Some(ConsistencyToken { database, log: LogId(log.parse().ok()?), at })
    };
    let shown: String = text.chars().take(80).collect();
    parse().ok_or_else(|| {
        format!("invalid consistency token '{shown}': use the \"token\" of an earlier response")
    })
}

fn transaction(body: SqlBody) -> Result<Statements, String> {
    let single = body.sql.map(|sql| StatementBody { sql, args: body.args });
    let statements: Vec<StatementBody> = single.into_iter().chain(body.statements).collect();
    if statements.is_empty() {
        return Err("missing SQL: specify \"sql\" or a non-empty \"statements\"".into());
    }
    if statements.len() > STATEMENTS_MAX {
        return Err(format!("a transaction can have at most {STATEMENTS_MAX} statements"));
    }
    let statements = statements.into_iter().map(statement).collect::<Result<_, _>>()?;
    let mut transaction = Statements::new(statements);
    transaction.wants_feed_position = body.feed;
    Ok(transaction)
}

fn statement(body: StatementBody) -> Result<Statement, String> {
    let StatementBody { sql, args } = body;
    let (args, named) = match args {
        None => (Vec::new(), Vec::new()),
        Some(SqlArgs::List(list)) => {
            (list.into_iter().map(value).collect::<Result<_, _>>()?, Vec::new())
        }
        Some(SqlArgs::Named(named)) => {
            let pair = |(name, json)| value(json).map(|value| (name, value));
            (Vec::new(), named.into_iter().map(pair).collect::<Result<_, _>>()?)
        }
    };
    Ok(Statement { sql, args, named, ..Statement::default() })
}

/// Writes an [`SqlResponse`](crate::api::sql::SqlResponse). Serde would need a copy of every value, and
/// would scan the base64 of a BLOB for characters to escape.
fn response_text(
    lsn: u64,
    token: Option<String>,
    feed: Option<FeedPlace>,
    results: &[Rows],
) -> Vec<u8> {
    fn field(out: &mut Vec<u8>, start: &str, value: Option<impl serde::Serialize>) {
        if let Some(value) = value {
            out.extend_from_slice(start.as_bytes());
            write_json(out, &value);
        }
    }
    let mut text = Vec::with_capacity(256);
    let out = &mut text;
    field(out, r#"{"lsn":"#, Some(lsn));
    field(out, r#","token":"#, token);
    field(out, r#","feed":"#, feed);
    out.extend_from_slice(br#","results":["#);
    for (index, result) in results.iter().enumerate() {
        out.extend((index > 0).then_some(b','));
        field(
            out,
            r#"{"columns":"#,
            Some(Vec::from_iter(result.columns.iter().map(|it| &it.name))),
        );
        out.extend_from_slice(br#","rows":"#);
        match &result.spooled {
            Some(handle) => out.extend(format!("[{}]", placeholder(**handle)).bytes()),
            None => write_rows(out, &result.rows, &ROW_FORMAT),
        }
        field(out, r#","affected":"#, Some(result.affected));
        field(out, r#","last_insert_rowid":"#, result.last_insert_rowid);
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
    text
}

fn write_scalar(out: &mut Vec<u8>, value: Value) {
    match value {
        Value::Integer(integer) => write_json(out, &integer),
        // JSON has no infinity, so use SQLite's text for it.
        Value::Real(real) if real.is_infinite() => {
            write_json(out, if real > 0.0 { "Inf" } else { "-Inf" })
        }
        Value::Real(real) => write_json(out, &real),
        _ => out.extend_from_slice(b"null"),
    }
}

/// Like [`backend_error_response`], for an error from the local node.
pub(crate) fn shard_error_response(app: &App, error: &RequestError) -> Response {
    error_body_response(describe_node_error(app, error), error)
}

/// Like [`backend_error_response`], for a comparison or a restore.
pub(crate) fn command_error_response(app: &App, error: &CommandError) -> Response {
    let (code, kind) = match error {
        CommandError::Shard(error) => return shard_error_response(app, error),
        CommandError::Cluster(ClusterError::Busy) => {
            return shard_error_response(app, &RequestError::Busy);
        }
        CommandError::Restoring => (StatusCode::CONFLICT, "restoring"),
        CommandError::NotStaged(_) => (StatusCode::BAD_GATEWAY, "not-staged"),
        _ => return shard_error_response(app, &RequestError::OutcomeUnknown),
    };
    let body = json!({ "error": error.to_string(), "outcome": "nothing-done", "kind": kind });
    (code, Json(body)).into_response()
}

fn backend_error_response(backend: &Backend, error: &RequestError) -> Response {
    error_body_response(backend.describe_error(error), error)
}

/// Builds an error response. Its `outcome` field says whether the request was applied:
/// `nothing-done`, `done` or `unknown`.
fn error_body_response(message: String, error: &RequestError) -> Response {
    let (code, kind) = errors::classify(error);
    let outcome = match error.applied() {
        Applied::No => "nothing-done",
        Applied::Yes => "done",
        Applied::Unknown => "unknown",
    };
    let mut body = json!({ "error": message, "outcome": outcome, "kind": kind });
    if kind == "sql" {
        let (statement, code) = match error {
            RequestError::Sql(sql) => (sql.statement, sql.code),
            _ => (0, 0),
        };
        (body["statement"], body["code"]) = (statement.into(), code.into());
    }
    let retry_after = (kind == "busy").then_some([(header::RETRY_AFTER, RETRY_AFTER_SECONDS)]);
    let challenge = (code == StatusCode::UNAUTHORIZED)
        .then_some([(header::WWW_AUTHENTICATE, "Bearer realm=\"quorate\"")]);
    (code, retry_after, challenge, Json(body)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::results::tests::{render_sample, sample_rows};

    #[test]
    fn spooled_rows_are_rendered_like_inline_rows() {
        let spooled: Vec<Vec<serde_json::Value>> =
            serde_json::from_str(&format!("[{}]", render_sample(&ROW_FORMAT))).unwrap();
        assert!(
            spooled == rows_of(sample_rows())
                && spooled[2] == [json!("Inf"), json!(1), json!({ "base64": "" })]
        );
    }

    /// The rows as a client of the API reads them.
    fn rows_of(rows: Vec<Vec<Value>>) -> Vec<Vec<serde_json::Value>> {
        let results = [
            Rows { last_insert_rowid: Some(1), ..Rows::default() },
            Rows { rows, ..Rows::default() },
        ];
        let text = response_text(7, Some("t".to_owned()), None, &results);
        let mut response: crate::api::sql::SqlResponse = serde_json::from_slice(&text).unwrap();
        assert_eq!(serde_json::to_vec(&response).unwrap().len(), text.len());
        response.results.remove(1).rows
    }

    #[test]
    fn parameters_keep_their_type_and_blobs_travel_as_base64() {
        let cases = [
            (json!(null), Value::Null),
            (json!(true), Value::Integer(1)),
            (json!(9_007_199_254_740_993_i64), Value::Integer(9_007_199_254_740_993)),
            (json!(1.5), Value::Real(1.5)),
            (json!("é"), Value::Text("é".into())),
            (json!({ "base64": "AP8=" }), Value::Blob(vec![0, 255])),
        ];
        for (text, expected) in cases {
            let parsed = value(text.clone()).unwrap();
            assert_eq!(parsed, expected);
            if text != json!(true) {
                assert_eq!(rows_of(vec![vec![parsed]]), [[text]]);
            }
        }
        for wrong in [json!([1]), json!({ "base64": 1 }), json!({ "base64": "?" }), json!({})] {
            assert!(value(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn reals_are_parsed_exactly() {
        for text in ["216.67000000000002", "0.9452706955539223"] {
            let sent = format!(r#"{{"sql": "SELECT ?", "args": [{text}]}}"#);
            let parsed = transaction(serde_json::from_str(&sent).unwrap()).unwrap();
            assert_eq!(parsed.statements()[0].args, [Value::Real(text.parse().unwrap())]);
        }
    }

    #[test]
    fn token_round_trips_and_rejects_malformed_text() {
        let text = format!("{:032x}.7.12.3", u128::MAX - 5);
        let at = Position { index: Index(12), term: Term(3) };
        let database = DatabaseId(u128::MAX - 5);
        assert_eq!(parse_token(&text), Ok(ConsistencyToken { database, log: LogId(7), at }));
        for wrong in ["", "1.2.3", "1.2.3.4.5", "x.2.3.4", "1.2.-3.4", "1.2.3.99999999999999999999"]
        {
            assert!(parse_token(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn body_requires_at_least_one_statement() {
        let parse = |text: &str| transaction(serde_json::from_str(text).unwrap());
        assert_eq!(parse(r#"{"sql": "SELECT 1"}"#).unwrap().statements().len(), 1);
        let several = r#"{"statements": [{"sql": "a"}, {"sql": "b", "args": {"x": 1}}]}"#;
        assert_eq!(parse(several).unwrap().statements()[1].named.len(), 1);
        assert!(parse("{}").is_err());
        for wrong in ["1", "\"x\"", "true"] {
            let body = format!(r#"{{"sql": "a", "args": {wrong}}}"#);
            let error = serde_json::from_str::<SqlBody>(&body).unwrap_err().to_string();
            assert!(error.contains("expected a list of values"), "{error}");
        }
        assert!(serde_json::from_str::<SqlBody>(r#"{"sqll": "SELECT 1"}"#).is_err());
    }
}
