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

/// The reason for not being ready during a graceful shutdown.
pub(crate) const SHUTTING_DOWN: &str = "shutting down";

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
    if app.shutdown.has_begun() {
        return readiness_response(Some(SHUTTING_DOWN.to_owned()));
    }
    readiness_response(match app.handle.readiness(probe.mode, probe.db).await {
        Ok(ready) => ready.err().map(|reason| reason.to_string()),
        Err(stopped) => Some(stopped.to_string()),
    })
}

/// The response of `/readyz`, given the reason for not being ready, if any.
pub(crate) fn readiness_response(not_ready: Option<String>) -> Response {
    let Some(reason) = not_ready else { return Json(json!({ "ready": true })).into_response() };
    let body = json!({ "ready": false, "reason": reason });
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}
