//! Routes that list, create, configure and drop databases: `GET /db`, `GET /db/{db}`, `POST
//! /admin/db` and `POST /admin/db/preview`.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_core::configuration::{
    ConfigCommand, Configuration, DatabaseRules, MAIN, Rejection, ShardRef, UserRole,
};
use quorate_core::node::{Cause, Condition};
use quorate_core::wire::BarrierScope;
use quorate_core::{Command, DatabaseId, LogId, NodeId, Status};
use quorate_io::config::DatabaseConfig;
use serde_json::json;
use tracing::warn;

use super::{barrier, keys, preview};
use crate::api::admin::ChangeResponse;
use crate::api::copy_status::copy_status;
use crate::api::databases::{DatabaseRequest, DatabaseView, Preview, ShardView};
use crate::api::db_config_json::DbConfigJson;
use crate::auth::{AuthRejection, Need, Principal};
use crate::http::body::JsonBody;
use crate::http::{App, error_response, unavailable};
use crate::random::random_bytes;

pub(crate) async fn list(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    let mut views = views(&app, configuration, &status);
    let visible = principal.visibility(Some(configuration));
    views.retain(|view| visible.includes(&view.name));
    Ok(Json(views).into_response())
}

pub(crate) async fn show(
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    let view = views(&app, configuration, &status).into_iter().find(|view| view.name == name);
    let (Some(mut view), Some(existing)) = (view, configuration.databases.get(&name)) else {
        return Err(not_found(&name));
    };
    view.config = Some(DbConfigJson::of(&DatabaseRules::of(existing), configuration.version.0));
    Ok(Json(view).into_response())
}

pub(crate) fn not_in_cluster() -> Response {
    unavailable("this node has not joined a cluster yet")
}

pub(super) fn not_found(name: &str) -> Response {
    error_response(StatusCode::NOT_FOUND, &unknown_database(name).to_string())
}

fn unknown_database(name: &str) -> Rejection {
    Rejection::UnknownDatabase { name: name.chars().take(80).collect() }
}

fn views(app: &App, configuration: &Configuration, status: &Status) -> Vec<DatabaseView> {
    let layout = app.handle.layout();
    let view = |name: &str, id: DatabaseId, awaited_from| DatabaseView {
        name: name.to_owned(),
        id: id.to_string(),
        shards: BTreeMap::new(),
        awaited_from,
        config: None,
    };
    let mut views: BTreeMap<&str, DatabaseView> = BTreeMap::new();
    for shard in configuration.shards() {
        let name = shard.database_name;
        let view = views.entry(name).or_insert_with(|| view(name, shard.database.id, None));
        let elected = layout.owners.get(&shard.shard.log).map(|(node, _)| *node);
        view.shards.insert(shard.name.to_owned(), shard_view(shard, elected, status));
    }
    // Pending imports reserve their names, so they cannot collide with existing databases.
    for reservation in configuration.reservations.values() {
        for database in &reservation.databases {
            let importer = Some(reservation.name.clone());
            views.insert(&database.name, view(&database.name, database.id, importer));
        }
    }
    views.into_values().collect()
}

fn shard_view(shard: ShardRef<'_>, elected: Option<NodeId>, status: &Status) -> ShardView {
    let (name, unreachable) = (|node| shard.config.name_of(node), &status.unreachable);
    let copies = shard.shard.copies.iter();
    let copies =
        copies.map(|(node, status)| (name(*node), copy_status(*status, *node, unreachable)));
    // The configuration does not know that a server has yielded its shards for lack of space.
    let has_yielded = |node: NodeId| {
        let is_about_node = |condition: &Condition| {
            matches!(condition.cause, Cause::DiskLow { .. } | Cause::DiskFull { .. })
                && condition.subject.server() == Some(&name(node))
        };
        shard.shard.owner.is_none() && status.conditions.iter().any(is_about_node)
    };
    let owner = shard.preferred_owner();
    let owner =
        owner.map(|preferred| elected.filter(|_| has_yielded(preferred)).unwrap_or(preferred));
    let caretaker = shard.preferred_leader().filter(|_| owner.is_none());
    ShardView {
        owner: owner.map(name),
        static_owner: shard.shard.owner.clone(),
        caretaker: caretaker.map(name),
        copies: copies.collect(),
        awaited: shard.missing_servers().map(str::to_owned).collect(),
    }
}

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<DatabaseRequest>,
) -> Response {
    commit(&app, &principal, request).await.map(Json).into_response()
}

