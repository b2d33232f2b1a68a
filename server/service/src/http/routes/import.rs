//! `POST /db/{db}/import`: creates a database from uploaded SQLite files. `POST /db/{db}/clone` does so
//! from snapshots of another database.
//!
//! The database is [loading](quorate_node::configuration::Loads) until all files are in effect. They
//! come in one request, so that the node notices a client that has died.

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::configuration::{ConfigCommand, DatabaseRules, MAIN, Rejection};
use quorate_node::wire::BarrierScope;
use quorate_node::{Command, DatabaseId};
use serde::Deserialize;

use super::copies::snapshot_result;
use super::upload::{Upload, quota_of};
use super::{backup, barrier, databases, preview, restore};
use crate::api::databases::{CloneRequest, CreateRequest, ImportRequest};
use crate::api::maintenance::RestoreResponse;
use crate::auth::Principal;
use crate::http::{App, DATABASE_BODY_BYTES_MAX};
use crate::web::body::{Empty, JsonBody};
use crate::web::{ApiError, unavailable};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportParams {
    /// As in [`CreateRequest`], if the body is just the file of the main shard.
    settings: Option<String>,
    /// The length of the [`ImportRequest`] with which the body begins otherwise.
    request_bytes: Option<u64>,
}

/// Shards with the sizes of their files. A file without a size ends with the body.
type Files = Vec<(String, Option<u64>)>;

