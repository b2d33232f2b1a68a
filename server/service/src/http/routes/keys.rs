//! `/admin/keys`: the keys that verify signed tokens, and the revocation of such tokens.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::configuration::{HostCommand, HostState, Revocation, SigningChange};
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::{not_found, not_in_cluster};
use crate::api::admin::Change;
use crate::api::users::{KeyRequest, KeyView};
use crate::auth::{ISSUED_AHEAD_MAX, Principal, format_public_key, parse_public_key, unix_time};
use crate::http::App;
use crate::web::ApiError;
use crate::web::body::{Empty, JsonBody, NoBody};

/// How often a revocation checks whether its time has passed.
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
    let now = unix_time();
    let response = revoke(&app, &name, now).await;
    outwait(now).await;
    response
}

pub(crate) async fn inherit(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    _: Query<Empty>,
    JsonBody(revocation): JsonBody<Revocation>,
) -> Changed {
    let detail = json!({ "change": "inherit revocations", "database": database });
    app.auth.audit.action(&principal, "key change requested", detail);
    let change = SigningChange::Inherit { database, revocation };
    barrier::submit(&app, HostCommand::Signing(change).into()).await
}

/// Carries out `change`, and revokes the signed tokens for `database` that were issued before or
/// during it.
pub(super) async fn revoke_around(
    app: &App,
    database: &str,
    change: impl Future<Output = Changed>,
) -> Changed {
    let began = unix_time();
    revoke(app, database, began).await?;
    let (response, ended) = (change.await?, unix_time());
    let is_covered = ended <= began || revoke(app, database, ended).await.is_ok();
    outwait(ended.max(began)).await;
    let warning = format!(
        "signed tokens that were issued during this command may be valid; if you create {database} \
         again, run `quorate db revoke-tokens {database}`"
    );
    Ok(response.with_warnings((!is_covered).then_some(warning)))
}

/// Revokes every signed token for `database` that is accepted at the time `now`.
async fn revoke(app: &App, database: &str, now: u64) -> Changed {
    let (database, issued_by) = (database.to_owned(), now + ISSUED_AHEAD_MAX);
    barrier::submit(app, HostCommand::Signing(SigningChange::Revoke { database, issued_by }).into())
        .await
}

/// Waits until a new token is not covered by a revocation that was made at `revoked`.
async fn outwait(revoked: u64) {
    while (revoked..=revoked + ISSUED_AHEAD_MAX).contains(&unix_time()) {
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
}
