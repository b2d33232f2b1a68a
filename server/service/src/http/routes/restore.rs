//! `POST /db/{db}/restore`: replaces a shard's contents with the uploaded SQLite database.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use quorate_copies::UploadFile;
use quorate_node::StuckShard;
use quorate_node::configuration::MAIN;
use quorate_node::sql::{Consistency, Reply, RequestError, Value};
use quorate_node::wire::BarrierScope;
use quorate_node::{Command, CommandReply, ConfigVersion};
use serde::Deserialize;
use tracing::{info, warn};

use super::copies::snapshot_result;
use super::databases::not_in_cluster;
use super::sql::{command_error_response, shard_error_response};
use super::upload::{Upload, quota_of, rejected};
use super::{barrier, recover};
use crate::api::confirmation::Hazard;
use crate::api::maintenance::RestoreResponse;
use crate::http::App;
use crate::http::confirmed::Confirmed;
use crate::web::ApiError;

/// Default and maximum timeout, counted from the end of the upload.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3600);
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);
/// How long a restore waits for the shard's foreign key setting before it assumes the default.
const SETTING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreParams {
    shard: Option<String>,
    timeout_ms: Option<u64>,
    /// Refuses to replace any content, in case another recovery has supplied some meanwhile.
    #[serde(default)]
    only_if_awaited: bool,
}

pub(crate) async fn restore(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(params): Query<RestoreParams>,
    confirmed: Confirmed,
    body: Body,
) -> Result<Json<RestoreResponse>, Response> {
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let awaited = recover::awaited(&app, &database, &shard);
    if params.only_if_awaited && awaited.is_none() {
        return Err(rejected(StatusCode::CONFLICT, "the shard is not waiting for a file"));
    }
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    config.loads.check_loaded(&database).map_err(ApiError::from)?;
    let mut file = snapshot_result(app.handle.upload(&database, &shard).await)?;
    // A shard that awaits a file has nothing to lose, and gets back what it has held.
    let mut quota = None;
    if awaited.is_none() {
        let effect = format!("this replaces all contents of {database}/{shard}");
        confirmed.require(Hazard::DropsData, effect)?;
        file = file.with_foreign_keys(enforces_foreign_keys(&app, &database, &shard).await);
        quota = quota_of(&app, &database);
    }
    let mut upload = Upload::new(body);
    let received = upload.receive(file, None, quota).await;
    upload.drain().await;
    let file = received?;
    let timeout = params.timeout_ms.map_or(TIMEOUT, Duration::from_millis).min(TIMEOUT_MAX);
    let Some(recovery) = awaited else {
        return replace_content(&app, (database, shard), file, timeout).await.map(Json);
    };
    let bytes = file.bytes();
    info!(database, shard, bytes, "restore started");
    let start = recover::start_from_upload(&app, recovery, file.number());
    let pending = tokio::time::timeout(timeout, start)
        .await
        .map_err(|_| shard_error_response(&app, &RequestError::OutcomeUnknown))??;
    let warnings = Vec::new();
    Ok(Json(RestoreResponse { shard, lsn: 1, bytes, recovered_from: None, pending, warnings }))
}

/// Replaces the content of a shard with a validated upload, and waits until that is usable.
pub(super) async fn replace_content(
    app: &App,
    (database, shard): (String, String),
    file: UploadFile,
    timeout: Duration,
) -> Result<RestoreResponse, Response> {
    let (bytes, number) = (file.bytes(), file.number());
    info!(database, shard, bytes, "restore started");
    let command = Command::Restore {
        database: database.clone(),
        shard: Some(shard.clone()),
        upload: number,
        timeout,
    };
    let stuck = app.handle.status().await.map(|status| status.stuck).unwrap_or_default();
    let recovered_from = StuckShard::find(&stuck, &database, &shard);
    let response = app.handle.command(command).await;
    drop(file);
    match response {
        Ok(CommandReply::Restored { log, at }) => {
            let lsn = at.index.0;
            info!(database, shard, lsn, "restore completed");
            if let Some(stuck) = &recovered_from {
                let (first, last) = (stuck.applied.next().0, at.index.previous().0);
                let reason = stuck.problem();
                warn!(database, shard, first, last, reason, "restore discarded unapplied entries");
            }
            let version =
                app.handle.configuration().map_or(ConfigVersion::ZERO, |config| config.version);
            let scope = BarrierScope::Entry { log, index: at.index };
            let pending = barrier::wait(app, version, scope).await;
            Ok(RestoreResponse { shard, lsn, bytes, recovered_from, pending, warnings: Vec::new() })
        }
        Ok(CommandReply::Failed(error)) => {
            warn!(database, shard, %error, "restore failed or its outcome is unknown");
            Err(command_error_response(app, &error))
        }
        _ => Err(shard_error_response(app, &RequestError::OutcomeUnknown)),
    }
}

/// The shard's current foreign key setting, or the default (on) if the shard does not answer: a
/// restore must also work when no copy can be read.
async fn enforces_foreign_keys(app: &App, database: &str, shard: &str) -> bool {
    let (sql, timeout) = ("PRAGMA foreign_keys", SETTING_TIMEOUT);
    let reply = app.read((database, shard), sql, Consistency::Linearizable, timeout).await;
    let Ok(Reply::Done { rows, .. }) = reply else {
        warn!(database, shard, "foreign key setting unavailable for restore; defaulting to on");
        return true;
    };
    rows.first().is_none_or(|result| result.rows != [[Value::Integer(0)]])
}