/// Whether `request` is within the rights of an admin of some databases. Placement, quorums and limits
/// stay with the cluster's admin.
fn is_tenant_request(app: &App, principal: &Principal, request: &DatabaseRequest) -> bool {
    let administers =
        |name: &String| app.check(principal, Need::Database(name, UserRole::Admin)).is_ok();
    match request {
        DatabaseRequest::Create { name, config: None, like, placement } => {
            administers(name) && like.iter().all(administers) && placement.is_empty()
        }
        DatabaseRequest::Configure { name, config: Some(config), drop, .. }
            if administers(name) =>
        {
            let configuration = app.handle.configuration();
            let current = configuration.as_ref().and_then(|it| it.databases.get(name));
            let Some((current, mut new)) = current.zip(rules(config).ok()) else { return false };
            new.settings.change_feed.clone_from(&current.settings.change_feed);
            new.settings.concurrent_transactions = current.settings.concurrent_transactions;
            drop.is_empty() && new == DatabaseRules::of(current)
        }
        DatabaseRequest::Drop { name } => administers(name),
        _ => false,
    }
}

fn authorize(
    app: &App,
    principal: &Principal,
    request: &DatabaseRequest,
) -> Result<(), AuthRejection> {
    match is_tenant_request(app, principal, request) {
        true => Ok(()),
        false => app.authorize(principal, Need::Admin, || "a change of a database".to_owned()),
    }
}

/// Commits a change and waits for it to take effect.
pub(super) async fn commit(
    app: &App,
    principal: &Principal,
    request: DatabaseRequest,
) -> Result<ChangeResponse, Response> {
    authorize(app, principal, &request).map_err(IntoResponse::into_response)?;
    app.auth.audit.action(principal, "database change requested", json!(request));
    let Some(configuration) = app.handle.configuration() else {
        return Err(not_in_cluster());
    };
    let command = match command(app, &configuration, &request) {
        Ok(command) => command,
        Err(RequestError::Refused(problem)) => return Ok(refused(&[problem])),
        Err(RequestError::Invalid(code, problem)) => return Err(error_response(code, &problem)),
    };
    if let DatabaseRequest::Configure { shown, .. } = &request {
        // Report all problems at once; applying the command would stop at the first.
        let problems = preview::problems(&configuration, &command);
        if !problems.is_empty() {
            return Ok(refused(&problems));
        }
        let planned = preview::moves(&configuration, &command);
        if shown.as_ref().is_some_and(|shown| *shown != planned) {
            return Ok(refused(&[
                "the cluster has changed since the preview, so the request would now have a \
                 different effect; no changes were made. Preview it again"
                    .to_owned(),
            ]));
        }
    }
    // Old tokens must not open a later database of this name. If the drop then fails, they stay
    // revoked.
    if let DatabaseRequest::Drop { name } = &request
        && configuration.databases.contains_key(name)
        && configuration.signed_tokens.keys().next().is_some()
    {
        match keys::commit(app, keys::revocation(name)).await {
            ChangeResponse::Done { .. } => {}
            failure => return Ok(failure),
        }
    }
    // A client that has previewed the change has seen them.
    let is_previewed = matches!(request, DatabaseRequest::Configure { shown: Some(_), .. });
    let mut notes = preview::notes(&configuration, &request);
    notes.extend(preview::zone_risk(&configuration, &command));
    let scope = match request {
        DatabaseRequest::Create { name, .. }
        | DatabaseRequest::Configure { name, .. }
        | DatabaseRequest::SetOwner { name, .. }
        | DatabaseRequest::SetOffline { name, .. } => BarrierScope::Database(name),
        DatabaseRequest::Drop { .. } => BarrierScope::Configuration,
    };
    let response = barrier::commit(app, Command::Change(command), scope.clone()).await;
    if let (ChangeResponse::Done { .. }, BarrierScope::Database(database)) = (&response, scope) {
        notes.iter().for_each(|note| warn!(database, note, "database configuration has a warning"));
    }
    Ok(response.with_warnings(notes.into_iter().filter(|_| !is_previewed)))
}

