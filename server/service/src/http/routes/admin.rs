//! Admin routes for the settings of the whole cluster, and for merging clusters.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_backup_store::recipient_keys;
use quorate_node::configuration::{
    AllowedOrigins, ConfigCommand, HostCommand, HostRejection, HostState, RecipientSource,
};
use quorate_node::wire::BarrierScope;
use quorate_node::{ClusterId, Command};
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use crate::api::admin::{Change, MergeRequest, OriginsRequest, TieBreakerRequest};
use crate::api::backup::RecipientsRequest;
use crate::api::confirmation::Hazard;
use crate::api::version::{VersionRequest, VersionView};
use crate::auth::Principal;
use crate::http::App;
use crate::http::confirmed::Confirmed;
use crate::web::body::JsonBody;
use crate::web::{ApiError, unavailable};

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
    barrier::submit(&app, HostCommand::SetBackupRecipients(keys, RecipientSource::Operator).into())
        .await
}

pub(crate) async fn version(State(app): State<App>) -> Result<Json<VersionView>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let status = app.handle.status().await.map_err(unavailable)?;
    Ok(Json(VersionView::of(&config, |id| status.unreachable.contains(id))))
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
    Ok(Json(OriginsRequest { origins: HostState::of(&config).allowed_origins.clone() }))
}

pub(crate) async fn set_origins(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<OriginsRequest>,
) -> Changed {
    app.auth.audit.action(&principal, "change of the allowed origins requested", json!(request));
    let origins = request.origins.0.iter().map(|origin| as_sent_by_browsers(origin));
    let origins = AllowedOrigins(origins.collect::<Result<_, _>>().map_err(ApiError::from)?);
    // The restoration of a cluster brings its users last.
    let stays_empty = |state: &HostState| state.users.is_empty() && state.restoration.is_none();
    let lacks_users = !origins.0.is_empty()
        && app.handle.configuration().is_some_and(|config| stays_empty(HostState::of(&config)));
    let warning = "the origins have no effect until the cluster has users; see `quorate user add`";
    let change = barrier::submit(&app, HostCommand::SetAllowedOrigins(origins).into()).await?;
    Ok(change.with_warnings(lacks_users.then(|| warning.to_owned())))
}

/// Writes the port of `origin` without leading zeros, and omits it if it is the scheme's default.
fn as_sent_by_browsers(origin: &str) -> Result<String, HostRejection> {
    let has_port = |(_, port): &(&str, &str)| port.bytes().all(|byte| byte.is_ascii_digit());
    let Some((site, port)) = origin.rsplit_once(':').filter(has_port) else {
        return Ok(origin.to_owned());
    };
    match (site.split_once("://"), port.parse::<u16>()) {
        (Some(("http", _)), Ok(80)) | (Some(("https", _)), Ok(443)) => Ok(site.to_owned()),
        (_, Ok(port)) => Ok(format!("{site}:{port}")),
        (_, Err(_)) => Err(HostRejection::BadOrigin { origin: format!("{origin:.80}") }),
    }
}

pub(crate) async fn merge(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    confirmed: Confirmed,
    JsonBody(request): JsonBody<MergeRequest>,
) -> Result<(StatusCode, Change), Response> {
    app.auth.audit.action(&principal, "merge requested", json!(request));
    let (into, status) = (cluster_id(&request.into)?, app.status().await?);
    let has_databases = status.configuration.is_some_and(|config| !config.databases.is_empty());
    if has_databases && status.split_with.contains(&into) {
        let effect = "this archives and replaces each database whose name the other cluster has too, \
            and drops this cluster's users and keys";
        confirmed.require(Hazard::DropsData, effect)?;
    }
    let version = barrier::run(&app, Command::Merge { into }).await?;
    Ok((StatusCode::ACCEPTED, Change { version: version.0, ..Change::default() }))
}

pub(crate) async fn archives(State(app): State<App>) -> Response {
    Json(app.archives.borrow().clone()).into_response()
}

pub(super) fn cluster_id(text: &str) -> Result<ClusterId, ApiError> {
    let problem = "invalid cluster id: expected 32 hexadecimal digits";
    ClusterId::parse(text).ok_or_else(|| ApiError::invalid(problem))
}
