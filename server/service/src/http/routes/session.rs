//! Sessions for exactly-once writes: `POST /db/{db}/session`, and the `once` field of `/execute`.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::sql::Response as SqlResponse;
use quorate_node::sql::{
    IdempotencyKey, Op, Position, Reply, Request, RequestError, SessionId, Statements,
};
use quorate_node::{ClusterId, Index, LogId, Term};
use serde_json::json;

use super::sql::{ShardParam, shard_error_response};
use crate::api::sql::OnceBody;
use crate::auth::Principal;
use crate::http::App;
use crate::web::body::NoBody;

/// Timeout for opening a session.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The index in a session's id must be below this. [`SessionId::key`] shifts it left by 8 bits, so
/// a much larger one would collide with other sessions. With this limit, the key fits in 63 bits.
/// No log grows this long.
const INDEX_LIMIT: u64 = 1 << 55;

impl OnceBody {
    /// Validates and parses the key.
    pub(crate) fn parse(&self) -> Result<IdempotencyKey, String> {
        let Self { sequence, acknowledged, .. } = *self;
        if sequence <= acknowledged {
            return Err(format!(
                "\"sequence\" is {sequence} and must be above \"acknowledged\", {acknowledged}"
            ));
        }
        let ((cluster, log), session) = parse_session(&self.session)?;
        Ok(IdempotencyKey { cluster, log, session, sequence, acknowledged })
    }
}

/// Formats a session ID as `cluster.log.index.term.number`.
fn format_session((cluster, log): (ClusterId, LogId), session: SessionId) -> String {
    let SessionId { at, number } = session;
    format!("{cluster}.{}.{}.{}.{number}", log.0, at.index.0, at.term.0)
}

fn parse_session(text: &str) -> Result<((ClusterId, LogId), SessionId), String> {
    let parts: Vec<&str> = text.split('.').collect();
    let parse = || {
        let [cluster, log, index, term, number] = parts.as_slice() else { return None };
        let at = Position { index: Index(index.parse().ok()?), term: Term(term.parse().ok()?) };
        let in_range = at.index.0 < INDEX_LIMIT;
        let session = SessionId { at, number: number.parse().ok()? };
        let shard = (ClusterId::parse(cluster)?, LogId(log.parse().ok()?));
        in_range.then_some((shard, session))
    };
    let shown: String = text.chars().take(80).collect();
    parse().ok_or_else(|| format!("invalid session '{shown}': use the value returned by /session"))
}

pub(crate) async fn open(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    _: NoBody,
) -> Response {
    let request = Request {
        database,
        shard: params.shard,
        transaction: Statements::default(),
        op: Op::OpenSession,
        timeout: TIMEOUT,
    };
    match app.sql(&principal, request, || true).await {
        Ok(SqlResponse { reply: Reply::Session { session }, shard: Some(shard), .. }) => {
            Json(json!({ "session": format_session((shard.cluster, shard.log), session) }))
                .into_response()
        }
        Ok(SqlResponse { reply: Reply::Failed(error), .. }) => shard_error_response(&app, &error),
        _ => shard_error_response(&app, &RequestError::TimedOut),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_id_round_trips_and_rejects_malformed_text() {
        let at = Position { index: Index((1 << 55) - 1), term: Term(u64::MAX) };
        let session = SessionId { at, number: 255 };
        let shard = (ClusterId(u128::MAX - 5), LogId(7));
        assert_eq!(parse_session(&format_session(shard, session)), Ok((shard, session)));
        let cluster = shard.0;
        let parts = ["", "1.2.3", "1.2.3.256", "1.2.3.4.5", "1.36028797018963968.3.4", "1.-2.3.4"];
        for wrong in parts.map(|parts| format!("{cluster}.{parts}")) {
            assert!(parse_session(&wrong).is_err(), "{wrong}");
        }
        assert!(parse_session("1.2.3.4").is_err() && parse_session("7.1.2.3.4").is_err());
    }

    #[test]
    fn sequence_must_exceed_acknowledged() {
        let once = |sequence, acknowledged| {
            let session = format!("{}.1.2.3.4", ClusterId(7));
            OnceBody { session, sequence, acknowledged }.parse()
        };
        assert!(once(1, 0).is_ok() && once(9, 8).is_ok());
        for (sequence, acknowledged) in [(0, 0), (3, 3), (3, 4)] {
            let error = once(sequence, acknowledged).unwrap_err();
            assert!(error.contains("above"), "{error}");
        }
    }
}
