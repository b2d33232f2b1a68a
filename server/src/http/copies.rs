//! `GET /db/{db}/copies`, `POST /db/{db}/sync`, `GET /db/{db}/backup`: how far each copy is, bringing
//! the node's own up to date, and a copy as a file.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use quorate_core::configuration::{Configuration, MAIN};
use quorate_core::engine::{Position, Statement, Transaction};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{Consistency, Reply as SqlReply, SqlKind};
use quorate_core::{Command, CommandError, Reply, Status, SyncStart};
use quorate_io::runtime::{NoSnapshot, Snapshot, Stopped};
use serde::{Deserialize, Serialize};

use super::admin::answer;
use super::body::GivenOrDefault;
use super::databases::in_no_cluster;
use super::sql::OfShard;
use super::{App, refuse};
use crate::copy_status::{CopyNews, news};

/// How long a backup waits to know what was acknowledged, and as long for the copy to hold it.
const CATCH_UP: Duration = Duration::from_secs(2);

/// The body of `/sync`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SyncBody {
    /// One shard only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shard: Option<String>,
    /// By a whole copy, even where the log would do.
    #[serde(default)]
    pub(crate) full: bool,
    /// With `full`: even if the copy is online and holds everything.
    #[serde(default)]
    pub(crate) force: bool,
}

/// How one copy comes to be up to date.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct SyncNews {
    /// The shard.
    pub(crate) shard: String,
    /// How.
    #[serde(flatten)]
    pub(crate) start: SyncStart,
}

pub(super) async fn list(
    State(app): State<App>,
    Path(database): Path<String>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(in_no_cluster)?;
    if !configuration.databases.contains_key(&database) {
        let message = format!("there is no database '{database}'; `quorate db list` lists them");
        return Err(refuse(StatusCode::NOT_FOUND, &message));
    }
    let mut all = news(configuration, &status.copies, &status.unreachable);
    all.retain(|copy| copy.database == database);
    add_own(&mut all, configuration, &status);
    Ok(Json(all).into_response())
}

/// What only the node itself knows of its copies.
fn add_own(all: &mut [CopyNews], configuration: &Configuration, status: &Status) {
    let me = configuration.name_of(status.node);
    for copy in all.iter_mut().filter(|copy| copy.server == me) {
        let database = configuration.databases.get(&copy.database);
        let shard = database.and_then(|database| database.shards.get(&copy.shard));
        if let Some(own) = shard.and_then(|shard| status.own_copies.get(&shard.log)) {
            copy.generation = own.generation;
            copy.order.clone_from(&own.order);
        }
    }
}

pub(super) async fn sync(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(of): Query<OfShard>,
    GivenOrDefault(SyncBody { shard, full, force }): GivenOrDefault<SyncBody>,
) -> Response {
    let shard = of.shard.or(shard);
    let command = Command::Sync { database, shard, full, force };
    let reply = app.handle.command(command).await;
    match reply.unwrap_or(Reply::Failed(CommandError::OutcomeUnknown)) {
        Reply::Syncing { shards } => {
            let news = shards.into_iter().map(|(shard, start)| SyncNews { shard, start });
            Json(news.collect::<Vec<_>>()).into_response()
        }
        Reply::Failed(error @ CommandError::Refused(_)) => {
            refuse(StatusCode::NOT_FOUND, &error.to_string())
        }
        Reply::Failed(error) => refuse(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
        reply @ (Reply::Done { .. } | Reply::Measured { .. } | Reply::Barrier { .. }) => {
            Json(answer(reply)).into_response()
        }
    }
}

/// What the node gives of its copy of a shard, or how it is refused.
pub(super) fn of_copy<T>(
    given: Result<Result<T, NoSnapshot>, Stopped>,
) -> Result<T, (StatusCode, String)> {
    match given {
        Ok(Ok(given)) => Ok(given),
        Ok(Err(error @ NoSnapshot::Unknown { .. })) => {
            Err((StatusCode::NOT_FOUND, error.to_string()))
        }
        Ok(Err(error)) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
        Err(stopped) => Err((StatusCode::SERVICE_UNAVAILABLE, stopped.to_string())),
    }
}

/// The node's own copy of a shard as a file, as it was at one position, which a header names.
pub(super) async fn backup(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(of): Query<OfShard>,
) -> Response {
    let shard = of.shard.unwrap_or_else(|| MAIN.to_owned());
    let not_given = |code, problem: &str| {
        refuse(code, &format!("{problem}{}", holders(&app, &database, &shard)))
    };
    let newest = catch_up(&app, &database, &shard).await;
    let snapshot = match of_copy(app.handle.snapshot(&database, &shard).await) {
        Ok(snapshot) => snapshot,
        Err((code, problem)) => return not_given(code, &problem),
    };
    let (lsn, bytes) = (snapshot.position().index.0, snapshot.bytes());
    let may_lack_writes = newest.is_none_or(|newest| lsn < newest.index.0);
    if lsn == 0 && may_lack_writes {
        // As a server has it that has lost its disk. It must not take the place of a good backup.
        let problem =
            "this node's copy of it holds nothing, and nobody can tell whether that is all";
        return not_given(StatusCode::SERVICE_UNAVAILABLE, problem);
    }
    let headers = [
        (header::CONTENT_TYPE, "application/vnd.sqlite3".to_owned()),
        (header::CONTENT_LENGTH, bytes.to_string()),
        (HeaderName::from_static("x-quorate-lsn"), lsn.to_string()),
        (HeaderName::from_static("x-quorate-may-lack-writes"), may_lack_writes.to_string()),
    ];
    (headers, parts(snapshot)).into_response()
}

/// Which servers have a copy of a shard with content, for the end of a message.
fn holders(app: &App, database: &str, shard: &str) -> String {
    let document = app.handle.configuration();
    let Some(shard) = document.as_ref().and_then(|document| document.shard(database, shard)) else {
        return String::new();
    };
    let names: Vec<_> = shard.holders().map(|node| shard.document.name_of(node)).collect();
    if names.is_empty() { String::new() } else { format!(" (a copy is on {})", names.join(", ")) }
}

/// Waits until the node's own copy holds all that was acknowledged before, through whatever node. Where
/// nobody can tell, or it takes too long, the copy is backed up as it is, for that may be all there is;
/// the answer names its last entry. Returns the latest acknowledged position, if known.
async fn catch_up(app: &App, database: &str, shard: &str) -> Option<Position> {
    let read = |consistency| SqlRequest {
        database: database.to_owned(),
        shard: Some(shard.to_owned()),
        transaction: Transaction { statements: vec![Statement::new("SELECT 1")] },
        kind: SqlKind::Read(consistency),
        timeout: CATCH_UP,
    };
    let at = async |consistency| match app.handle.sql(read(consistency)).await.ok()?.reply {
        SqlReply::Done { at, .. } => Some(at),
        _ => None,
    };
    let newest = at(Consistency::Linearizable).await?;
    // Another server may answer this read, so the caller checks the position of the snapshot.
    at(Consistency::AtLeast(newest)).await;
    Some(newest)
}

/// The file, part by part.
fn parts(snapshot: Snapshot) -> Body {
    Body::from_stream(stream::unfold(snapshot, |mut snapshot| async move {
        let part = snapshot.next().await?;
        Some((part.map_err(std::io::Error::other), snapshot))
    }))
}
