//! `POST /db/{db}/recover`: continues a shard that has lost its quorum from one of its copies.

use std::collections::BTreeSet;

use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use quorate_core::configuration::{ConfigCommand, MAIN, Rejection, Role, ShardRef};
use quorate_core::node::{Cause, Condition, Subject};
use quorate_core::transfer::CopyState;
use quorate_core::wire::BarrierScope;
use quorate_core::{Command, NodeId, Status};
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use super::sql::ShardParam;
use crate::api::databases::RecoverRequest;
use crate::auth::Principal;
use crate::http::body::JsonBody;
use crate::http::{ApiError, App};

pub(crate) async fn recover(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    JsonBody(request): JsonBody<RecoverRequest>,
) -> Changed {
    let name = params.shard.as_deref().unwrap_or(MAIN);
    let detail = json!({ "name": database, "shard": name, "change": request });
    app.auth.audit.action(&principal, "recovery of a shard requested", detail);
    let status = app.status().await?;
    let config = status.configuration.as_deref().ok_or_else(not_in_cluster)?;
    let refused = |error: String| Response::from(ApiError::conflict(error));
    let Some(shard) = config.shard(&database, name) else {
        let (database, shard) = (database.clone(), name.to_owned());
        return Err(ApiError::from(Rejection::UnknownShard { database, shard }).into());
    };
    if !status.conditions.iter().any(|condition| is_quorum_loss(condition, shard)) {
        return Err(refused(format!(
            "{database}/{name} is not known to have lost its quorum, so nothing was changed; \
             `quorate status --db {database}` shows its state"
        )));
    }
    let survivor = survivor(&status, shard, request.from.as_deref()).map_err(refused)?;
    let (log, server) = (shard.shard.log, config.name_of(survivor));
    // A server that has just failed is not recorded as away yet, and the command would not need it.
    let holders =
        shard.shard.copies.keys().filter(|node| !config.absent_holders(log).contains(node));
    if let Some(silent) =
        holders.map(|node| config.name_of(*node)).find(|it| is_silent(&status, it))
    {
        return Err(refused(format!(
            "{silent} has only just become unreachable; try again in a few seconds"
        )));
    }
    let stopped = request.stopped.iter().filter_map(|name| Some(config.by_name(name)?.0));
    let command =
        ConfigCommand::RecoverShard { log, survivor, stopped: BTreeSet::from_iter(stopped) };
    let scope = BarrierScope::Database(database.clone());
    let response = barrier::commit(&app, Command::Change(command), scope).await?;
    let mut warnings = vec![format!(
        "{database}/{name} continues from the copy on {server}; writes that did not reach it are lost"
    )];
    if shard.database.role_of(&config.servers[&survivor]) == Role::Replica {
        warnings.push(format!(
            "{database} no longer has a zone, and commits with a majority of all its masters"
        ));
    }
    Ok(response.with_warnings(warnings))
}

fn is_quorum_loss(condition: &Condition, shard: ShardRef<'_>) -> bool {
    matches!(condition.cause, Cause::ShardNoQuorum { .. } | Cause::ShardEntryLost { .. })
        && condition.subject == Subject::Shard(shard.into())
}

fn is_silent(status: &Status, server: &str) -> bool {
    status.conditions.iter().any(|condition| {
        matches!(condition.cause, Cause::ServerUnreachable { .. })
            && condition.subject.server().is_some_and(|name| name == server)
    })
}

/// The server `from`, or else the one whose copy has applied most. Its copy must be usable.
fn survivor(status: &Status, shard: ShardRef<'_>, from: Option<&str>) -> Result<NodeId, String> {
    let config = shard.config;
    let absent = config.absent_holders(shard.shard.log);
    let usable = status.copies.iter().filter(|(log, node, report)| {
        *log == shard.shard.log
            && report.state == CopyState::Healthy
            && report.applied.0 > 0
            && config.servers.contains_key(node)
            && !absent.contains(node)
    });
    let usable = Vec::from_iter(usable.map(|(_, node, report)| (report.applied, *node)));
    let is_master =
        |node: &NodeId| shard.database.configured_role(&config.servers[node]) == Role::Master;
    let named = usable.iter().filter(|(_, node)| from.is_none_or(|it| config.name_of(*node) == it));
    let best = named.max_by_key(|(applied, node)| (*applied, is_master(node)));
    best.map(|(_, node)| *node).ok_or_else(|| {
        let names = Vec::from_iter(usable.iter().map(|(_, node)| config.name_of(*node)));
        match from.filter(|_| !names.is_empty()) {
            Some(from) => format!("{from} has no usable copy; choose one of {}", names.join(", ")),
            None => "no running server has a usable copy; start one, or drop the database and \
                     restore a backup"
                .to_owned(),
        }
    })
}
