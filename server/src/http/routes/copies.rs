//! Routes for copy status, sync and backup: `GET /db/{db}/copies`, `POST /db/{db}/sync` and `GET
//! /db/{db}/backup`.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream;
use quorate_core::ClusterError;
use quorate_core::configuration::{Configuration, MAIN};
use quorate_core::sql::{Consistency, Position};
use quorate_core::{Command, CommandError, CommandReply, Index, Status, sql};
use quorate_io::runtime::{Snapshot, SnapshotError, Stopped};
use serde_json::json;

use super::databases::not_in_cluster;
use super::remote_copy::RemoteCopy;
use super::sql::ShardParam;
use crate::api::copy_status::{CopyStatusView, copy_views};
use crate::api::maintenance::{SyncBody, SyncStarted};
use crate::auth::Principal;
use crate::http::body::JsonBodyOrDefault;
use crate::http::{ApiError, App, unavailable};

/// Timeout for each of the two steps before a backup: finding the latest acknowledged position, and
/// catching up to it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Streams a snapshot of the node's copy of a shard, or of another server's if it has none. The
/// `x-quorate-lsn` header gives its position.
pub(crate) async fn backup(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
) -> Response {
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let reject =
        |problem: &str| unavailable(format!("{problem}{}", holders_hint(&app, &database, &shard)));
    let newest = catch_up(&app, &database, &shard).await;
    let config = app.handle.configuration();
    let listed = config.as_ref().and_then(|config| config.shard(&database, &shard));
    let local = app.handle.snapshot(&database, &shard).await;
    let has_copy = !matches!(local, Ok(Err(SnapshotError::NoLocalCopy)));
    let (lsn, bytes, body) = match (snapshot_result(local), listed) {
        (Ok(snapshot), _) => {
            (snapshot.position().index.0, snapshot.bytes(), snapshot_body(snapshot))
        }
        (Err(_), Some(listed)) if !has_copy => {
            let at_least = newest.map_or(Index::ZERO, |newest| newest.index);
            match RemoteCopy::open(&app, listed, at_least).await {
                Ok(copy) => (copy.index.0, copy.shape.bytes, copy.into_body()),
                Err(problem) => return reject(&problem),
            }
        }
        (Err(error), Some(_)) => return reject(&error.message),
        (Err(error), None) => return error.into(),
    };
    let may_lack_writes = newest.is_none_or(|newest| lsn < newest.index.0);
    if lsn == 0 && may_lack_writes {
        // This is the state of a server that has lost its disk. An empty file must not replace a
        // good backup.
        let problem = "cannot back up: this node's copy is empty, and the node could not confirm \
            that it is up to date";
        return reject(problem);
    }
    let headers = [
        (header::CONTENT_TYPE, "application/vnd.sqlite3".to_owned()),
        (header::CONTENT_LENGTH, bytes.to_string()),
        (HeaderName::from_static("x-quorate-lsn"), lsn.to_string()),
        (HeaderName::from_static("x-quorate-may-lack-writes"), may_lack_writes.to_string()),
    ];
    (headers, body).into_response()
}

/// Returns a message suffix that lists the servers with a non-empty copy of the shard.
fn holders_hint(app: &App, database: &str, shard: &str) -> String {
    let config = app.handle.configuration();
    let Some(shard) = config.as_ref().and_then(|config| config.shard(database, shard)) else {
        return String::new();
    };
    let names: Vec<_> = shard.holders().map(|node| shard.config.name_of(node)).collect();
    if names.is_empty() { String::new() } else { format!(" (copies are on: {})", names.join(", ")) }
}

/// Waits until the local copy includes every write acknowledged by any node, and returns the latest
/// acknowledged position if it is known. If it is unknown or the wait times out, the backup
/// proceeds anyway, because this copy may be the only one left.
async fn catch_up(app: &App, database: &str, shard: &str) -> Option<Position> {
    let at = async |consistency| match app
        .read((database, shard), "SELECT 1", consistency, CATCH_UP_TIMEOUT)
        .await
        .ok()?
    {
        sql::Reply::Done { at, .. } => Some(at),
        _ => None,
    };
    let newest = at(Consistency::Linearizable).await?;
    // Another server may answer this read, so the caller checks the position of the snapshot.
    at(Consistency::AtLeast(newest)).await;
    Some(newest)
}

/// Streams the snapshot in chunks.
fn snapshot_body(snapshot: Snapshot) -> Body {
    Body::from_stream(stream::unfold(snapshot, |mut snapshot| async move {
        let part = snapshot.next().await?;
        Some((part.map_err(std::io::Error::other), snapshot))
    }))
}