pub(crate) async fn preview(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<DatabaseRequest>,
) -> Response {
    if let Err(rejection) = authorize(&app, &principal, &request) {
        return rejection.into_response();
    }
    let Some(configuration) = app.handle.layout().configuration else { return not_in_cluster() };
    match command(&app, &configuration, &request) {
        Ok(command) => {
            Json(preview::preview(&app, &configuration, &request, &command).await).into_response()
        }
        Err(RequestError::Refused(problem)) => {
            Json(Preview::Refused { errors: vec![problem] }).into_response()
        }
        Err(RequestError::Invalid(code, problem)) => error_response(code, &problem),
    }
}

fn refused(problems: &[String]) -> ChangeResponse {
    ChangeResponse::Refused { error: problems.join("\n") }
}

/// The reason a request was rejected before it was proposed.
enum RequestError {
    /// The cluster would reject it.
    Refused(String),
    /// The request is invalid, or this node cannot process it.
    Invalid(StatusCode, String),
}

/// Builds the configuration command for `request`.
fn command(
    app: &App,
    configuration: &Configuration,
    request: &DatabaseRequest,
) -> Result<ConfigCommand, RequestError> {
    let id = |name: &str| match configuration.databases.get(name) {
        Some(existing) => Ok(existing.id),
        None => Err(RequestError::Refused(unknown_database(name).to_string())),
    };
    let invalid = |problem| RequestError::Invalid(StatusCode::BAD_REQUEST, problem);
    let parse = |text: &Option<String>| text.as_deref().map(rules).transpose().map_err(invalid);
    Ok(match request.clone() {
        DatabaseRequest::Create { name, config, like, placement } => {
            like.as_deref().map(id).transpose()?;
            let model = like.map(|name| DatabaseRules::of(&configuration.databases[&name]));
            let mut rules =
                Box::new(parse(&config)?.or(model).unwrap_or_else(|| app.rules.clone()));
            placement.apply_to(&mut rules.settings.copies, &mut rules.settings.zone);
            let random = random_bytes().map_err(|error| {
                RequestError::Invalid(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
            });
            let id = DatabaseId(u128::from_le_bytes(random?));
            ConfigCommand::CreateDatabase { name, id, rules }
        }
        DatabaseRequest::Configure { name, config, drop, .. } => {
            let id = id(&name)?;
            let current_rules = || {
                let mut rules = DatabaseRules::of(&configuration.databases[&name]);
                rules.shards.retain(|shard, _| !drop.contains(shard));
                rules
            };
            let rules = Box::new(parse(&config)?.unwrap_or_else(current_rules));
            ConfigCommand::Configure { name, id, rules, drop }
        }
        DatabaseRequest::SetOwner { name, shard, owner } => {
            let (id, shard) = (id(&name)?, shard.unwrap_or_else(|| MAIN.to_owned()));
            ConfigCommand::SetOwner { name, id, shard, owner }
        }
        DatabaseRequest::SetOffline { name, shard, server, offline } => {
            let (_, shard) = (id(&name)?, shard.unwrap_or_else(|| MAIN.to_owned()));
            let copy = find_copy(configuration, (&name, &shard), &server);
            let (log, node) =
                copy.map_err(|rejection| RequestError::Refused(rejection.to_string()))?;
            ConfigCommand::SetOffline { log, node, offline }
        }
        DatabaseRequest::Drop { name } => ConfigCommand::DropDatabase { name },
    })
}

/// Resolves the copy named by a `SetOffline` request.
fn find_copy(
    configuration: &Configuration,
    (database, name): (&str, &str),
    server: &str,
) -> Result<(LogId, NodeId), Rejection> {
    let named = configuration.by_name(server).map(|(node, _)| node);
    let node = named.or_else(|| NodeId::parse(server));
    let node = node.filter(|node| configuration.servers.contains_key(node));
    let node = node.ok_or_else(|| Rejection::UnknownServer { server: server.to_owned() })?;
    let shard_ref = configuration.shard(database, name);
    let (database, shard) = (database.to_owned(), name.to_owned());
    let Some(existing) = shard_ref else {
        return Err(Rejection::UnknownShard { database, shard });
    };
    let server = configuration.name_of(node);
    if !existing.shard.copies.contains_key(&node) {
        return Err(Rejection::NoCopy { server, database, shard });
    }
    Ok((existing.shard.log, node))
}

/// Parses a configuration. [`preview::notes`] reports its warnings.
fn rules(text: &str) -> Result<DatabaseRules, String> {
    let parsed = DatabaseConfig::parse("the configuration", text.as_bytes());
    let (config, _notes) = parsed.map_err(|error| error.to_string())?;
    Ok(config.rules())
}
