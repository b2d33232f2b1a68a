//! `POST /db/{db}/import`: creates a database from the uploaded SQLite file.
//!
//! The node, not the client, drops the database again if the restore fails, so that a client that
//! is killed during the upload leaves nothing behind.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use tracing::warn;

use super::databases;
use super::restore::{self, RestoreParams};
use crate::api::admin::ChangeResponse;
use crate::api::databases::{DatabaseRequest, Placement};
use crate::auth::Principal;
use crate::http::{App, error_response, unavailable};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportParams {
    /// The database configuration as JSON text.
    config: Option<String>,
    /// As in [`Placement`].
    copies: Option<u8>,
    zone: Option<String>,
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
    ImportParams { config, copies, zone }: ImportParams,
    body: Body,
) -> Response {
    let placement = Placement { copies, zone };
    let create = DatabaseRequest::Create { like: None, name: name.clone(), config, placement };
    let warnings = match databases::commit(&app, &principal, create).await {
        Ok(ChangeResponse::Done { warnings, .. }) => warnings,
        Ok(ChangeResponse::Refused { error }) => {
            return error_response(StatusCode::CONFLICT, &error);
        }
        Ok(ChangeResponse::NoQuorum { error }) => return unavailable(error),
        Ok(ChangeResponse::OutcomeUnknown { error }) => {
            let message = format!("{error}. If database {name} exists, it is empty; drop it");
            return error_response(StatusCode::GATEWAY_TIMEOUT, &message);
        }
        Err(response) => return response,
    };
    let id = || Some(app.handle.configuration()?.databases.get(&name)?.id);
    let created = id();
    let params = RestoreParams::default();
    let response =
        restore::restore_with_warnings(app.clone(), name.clone(), params, body, warnings).await;
    // After a timeout, the restore may have taken effect and clients may have written since.
    let status = response.status();
    if status.is_success() || status == StatusCode::GATEWAY_TIMEOUT || id() != created {
        return response;
    }
    match databases::commit(&app, &principal, DatabaseRequest::Drop { name: name.clone() }).await {
        Ok(ChangeResponse::Done { .. }) => response,
        _ => {
            warn!(database = name, "cannot drop the database of a failed import");
            unavailable(format!(
                "the import failed, and the empty database could not be dropped; run `quorate db \
                 drop {name}`"
            ))
        }
    }
}
