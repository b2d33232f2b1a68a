//! `POST /admin/restoration`: begins or finishes rebuilding the cluster from a backup.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_core::configuration::{ConfigCommand, Restoration, RestorationStep};
use quorate_core::wire::BarrierScope;
use quorate_core::{ClusterId, Command, WallTime};
use serde_json::json;

use super::barrier;
use crate::api::admin::{ChangeResponse, RestorationRequest};
use crate::auth::Principal;
use crate::http::body::JsonBody;
use crate::http::{App, error_response};

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(RestorationRequest { source, at_micros, finish }): JsonBody<RestorationRequest>,
) -> Result<Json<ChangeResponse>, Response> {
    let problem = "invalid cluster id: expected 32 hexadecimal digits";
    let source = ClusterId::parse(&source);
    let source = source.ok_or_else(|| error_response(StatusCode::BAD_REQUEST, problem))?;
    let detail = json!({ "source": source.to_string(), "finish": finish.is_some() });
    app.auth.audit.action(&principal, "cluster restore requested", detail);
    let restoration = Restoration { source, at: at_micros.map(WallTime) };
    let step = finish.map_or(RestorationStep::Begin, RestorationStep::Finish);
    let command = Command::Change(ConfigCommand::Restoration(restoration, step));
    Ok(Json(barrier::commit(&app, command, BarrierScope::Configuration).await))
}
