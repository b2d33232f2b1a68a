//! `GET /readyz[?mode=read][&db=NAME]`: whether this node should receive traffic.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quorate_core::node::ReadyFor;
use serde::Deserialize;
use serde_json::json;

use crate::http::{App, error_response};

/// The query parameters.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Probe {
    mode: ReadyFor,
    db: Option<String>,
}

pub(crate) async fn serve(
    State(app): State<App>,
    probe: Result<Query<Probe>, QueryRejection>,
) -> Response {
    let probe = match probe {
        Ok(Query(probe)) => probe,
        Err(rejection) => return error_response(StatusCode::BAD_REQUEST, &rejection.body_text()),
    };
    let reason = match app.handle.readiness(probe.mode, probe.db).await {
        Ok(Ok(())) => return Json(json!({ "ready": true })).into_response(),
        Ok(Err(not_ready)) => not_ready.to_string(),
        Err(stopped) => stopped.to_string(),
    };
    let body = json!({ "ready": false, "reason": reason });
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}
