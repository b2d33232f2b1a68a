//! `/admin/servers`: the servers' processes and load, and changes of their membership.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::Command;
use quorate_node::configuration::Role;
use quorate_node::load::LoadSample;
use quorate_node::stats::{NodeStats, StatsDetail};
use quorate_node::wire::BarrierScope;
use quorate_node::{Departure, QuorumLoss, ShardName};
use serde_json::{Value, json};

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use super::hazards;
use super::status::{STATS_TIMEOUT, collect};
use crate::api::admin::{DrainRequest, RegistrationRequest, RoleRequest};
use crate::api::confirmation::Hazard;
use crate::auth::{Principal, unix_time};
use crate::http::App;
use crate::http::confirmed::Confirmed;
use crate::web::body::{JsonBody, NoBody};

pub(crate) async fn list(State(app): State<App>) -> Result<Json<Value>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let command = Command::CollectStats { timeout: STATS_TIMEOUT, detail: StatsDetail::Samples };
    let (now, mut servers, mut unanswered) = (unix_time(), Vec::new(), Vec::new());
    for (node, stats) in collect(&app, command).await? {
        match stats {
            Ok(NodeStats { process, disk, samples, .. }) => servers.push(json!({
                "name": config.name_of(node),
                "software": process.software,
                "certificate_expires": process.certificate.map(|it| it.expires),
                "backup_location": process.backup_location,
                "disk": disk,
                "samples": samples,
            })),
            Err(_) => unanswered.push(config.name_of(node)),
        }
    }
    Ok(Json(json!({
        "unix_seconds": now,
        "sample_seconds": LoadSample::SECONDS,
        "servers": servers,
        "unanswered": unanswered,
    })))
}

pub(crate) async fn remove(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(server): Path<String>,
    confirmed: Confirmed,
    _: NoBody,
) -> Changed {
    audit(&app, &principal, &server, json!("remove"));
    let loss = confirmed_quorum_loss(&app, &server, &confirmed).await?;
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    confirmed.require_all(&hazards::of_removal(&config, &server))?;
    Ok(commit(&app, Command::RemoveServer { server }).await?.with_warnings(loss))
}

pub(crate) async fn drain(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(server): Path<String>,
    JsonBody(request): JsonBody<DrainRequest>,
) -> Changed {
    audit(&app, &principal, &server, json!(request));
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    // A drain ends no quorum, but the removal that it prepares may.
    let loss = if request.draining { quorum_loss(&app, &server).await } else { None };
    let loss = loss.and_then(|mut loss| {
        // These shards get another copy before the server is removed.
        let moving = config.shards().filter(|shard| shard.wanted_copies().is_some());
        let moving = BTreeSet::from_iter(moving.map(ShardName::from));
        loss.shards.retain(|shard| !moving.contains(shard));
        (loss.configuration || !loss.shards.is_empty()).then_some(loss)
    });
    let change = commit(&app, Command::Drain { server, is_draining: request.draining }).await?;
    Ok(change.with_warnings(loss.as_ref().map(ToString::to_string)))
}

pub(crate) async fn set_role(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(server): Path<String>,
    confirmed: Confirmed,
    JsonBody(request): JsonBody<RoleRequest>,
) -> Changed {
    audit(&app, &principal, &server, json!(request));
    let role = request.role;
    let loss = match role {
        Role::Replica => confirmed_quorum_loss(&app, &server, &confirmed).await?,
        Role::Master => None,
    };
    Ok(commit(&app, Command::SetRole { server, role }).await?.with_warnings(loss))
}

pub(crate) async fn set_registration(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(server): Path<String>,
    JsonBody(request): JsonBody<RegistrationRequest>,
) -> Changed {
    audit(&app, &principal, &server, json!(request));
    commit(&app, Command::SetRegistration { server, registration: request.registration }).await
}

fn audit(app: &App, principal: &Principal, server: &str, change: Value) {
    let detail = json!({ "change": change, "server": server });
    app.auth.audit.action(principal, "server change requested", detail);
}

async fn commit(app: &App, command: Command) -> Changed {
    barrier::commit(app, command, BarrierScope::Membership).await
}

/// The quorums that end without the vote of `server`.
async fn quorum_loss(app: &App, server: &str) -> Option<QuorumLoss> {
    app.handle.quorum_loss(Departure::Removal(server.to_owned())).await.ok()?
}

/// Describes the quorums that end without the vote of `server`, or refuses to end them unasked.
async fn confirmed_quorum_loss(
    app: &App,
    server: &str,
    confirmed: &Confirmed,
) -> Result<Option<String>, Response> {
    let loss = quorum_loss(app, server).await.map(|loss| loss.to_string());
    loss.iter().try_for_each(|loss| confirmed.require(Hazard::EndsQuorum, loss))?;
    Ok(loss)
}
