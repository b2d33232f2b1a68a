//! `/admin/keys`: the keys that verify signed tokens, and the revocation of such tokens.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_core::Command;
use quorate_core::configuration::{ConfigCommand, Rejection, SigningChange};
use quorate_core::wire::BarrierScope;
use serde_json::json;

use super::barrier;
use super::databases::not_in_cluster;
use crate::api::admin::ChangeResponse;
use crate::api::users::{KeyRequest, KeyView};
use crate::auth::{Principal, format_public_key, parse_public_key, unix_time};
use crate::http::body::JsonBody;
use crate::http::{App, error_response};

pub(crate) async fn list(State(app): State<App>) -> Result<Json<Vec<KeyView>>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let view = |(name, key): (&str, _)| KeyView { name: name.into(), key: format_public_key(key) };
    Ok(Json(config.signed_tokens.keys().map(view).collect()))
}

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(mut request): JsonBody<KeyRequest>,
) -> Result<Json<ChangeResponse>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let change = match &mut request {
        KeyRequest::Add { name, key: text } => {
            let invalid = |problem| error_response(StatusCode::BAD_REQUEST, problem);
            let key = parse_public_key(text).map_err(invalid)?;
            // The rest of the text is not logged.
            *text = format_public_key(key);
            SigningChange::AddKey { name: name.clone(), key }
        }
        KeyRequest::Drop { name } => SigningChange::DropKey { name: name.clone() },
        KeyRequest::Revoke { database } if config.databases.contains_key(database) => {
            revocation(database)
        }
        KeyRequest::Revoke { database } => {
            let unknown = Rejection::UnknownDatabase { name: database.chars().take(80).collect() };
            return Ok(Json(ChangeResponse::Refused { error: unknown.to_string() }));
        }
    };
    app.auth.audit.action(&principal, "key change requested", json!(request));
    Ok(Json(commit(&app, change).await))
}

/// Revokes the signed tokens that have been issued for `database` so far.
pub(super) fn revocation(database: &str) -> SigningChange {
    SigningChange::Revoke { database: database.to_owned(), issued_by: unix_time() }
}

/// Commits a change and waits for it to take effect.
pub(super) async fn commit(app: &App, change: SigningChange) -> ChangeResponse {
    let revoked_second =
        if let SigningChange::Revoke { issued_by, .. } = change { Some(issued_by) } else { None };
    let command = Command::Change(ConfigCommand::Signing(change));
    let response = barrier::commit(app, command, BarrierScope::Configuration).await;
    // Tokens state whole seconds. One that is issued after the response must be valid.
    while Some(unix_time()) == revoked_second {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    response
}
