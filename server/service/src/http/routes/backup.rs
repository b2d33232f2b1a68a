//! `GET /db/{db}/backup`: a shard as an SQLite file.
//!
//! The file includes every write that was acknowledged before the request, or the request fails. A
//! linearizable read gives the position of the last such write, and any copy that has reached that
//! position will do. Only `allow_stale` lifts the rule.

use std::pin::pin;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use quorate_node::Index;
use quorate_node::configuration::{MAIN, ShardQueries as _, ShardRef};
use quorate_node::sql::{Consistency, Position, Reply};
use quorate_runtime::{Snapshot, SnapshotError};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::databases::not_in_cluster;
use super::remote_copy::RemoteCopy;
use crate::auth::Principal;
use crate::http::{App, access_unconfirmed};
use crate::web::{ApiError, unavailable};

/// How long the owner may take to confirm the last write, and then a copy to become available.
const PATIENCE: Duration = Duration::from_secs(20);
/// The time limit of a step that the backup can do without.
const BRIEF_WAIT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct BackupParams {
    shard: Option<String>,
    /// Take this node's copy, whatever it lacks. It may be the only one left.
    allow_stale: bool,
}

/// A snapshot that is ready to be sent.
pub(super) struct File {
    index: Index,
    pub(super) bytes: u64,
    pub(super) body: Body,
}

pub(crate) async fn download(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(BackupParams { shard, allow_stale }): Query<BackupParams>,
) -> Result<Response, Response> {
    let shard = shard.as_deref().unwrap_or(MAIN);
    let (File { index, bytes, body }, may_lack_writes) =
        find(&app, &principal, (&database, shard), allow_stale).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/vnd.sqlite3".to_owned()),
        (header::CONTENT_LENGTH, bytes.to_string()),
        (HeaderName::from_static("x-quorate-lsn"), index.0.to_string()),
        (HeaderName::from_static("x-quorate-may-lack-writes"), may_lack_writes.to_string()),
    ];
    Ok((headers, body).into_response())
}

/// Opens a snapshot of a shard. Also returns whether it may lack acknowledged writes.
pub(super) async fn find(
    app: &App,
    principal: &Principal,
    (database, name): (&str, &str),
    allow_stale: bool,
) -> Result<(File, bool), Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let Some(shard) = config.shard(database, name) else {
        let error =
            SnapshotError::UnknownShard { database: database.to_owned(), shard: name.to_owned() };
        return Err(ApiError::new(StatusCode::NOT_FOUND, error).of_kind("unknown-shard").into());
    };
    let found = match allow_stale {
        true => any_file(app, shard).await,
        false => current_file(app, shard).await.map(|file| (file, false)).map_err(|problem| {
            format!(
                "no copy is known to have every acknowledged write: {problem}. See `quorate \
                 status` and try again, or accept a copy that may lack writes with --allow-stale \
                 (`allow_stale=true` in the HTTP API)"
            )
        }),
    };
    let (file, may_lack_writes) = found.map_err(unavailable)?;
    if may_lack_writes && !shard.has_stale_reads() && app.may_have_missed_revocation(principal) {
        return Err(access_unconfirmed());
    }
    // Positions in different logs cannot be compared.
    if app.handle.configuration().is_none_or(|now| now.shard_of(shard.shard.log).is_none()) {
        return Err(unavailable("the shard has just been dropped or recovered; try again"));
    }
    Ok((file, may_lack_writes))
}

/// A copy with every acknowledged write.
async fn current_file(app: &App, shard: ShardRef<'_>) -> Result<File, String> {
    let newest = catch_up(app, shard, PATIENCE).await?;
    let deadline = Instant::now() + PATIENCE;
    loop {
        match open(app, shard, newest).await {
            // The donors may be busy with other transfers, and the local copy is catching up.
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// The local copy if there is one, and whether it may lack acknowledged writes.
async fn any_file(app: &App, shard: ShardRef<'_>) -> Result<(File, bool), String> {
    let newest = catch_up(app, shard, BRIEF_WAIT).await;
    let file = open(app, shard, Index::ZERO).await?;
    let is_current = newest.is_ok_and(|newest| file.index >= newest);
    if file.index == Index::ZERO && !is_current {
        // This is the state of a server that has lost its disk. An empty file must not replace a
        // good backup.
        return Err("this node's copy is empty, and is not known to be up to date; back up on \
                    a server that `quorate status --db` lists with a copy"
            .to_owned());
    }
    Ok((file, !is_current))
}

/// Returns the index of the last acknowledged write, after giving the local copy a moment to apply it.
async fn catch_up(app: &App, shard: ShardRef<'_>, timeout: Duration) -> Result<Index, String> {
    let newest = read_position(app, shard, Consistency::Linearizable, timeout).await?;
    // Another server answers this read if the local copy is slow, so its success proves nothing.
    let _ = read_position(app, shard, Consistency::AtLeast(newest), BRIEF_WAIT).await;
    Ok(newest.index)
}

async fn read_position(
    app: &App,
    shard: ShardRef<'_>,
    consistency: Consistency,
    timeout: Duration,
) -> Result<Position, String> {
    match app.read((shard.database_name, shard.name), "SELECT 1", consistency, timeout).await {
        Ok(Reply::Done { at, .. }) => Ok(at),
        Ok(Reply::Failed(error)) => Err(error.to_string()),
        Ok(_) => Err("the reply does not fit the request".to_owned()),
        Err(stopped) => Err(stopped.to_string()),
    }
}

/// Opens a copy that includes entry `at_least`: the local one, or else another server's.
async fn open(app: &App, shard: ShardRef<'_>, at_least: Index) -> Result<File, String> {
    let remote = async || {
        let copy = RemoteCopy::open(app, shard, at_least).await?;
        Ok(File { index: copy.index, bytes: copy.shape.bytes, body: copy.into_body() })
    };
    let mut opening = pin!(app.handle.snapshot(shard.database_name, shard.name));
    let local = match tokio::time::timeout(BRIEF_WAIT, &mut opening).await {
        Ok(local) => local,
        // A copy may be behind because its disk hangs. Without a position, though, only this node's
        // copy is what the operator has asked for.
        Err(_)
            if at_least > Index::ZERO
                && let Ok(file) = remote().await =>
        {
            return Ok(file);
        }
        Err(_) => opening.await,
    };
    match local.map_err(|stopped| stopped.to_string())? {
        Ok(snapshot) if snapshot.position().index >= at_least => {
            let (index, bytes) = (snapshot.position().index, snapshot.bytes());
            return Ok(File { index, bytes, body: snapshot_body(snapshot) });
        }
        Ok(_) | Err(SnapshotError::NoLocalCopy) => {}
        Err(error) => return Err(error.to_string()),
    }
    remote().await
}

/// Streams the snapshot in chunks.
fn snapshot_body(snapshot: Snapshot) -> Body {
    Body::from_stream(stream::unfold(snapshot, |mut snapshot| async move {
        let part = snapshot.next().await?;
        Some((part.map_err(std::io::Error::other), snapshot))
    }))
}
