//! `POST /db/{db}/import`: creates a database from the uploaded SQLite file.
//!
//! The node, not the client, drops the database again if the restore fails, so that a client that
//! is killed during the upload leaves nothing behind.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use tracing::warn;

use super::databases;
use super::restore::{self, RestoreParams};
use crate::api::databases::CreateRequest;
use crate::auth::Principal;
use crate::http::{ApiError, App, unavailable};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportParams {
    /// As in [`CreateRequest`], which cannot be sent because the body is the file.
    settings: Option<String>,
}

pub(crate) async fn import(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    Query(params): Query<ImportParams>,
    body: Body,
) -> Response {
    // A handler is cancelled when its client disconnects, but a task is not.
    let task = tokio::spawn(create_and_restore(app, principal, name, params, body));
    task.await.unwrap_or_else(unavailable)
}

async fn create_and_restore(
    app: App,
    principal: Principal,
    name: String,
    ImportParams { settings }: ImportParams,
    body: Body,
) -> Response {
    let create = match serde_json::from_str(settings.as_deref().unwrap_or("{}")) {
        Ok(settings) => CreateRequest { settings, ..CreateRequest::default() },
        Err(error) => return ApiError::invalid(format!("settings: {error}")).into(),
    };
    let warnings = match databases::create_database(&app, &principal, &name, create).await {
        Ok(change) => change.warnings,
        Err(response) => return response,
    };
    let id = || Some(app.handle.configuration()?.databases.get(&name)?.id);
    let created = id();
    let params = RestoreParams::default();
    let response =
        restore::restore_with_warnings(app.clone(), name.clone(), params, body, warnings).await;
    // After a timeout, the restore may have taken effect and clients may have written since.
    let status = response.status();
    if status.is_success() {
        return (StatusCode::CREATED, response).into_response();
    }
    if status == StatusCode::GATEWAY_TIMEOUT || id() != created {
        return response;
    }
    match databases::drop_database(&app, &principal, name.clone()).await {
        Ok(_) => response,
        _ => {
            warn!(database = name, "cannot drop the database of a failed import");
            unavailable(format!(
                "the import failed, and the empty database could not be dropped; run `quorate db \
                 drop {name}`"
            ))
        }
    }
}
