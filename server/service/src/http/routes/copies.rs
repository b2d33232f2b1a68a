//! Routes for copy status and sync: `GET /db/{db}/copies` and `POST /db/{db}/sync`.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::ClusterError;
use quorate_node::configuration::Configuration;
use quorate_node::{Command, CommandError, CommandReply, Status};
use quorate_runtime::{SnapshotError, Stopped};
use serde_json::json;

use super::databases::not_in_cluster;
use super::sql::ShardParam;
use crate::api::copy_status::{CopyStatusView, copy_views};
use crate::api::maintenance::{SyncBody, SyncStarted};
use crate::auth::Principal;
use crate::http::App;
use crate::web::ApiError;
use crate::web::body::JsonBodyOrDefault;

pub(crate) async fn list(
    State(app): State<App>,
    Path(database): Path<String>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    if !configuration.databases.contains_key(&database) {
        let message = format!(
            "database '{database}' does not exist; run `quorate db list` to see all databases"
        );
        return Err(ApiError::new(StatusCode::NOT_FOUND, message)
            .of_kind("unknown-database")
            .into());
    }
    let mut copies = copy_views(configuration, &status.copies, &status.unreachable);
    copies.retain(|copy| copy.database == database);
    add_local_fields(&mut copies, configuration, &status);
    Ok(Json(copies).into_response())
}

/// Adds the fields that are known only for this node's copies.
fn add_local_fields(copies: &mut [CopyStatusView], configuration: &Configuration, status: &Status) {
    let me = configuration.name_of(status.node);
    for copy in copies.iter_mut().filter(|copy| copy.server == me) {
        let database = configuration.databases.get(&copy.database);
        let shard = database.and_then(|database| database.shards.get(&copy.shard));
        if let Some(local) = shard.and_then(|shard| status.own_copies.get(&shard.log)) {
            copy.generation = local.generation;
            copy.order.clone_from(&local.order);
        }
    }
}

pub(crate) async fn sync(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    JsonBodyOrDefault(SyncBody { full, force }): JsonBodyOrDefault<SyncBody>,
) -> Response {
    let shard = params.shard;
    let detail = json!({ "database": database, "shard": shard, "full": full, "force": force });
    app.auth.audit.action(&principal, "sync requested", detail);
    let command = Command::Sync { database, shard, full, force };
    let reply = app.handle.command(command).await;
    match reply.unwrap_or(CommandReply::Failed(CommandError::Cluster(ClusterError::OutcomeUnknown)))
    {
        CommandReply::Syncing { shards } => {
            let started = shards.into_iter().map(|(shard, start)| SyncStarted { shard, start });
            Json(started.collect::<Vec<_>>()).into_response()
        }
        CommandReply::Failed(error) => ApiError::from(error).into(),
        _ => ApiError::from(ClusterError::OutcomeUnknown).into(),
    }
}

/// Maps the failure of a snapshot request to its status.
pub(crate) fn snapshot_result<T>(
    result: Result<Result<T, SnapshotError>, Stopped>,
) -> Result<T, ApiError> {
    let result =
        result.map_err(|stopped| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, stopped))?;
    result.map_err(|error| match error {
        SnapshotError::UnknownShard { .. } => {
            ApiError::new(StatusCode::NOT_FOUND, error).of_kind("unknown-shard")
        }
        _ => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error),
    })
}
