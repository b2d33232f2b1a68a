//! Admin routes for the settings of the whole cluster, and for merging clusters.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_core::configuration::{AllowedOrigins, ConfigCommand, RecipientSource};
use quorate_core::wire::BarrierScope;
use quorate_core::{ClusterId, Command};
use quorate_io::backup::recipient_keys;
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use crate::api::admin::{Change, MergeRequest, OriginsRequest, TieBreakerRequest};
use crate::api::backup::RecipientsRequest;
use crate::api::version::{VersionRequest, VersionView};
use crate::auth::Principal;
use crate::http::body::JsonBody;
use crate::http::{ApiError, App};

pub(crate) async fn tie_breakers(
    State(app): State<App>,
) -> Result<Json<TieBreakerRequest>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    Ok(Json(TieBreakerRequest { servers: config.tie_breakers.clone() }))
}

pub(crate) async fn set_tie_breakers(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<TieBreakerRequest>,
) -> Changed {
    app.auth.audit.action(&principal, "tie-breaker change requested", json!(request));
    let command = Command::Change(ConfigCommand::SetTieBreakers(request.servers));
    barrier::commit(&app, command, BarrierScope::Membership).await
}

pub(crate) async fn backup_recipients(
    State(app): State<App>,
) -> Result<Json<RecipientsRequest>, Response> {
    let recipients = app.status().await?.backup.recipients.iter().cloned().collect();
    Ok(Json(RecipientsRequest { recipients }))
}

pub(crate) async fn set_backup_recipients(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<RecipientsRequest>,
) -> Changed {
    // Checked before it is logged, because the text may be a private key.
    let keys = recipient_keys(&request.recipients).map_err(ApiError::invalid)?;
    app.auth.audit.action(&principal, "change of the backup's keys requested", json!(request));
    barrier::submit(&app, ConfigCommand::SetBackupRecipients(keys, RecipientSource::Operator)).await
}

pub(crate) async fn version(State(app): State<App>) -> Result<Json<VersionView>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    Ok(Json(VersionView::of(&config)))
}

pub(crate) async fn finalize(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<VersionRequest>,
) -> Changed {
    app.auth.audit.action(&principal, "finalization of an upgrade requested", json!(request));
    barrier::submit(&app, ConfigCommand::Finalize(request.cluster_version)).await
}

pub(crate) async fn origins(State(app): State<App>) -> Result<Json<OriginsRequest>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    Ok(Json(OriginsRequest { origins: config.allowed_origins.clone() }))
}

pub(crate) async fn set_origins(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<OriginsRequest>,
) -> Changed {
    app.auth.audit.action(&principal, "change of the allowed origins requested", json!(request));
    // Browsers omit the default port.
    let origins = request.origins.0.iter().map(|origin| {
        let default_port = match origin.split_once("://") {
            Some(("http", _)) => ":80",
            Some(("https", _)) => ":443",
            _ => "",
        };
        origin.strip_suffix(default_port).unwrap_or(origin).to_owned()
    });
    barrier::submit(&app, ConfigCommand::SetAllowedOrigins(AllowedOrigins(origins.collect()))).await
}

pub(crate) async fn merge(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<MergeRequest>,
) -> Result<(StatusCode, Change), Response> {
    app.auth.audit.action(&principal, "merge requested", json!(request));
    let version = barrier::run(&app, Command::Merge { into: cluster_id(&request.into)? }).await?;
    Ok((StatusCode::ACCEPTED, Change { version: version.0, ..Change::default() }))
}

pub(crate) async fn archives(State(app): State<App>) -> Response {
    Json(app.archives.borrow().clone()).into_response()
}

pub(super) fn cluster_id(text: &str) -> Result<ClusterId, ApiError> {
    let problem = "invalid cluster id: expected 32 hexadecimal digits";
    ClusterId::parse(text).ok_or_else(|| ApiError::invalid(problem))
}
