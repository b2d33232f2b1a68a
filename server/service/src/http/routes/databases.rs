//! `/db` and `/db/{db}`: lists, creates, configures and drops databases.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_node::configuration::{
    ConfigCommand, Configuration, DatabaseRules, HostState, MAIN, PlacementEntry, Rejection,
    ShardQueries as _, ShardRef, UserRole,
};
use quorate_node::wire::BarrierScope;
use quorate_node::{Command, DatabaseId, LogId, NodeId, Status};
use serde_json::{Value, json};
use tracing::warn;

use super::barrier::{self, Changed};
use super::sql::ShardParam;
use super::{hazards, keys, preview};
use crate::api::admin::Change;
use crate::api::confirmation::Hazard;
use crate::api::copy_status::copy_status;
use crate::api::databases::{
    ConfigureRequest, CopyRequest, CreateRequest, DatabaseView, OwnerRequest, ShardView,
};
use crate::api::settings::SettingsJson;
use crate::auth::{AuthRejection, Need, Principal};
use crate::http::App;
use crate::http::confirmed::Confirmed;
use crate::random::random_bytes;
use crate::web::body::{Empty, JsonBody, JsonBodyOrDefault, NoBody};
use crate::web::{ApiError, unavailable};

/// What an admin of some databases may set. Placement, quorums and limits stay with the cluster's
/// admin.
const TENANT_SETTINGS: [&str; 2] = ["changeFeed", "concurrentTransactions"];

pub(crate) async fn list(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    let mut views = views(&principal, configuration, &status);
    let visible = principal.visibility(Some(configuration));
    views.retain(|view| visible.includes(&view.name));
    Ok(Json(views).into_response())
}

pub(crate) async fn show(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
) -> Result<Response, Response> {
    let status = app.status().await?;
    let configuration = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    let view = views(&principal, configuration, &status).into_iter().find(|view| view.name == name);
    let (Some(mut view), Some(existing)) = (view, configuration.databases.get(&name)) else {
        return Err(not_found(&name));
    };
    view.settings = Some(SettingsJson::of(&DatabaseRules::of(existing)));
    Ok(Json(view).into_response())
}

pub(crate) fn not_in_cluster() -> Response {
    unavailable("this node has not joined a cluster yet")
}

pub(super) fn not_found(name: &str) -> Response {
    ApiError::from(Rejection::UnknownDatabase { name: format!("{name:.80}") }).into()
}

