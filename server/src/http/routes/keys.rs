//! `/admin/keys`: the keys that verify signed tokens, and the revocation of such tokens.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_core::configuration::{HostCommand, HostState, SigningChange};
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::{not_found, not_in_cluster};
use crate::api::admin::Change;
use crate::api::users::{KeyRequest, KeyView};
use crate::auth::{Principal, format_public_key, parse_public_key, unix_time};
use crate::http::body::{Empty, JsonBody, NoBody};
use crate::http::{ApiError, App};

/// How often a revocation checks whether the next second has begun.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn list(State(app): State<App>) -> Result<Json<Vec<KeyView>>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let view = |(name, key): (&str, _)| KeyView { name: name.into(), key: format_public_key(key) };
    Ok(Json(HostState::of(&config).signed_tokens.keys().map(view).collect()))
}

pub(crate) async fn add(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    JsonBody(request): JsonBody<KeyRequest>,
) -> Result<(StatusCode, Change), Response> {
    let key = parse_public_key(&request.key).map_err(ApiError::invalid)?;
    // The rest of the text is not logged.
    let detail = json!({ "change": "add", "name": name, "key": format_public_key(key) });
    app.auth.audit.action(&principal, "key change requested", detail);
    let command = HostCommand::Signing(SigningChange::AddKey { name, key }).into();
    Ok((StatusCode::CREATED, barrier::submit(&app, command).await?))
}

pub(crate) async fn remove(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: NoBody,
) -> Changed {
    let detail = json!({ "change": "drop", "name": name });
    app.auth.audit.action(&principal, "key change requested", detail);
    barrier::submit(&app, HostCommand::Signing(SigningChange::DropKey { name }).into()).await
}

pub(crate) async fn revoke_tokens(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: Query<Empty>,
    _: NoBody,
) -> Changed {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    config.databases.get(&name).ok_or_else(|| not_found(&name))?;
    let detail = json!({ "change": "revoke", "database": name });
    app.auth.audit.action(&principal, "key change requested", detail);
    revoke(&app, name).await
}

/// Revokes the signed tokens that have been issued for `database` so far.
pub(super) async fn revoke(app: &App, database: String) -> Changed {
    let issued_by = unix_time();
    let command = HostCommand::Signing(SigningChange::Revoke { database, issued_by }).into();
    let response = barrier::submit(app, command).await;
    // Tokens state whole seconds. One that is issued after the response must be valid.
    while unix_time() == issued_by {
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
    response
}
