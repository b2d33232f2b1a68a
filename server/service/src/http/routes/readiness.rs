//! `GET /readyz[?mode=read][&db=NAME]`: whether this node should receive traffic.
//!
//! The route is open to everyone, but once the cluster has users it reveals no database: `db` needs
//! a role on that database, and the reason, which may name any, needs a role on the whole cluster.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::ReadyFor;
use quorate_node::configuration::HostState;
use serde::Deserialize;
use serde_json::json;

use crate::auth::{self, Need, Peer};
use crate::http::App;
use crate::web::error_response;

/// The reason for not being ready during a graceful shutdown.
pub(crate) const SHUTTING_DOWN: &str = "shutting down";
/// The reason for a client that may not see every database.
const REASON_WITHHELD: &str = "not ready; the reason requires a role on the whole cluster";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Probe {
    mode: ReadyFor,
    db: Option<String>,
}

pub(crate) async fn serve(
    State(app): State<App>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    probe: Result<Query<Probe>, QueryRejection>,
) -> Response {
    let probe = match probe {
        Ok(Query(probe)) => probe,
        Err(rejection) => return error_response(StatusCode::BAD_REQUEST, &rejection.body_text()),
    };
    if app.shutdown.has_begun() {
        return readiness_response(Some(SHUTTING_DOWN.to_owned()));
    }
    // Probes do not verify the certificate, but clients do.
    if let Some(problem) = app.tls.as_ref().and_then(|tls| tls.validity_problem()) {
        return readiness_response(Some(problem.to_owned()));
    }
    let has_users =
        app.handle.configuration().is_some_and(|config| !HostState::of(&config).users.is_empty());
    let mut is_detailed = !has_users;
    if has_users && (probe.db.is_some() || headers.contains_key(header::AUTHORIZATION)) {
        match (auth::authenticate(&app.auth, &peer, &headers).await, &probe.db) {
            (Ok(principal), Some(db)) if app.auth.check(&principal, Need::Inspect(db)).is_err() => {
                return readiness_response(Some(REASON_WITHHELD.to_owned()));
            }
            (Ok(principal), _) => is_detailed = app.auth.check(&principal, Need::Monitor).is_ok(),
            (Err(rejection), Some(_)) => return rejection.into_response(),
            (Err(_), None) => {}
        }
    }
    readiness_response(match app.handle.readiness(probe.mode, probe.db).await {
        Ok(Ok(())) => None,
        Ok(Err(reason)) if is_detailed => Some(reason.to_string()),
        Ok(Err(_)) => Some(REASON_WITHHELD.to_owned()),
        Err(stopped) => Some(stopped.to_string()),
    })
}

/// The response of `/readyz`, given the reason for not being ready, if any.
pub(crate) fn readiness_response(not_ready: Option<String>) -> Response {
    let Some(reason) = not_ready else { return Json(json!({ "ready": true })).into_response() };
    let body = json!({ "ready": false, "reason": reason });
    (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response()
}