fn views(
    principal: &Principal,
    configuration: &Configuration,
    status: &Status,
) -> Vec<DatabaseView> {
    let view = |name: &str, id: DatabaseId, awaited_from| DatabaseView {
        name: name.to_owned(),
        id: id.to_string(),
        shards: BTreeMap::new(),
        awaited_from,
        loading: configuration.loads.contains(name),
        role: principal.role_on(name, configuration),
        settings: None,
    };
    let mut views: BTreeMap<&str, DatabaseView> = BTreeMap::new();
    for shard in configuration.shards() {
        let name = shard.database_name;
        let view = views.entry(name).or_insert_with(|| view(name, shard.database.id, None));
        view.shards.insert(shard.name.to_owned(), shard_view(shard, status));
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

fn shard_view(shard: ShardRef<'_>, status: &Status) -> ShardView {
    let (name, unreachable) = (|node| shard.config.name_of(node), &status.unreachable);
    let copies = shard.shard.copies.iter();
    let copies =
        copies.map(|(node, status)| (name(*node), copy_status(*status, *node, unreachable)));
    let leader = status.owners.get(&shard.shard.log).copied().or(shard.preferred_leader());
    let owner = leader.filter(|node| shard.may_own(*node));
    let caretaker = if owner.is_none() { leader } else { None };
    ShardView {
        owner: owner.map(name),
        static_owner: shard.shard.owner.clone(),
        caretaker: caretaker.map(name),
        copies: copies.collect(),
        awaited: shard.missing_servers().map(str::to_owned).collect(),
    }
}

pub(crate) async fn create(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: Query<Empty>,
    JsonBodyOrDefault(request): JsonBodyOrDefault<CreateRequest>,
) -> Result<(StatusCode, Change), Response> {
    let status = if request.dry_run { StatusCode::OK } else { StatusCode::CREATED };
    let (config, id, rules) = prepare_creation(&app, &principal, &name, &request)?;
    let command = ConfigCommand::CreateDatabase { name: name.clone(), id, rules };
    Ok((status, apply(&app, &config, &name, command, request.dry_run).await?))
}

/// Authorizes the creation of a database, and returns the configuration with its id and rules.
pub(super) fn prepare_creation(
    app: &App,
    principal: &Principal,
    name: &str,
    request: &CreateRequest,
) -> Result<(Arc<Configuration>, DatabaseId, Box<DatabaseRules>), Response> {
    let is_basic = request.settings.iter().all(|(key, _)| TENANT_SETTINGS.contains(&key));
    for name in request.like.as_deref().into_iter().chain([name]) {
        authorize(app, principal, name, is_basic).map_err(IntoResponse::into_response)?;
    }
    audit(app, principal, ("create", name), json!(request));
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let defaults = match &request.like {
        Some(like) => DatabaseRules::of(config.databases.get(like).ok_or_else(|| not_found(like))?),
        None => app.rules.clone(),
    };
    let rules = Box::new(request.settings.applied_to(&defaults).map_err(ApiError::invalid)?);
    let random = random_bytes().map_err(|it| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, it));
    Ok((config, DatabaseId(u128::from_le_bytes(random?)), rules))
}

pub(crate) async fn configure(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: Query<Empty>,
    confirmed: Confirmed,
    JsonBody(request): JsonBody<ConfigureRequest>,
) -> Changed {
    authorize(&app, &principal, &name, true).map_err(IntoResponse::into_response)?;
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let database = config.databases.get(&name).ok_or_else(|| not_found(&name))?;
    let (mut rules, drop) = (DatabaseRules::of(database), request.drop_shards.clone());
    let (current, based_on) = (SettingsJson::of(&rules), Some(rules.checksum()));
    let mut changed = request.settings.iter().filter(|(key, new)| current.get(key) != Some(new));
    let is_basic = drop.is_empty() && changed.all(|(key, _)| TENANT_SETTINGS.contains(&key));
    authorize(&app, &principal, &name, is_basic).map_err(IntoResponse::into_response)?;
    audit(&app, &principal, ("configure", &name), json!(request));
    rules.shards.retain(|shard, _| !drop.contains(shard));
    let rules = Box::new(request.settings.applied_to(&rules).map_err(ApiError::invalid)?);
    let command =
        ConfigCommand::Configure { name: name.clone(), id: database.id, rules, drop, based_on };
    preview::check(&config, &command)?;
    if request.expect.as_ref().is_some_and(|moves| *moves != preview::moves(&config, &command)) {
        let problem = "the cluster has changed since the preview, so the request would now have a \
            different effect; no changes were made. Preview it again";
        return Err(ApiError::conflict(problem).into());
    }
    if !request.dry_run {
        confirmed.require_all(&hazards::of_settings(&config, &command))?;
    }
    apply(&app, &config, &name, command, request.dry_run).await
}

pub(crate) async fn remove(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    _: Query<Empty>,
    confirmed: Confirmed,
    _: NoBody,
) -> Changed {
    authorize(&app, &principal, &name, true).map_err(IntoResponse::into_response)?;
    audit(&app, &principal, ("drop", &name), json!({}));
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let exists = config.databases.contains_key(&name);
    let mut reserved = config.reservations.values().flat_map(|it| &it.databases);
    let effect = format!("this drops database {name:.80} with all its data");
    if let Err(refusal) = confirmed.require(Hazard::DropsData, effect) {
        let is_known = exists || reserved.any(|database| database.name == name);
        return Err(if is_known { refusal.into() } else { not_found(&name) });
    }
    let drop = barrier::submit(&app, ConfigCommand::DropDatabase { name: name.clone() });
    // Old tokens must not open a later database of this name. If the drop fails, they stay revoked.
    match exists && HostState::of(&config).signed_tokens.keys().next().is_some() {
        true => keys::revoke_around(&app, &name, drop).await,
        false => drop.await,
    }
}

pub(crate) async fn set_owner(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
    Query(params): Query<ShardParam>,
    JsonBody(request): JsonBody<OwnerRequest>,
) -> Changed {
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    audit(&app, &principal, ("set-owner", &format!("{name}/{shard}")), json!(request));
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let database = config.databases.get(&name).ok_or_else(|| not_found(&name))?;
    let (id, owner) = (database.id, request.server);
    // A server list may name a server that has yet to join, and that can be made the owner.
    if let (Some(server), Some(existing)) = (&owner, database.shards.get(&shard))
        && config.by_name(server).is_none()
        && !existing.placements.contains(&PlacementEntry::Named(server.clone()))
    {
        return Err(ApiError::from(Rejection::UnknownServer { server: server.clone() }).into());
    }
    let command = ConfigCommand::SetOwner { name: name.clone(), id, shard, owner };
    apply(&app, &config, &name, command, request.dry_run).await
}

pub(crate) async fn change_copy(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path((name, server)): Path<(String, String)>,
    Query(params): Query<ShardParam>,
    JsonBody(CopyRequest { offline }): JsonBody<CopyRequest>,
) -> Changed {
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let detail = json!({ "server": server, "offline": offline });
    audit(&app, &principal, ("set-offline", &format!("{name}/{shard}")), detail);
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    config.databases.get(&name).ok_or_else(|| not_found(&name))?;
    let (log, node) = find_copy(&config, (&name, &shard), &server).map_err(ApiError::from)?;
    apply(&app, &config, &name, ConfigCommand::SetOffline { log, node, offline }, false).await
}

/// Admits the cluster's admin, and if the change `is_basic` also an admin of the database `name`.
fn authorize(
    app: &App,
    principal: &Principal,
    name: &str,
    is_basic: bool,
) -> Result<(), AuthRejection> {
    // A refusal names the least role that would do, unless that reveals whether the database exists.
    let is_visible = app.auth.check(principal, Need::Database(name, UserRole::Reader)).is_ok();
    let need =
        if is_basic && is_visible { Need::Database(name, UserRole::Admin) } else { Need::Admin };
    app.auth.authorize(principal, need, || "a change of a database".to_owned())
}

fn audit(app: &App, principal: &Principal, (action, name): (&str, &str), mut detail: Value) {
    if detail["dry_run"] != true {
        (detail["change"], detail["name"]) = (json!(action), json!(name));
        app.auth.audit.action(principal, "database change requested", detail);
    }
}

/// Commits a change and waits until `database` is usable, or only describes the change.
async fn apply(
    app: &App,
    config: &Configuration,
    database: &str,
    command: ConfigCommand,
    is_dry_run: bool,
) -> Changed {
    let warnings = preview::warnings(config, &command);
    if is_dry_run {
        preview::check(config, &command)?;
        let plan = Some(preview::plan(app, config, &command).await);
        return Ok(Change { version: config.version.0, pending: Vec::new(), warnings, plan });
    }
    let scope = BarrierScope::Database(database.to_owned());
    let change = barrier::commit(app, Command::Change(command), scope).await?;
    warnings.iter().for_each(|note| warn!(database, note, "database configuration has a warning"));
    Ok(change.with_warnings(warnings))
}

/// Resolves the copy of a shard on the server with this name or ID.
fn find_copy(
    configuration: &Configuration,
    (database, name): (&str, &str),
    server: &str,
) -> Result<(LogId, NodeId), Rejection> {
    let node =
        configuration.identify(server).filter(|node| configuration.servers.contains_key(node));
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
