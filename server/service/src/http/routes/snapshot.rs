//! `POST /db/{db}/snapshot`: stores a snapshot of a shard in the continuous backup.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_backup_store::format_time;
use quorate_node::ClusterError;
use quorate_node::backup::SnapshotFailure;
use quorate_node::configuration::MAIN;
use quorate_node::{Command, CommandError, CommandReply};

use super::sql::ShardParam;
use crate::api::backup::{SnapshotBody, SnapshotView};
use crate::auth::{Need, Principal};
use crate::http::App;
use crate::web::body::JsonBodyOrDefault;
use crate::web::{ApiError, error_response, unavailable};

/// Default and maximum time to wait for the upload.
const TIMEOUT: Duration = Duration::from_secs(3600);
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn snapshot(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(ShardParam { shard }): Query<ShardParam>,
    JsonBodyOrDefault(body): JsonBodyOrDefault<SnapshotBody>,
) -> Response {
    let timeout = body.timeout_ms.map_or(TIMEOUT, Duration::from_millis).min(TIMEOUT_MAX);
    let command = Command::BackupSnapshot { database, shard: shard.clone(), timeout };
    match app.handle.command(command).await {
        Ok(CommandReply::BackupSnapshot(name)) => {
            let shard = shard.unwrap_or_else(|| MAIN.to_owned());
            let (lsn, time) = (name.at.index.0, format_time(name.taken.time));
            Json(SnapshotView { shard, lsn, time }).into_response()
        }
        Ok(CommandReply::Failed(error @ CommandError::Cluster(ClusterError::Refused(_)))) => {
            ApiError::from(error).into()
        }
        Ok(CommandReply::Failed(
            error @ CommandError::BackupSnapshot(SnapshotFailure::Disabled),
        )) => error_response(StatusCode::CONFLICT, &error.to_string()),
        // The cause may name the backup store.
        Ok(CommandReply::Failed(CommandError::BackupSnapshot(SnapshotFailure::Failed(_))))
            if app.auth.check(&principal, Need::Monitor).is_err() =>
        {
            unavailable(
                "the snapshot was not stored; the cause requires a role on the whole cluster",
            )
        }
        Ok(CommandReply::Failed(error)) => unavailable(error),
        _ => unavailable(CommandError::Cluster(ClusterError::Stopping)),
    }
}
