//! `POST /db/{db}/restore`: replaces a shard's contents with the uploaded SQLite database.

use std::fmt::Display;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use quorate_core::configuration::MAIN;
use quorate_core::engine::Fault;
use quorate_core::node::StuckShard;
use quorate_core::sql::{Consistency, Reply, RequestError, Value};
use quorate_core::wire::BarrierScope;
use quorate_core::{Command, CommandReply, ConfigVersion};
use quorate_io::snapshot::UploadFile;
use quorate_io::sqlite::AdoptError;
use serde::Deserialize;
use tracing::{info, warn};

use super::copies::snapshot_result;
use super::sql::{command_error_response, shard_error_response};
use super::{barrier, recover};
use crate::api::maintenance::RestoreResponse;
use crate::http::{App, error_response};

/// Default and maximum timeout, counted from the end of the upload.
const TIMEOUT: Duration = Duration::from_secs(3600);
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);
/// The upload is written to disk in chunks of this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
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
    body: Body,
) -> Response {
    restore_with_warnings(app, database, params, body, Vec::new()).await
}

/// Like [`restore`], and includes `warnings` in a successful response.
pub(super) async fn restore_with_warnings(
    app: App,
    database: String,
    params: RestoreParams,
    body: Body,
    warnings: Vec<String>,
) -> Response {
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let awaited = recover::awaited(&app, &database, &shard);
    if params.only_if_awaited && awaited.is_none() {
        return rejected(StatusCode::CONFLICT, "the shard is not waiting for a file");
    }
    let file = match snapshot_result(app.handle.upload(&database, &shard).await) {
        Ok(file) => file,
        Err(error) => return error.into(),
    };
    let file = file.with_foreign_keys(
        awaited.is_some() || enforces_foreign_keys(&app, &database, &shard).await,
    );
    let file = match receive_upload(file, body).await {
        Ok(file) => file,
        Err(refusal) => return refusal,
    };
    let (bytes, number) = (file.bytes(), file.number());
    info!(database, shard, bytes, "restore started");
    let timeout = params.timeout_ms.map_or(TIMEOUT, Duration::from_millis).min(TIMEOUT_MAX);
    if let Some(recovery) = awaited {
        let start = recover::start_from_upload(&app, recovery, number);
        let pending = match tokio::time::timeout(timeout, start).await {
            Ok(Ok(pending)) => pending,
            Ok(Err(refusal)) => return refusal,
            Err(_) => return shard_error_response(&app, &RequestError::OutcomeUnknown),
        };
        let response =
            RestoreResponse { shard, lsn: 1, bytes, recovered_from: None, pending, warnings };
        return Json(response).into_response();
    }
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
            let pending = barrier::wait(&app, version, scope).await;
            Json(RestoreResponse { shard, lsn, bytes, recovered_from, pending, warnings })
                .into_response()
        }
        Ok(CommandReply::Failed(error)) => {
            warn!(database, shard, %error, "restore failed or its outcome is unknown");
            command_error_response(&app, &error)
        }
        _ => shard_error_response(&app, &RequestError::OutcomeUnknown),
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

/// Writes the body to `file` and validates it. If the disk is full, the rest of the body is still
/// read, so that the client receives the error.
async fn receive_upload(mut file: UploadFile, body: Body) -> Result<UploadFile, Response> {
    let mut parts = body.into_data_stream();
    let (mut buffered, mut write_fault): (Vec<Bytes>, Option<Fault>) = (Vec::new(), None);
    let mut length = 0;
    loop {
        let incomplete =
            |error| rejected(StatusCode::BAD_REQUEST, format!("incomplete upload: {error}"));
        let part = parts.next().await.transpose().map_err(incomplete)?;
        let at_end = part.is_none();
        if let Some(part) = part
            && write_fault.is_none()
        {
            length += part.len();
            buffered.push(part);
        }
        if length >= CHUNK_BYTES || at_end {
            length = 0;
            let chunk = std::mem::take(&mut buffered);
            let write = move || (chunk.iter().try_for_each(|part| file.write(part)), file);
            let (written, returned) = run_blocking(write).await?;
            (file, write_fault) = (returned, write_fault.or(written.err()));
        }
        if at_end {
            break;
        }
    }
    if let Some(fault) = write_fault {
        let reason = format!("cannot store the upload: {fault}");
        return Err(rejected(StatusCode::INSUFFICIENT_STORAGE, reason));
    }
    let (checked, file) = run_blocking(move || (file.check(), file)).await?;
    checked.map(|()| file).map_err(|error| match error {
        AdoptError::Failed(_) => rejected(StatusCode::INSUFFICIENT_STORAGE, error),
        _ => rejected(StatusCode::UNPROCESSABLE_ENTITY, error),
    })
}

/// Runs disk I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Response> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| rejected(StatusCode::INTERNAL_SERVER_ERROR, error))
}

fn rejected(code: StatusCode, reason: impl Display) -> Response {
    error_response(code, &format!("restore failed and nothing was changed: {reason}"))
}