/// The origin of the files.
enum Source<'a> {
    Upload(Files, &'a mut Upload),
    Database(&'a CloneRequest),
}

pub(crate) async fn clone(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: Query<Empty>,
    JsonBody(clone): JsonBody<CloneRequest>,
) -> Result<(StatusCode, Json<RestoreResponse>), Response> {
    let task = tokio::spawn(async move {
        let (settings, like) = (clone.settings.clone(), Some(clone.from.clone()));
        let request = CreateRequest { settings, like, dry_run: false };
        create(&app, &principal, (&name, &request), Source::Database(&clone)).await
    });
    Ok((StatusCode::CREATED, Json(task.await.map_err(unavailable)??)))
}

pub(crate) async fn import(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    Query(params): Query<ImportParams>,
    body: Body,
) -> Result<(StatusCode, Json<RestoreResponse>), Response> {
    // A handler is cancelled when its client disconnects, but a task is not.
    let task = tokio::spawn(async move {
        let mut upload = Upload::new(body);
        let (request, files) = read_request(params, &mut upload).await?;
        let imported =
            create(&app, &principal, (&name, &request), Source::Upload(files, &mut upload)).await;
        if upload.has_begun() {
            upload.drain().await;
        }
        imported
    });
    Ok((StatusCode::CREATED, Json(task.await.map_err(unavailable)??)))
}

async fn read_request(
    ImportParams { settings, request_bytes }: ImportParams,
    upload: &mut Upload,
) -> Result<(CreateRequest, Files), Response> {
    let invalid = |error| ApiError::invalid(format!("settings: {error}"));
    let Some(bytes) = request_bytes else {
        let settings =
            serde_json::from_str(settings.as_deref().unwrap_or("{}")).map_err(invalid)?;
        let request = CreateRequest { settings, ..CreateRequest::default() };
        return Ok((request, vec![(MAIN.to_owned(), None)]));
    };
    if settings.is_some() || bytes > DATABASE_BODY_BYTES_MAX as u64 {
        let problem =
            format!("request_bytes excludes settings, and is at most {DATABASE_BODY_BYTES_MAX}");
        return Err(ApiError::invalid(problem).into());
    }
    let ImportRequest { settings, like, files } =
        serde_json::from_slice(&upload.read(bytes).await?).map_err(invalid)?;
    let files = files.into_iter().map(|(shard, bytes)| (shard, Some(bytes)));
    Ok((CreateRequest { settings, like, dry_run: false }, files.collect()))
}

async fn create(
    app: &App,
    principal: &Principal,
    (name, request): (&str, &CreateRequest),
    source: Source<'_>,
) -> Result<RestoreResponse, Response> {
    let (config, id, rules) = databases::prepare_creation(app, principal, name, request)?;
    if let Source::Database(CloneRequest { from, .. }) = &source
        && let Some(shard) =
            shards_of(app, from)?.iter().find(|it| *it != MAIN && !rules.shards.contains_key(*it))
    {
        let problem = format!("the settings of a clone must include the shard {shard} of {from}");
        return Err(ApiError::invalid(problem).into());
    }
    let creation =
        ConfigCommand::CreateDatabase { name: name.to_owned(), id, rules: rules.clone() };
    let warnings = preview::warnings(&config, &creation);
    let loaded = load(app, principal, (name, id, rules), source).await;
    // An error means that the node has stopped, which ends the load too.
    let _ = app.handle.command(Command::EndLoad { id }).await;
    // The node would drop the database by itself, but the client may try again at once.
    if loaded.is_err() && app.handle.configuration().is_some_and(|it| it.loads.contains(name)) {
        let _ =
            barrier::submit(app, ConfigCommand::AbandonLoad { name: name.to_owned(), id }).await;
    }
    let mut response = loaded?;
    response.warnings.extend(warnings);
    Ok(response)
}

/// The response describes the main shard, and has the size of all files.
async fn load(
    app: &App,
    principal: &Principal,
    (name, id, rules): (&str, DatabaseId, Box<DatabaseRules>),
    source: Source<'_>,
) -> Result<RestoreResponse, Response> {
    let scope = BarrierScope::Database(name.to_owned());
    barrier::commit(app, Command::BeginLoad { name: name.to_owned(), id, rules }, scope).await?;
    let new_file = async |shard: &str| {
        let file = snapshot_result(app.handle.upload(name, shard).await)?;
        // The file belongs to a log, so this rules out a restore into a successor of the database.
        check_exists(app, name, id).map(|()| file)
    };
    // The client must not have to wait between two files.
    let (mut received, mut warnings) = (Vec::new(), Vec::new());
    match source {
        Source::Upload(files, upload) => {
            for (shard, bytes) in files {
                let file =
                    upload.receive(new_file(&shard).await?, bytes, quota_of(app, name)).await?;
                received.push((shard, file));
            }
            upload.check_end().await?;
        }
        Source::Database(CloneRequest { from, allow_stale, .. }) => {
            for shard in shards_of(app, from)? {
                let file = new_file(&shard).await?.for_clone();
                let (snapshot, may_lack_writes) =
                    backup::find(app, principal, (from, &shard), *allow_stale).await?;
                if may_lack_writes {
                    warnings.push(format!(
                        "{name}/{shard} may lack the newest writes of {from}/{shard}"
                    ));
                }
                let file = Upload::new(snapshot.body)
                    .receive(file, Some(snapshot.bytes), quota_of(app, name))
                    .await?;
                received.push((shard, file));
            }
        }
    }
    let (mut lsn, mut bytes) = (0, 0);
    for (shard, file) in received {
        check_exists(app, name, id)?;
        let restored =
            restore::replace_content(app, (name.to_owned(), shard), file, restore::TIMEOUT).await?;
        bytes += restored.bytes;
        if restored.shard == MAIN {
            lsn = restored.lsn;
        }
    }
    let finish = Command::Change(ConfigCommand::FinishLoad { name: name.to_owned(), id });
    let pending = barrier::commit(app, finish, BarrierScope::Configuration).await?.pending;
    Ok(RestoreResponse {
        shard: MAIN.to_owned(),
        lsn,
        bytes,
        recovered_from: None,
        pending,
        warnings,
    })
}

fn shards_of(app: &App, name: &str) -> Result<Vec<String>, Response> {
    let config = app.handle.configuration().ok_or_else(databases::not_in_cluster)?;
    let database = config.databases.get(name).ok_or_else(|| databases::not_found(name))?;
    Ok(database.shards.keys().cloned().collect())
}

fn check_exists(app: &App, name: &str, id: DatabaseId) -> Result<(), ApiError> {
    match app.handle.configuration().and_then(|config| Some(config.databases.get(name)?.id)) {
        Some(current) if current == id => Ok(()),
        _ => Err(Rejection::LoadAbandoned { name: name.to_owned() }.into()),
    }
}
